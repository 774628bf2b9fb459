//! Reports the publishes that wait for too long, unless another problem explains that.

use serde::{Deserialize, Serialize};
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::lane::{Wait, WaitCause};
use warren_cluster_core::timing::STALLED_PUBLISH_MILLIS;

use super::assess::Assessor;
use super::kinds::{Impact, Kind};

/// A node's longest wait for the outcome of a publish.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StalledPublish {
    shard: u32,
    millis: u64,
    /// It completes a sentence. `{leader}` stands for the name of the leader's node.
    cause: String,
    leader: u64,
}

impl StalledPublish {
    pub(super) fn of(wait: Wait) -> Option<Self> {
        let (cause, leader) = match wait.cause {
            WaitCause::NoLeader => ("the node knows no leader of that shard", 0),
            WaitCause::OwnDisk => ("the node's disk does not finish a write", 0),
            WaitCause::FullDisks => ("the shard's disks are full", 0),
            WaitCause::Route(node) => ("the route to its leader {leader} is too slow", node.0),
            WaitCause::Leader(node) => (
                "its leader {leader} does not commit them; its disk, or the disks of its followers \
                 or the routes to them, are too slow",
                node.0,
            ),
        };
        (wait.millis >= STALLED_PUBLISH_MILLIS).then(|| Self {
            shard: wait.shard.0,
            millis: wait.millis,
            cause: cause.to_owned(),
            leader,
        })
    }
}

pub(super) fn assess(assessor: &mut Assessor<'_>) {
    let facts = assessor.facts;
    for (id, report) in facts.nodes {
        let mut findings = assessor.health.findings.iter();
        let is_explained = findings.any(|it| {
            it.kind.impact() == Impact::Unavailable && it.object.node.is_none_or(|it| it == *id)
        });
        let stalled = report.stalled_publish.as_ref().map(|wait| {
            let leader = facts.node_name(NodeId(wait.leader));
            let subject = format!("Publishes to shard {} have waited", wait.shard);
            (subject, wait.millis, wait.cause.replace("{leader}", leader))
        });
        // Blocked publishers send no batch that could be timed.
        let is_blocked = report.serves_clients && report.behind_ms >= STALLED_PUBLISH_MILLIS;
        let blocked = is_blocked.then(|| {
            let cause = "the node has no contact with a leader of the definitions";
            (
                "Publishers have been blocked".to_owned(),
                report.behind_ms,
                cause.to_owned(),
            )
        });
        if let Some((subject, millis, cause)) = stalled.or(blocked).filter(|_| !is_explained) {
            let cause = format!("{subject} for {} s, because {cause}.", millis / 1000);
            let finding = assessor.add_of_node(Kind::PublishesStalled, *id, cause);
            finding.since_ms = facts.now_ms.saturating_sub(millis);
        }
    }
}
