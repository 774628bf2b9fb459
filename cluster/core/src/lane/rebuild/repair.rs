//! Repairs corrupt message bodies by requesting them from the shard's other replicas in turn.
//!
//! Invariants:
//! - A reader waiting for a body is notified when it arrives, or when no replica has it.
//! - The numbers of outgoing and incoming requests are bounded.
//! - A body that no replica had is requested again periodically, and whenever a node connects.
//!
//! A request is a transfer message without a checkpoint.

use bytes::Bytes;

use super::Rebuild;
use crate::ids::{Index, Instant, NodeId, ReplicaId, SegmentId, ShardId};
use crate::inbox::{Corruption, Outputs};
use crate::lane::{leader_of, queue_at};
use crate::log::{CorruptBody, Log};
use crate::machine::{Bodies, Machine};
use crate::peer_message::{BodyOf, Mail, PeerMessage, Transfer, TransferKind};
use crate::timing::{LINK_RESET_MILLIS, REPAIR_AGAIN_MILLIS, RETRY_MILLIS};

/// The index that marks a transfer message as a repair, which has no checkpoint.
const NO_CHECKPOINT: Index = Index(u64::MAX);
/// The maximum number of outgoing requests.
const REQUESTS_MAX: usize = 64;
/// The maximum number of disk reads in progress for other nodes' requests.
const PEER_READS_MAX: usize = 64;
const BYTES_PER_MILLI: u64 = 10_000;

/// The repairs that this node has requested, and those that it serves.
#[derive(Default)]
pub(crate) struct Repairs {
    requests: Vec<RepairRequest>,
    peer_reads: Vec<PeerRead>,
    repaired: Vec<Corruption>,
    /// When the bodies that no replica had are requested again.
    retry_at: Option<Instant>,
}

struct RepairRequest {
    body: CorruptBody,
    /// This node's replica of the shard.
    replica: ReplicaId,
    /// The nodes with a replica that have not been asked yet.
    others: Vec<NodeId>,
    asked: Option<NodeId>,
    /// When the current request times out.
    until: Instant,
}

/// A body that is being read from the disk for another node.
#[derive(Clone, Copy)]
struct PeerRead {
    shard: ShardId,
    replica: ReplicaId,
    body: BodyOf,
}

impl Repairs {
    pub(crate) fn node_connected(&mut self, now: Instant) {
        self.retry_at = self
            .retry_at
            .map(|at| at.min(now.plus_millis(LINK_RESET_MILLIS)));
    }

    /// Whether a corrupt body is waiting, and its repair can start.
    #[inline]
    pub(crate) fn has_work(&self, log: &Log) -> bool {
        self.requests.len() < REQUESTS_MAX && log.has_corrupt()
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let requests = self.requests.iter().map(|it| it.until);
        requests.chain(self.retry_at).min()
    }
}

impl RepairRequest {
    /// Asks the next node if the current request has timed out. Returns false if no node is left.
    fn advance(&mut self, now: Instant, mail: &mut Mail) -> bool {
        if now < self.until {
            return true;
        }
        self.asked = self.others.pop();
        let Some(node) = self.asked else {
            return false;
        };
        self.until = now.plus_millis(RETRY_MILLIS + u64::from(self.body.len) / BYTES_PER_MILLI);
        let request = TransferKind::PullBodies(vec![body_of(&self.body)]);
        mail.send(
            node,
            self.body.shard,
            &repair_message(self.replica, request),
        );
        true
    }
}

fn repair_message(replica: ReplicaId, kind: TransferKind) -> PeerMessage {
    PeerMessage::Transfer(Transfer {
        replica,
        index: NO_CHECKPOINT,
        number: 0,
        kind,
    })
}

/// Whether a transfer message belongs to a repair, and not to a checkpoint.
pub(crate) fn is_repair(transfer: &Transfer) -> bool {
    transfer.index == NO_CHECKPOINT
}

fn body_of(body: &CorruptBody) -> BodyOf {
    BodyOf {
        key: body.key,
        id: body.id,
        len: body.len,
    }
}

impl<M: Machine, T: Copy> Rebuild<'_, M, T> {
    /// Starts repairs for newly found corruption, and moves on to the next node after a timeout.
    pub(crate) fn continue_repairs(&mut self, now: Instant, outputs: &mut Outputs<M::Effect, T>) {
        if self
            .repairs
            .retry_at
            .is_some_and(|retry_at| retry_at <= now)
        {
            self.repairs.retry_at = None;
            self.shards.store.log.retry_lost_bodies();
        }
        while self.repairs.requests.len() < REQUESTS_MAX
            && let Some(body) = self.shards.store.log.next_corrupt()
        {
            self.start_repair(body, now);
        }
        let mut at = 0;
        while at < self.repairs.requests.len() {
            if self.repairs.requests[at].advance(now, &mut self.shards.store.mail) {
                at += 1;
            } else {
                let RepairRequest { body, .. } = self.repairs.requests.swap_remove(at);
                outputs.corruptions.extend(self.mark_lost(body, now));
            }
        }
        outputs.corruptions.append(&mut self.repairs.repaired);
    }

    /// Whether a message still refers to this copy. That can change while a request is in flight.
    fn needs(&self, body: CorruptBody) -> bool {
        let mut live = Vec::new();
        if let Some(machine) = self.shards.machine(body.shard) {
            machine.live(body.key, body.id..=body.id, &mut live);
        }
        live.first().is_some_and(|live| live.place == body.place)
    }

    fn start_repair(&mut self, body: CorruptBody, now: Instant) {
        let Some(replica) = self.shards.queue_replica(body.shard) else {
            return;
        };
        if !self.needs(body) {
            self.shards.store.log.forget_corrupt(body);
            return;
        }
        let (replica, _, members) = replica.position();
        let all = members.voters.iter().chain(&members.learners);
        let others = all.map(|it| it.node());
        let others =
            others.filter(|it| *it != self.shards.options.node && self.peers.is_connected(*it));
        let mut others = Vec::from_iter(others);
        if body.place.segment == SegmentId::NOWHERE {
            // The leader is asked first, because its response shows whether the missing body is
            // corruption.
            others.sort_by_key(|it| {
                leader_of(body.shard, &self.shards.queues, &self.shards.options) == Some(*it)
            });
        }
        self.repairs.requests.push(RepairRequest {
            body,
            replica,
            others,
            asked: None,
            until: now,
        });
    }

    /// Marks a body as lost, because no replica has it. Only a leader does so, because a follower
    /// may want a body that later entries remove.
    fn mark_lost(&mut self, body: CorruptBody, now: Instant) -> Option<Corruption> {
        if self.shards.led_term(body.shard).is_none() || !self.needs(body) {
            self.shards.store.log.forget_corrupt(body);
            return None;
        }
        if !self.peers.is_empty() {
            let retry_at = now.plus_millis(REPAIR_AGAIN_MILLIS);
            self.repairs.retry_at.get_or_insert(retry_at);
        }
        let is_new = self.shards.store.log.mark_body_lost(body);
        is_new.then_some(Corruption {
            body,
            repaired_from: None,
        })
    }

    /// Handles another node's request for a body, or its response to this node's request.
    pub(crate) fn receive_repair_message(
        &mut self,
        from: NodeId,
        shard: ShardId,
        transfer: Transfer,
    ) {
        match transfer.kind {
            TransferKind::PullBodies(wanted) if transfer.replica.node() == from => {
                let peer_read = |body| PeerRead {
                    shard,
                    replica: transfer.replica,
                    body,
                };
                if let Some(read) = wanted.first().copied().map(peer_read) {
                    self.serve_body(read);
                }
            }
            TransferKind::Bodies { first, mut bodies } => {
                self.receive_body(from, shard, first, bodies.pop().flatten());
            }
            _ => {}
        }
    }

    fn receive_body(&mut self, from: NodeId, shard: ShardId, of: BodyOf, bytes: Option<Bytes>) {
        let mut requests = self.repairs.requests.iter();
        let Some(at) = requests.position(|it| it.body.shard == shard && body_of(&it.body) == of)
        else {
            return;
        };
        match bytes.filter(|bytes| bytes.len() == of.len as usize) {
            Some(bytes) => {
                let RepairRequest { body, .. } = self.repairs.requests.swap_remove(at);
                self.shards.store.log.repair(body, bytes);
                if self.was_corrupt(body, from) {
                    let helper = Some(from);
                    self.repairs.repaired.push(Corruption {
                        body,
                        repaired_from: helper,
                    });
                }
            }
            None if self.repairs.requests[at].asked == Some(from) => {
                self.repairs.requests[at].until = Instant(0);
            }
            None => {}
        }
    }

    /// Whether a repaired body is reported as corruption. A body without a location may only be
    /// missing, because a follower that has restarted or installed a checkpoint lacks the bodies
    /// that later entries remove, and a stream's reader may request one. The leader has applied
    /// those entries once its own term has begun, so a missing body was corrupt only if such a
    /// leader still needs it.
    fn was_corrupt(&self, body: CorruptBody, helper: NodeId) -> bool {
        if body.place.segment != SegmentId::NOWHERE {
            return true;
        }
        let Some(replica) = self.shards.queue_replica(body.shard) else {
            return false;
        };
        let (_, applied_term) = replica.applied();
        let is_current_leader = |(term, node)| {
            term == applied_term && [helper, self.shards.options.node].contains(&node)
        };
        self.needs(body) && replica.leader().is_some_and(is_current_leader)
    }

    /// Responds with the body, or with its absence. If the body must be read from the disk, the
    /// response follows later.
    fn serve_body(&mut self, read: PeerRead) {
        let PeerRead {
            shard,
            replica,
            body,
        } = read;
        let Some(at) = queue_at(shard, &self.shards.options) else {
            return;
        };
        let mut live = Vec::new();
        let machine = self.shards.queues[at].machine();
        machine.live(body.key, body.id..=body.id, &mut live);
        let mut view = self.shards.store.log.bodies(shard);
        let mut found = None;
        if let Some(it) = live.first().filter(|it| it.len == body.len)
            && it.place.segment != SegmentId::NOWHERE
            && !view.is_corrupt(it.place, it.len)
        {
            found = view.get(it.place, it.len);
            if found.is_none() {
                let waits = self.repairs.peer_reads.len() < PEER_READS_MAX
                    && view.want(body.key, body.id, it.place, it.len);
                self.repairs.peer_reads.extend(waits.then_some(read));
                return;
            }
        }
        let bodies = vec![found];
        let kind = TransferKind::Bodies {
            first: body,
            bodies,
        };
        self.shards
            .store
            .mail
            .send(replica.node(), shard, &repair_message(replica, kind));
    }

    /// Retries the shard's requests that were waiting for a disk read.
    pub(crate) fn retry_peer_reads(&mut self, shard: ShardId) {
        let of_shard = |it: &mut PeerRead| it.shard == shard;
        let ready: Vec<_> = self.repairs.peer_reads.extract_if(.., of_shard).collect();
        ready.into_iter().for_each(|read| self.serve_body(read));
    }
}
