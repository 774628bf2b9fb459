//! Holds batches from other nodes while this node lacks their definitions, is not yet ready to
//! lead, or has no disk space.
//!
//! Invariants:
//! - Each shard's batches are processed in order of arrival and do not block other shards.
//! - The total size is bounded, and so is the wait for definitions or disk space.
//! - No batch is refused because the new leader is still reconciling, which takes seconds with
//!   millions of queues. That wait ends when the leader is ready or steps down.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::Admission;
use super::space::Space;
use crate::batch::HEADER_BYTES;
use crate::ids::{Instant, NodeId, Now, ShardId};
use crate::inbox::Outputs;
use crate::lane::Lane;
use crate::machine::Machine;
use crate::peer_message::PeerMessage;
use crate::rows::Version;
use crate::timing::FAILOVER_MILLIS;

const BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Default)]
pub(crate) struct StalledBatches {
    batches: BTreeMap<ShardId, VecDeque<Batch>>,
    bytes: usize,
}

#[derive(Debug)]
struct Batch {
    from: NodeId,
    known: Version,
    entry: Bytes,
    until: Instant,
}

impl StalledBatches {
    /// Whether later batches of the shard have to wait behind others.
    pub(crate) fn has(&self, shard: ShardId) -> bool {
        self.batches.contains_key(&shard)
    }

    /// Adds a batch. Beyond the size limit it is dropped, and its sender resends it later.
    pub(crate) fn push(
        &mut self,
        (from, shard): (NodeId, ShardId),
        (known, entry): (Version, Bytes),
        now: Instant,
    ) {
        if self.bytes > BYTES_MAX {
            return;
        }
        self.bytes += entry.len();
        self.batches.entry(shard).or_default().push_back(Batch {
            from,
            known,
            entry,
            until: now.plus_millis(FAILOVER_MILLIS),
        });
    }

    /// Removes the shard's oldest batch if it is `due` or has timed out. The flag is true if it is
    /// due.
    fn pop(
        &mut self,
        shard: ShardId,
        now: Instant,
        due: impl Fn(Version) -> bool,
    ) -> Option<(Batch, bool)> {
        let batches = self.batches.get_mut(&shard)?;
        let is_due = batches.front().is_some_and(|it| due(it.known));
        let taken = batches.pop_front_if(|it| is_due || it.until <= now);
        if batches.is_empty() {
            self.batches.remove(&shard);
        }
        let batch = taken?;
        self.bytes -= batch.entry.len();
        Some((batch, is_due))
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Passes on the batches that no longer need to wait.
    pub(crate) fn retry_stalled_batches(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) {
        if self.stalled.batches.is_empty() {
            return;
        }
        let shards: Vec<ShardId> = self.stalled.batches.keys().copied().collect();
        for shard in shards {
            while self.retry_stalled_batch(shard, now, outputs) {}
        }
    }

    /// Passes on the shard's oldest batch if it need not wait any longer. Returns whether it did.
    fn retry_stalled_batch(
        &mut self,
        shard: ShardId,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> bool {
        if self.shards.is_taking_over(shard) {
            return false;
        }
        let ours = self.shards.store.definitions_version;
        let first = self.stalled.batches.get(&shard).and_then(VecDeque::front);
        let fits = first.is_some_and(|it| {
            !Space::new(&self.shards, &self.peers).lacks_space_for(shard, &it.entry)
        });
        if let Some(batch) = first.filter(|it| it.known > ours && it.until <= now.mono) {
            self.leadership
                .note_missing_definitions(batch.known, now.mono);
            if self.other_voter_has_definitions(shard, batch)
                && now.mono < batch.until.plus_millis(FAILOVER_MILLIS)
            {
                return false;
            }
        }
        let due = |known| known <= ours && fits;
        let Some((batch, is_due)) = self.stalled.pop(shard, now.mono, due) else {
            return false;
        };
        let Batch {
            from, known, entry, ..
        } = batch;
        // A batch that has timed out is refused, so that its sender stops waiting. For unlogged
        // queues, that would disconnect this node's subscribers whenever shard 0 is slow.
        let payload = entry.get(HEADER_BYTES..).unwrap_or_default();
        let is_storable =
            || shard.is_unlogged() && self.shards.queues[0].machine().has_queues_of(payload);
        let has_capacity = (is_due || is_storable()) && Admission::of(self).admit(shard, &entry);
        let propose = PeerMessage::Propose { known, entry };
        self.pass_to_replica(from, shard, propose, has_capacity, now, outputs);
        true
    }

    /// Without such a voter, the next leader could not store the batch either.
    fn other_voter_has_definitions(&self, shard: ShardId, batch: &Batch) -> bool {
        self.shards.queue_replica(shard).is_some_and(|replica| {
            let voters = replica.consensus().members().voters.iter();
            voters.map(|voter| voter.node()).any(|node| {
                node != self.shards.options.node
                    && !self.peers.is_down(node)
                    && (node == batch.from || self.row_sync.version_of(node) >= batch.known)
            })
        })
    }
}
