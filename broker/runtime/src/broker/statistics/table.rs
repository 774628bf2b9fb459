//! A packed table of per-queue metrics, whose rows have the same format in memory and on the
//! wire (about 20 bytes per queue).
//!
//! Clones share their unchanged pages. A snapshot, and the delta between two snapshots, therefore
//! read only the pages that have changed. Rows are in the order of their ids, in which queues are
//! created and mostly collected, so neighbouring changes share a page.
//!
//! A row is a length byte followed by the queue id and the metrics as varints. Trailing zeros are
//! omitted, and unknown metrics are ignored. In a delta, a row without metrics removes the queue.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use prost::encoding::decode_varint;
use warren_broker_core::endpoint::counters::Traffic;
use warren_broker_core::ids::{Holder, QueueId, SessionId};
use warren_broker_core::shard::group_report::GroupLevels;
use warren_broker_core::shard::stats::{Attempts, QueueLevels};
use warren_cluster_core::ids::ShardId;

/// A larger page is split. A random lookup reads half a page.
const PAGE_BYTES_MAX: usize = 768;
/// A smaller page joins the previous one.
const PAGE_BYTES_MIN: usize = PAGE_BYTES_MAX / 4;

const FIGURES: usize = 26;
/// The figures that are booleans, and so take one byte instead of up to ten.
const FLAGS: usize = 3;
pub(super) type Figures = [u64; FIGURES];

// The length of a row must fit into its length byte.
const _: () = assert!(10 * (1 + FIGURES - FLAGS) + FLAGS <= u8::MAX as usize);

/// The metrics that a table stores per queue. Nodes exchange them in this order.
pub trait TableValue {
    fn figures(&self) -> Figures;

    fn of_figures(id: QueueId, figures: Figures) -> Self;
}

impl TableValue for Traffic {
    fn figures(&self) -> Figures {
        std::array::from_fn(|at| self.0.get(at).copied().unwrap_or(0))
    }

    fn of_figures(_: QueueId, figures: Figures) -> Self {
        Self(std::array::from_fn(|at| figures[at]))
    }
}

impl TableValue for QueueLevels {
    fn figures(&self) -> Figures {
        [
            self.shard.0.into(),
            self.published,
            self.ready,
            self.bytes,
            self.consumers.into(),
            self.has_capacity.into(),
            self.unacked,
            self.awaiting_retry,
            self.dead,
            self.active.is_some().into(),
            self.active.map_or(0, |it| it.session.0),
            self.active.map_or(0, |it| it.number.into()),
            self.changed_at,
            self.head_timestamp,
            self.attempts.refused,
            self.attempts.empty_gets,
            self.blocks,
            self.offset_lag,
            self.groups.count,
            self.groups.blocked,
            self.groups.largest,
            self.groups.is_exhausted.into(),
            self.migrated,
            self.groups.blocked_since,
            self.missed,
            self.stored_offsets,
        ]
    }

    fn of_figures(id: QueueId, figures: Figures) -> Self {
        Self {
            id,
            shard: ShardId(figures[0] as u32),
            published: figures[1],
            migrated: figures[22],
            ready: figures[2],
            bytes: figures[3],
            consumers: figures[4] as u32,
            has_capacity: figures[5] != 0,
            unacked: figures[6],
            awaiting_retry: figures[7],
            dead: figures[8],
            changed_at: figures[12],
            head_timestamp: figures[13],
            blocks: figures[16],
            offset_lag: figures[17],
            missed: figures[24],
            stored_offsets: figures[25],
            groups: GroupLevels {
                count: figures[18],
                blocked: figures[19],
                largest: figures[20],
                is_exhausted: figures[21] != 0,
                blocked_since: figures[23],
            },
            attempts: Attempts {
                refused: figures[14],
                empty_gets: figures[15],
            },
            active: (figures[9] != 0).then_some(Holder {
                session: SessionId(figures[10]),
                number: figures[11] as u32,
            }),
        }
    }
}

#[derive(Clone, Copy)]
struct Row<'a> {
    id: u64,
    figures: &'a [u8],
    /// The row including its length and id.
    whole: &'a [u8],
}

impl<'a> Row<'a> {
    /// The row at the start of the bytes.
    #[inline]
    fn first(bytes: &'a [u8]) -> Option<Self> {
        let whole = bytes.get(..=usize::from(*bytes.first()?))?;
        let mut figures = &whole[1..];
        let id = decode_varint(&mut figures).ok()?;
        Some(Self { id, figures, whole })
    }

    /// All rows up to the first unreadable one.
    fn all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let row = Self::first(bytes)?;
            bytes = &bytes[row.whole.len()..];
            Some(row)
        })
    }

    #[inline]
    fn read<T: TableValue>(mut self) -> T {
        let mut figures = Figures::default();
        for figure in &mut figures {
            match self.figures {
                [] => break,
                // Most metrics have one byte, which is not worth a function call.
                [byte @ ..0x80, rest @ ..] => (*figure, self.figures) = ((*byte).into(), rest),
                _ => *figure = decode_varint(&mut self.figures).unwrap_or(0),
            }
        }
        T::of_figures(QueueId(self.id), figures)
    }
}

type RowBuffer = [u8; 256];

fn encode_row<'a>(buffer: &'a mut RowBuffer, id: u64, figures: &[u64]) -> &'a [u8] {
    let mut len = 0;
    for mut value in std::iter::once(id).chain(figures.iter().copied()) {
        while value >= 0x80 {
            len += 1;
            buffer[len] = value as u8 | 0x80;
            value >>= 7;
        }
        len += 1;
        buffer[len] = value as u8;
    }
    buffer[0] = len as u8;
    &buffer[..=len]
}

/// The bytes of the queue's row in a page, or the empty range at which to insert it.
fn find(page: &[u8], id: u64) -> Range<usize> {
    let mut at = 0;
    for row in Row::all(page).take_while(|it| it.id <= id) {
        if row.id == id {
            return at..at + row.whole.len();
        }
        at += row.whole.len();
    }
    at..at
}

fn replace(page: &mut Vec<u8>, old: Range<usize>, row: &[u8]) {
    let before = page.len();
    let after = before + row.len() - old.len();
    let end = old.start + row.len();
    if after > page.capacity() {
        page.reserve_exact(row.len() + before / 4);
    }
    if after != before {
        page.resize(before.max(after), 0);
        page.copy_within(old.end..before, end);
        page.truncate(after);
    }
    page[old.start..end].copy_from_slice(row);
}

/// Each page has the ids from its key up to the next one. The first key is 0.
type Pages = Arc<BTreeMap<u64, Arc<Vec<u8>>>>;

/// The page for this id, and its key.
fn page_mut(pages: &mut Pages, id: u64) -> (u64, &mut Arc<Vec<u8>>) {
    let pages = Arc::make_mut(pages);
    if pages.is_empty() {
        pages.insert(0, Arc::default());
    }
    let found = pages.range_mut(..=id).next_back();
    let (key, page) = found.expect("the first page stays");
    (*key, page)
}

/// Replaces a row and adjusts the number of rows. Returns whether the page must be rebalanced.
fn write_row(
    key: u64,
    page: &mut Arc<Vec<u8>>,
    old: Range<usize>,
    row: &[u8],
    len: &mut usize,
) -> bool {
    if page[old.clone()] == *row {
        return false;
    }
    *len = *len + usize::from(old.start == old.end) - usize::from(row.is_empty());
    replace(Arc::make_mut(page), old, row);
    page.len() > PAGE_BYTES_MAX || (page.len() < PAGE_BYTES_MIN && key > 0)
}

/// The position of the last write. A search for a later id in the same page continues from it.
#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    key: u64,
    id: u64,
    /// All rows before this offset in the page with `key` have an id below `id`.
    offset: usize,
}

impl Cursor {
    fn find(self, key: u64, page: &[u8], id: u64) -> Range<usize> {
        let continues = self.key == key && self.id <= id;
        let from = if continues { self.offset } else { 0 };
        let found = find(&page[from..], id);
        from + found.start..from + found.end
    }
}

/// A queue whose metrics are all 0 has no row.
#[derive(Clone, Debug, Default)]
pub struct Table<T> {
    pages: Pages,
    len: usize,
    cursor: Cursor,
    kind: PhantomData<T>,
}

impl<T: TableValue + Clone + Default> Table<T> {
    pub(crate) fn insert(&mut self, id: QueueId, value: &T) {
        self.update(id, |_| value.clone());
    }

    /// Computes a queue's new value from its old one, with one lookup.
    pub(super) fn update(&mut self, id: QueueId, change: impl FnOnce(Option<T>) -> T) {
        self.update_all(std::iter::once((id, change)), |old, change| change(old));
    }

    /// Like [`Self::update`] for each item. Consecutive items in one page share their lookup.
    pub(super) fn update_all<X>(
        &mut self,
        items: impl Iterator<Item = (QueueId, X)>,
        mut change: impl FnMut(Option<T>, X) -> T,
    ) {
        let mut items = items.peekable();
        let mut buffer: RowBuffer = [0; _];
        while let Some(first) = items.peek().map(|(id, _)| id.0) {
            let (key, page) = page_mut(&mut self.pages, first);
            let mut old = self.cursor.find(key, page, first);
            let mut is_unbalanced = false;
            while let Some((QueueId(id), item)) = items.next() {
                let offset = old.start;
                self.cursor = Cursor { key, id, offset };
                let figures = change(Row::first(&page[old.clone()]).map(Row::read), item).figures();
                let row: &[u8] = match figures.iter().rposition(|it| *it != 0) {
                    Some(last) => encode_row(&mut buffer, id, &figures[..=last]),
                    None => &[],
                };
                is_unbalanced = write_row(key, page, old, row, &mut self.len);
                let next = items.peek().map(|(id, _)| id.0);
                let Some(next) = next.filter(|it| *it >= key && !is_unbalanced) else {
                    break;
                };
                old = self.cursor.find(key, page, next);
                // An id after the page's last row may belong to a later page.
                if old.start == page.len() {
                    break;
                }
            }
            if is_unbalanced {
                self.rebalance(key);
            }
        }
    }

    pub(super) fn remove(&mut self, id: QueueId) -> Option<T> {
        let mut removed = None;
        self.set_row(id.0, |old| {
            removed = old.map(Row::read);
            &[]
        });
        removed
    }

    /// An empty new row removes the queue.
    fn set_row<'a>(&mut self, id: u64, change: impl FnOnce(Option<Row<'_>>) -> &'a [u8]) {
        let (key, page) = page_mut(&mut self.pages, id);
        let old = self.cursor.find(key, page, id);
        let offset = old.start;
        self.cursor = Cursor { key, id, offset };
        let row = change(Row::first(&page[old.clone()]));
        if write_row(key, page, old, row, &mut self.len) {
            self.rebalance(key);
        }
    }

    /// Merges a page that is too small into the previous one, and splits a page that is too large.
    fn rebalance(&mut self, key: u64) {
        self.cursor = Cursor::default();
        let pages = Arc::make_mut(&mut self.pages);
        let small = pages
            .extract_if(key..=key, |_, it| it.len() < PAGE_BYTES_MIN)
            .next();
        let (_, page) = pages
            .range_mut(..=key)
            .next_back()
            .expect("the first page stays");
        let page = Arc::make_mut(page);
        if let Some((_, rows)) = small {
            page.extend_from_slice(&rows);
        }
        let middle = Row::all(page).nth(Row::all(page).count() / 2);
        let middle = middle
            .map(|it| it.id)
            .filter(|_| page.len() > PAGE_BYTES_MAX);
        let upper = middle.map(|id| (id, Arc::new(page.split_off(find(page, id).start))));
        page.shrink_to_fit();
        pages.extend(upper);
    }

    pub fn get(&self, id: QueueId) -> Option<T> {
        let (key, page) = self.pages.range(..=id.0).next_back()?;
        Row::first(&page[self.cursor.find(*key, page, id.0)]).map(Row::read)
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// In the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (QueueId, T)> {
        let rows = self.pages.values().flat_map(|page| Row::all(page));
        rows.map(|row| (QueueId(row.id), row.read()))
    }

    /// Removes unwanted queues, starting near the id `next`, which it advances. It stops at the end
    /// of the page in which it has kept `budget` rows, or after a full cycle.
    pub(super) fn sweep(
        &mut self,
        next: &mut u64,
        mut budget: usize,
        keep: impl Fn(QueueId) -> bool,
    ) {
        let pages = Arc::clone(&self.pages);
        for (key, page) in pages.range(*next..).chain(pages.range(..*next)) {
            *next = *key;
            if budget == 0 {
                break;
            }
            for row in Row::all(page) {
                match keep(QueueId(row.id)) {
                    true => budget = budget.saturating_sub(1),
                    false => self.set_row(row.id, |_| &[]),
                }
            }
        }
    }

    /// The rows that differ, as they are in `known` and in this table. Shared pages are not read.
    fn differences<'a>(&'a self, known: &'a Self) -> impl Iterator<Item = [Option<Row<'a>>; 2]> {
        let mut pages = [known, self].map(|it| it.pages.values());
        let mut unread: [&[u8]; 2] = [&[]; 2];
        std::iter::from_fn(move || {
            loop {
                for (unread, pages) in unread.iter_mut().zip(&mut pages) {
                    if unread.is_empty() {
                        *unread = pages.find(|it| !it.is_empty()).map_or(&[], |it| it);
                    }
                }
                if !unread[0].is_empty() && std::ptr::eq(unread[0], unread[1]) {
                    unread = [&[]; 2];
                    continue;
                }
                let rows = unread.map(Row::first);
                let id = rows.iter().flatten().map(|it| it.id).min()?;
                let rows = rows.map(|row| row.filter(|it| it.id == id));
                let [old, new] = rows.map(|row| row.map_or(&[][..], |it| it.whole));
                unread = [&unread[0][old.len()..], &unread[1][new.len()..]];
                if old != new {
                    return Some(rows);
                }
            }
        })
    }

    /// The queues that are new or have changed since `known`, with their old and new values.
    pub(crate) fn changes_since<'a>(
        &'a self,
        known: &'a Self,
    ) -> impl Iterator<Item = (QueueId, Option<T>, T)> {
        let rows = self.differences(known);
        rows.filter_map(|[old, new]| Some((QueueId(new?.id), old.map(Row::read), new?.read())))
    }

    /// The delta that turns `known` into this table.
    pub(super) fn beyond(&self, known: &Self) -> Bytes {
        let mut out = Vec::new();
        for [old, new] in self.differences(known) {
            if let Some(row) = new {
                out.extend_from_slice(row.whole);
            } else if let Some(removed) = old {
                out.extend_from_slice(encode_row(&mut [0; _], removed.id, &[]));
            }
        }
        out.into()
    }

    /// This table with a delta applied. `None` if a row of the delta is truncated.
    pub(super) fn with(&self, delta: &[u8]) -> Option<Self> {
        let mut table = self.clone();
        let mut bytes = 0;
        for row in Row::all(delta) {
            table.set_row(row.id, |_| match row.figures {
                [] => &[],
                _ => row.whole,
            });
            bytes += row.whole.len();
        }
        (bytes == delta.len()).then_some(table)
    }
}

impl<T: TableValue + Clone + Default> PartialEq for Table<T> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.differences(other).next().is_none()
    }
}

#[cfg(test)]
impl<T: TableValue + Clone + Default> Table<T> {
    pub(super) fn of(queues: impl Iterator<Item = (QueueId, T)>) -> Self {
        let mut table = Self::default();
        queues.for_each(|(id, it)| table.insert(id, &it));
        table
    }
}

#[cfg(test)]
mod tests {
    use warren_broker_core::endpoint::counters::Count;

    use super::*;

    fn acks(counts: &BTreeMap<u64, u64>) -> Table<Traffic> {
        let all = counts.iter();
        Table::of(all.map(|(id, it)| (QueueId(*id), Traffic::of(Count::Ack, *it))))
    }

    #[test]
    fn levels_of_any_size_round_trip() {
        let levels = QueueLevels {
            id: QueueId(u64::MAX),
            shard: ShardId(u32::MAX),
            ready: u64::MAX - 1,
            unacked: u64::MAX - 2,
            bytes: u64::MAX - 3,
            awaiting_retry: u64::MAX - 4,
            dead: u64::MAX - 5,
            published: u64::MAX - 6,
            migrated: u64::MAX - 12,
            consumers: u32::MAX - 1,
            has_capacity: true,
            changed_at: u64::MAX - 8,
            head_timestamp: u64::MAX - 9,
            blocks: 11,
            offset_lag: 12,
            missed: 25,
            stored_offsets: 26,
            groups: GroupLevels {
                count: 13,
                blocked: 14,
                largest: 15,
                is_exhausted: true,
                blocked_since: 24,
            },
            attempts: Attempts {
                refused: u64::MAX - 10,
                empty_gets: u64::MAX - 11,
            },
            active: Some(Holder {
                session: SessionId(u64::MAX - 7),
                number: u32::MAX - 2,
            }),
        };
        let table = Table::of([(levels.id, levels)].into_iter());
        assert_eq!(table.get(levels.id), Some(levels));
        assert_eq!(table.get(QueueId(0)), None);
    }

    #[test]
    fn duplicate_queue_does_not_affect_the_metrics_of_others() {
        let counts = [(1, 10), (2, 20), (1, 30)];
        let rows = counts.map(|(id, it)| (QueueId(id), Traffic::of(Count::Ack, it)));
        assert_eq!(Table::of(rows.into_iter()), acks(&BTreeMap::from(counts)));
    }

    /// Each of three queues is absent, is at 0, or has one of two counts.
    #[test]
    fn delta_turns_any_table_into_any_other() {
        let counts = |state: u64| {
            let counts = [0, 1, 2].map(|id| (id * 200, state >> (2 * id) & 3));
            let there = counts.into_iter().filter(|(_, it)| *it < 3);
            BTreeMap::from_iter(there.map(|(id, it)| (id, it * 100)))
        };
        for (from, to) in (0..64).flat_map(|from| (0..64).map(move |to| (from, to))) {
            let (known, mut wanted) = (acks(&counts(from)), counts(to));
            let made = known.with(&acks(&wanted).beyond(&known)).expect("is read");
            wanted.retain(|_, count| *count > 0);
            let mut all = Vec::from_iter(made.iter().map(|(id, it)| (id.0, it[Count::Ack])));
            all.sort_unstable();
            assert_eq!(all, Vec::from_iter(wanted.clone()), "{from} to {to}");
            for id in [0, 200, 400] {
                let found = made.get(QueueId(id)).map(|it| it[Count::Ack]);
                assert_eq!(found, wanted.get(&id).copied(), "{from} to {to}");
            }
        }
    }

    #[test]
    fn metrics_of_a_later_version_are_ignored_and_truncated_rows_refused() {
        let empty = Table::<Traffic>::default();
        let rows = encode_row(&mut [0; _], 300, &[1; Traffic::COUNTS + 2]).to_vec();
        let table = empty.with(&rows).expect("is read");
        assert_eq!(table.get(QueueId(300)), Some(Traffic([1; Traffic::COUNTS])));
        for end in 1..rows.len() {
            assert_eq!(empty.with(&rows[..end]), None);
        }
        for no_id in [&b"\x00"[..], b"\x01\x80"] {
            assert_eq!(empty.with(no_id), None);
        }
    }

    #[test]
    fn snapshots_and_deltas_stay_exact_while_the_table_grows_and_shrinks() {
        let (mut table, mut model) = (Table::default(), BTreeMap::new());
        let mut follower = Table::<Traffic>::default();
        for (round, live) in (1_u64..).zip([10_u64, 3000, 2900, 40, 0, 700]) {
            let (snapshot, before) = (table.clone(), model.clone());
            for id in (0..live)
                .map(|it| it * 1009 % live)
                .filter(|id| id % 7 != round)
            {
                let count = (id + 1) << (round * id % 40);
                table.insert(QueueId(id), &Traffic::of(Count::Ack, count));
                model.insert(id, count);
                for near in id.saturating_sub(1)..id + 2 {
                    let found = table.get(QueueId(near)).map(|it| it[Count::Ack]);
                    assert_eq!(found, model.get(&near).copied());
                }
            }
            table.sweep(&mut 5, usize::MAX, |id| id.0 < live);
            model.retain(|id, _| *id < live);
            follower = follower.with(&table.beyond(&snapshot)).expect("is read");
            for (table, model) in [(&table, &model), (&follower, &model), (&snapshot, &before)] {
                let rows = table.iter().map(|(id, it)| (id.0, it[Count::Ack]));
                assert_eq!((table.len(), &rows.collect()), (model.len(), model));
            }
            let mut sizes = table.pages.values().skip(1).map(|it| it.len());
            assert!(sizes.all(|it| (PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&it)));
        }
    }

    #[test]
    fn new_queues_copy_only_the_last_page_of_the_older_ones() {
        let before = acks(&(0..10_000).map(|id| (id, 1)).collect());
        let mut table = before.clone();
        (10_000..11_000).for_each(|id| table.insert(QueueId(id), &Traffic::of(Count::Ack, 1)));
        let copied = before
            .pages
            .values()
            .filter(|it| Arc::strong_count(it) == 1);
        assert_eq!(copied.count(), 1);
        assert_eq!(table.changes_since(&before).count(), 1000);
    }

    #[test]
    fn one_change_copies_one_page() {
        let before = acks(&(0..10_000).map(|id| (id, 1)).collect());
        let mut table = before.clone();
        table.insert(QueueId(5), &Traffic::of(Count::Ack, 1));
        table.insert(QueueId(6), &Traffic::of(Count::Ack, 2));
        let pages = table.pages.values().zip(before.pages.values());
        assert_eq!(pages.filter(|(a, b)| !Arc::ptr_eq(a, b)).count(), 1);
        assert_eq!(table.changes_since(&before).count(), 1);
    }

    #[test]
    fn batch_in_any_order_gives_the_same_rows_as_single_updates() {
        let mut table = Table::<Traffic>::default();
        let mut model = BTreeMap::<u64, u64>::new();
        for (stride, by) in [
            (3_u64, 1_u64),
            (1, 1 << 40),
            (2999, 5),
            (2, 0),
            (1009, 7),
            (1, 0),
        ] {
            let ids = (0..2000_u64).map(|it| it * stride % 3000);
            // A count of 0 removes the row.
            let next = |old: u64| if by == 0 { 0 } else { old + by };
            for id in ids.clone() {
                let count = model.entry(id).or_default();
                *count = next(*count);
            }
            table.update_all(ids.map(|id| (QueueId(id), ())), |old, ()| {
                Traffic::of(Count::Ack, next(old.unwrap_or_default()[Count::Ack]))
            });
            assert_eq!(table, acks(&model));
            assert!(table.iter().all(|(id, it)| table.get(id) == Some(it)));
        }
    }
}
