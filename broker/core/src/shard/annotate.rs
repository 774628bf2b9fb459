//! Logs and applies the annotations of a consumer's `modified` outcome (decision 0132).
//!
//! Invariant: the leader redelivers no message of a queue while annotations for that queue are
//! proposed and not applied.

use warren_cluster_core::machine::Context;

use super::Shard;
use super::command::{self, Annotation};
use super::effect::Effect;
use super::input::Annotate;

impl Shard {
    #[cold]
    pub(super) fn request_annotation(
        &mut self,
        input: &Annotate,
        context: &mut Context<'_, Effect>,
    ) {
        let (queue, message) = (input.queue, input.message);
        if let Some(slot) = self.slots.get_mut(queue)
            && let Some(delivery) = &mut slot.delivery
        {
            if slot.queue.is_quorum() {
                delivery.ask_retry_time(input, context.now);
            }
            delivery.annotation_proposed();
            let annotation = Annotation {
                queue,
                message,
                headers: &input.headers,
            };
            context
                .proposals
                .push(|out| command::encode_annotation(out, &annotation));
            context.urgent = true;
        }
    }

    #[cold]
    pub(super) fn annotate(&mut self, it: &Annotation<'_>, context: &mut Context<'_, Effect>) {
        let found = self.slots.find(it.queue);
        let Some((at, slot)) = found.and_then(|at| Some((at, self.slots.at_mut(at)?))) else {
            return;
        };
        self.saving.before_header(&mut slot.queue, context);
        if !slot.queue.annotate(it.message.0, it.headers) {
            self.counters.totals.annotations_dropped += 1;
        }
        if let Some(delivery) = &mut slot.delivery {
            delivery.annotation_applied();
            self.leader.activate(at, delivery);
        }
    }
}
