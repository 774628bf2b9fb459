//! `tx.select`, `tx.commit`, `tx.rollback`: publishes and settles are kept until the commit.
//!
//! Invariants:
//! - errors (unknown tag, missing exchange, permissions) come at once, not at the commit;
//! - a message goes to the queues that were bound when it was published, whatever is unbound before
//!   the commit;
//! - if all of these queues are deleted before the commit, the message is routed again, and is
//!   returned like any other unroutable message;
//! - `commit-ok` comes when every publish is stored and every settle committed;
//! - what is not committed is bounded in bytes, over all channels of the connection.

use bytes::{Buf, BufMut, BytesMut};
use warren_cluster_core::ids::ShardId;
use warren_protocol::methods::{TxCommitOk, TxRollbackOk, TxSelectOk};
use warren_protocol::{Properties, ReplyCode};

use super::channel::{Channel, Mode, Wait};
use super::common::{Common, Turn};
use super::fault::Fault;
use super::publish::Publish;
use super::unacked::Unacked;
use crate::ids::{QueueId, Token};
use crate::message::{self, MessageParts};
use crate::shard::input::{Input, Verdict};
use crate::topology::Destination;

/// What a settle costs of the byte limit.
const SETTLE_BYTES: usize = size_of::<(Unacked, Verdict)>();

/// What a kept publish takes beside its message and its queues.
const PUBLISH_BYTES: usize = 1 + 4 + 4;

/// What each of its queues takes.
const DESTINATION_BYTES: usize = 4 + 8;

const MANDATORY: u8 = 1;
const OUT_OF_REACH: u8 = 2;

/// What a transactional channel has not committed.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// As [`Kept`] has them.
    publishes: BytesMut,
    /// How many they are.
    pub(super) messages: u64,
    settles: Vec<(Unacked, Verdict)>,
    /// Numbers publishes, so that runs of them can be folded.
    pub(super) next: u64,
}

impl Transaction {
    /// What it holds of the connection's limit.
    pub(super) fn bytes(&self) -> usize {
        self.publishes.len() + self.settles.len() * SETTLE_BYTES
    }

    /// How many settles wait for the commit.
    pub(super) fn settles(&self) -> usize {
        self.settles.len()
    }

    /// Keeps a settle.
    pub(super) fn settle(&mut self, entry: Unacked, verdict: Verdict, common: &mut Common) {
        common.flow.transaction_bytes += SETTLE_BYTES;
        common.count_unfinished();
        self.settles.push((entry, verdict));
    }

    /// See [`Unacked::disown`].
    pub(super) fn disown(&mut self, holder: u32) {
        let settles = self.settles.iter_mut();
        settles.for_each(|(entry, _)| entry.disown(holder));
    }

    /// Keeps a publish: flags u8, queues u32 and each of them, length u32, message.
    fn publish(
        &mut self,
        parts: &MessageParts<'_>,
        publish: &Publish<'_>,
        found: &[Destination],
        common: &mut Common,
    ) -> Result<(), Fault> {
        let bytes = PUBLISH_BYTES + found.len() * DESTINATION_BYTES + parts.encoded_len();
        if common.flow.transaction_bytes + bytes > common.options.transaction_bytes_max {
            return Err(Fault::new(
                ReplyCode::PreconditionFailed,
                format!(
                    "transactions of this connection exceed {} bytes",
                    common.options.transaction_bytes_max
                ),
            ));
        }
        common.flow.transaction_bytes += bytes;
        common.count_unfinished();
        let mandatory = u8::from(publish.mandatory) * MANDATORY;
        let out_of_reach = u8::from(publish.out_of_reach) * OUT_OF_REACH;
        self.publishes.put_u8(mandatory | out_of_reach);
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

    fn take(&mut self, common: &mut Common) -> (BytesMut, Vec<(Unacked, Verdict)>) {
        common.flow.transaction_bytes -= self.bytes();
        common.count_unfinished();
        self.messages = 0;
        (
            std::mem::take(&mut self.publishes),
            std::mem::take(&mut self.settles),
        )
    }
}

/// A publish that waits for the commit.
struct Kept {
    mandatory: bool,
    out_of_reach: bool,
    /// None when it was unroutable.
    found: Vec<Destination>,
    /// As [`MessageParts`].
    message: BytesMut,
}

impl Kept {
    /// The first of those in `publishes`.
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
            out_of_reach: flags & OUT_OF_REACH != 0,
            found,
            message: publishes.split_to(bytes),
        }
    }
}

impl Channel {
    pub(super) fn tx_select(&mut self, common: &mut Common) -> Result<(), Fault> {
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
        TxSelectOk.encode_frame(self.number, common.out());
        Ok(())
    }

    pub(super) fn tx_rollback(&mut self, common: &mut Common) -> Result<(), Fault> {
        let Mode::Transaction(transaction) = &mut self.mode else {
            return Err(not_transactional());
        };
        let (_, settles) = transaction.take(common);
        if !settles.is_empty() {
            self.unacked
                .restore(settles.into_iter().map(|(entry, _)| entry));
        }
        TxRollbackOk.encode_frame(self.number, common.out());
        Ok(())
    }

    /// Routes a checked message, and keeps it with its queues.
    pub(super) fn publish_at_commit(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        body: &[u8],
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> Result<(), Fault> {
        let Mode::Transaction(transaction) = &mut self.mode else {
            return Err(not_transactional());
        };
        let vhost = turn.vhost(common, publish.exchange)?;
        let mut routing = common.take_routing();
        let mut keep = || {
            routing.route(vhost, publish, properties)?;
            let rewritten = routing.stored_properties(properties, turn);
            let found: &[Destination] = match routing.found() {
                _ if publish.is_reply() => &[],
                (found, _) => found,
            };
            // What is returned is returned as it came.
            let rewritten = rewritten.as_deref().filter(|_| !found.is_empty());
            let parts = MessageParts {
                exchange: publish.exchange,
                routing_key: publish.routing_key,
                properties: rewritten.unwrap_or(properties.as_bytes()),
                body,
            };
            transaction.publish(&parts, publish, found, common)
        };
        let kept = keep();
        common.routing = Some(routing);
        kept
    }

    /// Carries out a publish of a committed transaction.
    fn publish_kept(
        &mut self,
        kept: &Kept,
        queues: &mut Vec<QueueId>,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) {
        let Some(parts) = MessageParts::decode(&kept.message) else {
            return;
        };
        let exists = |to: &Destination| turn.env.topology.queue(to.queue).is_some();
        if kept.found.iter().any(exists) {
            let seq = self.issue();
            self.enqueue(&parts, &kept.found, queues, seq, common, turn);
            return;
        }
        let publish = Publish {
            exchange: parts.exchange,
            routing_key: parts.routing_key,
            mandatory: kept.mandatory,
            immediate: false,
            out_of_reach: kept.out_of_reach,
        };
        if !kept.found.is_empty() && self.route_again(&publish, &parts, common, turn) {
            return;
        }
        let visible = message::visible(parts.properties);
        let properties = Properties::from_raw(&visible);
        if publish.is_reply() {
            self.publish_reply(&publish, properties, parts.body, common, turn);
        } else {
            let is_returned = publish.mandatory && !publish.out_of_reach;
            self.unroutable(&publish, (properties, parts.body), is_returned, common);
        }
    }

    /// Routes a message whose queues were deleted. Returns whether another queue takes it.
    fn route_again(
        &mut self,
        publish: &Publish<'_>,
        parts: &MessageParts<'_>,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> bool {
        let mut routing = common.take_routing();
        let properties = Properties::from_raw(parts.properties);
        let vhost = turn.vhost(common, publish.exchange);
        let routed = vhost.and_then(|vhost| routing.route(vhost, publish, properties));
        let (found, queues) = routing.found();
        let is_routed = routed.is_ok() && !found.is_empty();
        if is_routed {
            let seq = self.issue();
            self.enqueue(parts, found, queues, seq, common, turn);
        }
        common.routing = Some(routing);
        is_routed
    }

    pub(super) fn tx_commit(
        &mut self,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> Result<(), Fault> {
        let Mode::Transaction(transaction) = &mut self.mode else {
            return Err(not_transactional());
        };
        let (mut publishes, settles) = transaction.take(common);
        let mut queues = Vec::new();
        let mut refused = false;
        while publishes.has_remaining() {
            let kept = Kept::take(&mut publishes);
            refused |= kept.out_of_reach;
            self.publish_kept(&kept, &mut queues, common, turn);
        }
        let mut shards = Vec::new();
        for (entry, verdict) in &settles {
            let shard = common.holders.get(entry.holder).map(|h| h.shard);
            if let Some(shard) = shard
                && !shards.contains(&shard)
            {
                shards.push(shard);
            }
            common.settle(entry, *verdict, turn);
        }
        let asked_from = common.token(self.number);
        for shard in &shards {
            let session = common.id;
            let token = common.token(self.number);
            common.ask(*shard, Input::SettleBarrier { session, token }, turn.work);
        }
        self.wait = Some(Box::new(Wait::Commit {
            batches_end: self.batches_end,
            barriers_left: shards.len() as u32,
            asked_from,
            refused,
        }));
        self.open_gate(common, turn);
        // Nothing to wait for: answered here, the caller sees no wait.
        self.commit_progress(common)
    }

    /// The settles of one shard are committed.
    pub(super) fn settled(&mut self, token: Token, common: &mut Common) -> Result<bool, Fault> {
        if let Some(Wait::Commit {
            barriers_left,
            asked_from,
            ..
        }) = self.wait.as_deref_mut()
            && token.0 > asked_from.0
        {
            *barriers_left = barriers_left.saturating_sub(1);
            self.commit_progress(common)?;
            return Ok(self.wait.is_none());
        }
        Ok(false)
    }

    /// Answers the commit if all that it waited for is done.
    pub(super) fn commit_progress(&mut self, common: &mut Common) -> Result<(), Fault> {
        let Some(Wait::Commit {
            batches_end,
            barriers_left,
            refused,
            ..
        }) = self.wait.as_deref()
        else {
            return Ok(());
        };
        let stored = *batches_end == 0 || common.publisher.is_done_through(*batches_end - 1);
        if !stored || *barriers_left > 0 {
            return Ok(());
        }
        let refused = *refused;
        self.wait = None;
        if refused {
            let fault = Fault::new(ReplyCode::PreconditionFailed, "partial tx completion");
            return Err(fault.of((90, 20)));
        }
        TxCommitOk.encode_frame(self.number, common.out());
        Ok(())
    }

    /// A publish of the transaction was refused.
    pub(super) fn commit_refused(&mut self) {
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
