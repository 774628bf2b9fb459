//! The manual's bounds for duplicates, as a pure function of a message's path and of the events
//! that it has met. `docs/operate/shovels.md` and `docs/operate/message-backups.md` state them.

use std::ops::Range;

use super::accounts::Allowance;

/// The prefetch count of consumers, and of most links. A small count keeps the bounds tight.
pub(super) const PREFETCH: u16 = 5;
/// On a busy machine, a link can lose a connection or change its node without an operation.
const UNPLANNED_INTERRUPTIONS: u64 = 2;
/// The retries that refusals may cause, on average per message. A link that is refused often
/// pauses for up to seconds between retries, so even a stalled consumer causes far fewer.
const RETRIES_PER_MESSAGE: u64 = 1;

/// The way from a publisher to an outlet.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Path {
    /// Whether the outlet had a consumer.
    pub(super) is_consumed: bool,
    /// Whether the consumer uses QoS 2 of MQTT, which allows no duplicates.
    pub(super) is_exactly_once: bool,
    /// The prefetch count of the shovel or federation link on the way.
    pub(super) link_prefetch: Option<u16>,
    /// Whether the broker moves messages between queues, as it does with dead letters.
    pub(super) is_rerouted: bool,
    /// Whether a link also publishes each message to a queue that may refuse it.
    pub(super) shares_refusals: bool,
}

/// The events of one round.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Disruption {
    /// How often a client or a link can have lost its connection.
    pub(super) interruptions: u64,
    /// How often a broker can have lost acknowledgements that it had not stored yet.
    pub(super) crashes: u64,
    pub(super) is_restore: bool,
    /// Whether the shovels of a migration can have been interrupted. Their prefetch count exceeds
    /// the number of messages in the test.
    pub(super) is_interrupted_migration: bool,
}

impl Disruption {
    pub(super) fn graceful(interruptions: u64) -> Self {
        Self {
            interruptions,
            ..Self::default()
        }
    }

    /// A link is interrupted by the crash, and again when it returns to the restarted node.
    pub(super) fn crashes(crashes: u64) -> Self {
        Self {
            crashes,
            ..Self::graceful(2 * crashes)
        }
    }
}

impl Path {
    /// The duplicates that are allowed for the messages that were in flight during a disruption.
    pub(super) fn allowance(self, numbers: Range<u64>, disruption: Disruption) -> Allowance {
        let consumers = u64::from(self.is_consumed && !self.is_exactly_once);
        let links = u64::from(self.link_prefetch.is_some());
        let link_window = self.link_prefetch.map_or(0, |it| u64::from(it) + 1);
        let retries = u64::from(self.shares_refusals) * RETRIES_PER_MESSAGE;
        // A backup can contain a moving message twice, and a message that was consumed after it.
        let is_moving = self.is_rerouted || links > 0;
        let restored = u64::from(disruption.is_restore) * (u64::from(is_moving) + consumers);
        Allowance {
            each: (consumers + links) * disruption.crashes
                + restored
                + u64::from(disruption.is_interrupted_migration),
            shared: consumers * u64::from(PREFETCH) * disruption.interruptions
                + link_window * (disruption.interruptions + UNPLANNED_INTERRUPTIONS)
                + retries * (numbers.end - numbers.start),
            may_be_late: disruption.crashes + links > 0
                || disruption.is_restore
                || disruption.is_interrupted_migration,
            numbers,
        }
    }
}
