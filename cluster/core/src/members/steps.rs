//! Chooses the next membership change that brings a shard in line with its assigned replicas.
//!
//! Invariants:
//! - A replica starts as a learner and is promoted once it has nearly caught up.
//! - Voters are added and removed in one step (joint consensus), so their number never falls below
//!   both the old and the wanted number.
//! - A leader that must leave transfers leadership, and its successor removes it.
//! - No step leaves a shard without a reachable majority.
//! - Few shards move at a time, and none is transferred to a node that cannot take it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Replicas, Versioned};
use crate::consensus::MemberChange;
use crate::ids::{NodeId, ReplicaId, ShardId};
use crate::leadership::{self, Impediment, Known, Reason, Standing};
use crate::status::ShardStatus;

/// The number of entries that a learner may lack when it is promoted.
const LAG_ENTRIES_MAX: u64 = 128;

/// The next action of a shard's leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    Change(Vec<MemberChange>),
    TransferLeadership(ReplicaId, Reason),
}

/// The next step towards the shard's row, if this node is the leader.
#[must_use]
pub fn next(
    wanted: &Replicas,
    status: &ShardStatus,
    reachable: &BTreeSet<NodeId>,
    known: Known<'_>,
) -> Option<Step> {
    let me = status.replica?;
    let members = &status.members;
    let leads = status.leader.is_some_and(|(_, node)| node == me.node());
    let is_joint = !members.outgoing.is_empty() || !members.learners_next.is_empty();
    if !leads || is_joint || wanted.voters.is_empty() {
        return None;
    }
    // This replica counts as reachable, because a leader that was just demoted may be wanted as a
    // voter again.
    let is_reachable = |id: &ReplicaId| *id == me || reachable.contains(&id.node());
    let new = wanted
        .all()
        .find(|id| !has(status, *id) && is_reachable(id));
    if let Some(new) = new {
        return Some(Step::Change(vec![MemberChange::Learner(new)]));
    }
    let coming = wanted.voters.iter().copied();
    let coming = coming.filter(|id| !members.voters.contains(id));
    let (ready, late): (Vec<_>, Vec<_>) =
        coming.partition(|id| is_ready(status, *id) && is_reachable(id));
    let others = members.all().filter(|id| *id != me);
    let going = others.filter_map(|id| going(wanted, status, id));
    let mut going: Vec<_> = going.collect();
    if !late.is_empty() {
        // While some new voters are not ready, each ready one replaces exactly one old voter.
        let votes = |change: &MemberChange| match change {
            MemberChange::Learner(id) | MemberChange::Remove(id) | MemberChange::Voter(id) => {
                members.voters.contains(id)
            }
        };
        going.retain(votes);
        going.sort_by_key(|change| match change {
            MemberChange::Learner(id) | MemberChange::Remove(id) | MemberChange::Voter(id) => {
                is_reachable(id)
            }
        });
        going.truncate(ready.len());
        if going.is_empty() || going.len() < ready.len() {
            return None;
        }
    }
    let mut changes: Vec<_> = ready.into_iter().map(MemberChange::Voter).collect();
    changes.extend(going);
    if !changes.is_empty() {
        let has_majority = has_majority_after(&changes, status, is_reachable);
        return has_majority.then_some(Step::Change(changes));
    }
    choose_leader(wanted, status, reachable, known)
}

/// The transfer that remains once the members match the shard's row.
fn choose_leader(
    wanted: &Replicas,
    status: &ShardStatus,
    reachable: &BTreeSet<NodeId>,
    known: Known<'_>,
) -> Option<Step> {
    let me = status.replica?;
    let known = |node| match node == me.node() || reachable.contains(&node) {
        true => known(node),
        false => Some(Impediment::Unreachable),
    };
    let stays = wanted.voters.contains(&me);
    // A leader that may stay waits until the best voter is up to date.
    let mut candidates = wanted.voters.clone();
    candidates.retain(|it| stays || status.is_up_to_date(*it));
    let own = leadership::standing(status, me, &known).impediment();
    let otherwise = if stays {
        Reason::Preferred
    } else {
        Reason::Moved
    };
    let reason = own.map_or(otherwise, Reason::Impeded);
    transfer(
        status,
        &candidates,
        wanted.voters.first().copied(),
        reason,
        &known,
    )
}

/// The transfer to the best candidate, unless that is the leader, is barred or lacks entries.
fn transfer(
    status: &ShardStatus,
    candidates: &[ReplicaId],
    preferred: Option<ReplicaId>,
    reason: Reason,
    known: Known<'_>,
) -> Option<Step> {
    let (to, standing) = leadership::successor(status, candidates, preferred, known)?;
    let is_able = !matches!(standing, Standing::Barred(_)) && status.is_up_to_date(to);
    (is_able && Some(to) != status.replica).then_some(Step::TransferLeadership(to, reason))
}

/// Whether a majority of the voters is reachable after the changes.
fn has_majority_after(
    changes: &[MemberChange],
    status: &ShardStatus,
    is_reachable: impl Fn(&ReplicaId) -> bool,
) -> bool {
    let mut voters: BTreeSet<ReplicaId> = status.members.voters.iter().copied().collect();
    for change in changes {
        match change {
            MemberChange::Voter(id) => voters.insert(*id),
            MemberChange::Learner(id) | MemberChange::Remove(id) => voters.remove(id),
        };
    }
    voters.iter().filter(|id| is_reachable(id)).count() > voters.len() / 2
}

/// The removal or demotion that a member needs to match the row, if any.
fn going(wanted: &Replicas, status: &ShardStatus, id: ReplicaId) -> Option<MemberChange> {
    if wanted.voters.contains(&id) {
        None
    } else if !wanted.learners.contains(&id) {
        Some(MemberChange::Remove(id))
    } else {
        let votes = status.members.voters.contains(&id);
        votes.then_some(MemberChange::Learner(id))
    }
}

fn has(status: &ShardStatus, id: ReplicaId) -> bool {
    status.members.all().any(|member| member == id)
}

/// Whether a learner has installed the shard's state and has nearly caught up.
fn is_ready(status: &ShardStatus, id: ReplicaId) -> bool {
    let matched = status.matched_by(id).0;
    matched > 0
        && matched + LAG_ENTRIES_MAX >= status.committed.0
        && !status.health.lagging.contains(&id)
}

/// The transfer of a shard to one of the `targets` before its leader's node stops.
#[must_use]
pub fn before_stop(status: &ShardStatus, targets: &BTreeSet<NodeId>) -> Option<Step> {
    let mut candidates = status.members.voters.clone();
    candidates.retain(|it| {
        Some(*it) != status.replica && targets.contains(&it.node()) && status.is_up_to_date(*it)
    });
    let reason = Reason::Impeded(Impediment::Stopping);
    transfer(status, &candidates, None, reason, &|_| None)
}

/// Whether the shard's members match its row.
#[must_use]
pub fn is_settled(wanted: &Replicas, status: &ShardStatus) -> bool {
    let set = |ids: &[ReplicaId]| -> BTreeSet<ReplicaId> { ids.iter().copied().collect() };
    let members = &status.members;
    set(&wanted.voters) == set(&members.voters)
        && set(&wanted.learners) == set(&members.learners)
        && members.outgoing.is_empty()
        && members.learners_next.is_empty()
}

/// The next steps of the shards that a node leads. At most `moving_max` change their members at a
/// time, not counting those that wait for an unreachable node.
#[must_use]
pub fn all(
    rows: &BTreeMap<ShardId, Versioned<Replicas>>,
    led: &[ShardStatus],
    reachable: &BTreeSet<NodeId>,
    moving_max: usize,
    known: Known<'_>,
) -> Vec<(ShardId, Step)> {
    let mut moving = 0;
    let mut steps = Vec::new();
    for status in led {
        let Some(row) = rows.get(&status.shard) else {
            continue;
        };
        // The layout spreads the shards of a draining node, so it keeps each until its row changes.
        let first = row.value.voters.first().map(|it| it.node());
        let keeps = |node| Some(node) == first && status.replica.map(ReplicaId::node) == first;
        let known = |node| known(node).filter(|_| !keeps(node));
        let step = next(&row.value, status, reachable, &known);
        if !is_settled(&row.value, status) {
            let me = status.replica.map(ReplicaId::node);
            let is_reachable =
                |id: ReplicaId| Some(id.node()) == me || reachable.contains(&id.node());
            let waits = step.is_none() && !row.value.all().all(is_reachable);
            if waits || moving == moving_max {
                continue;
            }
            moving += 1;
        }
        steps.extend(step.map(|step| (status.shard, step)));
    }
    steps
}
