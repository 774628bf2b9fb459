//! The consumers of a channel, which stay encoded in blocks (about 14 bytes plus the tag each).
//!
//! A change rewrites one block. Snapshots share the other blocks, and deltas omit them.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

/// The length of the range of holder numbers that a block covers.
const BLOCK_NUMBERS: u32 = 32;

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
}

impl Block {
    fn iter(&self) -> impl Iterator<Item = Consumer> + use<> {
        let mut rest = self.rows.clone();
        std::iter::from_fn(move || {
            let rest = Some(&mut rest).filter(|it| !it.is_empty())?;
            Consumer::decode_length_delimited(rest).ok()
        })
    }
}

impl ConsumerList {
    pub fn count(&self) -> usize {
        self.len as usize
    }

    /// In the order of their numbers.
    pub fn iter(&self) -> impl Iterator<Item = Consumer> {
        self.blocks.iter().flat_map(Block::iter)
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
            let mut slots = [const { None::<Consumer> }; BLOCK_NUMBERS as usize];
            for known in self.block(index).into_iter().flat_map(Block::iter) {
                let at = (known.number % BLOCK_NUMBERS) as usize;
                slots[at] = Some(known);
                len -= 1;
            }
            while let Some((number, mut new)) = changes.next_if(|it| it.0 / BLOCK_NUMBERS == index)
            {
                let slot = &mut slots[(number % BLOCK_NUMBERS) as usize];
                if let (Some(new), Some(known)) = (&mut new, &*slot)
                    && new.unacked > 0
                    && new.unsettled_since == 0
                {
                    new.unsettled_since = known.unsettled_since;
                }
                *slot = new;
            }
            rows.clear();
            for consumer in slots.iter().flatten() {
                let written = consumer.encode_length_delimited(&mut rows);
                written.expect("a vector can grow");
                len += 1;
            }
            let rows = Bytes::copy_from_slice(&rows);
            blocks.push(Block { index, rows });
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
            rows: Bytes::new(),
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
