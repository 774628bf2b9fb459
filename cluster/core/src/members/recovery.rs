//! Decides from the reachable replicas of a shard whether it needs a forced recovery.
//!
//! The result depends only on the current state, so an interrupted recovery can simply run again.

use super::Replicas;
use crate::ids::{Index, NodeId, ReplicaId, Term};
use crate::status::ShardStatus;

/// The state of a shard if all unreachable replicas are permanently lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Diagnosis<'a> {
    /// The shard has a majority, and a leader on this node.
    Led(NodeId),
    /// The shard has a majority, which elects a leader without help.
    Electing,
    /// The majority is lost. This survivor has the most recent log.
    Minority(&'a ShardStatus),
    /// No reachable replica has any state.
    Lost,
}

/// The end of a replica's data, ordered as Raft orders logs. A state that was just installed is
/// ahead of the log.
#[must_use]
pub fn position(status: &ShardStatus) -> (Term, Index) {
    (status.last.1, status.last.0).max((status.applied.1, status.applied.0))
}

/// Whether a shard can continue from this replica: it has state and is not being deleted.
#[must_use]
pub fn is_survivor(row: &Replicas, status: &ShardStatus) -> bool {
    let has_state = !status.members.voters.is_empty() || status.applied.0 > Index(0);
    has_state
        && status
            .replica
            .is_some_and(|id| !row.to_delete.contains(&id))
}

/// Examines the `reachable` replicas of one shard. Among equally recent survivors it chooses the
/// one on the `preferred` node.
#[must_use]
pub fn diagnose<'a>(
    row: &Replicas,
    reachable: &[&'a ShardStatus],
    preferred: NodeId,
) -> Diagnosis<'a> {
    let node = |status: &ShardStatus| status.replica.map(ReplicaId::node);
    let leader = |status: &ShardStatus| status.leader.filter(|it| Some(it.1) == node(status));
    let survivors = reachable.iter().copied().filter(|it| is_survivor(row, it));
    // An interrupted recovery continues on the replica that it chose, which may be about to lead.
    let is_chosen =
        |status: &ShardStatus| !row.abandoned.is_empty() && row.all().eq(status.replica);
    let best = survivors
        .clone()
        .max_by_key(|it| (is_chosen(it), position(it), node(it) == Some(preferred)));
    let Some(best) = best else {
        return Diagnosis::Lost;
    };
    let has_majority = |status: &ShardStatus| {
        // A replica without space for the backlog votes, but cannot help to commit anything.
        let has_space = |it: &ShardStatus| it.health.catch_up.is_none_or(|it| !it.waits_for_space);
        let answers = |id| {
            reachable
                .iter()
                .any(|it| it.replica == Some(id) && has_space(it))
        };
        !status.members.voters.is_empty() && status.members.is_quorum(answers)
    };
    // A leader keeps its role for a moment after it has lost its majority.
    let led = survivors
        .clone()
        .filter(|it| has_majority(it))
        .filter_map(leader)
        .max();
    // A replica that has just installed a state does not report its members yet.
    let informed = survivors
        .filter(|it| !it.members.voters.is_empty())
        .max_by_key(|it| position(it));
    match led {
        Some((_, node)) => Diagnosis::Led(node),
        None if informed.is_some_and(has_majority) => Diagnosis::Electing,
        None => Diagnosis::Minority(best),
    }
}
