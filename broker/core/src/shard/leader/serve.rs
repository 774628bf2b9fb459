//! The end of a leader's step, in which it delivers messages and proposes commands.

use warren_cluster_core::machine::Context;

use super::serve_context;
use crate::shard::backlog::Traffic;
use crate::shard::dead_letter::{Forwarding, Source};
use crate::shard::delivery::Parking;
use crate::shard::effect::{Delivered, Effect};
use crate::shard::{Shard, command};

/// In the budget of bulk work, this many messages or bytes count like one more queue.
const MESSAGES_PER_QUEUE: usize = 4;
const BYTES_PER_QUEUE: usize = 2 << 10;
/// The factor that reduces the budget for removing a failed node's consumers. New leaders restore
/// their claims at the same time, and all their deliveries wait for that.
const REMOVAL_SLOWDOWN: usize = 32;
/// The capacity for active queues that a leader keeps between steps.
const ACTIVE_KEPT: usize = 256;

impl Shard {
    /// Ends a step. The order of the phases is explained inside.
    pub(in crate::shard) fn finish_step(&mut self, context: &mut Context<'_, Effect>) {
        self.leader.reconfiguring.begin_step();
        let is_restoring = if self.leader.is_serving {
            !self.leader.late_claims.is_empty() && self.restore_late_claims(context)
        } else {
            self.restore_claims(context)
        };
        if !self.leader.is_serving || context.leadership.is_none() {
            // Without all claims and a lease, only new queues and options may proceed.
            self.leader.wake = is_restoring.then_some(context.now.mono);
            if self.leader.barrier.is_some() {
                self.handle_ready_inputs(context);
            }
            return;
        }
        self.handle_ready_inputs(context);
        if is_restoring {
            // Publishes do not wait for a late claim, so new options cannot wait either.
            self.leader.reconfiguring.propose(context);
            self.leader.wake = Some(context.now.mono);
            return;
        }
        // Deliveries precede the timers, so that a waiting consumer gets a message before it
        // expires or is dropped for a length limit.
        if self.leader.backlog.is_busy() {
            self.serve_backlog(context);
        }
        self.serve_active(context);
        self.leader.reconfiguring.propose(context);
        self.leader.admission.finish_step(context);
        self.run_timers(context);
        // The timers may have requeued messages, or removed those at the head of a queue.
        self.serve_active(context);
        if !self.leader.resigned {
            self.run_background_work(context);
        }
        let backlog = &self.leader.backlog;
        self.leader.wake = match backlog.is_busy() && backlog.is_ready(context.pacing.congested) {
            true => Some(context.now.mono),
            false => self.leader.next_wake(context.now),
        };
        // A job's machine may be switched off once its consumer has ended. The last settles become
        // commands only in this function, so the input itself cannot make them urgent.
        if std::mem::take(&mut self.leader.holder_ended) {
            context.urgent |= !context.proposals.is_empty();
        }
        // A settle barrier must follow all settles that this step has proposed.
        for (session, token) in self.leader.pending.take_settle_barriers() {
            let write = |out: &mut _| command::encode_barrier(out, session, token);
            context.proposals.push(write);
            context.urgent = true;
        }
    }

    fn handle_ready_inputs(&mut self, context: &mut Context<'_, Effect>) {
        for input in self.leader.pending.take_ready() {
            self.receive_input(input, context);
        }
    }

    #[inline]
    fn run_background_work(&mut self, context: &mut Context<'_, Effect>) {
        if self.leader.forwarding.has_work(context.now.mono) {
            let (forwarding, mut source) = self.forwarding();
            forwarding.step(&mut source, context);
        }
        let from = (self.options.shard, &mut self.batch_numbers);
        for queue in self.leader.replays.step(from, &self.slots, context) {
            if let Some(slot) = self.slots.get(queue) {
                self.leader.timers.check_length(slot);
            }
        }
        self.leader.listings.step(&self.slots, context);
        self.leader.group_reports.step(&self.slots, context);
        self.serve_backup(context);
        self.serve_mqtt(context);
    }

    /// The dead-lettering component, and the parts of the shard that it works on.
    pub(super) fn forwarding(&mut self) -> (&mut Forwarding, Source<'_>) {
        let source = Source {
            shard: self.options.shard,
            cluster_version: self.versions.cluster,
            slots: &self.slots,
            outbox: &self.outbox,
            counters: &mut self.counters,
            batch_numbers: &mut self.batch_numbers,
        };
        (&mut self.leader.forwarding, source)
    }

    fn serve_active(&mut self, context: &mut Context<'_, Effect>) {
        if self.leader.active.is_empty() {
            return;
        }
        let mut active = std::mem::take(&mut self.leader.active);
        for &at in &active {
            let delivery = self.slots.at_mut(at).and_then(|it| it.delivery.as_mut());
            if delivery.is_some_and(|it| std::mem::take(&mut it.active)) {
                self.serve(at, Traffic::Ordinary, context);
            }
        }
        if self.leader.active.is_empty() && active.capacity() <= ACTIVE_KEPT {
            active.clear();
            self.leader.active = active;
        }
    }

    fn serve(&mut self, at: u32, traffic: Traffic, context: &mut Context<'_, Effect>) {
        let Some(slot) = self.slots.at_mut(at) else {
            return;
        };
        let serve_context = serve_context(self.options.logged, slot, context.now);
        let Some(delivery) = &mut slot.delivery else {
            return;
        };
        if !self.leader.resigned && !self.leader.reconfiguring.is_pausing(slot.queue.id) {
            let parking = Parking {
                backlog: &mut self.leader.backlog,
                queue: (at, traffic),
            };
            delivery.serve(
                &mut slot.queue,
                serve_context,
                &mut self.leader.sessions,
                parking,
                context,
            );
        }
        delivery.propose(&slot.queue, context);
        delivery.count_deaths(&slot.queue, &mut self.counters);
        self.leader
            .timers
            .begin_rounds(&slot.queue, delivery, context.now);
        if let Some(until) = delivery.take_next_retry() {
            self.leader.timers.retry_by(slot.queue.id, until);
        }
        if delivery.is_closing() && slot.queue.has_unrouted() {
            self.leader.forwarding.expedite(slot.queue.id);
        }
        if let Some(time) = delivery.take_due() {
            self.leader.timers.evict_by(slot.queue.id, time);
        }
        if delivery.has_postponed
            && !self.leader.timers.check_length(slot)
            && let Some(delivery) = &mut slot.delivery
        {
            delivery.has_postponed = false;
        }
        self.leader.free_if_idle(slot);
    }

    /// Does this step's share of the postponed work.
    fn serve_backlog(&mut self, context: &mut Context<'_, Effect>) {
        let mut budget = context.pacing.queues;
        if let Some(node) = self.leader.backlog.departing_node() {
            self.remove_holders_of(node, budget.div_ceil(REMOVAL_SLOWDOWN), context);
        }
        // Most deliveries of a broadcast share their bodies with the previous one of their list.
        let mut previous = [None; 2];
        while budget > 0
            && let Some(turn) = self.leader.backlog.next(context.pacing.congested)
        {
            budget -= 1;
            let Some(delivery) = self
                .slots
                .at_mut(turn.slot)
                .and_then(|it| it.delivery.as_mut())
            else {
                continue;
            };
            match turn.consumer {
                Some(holder) => delivery.unpark(holder, turn.traffic),
                None => delivery.is_deferred = false,
            }
            let before = context.effects.len();
            self.serve(turn.slot, turn.traffic, context);
            let effects = &*context.effects;
            for (at, effect) in effects.iter().enumerate().skip(before) {
                let is_shared = previous
                    .iter()
                    .flatten()
                    .any(|it: &usize| effect.repeats(&effects[*it]));
                if !is_shared {
                    previous = [Some(at), previous[0]];
                    budget = budget
                        .saturating_sub(Delivered::bytes(effect.deliveries()) / BYTES_PER_QUEUE);
                }
                budget = budget.saturating_sub(effect.deliveries().len() / MESSAGES_PER_QUEUE);
            }
        }
    }
}
