//! The consumers of a channel, which stay encoded in blocks (about 14 bytes plus the tag each).
//!
//! A change copies one block, without decoding its other consumers. Snapshots share the other
//! blocks, and deltas omit them.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};

/// The length of the range of holder numbers that a block covers.
const BLOCK_NUMBERS: u32 = 32;
/// The key of [`Consumer::number`], which is the first field of a row unless the number is 0.
const NUMBER_KEY: u8 = 1 << 3;

#[derive(Clone, PartialEq, Message)]
pub struct Consumer {
    /// The number of its holder.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    #[prost(bytes = "bytes", tag = "2")]
    pub tag: Bytes,
    #[prost(uint64, tag = "3")]
    pub queue: u64,
    #[prost(bool, tag = "4")]
    pub auto_ack: bool,
    #[prost(bool, tag = "5")]
    pub exclusive: bool,
    #[prost(sint32, tag = "6")]
    pub priority: i32,
    #[prost(uint32, tag = "7")]
    pub prefetch: u32,
    #[prost(uint32, tag = "8")]
    pub unacked: u32,
    /// Its own `x-consumer-timeout`.
    #[prost(uint32, optional, tag = "9")]
    pub timeout: Option<u32>,
    /// Since when it has had unacknowledged messages without settling one, in seconds since 1970.
    /// It is 0 if it has none, and for a node before 0.4.0.
    #[prost(uint64, tag = "10")]
    pub unsettled_since: u64,
    /// The encoded entries of a table with its arguments, except for the priority and the timeout.
    #[prost(bytes = "bytes", tag = "11")]
    pub arguments: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub struct ConsumerList {
    /// In the order of their indexes. In a delta, an empty block is a removal.
    #[prost(message, repeated, tag = "1")]
    blocks: Vec<Block>,
    #[prost(uint32, tag = "2")]
    len: u32,
}

#[derive(Clone, PartialEq, Message)]
struct Block {
    /// The holder numbers divided by [`BLOCK_NUMBERS`].
    #[prost(uint32, tag = "1")]
    index: u32,
    /// Length-delimited consumers, in the order of their numbers.
    #[prost(bytes = "bytes", tag = "2")]
    rows: Bytes,
    /// One bit for each number whose consumer has unacknowledged messages. Only the consumers' own
    /// node reads it.
    #[prost(uint32, tag = "3")]
    unsettled: u32,
}

impl Block {
    /// The encoded consumers, each with its position in the block.
    fn rows(&self) -> impl Iterator<Item = (u32, &[u8])> {
        let mut rest = &self.rows[..];
        std::iter::from_fn(move || {
            let mut row = Some(rest).filter(|it| !it.is_empty())?;
            let len = prost::decode_length_delimiter(&mut row).ok()?;
            (row, rest) = row.split_at_checked(len)?;
            let number = match row.strip_prefix(&[NUMBER_KEY]) {
                Some(mut value) => decode_varint(&mut value).ok()? as u32,
                None => 0,
            };
            Some((number % BLOCK_NUMBERS, row))
        })
    }

    /// The consumers whose positions have a bit in `mask`.
    fn select(&self, mask: u32) -> impl Iterator<Item = Consumer> {
        let rows = self.rows().filter(move |(at, _)| mask >> at & 1 == 1);
        rows.map_while(|(_, row)| Consumer::decode(self.rows.slice_ref(row)).ok())
    }
}

impl ConsumerList {
    pub fn count(&self) -> usize {
        self.len as usize
    }

    /// In the order of their numbers.
    pub fn iter(&self) -> impl Iterator<Item = Consumer> {
        self.select(false)
    }

    /// All consumers, or only those with unacknowledged messages.
    pub(super) fn select(&self, only_unsettled: bool) -> impl Iterator<Item = Consumer> {
        let others = if only_unsettled { 0 } else { u32::MAX };
        let blocks = self
            .blocks
            .iter()
            .map(move |it| (it, it.unsettled | others));
        blocks
            .filter(|(_, mask)| *mask != 0)
            .flat_map(|(it, mask)| it.select(mask))
    }

    fn block(&self, index: u32) -> Option<&Block> {
        let at = self.blocks.binary_search_by_key(&index, |it| it.index);
        at.ok().map(|at| &self.blocks[at])
    }

    /// Sets or removes consumers by number. A consumer with unacknowledged messages and without
    /// [`Consumer::unsettled_since`] keeps its previous time.
    pub(super) fn update(&mut self, changes: impl Iterator<Item = (u32, Option<Consumer>)>) {
        let mut changes = BTreeMap::from_iter(changes).into_iter().peekable();
        let (mut blocks, mut len, mut rows) = (Vec::new(), self.len, Vec::<u8>::new());
        while let Some(index) = changes.peek().map(|it| it.0 / BLOCK_NUMBERS) {
            let block = self.block(index);
            let mut unsettled = block.map_or(0, |it| it.unsettled);
            let mut known_rows = block.into_iter().flat_map(Block::rows).peekable();
            rows.clear();
            for at in 0..BLOCK_NUMBERS {
                let known = known_rows.next_if(|it| it.0 == at).map(|it| it.1);
                let Some((_, new)) = changes.next_if(|it| it.0 == index * BLOCK_NUMBERS + at)
                else {
                    if let Some(row) = known {
                        encode_varint(row.len() as u64, &mut rows);
                        rows.extend_from_slice(row);
                    }
                    continue;
                };
                len = len + u32::from(new.is_some()) - u32::from(known.is_some());
                unsettled &= !(1 << at);
                let Some(mut new) = new else {
                    continue;
                };
                if new.unacked > 0 && new.unsettled_since == 0 {
                    let known = known.and_then(|row| Consumer::decode(row).ok());
                    new.unsettled_since = known.map_or(0, |it| it.unsettled_since);
                }
                unsettled |= u32::from(new.unacked > 0) << at;
                new.encode_length_delimited(&mut rows)
                    .expect("a vector can grow");
            }
            let rows = Bytes::copy_from_slice(&rows);
            blocks.push(Block {
                index,
                rows,
                unsettled,
            });
        }
        self.apply(Self { blocks, len });
    }

    /// The delta that turns `known` into this list.
    pub(super) fn beyond(&self, known: &Self) -> Self {
        let is_known = |block: &Block| {
            let other = known.block(block.index);
            other.is_some_and(|it| std::ptr::eq(&*it.rows, &*block.rows))
        };
        let changed = self.blocks.iter().filter(|it| !is_known(it)).cloned();
        let removed = known
            .blocks
            .iter()
            .filter(|it| self.block(it.index).is_none());
        let removed = removed.map(|it| Block {
            index: it.index,
            ..Block::default()
        });
        Self {
            blocks: changed.chain(removed).collect(),
            len: self.len,
        }
    }

    pub(super) fn apply(&mut self, mut delta: Self) {
        // The sort is stable, so the delta's version of a block comes first and is kept.
        delta.blocks.append(&mut self.blocks);
        delta.blocks.sort_by_key(|it| it.index);
        delta.blocks.dedup_by_key(|it| it.index);
        delta.blocks.retain(|it| !it.rows.is_empty());
        delta.blocks.shrink_to_fit();
        *self = delta;
    }
}

#[cfg(test)]
mod tests {
    use std::hash::BuildHasher as _;

    use foldhash::quality::FixedState;

    use super::*;

    #[test]
    fn list_and_its_unsettled_consumers_follow_random_changes() {
        let mut list = ConsumerList::default();
        let mut model = BTreeMap::new();
        for round in 0..100 {
            let changes = Vec::from_iter((0..20).map(|at| {
                let draw = FixedState::with_seed(round).hash_one(at) as u32;
                let consumer = Consumer {
                    number: draw % 200,
                    unacked: draw >> 31,
                    ..Consumer::default()
                };
                (consumer.number, (at % 3 > 0).then_some(consumer))
            }));
            model.extend(changes.clone());
            list.update(changes.into_iter());
            let all = model.values().flatten().cloned();
            assert_eq!(list.count(), all.clone().count());
            assert!(list.iter().eq(all.clone()));
            assert!(list.select(true).eq(all.filter(|it| it.unacked > 0)));
        }
    }
}
