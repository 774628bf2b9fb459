//! The status of nodes, shards and replicas, as the APIs report it.

use std::collections::BTreeMap;

use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::Topology;
use warren_cluster::Overview;
use warren_cluster::administration::is_settled;
use warren_cluster::cluster::Cluster as Node;
use warren_cluster_core::ids::{NodeId, ReplicaId, ShardId};
use warren_cluster_core::lane::ShardStatus;
use warren_cluster_core::members::{NodeState, Replicas};
use warren_cluster_core::placement::{self, Layout};

use crate::broker::events::now_millis;
use crate::broker::health::Assessment;
use warren_api::admin_v1 as proto;

/// The maximum number of queue names in one response.
pub const QUEUES_MAX: usize = 1000;

pub fn of_cluster(
    node: &Node,
    Assessment { overview, health }: &Assessment,
    topology: &Topology,
) -> proto::ClusterStatusResponse {
    proto::ClusterStatusResponse {
        problems: super::health::problems(health),
        health: Some(super::health::of_cluster(health, topology, now_millis())),
        ..of_placement(node, overview)
    }
}

/// The nodes and the counts of shards, without any judgement of their health.
pub fn of_placement(node: &Node, overview: &Overview) -> proto::ClusterStatusResponse {
    let directory = &overview.directory;
    let led = overview.led();
    let cluster = node.placed(overview);
    let layout = node.layout(&cluster);
    let row = directory.cluster.as_ref().map(|row| &row.value);
    let mut settled = 0;
    let mut moving = 0;
    let mut without_leader = 0;
    let mut degraded = 0;
    for (shard, row) in &directory.replicas {
        let status = led.get(shard);
        let is_whole = row.value.all().all(|id| is_caught_up(overview, status, id));
        degraded += u32::from(!is_whole);
        match status {
            None => without_leader += 1,
            Some(status) if is_settled(directory, status) => settled += u32::from(is_whole),
            Some(_) => moving += 1,
        }
    }
    proto::ClusterStatusResponse {
        name: row.map_or_else(String::new, |row| row.name.clone()),
        id: row.map_or_else(String::new, |row| format!("{:032x}", row.id)),
        version: row.map_or(0, |row| row.version),
        shards: row.map_or(0, |row| row.shards),
        answered_by: node.node().0,
        nodes: of_nodes(overview, &led, &cluster),
        shards_settled: settled,
        shards_moving: moving,
        shards_without_leader: without_leader,
        shards_degraded: degraded,
        settled: moving == 0
            && without_leader == 0
            && degraded == 0
            && layout.is_empty()
            && layout.blocked.is_empty()
            && led.values().all(|it| is_led_as_wanted(overview, it)),
        confirm_disks: confirm_disks(led.values()),
        problems: Vec::new(),
        health: None,
    }
}

fn of_nodes(
    overview: &Overview,
    led: &BTreeMap<ShardId, ShardStatus>,
    cluster: &placement::Cluster,
) -> Vec<proto::NodeStatus> {
    let directory = &overview.directory;
    let nodes = directory.members().map(|(id, row)| {
        let report = overview.nodes.get(&id).and_then(|it| it.as_ref().ok());
        let has = directory
            .replicas_on(id)
            .filter(|(shard, _)| is_queues(*shard));
        let leads = led
            .values()
            .filter(|it| leads(it, id) && is_queues(it.shard));
        let disk = report.and_then(|report| report.disk);
        let risk = placement::stop_risk(cluster, id);
        proto::NodeStatus {
            id: id.0,
            name: row.name.clone(),
            zone: row.zone.clone(),
            state: state(row.state).into(),
            reachable: report.is_some(),
            addresses: row.addresses.clone(),
            amqp: row.amqp.clone(),
            http: row.http.clone(),
            replicas: has.count() as u32,
            leaders: leads.count() as u32,
            version: report.map_or(0, |report| report.version),
            quorum_critical: risk.is_some(),
            quorum_critical_cause: risk.map(|it| it.describe(directory)).unwrap_or_default(),
            disk_room_bytes: disk.map(|disk| disk.free_bytes.unwrap_or(0)),
            disk_full: disk.is_some_and(|disk| disk.free_bytes.is_none()),
            disk_slow: disk.is_some_and(|disk| disk.is_slow),
        }
    });
    nodes.collect()
}

fn is_caught_up(overview: &Overview, leader: Option<&ShardStatus>, id: ReplicaId) -> bool {
    matches!(overview.nodes.get(&id.node()), Some(Ok(_)))
        && leader.is_some_and(|it| {
            it.members.all().any(|it| it == id) && !it.health.lagging.contains(&id)
        })
}

/// The number of disks that a confirm guarantees. A confirm waits for a majority of a shard's
/// voters. A shard with two replicas has one voter, so its confirms guarantee one disk.
fn confirm_disks<'a>(led: impl Iterator<Item = &'a ShardStatus>) -> u32 {
    let queues = led.filter(|it| is_queues(it.shard));
    let majorities = queues.map(|it| it.members.voters.len() / 2 + 1);
    majorities.min().unwrap_or(0) as u32
}

fn is_queues(shard: ShardId) -> bool {
    shard != ShardId::DEFINITIONS
}

fn leads(status: &ShardStatus, id: NodeId) -> bool {
    status.leader.is_some_and(|(_, node)| node == id)
}

fn is_led_as_wanted(overview: &Overview, status: &ShardStatus) -> bool {
    let first = placement::driver::preferred_leader(&overview.directory, status);
    first.is_none_or(|first| leads(status, first.node()))
}

fn state(state: NodeState) -> proto::NodeState {
    match state {
        NodeState::Active => proto::NodeState::Active,
        NodeState::Draining => proto::NodeState::Draining,
        NodeState::Leaving => proto::NodeState::Leaving,
        NodeState::Removed => proto::NodeState::Removed,
    }
}

/// Up to `max` names of the queues in these shards, and their total number.
pub fn queues_of(topology: &Topology, shards: &[ShardId], max: usize) -> (Vec<String>, u64) {
    let counts = || topology.queue_counts().filter(|it| shards.contains(&it.0));
    let queues = counts().flat_map(|(shard, _)| topology.queues_of_shard(shard, QueueId(0)));
    let names = queues.take(max).map(|queue| {
        let name = String::from_utf8_lossy(&queue.name);
        format!("{}/{name}", queue.vhost)
    });
    let mut names: Vec<String> = names.collect();
    names.sort_unstable();
    (names, counts().map(|it| u64::from(it.1)).sum())
}

pub fn of_shards(overview: &Overview, topology: &Topology) -> Vec<proto::Shard> {
    let queues = BTreeMap::from_iter(topology.queue_counts());
    let led = overview.led();
    let rows = overview.directory.replicas.iter();
    let shards = rows.map(|(shard, row)| {
        let status = led.get(shard);
        let leader = status.and_then(|status| status.leader);
        proto::Shard {
            id: shard.0,
            leader: leader.map_or(0, |(_, node)| node.0),
            term: leader.map_or(0, |(term, _)| term.0),
            replicas: replicas(overview, *shard, &row.value, status),
            settled: status.is_some_and(|status| is_settled(&overview.directory, status))
                && row.value.all().all(|id| is_caught_up(overview, status, id)),
            bytes: status.map_or(0, |status| status.health.bytes),
            committed: status.map_or(0, |status| status.committed.0),
            leader_reason: status
                .and_then(|it| it.health.leader_reason)
                .map(|it| it.to_string())
                .unwrap_or_default(),
            queues: queues.get(shard).copied().unwrap_or(0),
        }
    });
    shards.collect()
}

/// Every current or planned replica of the shard.
pub fn replicas(
    overview: &Overview,
    shard: ShardId,
    row: &Replicas,
    status: Option<&ShardStatus>,
) -> Vec<proto::Replica> {
    let members = status.map(|status| &status.members);
    let mut ids: Vec<ReplicaId> = row.all().collect();
    ids.extend(members.into_iter().flat_map(|members| members.all()));
    ids.sort_unstable();
    ids.dedup();
    let role = |id: ReplicaId| {
        let wanted = row.all().any(|it| it == id);
        let Some(members) = members else {
            let votes = row.voters.contains(&id);
            return if votes { "voter" } else { "learner" };
        };
        match (wanted, members.all().any(|it| it == id)) {
            (false, _) => "going",
            (true, false) => "coming",
            (true, true) if members.votes(id) => "voter",
            (true, true) => "learner",
        }
    };
    let own = |id: ReplicaId| {
        let mut all = overview.replicas();
        all.find(|it| it.shard == shard && it.replica == Some(id))
    };
    let replicas = ids.into_iter().map(|id| {
        let last = own(id).map(|it| it.last);
        let catch_up = own(id)
            .and_then(|it| it.health.catch_up)
            .unwrap_or_default();
        proto::Replica {
            node: id.node().0,
            id: id.0,
            role: role(id).to_owned(),
            last: last.map(|(index, _)| index.0),
            last_term: last.map(|(_, term)| term.0),
            caught_up: is_caught_up(overview, status, id),
            catch_up_done_bytes: catch_up.done_bytes,
            catch_up_total_bytes: catch_up.total_bytes,
            catch_up_seconds_left: catch_up.seconds_left,
        }
    });
    replicas.collect()
}

/// Describes a placement plan for operators.
pub fn of_layout(overview: &Overview, layout: &Layout) -> proto::RebalanceResponse {
    let moves = layout.moves.iter().map(|it| {
        let from = it
            .from
            .map_or_else(String::new, |from| format!(" from node {from}"));
        format!(
            "shard {}: replica{from} to node {} ({})",
            it.shard, it.to, it.reason
        )
    });
    let leads = layout.changes.iter().filter_map(|change| {
        let row = overview.directory.replicas.get(&change.shard)?;
        let before = row.value.voters.first()?.node();
        let after = *change.wanted.voters.first()?;
        let (shard, reason) = (change.shard, change.reason);
        (before != after)
            .then(|| format!("shard {shard}: leader from node {before} to node {after} ({reason})"))
    });
    let held = layout.blocked.iter();
    let held = held.map(|(shard, hold)| format!("shard {shard}: {hold}"));
    proto::RebalanceResponse {
        moves: moves.chain(leads).collect(),
        held: held.collect(),
    }
}
