//! An AMQP 0-9-1 connection with its channels, without the socket.
//!
//! The session translates between frames and [`crate::endpoint`], which applies permissions,
//! routing and flow control. `connection/` has the handshake, framing and closing, `channel/` the
//! method dispatch and declarations, and `publish/` and `consume/` the two message paths.
//!
//! A driver runs this loop, and submits the [`Work`] of every call in order:
//! - It passes input to [`Session::handle_bytes`]. It passes unconsumed bytes again when more have
//!   arrived, or when [`Session::wants_read`] becomes true.
//! - It passes events to [`Session::handle_event`], and calls [`Session::handle_timeout`] at
//!   [`Session::timeout`].
//! - It calls [`Session::pump`] and writes the [`Outbox`], for as long as that makes progress.
//! - It calls [`Session::take_counters`] every few seconds while the session is busy, and at the
//!   end.
//! - Once [`Session::is_finished`], it writes the outbox and closes the socket. While
//!   [`Session::is_leaving`], it waits for the client to close the socket. It drops the session
//!   only when [`Session::is_over`], even after [`Session::handle_disconnect`].
//!
//! Invariants:
//! - no input causes a panic, and every queue is bounded;
//! - a channel error does not affect other channels;
//! - all resources of a session are released when its connection ends, for any reason.

mod channel;
mod connection;
mod consume;
mod events;
mod fault;
mod info;
mod options;
mod publish;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use warren_cluster_core::ids::Instant;

use self::channel::table::ChannelTable;
use self::connection::ConnectionState;
use self::connection::frames::PartialFrame;
use self::connection::handshake::Handshake;
use self::connection::heartbeat::{Due, Heartbeat};
use crate::auth::Login;
use crate::definitions::ConnectionRow;
use crate::dispatch::work::Work;
use crate::endpoint::context::StepContext;
use crate::endpoint::event::Event;
use crate::endpoint::flow::earliest;
use crate::endpoint::{Env, Peer};
use crate::ids::{SessionId, Token};
use crate::operations::limits;

pub use self::channel::limit::ChannelLimit;
pub use self::connection::outbox::{BY_REFERENCE_BYTES, Outbox};
pub use self::info::{ChannelInfo, SessionInfo, State};
pub use self::options::SessionOptions;
pub use self::publish::memory_budget::MemoryBudget;

/// Spare memory is given back after so long without anything to do.
const TRIM_AFTER_MS: u64 = 5_000;

/// A client connection.
pub struct Session {
    conn: ConnectionState,
    channels: ChannelTable,
    phase: Phase,
    heartbeat: Heartbeat,
    partial_frame: Option<PartialFrame>,
    /// When something last happened.
    active: Instant,
    /// What it held is given back.
    released: bool,
}

/// How far the connection is.
enum Phase {
    Handshake(Box<Handshake>),
    Open,
    /// The client has asked to close; its publishes and operations end first.
    Draining {
        deadline: Instant,
    },
    /// connection.close is sent, close-ok has not come. What cannot be read any more is thrown
    /// away.
    Closing {
        deadline: Instant,
        deaf: bool,
    },
    /// The client's connection.close is answered: it closes the socket, for which it has so long.
    /// One that finds the socket closed ahead of it takes that for a lost connection.
    Leaving {
        deadline: Instant,
    },
    Finished,
}

impl Session {
    /// A connection just accepted. `seed` comes from the system's generator: names and reply
    /// addresses that nobody may guess follow from it.
    #[must_use]
    pub fn new(
        options: Arc<SessionOptions>,
        id: SessionId,
        peer: Peer,
        now: Instant,
        seed: u128,
    ) -> Self {
        let deadline = now.plus_millis(options.handshake_timeout_ms);
        Self {
            conn: ConnectionState::new(options, id, peer, seed),
            channels: ChannelTable::default(),
            phase: Phase::Handshake(Box::new(Handshake::new(deadline))),
            heartbeat: Heartbeat::new(now),
            partial_frame: None,
            active: now,
            released: false,
        }
    }

    /// Takes what the client has sent; gives how many bytes are done with. The rest has to be
    /// handed in again with what comes behind it. The driver's buffer must have room for a whole
    /// frame that is not a body's: `frame_max` and 8 bytes.
    pub fn handle_bytes(
        &mut self,
        now: Instant,
        env: &Env<'_>,
        input: &[u8],
        work: &mut Work,
    ) -> usize {
        self.active = now;
        self.heartbeat.received(now);
        self.conn.says_close_ok &= !self.conn.outbox.is_empty();
        self.conn.endpoint.publisher.begin(input.len());
        let mut cx = StepContext::new(now, env, work);
        let mut consumed = self.take_frames(input, &mut cx);
        while consumed < input.len() && self.stops_only_for_now(&mut cx) {
            consumed += self.take_frames(&input[consumed..], &mut cx);
        }
        self.end_step(&mut cx);
        let is_open = matches!(self.phase, Phase::Open);
        if is_open && self.conn.outbox.is_empty() && self.heartbeat.goes_along(now) {
            self.send_heartbeat(now);
        }
        consumed
    }

    /// Whether it has stopped in its input, and can go on as soon as all is handed over: then it is
    /// known that what was full is so no more. Nothing else would bring the rest in.
    fn stops_only_for_now(&mut self, cx: &mut StepContext<'_, '_>) -> bool {
        let stopped = matches!(self.phase, Phase::Open) && self.is_stalled();
        if stopped {
            self.conn.endpoint.publisher.flush(cx.work);
        }
        stopped && !self.is_stalled()
    }

    /// Takes what the rest of the node has to say.
    pub fn handle_event(&mut self, now: Instant, env: &Env<'_>, event: Event, work: &mut Work) {
        self.active = now;
        let mut cx = StepContext::new(now, env, work);
        self.take_event(event, &mut cx);
        self.end_step(&mut cx);
    }

    /// When [`Session::handle_timeout`] is due.
    #[must_use]
    pub fn timeout(&self) -> Option<Instant> {
        match &self.phase {
            Phase::Handshake(handshake) => Some(handshake.deadline),
            Phase::Draining { deadline } => {
                let due = [Some(*deadline), self.conn.endpoint.flow.stale];
                due.into_iter().flatten().min()
            }
            Phase::Closing { deadline, .. } => Some(*deadline),
            Phase::Leaving { deadline } => {
                let trim_at = self.trim_at().unwrap_or(*deadline);
                Some(trim_at.min(*deadline))
            }
            // A peer that does not read must not keep its socket.
            Phase::Finished => (!self.conn.outbox.is_empty()).then(|| self.last_words_at()),
            Phase::Open => {
                let own = earliest(self.heartbeat.timeout(), self.trim_at());
                earliest(own, self.conn.endpoint.timeout())
            }
        }
    }

    /// Whether [`Session::timeout`] is for more than heartbeats and spare memory.
    #[must_use]
    pub fn has_timed_work(&self) -> bool {
        let flow = &self.conn.endpoint.flow;
        let is_waiting = flow.stale.is_some() || flow.check_at.is_some();
        !matches!(self.phase, Phase::Open) || is_waiting || self.conn.endpoint.is_throttled()
    }

    /// Does what the time demands; harmless when it comes too early.
    pub fn handle_timeout(&mut self, now: Instant, env: &Env<'_>, work: &mut Work) {
        let mut cx = StepContext::new(now, env, work);
        match &self.phase {
            Phase::Handshake(handshake) if now >= handshake.deadline => {
                if handshake.counted_by().is_some() {
                    self.let_in();
                } else {
                    self.cut_off(&mut cx);
                }
            }
            Phase::Draining { deadline }
            | Phase::Closing { deadline, .. }
            | Phase::Leaving { deadline }
                if now >= *deadline =>
            {
                self.cut_off(&mut cx);
            }
            Phase::Draining { .. } => {
                // What was published before the close goes its way first.
                self.poll_definitions(&mut cx);
                self.drained(&mut cx);
            }
            Phase::Open => {
                self.beat(&mut cx);
                self.poll_definitions(&mut cx);
                self.check_waits(&mut cx);
                if self.conn.endpoint.poll_backpressure(&mut cx) {
                    self.resume_channels(&mut cx);
                }
            }
            Phase::Finished if now >= self.last_words_at() => self.cut_off(&mut cx),
            Phase::Handshake(_)
            | Phase::Closing { .. }
            | Phase::Leaving { .. }
            | Phase::Finished => {}
        }
        if self.trim_at().is_some_and(|at| now >= at) {
            self.trim();
        }
        self.end_step(&mut cx);
    }

    /// The peer had its time: nothing more is said to it.
    fn cut_off(&mut self, cx: &mut StepContext<'_, '_>) {
        self.finish(cx);
        self.conn.outbox = Outbox::default();
    }

    /// How long a finished connection may take to read what it was told.
    fn last_words_at(&self) -> Instant {
        self.active.plus_millis(self.conn.options.close_timeout_ms)
    }

    /// Resumes held frames if the lease on the definitions was renewed.
    fn poll_definitions(&mut self, cx: &mut StepContext<'_, '_>) {
        match self.conn.endpoint.poll_definitions(cx) {
            Ok(true) => self.resume_channels(cx),
            Ok(false) => {}
            Err(error) => self.fail(0, &error.into(), cx),
        }
    }

    fn beat(&mut self, cx: &mut StepContext<'_, '_>) {
        if !self.wants_read() {
            // Its heartbeats lie unread in the socket.
            self.heartbeat.received(cx.now);
        }
        match self.heartbeat.due(cx.now) {
            Due::Nothing => {}
            Due::Send => self.send_heartbeat(cx.now),
            Due::Dead => self.cut_off(cx),
        }
    }

    fn send_heartbeat(&mut self, now: Instant) {
        warren_protocol::frame::encode_heartbeat(self.conn.out());
        self.heartbeat.sent(now);
    }

    /// The socket is gone. All that the session held is given back; it lives on (without bytes)
    /// only while [`Session::is_over`] is false.
    pub fn handle_disconnect(&mut self, now: Instant, env: &Env<'_>, work: &mut Work) {
        let mut cx = StepContext::new(now, env, work);
        self.cut_off(&mut cx);
        self.end_step(&mut cx);
    }

    /// Puts deliveries and confirms into the outbox while it has room, and gives credit back. To be
    /// called before every write.
    pub fn pump(&mut self, now: Instant, env: &Env<'_>, work: &mut Work) {
        let mut cx = StepContext::new(now, env, work);
        self.write_confirms();
        self.write_deliveries(&mut cx);
        self.end_step(&mut cx);
        if !self.conn.outbox.is_empty() {
            self.heartbeat.sent(now);
        }
    }

    /// What there is to write.
    pub fn outbox(&mut self) -> &mut Outbox {
        &mut self.conn.outbox
    }

    /// Whether the driver may read. While it is false nothing is consumed.
    #[must_use]
    pub fn wants_read(&self) -> bool {
        match self.phase {
            Phase::Handshake(ref handshake) => !handshake.is_being_checked(),
            Phase::Draining { .. } | Phase::Closing { .. } | Phase::Leaving { .. } => true,
            Phase::Open => !self.is_stalled(),
            Phase::Finished => false,
        }
    }

    /// Whether an alarm is on: a publish that is read now is kept by the driver until its end.
    #[must_use]
    pub fn is_alarmed(&self) -> bool {
        self.conn.endpoint.flow.alarm.is_some()
    }

    /// Whether the socket is to be closed once the outbox is written.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Finished)
    }

    /// Whether the client has logged in and opened a vhost.
    #[must_use]
    pub fn is_let_in(&self) -> bool {
        self.conn.login.is_some()
    }

    /// Whether both sides have said all: the client's end of the socket is no loss.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        matches!(self.phase, Phase::Leaving { .. })
    }

    /// Whether it is finished and no operation that it began still needs its events.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.is_finished() && self.conn.orphans.is_empty()
    }

    /// A login that the driver is to have checked: the answer is [`Event::LoggedIn`].
    pub fn take_login(&mut self) -> Option<Box<Login>> {
        self.conn.unchecked.take()
    }

    /// The reply consumers as (channel, nonce), when one came or went since this was last asked:
    /// what the driver's [`crate::endpoint::ReplyDirectory`] goes by.
    pub fn take_reply_consumers(&mut self) -> Option<Vec<(u16, u64)>> {
        let changed = std::mem::take(&mut self.conn.replies_changed);
        changed.then(|| {
            let channels = self.channels.iter();
            let consumers = channels.filter_map(|it| Some((it.number, it.reply.as_ref()?.nonce)));
            consumers.collect()
        })
    }

    /// The session's number.
    #[must_use]
    pub fn id(&self) -> SessionId {
        self.conn.endpoint.id
    }

    /// Nothing may be left open when a call ends.
    fn end_step(&mut self, cx: &mut StepContext<'_, '_>) {
        self.conn.resume_if_written(cx);
        self.conn.endpoint.end_step(cx);
        self.conn.notify_blocked();
        if !self.conn.catching_up.is_empty() {
            self.note_what_came();
        }
        if self.conn.is_counted {
            self.share_channel_count(None, cx);
        }
    }

    /// The other nodes know how many channels a connection has that counts towards a limit.
    #[cold]
    fn share_channel_count(&mut self, token: Option<Token>, cx: &mut StepContext<'_, '_>) {
        let channels = self.channels.iter().count() as u32;
        let conn = &mut self.conn;
        if let Some(login) = conn.login.as_deref_mut()
            && login.channels_told != Some(channels)
        {
            login.channels_told = Some(channels);
            let row = ConnectionRow {
                vhost: conn.endpoint.principal.vhost.to_string(),
                user: conn.endpoint.principal.user.to_string(),
                channels,
            };
            limits::tell(conn.endpoint.id, Some(&row), token, cx.work);
        }
    }

    fn trim_at(&self) -> Option<Instant> {
        let trimmable = self.conn.outbox.is_trimmable() || self.conn.endpoint.is_trimmable();
        trimmable.then(|| self.active.plus_millis(TRIM_AFTER_MS))
    }

    fn trim(&mut self) {
        let conn = &mut self.conn;
        conn.outbox.trim();
        conn.endpoint.trim();
        // Confirms of this turn may not be written yet.
        if conn.unconfirmed.is_empty() {
            conn.unconfirmed = Vec::new();
        }
        if conn.deliveries.is_empty() {
            conn.deliveries = std::collections::VecDeque::new();
        }
        self.channels.iter_mut().for_each(channel::Channel::trim);
    }
}
