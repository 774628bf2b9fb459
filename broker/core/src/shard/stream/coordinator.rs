//! The leader's side of consumer groups, and the requests that wait for a stream's deletion.
//!
//! The leader compares each group with the attached consumers and their waiting requests, and
//! proposes the difference. A new leader therefore needs only the claims and the repeated requests.
//!
//! Invariants:
//! - A consumer learns only a role that the log has applied.
//! - A consumer has at most one waiting request and one command in flight.
//! - The members of a node that is down keep their roles until another member can take over, or for
//!   [`ABSENCE_MILLIS`]. A client that is activated twice may skip to the end of the stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use warren_cluster_core::broken;
use warren_cluster_core::ids::{Instant, NodeId};
use warren_cluster_core::machine::{Context, DECLARE_DOWN_MILLIS};

use super::command::StreamCommand;
use super::request::{Membership, Requester, StreamAnswer, StreamRequest};
use crate::ids::{Holder, QueueId, SessionId};
use crate::shard::delivery::Sessions;
use crate::shard::effect::Effect;
use crate::shard::input::Input;
use crate::shard::leader::Leader;
use crate::shard::queue::stream_clients::{Group, GroupChange, MEMBERS_MAX, Role, StreamClients};
use crate::shard::slots::Slots;
use crate::shard::timers::deadlines::Deadlines;

/// A watch is answered after this time, so that a closed connection need not cancel it.
const WATCH_MILLIS: u64 = 60_000;
/// The time after which the members of an absent node leave even a group that has no others.
pub(in crate::shard) const ABSENCE_MILLIS: u64 = 60_000;
/// A step starts no further review after this many streams and consumers.
const STEP_ITEMS: usize = 1024;
/// The maximum number of commands per review. Applying them causes the next review.
const REVIEW_COMMANDS: usize = 256;

/// A consumer's session and its holder number.
type Member = (SessionId, u32);

#[derive(Debug, Default)]
pub(super) struct Coordinator {
    changed: BTreeSet<QueueId>,
    waiting: BTreeMap<QueueId, BTreeMap<Member, (Requester, Membership)>>,
    in_flight: BTreeSet<(QueueId, Member)>,
    watches: BTreeMap<(QueueId, u64), Requester>,
    /// The keys of the watches, in the order of their expiry.
    expiries: VecDeque<(Instant, (QueueId, u64))>,
    next_watch: u64,
    /// When the leases from earlier leaders have expired (rule 27). This leader may have declared a
    /// node down while its predecessor could still reach that node.
    old_leases_end: Option<Instant>,
    /// The nodes whose members have reached this leader since the nodes were last declared down.
    /// Only the other nodes' leases are awaited.
    reached: BTreeSet<NodeId>,
    /// When the members of each other node leave at the latest.
    absences: BTreeMap<NodeId, Instant>,
    /// The streams with members that have to leave later.
    postponed: Deadlines<Instant>,
}

/// Ends a watch after a forced recovery, which may have lost the sequences of its publishers.
pub(in crate::shard) fn revoke_watch(request: &Input) -> Option<Effect> {
    match request {
        Input::Stream(it) if it.request == StreamRequest::Watch => {
            Some(it.requester.answer(StreamAnswer::Gone))
        }
        _ => None,
    }
}

impl Leader {
    pub(super) fn coordinator(&mut self) -> &mut Coordinator {
        &mut self.streams.get_or_insert_default().coordinator
    }

    /// Reviews the stream's consumer groups at the end of the step.
    pub(in crate::shard) fn review_groups(&mut self, queue: QueueId) {
        self.coordinator().changed.insert(queue);
    }

    pub(in crate::shard) fn members_declared_down(&mut self, node: NodeId) {
        if let Some(streams) = &mut self.streams {
            streams.coordinator.reached.remove(&node);
        }
    }
}

impl Coordinator {
    /// Replaces the waiting request of an attached consumer.
    pub(super) fn await_role(
        &mut self,
        (queue, group): (QueueId, Option<&Group>),
        requester: Requester,
        request: Membership,
        context: &mut Context<'_, Effect>,
    ) {
        let member = (requester.session, requester.consumer);
        self.reached.insert(requester.session.node());
        self.absences.remove(&requester.session.node());
        let waiting = self.waiting.entry(queue).or_default();
        // A node keeps each request until it has an answer.
        if let Some((replaced, _)) = waiting.remove(&member).filter(|it| it.0 != requester) {
            context
                .effects
                .push(replaced.answer(StreamAnswer::Unchanged));
        }
        let (session, number) = member;
        let role = group.map(|it| it.role_of(Holder { session, number }));
        // An active member renews its lease often, so that must not cause a review of all members.
        match role.filter(|_| !self.in_flight.contains(&(queue, member))) {
            Some(role @ Role::Active(_)) if role != request.known => {
                return context
                    .effects
                    .push(requester.answer(StreamAnswer::Role(role)));
            }
            Some(Role::Active(_)) => {}
            _ => _ = self.changed.insert(queue),
        }
        waiting.insert(member, (requester, request));
    }

    pub(super) fn watch(&mut self, queue: QueueId, requester: Requester, now: Instant) {
        self.next_watch += 1;
        let key = (queue, self.next_watch);
        self.watches.insert(key, requester);
        self.expiries
            .push_back((now.plus_millis(WATCH_MILLIS), key));
    }

    pub(super) fn applied(&mut self, queue: QueueId, member: Holder) {
        self.in_flight
            .remove(&(queue, (member.session, member.number)));
        self.changed.insert(queue);
    }

    /// Notes that a queue of any type was closed or dropped.
    pub(super) fn closed(&mut self, queue: QueueId) {
        let mut watches = self.watches.range((queue, 0)..=(queue, u64::MAX));
        if watches.next().is_some() || self.waiting.contains_key(&queue) {
            self.changed.insert(queue);
        }
    }

    /// Answers and proposes what is due. Returns when to call this again.
    pub(super) fn step(
        &mut self,
        slots: &Slots,
        sessions: &Sessions,
        context: &mut Context<'_, Effect>,
    ) -> Option<Instant> {
        let now = context.now.mono;
        self.old_leases_end
            .get_or_insert_with(|| now.plus_millis(DECLARE_DOWN_MILLIS));
        let mut items = 0;
        while items < STEP_ITEMS
            && let Some(id) = self
                .changed
                .pop_first()
                .or_else(|| self.postponed.take_due(now))
        {
            items += 1 + match slots.get(id).filter(|it| !it.queue.closed) {
                Some(slot) => {
                    let clients = slot.queue.stream().and_then(|it| it.clients.as_deref());
                    self.review(id, clients, sessions, context)
                }
                None => self.report_deletion(id, context),
            };
        }
        while items < STEP_ITEMS
            && let Some((_, key)) = self.expiries.pop_front_if(|it| it.0 <= now)
        {
            items += 1;
            let watch = self.watches.remove(&key);
            context
                .effects
                .extend(watch.map(|it| it.answer(StreamAnswer::Unchanged)));
        }
        if !self.changed.is_empty() {
            return Some(now);
        }
        let postponed = self.postponed.first().map(|it| it.max(now));
        self.expiries
            .front()
            .map(|it| it.0)
            .into_iter()
            .chain(postponed)
            .min()
    }

    /// Whether a member that is not attached may leave now. Otherwise the review is repeated later.
    fn may_remove(&mut self, id: QueueId, node: NodeId, is_needed: bool, now: Instant) -> bool {
        let leaves_at = match self.reached.contains(&node) {
            true => now,
            false if is_needed => self.old_leases_end.unwrap_or(now),
            false => {
                let absence = self.absences.entry(node);
                *absence.or_insert_with(|| now.plus_millis(ABSENCE_MILLIS))
            }
        };
        if leaves_at > now {
            self.postponed.by(id, leaves_at);
        }
        leaves_at <= now && !broken!("stream_lost_member_stays")
    }

    /// The members that are not attached and may leave now, with their groups.
    fn departures(
        &mut self,
        id: QueueId,
        clients: &StreamClients,
        sessions: &Sessions,
        now: Instant,
    ) -> Vec<(Member, Bytes, GroupChange)> {
        let is_attached = |(session, number): Member| sessions.contains(&(session, id, number));
        // The holders of a node that is down are removed over several steps.
        let is_present = |it: Member| is_attached(it) && self.reached.contains(&it.0.node());
        let waiting = self.waiting.get(&id).into_iter().flatten();
        let waiting = waiting.filter(|it| is_present(*it.0));
        let mut wanted = BTreeSet::from_iter(waiting.map(|it| it.1.1.group.clone()));
        let mut members = 0;
        for (name, group) in &clients.groups {
            members += group.members.len();
            let mut all = group.members.iter();
            if all.any(|it| is_present((it.session, it.number))) {
                wanted.insert(name.clone());
            }
        }
        let mut departures = Vec::new();
        for (name, group) in &clients.groups {
            let is_needed = wanted.contains(name) || members >= MEMBERS_MAX;
            for member in group.members.iter().map(|it| (it.session, it.number)) {
                if !is_attached(member) && self.may_remove(id, member.0.node(), is_needed, now) {
                    departures.push((member, name.clone(), GroupChange::Leave));
                }
            }
        }
        departures
    }

    /// Returns the number of answers.
    fn report_deletion(&mut self, id: QueueId, context: &mut Context<'_, Effect>) -> usize {
        let before = context.effects.len();
        let members = self.waiting.remove(&id).unwrap_or_default().into_values();
        let watches = self
            .watches
            .extract_if((id, 0)..=(id, u64::MAX), |_, _| true);
        let all = members
            .map(|it| it.0)
            .chain(watches.take(STEP_ITEMS).map(|it| it.1));
        context
            .effects
            .extend(all.map(|it| it.answer(StreamAnswer::Gone)));
        self.closed(id);
        context.effects.len() - before
    }

    /// Returns the number of members and requests that it has visited.
    fn review(
        &mut self,
        id: QueueId,
        clients: Option<&StreamClients>,
        sessions: &Sessions,
        context: &mut Context<'_, Effect>,
    ) -> usize {
        let is_attached = |(session, number): Member| sessions.contains(&(session, id, number));
        let mut roles = BTreeMap::new();
        let departures = clients.map(|it| self.departures(id, it, sessions, context.now.mono));
        let mut changes = departures.unwrap_or_default();
        for (name, group) in clients.into_iter().flat_map(|it| &it.groups) {
            for holder in &group.members {
                let member = (holder.session, holder.number);
                roles.insert((member, name.clone()), group.role_of(*holder));
            }
        }
        let mut waiting = self.waiting.remove(&id).unwrap_or_default();
        let staying = roles.len() - changes.len();
        let visited = roles.len() + waiting.len();
        waiting.retain(|&member, (requester, request)| {
            let name = request.group.clone();
            let answer = match roles.get(&(member, name.clone())).copied() {
                // The consumer has ended, or its node was declared down and may return.
                _ if !is_attached(member) => StreamAnswer::Unchanged,
                _ if self.in_flight.contains(&(id, member)) => return true,
                None if staying >= MEMBERS_MAX => StreamAnswer::TooManyMembers,
                None => {
                    let partition = request.partition;
                    changes.push((member, name, GroupChange::Join { partition }));
                    return true;
                }
                Some(role) if role != request.known => StreamAnswer::Role(role),
                Some(Role::SteppingDown(epoch)) => {
                    changes.push((member, name, GroupChange::SteppedDown { epoch }));
                    return true;
                }
                Some(_) => return true,
            };
            context.effects.push(requester.answer(answer));
            false
        });
        if !waiting.is_empty() {
            self.waiting.insert(id, waiting);
        }
        let new = changes
            .into_iter()
            .filter(|it| self.in_flight.insert((id, it.0)));
        for ((session, number), name, change) in new.take(REVIEW_COMMANDS) {
            let member = Holder { session, number };
            let command = StreamCommand::Group {
                name: &name,
                member,
                change,
            };
            context.proposals.push(|out| command.encode(id, out));
            context.urgent = true;
        }
        visited
    }
}
