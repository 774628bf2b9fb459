//! Precomputed inputs for placement: indexed nodes, and replicas with their roles.

use std::collections::{BTreeMap, BTreeSet};

use super::{Cluster, Node, NodeState, Options, Shard};
use crate::ids::{NodeId, ReplicaId, ShardId, Time};
use crate::members::Wanted;

/// New replicas leave this fraction of a node's space for messages to publishers.
const HEADROOM_ONE_IN: u64 = 5;
/// A shard up to this size is copied almost instantly.
const LIGHT_BYTES_MAX: u64 = 16 << 20;

pub(super) struct Facts<'a> {
    pub(super) options: &'a Options,
    /// The nodes, sorted by id. The rest of placement refers to a node by its position here.
    pub(super) nodes: Vec<NodeFacts>,
    pub(super) shards: Vec<ShardFacts<'a>>,
    pub(super) zones: usize,
    /// The number of read replicas, for the shards that have any.
    readers: BTreeMap<ShardId, usize>,
}

#[derive(Clone, Copy)]
pub(super) struct NodeFacts {
    pub(super) id: NodeId,
    pub(super) zone: usize,
    pub(super) is_alive: bool,
    pub(super) is_draining: bool,
    pub(super) is_removed: bool,
    /// The node has been down for longer than the replacement delay.
    pub(super) is_gone: bool,
    /// The node may get new replicas and leaderships.
    pub(super) receives: bool,
    /// The node is leaving, and may still be a member of a queue shard. It keeps its replica of
    /// shard 0 until then, because the rows tell it its remaining steps.
    pub(super) lingers: bool,
    /// The bytes of new replicas that its disk can take. `None` means not even an empty replica.
    pub(super) space: Option<u64>,
}

impl NodeFacts {
    /// Whether the node's replicas should move elsewhere.
    pub(super) fn is_bad(&self) -> bool {
        self.is_removed || self.is_gone
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    Voter,
    Learner,
    /// The replica is in the row, but is not a member yet.
    Assigned,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Copy {
    pub(super) replica: ReplicaId,
    pub(super) node: usize,
    pub(super) role: Role,
    /// The replica is alive, and has nearly all committed entries.
    pub(super) is_caught_up: bool,
    /// The replica is a member that is no longer in the row, and is not needed as a substitute for
    /// an unusable replica of the row.
    pub(super) is_replaced: bool,
}

pub(super) struct ShardFacts<'a> {
    pub(super) shard: &'a Shard,
    /// The replicas, sorted by id. Of two on one node, the newer comes last.
    pub(super) copies: Vec<Copy>,
    /// The position of the leader in `copies`, if it is alive.
    pub(super) leader: Option<usize>,
    /// The node of the preferred leader.
    pub(super) leads: Option<usize>,
    pub(super) alive: usize,
    pub(super) has_majority: bool,
}

impl<'a> Facts<'a> {
    pub(super) fn new(cluster: &'a Cluster, options: &'a Options, now: Time) -> Self {
        let mut zones = BTreeMap::new();
        let mut nodes: BTreeMap<NodeId, NodeFacts> = BTreeMap::new();
        for node in &cluster.nodes {
            let next = zones.len();
            let zone = *zones.entry(node.zone.as_str()).or_insert(next);
            nodes.insert(node.id, node_facts(node, zone, options, now));
        }
        // A node without a row counts as removed.
        let replicas = cluster.shards.iter().flat_map(|shard| &shard.replicas);
        let members = cluster.shards.iter().flat_map(|shard| shard.members.all());
        for id in replicas.map(|replica| replica.id).chain(members) {
            nodes.entry(id.node()).or_insert_with(|| NodeFacts {
                id: id.node(),
                zone: 0,
                is_alive: false,
                is_draining: false,
                is_removed: true,
                is_gone: true,
                receives: false,
                space: None,
                lingers: false,
            });
        }
        let queues = cluster.shards.iter();
        let queues = queues.filter(|shard| shard.id != ShardId::DEFINITIONS);
        // Only a shard's leader knows its actual members. The row has only the intended ones.
        let mut unled = queues.clone().filter(|shard| shard.leader.is_none());
        let is_unsure = unled.any(|shard| !shard.id.is_unlogged());
        let has_queues: BTreeSet<NodeId> = queues
            .flat_map(|shard| {
                let rows = shard.replicas.iter().map(|replica| replica.id);
                rows.chain(shard.members.all())
            })
            .map(ReplicaId::node)
            .collect();
        for (id, node) in &mut nodes {
            // A removed node counts as leaving even while it is briefly down. Otherwise it would
            // never learn of its removal.
            let is_leaving = node.is_removed && !node.is_gone;
            node.lingers = is_leaving && (is_unsure || has_queues.contains(id));
        }
        let nodes: Vec<_> = nodes.into_values().collect();
        let shards = cluster.shards.iter();
        let shards = shards.filter(|shard| !shard.id.is_unlogged());
        let mut shards: Vec<_> = shards
            .map(|shard| ShardFacts::new(shard, &nodes, options))
            .collect();
        shards.sort_by_key(|facts| facts.shard.id);
        let kept = nodes.iter().filter(|node| !node.is_removed);
        let kept_zones = BTreeSet::from_iter(kept.map(|node| node.zone)).len();
        let readers = cluster.read_replicas.iter().map(|(shard, wanted)| {
            let by_zone = if wanted.per_zone { kept_zones } else { 0 };
            (*shard, by_zone.max(wanted.count.into()))
        });
        Self {
            options,
            readers: readers.collect(),
            zones: zones.len().max(1),
            nodes,
            shards,
        }
    }

    /// The numbers of replicas and of voters that a shard should have.
    pub(super) fn wanted(&self, shard: ShardId) -> (usize, usize) {
        let (copies, voters) = self.ideal_sizes(shard);
        let usable = self.nodes.iter().filter(|node| !node.is_bad()).count();
        // Fewer voters can be safer. Three live voters tolerate one more failure, but five voters
        // of which two are down tolerate none.
        let fewer = odd(usable.min(voters));
        let left = usable.saturating_sub(majority(voters));
        let is_better = fewer >= 3 && fewer - majority(fewer) > left;
        (copies, if is_better { fewer } else { voters })
    }

    /// The number of replicas that a shard needs without its read replicas.
    pub(super) fn required(&self, shard: ShardId) -> usize {
        let (copies, _) = self.ideal_sizes(shard);
        match self.readers.contains_key(&shard) {
            true => copies.min(self.options.replication.max(1)),
            false => copies,
        }
    }

    /// Whether the shard's row assigns this node a replica beyond the required ones.
    pub(super) fn is_read_replica(&self, shard: &Shard, node: usize) -> bool {
        let Wanted { voters, learners } = &shard.wanted;
        shard.id != ShardId::DEFINITIONS
            && voters.len() + learners.len() > self.options.replication
            && learners.contains(&self.nodes[node].id)
    }

    /// Whether the node's replica of a shard should move elsewhere.
    pub(super) fn is_bad_for(&self, shard: ShardId, node: usize) -> bool {
        let node = &self.nodes[node];
        node.is_bad() && !(node.lingers && shard == ShardId::DEFINITIONS)
    }

    /// The numbers of replicas and of voters that a shard would have if no node were down.
    pub(super) fn ideal_sizes(&self, shard: ShardId) -> (usize, usize) {
        let kept = self.nodes.iter().filter(|node| !node.is_removed);
        // At least one node is counted, so that the last node keeps its replicas even if it is
        // removed.
        let usable_nodes = kept.count().max(1);
        if shard == ShardId::DEFINITIONS {
            let voters = usable_nodes.min(self.options.definitions_voters.max(1));
            let lingering = self.nodes.iter().filter(|node| node.lingers).count();
            return (usable_nodes + lingering, odd(voters));
        }
        let readers = self.readers.get(&shard).copied().unwrap_or(0);
        let size = self.options.shard_size(usable_nodes);
        (usable_nodes.min(size.replicas + readers), size.voters)
    }
}

fn node_facts(node: &Node, zone: usize, options: &Options, now: Time) -> NodeFacts {
    let down_millis = node.down_since.map(|since| now.0.saturating_sub(since.0));
    NodeFacts {
        id: node.id,
        zone,
        is_alive: node.down_since.is_none(),
        is_draining: node.state == NodeState::Draining,
        is_removed: node.state == NodeState::Removed,
        is_gone: down_millis.is_some_and(|millis| millis >= options.replace_after_millis),
        receives: node.state == NodeState::Active && node.down_since.is_none(),
        lingers: false,
        space: node.disk.map_or(Some(u64::MAX), |disk| {
            let headroom = disk.free_bytes?.saturating_add(disk.live_bytes) / HEADROOM_ONE_IN;
            Some(disk.free_bytes?.saturating_sub(headroom))
        }),
    }
}

impl<'a> ShardFacts<'a> {
    fn new(shard: &'a Shard, nodes: &[NodeFacts], options: &Options) -> Self {
        let members = &shard.members;
        let rows: BTreeMap<_, _> = shard.replicas.iter().map(|it| (it.id, it)).collect();
        let mut ids: Vec<_> = rows.keys().copied().chain(members.all()).collect();
        ids.sort_unstable();
        ids.dedup();
        let mut copies = Vec::with_capacity(ids.len());
        for id in ids {
            let learns = members.learners.contains(&id) || members.learners_next.contains(&id);
            let role = if members.voters.contains(&id) {
                Role::Voter
            } else if learns {
                Role::Learner
            } else if members.outgoing.contains(&id) {
                continue;
            } else {
                Role::Assigned
            };
            let row = rows.get(&id);
            let matched = row.and_then(|row| row.matched);
            let enough = shard.committed.0.saturating_sub(options.lag_entries_max);
            let node = position_of(nodes, id.node());
            let leads = shard.leader == Some(id.node()) && role == Role::Voter;
            let has_all = leads
                || matched
                    .is_some_and(|matched| matched.0 >= enough && !shard.lagging.contains(&id));
            copies.push(Copy {
                replica: id,
                node,
                role,
                is_caught_up: nodes[node].is_alive && role != Role::Assigned && has_all,
                is_replaced: false,
            });
        }
        let is_known = |copy: &Copy| rows.contains_key(&copy.replica);
        let bad = copies.iter().filter(|copy| is_known(copy));
        let mut needed = bad.filter(|copy| nodes[copy.node].is_bad()).count();
        for copy in copies
            .iter_mut()
            .filter(|copy| !rows.contains_key(&copy.replica))
        {
            copy.is_replaced = needed == 0;
            needed = needed.saturating_sub(1);
        }
        let leader = copies.iter().position(|copy| {
            let node = &nodes[copy.node];
            Some(node.id) == shard.leader && node.is_alive && copy.role == Role::Voter
        });
        let is_alive = |id: &&ReplicaId| nodes[position_of(nodes, id.node())].is_alive;
        let alive = members.voters.iter().filter(is_alive).count();
        let outgoing = members.outgoing.iter().filter(is_alive).count();
        let has_majority = alive >= majority(members.voters.len())
            && (members.outgoing.is_empty() || outgoing >= majority(members.outgoing.len()));
        let leads = shard.wanted.voters.first();
        let leads = leads.and_then(|id| nodes.binary_search_by_key(id, |node| node.id).ok());
        Self {
            shard,
            copies,
            leader,
            leads,
            alive,
            has_majority,
        }
    }

    /// The position of the newest replica on a node.
    pub(super) fn on(&self, node: usize) -> Option<usize> {
        self.copies.iter().rposition(|copy| copy.node == node)
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = usize> + '_ {
        let copies = self.copies.iter().enumerate();
        copies.filter_map(|(at, copy)| (copy.role == Role::Voter).then_some(at))
    }

    /// Whether a membership change is in progress.
    pub(super) fn is_changing(&self) -> bool {
        self.shard.is_busy || !self.shard.members.outgoing.is_empty()
    }

    /// Whether the shard is so small that a replica is copied almost instantly.
    pub(super) fn is_light(&self, options: &Options) -> bool {
        self.leader.is_some()
            && self.shard.committed.0 <= options.lag_entries_max
            && self.shard.weight <= LIGHT_BYTES_MAX
    }

    /// Whether the shard has a majority and a leader, and no change in progress.
    pub(super) fn can_change(&self) -> bool {
        self.has_majority && self.leader.is_some() && !self.is_changing()
    }
}

/// The position of a node in `nodes`.
fn position_of(nodes: &[NodeFacts], id: NodeId) -> usize {
    let found = nodes.binary_search_by_key(&id, |node| node.id);
    found.expect("every node that a shard names was listed")
}

/// The size of a majority of this many voters.
pub(super) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// The largest odd number up to `count`, or 0.
pub(super) fn odd(count: usize) -> usize {
    count.saturating_sub(usize::from(count.is_multiple_of(2)))
}
