//! The pure function that computes the findings from the facts.

use std::collections::BTreeMap;

use warren_broker_core::topology::Topology;
use warren_cluster_core::ids::{NodeId, ReplicaId, ShardId};
use warren_cluster_core::members::Directory;
use warren_cluster_core::placement::Options;
use warren_cluster_core::placement::driver::Reports;
use warren_cluster_core::rows::Version;

use super::finding::{Finding, Health, Object};
use super::kinds::Kind;
use super::mutes::Mutes;
use super::report::NodeReport;
use super::restarts::Shutdowns;
use super::shards::Cluster;
use super::{
    certificates, imports, limits, members, network, refusals, resources, shards, suspensions,
    workload,
};

/// How long a [`Suspicion`] must last to become a fault. An election takes under two seconds.
pub(super) const GRACE_MS: u64 = 10_000;

/// Everything that is known about the cluster at one moment.
#[derive(Clone, Copy)]
pub(super) struct Facts<'a> {
    pub(super) now_ms: u64,
    pub(super) directory: &'a Directory,
    /// Each member's replicas, or why it did not respond.
    pub(super) replicas: &'a Reports,
    pub(super) nodes: &'a BTreeMap<NodeId, NodeReport>,
    pub(super) placement: &'a Options,
    pub(super) topology: &'a Topology,
    pub(super) has_daily_backups: bool,
    pub(super) has_message_backups: bool,
}

/// A condition that also occurs for a moment during a healthy change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Suspicion {
    /// A majority of the shard's voters responds, but the shard cannot commit.
    Stalled(ShardId),
    /// A new leader has not heard from this voter.
    Unconfirmed(ShardId, ReplicaId),
    /// Two nodes respond, but their link has this kind of fault.
    Link(Kind, NodeId, NodeId),
    Behind(NodeId),
    Unreported(NodeId),
    /// No node accepts clients, as in every start of a cluster.
    NotServing,
    /// The vhost whose row has this version has an unfinished import.
    Import(Version),
}

/// The start times that one assessment passes on to the next.
#[derive(Clone, Debug, Default)]
pub(super) struct Memory {
    suspicions: BTreeMap<Suspicion, u64>,
    findings: BTreeMap<(Kind, Object), u64>,
    pub(super) shutdowns: Shutdowns,
}

impl Memory {
    /// Whether a suspicion is still within its grace period.
    pub(super) fn is_unsure(&self, now_ms: u64) -> bool {
        let mut onsets = self.suspicions.values();
        onsets.any(|since| now_ms.saturating_sub(*since) < GRACE_MS)
    }
}

/// An assessment in progress.
pub(super) struct Assessor<'a> {
    pub(super) facts: Facts<'a>,
    pub(super) health: Health,
    before: &'a Memory,
    memory: Memory,
}

impl Assessor<'_> {
    pub(super) fn add(&mut self, kind: Kind, object: Object, cause: String) -> &mut Finding {
        self.health.findings.push_mut(Finding {
            kind,
            object,
            shards: Vec::new(),
            cause,
            remedy: kind.remedy().into(),
            since_ms: self.facts.now_ms,
            mute: None,
        })
    }

    pub(super) fn add_of_node(&mut self, kind: Kind, id: NodeId, cause: String) -> &mut Finding {
        let object = self.facts.node(id);
        self.add(kind, object, cause)
    }

    /// Records a suspicion. Returns its start time if it has outlasted the grace period.
    pub(super) fn confirm(&mut self, suspicion: Suspicion) -> Option<u64> {
        let now_ms = self.facts.now_ms;
        let known = self.before.suspicions.get(&suspicion);
        let since_ms = known.map_or(now_ms, |it| now_ms.min(*it));
        self.memory.suspicions.insert(suspicion, since_ms);
        (now_ms - since_ms >= GRACE_MS).then_some(since_ms)
    }
}

impl<'a> Facts<'a> {
    pub(super) fn node_name(self, id: NodeId) -> &'a str {
        let row = self.directory.nodes.get(&id);
        row.map_or("", |it| &it.value.name)
    }

    pub(super) fn node(self, id: NodeId) -> Object {
        Object {
            node: Some(id),
            vhost: None,
            name: Some(self.node_name(id).into()),
        }
    }
}

pub(super) fn assess(facts: Facts<'_>, before: &Memory) -> (Health, Memory) {
    let mut assessor = Assessor {
        facts,
        health: Health::default(),
        before,
        memory: Memory::default(),
    };
    let (cluster, mutes) = (Cluster::of(facts), Mutes::of(facts.topology, facts.now_ms));
    shards::assess(&mut assessor, &cluster);
    members::assess(&mut assessor, &cluster);
    network::assess(&mut assessor, &cluster);
    resources::assess(&mut assessor);
    super::waits::assess(&mut assessor);
    certificates::assess(&mut assessor);
    limits::assess(&mut assessor, &mutes);
    refusals::assess(&mut assessor);
    imports::assess(&mut assessor);
    super::pauses::assess(&mut assessor);
    suspensions::assess(&mut assessor);
    workload::assess(&mut assessor, &cluster, &mutes);
    let (mut health, mut memory) = (assessor.health, assessor.memory);
    memory.shutdowns.clone_from(&before.shutdowns);
    health.restarting = memory.shutdowns.update(facts, &cluster);
    for finding in &mut health.findings {
        let Object { vhost, name, .. } = &finding.object;
        finding.mute = mutes.find(finding.kind, vhost.as_deref(), name.as_deref());
        let key = (finding.kind, finding.object.clone());
        if let Some(since_ms) = before.findings.get(&key) {
            finding.since_ms = finding.since_ms.min(*since_ms);
        }
        memory.findings.insert(key, finding.since_ms);
    }
    health.findings.sort_by_key(|it| it.kind);
    // A node may not have seen a new mute when it counted these.
    let omitted = &mut health.omitted;
    omitted.retain(|it| mutes.find(it.kind, it.vhost.as_deref(), None).is_none());
    (health, memory)
}
