//! A simulated AMQP client that declares queues and then publishes or consumes, using real frames.
//!
//! It reports each event to the checker when a real application could rely on it: a publish when it
//! is sent, a confirm when it is read, and an acknowledgement when the broker has read it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::BytesMut;
use warren_protocol::methods::{
    ChannelCloseOk, ChannelOpen, ConnectionCloseOk, ConnectionOpen, ConnectionStartOk,
    ConnectionTuneOk, QueueBind, QueueDeclare,
};
use warren_protocol::{
    ContentHeader, FrameKind, LongStr, Method, ReplyCode, ShortStr, Table, frame, preamble,
};

use crate::body;
use crate::checker::{Checker, MessageKey};
use crate::rng::Rng;
use history::History;

mod act;
mod auto_delete;
mod churn;
mod consumer_timeout;
mod exclusive_queue;
pub(crate) mod handshake;
mod history;
mod instance;
mod publish;
mod queue_spec;
mod rpc;
mod worker;

pub(crate) use churn::is_passing;
pub use queue_spec::QueueSpec;
pub(crate) use queue_spec::{
    CAPPED_LENGTH, CHANGING, DEAD_LETTERS, HOLDING, PRIORITY_MAX, VALUES_MAX,
    has_dead_letter_argument, has_dead_letters, has_priorities, priority_of, rejects_publishes,
};
use queue_spec::{
    DEAD_LETTERS_TAG, bind_dead_letter_queue, consume_both, declare_dead_letter_queue,
};
pub(crate) use worker::Jobs;

const CHANNEL: u16 = 1;
const FRAME_MAX: u32 = 131_072;
/// The queue number in the id of a message that is published to the fanout exchange.
const ALL_QUEUES: u32 = u32::MAX;
const FANOUT: &str = "amq.fanout";

/// The behaviour of a client. Its id changes with each connection, unless noted otherwise.
#[derive(Clone, Copy, Debug)]
pub enum Role {
    /// Publishes to all queues.
    Publisher { id: u32 },
    /// Consumes one queue.
    Consumer {
        queue: QueueSpec,
        id: u64,
        auto_ack: bool,
        prefetch: u16,
    },
    /// Fetches single messages from one queue, with acknowledgements.
    Getter { queue: QueueSpec, id: u64 },
    /// Queries the message and consumer counts of all queues.
    Inspector,
    /// Declares and deletes its own queues. The id is stable, because it is part of the queue
    /// names.
    Churner { id: u32 },
    /// Uses its own auto-delete queue. The id is stable.
    AutoDelete { id: u32 },
    /// Has a server-named exclusive queue, to which other clients publish.
    Caller,
    /// Has an exclusive queue with a fixed name. The id is stable.
    Owner { id: u32 },
    /// Makes the same changes of definitions as the other instances of its service.
    Instance,
    /// Moves messages between its own queues in transactions.
    Worker,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Handshake,
    /// Declaring the queue with this index.
    Declaring(usize),
    /// Binding the queue with this index to the fanout exchange.
    Binding(usize),
    Preparing,
    Ready,
    /// The client has finished its work.
    Idle,
    Closed,
}

/// How a client settles a message that it does not requeue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Settlement {
    Acknowledged,
    /// Rejected without requeue, so the message is dead-lettered.
    Rejected,
}

/// The delivery whose content frames are being received.
#[derive(Clone, Copy, Debug)]
struct PendingDelivery {
    tag: u64,
    redelivered: bool,
    /// The delivery comes from the dead-letter queue.
    is_dead_letter: bool,
    size: Option<u64>,
    history: History,
}

/// A client and both ends of its socket's buffers.
pub struct Client {
    role: Role,
    queues: Vec<QueueSpec>,
    stage: Stage,
    rng: Rng,
    /// Bytes that the client has written and the broker has not received.
    pub to_broker: BytesMut,
    /// The total number of bytes that the client has written, and the number that the broker has
    /// read.
    sent: u64,
    read: u64,
    from_broker: BytesMut,
    /// Unconfirmed publishes by publish number, with one key for each target queue.
    unconfirmed: BTreeMap<u64, Vec<MessageKey>>,
    /// The unconfirmed publishes to the fanout exchange. They may also reach queues that this
    /// client does not know.
    to_all: BTreeSet<u64>,
    publish_number: u64,
    /// For a publisher without confirms: the number of the last publish before each unanswered
    /// barrier.
    barriers: Option<VecDeque<u64>>,
    /// The client also sends bursts to the capped queue.
    floods: bool,
    delivering: Option<PendingDelivery>,
    body: Vec<u8>,
    held: VecDeque<(u64, MessageKey)>,
    /// Sent settlements, each with the byte position at which the broker has read it.
    settling: VecDeque<(u64, MessageKey, Settlement)>,
    churn: churn::Churn,
    request: Option<instance::Request>,
    task: Option<worker::Task>,
    calls: rpc::Calls,
    /// An inspector's results: queue number, ready messages and consumers.
    counts: Vec<(u32, u32, u32)>,
    /// The run is ending, so the client only consumes and acknowledges.
    pub draining: bool,
    /// The client's node knows all queues that were declared on any node.
    pub trusting: bool,
    /// The client declares nothing, because other clients have declared and bound all its queues.
    pub hasty: bool,
    /// All messages have a few kilobytes, so that they fill a disk.
    pub bulky: bool,
    /// Queues that other clients may have bound to the fanout exchange.
    pub others: Vec<QueueSpec>,
    /// The client runs in a cluster, where its node may be declared down. It therefore tolerates
    /// the loss of its exclusive resources.
    pub lenient: bool,
    /// The client's node, in a cluster run.
    pub node: u64,
    /// A `basic.get` awaits its response.
    getting: bool,
    /// The client publishes through intermediate queues, which dead-letter each message to its
    /// target.
    via_dead_letters: bool,
    /// The client's publishes to a single durable queue go through the delayed-message exchange.
    delays: bool,
    /// The client's other publishes to a single durable queue go through a hash or random exchange.
    chooses: bool,
    /// The client disconnects as soon as its bytes are sent.
    wants_disconnect: bool,
    /// The consumer timeout has requeued the client's messages, and the client has not been
    /// notified yet.
    is_overdue: bool,
    /// Settlements up to this byte position may have arrived after the consumer timeout.
    late_settlements_until: u64,
    /// The channel holds settlements behind a `basic.consume`, and drops them if the node stops.
    is_consuming_again: bool,
    /// The client supports `consumer_cancel_notify`, so it keeps its channel when the broker
    /// cancels its consumer.
    supports_cancel_notify: bool,
}

impl Client {
    #[must_use]
    pub fn new(role: Role, queues: Vec<QueueSpec>, mut rng: Rng) -> Self {
        let supports_cancel_notify = rng.permille(700);
        let mut client = Self {
            role,
            queues,
            stage: Stage::Handshake,
            rng,
            to_broker: BytesMut::new(),
            sent: 0,
            read: 0,
            from_broker: BytesMut::new(),
            unconfirmed: BTreeMap::new(),
            to_all: BTreeSet::new(),
            publish_number: 0,
            barriers: None,
            floods: false,
            delivering: None,
            body: Vec::new(),
            held: VecDeque::new(),
            settling: VecDeque::new(),
            churn: churn::Churn::default(),
            request: None,
            task: None,
            calls: rpc::Calls::default(),
            counts: Vec::new(),
            draining: false,
            trusting: true,
            hasty: false,
            bulky: false,
            others: Vec::new(),
            lenient: false,
            node: 0,
            getting: false,
            via_dead_letters: false,
            delays: false,
            chooses: false,
            wants_disconnect: false,
            is_overdue: false,
            late_settlements_until: 0,
            is_consuming_again: false,
            supports_cancel_notify,
        };
        client.send(|out| out.extend_from_slice(&preamble::PROTOCOL_HEADER));
        client
    }

    #[must_use]
    pub fn role(&self) -> Role {
        self.role
    }

    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.stage == Stage::Closed
    }

    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.stage == Stage::Ready
    }

    /// Whether the client has no unsent bytes, unsettled messages or outstanding requests.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        matches!(self.stage, Stage::Ready | Stage::Idle)
            && self.to_broker.is_empty()
            && self.unconfirmed.is_empty()
            && self.held.is_empty()
            && self.settling.is_empty()
            && self.churn.is_quiet()
            && self.request.is_none()
            && self.task.is_none()
            && self.calls.is_quiet()
            && !self.getting
    }

    /// Whether the client disconnects now, without waiting for responses.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.wants_disconnect && !self.draining && self.to_broker.is_empty()
    }

    /// The number of unconfirmed publishes.
    #[must_use]
    pub fn unconfirmed(&self) -> usize {
        self.unconfirmed.len()
    }

    /// Whether a churning client awaits a response.
    #[must_use]
    pub fn is_churning(&self) -> bool {
        !self.churn.is_quiet()
    }

    /// The client's consumer id, if it receives messages.
    #[must_use]
    pub fn consumer(&self) -> Option<u64> {
        match self.role {
            Role::Consumer { id, .. } | Role::Getter { id, .. } => Some(id),
            _ => None,
        }
    }

    fn release(&self, key: MessageKey, checker: &mut Checker) {
        if let Some(id) = self.consumer() {
            checker.released(id, key);
        }
    }

    /// Describes the client's state for a failure report.
    #[must_use]
    pub fn state(&self) -> String {
        format!(
            "is {:?}, {} unconfirmed, {} held, {} bytes unsent, {} settlements unread{}",
            self.stage,
            self.unconfirmed.len(),
            self.held.len(),
            self.to_broker.len(),
            self.settling.len(),
            self.calls.state()
        )
    }

    /// An inspector's results: queue number, ready messages and consumers.
    #[must_use]
    pub fn counts(&self) -> &[(u32, u32, u32)] {
        &self.counts
    }

    fn send(&mut self, write: impl FnOnce(&mut BytesMut)) {
        let before = self.to_broker.len();
        write(&mut self.to_broker);
        self.sent += (self.to_broker.len() - before) as u64;
    }

    /// Records that the broker has read `count` more bytes. If the broker `closes` the connection,
    /// it may ignore them.
    pub fn broker_read(&mut self, count: usize, closes: bool, checker: &mut Checker) {
        self.read += count as u64;
        checker.overdue = self.may_be_overdue();
        while let Some((at, key, settlement)) = self.settling.pop_front_if(|it| it.0 <= self.read) {
            match settlement {
                Settlement::Acknowledged => checker.acknowledged(key),
                Settlement::Rejected => checker.rejected(key),
            }
            let is_late = checker.overdue || at <= self.late_settlements_until;
            if closes || is_late || self.is_consuming_again {
                checker.settled_in_vain(key);
            }
        }
    }

    /// Handles bytes from the broker.
    pub fn handle_bytes(&mut self, bytes: &[u8], checker: &mut Checker) {
        self.from_broker.extend_from_slice(bytes);
        checker.overdue = self.may_be_overdue();
        let mut input = std::mem::take(&mut self.from_broker);
        let mut used = 0;
        while let Some((kind, payload, count)) = self.next_frame(&input[used..], checker) {
            self.handle_frame(kind, &input[used + payload.0..used + payload.1], checker);
            used += count;
        }
        self.from_broker = input.split_off(used);
    }

    fn next_frame(
        &mut self,
        input: &[u8],
        checker: &mut Checker,
    ) -> Option<(FrameKind, (usize, usize), usize)> {
        match frame::parse(input, FRAME_MAX) {
            Ok(Some((frame, used))) => {
                let start = warren_protocol::limits::FRAME_HEAD_BYTES;
                Some((frame.kind, (start, start + frame.payload.len()), used))
            }
            Ok(None) => None,
            Err(error) => {
                checker.violate("wire", format!("the broker sent a bad frame: {error}"));
                self.stage = Stage::Closed;
                None
            }
        }
    }

    fn handle_frame(&mut self, kind: FrameKind, payload: &[u8], checker: &mut Checker) {
        match kind {
            FrameKind::Heartbeat => {}
            FrameKind::Method => match Method::parse(payload) {
                Ok(method) => self.handle_method(&method, checker),
                Err(error) => {
                    checker.violate("wire", format!("the broker sent a bad method: {error}"));
                }
            },
            FrameKind::Header => {
                if let Some(delivering) = &mut self.delivering
                    && let Ok(header) = ContentHeader::parse(payload)
                {
                    delivering.size = Some(header.body_size);
                    delivering.history = History::read(header.properties);
                }
                self.finish_delivery(checker);
            }
            FrameKind::Body => {
                self.body.extend_from_slice(payload);
                self.finish_delivery(checker);
            }
        }
    }

    fn handle_method(&mut self, method: &Method<'_>, checker: &mut Checker) {
        match method {
            Method::ConnectionStart(_) => {
                let properties = self.properties().to_bytes();
                self.send(|out| {
                    ConnectionStartOk {
                        client_properties: Table::from_raw(&properties),
                        mechanism: ShortStr::truncated("PLAIN"),
                        response: LongStr(b"\0guest\0guest"),
                        locale: ShortStr::truncated("en_US"),
                    }
                    .encode_frame(0, out);
                });
            }
            Method::ConnectionTune(_) => self.send(|out| {
                ConnectionTuneOk {
                    channel_max: 2047,
                    frame_max: FRAME_MAX,
                    heartbeat: 0,
                }
                .encode_frame(0, out);
                ConnectionOpen {
                    virtual_host: ShortStr::truncated("/"),
                }
                .encode_frame(0, out);
            }),
            Method::ConnectionClose(close) => {
                // The node does not know the outcome of a change of definitions.
                let mut unknown =
                    self.lenient && close.reply_code == ReplyCode::InternalError.code();
                // Queue arguments are supported only after the cluster is bootstrapped.
                let wants_options = self.via_dead_letters
                    || self.delays
                    || self.chooses
                    || self.floods
                    || matches!(self.stage, Stage::Declaring(_));
                unknown |= wants_options && close.reply_code == ReplyCode::NotImplemented.code();
                let has_no_confirms =
                    self.barriers.is_some() || matches!(self.role, Role::AutoDelete { .. });
                unknown |= has_no_confirms && close.reply_code == ReplyCode::ResourceError.code();
                checker.unavailable += u64::from(unknown);
                if !unknown && close.reply_code != ReplyCode::ConnectionForced.code() {
                    checker.violate("wire", format!("connection closed: {close:?}"));
                }
                self.send(|out| ConnectionCloseOk.encode_frame(0, out));
                self.stage = Stage::Closed;
                self.hang_up(checker);
            }
            Method::ConnectionOpenOk(_) => self.send(|out| ChannelOpen.encode_frame(CHANNEL, out)),
            method => self.handle_channel_method(method, checker),
        }
    }

    fn handle_channel_method(&mut self, method: &Method<'_>, checker: &mut Checker) {
        match self.role {
            Role::Churner { id } => self.handle_churn(id, method, checker),
            Role::Worker => self.handle_as_worker(method, checker),
            Role::Instance => self.handle_as_instance(method, checker),
            Role::AutoDelete { id } => {
                if !self.handle_auto_delete_method(id, method, checker) {
                    self.handle_shared_queue_method(method, checker);
                }
            }
            Role::Caller => {
                if !self.called(method, checker) {
                    self.handle_shared_queue_method(method, checker);
                }
            }
            Role::Owner { id } => {
                if !self.handle_exclusive_method(id, method, checker) {
                    self.handle_shared_queue_method(method, checker);
                }
            }
            _ => self.handle_shared_queue_method(method, checker),
        }
    }

    /// Handles a channel method for a client that uses the shared queues.
    fn handle_shared_queue_method(&mut self, method: &Method<'_>, checker: &mut Checker) {
        match method {
            Method::ChannelOpenOk(_) if self.hasty => {
                self.declare_from(self.queues.len(), checker);
            }
            Method::ChannelOpenOk(_) => self.declare(0, checker),
            Method::QueueDeclareOk(ok) => {
                self.declared(ok.message_count, ok.consumer_count, checker);
            }
            Method::QueueBindOk(_) => self.bound(checker),
            // Wait for the last `consume-ok`. Before that, the broker may read a settlement but
            // delay it.
            Method::BasicConsumeOk(ok)
                if self.is_consuming_again && self.is_timed(ok.consumer_tag) =>
            {
                self.is_consuming_again = false;
            }
            Method::BasicConsumeOk(ok) if !self.is_last(ok.consumer_tag) => {}
            Method::ConfirmSelectOk(_) | Method::BasicConsumeOk(_) => self.stage = Stage::Ready,
            Method::BasicDeliver(deliver) => {
                let is_dead_letter = deliver.consumer_tag.as_bytes() == DEAD_LETTERS_TAG.as_bytes();
                self.begin_delivery(deliver.delivery_tag, deliver.redelivered, is_dead_letter);
            }
            Method::BasicGetOk(ok) => {
                self.begin_delivery(ok.delivery_tag, ok.redelivered, false);
            }
            Method::ExchangeDeleteOk(_) => self.passed_barrier(checker),
            Method::BasicGetEmpty(_) => self.getting = false,
            Method::BasicAck(ack) => self.confirm(ack.delivery_tag, ack.multiple, true, checker),
            Method::BasicNack(nack) => {
                self.confirm(nack.delivery_tag, nack.multiple, false, checker);
            }
            Method::BasicCancel(cancel) if self.is_timed(cancel.consumer_tag) => {
                self.timed_out(checker);
            }
            Method::BasicReturn(_) | Method::BasicCancel(_) => {
                checker.violate("declared-is-declared", format!("{method:?}"));
            }
            Method::ChannelClose(close) => {
                if self.has_lost_its_channel(close, checker) {
                    return;
                }
                // An auto-delete queue may have expired before the client consumed it.
                let excused = matches!(self.role, Role::AutoDelete { .. });
                if excused && close.reply_code == ReplyCode::NotFound.code() {
                    self.stage = Stage::Preparing;
                    self.send(|out| {
                        ChannelCloseOk.encode_frame(CHANNEL, out);
                        ChannelOpen.encode_frame(CHANNEL, out);
                    });
                    return;
                }
                checker.violate("wire", format!("channel closed: {close:?}"));
                self.stage = Stage::Closed;
            }
            _ => {}
        }
    }

    /// Whether `tag` belongs to the last consumer that the client starts.
    fn is_last(&self, tag: ShortStr<'_>) -> bool {
        match self.role {
            Role::Consumer { queue, .. } if has_dead_letters(queue.number) => {
                tag.as_bytes() == DEAD_LETTERS_TAG.as_bytes()
            }
            _ => true,
        }
    }

    fn declare(&mut self, index: usize, checker: &Checker) {
        self.stage = Stage::Declaring(index);
        let queue = self.queues[index];
        let name = queue.name();
        let is_known = checker.is_declared(queue.number);
        let inspects = matches!(self.role, Role::Inspector);
        let passive = inspects || (is_known && self.trusting && self.rng.permille(500));
        let arguments = queue.arguments().to_bytes();
        self.send(|out| {
            if !passive {
                declare_dead_letter_queue(queue, out);
            }
            QueueDeclare {
                queue: ShortStr::truncated(&name),
                passive,
                durable: queue.durable,
                exclusive: false,
                auto_delete: false,
                nowait: false,
                arguments: Table::from_raw(&arguments),
            }
            .encode_frame(CHANNEL, out);
        });
    }

    fn declared(&mut self, messages: u32, consumers: u32, checker: &mut Checker) {
        let Stage::Declaring(index) = self.stage else {
            return;
        };
        let queue = self.queues[index];
        checker.declared(queue.number, !queue.durable);
        if matches!(self.role, Role::Inspector) {
            self.counts.push((queue.number, messages, consumers));
            self.declare_from(index + 1, checker);
            return;
        }
        self.stage = Stage::Binding(index);
        checker.binds(queue.number);
        self.send(|out| {
            QueueBind {
                queue: ShortStr::truncated(&queue.name()),
                exchange: ShortStr::truncated(FANOUT),
                routing_key: ShortStr::EMPTY,
                nowait: false,
                arguments: Table::from_raw(&[]),
            }
            .encode_frame(CHANNEL, out);
        });
    }

    fn bound(&mut self, checker: &mut Checker) {
        if let Stage::Binding(index) = self.stage {
            checker.bound(self.queues[index].number);
            self.declare_from(index + 1, checker);
        }
    }

    fn declare_from(&mut self, next: usize, checker: &Checker) {
        if next < self.queues.len() {
            self.declare(next, checker);
            return;
        }
        self.stage = Stage::Preparing;
        match self.role {
            Role::Inspector
            | Role::Churner { .. }
            | Role::AutoDelete { .. }
            | Role::Caller
            | Role::Owner { .. }
            | Role::Instance
            | Role::Worker
            | Role::Getter { .. } => {
                self.stage = Stage::Ready;
            }
            Role::Publisher { id } => self.prepare_to_publish(id, checker),
            Role::Consumer {
                queue,
                auto_ack,
                prefetch,
                ..
            } => {
                if queue.dead_letters_at_least_once() && (self.draining || self.rng.permille(200)) {
                    self.send(|out| bind_dead_letter_queue(queue, out));
                }
                self.send(|out| consume_both(queue, auto_ack, prefetch, out));
            }
        }
    }

    fn confirm(&mut self, tag: u64, multiple: bool, stored: bool, checker: &mut Checker) {
        let first = if multiple { 0 } else { tag };
        let settled: Vec<u64> = self
            .unconfirmed
            .range(first..=tag)
            .map(|(tag, _)| *tag)
            .collect();
        for tag in settled {
            let Some(keys) = self.unconfirmed.remove(&tag) else {
                continue;
            };
            // A nack of a fanout publish does not show which queue refused the message.
            let to_all = keys.len() > 1 || self.to_all.remove(&tag);
            let known = stored || !to_all;
            for key in keys {
                match (known, stored) {
                    (true, true) => checker.confirmed(key),
                    (true, false) => checker.refused(key),
                    // One queue has refused the message, but others may have stored it.
                    (false, _) => {}
                }
            }
        }
    }

    fn begin_delivery(&mut self, tag: u64, redelivered: bool, is_dead_letter: bool) {
        self.delivering = Some(PendingDelivery {
            tag,
            redelivered,
            is_dead_letter,
            size: None,
            history: History::default(),
        });
        self.body.clear();
    }

    fn finish_delivery(&mut self, checker: &mut Checker) {
        let Some(delivering) = self.delivering else {
            return;
        };
        if delivering.size != Some(self.body.len() as u64) {
            return;
        }
        self.delivering = None;
        self.getting = false;
        let (id, auto_ack, queue) = match self.role {
            Role::Consumer {
                id,
                auto_ack,
                queue,
                ..
            } => (id, auto_ack, queue),
            Role::Getter { id, queue } => (id, false, queue),
            Role::Worker => return self.work_on(delivering.tag, checker),
            _ => return,
        };
        let Some((mut key, mut whole)) = body::read(&self.body) else {
            checker.violate("no-ghosts", "a body without an id was delivered".to_owned());
            return;
        };
        if key.queue == ALL_QUEUES {
            key.queue = queue.number;
        }
        whole &= key.queue == queue.number;
        let history = delivering.history;
        history.check(queue, key, delivering.is_dead_letter, checker);
        if delivering.is_dead_letter {
            key = key.as_dead_letter();
        } else if queue.has_single_active_consumer() && matches!(self.role, Role::Consumer { .. }) {
            checker.takes_turn(id, queue.number);
        }
        checker.delivered(id, key, delivering.redelivered, whole);
        if auto_ack && !delivering.is_dead_letter {
            checker.released(id, key);
            checker.acknowledged(key);
        } else {
            self.held.push_back((delivering.tag, key));
        }
    }
}
