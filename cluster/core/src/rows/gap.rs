//! The row with which a node reports that it routes without another node's newest unlogged rows.
//!
//! The key has all fields, so that a later report cannot hide an earlier one. The owner deletes the
//! row once it has acted on it. If the owner is removed from the cluster, the other nodes do.

use bytes::{Buf, Bytes};

use super::{Change, RowKey, Rows, Transaction, Version, Write};
use crate::ids::NodeId;

/// One of the row kinds that are reserved for the cluster.
const KIND: u8 = 248;
/// The kind of the driver's reports about lost [remote batches](crate::inbox::RemoteBatch). Like
/// a [`RowGap`], they may use the whole reserve of a full disk.
pub const MISSED_COPIES_KIND: u8 = 252;

/// A report that `router` may lack unlogged rows of `owner`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RowGap {
    pub owner: NodeId,
    pub router: NodeId,
    /// The version of the router's copy of the rows, or 0 if it has no copy.
    pub copied: Version,
}

impl RowGap {
    #[must_use]
    pub fn key(self) -> RowKey {
        let fields = [self.owner.0, self.router.0, self.copied.0];
        RowKey {
            kind: KIND,
            key: Bytes::from(fields.map(u64::to_be_bytes).concat()),
        }
    }

    /// The report that this change writes, if it writes one.
    #[must_use]
    pub fn of(change: &Change) -> Option<Self> {
        if change.row.kind != KIND || change.value.is_none() {
            return None;
        }
        let mut key = &change.row.key[..];
        Some(Self {
            owner: NodeId(key.try_get_u64().ok()?),
            router: NodeId(key.try_get_u64().ok()?),
            copied: Version(key.try_get_u64().ok()?),
        })
    }

    /// The reports in these definitions.
    pub(crate) fn all_in(rows: &Rows) -> Vec<Self> {
        let start = RowKey {
            kind: KIND,
            key: Bytes::new(),
        };
        let table = rows.snapshot();
        let following = table.after(Some(&start));
        following.map_while(|row| Self::of(&row.change())).collect()
    }

    /// Whether a transaction writes or deletes reports and no other rows.
    pub(crate) fn are_all_writes_of(transaction: &Transaction) -> bool {
        let is_report = |write: &Write| match write {
            Write::Put { row, .. } | Write::Delete { row } => {
                matches!(row.kind, KIND | MISSED_COPIES_KIND)
            }
            Write::Leap(_) => false,
        };
        !transaction.writes.is_empty() && transaction.writes.iter().all(is_report)
    }
}
