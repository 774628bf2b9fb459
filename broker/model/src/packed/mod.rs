//! Persistent collections that store their entries as compressed bytes, for indexes with millions
//! of entries (decision 0085). They exist only in memory, so their formats can change.

pub(crate) mod codec;
mod map;
mod page;
mod pairs;
#[cfg(test)]
mod tests;

pub(crate) use map::{Cursor, PackedMap};
pub(crate) use page::PageWriter;
pub(crate) use pairs::PairSet;
