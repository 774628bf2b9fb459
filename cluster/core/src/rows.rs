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
mod machine;
mod page;
pub(crate) mod table;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use crate::ids::{Incarnation, NodeId, Time};

pub use machine::Rows;

/// The number of a write. 0 is before the first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Version(pub u64);

impl Version {
    const LOCAL: u64 = 1 << 62;
    const NODE_SHIFT: u32 = 46;
    const NODE_MASK: u64 = (1 << 16) - 1;
    const LIFE_SHIFT: u32 = 38;
    const LIFE_MASK: u64 = (1 << 8) - 1;

    /// Where the writes of a node's unlogged rows begin in an incarnation of its process: versions
    /// of two nodes, or of two incarnations that follow each other, are never the same.
    #[must_use]
    pub fn local(node: NodeId, incarnation: Incarnation) -> Self {
        let node = (node.0 & Self::NODE_MASK) << Self::NODE_SHIFT;
        let incarnation = (incarnation.0 & Self::LIFE_MASK) << Self::LIFE_SHIFT;
        Self(Self::LOCAL | node | incarnation)
    }

    /// One that no lost replica has given, where one that has come this far is to decide alone:
    /// neither by going on from here, nor after such a leap of its own at an earlier time.
    #[must_use]
    pub(crate) fn beyond_lost(self, now: Time) -> Self {
        const LOST_WRITES_MAX: u64 = 1 << 32;
        const WRITES_EACH_MILLI: u64 = 1 << 10;
        let by_time = now.0.saturating_mul(WRITES_EACH_MILLI).min(Self::LOCAL / 2);
        Self(by_time.max(self.0 + LOST_WRITES_MAX))
    }

    /// The node whose unlogged rows have such a version.
    #[must_use]
    pub fn node(self) -> Option<NodeId> {
        let node = NodeId(self.0 >> Self::NODE_SHIFT & Self::NODE_MASK);
        (self.0 & Self::LOCAL != 0).then_some(node)
    }
}

/// What names a row: a kind (the user's own numbering) and a key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RowKey {
    pub kind: u8,
    pub key: Bytes,
}

/// What must hold for a transaction to be applied.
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
    /// Deleting what is not there is a write like any other.
    Delete {
        row: RowKey,
    },
    /// No change, but the next write has a version after this one.
    Leap(Version),
}

/// Preconditions and writes, applied whole or not at all.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Transaction {
    pub preconditions: Vec<Precondition>,
    pub writes: Vec<Write>,
}

/// What came of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Committed {
    /// The versions of its writes, in order, begin here.
    Yes { first: Version },
    /// The first precondition that did not hold, and the row's version, if it exists.
    Conflict { row: RowKey, found: Option<Version> },
}

/// What whoever wants a transaction's outcome waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitFor<T> {
    /// Nobody wants it.
    Nothing,
    /// This node has it: whoever on another node has to do with it asks for it
    /// ([`crate::inbox::Input::CatchUp`]).
    Here(T),
    /// Every node that counts has it (rule 10).
    Everywhere(T),
}

impl<T> WaitFor<T> {
    /// Everywhere, if anybody waits.
    pub fn everywhere(ticket: Option<T>) -> Self {
        ticket.map_or(Self::Nothing, Self::Everywhere)
    }

    /// The same for another kind of ticket.
    pub fn map<U>(self, of: impl FnOnce(T) -> U) -> WaitFor<U> {
        match self {
            Self::Nothing => WaitFor::Nothing,
            Self::Here(ticket) => WaitFor::Here(of(ticket)),
            Self::Everywhere(ticket) => WaitFor::Everywhere(of(ticket)),
        }
    }

    /// Who waits.
    pub fn ticket(self) -> Option<T> {
        match self {
            Self::Nothing => None,
            Self::Here(ticket) | Self::Everywhere(ticket) => Some(ticket),
        }
    }
}

/// A row as it is after a write; what watchers get.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub row: RowKey,
    /// `None` when the row was deleted.
    pub value: Option<Bytes>,
    pub version: Version,
}

impl Change {
    /// The bytes of the key and the value.
    pub(crate) fn size(&self) -> usize {
        self.row.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// A row's present value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    pub value: Bytes,
    pub version: Version,
}
