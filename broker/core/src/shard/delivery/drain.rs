//! Answers the consumers that have asked to use or give up their credit (decision 0131).
//!
//! Invariant: the answer follows the consumer's last delivery, and leaves it without credit.

use warren_cluster_core::machine::Context;

use super::{Delivery, reply};
use crate::ids::{Holder, Token};
use crate::shard::effect::{Effect, Reply};
use crate::shard::queue::Queue;

/// The reason why a consumer has received no further message in this step.
pub(super) enum Stall {
    NoCredit,
    /// Another consumer is the single active one.
    Inactive,
    Parked,
    NoMessage,
}

impl Delivery {
    /// Returns false if the holder is not a consumer of this queue.
    pub(crate) fn drain(&mut self, holder: Holder, token: Token) -> bool {
        let slot = self
            .holders
            .find(holder)
            .filter(|it| self.holders.stall(*it).is_some());
        self.holders
            .drains
            .extend(slot.map(|slot| (slot, holder, token)));
        slot.is_some()
    }

    /// `waits` says that the next message exists, but cannot be delivered yet.
    #[cold]
    pub(super) fn answer_drains(
        &mut self,
        queue: &Queue,
        waits: bool,
        context: &mut Context<'_, Effect>,
    ) {
        let (ready, unacked, consumers) = (self.ready(queue), self.held, self.consumers());
        for drain @ (slot, holder, token) in std::mem::take(&mut self.holders.drains) {
            let ready = match self.holders.stall(slot) {
                Some(Stall::NoCredit) => ready,
                _ if ready == 0 => 0,
                Some(Stall::Inactive) if self.activating != Some(holder) => 0,
                Some(Stall::NoMessage) if !waits => 0,
                _ => {
                    self.holders.drains.push(drain);
                    continue;
                }
            };
            self.holders.take_credit(slot);
            let counts = Reply::Counts {
                ready,
                unacked,
                consumers,
            };
            context.effects.push(reply(holder.session, token, counts));
        }
    }
}
