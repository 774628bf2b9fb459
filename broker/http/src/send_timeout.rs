//! Times out clients that read a response too slowly. A client that reads a few bytes now and then
//! looks alive to the kernel, and could hold a list or export slot for days.
//!
//! Invariant: the timer starts only when a write would block.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// Bytes that earn a client its time anew.
const STRETCH_BYTES: usize = 256 << 10;

pub(super) struct SendTimeout {
    limit: Duration,
    /// The end of the time, and the bytes that the client has taken in it.
    stretch: Option<(Instant, usize)>,
    /// A timer that is moved only once it has fired: idle threads keep away from the timers' lock.
    timer: Option<Pin<Box<Sleep>>>,
    has_expired: bool,
}

impl SendTimeout {
    pub(super) fn new(limit: Duration) -> Self {
        Self {
            limit,
            stretch: None,
            timer: None,
            has_expired: false,
        }
    }

    pub(super) fn has_expired(&self) -> bool {
        self.has_expired
    }

    pub(super) fn sent(&mut self, bytes: usize) {
        self.stretch.take_if(|(_, taken)| {
            *taken += bytes;
            *taken >= STRETCH_BYTES
        });
    }

    pub(super) fn flushed(&mut self) {
        self.stretch = None;
    }

    /// Passes on what the socket has said, or an error in place of a wait that is too long.
    pub(super) fn limit<T>(
        &mut self,
        cx: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            return polled;
        }
        let begin = || (Instant::now() + self.limit, 0);
        let (end, _) = *self.stretch.get_or_insert_with(begin);
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(end)));
        while timer.as_mut().poll(cx).is_ready() {
            if timer.deadline() >= end {
                self.has_expired = true;
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            timer.as_mut().reset(end);
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_lite::future::poll_once;

    use super::*;

    #[tokio::test]
    async fn a_whole_stretch_or_a_flush_earns_new_time_and_a_trickle_none() {
        for (bytes, is_flushed, expires) in [
            (STRETCH_BYTES - 2, false, true),
            (STRETCH_BYTES - 1, false, false),
            (0, true, false),
        ] {
            let mut timeout = SendTimeout::new(Duration::ZERO);
            let waited = poll_fn(|cx| timeout.limit::<()>(cx, Poll::Pending)).await;
            assert!(waited.is_err() && timeout.has_expired());
            timeout.limit = Duration::from_secs(3600);
            timeout.sent(bytes);
            timeout.sent(1);
            if is_flushed {
                timeout.flushed();
            }
            let again = poll_once(poll_fn(|cx| timeout.limit::<()>(cx, Poll::Pending))).await;
            assert_eq!(again.is_some(), expires, "{bytes}");
        }
    }
}
