//! Dead-lettered messages that stay in their queue until their copies have reached the targets.
//!
//! A dead message keeps its id, because the log stores its body under that id. It is never
//! delivered, and statistics show it as a pending dead letter.

use warren_cluster_core::ids::Time;

use crate::definitions::DeadLetterTarget;

use super::blocks::Blocks;
use super::reference::MessageRef;

/// Why a message left its queue without an acknowledgement, by RabbitMQ's words for it.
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

    /// As `x-death` has it.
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

/// The dead of one queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeadMessages {
    pub(crate) messages: Blocks<MessageRef>,
    /// Of their bodies.
    pub(crate) bytes: u64,
    /// How many of them have no letters yet.
    pub(crate) unrouted: u64,
    /// Where letters of the queue went before, each place once: those that have none yet go where
    /// they were to go when they died. A dead message's `band` says which that is; the number
    /// behind the last is the queue's newest.
    pub(super) former: Vec<DeadLetterTarget>,
}

/// Former targets that are kept: as many as fit into the header of a checkpoint's queue. What died
/// under later ones goes by the queue's newest.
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
        // Its death may have been on its way when the last target was taken away.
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
        Some(message)
    }

    /// Letters of the queue go elsewhere from here on, or nowhere.
    pub(super) fn leave(&mut self, target: &DeadLetterTarget) {
        let is_new = !self.former.contains(target);
        if self.former.len() < FORMER_MAX && is_new {
            self.former.push(target.clone());
        }
    }

    /// It is known of one more, or of all, where they go.
    pub(super) fn set_unrouted(&mut self, unrouted: u64) {
        self.unrouted = unrouted;
        if unrouted == 0 {
            self.former = Vec::new();
        }
    }
}

const REASON: u8 = 0b11;
const POSTED: u8 = 0b100;
/// Set while the message lives, too.
const WAS_LETTER: u8 = 0b1000;

impl MessageRef {
    /// The message dies now: its time is that of its death from here on.
    pub(super) fn die(&mut self, reason: DeathReason, now: Time) {
        self.flags |= reason.code();
        self.set_expiry(Some(now));
    }

    /// Why and when a dead message died.
    pub(crate) fn death(&self) -> (DeathReason, Time) {
        let reason = DeathReason::ALL[usize::from(self.flags & REASON)];
        (reason, self.expiry().unwrap_or_default())
    }

    pub(crate) fn is_posted(&self) -> bool {
        self.flags & POSTED != 0
    }

    pub(crate) fn set_posted(&mut self) {
        self.flags |= POSTED;
    }

    /// Whether the message came into its queue as a dead letter.
    pub(crate) fn was_letter(&self) -> bool {
        self.flags & WAS_LETTER != 0
    }

    pub(crate) fn set_was_letter(&mut self) {
        self.flags |= WAS_LETTER;
    }
}
