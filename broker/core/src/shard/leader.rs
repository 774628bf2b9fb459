//! The state that exists only on a shard's leader, and the start and end of a leadership.
//!
//! A leader's work in one step has three parts:
//! 1. `inputs` handles requests from sessions and from the node. It changes only leader state.
//! 2. [`Shard::apply_entry`] applies committed commands, and reports each change to this state.
//! 3. `serve` ends the step. It delivers messages, runs timers and proposes commands.
//!
//! Invariant: a queue with something to deliver or propose is listed in `active` exactly once.

mod counts;
mod inputs;
pub(super) mod pending_inputs;
pub(super) mod retired;
mod round_trips;
mod serve;

use warren_cluster_core::ids::{Instant, NodeId, Now, Term, Time};
use warren_cluster_core::machine::Context;

use crate::ids::{MessageId, QueueId, SessionId, Token};
use crate::shard::delivery::{Delivery, ServeContext, Sessions};

use super::Shard;
use super::backlog::Backlog;
use super::backup::Serving;
use super::browse::Listings;
use super::claims::{Barrier, LateClaims};
use super::command;
use super::configure::Reconfiguring;
use super::dead_letter::Forwarding;
use super::effect::{Effect, Reply};
use super::group_report::GroupReports;
use super::history_replay::{CopiesInFlight, HistoryReplays};
use super::mqtt::MqttLeader;
use super::overflow::AdmissionControl;
use super::slots::Slot;
use super::stats::LeaderStatistics;
use super::stream::upkeep::Upkeep;
use super::timers::Timers;
use super::timers::deadlines::earlier;
use pending_inputs::PendingInputs;
use round_trips::RoundTripCounter;

/// A resigning leader logs the delivery marks of as many queues as fit into this many bytes.
const RESIGNED_BYTES: usize = 640 * 1024;

/// The leader-only state of a shard. It is reset when the replica becomes a follower. Each
/// component keeps its fields private to its module.
#[derive(Debug, Default)]
pub(super) struct Leader {
    // The phase of the leadership.
    /// Present from the election until the claims of all nodes are restored.
    pub(super) barrier: Option<Barrier>,
    /// The claims are restored, so the leader may deliver and respond.
    pub(super) is_serving: bool,
    /// Deliveries pause while one of these claims is being restored.
    pub(super) late_claims: LateClaims,
    /// The leader is transferring its leadership and has logged its delivery marks. It delivers
    /// nothing more in this term.
    pub(super) resigned: bool,
    /// When the shard needs its next step.
    pub(super) wake: Option<Instant>,
    #[cfg(warren_breaks)]
    pub(super) wanted: std::collections::BTreeSet<QueueId>,

    // Inputs, publishes and options that have not taken effect yet.
    pub(super) pending: PendingInputs,
    pub(super) admission: AdmissionControl,
    pub(super) reconfiguring: Reconfiguring,

    // Deliveries. The state of each queue is in its slot's `delivery`.
    pub(super) sessions: Sessions,
    /// The slots of the queues to serve at the end of this step.
    active: Vec<u32>,
    /// A client has ended a holder in this step, so the step's settles are not deferred.
    holder_ended: bool,
    pub(super) backlog: Backlog,
    pub(super) timers: Timers,

    // Work that can take several steps.
    pub(super) forwarding: Forwarding,
    pub(super) replays: HistoryReplays,
    pub(super) copies: CopiesInFlight,
    pub(super) listings: Listings,
    pub(super) group_reports: GroupReports,
    pub(super) backup: Serving,
    pub(super) mqtt: MqttLeader,
    /// The packing and retention of streams, or `None` if the shard has none.
    pub(super) streams: Option<Box<Upkeep>>,

    pub(super) statistics: LeaderStatistics,
    pub(super) round_trips: RoundTripCounter,
}

impl Leader {
    /// Whether this replica is the leader, even without claims or a lease. The replica that applies
    /// an entry as the leader emits the entry's effects. If there is none, they are not emitted.
    pub(super) fn is_here(&self) -> bool {
        self.is_serving || self.barrier.is_some()
    }

    /// Schedules the queue to be served at the end of the step.
    pub(super) fn activate(&mut self, slot: u32, delivery: &mut Delivery) {
        if !delivery.active {
            delivery.active = true;
            self.active.push(slot);
        }
    }

    /// The number of queues that are to be served at the end of the step.
    pub(super) fn active_queues(&self) -> usize {
        self.active.len()
    }

    /// Schedules the queue to be served as bulk work, which may take several steps.
    pub(super) fn defer(&mut self, slot: u32, delivery: &mut Delivery) {
        if !std::mem::replace(&mut delivery.is_deferred, true) {
            self.backlog.defer(slot);
        }
    }

    /// Updates the leader's state after a message was enqueued.
    // Inlined because it runs for each message.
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
            if slot.queue.grouping().is_some() {
                self.add_to_group(slot, id);
            }
            if let Some(delivery) = &mut slot.delivery {
                delivery.add_bytes(&slot.queue, id);
            }
            if self.is_here() {
                // `drop-head` must not drop a message that a consumer would take now.
                may_defer &= !self.timers.check_length(slot);
            }
        }
        if let Some(delivery) = &mut slot.delivery {
            if band != 0 {
                delivery.add_prioritized(id, &slot.queue, band);
            }
            if delivery.has_demand() {
                match may_defer {
                    true => self.defer(at, delivery),
                    false => self.activate(at, delivery),
                }
            } else if !may_defer {
                delivery.expedite(at, &mut self.backlog);
            }
        }
    }

    /// The groups are indexed even without a consumer, so that the first one does not wait.
    #[inline(never)]
    fn add_to_group(&mut self, slot: &mut Slot, id: u64) {
        if let Some(delivery) = &mut slot.delivery {
            delivery.add_to_group(id, &slot.queue);
        }
        if self.is_here() {
            self.timers.index_groups(slot);
        }
    }

    /// Schedules the expiry of a message that was just enqueued.
    fn expiring(&mut self, slot: &mut Slot, message: u64, expiry: Time) {
        if !self.is_here() {
            return;
        }
        if let Some(delivery) = &mut slot.delivery {
            delivery.exempt_if_awaited(message);
        }
        self.timers.evict_by(slot.queue.id, expiry);
    }

    /// Sets the timers of a queue that is new, has new options or has a new leader.
    pub(super) fn schedule(&mut self, slot: &mut Slot, now: Now) {
        if slot.queue.closed {
            return;
        }
        if slot.queue.is_stream() {
            self.review_stream(slot.queue.id);
            if slot.queue.stream().is_some_and(|it| it.clients.is_some()) {
                self.review_groups(slot.queue.id);
            }
        }
        self.timers.schedule(slot, now);
    }

    /// Restarts the queue's `x-expires` period.
    pub(super) fn used(&mut self, slot: &Slot, now: Now) {
        self.timers.renew_expiry(slot, now);
    }

    /// Drops the timers and statistics of a queue that is closed or dropped.
    pub(super) fn forget_queue(&mut self, queue: QueueId) {
        self.timers.forget(queue);
        self.statistics.forget(queue);
        if let Some(upkeep) = &mut self.streams {
            upkeep.forget(queue);
        }
    }

    /// Whether inputs that the leader has received still have to take effect.
    pub(super) fn has_parked(&self) -> bool {
        !self.is_serving
            || !self.late_claims.is_empty()
            || self.pending.has_creating()
            || self.pending.has_ready()
            || !self.active.is_empty()
            || self.admission.has_rejected()
    }

    /// When the leader needs a step, even if no input or entry arrives.
    fn next_wake(&self, now: Now) -> Option<Instant> {
        if self.resigned {
            return None;
        }
        let is_busy = !self.active.is_empty() || self.pending.has_ready();
        let own = earlier(is_busy.then_some(now.mono), self.timers.deadline(now));
        let own = earlier(own, self.admission.deadline(now.mono));
        let own = earlier(own, self.mqtt.deadline());
        earlier(
            own,
            earlier(self.forwarding.deadline(), self.backup.deadline()),
        )
    }

    /// Frees a queue's delivery state if it holds no information.
    pub(super) fn free_if_idle(&self, slot: &mut Slot) {
        let Some(delivery) = &mut slot.delivery else {
            return;
        };
        let is_empty = slot.queue.messages.len() == 0;
        // The state is kept if it has sorted priorities, indexed groups or counted bytes, because
        // those are too expensive to compute again.
        if delivery.is_idle()
            && !slot.queue.has_levels
            && (is_empty || !(delivery.knows_bytes() || delivery.has_groups()))
        {
            slot.delivery = None;
        } else if is_empty {
            // A queue with messages could need the freed state again in its next step.
            delivery.shrink(&slot.queue);
        }
    }
}

impl Shard {
    /// Starts a leadership, and waits for the claims of these nodes. `before` is the term of the
    /// previous leader.
    pub(super) fn become_leader(
        &mut self,
        nodes: &[NodeId],
        before: Term,
        context: &mut Context<'_, Effect>,
    ) {
        for slot in self.slots.iter_mut() {
            // Earlier leaders delivered only messages that were reserved and enqueued.
            let suspect = slot.queue.reserved.min(slot.queue.next);
            let undelivered_mark = slot.queue.undelivered_mark().filter(|it| it.term == before);
            slot.suspect = undelivered_mark.map_or(suspect, |it| suspect.min(it.from));
            self.leader.schedule(slot, context.now);
            let options = slot.queue.options.as_ref();
            if options.is_some_and(|it| it.delivery_interval.is_some())
                && self.options.published(&slot.queue) > 0
            {
                Delivery::of(&mut slot.delivery, &slot.queue).take_over_rate(context.now);
            }
            if slot.queue.closed {
                let queue = slot.queue.id;
                let asked = false;
                context.effects.push(Effect::Closed { queue, asked });
            }
        }
        self.leader.forwarding.recover(&self.slots, &self.outbox);
        self.raise_barrier(nodes, context);
    }

    /// Makes bulk work of the queues that were activated after the first `count`.
    pub(super) fn defer_active_from(&mut self, count: usize) {
        for at in self.leader.active.split_off(count) {
            let Some(slot) = self.slots.at_mut(at) else {
                continue;
            };
            // `drop-head` must not drop a message that a consumer would take now.
            if self.leader.timers.check_length(slot) {
                self.leader.active.push(at);
            } else if let Some(delivery) = &mut slot.delivery {
                delivery.active = false;
                self.leader.defer(at, delivery);
            }
        }
    }

    pub(super) fn become_follower(&mut self) {
        self.leader = Leader::default();
        for slot in self.slots.iter_mut() {
            if let Some(delivery) = slot.delivery.take() {
                delivery.restore_expiries(&mut slot.queue);
                self.retired.push(delivery);
            }
        }
    }

    /// Logs which messages this leader has delivered. Without these marks, the next leader would
    /// mark all reserved messages as `redelivered`.
    pub(super) fn log_delivery_marks(&mut self, context: &mut Context<'_, Effect>) {
        let is_needed = self.options.logged && self.leader.is_here();
        if !is_needed || std::mem::replace(&mut self.leader.resigned, true) {
            return;
        }
        for slot in self.slots.iter().filter(|slot| !slot.queue.closed) {
            if context.proposals.len() >= RESIGNED_BYTES {
                break;
            }
            let queue = &slot.queue;
            let is_exact = self.versions.cluster >= command::MARK_DELIVERED_SINCE;
            let (from, mut below) = match slot.overtaking_deliveries().filter(|_| is_exact) {
                Some(runs) => {
                    if !runs.is_empty() {
                        let write = |out: &mut _| command::encode_delivered(out, queue.id, &runs);
                        context.proposals.push(write);
                    }
                    slot.inherited_marks()
                }
                None => slot.delivery_marks(),
            };
            let next = queue.messages.first_from(from).map(|(id, _)| id);
            // An empty queue with consumers gets a mark too, which covers the messages that are
            // still being published.
            let next = next.or_else(|| slot.delivery.as_ref().map(|_| queue.next));
            let Some(next) = next.filter(|next| *next < queue.reserved) else {
                continue;
            };
            below.retain(|_, below| *below > next);
            command::push_undelivered_mark(context.proposals, queue.id, MessageId(from));
            // Per-priority marks are safe to log, because no node of cluster version 1 has queues
            // with priorities.
            if !below.is_empty() || queue.delivery_marks().is_some() {
                let write = |out: &mut _| command::encode_delivery_marks(out, queue.id, &below);
                context.proposals.push(write);
            }
        }
        context.urgent = true;
    }
}

pub(super) fn serve_context(logged: bool, slot: &Slot, now: Now) -> ServeContext {
    ServeContext {
        logged,
        suspect: slot.suspect,
        now,
    }
}

pub(super) fn answer(
    requester: SessionId,
    token: Token,
    reply: Reply,
    context: &mut Context<'_, Effect>,
) {
    context.effects.push(Effect::Reply {
        requester,
        token,
        reply,
    });
}
