//! A shard's part in message backups: a replicated snapshot to read from, and restoring messages.
//!
//! A backup logs three [`Step`]s in every shard. From `Begin`, a removed message stays readable.
//! `Cut` is logged once all shards have begun, and excludes later arrivals. `Release` ends the
//! snapshot. A message that moves between shards is therefore in at least one snapshot (rule 17).
//!
//! Invariants:
//! - A message id has one reference: in its queue, or in the snapshot after its removal.
//! - A message is saved with the annotations that it had at the cut, or at its earlier removal.
//! - The snapshot is replicated, so a backup continues under a new leader.
//! - The leader releases a snapshot that is not queried, or that occupies space on a full disk.

mod checkpoint;
mod command;
mod migrated;
mod query;
mod restore;
mod serve;
pub(super) mod wire;

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use warren_cluster_core::broken;
use warren_cluster_core::ids::{BodyLocation, Time};
use warren_cluster_core::machine::{Bodies, Context, LiveRef};

use self::restore::Excess;
use super::Shard;
use super::effect::Effect;
use super::queue::Queue;
use super::queue::annotations::Annotations;
use super::queue::blocks::{BLOCK_IDS, Blocks};
use super::queue::reference::MessageRef;
use crate::ids::QueueId;

pub use command::{BackupCommand, Restore, Step, encode_restore, encode_step};
pub(super) use command::{RESTORE_HEAD_BYTES, decode};
pub use query::{IdRange, MessageState, Query, QueueContents, Response, Run, SavedMessage};
pub use serve::LEASE_MILLIS;
pub(super) use serve::{READ_BYTES, READ_MESSAGES, Serving};

/// The cluster version from which a purge lets a queue receive the messages of a backup again.
/// Older log entries are applied by the earlier rule.
pub(super) const RESTORE_CHECKS_SINCE: u32 = 4;
/// The cluster version from which neither `x-expires` nor `drop-head` removes the messages that a
/// restore adds.
pub const LOSSLESS_RESTORES_SINCE: u32 = 6;
/// The maximum number of earlier backups on which a new one can be based.
const HISTORY_MAX: usize = 64;

/// The replicated state of backups, restores and migrations.
#[derive(Debug, Default)]
pub(super) struct BackupState {
    snapshot: Option<Snapshot>,
    /// The latest backups that were cut. A backup in this list has seen the same message under each
    /// id. That is not so if the shard has since lost entries and assigned their ids again.
    history: VecDeque<u64>,
    /// The id of the latest message that each queue has received from each source.
    restored: BTreeMap<(QueueId, u64), u64>,
    /// The `drop-head` queues that a restore has filled beyond their limits.
    excess: BTreeMap<QueueId, Excess>,
    /// The number of messages that migrations have stored in each queue.
    migrated: BTreeMap<QueueId, u64>,
    /// The next queue and block of `removed` that the running checkpoint has to write.
    saving: Option<(QueueId, u64)>,
    /// The snapshot's annotations that the running checkpoint has to write, as of its beginning.
    saving_annotations: BTreeMap<QueueId, Arc<Annotations>>,
    /// The number of removed messages that the checkpoint being read must contain.
    expected: u64,
}

#[derive(Debug, Default)]
struct Snapshot {
    /// The backup's id, which is a random number. It is 0 only while a checkpoint is being read.
    backup: u64,
    /// The time of the cut, once it is logged.
    cut: Option<Time>,
    /// After the cut: the first excluded id of each queue that has messages in the snapshot.
    ends: BTreeMap<QueueId, u64>,
    /// Messages that have left their queues. A dead message is marked as routed.
    removed: BTreeMap<QueueId, Blocks<MessageRef>>,
    /// The annotations of removed messages. The cut adds those of all other messages.
    annotations: BTreeMap<QueueId, Arc<Annotations>>,
}

/// The messages of a queue that are about to be removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Leaving {
    Living,
    Dead,
    /// Dead messages that have no route.
    Unrouted,
}

/// A message of a queue or of the snapshot.
#[derive(Clone, Copy)]
struct Entry<'a> {
    id: u64,
    message: &'a MessageRef,
    is_dead: bool,
}

impl BackupState {
    /// Moves messages into the snapshot, if there is one, just before they leave their queue.
    #[inline]
    pub(super) fn keep(
        &mut self,
        (queue, ids): (&Queue, RangeInclusive<u64>),
        (leaving, epoch): (Leaving, u32),
        context: &mut Context<'_, Effect>,
    ) {
        if self.snapshot.is_some() && !broken!("backup_forgets_removed") {
            self.keep_in_snapshot((queue, ids), (leaving, epoch), context);
        }
    }

    #[cold]
    fn keep_in_snapshot(
        &mut self,
        (queue, ids): (&Queue, RangeInclusive<u64>),
        (leaving, epoch): (Leaving, u32),
        context: &mut Context<'_, Effect>,
    ) {
        let messages = match leaving {
            Leaving::Living => Some(&queue.messages),
            Leaving::Dead | Leaving::Unrouted => queue.dead().map(|dead| &dead.messages),
        };
        let (Some(snapshot), Some(messages)) = (&mut self.snapshot, messages) else {
            return;
        };
        let end = snapshot.end_of(queue.id);
        if *ids.start() >= end {
            return;
        }
        let found = messages.range(ids).take_while(|(id, _)| *id < end);
        let annotations = queue.annotation_table().filter(|_| snapshot.cut.is_none());
        let mut checked_block = None;
        for (id, message) in found.filter(|it| leaving != Leaving::Unrouted || !it.1.is_routed()) {
            let removed = snapshot.removed.entry(queue.id).or_default();
            let block = id / BLOCK_IDS;
            if self.saving.is_some() && checked_block.replace(block) != Some(block) {
                checkpoint::save_blocks((queue.id, removed), block..=block, epoch, context);
            }
            let mut message = *message;
            if leaving != Leaving::Living {
                message.set_routed();
            }
            removed.insert(id, message, epoch);
            if let Some(headers) = annotations.and_then(|it| it.get(id)) {
                snapshot.annotate(queue.id, id, headers);
            }
            context
                .bodies
                .retain(queue.id.0, id, message.place, message.len);
        }
    }

    pub(super) fn has_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    pub(super) fn has_restored(&self, queue: QueueId) -> bool {
        self.restored
            .range((queue, 0)..=(queue, u64::MAX))
            .next()
            .is_some()
    }

    /// The queue was deleted, or is empty after a purge.
    fn forget_restores(&mut self, queue: QueueId) {
        let all = (queue, 0)..=(queue, u64::MAX);
        self.restored.extract_if(all, |_, _| true).for_each(drop);
        self.excess.remove(&queue);
    }

    /// The queue was deleted.
    pub(super) fn forget(&mut self, queue: QueueId) {
        self.forget_restores(queue);
        self.migrated.remove(&queue);
    }

    fn removed(&self, queue: QueueId) -> Option<&Blocks<MessageRef>> {
        self.snapshot.as_ref()?.removed.get(&queue)
    }

    fn annotations(&self, queue: QueueId, id: u64) -> Option<&[u8]> {
        self.snapshot.as_ref()?.annotations.get(&queue)?.get(id)
    }

    fn all_removed(&self) -> impl Iterator<Item = (&QueueId, &Blocks<MessageRef>)> {
        self.snapshot.iter().flat_map(|it| &it.removed)
    }

    pub(super) fn retain_all(&self, bodies: &mut dyn Bodies) {
        for (queue, removed) in self.all_removed() {
            for (id, message) in removed.range(0..=u64::MAX) {
                bodies.retain(queue.0, id, message.place, message.len);
            }
        }
    }

    /// Like [`Queue::relocate`], for a removed message.
    pub(super) fn relocate(
        &mut self,
        (queue, id): (QueueId, u64),
        (from, to): (BodyLocation, BodyLocation),
        bodies: &mut dyn Bodies,
    ) {
        let snapshot = self.snapshot.as_mut();
        let message = snapshot.and_then(|it| it.removed.get_mut(&queue)?.get_mut(id));
        if let Some(message) = message.filter(|it| it.place == from) {
            message.place = to;
            bodies.retain(queue.0, id, to, message.len);
            bodies.release(from, message.len);
        }
    }
}

impl Snapshot {
    fn annotate(&mut self, queue: QueueId, id: u64, headers: &[u8]) {
        Arc::make_mut(self.annotations.entry(queue).or_default()).set(id, headers);
    }

    fn end_of(&self, queue: QueueId) -> u64 {
        match self.cut {
            Some(_) => self.ends.get(&queue).copied().unwrap_or(0),
            None => u64::MAX,
        }
    }
}

impl Shard {
    /// The backup that has a snapshot in this shard.
    #[must_use]
    pub fn running_backup(&self) -> Option<u64> {
        self.backup.snapshot.as_ref().map(|it| it.backup)
    }

    /// Lets a purged queue receive the messages of a backup again. `ids` is the range that the
    /// purge command has covered. Discarding single messages ends with a purge of no ids, which
    /// counts only if the queue is then empty.
    pub(super) fn reset_restores_after_purge(&mut self, queue: QueueId, ids: &Range<u64>) {
        if self.versions.cluster < RESTORE_CHECKS_SINCE {
            return;
        }
        let found = self.slots.get(queue).map(|slot| &slot.queue);
        if found.is_none_or(|it| it.messages.len() == 0 && it.dead().is_none()) {
            self.backup.forget_restores(queue);
        } else if !ids.is_empty() {
            // Restored messages survive a purge if they are unacknowledged or were still in flight.
            // The queue therefore still counts as restored, and the next restore skips it.
            let all = (queue, 0)..=(queue, u64::MAX);
            self.backup.restored.range_mut(all).for_each(|it| *it.1 = 0);
        }
    }

    #[cold]
    pub(super) fn apply_backup(
        &mut self,
        command: BackupCommand<'_>,
        (place, now): (BodyLocation, Time),
        context: &mut Context<'_, Effect>,
    ) {
        let running = self.running_backup();
        match command {
            BackupCommand::Restore(restore) => {
                self.restore_message(&restore, (place, now), context);
            }
            BackupCommand::Step(Step::Begin, backup) if running.is_none() => {
                self.backup.snapshot = Some(Snapshot {
                    backup,
                    ..Snapshot::default()
                });
            }
            BackupCommand::Step(Step::Cut, backup) if running == Some(backup) => self.cut(now),
            BackupCommand::Step(Step::Release, backup) if running == Some(backup) => {
                self.release_snapshot(context);
            }
            BackupCommand::Step(..) => {}
        }
    }

    fn cut(&mut self, now: Time) {
        let Some(snapshot) = self.backup.snapshot.as_mut().filter(|it| it.cut.is_none()) else {
            return;
        };
        snapshot.cut = Some(now.max(Time(1)));
        // A queue that was deleted meanwhile gets no further messages.
        let removed = snapshot.removed.keys().map(|queue| (*queue, u64::MAX));
        snapshot.ends = removed.collect();
        for queue in self.slots.iter().map(|slot| &slot.queue) {
            if let Some(table) = queue.annotation_table()
                && let Some(of_removed) = snapshot.annotations.insert(queue.id, Arc::clone(table))
            {
                for (id, headers) in of_removed.iter() {
                    snapshot.annotate(queue.id, id, headers);
                }
            }
            let has_messages = queue.messages.len() > 0 || queue.dead().is_some();
            if let Some(stream) = queue.stream().filter(|it| it.len() > 0) {
                snapshot.ends.insert(queue.id, stream.next + 1);
            } else if has_messages || snapshot.removed.contains_key(&queue.id) {
                snapshot.ends.insert(queue.id, queue.next);
            }
        }
        if self.backup.history.len() == HISTORY_MAX {
            self.backup.history.pop_front();
        }
        self.backup.history.push_back(snapshot.backup);
    }

    fn release_snapshot(&mut self, context: &mut Context<'_, Effect>) {
        let snapshot = self.backup.snapshot.take().unwrap_or_default();
        let (is_saving, epoch) = (self.backup.saving.take().is_some(), self.saving.epoch());
        for (queue, mut removed) in snapshot.removed {
            if is_saving {
                checkpoint::save_blocks((queue, &mut removed), 0..=u64::MAX, epoch, context);
            }
            for (_, message) in removed.range(0..=u64::MAX) {
                context.bodies.release(message.place, message.len);
            }
        }
    }

    /// The living, dead and removed messages of a queue, ascending by id.
    fn entries(&self, queue: QueueId, ids: RangeInclusive<u64>) -> impl Iterator<Item = Entry<'_>> {
        let present = self.slots.get(queue).map(|slot| &slot.queue);
        let mut sources = [
            present.map(|it| &it.messages),
            present.and_then(Queue::dead).map(|it| &it.messages),
            self.backup.removed(queue),
        ]
        .map(|it| it.map(|messages| messages.range(ids.clone()).peekable()));
        std::iter::from_fn(move || {
            let heads = sources.iter_mut().enumerate();
            let heads = heads.filter_map(|(at, it)| Some((it.as_mut()?.peek()?.0, at)));
            let (_, at) = heads.min()?;
            let (id, message) = sources[at].as_mut()?.next()?;
            let is_dead = at == 1 || message.is_routed();
            Some(Entry {
                id,
                message,
                is_dead,
            })
        })
    }

    /// The id ranges of all referenced messages, including the snapshot's
    /// ([`warren_cluster_core::machine::Machine::live_ranges`]).
    pub(super) fn ranges_with_snapshot(&self) -> Vec<(u64, RangeInclusive<u64>)> {
        let queues = self.slots.iter().map(|slot| &slot.queue);
        let plain = queues.filter(|queue| self.backup.removed(queue.id).is_none());
        let mut ranges = Vec::from_iter(plain.flat_map(Queue::live_ranges));
        for (queue, _) in self.backup.all_removed() {
            let mut from = 0;
            while let Some(Entry { id, .. }) = self.entries(*queue, from..=u64::MAX).next() {
                from = (id + 1).next_multiple_of(BLOCK_IDS);
                ranges.push((queue.0, id..=from - 1));
            }
        }
        ranges
    }

    /// Lists the referenced bodies, including the snapshot's
    /// ([`warren_cluster_core::machine::Machine::live`]).
    pub(super) fn live_with_snapshot(
        &self,
        queue: QueueId,
        ids: RangeInclusive<u64>,
        out: &mut Vec<LiveRef>,
    ) {
        if self.backup.removed(queue).is_some() {
            out.extend(self.entries(queue, ids).map(|it| LiveRef {
                id: it.id,
                place: it.message.place,
                len: it.message.len,
            }));
        } else if let Some(slot) = self.slots.get(queue) {
            slot.queue.live(ids, out);
        }
    }
}
