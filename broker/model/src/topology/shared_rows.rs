//! Lets queues with equal rows share one decoded row.

use std::hash::BuildHasher;
use std::sync::Arc;

use imbl::OrdMap;
use warren_cluster_core::rows::Version;

use super::{Indexes, QueueFields, Topology};
use crate::definitions::{QueueRow, RowError, RowStore};
use crate::ids::QueueId;

/// The maximum number of entries with few vhosts. A row includes its shard and has two entries, so
/// this covers 64 sets of arguments in the default 64 shards.
const ENTRIES_MAX: usize = 8192;
/// The maximum with many vhosts. Fields name their vhost, so each vhost needs its own entries.
const ENTRIES_PER_VHOST_MAX: usize = 512;
/// This many entries may stay even without any queue.
const ENTRIES_KEPT: usize = 256;
/// The entries that one queue evicts from a large cache. It must exceed the two that a queue adds.
const EVICTED_MAX: usize = 4;
const ROW_BYTES_MAX: usize = 512;

/// Recently decoded rows with their bytes. A row is listed under the hash of its bytes, and under
/// a hash that also covers the vhost.
pub(super) type RecentRows = OrdMap<u64, (Arc<[u8]>, Arc<QueueFields>)>;

/// Forgets a bounded number of entries. They begin at the hash `first`, which varies so that no
/// unused entry stays forever.
fn evict(rows: &mut RecentRows, first: u64) {
    if rows.len() < 2 * ENTRIES_MAX {
        return rows.clear();
    }
    let hashes = rows.range(first..).chain(rows.iter()).map(|it| *it.0);
    for hash in Vec::from_iter(hashes.take(EVICTED_MAX)) {
        rows.remove(&hash);
    }
}

impl Indexes {
    /// Forgets recent rows if they outnumber the queues, as they can after a mass deletion.
    pub(super) fn trim_recent_rows(&mut self) {
        let entries = self.recent_rows.len();
        let queues = || self.queue_counts.values().sum::<u32>() as usize;
        if entries > ENTRIES_KEPT && entries > 2 * queues() {
            evict(&mut self.recent_rows, 0);
        }
    }
}

impl Topology {
    /// Decodes a queue's row, or shares the fields of an earlier queue.
    pub(super) fn queue_fields(
        &mut self,
        vhost: &str,
        (store, version): (RowStore, Version),
        value: &[u8],
    ) -> Result<Arc<QueueFields>, RowError> {
        let fits = |it: &&Arc<QueueFields>| *it.vhost == *vhost && it.store == store;
        let recent = |hash| {
            let (bytes, fields) = self.indexes.recent_rows.get(&hash)?;
            (**bytes == *value).then_some(fields)
        };
        let hashes = [
            self.seed.hash_one((vhost, value)),
            self.seed.hash_one(value),
        ];
        if let Some(fields) = recent(hashes[0]).filter(fits) {
            return Ok(Arc::clone(fields));
        }
        let row = match recent(hashes[1]) {
            Some(of_other_vhost) => Arc::clone(&of_other_vhost.row),
            None => {
                let row = QueueRow::decode(value)?;
                if let Some(fields) = self.fields_of_sibling(&row).filter(fits) {
                    return Ok(Arc::clone(fields));
                }
                Arc::new(row)
            }
        };
        let is_unique = row.is_exclusive() || row.created.is_some();
        let name = self.vhost(vhost).map(|it| Arc::clone(it.name()));
        let fields = QueueFields::new(name.unwrap_or_else(|| vhost.into()), (store, version), row);
        if !is_unique && value.len() <= ROW_BYTES_MAX {
            let rows = &mut self.indexes.recent_rows;
            if rows.len() >= ENTRIES_MAX.max(ENTRIES_PER_VHOST_MAX * self.vhosts.len()) {
                evict(rows, hashes[0]);
            }
            let entry = (Arc::<[u8]>::from(value), Arc::clone(&fields));
            rows.extend(hashes.map(|hash| (hash, entry.clone())));
        }
        Ok(fields)
    }

    /// The row of an exclusive queue names its owner, so only that owner's queues can share it.
    fn fields_of_sibling(&self, row: &QueueRow) -> Option<&Arc<QueueFields>> {
        let id = self
            .indexes
            .owned
            .last_member(row.owner.as_ref()?.session.0)?;
        let fields = &self.queue(QueueId(id))?.shared;
        (*fields.row == *row && row.created.is_none()).then_some(fields)
    }
}
