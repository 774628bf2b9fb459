//! Log support for rebuilding replicas: retains and reads checkpoints for a sender, and appends
//! received bodies to the compacted series.

use bytes::Bytes;

use crate::ids::{BodyLocation, Index, ShardId};
use crate::log::disk::{FileName, Op};
use crate::log::record::{HEAD_BYTES, Head, Kind};
use crate::log::{Job, Log, Position};

/// A requested range of a checkpoint's file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Wanted {
    shard: ShardId,
    offset: u64,
    len: u32,
}

/// A checkpoint on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DurableCheckpoint {
    pub index: Index,
    pub number: u64,
    pub bytes: u64,
}

impl Log {
    /// The shard's newest checkpoint on disk.
    #[must_use]
    pub fn durable_checkpoint(&self, shard: ShardId) -> Option<DurableCheckpoint> {
        self.checkpoints.durable(shard)
    }

    /// Keeps the shard's current checkpoint until each hold is ended by
    /// [`Log::release_checkpoint`]. Meanwhile, only [`Log::request_checkpoint`] or a shortage of
    /// disk space causes a new one.
    pub fn hold_checkpoint(&mut self, shard: ShardId) {
        *self.held.entry(shard).or_default() += 1;
        self.wanted = self.wanted.filter(|wanted| *wanted != shard);
    }

    /// Ends one [`Log::hold_checkpoint`].
    pub fn release_checkpoint(&mut self, shard: ShardId) {
        if let Some(times) = self.held.get_mut(&shard) {
            *times -= 1;
            if *times == 0 {
                self.held.remove(&shard);
            }
        }
        self.needs_check = true;
    }

    /// Makes the shard's next checkpoint due now.
    pub fn request_checkpoint(&mut self, shard: ShardId) {
        if !self.full && self.checkpoints.shard() != Some(shard) {
            self.wanted = Some(shard);
        }
    }

    /// Reads part of the shard's newest checkpoint. [`crate::log::Event::CheckpointRead`] follows,
    /// unless a newer checkpoint has replaced it by then.
    pub fn read_checkpoint(&mut self, shard: ShardId, offset: u64, len: u32) {
        let wanted = Wanted { shard, offset, len };
        self.checkpoint_reads.push_back(wanted);
    }

    pub(super) fn submit_checkpoint_reads(&mut self, ops: &mut Vec<Op>) {
        while let Some(Wanted { shard, offset, len }) = self.checkpoint_reads.pop_front() {
            let Some(durable) = self.checkpoints.durable(shard) else {
                continue;
            };
            let number = durable.number;
            let op = Op::Read {
                file: FileName::Checkpoint { shard, number },
                offset,
                len,
                token: Self::token(&mut self.last_token),
            };
            let job = Job::CheckpointRead {
                shard,
                number,
                offset,
            };
            self.issue(job, op, ops);
        }
    }

    /// Whether this is still the shard's newest checkpoint. A replaced checkpoint's file is removed
    /// even if it is being read.
    pub(super) fn is_newest_checkpoint(&self, shard: ShardId, number: u64) -> bool {
        let newest = self.checkpoints.durable(shard);
        newest.is_some_and(|newest| newest.number == number)
    }

    /// Appends a body from another node to the compacted series, and returns its location. It is on
    /// disk once [`Log::adopted_durable`] has reached the current [`Log::adopted_tail`].
    pub fn adopt(&mut self, shard: ShardId, key: u64, id: u64, bytes: &Bytes) -> BodyLocation {
        self.append_compacted(0, (shard, key, id), bytes)
    }

    pub(super) fn append_compacted(
        &mut self,
        entry_kind: u8,
        (shard, key, id): (ShardId, u64, u64),
        bytes: &Bytes,
    ) -> BodyLocation {
        let head = Head {
            kind: Kind::CompactedBody,
            entry_kind,
            shard,
            term: key,
            index: id,
        };
        let to = self.compacted.append(&head, bytes);
        self.spend(u64::from(HEAD_BYTES) + bytes.len() as u64);
        let compacted = &mut self.store.compacted;
        compacted.begin_through(to.segment.number());
        compacted.note_start(to.segment.number(), to.offset - HEAD_BYTES);
        to
    }

    /// The position after the last adopted body.
    #[must_use]
    pub fn adopted_tail(&self) -> Position {
        self.compacted.tail()
    }

    /// The position up to which adopted bodies are on disk.
    #[must_use]
    pub fn adopted_durable(&self) -> Position {
        self.compacted.synced()
    }

    /// The bytes of adopted bodies that are not on disk yet.
    #[must_use]
    pub fn adopted_pending(&self) -> u64 {
        self.compacted.pending_bytes()
    }

    /// The number of times that a full disk has caused the loss of adopted bodies that were not
    /// written yet.
    #[must_use]
    pub fn adopted_losses(&self) -> u64 {
        self.adopted_losses
    }

    #[cfg(test)]
    pub(crate) fn lose_adopted(&mut self) {
        self.adopted_losses += 1;
    }
}
