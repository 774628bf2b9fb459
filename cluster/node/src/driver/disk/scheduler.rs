//! Runs reads on a pool of threads, and paces background writes, within the [`Window`].
//!
//! Invariants:
//! - Reads take turns, one request at a time, so a large read does not delay a small one.
//! - While a read waits and none is running, a thread is awake.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Mutex;
use std::thread::Thread;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use warren_cluster_core::log::disk::{Completion, Data, FileName, Token};

use super::window::{REQUEST_BYTES, Window};
use super::{Complete, Files, disk_error};
use crate::util::sync::lock;

#[derive(Debug, Default)]
pub(super) struct Scheduler(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    window: Window,
    /// The log limits the number of reads.
    reads: BTreeMap<Token, Read>,
    /// The reads that have parts left to request.
    turns: VecDeque<Token>,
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
    token: Token,
    file: FileName,
    offset: u64,
    len: usize,
    /// The start within the read and the buffer, unless the request is the whole read.
    part: Option<(usize, BytesMut)>,
}

impl State {
    /// A parked thread that should be woken.
    fn take_thread(&mut self) -> Option<Thread> {
        let is_useful = self.awake == 0 || !self.window.reads_are_cached();
        if self.turns.is_empty() || self.running >= self.window.reads() || !is_useful {
            return None;
        }
        let thread = self.parked.pop()?;
        self.awake += 1;
        Some(thread)
    }

    fn next_request(&mut self) -> Option<Request> {
        let token = self
            .turns
            .pop_front_if(|_| self.running < self.window.reads())?;
        let read = self.reads.get_mut(&token)?;
        let (file, start) = (read.file, read.requested);
        let offset = read.offset + start as u64;
        self.running += 1;
        if start == 0 && (read.len <= REQUEST_BYTES || self.window.reads_are_cached()) {
            let (len, part) = (read.len, None);
            self.reads.remove(&token);
            return Some(Request {
                token,
                file,
                offset,
                len,
                part,
            });
        }
        if start == 0 {
            read.rest = BytesMut::zeroed(read.len);
        }
        let len = read.rest.len().min(REQUEST_BYTES);
        let part = Some((start, read.rest.split_to(len)));
        (read.requested, read.running) = (start + len, read.running + 1);
        self.turns
            .extend((read.requested < read.len).then_some(token));
        Some(Request {
            token,
            file,
            offset,
            len,
            part,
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
            token,
            file,
            offset,
            len,
            part,
        } = request;
        files.disable_read_ahead(file);
        let began = Instant::now();
        let (mut state, result) = match part {
            None => {
                let bytes = files.read_up_to(file, offset, len);
                (lock(&self.0), Some(bytes))
            }
            Some((start, buffer)) => {
                let part = files.read_part(file, offset, buffer);
                let mut state = lock(&self.0);
                let result = state.finish_part(token, start, part);
                (state, result)
            }
        };
        state.running -= 1;
        state.window.record_read(len, began.elapsed());
        let result = result?.map(Data::Bytes).map_err(|error| disk_error(&error));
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
        let requests = std::iter::from_fn(|| state.next_request()).map(|it| (it.token.0, it.len));
        let large = (1, REQUEST_BYTES);
        assert_eq!(Vec::from_iter(requests), [large, (2, 100), large, large]);
    }
}
