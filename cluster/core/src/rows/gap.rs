//! The row with which a node reports that it routes without another node's newest unlogged rows.
//!
//! The key has all fields, so that a later report cannot hide an earlier one. The owner deletes the
//! row once it has acted on it.

use bytes::{Buf, Bytes};

use super::{Change, RowKey, Version};
use crate::ids::NodeId;

/// One of the row kinds that are reserved for the cluster.
const KIND: u8 = 248;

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
}
