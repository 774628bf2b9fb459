//! Lets the messages of an MQTT store pass those that wait for a blocked target (decision 0122).
//!
//! A message that waits has no route. It is routed again with the definitions of that time, so
//! unbinding the blocked queue ends its wait.
//!
//! Invariants:
//! - A message is routed only after the earlier ones of its topic (rule 21) and of its publisher.
//! - It waits for no other message.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_cluster_core::ids::Instant;

use super::Forwarding;
use super::outbox::Outbox;
use super::pending::Urgency;
use crate::definitions::mqtt::client_hash;
use crate::ids::QueueId;
use crate::message::MessageParts;
use crate::message::native::MqttPart;
use crate::shard::command::Target;

/// The time between two attempts to route a message for a blocked target.
const AGAIN_MILLIS: u64 = 200;

/// A store and the id of its message.
type Message = (QueueId, u64);
/// The hashes of a message's topic and of its publisher.
pub(super) type Keys = [u64; 2];

pub(super) fn keys_of(message: &[u8]) -> Keys {
    let parts = MessageParts::decode(message).unwrap_or_default();
    let part = MqttPart::decode(parts.native).unwrap_or_default();
    let topic = if part.topic.is_empty() {
        parts.routing_key
    } else {
        part.topic
    };
    [!client_hash(topic), part.publisher]
}

#[derive(Debug, Default)]
pub(super) struct StoreOrder {
    waiting: BTreeMap<Message, Waiting>,
    /// The id of each waiting message, by its store, each of its keys, and its position.
    by_key: BTreeMap<(QueueId, u64, u64), u64>,
    positions: u64,
    /// The messages that wait only for a target, in the order of their next attempts.
    blocked: BTreeMap<Target, VecDeque<Message>>,
    pub(super) retry_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    keys: Keys,
    position: u64,
    /// The target that has blocked the message's latest attempt.
    target: Option<Target>,
    /// The message is being routed again.
    is_released: bool,
}

impl StoreOrder {
    /// The id of the first waiting message with this key.
    fn first(&self, store: QueueId, key: u64) -> Option<u64> {
        let mut all = self.by_key.range((store, key, 0)..=(store, key, u64::MAX));
        all.next().map(|it| *it.1)
    }

    fn has_predecessor(&self, (store, id): Message, keys: Keys) -> bool {
        let mut firsts = keys.iter().filter_map(|key| self.first(store, *key));
        firsts.any(|first| first != id)
    }

    /// Makes a message wait for a target, or else for its predecessors.
    fn park(&mut self, message: Message, keys: Keys, target: Option<Target>) {
        self.positions += 1;
        let known = self.waiting.get(&message);
        let position = known.map_or(self.positions, |it| it.position);
        let waiting = Waiting {
            keys,
            position,
            target,
            is_released: false,
        };
        self.waiting.insert(message, waiting);
        self.by_key
            .extend(keys.map(|key| ((message.0, key, position), message.1)));
        if let Some(target) = target {
            self.blocked.entry(target).or_default().push_back(message);
        }
    }

    fn release(&mut self, message: Message) -> Option<Message> {
        let waiting = self.waiting.get_mut(&message)?;
        (!std::mem::replace(&mut waiting.is_released, true)).then_some(message)
    }

    fn release_for(&mut self, target: Target) -> Option<Message> {
        let messages = self.blocked.get_mut(&target)?;
        let message = messages.pop_front()?;
        if messages.is_empty() {
            self.blocked.remove(&target);
        }
        self.release(message)
    }

    /// Ends the wait of a message. Returns the messages that are routed again because of that.
    fn remove(&mut self, (store, id): Message) -> Vec<Message> {
        let Some(left) = self.waiting.remove(&(store, id)) else {
            return Vec::new();
        };
        for key in left.keys {
            self.by_key.remove(&(store, key, left.position));
        }
        let mut released = Vec::new();
        for key in left.keys {
            let next = self.first(store, key).map(|id| (store, id));
            let next = next.filter(|it| !self.has_predecessor(*it, self.waiting[it].keys));
            released.extend(next.and_then(|it| self.release(it)));
        }
        // Two attempts follow each success, so a recovered target soon gets whole batches.
        for target in left.target.into_iter().flat_map(|it| [it; 2]) {
            released.extend(self.release_for(target));
        }
        released
    }

    /// Forgets a store. Returns its messages that are not being routed, in their order.
    pub(super) fn take(&mut self, store: QueueId) -> Vec<u64> {
        let all = self
            .waiting
            .extract_if((store, 0)..=(store, u64::MAX), |_, _| true);
        let mut parked = BTreeSet::new();
        for ((_, id), it) in all {
            for key in it.keys {
                self.by_key.remove(&(store, key, it.position));
            }
            parked.extend((!it.is_released).then_some((it.position, id)));
        }
        if !parked.is_empty() {
            self.blocked.retain(|_, messages| {
                messages.retain(|it| it.0 != store);
                !messages.is_empty()
            });
        }
        parked.into_iter().map(|it| it.1).collect()
    }
}

impl Forwarding {
    /// Makes a store's message wait if it must not be routed to these targets now.
    pub(super) fn parks_in_store(
        &mut self,
        (message, keys): (Message, Keys),
        to: &[(Target, Vec<QueueId>)],
        letters: &Outbox,
        now: Instant,
    ) -> bool {
        if self.stores.has_predecessor(message, keys) {
            self.stores.park(message, keys, None);
            return true;
        }
        let target = self.blocks_store(to, letters);
        if target.is_some() {
            self.stores.park(message, keys, target);
            self.stores
                .retry_at
                .get_or_insert_with(|| now.plus_millis(AGAIN_MILLIS));
        }
        target.is_some()
    }

    /// Records that a message no longer holds back the later ones of its store.
    pub(super) fn leave_store_order(&mut self, message: Message) {
        for (store, id) in self.stores.remove(message) {
            self.put_back((Urgency::Passing, store, id));
            self.route_again = Some(Instant(0));
        }
    }

    /// Routes one message per blocked target again, if that is due.
    pub(super) fn retry_stores(&mut self, now: Instant) {
        if self.stores.retry_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        for target in Vec::from_iter(self.stores.blocked.keys().copied()) {
            if let Some((store, id)) = self.stores.release_for(target) {
                self.put_back((Urgency::Passing, store, id));
            }
        }
        let again = now.plus_millis(AGAIN_MILLIS);
        self.stores.retry_at = (!self.stores.blocked.is_empty()).then_some(again);
    }
}
