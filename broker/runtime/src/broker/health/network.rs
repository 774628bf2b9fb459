//! Judges the links between the nodes, and the nodes that keep failing.

use std::collections::BTreeMap;

use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::timing::STALLED_PUBLISH_MILLIS;

use super::assess::{Assessor, Suspicion};
use super::finding::{Object, ShardState, counted};
use super::kinds::Kind;
use super::shards::Cluster;

/// The number of links that a text lists.
const LINKS_NAMED: usize = 5;

/// The kinds of faults of a link, with the words before and after the list of such links.
const LINK_FAULTS: [(Kind, &str, &str); 3] = [
    (
        Kind::NodesSeparated,
        "There is neither a working link nor a relay",
        "A publisher waits if its node cannot reach the leader of its queue.",
    ),
    (
        Kind::NodesDisconnected,
        "There is no working link",
        "A link may be broken or too slow, or it may drop large packets. Their clients depend on a \
         third node that relays the traffic.",
    ),
    (
        Kind::LinkFlapping,
        "Contact is lost again and again",
        "Their clients pause each time.",
    ),
];

pub(super) fn assess(assessor: &mut Assessor<'_>, cluster: &Cluster<'_>) {
    add_unsteady(assessor, cluster);
    let nodes = assessor.facts.nodes.iter();
    let serving = nodes.filter(|(id, it)| it.serves_clients && !cluster.is_down(**id));
    let serving = Vec::from_iter(serving.map(|it| *it.0));
    add_partitioned(assessor, &serving);
    add_links(assessor, cluster, &serving);
}

fn add_unsteady(assessor: &mut Assessor<'_>, cluster: &Cluster<'_>) {
    for (id, _) in assessor.facts.directory.members() {
        let Some(failures) = cluster.failures(id) else {
            continue;
        };
        let counts = [
            ("crashed", failures.crashes),
            ("fallen silent", failures.silences),
        ];
        let counts = counts.into_iter().filter(|it| it.1 > 0);
        let counts =
            counts.map(|(verb, count)| format!("{verb} {}", counted(count.into(), "time")));
        let cause = format!(
            "The node has {} within 15 minutes. Other nodes lead its shards until it has been \
             steady.",
            Vec::from_iter(counts).join(" and ")
        );
        assessor.add_of_node(Kind::NodeUnsteady, id, cause);
    }
}

/// Adds the nodes that respond to this node, but have no current definitions.
fn add_partitioned(assessor: &mut Assessor<'_>, serving: &[NodeId]) {
    if assessor.health.shards.get(&ShardId::DEFINITIONS) == Some(&ShardState::Unavailable) {
        return;
    }
    for &id in serving {
        let report = &assessor.facts.nodes[&id];
        if report.is_behind && report.disk_wait_ms >= STALLED_PUBLISH_MILLIS {
            let cause = format!(
                "A write has been running for {} s, so the node cannot store definitions, and \
                 disconnects its publishers.",
                report.disk_wait_ms / 1000
            );
            assessor.add_of_node(Kind::DiskHung, id, cause);
        } else if report.is_behind
            && let Some(since_ms) = assessor.confirm(Suspicion::Behind(id))
        {
            let cause = "The node's definitions may be stale, so it blocks its publishers.";
            let finding = assessor.add_of_node(Kind::NodePartitioned, id, cause.to_owned());
            finding.since_ms = since_ms;
        }
    }
}

fn add_links(assessor: &mut Assessor<'_>, cluster: &Cluster<'_>, serving: &[NodeId]) {
    let facts = assessor.facts;
    let has_fault = |kind, node: NodeId, peer: NodeId| {
        let is_separated = !facts.nodes[&node].hears.contains(&peer.0);
        // An unsteady node explains the other faults of its links.
        let are_steady = || {
            cluster
                .failures(node)
                .or_else(|| cluster.failures(peer))
                .is_none()
        };
        let view = cluster.peers_of(node);
        match kind {
            Kind::NodesSeparated => is_separated,
            Kind::NodesDisconnected => {
                is_separated || (view.is_some_and(|it| !it.direct.contains(&peer)) && are_steady())
            }
            _ => view.is_some_and(|it| it.suspected.contains(&peer)) && are_steady(),
        }
    };
    for (kind, before, after) in LINK_FAULTS {
        let mut links = BTreeMap::new();
        for &one in serving {
            for &other in serving.iter().filter(|it| **it > one) {
                if (has_fault(kind, one, other) || has_fault(kind, other, one))
                    && let Some(since_ms) = assessor.confirm(Suspicion::Link(kind, one, other))
                {
                    links.insert((facts.node_name(one), facts.node_name(other)), since_ms);
                }
            }
        }
        let Some(&since_ms) = links.values().min() else {
            continue;
        };
        let named = links.keys().take(LINKS_NAMED);
        let mut named = Vec::from_iter(named.map(|it| format!("between {} and {}", it.0, it.1)));
        let more = (links.len() - named.len()) as u64;
        named.extend((more > 0).then(|| format!("and in {}", counted(more, "more case"))));
        let cause = format!("{before} {}. {after}", named.join(", "));
        assessor.add(kind, Object::default(), cause).since_ms = since_ms;
    }
}
