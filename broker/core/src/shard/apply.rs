//! Applies committed commands to the replicated queue state.
//!
//! Each command first saves any state that a running checkpoint still needs, then changes the
//! queue, and then updates the leader's state. Commands for missing or closed queues do nothing.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_cluster_core::ids::{BodyLocation, Now, ShardId, Term, Time};
use warren_cluster_core::machine::{ApplyMeta, Context, Malformed};
use warren_cluster_core::read::Reader;

use super::command::WhenFull;
use crate::definitions::LOSSLESS_SINCE;
use crate::discards::Discard;
use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};
use crate::message;
use crate::shard::queue::Queue;
use crate::shard::queue::options::UndeliveredMark;

use super::Shard;
use super::backup::Leaving;
use super::command::broadcast::{BROADCAST_QUEUES, fits_step};
use super::command::id_runs::{CountedRuns, Runs};
use super::command::{self, Bounds, Command, Create, Purge, Queues};
use super::effect::{DeathReason, Effect};
use super::mqtt::Logged;

/// A message that is being enqueued.
#[derive(Clone, Copy)]
struct Message<'a> {
    bytes: &'a [u8],
    place: BodyLocation,
    /// The time of its log entry.
    time: Time,
    ttl: Option<u64>,
    is_dead_letter: bool,
}

impl<'a> Message<'a> {
    #[inline]
    fn new(
        (place, bytes): (BodyLocation, &'a [u8]),
        time: Time,
        ttl: Option<u64>,
        is_dead_letter: bool,
    ) -> Self {
        Self {
            bytes,
            place,
            time,
            ttl,
            is_dead_letter,
        }
    }
}

/// The log position of the message that the reader has just passed.
#[inline]
fn location_of(meta: &ApplyMeta, reader: &Reader<'_>, message: &[u8]) -> BodyLocation {
    let offset = reader.position() - message.len();
    meta.place.plus(offset as u32)
}

impl Shard {
    pub(super) fn apply_entry(
        &mut self,
        meta: &ApplyMeta,
        payload: &Bytes,
        context: &mut Context<'_, Effect>,
    ) -> Result<(), Malformed> {
        let mut reader = Reader::new("entry of a queue shard", payload);
        let locate = |reader: &Reader<'_>, part: &[u8]| location_of(meta, reader, part);
        let mut mark_of = None; // The queue of an empty reservation that came just before.
        for _ in 0..meta.commands {
            let announced = mark_of.take();
            match command::decode(&mut reader)? {
                Command::Enqueue {
                    queues,
                    ttl,
                    dead_letter_id,
                    when_full,
                    is_migrated,
                    message,
                } => {
                    let body = (locate(&reader, message), message);
                    let message = Message::new(body, meta.time, ttl, dead_letter_id.is_some());
                    if dead_letter_id.is_none_or(|id| self.is_new(id, when_full, queues)) {
                        self.enqueue(queues, message, context);
                    }
                    if is_migrated {
                        self.count_migrated(queues, message.place);
                    }
                }
                Command::Upgrade { version } => self.versions.cluster = version,
                Command::Create(create) => self.create(&create, context.now),
                Command::Configure {
                    version,
                    options,
                    queues,
                } => self.configure(version, options, queues, context),
                Command::Drop { queue } => self.apply_drop(queue, meta.time, context),
                Command::Close {
                    queue,
                    unused,
                    if_next,
                } => self.apply_close(queue, (unused, if_next), meta.time, context),
                Command::Settle { queue, runs } => self.settle(queue, runs.iter(), context),
                Command::Supersede { queue, runs } => self.supersede(queue, runs, context),
                Command::Return { queue, runs } => self.count_returns(queue, runs, context),
                Command::MarkDelivered { queue, runs } => self.mark_delivered(queue, runs, context),
                Command::Annotate(annotation) => self.annotate(&annotation, context),
                Command::Purge(purge) => self.purge(&purge, context),
                Command::Reserve { queue, reserved } if reserved.0 == 0 => mark_of = Some(queue),
                Command::Reserve { queue, reserved } if announced == Some(queue) => {
                    self.log_undelivered_mark(queue, reserved, meta.term, context);
                }
                Command::Reserve { queue, reserved } => self.reserve(queue, reserved, context),
                Command::Activate { queue, holder } => self.set_active(queue, holder, context),
                Command::DeliveryMarks { queue, below } => self.apply_marks(queue, below, context),
                Command::Dead(dead) => self.apply_dead(dead, meta, context),
                Command::Stream(it) => self.apply_stream(it, locate(&reader, it), meta, context)?,
                Command::RejectPublish { queue, message } => {
                    self.reject(queue, (locate(&reader, message), message), meta, context);
                }
                Command::RejectNextPublish(it) => self.reject_next(it, meta, &reader, context)?,
                Command::Backup(it) => {
                    self.apply_backup(it, (locate(&reader, it.message()), meta.time), context);
                }
                Command::Mqtt(it) => self.apply_mqtt(it, (meta, payload), context)?,
                Command::Barrier { session, token } => self.reach_barrier(session, token, context),
            }
        }
        reader.finish("unexpected bytes after the last command")
    }

    #[cold]
    fn reject_next(
        &mut self,
        queues: Queues<'_>,
        meta: &ApplyMeta,
        reader: &Reader<'_>,
        context: &mut Context<'_, Effect>,
    ) -> Result<(), Malformed> {
        let mut reader = reader.clone();
        let Command::Enqueue { message, .. } = command::decode(&mut reader)? else {
            return Err(reader.malformed("a refusal is not followed by its message"));
        };
        let body = (location_of(meta, &reader, message), message);
        for queue in queues.iter() {
            self.reject(queue, body, meta, context);
        }
        Ok(())
    }

    /// Dead-letters a message that its full queue has refused.
    fn reject(
        &mut self,
        queue: QueueId,
        (place, message): (BodyLocation, &[u8]),
        meta: &ApplyMeta,
        context: &mut Context<'_, Effect>,
    ) {
        let body = (place, message.len());
        self.enqueue_as_dead(queue, body, (DeathReason::MaxLength, meta.time), context);
    }

    #[cold]
    fn supersede(&mut self, id: QueueId, runs: Runs<'_>, context: &mut Context<'_, Effect>) {
        if let Some(slot) = self.slots.get_mut(id) {
            self.saving.before_header(&mut slot.queue, context);
            runs.iter().for_each(|ids| slot.queue.supersede(ids));
        }
    }

    fn reach_barrier(&self, session: SessionId, token: Token, context: &mut Context<'_, Effect>) {
        if self.leader.is_here() {
            context.effects.push(Effect::Settled { session, token });
        }
    }

    /// Records the number of a dead letter. Returns false if it has arrived before.
    fn is_new(
        &mut self,
        (from, number): (ShardId, u64),
        when_full: WhenFull,
        queues: Queues<'_>,
    ) -> bool {
        if !matches!(when_full, WhenFull::Wait | WhenFull::Exceed) {
            return self.outbox.take(from, number);
        }
        let slot = queues.iter().next().and_then(|queue| self.slots.get(queue));
        let open = slot.filter(|slot| !slot.queue.closed);
        open.is_none_or(|slot| self.outbox.take_for(slot.queue.id, from, number))
    }

    #[inline]
    fn is_broadcast(&self, queues: usize, context: &Context<'_, Effect>) -> bool {
        let active = self.leader.active_queues();
        queues > BROADCAST_QUEUES
            && (self.options.logged || !fits_step(queues, active, &context.pacing))
    }

    fn enqueue(
        &mut self,
        queues: Queues<'_>,
        message: Message<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        let (bytes, time, is_dead_letter) = (message.bytes, message.time, message.is_dead_letter);
        let len = bytes.len() as u32;
        let is_upgraded = self.versions.cluster >= LOSSLESS_SINCE;
        let is_broadcast = self.is_broadcast(queues.iter().len(), context);
        let needs_client =
            is_dead_letter && self.is_restored_value(bytes) && !message::was_dead_lettered(bytes);
        for id in queues.iter() {
            if needs_client && !self.has_connected_client(id) {
                continue;
            }
            let found = self.slots.find(id);
            let found = found.and_then(|at| Some((at, self.slots.at_mut(at)?)));
            let Some((at, slot)) = found.filter(|(_, slot)| !slot.queue.closed) else {
                let discards = &mut self.counters.totals.discards;
                discards[Discard::QueueDeleted] += u64::from(self.leader.is_here());
                continue;
            };
            let next = slot.queue.next;
            self.saving.before(&mut slot.queue, next..=next, context);
            if let Some(options) = &slot.queue.options {
                if options.stream.is_some() {
                    let head =
                        command::enqueue_head_len(queues, message.ttl.is_some(), is_dead_letter);
                    self.append_to_stream(at, message.place, (head, bytes), time, context);
                    continue;
                }
                if options.mqtt_store.is_some() {
                    let (place, how) = (message.place, (message.ttl, is_dead_letter));
                    self.publish_retained(id, (Logged { bytes, place }, time), how, context);
                    continue;
                }
                if slot
                    .queue
                    .is_duplicate(bytes, is_dead_letter, time, is_upgraded)
                {
                    let count = u64::from(self.leader.is_here());
                    self.counters.count_discards(id, Discard::Duplicate, count);
                    continue;
                }
            }
            let epoch = self.saving.epoch();
            let expiry = slot.queue.expiry(time, message.ttl, bytes);
            let (band, head) = match &slot.queue.options {
                Some(options) if options.are_fields() => {
                    slot.queue.add_group_key(bytes);
                    (slot.queue.band(bytes), message::head_len(bytes))
                }
                _ if is_upgraded => (0, message::head_len(bytes)),
                // Before the upgrade, no body size is recorded in a queue without options, as in
                // earlier versions.
                _ => (0, 0),
            };
            let id = slot.queue.enqueue(
                message.place,
                (len, head),
                (expiry, is_dead_letter, band),
                epoch,
                context.bodies,
            );
            self.leader
                .enqueued((at, slot), id, (expiry, band), is_broadcast);
        }
    }

    fn create(&mut self, create: &Create<'_>, now: Now) {
        let gone = self.deleted_queues.contains(create.queue);
        if !gone && self.slots.find(create.queue).is_none() {
            let mut queue = Queue::new(create.queue, self.saving.epoch());
            queue.auto_delete = create.auto_delete;
            queue.reserved = create.reserved.0;
            queue.options = self.slots.options(create.options);
            queue.next += self.options.skipped_ids_of(queue.options.as_deref());
            let slot = self.slots.insert(queue);
            if self.leader.is_here() {
                self.leader.schedule(slot, now);
                self.counters.totals.queues_created += 1;
            }
        }
        self.leader.pending.end_create(create.queue);
    }

    #[inline(never)]
    fn apply_drop(&mut self, queue: QueueId, now: Time, context: &mut Context<'_, Effect>) {
        self.drop_store(queue, context);
        self.drop_queue(queue, context);
        self.end_session_of(queue, now, context);
    }

    #[inline(never)]
    fn apply_close(
        &mut self,
        queue: QueueId,
        (unused, if_next): (bool, MessageId),
        now: Time,
        context: &mut Context<'_, Effect>,
    ) {
        self.close(queue, unused, if_next, context);
        self.end_session_of(queue, now, context);
    }

    fn drop_queue(&mut self, queue: QueueId, context: &mut Context<'_, Effect>) {
        let Some(slot) = self.slots.get_mut(queue) else {
            return;
        };
        self.saving.before(&mut slot.queue, 0..=u64::MAX, context);
        self.saving
            .before_blocks(&mut slot.queue, 0..u64::MAX, context);
        if let Some(mut delivery) = slot.delivery.take() {
            self.retired.push_groups(delivery.take_groups());
            delivery.end(&slot.queue, &mut self.leader.sessions, context.effects);
        }
        if self.leader.is_here() {
            self.counters.count_deletion(&slot.queue);
        }
        self.outbox.forget(queue);
        self.backup.forget(queue);
        for leaving in [Leaving::Living, Leaving::Unrouted] {
            let leaving = (leaving, self.saving.epoch());
            self.backup
                .keep((&slot.queue, 0..=u64::MAX), leaving, context);
        }
        slot.queue.release_all(context.bodies);
        slot.queue.remove_unrouted(context.bodies);
        slot.queue.closed = true;
        slot.queue.set_dropped();
        self.leader.forget_queue(queue);
        self.leader.forwarding.forget(queue);
        self.forget_dropped(queue, context);
    }

    pub(super) fn close(
        &mut self,
        id: QueueId,
        unused: bool,
        if_next: MessageId,
        context: &mut Context<'_, Effect>,
    ) {
        let Some(at) = self.slots.find(id) else {
            return;
        };
        let Some(slot) = self.slots.at_mut(at) else {
            return;
        };
        if slot.queue.closed {
            return;
        }
        if if_next.0 != 0 && if_next.0 != slot.queue.next {
            if let Some(delivery) = &mut slot.delivery {
                delivery.not_closed(context.effects);
                self.leader.activate(at, delivery);
                // The queue's timers had no effect while it was closing.
                self.leader.schedule(slot, context.now);
            }
            return;
        }
        self.saving.before_header(&mut slot.queue, context);
        slot.queue.closed = true;
        self.leader.forget_queue(id);
        if let Some(mut delivery) = slot.delivery.take() {
            self.retired.push_groups(delivery.take_groups());
            delivery.end(&slot.queue, &mut self.leader.sessions, context.effects);
        }
        if self.leader.is_here() {
            let (queue, asked) = (id, !unused);
            context.effects.push(Effect::Closed { queue, asked });
        }
    }

    fn set_active(&mut self, id: QueueId, holder: Holder, context: &mut Context<'_, Effect>) {
        let Some(at) = self.slots.find(id) else {
            return;
        };
        let Some(slot) = self.slots.at_mut(at) else {
            return;
        };
        self.saving.before_header(&mut slot.queue, context);
        slot.queue.set_active(Some(holder));
        if let Some(delivery) = &mut slot.delivery {
            delivery.activated(holder);
            self.leader.activate(at, delivery);
        }
    }

    /// Removes runs of messages, whether or not they were delivered.
    pub(super) fn settle(
        &mut self,
        id: QueueId,
        runs: impl Iterator<Item = (u64, u64)>,
        context: &mut Context<'_, Effect>,
    ) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        for (first, last) in runs {
            self.saving.before(&mut slot.queue, first..=last, context);
            self.mqtt.forget(&mut slot.queue, &(first..=last));
            let leaving = (Leaving::Living, self.saving.epoch());
            self.backup
                .keep((&slot.queue, first..=last), leaving, context);
            let delivery = &mut slot.delivery;
            let sessions = &mut self.leader.sessions;
            slot.queue.remove(first..=last, context.bodies, |message| {
                if let Some(delivery) = delivery {
                    delivery.forget(message, id, sessions);
                }
            });
        }
        self.leader.free_if_idle(slot);
        if slot.has_ordered_groups() {
            self.serve_released_groups(id);
        }
    }

    /// Serves a queue whose ordered groups may have waited for the removal of messages.
    pub(super) fn serve_released_groups(&mut self, id: QueueId) {
        if let Some(at) = self.slots.find(id)
            && let Some(slot) = self.slots.at_mut(at)
            && let Some(delivery) = &mut slot.delivery
        {
            self.leader.activate(at, delivery);
        }
    }

    fn count_returns(
        &mut self,
        id: QueueId,
        runs: CountedRuns<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        for (first, last, count) in runs.iter() {
            self.saving.before(&mut slot.queue, first..=last, context);
            slot.queue.set_delivery_count(first..=last, count);
        }
    }

    fn mark_delivered(&mut self, id: QueueId, runs: Runs<'_>, context: &mut Context<'_, Effect>) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        for (first, last) in runs.iter() {
            self.saving.before(&mut slot.queue, first..=last, context);
            let messages = &mut slot.queue.messages;
            messages.for_range(first..=last, |_, it| it.set_was_delivered());
        }
    }

    fn purge(&mut self, purge: &Purge<'_>, context: &mut Context<'_, Effect>) {
        let (id, kept) = (purge.queue, purge.kept);
        let window = purge.first.0..purge.end.0;
        let Some(at) = self.slots.find(id) else {
            return;
        };
        let Some(slot) = self.slots.at_mut(at) else {
            return;
        };
        let ends = std::iter::once((window.end, window.end));
        let mut first = window.start;
        for (kept_first, kept_last) in kept.iter().chain(ends) {
            let end = kept_first.min(window.end);
            if first < end {
                let ids = first..=end - 1;
                self.saving.before(&mut slot.queue, ids.clone(), context);
                self.mqtt.forget(&mut slot.queue, &ids);
                let leaving = (Leaving::Living, self.saving.epoch());
                self.backup
                    .keep((&slot.queue, ids.clone()), leaving, context);
                let delivery = &mut slot.delivery;
                let sessions = &mut self.leader.sessions;
                slot.queue.remove(ids, context.bodies, |message| {
                    if let Some(delivery) = delivery {
                        delivery.forget(message, id, sessions);
                    }
                });
            }
            first = first.max(kept_last.saturating_add(1));
        }
        if let Some(delivery) = &mut slot.delivery
            && (delivery.purged(window.end, context.effects) || delivery.has_ordered_groups())
        {
            self.leader.activate(at, delivery);
        }
        self.leader.free_if_idle(slot);
        self.reset_restores_after_purge(id, &window);
    }

    fn reserve(&mut self, id: QueueId, reserved: MessageId, context: &mut Context<'_, Effect>) {
        let Some(at) = self.slots.find(id) else {
            return;
        };
        let Some(slot) = self.slots.at_mut(at) else {
            return;
        };
        if slot.queue.reserved >= reserved.0 {
            return;
        }
        self.saving.before_header(&mut slot.queue, context);
        slot.queue.reserved = reserved.0;
        if slot.queue.undelivered_mark().is_some() {
            slot.queue.set_undelivered_mark(None);
        }
        if let Some(delivery) = &mut slot.delivery {
            self.leader.activate(at, delivery);
        }
    }

    /// Records up to which id the messages of each priority were delivered.
    fn apply_marks(&mut self, id: QueueId, below: Bounds<'_>, context: &mut Context<'_, Effect>) {
        if let Some(slot) = self.slots.get_mut(id) {
            self.saving.before_header(&mut slot.queue, context);
            let mut below = BTreeMap::from_iter(below.iter());
            // The existing marks are merged in, because a restore may have marked messages since
            // the leader proposed this command.
            let marks = slot
                .queue
                .delivery_marks()
                .filter(|_| self.backup.has_restored(id));
            for (band, mark) in marks.into_iter().flatten() {
                let known = below.entry(*band).or_default();
                *known = (*known).max(*mark);
            }
            slot.queue.set_delivery_marks(below);
        }
    }

    /// Records that the leader of this term has delivered no message from this id on.
    fn log_undelivered_mark(
        &mut self,
        id: QueueId,
        from: MessageId,
        term: Term,
        context: &mut Context<'_, Effect>,
    ) {
        if let Some(slot) = self.slots.get_mut(id) {
            self.saving.before_header(&mut slot.queue, context);
            let from = from.0;
            slot.queue
                .set_undelivered_mark(Some(UndeliveredMark { from, term }));
        }
    }
}
