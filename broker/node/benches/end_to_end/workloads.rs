//! The workloads. Each sample has its own connections and durable queues, whose setup is not timed.
//!
//! The publisher connects to the first URL, and consumers connect to the last.

use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties, ExchangeKind};

use crate::client::{Receiver, Sender, response};

const PREFETCH: u16 = 1000;
const DIRECT_REPLY_TO: &str = "amq.rabbitmq.reply-to";
/// The largest backlog that is left for a later, untimed check.
const UNCHECKED_MESSAGES_MAX: u64 = 1000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// From the first publish until every queue has delivered the last message.
    Deliver { confirms: bool },
    /// From the first publish until the last confirm, without a consumer.
    Confirm,
    /// From `basic.consume` until the last message of a backlog is delivered.
    Consume,
    /// From a request until its reply arrives through direct reply-to.
    Rpc,
}

pub(crate) struct Workload {
    pub(crate) name: &'static str,
    kind: Kind,
    /// Publishes per round.
    batch: u64,
    queues: u64,
}

pub(crate) const WORKLOADS: &[Workload] = &[
    Workload::new("publish", Kind::Deliver { confirms: false }, 1000, 1),
    Workload::new("confirm-each", Kind::Confirm, 1, 1),
    Workload::new("confirm-batch", Kind::Confirm, 1000, 1),
    Workload::new("consume", Kind::Consume, 1000, 1),
    Workload::new("rpc", Kind::Rpc, 1, 1),
    Workload::new("fanout", Kind::Deliver { confirms: true }, 100, 10),
];

impl Workload {
    const fn new(name: &'static str, kind: Kind, batch: u64, queues: u64) -> Self {
        Self {
            name,
            kind,
            batch,
            queues,
        }
    }

    pub(crate) const fn messages_per_round(&self) -> u64 {
        self.batch * self.queues
    }

    /// Runs one sample and returns the measured time. The queues are deleted after a failure too.
    pub(crate) async fn run(&self, urls: &[String], rounds: u64) -> Result<Duration> {
        let name = format!("warren-bench-{:016x}", RandomState::new().hash_one(0));
        let sample = Sample {
            publishing: connect(&urls[0]).await?,
            consuming: connect(&urls[urls.len() - 1]).await?,
            queues: (0..self.queues).map(|at| format!("{name}-{at}")).collect(),
            exchange: if self.queues > 1 { name } else { String::new() },
        };
        let measured = self.measure(&sample, rounds).await;
        let deleted = sample.delete().await;
        measured
            .and_then(|time| deleted.map(|()| time))
            .context(self.name)
    }

    async fn measure(&self, sample: &Sample, rounds: u64) -> Result<Duration> {
        let mut sender = sample.declare().await?;
        if !matches!(self.kind, Kind::Rpc | Kind::Deliver { confirms: false }) {
            let select = sender.channel.confirm_select(Default::default());
            response("confirm.select-ok", select).await?;
        }
        match self.kind {
            Kind::Deliver { .. } => self.deliver(sample, &mut sender, rounds).await,
            Kind::Confirm | Kind::Consume => self.backlog(sample, &mut sender, rounds).await,
            Kind::Rpc => rpc(sample, &mut sender, rounds).await,
        }
    }

    async fn deliver(&self, sample: &Sample, sender: &mut Sender, rounds: u64) -> Result<Duration> {
        let mut receivers = Vec::new();
        for queue in &sample.queues {
            receivers
                .push(Receiver::new(&channel(&sample.consuming).await?, queue, false, 0).await?);
        }
        let mut round = async |count| {
            let receive = async {
                for receiver in &mut receivers {
                    receiver.receive(count).await?;
                }
                Ok(())
            };
            tokio::try_join!(sender.send(count), receive)
        };
        let began = Instant::now();
        for _ in 0..rounds {
            round(self.batch).await?;
        }
        let time = began.elapsed();
        // A duplicate of the last message would arrive before this one.
        round(1).await?;
        Ok(time)
    }

    /// Alternately fills and drains the queue, and times one of the two phases.
    async fn backlog(&self, sample: &Sample, sender: &mut Sender, rounds: u64) -> Result<Duration> {
        let channel = channel(&sample.consuming).await?;
        let drain = async |first, count| {
            let began = Instant::now();
            let mut receiver = Receiver::new(&channel, &sample.queues[0], false, first).await?;
            receiver.receive(count).await?;
            let time = began.elapsed();
            receiver.cancel().await.map(|()| time)
        };
        let (mut filling, mut draining, mut drained) = (Duration::ZERO, Duration::ZERO, 0);
        for round in 1..=rounds {
            let began = Instant::now();
            sender.send(self.batch).await?;
            filling += began.elapsed();
            let backlog = sender.next - drained;
            if backlog >= UNCHECKED_MESSAGES_MAX || round == rounds {
                draining += drain(drained, backlog).await?;
                drained = sender.next;
            }
        }
        // A duplicate of the last message would arrive before this one.
        sender.send(1).await?;
        drain(drained, 1).await?;
        Ok(if self.kind == Kind::Confirm {
            filling
        } else {
            draining
        })
    }
}

async fn rpc(sample: &Sample, client: &mut Sender, rounds: u64) -> Result<Duration> {
    let channel = channel(&sample.consuming).await?;
    let mut requests = Receiver::new(&channel, &sample.queues[0], false, 0).await?;
    let mut replies = Receiver::new(&client.channel, DIRECT_REPLY_TO, true, 0).await?;
    client.properties = client
        .properties
        .clone()
        .with_reply_to(DIRECT_REPLY_TO.into());
    let mut server = Sender {
        channel,
        exchange: String::new(),
        routing_key: String::new(),
        properties: BasicProperties::default(),
        next: 0,
    };
    let mut call = async || {
        client.send(1).await?;
        let request = requests.receive(1).await?;
        let reply_to = request.properties.reply_to().as_ref();
        server.routing_key = reply_to.context("a request has no reply-to")?.to_string();
        server.send(1).await?;
        replies.receive(1).await
    };
    let began = Instant::now();
    for _ in 0..rounds {
        call().await?;
    }
    let time = began.elapsed();
    // A duplicate of the last request or reply would arrive before these.
    call().await?;
    Ok(time)
}

/// The connections and the objects of one sample.
struct Sample {
    publishing: Connection,
    consuming: Connection,
    queues: Vec<String>,
    /// A fanout exchange, or empty for the default exchange.
    exchange: String,
}

impl Sample {
    /// Declares the objects, and returns a sender of persistent messages to all queues.
    async fn declare(&self) -> Result<Sender> {
        let channel = channel(&self.publishing).await?;
        let (exchange, none) = (self.exchange.as_str(), FieldTable::default);
        if !exchange.is_empty() {
            let (kind, options) = (ExchangeKind::Fanout, Default::default());
            let declare = channel.exchange_declare(exchange.into(), kind, options, none());
            response("exchange.declare-ok", declare).await?;
        }
        for queue in self.queues.iter().map(String::as_str) {
            let options = QueueDeclareOptions {
                durable: true,
                ..QueueDeclareOptions::default()
            };
            response(
                "queue.declare-ok",
                channel.queue_declare(queue.into(), options, none()),
            )
            .await?;
            if !exchange.is_empty() {
                let (key, options) = ("".into(), Default::default());
                let bind = channel.queue_bind(queue.into(), exchange.into(), key, options, none());
                response("queue.bind-ok", bind).await?;
            }
        }
        Ok(Sender {
            channel,
            exchange: self.exchange.clone(),
            routing_key: self.queues[0].clone(),
            properties: BasicProperties::default().with_delivery_mode(2),
            next: 0,
        })
    }

    async fn delete(&self) -> Result<()> {
        let channel = channel(&self.publishing).await?;
        for queue in &self.queues {
            let delete = channel.queue_delete(queue.as_str().into(), Default::default());
            response("queue.delete-ok", delete).await?;
        }
        if !self.exchange.is_empty() {
            let delete = channel.exchange_delete(self.exchange.as_str().into(), Default::default());
            response("exchange.delete-ok", delete).await?;
        }
        for connection in [&self.consuming, &self.publishing] {
            response("connection.close-ok", connection.close(200, "OK".into())).await?;
        }
        Ok(())
    }
}

async fn connect(url: &str) -> Result<Connection> {
    response(
        "a connection",
        Connection::connect(url, ConnectionProperties::default()),
    )
    .await
}

async fn channel(connection: &Connection) -> Result<Channel> {
    let channel = response("channel.open-ok", connection.create_channel()).await?;
    response(
        "basic.qos-ok",
        channel.basic_qos(PREFETCH, Default::default()),
    )
    .await?;
    Ok(channel)
}
