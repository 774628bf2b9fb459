//! Computes the changes that turn one row table into another, in steps of bounded size.
//!
//! Rows refer to rows of lower kinds, as a binding refers to its queue. Deletions therefore come
//! first and from the highest kind down, followed by writes in key order.

use super::page::{FullKey, StoredRow};
use super::table::RowTable;
use super::{Change, Version};

/// The position of a comparison.
#[derive(Debug)]
pub(crate) enum Diff {
    Deletions(FullKey),
    Writes(FullKey),
    Done,
}

impl Default for Diff {
    fn default() -> Self {
        Self::deletions_of(u8::MAX)
    }
}

impl Diff {
    fn deletions_of(kind: u8) -> Self {
        Self::Deletions(FullKey::from_slice(&[kind]))
    }

    /// Compares up to `budget` more rows. Deletions get `version`.
    pub(crate) fn step(
        &mut self,
        (old, new): (&RowTable, &RowTable),
        version: Version,
        mut budget: usize,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        while budget > 0 {
            *self = match &*self {
                Self::Deletions(from) => {
                    let kind = from[0];
                    let rows = old.iter_from(from.clone());
                    let rows = rows.take_while(|it| it.kind() == kind);
                    let next = join(rows, new, &mut budget, |row, kept| {
                        changes.extend(kept.is_none().then(|| Change {
                            row: row.row_key(),
                            value: None,
                            version,
                        }));
                    });
                    match next {
                        Some(next) => Self::Deletions(next),
                        None if kind > 0 => Self::deletions_of(kind - 1),
                        None => Self::Writes(FullKey::new()),
                    }
                }
                Self::Writes(from) => {
                    let next = join(new.iter_from(from.clone()), old, &mut budget, |row, old| {
                        // After a forced recovery, equal versions do not imply equal values.
                        if old.is_none_or(|it| (it.version, it.value) != (row.version, row.value)) {
                            changes.push(row.change());
                        }
                    });
                    next.map_or(Self::Done, Self::Writes)
                }
                Self::Done => break,
            };
        }
        changes
    }
}

/// Visits each row with the row of `table` that has the same key. Returns the next key if the
/// budget has run out.
fn join<'a>(
    rows: impl Iterator<Item = StoredRow<'a>>,
    table: &'a RowTable,
    budget: &mut usize,
    mut visit: impl FnMut(StoredRow<'a>, Option<StoredRow<'a>>),
) -> Option<FullKey> {
    let mut rows = rows.peekable();
    let others = table.iter_from(rows.peek()?.full_key());
    let mut others = others.map(|it| (it.full_key(), it)).peekable();
    for row in rows {
        let key = row.full_key();
        while *budget > 0 && others.peek().is_some_and(|it| it.0 < key) {
            others.next();
            *budget -= 1;
        }
        if *budget == 0 {
            return Some(key);
        }
        *budget -= 1;
        visit(row, others.next_if(|it| it.0 == key).map(|it| it.1));
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;
    use crate::rows::RowKey;

    fn any_table() -> impl Strategy<Value = RowTable> {
        btree_map((0..3_u8, 0..30_usize), (0..2_u8, 1..3_u64), 0..60).prop_map(|rows| {
            let mut table = RowTable::default();
            for ((kind, length), (value, version)) in rows {
                let (kind, key) = (kind.wrapping_sub(1), vec![0; length].into());
                table.set(&RowKey { kind, key }, Some(&[value; 90]), Version(version));
            }
            table
        })
    }

    proptest! {
        #[test]
        fn steps_of_any_size_yield_exactly_the_differences(
            mut old in any_table(), new in any_table(), budget in 1..200_usize,
        ) {
            let mut diff = Diff::default();
            while !matches!(diff, Diff::Done) {
                let changes = diff.step((&old, &new), Version(9), budget);
                prop_assert!(changes.len() <= budget);
                for change in changes {
                    let row = |table: &RowTable| table.get(&change.row).map(|it| it.change());
                    prop_assert_ne!(row(&old), row(&new));
                    old.apply(&change);
                }
            }
            prop_assert_eq!(old.changes(), new.changes());
        }
    }
}
