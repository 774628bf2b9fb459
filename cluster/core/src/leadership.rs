//! The policy for leadership: which voters may lead a shard, and which of them should.
//!
//! Resignations, placement, shutdowns and the operator's command all use [`standing`] and
//! [`successor`]. `placement/backoff.rs` delays a move that keeps being undone.
//!
//! Invariant: the policy only chooses among leaders. Raft elects any voter in the end, so a shard
//! whose voters are all barred still gets one.

use std::fmt;

use crate::consensus::Fitness;
use crate::ids::{NodeId, ReplicaId, ShardId};
use crate::status::ShardStatus;

/// A reason why a voter should not lead, from the mildest to the worst. The numbers are sent to
/// other nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Impediment {
    Unsteady = 10,
    SlowDisk = 20,
    FullDisk = 30,
    Draining = 40,
    /// This impediment and the following ones bar a voter.
    PoorLinks = 50,
    HungDisk = 60,
    OldDefinitions = 70,
    SkewedClock = 80,
    /// The leader has entries that its followers' full disks do not take. Its successor lacks them,
    /// so that settles can be committed again.
    Stuck = 90,
    Lagging = 100,
    Stopping = 110,
    Unreachable = 120,
}

/// The label and the description of each impediment.
const IMPEDIMENTS: [(Impediment, &str, &str); 12] = [
    (Impediment::Unsteady, "unsteady", "keeps failing"),
    (Impediment::SlowDisk, "slow_disk", "has a slow disk"),
    (Impediment::FullDisk, "full_disk", "has a full disk"),
    (Impediment::Draining, "draining", "is being drained"),
    (
        Impediment::PoorLinks,
        "poor_links",
        "has bad links to most nodes",
    ),
    (Impediment::HungDisk, "hung_disk", "has a hung disk"),
    (
        Impediment::OldDefinitions,
        "old_definitions",
        "lacks definitions",
    ),
    (Impediment::SkewedClock, "skewed_clock", "has a wrong clock"),
    (Impediment::Stuck, "stuck", "cannot commit to full disks"),
    (Impediment::Lagging, "lagging", "is lagging"),
    (Impediment::Stopping, "stopping", "is shutting down"),
    (Impediment::Unreachable, "unreachable", "is unreachable"),
];

impl Impediment {
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        IMPEDIMENTS
            .iter()
            .map(|it| it.0)
            .find(|it| *it as u8 == code)
    }

    fn texts(self) -> (&'static str, &'static str) {
        let row = IMPEDIMENTS.iter().find(|it| it.0 == self);
        row.map_or(("", ""), |it| (it.1, it.2))
    }

    /// Whether it is a fault of the node that lasts for a while.
    #[must_use]
    pub fn is_lasting_fault(self) -> bool {
        matches!(
            self,
            Self::Unsteady | Self::SlowDisk | Self::FullDisk | Self::PoorLinks
        )
    }

    /// How a replica with this impediment behaves in Raft.
    pub(crate) fn fitness(self) -> Fitness {
        match self {
            // These often affect all voters, and a late campaign would then delay each failover.
            Self::SlowDisk | Self::FullDisk | Self::Draining => Fitness::Fit,
            Self::Unsteady => Fitness::Unsteady,
            Self::PoorLinks => Fitness::PoorlyLinked,
            Self::HungDisk => Fitness::Slow,
            _ => Fitness::Unfit,
        }
    }
}

/// Completes a sentence about a node.
impl fmt::Display for Impediment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.texts().1)
    }
}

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

/// Why a shard's leadership has moved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// The leader is the only member.
    Start,
    /// The shard had no leader, or its leader was silent.
    Election,
    /// Placement or an operator prefers the new leader.
    Preferred,
    /// The previous leader's replica is moving to another node.
    Moved,
    /// The previous leader has this impediment.
    Impeded(Impediment),
    /// Nodes of the previous release do not send their reasons.
    Unknown,
}

impl Reason {
    #[must_use]
    pub fn code(self) -> u8 {
        match self {
            Self::Unknown => 0,
            Self::Election => 1,
            Self::Preferred => 2,
            Self::Moved => 3,
            Self::Start => 4,
            Self::Impeded(it) => it as u8,
        }
    }

    #[must_use]
    pub fn from_code(code: u8) -> Self {
        let plain = [Self::Start, Self::Election, Self::Preferred, Self::Moved];
        let found = plain.into_iter().find(|it| it.code() == code);
        found
            .or_else(|| Impediment::from_code(code).map(Self::Impeded))
            .unwrap_or(Self::Unknown)
    }

    /// The value of a metric's label.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Election => "election",
            Self::Preferred => "preferred",
            Self::Moved => "moved",
            Self::Impeded(it) => it.texts().0,
            Self::Unknown => "unknown",
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start => f.write_str("the leader has the only replica"),
            Self::Election => f.write_str("the shard had no working leader"),
            Self::Preferred => f.write_str("placement or an operator prefers the new leader"),
            Self::Moved => f.write_str("the previous leader's replica is moving"),
            Self::Impeded(it) => write!(f, "the previous leader {it}"),
            Self::Unknown => f.write_str("the reason is unknown until all nodes are upgraded"),
        }
    }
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
