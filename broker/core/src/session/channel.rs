//! One channel: its state, and what each method does to it.
//!
//! Invariants:
//! - methods of a channel take effect in the order in which they came: while one waits for an
//!   answer the later frames are held;
//! - a channel waits for at most one thing.

use bytes::BytesMut;
use warren_cluster_core::ids::{Instant, NodeId};
use warren_protocol::frame::Frame;
use warren_protocol::limits::FRAME_HEAD_BYTES;
use warren_protocol::methods::{
    AccessRequestOk, BasicQosOk, BasicRecoverOk, ChannelFlowOk, ConfirmSelectOk,
};
use warren_protocol::{FrameKind, Method, ReplyCode, ShortString};

use super::catch_up::CaughtUp;
use super::common::{Common, Pending, Turn};
use super::confirms::Confirms;
use super::direct_reply::ReplyConsumer;
use super::fault::Fault;
use super::locked::Locked;
use super::lookup::FoundQueue;
use super::options::SessionOptions;
use super::publish::Content;
use super::tally::Tally;
use super::transaction::Transaction;
use super::unacked::UnackedTable;
use crate::ids::{QueueId, Token};
use crate::operations::Control;

/// `channel.close`: class and method.
const CLOSE: [u8; 4] = [0, 20, 0, 40];

/// An open channel.
pub(super) struct Channel {
    pub(super) number: u16,
    pub(super) incarnation: u32,
    pub(super) permit: Option<super::channel_limit::Permit>,
    pub(super) mode: Mode,
    /// A publish whose content has not all come.
    pub(super) content: Option<Box<Content>>,
    pub(super) wait: Option<Box<Wait>>,
    /// Frames as they came, behind what the channel waits for.
    pub(super) held: BytesMut,
    /// Of each node that was asked since something is held, what came of it.
    pub(super) caught_up: Vec<CaughtUp>,
    /// When it is closed whatever it waits for: its client has asked for that.
    pub(super) closes_by: Option<Instant>,
    /// The last queue whose name it has waited for.
    pub(super) has_waited_for: Option<QueueId>,
    pub(super) next_tag: u64,
    pub(super) unacked: UnackedTable,
    /// Numbers of its consumers that a client can name.
    pub(super) consumers: Vec<u32>,
    /// The holders of `basic.get`, one a queue.
    pub(super) getters: Vec<(QueueId, u32)>,
    /// For consumers to come; 0 is no limit.
    pub(super) prefetch: u16,
    /// For all consumers together; 0 is no limit.
    pub(super) global_prefetch: u16,
    /// Deliveries beyond `global_prefetch`.
    pub(super) gated: Vec<Pending>,
    pub(super) reply: Option<Box<ReplyConsumer>>,
    /// The queue declared last.
    pub(super) last_queue: ShortString,
    /// The newest batch with a publish of this channel, plus one; 0 is none.
    pub(super) batches_end: u64,
    /// `None` while nothing has passed since it was taken.
    pub(super) tally: Option<Box<Tally>>,
}

/// What publishing on a channel means.
pub(super) enum Mode {
    Plain,
    Confirm(Box<Confirms>),
    Transaction(Box<Transaction>),
}

/// What a channel waits for.
pub(super) enum Wait {
    /// Its publishes, before the first held frame runs.
    Publishes,
    Operation {
        token: Token,
        control: Box<Control>,
        reply: super::declare::ReplyTo,
        /// Consumers whose queue has gone by this deletion: they are told behind its answer.
        cancelled: Vec<u32>,
    },
    Attach {
        token: Token,
        number: u32,
        nowait: bool,
        /// For error texts.
        queue: ShortString,
    },
    Detach {
        token: Token,
        number: u32,
        nowait: bool,
    },
    Get {
        token: Token,
        queue: FoundQueue,
        auto_ack: bool,
        /// For error texts.
        name: ShortString,
    },
    /// What its node knows of the queue that the first held frame names.
    CatchUp {
        token: Token,
        node: NodeId,
        /// Of the held frames, those that had come when it was asked; known at the turn's end.
        bytes: usize,
    },
    /// That a queue's name is free.
    Name(Locked),
    Commit {
        /// The publishes are done when those before this batch are.
        batches_end: u64,
        barriers_left: u32,
        /// The first question of this commit: an answer to an earlier one is for a channel that had
        /// this number before.
        asked_from: Token,
        refused: bool,
    },
}

/// What came of a method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Handled {
    Yes,
    /// It has to wait for what the channel waits for now and is to be held with what follows.
    Later,
    /// The client closed the channel: it is released and answered.
    Closed,
}

impl Channel {
    pub(super) fn new(number: u16, incarnation: u32, options: &SessionOptions) -> Self {
        Self {
            number,
            incarnation,
            permit: None,
            mode: Mode::Plain,
            content: None,
            wait: None,
            held: BytesMut::new(),
            caught_up: Vec::new(),
            closes_by: None,
            has_waited_for: None,
            next_tag: 1,
            unacked: UnackedTable::default(),
            consumers: Vec::new(),
            getters: Vec::new(),
            prefetch: options.default_prefetch,
            global_prefetch: options.default_global_prefetch,
            gated: Vec::new(),
            reply: None,
            last_queue: ShortString::default(),
            batches_end: 0,
            tally: None,
        }
    }

    /// Whether later frames have to be held.
    #[inline]
    pub(super) fn is_held(&self) -> bool {
        self.wait.is_some() || !self.held.is_empty()
    }

    /// Whether a part of a message has come, and not all of it.
    pub(super) fn has_begun_body(&self) -> bool {
        let content = self.content.as_deref();
        content.is_some_and(|content| content.bytes_missing().is_some())
    }

    /// Holds a frame that has come. A close waits for what is before it, but not for ever: a shard
    /// may stand still, and the client want to go elsewhere.
    pub(super) fn hold_new(
        &mut self,
        frame: &Frame<'_>,
        raw: &[u8],
        common: &mut Common,
        turn: &Turn<'_, '_>,
    ) {
        if frame.kind == FrameKind::Method && frame.payload.starts_with(&CLOSE) {
            let by = turn.now.plus_millis(common.options.close_timeout_ms);
            self.closes_by.get_or_insert(by);
            common.flow.look_by(by);
        }
        self.hold(raw, common);
    }

    /// Whether nothing is held before its close: messages and acknowledgements would be lost.
    pub(super) fn close_is_next(&self) -> bool {
        let is_method = self.held.first() == Some(&(FrameKind::Method as u8));
        is_method && self.held[FRAME_HEAD_BYTES..].starts_with(&CLOSE)
    }

    /// Holds frames.
    pub(super) fn hold(&mut self, frame: &[u8], common: &mut Common) {
        common.flow.held_bytes += frame.len();
        self.held.extend_from_slice(frame);
    }

    /// Whether every publish of this channel has its outcome.
    pub(super) fn has_published(&self, common: &Common) -> bool {
        self.batches_end == 0 || common.publisher.is_done_through(self.batches_end - 1)
    }

    /// Handles a method other than those in [`warren_protocol::hot`].
    pub(super) fn method(
        &mut self,
        method: &Method<'_>,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> Result<Handled, Fault> {
        if self.must_follow_publishes(method, common) && !self.has_published(common) {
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
                self.release(common, turn);
                return Ok(Handled::Closed);
            }
            Method::ChannelCloseOk(_) => {}
            Method::ChannelFlow(flow) => {
                if !flow.active {
                    return Err(Fault::new(ReplyCode::NotImplemented, "active=false"));
                }
                ChannelFlowOk { active: true }.encode_frame(self.number, common.out());
            }
            Method::ChannelFlowOk(_) => {}
            Method::AccessRequest(_) => {
                AccessRequestOk { ticket: 1 }.encode_frame(self.number, common.out());
            }
            Method::BasicQos(qos) => self.qos(qos, common, turn)?,
            Method::BasicConsume(consume) => self.consume(consume, common, turn)?,
            Method::BasicCancel(cancel) => self.cancel(cancel, common, turn),
            Method::BasicCancelOk(_) => {}
            Method::BasicGet(get) => self.get(get, common, turn)?,
            Method::BasicRecover(recover) => {
                self.recover(recover.requeue, common, turn)?;
                BasicRecoverOk.encode_frame(self.number, common.out());
            }
            Method::BasicRecoverAsync(recover) => self.recover(recover.requeue, common, turn)?,
            Method::ConfirmSelect(select) => {
                self.confirm_select()?;
                if !select.nowait {
                    ConfirmSelectOk.encode_frame(self.number, common.out());
                }
            }
            Method::TxSelect(_) => self.tx_select(common)?,
            Method::TxCommit(_) => self.tx_commit(common, turn)?,
            Method::TxRollback(_) => self.tx_rollback(common)?,
            other => self.operation(other, common, turn)?,
        }
        Ok(Handled::Yes)
    }

    /// Methods whose effect must not come before that of the channel's publishes.
    fn must_follow_publishes(&self, method: &Method<'_>, common: &Common) -> bool {
        match method {
            Method::ChannelClose(_)
            | Method::BasicGet(_)
            | Method::QueuePurge(_)
            | Method::QueueDelete(_)
            | Method::ExchangeDelete(_) => true,
            // RabbitMQ keeps this order only for classic queues.
            Method::BasicCancel(cancel) => {
                let number = self.consumer(cancel.consumer_tag, common);
                let holding = number.and_then(|number| common.holders.get(number));
                holding.is_some_and(|holding| !holding.counts)
            }
            Method::QueueDeclare(declare) => declare.passive || !declare.queue.is_empty(),
            _ => false,
        }
    }

    fn qos(
        &mut self,
        qos: &warren_protocol::methods::BasicQos,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> Result<(), Fault> {
        if qos.prefetch_size != 0 {
            let text = format!("prefetch_size!=0 ({})", qos.prefetch_size);
            return Err(Fault::new(ReplyCode::NotImplemented, text));
        }
        if qos.global {
            self.global_prefetch = qos.prefetch_count;
        } else {
            self.prefetch = qos.prefetch_count;
            // A limit for each consumer takes the place of the shared one.
            self.global_prefetch = 0;
        }
        self.open_gate(common, turn);
        BasicQosOk.encode_frame(self.number, common.out());
        Ok(())
    }

    fn confirm_select(&mut self) -> Result<(), Fault> {
        match self.mode {
            Mode::Plain => self.mode = Mode::Confirm(Box::default()),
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

    /// Notes that confirms are to be told.
    #[inline]
    pub(super) fn confirms_changed(&self, common: &mut Common) {
        if common.unconfirmed.last() != Some(&self.number) {
            common.unconfirmed.push(self.number);
        }
    }

    /// Tells the confirms that are known.
    pub(super) fn flush_confirms(&mut self, common: &mut Common) {
        if let Mode::Confirm(confirms) = &mut self.mode
            && confirms.is_dirty()
        {
            confirms.flush(self.number, common.outbox.tail());
        }
    }

    /// Gives up all that the channel holds. What it had in progress goes on without it.
    pub(super) fn release(&mut self, common: &mut Common, turn: &mut Turn<'_, '_>) {
        self.flush_confirms(common);
        common.settles.flush(turn.work);
        let number = self.number;
        common.announce_consumers_gone(Some(number), turn);
        common.announce("channel.closed", turn, |_, headers| {
            headers.with("number", i32::from(number))
        });
        common.count_undelivered(Some(number));
        for holding in common.holders.extract(|holding| holding.channel == number) {
            common.gone(holding.shard, holding.queue, holding.number, turn.work);
        }
        self.leave_tally(common);
        common.flow.held_bytes -= self.held.len();
        self.held = BytesMut::new();
        if let Some(content) = self.content.take() {
            common.flow.content_bytes -= content.bytes();
        }
        if let Mode::Transaction(transaction) = &self.mode {
            common.flow.transaction_bytes -= transaction.bytes();
        }
        common.count_unfinished();
        self.mode = Mode::Plain;
        self.consumers = Vec::new();
        self.getters = Vec::new();
        self.gated = Vec::new();
        common.replies_changed |= self.reply.take().is_some();
        self.unacked = UnackedTable::default();
        if let Some(wait) = self.wait.take()
            && let Wait::Operation { token, control, .. } = *wait
        {
            common.orphans.push((token, control));
        }
    }

    /// Gives spare memory back.
    pub(super) fn trim(&mut self) {
        self.unacked.trim();
        if self.held.is_empty() {
            self.held = BytesMut::new();
        }
    }

    /// The next delivery tag.
    #[inline]
    pub(super) fn tag(&mut self) -> u64 {
        let tag = self.next_tag;
        self.next_tag += 1;
        tag
    }

    /// The name, or the channel's last declared queue in place of an empty one.
    pub(super) fn queue_name<'a>(&'a self, name: &'a [u8]) -> Result<&'a [u8], Fault> {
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
