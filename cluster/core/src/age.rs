//! The values at which a new cluster's counters begin.
//!
//! Tests begin with [`Age::TEN_YEARS`], so that all code meets numbers that do not fit into 32
//! bits. All nodes of a cluster must have the same age at every start, because replay depends on
//! it.

use crate::ids::{Index, Term};
use crate::rows::Version;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Age {
    /// The entry before the first one of each logged shard.
    pub index: Index,
    pub term: Term,
    /// The version of the empty definitions.
    pub version: Version,
    /// The number of messages that a new queue counts as having had.
    pub messages: u64,
    pub starts: u64,
    pub segments: u32,
    pub checkpoints: u64,
}

impl Age {
    /// Ten years with 2 million messages, 50,000 entries and 10,000 writes of rows per second, an
    /// election per minute and a start per hour. The segments are those of 190 MB/s, because more
    /// would be near their limit. Most counters are about to carry into a higher group of bits.
    pub const TEN_YEARS: Self = Self {
        index: Index((3_672 << 32) - 200),
        term: Term((5 << 20) - 3),
        version: Version((735 << 32) - 50),
        messages: (146_850 << 32) - 100,
        starts: 343 * 256 - 2,
        segments: 900_000_000,
        checkpoints: (3 << 32) - 5,
    };
}
