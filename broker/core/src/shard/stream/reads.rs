//! Serves pages of streams, on the leader and on followers.
//!
//! Invariants:
//! - A page contains only applied messages, so all replicas return the same message for an offset.
//! - A step examines a bounded number of bytes. The cost of filter expressions counts as bytes.
//! - A read is answered within twice [`WAIT_MILLIS`]. The read of a consumer that is gone
//!   therefore needs no cancellation.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use warren_cluster_core::ids::{Instant, Time};
use warren_cluster_core::machine::{Context, Malformed};
use warren_cluster_core::read::Reader;

use super::adjacent::Adjacent;
use super::block;
use super::request::{
    Entry, Position, Read, Requester, Source, StreamAnswer, StreamInput, StreamRequest,
};
use super::run::{Format, Run};
use crate::ids::QueueId;
use crate::message::filter::Evaluation;
use crate::message::sub_batch::{StoredBatch, is_sub_batch, offsets_of};
use crate::shard::effect::Effect;
use crate::shard::input::Input;
use crate::shard::queue::stream::{Block, Stream};
use crate::shard::slots::Slots;

/// The time after which a waiting read gets an empty page, at the next check.
const WAIT_MILLIS: u64 = 5_000;
/// After this time, a read that waits for this node's disk, or for a repair, moves to the leader.
const LOCAL_DISK_MILLIS: u64 = 1_000;
/// The bytes of blocks that one read examines.
const READ_BYTES: usize = 1 << 20;
/// The bytes of blocks that all reads of a step examine.
const STEP_BYTES: usize = 2 << 20;
/// The cost of starting a read or a block, in bytes.
const OVERHEAD_BYTES: usize = 1024;

/// The reads that a replica has not answered yet.
#[derive(Debug, Default)]
pub(in crate::shard) struct Reads {
    ready: VecDeque<Pending>,
    at_end: BTreeMap<QueueId, Vec<Pending>>,
    on_disk: BTreeMap<QueueId, Vec<Pending>>,
    /// When the waiting reads are checked next.
    expires: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Pending {
    pub(super) queue: QueueId,
    pub(super) requester: Requester,
    pub(super) read: Read,
    /// The read came directly from this node's session, and not as an input of the leader.
    pub(super) is_local: bool,
    pub(super) arrived: Instant,
    /// When the read began to wait for the disk.
    pub(super) missed: Option<Instant>,
}

enum Progress {
    Answer(StreamAnswer),
    AtEnd,
    OnDisk,
}

/// A page that is being filled.
struct Page<'a> {
    read: &'a Read,
    next: Position,
    entries: Vec<Entry>,
    /// The messages since the last match, which are added if their batch has another match.
    gap: Vec<Entry>,
    runs: Vec<Run>,
    /// The selected messages and their bytes, as they are after decompression.
    messages: usize,
    bytes: usize,
    examined: usize,
    evaluation: Evaluation,
}

impl Reads {
    pub(super) fn push(&mut self, pending: Pending) {
        self.ready.push_back(pending);
    }

    pub(super) fn appended(&mut self, queue: QueueId) {
        self.ready
            .extend(self.at_end.remove(&queue).unwrap_or_default());
    }

    /// A block of the stream is in memory now, or known to be corrupt.
    pub(in crate::shard) fn resume(&mut self, queue: QueueId) {
        self.ready
            .extend(self.on_disk.remove(&queue).unwrap_or_default());
    }

    fn take_waiting(&mut self) -> impl Iterator<Item = Pending> + use<> {
        let waiting = [&mut self.at_end, &mut self.on_disk].map(std::mem::take);
        waiting
            .into_iter()
            .flat_map(|it| it.into_values().flatten())
    }

    /// Drops the reads that this replica has received as the leader. Their nodes repeat them.
    pub(in crate::shard) fn follow(&mut self) {
        let waiting = self.take_waiting();
        self.ready.extend(waiting);
        self.ready.retain(|it| it.is_local);
    }

    /// Removes the reads of this node's sessions, so that they can be sent to the leader.
    pub(in crate::shard) fn take_local(&mut self) -> Vec<Input> {
        let waiting = self.take_waiting();
        let all = std::mem::take(&mut self.ready).into_iter().chain(waiting);
        let (local, others): (VecDeque<_>, _) = all.partition(|it| it.is_local);
        self.ready = others;
        let input = |it: Pending| StreamInput {
            queue: it.queue,
            requester: it.requester,
            request: StreamRequest::Read(it.read),
        };
        let inputs = local.into_iter().map(input);
        inputs.map(|it| Input::Stream(Box::new(it))).collect()
    }

    /// Answers the reads that can be answered. Returns when to call this again, or `None` if no
    /// read is left.
    pub(in crate::shard) fn serve(
        &mut self,
        slots: &Slots,
        context: &mut Context<'_, Effect>,
    ) -> Option<Instant> {
        let now = context.now.mono;
        if self.expires.take_if(|at| *at <= now).is_some() {
            for pending in self.take_waiting() {
                if now < pending.arrived.plus_millis(WAIT_MILLIS) {
                    self.ready.push_back(pending);
                    continue;
                }
                let answer = match pending.read.source {
                    // It waits for the disk. An empty page would mean the end of the stream.
                    Source::LeaderNow => StreamAnswer::Elsewhere,
                    Source::Nearest | Source::Leader => empty_page(pending.read.from),
                };
                context.effects.push(pending.requester.answer(answer));
            }
        }
        let mut examined = 0;
        while examined < STEP_BYTES
            && let Some(mut pending) = self.ready.pop_front()
        {
            examined += OVERHEAD_BYTES;
            let waiting = match pending.go_on(slots, &mut examined, context) {
                Progress::Answer(answer) => {
                    context.effects.push(pending.requester.answer(answer));
                    continue;
                }
                Progress::AtEnd => &mut self.at_end,
                Progress::OnDisk => &mut self.on_disk,
            };
            waiting.entry(pending.queue).or_default().push(pending);
        }
        if !self.ready.is_empty() {
            return Some(now);
        }
        let is_waiting = !self.at_end.is_empty() || !self.on_disk.is_empty();
        let next_check = now.plus_millis(WAIT_MILLIS);
        is_waiting.then(|| *self.expires.get_or_insert(next_check))
    }
}

fn empty_page(next: Position) -> StreamAnswer {
    let entries = Vec::new();
    StreamAnswer::Page { entries, next }
}

impl Pending {
    fn go_on(
        &mut self,
        slots: &Slots,
        examined: &mut usize,
        context: &mut Context<'_, Effect>,
    ) -> Progress {
        if self.read.messages == 0 {
            return Progress::Answer(empty_page(self.read.from));
        }
        let queue = slots.get(self.queue).map(|slot| &slot.queue);
        let Some(queue) = queue.filter(|it| it.is_stream() && !it.closed) else {
            // A follower may not have applied the creation yet.
            return Progress::Answer(match self.is_local {
                true => StreamAnswer::Elsewhere,
                false => StreamAnswer::Gone,
            });
        };
        let progress = queue.stream().map_or(Progress::AtEnd, |stream| {
            read_page(self.queue, stream, &self.read, examined, context)
        });
        let now = context.now.mono;
        match progress {
            Progress::AtEnd if self.read.source == Source::LeaderNow => {
                Progress::Answer(empty_page(self.read.from))
            }
            Progress::OnDisk if self.is_local => {
                let since = *self.missed.get_or_insert(now);
                match now < since.plus_millis(LOCAL_DISK_MILLIS) {
                    true => Progress::OnDisk,
                    false => Progress::Answer(StreamAnswer::Elsewhere),
                }
            }
            Progress::Answer(StreamAnswer::Corrupt { .. }) if self.is_local => {
                Progress::Answer(StreamAnswer::Elsewhere)
            }
            other => other,
        }
    }
}

fn read_page(
    queue: QueueId,
    stream: &Stream,
    read: &Read,
    examined: &mut usize,
    context: &mut Context<'_, Effect>,
) -> Progress {
    let bodies = &mut *context.bodies;
    let mut page = Page::new(read, context.now.wall);
    let mut offset = read.from.offset;
    if read.from.not_before > Time(0) {
        let block = stream.block_at(read.from.not_before);
        offset = offset.max(block.map_or(stream.next, |block| block.first));
    }
    let mut blocks = stream.blocks_from(offset);
    let adjacent = read
        .takes_runs()
        .then(|| Adjacent::get(blocks.clone(), read.bytes, bodies));
    let adjacent = adjacent.flatten();
    let mut stopped = Progress::AtEnd;
    while !page.is_full()
        && let Some(block) = blocks.next()
    {
        let corrupt = Progress::Answer(StreamAnswer::Corrupt {
            first: block.first,
            last: block.end() - 1,
        });
        let shared = adjacent.as_ref().and_then(|it| it.block(block));
        let Some(bytes) = shared.or_else(|| bodies.get(block.place, block.len)) else {
            // The next block is requested even if the page has messages, so that the disk works
            // while they are delivered.
            stopped = corrupt;
            if bodies.want(queue.0, block.id(), block.place, block.len) {
                bodies.want_next(queue.0, &mut blocks.map(|it| (it.place, it.len)));
                stopped = Progress::OnDisk;
            }
            break;
        };
        if page.take(block, &bytes).is_err() {
            stopped = corrupt;
            break;
        }
    }
    *examined += page.examined;
    if page.next.offset == read.from.offset {
        return stopped;
    }
    if read.source == Source::LeaderNow && page.next.offset == stream.next {
        page.next.hint = Position::NO_HINT;
    }
    let Page {
        entries,
        runs,
        next,
        ..
    } = page;
    Progress::Answer(match runs.is_empty() {
        true => StreamAnswer::Page { entries, next },
        false => StreamAnswer::Runs { runs, next },
    })
}

impl Read {
    fn takes_runs(&self) -> bool {
        self.accepts_runs && self.filter.is_none() && self.from.not_before == Time(0)
    }
}

impl<'a> Page<'a> {
    fn new(read: &'a Read, now: Time) -> Self {
        Self {
            read,
            next: read.from,
            entries: Vec::new(),
            gap: Vec::new(),
            runs: Vec::new(),
            messages: 0,
            bytes: 0,
            examined: 0,
            evaluation: Evaluation::at(now.0),
        }
    }

    /// A page always examines at least one message.
    fn is_full(&self) -> bool {
        self.next.offset != self.read.from.offset
            && (self.messages >= self.read.messages as usize
                || self.bytes >= self.read.bytes as usize
                || self.examined >= READ_BYTES)
    }

    /// Takes the rest of a block. `reader` is at the message with this offset.
    fn take_run(
        &mut self,
        block: &Block,
        bytes: &Bytes,
        mut offset: u64,
        mut reader: Reader<'_>,
    ) -> Result<(), Malformed> {
        while offset < self.next.offset {
            let mut after = reader.clone();
            let end = offset + u64::from(offsets_of(block::next_message(block, &mut after)?.1));
            if end > self.next.offset {
                break;
            }
            (offset, reader) = (end, after);
        }
        self.runs.push(Run {
            offset,
            end: block.end(),
            time: block.time,
            format: match block.is_packed {
                true => Format::Packed,
                false => Format::Unpacked,
            },
            bytes: bytes.slice(reader.position()..),
        });
        self.bytes += bytes.len() - reader.position();
        self.examined += bytes.len();
        self.next.offset = block.end();
        self.next.hint = (block.id(), block.len);
        Ok(())
    }

    /// Takes messages of a block until the page is full.
    fn take(&mut self, block: &Block, bytes: &Bytes) -> Result<(), Malformed> {
        let mut reader = block::reader(bytes);
        let mut offset = block.first;
        if let (id, skipped @ 1..) = self.next.hint
            && id == block.id()
        {
            reader.take(skipped as usize)?;
            offset = self.next.offset;
        }
        self.examined += OVERHEAD_BYTES;
        // The condition is the same for all blocks, so a page never has both entries and runs.
        if self.read.takes_runs() {
            return self.take_run(block, bytes, offset, reader);
        }
        while offset < block.end() && !self.is_full() {
            let (time, message) = block::next_message(block, &mut reader)?;
            let first = offset;
            offset += u64::from(offsets_of(message));
            if offset <= self.next.offset {
                continue;
            }
            self.examined += message.len();
            self.next.offset = offset;
            self.next.hint = (block.id(), reader.position() as u32);
            if time < self.next.not_before {
                continue;
            }
            self.next.not_before = Time(0);
            let entry = || Entry {
                offset: first,
                time,
                message: bytes.slice_ref(message),
            };
            if self.selects(message) {
                self.add(entry());
            } else if self.read.filter.as_ref().is_some_and(|it| it.fills_gaps)
                && self.entries.last().is_some_and(|it| it.time == time)
            {
                self.gap.push(entry());
            }
        }
        Ok(())
    }

    fn selects(&mut self, message: &[u8]) -> bool {
        let filter = self.read.filter.as_ref().filter(|_| !is_sub_batch(message));
        let is_selected = filter.is_none_or(|it| it.matches(message, &mut self.evaluation));
        self.examined += std::mem::take(&mut self.evaluation.cost);
        is_selected
    }

    #[inline]
    fn add(&mut self, entry: Entry) {
        if self.gap.last().is_some_and(|it| it.time == entry.time) {
            self.bytes += self.gap.iter().map(|it| it.message.len()).sum::<usize>();
            self.entries.append(&mut self.gap);
        }
        self.gap.clear();
        let (messages, bytes) = match StoredBatch::decode(&entry.message) {
            Some(it) => (it.batch.messages.into(), it.batch.size_max()),
            None => (1, entry.message.len()),
        };
        self.messages += messages;
        self.bytes += bytes;
        self.entries.push(entry);
    }
}
