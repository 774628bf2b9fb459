//! The mailboxes through which the lane sends events to this node's sessions.
//!
//! Invariants:
//! - An event for a closed session is dropped.
//! - A task is woken at most once per lane step, and not while it is running, because it checks its
//!   mailbox again before it sleeps.

use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::task::Waker;

use warren_broker_core::dispatch::reply_address::ReplyAddress;
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::ids::SessionId;
use warren_cluster_core::ids::NodeId;

use crate::lock::lock;

/// What waits for one session.
#[derive(Default)]
pub struct Mailbox {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    events: Vec<Event>,
    /// Set while the task is not running; whoever adds an event takes and wakes it.
    sleeper: Option<Waker>,
    /// The reply consumers of this session, by channel.
    replies: Vec<(u16, u64)>,
    /// Its task has done something since its last report.
    is_changed: bool,
    /// A survey waits for its report.
    is_asked: bool,
}

impl Mailbox {
    /// Adds events and wakes the session's task if it sleeps.
    pub fn put(&self, events: impl IntoIterator<Item = Event>) {
        let sleeper = {
            let mut inner = lock(&self.inner);
            inner.events.extend(events);
            inner.sleeper.take()
        };
        if let Some(waker) = sleeper {
            waker.wake();
        }
    }

    /// Leaders may have given to others what waits here, and what the session has not written yet.
    /// Nobody is woken for it: it goes along with what comes next.
    pub fn take_back(&self) {
        let mut inner = lock(&self.inner);
        inner.events.iter_mut().for_each(Event::mark_redelivered);
        if !matches!(inner.events.last(), Some(Event::TakenBack)) {
            inner.events.push(Event::TakenBack);
        }
    }

    /// Moves all that waits into `into`, which must be empty.
    pub fn take(&self, into: &mut Vec<Event>) {
        std::mem::swap(&mut lock(&self.inner).events, into);
    }

    /// Goes to sleep unless something waits; true when the task may sleep.
    pub fn sleep(&self, waker: &Waker) -> bool {
        let mut inner = lock(&self.inner);
        if !inner.events.is_empty() {
            return false;
        }
        if inner.is_asked {
            waker.wake_by_ref();
        }
        match &mut inner.sleeper {
            Some(present) => present.clone_from(waker),
            empty => *empty = Some(waker.clone()),
        }
        true
    }

    /// The task runs again: nobody needs to wake it.
    pub fn awake(&self) {
        lock(&self.inner).sleeper = None;
    }

    /// The same of a connection's task, which surveys ask; true when it is to report now.
    pub fn begin_turn(&self) -> bool {
        let mut inner = lock(&self.inner);
        inner.sleeper = None;
        inner.is_changed &= !inner.is_asked;
        std::mem::take(&mut inner.is_asked)
    }

    /// The next survey is to ask for a report.
    pub fn mark_changed(&self) {
        lock(&self.inner).is_changed = true;
    }

    pub fn is_changed(&self) -> bool {
        lock(&self.inner).is_changed
    }

    pub fn ask_for_report(&self) {
        lock(&self.inner).is_asked = true;
        self.put([]);
    }

    /// The session's reply consumers, as (channel, nonce).
    pub fn set_replies(&self, replies: Vec<(u16, u64)>) {
        lock(&self.inner).replies = replies;
    }
}

/// Bits of a session's id that are its slot, and of those that count the slot's uses.
const INDEX_BITS: u32 = 24;
const USES_MAX: u32 = (1 << 24) - 1;

fn parts(id: SessionId) -> (u32, u32) {
    let index = id.0 as u32 & ((1 << INDEX_BITS) - 1);
    ((id.0 >> INDEX_BITS) as u32 & USES_MAX, index)
}

/// All sessions of this node. A session's id is its node, its slot and a count of how often the
/// slot was used, so that an id never comes back.
pub struct Sessions {
    slots: RwLock<Slots>,
}

#[derive(Default)]
struct Slots {
    entries: Vec<Slot>,
    free: Vec<u32>,
    /// Entries of connections that have a mailbox.
    open: usize,
}

#[derive(Default)]
struct Slot {
    uses: u32,
    /// The node has opened it for itself: it is no connection.
    is_internal: bool,
    mailbox: Option<Arc<Mailbox>>,
}

impl Sessions {
    pub(crate) fn new() -> Self {
        Self {
            slots: RwLock::new(Slots::default()),
        }
    }

    /// A new session's id and mailbox.
    pub fn open(&self, node: NodeId) -> (SessionId, Arc<Mailbox>) {
        self.take_slot(node, false)
    }

    /// The same for a session that is no connection.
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

    /// Forgets a session; what comes for it from now on is dropped.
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
        // A slot that was used as often as an id can tell is not used again.
        if uses < USES_MAX {
            slots.free.push(index);
        }
    }

    /// The mailbox of a session that is still there.
    pub fn find(&self, id: SessionId) -> Option<Arc<Mailbox>> {
        let slots = self.slots.read().unwrap_or_else(PoisonError::into_inner);
        let (uses, index) = parts(id);
        let slot = slots.entries.get(index as usize)?;
        if slot.uses != uses {
            return None;
        }
        slot.mailbox.clone()
    }

    /// Puts events that stand in runs by session, with one wake-up a run.
    pub fn put(&self, id: SessionId, events: impl IntoIterator<Item = Event>) {
        if let Some(mailbox) = self.find(id) {
            mailbox.put(events);
        }
    }

    /// Tells every session.
    pub(crate) fn put_all(&self, event: &Event) {
        for mailbox in self.all() {
            mailbox.put([event.clone()]);
        }
    }

    /// See [`Mailbox::take_back`].
    pub(crate) fn take_back_all(&self) {
        self.all().iter().for_each(|mailbox| mailbox.take_back());
    }

    /// Those that have something new to report.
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

    /// How many connections there are.
    pub fn count(&self) -> usize {
        let slots = self.slots.read().unwrap_or_else(PoisonError::into_inner);
        slots.open
    }

    /// Whether a reply consumer is still there.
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
    use super::*;

    #[test]
    fn an_id_never_comes_back() {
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
    fn a_sleeper_is_woken_once_and_only_when_it_sleeps() {
        use std::sync::atomic::{AtomicUsize, Ordering};
        struct Count(AtomicUsize);
        impl std::task::Wake for Count {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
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
