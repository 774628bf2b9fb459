//! When a connection is not read: alarms, credit, and frames that have to wait.
//!
//! Invariants:
//! - what stops reading ends without anything more being read: an outcome, an answer, room in the
//!   outbox, in a queue or for what is begun, the end of an alarm, definitions that are fresh
//!   again;
//! - what is said to be there, or not, was so when it was asked: nothing is looked up in
//!   definitions that may be old.

use std::sync::Arc;

use warren_cluster_core::ids::Instant;
use warren_protocol::frame::Frame;
use warren_protocol::methods::{ConnectionBlocked, ConnectionUnblocked};
use warren_protocol::{FrameKind, ReplyCode, ShortStr};

use super::common::{Common, Turn};
use super::fault::Fault;
use super::room::{Silence, Unfinished};

/// How often a session whose publishes wait for definitions looks whether they are fresh again.
const RECHECK_MILLIS: u64 = 50;
/// What its client is told if they are not by then.
const STALE: &str = "this node cannot reach the cluster's leader";

/// How long its client waits for an answer to what it asked; publishes wait for as long as it
/// takes. Elsewhere it may have one at once.
const ASKED_MILLIS_MAX: u64 = 30_000;

/// Who is not read for so long because something is full is told.
const FULL_MILLIS: u64 = 1000;

/// `basic.publish`: class and method.
const PUBLISH: [u8; 4] = [0, 60, 0, 40];
/// All of `exchange` and `queue`, `basic.consume` and `basic.get`.
const ASKS: [&[u8]; 4] = [&[0, 40], &[0, 50], &[0, 60, 0, 20], &[0, 60, 0, 70]];

/// Whether the frame is part of a publish: handling it may route a message.
pub(super) fn publishes(frame: &Frame<'_>) -> bool {
    match frame.kind {
        FrameKind::Header | FrameKind::Body => true,
        FrameKind::Method => frame.payload.starts_with(&PUBLISH),
        FrameKind::Heartbeat => false,
    }
}

/// Whether its client waits for an answer about what is declared.
pub(super) fn asks(frame: &Frame<'_>) -> bool {
    let mut methods = ASKS.iter();
    frame.kind == FrameKind::Method && methods.any(|method| frame.payload.starts_with(method))
}

/// The reasons that are not simple counts.
#[derive(Debug, Default)]
pub(super) struct Flow {
    /// Publishers must wait, and why.
    pub(super) alarm: Option<Arc<str>>,
    /// It is about to publish during the alarm: nothing is read until the alarm ends.
    pub(super) blocked: bool,
    /// A message is to be routed and the definitions are not fresh: nothing is read until they are,
    /// which is looked at again at this time.
    pub(super) stale: Option<Instant>,
    /// When to look at what does not wait for ever: declares that want a name to be free, channels
    /// whose client has closed them, and what is begun and not ended.
    pub(super) look_at_waiting: Option<Instant>,
    /// By when somebody who waits for an answer about definitions must have one.
    answer_by: Option<Instant>,
    /// When to tell that something is full for which nothing is read.
    pub(super) tell_full: Option<Instant>,
    /// connection.blocked is sent, connection.unblocked not yet.
    pub(super) told: bool,
    /// The client wants to be told.
    pub(super) notify: bool,
    /// Bytes in the channels' held frames.
    pub(super) held_bytes: usize,
    /// Bytes of bodies of which a part is missing.
    pub(super) content_bytes: usize,
    /// Bytes of transactions that are not committed.
    pub(super) transaction_bytes: usize,
    /// What both come to, where it is much.
    pub(super) unfinished: Option<Box<Unfinished>>,
    pub(super) silence: Silence,
}

impl Flow {
    /// What does not wait for ever is looked at by then.
    pub(super) fn look_by(&mut self, at: Instant) {
        let known = self.look_at_waiting;
        self.look_at_waiting = Some(known.map_or(at, |known| known.min(at)));
    }
}

impl Common {
    /// Whether publishers are held up, by an alarm or by definitions that are not fresh.
    pub(super) fn is_held_up(&self) -> bool {
        self.flow.blocked
            || self.flow.stale.is_some()
            || self.gates.as_ref().is_some_and(|gates| gates.are_shut())
    }

    /// Whether the client is held up by a full queue.
    pub(super) fn flow_is_shut(&self) -> bool {
        self.gates.as_ref().is_some_and(|gates| gates.are_shut())
    }

    fn has_full_queue(&self) -> bool {
        self.gates.as_ref().is_some_and(|gates| gates.has_full())
    }

    /// Whether something is full that it publishes to.
    #[inline]
    pub(super) fn waits_for_room(&self) -> bool {
        self.publisher.is_slowed() || self.has_full_queue()
    }

    /// Something is full: its client is told if it has to wait for that for long.
    pub(super) fn wait_for_room(&mut self, now: Instant) {
        if self.publisher.is_at_limit() {
            let at = now.plus_millis(FULL_MILLIS);
            self.flow.tell_full.get_or_insert(at);
        }
    }

    /// Tells what has been full for long.
    pub(super) fn tell_what_is_full(&mut self, now: Instant) {
        if self.flow.tell_full.take_if(|at| *at <= now).is_some()
            && let Some(full) = self.publisher.full()
        {
            self.tell_blocked(&format!("{full} is full"));
        }
    }

    /// What was full is so no more.
    pub(super) fn has_room(&mut self) {
        self.flow.tell_full = None;
        self.unblock();
    }

    /// A publish is next, and an alarm is on or the definitions are not fresh: nothing more is read
    /// until that is over. Not even one goes through: many clients connect for each message.
    #[cold]
    pub(super) fn hold_up(&mut self, turn: &Turn<'_, '_>) {
        if let Some(reason) = self.flow.alarm.clone() {
            self.flow.blocked = true;
            self.tell_blocked(&reason);
        }
        if turn.is_stale() {
            self.wait_for_definitions(turn);
        }
    }

    /// A client whose publishes are in flight is told now. They may be waiting for disk space, and
    /// then the client may never send the next publish.
    pub(super) fn raise_alarm(&mut self, reason: Arc<str>) {
        if self.publisher.has_in_flight() {
            self.tell_blocked(&reason);
        }
        self.flow.alarm = Some(reason);
    }

    /// Tells the client why it is not read, if it wants to know and was not told before.
    pub(super) fn tell_blocked(&mut self, reason: &str) {
        if self.flow.told || !self.flow.notify {
            return;
        }
        self.flow.told = true;
        let reason = ShortStr::truncated(reason);
        ConnectionBlocked { reason }.encode_frame(0, self.out());
    }

    /// The alarm has ended, or definitions are fresh again.
    pub(super) fn unblock(&mut self) {
        let is_full =
            self.has_full_queue() || self.publisher.full().is_some() || self.waits_for_others();
        if !self.is_held_up() && !is_full && std::mem::take(&mut self.flow.told) {
            ConnectionUnblocked.encode_frame(0, self.out());
        }
    }

    /// A message is to be routed, and the definitions are not fresh: nothing more is read.
    pub(super) fn wait_for_definitions(&mut self, turn: &Turn<'_, '_>) {
        let again = turn.now.plus_millis(RECHECK_MILLIS);
        self.flow.stale.get_or_insert(again);
    }

    /// Somebody asks about definitions, and they are not fresh: nothing more is read, for a bounded
    /// time.
    #[cold]
    pub(super) fn hold_question(&mut self, turn: &Turn<'_, '_>) {
        let by = turn.now.plus_millis(ASKED_MILLIS_MAX);
        self.flow.answer_by.get_or_insert(by);
        self.wait_for_definitions(turn);
    }

    /// The definitions are still not fresh: looks again a little later.
    ///
    /// # Errors
    /// When somebody has waited for an answer for too long.
    pub(super) fn wait_on_for_definitions(&mut self, turn: &Turn<'_, '_>) -> Result<(), Fault> {
        self.flow.stale = Some(turn.now.plus_millis(RECHECK_MILLIS));
        self.tell_blocked(STALE);
        match self.flow.answer_by {
            Some(by) if by <= turn.now => Err(Fault::new(ReplyCode::InternalError, STALE)),
            _ => Ok(()),
        }
    }

    /// The definitions are fresh again.
    pub(super) fn has_definitions(&mut self) {
        self.flow.stale = None;
        self.flow.answer_by = None;
    }
}
