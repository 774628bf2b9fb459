//! Schedules replica placement. Every node advances the shards that it leads ([`Driver::step`]),
//! and the leader of shard 0 also updates the replica assignments ([`Driver::lay_out`]).
//!
//! The caller supplies the time and executes the results.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::load::LoadBalancer;
use super::returns::Returns;
use super::{Change, Obstacle, Options, ReportedState, cluster, layout, removable_node};
use crate::ids::{NodeId, ReplicaId, ShardId, Term, Time};
use crate::lane::{DiskStatus, PeerStatus, ShardStatus};
use crate::members::steps::{self, Step};
use crate::members::{Directory, NodeState};
use crate::rows::Transaction;

/// The number of shards per leader node that change their members concurrently. The layout limits
/// how many are copied.
const MOVING_MAX: usize = 32;
/// The maximum number of shards that one transaction assigns.
const ASSIGNED_MAX: usize = 256;
/// A proposal that has had no effect is repeated after this time.
const PROPOSE_AGAIN_MILLIS: u64 = 3_000;
/// A node keeps a new leadership for at least this long, because the preferred leader may be
/// stopping or may have only just started.
const LEADERSHIP_KEPT_MILLIS: u64 = 5_000;
/// A leadership transfer is not repeated within this time.
const TRANSFER_AGAIN_MILLIS: u64 = 10_000;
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
    /// The state of the node's disk. It is `None` from a node before cluster version 3.
    pub disk: Option<DiskStatus>,
    /// It is `None` from a node before 0.5.0.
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
    /// When this node last tried to transfer each leadership, by shard and term.
    transferred: BTreeMap<(ShardId, Term), Time>,
    /// When each of this node's leaderships began.
    led_since: BTreeMap<(ShardId, Term), Time>,
    /// The time at which the consumers of earlier transfers will have moved, at the rate
    /// `CONSUMERS_PER_MILLI`.
    moved_at: Time,
    returns: Returns,
    load: LoadBalancer,
}

impl Driver {
    #[must_use]
    pub fn new(options: Options) -> Self {
        Self {
            options,
            down: BTreeMap::new(),
            proposed: None,
            transferred: BTreeMap::new(),
            led_since: BTreeMap::new(),
            moved_at: Time(0),
            returns: Returns::default(),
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
        self.returns.review(view, now);
        let mut replicas = Cow::Borrowed(&view.directory.replicas);
        let mut is_impaired = false;
        for status in view.led.iter().filter(|it| !it.health.impaired.is_empty()) {
            is_impaired |= status
                .replica
                .is_some_and(|me| status.health.impaired.contains(&me));
            let leader = preferred_leader(view.directory, status, |node| {
                node == view.node || view.reachable.contains(&node)
            });
            if let Some(row) = replicas.to_mut().get_mut(&status.shard) {
                row.value.voters.sort_by_key(|voter| Some(*voter) != leader);
            }
        }
        let mut steps = steps::all(&replicas, view.led, view.reachable, MOVING_MAX);
        let leads = view.led.iter();
        let leads: BTreeMap<ShardId, Term> = leads
            .filter_map(|status| Some((status.shard, status.leader?.0)))
            .collect();
        self.transferred
            .retain(|_, at| now.0 < at.0 + TRANSFER_AGAIN_MILLIS);
        self.led_since
            .retain(|(shard, term), _| leads.get(shard) == Some(term));
        for (shard, term) in &leads {
            self.led_since.entry((*shard, *term)).or_insert(now);
        }
        let me = view.directory.nodes.get(&view.node);
        let must_yield = is_impaired || me.is_some_and(|me| me.value.state != NodeState::Active);
        let mut waits = false;
        steps.retain(|(shard, step)| {
            let Step::TransferLeadership(to) = step else {
                return true;
            };
            let leadership = (*shard, leads.get(shard).copied().unwrap_or_default());
            let since = self.led_since.get(&leadership).copied().unwrap_or(now);
            let is_delayed = now.0 < since.0 + self.returns.delay_millis(leadership, to.node());
            if (is_delayed && !must_yield) || is_leaving(to.node()) {
                return false;
            }
            let is_early = now.0 < since.0 + LEADERSHIP_KEPT_MILLIS
                || is_too_busy(to.node(), *shard, view.led);
            let must_wait = (is_early && (!must_yield || self.keeps_returning(*shard)))
                || (!is_impaired && now.0 + TRANSFER_BURST_MILLIS < self.moved_at.0);
            waits |= must_wait;
            !must_wait && self.begin_transfer(leadership, to.node(), view, now)
        });
        let is_busy = waits || !steps.is_empty() || !are_settled(view.directory, view.led.iter());
        Steps { steps, is_busy }
    }

    /// Whether this node has recently transferred a shard's leadership twice. Two nodes can each
    /// regard only the other as healthy, and would pass it back and forth without a pause.
    fn keeps_returning(&self, shard: ShardId) -> bool {
        let terms = (shard, Term(0))..=(shard, Term(u64::MAX));
        self.transferred.range(terms).count() >= 2
    }

    /// Records an attempt to transfer a leadership. Returns false if it was already offered
    /// recently.
    fn begin_transfer(
        &mut self,
        leadership: (ShardId, Term),
        to: NodeId,
        view: &View<'_>,
        now: Time,
    ) -> bool {
        if self.transferred.contains_key(&leadership) {
            return false;
        }
        self.transferred.insert(leadership, now);
        self.returns.note_transfer(leadership, to, now);
        let status = view.led.iter().find(|it| it.shard == leadership.0);
        let millis = status.map_or(0, |it| it.health.consumers / CONSUMERS_PER_MILLI);
        self.moved_at = Time(self.moved_at.0.max(now.0) + millis);
        true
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
        let is_healthy = |it: &ShardStatus| it.health.impaired.is_empty();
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

/// Whether a node is still catching up as a voter, so that it would be slow to take over the many
/// consumers of `shard`.
fn is_too_busy(node: NodeId, shard: ShardId, led: &[ShardStatus]) -> bool {
    let many = TRANSFER_BURST_MILLIS * CONSUMERS_PER_MILLI;
    let lags = |status: &ShardStatus| {
        let mut lagging = status.health.lagging.iter();
        lagging.any(|it| it.node() == node && status.members.votes(*it))
    };
    led.iter()
        .any(|it| it.shard == shard && it.health.consumers > many)
        && led.iter().any(lags)
}

/// The voter that should lead a shard: the first in its row, unless a voter is impaired. The row
/// does not change for that, so the leadership returns when that voter recovers.
#[must_use]
pub fn preferred_leader(
    directory: &Directory,
    status: &ShardStatus,
    is_reachable: impl Fn(NodeId) -> bool,
) -> Option<ReplicaId> {
    let voters = &directory.replicas.get(&status.shard)?.value.voters;
    let rank = |voter: &ReplicaId| {
        let node = directory.nodes.get(&voter.node());
        let is_active = node.is_some_and(|it| it.value.state == NodeState::Active);
        let is_able = is_reachable(voter.node()) && !status.health.lagging.contains(voter);
        let is_impaired = status.health.impaired.contains(voter);
        let is_first = voters.first() == Some(voter) && !is_impaired;
        (
            is_able,
            is_active,
            !is_impaired,
            is_first,
            status.replica == Some(*voter),
        )
    };
    // Each shard starts at another voter, which spreads the leaderships over equal candidates.
    let rotated = voters
        .iter()
        .cycle()
        .skip(status.shard.0 as usize % voters.len().max(1));
    rotated.take(voters.len()).copied().max_by_key(rank)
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

/// Raises the cluster version to the highest that all members support. Every member must respond,
/// because an unreachable one may be old.
fn raise(directory: &Directory, reports: &Reports) -> Option<(u32, Transaction)> {
    let version = |(node, _)| Some(reports.get(&node)?.as_ref().ok()?.version);
    let versions: Vec<u32> = directory.members().map(version).collect::<Option<_>>()?;
    let least = versions.into_iter().min()?;
    let is_higher = least > directory.cluster.as_ref()?.value.version;
    Some((least, is_higher.then(|| directory.put_version(least))??))
}

#[cfg(test)]
mod tests;
