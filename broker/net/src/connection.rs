//! The task of one client connection. It reads, steps the session, submits its work and writes.
//!
//! Invariants:
//! - The read buffer belongs to the thread, so an idle connection holds none. An incomplete frame
//!   is kept in a small separate buffer.
//! - The session applies back-pressure by pausing reads. So does the read window, which keeps
//!   publishers from starving consumers.
//! - Work is submitted before the client can read a response that relies on it. The client's next
//!   request may arrive on another connection, and therefore on another thread.
//! - A failed write does not end the input, because a client may close its socket right after its
//!   last publish.
//! - A connection whose client has gone ends within a limited time, whatever its input waits for.
//! - However a connection ends, the messages without a confirm that have arrived and are not stored
//!   are counted.
//! - Each iteration is bounded, and a busy connection then yields to other tasks.
//! - A connection is counted until its socket is closed.
//! - The statistics collector learns of a change before the client does. Heartbeats are reported
//!   only occasionally.

use std::future::Future;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};
use tokio::time::Sleep;
use warren_broker_core::amqp091::AmqpSession;
use warren_broker_core::client::{ClientSession, State};
use warren_broker_core::discards::Discard;
use warren_broker_core::dispatch::work::{Item, Work};
use warren_broker_core::endpoint::Env;
use warren_broker_core::endpoint::event::{Event, STOP_TEXT};
use warren_broker_core::protocol::Protocol;
use warren_cluster::{Receipt, warn_throttled};
use warren_cluster_core::ids::Instant;

use crate::busy_poll::BusyPoll;
use crate::consumer_lag::{ConsumerLag, report_slowed};
use crate::lingering_close::LingeringClose;
use crate::read_window::{ReadWindow, WINDOW_BYTES};
use crate::scratch;
use crate::socket::Socket;
use crate::unread_input::{self, UnreadInput};
use warren_runtime::audit::Principal;
use warren_runtime::broker::lagging_queues::Permit;
use warren_runtime::broker::sessions::Mailbox;
use warren_runtime::broker::statistics::report::SocketCounts;
use warren_runtime::broker::statistics::{SessionReport, SocketInfo};
use warren_runtime::broker::{Broker, alarms, events};
use warren_runtime::connection_limit::ConnectionPermit;

/// The maximum size of one read. Each thread has one buffer of this size.
const READ_BYTES: usize = 256 * 1024;
/// The size of one read during an alarm, because an incomplete publish occupies memory. It also
/// applies before the login, so that an unauthenticated client cannot make a turn long.
const SHORT_READ_BYTES: usize = 16 * 1024;
/// The maximum number of slices in one vectored write.
const SLICES: usize = 64;
/// The rounds of read, step and write in one turn, after which the task yields.
const ROUNDS: usize = 8;
/// A turn ends once it has read this much. That is far fewer messages than a consumer's turn can
/// write, so that one consumer keeps up with one publisher.
const TURN_READ_BYTES: usize = READ_BYTES;
/// The limit is lower with TLS, which needs a part of the read buffer for decryption.
const TLS_TURN_READ_BYTES: usize = READ_BYTES / 4 * 3;
/// Only one in this many sent or received heartbeats causes a statistics report. Each report
/// updates a row on every node whose statistics are in use, and most connections of a large node
/// only exchange heartbeats.
const HEARTBEATS_PER_REPORT: u64 = 16;
/// A connection keeps no buffers between turns until it has read and written this often. Most
/// devices are idle after subscribing, and thousands of them connect before any timer is due.
const FIRST_TRANSFERS: u64 = 16;
/// The longest wait for the session to handle more input of a client that has disconnected. It
/// delays the will and the requeue of unacknowledged messages.
const LAST_INPUT_MILLIS: u64 = 5_000;
/// The same wait if no other client depends on the end of the connection.
const UNAWAITED_INPUT_MILLIS: u64 = 60_000;
/// The part of these waits in which the input no longer waits for a rate.
const OVERDRAWN_MILLIS: u64 = 2_000;

/// One client's connection, from accept to close.
pub struct Connection<S = AmqpSession> {
    broker: Arc<Broker>,
    /// `None` once the connection has ended.
    stream: Option<Socket>,
    session: S,
    mailbox: Arc<Mailbox>,
    /// Held until the client has logged in.
    permit: Option<ConnectionPermit>,
    /// Bytes of an incomplete frame, or bytes that the session has not accepted yet.
    leftover: Vec<u8>,
    /// The session has paused with bytes in `leftover`, and can continue without a new read.
    stalled: bool,
    /// Present from a pause of reading until the waiting input is consumed.
    unread: Option<Box<UnreadInput>>,
    /// Bytes read in this turn.
    turn_read: usize,
    read_window: ReadWindow<Receipt, Permit>,
    consumer_lag: ConsumerLag<Receipt>,
    /// The value of the lane's `paused_since` that this connection has already handled.
    overdue: Option<Instant>,
    events: Vec<Event>,
    work: Work,
    timer: Option<Pin<Box<Sleep>>>,
    timer_at: Option<Instant>,
    /// Set once the client has disconnected. The connection ends then, unless it reads more input.
    input_deadline: Option<Instant>,
    busy_poll: BusyPoll,
    end: Option<End>,
    lingering_close: Option<Box<LingeringClose>>,
    counts: SocketCounts,
    /// Milliseconds since 1970.
    connected_at: u64,
    /// The socket's addresses have been reported to the statistics collector.
    is_listed: bool,
    /// The mailbox has been marked as changed since the last report.
    is_changed: bool,
}

/// Why a connection's task ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    /// The session has finished, and all its output was written.
    Finished,
    /// The client has closed the socket after the AMQP close handshake.
    ClosedByClient,
    /// The client closed its end or the socket failed.
    Lost,
}

/// Whether a step did any work.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Some,
    None,
}

impl<S: ClientSession> Connection<S> {
    pub fn new(
        broker: Arc<Broker>,
        stream: Socket,
        session: S,
        mailbox: Arc<Mailbox>,
        permit: Option<ConnectionPermit>,
    ) -> Self {
        let mut connection = Self {
            broker,
            stream: Some(stream),
            session,
            mailbox,
            permit,
            leftover: Vec::new(),
            stalled: false,
            unread: None,
            turn_read: 0,
            read_window: ReadWindow::new(),
            consumer_lag: ConsumerLag::new(),
            overdue: None,
            events: Vec::new(),
            work: Work::default(),
            timer: None,
            timer_at: None,
            input_deadline: None,
            busy_poll: BusyPoll::default(),
            end: None,
            lingering_close: None,
            counts: SocketCounts::default(),
            connected_at: events::now_millis(),
            is_listed: false,
            is_changed: false,
        };
        // An active alarm must already block the client's first bytes.
        connection.handle_events();
        connection
    }

    fn with_env<R>(&mut self, step: impl FnOnce(&mut S, Instant, &Env<'_>, &mut Work) -> R) -> R {
        let now = self.broker.now();
        let definitions_valid_until = self.broker.lane().definitions_valid_until();
        let topology = self.broker.topology();
        let env = self.broker.env(&topology, definitions_valid_until);
        step(&mut self.session, now, &env, &mut self.work)
    }

    fn mark_changed(&mut self) {
        if !std::mem::replace(&mut self.is_changed, true) {
            self.mailbox.mark_changed();
        }
    }

    /// Records received or outgoing bytes. Adding the session id spreads out the heartbeat reports
    /// of connections that were opened together.
    fn mark_traffic(&mut self, is_heartbeat: bool) {
        let count = (self.counts.reads + self.counts.writes).wrapping_add(self.session.id().0);
        if !is_heartbeat || count.is_multiple_of(HEARTBEATS_PER_REPORT) {
            self.mark_changed();
        }
    }

    fn read(&mut self, cx: &mut Context<'_>) -> Progress {
        let (broker, queue) = (&self.broker, self.session.last_published_queue());
        let may_read = self.read_window.may_read(
            cx,
            |receipt, cx| broker.lane().poll_handled(receipt, cx),
            || broker.lagging_queues().request_permit(queue),
        );
        if !may_read {
            return Progress::None;
        }
        if self.stalled && self.session.wants_read() {
            self.stalled = false;
            let bytes = std::mem::take(&mut self.leftover);
            self.feed(&bytes);
            return Progress::Some;
        }
        if !self.session.wants_read() || self.stalled {
            self.detect_disconnect(cx);
            self.watch_unread_input();
            return Progress::None;
        }
        self.unread = None;
        self.read_some(cx)
    }

    /// Notices a client that disconnects while its login is being checked, so that its permit is
    /// freed. A client that has sent further packets is kept, because they may be messages.
    fn detect_disconnect(&mut self, cx: &mut Context<'_>) {
        let is_checked =
            self.permit.is_some() && !self.session.is_finished() && self.leftover.is_empty();
        let stream = self.stream.as_ref().filter(|_| is_checked);
        let mut next = [0];
        let tcp = stream.and_then(Socket::tcp);
        let peeked = tcp.map(|tcp| tcp.poll_peek(cx, &mut ReadBuf::new(&mut next)));
        if let Some(Poll::Ready(Ok(0) | Err(_))) = peeked {
            self.end = Some(End::Lost);
        }
    }

    /// Notices a client that has gone while its input waits.
    #[cold]
    fn watch_unread_input(&mut self) {
        let (Some(stream), None) = (&mut self.stream, &self.permit) else {
            return;
        };
        let now = self.broker.now();
        let unread = self.unread.get_or_insert_with(|| {
            Box::new(UnreadInput::new(Arc::clone(self.session.vhost_name()), now))
        });
        if self.session.waits_for_rate() && !self.session.is_alarmed() {
            let before = self.leftover.len();
            unread.fetch(stream, &mut self.leftover);
            self.counts.received_bytes += (self.leftover.len() - before) as u64;
            self.broker
                .record_received_bytes(self.leftover.len() - before);
            self.stalled = !self.leftover.is_empty();
        }
        if unread.check_at > now {
            return;
        }
        let silence_millis = self.session.silence_millis_max();
        if unread.is_gone(stream, silence_millis, now) {
            if self.input_deadline.is_none() {
                self.extend_input_deadline();
            }
        } else if silence_millis == 0 && !self.session.waits_for_rate() && self.is_end_awaited() {
            // The end of the input cannot arrive while the socket's buffer is full.
            self.session.probe_client(now);
        }
    }

    /// Reads once and feeds the session.
    ///
    /// If a read does not fill the buffer, `poll_read` concludes that the socket is empty. This
    /// saves the system call that would find nothing.
    fn read_some(&mut self, cx: &mut Context<'_>) -> Progress {
        scratch::with(|buffer| {
            let kept = self.leftover.len();
            let capacity = READ_BYTES.max(kept + READ_BYTES / 2);
            if buffer.len() < capacity {
                buffer.resize(capacity, 0);
            }
            buffer[..kept].copy_from_slice(&self.leftover);
            let Some(stream) = &mut self.stream else {
                return Progress::None;
            };
            let end = if self.session.is_alarmed() || self.permit.is_some() {
                kept + SHORT_READ_BYTES
            } else if self.read_window.is_contended() {
                kept + WINDOW_BYTES
            } else {
                capacity
            };
            let mut input = ReadBuf::new(&mut buffer[kept..end]);
            let count = match Pin::new(stream).poll_read(cx, &mut input) {
                Poll::Pending => return Progress::None,
                Poll::Ready(Ok(())) => input.filled().len(),
                Poll::Ready(Err(_)) => 0,
            };
            if count == 0 {
                self.handle_end_of_input();
                return Progress::None;
            }
            self.turn_read += count;
            self.read_window.record_read(count);
            self.counts.received_bytes += count as u64;
            self.feed(&buffer[..kept + count]);
            self.counts.reads += 1;
            self.broker.record_received_bytes(count);
            Progress::Some
        })
    }

    /// Ends the connection, unless earlier input still waits in the session.
    #[cold]
    fn handle_end_of_input(&mut self) {
        if self.session.is_leaving() {
            self.end = Some(End::ClosedByClient);
        } else if !self.session.defers_end_of_input() {
            self.end = Some(End::Lost);
        } else if self.input_deadline.is_none() {
            self.extend_input_deadline();
        }
    }

    fn feed(&mut self, bytes: &[u8]) {
        self.mark_traffic(bytes == self.session.heartbeats().0);
        let (used, now) = self
            .with_env(|session, now, env, work| (session.handle_bytes(now, env, bytes, work), now));
        self.mailbox.note_input(now);
        self.leftover.clear();
        self.leftover.extend_from_slice(&bytes[used..]);
        if self.leftover.is_empty() && self.leftover.capacity() > 1024 {
            self.leftover = Vec::new();
        }
        self.stalled = !self.leftover.is_empty() && !self.session.wants_read();
        self.submit_work();
    }

    fn submit_work(&mut self) {
        // This precedes submitting the work, because a reply can arrive before this function
        // returns.
        if let Some(consumers) = self.session.take_reply_consumers() {
            self.mailbox.set_replies(consumers);
        }
        if let Some(login) = self.session.take_login() {
            let (from, _) = self.session.source();
            let is_open = self.session.is_admitted();
            self.broker
                .check_login(self.session.id(), *login, from, is_open);
        }
        if self.permit.is_some() && self.session.is_admitted() {
            self.handle_admission();
        }
        if let Some(traced) = self.session.take_traced() {
            let (from, _) = self.session.source();
            self.broker.record_trace(traced, from.address);
        }
        if !self.work.items.is_empty() {
            self.mark_changed();
            let session = &self.session;
            let principal = || {
                let (from, user) = session.source();
                Principal::client(from.protocol.into(), user.cloned(), from.address)
                    .in_realm(session.realm())
            };
            let is_publish = |item: &Item| matches!(item, Item::Propose { .. });
            let has_publishes = self.work.items.iter().any(is_publish);
            let (work, lagging) = (&mut self.work, self.broker.lagging_queues());
            let window = session.delivery_window();
            self.consumer_lag.record_work(work, window, lagging);
            let receipt = self.broker.submit_for(principal, session.id(), work);
            if let Some(receipt) = receipt {
                self.consumer_lag.record_receipt(&receipt);
                if has_publishes {
                    if self.input_deadline.is_some() {
                        self.extend_input_deadline();
                    }
                    self.read_window.record_publishes(receipt);
                }
            }
        }
    }

    #[cold]
    fn handle_admission(&mut self) {
        self.permit = None;
        if self.session.source().0.protocol == Protocol::Mqtt
            && let Some(client_id) = self.session.info().client_id
        {
            self.mailbox.set_mqtt_client(&client_id);
        }
    }

    fn handle_events(&mut self) -> Progress {
        self.mailbox.take(&mut self.events);
        if self.events.is_empty() {
            return Progress::None;
        }
        self.mark_changed();
        let mut events = std::mem::take(&mut self.events);
        if matches!(self.stream, Some(Socket::Memory(_))) {
            events.iter_mut().for_each(alarms::exempt_link);
        }
        self.with_env(|session, now, env, work| {
            for event in events.drain(..) {
                session.handle_event(now, env, event, work);
            }
        });
        if events.capacity() <= 64 {
            self.events = events;
        }
        self.submit_work();
        Progress::Some
    }

    fn write(&mut self, cx: &mut Context<'_>) -> Progress {
        let mut progress = Progress::None;
        loop {
            self.with_env(S::pump);
            self.submit_work();
            if self.input_deadline.is_some() {
                return self.discard_output();
            }
            // No other frame is as short as a heartbeat, but the rest of a partly written one may
            // be.
            if let bytes @ 1.. = self.session.outbox().len() {
                let (_, heartbeat) = self.session.heartbeats();
                self.mark_traffic(bytes == heartbeat.len() && self.counts.pending_bytes == 0);
            }
            let Some(stream) = &mut self.stream else {
                break;
            };
            if self.session.outbox().is_empty() {
                // TLS and WebSockets buffer the bytes that the socket has not accepted yet.
                if let Poll::Ready(Err(_)) = Pin::new(stream).poll_flush(cx) {
                    self.extend_input_deadline();
                    continue;
                }
                break;
            }
            let mut slices = [IoSlice::new(&[]); SLICES];
            let filled = self.session.outbox().fill(&mut slices);
            match Pin::new(stream).poll_write_vectored(cx, &slices[..filled]) {
                Poll::Pending => break,
                Poll::Ready(Ok(count @ 1..)) => {
                    self.session.outbox().advance(count);
                    self.counts.sent_bytes += count as u64;
                    self.counts.writes += 1;
                    progress = Progress::Some;
                }
                Poll::Ready(_) => self.extend_input_deadline(),
            }
        }
        progress
    }

    /// The first call and discarded bytes count as progress. The next round then sets the timer,
    /// and resumes a session that has paused because of its unsent output.
    #[cold]
    fn discard_output(&mut self) -> Progress {
        let outbox = self.session.outbox();
        let is_unchanged = outbox.is_closed() && outbox.is_empty();
        outbox.close();
        match is_unchanged {
            true => Progress::None,
            false => Progress::Some,
        }
    }

    #[cold]
    fn extend_input_deadline(&mut self) {
        let millis = match self.is_end_awaited() {
            true => LAST_INPUT_MILLIS,
            false => UNAWAITED_INPUT_MILLIS,
        };
        if self.input_deadline.is_none() && self.unread.as_ref().is_some_and(|it| it.is_incomplete)
        {
            warn_throttled!("a client has disconnected while a quota slowed it, and messages that \
                it had not sent yet are lost", peer = %self.session.source().0.address);
        }
        let now = self.broker.now();
        self.input_deadline = Some(now.plus_millis(millis));
        self.session
            .overdraw_rates_from(now.plus_millis(millis - OVERDRAWN_MILLIS));
    }

    fn is_end_awaited(&mut self) -> bool {
        !self.session.is_admitted()
            || self.with_env(|session, _, env, _| session.is_end_awaited(env))
    }

    /// Ends the connection if a disconnected client's input waits for too long. An alarm has no
    /// foreseeable end, and may last until this client's unacknowledged messages are requeued.
    #[cold]
    fn end_if_input_is_stuck(&mut self, deadline: Instant) {
        let is_blocked = self.session.is_alarmed() && self.session.info().state == State::Blocked;
        if self.end.is_none()
            && (self.broker.now() >= deadline || is_blocked && self.is_end_awaited())
        {
            self.end = Some(End::Lost);
        }
    }

    /// Counts the messages that have arrived and stay unhandled, including those in the socket.
    #[cold]
    fn discard_input(&mut self) {
        let mut input = std::mem::take(&mut self.leftover);
        if let Some(stream) = &mut self.stream {
            unread_input::read_arrived(stream, &mut input, unread_input::BYTES_MAX);
        }
        self.session.discard_input(&input);
    }

    fn check_timer(&mut self, cx: &mut Context<'_>) -> Progress {
        let of_input = || Some(self.unread.as_ref()?.check_at);
        let wanted = match (
            self.session.timeout(),
            self.input_deadline.or_else(of_input),
        ) {
            (Some(own), Some(input)) => Some(own.min(input)),
            (own, input) => own.or(input),
        };
        if wanted != self.timer_at {
            self.timer_at = wanted;
            match wanted {
                None => self.timer = None,
                Some(at) => {
                    let deadline = self.broker.tokio_instant(at);
                    match &mut self.timer {
                        Some(timer) => timer.as_mut().reset(deadline),
                        None => self.timer = Some(Box::pin(tokio::time::sleep_until(deadline))),
                    }
                }
            }
        }
        let Some(timer) = &mut self.timer else {
            return Progress::None;
        };
        if timer.as_mut().poll(cx).is_pending() {
            return Progress::None;
        }
        self.timer_at = None;
        self.timer = None;
        if self.unread.is_some() {
            self.watch_unread_input();
        }
        if self.session.has_timed_work() {
            self.mark_changed();
        }
        if self.read_window.is_waiting() {
            self.session.note_paused_read(self.broker.now());
        }
        self.with_env(S::handle_timeout);
        self.submit_work();
        self.trim();
        Progress::Some
    }

    /// Frees spare memory.
    #[cold]
    fn trim(&mut self) {
        self.events.shrink_to_fit();
        self.work.items.shrink_to_fit();
        self.leftover.shrink_to_fit();
        self.mailbox.trim();
    }

    /// Ends all output, and releases the session's resources, such as its unacknowledged messages.
    fn release(&mut self) {
        self.log_end();
        self.unread = None;
        if self.stalled || self.input_deadline.is_some() || self.end == Some(End::Finished) {
            self.discard_input();
        }
        let stream = self.stream.take();
        // A client that shuts TLS down gracefully waits for the server's `close_notify`.
        let owes_close_notify = match &stream {
            Some(Socket::Tls(tls)) => {
                self.end == Some(End::ClosedByClient) || tls.is_closed_by_peer()
            }
            // The close frame of a WebSocket has the same role.
            Some(Socket::Web(web)) => web.end().is_some(),
            _ => false,
        };
        if self.end == Some(End::Finished) || owes_close_notify {
            self.lingering_close = stream.map(LingeringClose::begin).map(Box::new);
        }
        self.timer = None;
        self.leftover = Vec::new();
        self.with_env(S::handle_disconnect);
        self.submit_work();
        self.read_window = ReadWindow::new();
        self.consumer_lag = ConsumerLag::new();
        let mut report = SessionReport::of(&mut self.session);
        report.socket = Some(self.counts);
        // The metric of a node that is stopping is not read again.
        let lost =
            [Discard::PublishFailed, Discard::AtMostOnce].map(|it| report.tally.discards[it]);
        if let messages @ 1.. = lost.iter().sum::<u64>() {
            warn_throttled!("connection ended, and messages without confirms were not stored",
                peer = %report.info.peer.address, messages);
        }
        self.broker.report_last(report, self.is_listed);
    }

    /// Reports to the statistics collector. Only [`Self::release`] reports the connection as
    /// closed.
    fn report(&mut self) {
        self.is_changed = false;
        let mut report = SessionReport::of(&mut self.session);
        // A wait can end without any traffic, so it needs another report.
        if report.tally.is_partial || self.read_window.is_waiting() {
            self.mark_changed();
        }
        if self.read_window.waits_for_permit() {
            let queue = self.session.last_published_queue();
            report_slowed(&mut report.info, queue, &self.broker.topology());
        }
        if report.info.state == State::Closed {
            report.info.state = State::Closing;
        }
        self.counts.pending_bytes = self.session.outbox().len() as u64;
        report.socket = Some(self.counts);
        match &self.stream {
            // The collector does not list a report without a user.
            None => report.info.user = Arc::default(),
            Some(stream) if !self.is_listed && self.session.is_admitted() => {
                self.is_listed = true;
                let unknown = SocketAddr::from(([0; 4], 0));
                let local = stream.tcp().and_then(|tcp| tcp.local_addr().ok());
                report.endpoint = Some(Box::new(SocketInfo {
                    local: local.unwrap_or(unknown),
                    connected_at: self.connected_at,
                    tls: stream.describe_tls(),
                }));
            }
            Some(_) => {}
        }
        self.broker.report(report);
    }

    fn log_end(&self) {
        let info = self.session.info();
        let (address, port) = (info.peer.address, info.peer.port);
        let lost = self.end == Some(End::Lost);
        let framing = match &self.stream {
            Some(Socket::Web(web)) => web.end().map(|it| it.reason).filter(|it| !it.is_empty()),
            _ => None,
        };
        let error = info.failure.as_deref().or(framing);
        tracing::debug!(%address, port, user = %info.user, lost, error, "connection ended");
        if let Some(error) = error.filter(|it| !it.ends_with(STOP_TEXT)) {
            let (protocol, user) = (info.protocol.name(), &*info.user);
            let client_id = info.client_id.as_deref();
            warn_throttled!("connection closed by the server",
                %address, port, protocol, user, client_id, error);
        }
    }

    /// Reads, handles events and timers, and writes. Returns whether any of that did work.
    fn round(&mut self, cx: &mut Context<'_>) -> bool {
        // After a pause of the process, leaders may have given this session's unwritten deliveries
        // to other consumers. This task can run before the lane reports that.
        let overdue = self.broker.lane().paused_since();
        if overdue != self.overdue {
            self.overdue = overdue;
            if overdue.is_some() {
                self.mailbox.drop_unwritten_deliveries();
            }
        }
        let mut progress = self.read(cx) == Progress::Some;
        if progress && self.input_deadline.is_some() {
            self.extend_input_deadline();
        }
        let lane = self.broker.lane();
        self.consumer_lag
            .begin_round(|it| lane.poll_handled(it, cx));
        progress |= self.handle_events() == Progress::Some;
        progress |= self.check_timer(cx) == Progress::Some;
        progress |= self.write(cx) == Progress::Some;
        self.consumer_lag
            .end_round(!self.session.outbox().is_empty());
        if self.session.is_finished() && self.session.outbox().is_empty() {
            self.end = Some(End::Finished);
        }
        if let Some(deadline) = self.input_deadline {
            self.end_if_input_is_stuck(deadline);
        }
        progress
    }

    /// Waits until the client has closed its socket, and the session has finished its pending work.
    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.lingering_close
            .take_if(|lingering_close| lingering_close.poll(cx).is_ready());
        loop {
            self.handle_events();
            if self.session.is_over() && self.lingering_close.is_none() {
                self.broker.session_closed(&mut self.session);
                return Poll::Ready(());
            }
            if self.mailbox.sleep(cx.waker()) {
                return Poll::Pending;
            }
        }
    }
}

impl<S: ClientSession + Unpin> Future for Connection<S> {
    type Output = ();

    /// Runs rounds until the connection is idle or has reached the limits of a turn.
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        if this.mailbox.begin_turn() {
            this.report();
        }
        if this.end.is_some() {
            return this.poll_closed(cx);
        }
        this.turn_read = 0;
        for _ in 0..ROUNDS {
            let progress = this.round(cx);
            if this.end.is_some() {
                this.release();
                return this.poll_closed(cx);
            }
            if progress {
                this.busy_poll.record_progress(this.broker.now());
            } else if !this.read_window.is_waiting()
                && this.busy_poll.should_poll(this.broker.now())
            {
                return yield_turn(cx);
            } else if this.mailbox.sleep(cx.waker()) {
                if this.counts.reads + this.counts.writes < FIRST_TRANSFERS {
                    this.trim();
                }
                return Poll::Pending;
            }
            let read_limit = match this.stream {
                Some(Socket::Tls(_) | Socket::Web(_)) => TLS_TURN_READ_BYTES,
                _ => TURN_READ_BYTES,
            };
            if this.turn_read >= read_limit {
                break;
            }
        }
        yield_turn(cx)
    }
}

/// Yields until all ready tasks have run and the runtime has polled for I/O events. A task that
/// woke itself instead would keep other sockets waiting for dozens of turns.
fn yield_turn(cx: &mut Context<'_>) -> Poll<()> {
    std::pin::pin!(tokio::task::yield_now()).poll(cx)
}
