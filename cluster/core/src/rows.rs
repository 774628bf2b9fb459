//! A versioned key-value store for the definitions, changed by transactions with preconditions. It
//! does not interpret the rows.
//!
//! Invariants:
//! - Every write gets its own version. Versions ascend from 1, and only [`Write::Leap`] leaves a
//!   gap.
//! - Transactions are atomic.
//! - A row's version is the version of its latest write.

pub(crate) mod codec;
pub(crate) mod diff;
mod gap;
mod machine;
mod page;
pub(crate) mod table;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use crate::ids::{Incarnation, NodeId, Time};

pub use gap::{MISSED_COPIES_KIND, RowGap};
pub use machine::Rows;
pub use table::RowTable;

/// The number of a write. The first write has version 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Version(pub u64);

impl Version {
    const LOCAL: u64 = 1 << 62;
    const NODE_SHIFT: u32 = 46;
    const NODE_MASK: u64 = (1 << 16) - 1;
    const INCARNATION_SHIFT: u32 = 38;
    const INCARNATION_MASK: u64 = (1 << 8) - 1;

    /// The version at which an incarnation's unlogged rows start. Different nodes, and consecutive
    /// incarnations of one node, never share a version.
    #[must_use]
    pub fn local(node: NodeId, incarnation: Incarnation) -> Self {
        let node = (node.0 & Self::NODE_MASK) << Self::NODE_SHIFT;
        let incarnation = (incarnation.0 & Self::INCARNATION_MASK) << Self::INCARNATION_SHIFT;
        Self(Self::LOCAL | node | incarnation)
    }

    /// How many of a process's local versions are used. From 100 on, only deletions are accepted,
    /// for which the remaining ones suffice.
    pub(crate) fn used_local_percent(self) -> u32 {
        const USABLE: u64 = (1 << Version::INCARNATION_SHIFT) - (1 << 32);
        ((self.0 & ((1 << Self::INCARNATION_SHIFT) - 1)) / (USABLE / 100)) as u32
    }

    /// The version to which a forced recovery jumps. No lost replica can have used it, either by
    /// continuing from this version or after its own earlier recovery.
    #[must_use]
    pub(crate) fn beyond_lost(self, now: Time) -> Self {
        const LOST_WRITES_MAX: u64 = 1 << 32;
        const WRITES_PER_MILLI: u64 = 1 << 10;
        let by_time = now.0.saturating_mul(WRITES_PER_MILLI).min(Self::LOCAL / 2);
        Self(by_time.max(self.0 + LOST_WRITES_MAX))
    }

    /// Whether a copy of unlogged rows at this version has that write. A copy from another process
    /// has none of its writes.
    #[must_use]
    pub fn includes(self, write: Self) -> bool {
        self >= write && self.0 >> Self::INCARNATION_SHIFT == write.0 >> Self::INCARNATION_SHIFT
    }

    /// The node whose unlogged rows use this version, or `None` for a version of shard 0.
    #[must_use]
    pub fn node(self) -> Option<NodeId> {
        let node = NodeId(self.0 >> Self::NODE_SHIFT & Self::NODE_MASK);
        (self.0 & Self::LOCAL != 0).then_some(node)
    }
}

/// Identifies a row by its kind, which the application defines, and its key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RowKey {
    pub kind: u8,
    pub key: Bytes,
}

/// A condition that must hold for a transaction to be applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Precondition {
    Absent(RowKey),
    Present(RowKey),
    /// The row exists and its last write has this version.
    Unchanged(RowKey, Version),
}

/// One change to a row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Write {
    Put {
        row: RowKey,
        value: Bytes,
    },
    /// Deleting a missing row succeeds, and uses a version like any other write.
    Delete {
        row: RowKey,
    },
    /// Changes no row, but makes the next write's version greater than this one.
    Leap(Version),
}

/// Preconditions and writes that are applied atomically.
///
/// An empty transaction is not logged. Its result waits for the changes that this node has already
/// applied, as if it had made them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Transaction {
    pub preconditions: Vec<Precondition>,
    pub writes: Vec<Write>,
}

impl Transaction {
    pub(crate) fn is_empty(&self) -> bool {
        self.preconditions.is_empty() && self.writes.is_empty()
    }
}

/// The versions up to which no node can route without a change (rule 10). They lag behind the
/// truth, and an empty [`Transaction`] waits for a newer change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Propagated {
    pub definitions: Version,
    /// The version of this node's unlogged rows.
    pub local: Version,
}

impl Propagated {
    /// The state of a node that has no peers to wait for.
    pub const ALL: Self = Self {
        definitions: Version(u64::MAX),
        local: Version(u64::MAX),
    };

    /// Whether this write to shard 0 or to this node's unlogged rows has propagated.
    #[inline]
    #[must_use]
    pub fn includes(self, write: Version) -> bool {
        match write.node() {
            None => write <= self.definitions,
            Some(_) => write <= self.local,
        }
    }
}

/// The result of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Committed {
    /// The transaction was applied. Its writes have consecutive versions from `first`. For an
    /// empty transaction, that is the version for which it has waited.
    Yes { first: Version },
    /// The first precondition that failed, and that row's version if it exists.
    Conflict { row: RowKey, found: Option<Version> },
}

/// When a transaction's result is returned to its caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitFor<T> {
    /// The caller needs no result.
    Nothing,
    /// The result is returned as soon as this node has the change. Another node that needs the
    /// change fetches it ([`crate::inbox::Input::FetchRows`]).
    Here(T),
    /// The result is returned once no node can route messages without the change (rule 10).
    /// For unlogged rows, it is also returned if a node does not respond in time.
    Everywhere(T),
    /// Like [`Self::Everywhere`], but a timeout is a failure, although the change stays applied.
    /// This is for changes without which a node would silently drop messages.
    Routers(T),
}

impl<T> WaitFor<T> {
    /// [`Self::Everywhere`] if there is a ticket, and otherwise [`Self::Nothing`].
    pub fn everywhere(ticket: Option<T>) -> Self {
        ticket.map_or(Self::Nothing, Self::Everywhere)
    }

    /// Converts the ticket, and keeps the kind of wait.
    pub fn map<U>(self, of: impl FnOnce(T) -> U) -> WaitFor<U> {
        match self {
            Self::Nothing => WaitFor::Nothing,
            Self::Here(ticket) => WaitFor::Here(of(ticket)),
            Self::Everywhere(ticket) => WaitFor::Everywhere(of(ticket)),
            Self::Routers(ticket) => WaitFor::Routers(of(ticket)),
        }
    }

    /// The caller's ticket, if it needs a result.
    pub fn ticket(self) -> Option<T> {
        match self {
            Self::Nothing => None,
            Self::Here(ticket) | Self::Everywhere(ticket) | Self::Routers(ticket) => Some(ticket),
        }
    }
}

/// A row's state after a write, as the lane reports it to the driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub row: RowKey,
    /// The row's new value, or `None` if the row was deleted.
    pub value: Option<Bytes>,
    pub version: Version,
}

impl Change {
    /// The bytes of the key and the value.
    pub(crate) fn size(&self) -> usize {
        self.row.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// A row's current value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    pub value: Bytes,
    pub version: Version,
}
