//! Gives this node's clients access to the unlogged queues of other nodes.
//!
//! An unlogged shard is led by its own node for the lifetime of that process, and the term
//! identifies the process. This node has no replica of it, only an origin and a client, as for any
//! remote leader.
//!
//! Invariants:
//! - A request for one process is never sent to its successor. If the node restarts or is
//!   unreachable for longer than any lease, pending requests are refused and consumers are
//!   cancelled.
//! - Requests are refused immediately while the node is down, so no window stays blocked (rule 11).
//! - If this node's own network may be the cause, requests first wait for a limited time. A wrong
//!   guess would refuse healthy publishers, or disconnect healthy subscribers.
//! - A host learns of refused batches, and of those that were dropped while it was down, before it
//!   stores the router's next batch.

use std::collections::BTreeMap;

use super::lifecycle::Lifecycle;
use super::peers::Peers;
use super::remote_batches::RemoteBatches;
use super::shards::Shards;
use super::{DEFINITIONS, Lane, run};
use crate::batch::{Batch, Outcome};
use crate::consensus::Consensus;
use crate::ids::{Incarnation, Instant, NodeId, Now, ShardId};
use crate::inbox::{Outputs, Progress};
use crate::machine::{Machine, Malformed, ShardClient};
use crate::members::GAP_NOTICES_SINCE;
use crate::origin::{self, Origin};
use crate::peer_message::PeerMessage;
use crate::replica::{Replica, State};

/// The number of low bits in an origin's incarnation that hold `RemoteQueues::created`. They give
/// each client of a host its own incarnation.
const CLIENT_BITS: u32 = 24;

/// This node's clients of other nodes' unlogged queues, by host.
pub(super) struct RemoteQueues<M: Machine, T> {
    /// Their tickets are the ids of `batches`.
    by_host: BTreeMap<NodeId, Replica<M, u64>>,
    batches: RemoteBatches<T>,
    /// The number of clients that were ever created.
    created: u64,
    /// The buffer for effects that a replica requires. It is empty between steps.
    emitted: Vec<M::Effect>,
}

impl<M: Machine, T> Default for RemoteQueues<M, T> {
    fn default() -> Self {
        Self {
            by_host: BTreeMap::new(),
            batches: RemoteBatches::default(),
            created: 0,
            emitted: Vec::new(),
        }
    }
}

impl<M: Machine, T: Copy> RemoteQueues<M, T> {
    /// Whether a batch waits for a host's response.
    pub(super) fn is_busy(&self) -> bool {
        self.by_host.values().any(Replica::is_busy)
    }

    /// Whether the driver may still have to delete its report of a late batch.
    pub(super) fn may_withdraw_report(&self, now: Instant) -> bool {
        self.batches.may_withdraw_report(now)
    }

    fn handle_outcomes(
        &mut self,
        host: NodeId,
        outcomes: Vec<(u64, Outcome)>,
        now: Instant,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        for (id, outcome) in outcomes {
            let progress = match outcome {
                Outcome::Stored => Progress::Stored,
                Outcome::Refused => Progress::Refused,
            };
            self.batches.finish((host, id), progress, now, outputs);
        }
    }

    pub(super) fn deadline(&self, host: NodeId) -> Option<Instant> {
        self.by_host.get(&host)?.deadline()
    }

    pub(super) fn replicas(&self) -> impl Iterator<Item = &Replica<M, u64>> {
        self.by_host.values()
    }

    pub(super) fn replicas_mut(&mut self) -> impl Iterator<Item = &mut Replica<M, u64>> {
        self.by_host.values_mut()
    }
}

/// The parts of a lane that reach other nodes' unlogged queues.
pub(super) struct Hosts<'a, M: Machine, T> {
    shards: &'a mut Shards<M, T>,
    peers: &'a Peers,
    lifecycle: &'a Lifecycle,
    remote_queues: &'a mut RemoteQueues<M, T>,
}

impl<'a, M: Machine, T> Hosts<'a, M, T> {
    #[inline]
    pub(super) fn of(lane: &'a mut Lane<M, T>) -> Self {
        Self {
            shards: &mut lane.shards,
            peers: &lane.peers,
            lifecycle: &lane.lifecycle,
            remote_queues: &mut lane.remote_queues,
        }
    }
}

impl<M: Machine, T: Copy> Hosts<'_, M, T> {
    /// Returns the client for a host's queues, and creates it if necessary.
    fn remote_queues_of(&mut self, node: NodeId) -> &mut Replica<M, u64> {
        let (options, remote_queues) = (&self.shards.options, &mut self.remote_queues);
        let machine = self.shards.queues[0].machine();
        // Ticks are needed to notice that the host is down.
        self.shards.ticker.wake();
        remote_queues.by_host.entry(node).or_insert_with(|| {
            remote_queues.created += 1;
            // The host must not mistake this client for an earlier one of the same process.
            let incarnation =
                Incarnation(options.incarnation.0 << CLIENT_BITS | remote_queues.created);
            let state = State::new(ShardId::queues_of(node), machine.blank());
            let origin = Origin::new(origin::Options {
                node: options.node,
                incarnation,
                pending_bytes_limit: options.pending_bytes_limit,
                resend_after_millis: options.resend_after_millis,
                // Unlogged entries do not occupy a disk.
                queues_large_entries: false,
            });
            Replica::new(state, Consensus::vacant(), origin)
        })
    }

    pub(super) fn propose_to_host(
        &mut self,
        node: NodeId,
        batch: Batch,
        ticket: T,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let copies = M::copies(batch.payload());
        let id = self
            .remote_queues
            .batches
            .add(node, Some(ticket), copies, now.mono);
        if self.lifecycle.is_running()
            && !self.is_lost(node)
            && self.send_gap_notices(node, now, outputs)
            && self.remote_queues_of(node).push(batch, id, now)
        {
            self.shards.dirty.insert(ShardId::queues_of(node));
            if self.remote_queues.batches.is_late(node, now.mono) && self.may_blame_hosts() {
                self.remote_queues
                    .batches
                    .report_late(node, now.mono, outputs);
            }
        } else {
            self.drop_batch((node, id), now.mono, outputs);
        }
    }

    /// Tells a host which of its queues have missed messages. Returns false if that has failed.
    fn send_gap_notices(
        &mut self,
        host: NodeId,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> bool {
        while let Some(keys) = self.remote_queues.batches.take_missed(host) {
            let is_known = self.shards.cluster_version() >= GAP_NOTICES_SINCE;
            let Some(mut notice) = M::gap_notice(&keys).filter(|_| is_known) else {
                continue;
            };
            notice.forbid_merging();
            let copies = M::copies(notice.payload());
            let id = self.remote_queues.batches.add(host, None, copies, now.mono);
            if !self.remote_queues_of(host).push(notice, id, now) {
                self.drop_batch((host, id), now.mono, outputs);
                return false;
            }
        }
        true
    }

    /// Ends a batch that cannot be sent.
    fn drop_batch(
        &mut self,
        batch: (NodeId, u64),
        now: Instant,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let host = batch.0;
        let failure =
            match self.peers.is_down(host) || self.remote_queues.batches.is_late(host, now) {
                true => self.cause_of_silence(host),
                false => Progress::SenderFailed,
            };
        self.remote_queues
            .batches
            .finish(batch, failure, now, outputs);
    }

    /// A node with a bad network would otherwise disconnect the subscribers of healthy nodes.
    fn may_blame_hosts(&self) -> bool {
        let members = self.shards.rows[DEFINITIONS].consensus().members();
        self.peers.trusts_own_network(members)
    }

    /// Whether this node has stopped waiting for a host.
    fn is_lost(&self, host: NodeId) -> bool {
        self.peers.is_down(host)
            && (self.peers.has_doubted_too_long()
                || !self.lifecycle.is_running()
                || self.cause_of_silence(host) == Progress::HostFailed)
    }

    fn cause_of_silence(&self, host: NodeId) -> Progress {
        let members = self.shards.rows[DEFINITIONS].consensus().members();
        match self.peers.may_blame(host, members) {
            true => Progress::HostFailed,
            false => Progress::SenderFailed,
        }
    }

    pub(super) fn submit_to_host(
        &mut self,
        node: NodeId,
        input: M::Input,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        // Inputs that follow from changed rows are generated by the host's own lane.
        if !M::Client::is_of_session(&input) {
            return;
        }
        if self.is_lost(node) {
            outputs.effects.extend(M::Client::refuse(&input));
            return;
        }
        let shard = ShardId::queues_of(node);
        self.shards.dirty.insert(shard);
        self.remote_queues_of(node);
        let RemoteQueues {
            by_host, emitted, ..
        } = &mut self.remote_queues;
        if let Some(replica) = by_host.get_mut(&node) {
            let mut resources = self.shards.store.resources(shard, now, emitted);
            replica.submit_input(input, &mut resources);
        }
    }

    /// Sends the waiting batches and inputs to a host, once it has announced its term.
    pub(super) fn run_remote_queues(
        &mut self,
        node: NodeId,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> Result<bool, Malformed> {
        let RemoteQueues {
            by_host, emitted, ..
        } = &mut self.remote_queues;
        let Some(replica) = by_host.get_mut(&node) else {
            return Ok(false);
        };
        outputs.deliveries_requeued |= replica.client.take_lease_expiry();
        let mut resources = self.shards.store.resources(replica.shard(), now, emitted);
        let known = resources.definitions_version;
        replica.send_inputs(known, &mut resources);
        // Only the host stores batches, so an outcome here means that the origin is full.
        let mut dropped = Vec::new();
        let mut out = run::ShardOutputs {
            effects: emitted,
            roles: &mut outputs.roles,
            respond: &mut |_: &mut M, id, _| dropped.push(id),
        };
        let more = run::run_replica(replica, &mut self.shards.store, now, &mut out)?;
        let more = replica.transmit(
            &self.shards.store.limits,
            &mut self.shards.store.mail,
            now.mono,
        ) || more;
        for id in dropped {
            self.drop_batch((node, id), now.mono, outputs);
        }
        Ok(more)
    }

    /// Handles a host's message about its own unlogged queues.
    pub(super) fn receive_from_host(
        &mut self,
        node: NodeId,
        peer_message: PeerMessage,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let shard = ShardId::queues_of(node);
        if let PeerMessage::Leader { node: leads, term } = peer_message {
            let client = self.remote_queues.by_host.get(&node);
            let known = client.and_then(Replica::leader);
            if leads != node || known.is_some_and(|(known, _)| known > term) {
                return;
            }
            // The host has restarted, and all requests to its previous process are lost.
            if known.is_some_and(|(known, _)| known < term) {
                self.reset_host(node, Progress::HostFailed, now.mono, outputs);
            }
            self.remote_queues_of(node);
        }
        let RemoteQueues {
            by_host, emitted, ..
        } = &mut self.remote_queues;
        let Some(replica) = by_host.get_mut(&node) else {
            return;
        };
        self.shards.dirty.insert(shard);
        match peer_message {
            PeerMessage::Client {
                term,
                incarnation,
                message,
            } => {
                let mut resources = self.shards.store.resources(shard, now, emitted);
                let (known, effects) = (resources.definitions_version, &mut outputs.effects);
                let message = (term, incarnation, message);
                let taken =
                    replica.handle_client_message(node, message, known, effects, &mut resources);
                if let Err(malformed) = taken {
                    outputs.malformed.push((node, malformed));
                }
            }
            PeerMessage::Opened { .. }
            | PeerMessage::Outcome { .. }
            | PeerMessage::Resend { .. }
            | PeerMessage::Closed { .. }
            | PeerMessage::Leader { .. } => {
                let mut outcomes = Vec::new();
                let mail = &mut self.shards.store.mail;
                replica.receive(node, peer_message, now, true, mail, &mut outcomes);
                self.remote_queues
                    .handle_outcomes(node, outcomes, now.mono, outputs);
            }
            // A host sends no other messages about its unlogged queues.
            PeerMessage::Raft(_)
            | PeerMessage::CommitOffer(_)
            | PeerMessage::Propose { .. }
            | PeerMessage::Transfer(_)
            | PeerMessage::Disk(_)
            | PeerMessage::Handover { .. }
            | PeerMessage::Steadiness(_)
            | PeerMessage::Rows(_)
            | PeerMessage::RowsAck { .. }
            | PeerMessage::Keepalive { .. }
            | PeerMessage::LeaseRequest { .. }
            | PeerMessage::DefinitionsLease { .. }
            | PeerMessage::Post { .. } => {}
        }
    }

    /// Refuses all pending requests and cancels the consumers, because the host's process is gone
    /// or unreachable.
    fn reset_host(
        &mut self,
        node: NodeId,
        failure: Progress,
        now: Instant,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let Some(mut replica) = self.remote_queues.by_host.remove(&node) else {
            return;
        };
        for id in replica.abandon(&mut outputs.effects) {
            self.remote_queues
                .batches
                .finish((node, id), failure, now, outputs);
        }
        let shard = ShardId::queues_of(node);
        self.shards.dirty.remove(shard);
    }

    /// Runs the retransmission timers, and resets the hosts that are lost. Returns whether any host
    /// is in use.
    pub(super) fn tick_hosts(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) -> bool {
        let gone = self.remote_queues.by_host.keys().copied();
        let gone: Vec<_> = gone.filter(|node| self.is_lost(*node)).collect();
        for node in gone {
            self.reset_host(node, self.cause_of_silence(node), now.mono, outputs);
        }
        let may_blame_hosts = self.may_blame_hosts();
        for (host, replica) in &mut self.remote_queues.by_host {
            if may_blame_hosts {
                self.remote_queues
                    .batches
                    .report_late(*host, now.mono, outputs);
            }
            if replica.expire_channels(now.mono) {
                self.shards.dirty.insert(replica.shard());
            }
        }
        !self.remote_queues.by_host.is_empty()
    }

    pub(super) fn host_connected(&mut self, node: NodeId) {
        if let Some(replica) = self.remote_queues.by_host.get_mut(&node) {
            let mail = &mut self.shards.store.mail;
            replica.connected(node, mail);
            self.shards.dirty.insert(replica.shard());
        }
    }
}
