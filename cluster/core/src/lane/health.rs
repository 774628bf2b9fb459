//! Decides whether this node is fit to lead, given a hung disk (rule 6), clock skew or stale
//! definitions.
//!
//! Invariants:
//! - While its wall clock is skewed (rule 12), a lane leads no shard that another node could lead.
//!   The same applies to queue shards if batches have timed out because the lane lacks their
//!   definitions.
//! - A lane whose oldest write has been pending for `STALLED_MICROS` accepts no leadership, and
//!   transfers its shards to voters with faster disks.
//! - A node that is unfit to lead still votes.

use super::Lane;
use crate::consensus::{Fitness, Members};
use crate::ids::{Instant, NodeId, ReplicaId};
use crate::machine::Machine;
use crate::rows::Version;
use crate::timing::SETTLE_MILLIS;

/// A write or sync that takes longer than this indicates a hung disk.
const STALLED_MICROS: u64 = 500_000;
/// A leader steps down if its followers' full disks have taken none of its entries for this long.
/// The next leader does not have these entries, so that settles can be committed again.
pub(super) const UNCOMMITTED_MICROS_MAX: u64 = 10_000_000;

/// Remembers that this node lacked definitions which other nodes were already using.
#[derive(Debug, Default)]
pub(super) struct DefinitionsLag {
    lacks: Version,
    until: Instant,
}

impl DefinitionsLag {
    /// Records that a batch timed out while it waited for this version of the definitions.
    pub(super) fn note_missing(&mut self, lacks: Version, now: Instant) {
        self.lacks = lacks;
        self.until = now.plus_millis(SETTLE_MILLIS);
    }

    pub(super) fn lasts(&self, known: Version, now: Instant) -> bool {
        known < self.lacks && now < self.until
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// By how many milliseconds this node's wall clock is ahead of the cluster's median, if that
    /// skew makes the node unfit to lead.
    #[must_use]
    pub fn clock_skew_millis(&self) -> Option<i64> {
        self.clock.skew()
    }

    /// A driver calls this before each step, so that a busy lane is not mistaken for a slow disk.
    pub fn set_write_times(&mut self, times: super::WriteTimes) {
        self.store.log.set_write_times(times);
    }

    /// Whether this node should lead shards, given its clock, its disk and its recent failures.
    pub(super) fn fitness(&self, now: Instant) -> Fitness {
        if self.clock.skew().is_some() {
            Fitness::Unfit
        } else if self.store.log.sync_age(now) > STALLED_MICROS {
            Fitness::Slow
        } else if self.peers.is_poorly_linked(self.options.node) {
            Fitness::PoorlyLinked
        } else if self.peers.is_unsteady(self.options.node) {
            Fitness::Unsteady
        } else {
            Fitness::Fit
        }
    }

    /// The members that should not lead a shard. An unsteady node is listed only if a healthy voter
    /// can lead, because it is still a better leader than a node with a full disk.
    pub(super) fn impaired_members(&self, members: &Members) -> Vec<ReplicaId> {
        let is_healthy = |node| {
            (node == self.options.node || self.peers.is_connected(node))
                && !self.is_impaired(node)
                && !self.peers.is_poorly_linked(node)
                && !self.peers.is_unsteady(node)
        };
        let has_healthy_voter = || members.voters.iter().any(|it| is_healthy(it.node()));
        let impaired = members.all().filter(|it| {
            self.is_impaired(it.node())
                || self.peers.is_poorly_linked(it.node())
                || (self.peers.is_unsteady(it.node()) && has_healthy_voter())
        });
        impaired.collect()
    }

    /// Whether another node lacks definitions that this node has had for a second or more.
    pub(super) fn has_old_definitions(&self, node: NodeId) -> bool {
        self.row_sync.version_of(node) < self.definitions_lease.earlier_version()
    }
}
