//! Compares the current placement with the target, and decides which shard rows to change now.

use super::facts::{Copy, Facts, Role, ShardFacts, majority};
use super::leaders::LeaderPlan;
use super::target::Target;
use super::{Change, Layout, Obstacle, Reason};
use crate::ids::ShardId;
use crate::members::Wanted;

/// How many more changes may start.
struct Budget {
    copying: usize,
    /// Read replicas that are behind. They delay only further read replicas.
    copying_readers: usize,
    changing: usize,
}

pub(super) fn layout(facts: &Facts<'_>, targets: &[Target]) -> Layout {
    let mut layout = Layout::default();
    let leads = LeaderPlan::of(facts, targets);
    let mut changes = Vec::new();
    for (at, (shard, target)) in facts.shards.iter().zip(targets).enumerate() {
        let id = shard.shard.id;
        let hold = hold(shard).or(target.obstacle);
        layout.blocked.extend(hold.map(|hold| (id, hold)));
        layout.moves.extend(target.moves(facts, id));
        if shard.can_change() {
            let change = change(facts, shard, target, leads.get(at));
            let copies = if shard.is_light(facts.options) {
                0
            } else {
                target.moves.len()
            };
            let bytes = shard.shard.weight.saturating_mul(copies as u64);
            changes.extend(change.map(|change| (change, copies, bytes)));
        }
    }
    // Small shards go first, because large ones would use up the budget for a long time.
    changes.sort_by_key(|(change, _, bytes)| (urgency(change.reason), *bytes, change.shard));
    layout.waiting = changes.len();
    let mut budget = Budget::of(facts);
    changes.retain(|(change, copies, _)| budget.allows(change.reason, *copies));
    layout.waiting -= changes.len();
    layout.changes = changes.into_iter().map(|(change, ..)| change).collect();
    layout
}

fn hold(shard: &ShardFacts<'_>) -> Option<Obstacle> {
    if !shard.has_majority {
        return Some(Obstacle::NoMajority {
            alive: shard.alive,
            voters: shard.shard.members.voters.len(),
        });
    }
    shard.leader.is_none().then_some(Obstacle::NoLeader)
}

fn urgency(reason: Reason) -> u8 {
    match reason {
        Reason::Missing => 0,
        Reason::Down(_) => 1,
        Reason::Removed(_) | Reason::Draining(_) => 2,
        Reason::Voters | Reason::Replaced => 3,
        Reason::Zones | Reason::ReadReplicas => 4,
        Reason::ReplicaCount(_) => 5,
        Reason::Weight(_) => 6,
        Reason::Leaders(_) | Reason::Load(_) | Reason::Consumers(_) => 7,
    }
}

/// A shard's new assignment, if it changes.
fn change(
    facts: &Facts<'_>,
    shard: &ShardFacts<'_>,
    target: &Target,
    (lead, lead_reason): (Option<usize>, Option<Reason>),
) -> Option<Change> {
    let id = shard.shard.id;
    let new = target.moves.iter().map(|shift| shift.to);
    let mut new = new.filter(|node| shard.on(*node).is_none());
    if id != ShardId::DEFINITIONS && !new.all(|node| knows_rows(facts, node)) {
        return None;
    }
    let node = |at: &usize| facts.nodes[*at].id;
    let mut voters: Vec<_> = target.voters.iter().map(node).collect();
    voters.sort_unstable();
    let lead = lead.map(|at| facts.nodes[at].id);
    voters.sort_by_key(|node| Some(*node) != lead);
    let learners = target
        .copies
        .iter()
        .filter(|at| !target.voters.contains(at));
    let mut learners: Vec<_> = learners.map(node).collect();
    learners.sort_unstable();
    let wanted = Wanted { voters, learners };
    let before = &shard.shard.wanted;
    let sorted = |wanted: &Wanted| {
        let (mut voters, mut learners) = (wanted.voters.clone(), wanted.learners.clone());
        voters.sort_unstable();
        learners.sort_unstable();
        (voters, learners)
    };
    let same = sorted(before) == sorted(&wanted);
    let leads_same = before.voters.first() == wanted.voters.first();
    if (same && leads_same) || wanted.voters.is_empty() || !is_safe(facts, shard, target) {
        return None;
    }
    let moved = target.moves.iter().map(|shift| shift.reason).min();
    let reason = match moved {
        Some(reason) => reason,
        None if same => lead_reason.unwrap_or(Reason::Replaced),
        None => shrink_reason(facts, before, &wanted),
    };
    Some(Change {
        shard: id,
        wanted,
        reason,
    })
}

/// Whether the shard tolerates at least as many failures after the change as before. It may
/// tolerate fewer only if the cluster has shrunk.
fn is_safe(facts: &Facts<'_>, shard: &ShardFacts<'_>, target: &Target) -> bool {
    let spare = |votes: &[usize]| {
        let alive = votes.iter().filter(|node| facts.nodes[**node].is_alive);
        alive.count().checked_sub(majority(votes.len()))
    };
    let present: Vec<usize> = shard.voters().map(|at| shard.copies[at].node).collect();
    let shrinks = facts.ideal_sizes(shard.shard.id).1 < present.len();
    let after = spare(&target.voters);
    // A complete replica is not given up in favour of one that is still catching up.
    let stays = |copy: &Copy| target.copies.contains(&copy.node);
    let lags = |copy: &Copy| {
        facts.nodes[copy.node].is_alive && shard.shard.lagging.contains(&copy.replica)
    };
    let is_premature = target.moves.is_empty()
        && shard.copies.iter().any(|it| it.is_caught_up && !stays(it))
        && shard.copies.iter().any(|it| lags(it) && stays(it));
    !is_premature && (after >= spare(&present) || (shrinks && after.is_some()))
}

/// The reason for a change that creates no replica. It is the state of a node that loses its
/// replica or vote.
fn shrink_reason(facts: &Facts<'_>, before: &Wanted, after: &Wanted) -> Reason {
    let before = before.voters.iter().chain(&before.learners);
    let gone = before.filter(|node| !after.voters.contains(node));
    for gone in gone {
        let node = facts.nodes.iter().find(|node| node.id == *gone);
        match node {
            Some(node) if node.is_removed => return Reason::Removed(node.id),
            Some(node) if node.is_gone => return Reason::Down(node.id),
            Some(node) if node.is_draining => return Reason::Draining(node.id),
            _ => {}
        }
    }
    Reason::Voters
}

/// Whether a node has caught up in shard 0, whose rows tell it which replicas to create.
fn knows_rows(facts: &Facts<'_>, node: usize) -> bool {
    let definitions = facts.shards.first();
    let definitions = definitions.filter(|shard| shard.shard.id == ShardId::DEFINITIONS);
    definitions.is_none_or(|shard| {
        let copy = shard.on(node);
        copy.is_some_and(|at| shard.copies[at].is_caught_up)
    })
}

impl Budget {
    fn of(facts: &Facts<'_>) -> Self {
        let shards = facts.shards.iter();
        let heavy = |shard: &&ShardFacts<'_>| !shard.is_light(facts.options);
        let queues = shards.filter(|shard| shard.shard.id != ShardId::DEFINITIONS);
        let queues = queues.filter(heavy);
        let (mut copying, mut copying_readers) = (0, 0);
        for shard in queues {
            let is_new = |copy: &&Copy| copy.role != Role::Voter && !copy.is_caught_up;
            let copies = shard.copies.iter().filter(is_new);
            for copy in copies.filter(|it| facts.nodes[it.node].is_alive) {
                match facts.is_read_replica(shard.shard, copy.node) {
                    true => copying_readers += 1,
                    false => copying += 1,
                }
            }
        }
        let changing = facts.shards.iter().filter(|shard| shard.is_changing());
        let options = facts.options;
        Self {
            copying: options.copying_max.saturating_sub(copying),
            copying_readers,
            changing: options.changes_max.saturating_sub(changing.count()),
        }
    }

    fn allows(&mut self, reason: Reason, copies: usize) -> bool {
        if reason == Reason::ReadReplicas && copies > 0 && self.copying <= self.copying_readers {
            return false;
        }
        let left = if copies > 0 {
            &mut self.copying
        } else {
            &mut self.changing
        };
        let allowed = *left > 0;
        *left = left.saturating_sub(copies.max(1));
        allowed
    }
}
