//! The interface between a session of any protocol and its driver.

use std::any::Any;
use std::sync::Arc;

use warren_cluster_core::ids::Instant;

use super::lifecycle::poll_drain;
use super::{
    Handler, Lifecycle as _, Outbox, Phase, SessionInfo, Traced, events, finish, gates, info,
    operations, read_ahead, timers,
};
use crate::auth::identity::Identity;
use crate::auth::{LoginRequest, LoginSource};
use crate::discards::UnconfirmedBatch;
use crate::dispatch::work::Work;
use crate::endpoint::Env;
use crate::endpoint::context::StepContext;
use crate::endpoint::counters::SessionCounters;
use crate::endpoint::event::Event;
use crate::ids::{QueueId, SessionId};
use crate::shard::input::Window;

/// A client connection without its socket.
///
/// A driver runs this loop, and submits the [`Work`] of every call in order:
/// - It passes input to [`Self::handle_bytes`]. It passes unconsumed bytes again when more have
///   arrived, or when [`Self::wants_read`] becomes true.
/// - It passes events to [`Self::handle_event`], and calls [`Self::handle_timeout`] at
///   [`Self::timeout`].
/// - It calls [`Self::pump`] and writes the [`Outbox`], for as long as that makes progress.
///   After a failed write it calls [`Outbox::close`], and still passes the input that has arrived.
/// - It calls [`Self::take_counters`] every few seconds while the session is busy, and at the end.
/// - Once [`Self::is_finished`], it writes the outbox and closes the socket. While
///   [`Self::is_leaving`], it waits for the client to close the socket. It drops the session only
///   when [`Self::is_over`], even after [`Self::handle_disconnect`].
pub trait ClientSession: Any + Send {
    /// Handles input from the client, and returns the number of bytes consumed. The driver must
    /// pass the rest again, together with later input.
    fn handle_bytes(&mut self, now: Instant, env: &Env<'_>, input: &[u8], work: &mut Work)
    -> usize;

    /// Handles an event from the rest of the node.
    fn handle_event(&mut self, now: Instant, env: &Env<'_>, event: Event, work: &mut Work);

    /// Handles the timers that are due. It is harmless to call this early.
    fn handle_timeout(&mut self, now: Instant, env: &Env<'_>, work: &mut Work);

    /// Handles the loss of the socket, and releases all resources. The session then only waits for
    /// events until [`Self::is_over`].
    fn handle_disconnect(&mut self, now: Instant, env: &Env<'_>, work: &mut Work);

    /// Writes deliveries and confirms to the outbox while it has space, and returns credit. The
    /// driver must call this before every write.
    fn pump(&mut self, now: Instant, env: &Env<'_>, work: &mut Work);

    /// The output that the driver must write.
    fn outbox(&mut self) -> &mut Outbox;

    /// Admits the client without a login. [`Identity::Operator`] also needs no permissions. Only
    /// for a shovel or a federation link inside this node.
    fn trust(&mut self, identity: Identity);

    /// Tells the session that the driver has paused reading for its own reasons. The client does
    /// not count as silent then, because its heartbeats may be waiting in the socket.
    fn note_paused_read(&mut self, now: Instant);

    /// Tells the session that the driver has read the end of the input. Returns whether consumed
    /// input still waits, for flow control or for an earlier request of its channel. The driver
    /// then keeps the connection for a limited time.
    fn defers_end_of_input(&mut self) -> bool;

    /// Tells the session that the client has disconnected. From `at` on, its remaining publishes
    /// become a debt instead of waiting for a rate.
    fn overdraw_rates_from(&mut self, at: Instant);

    /// Sends a heartbeat, although the client has not asked for any. If it has closed its socket,
    /// its operating system resets the connection.
    fn probe_client(&mut self, now: Instant);

    /// Whether the next publish waits for a rate.
    fn waits_for_rate(&self) -> bool;

    /// The time for which the client may be silent, or 0 if it has no heartbeats.
    fn silence_millis_max(&self) -> u64;

    /// Whether other clients may be waiting for the end of this connection, because it has a
    /// consumer, a delivery, an exclusive queue or a will, or because it counts towards a limit.
    fn is_end_awaited(&self, env: &Env<'_>) -> bool;

    /// Counts the messages without a confirm as discarded. `input` is all unconsumed input, which
    /// flow control has held or which follows an error. [`Self::handle_disconnect`] must follow.
    fn discard_input(&mut self, input: &[u8]);

    /// The batches without an outcome that have messages without a confirm. A driver that drops the
    /// session must count these messages if their batch is refused.
    fn unconfirmed_batches(&self) -> Vec<UnconfirmedBatch>;

    /// Takes a login that the driver must verify. The driver replies with [`Event::LoggedIn`].
    fn take_login(&mut self) -> Option<Box<LoginRequest>>;

    /// The channel and nonce of every reply consumer, if they have changed since the last call. The
    /// driver updates its [`crate::endpoint::ReplyDirectory`] from them.
    fn take_reply_consumers(&mut self) -> Option<Vec<(u16, u64)>>;

    /// Takes the packets since the last call, if the client is traced. The driver must call this
    /// between each step and the next write.
    fn take_traced(&mut self) -> Option<Traced> {
        None
    }

    /// Takes everything that was counted since the last call.
    fn take_counters(&mut self) -> SessionCounters;

    fn id(&self) -> SessionId;

    fn info(&self) -> SessionInfo;

    /// The client's protocol and address, and its user once the connection is open.
    fn source(&self) -> (LoginSource, Option<&Arc<str>>);

    fn vhost_name(&self) -> &Arc<str>;

    /// The realm of an external user.
    fn realm(&self) -> Option<&Arc<str>>;

    /// The client's heartbeat and the server's heartbeat.
    fn heartbeats(&self) -> (&'static [u8], &'static [u8]);

    /// When [`Self::handle_timeout`] is due.
    fn timeout(&self) -> Option<Instant>;

    /// Whether [`Self::timeout`] is for more than heartbeats and freeing unused memory.
    fn has_timed_work(&self) -> bool;

    /// Whether the driver may read. While it is false nothing is consumed.
    fn wants_read(&self) -> bool;

    /// A queue of the newest publish. It has no meaning before the first publish.
    fn last_published_queue(&self) -> QueueId;

    /// How much a shard may send to one consumer before the session returns credit.
    fn delivery_window(&self) -> Window;

    /// Whether an alarm is in effect. The driver must then keep any publish that it reads until the
    /// alarm ends.
    fn is_alarmed(&self) -> bool;

    /// Whether the client has logged in and entered a vhost.
    fn is_admitted(&self) -> bool;

    /// Whether the closing handshake is complete, so that a closed socket is not a lost connection.
    fn is_leaving(&self) -> bool;

    /// Whether the socket is to be closed once the outbox is written.
    fn is_finished(&self) -> bool;

    /// Whether the session is finished and no work that it began still needs its events.
    fn is_over(&self) -> bool;
}

impl<H: Handler> ClientSession for H {
    fn handle_bytes(
        &mut self,
        now: Instant,
        env: &Env<'_>,
        input: &[u8],
        work: &mut Work,
    ) -> usize {
        let (client, cx) = (self.client_mut(), &mut StepContext::new(now, env, work));
        client.active = now;
        client.heartbeat.received(now);
        let mut consumed = 0;
        loop {
            let reads_ahead = read_ahead::is_in_effect(self);
            consumed += match reads_ahead {
                true => read_ahead::read(self, &input[consumed..], cx),
                false => gates::read(self, &input[consumed..], cx),
            };
            if reads_ahead == read_ahead::is_in_effect(self) {
                break;
            }
        }
        end_step(self, cx);
        let client = self.client_mut();
        match client.phase {
            // The driver passes the rest to `discard_input`.
            Phase::Finished => return consumed,
            _ if client.discards_input() => return input.len(),
            _ => {}
        }
        if client.is_open() && client.outbox.is_empty() && client.heartbeat.can_piggyback(now) {
            client.send_heartbeat(H::HEARTBEAT, now);
        }
        consumed
    }

    fn handle_event(&mut self, now: Instant, env: &Env<'_>, event: Event, work: &mut Work) {
        self.client_mut().active = now;
        let cx = &mut StepContext::new(now, env, work);
        self.client_mut().stop_read_ahead(false);
        events::handle_event(self, event, cx);
        poll_drain(self, cx);
        end_step(self, cx);
    }

    fn handle_timeout(&mut self, now: Instant, env: &Env<'_>, work: &mut Work) {
        let cx = &mut StepContext::new(now, env, work);
        timers::run(self, cx);
        end_step(self, cx);
    }

    fn handle_disconnect(&mut self, now: Instant, env: &Env<'_>, work: &mut Work) {
        let cx = &mut StepContext::new(now, env, work);
        read_ahead::publish_overtaken(self, cx);
        self.abort(cx);
        end_step(self, cx);
    }

    fn pump(&mut self, now: Instant, env: &Env<'_>, work: &mut Work) {
        let cx = &mut StepContext::new(now, env, work);
        loop {
            self.write_confirms(cx);
            while let Some(next) = self.client_mut().next_outgoing() {
                self.write(next, cx);
            }
            if !read_ahead::replay(self, cx) {
                break;
            }
        }
        poll_drain(self, cx);
        end_step(self, cx);
        let client = self.client_mut();
        if !client.outbox.is_empty() {
            client.heartbeat.sent(now);
        }
    }

    fn outbox(&mut self) -> &mut Outbox {
        &mut self.client_mut().outbox
    }

    fn trust(&mut self, identity: Identity) {
        if let Some(pending) = self.client_mut().pending_login() {
            pending.trusted = Some(identity);
        }
    }

    fn note_paused_read(&mut self, now: Instant) {
        self.client_mut().heartbeat.received(now);
    }

    fn defers_end_of_input(&mut self) -> bool {
        self.client_mut().stop_read_ahead(true);
        self.client().has_deferred() || self.client().buffered.held_bytes > 0 && self.is_busy()
    }

    fn overdraw_rates_from(&mut self, at: Instant) {
        self.client_mut().endpoint.overdraw_rates_from(at);
    }

    fn probe_client(&mut self, now: Instant) {
        if self.client().is_open() && self.client().outbox.is_empty() {
            self.client_mut().send_heartbeat(H::HEARTBEAT, now);
        }
    }

    fn waits_for_rate(&self) -> bool {
        self.client().endpoint.waits_for_rate()
    }

    fn silence_millis_max(&self) -> u64 {
        self.client().heartbeat.silence_max_ms()
    }

    fn is_end_awaited(&self, env: &Env<'_>) -> bool {
        let client = self.client();
        let mut owned = env.topology.queues_owned_by(client.endpoint.id);
        client.is_counted
            || self.has_will()
            || client.endpoint.holders.iter().next().is_some()
            || owned.next().is_some()
    }

    fn discard_input(&mut self, input: &[u8]) {
        if self.is_admitted() {
            let count = self.count_unconfirmed(input);
            self.client_mut().count_unhandled(count);
        }
    }

    fn unconfirmed_batches(&self) -> Vec<UnconfirmedBatch> {
        self.client().endpoint.unconfirmed_batches()
    }

    fn take_login(&mut self) -> Option<Box<LoginRequest>> {
        let client = self.client_mut();
        match client.pending_login() {
            Some(pending) => pending.unchecked.take(),
            None => client
                .endpoint
                .principal
                .external
                .as_mut()?
                .unchecked
                .take(),
        }
    }

    fn take_reply_consumers(&mut self) -> Option<Vec<(u16, u64)>> {
        self.changed_reply_consumers()
    }

    #[inline]
    fn take_traced(&mut self) -> Option<Traced> {
        self.traced()
    }

    fn take_counters(&mut self) -> SessionCounters {
        let (client, channels) = self.split();
        client.endpoint.take_counters(channels)
    }

    fn id(&self) -> SessionId {
        self.client().endpoint.id
    }

    fn info(&self) -> SessionInfo {
        info::snapshot(self)
    }

    fn source(&self) -> (LoginSource, Option<&Arc<str>>) {
        let client = self.client();
        let user = &client.endpoint.principal.user;
        (client.login_source(), self.is_admitted().then_some(user))
    }

    fn vhost_name(&self) -> &Arc<str> {
        &self.client().endpoint.principal.vhost
    }

    fn realm(&self) -> Option<&Arc<str>> {
        self.client().endpoint.principal.realm()
    }

    fn heartbeats(&self) -> (&'static [u8], &'static [u8]) {
        (H::PING, H::HEARTBEAT)
    }

    fn timeout(&self) -> Option<Instant> {
        timers::next(self)
    }

    fn has_timed_work(&self) -> bool {
        let endpoint = &self.client().endpoint;
        let waits = [endpoint.flow.stale, endpoint.flow.check_at, self.deadline()];
        !self.client().is_open() || waits.iter().any(Option::is_some) || endpoint.is_throttled()
    }

    fn wants_read(&self) -> bool {
        match &self.client().phase {
            Phase::Open if read_ahead::is_in_effect(self) => read_ahead::may_read(self),
            Phase::Open => !self.is_stalled(),
            Phase::Handshake(login) => !login.is_waiting() && !self.is_waiting(),
            Phase::Draining { .. } | Phase::Closing { .. } | Phase::Leaving { .. } => true,
            Phase::Finished => false,
        }
    }

    fn last_published_queue(&self) -> QueueId {
        self.client().endpoint.flow.last_queue
    }

    fn delivery_window(&self) -> Window {
        self.client().endpoint.options.window
    }

    fn is_alarmed(&self) -> bool {
        self.client().endpoint.flow.alarm.is_some()
    }

    fn is_admitted(&self) -> bool {
        self.client().login.is_some()
    }

    fn is_leaving(&self) -> bool {
        matches!(self.client().phase, Phase::Leaving { .. })
    }

    fn is_finished(&self) -> bool {
        matches!(self.client().phase, Phase::Finished)
    }

    fn is_over(&self) -> bool {
        self.is_finished() && self.client().operations.is_empty() && !self.is_busy()
    }
}

/// Submits everything that the call has left pending.
fn end_step(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    finish::poll(session, cx);
    if session.client().delayed_until().is_some() && !session.client().is_open() {
        operations::start_delayed(session, cx);
        poll_drain(session, cx);
    }
    let client = session.client_mut();
    client.resume_if_written(cx);
    client.endpoint.end_step(cx);
    read_ahead::end_step(session, cx.now);
    session.step_ended();
    if session.client().is_counted {
        let channels = session.channel_count();
        session.client_mut().share_channel_count(channels, None, cx);
    }
}
