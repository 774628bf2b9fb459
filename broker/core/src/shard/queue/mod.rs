//! The replicated state of one queue: its messages, options and delivery reservations.
//!
//! Invariants:
//! - Ids ascend in order of arrival and are never reused.
//! - A reference is retained in the message store from its creation until its removal.
//! - Every method is a pure function of state and arguments, so replicas stay identical. Body
//!   locations differ between replicas and are never compared.
//!
//! Only the leader knows which consumer holds a message (`crate::shard::delivery`).

pub(crate) mod annotations;
pub(crate) mod blocks;
pub(crate) mod dead;
pub(crate) mod deduplication;
pub(crate) mod group_keys;
pub(crate) mod options;
pub(crate) mod reference;
pub(crate) mod store;
pub(crate) mod stream;
pub(crate) mod stream_clients;
mod topics;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use warren_cluster_core::broken;
use warren_cluster_core::ids::{BodyLocation, Time};
use warren_cluster_core::machine::{Bodies, LiveRef};
use warren_protocol::Properties;

use crate::definitions::{DeadLetterTarget, QueueOptions};
use crate::ids::{Holder, QueueId};
use crate::message::{self, MessageParts};

use annotations::Annotations;
use blocks::Blocks;
use dead::{DeadMessages, DeathReason};
use deduplication::DeduplicationCache;
use group_keys::GroupKeys;
use options::{Options, UndeliveredMark};
use reference::MessageRef;
use store::MqttStore;
use stream::Stream;

/// The highest priority of a quorum queue.
const QUORUM_PRIORITY_MAX: u8 = 31;
/// The priority of a message that has none, in a quorum queue.
const QUORUM_PRIORITY: u8 = 4;

/// The replicated state of a queue.
#[derive(Clone, Debug)]
pub(crate) struct Queue {
    pub(crate) id: QueueId,
    pub(crate) messages: Blocks<MessageRef>,
    /// The size of the bodies of `messages`.
    pub(crate) bytes: u64,
    /// The id of the next message. Ids start at 1.
    pub(crate) next: u64,
    /// Messages below this id may have been delivered.
    pub(crate) reserved: u64,
    pub(crate) options: Option<Arc<Options>>,
    /// The rarely used state, or `None` if all its fields are empty.
    extras: Option<Box<QueueExtras>>,
    /// The queue is deleted when its last consumer leaves.
    pub(crate) auto_delete: bool,
    /// A message with a TTL has arrived since the queue was last empty. Otherwise none can expire.
    pub(crate) expires: bool,
    /// A message with a priority other than the default has arrived since the queue was last empty.
    pub(crate) has_levels: bool,
    /// The queue neither accepts nor delivers messages, and waits to be dropped.
    pub(crate) closed: bool,
    /// The last checkpoint that has written its header, or for which it was created too late.
    pub(crate) epoch: u32,
}

/// The rank of a priority band, as [`Queue::rank`] describes.
pub(crate) fn rank_of(band: u8, is_quorum: bool) -> u8 {
    match (band, is_quorum) {
        (0, true) => QUORUM_PRIORITY,
        (band, true) => band - 1,
        (band, false) => band,
    }
}

/// The end of the delay that a message's `x-delay` header asks for.
fn time_to_wait(now: Time, message: &[u8]) -> Time {
    let parts = MessageParts::decode(message).unwrap_or_default();
    let headers = Properties::from_raw(parts.properties).headers();
    let delay = headers.and_then(message::delay);
    let delay = delay.and_then(|delay| u64::try_from(delay).ok());
    Time(now.0.saturating_add(delay.unwrap_or(0)))
}

/// The expiry of a message that had expired before it arrived. Not even a waiting consumer gets it.
pub(crate) const EXPIRED_ON_ARRIVAL: Time = Time(1);

/// The dead-letter target in these options.
fn target_in(options: Option<&Arc<Options>>) -> Option<&DeadLetterTarget> {
    options?.dead_letters.as_ref()
}

/// The expiry of a message in a queue that reads a time from a header.
fn expiry_by_header(
    options: &QueueOptions,
    now: Time,
    ttl: Option<u64>,
    message: &[u8],
) -> Option<Time> {
    let parts = MessageParts::decode(message).unwrap_or_default();
    let headers = Properties::from_raw(parts.properties).headers();
    let time_in = |header: &[u8]| message::time_in(headers?, header);
    let at = |time| {
        if time < now.0 {
            EXPIRED_ON_ARRIVAL
        } else {
            Time(time)
        }
    };
    if options.holds {
        let until = headers.and_then(message::held_until);
        return Some(at(until.unwrap_or(now.0)));
    }
    let ttl = [options.message_ttl, ttl].into_iter().flatten().min();
    let by_ttl = ttl.map(|ttl| now.0.saturating_add(ttl));
    // The expiry header does not apply to a dead letter. It is kept for inspection, and loses its
    // `expiration` property for the same reason.
    let drop_after = options.drop_after.as_deref();
    let was_dead_lettered =
        message::was_dead_lettered(message) && !broken!("drop_header_applies_to_dead_letters");
    let drop_after = drop_after.filter(|_| !was_dead_lettered);
    let by_header = drop_after.and_then(time_in);
    [by_ttl, by_header].into_iter().flatten().min().map(at)
}

/// The state that few queues need.
#[derive(Clone, Debug, Default)]
struct QueueExtras {
    /// The id from which no message was ever delivered, if a resigning leader has logged it.
    undelivered_mark: Option<UndeliveredMark>,
    /// For each listed priority, the id below which all messages were delivered. A resigning leader
    /// logs this, and it stays true.
    delivery_marks: BTreeMap<u8, u64>,
    /// The single active consumer.
    active: Option<Holder>,
    /// The delivery limit applies from this id on. The failures of earlier messages were counted by
    /// other rules.
    counted_from: u64,
    dead: DeadMessages,
    dedup_cache: DeduplicationCache,
    dropped: bool,
    /// The stream's state. It is set only once a stream has had a message or a stored offset.
    stream: Option<Box<Stream>>,
    /// The keys of an MQTT store, once it has had any.
    store: Option<Box<MqttStore>>,
    annotations: Option<Arc<Annotations>>,
    group_keys: Option<Box<GroupKeys>>,
}

impl Queue {
    pub(crate) fn new(id: QueueId, epoch: u32) -> Self {
        Self {
            id,
            messages: Blocks::default(),
            bytes: 0,
            next: 1,
            reserved: 0,
            options: None,
            extras: None,
            auto_delete: false,
            expires: false,
            has_levels: false,
            closed: false,
            epoch,
        }
    }

    /// Adds a message and returns its id. `head` is the number of its bytes that precede the body.
    // Inlined because it runs for each message.
    #[inline(always)]
    pub(crate) fn enqueue(
        &mut self,
        place: BodyLocation,
        (len, head): (u32, u32),
        (expiry, is_dead_letter, band): (Option<Time>, bool, u8),
        epoch: u32,
        bodies: &mut dyn Bodies,
    ) -> u64 {
        let id = self.next;
        self.next += 1;
        let mut message = MessageRef::new(place, len, expiry);
        if is_dead_letter {
            message.set_was_dead_letter();
        }
        if band != 0 || head != 0 {
            message.band = band;
            message.set_head(head);
            self.has_levels |= band != 0;
            self.bytes += message.body_len();
        } else {
            self.bytes += u64::from(len);
        }
        self.messages.push(id, message, epoch);
        if let Some(expiry) = expiry {
            self.expires = true;
            self.messages.newest_is_due(expiry.0);
        }
        bodies.retain(self.id.0, id, place, len);
        id
    }

    /// The expiry of a message that is published now. `ttl` is the message's own.
    #[inline]
    pub(crate) fn expiry(&self, now: Time, ttl: Option<u64>, message: &[u8]) -> Option<Time> {
        let own = match self.options.as_ref() {
            None => None,
            Some(options) if options.delays => return Some(time_to_wait(now, message)),
            Some(options) if options.remembers => return None,
            Some(options) if !options.holds && options.drop_after.is_none() => options.message_ttl,
            Some(options) => return expiry_by_header(options, now, ttl, message),
        };
        let ttl = match (own, ttl) {
            (Some(own), Some(ttl)) => Some(own.min(ttl)),
            (own, ttl) => own.or(ttl),
        };
        ttl.map(|ttl| Time(now.0.saturating_add(ttl)))
    }

    /// The stored form of a message's priority. It is 0 for the default priority.
    pub(crate) fn band(&self, message: &[u8]) -> u8 {
        let Some(options) = self.options.as_ref() else {
            return 0;
        };
        let most = match (options.quorum, options.max_priority) {
            (true, _) => QUORUM_PRIORITY_MAX,
            (false, Some(most)) => most,
            (false, None) => return 0,
        };
        let parts = MessageParts::decode(message).unwrap_or_default();
        match Properties::from_raw(parts.properties).priority() {
            None => 0,
            Some(QUORUM_PRIORITY) if options.quorum => 0,
            Some(priority) => priority.min(most) + u8::from(options.quorum),
        }
    }

    /// The bytes that a message counts towards a length limit, or 0 if the queue does not have it.
    pub(crate) fn counted_len(&self, id: u64) -> u64 {
        self.messages.get(id).map_or(0, MessageRef::counted_len)
    }

    /// The rank of a priority band. Messages of a higher rank are delivered first.
    pub(crate) fn rank(&self, band: u8) -> u8 {
        rank_of(band, self.is_quorum())
    }

    pub(crate) fn is_quorum(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.quorum)
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.options.as_ref().is_some_and(|it| it.stream.is_some())
    }

    pub(crate) fn stream(&self) -> Option<&Stream> {
        self.extras.as_ref()?.stream.as_deref()
    }

    pub(crate) fn stream_mut(&mut self) -> Option<&mut Stream> {
        self.extras.as_mut()?.stream.as_deref_mut()
    }

    pub(crate) fn stream_or_default(&mut self) -> &mut Stream {
        self.extras
            .get_or_insert_default()
            .stream
            .get_or_insert_default()
    }

    /// The number of messages that a stream retains. They are not in `messages`.
    pub(crate) fn retained(&self) -> u64 {
        self.stream().map_or(0, Stream::len)
    }

    pub(crate) fn undelivered_mark(&self) -> Option<UndeliveredMark> {
        self.extras.as_ref()?.undelivered_mark
    }

    pub(crate) fn set_undelivered_mark(&mut self, undelivered_mark: Option<UndeliveredMark>) {
        let takes = options::takes_fields(self.options.as_deref());
        self.change_extras(|extras| extras.undelivered_mark = undelivered_mark.filter(|_| takes));
    }

    pub(crate) fn delivery_marks(&self) -> Option<&BTreeMap<u8, u64>> {
        let delivery_marks = self.extras.as_ref().map(|extras| &extras.delivery_marks);
        delivery_marks.filter(|it| !it.is_empty())
    }

    pub(crate) fn set_delivery_marks(&mut self, below: BTreeMap<u8, u64>) {
        self.change_extras(|extras| extras.delivery_marks = below);
    }

    /// Treats this message as delivered before, and with it all earlier ones of its priority.
    pub(crate) fn mark_delivered(&mut self, id: u64, band: u8) {
        self.change_extras(|extras| extras.delivery_marks.insert(band, id + 1));
    }

    /// Whether an earlier leader has delivered the message, according to the mark of its priority.
    #[inline]
    pub(crate) fn was_delivered(&self, id: u64, band: u8) -> bool {
        let below = self.delivery_marks().and_then(|it| it.get(&band));
        below.is_some_and(|below| id < *below)
    }

    fn change_extras<R>(&mut self, change: impl FnOnce(&mut QueueExtras) -> R) -> R {
        let extras = self.extras.get_or_insert_default();
        let result = change(extras);
        let is_empty = extras.undelivered_mark.is_none()
            && extras.active.is_none()
            && extras.group_keys.is_none()
            && extras.counted_from == 0;
        let has_dead = extras.dead.messages.len() > 0 || !extras.dead.former.is_empty();
        let is_empty = is_empty && !has_dead && extras.delivery_marks.is_empty();
        let is_empty = is_empty && extras.store.is_none() && extras.annotations.is_none();
        if is_empty && extras.dedup_cache.is_empty() && !extras.dropped && extras.stream.is_none() {
            self.extras = None;
        }
        result
    }

    /// Whether the queue has a delivery rate or a pause, which may have ended.
    #[inline]
    pub(crate) fn is_throttled(&self) -> bool {
        let options = self.options.as_ref();
        options.is_some_and(|it| it.delivery_interval.is_some() || it.paused_until.is_some())
    }

    /// The single active consumer.
    pub(crate) fn active(&self) -> Option<Holder> {
        self.extras.as_ref()?.active
    }

    pub(crate) fn set_active(&mut self, active: Option<Holder>) {
        self.change_extras(|extras| extras.active = active);
    }

    /// The id from which the delivery limit applies.
    pub(crate) fn counted_from(&self) -> u64 {
        self.extras.as_ref().map_or(0, |extras| extras.counted_from)
    }

    pub(crate) fn count_from(&mut self, id: u64) {
        self.change_extras(|extras| extras.counted_from = id);
    }

    /// Whether the message is a duplicate. If not, its value is recorded. A dead letter may return
    /// on purpose, so it is accepted and replaces the earlier record of its value.
    pub(crate) fn is_duplicate(
        &mut self,
        message: &[u8],
        is_dead_letter: bool,
        now: Time,
        obeys_cache_ttl: bool,
    ) -> bool {
        let options = self.options.as_ref();
        let options = options.filter(|options| options.deduplication.is_some());
        let options = options.cloned();
        let window = options.as_ref().and_then(|it| it.deduplication.as_ref());
        let value = window.and_then(|window| deduplication::fingerprint(message, &window.header));
        let (Some(window), Some(value)) = (window, value) else {
            return false;
        };
        let next = self.next;
        let Self {
            messages, extras, ..
        } = self;
        let extras = extras.get_or_insert_default();
        let is_there = |id| messages.get(id).is_some();
        if is_dead_letter && message::was_dead_lettered(message) {
            extras.dedup_cache.forget(value);
        }
        let is_new = extras
            .dedup_cache
            .insert(value, (next, now), window, is_there);
        if is_new
            && obeys_cache_ttl
            && window.size > 0
            && let Some(ttl) = deduplication::cache_ttl(message)
        {
            extras.dedup_cache.keep_newest_for(ttl);
        }
        !is_new
    }

    /// Whether the queue accepts a deduplication value again as soon as its message is removed.
    pub(crate) fn deduplicates_while_queued(&self) -> bool {
        let options = self.options.as_ref();
        let window = options.and_then(|options| options.deduplication.as_ref());
        window.is_some_and(|window| window.size == 0)
    }

    /// Accepts the deduplication values of a run of messages again, as if those had been removed.
    pub(crate) fn supersede(&mut self, (first, last): (u64, u64)) {
        if self.deduplicates_while_queued() {
            self.change_extras(|extras| extras.dedup_cache.expire(first, last));
        }
    }

    /// The id of the queued message whose removal would let the queue accept this duplicate.
    pub(crate) fn queued_original(&self, message: &[u8]) -> Option<u64> {
        let window = self.options.as_ref()?.deduplication.as_ref()?;
        let cache = self.dedup_cache().filter(|_| window.size == 0)?;
        let id = cache.message_with(deduplication::fingerprint(message, &window.header)?)?;
        self.messages.get(id).map(|_| id)
    }

    /// Replaces the options. The deduplication cache is cleared if they name another header.
    pub(crate) fn configure(&mut self, options: Option<Arc<Options>>) {
        let header = |options: &Option<Arc<Options>>| {
            let deduplication = options.as_ref()?.deduplication.as_ref();
            deduplication.map(|it| it.header.clone())
        };
        if self.dedup_cache().is_some() && header(&self.options) != header(&options) {
            self.set_dedup_cache(DeduplicationCache::default());
        }
        let grouping = options.as_ref().and_then(|it| it.grouping.as_ref());
        if self.grouping().map(|it| &it.source) != grouping.map(|it| &it.source) {
            self.invalidate_group_keys();
        }
        let before = std::mem::replace(&mut self.options, options);
        if self.dead().is_some_and(|dead| dead.messages.len() > 0)
            && let Some(target) = target_in(before.as_ref())
            && target_in(self.options.as_ref()) != Some(target)
        {
            self.change_extras(|extras| extras.dead.leave(target));
        }
    }

    /// The targets of a dead message. The first is the one that the queue had when the message was
    /// dead-lettered. With `at-least-once`, the queue's current target follows.
    pub(crate) fn targets_of(&self, message: &MessageRef) -> Vec<DeadLetterTarget> {
        let former = self.former_targets();
        let newest = target_in(self.options.as_ref());
        let target = former.get(usize::from(message.band));
        let target = target.or(newest).or_else(|| former.last());
        let mut either = [target, newest].into_iter().flatten();
        let is_kept = either.any(|target| target.at_least_once);
        let newer = newest.filter(|it| is_kept && target != Some(it));
        target.into_iter().chain(newer).cloned().collect()
    }

    /// Whether unroutable dead messages are kept, as the `at-least-once` strategy requires.
    pub(crate) fn keeps_unroutable(&self) -> bool {
        target_in(self.options.as_ref()).is_some_and(|target| target.at_least_once)
    }

    /// The number and the body bytes of the dead messages that count towards the length limit.
    pub(crate) fn counted_dead(&self) -> (u64, u64) {
        let dead = self.dead().filter(|_| self.keeps_unroutable());
        dead.map_or((0, 0), |dead| (dead.messages.len(), dead.bytes))
    }

    /// The queue's earlier dead-letter targets ([`DeadMessages`]).
    pub(crate) fn former_targets(&self) -> &[DeadLetterTarget] {
        self.extras
            .as_ref()
            .map_or(&[], |extras| &extras.dead.former)
    }

    pub(crate) fn set_former_targets(&mut self, former: Vec<DeadLetterTarget>) {
        self.change_extras(|extras| extras.dead.former = former);
    }

    /// The deduplication cache, unless it is empty.
    pub(crate) fn dedup_cache(&self) -> Option<&DeduplicationCache> {
        let dedup_cache = self.extras.as_ref().map(|extras| &extras.dedup_cache);
        dedup_cache.filter(|dedup_cache| !dedup_cache.is_empty())
    }

    pub(crate) fn set_dedup_cache(&mut self, dedup_cache: DeduplicationCache) {
        self.change_extras(|extras| extras.dedup_cache = dedup_cache);
    }

    /// The dead messages, if there are any.
    pub(crate) fn dead(&self) -> Option<&DeadMessages> {
        let dead = self.extras.as_ref().map(|extras| &extras.dead);
        dead.filter(|dead| dead.messages.len() > 0)
    }

    pub(crate) fn dead_mut(&mut self) -> Option<&mut DeadMessages> {
        let dead = self.extras.as_mut().map(|extras| &mut extras.dead);
        dead.filter(|dead| dead.messages.len() > 0)
    }

    /// Whether the queue has a dead-letter exchange.
    pub(crate) fn has_dead_letter_exchange(&self) -> bool {
        target_in(self.options.as_ref()).is_some()
    }

    /// Whether this is an internal queue that forwards messages, such as delayed ones or wills.
    pub(crate) fn forwards_messages(&self) -> bool {
        self.options.as_ref().is_some_and(|options| {
            let passes = options.message_ttl == Some(0) && options.deduplication.is_some();
            options.delays || options.holds || passes || options.mqtt_store.is_some()
        })
    }

    /// Whether any dead message has no route yet.
    pub(crate) fn has_unrouted(&self) -> bool {
        self.dead().is_some_and(|dead| dead.unrouted > 0)
    }

    /// Marks the messages in `ids` as dead. Calls `on_removed` with each id, in ascending order.
    pub(crate) fn mark_dead(
        &mut self,
        ids: RangeInclusive<u64>,
        (reason, now): (DeathReason, Time),
        epoch: u32,
        mut on_removed: impl FnMut(u64),
    ) {
        self.forget_group_keys(&ids);
        let mut died = Vec::new();
        self.messages.remove_range(ids, |id, message| {
            self.bytes -= message.body_len();
            died.push((id, *message));
            on_removed(id);
            true
        });
        self.expires &= self.messages.len() > 0;
        self.has_levels &= self.messages.len() > 0;
        if died.is_empty() {
            return;
        }
        let options = self.options.clone();
        let target = target_in(options.as_ref());
        self.change_extras(|extras| {
            for (id, mut message) in died {
                message.mark_dead(reason, now);
                extras.dead.add((id, message), target, epoch);
            }
        });
    }

    /// Adds a message that is already dead.
    pub(crate) fn add_dead(
        &mut self,
        (place, len): (BodyLocation, u32),
        (reason, now): (DeathReason, Time),
        epoch: u32,
        bodies: &mut dyn Bodies,
    ) {
        let id = self.next;
        self.next += 1;
        let mut message = MessageRef::new(place, len, None);
        message.mark_dead(reason, now);
        bodies.retain(self.id.0, id, place, len);
        let options = self.options.clone();
        let target = target_in(options.as_ref());
        self.change_extras(|extras| extras.dead.add((id, message), target, epoch));
    }

    /// Marks a dead message as routed. Returns false if it already is, or does not exist.
    pub(crate) fn mark_routed(&mut self, id: u64) -> bool {
        let Some(dead) = self.dead_mut() else {
            return false;
        };
        let message = dead.messages.get_mut(id);
        let Some(message) = message.filter(|message| !message.is_routed()) else {
            return false;
        };
        message.set_routed();
        dead.unrouted -= 1;
        true
    }

    /// Reverts [`Self::mark_routed`].
    pub(crate) fn mark_unrouted(&mut self, id: u64) {
        if let Some(dead) = self.dead_mut() {
            dead.mark_unrouted(id);
        }
    }

    /// Removes a routed dead message.
    pub(crate) fn remove_dead(&mut self, id: u64, bodies: &mut dyn Bodies) {
        if self.dead().is_none() {
            return;
        }
        let message = self.change_extras(|extras| extras.dead.remove(id));
        self.forget_annotations(id..=id);
        if let Some(message) = message {
            bodies.release(message.place, message.len);
        }
    }

    /// Removes the dead messages that have no route.
    pub(crate) fn remove_unrouted(&mut self, bodies: &mut dyn Bodies) {
        if self.has_unrouted() {
            self.change_extras(|extras| {
                extras.dead.unrouted = 0;
                let DeadMessages {
                    messages, bytes, ..
                } = &mut extras.dead;
                messages.remove_range(0..=u64::MAX, |_, message| {
                    if !message.is_routed() {
                        *bytes -= message.body_len();
                        bodies.release(message.place, message.len);
                    }
                    !message.is_routed()
                });
                extras.dead.forget_unused_targets();
            });
            self.forget_annotations(0..=u64::MAX);
        }
    }

    /// Adds a block of dead messages from a checkpoint. Returns false if it is a duplicate.
    #[must_use]
    pub(crate) fn insert_dead(&mut self, number: u64, messages: Vec<MessageRef>) -> bool {
        let unrouted = messages.iter().filter(|message| !message.is_routed());
        let unrouted = unrouted.count() as u64;
        let bytes: u64 = messages.iter().map(MessageRef::body_len).sum();
        self.change_extras(|extras| {
            extras.dead.unrouted += unrouted;
            extras.dead.bytes += bytes;
            extras.dead.messages.insert_block(number, messages)
        })
    }

    /// The live and the dead messages in `ids`, in ascending order.
    fn all(&self, ids: RangeInclusive<u64>) -> impl Iterator<Item = (u64, &MessageRef)> {
        let dead = self.dead().map(|dead| dead.messages.range(ids.clone()));
        let mut dead = dead.into_iter().flatten().peekable();
        let mut living = self.messages.range(ids).peekable();
        std::iter::from_fn(move || {
            let next = match (living.peek(), dead.peek()) {
                (Some((living, _)), Some((dead, _))) => living < dead,
                (living, _) => living.is_some(),
            };
            if next { living.next() } else { dead.next() }
        })
    }

    /// Removes the messages in `ids`. Calls `on_removed` with each id, in ascending order.
    pub(crate) fn remove(
        &mut self,
        ids: RangeInclusive<u64>,
        bodies: &mut dyn Bodies,
        mut on_removed: impl FnMut(u64),
    ) {
        if ids.start() == ids.end() {
            if let Some(message) = self.messages.remove(*ids.start()) {
                self.bytes -= message.body_len();
                bodies.release(message.place, message.len);
                on_removed(*ids.start());
            }
        } else {
            self.messages.remove_range(ids.clone(), |id, message| {
                self.bytes -= message.body_len();
                bodies.release(message.place, message.len);
                on_removed(id);
                true
            });
        }
        self.forget_group_keys(&ids);
        self.forget_annotations(ids);
        self.expires &= self.messages.len() > 0;
        self.has_levels &= self.messages.len() > 0;
    }

    /// Sets how often the messages in `ids` have failed to be delivered.
    pub(crate) fn set_delivery_count(&mut self, ids: RangeInclusive<u64>, count: u16) {
        self.messages
            .for_range(ids, |_, message| message.delivery_count = count);
    }

    /// Removes all messages except the dead ones.
    pub(crate) fn release_all(&mut self, bodies: &mut dyn Bodies) {
        for (_, message) in self.messages.range(0..=u64::MAX) {
            bodies.release(message.place, message.len);
        }
        self.messages = Blocks::default();
        self.forget_group_keys(&(0..=u64::MAX));
        self.forget_annotations(0..=u64::MAX);
        self.bytes = 0;
        if let Some(stream) = self.stream_mut() {
            stream.trim(u64::MAX, bodies);
        }
    }

    /// Whether the queue's definition is deleted. The queue stays until it has no dead messages.
    pub(crate) fn is_dropped(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.dropped)
    }

    pub(crate) fn set_dropped(&mut self) {
        self.change_extras(|extras| extras.dropped = true);
    }

    /// Recomputes the derived fields after a checkpoint was read.
    pub(crate) fn restored(&mut self) {
        self.expires = self.watch_expiry(0..=u64::MAX).is_some();
        (self.has_levels, self.bytes) = (false, 0);
        for (_, message) in self.messages.range(0..=u64::MAX) {
            self.has_levels |= message.band != 0;
            self.bytes += message.body_len();
        }
    }

    /// Includes the messages in `ids` in the expiry times of their blocks. Returns the earliest
    /// expiry.
    pub(crate) fn watch_expiry(&mut self, ids: RangeInclusive<u64>) -> Option<Time> {
        let first = self.messages.are_due(ids, MessageRef::expiry_millis);
        first.map(Time)
    }

    /// Retains every body of the queue in the message store.
    pub(crate) fn retain_all(&self, bodies: &mut dyn Bodies) {
        for (id, message) in self.all(0..=u64::MAX) {
            bodies.retain(self.id.0, id, message.place, message.len);
        }
        for block in self
            .stream()
            .into_iter()
            .flat_map(|it| it.live(0..=u64::MAX))
        {
            bodies.retain(self.id.0, block.id, block.place, block.len);
        }
    }

    /// The queue's key with one range of ids for each block that has messages.
    pub(crate) fn live_ranges(&self) -> impl Iterator<Item = (u64, RangeInclusive<u64>)> {
        let blocks = self.stream().into_iter().flat_map(Stream::live_ranges);
        let mut from = 0;
        let messages = std::iter::from_fn(move || {
            let (first, _) = self.all(from..=u64::MAX).next()?;
            from = (first + 1).next_multiple_of(blocks::BLOCK_IDS);
            Some(first..=from - 1)
        });
        messages.chain(blocks).map(|ids| (self.id.0, ids))
    }

    pub(crate) fn live(&self, ids: RangeInclusive<u64>, out: &mut Vec<LiveRef>) {
        if let Some(stream) = self.stream() {
            return out.extend(stream.live(ids));
        }
        let live = |(id, message): (u64, &MessageRef)| LiveRef {
            id,
            place: message.place,
            len: message.len,
        };
        // A follower looks up each delivered message, and a range would scan its whole block.
        if ids.start() == ids.end()
            && let Some(message) = self.messages.get(*ids.start())
        {
            return out.push(live((*ids.start(), message)));
        }
        out.extend(self.all(ids).map(live));
    }

    /// Points message `id` to a copy of its body.
    pub(crate) fn relocate(
        &mut self,
        id: u64,
        from: BodyLocation,
        to: BodyLocation,
        bodies: &mut dyn Bodies,
    ) {
        let key = self.id.0;
        if let Some(stream) = self.stream_mut() {
            return stream.relocate((key, id), from, to, bodies);
        }
        let dead = self.extras.as_mut().map(|extras| &mut extras.dead.messages);
        let message = self.messages.get_mut(id);
        let Some(message) = message.or_else(|| dead?.get_mut(id)) else {
            return;
        };
        if message.place != from {
            return;
        }
        message.place = to;
        bodies.retain(self.id.0, id, to, message.len);
        bodies.release(from, message.len);
    }
}
