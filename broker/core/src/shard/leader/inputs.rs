//! Handles the inputs of a shard's leader: requests for queues, consumers and messages.

use warren_cluster_core::machine::Context;

use super::{answer, serve_context};
use crate::discards::Discard;
use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};
use crate::shard::Shard;
use crate::shard::command::{self, Create};
use crate::shard::delivery::{Delivery, RESERVE_AHEAD, holders_of};
use crate::shard::effect::{Effect, Refusal, Reply};
use crate::shard::input::{Attach, Input, QueueConfig, Settle, Verdict};
use crate::shard::slots::Slot;

impl Shard {
    pub(in crate::shard) fn receive_input(
        &mut self,
        input: Input,
        context: &mut Context<'_, Effect>,
    ) {
        if let Input::Claim(claim) = input {
            if self.leader.is_here() {
                self.handle_claim(claim, context);
            }
            return;
        }
        if !self.leader.is_serving {
            let is_definition = matches!(input, Input::Create { .. } | Input::Configure { .. });
            if is_definition && self.leader.barrier.is_some() {
                // Publishes do not wait for the barrier. Creates and options cannot wait either, or
                // a message would find its queue missing or get the TTL of a deleted policy.
                #[cfg(warren_breaks)]
                if let Input::Create { queue, .. } = input {
                    self.leader.wanted.insert(queue);
                }
                self.handle(input, context);
                context.urgent |= self.leader.reconfiguring.propose(context);
                return;
            }
            let concerns_leader = |input: &Input| {
                matches!(
                    input,
                    Input::Route { .. }
                        | Input::PostponeRouting { .. }
                        | Input::AwaitSpace { .. }
                        | Input::LookUp { .. }
                        | Input::ReadHeads(_)
                        | Input::Copying { .. }
                        | Input::Forwarded { .. }
                )
            };
            if !concerns_leader(&input) {
                self.leader.pending.await_claims(input);
            }
            return;
        }
        if self.leader.late_claims.delays(&input) {
            self.leader.pending.await_claims(input);
            return;
        }
        if let Some(queue) = input.queue()
            && let Some(parked) = self.leader.pending.awaiting_create(queue)
        {
            parked.push(input);
            // The creation may be deferred.
            context.urgent |= !context.proposals.is_empty();
            return;
        }
        self.handle(input, context);
    }

    fn handle(&mut self, input: Input, context: &mut Context<'_, Effect>) {
        match input {
            Input::Create { queue, config } => self.request_create(queue, config, context),
            Input::Configure { queue, config } => self.request_configure(queue, config, context),
            Input::Drop { queue } => self.request_drop(queue, context),
            Input::Close {
                queue,
                if_unused,
                if_empty,
                requester,
                token,
            } => self.handle_close((queue, if_unused, if_empty), (requester, token), context),
            Input::Attach(attach) => self.attach(&attach, context),
            Input::Detach { .. }
            | Input::RemoveHolder { .. }
            | Input::Credit { .. }
            | Input::Drain { .. } => self.handle_holder_input(&input, context),
            Input::Annotate(input) => self.request_annotation(&input, context),
            Input::Settle(settle) => self.handle_settle(&settle, context),
            Input::SettleBarrier { session, token } => self.await_settles(session, token, context),
            Input::Get {
                queue,
                holder,
                auto_ack,
                token,
                ignores_throttle,
            } => self.get(queue, holder, (auto_ack, ignores_throttle), token, context),
            Input::Purge {
                queue,
                requester,
                token,
            } => self.request_purge(queue, requester, token, context),
            Input::List { .. } | Input::Discard { .. } => self.browse(input, context),
            Input::Count { .. } | Input::CountPending { .. } | Input::CountDemand { .. } => {
                self.handle_count(&input, context);
            }
            Input::Backup {
                query,
                requester,
                token,
            } => self.leader.backup.push(query, requester, token),
            Input::Groups(query) => self.report_groups(query, context),
            Input::ReadHeads(queues) => self.read_heads(&queues, context),
            Input::Recall { .. } => self.leader.replays.start(input, &self.slots, context),
            Input::SessionEnded { session } => self.session_gone(session, context),
            Input::Pause { session, is_paused } => {
                self.leader.backlog.set_paused(session, is_paused);
            }
            Input::Route { .. }
            | Input::PostponeRouting { .. }
            | Input::AwaitSpace { .. }
            | Input::LookUp { .. }
            | Input::Copying { .. }
            | Input::Forwarded { .. } => {
                self.handle_forwarding_input(input, context);
            }
            Input::Claim(claim) => self.handle_claim(claim, context),
            Input::Mqtt(input) => self.leader.mqtt.push(*input),
            Input::Stream(input) => self.handle_stream_request(*input, false, context),
        }
    }

    #[inline]
    fn handle_holder_input(&mut self, input: &Input, context: &mut Context<'_, Effect>) {
        if let Input::Detach { queue, .. } | Input::RemoveHolder { queue, .. } = *input {
            self.note_ended_holder(queue);
        }
        match *input {
            Input::Detach {
                queue,
                holder,
                token,
            } => {
                self.detach(queue, holder, context);
                let session = holder.session;
                context.effects.push(Effect::Detached { session, token });
            }
            Input::RemoveHolder { queue, holder } => {
                self.on_holder_removed(queue, holder, true, context);
            }
            Input::Credit {
                queue,
                holder,
                messages,
                bytes,
            } => self.with_delivery(queue, |delivery| delivery.credit(holder, messages, bytes)),
            Input::Drain {
                queue,
                holder,
                token,
            } => self.drain(queue, holder, token, context),
            _ => {}
        }
    }

    fn drain(
        &mut self,
        queue: QueueId,
        holder: Holder,
        token: Token,
        context: &mut Context<'_, Effect>,
    ) {
        if let Some(at) = self.slots.find(queue)
            && let Some(delivery) = self.slots.at_mut(at).and_then(|it| it.delivery.as_mut())
            && delivery.drain(holder, token)
        {
            self.leader.activate(at, delivery);
        } else {
            answer(holder.session, token, Reply::NoQueue, context);
        }
    }

    fn handle_forwarding_input(&mut self, input: Input, context: &mut Context<'_, Effect>) {
        let totals = &mut self.counters.totals;
        let Some(input) = self.leader.copies.handle(input, totals) else {
            return;
        };
        let (forwarding, mut source) = self.forwarding();
        forwarding.handle(&input, &mut source, context);
        // Batch numbers are unique, so only dead-lettering or a replay knows it.
        if let Input::Forwarded { batch, .. } = input {
            self.leader.replays.end_batch(batch);
        }
    }

    fn await_settles(
        &mut self,
        session: SessionId,
        token: Token,
        context: &mut Context<'_, Effect>,
    ) {
        if self.options.logged {
            self.leader.pending.add_settle_barrier(session, token);
        } else {
            context.effects.push(Effect::Settled { session, token });
        }
    }

    fn handle_settle(&mut self, settle: &Settle, context: &mut Context<'_, Effect>) {
        let logged = self.options.logged;
        let Some(at) = self.slots.find(settle.queue) else {
            return;
        };
        if let Some(slot) = self.slots.at_mut(at) {
            let serve_context = serve_context(logged, slot, context.now);
            if let Some(delivery) = &mut slot.delivery {
                let sessions = &mut self.leader.sessions;
                let is_waiting = delivery.settle(
                    &mut slot.queue,
                    settle,
                    serve_context,
                    sessions,
                    context.bodies,
                );
                if is_waiting {
                    self.leader.round_trips.add(settle.holder.session.node());
                }
                self.leader.activate(at, delivery);
                if slot.queue.deduplicates_while_queued() {
                    // The settle must be logged before the client republishes the same
                    // deduplication value.
                    delivery.propose(&slot.queue, context);
                }
                if !matches!(settle.verdict, Verdict::Ack | Verdict::Reject) {
                    if let dropped @ 1.. = delivery.take_too_large() {
                        let reason = Discard::PacketTooLarge;
                        self.counters.count_discards(settle.queue, reason, dropped);
                    }
                    self.leader.timers.check_length(slot);
                    if settle.stops_consumer() {
                        self.detach(settle.queue, settle.holder, context);
                    }
                }
            }
        }
    }

    fn request_create(
        &mut self,
        queue: QueueId,
        config: QueueConfig,
        context: &mut Context<'_, Effect>,
    ) {
        if self.slots.find(queue).is_some() || self.leader.pending.awaiting_create(queue).is_some()
        {
            self.request_configure(queue, config, context);
            return;
        }
        self.request_upgrade(config.cluster_version, context);
        // This also turns on the shard's length checks if it is the first queue that can refuse.
        let options = self.slots.options(&config.options);
        let skipped = self.options.skipped_ids_of(options.as_deref());
        self.leader.pending.begin_create(queue, options);
        let create = Create {
            queue,
            auto_delete: config.auto_delete,
            reserved: MessageId(if self.options.logged {
                skipped + RESERVE_AHEAD
            } else {
                0
            }),
            options: &config.options,
        };
        let write = |out: &mut _| command::encode_create(out, &create);
        if config.awaits_adoption {
            return context.proposals.push_prerequisite(write);
        }
        context.proposals.push(write);
        context.urgent = true;
    }

    fn request_drop(&mut self, queue: QueueId, context: &mut Context<'_, Effect>) {
        let Some(slot) = self.slots.get_mut(queue) else {
            context.effects.push(Effect::Dropped { queue });
            return;
        };
        if let Some(delivery) = &mut slot.delivery {
            delivery.stop();
        }
        context
            .proposals
            .push(|out| command::encode_drop(out, queue));
    }

    fn handle_close(
        &mut self,
        (queue, if_unused, if_empty): (QueueId, bool, bool),
        (requester, token): (SessionId, Token),
        context: &mut Context<'_, Effect>,
    ) {
        let refusal = self.request_close(queue, if_unused, if_empty, (requester, token), context);
        if let Some(reply) = refusal {
            answer(requester, token, reply, context);
        }
    }

    /// Proposes to close the queue. Returns an immediate reply if that is refused or unnecessary.
    fn request_close(
        &mut self,
        queue: QueueId,
        if_unused: bool,
        if_empty: bool,
        requester: (SessionId, Token),
        context: &mut Context<'_, Effect>,
    ) -> Option<Reply> {
        self.expire(queue, context);
        let found = self.slots.find(queue);
        let found = found.and_then(|at| Some((at, self.slots.at_mut(at)?)));
        let Some((at, slot)) = found else {
            return Some(Reply::NoQueue);
        };
        if slot.queue.closed {
            let messages = slot.queue.messages.len();
            return Some(Reply::Closed { messages });
        }
        let delivery = Delivery::of(&mut slot.delivery, &slot.queue);
        let others = slot.queue.counted_dead().0 + slot.queue.retained();
        let refusal = if if_unused && delivery.consumers() > 0 {
            Some(Reply::InUse)
        } else if if_empty && delivery.waiting(&slot.queue) + others > 0 {
            Some(Reply::NotEmpty)
        } else {
            None
        };
        if refusal.is_some() {
            self.leader.free_if_idle(slot);
            return refusal;
        }
        delivery.await_close(requester, if_empty);
        if !delivery.is_closing() {
            let if_next = MessageId(if if_empty { slot.queue.next } else { 0 });
            delivery.close(&slot.queue, false, if_next, context);
            self.leader.activate(at, delivery);
        }
        None
    }

    fn attach(&mut self, attach: &Attach, context: &mut Context<'_, Effect>) {
        let (session, token) = (attach.holder.session, attach.token);
        let result = self.try_attach(attach);
        context.effects.push(match result {
            Ok(()) => Effect::Attached { session, token },
            Err(refusal) => Effect::Refused {
                session,
                token,
                refusal,
            },
        });
    }

    fn try_attach(&mut self, attach: &Attach) -> Result<(), Refusal> {
        if self.has_other_owner(attach.queue, attach.holder) {
            return Err(Refusal::ExclusiveUse);
        }
        let at = self.slots.find(attach.queue).ok_or(Refusal::NoQueue)?;
        let slot = self.slots.at_mut(at).ok_or(Refusal::NoQueue)?;
        if slot.queue.closed {
            return Err(Refusal::NoQueue);
        }
        let delivery = Delivery::of(&mut slot.delivery, &slot.queue);
        let result = delivery.attach(attach, &mut self.leader.sessions);
        if slot.queue.is_stream() {
            self.leader.stream_is_consumed(attach.queue);
        }
        if result.is_ok() {
            self.leader.activate(at, delivery);
        }
        self.leader.free_if_idle(slot);
        result
    }

    fn detach(&mut self, queue: QueueId, holder: Holder, context: &mut Context<'_, Effect>) {
        let Some(at) = self.slots.find(queue) else {
            return;
        };
        let Some(slot) = self.slots.at_mut(at) else {
            return;
        };
        let Some(delivery) = &mut slot.delivery else {
            return;
        };
        if slot.queue.is_stream() {
            self.leader.review_groups(queue);
        }
        let stopped = delivery.detach(holder, queue, &mut self.leader.sessions);
        if stopped {
            // Another consumer may become the single active consumer.
            self.leader.activate(at, delivery);
            self.leader.timers.renew_expiry(slot, context.now);
            close_unused(slot, context);
        }
        self.leader.free_if_idle(slot);
    }

    /// Removes a holder and requeues its messages. `failed` counts them as failed deliveries. It is
    /// false for a node that is declared down, because its clients may not be at fault.
    pub(in crate::shard) fn on_holder_removed(
        &mut self,
        queue: QueueId,
        holder: Holder,
        failed: bool,
        context: &mut Context<'_, Effect>,
    ) {
        if let Some(slot) = self.release_holder(queue, holder, failed, context) {
            close_unused(slot, context);
        }
    }

    /// Like [`Self::on_holder_removed`], but never closes an auto-delete queue. Returns the queue's
    /// slot if the holder was a consumer.
    pub(in crate::shard) fn release_holder(
        &mut self,
        queue: QueueId,
        holder: Holder,
        failed: bool,
        context: &mut Context<'_, Effect>,
    ) -> Option<&mut Slot> {
        let logged = self.options.logged;
        let at = self.slots.find(queue)?;
        let slot = self.slots.at_mut(at)?;
        let serve_context = serve_context(logged, slot, context.now);
        let delivery = slot.delivery.as_mut()?;
        if slot.queue.is_stream() {
            self.leader.review_groups(queue);
        }
        let sessions = &mut self.leader.sessions;
        let stopped = delivery.remove_holder(
            &mut slot.queue,
            (holder, failed),
            serve_context,
            sessions,
            context.bodies,
        );
        self.leader.activate(at, delivery);
        self.leader.timers.check_length(slot);
        if stopped {
            self.leader.timers.renew_expiry(slot, context.now);
        }
        stopped.then_some(slot)
    }

    /// A queue that has never had a message has no settles to log.
    fn note_ended_holder(&mut self, queue: QueueId) {
        self.leader.holder_ended |= self
            .slots
            .get(queue)
            .is_some_and(|it| self.options.published(&it.queue) > 0);
    }

    fn session_gone(&mut self, session: SessionId, context: &mut Context<'_, Effect>) {
        for (queue, holder) in holders_of(&self.leader.sessions, session) {
            self.note_ended_holder(queue);
            self.on_holder_removed(queue, holder, true, context);
        }
        self.leader.backlog.set_paused(session, false);
        self.leader.pending.forget_session(session);
    }

    fn with_delivery(&mut self, queue: QueueId, change: impl FnOnce(&mut Delivery)) {
        let Some(at) = self.slots.find(queue) else {
            return;
        };
        if let Some(delivery) = self
            .slots
            .at_mut(at)
            .and_then(|slot| slot.delivery.as_mut())
        {
            change(delivery);
            if delivery.has_demand() {
                self.leader.activate(at, delivery);
            }
        }
    }

    fn get(
        &mut self,
        queue: QueueId,
        holder: Holder,
        flags: (bool, bool),
        token: Token,
        context: &mut Context<'_, Effect>,
    ) {
        self.expire(queue, context);
        let found = self.slots.find(queue);
        let slot = found.and_then(|at| Some((at, self.slots.at_mut(at)?)));
        let Some((at, slot)) = slot.filter(|(_, slot)| !slot.queue.closed) else {
            answer(holder.session, token, Reply::NoQueue, context);
            return;
        };
        let delivery = Delivery::of(&mut slot.delivery, &slot.queue);
        if delivery.is_closing() {
            answer(holder.session, token, Reply::NoQueue, context);
            return;
        }
        if delivery.ready(&slot.queue) == 0 {
            self.leader.statistics.attempts(queue).empty_gets += 1;
        } else {
            self.leader.round_trips.add(holder.session.node());
        }
        delivery.get(holder, flags, token, queue, &mut self.leader.sessions);
        self.leader.activate(at, delivery);
        self.leader.timers.renew_expiry(slot, context.now);
    }

    fn request_purge(
        &mut self,
        queue: QueueId,
        requester: SessionId,
        token: Token,
        context: &mut Context<'_, Effect>,
    ) {
        self.expire(queue, context);
        let Some(slot) = self.slots.get_mut(queue).filter(|slot| !slot.queue.closed) else {
            answer(requester, token, Reply::NoQueue, context);
            return;
        };
        let delivery = Delivery::of(&mut slot.delivery, &slot.queue);
        if slot.queue.has_unrouted() {
            self.leader
                .forwarding
                .purge(queue, context.allowance.is_some());
        }
        // Quarantined messages are purged too, because no client can acknowledge them.
        delivery.release_quarantined(0..=u64::MAX);
        if delivery.waiting(&slot.queue) == 0 {
            answer(requester, token, Reply::Purged { messages: 0 }, context);
            self.leader.free_if_idle(slot);
            return;
        }
        let count = delivery.waiting(&slot.queue);
        self.counters.count_discards(queue, Discard::Purged, count);
        let groups = delivery.purge(&mut slot.queue, requester, token, context);
        self.retired.push_groups(groups);
    }
}

/// Closes an auto-delete queue if its last consumer has left.
fn close_unused(slot: &mut Slot, context: &mut Context<'_, Effect>) {
    let Some(delivery) = &mut slot.delivery else {
        return;
    };
    if !slot.queue.auto_delete || delivery.consumers() > 0 {
        return;
    }
    if delivery.is_closing() {
        delivery.leave_unused();
    } else {
        delivery.close(&slot.queue, true, MessageId(0), context);
    }
}
