//! Applies the dead-letter commands, which mark messages as dead, record their routes, and remove
//! them once all copies have arrived.

use warren_cluster_core::ids::{BodyLocation, Time};
use warren_cluster_core::machine::{ApplyMeta, Context};

use crate::discards::Discard;
use crate::ids::{MessageId, QueueId};

use crate::shard::Shard;
use crate::shard::backup::Leaving;
use crate::shard::command::id_runs::Runs;
use crate::shard::command::{DeadCommand, Target, Targets};
use crate::shard::dead_letter::outbox::EPOCH_NUMBERS_SINCE;
use crate::shard::dead_letter::pending::Urgency;
use crate::shard::delivery::Delivery;
use crate::shard::effect::{DeathReason, Effect};

impl Shard {
    pub(in crate::shard) fn apply_dead(
        &mut self,
        command: DeadCommand<'_>,
        meta: &ApplyMeta,
        context: &mut Context<'_, Effect>,
    ) {
        match command {
            DeadCommand::MarkDead {
                queue,
                reason,
                runs,
            } => self.die(queue, runs, (reason, meta.time), context),
            DeadCommand::Route {
                queue,
                message,
                head,
                to,
            } => {
                if self.options.logged && self.versions.cluster >= EPOCH_NUMBERS_SINCE {
                    self.outbox.skip_lost_numbers(meta.term);
                }
                self.post((queue, message), head, to, meta.time, context);
            }
            DeadCommand::Arrived { at, upto } => self.arrived(at, upto, context),
            DeadCommand::Withdraw { at, upto } => self.withdraw(at, upto, context),
        }
    }

    /// Removes a dropped queue from the shard, unless it has dead letters that have not arrived.
    pub(in crate::shard) fn forget_dropped(
        &mut self,
        queue: QueueId,
        context: &mut Context<'_, Effect>,
    ) {
        let slot = self.slots.get(queue);
        if slot.is_none_or(|slot| !slot.queue.is_dropped() || slot.queue.dead().is_some()) {
            return;
        }
        self.slots.remove(queue);
        if self.options.logged {
            self.deleted_queues.push(queue);
        }
        if self.leader.is_here() {
            self.counters.totals.queues_deleted += 1;
            context.effects.push(Effect::Dropped { queue });
        }
    }

    /// Marks messages as dead. They stay in the queue, hidden, until their dead letters have
    /// arrived.
    fn die(
        &mut self,
        id: QueueId,
        runs: Runs<'_>,
        death: (DeathReason, Time),
        context: &mut Context<'_, Effect>,
    ) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        let urgency = Urgency::of(&slot.queue);
        for (first, last) in runs.iter() {
            self.saving.before(&mut slot.queue, first..=last, context);
            let epoch = self.saving.epoch();
            let delivery = &mut slot.delivery;
            let sessions = &mut self.leader.sessions;
            slot.queue.mark_dead(first..=last, death, epoch, |message| {
                if let Some(delivery) = delivery {
                    delivery.forget(message, id, sessions);
                }
            });
            if self.leader.is_here() {
                // The queue's deletion may have begun before this command was committed.
                if { slot.delivery.as_deref() }.is_some_and(Delivery::is_closing) {
                    self.leader.forwarding.expedite(id);
                }
                self.leader.forwarding.note_dead(urgency, id, (first, last));
            }
        }
        if let Some(delivery) = &mut slot.delivery {
            delivery.deaths_applied(death.0);
        }
        self.leader.free_if_idle(slot);
        if slot.has_ordered_groups() {
            self.serve_released_groups(id);
        }
    }

    /// Adds a message that is already dead, because a full queue refused it or a backup has it so.
    pub(in crate::shard) fn enqueue_as_dead(
        &mut self,
        id: QueueId,
        (place, len): (BodyLocation, usize),
        death: (DeathReason, Time),
        context: &mut Context<'_, Effect>,
    ) {
        let slot = self.slots.get_mut(id).filter(|slot| !slot.queue.closed);
        let Some(slot) = slot.filter(|slot| slot.queue.has_dead_letter_exchange()) else {
            let count = u64::from(self.leader.is_here());
            self.counters.count_discards(id, Discard::QueueFull, count);
            return;
        };
        let next = slot.queue.next;
        self.saving.before(&mut slot.queue, next..=next, context);
        let epoch = self.saving.epoch();
        slot.queue
            .add_dead((place, len as u32), death, epoch, context.bodies);
        if self.leader.is_here() {
            let urgency = Urgency::of(&slot.queue);
            self.leader.forwarding.note_dead(urgency, id, (next, next));
            self.counters.count_deaths(&slot.queue, death.0, 1);
        }
    }

    /// Records the route of a dead message.
    fn post(
        &mut self,
        (queue, message): (QueueId, MessageId),
        head: &[u8],
        to: Targets<'_>,
        now: Time,
        context: &mut Context<'_, Effect>,
    ) {
        self.leader.forwarding.note_routed(queue, message);
        let Some(at) = self.slots.find(queue) else {
            return;
        };
        let Some(slot) = self.slots.at_mut(at) else {
            return;
        };
        let id = message.0;
        self.saving.before(&mut slot.queue, id..=id, context);
        if !slot.queue.mark_routed(id) {
            return;
        }
        // An unlogged shard numbers from the start after a restart. Its node adds the incarnation.
        let now = if self.options.logged { now } else { Time(0) };
        let targets = to.iter();
        let targets = targets.map(|(target, queues)| (target, queues.iter().collect()));
        let letters = self.outbox.post((queue, message), head, targets, now);
        if !slot.queue.has_unrouted() {
            self.leader.forwarding.end_routing(queue);
        }
        if letters == 0 {
            let leaving = (Leaving::Dead, self.saving.epoch());
            self.backup.keep((&slot.queue, id..=id), leaving, context);
            self.leader.mqtt.forwarded(&mut self.mqtt, &slot.queue, id);
            slot.queue.remove_dead(id, context.bodies);
        }
        if let Some(delivery) = &mut slot.delivery
            && delivery.is_closing()
        {
            self.leader.activate(at, delivery);
        }
        self.forget_dropped(queue, context);
    }

    /// Makes corrupt messages unrouted again, so that they wait for a repair without delaying later
    /// dead letters. Like any other corrupt message, they are discarded if their queue is deleted.
    fn withdraw(&mut self, at: Target, upto: u64, context: &mut Context<'_, Effect>) {
        self.leader.forwarding.notify();
        for (queue, MessageId(id)) in self.outbox.withdraw(at, upto) {
            let Some(slot) = self.slots.get_mut(queue) else {
                continue;
            };
            self.saving.before(&mut slot.queue, id..=id, context);
            if slot.queue.closed {
                let leaving = (Leaving::Dead, self.saving.epoch());
                self.backup.keep((&slot.queue, id..=id), leaving, context);
                slot.queue.remove_dead(id, context.bodies);
                let count = u64::from(self.leader.is_here());
                self.counters.count_discards(queue, Discard::Corrupt, count);
                self.forget_dropped(queue, context);
                continue;
            }
            slot.queue.mark_unrouted(id);
            if self.leader.is_here() {
                if { slot.delivery.as_deref() }.is_some_and(Delivery::is_closing) {
                    self.leader.forwarding.expedite(queue);
                }
                let urgency = Urgency::of(&slot.queue);
                self.leader.forwarding.note_dead(urgency, queue, (id, id));
            }
        }
    }

    /// Removes the dead letters that have arrived, and the messages that have no others.
    fn arrived(&mut self, at: Target, upto: u64, context: &mut Context<'_, Effect>) {
        self.leader.forwarding.notify();
        for (queue, message) in self.outbox.arrived(at, upto) {
            let Some(slot) = self.slots.get_mut(queue) else {
                continue;
            };
            let id = message.0;
            self.saving.before(&mut slot.queue, id..=id, context);
            let leaving = (Leaving::Dead, self.saving.epoch());
            self.backup.keep((&slot.queue, id..=id), leaving, context);
            self.leader.mqtt.forwarded(&mut self.mqtt, &slot.queue, id);
            slot.queue.remove_dead(id, context.bodies);
            if self.leader.is_here() {
                self.counters.count_arrival(&slot.queue);
            }
            self.forget_dropped(queue, context);
        }
    }
}
