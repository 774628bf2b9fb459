//! The replicas of one node, with the log and the schedule that they share. Every component of the
//! lane works on them.

use super::dirty_shards::DirtyShards;
use super::store::SharedResources;
use super::ticks::Ticker;
use super::{DEFINITIONS, Options, queue_at, rows_at};
use crate::batch::{Batch, HEADER_BYTES};
use crate::consensus::{Consensus, MemberChange};
use crate::ids::{NodeId, Now, ShardId, Term};
use crate::inbox::{Gap, Outputs};
use crate::machine::Machine;
use crate::members;
use crate::replica::Replica;
use crate::rows::{Rows, WaitFor};

pub(super) struct Shards<M: Machine, T> {
    pub(super) options: Options,
    /// This node's unlogged queues at position 0, and queue shard `n` at position `n`. A shard that
    /// this node does not host has a vacant replica, which forwards work to the leader.
    pub(super) queues: Vec<Replica<M, T>>,
    /// The effects of each of `queues` that are not yet routed to a node.
    pub(super) emitted: Vec<Vec<M::Effect>>,
    /// The replicas at [`DEFINITIONS`] and [`super::LOCAL_ROWS`].
    pub(super) rows: [Replica<Rows, WaitFor<T>>; 2],
    pub(super) store: SharedResources,
    pub(super) dirty: DirtyShards,
    pub(super) ticker: Ticker,
}

impl<M: Machine, T: Copy> Shards<M, T> {
    /// Gives the driver all definitions, on which later changes build.
    pub(super) fn emit_initial_rows(&self, outputs: &mut Outputs<M::Effect, T>) {
        let rows = self.rows[DEFINITIONS].machine();
        let table = outputs.initial_rows.insert(rows.snapshot());
        let changes = table.changes_except(M::STREAMED_KINDS);
        outputs.changes.push((ShardId::DEFINITIONS, changes));
        outputs.restored = Some(rows.version());
    }

    pub(super) fn queue_replica(&self, shard: ShardId) -> Option<&Replica<M, T>> {
        Some(&self.queues[queue_at(shard, &self.options)?])
    }

    pub(super) fn machine(&self, shard: ShardId) -> Option<&M> {
        self.queue_replica(shard).map(Replica::machine)
    }

    pub(super) fn consensus(&mut self, shard: ShardId) -> Option<&mut Consensus> {
        with_replica!(self, shard, it => it.consensus_mut())
    }

    /// The term in which this node leads a queue shard.
    pub(super) fn led_term(&self, shard: ShardId) -> Option<Term> {
        self.queue_replica(shard)?.serving_term()
    }

    /// Whether the bytes that wait for the disk stay within their limit if this batch is added.
    pub(super) fn keeps_up_with(&self, batch: &Batch) -> bool {
        let pending = self.store.log.pending_bytes();
        let limit = self.options.pending_bytes_limit as u64;
        pending == 0 || pending + batch.len() as u64 <= limit
    }

    pub(super) fn cluster_version(&self) -> u32 {
        members::version_in(self.rows[DEFINITIONS].machine())
    }

    /// Updates the disk space that the log reserves for the next checkpoints.
    pub(super) fn estimate_checkpoints(&mut self) {
        let logged = self.queues.iter().filter(|it| !it.shard().is_unlogged());
        let inline = logged.map(|it| (it.shard(), it.machine().inline_bytes()));
        self.store.log.estimate_checkpoints(inline);
    }

    /// Whether this node was elected leader of a queue shard, and has yet to apply earlier entries
    /// or to reconcile its queues.
    pub(super) fn is_taking_over(&self, shard: ShardId) -> bool {
        self.queue_replica(shard)
            .is_some_and(|it| it.consensus().leader_term().is_some() && !it.may_serve())
    }

    /// Makes the leader of a queue shard log the leader-only state that its successor needs.
    pub(super) fn resign(&mut self, shard: ShardId, now: Now) {
        if let Some(at) = queue_at(shard, &self.options) {
            let mut resources = self.store.resources(shard, now, &mut self.emitted[at]);
            self.queues[at].resign(&mut resources);
        }
    }

    pub(super) fn change_members(&mut self, shard: ShardId, changes: &[MemberChange]) {
        // Raft refuses on a follower, or during another change. Placement then plans again.
        let _ = with_replica!(self, shard, it => it.consensus_mut().propose_members(changes));
        self.dirty.insert(shard);
        self.ticker.wake();
    }

    pub(super) fn has_pending_writes(&self) -> bool {
        !self.store.is_synced() || !self.store.log.checkpoint_is_idle()
    }

    pub(super) fn logged_shards(&self) -> impl Iterator<Item = ShardId> + use<M, T> {
        (0..=self.options.shards).map(ShardId)
    }

    /// The owner of the shard, if the shard holds another node's unlogged queues.
    pub(super) fn remote_host(&self, shard: ShardId) -> Option<NodeId> {
        shard.host().filter(|node| *node != self.options.node)
    }

    /// Reports another node's batch for unlogged queues, which this node is about to refuse.
    #[cold]
    pub(super) fn report_gap(
        &self,
        (router, shard): (NodeId, ShardId),
        entry: &[u8],
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let own = &self.queues[0];
        if shard == own.shard() && own.is_next_batch(router, entry) {
            let payload = entry.get(HEADER_BYTES..).unwrap_or_default();
            outputs.gaps.push(Gap {
                router,
                copies: M::copies(payload),
                is_refused: !M::is_gap_notice(payload),
            });
        }
    }
}
