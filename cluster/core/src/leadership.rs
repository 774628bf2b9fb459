//! The policy for leadership: which voters may lead a shard, and which of them should.
//!
//! Resignations, placement, shutdowns and the operator's command all use [`standing`] and
//! [`successor`]. `placement/backoff.rs` delays a move that keeps being undone.
//!
//! Invariant: the policy only chooses among leaders. Raft elects any voter in the end, so a shard
//! whose voters are all barred still gets one.

use crate::ids::{NodeId, ReplicaId, ShardId};
pub use crate::impediment::{Impediment, Reason};
use crate::status::ShardStatus;

/// A better standing is smaller.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Standing {
    Eligible,
    /// The voter leads only if no other one is better.
    LastResort(Impediment),
    /// The voter gets no leadership, and a leader resigns.
    Barred(Impediment),
}

impl Standing {
    fn of(worst: Option<Impediment>) -> Self {
        match worst {
            None => Self::Eligible,
            Some(it) if it < Impediment::PoorLinks => Self::LastResort(it),
            Some(it) => Self::Barred(it),
        }
    }

    #[must_use]
    pub fn impediment(self) -> Option<Impediment> {
        match self {
            Self::Eligible => None,
            Self::LastResort(it) | Self::Barred(it) => Some(it),
        }
    }
}

/// Gives an impediment of a node that a shard's status does not show.
pub type Known<'a> = &'a dyn Fn(NodeId) -> Option<Impediment>;

/// The standing of a voter, according to the status of the shard's leader.
#[must_use]
pub fn standing(status: &ShardStatus, voter: ReplicaId, known: Known<'_>) -> Standing {
    let health = &status.health;
    let reported = health.impediments.iter().filter(|it| it.0 == voter);
    let lagging = health
        .lagging
        .contains(&voter)
        .then_some(Impediment::Lagging);
    let all = reported
        .map(|it| it.1)
        .chain(lagging)
        .chain(known(voter.node()));
    Standing::of(all.max())
}

/// The best of the `candidates`, with its standing. Among equals, that is the `preferred` one if it
/// is eligible, then the current leader, and then one that has all committed entries.
#[must_use]
pub fn successor(
    status: &ShardStatus,
    candidates: &[ReplicaId],
    preferred: Option<ReplicaId>,
    known: Known<'_>,
) -> Option<(ReplicaId, Standing)> {
    // Each shard starts at another candidate, which spreads the leaderships over equal ones.
    let first = status.shard.0 as usize % candidates.len().max(1);
    let rotated = candidates[first..].iter().chain(&candidates[..first]);
    let standings = rotated.map(|it| (*it, standing(status, *it, known)));
    standings.min_by_key(|&(voter, standing)| {
        let is_preferred = Some(voter) == preferred && standing == Standing::Eligible;
        let leads = Some(voter) == status.replica;
        (
            standing,
            !is_preferred,
            !leads,
            !status.is_up_to_date(voter),
        )
    })
}

/// An event of a shard's leadership, for logs and metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderChange {
    pub shard: ShardId,
    pub reason: Reason,
    pub stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// This node has begun to transfer its leadership.
    Offered { to: NodeId },
    /// This node has dropped a transfer, because the target is barred.
    Dropped { to: NodeId, because: Impediment },
    /// This node has become the leader.
    Began,
}

#[cfg(test)]
mod tests {
    use super::Impediment::*;
    use super::*;
    use crate::consensus::Members;
    use crate::ids::{Index, Term};
    use crate::impediment::IMPEDIMENTS;
    use crate::status::ShardHealth;

    fn id(node: u64) -> ReplicaId {
        ReplicaId::new(NodeId(node), 1)
    }

    /// The choice if node 1 leads, node 2 is preferred, and node 3 is the third voter.
    fn choice(shard: u32, impediments: &[(u64, Impediment)]) -> u64 {
        let voters = vec![id(1), id(2), id(3)];
        let status = ShardStatus {
            shard: ShardId(shard),
            replica: Some(id(1)),
            leader: Some((Term(1), NodeId(1))),
            matched: voters.iter().map(|it| (*it, Index(1))).collect(),
            members: Members {
                voters: voters.clone(),
                ..Members::default()
            },
            applied: (Index(1), Term(1)),
            committed: Index(1),
            last: (Index(1), Term(1)),
            health: ShardHealth {
                impediments: impediments.iter().map(|it| (id(it.0), it.1)).collect(),
                ..ShardHealth::default()
            },
        };
        let chosen = successor(&status, &voters, Some(id(2)), &|_| None);
        chosen.expect("has candidates").0.node().0
    }

    #[test]
    fn best_standing_leads_and_equal_faults_move_nothing() {
        for (impediments, expected) in [
            (&[][..], 2),
            (&[(2, SlowDisk)], 1),
            (&[(1, SlowDisk), (2, Unreachable)], 3),
            (&[(1, FullDisk), (2, FullDisk), (3, FullDisk)], 1),
            (&[(1, FullDisk), (2, PoorLinks), (3, Unsteady)], 3),
            (
                &[(1, Unsteady), (1, FullDisk), (2, SlowDisk), (3, Stopping)],
                2,
            ),
        ] {
            assert!(
                (0..3).all(|it| choice(it, impediments) == expected),
                "{impediments:?}"
            );
        }
    }

    #[test]
    fn shards_spread_over_equal_successors() {
        let faults = [(1, FullDisk), (2, SlowDisk), (3, SlowDisk)];
        assert_eq!([0, 1, 2].map(|it| choice(it, &faults)), [2, 2, 3]);
    }

    #[test]
    fn each_reason_has_its_own_code_and_label() {
        let plain = [
            Reason::Unknown,
            Reason::Start,
            Reason::Election,
            Reason::Preferred,
            Reason::Moved,
        ];
        let all = Vec::from_iter(
            plain
                .into_iter()
                .chain(IMPEDIMENTS.map(|it| Reason::Impeded(it.0))),
        );
        assert!(all.iter().all(|it| Reason::from_code(it.code()) == *it));
        let labels = std::collections::BTreeSet::from_iter(all.iter().map(|it| it.label()));
        assert_eq!(labels.len(), all.len());
    }
}
