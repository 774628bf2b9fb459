//! The changes of a node's queues in the last period, from which their rates follow.
//!
//! Invariant: the end of a period visits no queue. The first reader compares the period's tables.

use std::sync::{Arc, OnceLock};

use warren_broker_core::endpoint::counters::{Count, Traffic};
use warren_broker_core::shard::stats::QueueLevels;

use super::history::{Figure, Frame, Key, Series};
use super::report::Queues;
use super::table::Table;

type Change = (Key, Figure, i64);

#[derive(Debug, Default)]
pub struct QueueChanges {
    period: Arc<Period>,
    /// The period before it, if the node has lost a leadership since.
    earlier: Option<Arc<Period>>,
    frame: OnceLock<Frame>,
}

#[derive(Debug, Default)]
struct Period {
    end: u64,
    millis: u64,
    before: Tables,
    after: Tables,
}

/// The fields of [`Queues`] that have rates. A whole snapshot would keep all earlier periods alive.
#[derive(Debug, Default)]
struct Tables {
    led: Vec<u32>,
    levels: Table<QueueLevels>,
    traffic: Table<Traffic>,
}

impl QueueChanges {
    pub(super) fn between(before: &Queues, after: &Queues, end: u64, millis: u64) -> Self {
        let has_lost = before.led.iter().any(|it| !after.led.contains(it));
        let earlier = has_lost.then(|| Arc::clone(&before.changes.period));
        let [before, after] = [before, after].map(|it| Tables {
            led: it.led.clone(),
            levels: it.levels.clone(),
            traffic: it.traffic.clone(),
        });
        Self {
            period: Arc::new(Period {
                end,
                millis,
                before,
                after,
            }),
            earlier,
            frame: OnceLock::new(),
        }
    }

    /// The changes that another node has sent.
    pub(super) fn received(frame: Frame) -> Self {
        Self {
            frame: frame.into(),
            ..Self::default()
        }
    }

    pub(super) fn has_frame(&self) -> bool {
        self.frame.get().is_some()
    }

    /// The first call is slow if many queues have changed.
    pub(super) fn frame(&self) -> &Frame {
        self.frame.get_or_init(|| {
            let levels = self.period.levels().flat_map(|(_, changes)| changes);
            let all = levels.chain(self.traffic()).chain(self.moved());
            Frame::new(self.period.end, self.period.millis, all)
        })
    }

    /// The deliveries and acknowledgements of this node's clients.
    pub(super) fn traffic(&self) -> impl Iterator<Item = Change> {
        let Period { before, after, .. } = &*self.period;
        let changed = after.traffic.changes_since(&before.traffic);
        changed.flat_map(|(id, from, to)| {
            let key = Series::Queue(id).key();
            let counts = Figure::of_traffic()
                .zip(from.unwrap_or_default().0)
                .zip(to.0);
            let changes = counts.map(move |((figure, from), to)| change(key, figure, from, to));
            changes.filter(|(.., by)| *by != 0)
        })
    }

    /// No node can measure the period in which a leadership moves, so the last publish rate stays.
    fn moved(&self) -> impl Iterator<Item = Change> {
        self.earlier.iter().flat_map(|earlier| {
            let scale = self.period.millis as f64 / earlier.millis.max(1) as f64;
            let lost = earlier
                .levels()
                .filter(|(shard, _)| !self.period.after.led.contains(shard));
            lost.map(move |(_, [.., (key, figure, by)])| {
                (key, figure, (by as f64 * scale).round() as i64)
            })
        })
    }
}

impl PartialEq for QueueChanges {
    fn eq(&self, other: &Self) -> bool {
        self.frame() == other.frame()
    }
}

impl Period {
    /// Each changed queue's shard, and its changes, which end with the publishes.
    fn levels(&self) -> impl Iterator<Item = (u32, [Change; 3])> {
        let changed = self.after.levels.changes_since(&self.before.levels);
        changed.filter_map(|(id, from, to)| {
            // The messages that a queue had when this node became its leader are not a change.
            let was_led = || self.before.led.contains(&to.shard.0);
            let from = from.or_else(|| was_led().then(QueueLevels::default))?;
            let key = Series::Queue(id).key();
            // A new leader counts refusals from 0.
            let published =
                to.published + to.attempts.refused.saturating_sub(from.attempts.refused);
            let changes = [
                change(key, Figure::READY, from.ready, to.ready),
                change(key, Figure::UNACKED, from.unacked, to.unacked),
                change(key, Figure::of(Count::Publish), from.published, published),
            ];
            Some((to.shard.0, changes))
        })
    }
}

fn change(key: Key, figure: Figure, from: u64, to: u64) -> Change {
    (key, figure, to.wrapping_sub(from).cast_signed())
}
