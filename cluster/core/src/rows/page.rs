//! A page of the row table: a sorted run of rows whose common key prefix is stored once.
//!
//! A row is the rest of its key, its version and its value. The version and both lengths are
//! LEB128 numbers. Pages exist only in memory, so this format can change.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;

use super::{Change, RowKey, Version};
use crate::packed_set::Entry;

/// A row's kind followed by its key. Most keys are inline, so a search follows no pointers.
pub(super) type FullKey = SmallVec<[u8; 64]>;

/// A larger page is split, unless it has only one row. A write scans one page.
pub(super) const PAGE_BYTES: usize = 1024;
/// A page grows by this many bytes at a time, so that most writes allocate nothing.
const GROWTH_BYTES: usize = 128;

#[derive(Clone, Debug)]
pub(super) struct Page {
    /// The page's lower bound. It is greater than the keys of earlier pages, and at most the key of
    /// the first row.
    start: FullKey,
    /// All keys begin with this many bytes of `start`, which include the kind.
    prefix_len: usize,
    rows: Arc<Vec<u8>>,
}

/// A borrowed row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredRow<'a> {
    /// The key prefix that the page's rows share, starting with the kind.
    prefix: &'a [u8],
    suffix: &'a [u8],
    pub(crate) version: Version,
    pub(crate) value: &'a [u8],
}

pub(super) fn full_key(row: &RowKey) -> FullKey {
    let mut key = FullKey::with_capacity(1 + row.key.len());
    key.push(row.kind);
    key.extend_from_slice(&row.key);
    key
}

impl<'a> StoredRow<'a> {
    pub(super) fn new(row: &'a RowKey, version: Version, value: &'a [u8]) -> Self {
        Self {
            prefix: std::slice::from_ref(&row.kind),
            suffix: &row.key,
            version,
            value,
        }
    }

    pub(super) fn kind(&self) -> u8 {
        self.prefix[0]
    }

    pub(super) fn key_len(&self) -> usize {
        self.prefix.len() - 1 + self.suffix.len()
    }

    /// The bytes of the key and the value.
    pub(super) fn size(&self) -> usize {
        self.key_len() + self.value.len()
    }

    /// Appends the key without the kind.
    pub(super) fn put_key(&self, out: &mut impl BufMut) {
        out.put_slice(&self.prefix[1..]);
        out.put_slice(self.suffix);
    }

    pub(super) fn full_key(&self) -> FullKey {
        let mut key = FullKey::from_slice(self.prefix);
        key.extend_from_slice(self.suffix);
        key
    }

    pub(crate) fn row_key(&self) -> RowKey {
        RowKey {
            kind: self.kind(),
            key: [&self.prefix[1..], self.suffix].concat().into(),
        }
    }

    /// A copy of the write that stored this row.
    pub(crate) fn change(&self) -> Change {
        Change {
            row: self.row_key(),
            value: Some(Bytes::copy_from_slice(self.value)),
            version: self.version,
        }
    }

    /// The number of bytes that [`Self::encode`] writes.
    fn encoded_len(&self, prefix_len: usize) -> usize {
        let with_length = |len: usize| number_len(len as u64) + len;
        let key = with_length(1 + self.key_len() - prefix_len);
        key + number_len(self.version.0) + with_length(self.value.len())
    }

    /// Writes the row for a page whose prefix may be shorter or longer than the row's own.
    fn encode(&self, prefix_len: usize, out: &mut impl BufMut) {
        let skipped = prefix_len.min(self.prefix.len());
        put_number(out, (1 + self.key_len() - prefix_len) as u64);
        out.put_slice(&self.prefix[skipped..]);
        out.put_slice(&self.suffix[prefix_len - skipped..]);
        put_number(out, self.version.0);
        put_number(out, self.value.len() as u64);
        out.put_slice(self.value);
    }
}

impl Entry for Page {
    type Key = FullKey;

    fn key(&self) -> FullKey {
        FullKey::from_slice(&self.start)
    }

    fn compare(&self, key: &FullKey) -> Ordering {
        self.start.cmp(key)
    }
}

impl AsRef<FullKey> for Page {
    fn as_ref(&self) -> &FullKey {
        &self.start
    }
}

impl Page {
    /// Packs rows in key order into as many pages as they need.
    pub(super) fn pack(rows: &[StoredRow<'_>], emit: &mut impl FnMut(Self)) {
        for rows in rows.chunk_by(|a, b| a.kind() == b.kind()) {
            let (start, end) = (rows[0].full_key(), rows[rows.len() - 1].full_key());
            let prefix_len = start.iter().zip(&end).take_while(|(a, b)| a == b).count();
            let len: usize = rows.iter().map(|it| it.encoded_len(prefix_len)).sum();
            if len <= PAGE_BYTES || rows.len() == 1 {
                let mut encoded = vec![0; len];
                let mut out = encoded.as_mut_slice();
                for row in rows {
                    row.encode(prefix_len, &mut out);
                }
                debug_assert!(out.is_empty());
                emit(Self {
                    start,
                    prefix_len,
                    rows: Arc::new(encoded),
                });
            } else {
                let (left, right) = rows.split_at(rows.len() / 2);
                Self::pack(left, emit);
                Self::pack(right, emit);
            }
        }
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = StoredRow<'_>> {
        let mut rest = self.rows.as_slice();
        std::iter::from_fn(move || self.take_row(&mut rest))
    }

    /// The kind of all rows of the page.
    pub(super) fn kind(&self) -> u8 {
        self.start[0]
    }

    /// The changes share a buffer, because millions of small copies would fragment the heap.
    pub(super) fn changes(&self) -> impl Iterator<Item = Change> {
        let mut unpacked = Vec::<u8>::with_capacity(self.rows().map(|it| it.size()).sum());
        for row in self.rows() {
            row.put_key(&mut unpacked);
            unpacked.extend_from_slice(row.value);
        }
        let mut buffer = Bytes::from(unpacked);
        self.rows().map(move |row| Change {
            row: RowKey {
                kind: row.kind(),
                key: buffer.split_to(row.key_len()),
            },
            value: Some(buffer.split_to(row.value.len())),
            version: row.version,
        })
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<StoredRow<'_>> {
        self.split_at(key)?.1
    }

    /// Writes or deletes a row, and returns the size of the row that had the key. Changes nothing
    /// if the result would be empty, too large, or without the common prefix.
    pub(super) fn set(
        &mut self,
        key: &[u8],
        new: Option<StoredRow<'_>>,
    ) -> Result<Option<usize>, NeedsRepacking> {
        let (before, old, after) = self.split_at(key).ok_or(NeedsRepacking)?;
        let new_len = new.map_or(0, |it| it.encoded_len(self.prefix_len));
        let len = before.len() + new_len + after.len();
        if !(1..=PAGE_BYTES).contains(&len) {
            return Err(NeedsRepacking);
        }
        let written = before.len()..before.len() + new_len;
        let moved = self.rows.len() - after.len()..self.rows.len();
        let old_size = old.map(|it| it.size());
        let (rows, capacity) = (
            Arc::make_mut(&mut self.rows),
            len.next_multiple_of(GROWTH_BYTES),
        );
        rows.reserve_exact(capacity.saturating_sub(rows.len()));
        rows.resize(len.max(moved.end), 0);
        rows.copy_within(moved, written.end);
        rows.truncate(len);
        if let Some(new) = new {
            let mut out = &mut rows[written];
            new.encode(self.prefix_len, &mut out);
            debug_assert!(out.is_empty());
        }
        rows.shrink_to(capacity + GROWTH_BYTES);
        Ok(old_size)
    }

    /// The encoded rows before the key, its own row, and the encoded rows after it. Returns `None`
    /// if the key does not have the common prefix.
    fn split_at(&self, key: &[u8]) -> Option<(&[u8], Option<StoredRow<'_>>, &[u8])> {
        let suffix = key.strip_prefix(&self.start[..self.prefix_len])?;
        let mut rest = self.rows.as_slice();
        loop {
            let (before, from) = self.rows.split_at(self.rows.len() - rest.len());
            let row = self.take_row(&mut rest);
            // Suffixes mostly differ in their first bytes, so a loop is faster than `memcmp`.
            match row.map(|it| it.suffix.iter().cmp(suffix)) {
                Some(Ordering::Less) => {}
                Some(Ordering::Equal) => return Some((before, row, rest)),
                Some(Ordering::Greater) | None => return Some((before, None, from)),
            }
        }
    }

    #[inline]
    fn take_row<'a>(&'a self, rest: &mut &'a [u8]) -> Option<StoredRow<'a>> {
        Some(StoredRow {
            prefix: &self.start[..self.prefix_len],
            suffix: take_bytes(rest)?,
            version: Version(take_number(rest)?),
            value: take_bytes(rest)?,
        })
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.rows.len()
    }
}

/// The error of [`Page::set`] if the change does not fit into the page.
pub(super) struct NeedsRepacking;

fn put_number(out: &mut impl BufMut, mut number: u64) {
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

/// The number of bytes that [`put_number`] writes.
fn number_len(number: u64) -> usize {
    number.max(1).ilog2() as usize / 7 + 1
}

#[inline]
fn take_number(rest: &mut &[u8]) -> Option<u64> {
    let (mut number, mut shift) = (0, 0);
    loop {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}

#[inline]
fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(rest)? as usize;
    rest.split_off(..length)
}
