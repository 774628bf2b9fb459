//! A page of sorted records with front coding. Each record is stored as the length of the prefix
//! that it shares with the previous record, and its remaining bytes.
//!
//! Invariant: the shared prefix is as long as possible, so a search compares only the records that
//! share as much with their predecessor as the searched key does.

use std::cmp::Ordering;
use std::iter;
use std::ops::Range;
use std::sync::Arc;

use warren_cluster_core::packed_set::Entry;

use super::codec::{Buffer, put_number, put_string, take_number, take_string};
use crate::names::Name;

/// A page grows by this many bytes at a time, so that most writes allocate nothing.
const GROWTH_BYTES: usize = 32;

/// A page's lower bound. It is greater than the keys of earlier pages, and at most its first key.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Bound {
    /// The first eight bytes, which decide most comparisons.
    head: u64,
    pub(super) bytes: Name,
}

#[derive(Clone, Default, Debug)]
pub(super) struct Page {
    pub(super) start: Bound,
    buffer: Arc<[u8]>,
    len: usize,
}

/// The position of the first record that is not less than a key.
pub(super) struct Position {
    pub(super) offset: usize,
    /// The number of bytes that the key shares with the record before the position.
    with_previous: usize,
    /// The number of bytes that the key shares with the record at the position.
    pub(super) with_next: usize,
}

/// Packs ascending records into pages.
pub(crate) struct PageWriter {
    weight_max: usize,
    pages: Vec<Page>,
    start: Bound,
    open: Buffer,
    /// The [weight](Page::weight) of the open page.
    weight: usize,
    last: Buffer,
}

#[inline]
fn head(key: &[u8]) -> u64 {
    if let Some(head) = key.first_chunk() {
        return u64::from_be_bytes(*head);
    }
    let bytes = key.iter().rev();
    bytes.fold(0, |head, byte| head >> 8 | u64::from(*byte) << 56)
}

/// A test of whether a bound is at most this key.
#[inline]
pub(super) fn at_most(key: &[u8]) -> impl Fn(&Bound) -> bool {
    let head = head(key);
    move |bound| match bound.head == head {
        true => *bound.bytes <= *key,
        false => bound.head < head,
    }
}

#[inline]
fn common_len(a: &[u8], b: &[u8]) -> usize {
    let (mut at, len) = (0, a.len().min(b.len()));
    while at < len && a[at] == b[at] {
        at += 1;
    }
    at
}

/// The length of the next record's shared prefix, and its remaining bytes.
#[inline(always)]
pub(super) fn take_record<'a>(rest: &mut &'a [u8]) -> Option<(usize, &'a [u8])> {
    match **rest {
        [] => None,
        // Both lengths are almost always single bytes.
        [shared, len, ref after @ ..] if (shared | len) < 0x80 => {
            let (suffix, after) = after.split_at(len.into());
            *rest = after;
            Some((shared.into(), suffix))
        }
        _ => Some((take_number(rest) as usize, take_string(rest))),
    }
}

fn put_record(out: &mut Buffer, shared: usize, suffix: [&[u8]; 2]) {
    put_number(out, shared as u64);
    put_number(out, (suffix[0].len() + suffix[1].len()) as u64);
    out.extend_from_slice(suffix[0]);
    out.extend_from_slice(suffix[1]);
}

impl Entry for Page {
    type Key = Bound;
    // Copying a leaf updates the reference count of each of its pages.
    const LEAF_MAX: usize = 16;

    fn key(&self) -> Bound {
        self.start.clone()
    }

    fn compare(&self, key: &Bound) -> Ordering {
        self.start.cmp(key)
    }
}

impl AsRef<Bound> for Page {
    #[inline]
    fn as_ref(&self) -> &Bound {
        &self.start
    }
}

impl Page {
    #[inline]
    pub(super) fn records(&self) -> &[u8] {
        &self.buffer[..self.len]
    }

    /// The size without the first record, which is not compressed and could fill any page.
    pub(super) fn weight(&self) -> usize {
        let mut rest = self.records();
        take_record(&mut rest);
        rest.len()
    }

    #[inline]
    pub(super) fn seek(&self, key: &[u8]) -> Position {
        let (mut rest, mut matched) = (self.records(), 0);
        loop {
            let remaining = rest.len();
            let with_next = match take_record(&mut rest) {
                None => 0,
                Some((shared, _)) if shared > matched => continue,
                Some((shared, _)) if shared < matched => shared,
                Some((_, suffix)) => {
                    let more = common_len(suffix, &key[matched..]);
                    if suffix.get(more) < key.get(matched + more) {
                        matched += more;
                        continue;
                    }
                    matched + more
                }
            };
            return Position {
                offset: self.len - remaining,
                with_previous: matched,
                with_next,
            };
        }
    }

    /// See [`super::PackedMap::update`].
    pub(super) fn update(
        &mut self,
        key: &[u8],
        change: impl FnOnce(Option<&[u8]>, &mut Buffer) -> bool,
    ) {
        let at = self.seek(key);
        let mut rest = &self.records()[at.offset..];
        let found = take_record(&mut rest);
        let own = found.filter(|_| at.with_next == key.len());
        let old = own.map(|(shared, suffix)| &suffix[key.len() - shared..]);
        let (mut value, mut out) = (Buffer::new(), Buffer::new());
        if change(old, &mut value) {
            put_record(
                &mut out,
                at.with_previous,
                [&key[at.with_previous..], &value],
            );
            if let (None, Some((shared, suffix))) = (own, found) {
                put_record(
                    &mut out,
                    at.with_next,
                    [&suffix[at.with_next - shared..], &[]],
                );
            }
        } else if own.is_none() {
            return;
        } else if let Some((shared, suffix)) = take_record(&mut rest) {
            // The next record gets the bytes that it shared only with the removed one.
            let kept = shared.min(at.with_previous);
            put_record(&mut out, kept, [&key[kept..shared], suffix]);
        }
        self.splice(at.offset..self.len - rest.len(), &out);
    }

    fn splice(&mut self, replaced: Range<usize>, new: &[u8]) {
        let len = self.len - replaced.len() + new.len();
        let written = replaced.start..replaced.start + new.len();
        let fits = (len..len + 2 * GROWTH_BYTES).contains(&self.buffer.len());
        if fits && let Some(bytes) = Arc::get_mut(&mut self.buffer) {
            bytes.copy_within(replaced.end..self.len, written.end);
            bytes[written].copy_from_slice(new);
        } else {
            let capacity = len.next_multiple_of(GROWTH_BYTES);
            let mut buffer: Arc<[u8]> = iter::repeat_n(0, capacity).collect();
            let bytes = Arc::make_mut(&mut buffer);
            bytes[..written.start].copy_from_slice(&self.buffer[..replaced.start]);
            bytes[written.end..len].copy_from_slice(&self.records()[replaced.end..]);
            bytes[written].copy_from_slice(new);
            self.buffer = buffer;
        }
        self.len = len;
    }
}

impl PageWriter {
    pub(super) fn new(start: Bound, weight_max: usize) -> Self {
        Self {
            weight_max,
            pages: Vec::new(),
            start,
            open: Buffer::new(),
            weight: 0,
            last: Buffer::new(),
        }
    }

    /// Whether this key is greater than that of the last record.
    pub(crate) fn accepts(&self, key: &[u8]) -> bool {
        *self.last < *key
    }

    /// Appends a key and its value. The writer must [accept](Self::accepts) the key.
    pub(crate) fn push(&mut self, record: &[u8]) {
        debug_assert!(self.accepts(record));
        let shared = common_len(&self.last, record);
        self.push_suffix(shared, &record[shared..]);
    }

    pub(super) fn push_page(&mut self, page: &Page) {
        let mut rest = page.records();
        if let Some((_, first)) = take_record(&mut rest) {
            self.push(first);
        }
        while let Some((shared, suffix)) = take_record(&mut rest) {
            self.push_suffix(shared, suffix);
        }
    }

    fn push_suffix(&mut self, shared: usize, suffix: &[u8]) {
        self.last.truncate(shared);
        self.last.extend_from_slice(suffix);
        let before = self.open.len();
        put_number(&mut self.open, shared as u64);
        put_string(&mut self.open, suffix);
        if before > 0 {
            self.weight += self.open.len() - before;
        }
        if self.weight > self.weight_max {
            self.open.truncate(before);
            self.close_page();
            // The shortest bound is mostly inline, and never includes a part of the value.
            let bound = &self.last[..=shared];
            self.start = Bound {
                head: head(bound),
                bytes: Name::new(bound),
            };
            put_record(&mut self.open, 0, [&self.last, &[]]);
        }
    }

    fn close_page(&mut self) {
        self.pages.push(Page {
            start: self.start.clone(),
            buffer: self.open[..].into(),
            len: self.open.len(),
        });
        self.open.clear();
        self.weight = 0;
    }

    pub(super) fn finish(mut self) -> Vec<Page> {
        if !self.open.is_empty() {
            self.close_page();
        }
        self.pages
    }
}
