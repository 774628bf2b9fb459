//! Judges whether nodes can be stopped, drained or removed, for all tools that guard a change.
//!
//! Invariants:
//! - The remaining majority of each shard consists of voters that are caught up, have no
//!   [`Defect`], and are connected without the stopped node.
//! - The only relay between two running nodes is never safe to stop.
//! - A full or unsteady node never waits for a node whose defect is no worse than its own, so that
//!   one of them can always be stopped for its repair.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::Facts;
use super::{Cluster, Node, NodeState, Options, Shard, target};
use crate::consensus::Members;
use crate::ids::{NodeId, ReplicaId, ShardId, Time};
use crate::lane::PeerStatus;
use crate::members::Directory;

/// The maximum number of causes in a description.
const CAUSES_NAMED: usize = 5;

/// Why a majority cannot rely on a node. The worst defect comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Defect {
    Down,
    Stopping,
    DiskFull,
    Unsteady,
}

/// Why the remaining nodes are not enough.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RiskCause {
    Defect(Defect, NodeId),
    /// The link between these nodes is broken, and no relay would remain.
    Separated(NodeId, NodeId),
    Lagging(NodeId),
    NoLeader,
    TooFewVoters,
}

/// The harm that a stop or a removal would do.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StopRisk {
    /// The shards that some or all clients could not use.
    pub shards: Vec<ShardId>,
    pub causes: BTreeSet<RiskCause>,
}

impl RiskCause {
    /// A clause such as "the disk of n3 is full".
    #[must_use]
    pub fn describe(self, directory: &Directory) -> String {
        let is_unique = |name: &str| directory.members().filter(|it| it.1.name == name).count() < 2;
        let name = |id: NodeId| match directory.nodes.get(&id) {
            Some(row) if is_unique(&row.value.name) => row.value.name.clone(),
            Some(row) => format!("{} (node {id})", row.value.name),
            None => format!("node {id}"),
        };
        match self {
            Self::Defect(Defect::Down, id) => format!("{} does not respond", name(id)),
            Self::Defect(Defect::Stopping, id) => format!("{} is shutting down", name(id)),
            Self::Defect(Defect::DiskFull, id) => format!("the disk of {} is full", name(id)),
            Self::Defect(Defect::Unsteady, id) => format!("{} keeps failing", name(id)),
            Self::Separated(one, other) => format!(
                "{} and {} have no working link, and would have no relay",
                name(one),
                name(other)
            ),
            Self::Lagging(id) => format!("{} has not caught up", name(id)),
            Self::NoLeader => "a shard has no leader".to_owned(),
            Self::TooFewVoters => "too few voters would remain".to_owned(),
        }
    }
}

impl StopRisk {
    /// The most important causes, as clauses that can follow "because".
    #[must_use]
    pub fn describe(&self, directory: &Directory) -> String {
        let causes = self.causes.iter().take(CAUSES_NAMED);
        Vec::from_iter(causes.map(|it| it.describe(directory))).join("; ")
    }

    /// Returns `None` if no shard has a cause.
    fn of(shards: impl Iterator<Item = (ShardId, Vec<RiskCause>)>) -> Option<Self> {
        let mut risk = Self::default();
        for (shard, causes) in shards.filter(|it| !it.1.is_empty()) {
            risk.shards.push(shard);
            risk.causes.extend(causes);
        }
        (!risk.shards.is_empty()).then_some(risk)
    }
}

impl Cluster {
    /// A node's worst defect.
    #[must_use]
    pub fn defect(&self, node: &Node) -> Option<Defect> {
        let id = &node.id;
        let own = self.peers.get(id);
        if node.down_since.is_some() {
            Some(Defect::Down)
        } else if crate::broken!("stop_ignores_partial_faults") {
            None
        } else if own.is_some_and(|it| it.is_stopping) {
            Some(Defect::Stopping)
        } else if node.disk.is_some_and(|it| it.free_bytes.is_none())
            || self.peers.values().any(|it| it.full.contains(id))
        {
            Some(Defect::DiskFull)
        } else {
            let is_unsteady = self.peers.values().any(|it| it.unsteady.contains_key(id));
            is_unsteady.then_some(Defect::Unsteady)
        }
    }

    /// Whether both nodes list each other. A node whose lane has ended reports no list.
    fn is_mutual(
        &self,
        one: NodeId,
        other: NodeId,
        list: fn(&PeerStatus) -> &BTreeSet<NodeId>,
    ) -> bool {
        let lists = |node, peer| {
            self.peers
                .get(&node)
                .is_none_or(|it| list(it).contains(&peer))
        };
        one == other
            || (lists(one, other) && lists(other, one))
            || crate::broken!("stop_ignores_partial_faults")
    }
}

/// The nodes that would still run after some are lost.
struct Survivors<'a> {
    cluster: &'a Cluster,
    lost: &'a [NodeId],
    /// The running nodes, with their defects unless those are tolerated.
    running: BTreeMap<NodeId, Option<Defect>>,
    /// The pairs of running nodes that would lose their last relay.
    separated: Vec<(NodeId, NodeId)>,
}

impl<'a> Survivors<'a> {
    fn new(cluster: &'a Cluster, lost: &'a [NodeId]) -> Self {
        let nodes = cluster.nodes.iter().map(|it| (it.id, cluster.defect(it)));
        let of_lost = Option::<Vec<_>>::from_iter(
            nodes
                .clone()
                .filter(|it| lost.contains(&it.0))
                .map(|it| it.1),
        );
        let mildest = of_lost.and_then(|it| it.into_iter().max());
        let counts = |defect: &Defect| mildest.is_none_or(|it| *defect < it.max(Defect::DiskFull));
        let running = nodes.filter(|it| !lost.contains(&it.0) && it.1 != Some(Defect::Down));
        let mut survivors = Self {
            cluster,
            lost,
            running: running
                .map(|(id, defect)| (id, defect.filter(counts)))
                .collect(),
            separated: Vec::new(),
        };
        let separated = pairs(survivors.running.keys().copied()).filter(|&(one, other)| {
            !survivors.are_connected(one, other)
                && lost.iter().any(|via| survivors.relays(*via, one, other))
        });
        survivors.separated = separated.collect();
        survivors
    }

    fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        self.cluster.is_mutual(one, other, |it| &it.direct)
    }

    fn relays(&self, via: NodeId, one: NodeId, other: NodeId) -> bool {
        self.cluster.is_mutual(one, other, |it| &it.reached)
            && self.are_linked(one, via)
            && self.are_linked(via, other)
    }

    fn are_connected(&self, one: NodeId, other: NodeId) -> bool {
        // A relay needs no disk space.
        let mut relays = self
            .running
            .iter()
            .filter(|it| matches!(it.1, None | Some(Defect::DiskFull)));
        self.are_linked(one, other) || relays.any(|(via, _)| self.relays(*via, one, other))
    }

    /// Why these members would have no working majority. It is empty if they would have one.
    fn against_majority(&self, members: &Members, lagging: &[ReplicaId]) -> Vec<RiskCause> {
        let mut causes = Vec::new();
        let mut reliable = BTreeSet::new();
        for id in voters(members).filter(|it| !self.lost.contains(&it.node())) {
            let node = id.node();
            if let Some(defect) = *self.running.get(&node).unwrap_or(&Some(Defect::Down)) {
                causes.push(RiskCause::Defect(defect, node));
            } else if lagging.contains(&id) {
                causes.push(RiskCause::Lagging(node));
            } else {
                reliable.insert(id);
            }
        }
        let nodes = reliable.iter().map(|it| it.node());
        let can_lead = |leader| {
            members.is_quorum(|id| reliable.contains(&id) && self.are_connected(leader, id.node()))
        };
        if nodes.clone().any(can_lead) {
            return Vec::new();
        }
        let separated = pairs(nodes).filter(|it| !self.are_connected(it.0, it.1));
        causes.extend(separated.map(|(one, other)| RiskCause::Separated(one, other)));
        if causes.is_empty() {
            causes.push(RiskCause::TooFewVoters);
        }
        causes
    }

    /// The broken links that would separate some clients from a possible leader of the shard.
    fn against_clients(&self, shard: &Shard) -> Vec<RiskCause> {
        let affected = self
            .separated
            .iter()
            .filter(|it| votes(shard, it.0) || votes(shard, it.1));
        affected
            .map(|it| RiskCause::Separated(it.0, it.1))
            .collect()
    }
}

fn pairs(nodes: impl Iterator<Item = NodeId> + Clone) -> impl Iterator<Item = (NodeId, NodeId)> {
    let all = nodes
        .clone()
        .flat_map(move |one| nodes.clone().map(move |other| (one, other)));
    all.filter(|(one, other)| one < other)
}

fn voters(members: &Members) -> impl Iterator<Item = ReplicaId> {
    members.voters.iter().chain(&members.outgoing).copied()
}

fn votes(shard: &Shard, node: NodeId) -> bool {
    voters(&shard.members).any(|it| it.node() == node)
}

/// The nodes of a zone.
#[must_use]
pub fn nodes_of_zone(cluster: &Cluster, zone: &str) -> Vec<NodeId> {
    let nodes = cluster.nodes.iter().filter(|node| node.zone == zone);
    nodes.map(|node| node.id).collect()
}

/// The shards that have a majority now, and would lose it if these nodes failed.
#[must_use]
pub fn quorum_risk(cluster: &Cluster, lost: &[NodeId]) -> Vec<ShardId> {
    let now = Survivors::new(cluster, &[]);
    let later = Survivors::new(cluster, lost);
    let shards = cluster.shards.iter().filter(|shard| {
        let works = |it: &Survivors<'_>| {
            it.against_majority(&shard.members, &shard.lagging)
                .is_empty()
        };
        (shard.leader.is_some() || works(&now)) && !works(&later)
    });
    shards.map(|shard| shard.id).collect()
}

/// Why a node should not be stopped now, or `None` if that is safe. The only node of a cluster is
/// always safe to stop, because waiting would not help.
#[must_use]
pub fn stop_risk(cluster: &Cluster, node: NodeId) -> Option<StopRisk> {
    let members = cluster.nodes.iter();
    if members.filter(|it| it.state != NodeState::Removed).count() < 2 {
        return None;
    }
    let lost = [node];
    let survivors = Survivors::new(cluster, &lost);
    StopRisk::of(cluster.shards.iter().map(|shard| {
        let mut causes = survivors.against_clients(shard);
        if votes(shard, node) {
            causes.extend(survivors.against_majority(&shard.members, &shard.lagging));
            // Only a leader knows which replicas have caught up.
            causes.extend(shard.leader.is_none().then_some(RiskCause::NoLeader));
        }
        (shard.id, causes)
    }))
}

/// Why a healthy node should not be drained now. A drained node still votes and relays, so the only
/// risk is that its clients and leaderships would have to move to a node with a defect.
#[must_use]
pub fn drain_risk(cluster: &Cluster, node: NodeId) -> Option<RiskCause> {
    let active = cluster
        .nodes
        .iter()
        .filter(|it| it.state == NodeState::Active);
    let healthy = active.clone().filter(|it| cluster.defect(it).is_none());
    if !healthy.map(|it| it.id).eq([node]) {
        return None;
    }
    let mut running = active.filter(|it| it.down_since.is_none());
    running.find_map(|it| Some(RiskCause::Defect(cluster.defect(it)?, it.id)))
}

/// Why these nodes should not be removed now, or `None` if that is safe. A shard needs a majority
/// to change its members, and a working majority among the voters that it has afterwards.
#[must_use]
pub fn removal_risk(
    cluster: &Cluster,
    options: &Options,
    now: Time,
    nodes: &[NodeId],
) -> Option<StopRisk> {
    let mut without = cluster.clone();
    for known in without
        .nodes
        .iter_mut()
        .filter(|known| nodes.contains(&known.id))
    {
        known.state = NodeState::Removed;
    }
    let facts = Facts::new(&without, options, now);
    let before = Survivors::new(cluster, &[]);
    let after = Survivors::new(cluster, nodes);
    let targets = target::all(&facts);
    StopRisk::of(facts.shards.iter().zip(&targets).map(|(current, target)| {
        let shard = current.shard;
        let mut causes = after.against_clients(shard);
        if nodes.iter().any(|node| votes(shard, *node)) {
            let voters = target
                .voters
                .iter()
                .map(|at| ReplicaId::new(facts.nodes[*at].id, 0));
            let planned = Members {
                voters: voters.collect(),
                ..Members::default()
            };
            // A shard has no plan while it changes, and all its voters may be among many `nodes`.
            let has_plan = current.can_change() || nodes.len() == 1;
            causes.extend(match current.has_majority && has_plan {
                true => after.against_majority(&planned, &[]),
                false => before.against_majority(&shard.members, &[]),
            });
        }
        (shard.id, causes)
    }))
}
