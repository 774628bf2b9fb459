//! Writes and reads the backup state in a shard's checkpoint.
//!
//! The state has chunks of its own, each with records of one kind. The removed messages can be
//! many, so they are written in steps, and a block is written before it changes (rule 3).

use std::ops::RangeInclusive;

use bytes::BufMut as _;
use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::{CheckpointWriter, Context, Malformed};
use warren_cluster_core::read::Reader;

use super::{BackupState, Excess};
use crate::ids::QueueId;
use crate::shard::checkpoint::{BACKUP_CHUNK, read_references};
use crate::shard::delivery::Length;
use crate::shard::effect::Effect;
use crate::shard::queue::annotations::Annotations;
use crate::shard::queue::blocks::{Block, Blocks};
use crate::shard::queue::reference::MessageRef;

/// The tag of the record with the backup's id, the time of its cut or 0, and the number of removed
/// messages.
const SNAPSHOT: u8 = 1;
const HISTORY: u8 = 2;
const ENDS: u8 = 3;
const RESTORED: u8 = 4;
const REMOVED: u8 = 5;
/// Messages have annotations only from cluster version 4, so no older node reads this record.
const ANNOTATIONS: u8 = 6;
/// These two records exist only from cluster version 6.
const EXCESS: u8 = 7;
const MIGRATED: u8 = 8;

const CHUNK_BYTES: usize = 32 << 10;

fn new_chunk(kind: u8) -> Vec<u8> {
    [&BACKUP_CHUNK[..], &[kind]].concat()
}

fn write_records<const N: usize>(
    kind: u8,
    records: impl Iterator<Item = [u64; N]>,
    emit: &mut dyn FnMut(&[u8]),
) {
    let mut records = records.peekable();
    while records.peek().is_some() {
        let mut chunk = new_chunk(kind);
        let numbers = records.by_ref().take(CHUNK_BYTES / (8 * N)).flatten();
        numbers.for_each(|number| chunk.put_u64_le(number));
        emit(&chunk);
    }
}

fn write_annotations(queue: QueueId, table: &Annotations, emit: &mut dyn FnMut(&[u8])) {
    let mut records = table.iter().peekable();
    while records.peek().is_some() {
        let mut chunk = new_chunk(ANNOTATIONS);
        // One record can fill the other half.
        while let Some((id, headers)) = records.next_if(|_| chunk.len() < CHUNK_BYTES / 2) {
            chunk.put_u64_le(queue.0);
            chunk.put_u64_le(id);
            chunk.put_u32_le(headers.len() as u32);
            chunk.put_slice(headers);
        }
        emit(&chunk);
    }
}

/// Writes the block unless the running checkpoint has it, or began before the block did.
fn save_block(
    queue: QueueId,
    block: &mut Block<MessageRef>,
    epoch: u32,
    out: &mut dyn CheckpointWriter,
) {
    if std::mem::replace(&mut block.epoch, epoch) != epoch {
        let mut chunk = new_chunk(REMOVED);
        chunk.put_u64_le(queue.0);
        chunk.put_u64_le(block.number());
        chunk.put_u16_le(block.live());
        block.iter().for_each(|(_, it)| it.encode(&mut chunk));
        out.chunk(&chunk);
    }
}

/// Writes the blocks with these numbers, which are about to change.
pub(super) fn save_blocks(
    (queue, removed): (QueueId, &mut Blocks<MessageRef>),
    numbers: RangeInclusive<u64>,
    epoch: u32,
    context: &mut Context<'_, Effect>,
) {
    let out = context.checkpoint.as_mut();
    let out = out.expect("a running checkpoint has a writer");
    let blocks = removed.blocks_from(*numbers.start());
    for block in blocks.take_while(|it| it.number() <= *numbers.end()) {
        save_block(queue, block, epoch, *out);
    }
}

impl BackupState {
    fn removed_count(&self) -> u64 {
        self.all_removed().map(|(_, it)| it.len()).sum()
    }

    fn write_small_parts(&self, emit: &mut dyn FnMut(&[u8])) {
        write_records(HISTORY, self.history.iter().map(|it| [*it]), emit);
        let restored = self.restored.iter();
        let restored = restored.map(|((queue, source), id)| [queue.0, *source, *id]);
        write_records(RESTORED, restored, emit);
        let excess = self.excess.iter();
        let excess = excess.map(|(id, it)| [id.0, it.end, it.length.messages, it.length.bytes]);
        write_records(EXCESS, excess, emit);
        write_records(
            MIGRATED,
            self.migrated.iter().map(|it| [it.0.0, *it.1]),
            emit,
        );
        if let Some(it) = &self.snapshot {
            let head = [
                it.backup,
                it.cut.unwrap_or_default().0,
                self.removed_count(),
            ];
            write_records(SNAPSHOT, [head].into_iter(), emit);
            write_records(ENDS, it.ends.iter().map(|(id, end)| [id.0, *end]), emit);
        }
    }

    pub(in crate::shard) fn checkpoint_begin(&mut self, out: &mut dyn CheckpointWriter) {
        self.write_small_parts(&mut |chunk| out.chunk(chunk));
        let first = self.all_removed().next().map(|(queue, _)| (*queue, 0));
        self.saving = first;
        let annotations = self.snapshot.as_ref().map(|it| it.annotations.clone());
        self.saving_annotations = annotations.unwrap_or_default();
    }

    /// Writes about `budget` bytes. Returns true if another step must follow.
    pub(in crate::shard) fn checkpoint_step(
        &mut self,
        (epoch, budget): (u32, usize),
        out: &mut dyn CheckpointWriter,
    ) -> bool {
        let end = out.written() + budget as u64;
        while let Some((queue, table)) = self.saving_annotations.pop_first() {
            write_annotations(queue, &table, &mut |chunk| out.chunk(chunk));
            if out.written() >= end {
                return true;
            }
        }
        let (Some((first, number)), Some(snapshot)) = (self.saving.take(), &mut self.snapshot)
        else {
            return false;
        };
        for (&queue, removed) in snapshot.removed.range_mut(first..) {
            for block in removed.blocks_from(if queue == first { number } else { 0 }) {
                save_block(queue, block, epoch, out);
                if out.written() >= end {
                    self.saving = Some((queue, block.number() + 1));
                    return true;
                }
            }
        }
        true
    }

    pub(in crate::shard) fn checkpoint_abort(&mut self) {
        self.saving = None;
        self.saving_annotations.clear();
    }

    /// Reads a chunk, without its first bytes [`BACKUP_CHUNK`].
    pub(in crate::shard) fn read_chunk(&mut self, chunk: &[u8]) -> Result<(), Malformed> {
        let mut reader = Reader::new("backup state in a checkpoint", chunk);
        let kind = reader.u8()?;
        while !reader.is_empty() {
            let first = reader.u64()?;
            match kind {
                HISTORY => self.history.push_back(first),
                RESTORED => {
                    let key = (QueueId(first), reader.u64()?);
                    self.restored.insert(key, reader.u64()?);
                }
                EXCESS => {
                    let end = reader.u64()?;
                    let length = Length {
                        messages: reader.u64()?,
                        bytes: reader.u64()?,
                    };
                    self.excess.insert(QueueId(first), Excess { end, length });
                }
                MIGRATED => _ = self.migrated.insert(QueueId(first), reader.u64()?),
                SNAPSHOT => {
                    let snapshot = self.snapshot.get_or_insert_default();
                    snapshot.backup = first;
                    snapshot.cut = Some(Time(reader.u64()?)).filter(|it| it.0 > 0);
                    self.expected = reader.u64()?;
                }
                ENDS => {
                    let snapshot = self.snapshot.get_or_insert_default();
                    snapshot.ends.insert(QueueId(first), reader.u64()?);
                }
                ANNOTATIONS => {
                    let (id, len) = (reader.u64()?, reader.u32()? as usize);
                    let snapshot = self.snapshot.get_or_insert_default();
                    snapshot.annotate(QueueId(first), id, reader.take(len)?);
                }
                REMOVED => {
                    let (number, messages) = read_references(&mut reader)?;
                    let removed = &mut self.snapshot.get_or_insert_default().removed;
                    let removed = removed.entry(QueueId(first)).or_default();
                    if !removed.insert_block(number, messages) {
                        return Err(reader.malformed("duplicate block"));
                    }
                }
                _ => return Err(reader.malformed("unknown record")),
            }
        }
        Ok(())
    }

    /// Checks that all chunks were read.
    pub(in crate::shard) fn check_complete(&self) -> Result<(), Malformed> {
        match self.removed_count() == self.expected {
            true => Ok(()),
            false => Err(Reader::new("backup state in a checkpoint", &[])
                .malformed("messages of the snapshot are missing")),
        }
    }

    /// Appends the backup state in the canonical form of [`crate::shard::Shard::dump`].
    pub(in crate::shard) fn dump(&self, out: &mut Vec<u8>) {
        self.write_small_parts(&mut |chunk| out.extend_from_slice(chunk));
        for (queue, table) in self.snapshot.iter().flat_map(|it| &it.annotations) {
            write_annotations(*queue, table, &mut |chunk| out.extend_from_slice(chunk));
        }
        for (queue, removed) in self.all_removed() {
            for (id, message) in removed.range(0..=u64::MAX) {
                out.put_u64_le(queue.0);
                out.put_u64_le(id);
                message.encode(out);
                out.truncate(out.len() - MessageRef::LOCATION_BYTES);
            }
        }
    }
}
