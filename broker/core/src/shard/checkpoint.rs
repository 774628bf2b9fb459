//! Writes and restores a shard's checkpoint. A checkpoint captures exactly one log index, and is
//! written in slices while commands continue (rule 3).
//!
//! Each checkpoint has a number, its epoch. A queue's header and each of its blocks record the last
//! epoch in which they were written, or for which they were created too late. During a checkpoint,
//! unwritten state is written just before it changes. At other times this costs one comparison.
//!
//! A chunk is a version byte followed by records. Each record names its owner, so chunks can be
//! restored in any order. Numbers are little endian.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use warren_cluster_core::broken;
use warren_cluster_core::machine::{CheckpointWriter, Context, Malformed};
use warren_cluster_core::read::Reader;
use warren_cluster_core::rows::Version;

use super::configure::Versions;
use crate::definitions::{DeadLetterTarget, QueueOptions};
use crate::ids::{Holder, MessageId, QueueId, SessionId};
use crate::shard::queue::blocks::{BLOCK_IDS, Block, Blocks};
use crate::shard::queue::deduplication::{self, DeduplicationCache};
use crate::shard::queue::reference::{ENCODED_BYTES, MessageRef};
use crate::shard::queue::store::Entry;
use crate::shard::queue::{Queue, options};

use super::Shard;
use super::command::{self, Annotation, Bounds};
use super::dead_letter::outbox::Outbox;
use super::deleted_queues::DeletedQueues;
use super::effect::Effect;
use super::slots::{Slot, Slots};
use super::stream::checkpoint::{self as stream, STREAM};

const VERSION: u8 = 1;

/// The tag of the record with the number of queues.
const SHARD: u8 = 1;
/// The tag of a record with a queue without its messages.
const QUEUE: u8 = 2;
/// The tag of a record with a block of a queue's messages.
const BLOCK: u8 = 3;
/// The tag of the record with the most recently dropped queues, oldest first. Checkpoints of early
/// versions lack it.
const DELETED_QUEUES: u8 = 4;
/// The tag of a record with a block of a queue's dead messages.
const DEAD_BLOCK: u8 = 5;
/// The tag of the record with the sequence numbers of dead letters.
const DEAD_LETTERS: u8 = 6;
/// The tag of a record with a routed dead letter that has not arrived yet.
const DEAD_LETTER: u8 = 7;
/// The tag of the record with the version of the definitions from which the queues have their
/// options.
const CONFIGURED: u8 = 8;
/// The tag of a record with a part of a queue's deduplication cache, with its position and its
/// number of entries.
const SEEN: u8 = 9;
/// The tag of the record with the cluster version whose rules the shard applies.
const UPGRADED: u8 = 10;
/// The tag of a record with the number of the newest dead letter that a queue has accepted from a
/// shard.
const TAKEN: u8 = 11;
/// The start of a chunk of the backup state, which takes the record tag 12.
pub(super) const BACKUP_CHUNK: [u8; 2] = [VERSION, 12];
/// The tag of a record with the key and the session of one message in an MQTT store.
const STORE_ENTRY: u8 = 28;
/// The tag of a record with the headers that consumers have added to one message.
const ANNOTATION: u8 = 29;
/// The tag of a record with the group keys of a block of messages.
const GROUP_KEYS: u8 = 40;
/// The tag of a record with the id from which a queue's group keys are valid.
const GROUPED_FROM: u8 = 41;

/// The maximum number of deduplication entries per record.
const SEEN_PER_RECORD: usize = 1000;

const AUTO_DELETE: u8 = 1;
const CLOSED: u8 = 2;
const DROPPED: u8 = 4;
/// This flag and the following ones each add a field to the queue's record, in this order. This one
/// adds the number of dead messages.
const DEAD: u8 = 8;
/// The flag of a queue's record that includes the single active consumer.
const ACTIVE: u8 = 16;
/// The flag of a queue's record that includes the id from which failed deliveries count.
const COUNTED: u8 = 32;
/// The flag of a queue's record that includes its former dead-letter targets.
const FORMER: u8 = 64;
/// The flag of a queue's record that includes the delivery marks per priority.
const HAS_DELIVERY_MARKS: u8 = 128;

/// A chunk ends once it has this size. With one more block, it is still below 64 KiB.
const CHUNK_BYTES: usize = 32 * 1024;

const _: () = assert!(CHUNK_BYTES + BLOCK_IDS as usize * ENCODED_BYTES < 64 * 1024);

/// The size from which a chunk of store entries ends. One more session can add 58 KiB.
const ENTRIES_BYTES: usize = 4 * 1024;

/// The progress of the checkpoint that is being written or read.
#[derive(Debug, Default)]
pub(super) struct CheckpointState {
    epoch: u32,
    active: bool,
    /// The next slot and block number to write.
    slot: u32,
    number: u64,
    /// The queue's live messages are written, and its dead messages are next.
    in_dead: bool,
    restoring: Option<Box<Restoring>>,
}

/// The parts of a checkpoint that are checked or combined once it is complete.
#[derive(Debug, Default)]
struct Restoring {
    queues: Option<u64>,
    /// The queues whose header was read, with their expected numbers of live and dead messages.
    headers: Vec<(QueueId, u64, u64)>,
    /// The parts of the deduplication caches, by queue and position.
    seen: BTreeMap<(QueueId, u32), Vec<[u8; deduplication::ENCODED_BYTES]>>,
}

impl CheckpointState {
    /// The checkpoint epoch with which a new block or queue starts.
    pub(super) fn epoch(&self) -> u32 {
        self.epoch
    }

    pub(super) fn begin(
        &mut self,
        queues: u64,
        (deleted_queues, outbox, versions): (&DeletedQueues, &Outbox, Versions),
        out: &mut dyn CheckpointWriter,
    ) {
        // Restored queues have epoch 0.
        self.epoch = self.epoch.wrapping_add(1).max(1);
        self.active = true;
        (self.slot, self.number, self.in_dead) = (0, 0, false);
        let mut chunk = vec![VERSION, SHARD];
        chunk.extend_from_slice(&queues.to_le_bytes());
        write_deleted_queues(deleted_queues, &mut chunk);
        write_outbox(outbox, &mut chunk);
        write_versions(versions, &mut chunk);
        let routed = outbox.encoded().map(|it| (DEAD_LETTER, it));
        for (tag, record) in routed.chain(outbox.encoded_taken().map(|it| (TAKEN, it))) {
            if chunk.len() >= CHUNK_BYTES {
                out.chunk(&chunk);
                chunk.truncate(1);
            }
            chunk.push(tag);
            chunk.extend_from_slice(&record);
        }
        out.chunk(&chunk);
    }

    pub(super) fn abort(&mut self) {
        self.active = false;
    }

    /// Writes the unwritten state of a queue, before its messages in `ids` change.
    #[inline]
    pub(super) fn before(
        &self,
        queue: &mut Queue,
        ids: RangeInclusive<u64>,
        context: &mut Context<'_, Effect>,
    ) {
        if self.active {
            self.save(queue, Some(ids), context);
        }
    }

    /// Like [`Self::before`], if only the queue's header changes.
    #[inline]
    pub(super) fn before_header(&self, queue: &mut Queue, context: &mut Context<'_, Effect>) {
        if self.active {
            self.save(queue, None, context);
        }
    }

    /// Like [`Self::before`], for the blocks of a stream. `offsets` is a prefix or a suffix of the
    /// stream.
    pub(super) fn before_blocks(
        &self,
        queue: &mut Queue,
        offsets: Range<u64>,
        context: &mut Context<'_, Effect>,
    ) {
        self.before_header(queue, context);
        let id = queue.id;
        if self.active
            && !broken!("fuzzy_checkpoint")
            && let (Some(state), Some(out)) = (queue.stream_mut(), &mut context.checkpoint)
        {
            stream::write_changing(id, state, offsets, |record| write_record(record, *out));
        }
    }

    #[cold]
    fn save(
        &self,
        queue: &mut Queue,
        ids: Option<RangeInclusive<u64>>,
        context: &mut Context<'_, Effect>,
    ) {
        if broken!("fuzzy_checkpoint") {
            return;
        }
        let out = context
            .checkpoint
            .as_mut()
            .expect("a checkpoint in the making has a writer");
        if queue.epoch != self.epoch {
            queue.epoch = self.epoch;
            let mut chunk = vec![VERSION];
            write_queue(queue, &mut chunk);
            out.chunk(&chunk);
            write_dedup_cache(queue, *out);
            write_annotations(queue, |records| write_record(records, *out));
            begin_stream(queue, *out);
        }
        let Some(ids) = ids else {
            return;
        };
        let id = queue.id;
        let has_entries = queue.store().is_some() || queue.group_keys().is_some();
        let mut saved = Vec::new();
        let mut save = |messages: &mut Blocks<MessageRef>, tag| {
            let last = ids.end() / BLOCK_IDS;
            let blocks = messages.blocks_from(ids.start() / BLOCK_IDS);
            for block in blocks.take_while(|block| block.number() <= last) {
                if block.epoch != self.epoch {
                    block.epoch = self.epoch;
                    let mut chunk = vec![VERSION];
                    write_block((tag, id), block, &mut chunk);
                    out.chunk(&chunk);
                    saved.extend((has_entries && tag == BLOCK).then(|| block.number()));
                }
            }
        };
        save(&mut queue.messages, BLOCK);
        if let Some(dead) = queue.dead_mut() {
            save(&mut dead.messages, DEAD_BLOCK);
        }
        for block in saved {
            write_entries(queue, block, *out);
        }
    }

    /// Writes about `budget` more bytes. Returns true if the checkpoint is complete.
    pub(super) fn step(
        &mut self,
        slots: &mut Slots,
        budget: usize,
        out: &mut dyn CheckpointWriter,
    ) -> bool {
        let end = out.written() + budget as u64;
        let mut chunk = vec![VERSION];
        while self.active {
            if self.slot >= slots.end() {
                self.active = false;
                break;
            }
            self.step_queue(slots, &mut chunk, out);
            if chunk.len() >= CHUNK_BYTES {
                out.chunk(&chunk);
                chunk.truncate(1);
            }
            if out.written() + chunk.len() as u64 >= end {
                break;
            }
        }
        if chunk.len() > 1 {
            out.chunk(&chunk);
        }
        !self.active
    }

    /// Writes the next block of the current queue, or advances to the next queue.
    fn step_queue(
        &mut self,
        slots: &mut Slots,
        chunk: &mut Vec<u8>,
        out: &mut dyn CheckpointWriter,
    ) {
        let Some(slot) = slots.at_mut_unmarked(self.slot) else {
            // The queue may have been dropped while it was being written.
            self.next_slot();
            return;
        };
        let queue = &mut slot.queue;
        if queue.epoch != self.epoch {
            queue.epoch = self.epoch;
            write_queue(queue, chunk);
            write_dedup_cache(queue, out);
            write_annotations(queue, |records| write_record(records, out));
            begin_stream(queue, out);
        }
        let id = queue.id;
        if let Some(state) = queue.stream_mut() {
            let mut unsaved = state.unsaved.clone();
            let has_written =
                stream::write_some(id, state, &mut unsaved, |it| chunk.extend_from_slice(it));
            state.unsaved = unsaved;
            if has_written {
                return;
            }
        }
        let (tag, messages) = if self.in_dead {
            (DEAD_BLOCK, queue.dead_mut().map(|dead| &mut dead.messages))
        } else {
            (BLOCK, Some(&mut queue.messages))
        };
        let blocks = messages.map(|messages| messages.blocks_from(self.number));
        let unsaved = blocks.and_then(|mut it| it.find(|block| block.epoch != self.epoch));
        if let Some(block) = unsaved {
            block.epoch = self.epoch;
            self.number = block.number() + 1;
            write_block((tag, id), block, chunk);
            if tag == BLOCK {
                write_entries(queue, self.number - 1, out);
            }
        } else if self.in_dead {
            self.next_slot();
        } else {
            (self.number, self.in_dead) = (0, true);
        }
    }

    fn next_slot(&mut self) {
        self.slot += 1;
        (self.number, self.in_dead) = (0, false);
    }

    /// Reads one chunk of a checkpoint.
    pub(super) fn restore(
        &mut self,
        slots: &mut Slots,
        (deleted_queues, outbox, versions): (&mut DeletedQueues, &mut Outbox, &mut Versions),
        chunk: &[u8],
    ) -> Result<(), Malformed> {
        let state = self.restoring.get_or_insert_default();
        let mut reader = Reader::new("checkpoint chunk of a queue shard", chunk);
        if reader.u8()? != VERSION {
            return Err(reader.malformed("unknown version"));
        }
        while !reader.is_empty() {
            match reader.u8()? {
                SHARD => {
                    let queues = reader.u64()?;
                    if state.queues.replace(queues).is_some() {
                        return Err(reader.malformed("duplicate header"));
                    }
                }
                QUEUE => state.headers.push(read_queue(slots, &mut reader)?),
                tag @ (BLOCK | DEAD_BLOCK) => read_block(tag, slots, &mut reader)?,
                STREAM => {
                    let queue = present(slots, QueueId(reader.u64()?));
                    stream::read(queue.stream_or_default(), &mut reader)?;
                }
                STORE_ENTRY => {
                    let store = present(slots, QueueId(reader.u64()?)).store_or_default();
                    store.insert(reader.u64()?, Entry::decode(&mut reader)?);
                }
                ANNOTATION => {
                    let it = Annotation::decode(&mut reader)?;
                    present(slots, it.queue).set_annotations(it.message.0, it.headers);
                }
                tag @ (GROUP_KEYS | GROUPED_FROM) => read_group_keys(tag, slots, &mut reader)?,
                DEAD_LETTERS => outbox.decode(&mut reader)?,
                CONFIGURED => versions.definitions = Version(reader.u64()?),
                UPGRADED => versions.cluster = reader.u32()?,
                TAKEN => outbox.decode_taken(&mut reader)?,
                DEAD_LETTER => outbox.decode_dead_letter(&mut reader)?,
                SEEN => {
                    let place = (QueueId(reader.u64()?), reader.u32()?);
                    let count = usize::from(reader.u16()?);
                    let bytes = reader.take(count * deduplication::ENCODED_BYTES)?;
                    state.seen.insert(place, bytes.as_chunks().0.to_vec());
                }
                DELETED_QUEUES => {
                    for _ in 0..reader.u16()? {
                        deleted_queues.push(QueueId(reader.u64()?));
                    }
                }
                _ => return Err(reader.malformed("unknown record")),
            }
        }
        Ok(())
    }

    /// Checks that the checkpoint was complete.
    pub(super) fn restored(&mut self, slots: &mut Slots) -> Result<(), Malformed> {
        let mut state = *self.restoring.take().unwrap_or_default();
        let seen = std::mem::take(&mut state.seen)
            .into_iter()
            .collect::<Vec<_>>();
        for parts in seen.chunk_by(|a, b| a.0.0 == b.0.0) {
            let entries: Vec<_> = parts.iter().flat_map(|(_, it)| it).copied().collect();
            if let Some(slot) = slots.get_mut(parts[0].0.0) {
                slot.queue
                    .set_dedup_cache(DeduplicationCache::restore(&entries));
            }
        }
        let broken = |cause| Malformed {
            what: "checkpoint of a queue shard",
            at: 0,
            cause,
        };
        state.headers.sort_unstable();
        if state.headers.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return Err(broken("duplicate queue"));
        }
        let headers = state.headers.len();
        if slots.len() != headers {
            return Err(broken("messages without their queue"));
        }
        let is_complete = |slot: &mut Slot| slot.queue.stream_mut().is_none_or(stream::restored);
        if !slots.iter_mut().all(is_complete) {
            return Err(broken("blocks of a stream are missing"));
        }
        if broken!("fuzzy_checkpoint") {
            return Ok(());
        }
        if state.queues.is_none_or(|queues| queues != headers as u64) {
            return Err(broken("queues are missing"));
        }
        for (id, messages, dead) in state.headers {
            let Some(slot) = slots.get(id) else {
                return Err(broken("a queue is missing"));
            };
            let found = slot.queue.dead().map_or(0, |dead| dead.messages.len());
            if slot.queue.messages.len() != messages || found != dead {
                return Err(broken("messages are missing"));
            }
            if slot.queue.messages.first_from(slot.queue.next).is_some() {
                return Err(broken("a message ID is beyond the queue's next ID"));
            }
        }
        Ok(())
    }
}

fn write_deleted_queues(deleted_queues: &DeletedQueues, out: &mut Vec<u8>) {
    if deleted_queues.len() == 0 {
        return;
    }
    out.push(DELETED_QUEUES);
    out.extend_from_slice(&(deleted_queues.len() as u16).to_le_bytes());
    deleted_queues
        .iter()
        .for_each(|id| out.extend_from_slice(&id.0.to_le_bytes()));
}

fn write_queue(queue: &Queue, chunk: &mut Vec<u8>) {
    let dead = queue.dead().map(|dead| dead.messages.len());
    let flags = u8::from(queue.auto_delete) * AUTO_DELETE
        + u8::from(queue.closed) * CLOSED
        + u8::from(queue.is_dropped()) * DROPPED
        + u8::from(dead.is_some()) * DEAD
        + u8::from(queue.active().is_some()) * ACTIVE
        + u8::from(queue.counted_from() != 0) * COUNTED
        + u8::from(!queue.former_targets().is_empty()) * FORMER
        + u8::from(queue.delivery_marks().is_some()) * HAS_DELIVERY_MARKS;
    chunk.push(QUEUE);
    chunk.extend_from_slice(&queue.id.0.to_le_bytes());
    chunk.extend_from_slice(&queue.next.to_le_bytes());
    chunk.extend_from_slice(&queue.reserved.to_le_bytes());
    chunk.extend_from_slice(&queue.messages.len().to_le_bytes());
    chunk.push(flags);
    options::write(queue.options.as_deref(), queue.undelivered_mark(), chunk);
    if let Some(dead) = dead {
        chunk.extend_from_slice(&dead.to_le_bytes());
    }
    if let Some(Holder { session, number }) = queue.active() {
        chunk.extend_from_slice(&session.0.to_le_bytes());
        chunk.extend_from_slice(&number.to_le_bytes());
    }
    if queue.counted_from() != 0 {
        chunk.extend_from_slice(&queue.counted_from().to_le_bytes());
    }
    if !queue.former_targets().is_empty() {
        chunk.push(queue.former_targets().len() as u8);
    }
    for target in queue.former_targets() {
        let options = QueueOptions {
            dead_letters: Some(target.clone()),
            ..QueueOptions::default()
        };
        let options = options.encode();
        chunk.extend_from_slice(&(options.len() as u16).to_le_bytes());
        chunk.extend_from_slice(&options);
    }
    if let Some(below) = queue.delivery_marks() {
        command::encode_bounds(chunk, below);
    }
    if let Some(keys) = queue.group_keys() {
        chunk.push(GROUPED_FROM);
        chunk.extend_from_slice(&queue.id.0.to_le_bytes());
        chunk.extend_from_slice(&keys.valid_from.to_le_bytes());
    }
}

fn read_group_keys(tag: u8, slots: &mut Slots, reader: &mut Reader<'_>) -> Result<(), Malformed> {
    let keys = present(slots, QueueId(reader.u64()?)).group_keys_or_default();
    if tag == GROUP_KEYS {
        return keys.read_block(reader);
    }
    keys.valid_from = reader.u64()?;
    Ok(())
}

fn read_former(reader: &mut Reader<'_>) -> Result<Vec<DeadLetterTarget>, Malformed> {
    let mut former = Vec::new();
    for _ in 0..reader.u8()? {
        let len = usize::from(reader.u16()?);
        let options = QueueOptions::decode(reader.take(len)?);
        former.push(options.dead_letters.unwrap_or_default());
    }
    Ok(former)
}

fn write_dedup_cache(queue: &Queue, out: &mut dyn CheckpointWriter) {
    let forgotten = broken!("dedup_cache_not_checkpointed");
    let Some(seen) = queue.dedup_cache().filter(|_| !forgotten) else {
        return;
    };
    let entries: Vec<_> = seen.encoded().collect();
    for (at, entries) in entries.chunks(SEEN_PER_RECORD).enumerate() {
        let mut chunk = vec![VERSION, SEEN];
        chunk.extend_from_slice(&queue.id.0.to_le_bytes());
        chunk.extend_from_slice(&(at as u32).to_le_bytes());
        chunk.extend_from_slice(&(entries.len() as u16).to_le_bytes());
        entries
            .iter()
            .for_each(|entry| chunk.extend_from_slice(entry));
        out.chunk(&chunk);
    }
}

/// Writes the group keys, or the entries of an MQTT store, that belong to a block of messages.
fn write_entries(queue: &Queue, block: u64, out: &mut dyn CheckpointWriter) {
    let mut records = Vec::new();
    let ids = block * BLOCK_IDS..=(block + 1) * BLOCK_IDS - 1;
    // A block without keys gets no record, because the queue may have had none at the checkpoint.
    if let Some(keys) = queue.group_keys().filter(|it| it.has_any(&ids)) {
        records.push(GROUP_KEYS);
        records.extend_from_slice(&queue.id.0.to_le_bytes());
        records.extend_from_slice(&block.to_le_bytes());
        keys.encode(ids.clone(), &mut records);
    }
    for (id, entry) in queue.store_entries(ids) {
        if records.len() >= ENTRIES_BYTES {
            write_record(&records, out);
            records.clear();
        }
        records.push(STORE_ENTRY);
        records.extend_from_slice(&queue.id.0.to_le_bytes());
        records.extend_from_slice(&id.to_le_bytes());
        entry.encode(&mut records);
    }
    if !records.is_empty() {
        write_record(&records, out);
    }
}

fn write_annotations(queue: &Queue, mut write: impl FnMut(&[u8])) {
    let (mut records, mut all) = (Vec::new(), queue.annotations().peekable());
    while let Some((id, headers)) = all.next() {
        records.push(ANNOTATION);
        Annotation {
            queue: queue.id,
            message: MessageId(id),
            headers,
        }
        .encode(&mut records);
        if records.len() >= CHUNK_BYTES || all.peek().is_none() {
            write(&records);
            records.clear();
        }
    }
}

fn write_record(record: &[u8], out: &mut dyn CheckpointWriter) {
    out.chunk(&[&[VERSION], record].concat());
}

/// Writes the header of a stream, and marks all its blocks as unwritten.
fn begin_stream(queue: &mut Queue, out: &mut dyn CheckpointWriter) {
    let id = queue.id;
    if let Some(state) = queue.stream_mut() {
        stream::write_header(id, state, |record| write_record(record, out));
        state.unsaved = state.first()..state.next;
    }
}

/// Returns the queue's id, and its expected numbers of live and dead messages.
fn read_queue(
    slots: &mut Slots,
    reader: &mut Reader<'_>,
) -> Result<(QueueId, u64, u64), Malformed> {
    let id = QueueId(reader.u64()?);
    let next = reader.u64()?;
    let reserved = reader.u64()?;
    let messages = reader.u64()?;
    let flags = reader.u8()?;
    let len = usize::from(reader.u16()?);
    let given = reader.take(len)?;
    let known =
        AUTO_DELETE | CLOSED | DROPPED | DEAD | ACTIVE | COUNTED | FORMER | HAS_DELIVERY_MARKS;
    if flags & !known != 0 {
        return Err(reader.malformed("unknown flags"));
    }
    let dead = if flags & DEAD == 0 { 0 } else { reader.u64()? };
    let active = match flags & ACTIVE {
        0 => None,
        _ => Some(Holder {
            session: SessionId(reader.u64()?),
            number: reader.u32()?,
        }),
    };
    let counted_from = match flags & COUNTED {
        0 => 0,
        _ => reader.u64()?,
    };
    let former = match flags & FORMER {
        0 => Vec::new(),
        _ => read_former(reader)?,
    };
    let delivery_marks = match flags & HAS_DELIVERY_MARKS {
        0 => BTreeMap::new(),
        _ => Bounds::decode(reader)?.iter().collect(),
    };
    let (given, undelivered_mark) = options::split(given);
    let options = slots.options(&given);
    let queue = present(slots, id);
    queue.next = next;
    queue.reserved = reserved;
    queue.auto_delete = flags & AUTO_DELETE != 0;
    queue.closed = flags & CLOSED != 0;
    if flags & DROPPED != 0 {
        queue.set_dropped();
    }
    queue.options = options;
    queue.set_undelivered_mark(undelivered_mark);
    queue.set_active(active);
    queue.count_from(counted_from);
    queue.set_former_targets(former);
    queue.set_delivery_marks(delivery_marks);
    Ok((id, messages, dead))
}

fn write_block((tag, queue): (u8, QueueId), block: &Block<MessageRef>, chunk: &mut Vec<u8>) {
    chunk.push(tag);
    chunk.extend_from_slice(&queue.0.to_le_bytes());
    chunk.extend_from_slice(&block.number().to_le_bytes());
    chunk.extend_from_slice(&block.live().to_le_bytes());
    for (_, message) in block.iter() {
        message.encode(chunk);
    }
}

/// Reads a block's number and its messages.
pub(super) fn read_references(
    reader: &mut Reader<'_>,
) -> Result<(u64, Vec<MessageRef>), Malformed> {
    let number = reader.u64()?;
    let live = reader.u16()?;
    let bytes = reader.take(usize::from(live) * ENCODED_BYTES)?;
    let mut messages: Vec<MessageRef> = Vec::with_capacity(usize::from(live));
    for bytes in bytes.as_chunks::<ENCODED_BYTES>().0 {
        let Some(message) = MessageRef::decode(bytes) else {
            return Err(reader.malformed("message out of range"));
        };
        if messages
            .last()
            .is_some_and(|last| !last.is_before(&message))
        {
            return Err(reader.malformed("messages out of order"));
        }
        messages.push(message);
    }
    if number > u64::MAX / BLOCK_IDS - 1 {
        return Err(reader.malformed("block beyond the last id"));
    }
    Ok((number, messages))
}

fn read_block(tag: u8, slots: &mut Slots, reader: &mut Reader<'_>) -> Result<(), Malformed> {
    let id = QueueId(reader.u64()?);
    let (number, messages) = read_references(reader)?;
    let queue = present(slots, id);
    let inserted = if tag == DEAD_BLOCK {
        queue.insert_dead(number, messages)
    } else {
        queue.messages.insert_block(number, messages)
    };
    if inserted {
        Ok(())
    } else {
        Err(reader.malformed("duplicate block"))
    }
}

fn write_versions(versions: Versions, out: &mut Vec<u8>) {
    if versions.cluster > 0 {
        out.push(UPGRADED);
        out.extend_from_slice(&versions.cluster.to_le_bytes());
    }
    if versions.definitions.0 > 0 {
        out.push(CONFIGURED);
        out.extend_from_slice(&versions.definitions.0.to_le_bytes());
    }
}

fn write_outbox(outbox: &Outbox, out: &mut Vec<u8>) {
    if !outbox.is_empty() {
        out.push(DEAD_LETTERS);
        outbox.encode(out);
    }
}

/// The queue that a record belongs to. It is created if its header has not been read yet.
fn present(slots: &mut Slots, id: QueueId) -> &mut Queue {
    let slot = match slots.find(id) {
        Some(slot) => slots.at_mut(slot),
        None => return &mut slots.insert(Queue::new(id, 0)).queue,
    };
    &mut slot.expect("the index names slots with queues").queue
}

impl Shard {
    /// Appends the replicated state in a canonical form, without the log positions of bodies.
    /// Replicas at the same index give the same bytes.
    pub fn dump(&self, out: &mut Vec<u8>) {
        write_deleted_queues(&self.deleted_queues, out);
        write_outbox(&self.outbox, out);
        write_versions(self.versions, out);
        self.outbox.encoded().for_each(|letter| out.extend(letter));
        out.extend(self.outbox.encoded_taken().flatten());
        self.backup.dump(out);
        for id in self.slots.ids() {
            let Some(slot) = self.slots.get(id) else {
                continue;
            };
            write_queue(&slot.queue, out);
            write_annotations(&slot.queue, |records| out.extend_from_slice(records));
            for (id, entry) in slot.queue.store_entries(0..=u64::MAX) {
                out.extend_from_slice(&id.to_le_bytes());
                entry.encode(out);
            }
            if let Some(keys) = slot.queue.group_keys() {
                keys.encode(0..=u64::MAX, out);
            }
            if let Some(state) = slot.queue.stream() {
                stream::dump(id, state, out);
            }
            let dead = slot
                .queue
                .dead()
                .map(|dead| dead.messages.range(0..=u64::MAX));
            let living = slot.queue.messages.range(0..=u64::MAX);
            for (id, message) in living.chain(dead.into_iter().flatten()) {
                out.extend_from_slice(&id.to_le_bytes());
                message.encode(out);
                out.truncate(out.len() - MessageRef::LOCATION_BYTES);
            }
        }
    }
}
