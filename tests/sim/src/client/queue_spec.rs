//! Describes the queues that clients share, and the queues that feed them or take their dead
//! letters.

use bytes::BytesMut;
use warren_protocol::methods::{BasicConsume, BasicQos, ExchangeDeclare, QueueBind, QueueDeclare};
use warren_protocol::{FieldTable, ShortStr, Table};

use super::CHANNEL;
use crate::rng::Rng;
use crate::run_options::any;

/// Of who consumes a queue.
pub(super) const TAG: &str = "c";
/// Of who consumes its dead letters.
pub(super) const LETTERS_TAG: &str = "dead";

/// The header by which a queue knows what it has taken, and how many of its values: all that there
/// are in a run.
pub(super) const VALUE: &str = "id";
pub(crate) const VALUES_MAX: u32 = 100;
/// An exchange that has messages wait.
pub(super) const LATER: &str = "later";

/// Types of exchanges that give a message to one of their bindings.
const CHOOSING: [&str; 3] = ["x-consistent-hash", "x-modulus-hash", "x-random"];

/// The exchange for dead letters that are kept until it has a binding for them.
const DIRECT: &str = "amq.direct";

/// A queue of the simulation.
#[derive(Clone, Copy, Debug)]
pub struct QueueSpec {
    pub number: u32,
    pub durable: bool,
    /// Failed deliveries that a quorum queue puts up with; any number if negative.
    pub delivery_limit: i32,
    /// Milliseconds that its consumers may hold a message; 0 is as long as it takes.
    pub consumer_timeout: u32,
    /// Where it has dead letters by an argument: it refuses what is too much, in its kind's way.
    pub refuses: bool,
}

/// The highest priority of a queue that has some.
pub(crate) const PRIORITY_MAX: u8 = 4;

/// Each publisher has one: its messages keep their order.
pub(crate) fn priority_of(publisher: u32) -> u8 {
    (publisher % 7) as u8
}

/// Whether the queue with this number has priorities.
pub(crate) fn has_priorities(queue: u32) -> bool {
    queue < LETTERS && queue % 4 == 1
}

/// Where the numbers begin of queues for dead letters: each has this more than its own queue.
pub(crate) const LETTERS: u32 = 1_000_000;

/// Whether what dies in the queue with this number comes to one for its dead letters.
pub(crate) fn has_dead_letters(queue: u32) -> bool {
    has_letters_by_argument(queue) || queue == CHANGING
}

pub(crate) fn has_letters_by_argument(queue: u32) -> bool {
    queue < LETTERS && matches!(queue % 4, 0 | 1)
}

/// The number of the queue whose policy changes.
pub(crate) const CHANGING: u32 = 2;
/// And that of the one which holds messages.
pub(crate) const HOLDING: u32 = 3;

impl QueueSpec {
    pub(crate) fn draw(number: u32, durable: bool, rng: &mut Rng) -> Self {
        Self {
            number,
            durable,
            delivery_limit: any(rng, &[-1, 0, 1, 3]),
            consumer_timeout: any(rng, &[0, 0, 100, 1000]),
            refuses: rng.permille(400),
        }
    }

    /// Whether it counts failed deliveries, and has a time for each message that is out.
    pub(crate) fn is_quorum(self) -> bool {
        self.durable && self.number.is_multiple_of(4)
    }

    /// Whether it cancels consumers that hold a message for too long.
    pub(super) fn is_timed(self) -> bool {
        self.is_quorum() && self.consumer_timeout > 0
    }

    /// Whether it lets go of what is too much.
    pub(crate) fn drops_head(self) -> bool {
        self.number % 4 == 1 && !self.refuses
    }

    /// Whether what is too much is refused, and becomes a dead letter.
    pub(crate) fn turns_away(self) -> bool {
        self.number % 4 == 1 && self.refuses
    }

    /// Whether it keeps dead letters that nobody takes. There is no way for them until a consumer
    /// has made one.
    pub(super) fn keeps_letters(self) -> bool {
        self.is_quorum() && self.refuses
    }

    pub(crate) fn name(self) -> String {
        format!(
            "{}-{}",
            if self.durable { "durable" } else { "transient" },
            self.number
        )
    }

    /// Whether one consumer gets all.
    pub(super) fn has_turns(self) -> bool {
        self.number % 4 == 2
    }

    /// Whether it takes messages with the same value once, for as long as it is there.
    pub(super) fn takes_once(self) -> bool {
        self.durable && self.number % 4 == 2
    }

    /// Some have priorities and drop what is too much, one active consumer, refuse what is too
    /// much, or give out again later what came back.
    pub(super) fn arguments(self) -> FieldTable {
        let arguments = match self.number % 4 {
            1 => FieldTable::new()
                .with("x-max-priority", i32::from(PRIORITY_MAX))
                .with("x-max-length", 20),
            _ if self.has_turns() => FieldTable::new().with("x-single-active-consumer", true),
            3 => FieldTable::new()
                .with("x-max-length", 40)
                .with("x-max-length-bytes", 3000)
                .with("x-overflow", "reject-publish"),
            _ if self.is_quorum() => FieldTable::new()
                .with("x-queue-type", "quorum")
                .with("x-delivery-limit", i64::from(self.delivery_limit))
                .with("x-consumer-timeout", i64::from(self.consumer_timeout))
                .with("x-delayed-retry-type", "all")
                .with("x-delayed-retry-min", 20)
                .with("x-delayed-retry-max", 100),
            _ => FieldTable::new(),
        };
        if self.takes_once() {
            return arguments
                .with("x-message-deduplication", true)
                .with("x-deduplication-header", VALUE)
                .with("x-cache-size", i64::from(VALUES_MAX));
        }
        if !has_letters_by_argument(self.number) {
            return arguments;
        }
        let arguments = arguments.with("x-dead-letter-routing-key", self.for_letters());
        if self.keeps_letters() {
            return arguments
                .with("x-dead-letter-exchange", DIRECT)
                .with("x-dead-letter-strategy", "at-least-once")
                .with("x-overflow", "reject-publish");
        }
        let arguments = arguments.with("x-dead-letter-exchange", "");
        match self.turns_away() {
            true => arguments.with("x-overflow", "reject-publish-dlx"),
            false => arguments,
        }
    }

    /// A queue whose messages all die at once, or soon, and come to this one.
    pub(super) fn detour(self) -> String {
        format!("to-{}", self.name())
    }

    /// An exchange that chooses, and has no other queue.
    pub(super) fn chooser(self) -> String {
        format!("one-of-{}", self.name())
    }

    /// The queue for this one's dead letters.
    pub(crate) fn for_letters(self) -> String {
        format!("dead-{}", self.name())
    }
}

fn declare(name: &str, durable: bool, arguments: &FieldTable, out: &mut BytesMut) {
    QueueDeclare {
        queue: ShortStr::truncated(name),
        passive: false,
        durable,
        exclusive: false,
        auto_delete: false,
        nowait: true,
        arguments: Table::from_raw(&arguments.to_bytes()),
    }
    .encode_frame(CHANNEL, out);
}

pub(super) fn declare_detour(queue: QueueSpec, out: &mut BytesMut) {
    let arguments = FieldTable::new()
        .with("x-message-ttl", i64::from(queue.number % 3 * 7))
        .with("x-dead-letter-exchange", "")
        .with("x-dead-letter-routing-key", queue.name());
    declare(&queue.detour(), queue.durable, &arguments, out);
}

/// Messages come through it to the durable ones of these queues, after their time.
pub(super) fn declare_later(queues: &[QueueSpec], out: &mut BytesMut) {
    let arguments = FieldTable::new().with("x-delayed-type", "direct");
    declare_exchange(LATER, "x-delayed-message", &arguments, out);
    for queue in queues.iter().filter(|queue| queue.durable) {
        bind_by_name(&queue.name(), LATER, out);
    }
}

/// The binding's key is its weight, where the type has such.
pub(super) fn declare_chooser(queue: QueueSpec, out: &mut BytesMut) {
    let kind = CHOOSING[queue.number as usize % CHOOSING.len()];
    declare_exchange(&queue.chooser(), kind, &FieldTable::new(), out);
    bind(&queue.name(), &queue.chooser(), "3", out);
}

fn declare_exchange(name: &str, kind: &str, arguments: &FieldTable, out: &mut BytesMut) {
    ExchangeDeclare {
        exchange: ShortStr::truncated(name),
        kind: ShortStr::truncated(kind),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        nowait: true,
        arguments: Table::from_raw(&arguments.to_bytes()),
    }
    .encode_frame(CHANNEL, out);
}

/// Makes a way for the dead letters that the queue keeps.
pub(super) fn bind_for_letters(queue: QueueSpec, out: &mut BytesMut) {
    bind_by_name(&queue.for_letters(), DIRECT, out);
}

fn bind_by_name(queue: &str, exchange: &str, out: &mut BytesMut) {
    bind(queue, exchange, queue, out);
}

fn bind(queue: &str, exchange: &str, key: &str, out: &mut BytesMut) {
    QueueBind {
        queue: ShortStr::truncated(queue),
        exchange: ShortStr::truncated(exchange),
        routing_key: ShortStr::truncated(key),
        nowait: true,
        arguments: Table::EMPTY,
    }
    .encode_frame(CHANNEL, out);
}

/// Before the queue itself, so that nothing dies in vain.
pub(super) fn declare_for_letters(queue: QueueSpec, out: &mut BytesMut) {
    if has_dead_letters(queue.number) {
        declare(&queue.for_letters(), queue.durable, &FieldTable::new(), out);
    }
}

/// Consumes a queue, and its dead letters with acknowledgements.
pub(super) fn consume_both(queue: QueueSpec, auto_ack: bool, prefetch: u16, out: &mut BytesMut) {
    BasicQos {
        prefetch_size: 0,
        prefetch_count: prefetch,
        global: false,
    }
    .encode_frame(CHANNEL, out);
    consume(&queue.name(), TAG, auto_ack, out);
    if has_dead_letters(queue.number) {
        consume(&queue.for_letters(), LETTERS_TAG, false, out);
    }
}

pub(super) fn consume(name: &str, tag: &str, no_ack: bool, out: &mut BytesMut) {
    BasicConsume {
        queue: ShortStr::truncated(name),
        consumer_tag: ShortStr::truncated(tag),
        no_local: false,
        no_ack,
        exclusive: false,
        nowait: false,
        arguments: Table::EMPTY,
    }
    .encode_frame(CHANNEL, out);
}

/// A `reject-publish` queue without consumers, and a queue whose dead letters go there.
pub(super) const CAPPED: [&str; 2] = ["capped", "to-capped"];
pub(crate) const CAPPED_LENGTH: u64 = 5;

/// Messages in the capped queue expire into a cycle, which is a discard reason of their own.
pub(super) fn declare_capped(out: &mut BytesMut) {
    let expiring = FieldTable::new()
        .with("x-message-ttl", 10)
        .with("x-dead-letter-exchange", "")
        .with("x-dead-letter-routing-key", CAPPED[0]);
    let capped = expiring
        .clone()
        .with("x-max-length", CAPPED_LENGTH as i64)
        .with("x-overflow", "reject-publish");
    declare(CAPPED[0], true, &capped, out);
    declare(CAPPED[1], true, &expiring, out);
}

/// Whether the queue discards publishes when it is full.
pub(crate) fn rejects_publishes(queue: u32) -> bool {
    queue < LETTERS && queue % 4 == 3
}
