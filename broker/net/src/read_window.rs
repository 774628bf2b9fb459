//! Limits how far a connection's reads can run ahead of the lane.
//!
//! A consumer gets at most one delivery window each time its credit passes through the lane. Other
//! threads can decode publishes while the lane is busy, so a publisher needs a limit per pass too.
//! Otherwise megabytes of publishes would queue in front of every credit and acknowledgement.
//!
//! Invariants:
//! - A connection reads less than twice [`WINDOW_BYTES`] while its publishes wait for the lane.
//! - The wait ends with a step of the lane. It never depends on a disk, a peer or a consumer.

use std::task::Poll;

/// The size of one read, and the bytes after which a connection waits for the lane. It is a quarter
/// of a consumer's delivery window, so a consumer that has fallen behind catches up.
pub(crate) const WINDOW_BYTES: usize = 64 * 1024;

/// `R` is the lane's receipt for submitted work.
#[derive(Debug)]
pub(crate) struct ReadWindow<R> {
    /// The bytes that were read since the window last opened.
    read_bytes: usize,
    /// The receipt for the newest publishes, unless the lane is known to have handled them.
    receipt: Option<R>,
    is_waiting: bool,
}

impl<R> ReadWindow<R> {
    pub(crate) fn new() -> Self {
        Self {
            read_bytes: 0,
            receipt: None,
            is_waiting: false,
        }
    }

    pub(crate) fn record_read(&mut self, bytes: usize) {
        self.read_bytes += bytes;
    }

    pub(crate) fn record_publishes(&mut self, receipt: R) {
        self.receipt = Some(receipt);
    }

    /// Whether the connection may read. If `poll_handled` is pending, it must arrange a wake-up.
    pub(crate) fn may_read(&mut self, poll_handled: impl FnOnce(&mut R) -> Poll<()>) -> bool {
        if self.read_bytes < warren_cluster::tune!("T_SHARE", WINDOW_BYTES) {
            return true;
        }
        self.is_waiting = self.receipt.as_mut().map(poll_handled) == Some(Poll::Pending);
        if !self.is_waiting {
            *self = Self::new();
        }
        !self.is_waiting
    }

    /// Whether the last call of [`Self::may_read`] returned false.
    pub(crate) fn is_waiting(&self) -> bool {
        self.is_waiting
    }
}

#[cfg(test)]
mod tests {
    use warren_broker_core::endpoint::EndpointOptions;

    use super::*;

    /// Publishes in reads of this size until the window closes, while the lane has handled only the
    /// receipts up to `handled`. Each receipt is the connection's total of bytes.
    fn publish(window: &mut ReadWindow<usize>, handled: usize, read_bytes: usize) -> usize {
        let poll = |receipt: &mut usize| match *receipt <= handled {
            true => Poll::Ready(()),
            false => Poll::Pending,
        };
        let mut total = handled;
        while window.may_read(poll) {
            total += read_bytes;
            window.record_read(read_bytes);
            window.record_publishes(total);
        }
        total
    }

    #[test]
    fn publisher_gets_one_window_per_step_of_a_busy_lane_with_reads_of_any_size() {
        for read_bytes in [1, 100, WINDOW_BYTES - 1, WINDOW_BYTES] {
            let (mut window, mut handled) = (ReadWindow::new(), 0);
            for _ in 0..3 {
                let total = publish(&mut window, handled, read_bytes);
                assert!((WINDOW_BYTES..2 * WINDOW_BYTES).contains(&(total - handled)));
                assert!(window.is_waiting());
                handled = total;
            }
        }
    }

    #[test]
    fn window_stays_closed_until_the_newest_publishes_are_handled() {
        let mut window = ReadWindow::new();
        let total = publish(&mut window, 0, 1024);
        assert_eq!(publish(&mut window, total - 1, 1024), total - 1);
        assert!(window.may_read(|_| Poll::Ready(())));
        assert!(!window.is_waiting());
    }

    #[test]
    fn acknowledgements_and_incomplete_bodies_never_wait_for_the_lane() {
        let mut window = ReadWindow::<()>::new();
        for _ in 0..4 {
            window.record_read(WINDOW_BYTES);
            assert!(window.may_read(|()| Poll::Pending));
        }
    }

    #[test]
    fn delivery_window_covers_more_than_a_read_window_of_the_smallest_publishes() {
        // A method frame with a routing key of one byte, and a header frame without a body.
        const PUBLISH_BYTES_MIN: usize = 18 + 22;
        let delivery = EndpointOptions::default().window;
        assert!(delivery.messages as usize > WINDOW_BYTES / PUBLISH_BYTES_MIN);
        assert!(delivery.bytes as usize >= 4 * WINDOW_BYTES);
    }
}
