//! Watches a socket whose input the session does not take now.
//!
//! The end of such a connection is behind its unread input, so no read finds it. A client that a
//! rate slows has a further risk. If it exits, the next heartbeat makes its operating system
//! discard all that it has not sent yet, so its input is fetched early.
//!
//! Invariant: all connections together fetch at most [`NODE_BYTES_MAX`] early.

use std::future::Future as _;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::io::{AsyncRead as _, Interest, ReadBuf};
use warren_cluster_core::ids::Instant;

use crate::scratch;
use crate::socket::Socket;

/// The interval at which a socket is checked for a client that has gone.
const CHECK_MILLIS: u64 = 5_000;
/// Linux buffers up to 4 MiB for a sender by default, and 6 MiB for a receiver.
pub(crate) const BYTES_MAX: usize = 8 << 20;
const NODE_BYTES_MAX: usize = 64 << 20;
const READ_BYTES: usize = 64 << 10;

static NODE_BYTES: AtomicUsize = AtomicUsize::new(0);

pub(crate) struct UnreadInput {
    pub(crate) check_at: Instant,
    /// This connection's part of [`NODE_BYTES`].
    fetched: usize,
    /// The input has reached a limit, so the client is no short job and gains nothing from more.
    pub(crate) is_endless: bool,
}

impl UnreadInput {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            check_at: now.plus_millis(CHECK_MILLIS),
            fetched: 0,
            is_endless: false,
        }
    }

    /// Whether the client has closed its socket, or has been unreachable for longer than its
    /// heartbeats allow. TCP keepalive finds an unreachable client that gets no heartbeats.
    pub(crate) fn is_gone(&mut self, stream: &Socket, silence_ms: u64, now: Instant) -> bool {
        self.check_at = now.plus_millis(CHECK_MILLIS);
        let Some(tcp) = stream.tcp() else {
            return false;
        };
        let ready = pin!(tokio::task::unconstrained(tcp.ready(Interest::READABLE)));
        let is_closed = match ready.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(ready) => ready.map_or(true, |it| it.is_read_closed()),
            Poll::Pending => false,
        };
        let silence = Duration::from_millis(silence_ms);
        is_closed || silence_ms > 0 && warren_platform::unacknowledged_for(tcp) > silence
    }

    /// Appends the bytes that have arrived to the unconsumed `input`, as far as the limits allow.
    pub(crate) fn fetch(&mut self, stream: &mut Socket, input: &mut Vec<u8>) {
        let free = NODE_BYTES_MAX.saturating_sub(NODE_BYTES.load(Relaxed));
        if !self.is_endless {
            let limit = BYTES_MAX.min(input.len() + free);
            read_arrived(stream, input, limit);
            self.is_endless = input.len() >= limit;
        }
        self.count(input.len());
    }

    /// Updates the number of unconsumed bytes.
    fn count(&mut self, bytes: usize) {
        NODE_BYTES.fetch_add(bytes, Relaxed);
        NODE_BYTES.fetch_sub(std::mem::replace(&mut self.fetched, bytes), Relaxed);
    }
}

impl Drop for UnreadInput {
    fn drop(&mut self) {
        self.count(0);
    }
}

/// Appends the input that has already arrived, until `input` has `limit` bytes.
pub(crate) fn read_arrived(stream: &mut Socket, input: &mut Vec<u8>, limit: usize) {
    let reading = std::future::poll_fn(|cx| {
        scratch::with(|buffer| {
            buffer.resize(buffer.len().max(READ_BYTES), 0);
            while input.len() < limit {
                let mut piece = ReadBuf::new(buffer);
                match Pin::new(&mut *stream).poll_read(cx, &mut piece) {
                    Poll::Ready(Ok(())) if !piece.filled().is_empty() => {
                        input.extend_from_slice(piece.filled());
                    }
                    _ => break,
                }
            }
        });
        Poll::Ready(())
    });
    // The task's budget would end the reads early.
    let reading = pin!(tokio::task::unconstrained(reading));
    _ = reading.poll(&mut Context::from_waker(Waker::noop()));
}
