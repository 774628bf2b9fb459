//! The discarded messages of each queue, by reason.
//!
//! A node counts the discards of a queue while it leads that queue, and keeps the counts until it
//! stops. A view adds up the counts of all nodes, so they survive a change of the leader. A queue
//! that has discarded nothing has no row.

use warren_broker_core::discards::{Discard, Discards};
use warren_broker_core::ids::QueueId;
use warren_broker_core::shard::stats::DiscardsByQueue;

use super::View;
use super::report::Queues;
use super::table::{Figures, Table, TableValue};

/// A series of losses ends after this many seconds without another loss.
const QUIET_SECONDS: u64 = 300;

/// The reasons that are counted per queue. Nodes exchange the counts in this order.
const REASONS: [Discard; 10] = [
    Discard::MaxLength,
    Discard::Expired,
    Discard::Rejected,
    Discard::DeliveryLimit,
    Discard::Purged,
    Discard::QueueFull,
    Discard::Duplicate,
    Discard::DeadLetterUnroutable,
    Discard::DeadLetterCycle,
    Discard::Corrupt,
];
/// The number of values in a row that precede the counts.
const COUNTS_AT: usize = 4;

/// The discards of one queue. A *loss* is any discard except a purge or a duplicate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QueueDiscards {
    pub counts: Discards,
    /// The number of messages in the latest series of losses.
    pub recent: u64,
    /// When that series began and when it last grew, in seconds since 1970. 0 means never.
    pub since: u64,
    pub last_at: u64,
    /// The reasons in that series, as one bit per position in [`REASONS`].
    reasons: u64,
}

impl QueueDiscards {
    /// The reasons with at least one discarded message, and their counts.
    pub fn by_reason(&self) -> impl Iterator<Item = (Discard, u64)> {
        let counts = REASONS.into_iter().map(|it| (it, self.counts[it]));
        counts.filter(|(_, count)| *count > 0)
    }

    /// The reasons in the latest series of losses.
    pub fn recent_reasons(&self) -> impl Iterator<Item = Discard> {
        let reasons = REASONS.into_iter().enumerate();
        reasons.filter_map(|(at, it)| ((self.reasons >> at) & 1 == 1).then_some(it))
    }

    /// Whether the latest series of losses has not ended. `now` is in seconds since 1970.
    pub fn is_losing(&self, now: u64) -> bool {
        self.recent > 0 && now < self.last_at.saturating_add(QUIET_SECONDS)
    }

    fn count(&mut self, reason: Discard, messages: u64, now: u64) {
        let mut more = Self::default();
        more.counts[reason] = messages;
        if !matches!(reason, Discard::Purged | Discard::Duplicate) {
            let at = REASONS.iter().position(|it| *it == reason);
            more.reasons = at.map_or(0, |at| 1 << at);
            (more.recent, more.since, more.last_at) = (messages, now, now);
        }
        self.merge(&more);
    }

    /// Adds the counts, and keeps the later series of losses. Two series that touch become one.
    fn merge(&mut self, other: &Self) {
        self.counts += &other.counts;
        if self.is_losing(other.since) && other.is_losing(self.since) {
            self.recent += other.recent;
            self.reasons |= other.reasons;
            self.since = self.since.min(other.since);
            self.last_at = self.last_at.max(other.last_at);
        } else if other.last_at > self.last_at {
            let counts = self.counts;
            *self = Self { counts, ..*other };
        }
    }
}

impl TableValue for QueueDiscards {
    fn figures(&self) -> Figures {
        let mut figures = Figures::default();
        let length = self.last_at.saturating_sub(self.since);
        figures[..COUNTS_AT].copy_from_slice(&[self.since, length, self.recent, self.reasons]);
        for (figure, reason) in figures[COUNTS_AT..].iter_mut().zip(REASONS) {
            *figure = self.counts[reason];
        }
        figures
    }

    fn of_figures(_: QueueId, figures: Figures) -> Self {
        let mut counts = Discards::default();
        for (figure, reason) in figures[COUNTS_AT..].iter().zip(REASONS) {
            counts[reason] = *figure;
        }
        Self {
            counts,
            since: figures[0],
            last_at: figures[0].saturating_add(figures[1]),
            recent: figures[2],
            reasons: figures[3],
        }
    }
}

/// Adds the discards that a shard has reported. `now` is in seconds since 1970.
pub(super) fn enter(table: &mut Table<QueueDiscards>, reported: DiscardsByQueue, now: u64) {
    for ((queue, reason), messages) in reported {
        let mut discards = table.get(queue).unwrap_or_default();
        discards.count(reason, messages, now);
        table.insert(queue, &discards);
    }
}

impl View {
    fn discard_tables(&self) -> impl Iterator<Item = &Table<QueueDiscards>> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|it| it.queues.as_ref()?.discards.as_ref())
    }

    /// The discards that the reporting nodes have counted. Needs [`super::ViewScope::queues`].
    pub fn discards(&self, queue: QueueId) -> QueueDiscards {
        let mut sum = QueueDiscards::default();
        let parts = self.discard_tables().filter_map(|it| it.get(queue));
        parts.for_each(|it| sum.merge(&it));
        sum
    }

    /// Whether all nodes have reported their discards. Otherwise the counts are lower bounds.
    pub fn has_all_discards(&self) -> bool {
        self.discard_tables().count() == self.nodes.len()
    }
}

impl Queues {
    /// The queues that have lost messages on this node in the last five minutes, in no particular
    /// order. `now` is in seconds since 1970.
    pub fn losing(&self, now: u64) -> impl Iterator<Item = (QueueId, QueueDiscards)> {
        let rows = self.discards.iter().flat_map(Table::iter);
        rows.filter(move |(_, it)| it.is_losing(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUE: QueueId = QueueId(7);

    /// The row after these discards, each with its time.
    fn after(discards: &[(Discard, u64, u64)]) -> QueueDiscards {
        let mut table = Table::default();
        for &(reason, messages, now) in discards {
            let reported = DiscardsByQueue::from([((QUEUE, reason), messages)]);
            enter(&mut table, reported, now);
        }
        table.get(QUEUE).expect("has a row")
    }

    #[test]
    fn losses_form_a_series_that_ends_after_a_quiet_time() {
        let mut discards = vec![(Discard::Expired, 2, 1000), (Discard::MaxLength, 3, 1299)];
        let row = after(&discards);
        assert_eq!((row.recent, row.since, row.last_at), (5, 1000, 1299));
        assert_eq!([1598, 1599].map(|now| row.is_losing(now)), [true, false]);

        discards.push((Discard::Expired, 1, 1599));
        let row = after(&discards);
        assert_eq!((row.recent, row.since), (1, 1599));
        assert!(row.recent_reasons().eq([Discard::Expired]));
        assert!(
            row.by_reason()
                .eq([(Discard::MaxLength, 3), (Discard::Expired, 3)])
        );
    }

    #[test]
    fn purges_and_duplicates_are_counted_but_are_no_losses() {
        let row = after(&[(Discard::Purged, 4, 1000), (Discard::Duplicate, 1, 1000)]);
        assert_eq!((row.by_reason().count(), row.is_losing(1000)), (2, false));
    }

    #[test]
    fn counts_of_an_earlier_leader_are_added_in_any_order() {
        let old = after(&[(Discard::Rejected, 4, 1000)]);
        let new = after(&[(Discard::Rejected, 1, 5000)]);
        for (mut sum, other) in [(old, new), (new, old)] {
            sum.merge(&other);
            assert_eq!(
                (sum.counts[Discard::Rejected], sum.recent, sum.since),
                (5, 1, 5000)
            );
        }
    }
}
