//! MQTT sessions, wills, QoS 2 and retained messages (decision 0122).
//!
//! This state is in *stores*, which are internal queues with at most one message per key. Session
//! records, wills and retained messages are ordinary messages of those queues, so compaction,
//! replica catch-up and backups need no code for them. A store publishes a message by marking it as
//! dead, which forwards it exactly once (rule 9).
//!
//! - Interface: `request`, with its encodings in `wire` and `command`.
//! - Replicated state: `sessions` and `retained` change it, and `index` finds it.
//! - Leader-only state: `leader`, `read` for retained messages, and `inspect` for operators.
//! - `client` is the part that runs on a connection's node.

pub(super) mod client;
mod command;
mod index;
mod inspect;
mod leader;
mod read;
mod request;
mod retained;
mod search;
mod sessions;
pub(super) mod wire;
mod wire_inspect;

use warren_cluster_core::ids::{BodyLocation, Time};
use warren_cluster_core::machine::Context;

use super::Shard;
use super::backup::Restore;
use super::dead_letter::pending::Urgency;
use super::effect::{DeathReason, Effect};
use super::queue::Queue;
use super::queue::store::Entry;
use crate::definitions::mqtt::{StoreOptions, WILL_CONTROL_SINCE};
use crate::ids::QueueId;
use crate::message::native::{self, MqttPart};
use crate::message::{self, MessageParts};

pub use super::queue::store::{Owner, RetainedDelivery, UnsentRetained};
pub(crate) use command::encode_publish;
pub(super) use index::MqttIndex;
pub use inspect::{LISTED_MAX, Listing, Query, RetainedSummary, SessionSummary};
pub use leader::LOST_MILLIS;
pub(super) use leader::MqttLeader;
pub use request::{
    ConnectRequest, Connected, EndReason, INCOMING_MAX, LIFETIMES_SINCE, MqttInput, MqttReply,
    MqttRequest, OUTGOING_MAX, PacketStep, RETAINED_MAX, RestoredWill, SKEW_MILLIS, SessionRecord,
    UNSENT_FILTERS_MAX, Will,
};

/// A store and the id of one of its messages.
type Address = (QueueId, u64);

/// A store and 16 bits of a client's hash. A store's messages are never delivered, so they keep
/// those bits in their delivery count.
type Publisher = (QueueId, u16);

fn publisher_of(store: QueueId, client_hash: u64) -> Publisher {
    (store, (client_hash >> 48) as u16)
}

/// A message in the entry that is being applied.
#[derive(Clone, Copy)]
pub(super) struct Logged<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) place: BodyLocation,
}

impl Shard {
    fn open_queue(&self, id: QueueId) -> Option<&Queue> {
        Some(&self.slots.get(id)?.queue).filter(|it| !it.closed)
    }

    fn entry(&self, (store, id): Address) -> Option<&Entry> {
        self.open_queue(store)?.store()?.get(id)
    }

    fn address_of(&self, store: QueueId, key: &[u8]) -> Option<Address> {
        Some((store, self.open_queue(store)?.store()?.id_of(key)?))
    }

    /// The store, after a running checkpoint has saved this message and its entry.
    fn store_to_change(
        &mut self,
        (store, id): Address,
        context: &mut Context<'_, Effect>,
    ) -> Option<&mut Queue> {
        let queue = &mut self.slots.get_mut(store)?.queue;
        self.saving.before(queue, id..=id, context);
        Some(queue)
    }

    /// Adds a message without an entry to a store.
    fn append_to_store(
        &mut self,
        store: QueueId,
        message: Logged<'_>,
        expiry: Option<Time>,
        context: &mut Context<'_, Effect>,
    ) -> Option<Address> {
        let (id, epoch) = (self.open_queue(store)?.next, self.saving.epoch());
        let queue = self.store_to_change((store, id), context)?;
        // Without a head, topics and properties count towards the quota too.
        let lengths = (message.bytes.len() as u32, 0);
        queue.enqueue(
            message.place,
            lengths,
            (expiry, false, 0),
            epoch,
            context.bodies,
        );
        if let Some(expiry) = expiry.filter(|_| self.leader.is_here()) {
            self.leader.timers.evict_by(store, expiry);
        }
        Some((store, id))
    }

    fn put_entry(&mut self, address: Address, entry: Entry, context: &mut Context<'_, Effect>) {
        self.mqtt.add(address, &entry);
        if let Some(queue) = self.store_to_change(address, context) {
            queue.store_or_default().insert(address.1, entry);
        }
    }

    /// Removes a message together with its entry.
    fn remove_message(&mut self, (queue, id): Address, context: &mut Context<'_, Effect>) {
        self.settle(queue, [(id, id)].into_iter(), context);
    }

    /// Publishes a message that is in a store and has no entry.
    fn forward(
        &mut self,
        (store, id): Address,
        (client_hash, now): (u64, Time),
        context: &mut Context<'_, Effect>,
    ) {
        let (publisher, epoch) = (publisher_of(store, client_hash), self.saving.epoch());
        let Some(slot) = self.slots.get_mut(store) else {
            return;
        };
        self.saving.before(&mut slot.queue, id..=id, context);
        slot.queue.set_delivery_count(id..=id, publisher.1);
        let death = (DeathReason::Expired, now);
        slot.queue.mark_dead(id..=id, death, epoch, |id| {
            self.mqtt
                .forwarding
                .insert((publisher, id), Some(client_hash));
            if let Some(delivery) = &mut slot.delivery {
                delivery.forget(id, store, &mut self.leader.sessions);
            }
        });
        if self.leader.is_here() {
            let forwarding = &mut self.leader.forwarding;
            forwarding.note_dead(Urgency::Passing, store, (id, id));
        }
    }

    /// Adds a message to a store only to publish it.
    fn append_and_forward(
        &mut self,
        store: QueueId,
        (message, now): (Logged<'_>, Time),
        context: &mut Context<'_, Effect>,
    ) {
        let parts = MessageParts::decode(message.bytes).unwrap_or_default();
        let publisher = MqttPart::decode(parts.native).unwrap_or_default().publisher;
        if let Some(address) = self.append_to_store(store, message, None, context) {
            self.forward(address, (publisher, now), context);
        }
    }

    /// Puts a message from a backup into a store. State that clients have written since is newer,
    /// and stays.
    pub(super) fn restore_to_store(
        &mut self,
        options: StoreOptions,
        restore: &Restore<'_>,
        (place, now): (BodyLocation, Time),
        context: &mut Context<'_, Effect>,
    ) {
        let (store, bytes) = (restore.queue, restore.message);
        let message = Logged { bytes, place };
        match options {
            // A message in transit was not acknowledged when the backup began. Publishing it now
            // could duplicate it, or replace a newer retained value.
            _ if restore.state.death.is_some() => {}
            StoreOptions::Sessions { .. } => match RestoredWill::decode(bytes) {
                Some(will) => self.restore_will(store, (&will, message, now), context),
                None => self.restore_session(store, (message, now), context),
            },
            StoreOptions::Retained { .. } => {
                let expiry = restore.state.expiry;
                if self.retain(store, message, (expiry, true), context)
                    && expiry.is_none_or(|it| now < it)
                    && self.is_restored_value(bytes)
                {
                    self.append_and_forward(store, (message, now), context);
                }
            }
        }
    }

    /// Whether this is a restored retained message, which only connected subscribers receive. An
    /// offline session has had it before the backup, or has it in its restored queue.
    #[inline]
    pub(super) fn is_restored_value(&self, bytes: &[u8]) -> bool {
        message::has_native(bytes)
            && self.versions.cluster >= WILL_CONTROL_SINCE
            && MessageParts::decode(bytes).is_some_and(|it| native::is_restored(it.native))
    }

    /// Removes the message with this key. Returns false if a restore must not replace it.
    fn vacate(
        &mut self,
        (store, key): (QueueId, &[u8]),
        is_restore: bool,
        context: &mut Context<'_, Effect>,
    ) -> bool {
        let Some(address) = self.address_of(store, key) else {
            return true;
        };
        let is_replaced = !is_restore || self.entry(address).is_some_and(|it| it.is_restored);
        if is_replaced {
            self.remove_message(address, context);
        }
        is_replaced
    }

    /// Ends all sessions and requests of a queue that is about to be dropped, if it is a store.
    pub(super) fn drop_store(&mut self, store: QueueId, context: &mut Context<'_, Effect>) {
        let Some(queue) = self.slots.get_mut(store).map(|it| &mut it.queue) else {
            return;
        };
        let Some(options) = queue.store_options() else {
            return;
        };
        let entries = queue.store_entries(0..=u64::MAX);
        for owner in entries.filter_map(|(_, it)| it.session.as_ref()?.owner) {
            self.leader.mqtt.end(owner, EndReason::Lost, context);
        }
        self.saving.before(queue, 0..=u64::MAX, context);
        self.mqtt.forget(queue, &(0..=u64::MAX));
        self.mqtt.forwarding.retain(|((of, _), _), _| *of != store);
        self.leader.mqtt.recheck_waiting();
        if let StoreOptions::Sessions { .. } = options {
            // Records and unpublished wills must not count as discarded messages.
            self.settle(store, [(0, u64::MAX)].into_iter(), context);
        }
    }
}
