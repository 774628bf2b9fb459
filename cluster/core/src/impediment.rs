//! The reasons why a voter should not lead, and why a leadership has moved.

use std::fmt;

use crate::consensus::Fitness;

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
pub(crate) const IMPEDIMENTS: [(Impediment, &str, &str); 12] = [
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
            Self::Start => f.write_str("the leader had the only replica when it began"),
            Self::Election => f.write_str("the shard had no working leader"),
            Self::Preferred => f.write_str("placement or an operator prefers the new leader"),
            Self::Moved => f.write_str("the previous leader's replica is moving"),
            Self::Impeded(it) => write!(f, "the previous leader {it}"),
            Self::Unknown => f.write_str("the reason is unknown until all nodes are upgraded"),
        }
    }
}
