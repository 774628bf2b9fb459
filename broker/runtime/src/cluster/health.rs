//! Presents the findings of [`crate::broker::health`] in the form of the gRPC API.

use warren_api::admin_v1 as proto;
use warren_broker_core::definitions::Mute;
use warren_broker_core::topology::Topology;

use crate::broker::health::{Finding, Health};

/// The faults of the cluster itself. Deployment tools wait until this list is empty, so it has
/// no problems of applications, and of the planned changes only elections.
pub fn problems(health: &Health) -> Vec<proto::Problem> {
    health.faults_and_elections().map(problem).collect()
}

pub fn of_cluster(health: &Health, topology: &Topology, now_ms: u64) -> proto::ClusterHealth {
    let (listing, shards) = (health.list(|_, _| true), health.shard_counts());
    let all = |findings: &[&Finding]| findings.iter().copied().map(problem).collect();
    let mutes = topology.mutes().filter(|it| !it.1.has_expired(now_ms));
    proto::ClusterHealth {
        status: listing.status().to_owned(),
        shards_available: shards.available,
        shards_with_reduced_redundancy: shards.reduced_redundancy,
        shards_changing: shards.changing,
        shards_unavailable: shards.unavailable,
        problems: all(&listing.problems),
        omitted: listing.omitted,
        changes: all(&listing.changes),
        muted: all(&listing.muted),
        mutes: mutes.map(|it| mute(it.1)).collect(),
    }
}

pub fn mute(mute: &Mute) -> proto::Mute {
    proto::Mute {
        id: mute.id(),
        kind: mute.kind.clone(),
        vhost: mute.vhost.clone(),
        name: mute.name.clone(),
        name_pattern: mute.name_pattern().map(str::to_owned),
        reason: mute.reason.clone(),
        user: mute.user.clone(),
        created_ms: mute.created_ms,
        expires_ms: mute.expires_ms,
    }
}

fn problem(finding: &Finding) -> proto::Problem {
    let (kind, object) = (finding.kind, &finding.object);
    proto::Problem {
        kind: kind.name().to_owned(),
        node: object.node.map_or(0, |it| it.0),
        shards: finding.shards.iter().map(|it| it.0).collect(),
        text: finding.text(),
        severity: kind.severity().name().to_owned(),
        impact: kind.impact().name().to_owned(),
        title: kind.title().to_owned(),
        object: kind.class().name().to_owned(),
        vhost: object.vhost.clone(),
        name: object.name.as_ref().map(|_| finding.name().into_owned()),
        cause: finding.cause.clone(),
        remedy: finding.remedy.to_string(),
        since_ms: finding.since_ms,
        mute_id: finding.mute.as_ref().map(|it| it.id()),
    }
}
