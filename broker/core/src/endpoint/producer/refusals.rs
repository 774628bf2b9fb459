//! Reports publishes without confirms that could not be stored.
//!
//! Closing the connection is the only way to tell such a publisher. A transient queue is lost
//! together with its node, however, and that must not disconnect every publisher of a fanout. A
//! failure at another node's transient queue is therefore reported only if that node survives.

use warren_cluster_core::broken;
use warren_cluster_core::ids::{Instant, NodeId, ShardId};
use warren_protocol::ReplyCode;

use crate::discards::{Discard, UnconfirmedBatch};
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::exception::Exception;

const CHECK_MILLIS: u64 = 500;
/// The time within which a restarted node announces its new incarnation, once it is reachable
/// again.
const BACK_MILLIS: u64 = 5_000;

/// A node whose transient queues have missed publishes of this connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MissedNode {
    node: NodeId,
    incarnation: u64,
    reachable_since: Option<Instant>,
}

fn live_incarnation(node: NodeId, cx: &StepContext<'_, '_>) -> Option<u64> {
    let (_, row) = cx.env.topology.incarnation(node)?;
    (!row.fenced).then_some(row.incarnation)
}

fn not_stored(cause: &str) -> Exception {
    let text = format!("messages published without confirms were not stored: {cause}");
    Exception::new(ReplyCode::ResourceError, text)
}

impl Endpoint {
    /// The batch has the publishes first, and then the trace copies.
    fn unconfirmed_batch(&self, number: u64) -> Option<(ShardId, UnconfirmedBatch)> {
        let (shard, lost) = self.publisher.unconfirmed(number)?;
        let publishes = match broken!("refusal_ignored") {
            true => 0,
            false => lost.publishes,
        };
        // Only MQTT has client ids, and its publishes without confirms are those at QoS 0.
        let reason = match self.principal.client_id {
            Some(_) => Discard::AtMostOnce,
            None => Discard::PublishFailed,
        };
        let discards = [(reason, publishes), (Discard::CopyFailed, lost.copies)];
        (publishes > 0 || lost.copies > 0).then_some((shard, UnconfirmedBatch { number, discards }))
    }

    pub(crate) fn unconfirmed_batches(&self) -> Vec<UnconfirmedBatch> {
        let numbers = self.publisher.in_flight();
        Vec::from_iter(numbers.filter_map(|it| Some(self.unconfirmed_batch(it)?.1)))
    }

    /// Counts the unconfirmed messages of a refused batch.
    ///
    /// # Errors
    /// If the connection has to be closed because of them.
    #[cold]
    pub(crate) fn batch_refused(
        &mut self,
        number: u64,
        cx: &StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        let Some((shard, batch)) = self.unconfirmed_batch(number) else {
            return Ok(());
        };
        for (reason, count) in batch.discards {
            self.counters().discards[reason] += u64::from(count);
        }
        let [(_, 1..), _] = batch.discards else {
            return Ok(());
        };
        let cause = match shard.host() {
            Some(node) if node != cx.env.home.node => {
                self.missed(node, cx);
                return Ok(());
            }
            Some(_) => "this node refused them for a transient queue".to_owned(),
            None => format!("shard {shard} is overloaded, out of disk space or stopping"),
        };
        Err(not_stored(&cause))
    }

    /// Notes that a transient queue of another node has missed a publish without confirms.
    pub(crate) fn missed(&mut self, node: NodeId, cx: &StepContext<'_, '_>) {
        let Some(incarnation) = live_incarnation(node, cx) else {
            return;
        };
        if !self
            .missed
            .iter()
            .any(|it| (it.node, it.incarnation) == (node, incarnation))
        {
            self.missed.push(MissedNode {
                node,
                incarnation,
                reachable_since: None,
            });
            self.flow.check_by(cx.now.plus_millis(CHECK_MILLIS));
        }
    }

    /// Whether a refused batch was for the transient queues of an unreachable node. Those queues
    /// are deleted once [`Self::has_missed`] is false. Otherwise [`Self::check_missed`] fails.
    pub(crate) fn await_fence(&mut self, batch: u64, cx: &StepContext<'_, '_>) -> bool {
        let host = self.publisher.unconfirmed(batch).and_then(|it| it.0.host());
        let lost = host.filter(|it| *it != cx.env.home.node && !cx.env.replies.reaches(*it));
        lost.map(|node| self.missed(node, cx)).is_some()
    }

    pub(crate) fn has_missed(&self) -> bool {
        !self.missed.is_empty()
    }

    /// Checks whether the nodes that missed publishes have survived.
    ///
    /// # Errors
    /// If one has, or if the client is closing and one still may.
    pub(crate) fn check_missed(&mut self, cx: &StepContext<'_, '_>) -> Result<(), Exception> {
        self.missed
            .retain(|it| live_incarnation(it.node, cx) == Some(it.incarnation));
        for missed in &mut self.missed {
            let node = missed.node;
            let since = missed.reachable_since.unwrap_or(cx.now);
            missed.reachable_since = cx.env.replies.reaches(node).then_some(since);
            if self.is_draining
                || missed
                    .reachable_since
                    .is_some_and(|it| it.plus_millis(BACK_MILLIS) <= cx.now)
            {
                let cause = format!("their queue's node {node} was unreachable or low on memory");
                return Err(not_stored(&cause));
            }
            self.flow.check_by(cx.now.plus_millis(CHECK_MILLIS));
        }
        Ok(())
    }
}
