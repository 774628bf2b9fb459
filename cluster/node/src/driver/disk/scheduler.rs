//! Runs reads on a pool of threads, and paces background writes, within the [`Window`].
//!
//! Invariants:
//! - Reads take turns, one request at a time, so a large read does not delay a small one.
//! - While a read waits and none is running, a thread is awake.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::Mutex;
use std::thread::Thread;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use warren_cluster_core::log::disk::{Completion, Data, FileName, Token};

use super::window::{REQUEST_BYTES, Window};
use super::{Complete, Files, disk_error};
use crate::util::sync::lock;

/// A small read fetches whole blocks of this size into the page cache. A cloud disk charges no more
/// for that, and the neighbouring messages often belong to other returning consumers.
const BLOCK_BYTES: u64 = 32 << 10;
/// A read of this size probably belongs to a sequence.
const SEQUENTIAL_BYTES: usize = 512 << 10;

#[derive(Debug, Default)]
pub(super) struct Scheduler(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    window: Window,
    /// The log limits the number of reads.
    reads: BTreeMap<Token, Read>,
    /// The reads that have parts left to request.
    turns: VecDeque<Token>,
    /// The range after the last large read. It is read until the log asks for something, which
    /// keeps the disk busy while a consumer of a backlog handles that read.
    prefetch: Option<(FileName, Range<u64>)>,
    running: usize,
    awake: usize,
    parked: Vec<Thread>,
    is_stopping: bool,
}

#[derive(Debug)]
struct Read {
    file: FileName,
    offset: u64,
    len: usize,
    /// The bytes that were requested, and the buffer for the others.
    requested: usize,
    rest: BytesMut,
    /// The parts by their start. A part is shorter than requested if the file ends in it.
    parts: BTreeMap<usize, BytesMut>,
    running: usize,
    error: Option<io::Error>,
}

struct Request {
    file: FileName,
    offset: u64,
    len: usize,
    purpose: Purpose,
}

enum Purpose {
    Whole(Token),
    /// The start within the read, and the buffer.
    Part(Token, usize, BytesMut),
    /// The bytes are read only so that the page cache has them.
    Prefetch,
}

impl State {
    /// A parked thread that should be woken.
    fn take_thread(&mut self) -> Option<Thread> {
        let is_useful = self.awake == 0 || !self.window.reads_are_cached();
        let has_work = !self.turns.is_empty() || self.prefetch.is_some();
        if !has_work || self.running >= self.window.reads() || !is_useful {
            return None;
        }
        let thread = self.parked.pop()?;
        self.awake += 1;
        Some(thread)
    }

    fn next_request(&mut self) -> Option<Request> {
        if self.running >= self.window.reads() {
            return None;
        }
        let request = self.next_part().or_else(|| self.next_prefetch())?;
        self.running += 1;
        Some(request)
    }

    fn next_part(&mut self) -> Option<Request> {
        let token = self.turns.pop_front()?;
        let read = self.reads.get_mut(&token)?;
        let (file, start) = (read.file, read.requested);
        let offset = read.offset + start as u64;
        if start == 0 && (read.len <= REQUEST_BYTES || self.window.reads_are_cached()) {
            let (len, purpose) = (read.len, Purpose::Whole(token));
            self.reads.remove(&token);
            return Some(Request {
                file,
                offset,
                len,
                purpose,
            });
        }
        if start == 0 {
            read.rest = BytesMut::zeroed(read.len);
        }
        let len = read.rest.len().min(REQUEST_BYTES);
        let purpose = Purpose::Part(token, start, read.rest.split_to(len));
        (read.requested, read.running) = (start + len, read.running + 1);
        if read.requested < read.len {
            self.turns.push_back(token);
        } else if read.len >= SEQUENTIAL_BYTES && self.turns.is_empty() {
            let end = offset + len as u64;
            self.prefetch = Some((file, end..end + SEQUENTIAL_BYTES as u64));
        }
        Some(Request {
            file,
            offset,
            len,
            purpose,
        })
    }

    fn next_prefetch(&mut self) -> Option<Request> {
        let (file, range) = self.prefetch.take()?;
        let rest = range.start + REQUEST_BYTES as u64..range.end;
        self.prefetch = (!rest.is_empty()).then_some((file, rest));
        Some(Request {
            file,
            offset: range.start,
            len: REQUEST_BYTES,
            purpose: Purpose::Prefetch,
        })
    }

    /// Returns the result of the read if this was its last part.
    fn finish_part(
        &mut self,
        token: Token,
        start: usize,
        part: io::Result<BytesMut>,
    ) -> Option<io::Result<Bytes>> {
        let read = self.reads.get_mut(&token)?;
        read.running -= 1;
        match part {
            Ok(part) => _ = read.parts.insert(start, part),
            Err(error) => read.error = Some(error),
        }
        if read.running > 0 || read.requested < read.len {
            return None;
        }
        let read = self.reads.remove(&token)?;
        let mut whole = BytesMut::new();
        for (start, part) in read.parts {
            if start == whole.len() {
                // The parts are adjacent, so this copies nothing.
                whole.unsplit(part);
            }
        }
        Some(read.error.map_or_else(|| Ok(whole.freeze()), Err))
    }
}

impl Scheduler {
    /// Queues a read. The caller must unpark the thread in `woken`.
    pub(super) fn read(
        &self,
        token: Token,
        (file, offset, len): (FileName, u64, usize),
        woken: &mut Option<Thread>,
    ) {
        let read = Read {
            file,
            offset,
            len,
            requested: 0,
            rest: BytesMut::new(),
            parts: BTreeMap::new(),
            running: 0,
            error: None,
        };
        let mut state = lock(&self.0);
        state.reads.insert(token, read);
        state.turns.push_back(token);
        state.prefetch = None;
        if woken.is_none() {
            *woken = state.take_thread();
        }
    }

    /// The size of the next request of a background write.
    pub(super) fn write_bytes(&self) -> usize {
        lock(&self.0).window.write_bytes()
    }

    /// Runs one request of a background write, which must wait for the disk.
    pub(super) fn write(&self, request: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        lock(&self.0).window.is_writing = true;
        let began = Instant::now();
        let written = request();
        let mut state = lock(&self.0);
        state.window.is_writing = false;
        state.window.record(began.elapsed());
        written
    }

    /// Makes the threads return once no read waits. The caller must unpark them.
    pub(super) fn stop(&self) {
        lock(&self.0).is_stopping = true;
    }

    /// The main loop of a thread of the pool.
    pub(super) fn serve(&self, files: &Files, complete: &Complete) {
        lock(&self.0).awake += 1;
        while let Some(request) = self.wait_for_request() {
            if let Some(completion) = self.perform(request, files) {
                complete(completion);
            }
        }
    }

    fn wait_for_request(&self) -> Option<Request> {
        let me = std::thread::current();
        let mut state = lock(&self.0);
        loop {
            if let Some(request) = state.next_request() {
                let helper = state.take_thread();
                drop(state);
                helper.iter().for_each(Thread::unpark);
                return Some(request);
            }
            if state.is_stopping {
                return None;
            }
            state.awake -= 1;
            state.parked.push(me.clone());
            while !state.is_stopping && state.parked.iter().any(|it| it.id() == me.id()) {
                drop(state);
                std::thread::park();
                state = lock(&self.0);
            }
        }
    }

    fn perform(&self, request: Request, files: &Files) -> Option<Completion> {
        let Request {
            file,
            offset,
            len,
            purpose,
        } = request;
        let began = Instant::now();
        let blocks =
            offset - offset % BLOCK_BYTES..(offset + len as u64).next_multiple_of(BLOCK_BYTES);
        let is_small = matches!(purpose, Purpose::Whole(_)) && len < REQUEST_BYTES;
        files.advise(file, is_small.then_some(blocks));
        let (mut state, result) = match purpose {
            Purpose::Whole(token) => {
                let bytes = files.read_up_to(file, offset, len);
                (lock(&self.0), Some((token, bytes)))
            }
            Purpose::Part(token, start, buffer) => {
                let part = files.read_part(file, offset, buffer);
                let mut state = lock(&self.0);
                let result = state.finish_part(token, start, part);
                (state, result.map(|it| (token, it)))
            }
            Purpose::Prefetch => {
                // A read that needs these bytes reports the error.
                let _ = files.read_up_to(file, offset, len);
                (lock(&self.0), None)
            }
        };
        state.running -= 1;
        state.window.record_read(len, began.elapsed());
        let (token, result) = result?;
        let result = result.map(Data::Bytes).map_err(|error| disk_error(&error));
        // A completion can run a step of the lane, during which the disk should not be idle.
        let helper = state.take_thread();
        drop(state);
        helper.iter().for_each(Thread::unpark);
        Some(Completion { token, result })
    }
}

#[cfg(test)]
mod tests {
    use warren_cluster_core::ids::SegmentId;

    use super::*;

    #[test]
    fn small_read_overtakes_the_rest_of_a_large_one_within_the_window() {
        let (scheduler, file) = (Scheduler::default(), FileName::Segment(SegmentId(1)));
        for (token, len) in [(1, 8 * REQUEST_BYTES), (2, 100)] {
            scheduler.read(Token(token), (file, 0, len), &mut None);
        }
        let mut state = lock(&scheduler.0);
        let requests = std::iter::from_fn(|| state.next_request()).map(|it| it.len);
        let large = REQUEST_BYTES;
        assert_eq!(Vec::from_iter(requests), [large, 100]);
    }

    #[test]
    fn idle_disk_prefetches_after_a_large_read_until_the_next_read_arrives() {
        let (scheduler, file) = (Scheduler::default(), FileName::Segment(SegmentId(1)));
        let next = || {
            let mut state = lock(&scheduler.0);
            state.running = 0;
            state
                .next_request()
                .map(|it| it.offset / REQUEST_BYTES as u64)
        };
        scheduler.read(Token(1), (file, 0, SEQUENTIAL_BYTES), &mut None);
        assert!((0..6).all(|it| next() == Some(it)));
        scheduler.read(Token(2), (file, 0, 100), &mut None);
        assert_eq!([next(), next()], [Some(0), None]);
    }
}
