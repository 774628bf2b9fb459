//! Policies for two of the shared queues. One sets and clears TTLs, a length limit and
//! dead-lettering while the queue is in use. The other delays and drops messages by times in their
//! headers.

use warren_broker_core::definitions::{ApplyTo, PolicyRow, QueueOptions};
use warren_protocol::FieldTable;

use crate::client::QueueSpec;
use crate::rng::Rng;

/// Milliseconds that messages live by it, and how many may wait.
const TTL_MILLIS: i64 = 20;
const LENGTH_MAX: i64 = 3;
/// So many messages may wait before their publishers do.
const SLOWING_LENGTH: i64 = 10;

/// The headers that say until when a queue holds a message, and when it drops it.
pub(crate) const HOLD_UNTIL: &str = "eta";
pub(crate) const DROP_AFTER: &str = "until";

/// A policy that has the queue look at them.
pub(crate) fn holding(queue: QueueSpec) -> PolicyRow {
    PolicyRow {
        pattern: format!("^{}$", queue.name()),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition: FieldTable::new()
            .with("hold-until-header", HOLD_UNTIL)
            .with("drop-after-header", DROP_AFTER),
    }
}

/// What it says.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Policy {
    pub has_ttl: bool,
    pub has_length: bool,
    pub has_letters: bool,
    /// In place of a length that drops: one that slows publishers, and costs no message.
    pub slows: bool,
}

impl Policy {
    pub(crate) fn draw(rng: &mut Rng) -> Self {
        let [has_ttl, has_length, has_letters] = [300, 300, 500].map(|share| rng.permille(share));
        Self {
            has_ttl,
            has_length,
            has_letters,
            slows: !has_length && rng.permille(300),
        }
    }

    /// One that says nothing matches no queue: so each is a change of the one before.
    pub(crate) fn row(self, queue: QueueSpec) -> PolicyRow {
        let mut definition = FieldTable::new();
        if self.has_ttl {
            definition = definition.with("message-ttl", TTL_MILLIS);
        }
        if self.has_length {
            definition = definition.with("max-length", LENGTH_MAX);
        }
        if self.slows {
            definition = definition
                .with("max-length", SLOWING_LENGTH)
                .with("overflow", "slow-publish");
        }
        if self.has_letters {
            definition = definition
                .with("dead-letter-exchange", "")
                .with("dead-letter-routing-key", queue.for_letters());
        }
        let pattern = match self == Self::default() {
            true => "^$".to_owned(),
            false => format!("^{}$", queue.name()),
        };
        PolicyRow {
            pattern,
            apply_to: ApplyTo::Queues,
            priority: 0,
            definition,
        }
    }

    pub(crate) fn is_obeyed_in(self, options: &QueueOptions) -> bool {
        let obeyed = Self {
            has_ttl: options.message_ttl.is_some(),
            has_length: options.max_length.is_some(),
            has_letters: options.dead_letters.is_some(),
            // Sessions see to that, not the queue.
            slows: self.slows,
        };
        obeyed == self
    }
}
