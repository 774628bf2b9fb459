//! The mailboxes through which the lane sends events to this node's sessions.
//!
//! Invariants:
//! - An event for a closed session is dropped.
//! - A task is woken at most once per lane step, and not while it is running, because it checks its
//!   mailbox again before it sleeps.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::task::Waker;

use warren_broker_core::definitions::mqtt::client_hash;
use warren_broker_core::dispatch::reply_address::ReplyAddress;
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::ids::SessionId;
use warren_cluster_core::ids::{Instant, NodeId};
use warren_config::protocols::OptionalProtocol;

use crate::lock::lock;

/// The pending events of one session.
#[derive(Default)]
pub struct Mailbox {
    inner: Mutex<Inner>,
    /// When the connection last received bytes, by the clock of sessions.
    last_input: AtomicU64,
}

#[derive(Default)]
struct Inner {
    events: Vec<Event>,
    /// Set while the task is not running. Adding an event takes it and wakes the task.
    sleeper: Option<Waker>,
    /// The reply consumers of this session, by channel.
    replies: Vec<(u16, u64)>,
    /// The task has done something since its last statistics report.
    is_changed: bool,
    /// The statistics collector waits for the session's report.
    is_report_requested: bool,
    /// The low bits of the hash of an MQTT client's id.
    mqtt_client: Option<u16>,
    /// The protocol of the client's port, if that can be disabled.
    protocol: Option<OptionalProtocol>,
}

impl Mailbox {
    /// Adds events and wakes the session's task if it sleeps.
    pub fn put(&self, events: impl IntoIterator<Item = Event>) {
        if let Some(waker) = self.add(events) {
            waker.wake();
        }
    }

    /// Adds events, and returns the waker of the session's task if it sleeps.
    fn add(&self, events: impl IntoIterator<Item = Event>) -> Option<Waker> {
        let mut inner = lock(&self.inner);
        inner.events.extend(events);
        inner.sleeper.take()
    }

    /// Marks the pending deliveries as redelivered, and tells the session to do so for its
    /// unwritten ones, because leaders may have given them to other consumers. This does not wake
    /// the task.
    pub fn drop_unwritten_deliveries(&self) {
        let mut inner = lock(&self.inner);
        inner.events.iter_mut().for_each(Event::mark_redelivered);
        if !matches!(inner.events.last(), Some(Event::DeliveriesRequeued)) {
            inner.events.push(Event::DeliveriesRequeued);
        }
    }

    /// Moves all pending events into `into`, which must be empty.
    pub fn take(&self, into: &mut Vec<Event>) {
        std::mem::swap(&mut lock(&self.inner).events, into);
    }

    /// Frees spare memory.
    pub fn trim(&self) {
        lock(&self.inner).events.shrink_to_fit();
    }

    /// Registers the waker and returns true, unless events are pending.
    pub fn sleep(&self, waker: &Waker) -> bool {
        let mut inner = lock(&self.inner);
        if !inner.events.is_empty() {
            return false;
        }
        if inner.is_report_requested {
            waker.wake_by_ref();
        }
        match &mut inner.sleeper {
            Some(present) => present.clone_from(waker),
            empty => *empty = Some(waker.clone()),
        }
        true
    }

    /// The task is running, so it needs no wake-up.
    pub fn awake(&self) {
        lock(&self.inner).sleeper = None;
    }

    /// Like [`Self::awake`], for a connection's task. Returns true if it must report its
    /// statistics.
    pub fn begin_turn(&self) -> bool {
        let mut inner = lock(&self.inner);
        inner.sleeper = None;
        inner.is_changed &= !inner.is_report_requested;
        std::mem::take(&mut inner.is_report_requested)
    }

    /// Makes the next statistics collection request a report.
    pub fn mark_changed(&self) {
        lock(&self.inner).is_changed = true;
    }

    /// Keeps the statistics collector from asking a session that has sent its last report.
    pub(super) fn cancel_report(&self) {
        let mut inner = lock(&self.inner);
        (inner.is_changed, inner.is_report_requested) = (false, false);
    }

    pub fn is_changed(&self) -> bool {
        lock(&self.inner).is_changed
    }

    pub fn request_report(&self) {
        lock(&self.inner).is_report_requested = true;
        self.put([]);
    }

    #[inline]
    pub fn note_input(&self, now: Instant) {
        self.last_input.store(now.0, Ordering::Relaxed);
    }

    pub fn last_input(&self) -> Instant {
        Instant(self.last_input.load(Ordering::Relaxed))
    }

    pub(super) fn set_protocol(&self, protocol: OptionalProtocol) {
        lock(&self.inner).protocol = Some(protocol);
    }

    /// Makes the session receive the changes of bans and traces that can apply to this client.
    pub fn set_mqtt_client(&self, client_id: &str) {
        lock(&self.inner).mqtt_client = Some(client_hash(client_id.as_bytes()) as u16);
    }

    /// The session's reply consumers, as (channel, nonce).
    pub fn set_replies(&self, replies: Vec<(u16, u64)>) {
        lock(&self.inner).replies = replies;
    }
}

/// The low bits of a session's id are its slot. The bits above them count the slot's uses.
const INDEX_BITS: u32 = 24;
const USES_MAX: u32 = (1 << 24) - 1;

fn parts(id: SessionId) -> (u32, u32) {
    let index = id.0 as u32 & ((1 << INDEX_BITS) - 1);
    ((id.0 >> INDEX_BITS) as u32 & USES_MAX, index)
}

/// All sessions of this node. A session's id consists of its node, its slot and the slot's use
/// count, so that no id is reused.
pub struct Sessions {
    slots: RwLock<Slots>,
    /// The tasks that have received events from the lane, and are not woken yet.
    receivers: Mutex<Vec<Waker>>,
}

#[derive(Default)]
struct Slots {
    entries: Vec<Slot>,
    free: Vec<u32>,
    /// The number of slots that connections use.
    open: usize,
}

#[derive(Default)]
struct Slot {
    uses: u32,
    /// The node has opened the session for itself, so it does not count as a connection.
    is_internal: bool,
    mailbox: Option<Arc<Mailbox>>,
}

impl Sessions {
    pub(crate) fn new() -> Self {
        Self {
            slots: RwLock::new(Slots::default()),
            receivers: Mutex::default(),
        }
    }

    /// A new session's id and mailbox.
    pub fn open(&self, node: NodeId) -> (SessionId, Arc<Mailbox>) {
        self.take_slot(node, false)
    }

    /// Like [`Self::open`], for a session that is not a connection.
    pub(super) fn open_internal(&self, node: NodeId) -> (SessionId, Arc<Mailbox>) {
        self.take_slot(node, true)
    }

    fn take_slot(&self, node: NodeId, is_internal: bool) -> (SessionId, Arc<Mailbox>) {
        let mut slots = self.slots.write().unwrap_or_else(PoisonError::into_inner);
        let index = slots.free.pop().unwrap_or_else(|| {
            slots.entries.push(Slot::default());
            (slots.entries.len() - 1) as u32
        });
        slots.open += usize::from(!is_internal);
        let slot = &mut slots.entries[index as usize];
        slot.uses += 1;
        slot.is_internal = is_internal;
        let mailbox = Arc::new(Mailbox::default());
        slot.mailbox = Some(Arc::clone(&mailbox));
        let number = u64::from(slot.uses) << INDEX_BITS | u64::from(index);
        (SessionId::new(node, number), mailbox)
    }

    /// Stops counting a session as a connection, and returns its mailbox.
    pub(super) fn make_internal(&self, id: SessionId) -> Option<Arc<Mailbox>> {
        let mut slots = self.slots.write().unwrap_or_else(PoisonError::into_inner);
        let (uses, index) = parts(id);
        let slot = slots.entries.get_mut(index as usize)?;
        let mailbox = slot.mailbox.clone().filter(|_| slot.uses == uses)?;
        let was_connection = !std::mem::replace(&mut slot.is_internal, true);
        slots.open -= usize::from(was_connection);
        Some(mailbox)
    }

    /// Removes a session. Later events for it are dropped.
    pub fn close(&self, id: SessionId) {
        let mut slots = self.slots.write().unwrap_or_else(PoisonError::into_inner);
        let (uses, index) = parts(id);
        let Some(slot) = slots.entries.get_mut(index as usize) else {
            return;
        };
        if slot.uses != uses || slot.mailbox.take().is_none() {
            return;
        }
        let was_connection = !slot.is_internal;
        slots.open -= usize::from(was_connection);
        // A slot is retired when its use count no longer fits into an id.
        if uses < USES_MAX {
            slots.free.push(index);
        }
    }

    /// The mailbox of an open session.
    pub fn find(&self, id: SessionId) -> Option<Arc<Mailbox>> {
        let slots = self.slots.read().unwrap_or_else(PoisonError::into_inner);
        let (uses, index) = parts(id);
        let slot = slots.entries.get(index as usize)?;
        if slot.uses != uses {
            return None;
        }
        slot.mailbox.clone()
    }

    /// Adds several events for one session, with one wake-up.
    pub fn put(&self, id: SessionId, events: impl IntoIterator<Item = Event>) {
        if let Some(mailbox) = self.find(id) {
            mailbox.put(events);
        }
    }

    /// Like [`Self::put`], but leaves the wake-up to the next [`Self::wake_receivers`].
    pub(super) fn put_without_waking(
        &self,
        id: SessionId,
        events: impl IntoIterator<Item = Event>,
    ) {
        if let Some(waker) = self.find(id).and_then(|mailbox| mailbox.add(events)) {
            lock(&self.receivers).push(waker);
        }
    }

    pub(super) fn wake_receivers(&self) {
        let receivers = std::mem::take(&mut *lock(&self.receivers));
        receivers.into_iter().for_each(Waker::wake);
    }

    /// Sends an event to every session.
    pub(crate) fn put_all(&self, event: &Event) {
        for mailbox in self.all() {
            mailbox.put([event.clone()]);
        }
    }

    /// Sends an event to the clients of this protocol's ports, even before their login.
    pub(super) fn put_to_protocol(&self, protocol: OptionalProtocol, event: &Event) {
        for mailbox in self.all() {
            let own = lock(&mailbox.inner).protocol;
            if own == Some(protocol) {
                mailbox.put([event.clone()]);
            }
        }
    }

    /// Sends an event to the MQTT clients whose ids have these hashes, and perhaps to a few others.
    /// `None` stands for all MQTT clients.
    pub(crate) fn put_to_mqtt_clients(&self, hashes: &[Option<u64>], event: &Event) {
        let hashes = BTreeSet::from_iter(hashes.iter().map(|it| it.map(|hash| hash as u16)));
        for mailbox in self.all() {
            let own = lock(&mailbox.inner).mqtt_client;
            if own.is_some() && (hashes.contains(&None) || hashes.contains(&own)) {
                mailbox.put([event.clone()]);
            }
        }
    }

    /// See [`Mailbox::drop_unwritten_deliveries`].
    pub(crate) fn drop_unwritten_deliveries(&self) {
        self.all()
            .iter()
            .for_each(|mailbox| mailbox.drop_unwritten_deliveries());
    }

    /// The mailboxes of the sessions that have new statistics.
    pub(super) fn changed(&self) -> Vec<Arc<Mailbox>> {
        let mut all = self.all();
        all.retain(|mailbox| mailbox.is_changed());
        all
    }

    fn all(&self) -> Vec<Arc<Mailbox>> {
        let slots = self.slots.read().unwrap_or_else(PoisonError::into_inner);
        let mailboxes = slots.entries.iter().map(|slot| slot.mailbox.clone());
        mailboxes.flatten().collect()
    }

    /// The number of connections.
    pub fn count(&self) -> usize {
        let slots = self.slots.read().unwrap_or_else(PoisonError::into_inner);
        slots.open
    }

    /// Whether a reply consumer still exists.
    pub(crate) fn replies_to(&self, address: ReplyAddress) -> bool {
        self.find(address.session).is_some_and(|mailbox| {
            lock(&mailbox.inner)
                .replies
                .contains(&(address.channel, address.nonce))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    struct Count(AtomicUsize);

    impl std::task::Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn events_of_a_step_wake_their_session_once_and_only_after_the_step() {
        let count = Arc::new(Count(AtomicUsize::new(0)));
        let sessions = Sessions::new();
        let (id, mailbox) = sessions.open(NodeId(1));
        assert!(mailbox.sleep(&Waker::from(Arc::clone(&count))));
        sessions.put_without_waking(id, [Event::Blocked(None)]);
        sessions.put_without_waking(id, [Event::Blocked(None)]);
        assert_eq!(count.0.load(Ordering::Relaxed), 0);
        sessions.wake_receivers();
        sessions.wake_receivers();
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn rule_for_one_client_id_wakes_no_other_session() {
        let sessions = Sessions::new();
        let mailboxes = [(); 3].map(|()| sessions.open(NodeId(1)).1);
        mailboxes[0].set_mqtt_client("pump");
        mailboxes[1].set_mqtt_client("valve");
        for (hash, expected) in [(Some(client_hash(b"pump")), [1, 0, 0]), (None, [1, 1, 0])] {
            sessions.put_to_mqtt_clients(&[hash], &Event::ClientRulesChanged);
            let counts = mailboxes.each_ref().map(|mailbox| {
                let mut events = Vec::new();
                mailbox.take(&mut events);
                events.len()
            });
            assert_eq!(counts, expected);
        }
    }

    #[test]
    fn session_id_is_never_reused() {
        let sessions = Sessions::new();
        let (first, _) = sessions.open(NodeId(3));
        sessions.close(first);
        sessions.close(first);
        let (second, _) = sessions.open(NodeId(3));
        assert_ne!(first, second);
        assert!(sessions.find(first).is_none());
        assert!(sessions.find(second).is_some());
        assert_eq!(sessions.count(), 1);
    }

    #[test]
    fn task_is_woken_once_and_only_while_it_sleeps() {
        let count = Arc::new(Count(AtomicUsize::new(0)));
        let waker = Waker::from(Arc::clone(&count));
        let mailbox = Mailbox::default();
        assert!(mailbox.sleep(&waker));
        mailbox.put([Event::Blocked(None)]);
        mailbox.put([Event::Blocked(None)]);
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
        assert!(!mailbox.sleep(&waker), "something waits");
        let mut events = Vec::new();
        mailbox.take(&mut events);
        assert_eq!(events.len(), 2);
        assert!(mailbox.sleep(&waker));
        mailbox.awake();
        mailbox.put([Event::Blocked(None)]);
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
    }
}
