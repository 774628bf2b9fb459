//! The state of one channel, and the dispatch of its methods.
//!
//! Invariants:
//! - methods take effect in order: while a method waits for a response, later frames are held;
//! - a channel waits for at most one response.

mod declare;
mod locked_name;
mod permissions;
pub(super) mod remote_lookup;
pub(super) mod table;

use bytes::BytesMut;
use warren_cluster_core::ids::{Instant, NodeId};
use warren_protocol::frame::{self, Frame};
use warren_protocol::limits::FRAME_HEAD_BYTES;
use warren_protocol::methods::{
    AccessRequestOk, BasicQosOk, BasicRecoverOk, ChannelFlowOk, ConfirmSelectOk,
};
use warren_protocol::{FrameKind, Method, ReplyCode, ShortString};

use self::declare::ReplyTo;
use self::locked_name::NameWait;
use super::connection::ConnectionState;
use super::connection::flow::publishes;
use super::consume::direct_reply::ReplyConsumer;
use super::fault::Fault;
use super::publish::PartialMessage;
use super::publish::confirms::Confirms;
use super::publish::transaction::Transaction;
use crate::client::channel_limit::Permit;
use crate::client::{ChannelInfo, SessionOptions};
use crate::discards::Discard;
use crate::endpoint::consumer::Consumers;
use crate::endpoint::consumer::get::PendingGet;
use crate::endpoint::consumer::settle::SettleBarrier;
use crate::endpoint::context::StepContext;
use crate::endpoint::producer::Producer;
use crate::ids::{QueueId, Token};
use crate::names::strip_line_breaks;

/// The class id and method id of `channel.close`.
const CLOSE: [u8; 4] = [0, 20, 0, 40];

/// An open channel.
pub(crate) struct Channel {
    pub(crate) number: u16,
    pub(crate) producer: Producer,
    pub(crate) consumers: Consumers,
    pub(crate) permit: Option<Permit>,
    pub(crate) mode: Mode,
    /// A publish whose content is incomplete.
    pub(crate) content: Option<Box<PartialMessage>>,
    pub(crate) wait: Option<Box<Wait>>,
    /// The unparsed frames that arrived while the channel was waiting.
    pub(crate) held: BytesMut,
    /// The client has sent `channel.close`, and the channel closes at this time even if it still
    /// waits.
    pub(crate) closes_by: Option<Instant>,
    /// The last locked queue for which a declare has waited.
    pub(crate) has_waited_for: Option<QueueId>,
    /// The prefetch limit for new consumers. 0 is no limit.
    pub(crate) prefetch: u16,
    pub(crate) reply: Option<Box<ReplyConsumer>>,
    /// The name of the queue that the channel declared last.
    pub(crate) last_queue: ShortString,
}

/// Whether the channel uses confirms or transactions.
pub(crate) enum Mode {
    Plain,
    Confirm(Box<Confirms>),
    Transaction(Box<Transaction>),
}

/// The event that a channel is waiting for.
pub(crate) enum Wait {
    /// The outcomes of the channel's publishes, which must precede the first held frame.
    Publishes,
    Operation {
        token: Token,
        reply: ReplyTo,
        /// The consumers that this delete has cancelled. They are notified after `delete-ok`.
        cancelled: Vec<u32>,
    },
    Attach {
        token: Token,
        number: u32,
        nowait: bool,
        /// The queue's name, for error texts.
        queue: ShortString,
    },
    Detach {
        token: Token,
        number: u32,
        nowait: bool,
    },
    Get(PendingGet),
    /// The local definitions of the node that may have the queue in the first held frame.
    CatchUp {
        token: Token,
        node: NodeId,
        /// The size of the held frames that had arrived before the query. It is set at the end of
        /// the step.
        bytes: usize,
    },
    /// The deletion of an exclusive queue whose name a declare needs.
    Name(NameWait),
    Commit {
        /// The transaction's publishes are in the batches below this number.
        batches_end: u64,
        /// It is set once the settles are sent.
        barrier: Option<SettleBarrier>,
        refused: bool,
    },
}

/// The result of handling a method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Handled {
    Yes,
    /// The channel is waiting. The method must be held, together with the frames that follow it.
    Later,
    /// The client has closed the channel, which is released. The caller sends `close-ok`.
    Closed,
}

impl Channel {
    pub(crate) fn new(number: u16, incarnation: u32, options: &SessionOptions) -> Self {
        Self {
            number,
            producer: Producer::new(number, incarnation),
            consumers: Consumers::new(number, options.default_global_prefetch),
            permit: None,
            mode: Mode::Plain,
            content: None,
            wait: None,
            held: BytesMut::new(),
            closes_by: None,
            has_waited_for: None,
            prefetch: options.default_prefetch,
            reply: None,
            last_queue: ShortString::default(),
        }
    }

    /// Whether later frames have to be held.
    #[inline]
    pub(crate) fn is_held(&self) -> bool {
        self.wait.is_some() || !self.held.is_empty()
    }

    /// Whether a message's body has arrived only in part.
    pub(crate) fn has_begun_body(&self) -> bool {
        let content = self.content.as_deref();
        content.is_some_and(|content| content.bytes_missing().is_some())
    }

    /// Holds a new frame. A `channel.close` waits for the earlier frames only until a timeout,
    /// because a shard may be unavailable and the client may want to reconnect elsewhere.
    pub(crate) fn hold_new(
        &mut self,
        frame: &Frame<'_>,
        raw: &[u8],
        conn: &mut ConnectionState,
        cx: &StepContext<'_, '_>,
    ) {
        if frame.kind == FrameKind::Method && frame.payload.starts_with(&CLOSE) {
            let by = cx.now.plus_millis(conn.options.close_timeout_ms);
            self.closes_by.get_or_insert(by);
            conn.endpoint.flow.check_by(by);
        }
        self.hold(raw, conn);
    }

    /// Whether the first held frame is the close. Closing earlier would lose messages and acks.
    pub(crate) fn close_is_next(&self) -> bool {
        let is_method = self.held.first() == Some(&(FrameKind::Method as u8));
        is_method && self.held[FRAME_HEAD_BYTES..].starts_with(&CLOSE)
    }

    pub(crate) fn hold(&mut self, frame: &[u8], conn: &mut ConnectionState) {
        conn.buffered.held_bytes += frame.len();
        self.held.extend_from_slice(frame);
    }

    /// Handles a method other than those in [`warren_protocol::hot`].
    pub(crate) fn method(
        &mut self,
        method: &Method<'_>,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Handled, Fault> {
        if !self.producer.has_published(&conn.endpoint)
            && self.must_follow_publishes(method, conn, cx)
        {
            self.wait = Some(Box::new(Wait::Publishes));
            return Ok(Handled::Later);
        }
        match method {
            Method::ChannelOpen(_) => {
                return Err(Fault::new(
                    ReplyCode::ChannelError,
                    "second 'channel.open' seen",
                ));
            }
            Method::ChannelClose(_) => {
                self.release(conn, cx);
                return Ok(Handled::Closed);
            }
            Method::ChannelCloseOk(_) => {}
            Method::ChannelFlow(flow) => {
                if !flow.active {
                    return Err(Fault::new(ReplyCode::NotImplemented, "active=false"));
                }
                ChannelFlowOk { active: true }.encode_frame(self.number, conn.out());
            }
            Method::ChannelFlowOk(_) => {}
            Method::AccessRequest(_) => {
                AccessRequestOk { ticket: 1 }.encode_frame(self.number, conn.out());
            }
            Method::BasicQos(qos) => self.qos(qos, conn, cx)?,
            Method::BasicConsume(consume) => self.consume(consume, conn, cx)?,
            Method::BasicCancel(cancel) => self.cancel(cancel, conn, cx),
            Method::BasicCancelOk(_) => {}
            Method::BasicGet(get) => self.get(get, conn, cx)?,
            Method::BasicRecover(recover) => {
                self.recover(recover.requeue, conn, cx)?;
                BasicRecoverOk.encode_frame(self.number, conn.out());
            }
            Method::BasicRecoverAsync(recover) => self.recover(recover.requeue, conn, cx)?,
            Method::ConfirmSelect(select) => {
                self.confirm_select()?;
                if !select.nowait {
                    ConfirmSelectOk.encode_frame(self.number, conn.out());
                }
            }
            Method::TxSelect(_) => self.tx_select(conn)?,
            Method::TxCommit(_) => self.tx_commit(conn, cx)?,
            Method::TxRollback(_) => self.tx_rollback(conn)?,
            other => self.operation(other, conn, cx)?,
        }
        Ok(Handled::Yes)
    }

    /// Whether the method must wait until the channel's publishes have their outcomes.
    fn must_follow_publishes(
        &self,
        method: &Method<'_>,
        conn: &ConnectionState,
        cx: &StepContext<'_, '_>,
    ) -> bool {
        match method {
            Method::ChannelClose(_)
            | Method::BasicGet(_)
            | Method::QueuePurge(_)
            | Method::QueueDelete(_)
            | Method::ExchangeDelete(_) => true,
            // As in RabbitMQ, a cancel waits for earlier publishes only if its queue is a classic
            // queue.
            Method::BasicCancel(cancel) => {
                let number = self.consumer(cancel.consumer_tag, conn);
                let holding = number.and_then(|number| conn.endpoint.holders.get(number));
                holding.is_some_and(|holding| !holding.counts)
            }
            // Clients use a passive declare to wait for their publishes.
            Method::QueueDeclare(declare) if declare.passive => true,
            // The count in `declare-ok` includes the channel's own publishes to that queue.
            Method::QueueDeclare(declare) if !declare.nowait => {
                let name = strip_line_breaks(declare.queue.as_bytes());
                let vhost = cx.env.topology.vhost(conn.endpoint.vhost_name());
                vhost.and_then(|it| it.queue(&name)).is_some_and(|queue| {
                    let publisher = &conn.endpoint.publisher;
                    publisher.has_in_flight_to(queue.row.shard, self.producer.batches_end)
                })
            }
            _ => false,
        }
    }

    fn qos(
        &mut self,
        qos: &warren_protocol::methods::BasicQos,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        if qos.prefetch_size != 0 {
            let text = format!("prefetch_size!=0 ({})", qos.prefetch_size);
            return Err(Fault::new(ReplyCode::NotImplemented, text));
        }
        if qos.global {
            self.consumers.shared_prefetch = qos.prefetch_count;
        } else {
            self.prefetch = qos.prefetch_count;
            // A limit per consumer replaces the shared limit.
            self.consumers.shared_prefetch = 0;
        }
        conn.resume_deliveries(&mut self.consumers, cx);
        BasicQosOk.encode_frame(self.number, conn.out());
        Ok(())
    }

    fn confirm_select(&mut self) -> Result<(), Fault> {
        match self.mode {
            Mode::Plain => {
                self.mode = Mode::Confirm(Box::default());
                self.producer.wants_confirms = true;
            }
            Mode::Confirm(_) => {}
            Mode::Transaction(_) => {
                return Err(Fault::new(
                    ReplyCode::PreconditionFailed,
                    "cannot switch from tx to confirm mode",
                ));
            }
        }
        Ok(())
    }

    /// Schedules the channel's confirms to be sent.
    #[inline]
    pub(crate) fn confirms_changed(&self, conn: &mut ConnectionState) {
        if conn.wire.unconfirmed.last() != Some(&self.number) {
            conn.wire.unconfirmed.push(self.number);
        }
    }

    /// Sends the confirms that are due.
    pub(crate) fn flush_confirms(&mut self, conn: &mut ConnectionState) {
        if let Mode::Confirm(confirms) = &mut self.mode
            && confirms.tracker.has_results()
        {
            let refused = confirms.flush(self.number, conn.outbox.tail());
            conn.endpoint.count_not_stored(refused);
        }
    }

    /// Releases the channel's consumers, messages and buffers. An operation in progress continues.
    pub(crate) fn release(&mut self, conn: &mut ConnectionState, cx: &mut StepContext<'_, '_>) {
        self.flush_confirms(conn);
        conn.endpoint.settles.flush(cx.work);
        let number = self.number;
        conn.announce_consumers_gone(Some(number), cx);
        conn.announce_channel_closed(number, self.consumers.active, cx);
        conn.count_undelivered(Some(number));
        let holders = conn.endpoint.holders.of_channel(number);
        // A full destination must not use up the delivery limit of the messages that wait for it.
        let failed = !self.is_commit_refused();
        conn.endpoint
            .requeue_holders(&holders, self.sent(), failed, cx);
        self.consumers.release(&mut conn.endpoint, cx.work);
        conn.endpoint.counters().channels_closed += 1;
        conn.endpoint.keep_counters(self.counted_halves());
        self.count_waiting_publishes(conn);
        conn.buffered.held_bytes -= self.held.len();
        self.held = BytesMut::new();
        if let Some(content) = self.content.take() {
            conn.buffered.content_bytes -= content.bytes();
        }
        if let Mode::Transaction(transaction) = &self.mode {
            conn.buffered.transaction_bytes -= transaction.bytes();
        }
        conn.count_unfinished();
        self.mode = Mode::Plain;
        conn.wire.replies_changed |= self.reply.take().is_some();
        self.wait = None;
    }

    /// Whether a message has begun whose rest is neither held nor deferred. The connection counts
    /// the loss of such a message, because [`Self::count_waiting_publishes`] does not.
    pub(crate) fn awaits_unread_content(&self, has_deferred: bool) -> bool {
        self.content.is_some() && self.held.is_empty() && !has_deferred
    }

    /// Counts the messages without confirms that are lost with the held frames.
    fn count_waiting_publishes(&self, conn: &mut ConnectionState) {
        let mut rest = &self.held[..];
        // The remainder of a message that has begun may be held or deferred.
        let has_waiting = !rest.is_empty() || conn.has_deferred();
        let mut lost = u64::from(self.content.is_some() && has_waiting);
        while let Ok(Some((frame, size))) = frame::parse(rest, conn.wire.frame_max) {
            lost += u64::from(frame.kind == FrameKind::Method && publishes(&frame));
            rest = &rest[size..];
        }
        if matches!(self.mode, Mode::Plain) {
            conn.endpoint.counters().discards[Discard::PublishFailed] += lost;
        }
    }

    pub(crate) fn info(&self) -> ChannelInfo {
        let (unconfirmed, messages_uncommitted, acks_uncommitted) = match &self.mode {
            Mode::Plain => (0, 0, 0),
            Mode::Confirm(confirms) => (confirms.tracker.unconfirmed(), 0, 0),
            Mode::Transaction(transaction) => (0, transaction.messages, transaction.settles()),
        };
        ChannelInfo {
            link: None,
            number: self.number,
            incarnation: self.producer.incarnation,
            confirm: matches!(self.mode, Mode::Confirm(_)),
            transactional: matches!(self.mode, Mode::Transaction(_)),
            prefetch_count: self.prefetch,
            global_prefetch_count: self.consumers.shared_prefetch,
            messages_unacknowledged: self.consumers.unacked.len(),
            messages_unconfirmed: unconfirmed,
            messages_uncommitted,
            acks_uncommitted,
        }
    }

    /// The producer and the consumers, with their counters brought up to date.
    pub(crate) fn counted_halves(&mut self) -> (&mut Producer, &mut Consumers) {
        if let Mode::Confirm(confirms) = &mut self.mode {
            self.producer
                .count_confirms(confirms.tracker.take_positive());
        }
        (&mut self.producer, &mut self.consumers)
    }

    /// Frees spare memory.
    pub(crate) fn trim(&mut self) {
        self.consumers.unacked.trim();
        if self.held.is_empty() {
            self.held = BytesMut::new();
        }
    }

    /// The name, or the channel's last declared queue in place of an empty one.
    pub(crate) fn queue_name<'a>(&'a self, name: &'a [u8]) -> Result<&'a [u8], Fault> {
        if !name.is_empty() {
            return Ok(name);
        }
        if self.last_queue.as_bytes().is_empty() {
            return Err(Fault::new(
                ReplyCode::NotFound,
                "no previously declared queue",
            ));
        }
        Ok(self.last_queue.as_bytes())
    }
}
