//! Writes the outgoing messages of one connection.
//!
//! Normally the connection's task writes. A thread outside the runtime writes directly if the
//! connection is free, because waking the runtime costs more than the write and adds latency.
//!
//! Invariants:
//! - One thread writes at a time, in queue order. A thread that finds the connection busy wakes the
//!   task instead of waiting, and the task leaves the work to the current writer.
//! - After a direct write, the thread checks the queue again and wakes the task if necessary, so no
//!   message is missed.
//! - Only the task continues a partial write, because the socket wakes the last writer that tried.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;

use super::queue::{Queue, weight};

/// The maximum bytes that are taken from the queue at a time.
const WRITE_BYTES_LIMIT: usize = 1 << 20;
/// The maximum number of slices per write. The system's limit is 1,024.
const SLICES_LIMIT: usize = 64;
/// The maximum bytes that a sending thread writes directly. Larger amounts are left to the task,
/// because encrypting them would delay that thread.
const DIRECT_BYTES_LIMIT: usize = 16 << 10;

/// The writing half of a connection.
type Out = Box<dyn AsyncWrite + Send + Unpin>;

/// One connection's send queue and writer.
pub(super) struct Outlet {
    pub(super) queue: Queue,
    /// The connection's writer, or `None` while there is no connection.
    writer: Mutex<Option<Writer>>,
    /// Wakes the task.
    wake: Notify,
}

struct Writer {
    out: Out,
    /// The slices that were taken from the queue, and are not written yet.
    slices: VecDeque<Bytes>,
    /// The [`weight`] of `slices` when they were taken.
    weight: usize,
    is_flushed: bool,
    /// An error of a direct write, which the task will report.
    fault: Option<io::Error>,
}

impl Outlet {
    pub(super) fn new(queue: Queue) -> Self {
        Self {
            queue,
            writer: Mutex::default(),
            wake: Notify::new(),
        }
    }

    /// Gets the queued messages written. `is_asleep` means that all threads of the runtime are
    /// parked. Otherwise a running thread reaches the task without a wake-up, and writes later
    /// messages too.
    pub(super) fn wake(&self, is_asleep: bool) {
        if !is_asleep || self.queue.bytes() > DIRECT_BYTES_LIMIT || !self.write_now() {
            self.wake.notify_one();
        }
    }

    /// Drops the queued messages, because the connection is lost.
    pub(super) fn shut(&self) {
        self.queue.shut();
        self.wake.notify_one();
    }

    /// Accepts no more messages. The task ends when the queued ones are written.
    pub(super) fn drain(&self) {
        self.queue.drain();
        self.wake.notify_one();
    }

    /// Writes the queued messages on this thread. Returns false if the task must take over.
    fn write_now(&self) -> bool {
        let Some(mut held) = self.try_writer() else {
            return false;
        };
        let Some(writer) = held.as_mut().filter(|writer| !writer.is_midway()) else {
            return false;
        };
        let written = writer.poll(&mut Context::from_waker(Waker::noop()), &self.queue);
        let is_done = match written {
            Poll::Ready(Ok(())) => true,
            Poll::Ready(Err(error)) => {
                writer.fault = Some(error);
                false
            }
            Poll::Pending => false,
        };
        drop(held);
        // The queue is checked again, because the task may have been woken during this write and
        // have found the writer locked.
        is_done && self.queue.is_idle()
    }

    /// Writes messages to `out` until the queue is closed, and then shuts `out` down.
    ///
    /// # Errors
    /// If a write fails, including a direct write by another thread.
    pub(super) async fn serve(&self, out: Out) -> io::Result<()> {
        let serving = Serving::begin(self, out);
        loop {
            // This subscribes before the queue is checked, so that no wake-up is missed.
            let woken = self.wake.notified();
            let is_over = std::future::poll_fn(|context| self.poll(context)).await?;
            if is_over {
                break;
            }
            woken.await;
        }
        serving.end().shutdown().await
    }

    /// Writes the queued messages for the task. Returns true if the queue is closed.
    fn poll(&self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let Some(mut held) = self.try_writer() else {
            // The thread that holds the writer wakes the task if messages remain.
            return Poll::Ready(Ok(false));
        };
        let Some(writer) = held.as_mut() else {
            return Poll::Ready(Ok(true));
        };
        // This is read before the queue is emptied. A later close wakes the task again.
        let is_over = self.queue.is_closed();
        ready!(writer.poll(context, &self.queue))?;
        drop(held);
        Poll::Ready(Ok(is_over))
    }

    /// Returns `None` if another thread is writing.
    fn try_writer(&self) -> Option<MutexGuard<'_, Option<Writer>>> {
        match self.writer.try_lock() {
            Ok(held) => Some(held),
            Err(TryLockError::WouldBlock) => None,
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
        }
    }
}

impl Writer {
    /// Whether there is a partial write or an error, which only the task may handle.
    fn is_midway(&self) -> bool {
        !self.slices.is_empty() || !self.is_flushed || self.fault.is_some()
    }

    /// Writes the remaining slices and all queued messages.
    fn poll(&mut self, context: &mut Context<'_>, queue: &Queue) -> Poll<io::Result<()>> {
        if let Some(fault) = self.fault.take() {
            return Poll::Ready(Err(fault));
        }
        loop {
            if self.slices.is_empty() {
                queue.take(self.weight, &mut self.slices, WRITE_BYTES_LIMIT);
                self.weight = weight(&self.slices);
            }
            if self.slices.is_empty() {
                break;
            }
            self.is_flushed = false;
            ready!(self.poll_slices(context))?;
        }
        if !self.is_flushed {
            ready!(Pin::new(&mut self.out).poll_flush(context))?;
            self.is_flushed = true;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_slices(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.slices.is_empty() {
            let mut vector = [IoSlice::new(&[]); SLICES_LIMIT];
            let count = self.slices.len().min(SLICES_LIMIT);
            for (place, slice) in vector.iter_mut().zip(self.slices.iter()) {
                *place = IoSlice::new(slice);
            }
            let out = Pin::new(&mut self.out);
            let mut written = ready!(out.poll_write_vectored(context, &vector[..count]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            while let Some(first) = self.slices.front_mut() {
                if written < first.len() {
                    first.advance(written);
                    break;
                }
                written -= first.len();
                self.slices.pop_front();
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Installs a connection's writer, and removes it however the task ends.
struct Serving<'a>(&'a Outlet);

impl<'a> Serving<'a> {
    fn begin(outlet: &'a Outlet, out: Out) -> Self {
        *lock(&outlet.writer) = Some(Writer {
            out,
            slices: VecDeque::new(),
            weight: 0,
            is_flushed: true,
            fault: None,
        });
        Self(outlet)
    }

    /// Removes the writer and returns its connection.
    fn end(self) -> Out {
        let writer = lock(&self.0.writer).take();
        writer.expect("taken at the end alone").out
    }
}

impl Drop for Serving<'_> {
    fn drop(&mut self) {
        *lock(&self.0.writer) = None;
    }
}

fn lock(writer: &Mutex<Option<Writer>>) -> MutexGuard<'_, Option<Writer>> {
    writer.lock().unwrap_or_else(PoisonError::into_inner)
}

impl std::fmt::Debug for Outlet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outlet")
            .field("queue", &self.queue)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, DuplexStream, duplex};
    use tokio::task::JoinHandle;
    use tokio::time::timeout;

    use super::super::frame::{self, HEAD_BYTES};
    use super::*;

    const WITHIN: Duration = Duration::from_secs(20);

    /// Starts an outlet on a pipe that buffers `room` bytes, and returns the pipe's other end too.
    async fn served(room: usize) -> (Arc<Outlet>, DuplexStream, JoinHandle<io::Result<()>>) {
        let outlet = Arc::new(Outlet::new(Queue::new(1 << 20, 1 << 20)));
        outlet.queue.open();
        let (near, far) = duplex(room);
        let serving = Arc::clone(&outlet);
        let task = tokio::spawn(async move { serving.serve(Box::new(near)).await });
        while lock(&outlet.writer).is_none() {
            tokio::task::yield_now().await;
        }
        (outlet, far, task)
    }

    fn push(outlet: &Outlet, message: &[u8]) {
        assert!(outlet.queue.push([Bytes::copy_from_slice(message)]));
    }

    /// The number of bytes that can be read without letting other tasks run.
    fn readable_now(far: &mut DuplexStream) -> usize {
        let mut bytes = [0; 1024];
        let mut buffer = tokio::io::ReadBuf::new(&mut bytes);
        let mut context = Context::from_waker(Waker::noop());
        let read = tokio::io::AsyncRead::poll_read(Pin::new(far), &mut context, &mut buffer);
        if let Poll::Ready(read) = read {
            read.expect("reads");
        }
        buffer.filled().len()
    }

    async fn read(far: &mut DuplexStream) -> Vec<u8> {
        let read = timeout(WITHIN, frame::read(far, 1 << 20)).await;
        read.expect("in time").expect("a message").1.to_vec()
    }

    #[tokio::test]
    async fn sender_writes_directly_while_the_runtime_is_parked() {
        let (outlet, mut far, _task) = served(1 << 10).await;
        push(&outlet, b"one");
        outlet.wake(false);
        assert_eq!(readable_now(&mut far), 0, "left to the task");
        outlet.wake(true);
        assert_eq!(readable_now(&mut far), HEAD_BYTES + 3);
        assert_eq!(outlet.queue.bytes(), 0);
    }

    #[tokio::test]
    async fn large_message_is_left_to_the_task() {
        let (outlet, mut far, _task) = served(1 << 20).await;
        let message = vec![7; DIRECT_BYTES_LIMIT + 1];
        push(&outlet, &message);
        outlet.wake(true);
        assert_eq!(readable_now(&mut far), 0);
        assert_eq!(read(&mut far).await, message);
    }

    #[tokio::test]
    async fn task_completes_a_partial_direct_write() {
        let (outlet, mut far, task) = served(8).await;
        push(&outlet, b"longer than there is room for");
        outlet.wake(true);
        push(&outlet, b"another");
        outlet.wake(true);
        outlet.drain();
        assert_eq!(read(&mut far).await, b"longer than there is room for");
        assert_eq!(read(&mut far).await, b"another");
        let ended = timeout(WITHIN, task).await.expect("in time");
        ended.expect("no panic").expect("ends");
        assert_eq!(far.read(&mut [0]).await.expect("reads"), 0, "shut down");
        assert!(lock(&outlet.writer).is_none());
    }

    #[tokio::test]
    async fn task_reports_the_error_of_a_direct_write() {
        let (outlet, far, task) = served(1 << 10).await;
        drop(far);
        push(&outlet, b"to nobody");
        outlet.wake(true);
        let ended = timeout(WITHIN, task).await.expect("in time");
        let error = ended.expect("no panic").expect_err("a fault");
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_senders_keep_their_order_and_lose_nothing() {
        const THREADS: u8 = 3;
        const MESSAGES: u32 = 2000;
        let (outlet, mut far, task) = served(256).await;
        let threads = (0..THREADS).map(|thread| {
            let outlet = Arc::clone(&outlet);
            std::thread::spawn(move || {
                for number in 0..MESSAGES {
                    let mut message = vec![thread];
                    message.extend(number.to_le_bytes());
                    while !outlet.queue.push([Bytes::copy_from_slice(&message)]) {
                        std::thread::yield_now();
                    }
                    outlet.wake(number % 3 != 0);
                }
            })
        });
        let threads: Vec<_> = threads.collect();
        let mut next = [0; THREADS as usize];
        for _ in 0..u32::from(THREADS) * MESSAGES {
            let message = read(&mut far).await;
            let number = u32::from_le_bytes(message[1..].try_into().expect("four bytes"));
            let next = &mut next[usize::from(message[0])];
            assert_eq!(number, *next);
            *next += 1;
        }
        for thread in threads {
            thread.join().expect("no panic");
        }
        outlet.drain();
        let ended = timeout(WITHIN, task).await.expect("in time");
        ended.expect("no panic").expect("ends");
        assert_eq!(outlet.queue.bytes(), 0);
    }
}
