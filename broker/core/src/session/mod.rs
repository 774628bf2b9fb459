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
use crate::ids::{QueueId, SessionId, Token};
use crate::operations::limits;
use crate::shard::input::Window;

pub use self::channel::limit::ChannelLimit;
pub use self::connection::outbox::{BY_REFERENCE_BYTES, Outbox};
pub use self::info::{ChannelInfo, SessionInfo, State};
pub use self::options::SessionOptions;
pub use self::publish::memory_budget::MemoryBudget;

/// Unused memory is freed after the session has been idle for this long.
const TRIM_AFTER_MS: u64 = 5_000;

/// A client connection.
pub struct Session {
    conn: ConnectionState,
    channels: ChannelTable,
    phase: Phase,
    heartbeat: Heartbeat,
    partial_frame: Option<PartialFrame>,
    /// The time of the last input or event.
    active: Instant,
    /// Whether the session has released its resources.
    released: bool,
}

/// The phase of the connection's life cycle.
enum Phase {
    Handshake(Box<Handshake>),
    Open,
    /// The client has sent connection.close. Its publishes and operations finish before the reply.
    Draining {
        deadline: Instant,
    },
    /// The server has sent connection.close and waits for close-ok. The input is discarded if it
    /// can no longer be split into frames.
    Closing {
        deadline: Instant,
        discards_input: bool,
    },
    /// The server has sent close-ok, and waits for the client to close the socket. If the server
    /// closed it first, some clients would report a lost connection.
    Leaving {
        deadline: Instant,
    },
    Finished,
}

impl Session {
    /// The session of a new connection. `seed` must come from the system's random generator,
    /// because generated names and reply addresses are derived from it and must not be guessable.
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

    /// Handles input from the client, and returns the number of bytes consumed. The driver must
    /// pass the rest again, together with later input. Its buffer must be able to hold any whole
    /// frame other than a body frame: `frame_max` plus 8 bytes.
    pub fn handle_bytes(
        &mut self,
        now: Instant,
        env: &Env<'_>,
        input: &[u8],
        work: &mut Work,
    ) -> usize {
        self.active = now;
        self.heartbeat.received(now);
        self.conn.close_ok_unsent &= !self.conn.outbox.is_empty();
        self.conn.endpoint.publisher.begin(input.len());
        let mut cx = StepContext::new(now, env, work);
        let mut consumed = self.take_frames(input, &mut cx);
        while consumed < input.len() && self.flush_ends_stall(&mut cx) {
            consumed += self.take_frames(&input[consumed..], &mut cx);
        }
        self.end_step(&mut cx);
        let is_open = matches!(self.phase, Phase::Open);
        if is_open && self.conn.outbox.is_empty() && self.heartbeat.can_piggyback(now) {
            self.send_heartbeat(now);
        }
        consumed
    }

    /// If the session has stalled, flushes its publishes and returns whether that ended the stall.
    /// No later event would make the driver pass the remaining input again.
    fn flush_ends_stall(&mut self, cx: &mut StepContext<'_, '_>) -> bool {
        let stopped = matches!(self.phase, Phase::Open) && self.is_stalled();
        if stopped {
            self.conn.endpoint.publisher.flush(cx.work);
        }
        stopped && !self.is_stalled()
    }

    /// Handles an event from the rest of the node.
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
            Phase::Finished => (!self.conn.outbox.is_empty()).then(|| self.write_deadline()),
            Phase::Open => {
                let own = earliest(self.heartbeat.timeout(), self.trim_at());
                earliest(own, self.conn.endpoint.timeout())
            }
        }
    }

    /// Whether [`Session::timeout`] is for more than heartbeats and freeing unused memory.
    #[must_use]
    pub fn has_timed_work(&self) -> bool {
        let flow = &self.conn.endpoint.flow;
        let is_waiting = flow.stale.is_some() || flow.check_at.is_some();
        !matches!(self.phase, Phase::Open) || is_waiting || self.conn.endpoint.is_throttled()
    }

    /// Handles the timers that are due. It is harmless to call this early.
    pub fn handle_timeout(&mut self, now: Instant, env: &Env<'_>, work: &mut Work) {
        let mut cx = StepContext::new(now, env, work);
        match &self.phase {
            Phase::Handshake(handshake) if now >= handshake.deadline => {
                if handshake.counted_by().is_some() {
                    self.complete_handshake();
                } else {
                    self.abort(&mut cx);
                }
            }
            Phase::Draining { deadline }
            | Phase::Closing { deadline, .. }
            | Phase::Leaving { deadline }
                if now >= *deadline =>
            {
                self.abort(&mut cx);
            }
            Phase::Draining { .. } => {
                // Publishes that were sent before the close are handled first.
                self.poll_definitions(&mut cx);
                self.drained(&mut cx);
            }
            Phase::Open => {
                self.poll_heartbeat(&mut cx);
                self.poll_definitions(&mut cx);
                self.check_waits(&mut cx);
                if self.conn.endpoint.poll_backpressure(&mut cx) {
                    self.resume_channels(&mut cx);
                }
            }
            Phase::Finished if now >= self.write_deadline() => self.abort(&mut cx),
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

    /// Ends the connection and discards its unsent output.
    fn abort(&mut self, cx: &mut StepContext<'_, '_>) {
        self.finish(cx);
        self.conn.outbox = Outbox::default();
    }

    /// The time by which the client of a finished connection must have read the remaining output.
    fn write_deadline(&self) -> Instant {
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

    fn poll_heartbeat(&mut self, cx: &mut StepContext<'_, '_>) {
        if !self.wants_read() {
            // The client is not considered silent while reading is paused, because its heartbeats
            // may be waiting in the socket.
            self.heartbeat.received(cx.now);
        }
        match self.heartbeat.due(cx.now) {
            Due::Nothing => {}
            Due::Send => self.send_heartbeat(cx.now),
            Due::Dead => self.abort(cx),
        }
    }

    fn send_heartbeat(&mut self, now: Instant) {
        warren_protocol::frame::encode_heartbeat(self.conn.out());
        self.heartbeat.sent(now);
    }

    /// Handles the loss of the socket, and releases all resources. The session then only waits for
    /// events until [`Session::is_over`].
    pub fn handle_disconnect(&mut self, now: Instant, env: &Env<'_>, work: &mut Work) {
        let mut cx = StepContext::new(now, env, work);
        self.abort(&mut cx);
        self.end_step(&mut cx);
    }

    /// Writes deliveries and confirms to the outbox while it has space, and returns credit. The
    /// driver must call this before every write.
    pub fn pump(&mut self, now: Instant, env: &Env<'_>, work: &mut Work) {
        let mut cx = StepContext::new(now, env, work);
        self.write_confirms();
        self.write_deliveries(&mut cx);
        self.end_step(&mut cx);
        if !self.conn.outbox.is_empty() {
            self.heartbeat.sent(now);
        }
    }

    /// The output that the driver must write.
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

    /// Tells the session that the driver has paused reading for its own reasons. The client does
    /// not count as silent then, because its heartbeats may be waiting in the socket.
    pub fn note_paused_read(&mut self, now: Instant) {
        self.heartbeat.received(now);
    }

    /// A queue of the newest publish. It has no meaning before the first publish.
    #[must_use]
    pub fn last_published_queue(&self) -> QueueId {
        self.conn.endpoint.flow.last_queue
    }

    /// How much a shard may send to one consumer before the session returns credit.
    #[must_use]
    pub fn delivery_window(&self) -> Window {
        self.conn.endpoint.options.window
    }

    /// Whether an alarm is in effect. The driver must then keep any publish that it reads until the
    /// alarm ends.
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
    pub fn is_admitted(&self) -> bool {
        self.conn.login.is_some()
    }

    /// Whether the closing handshake is complete, so that a closed socket is not a lost connection.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        matches!(self.phase, Phase::Leaving { .. })
    }

    /// Whether the session is finished and no operation that it began still needs its events.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.is_finished() && self.conn.orphans.is_empty()
    }

    /// Takes a login that the driver must verify. The driver replies with [`Event::LoggedIn`].
    pub fn take_login(&mut self) -> Option<Box<Login>> {
        self.conn.unchecked.take()
    }

    /// The channel and nonce of every reply consumer, if they have changed since the last call. The
    /// driver updates its [`crate::endpoint::ReplyDirectory`] from them.
    pub fn take_reply_consumers(&mut self) -> Option<Vec<(u16, u64)>> {
        let changed = std::mem::take(&mut self.conn.replies_changed);
        changed.then(|| {
            let channels = self.channels.iter();
            let consumers = channels.filter_map(|it| Some((it.number, it.reply.as_ref()?.nonce)));
            consumers.collect()
        })
    }

    #[must_use]
    pub fn id(&self) -> SessionId {
        self.conn.endpoint.id
    }

    /// Submits everything that the call has left pending.
    fn end_step(&mut self, cx: &mut StepContext<'_, '_>) {
        self.conn.resume_if_written(cx);
        self.conn.endpoint.end_step(cx);
        self.conn.notify_blocked();
        if !self.conn.catching_up.is_empty() {
            self.record_received_frames();
        }
        if self.conn.is_counted {
            self.share_channel_count(None, cx);
        }
    }

    /// Reports the number of channels to the other nodes, for a connection that counts towards a
    /// limit.
    #[cold]
    fn share_channel_count(&mut self, token: Option<Token>, cx: &mut StepContext<'_, '_>) {
        let channels = self.channels.iter().count() as u32;
        let conn = &mut self.conn;
        if let Some(login) = conn.login.as_deref_mut()
            && login.reported_channels != Some(channels)
        {
            login.reported_channels = Some(channels);
            let row = ConnectionRow {
                vhost: conn.endpoint.principal.vhost.to_string(),
                user: conn.endpoint.principal.user.to_string(),
                channels,
            };
            limits::announce(conn.endpoint.id, Some(&row), token, cx.work);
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
        // The list is freed only if it is empty, because the confirms of this step may not be
        // written yet.
        if conn.unconfirmed.is_empty() {
            conn.unconfirmed = Vec::new();
        }
        if conn.deliveries.is_empty() {
            conn.deliveries = std::collections::VecDeque::new();
        }
        self.channels.iter_mut().for_each(channel::Channel::trim);
    }
}
