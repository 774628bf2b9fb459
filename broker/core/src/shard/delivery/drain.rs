//! Answers the consumers that have asked to use or give up their credit (decision 0131).
//!
//! Invariant: the answer follows the consumer's last delivery, and leaves it without credit.

use warren_cluster_core::ids::{Instant, Now};
use warren_cluster_core::machine::Context;

use super::{Delivery, reply};
use crate::ids::{Holder, Token};
use crate::shard::effect::{Effect, Reply};
use crate::shard::queue::Queue;
use crate::splitmix::mix;

/// How long a missed drain counts as demand. Federation links ask at least twice per second.
const DEMAND_MILLIS: u64 = 1500;

/// The latest drain, if it has found no message. Federation links fetch messages for the next one.
#[derive(PartialEq, Eq, Debug, Default)]
pub(super) struct MissedDrain {
    /// The id of the queue's next message at that time.
    next: Option<u64>,
    demand_until: Instant,
}

impl MissedDrain {
    pub(super) const NONE: Self = Self {
        next: None,
        demand_until: Instant(0),
    };

    fn record(&mut self, queue: &Queue, now: Now) {
        // If two queues are each other's upstream, each drain can fetch a message away from the
        // other queue's next drain. A drain that was overtaken therefore yields half of the time.
        let was_overtaken = self.next.is_some_and(|it| it != queue.next);
        let yields = was_overtaken && mix(now.wall.0, queue.id.0).is_multiple_of(2);
        self.next = Some(queue.next);
        self.demand_until = now.mono.plus_millis(if yields { 0 } else { DEMAND_MILLIS });
    }

    pub(super) fn is_demand(&self, queue: &Queue, now: Instant) -> bool {
        self.next == Some(queue.next) && now < self.demand_until
    }
}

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
            .extras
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
        for drain @ (slot, holder, token) in std::mem::take(&mut self.holders.extras.drains) {
            let stall = self.holders.stall(slot);
            let ready = match stall {
                Some(Stall::NoCredit) => ready,
                _ if ready == 0 => 0,
                Some(Stall::Inactive) if self.extras.activating != Some(holder) => 0,
                Some(Stall::NoMessage) if !waits => 0,
                _ => {
                    self.holders.extras.drains.push(drain);
                    continue;
                }
            };
            match stall {
                _ if self.holders.has_negative_priority(slot) => {}
                Some(Stall::NoMessage) => self.extras.missed_drain.record(queue, context.now),
                Some(Stall::NoCredit) => self.extras.missed_drain = MissedDrain::default(),
                _ => {}
            }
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
