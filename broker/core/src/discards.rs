//! The reasons for which a message is discarded, and counters for them.
//!
//! Code that drops a message counts it here. See `docs/reference/discarded-messages.md`.

use std::ops::{AddAssign, Index, IndexMut};

/// Why a message was neither delivered nor dead-lettered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Discard {
    /// A publish without `mandatory` matched no queue.
    Unroutable,
    /// A consumer rejected the message, and the queue has no dead letter exchange.
    Rejected,
    /// The message's time to live ended, and the queue has no dead letter exchange.
    Expired,
    /// A `drop-head` queue without a dead letter exchange was too long.
    MaxLength,
    /// The message reached the delivery limit, and the queue has no dead letter exchange.
    DeliveryLimit,
    /// A full `reject-publish` queue refused the message.
    QueueFull,
    /// Deduplication recognised the message as a duplicate.
    Duplicate,
    /// A user purged the queue or discarded the message.
    Purged,
    /// The message's queue was deleted.
    QueueDeleted,
    /// A dead letter, delayed message or held message matched no queue.
    DeadLetterUnroutable,
    /// A dead letter would have entered a cycle in which no client rejects it.
    DeadLetterCycle,
    /// The channel of its `no-ack` or direct reply-to consumer closed first.
    ConsumerGone,
    /// A publish without confirms could not be stored.
    PublishFailed,
    /// An event, a trace copy or a recent-history copy could not be stored.
    CopyFailed,
    /// No reachable replica has an intact body of this dead letter.
    Corrupt,
    /// A retained MQTT message exceeded the quota of its vhost.
    RetainedLimit,
    /// The MQTT session no longer has a subscription that matches the message.
    NotSubscribed,
    /// The message exceeds the maximum packet size of its MQTT subscriber.
    PacketTooLarge,
    /// A copy without a delivery guarantee, such as one at QoS 0, did not reach its queue.
    AtMostOnce,
    /// A copy did not reach an exclusive queue, whose owner is therefore disconnected.
    SubscriberDisconnected,
}

impl Discard {
    pub const ALL: [Self; Self::SubscriberDisconnected as usize + 1] = [
        Self::Unroutable,
        Self::Rejected,
        Self::Expired,
        Self::MaxLength,
        Self::DeliveryLimit,
        Self::QueueFull,
        Self::Duplicate,
        Self::Purged,
        Self::QueueDeleted,
        Self::DeadLetterUnroutable,
        Self::DeadLetterCycle,
        Self::ConsumerGone,
        Self::PublishFailed,
        Self::CopyFailed,
        Self::Corrupt,
        Self::RetainedLimit,
        Self::NotSubscribed,
        Self::PacketTooLarge,
        Self::AtMostOnce,
        Self::SubscriberDisconnected,
    ];

    /// The value of the metric's `reason` label.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unroutable => "unroutable",
            Self::Rejected => "rejected",
            Self::Expired => "expired",
            Self::MaxLength => "maxlen",
            Self::DeliveryLimit => "delivery_limit",
            Self::QueueFull => "queue_full",
            Self::Duplicate => "duplicate",
            Self::Purged => "purged",
            Self::QueueDeleted => "queue_deleted",
            Self::DeadLetterUnroutable => "dead_letter_unroutable",
            Self::DeadLetterCycle => "dead_letter_cycle",
            Self::ConsumerGone => "consumer_gone",
            Self::PublishFailed => "publish_failed",
            Self::CopyFailed => "copy_failed",
            Self::Corrupt => "corrupt",
            Self::RetainedLimit => "retained_limit",
            Self::NotSubscribed => "not_subscribed",
            Self::PacketTooLarge => "packet_too_large",
            Self::AtMostOnce => "at_most_once",
            Self::SubscriberDisconnected => "subscriber_disconnected",
        }
    }
}

/// The messages of a batch that have no confirm, and are therefore discarded if it is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnconfirmedBatch {
    pub number: u64,
    pub discards: [(Discard, u32); 2],
}

/// The number of discarded messages per reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Discards([u64; Discard::ALL.len()]);

impl Index<Discard> for Discards {
    type Output = u64;

    fn index(&self, reason: Discard) -> &u64 {
        &self.0[reason as usize]
    }
}

impl IndexMut<Discard> for Discards {
    fn index_mut(&mut self, reason: Discard) -> &mut u64 {
        &mut self.0[reason as usize]
    }
}

impl AddAssign<&Self> for Discards {
    fn add_assign(&mut self, more: &Self) {
        for reason in Discard::ALL {
            self[reason] += more[reason];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_lists_every_reason() {
        let manual = include_str!("../../../docs/reference/discarded-messages.md");
        for name in Discard::ALL.map(Discard::name) {
            assert!(manual.contains(&format!("| `{name}` |")), "{name}");
        }
    }
}
