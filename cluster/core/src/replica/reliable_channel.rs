//! A reliable, ordered channel between a leader and a node, on top of a lossy link.
//!
//! Invariants:
//! - Sequence numbers ascend from 1 without gaps.
//! - Items are kept until they are acknowledged, and at most one [`Window`] of them is in flight.
//! - A timeout resends one item, with exponential backoff, because the receiver may only be slow.
//! - Repeated reports of the same gap cause one retransmission.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::broken;
use crate::ids::{Instant, Seq};
use crate::send_buffer::Parts;
use crate::timing::RETRY_MILLIS;

/// The maximum number of times that the timeout doubles.
const DOUBLINGS_MAX: u32 = 2;
/// Further reports of the same gap are ignored for this long, because each item that was in flight
/// behind the lost one reports it.
const SAME_GAP_MILLIS: u64 = 300;
/// The capacity that an empty sender keeps.
const ITEMS_KEPT: usize = 64;

/// An amount of data. As a limit, it can be exceeded by one item.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Window {
    pub(crate) bytes: usize,
    /// The inputs or effects in these bytes, which determine the receiver's work.
    pub(crate) count: usize,
}

impl Window {
    fn fills(self, limit: Self) -> bool {
        let is_full = self.bytes >= limit.bytes || self.count >= limit.count;
        is_full && !broken!("unbounded_retransmission")
    }

    fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.count += other.count;
    }

    fn subtract(&mut self, other: Self) {
        self.bytes -= other.bytes;
        self.count -= other.count;
    }
}

/// The sending end of a channel.
#[derive(Debug, Default)]
pub(crate) struct Sender {
    /// The number of the newest item.
    last: Seq,
    unacked: VecDeque<(Parts, Window)>,
    unacked_size: Window,
    /// The length and size of the prefix of `unacked` that is in flight.
    sent: usize,
    sent_size: Window,
    /// When the retransmission timer started.
    sent_at: Instant,
    /// Timeouts since the last acknowledgement.
    timeouts: u32,
    ignores_gaps_until: Instant,
}

/// The receiving end of a channel.
#[derive(Debug, Default)]
pub(crate) struct Receiver {
    /// The last item that arrived in order.
    pub(crate) received: Seq,
    /// The last item that was acknowledged to the sender.
    acked: Seq,
    /// An item was dropped, so the sender must retransmit.
    gap: bool,
}

impl Sender {
    /// Queues an item that contains `count` inputs or effects, and returns its number.
    pub(crate) fn push(&mut self, parts: Parts, count: usize) -> Seq {
        let bytes = parts.iter().map(Bytes::len).sum();
        let size = Window { bytes, count };
        self.unacked_size.add(size);
        self.unacked.push_back((parts, size));
        self.last.0 += 1;
        self.last
    }

    /// The next item to transmit, if the window has space for it.
    pub(crate) fn transmit(&mut self, window: Window, now: Instant) -> Option<(Seq, Parts)> {
        let (parts, size) = self.unacked.get(self.sent)?;
        if self.sent == 0 {
            self.sent_at = now;
        } else if self.timeouts > 0 || self.sent_size.fills(window) {
            return None;
        }
        let seq = Seq(self.first().0 + self.sent as u64);
        self.sent += 1;
        self.sent_size.add(*size);
        Some((seq, parts.clone()))
    }

    /// Handles the receiver's acknowledgement of all items up to `upto`.
    pub(crate) fn acked(&mut self, upto: Seq, now: Instant) {
        while self.first() <= upto
            && let Some((_, size)) = self.unacked.pop_front()
        {
            self.unacked_size.subtract(size);
            if self.sent > 0 {
                self.sent -= 1;
                self.sent_size.subtract(size);
            }
            (self.sent_at, self.timeouts, self.ignores_gaps_until) = (now, 0, Instant(0));
        }
        if self.unacked.is_empty() {
            self.unacked.shrink_to(ITEMS_KEPT);
        }
    }

    /// Treats all items in flight as lost, for example after a reconnection.
    pub(crate) fn rewind(&mut self) {
        (self.sent, self.sent_size, self.timeouts) = (0, Window::default(), 0);
    }

    /// Handles the receiver's report that it has dropped items because an earlier one was missing.
    pub(crate) fn gap_reported(&mut self, now: Instant) {
        if self.ignores_gaps_until <= now || broken!("unbounded_retransmission") {
            self.ignores_gaps_until = now.plus_millis(SAME_GAP_MILLIS);
            self.rewind();
        }
    }

    /// Runs the retransmission timer. Returns true if there is an item to transmit again.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        let timeouts = self.timeouts;
        let is_due = self.sent > 0 && self.sent_at.plus_millis(RETRY_MILLIS << timeouts) <= now;
        if is_due {
            self.rewind();
            if !broken!("unbounded_retransmission") {
                self.timeouts = (timeouts + 1).min(DOUBLINGS_MAX);
            }
        }
        is_due
    }

    /// The first number that is not acknowledged.
    pub(crate) fn first(&self) -> Seq {
        Seq(self.last.0 + 1 - self.unacked.len() as u64)
    }

    /// The number of unacknowledged inputs or effects.
    pub(crate) fn count(&self) -> usize {
        self.unacked_size.count
    }

    /// The size of all unacknowledged items.
    pub(crate) fn bytes(&self) -> usize {
        self.unacked_size.bytes
    }

    /// Whether an item could be delayed if `more` is queued before it.
    pub(crate) fn would_delay(&self, mut more: Window, window: Window) -> bool {
        more.add(self.unacked_size);
        self.timeouts > 0 || more.fills(window)
    }

    /// Whether a new item would have to wait. The source should then pause.
    pub(crate) fn is_full(&self, window: Window) -> bool {
        self.unacked_size.fills(window)
    }
}

impl Receiver {
    /// Returns whether this item is the next one. If not, the caller drops it.
    pub(crate) fn take(&mut self, seq: Seq) -> bool {
        let next = seq.0 == self.received.0 + 1;
        if next {
            self.received = seq;
        } else {
            self.gap |= seq > self.received;
            self.repeat_ack();
        }
        next
    }

    /// Whether [`Self::take_ack`] would return an acknowledgement.
    pub(crate) fn has_ack(&self) -> bool {
        self.acked != self.received || self.gap
    }

    /// Whether the sender may be waiting for the acknowledgement. That applies to the first one, to
    /// a repeated one, and to the report of a gap.
    pub(crate) fn is_ack_urgent(&self) -> bool {
        self.has_ack() && (self.acked == Seq(0) || self.gap)
    }

    /// The acknowledgement to send, if one is due: the last item received, and whether all later
    /// items must be resent.
    pub(crate) fn take_ack(&mut self) -> Option<(Seq, bool)> {
        if !self.has_ack() {
            return None;
        }
        self.acked = self.received;
        Some((self.received, std::mem::take(&mut self.gap)))
    }

    /// Makes the acknowledgement due again, because the last one may have been lost.
    pub(crate) fn repeat_ack(&mut self) {
        self.acked = Seq(0);
    }

    /// Makes the next acknowledgement request a retransmission, because an item was dropped.
    pub(crate) fn request_resend(&mut self) {
        self.gap = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Window = Window {
        bytes: 100,
        count: 3,
    };

    fn sender_with(lengths: &[usize]) -> Sender {
        let mut sender = Sender::default();
        for &length in lengths {
            sender.push([vec![0; length].into()].into(), 1);
        }
        sender
    }

    fn transmitted(sender: &mut Sender, millis: u64) -> Vec<u64> {
        let now = Instant(0).plus_millis(millis);
        sender.expire(now);
        let items = std::iter::from_fn(|| sender.transmit(WINDOW, now));
        items.map(|(seq, _)| seq.0).collect()
    }

    #[test]
    fn window_limits_the_count_and_the_bytes_in_flight() {
        let mut sender = sender_with(&[1, 1, 1, 500, 1]);
        assert_eq!(transmitted(&mut sender, 0), [1, 2, 3]);
        sender.acked(Seq(3), Instant(0));
        assert_eq!(transmitted(&mut sender, 0), [4]);
        assert!(sender.is_full(WINDOW));
        sender.acked(Seq(4), Instant(0));
        assert_eq!(transmitted(&mut sender, 0), [5]);
        assert!(!sender.is_full(WINDOW));
        sender.acked(Seq(u64::MAX), Instant(0));
        assert_eq!((sender.bytes(), sender.first()), (0, Seq(6)));
    }

    #[test]
    fn timeouts_resend_one_item_with_backoff_until_it_is_acknowledged() {
        let mut sender = sender_with(&[1; 9]);
        transmitted(&mut sender, 0);
        for second in 1..=11 {
            let is_due = [1, 3, 7, 11].contains(&second);
            let expected = Vec::from_iter(is_due.then_some(1));
            assert_eq!(transmitted(&mut sender, second * 1000), expected);
        }
        sender.acked(Seq(2), Instant(0).plus_millis(11_000));
        assert_eq!(transmitted(&mut sender, 11_000), [3, 4, 5]);
    }

    #[test]
    fn repeated_reports_of_one_gap_resend_the_window_once() {
        let mut sender = sender_with(&[1; 9]);
        transmitted(&mut sender, 0);
        for expected in [vec![1, 2, 3], Vec::new()] {
            sender.gap_reported(Instant(0));
            assert_eq!(transmitted(&mut sender, 0), expected);
        }
        sender.acked(Seq(1), Instant(0));
        sender.gap_reported(Instant(0));
        assert_eq!(transmitted(&mut sender, 0), [2, 3, 4]);
    }

    #[test]
    fn acknowledgement_is_urgent_for_the_first_item_a_duplicate_and_a_gap() {
        let mut receiver = Receiver::default();
        for (seq, is_urgent) in [(1, true), (2, false), (2, true), (3, false), (5, true)] {
            receiver.take(Seq(seq));
            assert_eq!(receiver.is_ack_urgent(), is_urgent, "item {seq}");
            assert!(receiver.take_ack().is_some());
            assert!(!receiver.has_ack() && !receiver.is_ack_urgent());
        }
    }

    #[test]
    fn item_after_a_gap_is_dropped_and_requested_again() {
        let mut receiver = Receiver::default();
        assert!(receiver.take(Seq(1)));
        assert_eq!(receiver.take_ack(), Some((Seq(1), false)));
        assert_eq!(receiver.take_ack(), None);
        assert!(!receiver.take(Seq(3)));
        assert_eq!(receiver.take_ack(), Some((Seq(1), true)));
        assert!(receiver.take(Seq(2)));
        assert!(!receiver.take(Seq(2)), "twice");
        assert_eq!(receiver.take_ack(), Some((Seq(2), false)));
    }
}
