//! A packed table of per-queue metrics, with the same format in memory and on the wire (about 30
//! bytes per queue).
//!
//! A table from another node needs only a row index. A map of structs would be ten times as large,
//! and its page faults would dominate the first request.
//!
//! A row is a length byte followed by the queue id and the metrics as varints. Trailing zeros are
//! omitted, and unknown metrics are ignored. In a delta, a row without metrics removes the queue.

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::FixedState;
use hashbrown::hash_table::{Entry, HashTable};
use prost::encoding::{decode_varint, encode_varint};
use warren_broker_core::endpoint::counters::Traffic;
use warren_broker_core::ids::{Holder, QueueId, SessionId};
use warren_broker_core::shard::stats::{Attempts, QueueLevels};
use warren_cluster_core::ids::ShardId;

const FIGURES: usize = 18;
type Figures = [u64; FIGURES];

// The length of a row is to fit its byte.
const _: () = assert!(10 * (1 + FIGURES) <= u8::MAX as usize);

/// What a table has of each queue. Nodes exchange the figures in this order.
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
    /// With its length and id.
    whole: &'a [u8],
}

impl<'a> Row<'a> {
    /// The one that the bytes begin with.
    #[inline]
    fn first(bytes: &'a [u8]) -> Option<Self> {
        let whole = bytes.get(..=usize::from(*bytes.first()?))?;
        let mut figures = &whole[1..];
        let id = decode_varint(&mut figures).ok()?;
        Some(Self { id, figures, whole })
    }

    /// As far as they can be read.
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
                // One byte, as most figures are, is not worth a call.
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

fn hash(id: u64) -> u64 {
    FixedState::default().hash_one(id)
}

/// Clones share the rows.
#[derive(Clone, Debug, Default)]
pub struct Table<T> {
    rows: Bytes,
    /// Where each row begins.
    places: Arc<HashTable<u32>>,
    kind: PhantomData<T>,
}

impl<T: TableValue + Clone + Default> Table<T> {
    /// Queues whose figures are all 0 are left out. Of one that comes twice the last row counts.
    pub(super) fn of(queues: impl Iterator<Item = (QueueId, T)>) -> Self {
        let mut rows = Vec::new();
        for (id, queue) in queues {
            let figures = queue.figures();
            if let Some(last) = figures.iter().rposition(|it| *it != 0) {
                write_row(&mut rows, id.0, &figures[..=last]);
            }
        }
        rows.shrink_to_fit();
        let rows = Bytes::from(rows);
        let once_each = || {
            let last = BTreeMap::from_iter(Row::all(&rows).map(|it| (it.id, it.whole)));
            Self::of_rows(last.into_values().flatten().copied().collect())
        };
        let table = Self::of_rows(rows.clone()).or_else(once_each);
        table.unwrap_or_default()
    }

    /// `None` where a row is cut short, two are of one queue, or they are 4 GiB.
    fn of_rows(rows: Bytes) -> Option<Self> {
        u32::try_from(rows.len()).ok()?;
        let mut places = HashTable::with_capacity(Row::all(&rows).count());
        let id_at = |at: &u32| Row::first(&rows[*at as usize..]).map_or(0, |it| it.id);
        let mut at = 0;
        for row in Row::all(&rows) {
            let is_it = |at: &u32| id_at(at) == row.id;
            match places.entry(hash(row.id), is_it, |at| hash(id_at(at))) {
                Entry::Vacant(place) => place.insert(at as u32),
                Entry::Occupied(_) => return None,
            };
            at += row.whole.len();
        }
        (at == rows.len()).then(|| Self {
            rows,
            places: Arc::new(places),
            kind: PhantomData,
        })
    }

    fn row(&self, id: u64) -> Option<Row<'_>> {
        let places = self.places.iter_hash(hash(id));
        let mut rows = places.filter_map(|at| Row::first(&self.rows[*at as usize..]));
        rows.find(|it| it.id == id)
    }

    pub fn get(&self, id: QueueId) -> Option<T> {
        self.row(id.0).map(Row::read)
    }

    pub(super) fn len(&self) -> usize {
        self.places.len()
    }

    /// In no order.
    pub fn iter(&self) -> impl Iterator<Item = (QueueId, T)> {
        Row::all(&self.rows).map(|row| (QueueId(row.id), row.read()))
    }

    fn rows_unlike(&self, known: &Self) -> impl Iterator<Item = Row<'_>> {
        let is_known = |row: &Row<'_>| known.row(row.id).is_some_and(|it| it.whole == row.whole);
        Row::all(&self.rows).filter(move |row| !is_known(row))
    }

    /// Those that `known` lacks or has otherwise.
    pub(super) fn unlike(&self, known: &Self) -> impl Iterator<Item = T> {
        self.rows_unlike(known).map(Row::read)
    }

    /// The differences that make this one of `known`.
    pub(super) fn beyond(&self, known: &Self) -> Bytes {
        if known.rows.is_empty() {
            return self.rows.clone();
        }
        let mut out = Vec::new();
        if self.rows != known.rows {
            for row in self.rows_unlike(known) {
                out.extend_from_slice(row.whole);
            }
            for gone in Row::all(&known.rows).filter(|it| self.row(it.id).is_none()) {
                write_row(&mut out, gone.id, &[]);
            }
        }
        out.into()
    }

    /// What these differences make of it. `None` where they cannot be read.
    pub(super) fn with(&self, differences: Bytes) -> Option<Self> {
        if differences.is_empty() {
            return Some(self.clone());
        }
        let other = Self::of_rows(differences)?;
        if self.rows.is_empty() {
            return Some(other);
        }
        let kept = Row::all(&self.rows).filter(|it| other.row(it.id).is_none());
        let new = Row::all(&other.rows).filter(|it| !it.figures.is_empty());
        let mut rows = Vec::with_capacity(self.rows.len() + other.rows.len());
        for row in kept.chain(new) {
            rows.extend_from_slice(row.whole);
        }
        rows.shrink_to_fit();
        Self::of_rows(rows.into())
    }
}

impl<T: TableValue + Clone + Default> PartialEq for Table<T> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.rows_unlike(other).next().is_none()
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
    fn every_level_comes_back_however_large() {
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
    fn a_queue_that_comes_twice_costs_no_other_its_figures() {
        let counts = [(1, 10), (2, 20), (1, 30)];
        let rows = counts.map(|(id, it)| (QueueId(id), Traffic::of(Count::Ack, it)));
        assert_eq!(Table::of(rows.into_iter()), acks(&BTreeMap::from(counts)));
    }

    /// Three queues, each absent, at 0, or with one of two counts.
    #[test]
    fn differences_make_any_table_of_any_other() {
        let counts = |state: u64| {
            let counts = [0, 1, 2].map(|id| (id * 200, state >> (2 * id) & 3));
            let there = counts.into_iter().filter(|(_, it)| *it < 3);
            BTreeMap::from_iter(there.map(|(id, it)| (id, it * 100)))
        };
        for (from, to) in (0..64).flat_map(|from| (0..64).map(move |to| (from, to))) {
            let (known, mut wanted) = (acks(&counts(from)), counts(to));
            let made = known.with(acks(&wanted).beyond(&known)).expect("is read");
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
    fn figures_of_a_later_version_are_passed_over_and_cut_rows_refused() {
        let (empty, mut rows) = (Table::<Traffic>::default(), Vec::new());
        write_row(&mut rows, 300, &[1; Traffic::COUNTS + 2]);
        let rows = Bytes::from(rows);
        let table = empty.with(rows.clone()).expect("is read");
        assert_eq!(table.get(QueueId(300)), Some(Traffic([1; Traffic::COUNTS])));
        for end in 1..rows.len() {
            assert_eq!(empty.with(rows.slice(..end)), None);
        }
        for no_id_or_twice in [&b"\x00"[..], b"\x01\x80", b"\x02\x07\x01\x02\x07\x02"] {
            assert_eq!(empty.with(Bytes::from_static(no_id_or_twice)), None);
        }
    }
}
