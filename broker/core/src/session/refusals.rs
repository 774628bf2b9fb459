//! Reports publishes without confirms that could not be stored.
//!
//! Closing the connection is the only way to tell such a publisher. A transient queue is lost
//! together with its node, however, and that must not disconnect every publisher of a fanout. A
//! failure at another node's transient queue is therefore reported only if that node survives.

use warren_cluster_core::broken;
use warren_cluster_core::ids::{Instant, NodeId};
use warren_protocol::ReplyCode;

use super::common::{Common, Turn};
use super::fault::Fault;
use super::publish::PUBLISH;

use crate::discards::Discard;

const CHECK_MILLIS: u64 = 500;
/// A restarted node has announced its new incarnation after being reachable for this long.
const BACK_MILLIS: u64 = 5_000;

/// A node whose transient queues have missed publishes of this connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Missed {
    node: NodeId,
    incarnation: u64,
    reachable_since: Option<Instant>,
}

fn live_incarnation(node: NodeId, turn: &Turn<'_, '_>) -> Option<u64> {
    let (_, row) = turn.env.topology.incarnation(node)?;
    (!row.fenced).then_some(row.incarnation)
}

fn not_stored(cause: &str) -> Fault {
    let text = format!("messages published without confirms were not stored: {cause}");
    Fault::new(ReplyCode::ResourceError, text).of(PUBLISH)
}

impl Common {
    /// Counts the unconfirmed messages of a refused batch.
    ///
    /// # Errors
    /// If the connection has to be closed because of them.
    #[cold]
    pub(super) fn batch_refused(&mut self, number: u64, turn: &Turn<'_, '_>) -> Result<(), Fault> {
        let Some((shard, lost)) = self.publisher.unconfirmed(number) else {
            return Ok(());
        };
        self.tally().discards[Discard::CopyFailed] += u64::from(lost.copies);
        // Leaders of earlier versions report a full `reject-publish` queue as a refusal.
        let is_requested = lost.is_alone && number < self.legacy_batches_end;
        if lost.publishes == 0 || is_requested || broken!("refusal_ignored") {
            return Ok(());
        }
        self.tally().discards[Discard::PublishFailed] += u64::from(lost.publishes);
        let cause = match shard.host() {
            Some(node) if node != turn.env.home.node => {
                self.missed(node, turn);
                return Ok(());
            }
            Some(_) => "this node refused them for a transient queue".to_owned(),
            None => format!("shard {shard} is overloaded, out of disk space or stopping"),
        };
        Err(not_stored(&cause))
    }

    /// Notes that a transient queue of another node has missed a publish without confirms.
    pub(super) fn missed(&mut self, node: NodeId, turn: &Turn<'_, '_>) {
        let Some(incarnation) = live_incarnation(node, turn) else {
            return;
        };
        if !self
            .missed
            .iter()
            .any(|it| (it.node, it.incarnation) == (node, incarnation))
        {
            self.missed.push(Missed {
                node,
                incarnation,
                reachable_since: None,
            });
            self.flow.look_by(turn.now.plus_millis(CHECK_MILLIS));
        }
    }

    /// Checks whether the nodes that missed publishes have survived.
    ///
    /// # Errors
    /// If one has, or if the client is closing and one still may.
    pub(super) fn check_missed(&mut self, turn: &Turn<'_, '_>) -> Result<(), Fault> {
        self.missed
            .retain(|it| live_incarnation(it.node, turn) == Some(it.incarnation));
        for missed in &mut self.missed {
            let node = missed.node;
            let since = missed.reachable_since.unwrap_or(turn.now);
            missed.reachable_since = turn.env.replies.reaches(node).then_some(since);
            if self.is_draining
                || missed
                    .reachable_since
                    .is_some_and(|it| it.plus_millis(BACK_MILLIS) <= turn.now)
            {
                let cause = format!("their queue's node {node} was unreachable or low on memory");
                return Err(not_stored(&cause));
            }
            self.flow.look_by(turn.now.plus_millis(CHECK_MILLIS));
        }
        Ok(())
    }
}
