//! Tests listing and discarding messages, and alarm events, over the admin API.

use tonic::Code;
use warren_broker_core::definitions::{
    Bind, DeclareExchange, DeclareQueue, DestinationKind, ExchangeKind,
};
use warren_broker_core::dispatch::work::{Item, Work};
use warren_broker_core::message::MessageParts;
use warren_broker_core::node::NODE;
use warren_broker_core::operations::{Actor, Operation};
use warren_broker_core::shard::command::encode_enqueue;
use warren_cluster_core::batch::Batch;
use warren_protocol::{FieldTable, Properties};

use super::{Node, now, proto};
use warren_api::admin_v1::queues_client::QueuesClient;
use warren_runtime::broker::alarms::Alarms;

const QUEUE: &str = "amq.delayed.late";
const HOUR_MILLIS: u64 = 3_600_000;

async fn run(node: &Node, operation: Operation) {
    let actor = Actor {
        user: None,
        vhost: "/".into(),
        session: None,
    };
    let answer = node.broker.run(operation, actor).await;
    answer.expect("is decided").expect("is done");
}

/// Declares a delayed exchange, and publishes this number of messages to it.
async fn delay(node: &Node, messages: usize) {
    let declare = DeclareExchange {
        name: b"late".to_vec(),
        kind: ExchangeKind::Delayed.name().into(),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        arguments: FieldTable::new().with("x-delayed-type", "topic"),
    };
    run(node, Operation::DeclareExchange(declare)).await;
    let topology = node.broker.topology();
    let vhost = topology.vhost("/").expect("is there from the start");
    let queue = vhost.queue(QUEUE.as_bytes()).expect("came with it");
    let delay = i64::try_from(HOUR_MILLIS).expect("fits");
    let headers = FieldTable::new().with("x-delay", delay);
    let properties = Properties::EMPTY.edit().headers_from(&headers).finish();
    let parts = MessageParts {
        exchange: b"late",
        routing_key: b"a.b",
        properties: &properties,
        native: &[],
        body: b"hello",
    };
    let mut batch = Batch::new(0);
    for _ in 0..messages {
        batch.push(|out| encode_enqueue(out, &[queue.id()], None, &parts));
    }
    let (shard, number) = (queue.row.shard, 1);
    let mut work = Work::default();
    work.items.push(Item::Propose {
        shard,
        batch,
        number,
    });
    node.broker.submit(NODE, &mut work);
}

fn list(name: &str, from: u64) -> proto::ListMessagesRequest {
    proto::ListMessagesRequest {
        vhost: "/".into(),
        name: name.to_owned().into(),
        from,
        limit: 2,
    }
}

#[tokio::test]
async fn raised_and_cleared_alarms_are_published_to_the_event_exchange() {
    let node = Node::start(|config| config.disk_free_limit = 1 << 60).await;
    let mut queues = QueuesClient::new(node.admin().await);
    let declare = DeclareQueue {
        name: b"events".to_vec(),
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        arguments: FieldTable::new(),
    };
    let bind = Bind {
        source: b"amq.rabbitmq.event".to_vec(),
        destination: b"events".to_vec(),
        destination_kind: DestinationKind::Queue,
        routing_key: b"alarm.*".to_vec(),
        arguments: FieldTable::new(),
    };
    for operation in [Operation::DeclareQueue(declare), Operation::Bind(bind)] {
        run(&node, operation).await;
    }
    node.broker.measure_disks();
    node.broker.check_alarms();
    let calm = Alarms::default();
    node.broker.announce_alarms(node.broker.alarms(), calm);
    let told = loop {
        let page = queues.list_messages(list("events", 0)).await;
        let messages = page.expect("answers").into_inner().messages;
        if messages.len() == 2 {
            break messages.into_iter().filter_map(|it| it.routing_key);
        }
        tokio::task::yield_now().await;
    };
    assert_eq!(told.collect::<Vec<_>>(), ["alarm.set", "alarm.cleared"]);
    node.stop().await;
}

#[tokio::test]
async fn delayed_messages_are_listed_and_discarded() {
    let node = Node::start(|_| {}).await;
    let mut queues = QueuesClient::new(node.admin().await);
    delay(&node, 3).await;
    // The listing follows the publishes in the log.
    let published = now().0;
    let page = loop {
        let page = queues.list_messages(list(QUEUE, 0)).await;
        let page = page.expect("answers").into_inner();
        if page.next != 0 {
            break page;
        }
        tokio::task::yield_now().await;
    };
    let first = &page.messages[0];
    assert_eq!((page.messages.len(), first.bytes), (2, 5));
    assert_eq!(first.exchange.as_deref(), Some(&b"late"[..]));
    assert_eq!(first.routing_key.as_deref(), Some(&b"a.b"[..]));
    let due = first.due_ms.expect("it waits for its time");
    assert!(due.abs_diff(published + HOUR_MILLIS) < 60_000, "{due}");
    let discard = |ids| proto::DiscardMessagesRequest {
        vhost: "/".into(),
        name: QUEUE.into(),
        ids,
    };
    let discarded = queues.discard_messages(discard(vec![first.id, 99])).await;
    assert_eq!(discarded.expect("answers").into_inner().messages, 1);
    let left = queues.list_messages(list(QUEUE, 0)).await;
    let left = left.expect("answers").into_inner();
    let ids = |messages: &[proto::QueuedMessage]| messages.iter().map(|it| it.id).collect();
    let left: Vec<u64> = ids(&left.messages);
    assert_eq!(left, [page.messages[1].id, page.next]);

    let none = queues.list_messages(list("nowhere", 0)).await;
    assert_eq!(none.expect_err("refused").code(), Code::NotFound);
    let many = queues.discard_messages(discard(vec![1; 1001])).await;
    assert_eq!(many.expect_err("refused").code(), Code::InvalidArgument);
    node.stop().await;
}
