//! Judges the members of the cluster.

use warren_cluster::formation::resize_order;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::members::{Node, NodeState};

use super::assess::{Assessor, Facts, Suspicion};
use super::finding::{Object, counted};
use super::kinds::Kind;
use super::report::NodeReport;
use super::shards::Cluster;

pub(super) fn assess(assessor: &mut Assessor<'_>, cluster: &Cluster<'_>) {
    let members = Vec::from_iter(assessor.facts.directory.members());
    for &(id, node) in &members {
        if cluster.is_down(id) && !cluster.is_dispensable(id) {
            add_unreachable(assessor, cluster, id, node);
        } else {
            add_planned(assessor, cluster, id, node);
        }
    }
    let staying = resize_order(&members, |(id, node)| {
        (&node.name, id.0, node.state == NodeState::Leaving)
    });
    let staying = Vec::from_iter(staying.into_iter().map(|it| it.0));
    add_scaled_down(assessor, cluster, &staying);
    add_lost_successor(assessor, cluster, &staying);
    add_not_serving(assessor);
}

fn has_outage(assessor: &Assessor<'_>) -> bool {
    let mut kinds = assessor.health.findings.iter().map(|it| it.kind);
    kinds.any(|it| matches!(it, Kind::NoLeader | Kind::NoMajority))
}

/// Working shards are of no use while all nodes refuse their clients. An outage of the shards is
/// the better explanation, because starting nodes wait for its end.
fn add_not_serving(assessor: &mut Assessor<'_>) {
    let facts = assessor.facts;
    let responding = facts.replicas.iter().filter(|(_, report)| report.is_ok());
    let reports = Vec::from_iter(responding.map(|(id, _)| facts.nodes.get(id)));
    let refuses =
        |it: &Option<&NodeReport>| it.is_some_and(|it| it.is_complete && !it.serves_clients);
    if reports.is_empty() || !reports.iter().all(refuses) || has_outage(assessor) {
        return;
    }
    // The finding has no grace period. The suspicion makes the metrics notice its end sooner.
    assessor.confirm(Suspicion::NotServing);
    let cause = "All nodes that respond are starting, stopping or in maintenance mode.";
    assessor.add(Kind::NotServing, Object::default(), cause.to_owned());
}

fn was_shut_down(facts: Facts<'_>, id: NodeId) -> bool {
    facts.nodes.values().any(|it| it.shut_down.contains(&id.0))
}

fn add_unreachable(assessor: &mut Assessor<'_>, cluster: &Cluster<'_>, id: NodeId, node: &Node) {
    let facts = assessor.facts;
    let state = if was_shut_down(facts, id) {
        "The node was shut down"
    } else if facts.nodes.values().any(|it| it.hears.contains(&id.0)) {
        "The node does not respond to requests, although its process is running"
    } else {
        "The node does not respond"
    };
    let shards = counted(cluster.shards_on(id), "shard");
    let cause = format!("{state}. It has replicas of {shards}.");
    let finding = assessor.add_of_node(Kind::NodeUnreachable, id, cause);
    if node.state == NodeState::Leaving {
        let remedy = "Do not stop another node until its replicas are rebuilt on other nodes.";
        finding.remedy = remedy.into();
    }
}

fn add_planned(assessor: &mut Assessor<'_>, cluster: &Cluster<'_>, id: NodeId, node: &Node) {
    let (kind, cause) = match node.state {
        NodeState::Leaving => {
            let shards = counted(cluster.shards_on(id), "shard");
            let cause = format!("The node is being removed, and still has replicas of {shards}.");
            (Kind::NodeLeaving, cause)
        }
        NodeState::Draining => {
            let cause = "The node hands over its leaderships, and serves no clients.";
            (Kind::NodeDrained, cause.to_owned())
        }
        _ if cluster.is_joining(id) => {
            let cause = "The node was admitted, and is starting.";
            (Kind::NodeJoining, cause.to_owned())
        }
        _ => return,
    };
    assessor.add_of_node(kind, id, cause);
}

/// An orchestrator that scales down stops the last nodes gracefully. A crash does not look like it.
fn add_scaled_down(assessor: &mut Assessor<'_>, cluster: &Cluster<'_>, staying: &[NodeId]) {
    let facts = assessor.facts;
    let first_down = staying.iter().position(|it| cluster.is_down(*it));
    let (running, stopped) = staying.split_at(first_down.unwrap_or(0));
    let is_stopped = |id: &NodeId| cluster.is_down(*id) && was_shut_down(facts, *id);
    if !has_outage(assessor) || running.is_empty() || !stopped.iter().all(is_stopped) {
        return;
    }
    let names = Vec::from_iter(stopped.iter().map(|it| facts.node_name(*it))).join(", ");
    let cause = format!("These nodes were shut down without being removed: {names}.");
    let remedy = format!(
        "If you scaled down, keep the volumes, scale back up to {} nodes, run `warren cluster \
         resize {}`, and scale down again.",
        staying.len(),
        running.len()
    );
    let finding = assessor.add(Kind::ScaledDown, Object::default(), cause);
    finding.remedy = remedy.into();
}

/// Adds a node that started once without its disk, and then with it again.
fn add_lost_successor(assessor: &mut Assessor<'_>, cluster: &Cluster<'_>, staying: &[NodeId]) {
    let facts = assessor.facts;
    let returned = facts.directory.members();
    let mut returned =
        returned.filter(|(id, node)| node.state == NodeState::Leaving && !cluster.is_down(*id));
    let successor = returned.find_map(|(_, old)| {
        let mut down = staying.iter().filter(|it| cluster.is_down(**it));
        down.find(|it| facts.node_name(**it) == old.name)
    });
    let Some(&id) = successor else {
        return;
    };
    let name = facts.node_name(id);
    let cause = format!(
        "{name} was replaced by node {id}, which had an empty disk, but now runs with its old disk."
    );
    let remedy =
        format!("Run `warren node remove {id}`, and let {name} join again after it has left.");
    let finding = assessor.add(Kind::LostSuccessor, Object::default(), cause);
    finding.remedy = remedy.into();
}
