//! The phases of a lane's life, and its graceful shutdown.
//!
//! A shutdown stores no new batches and waits for the outcomes of earlier ones. It then waits for
//! the disk, lets the remaining leaders resign, and writes checkpoints that shorten the next start.

use super::peers::Peers;
use super::{Lane, queue_at, rows_at};
use crate::consensus::Consensus;
use crate::ids::{NodeId, Now, ShardId};
use crate::inbox::Outputs;
use crate::machine::Machine;
use crate::replica::Replica;

/// How far a lane has come between its start and the end of its shutdown.
#[derive(Debug, Default)]
pub(super) struct Lifecycle {
    phase: Phase,
    has_stepped: bool,
    /// A checkpoint has failed since the shutdown began, so the shutdown writes no more of them.
    skips_checkpoints: bool,
    has_resigned: bool,
    /// Raft messages and transfers are dropped, so that the disk can become idle.
    ignores_replication: bool,
}

#[derive(Clone, Copy, Debug, Default)]
enum Phase {
    #[default]
    Running,
    Stopping,
    Stopped,
}

impl Lifecycle {
    /// Whether this is the lane's first step. It returns true at the first call only.
    #[inline]
    pub(super) fn take_first_step(&mut self) -> bool {
        !std::mem::replace(&mut self.has_stepped, true)
    }

    /// Whether the lane accepts new batches and transactions.
    #[inline]
    pub(super) fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running)
    }

    #[inline]
    pub(super) fn is_stopping(&self) -> bool {
        matches!(self.phase, Phase::Stopping)
    }

    pub(super) fn is_stopped(&self) -> bool {
        matches!(self.phase, Phase::Stopped)
    }

    /// Whether the lane still handles Raft messages and transfers.
    #[inline]
    pub(super) fn replicates(&self) -> bool {
        !self.ignores_replication
    }

    /// Lets a stopping lane learn the outcome of one more transaction.
    pub(super) fn resume_replication(&mut self) {
        self.ignores_replication = false;
    }

    /// The log is complete without a checkpoint. The next start only replays more of it.
    pub(super) fn checkpoint_failed(&mut self) {
        self.skips_checkpoints = true;
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    pub(super) fn begin_shutdown(&mut self) {
        if self.lifecycle.is_running() {
            self.announce_stop();
            self.lifecycle.phase = Phase::Stopping;
            self.lifecycle.skips_checkpoints = false;
            self.shards
                .rows
                .iter_mut()
                .for_each(|it| it.proposals.is_urgent = true);
            self.shards
                .queues
                .iter_mut()
                .for_each(|it| it.proposals.is_urgent = true);
            self.shards.dirty.extend(self.shards.logged_shards());
        }
    }

    /// Whether this stopping leader ignores a node's batch, which that node then resends to the
    /// next leader. A refusal would reach its publisher. The batch of another stopping node is
    /// refused, because two such leaders could wait for each other.
    #[inline]
    pub(super) fn leaves_to_successor(&self, from: NodeId, shard: ShardId) -> bool {
        if self.lifecycle.is_running() || shard.is_unlogged() {
            return false;
        }
        let consensus = match rows_at(shard) {
            Some(at) => Some(self.shards.rows[at].consensus()),
            None => {
                queue_at(shard, &self.shards.options).map(|at| self.shards.queues[at].consensus())
            }
        };
        consensus.is_some_and(|it| it.leader_term().is_some()) && !self.peers.is_stopping(from)
    }

    /// Takes the next step of the shutdown. Returns true if another step should follow immediately.
    pub(super) fn continue_shutdown(
        &mut self,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> bool {
        let peers = &self.peers;
        let is_busy = self.shards.rows.iter().any(|it| delays_shutdown(it, peers))
            || self
                .shards
                .queues
                .iter()
                .any(|it| delays_shutdown(it, peers));
        if is_busy || self.awaits_nodes() {
            return false;
        }
        // Other leaders' entries would keep the disk busy for as long as clients publish. Only a
        // node that still leads a shard needs Raft messages.
        let leads =
            |consensus: &Consensus| consensus.leader_term().is_some() && !consensus.is_alone();
        let leads_any = self.shards.rows.iter().any(|it| leads(it.consensus()))
            || self.shards.queues.iter().any(|it| leads(it.consensus()));
        self.lifecycle.ignores_replication = !leads_any;
        if self.shards.has_pending_writes() {
            return false;
        }
        if !std::mem::replace(&mut self.lifecycle.has_resigned, true) {
            self.shards
                .logged_shards()
                .for_each(|shard| self.shards.resign(shard, now));
            self.shards.dirty.extend(self.shards.logged_shards());
            return true;
        }
        let bytes_min = self.shards.options.last_checkpoint_bytes_min;
        let is_unsaved =
            |shard: &ShardId| self.shards.store.log.bytes_since_checkpoint(*shard) >= bytes_min;
        if !self.lifecycle.skips_checkpoints
            && let Some(shard) = self.shards.logged_shards().find(is_unsaved)
        {
            self.shards.checkpoint(shard);
            return true;
        }
        self.lifecycle.phase = Phase::Stopped;
        outputs.stopped = true;
        false
    }

    /// Describes the work that delays a shutdown, for a log message.
    #[must_use]
    pub fn unfinished(&self) -> String {
        let peers = &self.peers;
        let rows = self
            .shards
            .rows
            .iter()
            .filter(|it| delays_shutdown(it, peers));
        let queues = self
            .shards
            .queues
            .iter()
            .filter(|it| delays_shutdown(it, peers));
        let leaders = rows.map(|it| (it.shard(), it.leader()));
        let leaders = leaders.chain(queues.map(|it| (it.shard(), it.leader())));
        let mut reasons: Vec<String> = leaders
            .map(|(shard, leader)| match leader {
                Some((_, node)) => format!("shard {shard} waits for node {node}"),
                None => format!("shard {shard} has no leader"),
            })
            .collect();
        if self.awaits_nodes() {
            reasons.push("other nodes have not responded".to_owned());
        }
        if self.shards.has_pending_writes() {
            reasons.push("disk writes are pending".to_owned());
        }
        reasons.join("; ")
    }

    /// Whether other nodes have yet to acknowledge rows, or batches for their unlogged queues.
    fn awaits_nodes(&self) -> bool {
        self.row_sync.holds_responses() || self.remote_queues.is_busy()
    }
}

/// Whether this node has unfinished work in a shard whose leader can still respond. The last nodes
/// of a stopping cluster have no majority and no leader, so they must not wait.
fn delays_shutdown<M: Machine, T: Copy>(replica: &Replica<M, T>, peers: &Peers) -> bool {
    let leader_is_connected = replica
        .leader()
        .is_some_and(|(_, node)| peers.is_connected(node));
    let has_in_flight = !replica.shard().is_rows()
        && (replica.client.has_in_flight() || replica.has_unsent_claim());
    (replica.is_busy() && (replica.serving_term().is_some() || leader_is_connected))
        || (has_in_flight && leader_is_connected)
}
