//! Stores rows in key order, packed into pages, so that a row needs no allocation of its own.
//! Clones share each page until one of them writes to it.

use super::page::{FullKey, Page, StoredRow, full_key};
use super::{Change, Row, RowKey, Version};
use crate::packed_set::{Entry, PackedSet};

/// A sorted table of rows. None of its pages is empty.
#[derive(Clone, Debug, Default)]
pub struct RowTable {
    pages: PackedSet<Page>,
    len: usize,
    bytes: usize,
}

impl RowTable {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The total size of all keys and values before compression.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn get(&self, row: &RowKey) -> Option<StoredRow<'_>> {
        let key = full_key(row);
        self.pages.floor(&key)?.get(&key)
    }

    /// The rows whose keys are at least `first`.
    pub(super) fn iter_from(&self, first: FullKey) -> impl Iterator<Item = StoredRow<'_>> {
        let start = self.pages.floor(&first).map(Page::key).unwrap_or_default();
        let rows = self.pages.iter_from(&start).flat_map(Page::rows);
        rows.skip_while(move |it| it.full_key() < first)
    }

    /// The rows after `last`, or all rows.
    pub(crate) fn after(&self, last: Option<&RowKey>) -> impl Iterator<Item = StoredRow<'_>> {
        let mut first = last.map(full_key).unwrap_or_default();
        first.push(0);
        self.iter_from(first)
    }

    pub(crate) fn changes(&self) -> Vec<Change> {
        self.changes_except(&[])
    }

    /// The rows of all other kinds, in key order.
    pub(crate) fn changes_except(&self, kinds: &[u8]) -> Vec<Change> {
        let pages = self.pages.iter().filter(|it| !kinds.contains(&it.kind()));
        pages.flat_map(Page::changes).collect()
    }

    /// The rows of this kind whose keys are at least `key`. Only one page is unpacked at a time.
    pub fn changes_from(&self, kind: u8, key: &[u8]) -> impl Iterator<Item = Change> {
        let mut first = FullKey::from_slice(&[kind]);
        first.extend_from_slice(key);
        let start = self.pages.floor(&first).map(Page::key).unwrap_or_default();
        let changes = self.pages.iter_from(&start).flat_map(Page::changes);
        changes
            .skip_while(move |it| full_key(&it.row) < first)
            .take_while(move |it| it.row.kind == kind)
    }

    /// Writes or deletes the row of a change.
    pub fn apply(&mut self, change: &Change) {
        self.set(&change.row, change.value.as_deref(), change.version);
    }

    /// Writes a row, or deletes it if `value` is `None`.
    pub(crate) fn set(&mut self, row: &RowKey, value: Option<&[u8]>, version: Version) {
        let key = full_key(row);
        let new = value.map(|value| StoredRow::new(row, version, value));
        let page = self.pages.floor_mut(|start| *start <= key);
        let old_size = match page.map(|page| page.set(&key, new)) {
            Some(Ok(old_size)) => old_size,
            _ => self.repack(&key, new),
        };
        self.len = self.len + usize::from(new.is_some()) - usize::from(old_size.is_some());
        self.bytes = self.bytes + new.map_or(0, |it| it.size()) - old_size.unwrap_or(0);
    }

    /// Replaces the page for this key, and returns the size of the row that had the key.
    fn repack(&mut self, key: &FullKey, new: Option<StoredRow<'_>>) -> Option<usize> {
        let is_same_kind = |page: &&Page| page.kind() == key[0];
        let next = || self.pages.iter_from(key).next().filter(is_same_kind);
        let neighbour = self.pages.floor(key).filter(is_same_kind).or_else(next);
        let start = neighbour.map(Page::key);
        let page = start.and_then(|start| self.pages.remove(&start));
        let mut rows: Vec<_> = page.iter().flat_map(Page::rows).collect();
        let found = rows.binary_search_by(|it| it.full_key().cmp(key));
        let old_size = found.ok().map(|index| rows.remove(index).size());
        if let (Some(new), Ok(index) | Err(index)) = (new, found) {
            rows.insert(index, new);
        }
        Page::pack(&rows, &mut |page| drop(self.pages.insert(page)));
        old_size
    }

    /// Writes many rows. Sorted rows that follow all others, as in a checkpoint, need no searches.
    pub(super) fn extend(&mut self, rows: &[(RowKey, Row)]) {
        let is_last = |(key, _): &(RowKey, Row)| self.iter_from(full_key(key)).next().is_none();
        if !rows.first().is_some_and(is_last) || !rows.is_sorted_by(|a, b| a.0 < b.0) {
            for (key, row) in rows {
                self.set(key, Some(&row.value), row.version);
            }
            return;
        }
        let rows = rows.iter();
        let rows = Vec::from_iter(rows.map(|(key, it)| StoredRow::new(key, it.version, &it.value)));
        self.len += rows.len();
        self.bytes += rows.iter().map(StoredRow::size).sum::<usize>();
        Page::pack(&rows, &mut |page| drop(self.pages.insert(page)));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;

    use super::*;
    use crate::rows::page::PAGE_BYTES;

    #[test]
    fn a_common_key_prefix_is_stored_once_per_page_in_any_order_of_writes() {
        for stride in [1, 1999, 777] {
            let mut table = RowTable::default();
            for step in 0..2000 {
                let key = format!("a.long.common.prefix.{:04}", step * stride % 2000).into();
                table.set(&RowKey { kind: 1, key }, Some(b"v"), Version(step));
            }
            let pages = table.pages.iter().map(|it| it.bytes() + size_of::<Page>());
            assert!(pages.sum::<usize>() < table.bytes() / 2, "{stride}");
        }
    }

    #[test]
    fn table_matches_a_btree_map_with_rows_of_any_size() {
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
                let others = model.values().filter(|it| it.row.kind != 1);
                assert!(table.changes_except(&[1]).iter().eq(others));
                let rest = model
                    .values()
                    .filter(|it| it.row.kind == row.kind && it.row >= row);
                assert!(table.changes_from(row.kind, &row.key).eq(rest.cloned()));
                let after = table.after(Some(&row)).map(|it| it.row_key());
                assert!(after.eq(model.keys().filter(|it| **it > row).cloned()));
                let is_small = |page: &Page| page.bytes() <= PAGE_BYTES || page.rows().count() == 1;
                assert!(table.pages.iter().all(is_small));
                assert_eq!(
                    table.bytes(),
                    table.after(None).map(|it| it.size()).sum::<usize>()
                );
            }
        }
    }
}
