//! Settling deliveries: sends acknowledgements, rejections and requeues to the shards.

use bytes::Bytes;
use warren_protocol::ReplyCode;

use super::holders::HolderState;
use super::unacked::Unacked;
use crate::dispatch::settle::single;
use crate::dispatch::work::Work;
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::exception::Exception;
use crate::ids::{MessageId, Token};
use crate::shard::input::{Annotate, Input, Settle, Verdict};

/// Waits until settlements are committed in the logs of their shards.
#[derive(Debug)]
pub(crate) struct SettleBarrier {
    shards_left: usize,
    /// The token that was current when the barrier was created. Responses with an older token
    /// belong to an earlier channel with the same number.
    after: Token,
}

impl SettleBarrier {
    /// Handles the token of an `Effect::Settled`. Returns whether it belongs to this barrier.
    pub(crate) fn handle_response(&mut self, token: Token) -> bool {
        let is_own = token.0 > self.after.0;
        self.shards_left = self.shards_left.saturating_sub(usize::from(is_own));
        is_own
    }

    pub(crate) fn is_done(&self) -> bool {
        self.shards_left == 0
    }
}

impl Endpoint {
    /// Settles one delivery that was taken from its channel's table.
    #[inline]
    pub(crate) fn settle(
        &mut self,
        entry: &Unacked,
        verdict: Verdict,
        cx: &mut StepContext<'_, '_>,
    ) {
        let verdict = match verdict {
            Verdict::Requeue { failed } => self.requeue(entry, failed, cx),
            other => other,
        };
        let holder = self.holder(entry.holder);
        // The holder is missing if its queue was deleted.
        let Some(holding) = self.holders.settle(entry.holder) else {
            return;
        };
        let acked = u32::from(matches!(verdict, Verdict::Ack));
        holding.deliveries.add(0, 0, acked);
        if !holding.spans.is_empty() {
            let id = entry.message.0;
            holding.spans.end(id..id + 1, verdict.into());
        }
        if holding.stream.is_some() {
            return self.settle_in_stream(entry.holder, entry.message.0, verdict);
        }
        let settle = single(holding.queue, holder, entry.message, verdict);
        self.settles.add(holding.shard, settle, cx.work);
        if holding.detached && holding.outstanding == 0 {
            self.holders.remove(entry.holder);
        }
    }

    /// Adds headers to a delivery that is about to be requeued or rejected. A stream ignores them.
    pub(crate) fn annotate(&mut self, entry: &Unacked, headers: Bytes, work: &mut Work) {
        if let Some(holding) = self
            .holders
            .get(entry.holder)
            .filter(|it| it.stream.is_none())
        {
            let annotate = Annotate {
                queue: holding.queue,
                holder: self.holder(entry.holder),
                message: entry.message,
                headers,
            };
            self.request(holding.shard, Input::Annotate(Box::new(annotate)), work);
        }
    }

    /// Settles deliveries and asks their shards to report when that is committed.
    pub(crate) fn settle_durably(
        &mut self,
        channel: u16,
        settles: &[(Unacked, Verdict)],
        cx: &mut StepContext<'_, '_>,
    ) -> SettleBarrier {
        let mut shards = Vec::new();
        for (entry, verdict) in settles {
            if let Some(holding) = self.holders.get(entry.holder)
                && !shards.contains(&holding.shard)
            {
                shards.push(holding.shard);
            }
            self.settle(entry, *verdict, cx);
        }
        self.flush_streams(cx.work);
        let after = self.token(channel);
        for shard in &shards {
            let (session, token) = (self.id, self.token(channel));
            self.request(*shard, Input::SettleBarrier { session, token }, cx.work);
        }
        SettleBarrier {
            shards_left: shards.len(),
            after,
        }
    }

    /// Requeues the messages of holders that the caller removes next. `numbers` must ascend.
    ///
    /// Only the messages in `sent` count as deliveries, which have failed if `failed` is set.
    /// `sent` may include deliveries of other holders.
    pub(crate) fn requeue_holders(
        &mut self,
        numbers: &[u32],
        sent: impl Iterator<Item = Unacked>,
        failed: bool,
        cx: &mut StepContext<'_, '_>,
    ) {
        self.settles.flush(cx.work);
        let (verdict, mut counting) = (Verdict::Requeue { failed }, Vec::new());
        for holding in numbers.iter().filter_map(|it| self.holders.get(*it)) {
            // Only quorum queues and AMQP 1.0 links make use of delivery counts.
            let counts = holding.counts || holding.has_link_credit;
            if counts && holding.stream.is_none() {
                counting.push(holding);
            } else if !failed {
                // The removal of the holder would requeue its messages as failed deliveries.
                self.stop_deliveries(holding, cx.work);
                self.settle_rest(holding, verdict, cx.work);
            }
        }
        if counting.is_empty() {
            return;
        }
        let position = |number: u32| counting.binary_search_by_key(&number, |it| it.number).ok();
        let mut sent =
            Vec::from_iter(sent.filter_map(|it| Some((position(it.holder)?, it.message))));
        sent.sort_unstable();
        for (at, message) in sent {
            let holding = counting[at];
            let settle = single(holding.queue, self.holder(holding.number), message, verdict);
            self.settles.add(holding.shard, settle, cx.work);
        }
        self.settles.flush(cx.work);
        for holding in counting {
            self.settle_rest(holding, Verdict::Unsent, cx.work);
        }
    }

    pub(crate) fn stop_deliveries(&self, holding: &HolderState, work: &mut Work) {
        let detach = Input::Detach {
            queue: holding.queue,
            holder: self.holder(holding.number),
            token: Token(0),
        };
        work.request(holding.shard, detach);
    }

    fn settle_rest(&self, holding: &HolderState, verdict: Verdict, work: &mut Work) {
        let rest = Settle {
            queue: holding.queue,
            holder: self.holder(holding.number),
            first: MessageId(0),
            last: MessageId(u64::MAX),
            verdict,
        };
        work.request(holding.shard, Input::Settle(rest));
    }
}

pub(crate) fn unknown_tag(tag: u64) -> Exception {
    Exception::new(
        ReplyCode::PreconditionFailed,
        format!("unknown delivery tag {tag}"),
    )
}
