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

use std::collections::BTreeMap;

use super::{Lane, run};
use crate::batch::{Batch, Outcome};
use crate::consensus::Consensus;
use crate::ids::{Incarnation, Instant, NodeId, Now, ShardId};
use crate::inbox::Outputs;
use crate::machine::{Machine, Malformed, ShardClient};
use crate::origin::{self, Origin};
use crate::peer_message::PeerMessage;
use crate::replica::{Replica, State};
use crate::timing::DECLARE_DOWN_MILLIS;

/// Times that what is between this node and a host can begin anew in an incarnation of this
/// process.
const BEGINNINGS_BITS: u32 = 24;

/// Those of all nodes that this one has to do with.
pub(super) struct RemoteQueues<M: Machine, T> {
    all: BTreeMap<NodeId, Replica<M, T>>,
    /// How often one began.
    beginnings: u64,
    /// What these nodes' shards want done; empty between turns.
    emitted: Vec<M::Effect>,
}

impl<M: Machine, T> Default for RemoteQueues<M, T> {
    fn default() -> Self {
        Self {
            all: BTreeMap::new(),
            beginnings: 0,
            emitted: Vec::new(),
        }
    }
}

impl<M: Machine, T> RemoteQueues<M, T> {
    pub(super) fn replicas(&self) -> impl Iterator<Item = &Replica<M, T>> {
        self.all.values()
    }

    pub(super) fn replicas_mut(&mut self) -> impl Iterator<Item = &mut Replica<M, T>> {
        self.all.values_mut()
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// The other node whose unlogged queues the shard is.
    pub(super) fn other_host(&self, shard: ShardId) -> Option<NodeId> {
        shard.host().filter(|node| *node != self.options.node)
    }

    /// Whether there has been no way to a node, or no word of it, for longer than any lease lasts.
    #[must_use]
    pub fn is_gone(&self, node: NodeId, now: Instant) -> bool {
        let heard = self.shared.heard(node);
        let since = match heard.filter(|_| self.nodes.contains(&node)) {
            Some(heard) => Some(heard),
            None => self.seen.get(&node).copied().or(self.born),
        };
        since.is_some_and(|since| since.plus_millis(DECLARE_DOWN_MILLIS) <= now)
    }

    fn remote_queues_of(&mut self, node: NodeId) -> &mut Replica<M, T> {
        let (options, remote_queues) = (&self.options, &mut self.remote_queues);
        let machine = self.queues[0].machine();
        // Somebody must look whether it comes, or is gone.
        self.next_tick.take_if(|tick| *tick == super::NEVER);
        remote_queues.all.entry(node).or_insert_with(|| {
            remote_queues.beginnings += 1;
            // A host that has heard of an earlier beginning must not take it for this one.
            let incarnation =
                Incarnation(options.incarnation.0 << BEGINNINGS_BITS | remote_queues.beginnings);
            let state = State::new(ShardId::queues_of(node), machine.blank());
            let origin = Origin::new(origin::Options {
                node: options.node,
                incarnation,
                unpaid_bytes_limit: options.unpaid_bytes_limit,
                resend_after_millis: options.resend_after_millis,
                merges: true,
                // No disk waits for them.
                large_take_turns: false,
            });
            Replica::new(state, Consensus::vacant(), origin)
        })
    }

    #[must_use]
    pub(super) fn propose_to_host(
        &mut self,
        node: NodeId,
        batch: Batch,
        ticket: T,
        now: Now,
    ) -> bool {
        if self.course != super::Lifecycle::Running || self.is_gone(node, now.mono) {
            return false;
        }
        self.touched.insert(ShardId::queues_of(node));
        self.remote_queues_of(node).push(batch, ticket, now)
    }

    pub(super) fn ask_host(
        &mut self,
        node: NodeId,
        input: M::Input,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        // What follows from rows is for that node's own lane.
        if !M::Client::is_of_session(&input) {
            return;
        }
        if self.is_gone(node, now.mono) {
            outputs.effects.extend(M::Client::refuse(&input));
            return;
        }
        let shard = ShardId::queues_of(node);
        self.touched.insert(shard);
        self.remote_queues_of(node);
        let RemoteQueues { all, emitted, .. } = &mut self.remote_queues;
        if let Some(replica) = all.get_mut(&node) {
            let mut turn = self.store.turn(shard, now, emitted);
            replica.ask(input, &mut turn);
        }
    }

    /// Sends what waits for a host, if it is known.
    pub(super) fn move_host(
        &mut self,
        node: NodeId,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> Result<bool, Malformed> {
        let RemoteQueues { all, emitted, .. } = &mut self.remote_queues;
        let Some(replica) = all.get_mut(&node) else {
            return Ok(false);
        };
        outputs.taken_back |= replica.has_lapsed();
        let mut turn = self.store.turn(replica.shard(), now, emitted);
        let known = turn.known;
        replica.send_inputs(known, &mut turn);
        let done = &mut outputs.done;
        let mut out = run::Out {
            effects: emitted,
            roles: &mut outputs.roles,
            answer: &mut |_: &mut M, ticket, outcome| done.push((ticket, outcome)),
        };
        let more = run::run(replica, &mut self.store, now, &mut out)?;
        Ok(replica.transmit(&self.store.limits, &mut self.store.mail, now.mono) || more)
    }

    pub(super) fn host_deadline(&self, node: NodeId) -> Option<Instant> {
        self.remote_queues.all.get(&node)?.deadline()
    }

    /// Takes what the host says of its own queues.
    pub(super) fn hear_host(
        &mut self,
        node: NodeId,
        peer_message: PeerMessage,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let shard = ShardId::queues_of(node);
        if let PeerMessage::Leader { node: leads, term } = peer_message {
            let known = self.remote_queues.all.get(&node).and_then(Replica::leader);
            if leads != node || known.is_some_and(|(known, _)| known > term) {
                return;
            }
            // Another process: whatever was asked of the one before is lost with it.
            if known.is_some_and(|(known, _)| known < term) {
                self.reset_host(node, outputs);
            }
            self.remote_queues_of(node);
        }
        let RemoteQueues { all, emitted, .. } = &mut self.remote_queues;
        let Some(replica) = all.get_mut(&node) else {
            return;
        };
        self.touched.insert(shard);
        match peer_message {
            PeerMessage::Client {
                term,
                incarnation,
                message,
            } => {
                let mut turn = self.store.turn(shard, now, emitted);
                let (known, effects) = (turn.known, &mut outputs.effects);
                let message = (term, incarnation, message);
                let taken = replica.take_client_message(node, message, known, effects, &mut turn);
                if let Err(malformed) = taken {
                    outputs.foreign.push((node, malformed));
                }
            }
            PeerMessage::Opened { .. }
            | PeerMessage::Outcome { .. }
            | PeerMessage::Again { .. }
            | PeerMessage::Closed { .. }
            | PeerMessage::Leader { .. } => {
                let (mail, settled) = (&mut self.store.mail, &mut outputs.done);
                replica.receive(node, peer_message, now, true, mail, settled);
            }
            // Nothing else is said by a host.
            PeerMessage::Raft(_)
            | PeerMessage::Propose { .. }
            | PeerMessage::Transfer(_)
            | PeerMessage::Room { .. }
            | PeerMessage::Disk(_)
            | PeerMessage::Rows(_)
            | PeerMessage::RowsGot { .. }
            | PeerMessage::Known { .. }
            | PeerMessage::Ask { .. }
            | PeerMessage::DefinitionsLease { .. }
            | PeerMessage::Post { .. }
            | PeerMessage::Relayed(_) => {}
        }
    }

    /// The host's process is gone, or cannot be told from one that is: nothing of it counts.
    pub(super) fn reset_host(&mut self, node: NodeId, outputs: &mut Outputs<M::Effect, T>) {
        let Some(mut replica) = self.remote_queues.all.remove(&node) else {
            return;
        };
        let refused = replica.abandon(&mut outputs.effects).into_iter();
        outputs
            .done
            .extend(refused.map(|ticket| (ticket, Outcome::Refused)));
        let shard = ShardId::queues_of(node);
        self.touched.remove(shard);
        self.deadlines.remove(&shard);
    }

    /// Sends again what had no answer; nodes that are gone for long are given up. Whether there
    /// are any.
    pub(super) fn tick_hosts(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) -> bool {
        let gone = self.remote_queues.all.keys().copied();
        let gone: Vec<_> = gone.filter(|node| self.is_gone(*node, now.mono)).collect();
        for node in gone {
            self.reset_host(node, outputs);
        }
        for replica in self.remote_queues.all.values_mut() {
            if replica.expire_channels(now.mono) {
                self.touched.insert(replica.shard());
            }
        }
        !self.remote_queues.all.is_empty()
    }

    pub(super) fn host_connected(&mut self, node: NodeId) {
        if let Some(replica) = self.remote_queues.all.get_mut(&node) {
            let mail = &mut self.store.mail;
            replica.connected(node, mail);
            self.touched.insert(replica.shard());
        }
    }

    /// Whether anybody waits for a host.
    pub(super) fn hosts_are_busy(&self) -> bool {
        self.remote_queues.all.values().any(Replica::is_busy)
    }
}
