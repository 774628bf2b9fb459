//! Reports the state of a lane and its shards to the driver.

use super::{DEFINITIONS, Lane, ShardHealth, ShardStatus, rows_at};
use crate::ids::{Index, ShardId};
use crate::latencies::Latencies;
use crate::machine::Machine;
use crate::replica::{Head, Replica};
use crate::rows::Rows;

/// The lane's values for the node's metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LaneMetrics {
    pub log_bytes: u64,
    pub live_bytes: u64,
    pub commits: Latencies,
    pub segments: u32,
    pub recent_bytes: u64,
    pub memory_bytes: u64,
    /// Bytes of inputs and effects that other nodes have not acknowledged.
    pub channel_bytes: u64,
}

/// How much a lane has used of the ranges of numbers that can run out within a node's life.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct UsedNumbers {
    /// The range lasts as long as the data directory.
    pub segments_percent: u32,
    /// The range lasts as long as the process.
    pub local_versions_percent: u32,
}

/// The users of a lane's memory. Caches and batches can share a buffer, which then counts for each.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LaneMemory {
    pub write_cache_bytes: u64,
    pub read_cache_bytes: u64,
    /// The entries that the replicas keep for their peers, or have not applied yet.
    pub raft_entry_bytes: u64,
    /// The batches that wait for an outcome, and the unacknowledged inputs and effects.
    pub in_flight_bytes: u64,
    /// The number of messages in this node's replicas of durable queues.
    pub references: u64,
    /// The number of replicated rows of definitions.
    pub definition_rows: u64,
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Whether every shard with a replica on this node has a leader. A leader on this node counts
    /// only after it has applied the entries of earlier terms.
    #[must_use]
    pub fn all_shards_have_leaders(&self) -> bool {
        fn led<M: Machine, T: Copy>(replica: &Replica<M, T>) -> bool {
            let here = replica.consensus().leader_term().is_some();
            !replica.is_here()
                || replica.serving_term().is_some()
                || (!here && replica.leader().is_some())
        }
        self.shards.queues.iter().all(led) && self.shards.rows.iter().all(led)
    }

    /// Whether the next steps write a checkpoint, measure a segment or compare the rows of an
    /// install, which has no output.
    #[must_use]
    pub fn works_without_output(&self) -> bool {
        let log = &self.shards.store.log;
        (log.checkpoint_shard().is_some() && log.checkpoint_can_write())
            || log.is_measuring()
            || self.installs.is_staging()
    }

    /// By how many milliseconds this node's wall clock is ahead of the cluster's median, if that
    /// skew bars the node from leading.
    #[must_use]
    pub fn clock_skew_millis(&self) -> Option<i64> {
        self.clock.skew()
    }

    #[must_use]
    pub fn metrics(&self) -> LaneMetrics {
        let own = self
            .shards
            .queues
            .iter()
            .map(|it| it.channel_bytes() as u64);
        let hosts = self
            .remote_queues
            .replicas()
            .map(|it| it.channel_bytes() as u64);
        self.shards.store.metrics(own.chain(hosts).sum())
    }

    /// Takes time per shard, but not per queue or message.
    #[must_use]
    pub fn used_numbers(&self) -> UsedNumbers {
        let local = self.shards.rows[super::LOCAL_ROWS].machine().version();
        UsedNumbers {
            segments_percent: self.shards.store.log.status().used_numbers_percent,
            local_versions_percent: local.used_local_percent(),
        }
    }

    #[must_use]
    pub fn memory(&self) -> LaneMemory {
        let log = self.shards.store.log.status();
        let definitions = &self.shards.rows[DEFINITIONS];
        let kept = self
            .shards
            .queues
            .iter()
            .map(|it| it.consensus().kept_bytes());
        let unanswered: usize = self
            .shards
            .queues
            .iter()
            .map(Replica::unanswered_bytes)
            .sum();
        let batch_bytes = (unanswered + self.held_publishes.bytes()) as u64;
        LaneMemory {
            write_cache_bytes: log.recent_bytes,
            read_cache_bytes: log.read_cache_bytes,
            raft_entry_bytes: kept.sum::<u64>() + definitions.consensus().kept_bytes(),
            in_flight_bytes: batch_bytes + self.metrics().channel_bytes,
            references: log.references,
            definition_rows: definitions.machine().len() as u64,
        }
    }

    /// The index of a logged shard's durable checkpoint, and the latency in microseconds of the
    /// last commit that this node made as its leader.
    #[must_use]
    pub fn progress(&self, shard: ShardId) -> Option<(Option<Index>, u64)> {
        let commit_micros = match rows_at(shard) {
            Some(at) => self.shards.rows[at].commit_micros,
            None => self.shards.queue_replica(shard)?.commit_micros,
        };
        let checkpoint = self.shards.store.log.durable_checkpoint(shard);
        Some((checkpoint.map(|it| it.index), commit_micros))
    }

    /// The header that a checkpoint of the shard would have now, with its applied index and
    /// origins.
    #[must_use]
    pub fn head(&self, shard: ShardId) -> Option<Head> {
        match rows_at(shard) {
            Some(at) => Some(self.shards.rows[at].head()),
            None => self.shards.queue_replica(shard).map(Replica::head),
        }
    }

    /// The state machine of a queue shard, for tests and for reads that may be stale.
    #[must_use]
    pub fn machine(&self, shard: ShardId) -> Option<&M> {
        self.shards.machine(shard)
    }

    /// The state machine of a shard of rows.
    #[must_use]
    pub fn rows(&self, shard: ShardId) -> Option<&Rows> {
        Some(self.shards.rows[rows_at(shard)?].machine())
    }

    /// Whether this node's sessions have sent the shard an input, such as an acknowledgement, that
    /// may not be committed yet.
    #[must_use]
    pub fn has_in_flight(&self, shard: ShardId) -> bool {
        self.shards
            .queue_replica(shard)
            .is_some_and(|it| it.client.has_in_flight())
    }

    /// The state of a logged shard.
    #[must_use]
    pub fn status(&self, shard: ShardId) -> Option<ShardStatus> {
        let mut status = match rows_at(shard) {
            Some(at) => self.status_of(&self.shards.rows[at]),
            None => self.status_of(self.shards.queue_replica(shard)?),
        };
        if let Some(replica) = self.removals.replica(shard) {
            // The replica is reported until its removal is on disk.
            status.replica = Some(replica);
        }
        Some(status)
    }

    fn status_of<N: Machine, U: Copy>(&self, replica: &Replica<N, U>) -> ShardStatus {
        let (shard, consensus) = (replica.shard(), replica.consensus());
        let members = consensus.members();
        let matched = members
            .all()
            .filter_map(|peer| Some((peer, consensus.matched(peer)?)));
        let matched: Vec<_> = matched.collect();
        let lagging = matched
            .iter()
            .filter(|(peer, index)| *peer != replica.id() && *index < consensus.caught_up_index());
        ShardStatus {
            shard,
            replica: replica.is_here().then(|| replica.id()),
            leader: replica.leader(),
            health: ShardHealth {
                lagging: lagging.map(|(peer, _)| *peer).collect(),
                impediments: members
                    .all()
                    .flat_map(|id| self.impediments(id.node()).map(move |it| (id, it)))
                    .collect(),
                leader_reason: replica
                    .serving_term()
                    .and_then(|term| self.leadership.reason(shard, term)),
                is_blocked: consensus.leader_term().is_some()
                    && self.shards.store.blocked.contains(&shard),
                bytes: self.shards.store.log.referenced_bytes(shard),
                work: replica.work(),
                round_trips: replica.machine().round_trips(),
                consumers: replica.machine().consumers(),
                catch_up: self.installs.install_progress(shard),
            },
            matched,
            applied: replica.applied(),
            committed: consensus.hard().commit,
            last: consensus.last(),
            members: members.clone(),
        }
    }
}
