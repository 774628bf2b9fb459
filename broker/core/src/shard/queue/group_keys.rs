//! The hashed group keys of a queue's messages. They are replicated, so that a new leader knows the
//! groups without reading any message (decision 0183).
//!
//! Invariant: each key belongs to a live message, and a checkpoint writes it together with that
//! message's block. A key may therefore change only after that block was saved (rule 3).

use std::ops::RangeInclusive;

use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;

use super::Queue;
use super::blocks::{BLOCK_IDS, Blocks, Record};
use crate::definitions::grouping::{GroupSource, Grouping};
use crate::splitmix::mix;

/// The hash of the messages that have no group.
pub(crate) const NO_GROUP: u64 = 0;

/// 48 bits of a key's hash, above the 16 bits of the message's position in its block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupKey(u64);

impl GroupKey {
    pub(crate) const NONE: Self = Self(NO_GROUP);

    /// The hash function is part of the checkpoint format.
    pub(crate) fn of(source: &GroupSource, message: &[u8]) -> Self {
        let Some(key) = source.key(message) else {
            return Self::NONE;
        };
        let hash = key.chunks(8).fold(key.len() as u64, |hash, chunk| {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            mix(hash, u64::from_le_bytes(word))
        });
        Self((hash >> 16).max(NO_GROUP + 1) << 16)
    }

    pub(crate) fn group(self) -> u64 {
        self.0 >> 16
    }
}

impl Record for GroupKey {
    #[inline]
    fn offset(&self) -> u16 {
        self.0 as u16
    }

    #[inline]
    fn set_offset(&mut self, offset: u16) {
        self.0 = (self.0 & !0xffff) | u64::from(offset);
    }
}

/// A queue has this state only while it has at least one key.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupKeys {
    keys: Blocks<GroupKey>,
    /// The keys below this id come from an earlier source. They stay until their messages leave,
    /// so that a policy change does no work per message.
    pub(crate) valid_from: u64,
}

impl GroupKeys {
    pub(crate) fn has_any(&self, ids: &RangeInclusive<u64>) -> bool {
        self.keys.range(ids.clone()).next().is_some()
    }

    /// Appends the number of keys in `ids`, and those keys.
    pub(crate) fn encode(&self, ids: RangeInclusive<u64>, out: &mut Vec<u8>) {
        let count = self.keys.range(ids.clone()).count() as u32;
        out.extend_from_slice(&count.to_le_bytes());
        for (_, key) in self.keys.range(ids) {
            out.extend_from_slice(&key.0.to_le_bytes());
        }
    }

    /// Reads a block's number, and then the output of [`Self::encode`] for that block.
    pub(crate) fn read_block(&mut self, reader: &mut Reader<'_>) -> Result<(), Malformed> {
        let number = reader.u64()?;
        let count = reader.u32()? as usize;
        let (words, _) = reader.take(count.saturating_mul(8))?.as_chunks::<8>();
        let keys = words.iter().map(|it| GroupKey(u64::from_le_bytes(*it)));
        let keys: Vec<GroupKey> = keys.collect();
        let is_valid = number < u64::MAX / BLOCK_IDS
            && keys.is_sorted_by(|a, b| a.offset() < b.offset())
            && keys.iter().all(|it| u64::from(it.offset()) < BLOCK_IDS);
        if is_valid && self.keys.insert_block(number, keys) {
            return Ok(());
        }
        Err(reader.malformed("group keys are duplicated or out of order"))
    }
}

impl Queue {
    #[inline]
    pub(crate) fn grouping(&self) -> Option<&Grouping> {
        self.options.as_ref()?.grouping.as_ref()
    }

    #[inline]
    pub(crate) fn group_keys(&self) -> Option<&GroupKeys> {
        self.extras.as_ref()?.group_keys.as_deref()
    }

    pub(crate) fn group_keys_or_default(&mut self) -> &mut GroupKeys {
        let extras = self.extras.get_or_insert_default();
        extras.group_keys.get_or_insert_default()
    }

    /// Returns `None` if the message arrived before the queue had its current source of keys.
    pub(crate) fn group_key(&self, id: u64) -> Option<GroupKey> {
        let state = self.group_keys().filter(|it| it.valid_from <= id)?;
        state.keys.get(id).copied()
    }

    /// Records the key of the message that is about to be enqueued, if the queue has groups.
    #[inline]
    pub(crate) fn add_group_key(&mut self, message: &[u8]) {
        if let Some(grouping) = self.grouping() {
            let key = GroupKey::of(&grouping.source, message);
            let id = self.next;
            self.group_keys_or_default().keys.insert(id, key, 0);
        }
    }

    pub(super) fn invalidate_group_keys(&mut self) {
        if self.group_keys().is_some() {
            self.group_keys_or_default().valid_from = self.next;
        }
    }

    #[inline]
    pub(super) fn forget_group_keys(&mut self, ids: &RangeInclusive<u64>) {
        if self.group_keys().is_some() {
            self.remove_group_keys(ids.clone());
        }
    }

    #[inline(never)]
    fn remove_group_keys(&mut self, ids: RangeInclusive<u64>) {
        let keys = &mut self.group_keys_or_default().keys;
        if ids.start() == ids.end() {
            keys.remove(*ids.start());
        } else {
            keys.remove_range(ids, |_, _| true);
        }
        if keys.len() == 0 {
            self.change_extras(|extras| extras.group_keys = None);
        }
    }
}
