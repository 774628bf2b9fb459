//! `tx.select`, `tx.commit` and `tx.rollback`. Publishes and settles are kept until the commit.
//!
//! Invariants:
//! - errors (unknown tag, missing exchange, permissions) are raised immediately, not at the commit;
//! - a message goes to the queues that were bound when it was published, even if they are unbound
//!   before the commit;
//! - if all of these queues are deleted before the commit, the message is routed again, and is
//!   returned like any other unroutable message;
//! - settles are sent only after every publish is stored, so a failure causes a duplicate instead
//!   of a loss;
//! - `commit-ok` is sent when every publish is stored and every settle is committed;
//! - the uncommitted bytes of all channels of a connection are limited.

use bytes::{Buf, BufMut, BytesMut};
use warren_cluster_core::broken;
use warren_cluster_core::ids::ShardId;
use warren_protocol::methods::{TxCommitOk, TxRollbackOk, TxSelectOk};
use warren_protocol::{Properties, ReplyCode};

use super::write_return;
use crate::amqp091::channel::{Channel, Mode, Wait};
use crate::amqp091::connection::ConnectionState;
use crate::amqp091::fault::Fault;
use crate::endpoint::consumer::settle::SettleBarrier;
use crate::endpoint::consumer::unacked::Unacked;
use crate::endpoint::context::StepContext;
use crate::endpoint::flow::quotas::Stores;
use crate::endpoint::producer::Publish;
use crate::endpoint::producer::accounting::Fate;
use crate::endpoint::spans::{OpenSpans, Operation, Outcome};
use crate::ids::{QueueId, Token};
use crate::message::{self, MessageParts};
use crate::shard::command::SUPERSEDE_SINCE;
use crate::shard::input::Verdict;
use crate::topology::Destination;

/// The bytes that one settle counts towards the limit.
const SETTLE_BYTES: usize = size_of::<(Unacked, Verdict)>();

/// The size of an uncommitted publish, without its message and its queues.
const PUBLISH_BYTES: usize = 1 + 4 + 4;

/// The size of each destination of an uncommitted publish.
const DESTINATION_BYTES: usize = 4 + 8;

const MANDATORY: u8 = 1;
const UNREACHABLE: u8 = 2;

/// The uncommitted publishes and settles of a transactional channel.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    /// The uncommitted publishes, in the encoding that [`Uncommitted`] reads.
    publishes: BytesMut,
    /// The number of uncommitted publishes.
    pub(crate) messages: u64,
    settles: Vec<(Unacked, Verdict)>,
    /// The number of the next publish. Numbers allow consecutive publishes to be tracked as one
    /// run.
    pub(crate) next: u64,
    /// The spans of its publishes, until the commit is answered.
    spans: OpenSpans,
}

impl Transaction {
    /// The bytes that the transaction counts towards the connection's limit.
    pub(crate) fn bytes(&self) -> usize {
        self.publishes.len() + self.settles.len() * SETTLE_BYTES
    }

    /// How many settles wait for the commit.
    pub(crate) fn settles(&self) -> usize {
        self.settles.len()
    }

    /// Keeps a settle until the commit.
    pub(crate) fn settle(&mut self, entry: Unacked, verdict: Verdict, conn: &mut ConnectionState) {
        conn.buffered.transaction_bytes += SETTLE_BYTES;
        conn.count_unfinished();
        self.settles.push((entry, verdict));
    }

    /// Marks this holder's deliveries as requeued ([`Unacked::disown`]).
    pub(crate) fn disown(&mut self, holder: u32) {
        let settles = self.settles.iter_mut();
        settles.for_each(|(entry, _)| entry.disown(holder));
    }

    /// Keeps a publish until the commit. Its encoding is: flags u8, queues u32 and each of them,
    /// length u32, message.
    fn publish(
        &mut self,
        parts: &MessageParts<'_>,
        publish: &Publish<'_>,
        found: &[Destination],
        conn: &mut ConnectionState,
    ) -> Result<(), Fault> {
        let bytes = PUBLISH_BYTES + found.len() * DESTINATION_BYTES + parts.encoded_len();
        conn.reserve_uncommitted(bytes)?;
        let mandatory = u8::from(publish.mandatory) * MANDATORY;
        let unreachable = u8::from(publish.unreachable) * UNREACHABLE;
        self.publishes.put_u8(mandatory | unreachable);
        self.publishes.put_u32(found.len() as u32);
        for to in found {
            self.publishes.put_u32(to.shard.0);
            self.publishes.put_u64(to.queue.0);
        }
        self.publishes.put_u32(parts.encoded_len() as u32);
        parts.encode(&mut self.publishes);
        self.messages += 1;
        Ok(())
    }

    fn take_publishes(&mut self, conn: &mut ConnectionState) -> BytesMut {
        conn.free_uncommitted(self.publishes.len());
        self.messages = 0;
        std::mem::take(&mut self.publishes)
    }

    fn take_settles(&mut self, conn: &mut ConnectionState) -> Vec<(Unacked, Verdict)> {
        conn.free_uncommitted(self.settles.len() * SETTLE_BYTES);
        std::mem::take(&mut self.settles)
    }
}

/// A publish that waits for the commit.
struct Uncommitted {
    mandatory: bool,
    unreachable: bool,
    /// The message's queues. The list is empty if it was unroutable.
    found: Vec<Destination>,
    /// The message, encoded as [`MessageParts`].
    message: BytesMut,
}

impl Uncommitted {
    /// The queues of all these publishes.
    fn queues(mut publishes: &[u8]) -> impl Iterator<Item = QueueId> {
        let lists = std::iter::from_fn(move || {
            publishes.try_get_u8().ok()?;
            let bytes = publishes.get_u32() as usize * DESTINATION_BYTES;
            let (found, mut rest) = publishes.split_at(bytes);
            let message = rest.get_u32() as usize;
            publishes = &rest[message..];
            Some(found)
        });
        let destinations = lists.flat_map(|it| it.chunks(DESTINATION_BYTES));
        destinations.map(|it| QueueId((&it[size_of::<u32>()..]).get_u64()))
    }

    /// Removes and decodes the first publish in `publishes`.
    fn take(publishes: &mut BytesMut) -> Self {
        let flags = publishes.get_u8();
        let queues = publishes.get_u32();
        let found = (0..queues).map(|_| Destination {
            shard: ShardId(publishes.get_u32()),
            queue: QueueId(publishes.get_u64()),
        });
        let found = found.collect();
        let bytes = publishes.get_u32() as usize;
        Self {
            mandatory: flags & MANDATORY != 0,
            unreachable: flags & UNREACHABLE != 0,
            found,
            message: publishes.split_to(bytes),
        }
    }
}

impl Channel {
    /// The deliveries whose settlements wait for the commit.
    pub(crate) fn uncommitted_deliveries(&self) -> impl Iterator<Item = Unacked> {
        let settles: &[(Unacked, Verdict)] = match &self.mode {
            Mode::Transaction(transaction) => &transaction.settles,
            Mode::Plain | Mode::Confirm(_) => &[],
        };
        settles.iter().map(|it| it.0)
    }

    pub(crate) fn tx_select(&mut self, conn: &mut ConnectionState) -> Result<(), Fault> {
        match self.mode {
            Mode::Plain => self.mode = Mode::Transaction(Box::default()),
            Mode::Transaction(_) => {}
            Mode::Confirm(_) => {
                return Err(Fault::new(
                    ReplyCode::PreconditionFailed,
                    "cannot switch from confirm to tx mode",
                ));
            }
        }
        TxSelectOk.encode_frame(self.number, conn.out());
        Ok(())
    }

    pub(crate) fn tx_rollback(&mut self, conn: &mut ConnectionState) -> Result<(), Fault> {
        let Mode::Transaction(transaction) = &mut self.mode else {
            return Err(not_transactional());
        };
        drop(transaction.take_publishes(conn));
        let settles = transaction.take_settles(conn);
        transaction.spans.end_all(Outcome::RolledBack);
        if !settles.is_empty() {
            self.consumers
                .unacked
                .restore(settles.into_iter().map(|(entry, _)| entry));
        }
        TxRollbackOk.encode_frame(self.number, conn.out());
        Ok(())
    }

    /// Routes a checked message, and keeps it with its queues.
    pub(crate) fn publish_at_commit(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        body: &[u8],
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        let Mode::Transaction(transaction) = &mut self.mode else {
            return Err(not_transactional());
        };
        let vhost = cx.vhost(&conn.endpoint, publish.exchange)?;
        let mut routing = conn.endpoint.take_routing();
        let mut keep = || {
            routing.route(vhost, publish, properties)?;
            let rewritten = routing.stored_properties(properties);
            let found: &[Destination] = match routing.found() {
                _ if publish.is_reply() => &[],
                (found, _) => found,
            };
            // A returned message keeps its original properties.
            let rewritten = rewritten.as_deref().filter(|_| !found.is_empty());
            let parts = publish.parts(rewritten.unwrap_or(properties.as_bytes()), body);
            transaction.publish(&parts, publish, found, conn)
        };
        let kept = keep();
        let is_unroutable = routing.found().0.is_empty() && !publish.is_reply();
        conn.endpoint.put_routing(routing);
        kept?;
        let message = publish.parts(properties.as_bytes(), body);
        match conn.endpoint.start_span(Operation::Publish, message) {
            Some(span) if is_unroutable => span.end(Outcome::Unroutable),
            Some(span) => transaction.spans.push(span),
            None => {}
        }
        Ok(())
    }

    /// Carries out a publish of a committed transaction.
    fn publish_kept(
        &mut self,
        kept: &Uncommitted,
        queues: &mut Vec<QueueId>,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) {
        let Some(parts) = MessageParts::decode(&kept.message) else {
            return;
        };
        let exists = |to: &Destination| cx.env.topology.queue(to.queue).is_some();
        if kept.found.iter().any(exists) {
            let seq = self.issue();
            self.producer
                .enqueue(&parts, &kept.found, queues, seq, &mut conn.endpoint, cx);
            return;
        }
        let publish = Publish {
            exchange: parts.exchange,
            routing_key: parts.routing_key,
            mandatory: kept.mandatory,
            unreachable: kept.unreachable,
            native: &[],
            stores: Stores::OnlyCopies,
        };
        if !kept.found.is_empty() && self.route_again(&publish, &parts, conn, cx) {
            return;
        }
        let visible = message::visible(parts.properties);
        let properties = Properties::from_raw(&visible);
        let (producer, endpoint) = (&mut self.producer, &mut conn.endpoint);
        let is_returned = if publish.is_reply() {
            producer.publish_reply(&publish, properties, parts.body, endpoint, cx)
        } else {
            let is_returned = publish.mandatory && !publish.unreachable;
            producer.account(
                &parts,
                Fate::unroutable(&publish, is_returned),
                endpoint,
                cx,
            );
            is_returned
        };
        if is_returned {
            write_return(conn, self.number, &publish, properties, parts.body);
        }
    }

    /// Routes a message whose queues were deleted. Returns whether another queue takes it.
    fn route_again(
        &mut self,
        publish: &Publish<'_>,
        parts: &MessageParts<'_>,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        let mut routing = conn.endpoint.take_routing();
        let properties = Properties::from_raw(parts.properties);
        let vhost = cx.vhost(&conn.endpoint, publish.exchange);
        let routed = vhost.and_then(|vhost| routing.route(vhost, publish, properties));
        let (found, queues) = routing.found();
        let is_routed = routed.is_ok() && !found.is_empty();
        if is_routed {
            let seq = self.issue();
            self.producer
                .enqueue(parts, found, queues, seq, &mut conn.endpoint, cx);
        }
        conn.endpoint.put_routing(routing);
        is_routed
    }

    pub(crate) fn tx_commit(
        &mut self,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        let Mode::Transaction(transaction) = &mut self.mode else {
            return Err(not_transactional());
        };
        let mut publishes = transaction.take_publishes(conn);
        let mut barrier = None;
        if publishes.has_remaining() {
            let mut originals = conn.endpoint.originals(&transaction.settles, cx);
            originals.retain(|it| {
                Uncommitted::queues(&publishes).any(|queue| it.may_get_messages_of(queue, cx))
            });
            if cx.env.topology.cluster_version() >= SUPERSEDE_SINCE {
                for of_queue in &originals {
                    transaction.next += 1;
                    self.producer
                        .supersede(of_queue, transaction.next, &mut conn.endpoint, cx);
                }
            } else if !originals.is_empty() {
                // Older nodes store the successor of an original only after its settle.
                barrier = Some(self.send_settles(conn, cx));
            }
        }
        if broken!("commit_settles_first") {
            barrier = Some(self.send_settles(conn, cx));
        }
        let mut queues = Vec::new();
        let mut refused = false;
        while publishes.has_remaining() {
            let kept = Uncommitted::take(&mut publishes);
            refused |= kept.unreachable;
            self.publish_kept(&kept, &mut queues, conn, cx);
        }
        self.wait = Some(Box::new(Wait::Commit {
            batches_end: self.producer.batches_end,
            barrier,
            refused,
        }));
        // If there is nothing to wait for, this replies immediately and clears the wait.
        self.commit_progress(conn, cx)
    }

    fn send_settles(
        &mut self,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> SettleBarrier {
        let settles = match &mut self.mode {
            Mode::Transaction(transaction) => transaction.take_settles(conn),
            Mode::Plain | Mode::Confirm(_) => Vec::new(),
        };
        let barrier = conn.endpoint.settle_durably(self.number, &settles, cx);
        conn.resume_deliveries(&mut self.consumers, cx);
        barrier
    }

    /// Handles a shard's confirmation that the transaction's settles are committed.
    pub(crate) fn settled(
        &mut self,
        token: Token,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<bool, Fault> {
        if let Some(Wait::Commit { barrier, .. }) = self.wait.as_deref_mut()
            && barrier.as_mut().is_some_and(|it| it.handle_response(token))
        {
            self.commit_progress(conn, cx)?;
            return Ok(self.wait.is_none());
        }
        Ok(false)
    }

    /// Sends the settles of a commit once its publishes are stored, and replies once the settles
    /// are committed.
    pub(crate) fn commit_progress(
        &mut self,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        let Some(Wait::Commit {
            batches_end,
            barrier,
            refused,
        }) = self.wait.as_deref()
        else {
            return Ok(());
        };
        if !conn.endpoint.publisher.is_answered_below(*batches_end) {
            return Ok(());
        }
        if *refused {
            self.end_spans(Outcome::Refused);
            conn.endpoint.count_not_stored(1);
            let fault = Fault::new(ReplyCode::PreconditionFailed, "partial tx completion");
            return Err(fault.of((90, 20)));
        }
        let sent = barrier.is_none().then(|| self.send_settles(conn, cx));
        if let Some(Wait::Commit { barrier, .. }) = self.wait.as_deref_mut() {
            *barrier = barrier.take().or(sent);
            if barrier.as_ref().is_some_and(SettleBarrier::is_done) {
                self.wait = None;
                self.end_spans(Outcome::Confirmed);
                TxCommitOk.encode_frame(self.number, conn.out());
            }
        }
        Ok(())
    }

    fn end_spans(&mut self, outcome: Outcome) {
        if let Mode::Transaction(transaction) = &mut self.mode {
            transaction.spans.end_all(outcome);
        }
    }

    /// Whether a queue has refused a publish of the commit in progress.
    pub(crate) fn is_commit_refused(&self) -> bool {
        matches!(
            self.wait.as_deref(),
            Some(Wait::Commit { refused: true, .. })
        )
    }

    /// Records that a publish of the transaction was refused.
    pub(crate) fn commit_refused(&mut self) {
        if let Some(Wait::Commit { refused, .. }) = self.wait.as_deref_mut() {
            *refused = true;
        }
    }
}

fn not_transactional() -> Fault {
    Fault::new(
        ReplyCode::PreconditionFailed,
        "channel is not transactional",
    )
}
