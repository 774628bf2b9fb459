//! The client's side of an internal session with one channel: frames in, replies out, no socket.
//!
//! Invariant: the session runs only while a reply is waited for, and is ended when this is dropped.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::IoSlice;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use warren_broker_core::dispatch::work::Work;
use warren_broker_core::session::event::Event;
use warren_broker_core::session::{Env, InternalLogin, Peer, Session};
use warren_cluster_core::ids::Instant;
use warren_protocol::methods::ChannelOpen;
use warren_protocol::{ContentHeader, DecodeError, FrameKind, Method, ReplyCode, ShortStr, frame};

use super::{Caller, Error, Got, Message};
use crate::audit;
use crate::broker::Broker;
use crate::broker::sessions::Mailbox;
use crate::broker::statistics::SessionReport;

pub(super) const CHANNEL: u16 = 1;
/// How long a reply may take: longer than another leader does.
const REPLY_WAIT: Duration = Duration::from_secs(30);
/// Slices of the outbox that are taken at once.
const SLICES: usize = 64;

/// What the session says.
pub(super) enum Reply {
    Got(Got),
    Empty,
    Returned(Message),
    Confirm {
        tag: u64,
        multiple: bool,
        is_ack: bool,
    },
    Committed,
}

pub(super) struct Client {
    broker: Arc<Broker>,
    session: Session,
    mailbox: Arc<Mailbox>,
    work: Work,
    /// Frames that the session has not taken yet.
    pub(super) input: BytesMut,
    /// What it has written and is no whole frame yet.
    output: BytesMut,
    /// A reply whose content is still coming.
    partial: Option<Partial>,
    replies: VecDeque<Reply>,
    /// Why the session does not read.
    blocked: Option<String>,
    /// Why no more replies will come.
    closed: Option<Error>,
}

struct Partial {
    reply: Reply,
    properties: Bytes,
    body: BytesMut,
    body_size: u64,
}

impl Client {
    pub(super) fn open(
        broker: &Arc<Broker>,
        caller: &Caller,
        ignores_cc: bool,
    ) -> Result<Self, Error> {
        if !broker.is_running() {
            let text = "the node is starting or stopping";
            return Err(Error::refused(ReplyCode::ConnectionForced, text));
        }
        let (session, mailbox) = broker.open_internal_session(Peer {
            address: caller.address.ip(),
            port: caller.address.port(),
            tls: false,
        });
        let mut client = Self {
            broker: Arc::clone(broker),
            session,
            mailbox,
            work: Work::default(),
            input: BytesMut::new(),
            output: BytesMut::new(),
            partial: None,
            replies: VecDeque::new(),
            blocked: None,
            closed: None,
        };
        let login = InternalLogin {
            user: caller.user.clone(),
            vhost: Arc::clone(&caller.vhost),
            ignores_cc,
        };
        let opened = client.session.open_internal(login, &broker.topology());
        opened.map_err(|refusal| Error::refused(refusal.code, &refusal.text))?;
        ChannelOpen.encode_frame(CHANNEL, &mut client.input);
        Ok(client)
    }

    pub(super) fn frame_max(&self) -> u32 {
        self.broker.config().frame_max
    }

    /// Hands the input over and waits for the next reply.
    ///
    /// # Errors
    /// Once all replies are taken: why there are no more.
    pub(super) async fn reply(&mut self) -> Result<Reply, Error> {
        let deadline = tokio::time::Instant::now() + REPLY_WAIT;
        loop {
            self.turn();
            if let Some(reply) = self.replies.pop_front() {
                return Ok(reply);
            }
            if let Some(error) = &self.closed {
                return Err(error.clone());
            }
            // An alarm may last for hours: the caller is told at once.
            let is_held = self.session.is_alarmed() && !self.session.has_unconfirmed();
            let is_late = tokio::time::Instant::now() >= deadline;
            match &self.blocked {
                Some(reason) if is_held || is_late => return Err(Error::Blocked(reason.clone())),
                None if is_late => {
                    audit::undecided();
                    return Err(Error::TimedOut);
                }
                _ => {}
            }
            let due = self.session.timeout();
            let due = due.map_or(deadline, |at| self.broker.tokio_instant(at).min(deadline));
            let event = poll_fn(|cx| match self.mailbox.sleep(cx.waker()) {
                true => Poll::Pending,
                false => Poll::Ready(()),
            });
            if tokio::time::timeout_at(due, event).await.is_err() {
                self.step(Session::handle_timeout);
            }
            self.mailbox.awake();
        }
    }

    fn step<R>(&mut self, step: impl FnOnce(&mut Session, Instant, &Env<'_>, &mut Work) -> R) -> R {
        let broker = &self.broker;
        let (now, valid_until) = (broker.now(), broker.lane().definitions_valid_until());
        let topology = broker.topology();
        let env = broker.env(&topology, valid_until);
        let result = step(&mut self.session, now, &env, &mut self.work);
        if !self.work.items.is_empty() {
            broker.submit(self.session.id(), &mut self.work);
        }
        result
    }

    /// Runs the session until it has nothing more to do.
    fn turn(&mut self) {
        // Events come first: an alarm that is on holds the first publish.
        let mut events = Vec::new();
        self.mailbox.take(&mut events);
        for event in events {
            self.step(|session, now, env, work| session.handle_event(now, env, event, work));
        }
        loop {
            if !self.input.is_empty() && self.session.wants_read() {
                let input = std::mem::take(&mut self.input);
                let used = self.step(|it, now, env, work| it.handle_bytes(now, env, &input, work));
                self.input = input;
                self.input.advance(used);
                self.broker.came_in(used);
            }
            self.step(Session::pump);
            if self.session.outbox().is_empty() {
                return;
            }
            let mut slices = [IoSlice::new(&[]); SLICES];
            let filled = self.session.outbox().fill(&mut slices);
            let before = self.output.len();
            for slice in &slices[..filled] {
                self.output.extend_from_slice(slice);
            }
            self.session.outbox().advance(self.output.len() - before);
            self.read_frames()
                .expect("a session writes well-formed frames");
        }
    }

    fn read_frames(&mut self) -> Result<(), DecodeError> {
        let mut output = std::mem::take(&mut self.output);
        while let Some((frame, used)) = frame::parse(&output, u32::MAX)? {
            match (frame.kind, &mut self.partial) {
                (FrameKind::Method, _) => self.read_method(&Method::parse(frame.payload)?),
                (FrameKind::Header, Some(partial)) => {
                    let header = ContentHeader::parse(frame.payload)?;
                    partial.properties = Bytes::copy_from_slice(header.properties.as_bytes());
                    partial.body_size = header.body_size;
                }
                (FrameKind::Body, Some(partial)) => partial.body.extend_from_slice(frame.payload),
                _ => {}
            }
            let whole = self.partial.take_if(|partial| partial.is_whole());
            self.replies.extend(whole.map(Partial::finish));
            output.advance(used);
        }
        self.output = output;
        Ok(())
    }

    fn read_method(&mut self, method: &Method<'_>) {
        let confirm = |tag, multiple, is_ack| Reply::Confirm {
            tag,
            multiple,
            is_ack,
        };
        match method {
            Method::BasicGetOk(it) => {
                self.partial = Some(Partial::of(Reply::Got(Got {
                    message: addressed(it.exchange, it.routing_key),
                    redelivered: it.redelivered,
                    remaining: it.message_count,
                })));
            }
            Method::BasicReturn(it) => {
                let message = addressed(it.exchange, it.routing_key);
                self.partial = Some(Partial::of(Reply::Returned(message)));
            }
            Method::BasicGetEmpty(_) => self.replies.push_back(Reply::Empty),
            Method::TxCommitOk(_) => self.replies.push_back(Reply::Committed),
            Method::BasicAck(it) => {
                let reply = confirm(it.delivery_tag, it.multiple, true);
                self.replies.push_back(reply);
            }
            Method::BasicNack(it) => {
                let reply = confirm(it.delivery_tag, it.multiple, false);
                self.replies.push_back(reply);
            }
            Method::ConnectionBlocked(it) => self.blocked = Some(it.reason.to_string()),
            Method::ConnectionUnblocked(_) => self.blocked = None,
            Method::ChannelClose(it) => self.close(it.reply_code, it.reply_text),
            Method::ConnectionClose(it) => self.close(it.reply_code, it.reply_text),
            _ => {}
        }
    }

    fn close(&mut self, code: u16, text: ShortStr<'_>) {
        self.closed.get_or_insert_with(|| Error::Refused {
            code: ReplyCode::from_code(code).unwrap_or(ReplyCode::InternalError),
            text: text.to_string(),
        });
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // What a connection held that the node has closed does not count as failed.
        let close = Event::Close { text: "".into() };
        self.step(|session, now, env, work| session.handle_event(now, env, close, work));
        self.step(Session::handle_disconnect);
        let mut report = SessionReport::of(&mut self.session);
        if report.info.user.is_empty() {
            // What has no user is not counted.
            report.info.user = "operator".into();
        }
        self.broker.report_last(report, false);
        self.broker.internal_session_closed(self.session.id());
    }
}

fn addressed(exchange: ShortStr<'_>, routing_key: ShortStr<'_>) -> Message {
    Message {
        exchange: Bytes::copy_from_slice(exchange.as_bytes()),
        routing_key: Bytes::copy_from_slice(routing_key.as_bytes()),
        ..Message::default()
    }
}

impl Partial {
    fn of(reply: Reply) -> Self {
        Self {
            reply,
            properties: Bytes::new(),
            body: BytesMut::new(),
            body_size: u64::MAX,
        }
    }

    fn is_whole(&self) -> bool {
        self.body.len() as u64 == self.body_size
    }

    fn finish(mut self) -> Reply {
        if let Reply::Got(Got { message, .. }) | Reply::Returned(message) = &mut self.reply {
            message.properties = self.properties;
            message.body = self.body.freeze();
        }
        self.reply
    }
}
