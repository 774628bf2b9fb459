//! The leader-only state of a shard. Handles inputs, and emits deliveries and proposals at the end
//! of each step.
//!
//! Invariants:
//! - Inputs for a queue whose create command is in flight wait for it, in order, so they never find
//!   the queue missing.
//! - A queue with something to deliver or propose is listed in `active` exactly once.

mod counts;
mod serve;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use warren_cluster_core::ids::{Instant, NodeId, Now, Term, Time};
use warren_cluster_core::machine::Context;

use crate::discards::Discard;
use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};
use crate::shard::delivery::{Counter, Delivery, RESERVE_AHEAD, ServeContext, Sessions};

use super::Shard;
use super::backlog::Backlog;
use super::backup::Serving;
use super::browse::Listing;
use super::claims::Barrier;
use super::command::{self, Create};
use super::configure::Reconfiguring;
use super::dead_letter::Forwarding;
use super::effect::{Effect, Refusal, Reply};
use super::history_replay::HistoryReplay;
use super::input::{Attach, Input, QueueConfig, Settle, Verdict};
use super::overflow::{Admitted, Rejected, Reserved};
use super::queue::options::Options;
use super::slots::Slot;
use super::stats::Attempts;
use super::stats::head_timestamp::HeadTimestamps;
use super::stream::upkeep::Upkeep;
use super::timers::deadlines::Deadlines;

/// Inputs that a replica keeps while it is about to lead: more than the messages that consumers can
/// hold and acknowledge one by one meanwhile, as what is lost here is never done.
const WAITING_MAX: usize = 1 << 22;
/// A leader that resigns says what it has handed out of as many queues as fit an entry.
const RESIGNED_BYTES: usize = 640 * 1024;

/// What the leader of a shard knows beside its queues.
#[derive(Debug, Default)]
pub(super) struct Leader {
    /// It acts: its barrier is passed.
    pub(super) leads: bool,
    /// Set from when consensus says so until all nodes have made their claims.
    pub(super) barrier: Option<Barrier>,
    pub(super) sessions: Sessions,
    active: Vec<u32>,
    pub(super) backlog: Backlog,
    barriers: Vec<(SessionId, Token)>,
    /// Queues whose create is proposed, and what waits for it.
    pub(super) creating: BTreeMap<QueueId, Vec<Input>>,
    /// Their options. A declare is answered before its create command is applied, so publishes can
    /// arrive earlier.
    pub(super) creating_options: BTreeMap<QueueId, Arc<Options>>,
    #[cfg(warren_breaks)]
    pub(super) wanted: std::collections::BTreeSet<QueueId>,
    /// Inputs whose queue is there now, or that have their turn in the next step.
    pub(super) unparked: Vec<Input>,
    /// Inputs that came before this replica could act.
    pub(super) waiting: VecDeque<Input>,
    /// When messages are to leave their queues.
    pub(super) due: Deadlines<Time>,
    /// When queues that nobody uses are to go.
    pub(super) unused: Deadlines<Instant>,
    /// When to look for consumers that hold messages for too long.
    pub(super) rounds: Deadlines<Instant, (QueueId, Counter)>,
    /// When messages have rested that came back.
    pub(super) retries: Deadlines<Instant>,
    pub(super) forwarding: Forwarding,
    pub(super) recalls: Vec<HistoryReplay>,
    /// One for each operator who waits for it.
    pub(super) listings: Vec<Listing>,
    pub(super) backup: Serving,
    pub(super) heads: HeadTimestamps,
    /// See [`Shard::begin_census`].
    pub(super) has_census: std::cell::Cell<bool>,
    pub(super) attempts: BTreeMap<QueueId, Attempts>,
    pub(super) let_in: Admitted,
    pub(super) reserved: Reserved,
    pub(super) rejected: Rejected,
    pub(super) reconfiguring: Reconfiguring,
    /// Only if the shard has streams.
    pub(super) streams: Option<Box<Upkeep>>,
    /// It gives its lead away and has said what it has handed out: nothing more in this term.
    pub(super) resigned: bool,
    /// When the first of both is due, by the clock that deadlines are told in.
    pub(super) wake: Option<Instant>,
}

impl Leader {
    /// Whether this replica leads, inside its lease or not: what follows from the log alone is
    /// told by whoever applies it as the leader, or by nobody.
    pub(super) fn is_here(&self) -> bool {
        self.leads || self.barrier.is_some()
    }

    /// Has the queue served at the end of the step.
    pub(super) fn activate(&mut self, slot: u32, delivery: &mut Delivery) {
        if !delivery.active {
            delivery.active = true;
            self.active.push(slot);
        }
    }

    /// Has the queue served as bulk work, which may take several steps.
    pub(super) fn defer(&mut self, slot: u32, delivery: &mut Delivery) {
        if !std::mem::replace(&mut delivery.is_deferred, true) {
            self.backlog.defer(slot);
        }
    }

    /// Queues are to be served in the next turn.
    pub(super) fn has_active(&self) -> bool {
        !self.active.is_empty()
    }

    /// A message was put into the queue.
    // This runs for each message.
    #[inline(always)]
    pub(super) fn enqueued(
        &mut self,
        (at, slot): (u32, &mut Slot),
        id: u64,
        (expiry, band): (Option<Time>, u8),
        mut may_defer: bool,
    ) {
        if let Some(expiry) = expiry {
            self.expiring(slot, id, expiry);
        }
        if slot.queue.options.is_some() {
            if let Some(delivery) = &mut slot.delivery {
                delivery.add_bytes(&slot.queue, id);
            }
            if self.is_here() {
                // `drop-head` must not drop a message that a consumer would take now.
                may_defer &= !self.check_length(slot);
            }
        }
        if let Some(delivery) = &mut slot.delivery {
            if band != 0 {
                delivery.outranks(id, &slot.queue, band);
            }
            if delivery.wants() {
                match may_defer {
                    true => self.defer(at, delivery),
                    false => self.activate(at, delivery),
                }
            }
        }
    }

    /// A message that expires was put into the queue.
    fn expiring(&mut self, slot: &mut Slot, message: u64, expiry: Time) {
        if !self.is_here() {
            return;
        }
        if let Some(delivery) = &mut slot.delivery {
            delivery.expects(message);
        }
        self.due.by(slot.queue.id, expiry);
    }

    /// When something is due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.wake
    }

    /// Forgets inputs of a node's sessions that wait.
    pub(super) fn forget_inputs_of(&mut self, node: NodeId) {
        let stays = |input: &Input| input.session().is_none_or(|it| it.node() != node);
        self.waiting.retain(stays);
        self.unparked.retain(stays);
        self.creating.values_mut().for_each(|it| it.retain(stays));
        self.barriers.retain(|(session, _)| session.node() != node);
    }

    /// Inputs wait for the barrier, for a queue to be made, or for the lease.
    pub(super) fn has_parked(&self) -> bool {
        !self.leads
            || !self.creating.is_empty()
            || !self.unparked.is_empty()
            || !self.active.is_empty()
            || !self.rejected.is_empty()
    }

    /// The queue is there, whoever made it.
    pub(super) fn created(&mut self, queue: QueueId) {
        if let Some(inputs) = self.creating.remove(&queue) {
            self.unparked.extend(inputs);
            self.creating_options.remove(&queue);
        }
    }

    /// Gives a delivery's room back that has nothing to remember.
    pub(super) fn tidy(&self, slot: &mut Slot) {
        // One that has sorted its priorities or counted its bytes keeps that.
        let (has_levels, is_empty) = (slot.queue.has_levels, slot.queue.messages.len() == 0);
        let keeps = |it: &Delivery| has_levels || (it.knows_bytes() && !is_empty);
        if slot
            .delivery
            .as_ref()
            .is_some_and(|delivery| !keeps(delivery) && delivery.is_idle())
        {
            slot.delivery = None;
        }
    }
}

impl Shard {
    /// `before`: the term of the leader before this one.
    pub(super) fn begin_to_lead(
        &mut self,
        nodes: &[NodeId],
        before: Term,
        context: &mut Context<'_, Effect>,
    ) {
        for slot in self.slots.iter_mut() {
            // Nobody can have delivered what was not there yet.
            let suspect = slot.queue.reserved.min(slot.queue.next);
            let unseen = slot.queue.unseen().filter(|it| it.term == before);
            slot.suspect = unseen.map_or(suspect, |it| suspect.min(it.from));
            self.leader.schedule(slot, context.now);
            if slot.queue.closed {
                let queue = slot.queue.id;
                let asked = false;
                context.effects.push(Effect::Closed { queue, asked });
            }
        }
        self.find_dead();
        self.raise_barrier(nodes, context);
    }

    pub(super) fn cease_to_lead(&mut self) {
        self.leader = Leader::default();
        for slot in self.slots.iter_mut() {
            if let Some(delivery) = slot.delivery.take() {
                delivery.restore_times(&mut slot.queue);
                self.retired.push_back(delivery);
            }
        }
    }

    /// Whoever leads next is told what may have been handed out, where the reservation says more.
    pub(super) fn tell_successor(&mut self, context: &mut Context<'_, Effect>) {
        let is_needed = self.options.logged && self.leader.is_here();
        if !is_needed || std::mem::replace(&mut self.leader.resigned, true) {
            return;
        }
        for slot in self.slots.iter().filter(|slot| !slot.queue.closed) {
            if context.proposals.len() >= RESIGNED_BYTES {
                break;
            }
            let queue = &slot.queue;
            let (from, mut below) = slot.handed_out();
            let next = queue.messages.first_from(from).map(|(id, _)| id);
            // What is on its way to a queue that is consumed has not been handed out either.
            let next = next.or_else(|| slot.delivery.as_ref().map(|_| queue.next));
            let Some(next) = next.filter(|next| *next < queue.reserved) else {
                continue;
            };
            below.retain(|_, below| *below > next);
            command::push_unseen(context.proposals, queue.id, MessageId(from));
            // Only queues with priorities have any, which no node of version 1 knows.
            if !below.is_empty() || queue.handed_out().is_some() {
                let write = |out: &mut _| command::encode_handed_out(out, queue.id, &below);
                context.proposals.push(write);
            }
        }
        context.urgent = true;
    }

    pub(super) fn take_input(&mut self, input: Input, context: &mut Context<'_, Effect>) {
        if let Input::Claim(claim) = input {
            if self.leader.is_here() {
                self.take_claim(claim, context);
            }
            return;
        }
        if !self.leader.leads {
            let is_definition = matches!(input, Input::Create { .. } | Input::Configure { .. });
            if is_definition && self.leader.barrier.is_some() {
                // Publishes do not wait for the barrier: none may come before its queue, or get the
                // time to live of a policy that is gone.
                #[cfg(warren_breaks)]
                if let Input::Create { queue, .. } = input {
                    self.leader.wanted.insert(queue);
                }
                self.handle(input, context);
                context.urgent |= self.propose_options(context);
                return;
            }
            let concerns_leader = |input: &Input| {
                matches!(
                    input,
                    Input::Post { .. }
                        | Input::PutOff { .. }
                        | Input::LookUp { .. }
                        | Input::ReadHeads(_)
                        | Input::Forwarded { .. }
                )
            };
            if self.leader.waiting.len() < WAITING_MAX && !concerns_leader(&input) {
                self.leader.waiting.push_back(input);
            }
            return;
        }
        if let Some(queue) = input.queue()
            && let Some(parked) = self.leader.creating.get_mut(&queue)
        {
            parked.push(input);
            return;
        }
        self.handle(input, context);
    }

    fn handle(&mut self, input: Input, context: &mut Context<'_, Effect>) {
        match input {
            Input::Create { queue, config } => self.ask_create(queue, config, context),
            Input::Configure { queue, config } => self.ask_configure(queue, config, context),
            Input::Drop { queue } => self.ask_drop(queue, context),
            Input::Close {
                queue,
                if_unused,
                if_empty,
                asker,
                token,
            } => self.take_close((queue, if_unused, if_empty), (asker, token), context),
            Input::Attach(attach) => self.attach(&attach, context),
            Input::Detach {
                queue,
                holder,
                token,
            } => {
                self.detach(queue, holder, context);
                let session = holder.session;
                context.effects.push(Effect::Detached { session, token });
            }
            Input::Gone { queue, holder } => self.holder_gone(queue, holder, true, context),
            Input::Credit {
                queue,
                holder,
                messages,
                bytes,
            } => self.with_delivery(queue, |delivery| delivery.credit(holder, messages, bytes)),
            Input::Settle(settle) => self.take_settle(&settle, context),
            Input::SettleBarrier { session, token } => self.await_settles(session, token, context),
            Input::Get {
                queue,
                holder,
                auto_ack,
                token,
            } => self.get(queue, holder, auto_ack, token, context),
            Input::Purge {
                queue,
                asker,
                token,
            } => self.ask_purge(queue, asker, token, context),
            Input::List { .. } | Input::Discard { .. } => self.ask_for_messages(input, context),
            Input::Count { .. } | Input::CountPending { .. } | Input::CountDemand { .. } => {
                self.answer_count(&input, context);
            }
            Input::Backup {
                query,
                asker,
                token,
            } => self.leader.backup.push(query, asker, token),
            Input::ReadHeads(queues) => self.read_heads(&queues, context),
            Input::Recall { .. } => self.recall(input, context),
            Input::SessionGone { session } => self.session_gone(session, context),
            Input::Pause { session, is_paused } => {
                self.leader.backlog.set_paused(session, is_paused);
            }
            Input::Post { .. }
            | Input::PutOff { .. }
            | Input::LookUp { .. }
            | Input::Forwarded { .. } => {
                self.take_answer(&input, context);
            }
            Input::Claim(claim) => self.take_claim(claim, context),
            Input::Stream(input) => self.ask_stream(*input, false, context),
        }
    }

    fn await_settles(
        &mut self,
        session: SessionId,
        token: Token,
        context: &mut Context<'_, Effect>,
    ) {
        if self.options.logged {
            self.leader.barriers.push((session, token));
        } else {
            context.effects.push(Effect::Settled { session, token });
        }
    }

    fn take_settle(&mut self, settle: &Settle, context: &mut Context<'_, Effect>) {
        let logged = self.options.logged;
        let Some(at) = self.slots.find(settle.queue) else {
            return;
        };
        if let Some(slot) = self.slots.at_mut(at) {
            let serve_context = serve_context(logged, slot, context.now);
            if let Some(delivery) = &mut slot.delivery {
                let sessions = &mut self.leader.sessions;
                delivery.settle(
                    &mut slot.queue,
                    settle,
                    serve_context,
                    sessions,
                    context.bodies,
                );
                self.leader.activate(at, delivery);
                if slot.queue.takes_again() {
                    // Ahead of what the same client publishes with the same value.
                    delivery.propose(&slot.queue, context);
                }
                if let Verdict::Requeue { .. } = settle.verdict {
                    self.leader.check_length(slot);
                }
            }
        }
    }

    fn ask_create(
        &mut self,
        queue: QueueId,
        config: QueueConfig,
        context: &mut Context<'_, Effect>,
    ) {
        if self.slots.find(queue).is_some() || self.leader.creating.contains_key(&queue) {
            self.ask_configure(queue, config, context);
            return;
        }
        self.ask_upgrade(config.cluster_version, context);
        self.leader.creating.insert(queue, Vec::new());
        // This also turns on the shard's length checks if it is the first queue that can refuse.
        if let Some(options) = self.slots.options(&config.options) {
            self.leader.creating_options.insert(queue, options);
        }
        let create = Create {
            queue,
            auto_delete: config.auto_delete,
            reserved: MessageId(if self.options.logged {
                RESERVE_AHEAD
            } else {
                0
            }),
            options: &config.options,
        };
        context
            .proposals
            .push(|out| command::encode_create(out, &create));
        context.urgent = true;
    }

    fn ask_drop(&mut self, queue: QueueId, context: &mut Context<'_, Effect>) {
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

    fn take_close(
        &mut self,
        (queue, if_unused, if_empty): (QueueId, bool, bool),
        (asker, token): (SessionId, Token),
        context: &mut Context<'_, Effect>,
    ) {
        let refusal = self.ask_close(queue, if_unused, if_empty, (asker, token), context);
        if let Some(reply) = refusal {
            answer(asker, token, reply, context);
        }
    }

    /// Proposes a close, or says at once why not (or that it is closed).
    fn ask_close(
        &mut self,
        queue: QueueId,
        if_unused: bool,
        if_empty: bool,
        asker: (SessionId, Token),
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
            self.leader.tidy(slot);
            return refusal;
        }
        delivery.await_close(asker, if_empty);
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
        self.leader.tidy(slot);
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
        let stopped = delivery.detach(holder, queue, &mut self.leader.sessions);
        if stopped {
            // Another one may be the active one now.
            self.leader.activate(at, delivery);
            self.leader.used(slot, context.now);
            close_unused(slot, context);
        }
        self.leader.tidy(slot);
    }

    /// `failed`: what it held counts as a failed delivery. Of a node that is ruled out nobody knows
    /// whether its clients are at fault.
    pub(super) fn holder_gone(
        &mut self,
        queue: QueueId,
        holder: Holder,
        failed: bool,
        context: &mut Context<'_, Effect>,
    ) {
        let logged = self.options.logged;
        let Some(at) = self.slots.find(queue) else {
            return;
        };
        let Some(slot) = self.slots.at_mut(at) else {
            return;
        };
        let serve_context = serve_context(logged, slot, context.now);
        let Some(delivery) = &mut slot.delivery else {
            return;
        };
        let sessions = &mut self.leader.sessions;
        let stopped = delivery.gone(
            &mut slot.queue,
            (holder, failed),
            serve_context,
            sessions,
            context.bodies,
        );
        self.leader.activate(at, delivery);
        self.leader.check_length(slot);
        if stopped {
            self.leader.used(slot, context.now);
            close_unused(slot, context);
        }
    }

    fn session_gone(&mut self, session: SessionId, context: &mut Context<'_, Effect>) {
        for (queue, holder) in crate::shard::delivery::holders_of(&self.leader.sessions, session) {
            self.holder_gone(queue, holder, true, context);
        }
        self.leader.backlog.set_paused(session, false);
        for parked in self.leader.creating.values_mut() {
            parked.retain(|input| !input.is_of(session));
        }
        self.leader.unparked.retain(|input| !input.is_of(session));
        self.leader.barriers.retain(|(asker, _)| *asker != session);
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
            if delivery.wants() {
                self.leader.activate(at, delivery);
            }
        }
    }

    fn get(
        &mut self,
        queue: QueueId,
        holder: Holder,
        auto_ack: bool,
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
            self.leader.attempts.entry(queue).or_default().empty_gets += 1;
        }
        delivery.get(holder, auto_ack, token, queue, &mut self.leader.sessions);
        self.leader.activate(at, delivery);
        self.leader.used(slot, context.now);
    }

    fn ask_purge(
        &mut self,
        queue: QueueId,
        asker: SessionId,
        token: Token,
        context: &mut Context<'_, Effect>,
    ) {
        self.expire(queue, context);
        let Some(slot) = self.slots.get_mut(queue).filter(|slot| !slot.queue.closed) else {
            answer(asker, token, Reply::NoQueue, context);
            return;
        };
        let delivery = Delivery::of(&mut slot.delivery, &slot.queue);
        if slot.queue.has_unrouted() {
            self.leader
                .forwarding
                .purge(queue, context.allowance.is_some());
        }
        // What is damaged nobody will acknowledge.
        delivery.put_back(0..=u64::MAX);
        if delivery.waiting(&slot.queue) == 0 {
            answer(asker, token, Reply::Purged { messages: 0 }, context);
            self.leader.tidy(slot);
            return;
        }
        self.tally.discards[Discard::Purged] += delivery.waiting(&slot.queue);
        delivery.purge(&mut slot.queue, asker, token, context);
    }
}

pub(super) fn serve_context(logged: bool, slot: &Slot, now: Now) -> ServeContext {
    ServeContext {
        logged,
        suspect: slot.suspect,
        now,
    }
}

/// A consumer went: closes an auto-delete queue that has none left.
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

pub(super) fn answer(
    asker: SessionId,
    token: Token,
    reply: Reply,
    context: &mut Context<'_, Effect>,
) {
    context.effects.push(Effect::Reply {
        asker,
        token,
        reply,
    });
}
