//! Limits how far a connection's reads can run ahead of the lane.
//!
//! A consumer gets at most one delivery window each time its credit passes through the lane. Other
//! threads can decode publishes while the lane is busy, so a publisher needs a limit per pass too.
//! Otherwise megabytes of publishes would queue in front of every credit and acknowledgement.
//! A publisher of a lagging queue also waits for a permit ([`crate::consumer_lag`]).
//!
//! Invariants:
//! - While its publishes wait for the lane, a connection starts no read beyond [`WINDOW_BYTES`].
//!   The last read can add 256 KiB, or only another window if the connection is contended.
//! - The wait depends only on this node's threads, and never on a disk, a peer or a client.

use std::pin::Pin;
use std::task::{Context, Poll};

/// The bytes after which a connection waits for the lane, and the size of a read after such a wait.
/// It is a quarter of a consumer's delivery window, so that a lagging consumer catches up.
pub(crate) const WINDOW_BYTES: usize = 64 * 1024;

/// `R` is the lane's receipt for submitted work, and `P` the permit of a lagging queue.
pub(crate) struct ReadWindow<R, P> {
    /// The bytes that were read since the window last opened.
    read_bytes: usize,
    /// The receipt for the newest publishes, unless the lane is known to have handled them.
    receipt: Option<R>,
    permit: Option<P>,
    is_waiting: bool,
    /// The window last opened after a wait for the lane, or with a permit.
    is_contended: bool,
}

impl<R, P: Future<Output = ()> + Unpin> ReadWindow<R, P> {
    pub(crate) fn new() -> Self {
        Self {
            read_bytes: 0,
            receipt: None,
            permit: None,
            is_waiting: false,
            is_contended: false,
        }
    }

    pub(crate) fn record_read(&mut self, bytes: usize) {
        self.read_bytes += bytes;
    }

    pub(crate) fn record_publishes(&mut self, receipt: R) {
        self.receipt = Some(receipt);
    }

    /// Whether the connection may read. Otherwise its task is woken when it should ask again.
    pub(crate) fn may_read(
        &mut self,
        cx: &mut Context<'_>,
        poll_handled: impl FnOnce(&mut R, &Context<'_>) -> Poll<()>,
        request_permit: impl FnOnce() -> Option<P>,
    ) -> bool {
        if self.read_bytes < WINDOW_BYTES {
            return true;
        }
        let has_waited = std::mem::replace(&mut self.is_waiting, true);
        if let Some(receipt) = &mut self.receipt {
            if poll_handled(receipt, cx).is_pending() {
                return false;
            }
            self.receipt = None;
            self.permit = self.permit.take().or_else(request_permit);
        }
        if let Some(permit) = &mut self.permit
            && Pin::new(permit).poll(cx).is_pending()
        {
            return false;
        }
        *self = Self {
            is_contended: has_waited || self.permit.is_some(),
            ..Self::new()
        };
        true
    }

    /// Whether a read must not exceed [`WINDOW_BYTES`]. Larger reads make larger batches, which
    /// cost less.
    pub(crate) fn is_contended(&self) -> bool {
        self.is_contended
    }

    /// Whether the last call of [`Self::may_read`] returned false.
    pub(crate) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Whether a lagging queue is the reason for the wait.
    pub(crate) fn waits_for_permit(&self) -> bool {
        self.permit.is_some()
    }
}

#[cfg(test)]
mod model_tests;

#[cfg(test)]
mod tests {
    use std::future::{Pending, pending};
    use std::task::Waker;

    use warren_broker_core::endpoint::EndpointOptions;

    use super::*;

    /// Each receipt is the total of the bytes that the connection has read.
    type Window = ReadWindow<usize, Pending<()>>;

    /// The lane has handled the receipts up to `handled`.
    fn may_read(window: &mut Window, handled: usize, is_lagging: bool) -> bool {
        window.may_read(
            &mut Context::from_waker(Waker::noop()),
            |receipt, _| match *receipt <= handled {
                true => Poll::Ready(()),
                false => Poll::Pending,
            },
            || is_lagging.then(pending),
        )
    }

    /// Publishes in reads of this size until the window closes. Returns the new total.
    fn publish(window: &mut Window, handled: usize, read_bytes: usize) -> usize {
        let mut total = handled;
        while may_read(window, handled, false) {
            total += read_bytes;
            window.record_read(read_bytes);
            window.record_publishes(total);
        }
        total
    }

    #[test]
    fn publisher_gets_one_window_per_step_of_a_busy_lane_with_reads_of_any_size() {
        for read_bytes in [1, 100, WINDOW_BYTES - 1, WINDOW_BYTES] {
            let (mut window, mut handled) = (Window::new(), 0);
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
        let mut window = Window::new();
        let total = publish(&mut window, 0, 1024);
        assert!(!may_read(&mut window, total - 1, false));
        assert!(may_read(&mut window, total, false));
        assert!(!window.is_waiting());
    }

    #[test]
    fn reads_are_small_only_after_a_wait() {
        let mut window = Window::new();
        assert!(!window.is_contended());
        let total = publish(&mut window, 0, 1024);
        assert!(may_read(&mut window, total, false));
        assert!(window.is_contended());
        window.record_read(WINDOW_BYTES);
        window.record_publishes(total);
        assert!(may_read(&mut window, total, false));
        assert!(!window.is_contended());
    }

    #[test]
    fn publisher_of_a_lagging_queue_keeps_waiting_for_its_permit_although_the_lane_is_idle() {
        let mut window = Window::new();
        let total = publish(&mut window, 0, 1024);
        assert!(!may_read(&mut window, total, true));
        assert!(!may_read(&mut window, total, false));
    }

    #[test]
    fn acknowledgements_and_incomplete_bodies_never_wait() {
        let mut window = Window::new();
        for _ in 0..4 {
            window.record_read(WINDOW_BYTES);
            assert!(may_read(&mut window, 0, true));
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
