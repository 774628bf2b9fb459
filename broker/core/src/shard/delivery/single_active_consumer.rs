//! Chooses the active consumer of a queue with `x-single-active-consumer`.
//!
//! Invariant: the choice is logged before the consumer receives a message, so two leaders never
//! deliver to different consumers.

use warren_cluster_core::machine::Context;

use crate::ids::Holder;
use crate::shard::command;
use crate::shard::effect::Effect;
use crate::shard::queue::Queue;

use super::Delivery;

impl Delivery {
    /// Chooses the active consumer, and proposes a change if necessary.
    pub(super) fn choose_active(&mut self, queue: &Queue, context: &mut Context<'_, Effect>) {
        if !self.holders.single {
            return;
        }
        let choice = self.holders.choose(queue.active(), queue.is_quorum());
        let wanted = choice.active;
        if wanted == queue.active() && self.extras.activating.is_some() {
            // The command in flight will name another consumer.
            self.holders.set_paused(true);
        } else if wanted == queue.active() {
            self.holders.activate(wanted);
            self.holders.set_paused(choice.paused);
        } else if let Some(holder) = wanted {
            // The previous consumer gets no messages while the change is in flight.
            self.holders.set_paused(true);
            if self.extras.activating != Some(holder) {
                self.extras.activating = Some(holder);
                let write = |out: &mut _| command::encode_activate(out, queue.id, holder);
                context.proposals.push(write);
                context.urgent = true;
            }
        }
    }

    /// Activates the consumer that an applied command names.
    pub(crate) fn activated(&mut self, holder: Holder) {
        if self.extras.activating == Some(holder) {
            self.extras.activating = None;
        }
        self.holders.activate(Some(holder));
    }
}
