//! A persistent sorted map of byte strings, as a B+ tree of compressed pages.
//!
//! Invariants:
//! - No key is empty or a prefix of another. A record is therefore its key followed by its value.
//! - No page is empty, and the first page has the empty bound.
//! - A change rewrites at most two neighbouring pages.

use warren_cluster_core::packed_set::PackedSet;

use super::codec::{self, Buffer};
use super::page::{Bound, Page, PageWriter, at_most, take_record};

/// A lookup scans one page. Larger pages take less memory, and smaller pages are faster.
#[derive(Clone, Default)]
pub(crate) struct PackedMap<const PAGE_BYTES: usize> {
    pub(super) pages: PackedSet<Page>,
}

/// Reads the records that start with a prefix, in ascending order.
pub(crate) struct Cursor<'a> {
    pages: &'a PackedSet<Page>,
    /// The current page, or `None` after the last record with the prefix.
    page: Option<&'a Page>,
    rest: &'a [u8],
    prefix_len: usize,
    /// The number of bytes that the next record must share with its predecessor.
    shared_min: usize,
}

impl<const PAGE_BYTES: usize> PackedMap<PAGE_BYTES> {
    /// A writer for [`Self::from_writer`].
    pub(crate) fn writer() -> PageWriter {
        PageWriter::new(Bound::default(), PAGE_BYTES * 7 / 8)
    }

    pub(crate) fn from_writer(writer: PageWriter) -> Self {
        let pages = PackedSet::from_sorted(writer.finish());
        Self { pages }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let page = self.pages.floor_by(at_most(key))?;
        let at = page.seek(key);
        let (shared, suffix) = take_record(&mut &page.records()[at.offset..])?;
        (at.with_next == key.len()).then(|| &suffix[key.len() - shared..])
    }

    #[inline]
    pub(crate) fn with_prefix(&self, prefix: &[u8]) -> Cursor<'_> {
        let mut cursor = Cursor {
            pages: &self.pages,
            page: None,
            rest: &[],
            prefix_len: prefix.len(),
            shared_min: 0,
        };
        if let Some(page) = self.pages.floor_by(at_most(prefix)) {
            let at = page.seek(prefix);
            let rest = &page.records()[at.offset..];
            if rest.is_empty() || at.with_next == prefix.len() {
                (cursor.page, cursor.rest) = (Some(page), rest);
            }
        }
        cursor
    }

    /// Inserts, changes or removes a record. `change` gets the old value and writes the new one.
    /// If it returns false, the key has no record afterwards.
    pub(crate) fn update(
        &mut self,
        key: &[u8],
        change: impl FnOnce(Option<&[u8]>, &mut Buffer) -> bool,
    ) {
        if self.is_empty() {
            self.pages.insert(Page::default());
        }
        let is_only_page = self.pages.len() == 1;
        let page = self.pages.floor_mut(at_most(key));
        let page = page.expect("the first page has the empty bound");
        let before = page.records().len();
        page.update(key, change);
        let (after, weight) = (page.records().len(), page.weight());
        let is_sparse = after < before && weight < PAGE_BYTES / 4 && !is_only_page;
        if weight > PAGE_BYTES || is_sparse || after == 0 {
            let page = page.clone();
            self.rebalance(&page);
        }
    }

    /// Splits a full page, or merges any other page with its successor.
    fn rebalance(&mut self, page: &Page) {
        let mut weight = page.weight();
        let next = successor(&self.pages, page)
            .filter(|_| weight <= PAGE_BYTES)
            .cloned();
        if let Some(next) = &next {
            self.pages.remove(&next.start);
            weight += next.records().len();
        } else if page.records().is_empty() {
            self.pages.remove(&page.start);
            return;
        } else if weight <= PAGE_BYTES {
            return;
        }
        let parts = weight.div_ceil(PAGE_BYTES);
        let mut writer = PageWriter::new(page.start.clone(), weight / parts);
        writer.push_page(page);
        next.iter().for_each(|it| writer.push_page(it));
        for page in writer.finish() {
            self.pages.insert(page);
        }
    }
}

/// The operations of a multiset, whose values are [counts](codec::count).
impl<const PAGE_BYTES: usize> PackedMap<PAGE_BYTES> {
    /// Builds a multiset from the keys that `encode` writes for the items, in any order.
    pub(crate) fn counting<T>(
        items: impl IntoIterator<Item = T>,
        encode: impl Fn(T, &mut Buffer),
    ) -> Self {
        let mut encoded = Buffer::new();
        let mut keys = Vec::from_iter(items.into_iter().map(|item| {
            let start = encoded.len();
            encode(item, &mut encoded);
            (start, encoded.len())
        }));
        let encoded = &encoded[..];
        let bytes = |it: &(usize, usize)| &encoded[it.0..it.1];
        // The keys mostly consist of a few sorted runs, which the stable sort only merges.
        keys.sort_by_key(bytes);
        let (mut writer, mut record) = (Self::writer(), Buffer::new());
        for equal in keys.chunk_by(|a, b| bytes(a) == bytes(b)) {
            record.clear();
            record.extend_from_slice(bytes(&equal[0]));
            codec::put_count(&mut record, equal.len() as u64);
            writer.push(&record);
        }
        Self::from_writer(writer)
    }

    /// Like [`Self::counting`] for items in the order of their keys, which need no copy.
    pub(crate) fn counting_sorted<T>(
        items: impl Iterator<Item = T>,
        encode: impl Fn(T, &mut Buffer),
    ) -> Self {
        let mut writer = Self::writer();
        let mut flush = |record: &mut Buffer, count: u64| {
            if count > 0 {
                codec::put_count(record, count);
                writer.push(record);
                record.clear();
            }
        };
        let mut key = Buffer::new();
        let mut previous = Buffer::new();
        let mut count = 0;
        for item in items {
            key.clear();
            encode(item, &mut key);
            if key != previous {
                flush(&mut previous, count);
                previous.extend_from_slice(&key);
                count = 0;
            }
            count += 1;
        }
        flush(&mut previous, count);
        Self::from_writer(writer)
    }

    pub(crate) fn increment(&mut self, key: &[u8]) {
        self.update(key, |old, new| {
            codec::put_count(new, old.map_or(0, codec::count) + 1);
            true
        });
    }

    /// Returns whether the multiset had the key.
    pub(crate) fn decrement(&mut self, key: &[u8]) -> bool {
        let mut count = 0;
        self.update(key, |old, new| {
            count = old.map_or(0, codec::count);
            codec::put_count(new, count.saturating_sub(1));
            count > 1
        });
        count > 0
    }
}

#[inline]
fn successor<'a>(pages: &'a PackedSet<Page>, page: &Page) -> Option<&'a Page> {
    if pages.len() == 1 {
        return None;
    }
    pages.iter_from(&page.start).nth(1)
}

impl Cursor<'_> {
    /// Decodes the next record into `record`, and returns its bytes after the prefix. `record` must
    /// hold the prefix for the first call, and must not change between calls.
    #[inline]
    pub(crate) fn advance<'r>(&mut self, record: &'r mut Buffer) -> Option<&'r [u8]> {
        if self.rest.is_empty() {
            let next = successor(self.pages, self.page.take()?)?;
            let (_, first) = take_record(&mut next.records())?;
            if !first.starts_with(&record[..self.prefix_len]) {
                return None;
            }
            (self.page, self.rest, self.shared_min) = (Some(next), next.records(), 0);
        }
        let (shared, suffix) = take_record(&mut self.rest)?;
        if shared < self.shared_min {
            (self.page, self.rest) = (None, &[]);
            return None;
        }
        self.shared_min = self.prefix_len;
        record.truncate(shared);
        record.extend_from_slice(suffix);
        Some(&record[self.prefix_len..])
    }
}
