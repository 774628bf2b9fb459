//! Schedules replica placement. Every node advances the shards that it leads ([`Driver::step`]),
//! and the leader of shard 0 also updates the replica assignments ([`Driver::lay_out`]).
//!
//! The caller supplies the time and executes the results.

use std::collections::{BTreeMap, BTreeSet};

use super::backoff::Backoff;
use super::load::LoadBalancer;
use super::{Change, Obstacle, Options, ReportedState, cluster, layout, removable_node};
use crate::ids::{NodeId, ReplicaId, ShardId, Time};
use crate::lane::{DiskStatus, PeerStatus, ShardStatus};
use crate::leadership::{self, Impediment, Reason};
use crate::members::steps::{self, Step};
use crate::members::{Directory, KEYS_SINCE, NodeState, OLDEST_CLUSTER_VERSION};
use crate::rows::Transaction;
use crate::timing::{LEADERSHIP_KEPT_MILLIS, PROPOSE_AGAIN_MILLIS};

/// The number of shards per leader node that change their members concurrently. The layout limits
/// how many are copied.
const MOVING_MAX: usize = 32;
/// The maximum number of shards that one transaction assigns.
const ASSIGNED_MAX: usize = 256;
/// The rate at which consumers move to other leaders. Their deliveries pause until a shard's claims
/// are restored, which takes seconds if many large shards move together.
const CONSUMERS_PER_MILLI: u64 = 15;
/// Several leaderships are transferred together if their consumers can move within this time.
const TRANSFER_BURST_MILLIS: u64 = 200;

/// A node's report of its version, replicas, disk and peers.
#[derive(Clone, Debug)]
pub struct Report {
    /// The newest cluster version that the node supports.
    pub version: u32,
    pub replicas: Vec<ShardStatus>,
    /// The state of the node's disk. It is `None` if the node's lane has ended.
    pub disk: Option<DiskStatus>,
    /// It is `None` if the node's lane has ended, or if the node is too old to be linked.
    pub peers: Option<PeerStatus>,
}

/// Each node's report, or the reason why it did not respond.
pub type Reports = BTreeMap<NodeId, Result<Report, String>>;

/// One node's current view of the cluster.
#[derive(Debug)]
pub struct View<'a> {
    pub node: NodeId,
    pub directory: &'a Directory,
    /// The other nodes that are connected.
    pub reachable: &'a BTreeSet<NodeId>,
    /// The shards that this node leads.
    pub led: &'a [ShardStatus],
}

/// The next steps of the shards that a node leads.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Steps {
    pub steps: Vec<(ShardId, Step)>,
    /// Further steps will follow soon.
    pub is_busy: bool,
}

/// The decision of the leader of shard 0.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    pub next: Next,
    /// The shards whose placement cannot be corrected, with the reasons.
    pub blocked: Vec<(ShardId, Obstacle)>,
}

/// The next change of the rows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// Every replica is in place.
    Nothing,
    /// Changes are in progress, or are postponed by a limit.
    Wait,
    Propose(Transaction, Purpose),
}

/// The purpose of a change of the rows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// Removes a leaving node that has no replicas left.
    RemoveNode(NodeId),
    /// Cleans up the replicas that are no longer members.
    CleanUpReplicas,
    /// Raises the cluster version to one that all nodes support.
    RaiseVersion(u32),
    /// Removes the CA's key from its row, because all nodes now store it themselves.
    WithdrawKey,
    Assign(Vec<Change>),
}

/// The state that placement keeps on one node between calls.
#[derive(Debug)]
pub struct Driver {
    options: Options,
    /// The unreachable nodes, and when each became unreachable.
    down: BTreeMap<NodeId, Time>,
    /// The last transaction that was proposed to shard 0, and when.
    proposed: Option<(Transaction, Time)>,
    /// The time at which the consumers of earlier transfers will have moved, at the rate
    /// `CONSUMERS_PER_MILLI`.
    moved_at: Time,
    backoff: Backoff,
    load: LoadBalancer,
}

impl Driver {
    #[must_use]
    pub fn new(options: Options) -> Self {
        Self {
            options,
            down: BTreeMap::new(),
            proposed: None,
            moved_at: Time(0),
            backoff: Backoff::default(),
            load: LoadBalancer::default(),
        }
    }

    /// Returns the next steps of the shards that the node leads. Nodes for which `is_leaving` is
    /// true get no leaderships.
    pub fn step(
        &mut self,
        view: &View<'_>,
        is_leaving: impl Fn(NodeId) -> bool,
        now: Time,
    ) -> Steps {
        self.note_down(view, now);
        self.backoff.review(view, now);
        let draining = |node| draining(view.directory, node);
        let rows = &view.directory.replicas;
        let mut steps = steps::all(rows, view.led, view.reachable, MOVING_MAX, &draining);
        let mut waits = false;
        steps.retain(|&(shard, ref step)| {
            let Step::TransferLeadership(to, reason) = *step else {
                return true;
            };
            let is_urgent = matches!(reason, Reason::Impeded(_));
            let has_fault = is_urgent && reason != Reason::Impeded(Impediment::Draining);
            let mut due = self.backoff.due_at(shard, to.node(), is_urgent).0;
            if !has_fault {
                due = due.max(self.moved_at.0.saturating_sub(TRANSFER_BURST_MILLIS));
            }
            if is_leaving(to.node()) {
                return false;
            }
            if now.0 < due {
                waits |= due <= now.0 + LEADERSHIP_KEPT_MILLIS[0];
                return false;
            }
            self.backoff.note_transfer(shard, to.node(), is_urgent, now);
            let status = view.led.iter().find(|it| it.shard == shard);
            let millis = status.map_or(0, |it| it.health.consumers / CONSUMERS_PER_MILLI);
            self.moved_at = Time(self.moved_at.0.max(now.0) + millis);
            true
        });
        let is_busy = waits || !steps.is_empty() || !are_settled(view.directory, view.led.iter());
        Steps { steps, is_busy }
    }

    fn note_down(&mut self, view: &View<'_>, now: Time) {
        let members = view.directory.members().map(|(id, _)| id);
        let is_down = |id: &NodeId| *id != view.node && !view.reachable.contains(id);
        let down: BTreeSet<NodeId> = members.filter(is_down).collect();
        self.down.retain(|id, _| down.contains(id));
        for id in down {
            self.down.entry(id).or_insert(now);
        }
    }

    /// Plans the next change of the rows: assigning replicas, removing an empty node or raising the
    /// cluster version. A recent proposal is not repeated.
    pub fn lay_out(&mut self, directory: &Directory, reports: &Reports, now: Time) -> Plan {
        let mut plan = plan(directory, reports, &self.down, &self.options, now);
        let led = led(replicas(reports));
        self.load.sample(&led, now);
        let is_healthy = |it: &ShardStatus| it.health.impaired().next().is_none();
        let is_calm = plan.next == Next::Nothing && plan.blocked.is_empty() && self.down.is_empty();
        if is_calm && led.values().all(is_healthy) {
            let changes = self.load.exchange(directory, now);
            let wanted = changes.iter().map(|it| (it.shard, it.wanted.clone()));
            if let Some(transaction) = directory.assign(&wanted.collect(), ASSIGNED_MAX) {
                plan.next = Next::Propose(transaction, Purpose::Assign(changes));
            }
        }
        if let Next::Propose(transaction, _) = &plan.next {
            let waits = |at: Time| now.0 < at.0 + PROPOSE_AGAIN_MILLIS;
            let before = self.proposed.as_ref();
            if before.is_some_and(|(before, at)| before == transaction && waits(*at)) {
                plan.next = Next::Wait;
            } else {
                self.proposed = Some((transaction.clone(), now));
            }
        }
        plan
    }
}

fn draining(directory: &Directory, node: NodeId) -> Option<Impediment> {
    let row = directory.nodes.get(&node);
    let is_draining = row.is_some_and(|it| it.value.state != NodeState::Active);
    is_draining.then_some(Impediment::Draining)
}

/// The voter that should lead a shard: the first in its row, unless that has an impediment. The row
/// does not change for that, so the leadership returns when that voter recovers.
#[must_use]
pub fn preferred_leader(directory: &Directory, status: &ShardStatus) -> Option<ReplicaId> {
    let voters = &directory.replicas.get(&status.shard)?.value.voters;
    let draining = |node| draining(directory, node);
    let best = leadership::successor(status, voters, voters.first().copied(), &draining);
    best.map(|it| it.0)
}

/// Computes the next change of the rows from the nodes' reports.
#[must_use]
pub fn plan(
    directory: &Directory,
    reports: &Reports,
    down: &BTreeMap<NodeId, Time>,
    options: &Options,
    now: Time,
) -> Plan {
    let known = ReportedState::new(reports, down.clone());
    let propose = |transaction, purpose| Plan {
        next: Next::Propose(transaction, purpose),
        blocked: Vec::new(),
    };
    if let Some(node) = removable_node(directory, &known)
        && let Some(transaction) = directory.put_state(node, NodeState::Removed)
    {
        return propose(transaction, Purpose::RemoveNode(node));
    }
    let has = |shard, id: ReplicaId| {
        let report = reports.get(&id.node())?.as_ref().ok()?;
        let mut all = report.replicas.iter();
        Some(all.any(|it| it.shard == shard && it.replica == Some(id)))
    };
    if let Some(transaction) = directory.clean_up_replicas(&known.shards, has, ASSIGNED_MAX) {
        return propose(transaction, Purpose::CleanUpReplicas);
    }
    if let Some((version, transaction)) = raise(directory, reports) {
        return propose(transaction, Purpose::RaiseVersion(version));
    }
    if let Some(transaction) = directory.withdraw_key() {
        return propose(transaction, Purpose::WithdrawKey);
    }
    let cluster = cluster(directory, &known, options, now);
    let layout = layout(&cluster, options, now);
    let wanted = layout.changes.iter();
    let wanted = wanted.map(|change| (change.shard, change.wanted.clone()));
    let next = match directory.assign(&wanted.collect(), ASSIGNED_MAX) {
        Some(transaction) => Next::Propose(transaction, Purpose::Assign(layout.changes)),
        None if layout.waiting > 0 || !are_settled(directory, known.shards.values()) => Next::Wait,
        None => Next::Nothing,
    };
    let held = layout.blocked;
    Plan {
        next,
        blocked: held,
    }
}

/// Whether the members of all these shards match their rows.
pub fn are_settled<'a>(
    directory: &Directory,
    mut led: impl Iterator<Item = &'a ShardStatus>,
) -> bool {
    led.all(|status| {
        let row = directory.replicas.get(&status.shard);
        row.is_none_or(|row| steps::is_settled(&row.value, status))
    })
}

/// All replicas in the nodes' reports.
pub fn replicas(reports: &Reports) -> impl Iterator<Item = &ShardStatus> {
    let reports = reports.values().flatten();
    reports.flat_map(|report| &report.replicas)
}

/// Each shard's status as its leader reports it. If two replicas claim to lead, the later term
/// wins.
pub fn led<'a>(replicas: impl Iterator<Item = &'a ShardStatus>) -> BTreeMap<ShardId, ShardStatus> {
    let mut led: BTreeMap<ShardId, ShardStatus> = BTreeMap::new();
    for status in replicas {
        let me = status.replica.map(ReplicaId::node);
        let Some((term, _)) = status.leader.filter(|(_, node)| Some(*node) == me) else {
            continue;
        };
        let known = led.get(&status.shard).and_then(|known| known.leader);
        if known.is_none_or(|(other, _)| other < term) {
            led.insert(status.shard, status.clone());
        }
    }
    led
}

/// Raises the cluster version to the highest that all members support. A member that does not
/// respond can return only with [`OLDEST_CLUSTER_VERSION`] or a later one.
///
/// A cluster of version 1 waits for every member, because a later version accepts only the key in
/// a node's row. The missing node may have another key, and must correct its row first.
fn raise(directory: &Directory, reports: &Reports) -> Option<(u32, Transaction)> {
    let current = directory.cluster.as_ref()?.value.version;
    let assumed = match current >= KEYS_SINCE {
        true => OLDEST_CLUSTER_VERSION,
        false => current,
    };
    let version = |(node, _)| match reports.get(&node) {
        Some(Ok(report)) => report.version,
        _ => assumed,
    };
    let least = directory.members().map(version).min()?;
    Some((
        least,
        (least > current).then(|| directory.put_version(least))??,
    ))
}

#[cfg(test)]
mod tests;
