//! Judges the shards and their replicas.
//!
//! A shard is judged by its actual members, and not by its row, because a planned replica adds no
//! risk. Every change of a leader looks like an outage for a moment, so a shard whose nodes respond
//! gets a grace period.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::consensus::Members;
use warren_cluster_core::ids::{NodeId, ReplicaId, ShardId, Time};
use warren_cluster_core::lane::{Failures, PeerStatus, ShardStatus};
use warren_cluster_core::members::{NodeState, Replicas, steps};
use warren_cluster_core::placement::driver::replicas;
use warren_cluster_core::placement::{self, Obstacle, ReportedState};

use super::assess::{Assessor, Facts, Suspicion};
use super::finding::{Finding, Object, ShardState, counted};
use super::kinds::Kind;

/// The number of shards that a text lists.
const SHARDS_NAMED: usize = 8;
/// The time in which an admitted node normally starts.
const JOINING_MS: u64 = 60_000;
const STALLED_REMEDY: &str =
    "Check the network between the nodes and their disks, and start any nodes that are down.";

/// The facts about shards and members, in the form in which they are judged.
pub(super) struct Cluster<'a> {
    facts: Facts<'a>,
    known: ReportedState,
    /// Each shard's members, according to its leader or else its most recent replica.
    members: BTreeMap<ShardId, Members>,
}

impl<'a> Cluster<'a> {
    pub(super) fn of(facts: Facts<'a>) -> Self {
        let known = ReportedState::of_reports(facts.replicas);
        let members = facts.directory.replicas.iter().map(|(shard, row)| {
            let newest = known.shards.get(shard).or_else(|| {
                let views = replicas(facts.replicas).filter(|it| it.shard == *shard);
                let views = views.filter(|it| !it.members.voters.is_empty());
                views.max_by_key(|it| it.applied.0)
            });
            let assigned = || Members {
                voters: row.value.voters.clone(),
                ..Members::default()
            };
            let members = newest.map_or_else(assigned, |it| it.members.clone());
            (*shard, members)
        });
        let members = members.collect();
        Self {
            facts,
            known,
            members,
        }
    }

    /// A removed node is down. A node that is newer than this node's rows is not.
    pub(super) fn is_down(&self, node: NodeId) -> bool {
        match self.facts.replicas.get(&node) {
            Some(report) => report.is_err(),
            None => self.facts.directory.nodes.contains_key(&node),
        }
    }

    /// Whether a responding node is in contact with this one. A query can fail nevertheless, if its
    /// link breaks while it is in flight.
    pub(super) fn is_reached(&self, node: NodeId) -> bool {
        self.known
            .peers
            .values()
            .any(|it| it.reached.contains(&node))
    }

    /// Whether the node was just admitted, and has not received any definitions.
    pub(super) fn is_joining(&self, node: NodeId) -> bool {
        let definitions = self.known.shards.get(&ShardId::DEFINITIONS);
        let has_none = |status: &ShardStatus| {
            let mut matched = status.matched.iter();
            !matched.any(|(id, index)| id.node() == node && index.0 > 0)
        };
        self.is_new(node) && definitions.is_some_and(has_none) && !self.votes(node)
    }

    /// Whether nothing is lost if the node does not respond, because it is joining or has left.
    pub(super) fn is_dispensable(&self, node: NodeId) -> bool {
        let row = self.facts.directory.nodes.get(&node);
        let is_leaving = row.is_some_and(|it| it.value.state == NodeState::Leaving);
        self.is_joining(node) || (is_leaving && !self.votes(node))
    }

    /// The number of shards that have a replica on the node.
    pub(super) fn shards_on(&self, node: NodeId) -> u64 {
        let members = self.members.values();
        members.filter(|it| it.on(node).is_some()).count() as u64
    }

    pub(super) fn peers_of(&self, node: NodeId) -> Option<&PeerStatus> {
        self.known.peers.get(&node)
    }

    /// The node's failures, if it is unsteady.
    pub(super) fn failures(&self, node: NodeId) -> Option<Failures> {
        let views = self.known.peers.values();
        views.filter_map(|it| it.unsteady.get(&node).copied()).max()
    }

    /// Whether a majority cannot rely on the node, even while its replicas have caught up.
    fn is_unreliable(&self, node: NodeId) -> bool {
        let disk = self.known.disks.get(&node);
        disk.is_some_and(|it| it.free_bytes.is_none()) || self.failures(node).is_some()
    }

    fn is_new(&self, node: NodeId) -> bool {
        let row = self.facts.directory.nodes.get(&node);
        row.is_some_and(|it| self.facts.now_ms.abs_diff(it.value.joined.0) < JOINING_MS)
    }

    fn votes(&self, node: NodeId) -> bool {
        let mut members = self.members.values();
        members.any(|it| it.all().any(|id| id.node() == node && it.votes(id)))
    }

    /// The replica as its own node reports it.
    fn own_status(&self, shard: ShardId, id: ReplicaId) -> Option<&'a ShardStatus> {
        let report = self.facts.replicas.get(&id.node())?.as_ref().ok()?;
        let mut all = report.replicas.iter();
        all.find(|it| it.shard == shard && it.replica == Some(id))
    }
}

/// Shards by the finding that they belong to. Some groups also have their start time.
#[derive(Default)]
struct Groups {
    /// The key is the kind, and whether it is because nodes are down.
    outages: BTreeMap<(Kind, bool), (Vec<ShardId>, u64)>,
    blocked: Vec<ShardId>,
    lagging: BTreeMap<NodeId, (Vec<ShardId>, u64)>,
    /// They have a replica on a node that was removed by force.
    incomplete: Vec<ShardId>,
    moving: Vec<ShardId>,
    /// They have no working leader yet, or their new leader has not heard from a voter.
    electing: BTreeSet<ShardId>,
}

pub(super) fn assess(assessor: &mut Assessor<'_>, cluster: &Cluster<'_>) {
    let mut groups = Groups::default();
    for (shard, row) in &cluster.facts.directory.replicas {
        let led = cluster.known.shards.get(shard);
        let of_replicas = led.map(|it| groups.judge_replicas(assessor, cluster, it, &row.value));
        let outage = groups.judge_leader(assessor, cluster, *shard);
        let state = outage.or(of_replicas).unwrap_or(ShardState::Electing);
        if state == ShardState::Electing {
            groups.electing.insert(*shard);
        }
        assessor.health.shards.insert(*shard, state);
    }
    if cluster.facts.directory.replicas.is_empty() {
        groups.await_definitions(assessor);
    }
    let mut outages = groups.outages.values();
    if outages.any(|it| it.0.contains(&ShardId::DEFINITIONS)) {
        // No node routes a publish without current definitions.
        let states = assessor.health.shards.values_mut();
        states.for_each(|it| *it = ShardState::Unavailable);
    }
    add_faults(assessor, &groups);
    add_changes(assessor, cluster, &groups);
}

impl Groups {
    /// A joining node knows no shards, so the absence of faults would prove nothing.
    fn await_definitions(&mut self, assessor: &mut Assessor<'_>) {
        let shard = ShardId::DEFINITIONS;
        assessor.health.shards.insert(shard, ShardState::Electing);
        if let Some(since_ms) = assessor.confirm(Suspicion::Stalled(shard)) {
            enter(self.outages.entry((Kind::NoLeader, false)), shard, since_ms);
        } else {
            self.electing.insert(shard);
        }
    }

    /// `None` if the shard can commit publishes.
    fn judge_leader(
        &mut self,
        assessor: &mut Assessor<'_>,
        cluster: &Cluster<'_>,
        shard: ShardId,
    ) -> Option<ShardState> {
        let (members, led) = (&cluster.members[&shard], cluster.known.shards.get(&shard));
        // A busy node can work although its report is late.
        let is_up = |id: ReplicaId| !cluster.is_down(id.node()) || cluster.is_reached(id.node());
        let has_silent_leader = || {
            let views = replicas(cluster.facts.replicas).filter(|it| it.shard == shard);
            let leader = views.filter_map(|it| it.leader).max();
            leader.is_some_and(|(_, node)| cluster.is_down(node) && cluster.is_reached(node))
        };
        let (kind, lacks_nodes) = match led {
            None if members.is_quorum(is_up) && has_silent_leader() => {
                return Some(ShardState::Degraded);
            }
            None => (Kind::NoLeader, !members.is_quorum(is_up)),
            Some(status) => {
                let keeps_up = |id| is_up(id) && !status.health.lagging.contains(&id);
                let is_blocked = status.health.is_blocked;
                self.blocked.extend(is_blocked.then_some(shard));
                if members.is_quorum(keeps_up) {
                    return is_blocked.then_some(ShardState::Unavailable);
                }
                (Kind::NoMajority, !members.is_quorum(is_up))
            }
        };
        let since_ms = match lacks_nodes {
            true => Some(cluster.facts.now_ms),
            false => assessor.confirm(Suspicion::Stalled(shard)),
        };
        let Some(since_ms) = since_ms else {
            return Some(ShardState::Electing);
        };
        enter(self.outages.entry((kind, lacks_nodes)), shard, since_ms);
        Some(ShardState::Unavailable)
    }

    fn judge_replicas(
        &mut self,
        assessor: &mut Assessor<'_>,
        cluster: &Cluster<'_>,
        status: &ShardStatus,
        row: &Replicas,
    ) -> ShardState {
        let (shard, is_settled) = (status.shard, steps::is_settled(row, status));
        let (mut is_degraded, mut is_moving, mut is_incomplete) = (false, !is_settled, false);
        // To an unsteady leader, healthy followers seem to lag.
        let is_credible = status
            .leader
            .is_none_or(|it| cluster.failures(it.1).is_none());
        for id in status.members.all() {
            let node = id.node();
            is_degraded |= status.members.votes(id) && cluster.is_unreliable(node);
            if cluster.is_down(node) {
                is_degraded |= !cluster.is_dispensable(node);
                is_incomplete |= !cluster.facts.replicas.contains_key(&node);
            } else if is_credible && status.health.lagging.contains(&id) {
                let lag = Lag::of(cluster, status, id, is_settled);
                is_moving |= lag == Lag::Copying;
                let since_ms = match lag {
                    Lag::Copying => None,
                    Lag::Unconfirmed => assessor.confirm(Suspicion::Unconfirmed(shard, id)),
                    Lag::Behind => Some(cluster.facts.now_ms),
                };
                if let Some(since_ms) = since_ms {
                    is_degraded = true;
                    enter(self.lagging.entry(node), shard, since_ms);
                } else if lag == Lag::Unconfirmed {
                    self.electing.insert(shard);
                }
            }
        }
        self.incomplete.extend(is_incomplete.then_some(shard));
        self.moving.extend(is_moving.then_some(shard));
        match (is_degraded, is_moving || self.electing.contains(&shard)) {
            (true, _) => ShardState::Degraded,
            (false, true) => ShardState::Moving,
            (false, false) => ShardState::Healthy,
        }
    }
}

/// Adds a shard to a group, which keeps the earliest start time.
fn enter<K: Ord>(group: Entry<'_, K, (Vec<ShardId>, u64)>, shard: ShardId, since_ms: u64) {
    let (shards, earliest) = group.or_insert_with(|| (Vec::new(), since_ms));
    shards.push(shard);
    *earliest = since_ms.min(*earliest);
}

/// Why a leader counts a replica as lagging.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lag {
    /// It is a learner that the shard does not rely on yet.
    Copying,
    /// It is nearly up to date, but has not responded to this leader yet.
    Unconfirmed,
    Behind,
}

impl Lag {
    fn of(cluster: &Cluster<'_>, leader: &ShardStatus, id: ReplicaId, is_settled: bool) -> Self {
        let own = cluster.own_status(leader.shard, id);
        let catch_up = own.and_then(|it| it.health.catch_up);
        if catch_up.is_some_and(|it| it.waits_for_space) || leader.health.is_impaired(id) {
            return Self::Behind;
        }
        if !leader.members.votes(id) {
            // In a cluster of two nodes, the learner is the only other copy.
            let is_only_copy = is_settled && leader.members.voters.len() == 1;
            return match is_only_copy && !cluster.is_new(id.node()) {
                true => Self::Behind,
                false => Self::Copying,
            };
        }
        let has_responded = leader.matched.iter().any(|it| it.0 == id && it.1.0 > 0);
        let slack = cluster.facts.placement.lag_entries_max;
        let is_near = own.is_some_and(|it| it.last.0.0.saturating_add(slack) >= leader.committed.0);
        match !has_responded && is_near && catch_up.is_none() {
            true => Self::Unconfirmed,
            false => Self::Behind,
        }
    }
}

/// Adds a finding whose cause begins with the shards, unless there are none.
fn add<'a>(
    assessor: &'a mut Assessor<'_>,
    kind: Kind,
    shards: &[ShardId],
    cause: &str,
) -> Option<&'a mut Finding> {
    if shards.is_empty() {
        return None;
    }
    let cause = format!("In {}, {cause}", named(shards));
    let finding = assessor.add(kind, Object::default(), cause);
    finding.shards = shards.to_vec();
    Some(finding)
}

fn add_faults(assessor: &mut Assessor<'_>, groups: &Groups) {
    for (&(kind, lacks_nodes), (shards, since_ms)) in groups.outages.iter().rev() {
        let cause = match (kind, lacks_nodes) {
            (Kind::NoLeader, true) => "too few replicas are running to elect a leader.",
            (Kind::NoLeader, false) => "no leader responds, although a majority of replicas does.",
            (_, true) => "too few replicas are running to store a message.",
            (_, false) => "too few replicas keep up with the leader.",
        };
        let Some(finding) = add(assessor, kind, shards, cause) else {
            continue;
        };
        finding.since_ms = *since_ms;
        if shards.contains(&ShardId::DEFINITIONS) {
            finding.cause += " Shard 0 has the definitions, so all publishers and declares wait.";
        }
        if !lacks_nodes {
            finding.remedy = STALLED_REMEDY.into();
        }
    }
    let cause = "publishes wait for disk space.";
    add(assessor, Kind::PublishesBlocked, &groups.blocked, cause);
    let cause = "a replica was on a node that has been removed.";
    add(assessor, Kind::ReplicasMissing, &groups.incomplete, cause);
    for (node, (shards, since_ms)) in &groups.lagging {
        let progress = progress(assessor.facts, Some(*node));
        let cause = format!("The node lags behind in {}.{progress}", named(shards));
        let finding = assessor.add_of_node(Kind::ReplicasLagging, *node, cause);
        finding.shards.clone_from(shards);
        finding.since_ms = *since_ms;
    }
}

fn add_changes(assessor: &mut Assessor<'_>, cluster: &Cluster<'_>, groups: &Groups) {
    let (facts, known) = (cluster.facts, &cluster.known);
    // The layout is computed for the time at which unreachable nodes are due for replacement.
    let later = Time(facts.placement.replace_after_millis);
    let placed = placement::cluster(facts.directory, known, facts.placement, later);
    let layout = placement::layout(&placed, facts.placement, later);
    let held = layout.blocked.iter();
    let held = held.filter(|it| it.1 == Obstacle::NoDiskSpace);
    let held = Vec::from_iter(held.map(|it| it.0));
    let cause = "no node has enough free disk space for a missing replica.";
    add(assessor, Kind::NoSpaceForReplica, &held, cause);

    let mut moving = BTreeSet::from_iter(groups.moving.iter().copied());
    if known.down.is_empty() {
        moving.extend(layout.moves.iter().map(|it| it.shard));
    }
    let cause = format!(
        "replicas are being added or moved.{}",
        progress(facts, None)
    );
    let moving = Vec::from_iter(moving);
    add(assessor, Kind::ReplicasMoving, &moving, &cause);
    let cause = "a leader is being elected, or is waiting for its followers.";
    let electing = Vec::from_iter(groups.electing.iter().copied());
    add(assessor, Kind::LeaderElection, &electing, cause);
}

/// Sentences about the copies that one node or all nodes receive. Each begins with a space.
fn progress(facts: Facts<'_>, node: Option<NodeId>) -> String {
    let mib = |bytes: u64| bytes.div_ceil(1 << 20);
    let (mut copies, mut done, mut total, mut needed) = (0, 0_u64, 0_u64, 0_u64);
    let mut seconds = None;
    let mut reported = BTreeSet::new();
    for status in replicas(facts.replicas) {
        let is_wanted = node.is_none() || status.replica.map(ReplicaId::node) == node;
        let catch_up = status.health.catch_up.filter(|_| is_wanted);
        reported.extend(catch_up.and(status.replica).map(|it| (it, status.shard)));
        match catch_up {
            Some(it) if it.waits_for_space => needed = needed.saturating_add(it.total_bytes),
            Some(it) => {
                copies += 1;
                seconds = seconds.max(it.seconds_left);
                done = done.saturating_add(it.done_bytes);
                total = total.saturating_add(it.total_bytes);
            }
            None => {}
        }
    }
    let mut text = String::new();
    if copies > 0 {
        let (copies, done, total) = (counted(copies, "replica"), mib(done), mib(total));
        text += &format!(" {done} of {total} MiB are copied to {copies}.");
        let (waiting, bytes) = waiting_copies(facts, &reported);
        let queued = mib(bytes);
        if waiting > 0 {
            text += &format!(
                " {} with {queued} MiB will follow.",
                counted(waiting, "other")
            );
        }
        if let Some(seconds) = seconds {
            let left = total.saturating_sub(done);
            let seconds = seconds.saturating_add(seconds.saturating_mul(queued) / left.max(1));
            let (left, minutes) = (left + queued, seconds.div_ceil(60));
            text += &format!(" The remaining {left} MiB take about {minutes} min.");
        }
    }
    if needed > 0 {
        text += &format!(" {} MiB of messages wait for disk space.", mib(needed));
    }
    text
}

/// The number and the bytes of the empty replicas whose nodes are busy with the reported copies.
fn waiting_copies(facts: Facts<'_>, reported: &BTreeSet<(ReplicaId, ShardId)>) -> (u64, u64) {
    let busy = BTreeSet::from_iter(reported.iter().map(|it| it.0.node()));
    let (mut count, mut bytes) = (0, 0_u64);
    for status in replicas(facts.replicas) {
        for replica in &status.health.lagging {
            if status.matched_by(*replica).0 == 0
                && busy.contains(&replica.node())
                && !reported.contains(&(*replica, status.shard))
            {
                count += 1;
                bytes = bytes.saturating_add(status.health.bytes);
            }
        }
    }
    (count, bytes)
}

fn named(shards: &[ShardId]) -> String {
    let first = shards.iter().take(SHARDS_NAMED).map(ToString::to_string);
    let first = Vec::from_iter(first).join(", ");
    match shards.len() {
        1 => format!("shard {first}"),
        ..=SHARDS_NAMED => format!("shards {first}"),
        count => format!("shards {first} and {} more", count - SHARDS_NAMED),
    }
}
