//! Disks that hang or are full, this node's and others' (rule 6), clocks that are wrong, and nodes
//! that lack definitions which others act on.
//!
//! Always holds:
//! - a lane whose clock on the wall is off the others' (rule 12) leads nothing that somebody else
//!   could lead, for as long as that lasts; nor does one that had to refuse batches, because it
//!   lacks their definitions, lead queues;
//! - one whose oldest write has not come back for `STALLED_MICROS` takes no lead, and gives those
//!   away that a voter with a faster disk can have;
//! - who is unfit to lead votes like any other;
//! - a node whose disk is full does not lead the definitions while another voter has room;
//! - a leader takes no publishes while the disk of one of its shard's voters has no room, as far
//!   as it was told: settles, votes and claims still find room there.

use std::collections::{BTreeMap, BTreeSet};

use super::{Lane, queue_at};
use crate::consensus::{Fitness, Members};
use crate::ids::{Instant, NodeId, ShardId};
use crate::machine::Machine;
use crate::peer_message::{Mail, PeerMessage};
use crate::rows::Version;

/// A write or sync that takes longer than this means a disk that hangs.
const STALLED_MICROS: u64 = 500_000;
/// For so long it counts that others have shown definitions which this node lacks.
const LAG_MILLIS: u64 = 10_000;
/// How often others are told whether there is room, though nothing has changed: word may be lost.
const TELL_MILLIS: u64 = 1_000;

/// What is known of room on disks.
#[derive(Debug, Default)]
pub(super) struct Room {
    /// Nodes that have said that they have none.
    full: BTreeSet<NodeId>,
    /// Bytes that the others have for publishes; none of them is in `full`.
    bytes: BTreeMap<NodeId, u64>,
    /// What others were told last, and when they are told again.
    told: Option<bool>,
    again_at: Instant,
}

/// Definitions that others have and this node does not, long after they had them.
#[derive(Debug, Default)]
pub(super) struct Lag {
    lacks: Version,
    until: Instant,
}

impl Lag {
    /// A batch came that was made with these definitions, and they did not.
    pub(super) fn shown(&mut self, lacks: Version, now: Instant) {
        self.lacks = lacks;
        self.until = now.plus_millis(LAG_MILLIS);
    }

    pub(super) fn lasts(&self, known: Version, now: Instant) -> bool {
        known < self.lacks && now < self.until
    }
}

impl Room {
    /// Another node's word.
    pub(super) fn heard(&mut self, from: NodeId, bytes: Option<u64>) {
        if let Some(bytes) = bytes {
            self.full.remove(&from);
            self.bytes.insert(from, bytes);
        } else {
            self.full.insert(from);
            self.bytes.remove(&from);
        }
    }

    /// There is no way to the node: what it said last is old.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.full.remove(&node);
        self.bytes.remove(&node);
    }

    /// The next tick tells everybody.
    pub(super) fn tell_again(&mut self) {
        self.told = None;
    }

    /// Whether another voter has said that it has room, and nothing else since.
    fn is_with_any(&self, members: &Members) -> bool {
        let mut voters = members.voters.iter();
        voters.any(|voter| self.bytes.contains_key(&voter.node()))
    }

    /// Whether all voters have room, and this much for themselves.
    fn is_with(&self, members: &Members, bytes: u64) -> bool {
        let mut voters = members.voters.iter().chain(&members.outgoing);
        voters.all(|voter| {
            let node = voter.node();
            let known = self.bytes.get(&node).copied().unwrap_or(u64::MAX);
            !self.full.contains(&node) && known >= bytes
        })
    }

    /// Tells `nodes` how much room this one has.
    fn tell(
        &mut self,
        bytes: Option<u64>,
        nodes: &BTreeSet<NodeId>,
        now: Instant,
        mail: &mut Mail,
    ) {
        let has_room = bytes.is_some();
        if self.told == Some(has_room) && now < self.again_at {
            return;
        }
        let news = self.told != Some(has_room);
        self.told = Some(has_room);
        self.again_at = now.plus_millis(TELL_MILLIS);
        for node in nodes {
            let peer_message = PeerMessage::Room { bytes };
            if news {
                mail.send(*node, ShardId::DEFINITIONS, &peer_message);
            } else {
                mail.send_with_idle_beat(*node, ShardId::DEFINITIONS, &peer_message);
            }
        }
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Whether a shard's voters have room on their disks for a batch of so many bytes; where
    /// another node leads, that one looks.
    pub(super) fn voters_have_room(&self, shard: ShardId, bytes: usize) -> bool {
        let wanted = self.store.log.room_wanted(bytes);
        if (self.room.full.is_empty() && wanted == 0) || shard.is_unlogged() {
            return true;
        }
        let Some(at) = queue_at(shard, &self.options) else {
            return true;
        };
        let consensus = self.queues[at].consensus();
        consensus.leads().is_none() || self.room.is_with(consensus.members(), wanted)
    }

    /// By how many milliseconds this node's clock on the wall is ahead of the median of those that
    /// it knows, if that is too many for it to lead.
    #[must_use]
    pub fn clock_off_millis(&self) -> Option<i64> {
        self.clock.off()
    }

    /// Whether this node is to lead anything: not while its clock is off, or its disk hangs.
    pub(super) fn fitness(&self, now: Instant) -> Fitness {
        if self.clock.off().is_some() {
            Fitness::Unfit
        } else if self.store.log.sync_age(now) > STALLED_MICROS {
            Fitness::Slow
        } else {
            Fitness::Fit
        }
    }

    /// Whether another node lacks definitions that this one has had for long.
    pub(super) fn lags(&self, node: NodeId) -> bool {
        self.shared.known(node) < self.definitions_lease.had()
    }

    /// Whether this node's disk has no room for the definitions, and another voter's has.
    pub(super) fn definitions_lack_room(&self) -> bool {
        if self.store.log.room_for_publishes().is_some() {
            return false;
        }
        self.room.is_with_any(self.rows[0].consensus().members())
    }

    /// Whether another node would not keep the lead of the shard, for want of room.
    pub(super) fn lacks_room(&self, shard: ShardId, node: NodeId) -> bool {
        shard == ShardId::DEFINITIONS && self.room.full.contains(&node)
    }

    /// Tells other nodes of a full disk.
    pub(super) fn tell_of_room(&mut self, now: Instant) {
        let room = self.store.log.room_for_publishes();
        let mail = &mut self.store.mail;
        self.room.tell(room, &self.nodes, now, mail);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ReplicaId;

    #[test]
    fn where_all_disks_have_filled_up_nobody_is_waited_for_to_lead() {
        let voters = [1, 2, 3].map(|node| ReplicaId::new(NodeId(node), 1));
        let members = Members {
            voters: voters.into_iter().collect(),
            ..Members::default()
        };
        let mut room = Room::default();
        for (node, bytes, expected) in [
            (2, Some(100), true),
            (3, Some(100), true),
            (2, None, true),
            (3, None, false),
            (2, Some(1), true),
        ] {
            room.heard(NodeId(node), bytes);
            assert_eq!(room.is_with_any(&members), expected, "{node}: {bytes:?}");
        }
    }
}
