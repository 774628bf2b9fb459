//! A packed hash table of per-queue metrics, whose rows have the same format in memory and on the
//! wire (about 20 bytes per queue).
//!
//! Clones share their unchanged pages. A snapshot, and the delta between two snapshots, therefore
//! read only the pages that have changed.
//!
//! A row is a length byte followed by the queue id and the metrics as varints. Trailing zeros are
//! omitted, and unknown metrics are ignored. In a delta, a row without metrics removes the queue.

use std::hash::BuildHasher as _;
use std::marker::PhantomData;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::quality::FixedState;
use prost::encoding::{decode_varint, encode_varint};
use warren_broker_core::endpoint::counters::Traffic;
use warren_broker_core::ids::{Holder, QueueId, SessionId};
use warren_broker_core::shard::stats::{Attempts, QueueLevels};
use warren_cluster_core::ids::ShardId;

/// The table is rebuilt if the average number of rows per page leaves this range.
const PAGE_ROWS: Range<usize> = 16..128;
const PAGE_BUCKETS: usize = 32;

const FIGURES: usize = 18;
pub(super) type Figures = [u64; FIGURES];

// The length of a row must fit into its length byte.
const _: () = assert!(10 * (1 + FIGURES) <= u8::MAX as usize);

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
        ]
    }

    fn of_figures(id: QueueId, figures: Figures) -> Self {
        Self {
            id,
            shard: ShardId(figures[0] as u32),
            published: figures[1],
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

fn write_row(out: &mut Vec<u8>, id: u64, figures: &[u64]) {
    let start = out.len();
    out.push(0);
    encode_varint(id, out);
    figures.iter().for_each(|it| encode_varint(*it, out));
    out[start] = (out.len() - start - 1) as u8;
}

#[derive(Clone, Debug)]
struct Page {
    /// The offset of each bucket in `rows`, and the end of the last bucket.
    starts: [u32; PAGE_BUCKETS + 1],
    rows: Vec<u8>,
}

impl Default for Page {
    fn default() -> Self {
        Self {
            starts: [0; PAGE_BUCKETS + 1],
            rows: Vec::new(),
        }
    }
}

impl Page {
    fn bucket(&self, bucket: usize) -> &[u8] {
        &self.rows[self.starts[bucket] as usize..self.starts[bucket + 1] as usize]
    }

    /// The bytes of the queue's row, or the empty range at which to insert it.
    fn find(&self, bucket: usize, id: u64) -> Range<usize> {
        let mut at = self.starts[bucket] as usize;
        for row in Row::all(self.bucket(bucket)) {
            if row.id == id {
                return at..at + row.whole.len();
            }
            at += row.whole.len();
        }
        at..at
    }

    fn replace(&mut self, bucket: usize, old: Range<usize>, row: &[u8]) {
        let (before, end) = (self.rows.len(), old.start + row.len());
        let after = before + row.len() - old.len();
        if after > self.rows.capacity() {
            self.rows.reserve_exact(row.len() + before / 4);
        }
        if after != before {
            self.rows.resize(before.max(after), 0);
            self.rows.copy_within(old.end..before, end);
            self.rows.truncate(after);
            let (added, removed) = (row.len() as u32, old.len() as u32);
            for start in &mut self.starts[bucket + 1..] {
                *start = *start + added - removed;
            }
        }
        self.rows[old.start..end].copy_from_slice(row);
    }
}

/// A queue whose metrics are all 0 has no row.
#[derive(Clone, Debug, Default)]
pub struct Table<T> {
    /// Their number is 0 or a power of two.
    pages: Arc<Vec<Arc<Page>>>,
    len: usize,
    kind: PhantomData<T>,
}

impl<T: TableValue + Clone + Default> Table<T> {
    /// The page and the bucket of a queue.
    fn locate(&self, id: u64) -> (usize, usize) {
        let hash = FixedState::default().hash_one(id) as usize;
        let page = (hash / PAGE_BUCKETS) & self.pages.len().saturating_sub(1);
        (page, hash % PAGE_BUCKETS)
    }

    pub(crate) fn insert(&mut self, id: QueueId, value: &T) {
        let figures = value.figures();
        let Some(last) = figures.iter().rposition(|it| *it != 0) else {
            return self.remove(id);
        };
        let mut row = Vec::with_capacity(u8::MAX.into());
        write_row(&mut row, id.0, &figures[..=last]);
        self.fit(self.len + 1);
        self.set_row(id.0, &row);
    }

    pub(super) fn remove(&mut self, id: QueueId) {
        self.fit(self.len);
        self.set_row(id.0, &[]);
    }

    /// An empty `row` removes the queue. The table must have a page.
    fn set_row(&mut self, id: u64, row: &[u8]) {
        let (page, bucket) = self.locate(id);
        let old = self.pages[page].find(bucket, id);
        if self.pages[page].rows[old.clone()] != *row {
            self.len = self.len + usize::from(old.start == old.end) - usize::from(row.is_empty());
            Arc::make_mut(&mut Arc::make_mut(&mut self.pages)[page]).replace(bucket, old, row);
        }
    }

    /// Rebuilds the table if it has too few or too many pages for this number of rows.
    fn fit(&mut self, rows: usize) {
        let pages = self.pages.len();
        if rows < pages * PAGE_ROWS.end && (pages == 1 || rows >= pages * PAGE_ROWS.start) {
            return;
        }
        let pages = (rows / PAGE_ROWS.end + 1).next_power_of_two();
        let old = std::mem::take(self);
        self.pages = Arc::new((0..pages).map(|_| Arc::default()).collect());
        old.rows().for_each(|row| self.set_row(row.id, row.whole));
    }

    fn row(&self, id: u64) -> Option<Row<'_>> {
        let (page, bucket) = self.locate(id);
        Row::all(self.pages.get(page)?.bucket(bucket)).find(|it| it.id == id)
    }

    fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        self.pages.iter().flat_map(|page| Row::all(&page.rows))
    }

    pub fn get(&self, id: QueueId) -> Option<T> {
        self.row(id.0).map(Row::read)
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// In no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (QueueId, T)> {
        self.rows().map(|row| (QueueId(row.id), row.read()))
    }

    /// Removes unwanted queues, starting at page `next`, which it advances. It stops at the end of
    /// the page in which it has kept `budget` rows, or after a full cycle.
    pub(super) fn sweep(
        &mut self,
        next: &mut usize,
        mut budget: usize,
        keep: impl Fn(QueueId) -> bool,
    ) {
        for _ in 0..self.pages.len() {
            if budget == 0 {
                break;
            }
            let page = Arc::clone(&self.pages[*next % self.pages.len()]);
            *next = next.wrapping_add(1);
            for row in Row::all(&page.rows) {
                match keep(QueueId(row.id)) {
                    true => budget = budget.saturating_sub(1),
                    false => self.set_row(row.id, &[]),
                }
            }
        }
        self.fit(self.len);
    }

    /// The rows that are missing or different in `known`, each with its row there.
    fn rows_unlike<'a>(
        &'a self,
        known: &'a Self,
    ) -> impl Iterator<Item = (Row<'a>, Option<Row<'a>>)> {
        let pages = self.pages.iter().enumerate();
        let pairs = pages.map(move |(at, page)| (page, known.pages.get(at)));
        let pairs = pairs.filter(|(page, other)| other.is_none_or(|it| !Arc::ptr_eq(page, it)));
        let buckets = pairs.flat_map(|(page, other)| {
            let differs =
                move |at: &usize| other.is_none_or(|it| it.bucket(*at) != page.bucket(*at));
            (0..PAGE_BUCKETS)
                .filter(differs)
                .map(move |at| page.bucket(at))
        });
        let rows = buckets
            .flat_map(Row::all)
            .map(move |it| (it, known.row(it.id)));
        rows.filter(|(row, other)| other.is_none_or(|it| it.whole != row.whole))
    }

    /// The queues that are new or have changed since `known`, with their old and new values.
    pub(crate) fn changes_since<'a>(
        &'a self,
        known: &'a Self,
    ) -> impl Iterator<Item = (QueueId, Option<T>, T)> {
        let rows = self.rows_unlike(known);
        rows.map(|(row, old)| (QueueId(row.id), old.map(Row::read), row.read()))
    }

    /// The delta that turns `known` into this table.
    pub(super) fn beyond(&self, known: &Self) -> Bytes {
        let mut out = Vec::new();
        for (row, _) in self.rows_unlike(known) {
            out.extend_from_slice(row.whole);
        }
        for (gone, _) in known.rows_unlike(self).filter(|(_, now)| now.is_none()) {
            write_row(&mut out, gone.id, &[]);
        }
        out.into()
    }

    /// This table with a delta applied. `None` if a row of the delta is truncated.
    pub(super) fn with(&self, delta: &[u8]) -> Option<Self> {
        let (mut table, mut bytes) = (self.clone(), 0);
        let rows = Row::all(delta).count();
        for row in Row::all(delta) {
            table.fit(rows.max(table.len + 1));
            table.set_row(
                row.id,
                if row.figures.is_empty() {
                    &[]
                } else {
                    row.whole
                },
            );
            bytes += row.whole.len();
        }
        table.fit(table.len);
        (bytes == delta.len()).then_some(table)
    }
}

impl<T: TableValue + Clone + Default> PartialEq for Table<T> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.rows_unlike(other).next().is_none()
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
    use std::collections::BTreeMap;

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
            consumers: u32::MAX - 1,
            has_capacity: true,
            changed_at: u64::MAX - 8,
            head_timestamp: u64::MAX - 9,
            blocks: 11,
            offset_lag: 12,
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
        let (empty, mut rows) = (Table::<Traffic>::default(), Vec::new());
        write_row(&mut rows, 300, &[1; Traffic::COUNTS + 2]);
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
            for id in (0..live).filter(|id| id % 7 != round) {
                let count = (id + 1) << (round * id % 40);
                table.insert(QueueId(id), &Traffic::of(Count::Ack, count));
                model.insert(id, count);
            }
            table.sweep(&mut 5, usize::MAX, |id| id.0 < live);
            model.retain(|id, _| *id < live);
            follower = follower.with(&table.beyond(&snapshot)).expect("is read");
            for (table, model) in [(&table, &model), (&follower, &model), (&snapshot, &before)] {
                let rows = table.iter().map(|(id, it)| (id.0, it[Count::Ack]));
                assert_eq!((table.len(), &rows.collect()), (model.len(), model));
            }
            assert!(table.pages.len() <= 1 + model.len() / PAGE_ROWS.start);
        }
    }

    #[test]
    fn one_change_copies_one_page() {
        let before = acks(&(0..10_000).map(|id| (id, 1)).collect());
        let mut table = before.clone();
        table.insert(QueueId(5), &Traffic::of(Count::Ack, 1));
        table.insert(QueueId(6), &Traffic::of(Count::Ack, 2));
        let pages = table.pages.iter().zip(before.pages.iter());
        assert_eq!(pages.filter(|(a, b)| !Arc::ptr_eq(a, b)).count(), 1);
        assert_eq!(table.changes_since(&before).count(), 1);
    }
}
