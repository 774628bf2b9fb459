//! Dead-lettered messages that stay in their queue until their copies have reached the targets.
//!
//! A dead message keeps its id, because the log stores its body under that id. It is never
//! delivered, and statistics show it as a pending dead letter.

use warren_cluster_core::ids::Time;

use crate::definitions::DeadLetterTarget;

use super::blocks::Blocks;
use super::reference::MessageRef;

/// Why a message is dead-lettered or dropped, in RabbitMQ's terms.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DeathReason {
    Rejected,
    Expired,
    MaxLength,
    DeliveryLimit,
}

impl DeathReason {
    pub const ALL: [Self; 4] = [
        Self::Rejected,
        Self::Expired,
        Self::MaxLength,
        Self::DeliveryLimit,
    ];

    /// The reason in the `x-death` header.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Expired => "expired",
            Self::MaxLength => "maxlen",
            Self::DeliveryLimit => "delivery_limit",
        }
    }

    pub(crate) fn code(self) -> u8 {
        self as u8
    }

    pub(crate) fn from_code(code: u8) -> Option<Self> {
        Self::ALL.get(usize::from(code)).copied()
    }
}

/// The dead messages of one queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeadMessages {
    pub(crate) messages: Blocks<MessageRef>,
    /// The size of their bodies.
    pub(crate) bytes: u64,
    /// The number of those that have no route yet.
    pub(crate) unrouted: u64,
    /// The queue's earlier dead-letter targets, without duplicates. An unrouted message goes to the
    /// target that applied when it was dead-lettered. Its `band` is the index of that target, and
    /// an index beyond the list means the current one.
    pub(super) former: Vec<DeadLetterTarget>,
}

/// The maximum number of earlier targets, which must fit into the queue's checkpoint record.
/// Messages of further ones go to the current target.
const FORMER_MAX: usize = 4;

impl DeadMessages {
    pub(super) fn add(
        &mut self,
        (id, mut message): (u64, MessageRef),
        target: Option<&DeadLetterTarget>,
        epoch: u32,
    ) {
        let newest = self.former.len();
        let known = |target| self.former.iter().position(|it| it == target);
        // The queue's target may have been removed while the command was in flight.
        let last = newest.saturating_sub(1);
        let band = target.map_or(last, |it| known(it).unwrap_or(newest));
        message.band = band as u8;
        self.bytes += message.body_len();
        self.messages.insert(id, message, epoch);
        self.unrouted += 1;
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<MessageRef> {
        let message = self.messages.remove(id)?;
        self.bytes -= message.body_len();
        self.forget_unused_targets();
        Some(message)
    }

    pub(super) fn mark_unrouted(&mut self, id: u64) {
        if let Some(message) = self.messages.get_mut(id).filter(|it| it.is_routed()) {
            message.flags &= !ROUTED;
            self.unrouted += 1;
        }
    }

    /// Remembers a target that the queue's options no longer have.
    pub(super) fn leave(&mut self, target: &DeadLetterTarget) {
        if self.former.len() == FORMER_MAX && self.unrouted == 0 {
            self.former.clear();
        }
        let is_new = !self.former.contains(target);
        if self.former.len() < FORMER_MAX && is_new {
            self.former.push(target.clone());
        }
    }

    /// A routed message still needs its target, because corruption can withdraw its route.
    pub(super) fn forget_unused_targets(&mut self) {
        if self.messages.len() == 0 {
            self.former = Vec::new();
        }
    }
}

const REASON: u8 = 0b11;
/// Only a live message has this flag, so it can use a bit of [`REASON`].
const WAS_DELIVERED: u8 = 0b1;
const ROUTED: u8 = 0b100;
/// The flag of a message that came into its queue as a dead letter. Live messages can have it too.
const WAS_DEAD_LETTER: u8 = 0b1000;

impl MessageRef {
    /// Marks the message as dead. From then on, its expiry field holds the time of dead-lettering.
    pub(super) fn mark_dead(&mut self, reason: DeathReason, now: Time) {
        self.flags = self.flags & !REASON | reason.code();
        self.set_expiry(Some(now));
    }

    /// The reason and the time of a dead message's dead-lettering.
    pub(crate) fn death(&self) -> (DeathReason, Time) {
        let reason = DeathReason::ALL[usize::from(self.flags & REASON)];
        (reason, self.expiry().unwrap_or_default())
    }

    /// Whether an earlier leader has logged a delivery of this live message.
    #[inline]
    pub(crate) fn was_delivered(&self) -> bool {
        self.flags & WAS_DELIVERED != 0
    }

    pub(crate) fn set_was_delivered(&mut self) {
        self.flags |= WAS_DELIVERED;
    }

    pub(crate) fn is_routed(&self) -> bool {
        self.flags & ROUTED != 0
    }

    pub(crate) fn set_routed(&mut self) {
        self.flags |= ROUTED;
    }

    /// Whether the message came into its queue as a dead letter.
    pub(crate) fn was_dead_letter(&self) -> bool {
        self.flags & WAS_DEAD_LETTER != 0
    }

    pub(crate) fn set_was_dead_letter(&mut self) {
        self.flags |= WAS_DEAD_LETTER;
    }
}
