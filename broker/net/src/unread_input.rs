//! Watches a socket whose input the session does not take now.
//!
//! The end of such a connection is behind its unread input, so no read finds it. A client that a
//! rate slows has a further risk. If it exits, the next heartbeat makes its operating system
//! discard all that it has not sent yet, so its input is fetched early.
//!
//! Invariant: all connections together fetch at most [`NODE_BYTES_MAX`] early, and those of one
//! vhost at most [`VHOST_BYTES_MAX`].

use std::collections::BTreeMap;
use std::future::Future as _;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
const VHOST_BYTES_MAX: usize = 32 << 20;
const NODE_BYTES_MAX: usize = 128 << 20;
const READ_BYTES: usize = 64 << 10;

/// The bytes that the node's connections have fetched early, and have not consumed yet.
struct Fetched {
    total: usize,
    by_vhost: BTreeMap<Arc<str>, usize>,
}

fn fetched() -> MutexGuard<'static, Fetched> {
    static FETCHED: Mutex<Fetched> = Mutex::new(Fetched {
        total: 0,
        by_vhost: BTreeMap::new(),
    });
    FETCHED.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct UnreadInput {
    pub(crate) check_at: Instant,
    vhost: Arc<str>,
    /// This connection's part of [`Fetched`].
    fetched: usize,
    /// The input has reached [`BYTES_MAX`], so the client is no short job and gains nothing from
    /// more.
    is_endless: bool,
    /// A limit has left input in the socket.
    pub(crate) is_incomplete: bool,
}

impl UnreadInput {
    pub(crate) fn new(vhost: Arc<str>, now: Instant) -> Self {
        Self {
            check_at: now.plus_millis(CHECK_MILLIS),
            vhost,
            fetched: 0,
            is_endless: false,
            is_incomplete: false,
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
        if !self.is_endless {
            let limit = BYTES_MAX.min(input.len() + self.free_bytes());
            read_arrived(stream, input, limit);
            self.is_incomplete = input.len() >= limit;
            self.is_endless = input.len() >= BYTES_MAX;
        }
        self.count(input.len());
    }

    fn free_bytes(&self) -> usize {
        let all = fetched();
        let own = all.by_vhost.get(&self.vhost).copied().unwrap_or(0);
        let of_node = NODE_BYTES_MAX.saturating_sub(all.total);
        of_node.min(VHOST_BYTES_MAX.saturating_sub(own))
    }

    /// Updates the number of unconsumed bytes.
    fn count(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.fetched, bytes);
        if before == bytes {
            return;
        }
        let mut all = fetched();
        all.total = all.total + bytes - before;
        let own = all.by_vhost.remove(&self.vhost).unwrap_or(0) + bytes - before;
        if own > 0 {
            all.by_vhost.insert(Arc::clone(&self.vhost), own);
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_vhost_cannot_use_the_space_of_another() {
        let of = |vhost: &str| UnreadInput::new(vhost.into(), Instant(0));
        let mut greedy = of("greedy");
        greedy.count(VHOST_BYTES_MAX);
        assert_eq!(of("greedy").free_bytes(), 0);
        assert_eq!(of("other").free_bytes(), VHOST_BYTES_MAX);
        drop(greedy);
        assert_eq!(of("greedy").free_bytes(), VHOST_BYTES_MAX);
    }
}
