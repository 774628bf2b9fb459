//! Repairs corrupt message bodies by requesting them from the shard's other replicas in turn.
//!
//! Invariants:
//! - A reader waiting for a body is notified when it arrives, or when no replica has it.
//! - The numbers of outgoing and incoming requests are bounded.
//! - A body that no replica had is requested again periodically, and whenever a node connects.
//!
//! A request is a transfer message without a checkpoint. Older versions ignore it, so the next
//! replica is asked after a timeout.

use bytes::Bytes;

use super::{Lane, queue_at};
use crate::ids::{Index, Instant, NodeId, ReplicaId, SegmentId, ShardId};
use crate::inbox::{Damage, Outputs};
use crate::log::Damaged;
use crate::machine::{Bodies, Machine};
use crate::peer_message::{BodyOf, PeerMessage, Transfer, TransferKind};

/// What such transfers name in place of a checkpoint's entry.
const NO_CHECKPOINT: Index = Index(u64::MAX);
/// Bodies asked for at a time, and looked up for others.
const ASKING_MAX: usize = 64;
const LENDING_MAX: usize = 64;
/// How long a node may take to answer, and how many bytes more for each millisecond.
const ANSWER_MILLIS: u64 = 1_000;
const BYTES_A_MILLI: u64 = 10_000;
/// What nobody had is asked for again after this.
const AGAIN_MILLIS: u64 = 30_000;
/// A node that has just connected may still be starting, and is asked again after this.
const STARTING_MILLIS: u64 = 3_000;

#[derive(Default)]
pub(super) struct Repairs {
    asking: Vec<RepairRequest>,
    lending: Vec<PeerRead>,
    repaired: Vec<Damage>,
    /// When what nobody had is asked for again.
    again: Option<Instant>,
}

struct RepairRequest {
    body: Damaged,
    /// This node's own.
    replica: ReplicaId,
    /// Who may have it and was not asked yet.
    others: Vec<NodeId>,
    asked: Option<NodeId>,
    /// The next one is asked then.
    until: Instant,
}

/// A body that another node wants and that is being read.
#[derive(Clone, Copy)]
struct PeerRead {
    shard: ShardId,
    replica: ReplicaId,
    body: BodyOf,
}

impl Repairs {
    pub(super) fn node_connected(&mut self, now: Instant) {
        self.again = self
            .again
            .map(|at| at.min(now.plus_millis(STARTING_MILLIS)));
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let asking = self.asking.iter().map(|it| it.until);
        asking.chain(self.again).min()
    }
}

/// Whether a transfer is about single bodies and no checkpoint.
pub(super) fn is_about_bodies(transfer: &Transfer) -> bool {
    transfer.index == NO_CHECKPOINT
}

fn body_of(body: &Damaged) -> BodyOf {
    BodyOf {
        key: body.key,
        id: body.id,
        len: body.len,
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Goes on asking for what is damaged.
    pub(super) fn repair(&mut self, now: Instant, outputs: &mut Outputs<M::Effect, T>) {
        if self.repairs.again.is_some_and(|again| again <= now) {
            self.repairs.again = None;
            self.store.log.ask_for_lost_again();
        }
        while self.repairs.asking.len() < ASKING_MAX
            && let Some(body) = self.store.log.next_damaged()
        {
            self.begin_to_ask(body, now);
        }
        let mut at = 0;
        while at < self.repairs.asking.len() {
            if self.repairs.asking[at].until > now || self.ask_next(at, now) {
                at += 1;
            } else {
                let RepairRequest { body, .. } = self.repairs.asking.swap_remove(at);
                outputs.damaged.extend(self.give_up_body(body, now));
            }
        }
        outputs.damaged.append(&mut self.repairs.repaired);
    }

    /// Whether [`Self::repair`] has something to begin with.
    pub(super) fn wants_repair(&self) -> bool {
        self.repairs.asking.len() < ASKING_MAX && self.store.log.has_damaged()
    }

    /// Whether a message still refers to this copy. That can change while a request is under way.
    fn needs(&self, body: Damaged) -> bool {
        let mut live = Vec::new();
        if let Some(machine) = self.machine(body.shard) {
            machine.live(body.key, body.id..=body.id, &mut live);
        }
        live.first().is_some_and(|live| live.place == body.place)
    }

    fn begin_to_ask(&mut self, body: Damaged, now: Instant) {
        let Some(at) = queue_at(body.shard, &self.options) else {
            return;
        };
        if !self.needs(body) {
            self.store.log.forget_damaged(body);
            return;
        }
        let (replica, _, members) = self.queues[at].standing();
        let all = members.voters.iter().chain(&members.learners);
        let others = all.map(|it| it.node());
        let others = others.filter(|it| *it != self.options.node && self.nodes.contains(it));
        let mut others = Vec::from_iter(others);
        if body.place.segment == SegmentId::NOWHERE {
            // The leader is asked first, because its answer shows whether this is corruption.
            others.sort_by_key(|it| self.leader_of(body.shard) == Some(*it));
        }
        self.repairs.asking.push(RepairRequest {
            body,
            replica,
            others,
            asked: None,
            until: now,
        });
    }

    /// Asks one more node; false when there is none left.
    fn ask_next(&mut self, at: usize, now: Instant) -> bool {
        let asking = &mut self.repairs.asking[at];
        asking.asked = asking.others.pop();
        let Some(node) = asking.asked else {
            return false;
        };
        let millis = ANSWER_MILLIS + u64::from(asking.body.len) / BYTES_A_MILLI;
        asking.until = now.plus_millis(millis);
        let (shard, replica) = (asking.body.shard, asking.replica);
        let about = TransferKind::PullBodies(vec![body_of(&asking.body)]);
        self.tell_about_bodies(node, shard, replica, about);
        true
    }

    fn tell_about_bodies(
        &mut self,
        to: NodeId,
        shard: ShardId,
        replica: ReplicaId,
        about: TransferKind,
    ) {
        let transfer = Transfer {
            replica,
            index: NO_CHECKPOINT,
            number: 0,
            about,
        };
        let mail = &mut self.store.mail;
        mail.send(to, shard, &PeerMessage::Transfer(transfer));
    }

    /// Nobody has it. A leader says so; to another replica it may only seem to be wanted.
    fn give_up_body(&mut self, body: Damaged, now: Instant) -> Option<Damage> {
        if self.led_term(body.shard).is_none() || !self.needs(body) {
            self.store.log.forget_damaged(body);
            return None;
        }
        if !self.nodes.is_empty() {
            let again = now.plus_millis(AGAIN_MILLIS);
            self.repairs.again.get_or_insert(again);
        }
        let is_new = self.store.log.give_up_body(body);
        is_new.then_some(Damage { body, helper: None })
    }

    /// Another node answers, or wants a body of this one.
    pub(super) fn heard_about_bodies(&mut self, from: NodeId, shard: ShardId, transfer: Transfer) {
        match transfer.about {
            TransferKind::PullBodies(wanted) if transfer.replica.node() == from => {
                let lend = |body| PeerRead {
                    shard,
                    replica: transfer.replica,
                    body,
                };
                if let Some(lending) = wanted.first().copied().map(lend) {
                    self.lend(lending);
                }
            }
            TransferKind::Bodies { first, mut bodies } => {
                self.was_lent(from, shard, first, bodies.pop().flatten());
            }
            _ => {}
        }
    }

    fn was_lent(&mut self, from: NodeId, shard: ShardId, of: BodyOf, bytes: Option<Bytes>) {
        let mut asking = self.repairs.asking.iter();
        let Some(at) = asking.position(|it| it.body.shard == shard && body_of(&it.body) == of)
        else {
            return;
        };
        match bytes.filter(|bytes| bytes.len() == of.len as usize) {
            Some(bytes) => {
                let RepairRequest { body, .. } = self.repairs.asking.swap_remove(at);
                self.store.log.repair(body, bytes);
                if self.was_corrupt(body, from) {
                    let helper = Some(from);
                    self.repairs.repaired.push(Damage { body, helper });
                }
            }
            None if self.repairs.asking[at].asked == Some(from) => {
                self.repairs.asking[at].until = Instant(0);
            }
            None => {}
        }
    }

    /// A follower that has restarted or installed a checkpoint also lacks the bodies that entries
    /// ahead of it remove, and a stream's reader may want one. The leader has applied those
    /// entries once its own term has begun, so a missing body was corrupt only if such a leader
    /// still needs it.
    fn was_corrupt(&self, body: Damaged, helper: NodeId) -> bool {
        if body.place.segment != SegmentId::NOWHERE {
            return true;
        }
        let Some(replica) = queue_at(body.shard, &self.options).map(|at| &self.queues[at]) else {
            return false;
        };
        let (_, applied_term) = replica.applied();
        let is_witness =
            |(term, node)| term == applied_term && [helper, self.options.node].contains(&node);
        self.needs(body) && replica.leader().is_some_and(is_witness)
    }

    fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        let (_, node) = self.queues[queue_at(shard, &self.options)?].leader()?;
        Some(node)
    }

    /// Answers with the body, or that it is not to be had here, at once or when it was read.
    fn lend(&mut self, lending: PeerRead) {
        let PeerRead {
            shard,
            replica,
            body,
        } = lending;
        let Some(at) = queue_at(shard, &self.options) else {
            return;
        };
        let mut live = Vec::new();
        let machine = self.queues[at].machine();
        machine.live(body.key, body.id..=body.id, &mut live);
        let mut view = self.store.log.bodies(shard);
        let mut found = None;
        if let Some(it) = live.first().filter(|it| it.len == body.len)
            && it.place.segment != SegmentId::NOWHERE
            && !view.is_damaged(it.place, it.len)
        {
            found = view.get(it.place, it.len);
            if found.is_none() {
                let waits = self.repairs.lending.len() < LENDING_MAX
                    && view.want(body.key, body.id, it.place, it.len);
                self.repairs.lending.extend(waits.then_some(lending));
                return;
            }
        }
        let bodies = vec![found];
        let about = TransferKind::Bodies {
            first: body,
            bodies,
        };
        self.tell_about_bodies(replica.node(), shard, replica, about);
    }

    /// Something of the shard was read.
    pub(super) fn lend_again(&mut self, shard: ShardId) {
        let of_shard = |it: &mut PeerRead| it.shard == shard;
        let ready: Vec<_> = self.repairs.lending.extract_if(.., of_shard).collect();
        ready.into_iter().for_each(|lending| self.lend(lending));
    }
}
