//! Metrics over time: the changes of one period, which give the rates, and the recorded samples.
//!
//! Every node records the samples of the whole cluster, from one report per node and period.
//!
//! Invariants:
//! - A recorded sample never changes. It can only expire.
//! - A value that was not reported is unknown, and has no sample.

pub mod annotations;
mod archive;
mod recorder;
mod reporter;
mod store;

use prost::Message;
use warren_broker_core::endpoint::counters::{Count, Traffic};
use warren_broker_core::ids::{QueueId, SessionId};
use warren_cluster_core::ids::NodeId;

pub(super) use self::recorder::{Recorder, start};
pub(super) use self::reporter::Reporter;
pub use self::store::{Past, Range};
use super::report::ById;

/// The time between two frames, and between two samples.
pub const PERIOD_MILLIS: u64 = 5000;
/// Of older samples, one per minute is kept.
pub const FINE_MILLIS: u64 = 600_000;
pub const KEPT_MILLIS: u64 = 24 * 3_600_000;
/// The maximum number of samples of a metric in one response.
pub const SAMPLES_MAX: u64 = 500;

/// An object that has metrics.
#[derive(Clone, Copy, Debug)]
pub enum Series<'a> {
    /// The totals of all vhosts and nodes. It has samples, but no rates.
    Cluster,
    Node(NodeId),
    Vhost(&'a str),
    Exchange(&'a str, &'a [u8]),
    Queue(QueueId),
    Connection(SessionId),
    /// A channel is identified by its incarnation.
    Channel(SessionId, u32),
}

/// The FNV-1a hash that identifies a [`Series`]. It is the same on all nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Key(pub(super) u64);

impl Series<'_> {
    pub fn key(self) -> Key {
        let hash = |kind: u8, number: u64, names: [&[u8]; 2]| {
            let parts = [&[kind][..], &number.to_le_bytes(), names[0], names[1]];
            let bytes = parts.into_iter().flatten();
            Key(bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
                (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
            }))
        };
        match self {
            Self::Cluster => hash(6, 0, [b"", b""]),
            Self::Node(node) => hash(0, node.0, [b"", b""]),
            Self::Vhost(name) => hash(1, 0, [name.as_bytes(), b""]),
            Self::Exchange(vhost, name) => hash(2, vhost.len() as u64, [vhost.as_bytes(), name]),
            Self::Queue(id) => hash(3, id.0, [b"", b""]),
            Self::Connection(id) => hash(4, id.0, [b"", b""]),
            Self::Channel(id, incarnation) => hash(5, id.0, [&incarnation.to_le_bytes(), b""]),
        }
    }
}

/// A metric of a series. Nodes exchange these numbers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Figure(u32);

impl Figure {
    pub const READY: Self = Self(32);
    pub const UNACKED: Self = Self(33);
    pub const RECEIVED_BYTES: Self = Self(34);
    pub const SENT_BYTES: Self = Self(35);
    pub const MEMORY: Self = Self(36);
    pub const DESCRIPTORS: Self = Self(37);
    pub const SOCKETS: Self = Self(38);
    pub const DISK_FREE: Self = Self(39);
    pub const WRITTEN_BYTES: Self = Self(40);
    pub const SYNCS: Self = Self(41);
    pub const CONNECTIONS_OPENED: Self = Self(42);
    pub const CONNECTIONS_CLOSED: Self = Self(43);
    pub const CHANNELS_OPENED: Self = Self(44);
    pub const CHANNELS_CLOSED: Self = Self(45);
    pub const QUEUES_DECLARED: Self = Self(46);
    pub const QUEUES_CREATED: Self = Self(47);
    pub const QUEUES_DELETED: Self = Self(48);
    /// Pending dead letters. They have samples, but no rate.
    pub const DEAD: Self = Self(49);

    pub const fn of(count: Count) -> Self {
        Self(count as u32)
    }

    /// Whether this counter of a node counts created or deleted objects.
    fn is_churn(self) -> bool {
        (Self::CONNECTIONS_OPENED.0..=Self::QUEUES_DELETED.0).contains(&self.0)
    }

    /// The metric of each counter, in the order of [`Traffic`].
    pub(super) fn of_traffic() -> impl Iterator<Item = Self> {
        (0..Traffic::COUNTS as u32).map(Self)
    }
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Change {
    #[prost(fixed64, tag = "1")]
    key: u64,
    #[prost(uint32, tag = "2")]
    figure: u32,
    #[prost(sint64, tag = "3")]
    by: i64,
}

/// The changes of one period.
#[derive(Clone, PartialEq, Message)]
pub struct Frame {
    /// The end of the period, in milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    end: u64,
    #[prost(uint64, tag = "2")]
    millis: u64,
    /// In the order of their keys.
    #[prost(message, repeated, tag = "3")]
    changes: Vec<Change>,
}

impl Frame {
    pub(super) fn new(
        end: u64,
        millis: u64,
        all: impl Iterator<Item = (Key, Figure, i64)>,
    ) -> Self {
        let changes = all.map(|(Key(key), Figure(figure), by)| Change { key, figure, by });
        let mut changes: Vec<Change> = changes.filter(|it| it.by != 0).collect();
        changes.sort_unstable_by_key(|it| it.key);
        changes.shrink_to_fit();
        Self {
            end,
            millis,
            changes,
        }
    }

    fn of(&self, key: Key) -> &[Change] {
        let first = self.changes.partition_point(|it| it.key < key.0);
        let rest = &self.changes[first..];
        &rest[..rest.iter().take_while(|it| it.key == key.0).count()]
    }

    /// The total change of these metrics.
    fn change(&self, key: Key, figures: &[Figure]) -> i64 {
        let changes = self.of(key).iter();
        let wanted = changes.filter(|it| figures.contains(&Figure(it.figure)));
        wanted.fold(0, |sum, it| sum.saturating_add(it.by))
    }

    /// The total change of these metrics per second.
    pub(super) fn rate(&self, key: Key, figures: &[Figure]) -> f64 {
        self.change(key, figures) as f64 * 1000.0 / self.millis.max(1) as f64
    }
}

/// The changes of the current period.
#[derive(Debug, Default)]
pub(super) struct Pending(ById<(Key, Figure), i64>);

impl Pending {
    pub(super) fn add(&mut self, key: Key, figure: Figure, by: i64) {
        if by != 0 {
            *self.0.entry((key, figure)).or_default() += by;
        }
    }

    /// Records that a metric has changed from one value to another.
    pub(super) fn moved(&mut self, key: Key, figure: Figure, from: u64, to: u64) {
        self.add(key, figure, to.wrapping_sub(from).cast_signed());
    }

    pub(super) fn add_traffic(&mut self, key: Key, traffic: &Traffic) {
        for (figure, by) in Figure::of_traffic().zip(traffic.0) {
            self.add(key, figure, by.cast_signed());
        }
    }

    /// Ends the period.
    pub(super) fn frame(&mut self, end: u64, millis: u64) -> Frame {
        let changed = std::mem::take(&mut self.0).into_iter();
        let changes = changed.map(|((key, figure), by)| (key, figure, by));
        Frame::new(end, millis, changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_the_change_per_second() {
        let changes = [(6, 1), (7, -10), (8, 1)].map(|(key, by)| (Key(key), Figure::READY, by));
        let frame = Frame::new(5000, PERIOD_MILLIS, changes.into_iter());
        assert_eq!(frame.rate(Key(7), &[Figure::READY, Figure::UNACKED]), -2.0);
        assert_eq!(frame.rate(Key(7), &[Figure::UNACKED]), 0.0);
        assert_eq!(frame.rate(Key(9), &[Figure::READY]), 0.0);
    }
}
