//! Measures whether the work that was sent on one connection of a route arrives in time.
//!
//! A *mark* is a probe that follows the work on its connection, and names the bytes before it. Its
//! response shows that the peer has read them. This one measure covers connections that are broken,
//! slow, lossy or black-holed, on either hop of a relay.
//!
//! Invariant: work is never overdue while the route delivers [`BYTES_PER_MILLI_MIN`], however long
//! its backlog is. A busy link is therefore not taken for a faulty one.

use std::collections::VecDeque;

use crate::ids::Instant;
use crate::timing::{LATE_MILLIS, LINK_SILENCE_MILLIS, PROBE_MILLIS, SUSPECT_MILLIS};

/// The slowest rate at which a working route delivers a backlog.
const BYTES_PER_MILLI_MIN: u64 = 1_000;
/// A mark follows this many bytes without waiting for the next tick.
const MARK_BYTES: u64 = 256 << 10;
/// The bytes that may be in flight on a route that has delivered nothing recently.
const WINDOW_BYTES_MIN: u64 = 4 * MARK_BYTES;
/// Beyond this number, a new mark replaces the last one.
const MARKS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Flow {
    /// The bytes that were sent, that a mark has followed, and that the peer has read.
    sent: u64,
    marked: u64,
    answered: u64,
    /// The unanswered marks, with their times of sending.
    marks: VecDeque<(u64, Instant)>,
    marked_at: Instant,
    /// When a route of the minimum rate would have delivered the answered bytes, or earlier if this
    /// one was faster.
    served_at: Instant,
    /// The answered bytes in the previous and the current period, and the start of the latter.
    recent: (u64, u64, Instant),
}

impl Flow {
    /// Counts sent bytes. Returns a mark that must follow them.
    #[inline]
    pub(super) fn add(&mut self, bytes: usize, now: Instant) -> Option<u64> {
        self.sent += bytes as u64;
        (self.sent - self.marked >= MARK_BYTES).then(|| self.mark(now))
    }

    /// Returns the mark that is due at a tick. A mark is repeated, because it or its response may
    /// have been dropped.
    pub(super) fn take_mark(&mut self, now: Instant) -> Option<u64> {
        let interval = match self.sent > self.marked {
            true => PROBE_MILLIS,
            false => self.marks.back().map(|_| LINK_SILENCE_MILLIS)?,
        };
        (self.marked_at.plus_millis(interval) <= now).then(|| self.mark(now))
    }

    fn mark(&mut self, now: Instant) -> u64 {
        if self.sent > self.marked {
            self.marks.truncate(MARKS_MAX - 1);
            self.marks.push_back((self.sent, now));
        }
        (self.marked, self.marked_at) = (self.sent, now);
        self.sent
    }

    /// The time by which a route of the minimum rate delivers the oldest unanswered mark.
    fn due(&self) -> Option<Instant> {
        let (bytes, sent_at) = *self.marks.front()?;
        let millis = (bytes - self.answered) / BYTES_PER_MILLI_MIN;
        Some(sent_at.max(self.served_at).plus_millis(millis))
    }

    pub(super) fn note_response(&mut self, mark: u64, now: Instant) {
        // A larger mark was sent by an earlier process.
        while let Some(due) = self.due().filter(|_| mark <= self.marked)
            && let Some((bytes, _)) = self.marks.pop_front_if(|it| it.0 <= mark)
        {
            self.recent = self.recent_at(now);
            self.recent.1 += bytes - self.answered;
            (self.answered, self.served_at) = (bytes, due.min(now));
        }
    }

    fn recent_at(&self, now: Instant) -> (u64, u64, Instant) {
        let (_, current, since) = self.recent;
        match now.micros_since(since) / (1000 * LATE_MILLIS) {
            0 => self.recent,
            1 => (current, 0, since.plus_millis(LATE_MILLIS)),
            _ => (0, 0, now),
        }
    }

    /// The bytes that may be added to those in flight. The window is what the route has delivered
    /// in the last half second at most, so it keeps a fast route busy and a slow one's queue short.
    pub(super) fn credit(&self, now: Instant) -> u64 {
        let (previous, current, _) = self.recent_at(now);
        (WINDOW_BYTES_MIN + previous + current).saturating_sub(self.sent - self.answered)
    }

    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.due()
            .is_some_and(|due| due.plus_millis(SUSPECT_MILLIS) <= now)
    }

    /// Whether work waits for long, even if the route is not at fault.
    pub(super) fn has_backlog(&self, now: Instant) -> bool {
        self.marks
            .front()
            .is_some_and(|it| it.1.plus_millis(SUSPECT_MILLIS) <= now)
    }

    /// Forgets the delay so far, because the route is not its cause.
    pub(super) fn excuse(&mut self, now: Instant) {
        self.served_at = now;
    }

    /// Forgets the work in flight, which is repeated on a new route.
    pub(super) fn restart(&mut self) {
        self.marks.clear();
        (self.marked, self.answered) = (self.sent, self.sent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The milliseconds after which work is overdue, if it is sent and delivered at these rates.
    fn overdue_after(offered: u64, delivered: u64, round_trip_millis: u64) -> Option<u64> {
        let (mut flow, mut marks) = (Flow::default(), VecDeque::new());
        (0..60_000).step_by(10).find(|millis| {
            let now = Instant(0).plus_millis(*millis);
            let full = flow.add(10 * offered as usize, now);
            let mark = full.or_else(|| flow.take_mark(now));
            marks.extend(mark.map(|mark| (mark, millis + round_trip_millis)));
            while let Some((mark, _)) =
                marks.pop_front_if(|it| it.0 <= delivered * millis && it.1 <= *millis)
            {
                flow.note_response(mark, now);
            }
            flow.is_overdue(now)
        })
    }

    #[test]
    fn busy_or_distant_route_is_never_overdue() {
        for (offered, delivered, round_trip) in [(4_000, 2_000, 0), (1, 100, 60), (900, 5_000, 600)]
        {
            assert_eq!(overdue_after(offered, delivered, round_trip), None);
        }
    }

    #[test]
    fn stalled_or_slow_route_is_soon_overdue() {
        for (offered, delivered) in [(1, 0), (100_000, 0), (1_000, 500), (100, 10)] {
            let millis = overdue_after(offered, delivered, 0);
            assert!(
                millis.is_some_and(|it| it <= 2_500),
                "{offered}: {millis:?}"
            );
        }
    }

    #[test]
    fn large_message_gets_the_time_that_it_needs_at_the_minimum_rate() {
        let mut flow = Flow::default();
        assert!(flow.add(16_000_000, Instant(0)).is_some());
        let are_overdue = [16_000, 17_000].map(|it| flow.is_overdue(Instant(0).plus_millis(it)));
        assert_eq!(are_overdue, [false, true]);
    }

    /// The delivered bytes per millisecond and the longest delay of a sender that uses all credit.
    fn saturate(bytes_per_milli: u64, round_trip_millis: u64) -> (u64, u64) {
        let (mut flow, mut marks) = (Flow::default(), VecDeque::new());
        let (mut busy_until, mut longest) = (0, 0);
        for millis in 0..20_000 {
            let now = Instant(0).plus_millis(millis);
            while flow.credit(now) > 0 {
                busy_until = busy_until.max(millis) + MARK_BYTES.div_ceil(bytes_per_milli);
                let mark = flow.add(MARK_BYTES as usize, now);
                marks.extend(mark.map(|it| (it, busy_until + round_trip_millis)));
                longest = longest.max(busy_until - millis);
            }
            while let Some((mark, _)) = marks.pop_front_if(|it| it.1 <= millis) {
                flow.note_response(mark, now);
            }
            assert!(!flow.is_overdue(now));
        }
        (flow.answered / 20_000, longest)
    }

    #[test]
    fn window_keeps_a_route_busy_and_its_queue_short() {
        for (rate, round_trip) in [(1_024, 0), (2_048, 60), (131_072, 0), (131_072, 150)] {
            let (delivered, delay) = saturate(rate, round_trip);
            assert!(delivered >= rate * 9 / 10, "{rate}: {delivered}");
            assert!(delay <= 2_000, "{rate}: {delay} ms");
        }
    }

    #[test]
    fn mark_is_repeated_until_it_is_answered() {
        let (mut flow, at) = (Flow::default(), |millis| Instant(0).plus_millis(millis));
        flow.add(10, at(1_000));
        assert_eq!(
            [1_000, 1_200, 1_500].map(|it| flow.take_mark(at(it))),
            [Some(10), None, Some(10)]
        );
        flow.note_response(11, at(1_500));
        assert!(flow.is_overdue(at(2_000)));
        flow.note_response(10, at(2_000));
        assert_eq!(flow.take_mark(at(9_000)), None);
    }
}
