//! Counts the messages that migrations have stored in a queue, apart from those of its publishers.
//!
//! Invariant: the entry that stores a message also counts it, so both are lost together.

use warren_cluster_core::ids::BodyLocation;

use super::BackupState;
use crate::ids::QueueId;
use crate::shard::Shard;
use crate::shard::command::Queues;

impl BackupState {
    pub(in crate::shard) fn migrated(&self, queue: QueueId) -> u64 {
        self.migrated.get(&queue).copied().unwrap_or(0)
    }
}

impl Shard {
    /// Counts the message at `place` in each of these queues that has just stored it.
    #[cold]
    pub(in crate::shard) fn count_migrated(&mut self, queues: Queues<'_>, place: BodyLocation) {
        for id in queues.iter() {
            let queue = self.slots.get(id).map(|it| &it.queue);
            let newest = queue.and_then(|it| it.messages.get(it.next - 1));
            if newest.is_some_and(|it| it.place == place) {
                *self.backup.migrated.entry(id).or_default() += 1;
            }
        }
    }
}
