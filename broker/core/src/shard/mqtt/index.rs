//! Indexes over all MQTT stores of a shard. Every replica derives them from the stores, so they are
//! not in checkpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use warren_cluster_core::ids::Time;

use super::{Address, Owner, Publisher, publisher_of};
use crate::ids::QueueId;
use crate::shard::queue::Queue;
use crate::shard::queue::store::Entry;

#[derive(Debug, Default)]
pub(in crate::shard) struct MqttIndex {
    /// The session of each connection. A connection that is not listed has no effect (rule 18).
    pub(super) owners: BTreeMap<Owner, Address>,
    /// The session of each session queue.
    pub(super) queues: BTreeMap<QueueId, Address>,
    pub(super) deadlines: BTreeSet<(Time, Address)>,
    /// The messages that are being forwarded, with the whole hash of their client. A checkpoint
    /// lacks that hash, so all clients with the same 16 bits wait for its messages.
    pub(super) forwarding: BTreeMap<(Publisher, u64), Option<u64>>,
    checkpoint_bytes: u64,
}

impl MqttIndex {
    /// The approximate size of all entries in a checkpoint. It is 0 only if there are none.
    #[inline]
    pub(in crate::shard) fn checkpoint_bytes(&self) -> u64 {
        self.checkpoint_bytes
    }

    /// Adds the contents of a queue that was read from a checkpoint.
    pub(in crate::shard) fn restored(&mut self, queue: &Queue) {
        for (id, entry) in queue.store_entries(0..=u64::MAX) {
            self.add((queue.id, id), entry);
        }
        if let Some(dead) = queue.dead().filter(|_| queue.store_options().is_some()) {
            let all = dead.messages.range(0..=u64::MAX);
            self.forwarding
                .extend(all.map(|(id, it)| (((queue.id, it.delivery_count), id), None)));
        }
    }

    pub(super) fn add(&mut self, address: Address, entry: &Entry) {
        self.checkpoint_bytes += entry.checkpoint_bytes();
        if let Some(session) = &entry.session {
            self.owners.extend(session.owner.map(|it| (it, address)));
            self.queues.extend(session.queue.map(|it| (it, address)));
            self.deadlines
                .extend(session.deadline().map(|it| (it, address)));
        }
    }

    pub(super) fn remove(&mut self, address: Address, entry: &Entry) {
        self.checkpoint_bytes -= entry.checkpoint_bytes();
        let Some(session) = &entry.session else {
            return;
        };
        if let Some(owner) = session.owner {
            self.owners.remove(&owner);
        }
        if let Some(queue) = session.queue {
            self.queues.remove(&queue);
        }
        if let Some(deadline) = session.deadline() {
            self.deadlines.remove(&(deadline, address));
        }
    }

    /// Removes the entries of messages that are about to leave their queue, if that is a store.
    #[inline]
    pub(in crate::shard) fn forget(&mut self, queue: &mut Queue, ids: &RangeInclusive<u64>) {
        if self.checkpoint_bytes > 0 {
            self.forget_entries(queue, ids);
        }
    }

    #[inline(never)]
    fn forget_entries(&mut self, queue: &mut Queue, ids: &RangeInclusive<u64>) {
        while let Some((id, entry)) = queue.store_mut().and_then(|it| it.pop(ids.clone())) {
            self.remove((queue.id, id), &entry);
        }
    }

    /// Whether a message of this client with an id below `end` is being forwarded.
    pub(super) fn is_forwarding(&self, (store, client): (QueueId, u64), end: u64) -> bool {
        let publisher = publisher_of(store, client);
        let mut ids = self.forwarding.range((publisher, 0)..(publisher, end));
        ids.any(|(_, hash)| hash.is_none_or(|it| it == client))
    }
}
