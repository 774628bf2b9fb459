//! The table of a direct exchange: a packed multiset of routing keys with their targets.
//! A topic exchange uses the same table for its tails, whose keys have two parts.

use super::target::TargetRef;
use crate::packed::PackedMap;
use crate::packed::codec::{Buffer, put_string};

#[derive(Clone, Default)]
pub(super) struct DirectTable<const PARTS: usize = 1>(PackedMap<384>);

fn encode(key: &[&[u8]], target: TargetRef<'_>, out: &mut Buffer) {
    key.iter().for_each(|part| put_string(out, part));
    target.encode(out);
}

impl<const PARTS: usize> DirectTable<PARTS> {
    pub(super) fn new<'a>(
        entries: impl Iterator<Item = ([&'a [u8]; PARTS], TargetRef<'a>)>,
    ) -> Self {
        Self(PackedMap::counting(entries, |(key, target), out| {
            encode(&key, target, out);
        }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn insert(&mut self, key: [&[u8]; PARTS], target: TargetRef<'_>) {
        let mut record = Buffer::new();
        encode(&key, target, &mut record);
        self.0.increment(&record);
    }

    /// Removes one binding, and returns whether the table had it.
    pub(super) fn remove(&mut self, key: [&[u8]; PARTS], target: TargetRef<'_>) -> bool {
        let mut record = Buffer::new();
        encode(&key, target, &mut record);
        self.0.decrement(&record)
    }

    /// Calls `show` with the encoded further parts and target of each entry with this first part.
    #[inline]
    pub(super) fn scan(&self, first: &[u8], mut show: impl FnMut(&[u8])) {
        let mut record = Buffer::new();
        put_string(&mut record, first);
        let mut cursor = self.0.with_prefix(&record);
        while let Some(rest) = cursor.advance(&mut record) {
            show(rest);
        }
    }
}

impl DirectTable {
    /// Calls `show` with each target that is bound with this key.
    #[inline]
    pub(super) fn for_each(&self, key: &[u8], mut show: impl FnMut(TargetRef<'_>)) {
        self.scan(key, |target| show(TargetRef::decode(target)));
    }
}
