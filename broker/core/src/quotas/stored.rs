//! Sums the stored bytes of the vhosts that have a limit, in the shards that this node leads.
//!
//! Invariant: only queues that have messages and belong to such a vhost take memory here.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_cluster_core::ids::ShardId;

use super::storage::{BACKLOG_PARTS, BACKLOGS_MAX};
use crate::ids::QueueId;
use crate::shard::stored::{Cursor, Measured, Size};

pub type ByVhost = BTreeMap<Arc<str>, Stored>;

/// The messages of one vhost in one shard.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Stored {
    pub bytes: u64,
    /// The part that is delayed, held or dead, and has yet to reach its queues.
    pub unrouted: u64,
    /// The queues that hold much of the vhost's limit.
    pub backlogs: Vec<QueueId>,
}

#[derive(Debug, Default)]
struct OfShard {
    slots: BTreeMap<u32, (Arc<str>, Size)>,
    backlogs: BTreeMap<u32, QueueId>,
    sums: ByVhost,
}

impl OfShard {
    fn add(&mut self, (slot, queue, size): (u32, QueueId, Size), (vhost, limit): (Arc<str>, u64)) {
        let sum = self.sums.entry(Arc::clone(&vhost)).or_default();
        sum.bytes += size.bytes;
        sum.unrouted += size.unrouted;
        if size.bytes >= limit / BACKLOG_PARTS && sum.backlogs.len() < BACKLOGS_MAX {
            let at = sum.backlogs.partition_point(|it| *it < queue);
            sum.backlogs.insert(at, queue);
            self.backlogs.insert(slot, queue);
        }
        self.slots.insert(slot, (vhost, size));
    }

    fn remove(&mut self, slot: u32) {
        if let Some((vhost, size)) = self.slots.remove(&slot)
            && let Some(sum) = self.sums.get_mut(&vhost)
        {
            sum.bytes -= size.bytes;
            sum.unrouted -= size.unrouted;
            if let Some(queue) = self.backlogs.remove(&slot) {
                sum.backlogs.retain(|it| *it != queue);
            }
        }
    }
}

/// The last measurement. A driver replaces it with a new value if a limit changes.
#[derive(Debug, Default)]
pub struct StoredBytes(BTreeMap<ShardId, OfShard>);

impl StoredBytes {
    /// Returns a shard's sums, or `None` if this node does not lead it. `read` calls
    /// [`crate::shard::Shard::measure`], and `owner` finds a queue's vhost and its limit.
    pub fn measure(
        &mut self,
        shard: ShardId,
        mut read: impl FnMut(Cursor) -> Option<Measured>,
        owner: impl Fn(QueueId) -> Option<(Arc<str>, u64)>,
    ) -> Option<ByVhost> {
        let known = self.0.remove(&shard);
        let mut next = Some(Cursor::first(known.is_none()));
        let mut known = known.unwrap_or_default();
        while let Some(cursor) = next {
            let measured = read(cursor)?;
            while let Some((&slot, _)) = known.slots.range(measured.slots..).next() {
                known.remove(slot);
            }
            for (slot, queue, size) in measured.queues {
                known.remove(slot);
                if size.bytes > 0
                    && let Some(owner) = owner(queue)
                {
                    known.add((slot, queue, size), owner);
                }
            }
            next = measured.next;
        }
        known.sums.retain(|_, sum| sum.bytes > 0);
        let sums = known.sums.clone();
        self.0.insert(shard, known);
        Some(sums)
    }
}
