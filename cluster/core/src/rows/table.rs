//! Stores rows in key order, packed into immutable pages, so that a row needs no allocation of its
//! own. A write replaces one page. Clones share all other pages.
//!
//! A page is a sequence of rows in the checkpoint format, little endian: kind u8, key (u32 length),
//! version u64, value (u32 length).

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;

use super::{Change, RowKey, Version, codec};
use crate::packed_set::PackedSet;

/// A larger page is split, unless it has only one row. A write copies and scans one page.
const PAGE_BYTES: usize = 2048;

/// Has at least one row.
type Page = Arc<[u8]>;

#[derive(Clone, Debug, Default)]
pub(crate) struct RowTable {
    pages: PackedSet<Page>,
    len: usize,
}

/// A row in a page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredRow<'a> {
    kind: u8,
    key: &'a [u8],
    pub(crate) version: Version,
    pub(crate) value: &'a [u8],
    pub(crate) encoded: &'a [u8],
}

impl<'a> StoredRow<'a> {
    /// Reads the row at the start of `bytes`, or returns `None` at the end of a page.
    fn first(bytes: &'a [u8]) -> Option<Self> {
        let (&kind, rest) = bytes.split_first()?;
        let (key, rest) = with_length(rest)?;
        let (version, rest) = rest.split_first_chunk()?;
        let (value, rest) = with_length(rest)?;
        Some(Self {
            kind,
            key,
            version: Version(u64::from_le_bytes(*version)),
            value,
            encoded: &bytes[..bytes.len() - rest.len()],
        })
    }

    fn order(&self, row: &RowKey) -> Ordering {
        (self.kind, self.key).cmp(&(row.kind, &row.key))
    }

    pub(crate) fn row_key(&self) -> RowKey {
        RowKey {
            kind: self.kind,
            key: Bytes::copy_from_slice(self.key),
        }
    }

    /// The write that stored this row, with bytes that `own` takes from the page.
    pub(crate) fn change(&self, own: impl Fn(&[u8]) -> Bytes) -> Change {
        Change {
            row: RowKey {
                kind: self.kind,
                key: own(self.key),
            },
            value: Some(own(self.value)),
            version: self.version,
        }
    }
}

fn with_length(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

fn rows_of(mut page: &[u8]) -> impl Iterator<Item = StoredRow<'_>> {
    std::iter::from_fn(move || {
        let row = StoredRow::first(page)?;
        page = &page[row.encoded.len()..];
        Some(row)
    })
}

/// Pages are ordered by this.
fn first_key(page: &[u8]) -> (u8, &[u8]) {
    let (key, _) = with_length(&page[1..]).expect("a page has a row");
    (page[0], key)
}

impl RowTable {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The page that has the row, if it exists.
    fn page_of(&self, row: &RowKey) -> Option<&Page> {
        let key = (row.kind, &*row.key);
        self.pages.last_before(|page| first_key(page) <= key)
    }

    pub(crate) fn get(&self, row: &RowKey) -> Option<StoredRow<'_>> {
        let found = rows_of(self.page_of(row)?).find(|it| it.order(row).is_ge());
        found.filter(|it| it.order(row).is_eq())
    }

    /// The rows after `last`, or all rows.
    pub(crate) fn after(&self, last: Option<&RowKey>) -> impl Iterator<Item = StoredRow<'_>> {
        let start = last.and_then(|row| self.page_of(row));
        let start = start.map(|page| first_key(page));
        let pages = self.pages.iter_from(|page| Some(first_key(page)) < start);
        pages
            .flat_map(|page| rows_of(page))
            .skip_while(move |it| last.is_some_and(|last| it.order(last).is_le()))
    }

    /// The changes refer to the pages, because millions of small copies would fragment the heap.
    pub(crate) fn changes(&self) -> Vec<Change> {
        let mut changes = Vec::with_capacity(self.len);
        for page in self.pages.iter() {
            let page = Bytes::from_owner(Arc::clone(page));
            changes.extend(rows_of(&page).map(|row| row.change(|part| page.slice_ref(part))));
        }
        changes
    }

    /// Writes a row, or deletes it if `value` is `None`.
    pub(crate) fn set(&mut self, row: &RowKey, value: Option<&[u8]>, version: Version) {
        let page = self.page_of(row).or_else(|| self.pages.iter().next());
        let old = page.cloned().unwrap_or_default();
        let earlier = rows_of(&old).take_while(|it| it.order(row).is_lt());
        let start: usize = earlier.map(|it| it.encoded.len()).sum();
        let replaced = StoredRow::first(&old[start..]).filter(|it| it.order(row).is_eq());
        if value.is_none() && replaced.is_none() {
            return;
        }
        self.len = self.len + usize::from(value.is_some()) - usize::from(replaced.is_some());
        let mut new = Vec::with_capacity(2 * PAGE_BYTES);
        new.extend_from_slice(&old[..start]);
        if let Some(value) = value {
            codec::put_row(&mut new, row, version, value);
        }
        new.extend_from_slice(&old[start + replaced.map_or(0, |it| it.encoded.len())..]);
        // In all other cases the new page has the same first key, and so replaces the old one.
        if start == 0 && !old.is_empty() {
            let first = first_key(&old);
            self.pages.remove(|page| first_key(page).cmp(&first));
        }
        if !new.is_empty() {
            self.store(&new);
        }
    }

    fn store(&mut self, rows: &[u8]) {
        if rows.len() > PAGE_BYTES {
            let ends = rows_of(rows).scan(0, |end, row| {
                *end += row.encoded.len();
                Some(*end)
            });
            let inner = ends.filter(|end| *end < rows.len());
            if let Some(middle) = inner.min_by_key(|end| end.abs_diff(rows.len() / 2)) {
                self.store(&rows[..middle]);
                return self.store(&rows[middle..]);
            }
        }
        let compare = |a: &Page, b: &Page| first_key(a).cmp(&first_key(b));
        self.pages.insert(rows.into(), compare);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn it_matches_a_btree_map_with_rows_of_any_size() {
        let (mut table, mut model, mut random) = (RowTable::default(), BTreeMap::new(), 7_u64);
        for step in 1..20_000 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let number = (random >> 33) % 1500;
            let row = RowKey {
                kind: (number % 3) as u8,
                key: Bytes::from(format!("{number:b}").split_off(1)),
            };
            let length = [0, 9, 40, 40, 3 * PAGE_BYTES][(random >> 50) as usize % 5];
            let is_put = step / 5000 % 2 == 0 && random >> 61 > 0;
            let value = is_put.then(|| Bytes::from(vec![step as u8; length]));
            let version = Version(step);
            table.set(&row, value.as_deref(), version);
            assert_eq!(table.get(&row).map(|it| it.value), value.as_deref());
            model.remove(&row);
            if value.is_some() {
                let change = Change {
                    row: row.clone(),
                    value,
                    version,
                };
                model.insert(row.clone(), change);
            }
            assert_eq!(table.len(), model.len());
            if step % 250 == 0 {
                assert!(table.changes().iter().eq(model.values()));
                let after = table.after(Some(&row)).map(|it| it.row_key());
                assert!(after.eq(model.keys().filter(|it| **it > row).cloned()));
                let is_small = |page: &Page| page.len() <= PAGE_BYTES || rows_of(page).count() == 1;
                assert!(table.pages.iter().all(is_small));
            }
        }
    }
}
