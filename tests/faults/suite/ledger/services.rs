//! Features that depend on how the clients of one service work together.

use anyhow::Result;
use serde_json::json;
use warren_protocol::methods::{
    BasicAck, BasicPublish, BasicQos, QueueBind, QueueUnbind, TxCommit, TxSelect,
};
use warren_protocol::{FieldTable, Properties, ShortStr, Table, content};

use super::amqp::{AmqpConsumer, AmqpPublisher, Connection, Publishing};
use super::bounds::PREFETCH;
use super::clients::{Connect, Consumer, Endpoint, Publisher, Verdict};
use super::features::{Feature, small_queue};
use super::flow::Site::Home;
use super::flow::{Builder, Reader};
use crate::amqp_handshake::{CHANNEL, FRAME_MAX};

pub(super) const FEATURES: &[(&str, Feature)] = crate::tests![repeated_binds, transactions];

const EXCHANGE: &str = "amq.direct";

/// Two instances on one node make the same new binding for each batch. A client of another node
/// publishes the batch as soon as the second instance has its response.
fn repeated_binds(it: &mut Builder<'_>) {
    let queue = it.queue(Home, "queue", json!({}));
    it.queue_outlet(Home, &queue);
    let connect: Connect<dyn Publisher> = Box::new(move |endpoint| {
        let publishing = Publishing::to_exchange(EXCHANGE, "");
        Ok(Box::new(Instances {
            first: Connection::open(endpoint)?,
            second: Connection::open(endpoint)?,
            publisher: AmqpPublisher::open(&endpoint.neighbour(), publishing)?,
            queue: queue.clone(),
        }))
    });
    it.publisher(Home, connect);
}

struct Instances {
    first: Connection,
    second: Connection,
    publisher: AmqpPublisher,
    queue: String,
}

impl Publisher for Instances {
    fn publish(
        &mut self,
        messages: &[(u64, Vec<u8>)],
        answer: &mut dyn FnMut(u64, bool),
    ) -> Result<()> {
        let number = messages.first().map_or(0, |it| it.0);
        let key = format!("{}.{number}", self.queue);
        let bind = QueueBind {
            queue: ShortStr::truncated(&self.queue),
            exchange: ShortStr::truncated(EXCHANGE),
            routing_key: ShortStr::truncated(&key),
            nowait: false,
            arguments: Table::EMPTY,
        };
        self.first.send(bind)?;
        // These round trips spread the second bind over the duration of the first.
        for _ in 0..number % 23 {
            let unlimited = BasicQos {
                prefetch_size: 0,
                prefetch_count: 0,
                global: false,
            };
            self.second.call(unlimited, "basic.qos-ok")?;
        }
        self.second.call(bind, "queue.bind-ok")?;
        self.publisher.publishing = Publishing::to_exchange(EXCHANGE, &key);
        self.publisher.publish(messages, answer)?;
        self.first.await_method("queue.bind-ok")?;
        let unbind = QueueUnbind {
            queue: bind.queue,
            exchange: bind.exchange,
            routing_key: bind.routing_key,
            arguments: bind.arguments,
        };
        self.first.call(unbind, "queue.unbind-ok")
    }
}

/// A worker moves each message to a second queue in a transaction. That queue may be full.
fn transactions(it: &mut Builder<'_>) {
    let source = it.queue(Home, "source", json!({}));
    let settings = it.seed.choose(&[json!({}), small_queue()]);
    let target = it.queue(Home, "target", settings);
    it.publisher(Home, Publishing::to_queue(&source));
    // Like a link, a worker repeats its unsettled messages after a lost connection.
    let outlet = it.queue_outlet(Home, &target).linked(PREFETCH).slow();
    outlet.readers.push(Reader::new(Box::new(move |endpoint| {
        Ok(Box::new(Worker::open(endpoint, &source, &target)?))
    })));
}

struct Worker {
    consumer: AmqpConsumer,
    target: String,
}

impl Worker {
    fn open(endpoint: &Endpoint, source: &str, target: &str) -> Result<Self> {
        let mut connection = Connection::open(endpoint)?;
        connection.call(TxSelect, "tx.select-ok")?;
        Ok(Self {
            consumer: AmqpConsumer::start(connection, source, 1, &FieldTable::new())?,
            target: target.to_owned(),
        })
    }
}

/// Its messages count as arrived only when the target's consumer receives them.
impl Consumer for Worker {
    fn receive(&mut self) -> Result<Option<Vec<u8>>> {
        let Some(body) = self.consumer.receive()? else {
            return Ok(None);
        };
        let (delivery_tag, connection) = (self.consumer.tag, &mut self.consumer.connection);
        BasicPublish {
            exchange: ShortStr::EMPTY,
            routing_key: ShortStr::truncated(&self.target),
            mandatory: false,
            immediate: false,
        }
        .encode_frame(CHANNEL, &mut connection.output);
        let output = &mut connection.output;
        content::encode(output, CHANNEL, Properties::EMPTY, &body, FRAME_MAX);
        let multiple = false;
        connection.send(BasicAck {
            delivery_tag,
            multiple,
        })?;
        // The next delivery follows the commit, and a failed commit ends the channel.
        connection.send(TxCommit).map(|()| None)
    }

    fn settle(&mut self, _: Verdict) -> Result<()> {
        Ok(())
    }
}
