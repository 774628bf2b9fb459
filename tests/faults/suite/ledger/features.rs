//! The features that a seed can combine. To add one, write a function and list it in [`FEATURES`].
//!
//! A feature defines its objects, one publisher, and the outlets at which its messages must arrive.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use warren_protocol::{FieldTable, ShortStr};

use super::accounts::Discard;
use super::amqp::{self, Publishing};
use super::bounds::PREFETCH;
use super::clients::Verdict;
use super::flow::Site::{Home, Remote};
use super::flow::{Builder, Outlet, Reader, Site};

pub(super) type Feature = fn(&mut Builder<'_>);

pub(super) const FEATURES: &[(&str, Feature)] = crate::tests![
    priorities,
    fanout,
    alternate_exchange,
    reject_publish,
    drop_head,
    expiry,
    rejections,
    delivery_limit,
    delay_queue,
    delayed_exchange,
    held_messages,
    stream,
    dead_letter_stream,
    queue_shovel,
    exchange_shovel,
    blocked_shovel,
    stream_shovel,
    remote_stream_shovel,
    federated_exchange,
    federated_slow_subscriber,
    federated_queue,
];

/// The source and the destination of a link.
pub(super) const DIRECTIONS: [(Site, Site); 3] = [(Home, Remote), (Remote, Home), (Home, Home)];

pub(super) fn small_queue() -> Value {
    json!({ "max-length": 10, "overflow": "reject-publish" })
}

pub(super) fn with_dead_letters(mut settings: Value, target: &str) -> Value {
    settings["dead-letter-exchange"] = "".into();
    settings["dead-letter-routing-key"] = target.into();
    settings
}

fn priorities(it: &mut Builder<'_>) {
    let queue = it.name("queue");
    let kinds = [
        json!({ "x-max-priority": 5 }),
        json!({ "x-queue-type": "quorum", "x-single-active-consumer": true }),
    ];
    let arguments = it.seed.choose(&kinds);
    it.declare_queue(Home, &queue, arguments);
    let publishing = Publishing::to_queue(&queue);
    it.publisher(
        Home,
        publishing.with(|number, properties| properties.priority((number % 6) as u8)),
    );
    it.queue_outlet(Home, &queue);
}

fn fanout(it: &mut Builder<'_>) {
    let kind = it.seed.choose(&["fanout", "direct", "topic"]);
    let exchange = it.exchange(Home, "exchange", kind, json!({}));
    for suffix in ["first", "second", "third"] {
        let queue = it.queue(Home, suffix, json!({}));
        it.bind(Home, &exchange, &queue, "key");
        it.queue_outlet(Home, &queue);
    }
    it.publisher(Home, Publishing::to_exchange(&exchange, "key"));
}

fn alternate_exchange(it: &mut Builder<'_>) {
    let alternate = it.exchange(Home, "alternate", "fanout", json!({}));
    it.policy(Home, "exchange", json!({ "alternate-exchange": alternate }));
    let exchange = it.exchange(Home, "exchange", "direct", json!({}));
    let queue = it.queue(Home, "queue", json!({}));
    it.bind(Home, &alternate, &queue, "");
    it.publisher(Home, Publishing::to_exchange(&exchange, "unbound"));
    it.queue_outlet(Home, &queue);
}

fn reject_publish(it: &mut Builder<'_>) {
    let queue = it.queue(Home, "queue", small_queue());
    it.publisher(Home, Publishing::to_queue(&queue));
    it.flow.may_refuse = true;
    it.queue_outlet(Home, &queue).slow();
}

/// Defines the queue `queue`, which drops messages. The seed decides whether they are dead-lettered
/// or discarded.
fn dropping_queue<'a>(
    it: &'a mut Builder<'_>,
    kind: &str,
    settings: Value,
    discard: Discard,
) -> &'a mut Outlet {
    if it.seed.one_in(2) {
        let queue = it.typed_queue(Home, "queue", kind, settings);
        let outlet = it.queue_outlet(Home, &queue);
        outlet.discard = Some(discard);
        return outlet.consumed(true);
    }
    let target = it.queue(Home, "dead", json!({}));
    let queue = it.typed_queue(Home, "queue", kind, with_dead_letters(settings, &target));
    let outlet = it.queue_outlet(Home, &queue);
    let dead_letters = Reader::new(amqp::queue_consumer(&target));
    outlet.readers.push(dead_letters);
    outlet.rerouted()
}

fn drop_head(it: &mut Builder<'_>) {
    let discard = Discard {
        reason: "maxlen",
        applies: |_| true,
    };
    let (queue, kind) = (it.name("queue"), it.seed.choose(&["classic", "quorum"]));
    it.publisher(Home, Publishing::to_queue(&queue));
    dropping_queue(it, kind, json!({ "max-length": 10 }), discard);
    let cap = json!({ "pattern": format!("^{queue}$"), "definition": { "max-length": 3 } });
    it.on_reconfigure(|it| it.request(Home, "PUT", format!("operator-policies/%2F/{queue}"), cap));
}

fn is_every_third(number: u64) -> bool {
    number.is_multiple_of(3)
}

fn expiry(it: &mut Builder<'_>) {
    let discard = Discard {
        reason: "expired",
        applies: is_every_third,
    };
    let publishing = Publishing::to_queue(&it.name("queue")).with(|number, properties| {
        let millis = if is_every_third(number) {
            "1"
        } else {
            "3600000"
        };
        properties.expiration(ShortStr::truncated(millis))
    });
    it.publisher(Home, publishing);
    let kind = it.seed.choose(&["classic", "quorum"]);
    dropping_queue(it, kind, json!({}), discard);
}

fn rejections(it: &mut Builder<'_>) {
    let discard = Discard {
        reason: "rejected",
        applies: is_every_third,
    };
    it.publisher(Home, Publishing::to_queue(&it.name("queue")));
    let kind = it.seed.choose(&["classic", "quorum"]);
    let outlet = dropping_queue(it, kind, json!({}), discard).consumed(true);
    outlet.readers[0].verdict = |number| match is_every_third(number) {
        true => Verdict::Reject,
        false => Verdict::Accept,
    };
}

fn delivery_limit(it: &mut Builder<'_>) {
    let discard = Discard {
        reason: "delivery_limit",
        applies: |number| number.is_multiple_of(10),
    };
    it.publisher(Home, Publishing::to_queue(&it.name("queue")));
    let outlet = dropping_queue(it, "quorum", json!({ "delivery-limit": 3 }), discard);
    outlet.consumed(true).readers[0].verdict = |number| match number % 10 {
        0 => Verdict::Requeue,
        _ => Verdict::Accept,
    };
}

/// Messages expire in one queue, and are dead-lettered to another one, which may be full.
fn delay_queue(it: &mut Builder<'_>) {
    let settings = it.seed.choose(&[json!({}), small_queue()]);
    let is_limited = settings == small_queue();
    let target = it.queue(Home, "target", settings);
    let delay = with_dead_letters(json!({ "message-ttl": 500 }), &target);
    let queue = it.queue(Home, "delay", delay);
    it.publisher(Home, Publishing::to_queue(&queue));
    let is_consumed = it.queue_outlet(Home, &target).rerouted().path.is_consumed;
    // A migration waits for as long as a destination is full.
    it.flow.can_migrate = is_consumed || !is_limited;
}

/// Long enough for messages to wait throughout an operation.
const DELAY_MILLIS: i64 = 6_000;

fn delayed_exchange(it: &mut Builder<'_>) {
    let arguments = json!({ "x-delayed-type": "direct" });
    let exchange = it.exchange(Home, "exchange", "x-delayed-message", arguments);
    let queue = it.queue(Home, "queue", json!({}));
    it.bind(Home, &exchange, &queue, "key");
    let publishing = Publishing::to_exchange(&exchange, "key").with(|number, properties| {
        let delay = DELAY_MILLIS / (1 + number as i64 % 10);
        properties.headers_from(&FieldTable::new().with("x-delay", delay))
    });
    it.publisher(Home, publishing);
    // Each round would wait for the delay if the outlet were consumed.
    it.queue_outlet(Home, &queue).rerouted().consumed(false);
}

fn held_messages(it: &mut Builder<'_>) {
    it.policy(Home, "queue", json!({ "hold-until-header": "eta" }));
    let queue = it.queue(Home, "queue", json!({}));
    let publishing = Publishing::to_queue(&queue).with(|number, properties| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = now.unwrap_or_default().as_millis() as i64;
        let due = now + DELAY_MILLIS / (1 + number as i64 % 10);
        properties.headers_from(&FieldTable::new().with("eta", due))
    });
    it.publisher(Home, publishing);
    it.queue_outlet(Home, &queue).rerouted().consumed(false);
}

fn stream(it: &mut Builder<'_>) {
    let stream = it.stream(Home, "stream");
    it.publisher(Home, Publishing::to_queue(&stream));
    it.stream_outlet(Home, &stream);
    it.on_reconfigure(|it| it.policy(Home, "stream", json!({ "read-replicas": 1 })));
}

fn dead_letter_stream(it: &mut Builder<'_>) {
    let stream = it.stream(Home, "stream");
    let delay = with_dead_letters(json!({ "message-ttl": 500 }), &stream);
    let queue = it.queue(Home, "delay", delay);
    it.publisher(Home, Publishing::to_queue(&queue));
    it.stream_outlet(Home, &stream).rerouted();
}

fn queue_shovel(it: &mut Builder<'_>) {
    let (from, to) = it.seed.choose(&DIRECTIONS);
    let source = it.queue(from, "source", json!({}));
    let target = it.queue(to, "target", json!({}));
    let runner = it.seed.choose(&[Home, Home, Remote]);
    let keys = json!({ "src-queue": source, "dest-queue": target });
    it.shovel(runner, (from, to), keys);
    it.publisher(from, Publishing::to_queue(&source));
    it.queue_outlet(to, &target).linked(PREFETCH);
}

fn exchange_shovel(it: &mut Builder<'_>) {
    let (from, to) = it.seed.choose(&DIRECTIONS);
    let source = it.exchange(from, "source", "topic", json!({}));
    let target = it.exchange(to, "target", "fanout", json!({}));
    let queue = it.queue(to, "queue", json!({}));
    it.bind(to, &target, &queue, "");
    let keys = json!({ "src-exchange": source, "src-exchange-key": "#", "dest-exchange": target });
    it.shovel(Home, (from, to), keys);
    it.publisher(from, Publishing::to_exchange(&source, "key"));
    it.queue_outlet(to, &queue).linked(PREFETCH);
    // The name of the shovel's own queue contains the cluster's name.
    it.flow.can_migrate = false;
}

/// The destination stays full until the end. The shovel must not use up the delivery limit.
fn blocked_shovel(it: &mut Builder<'_>) {
    let to = it.seed.choose(&[Remote, Home]);
    let source = it.typed_queue(Home, "source", "quorum", json!({ "delivery-limit": 1 }));
    let target = it.queue(to, "target", small_queue());
    let keys = json!({ "src-queue": source, "dest-queue": target });
    it.shovel(Home, (Home, to), keys);
    it.publisher(Home, Publishing::to_queue(&source));
    it.queue_outlet(to, &target)
        .linked(PREFETCH)
        .consumed(false);
    it.flow.can_migrate = to == Remote;
}

/// The shovel's offset is stored in its source or in its destination.
fn stream_shovel(it: &mut Builder<'_>) {
    let (from, to) = it.seed.choose(&DIRECTIONS);
    let source = it.stream(from, "source");
    let mut arguments = json!({ "x-stream-offset": "first" });
    let target = if to == Home {
        let target = it.stream(to, "target");
        it.stream_outlet(to, &target).linked(PREFETCH);
        target
    } else {
        arguments["x-stream-automatic-offset-tracking"] = true.into();
        let target = it.queue(to, "target", json!({}));
        it.queue_outlet(to, &target).linked(PREFETCH);
        target
    };
    let keys = json!({ "src-queue": source, "src-consumer-args": arguments, "dest-queue": target });
    it.shovel(Home, (from, to), keys);
    it.publisher(from, Publishing::to_queue(&source));
    // The copy of a stream has other offsets.
    it.flow.can_migrate = false;
}

/// Another broker copies a stream of the cluster.
fn remote_stream_shovel(it: &mut Builder<'_>) {
    let (source, target) = (it.stream(Home, "source"), it.stream(Remote, "target"));
    let arguments = json!({ "x-stream-offset": it.seed.choose(&["first", "next"]) });
    let keys = json!({ "src-queue": source, "src-consumer-args": arguments, "dest-queue": target });
    it.shovel(Remote, (Home, Remote), keys);
    it.publisher(Home, Publishing::to_queue(&source));
    it.stream_outlet(Remote, &target).linked(PREFETCH);
    // The shovel has read messages that the restored stream lacks, so it stops with an error.
    it.flow.can_restore = false;
}

/// Federates the object `fed` at `runner`. `Reconfigure` replaces the upstream with another one for
/// the same broker.
fn federate(it: &mut Builder<'_>, runner: Site, prefetch: u16) {
    let pattern = format!("^{}", it.name(""));
    it.policy(
        runner,
        "fed",
        json!({ "federation-upstream-pattern": pattern }),
    );
    let old = it.upstream(runner, "old", prefetch);
    it.await_entry(
        runner,
        "links",
        json!({ "upstream": old, "state": "running" }),
    );
    it.on_reconfigure(|it| {
        let new = it.upstream(runner, "new", prefetch);
        it.await_entry(runner, "links", json!({ "upstream": new }));
        let path = format!("parameters/federation-upstream/%2F/{old}");
        it.request(runner, "DELETE", path, Value::Null);
    });
}

/// Federates a new exchange that is bound to these queues, and publishes at its upstream.
fn federate_exchange(it: &mut Builder<'_>, runner: Site, queues: &[&str], prefetch: u16) {
    let exchange = it.exchange(runner, "fed", "direct", json!({}));
    for queue in queues {
        it.bind(runner, &exchange, queue, "key");
    }
    federate(it, runner, prefetch);
    it.await_entry(runner.other(), "bindings", json!({ "source": exchange }));
    it.publisher(runner.other(), Publishing::to_exchange(&exchange, "key"));
    // The name of the upstream queue contains the cluster's name.
    it.flow.can_migrate = false;
}

fn federated_exchange(it: &mut Builder<'_>) {
    let runner = it.seed.choose(&[Home, Home, Remote]);
    let queue = it.queue(runner, "queue", json!({}));
    federate_exchange(it, runner, &[&queue], PREFETCH);
    it.queue_outlet(runner, &queue).linked(PREFETCH);
}

/// Each retry for the slow queue gives the healthy queue another copy.
fn federated_slow_subscriber(it: &mut Builder<'_>) {
    const LARGE_PREFETCH: u16 = 200;
    let limit = json!({ "max-length": 50, "overflow": "reject-publish" });
    let slow = it.queue(Home, "slow", limit);
    let healthy = it.queue(Home, "healthy", json!({}));
    federate_exchange(it, Home, &[&slow, &healthy], LARGE_PREFETCH);
    it.queue_outlet(Home, &slow).linked(LARGE_PREFETCH).slow();
    let outlet = it.queue_outlet(Home, &healthy).linked(LARGE_PREFETCH);
    outlet.path.shares_refusals = true;
}

fn federated_queue(it: &mut Builder<'_>) {
    let runner = it.seed.choose(&[Home, Home, Remote]);
    let queue = it.queue(runner.other(), "fed", json!({}));
    it.queue(runner, "fed", json!({}));
    federate(it, runner, PREFETCH);
    it.publisher(runner.other(), Publishing::to_queue(&queue));
    it.queue_outlet(runner, &queue).linked(PREFETCH);
    // A remote link would declare its upstream queue as a classic one before the restore does.
    it.flow.can_restore = runner == Home;
}
