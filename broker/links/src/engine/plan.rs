//! Derives the cluster's links from its definitions, and assigns each link to a node.
//!
//! Invariant: nodes with the same definitions and the same candidates choose the same owner.

use std::collections::BTreeMap;
use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use warren_broker_core::definitions::links::{
    self, Component, Shovel, ShovelSource, Upstream, Uri, set_members,
};
use warren_broker_core::definitions::{
    ExchangeRow, Pattern, PolicyKind, PolicyRow, QueueKind, QueueRow,
};
use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::{Policy, Topology, Vhost};
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::rows::Version;
use warren_protocol::table::FieldTable;
use warren_protocol::{FieldValue, ShortString};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Shovel,
    Exchange,
    Queue,
}

/// One link as the definitions describe it. The link restarts if its spec changes.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Spec {
    pub(crate) id: u64,
    pub(crate) vhost: Arc<str>,
    pub(crate) kind: Kind,
    /// Of the shovel, or of the federated exchange or queue.
    pub(crate) name: ShortString,
    /// Empty for a shovel.
    pub(crate) upstream: String,
    /// The error says why the link cannot run.
    pub(crate) job: Result<Job, String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Job {
    Shovel(Arc<Shovel>, Version),
    Exchange(Arc<Upstream>, ExchangeRow),
    Queue(Arc<Upstream>, QueueId, Arc<QueueRow>),
}

/// All links by their ids.
pub(crate) type Plan = BTreeMap<u64, Arc<Spec>>;

/// The upstreams that a policy selects, each with its name.
type Selected = Vec<(String, Result<Arc<Upstream>, String>)>;

impl Kind {
    pub(crate) const ALL: [Self; 3] = [Self::Shovel, Self::Exchange, Self::Queue];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Shovel => "shovel",
            Self::Exchange => "exchange",
            Self::Queue => "queue",
        }
    }
}

impl Job {
    pub(crate) fn source_uris(&self) -> &[Uri] {
        match self {
            Self::Shovel(shovel, _) => &shovel.source_uris,
            Self::Exchange(upstream, _) | Self::Queue(upstream, ..) => &upstream.uris,
        }
    }

    pub(crate) fn reconnect_seconds(&self) -> Option<u32> {
        match self {
            Self::Shovel(shovel, _) => Some(shovel.reconnect_seconds).filter(|it| *it > 0),
            Self::Exchange(it, _) | Self::Queue(it, ..) => Some(it.reconnect_seconds.max(1)),
        }
    }

    /// Whether the link has a queue of its own at the source that `next` will not use.
    pub(crate) fn abandons_queue(&self, next: Option<&Self>) -> bool {
        match (self, next) {
            (Self::Shovel(old, _), Some(Self::Shovel(new, _))) if old.source == new.source => false,
            (Self::Shovel(old, _), _) => matches!(old.source, ShovelSource::Exchange { .. }),
            (Self::Exchange(upstream, _), None) => upstream.cleans_up,
            _ => false,
        }
    }
}

impl Spec {
    /// `remote` tells apart the links of an upstream that a set lists twice.
    fn new(
        (vhost, kind, name): (&Vhost, Kind, &[u8]),
        (upstream, remote): (&str, Option<&ShortString>),
        job: Result<Job, String>,
    ) -> Self {
        let remote = remote.map_or(name, ShortString::as_bytes);
        let (place, kind_name) = (vhost.name().as_bytes(), kind.name().as_bytes());
        Self {
            id: hash(&[place, kind_name, name, upstream.as_bytes(), remote]),
            vhost: Arc::clone(vhost.name()),
            kind,
            name: name.try_into().unwrap_or_default(),
            upstream: upstream.to_owned(),
            job,
        }
    }

    /// For logs and connection names.
    pub(crate) fn title(&self) -> String {
        match self.kind {
            Kind::Shovel => format!("Shovel {}", self.name),
            kind => {
                let (kind, name, upstream) = (kind.name(), &self.name, &self.upstream);
                format!("Federation link of {kind} {name} (upstream {upstream})")
            }
        }
    }
}

/// All nodes and all versions must compute the same value.
pub(crate) fn hash(parts: &[&[u8]]) -> u64 {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    let digest = hasher.finalize();
    u64::from_be_bytes(std::array::from_fn(|at| digest[at]))
}

/// Rendezvous hashing, so that a link moves only if the node that comes or goes is its owner.
pub(crate) fn owner(link: u64, candidates: &[NodeId]) -> Option<NodeId> {
    let score = |node: &NodeId| hash(&[&link.to_be_bytes(), &node.0.to_be_bytes()]);
    candidates.iter().copied().max_by_key(score)
}

/// Whether [`plan`] can be anything but empty. This does not look at queues or exchanges.
pub(crate) fn has_links(topology: &Topology) -> bool {
    topology.vhosts().any(|vhost| {
        let mut shovels = vhost.link_parameters().of(Component::Shovel);
        shovels.next().is_some() || vhost.policies().iter().any(|it| selector(it).is_some())
    })
}

pub(crate) fn plan(topology: &Topology) -> Plan {
    let mut specs = Vec::new();
    for vhost in topology.vhosts() {
        for it in vhost.link_parameters().of(Component::Shovel) {
            let job = Shovel::parse(&it.row).map(|shovel| Job::Shovel(shovel.into(), it.version));
            specs.push(Spec::new(
                (vhost, Kind::Shovel, it.name.as_bytes()),
                ("", None),
                job,
            ));
        }
        let policies = vhost.policies().iter();
        let policies = policies.filter_map(|it| Some((&*it.name, select(vhost, selector(it)?))));
        let policies = BTreeMap::from_iter(policies);
        if !policies.is_empty() {
            federate_exchanges(vhost, &policies, &mut specs);
            federate_queues(vhost, &policies, &mut specs);
        }
    }
    specs.into_iter().map(|it| (it.id, Arc::new(it))).collect()
}

fn federate_exchanges(vhost: &Vhost, policies: &BTreeMap<&str, Selected>, specs: &mut Vec<Spec>) {
    for exchange in vhost
        .exchanges()
        .filter(|it| !it.is_default() && !it.row.internal)
    {
        let takes = |row: &PolicyRow| row.apply_to.takes_exchanges();
        let policy = vhost
            .policies()
            .find(PolicyKind::User, &exchange.name, takes);
        for (name, upstream) in policy
            .and_then(|it| policies.get(&*it.name))
            .into_iter()
            .flatten()
        {
            let remote = upstream.as_ref().ok().and_then(|it| it.exchange.as_ref());
            let job = upstream
                .clone()
                .map(|it| Job::Exchange(it, exchange.row.clone()));
            specs.push(Spec::new(
                (vhost, Kind::Exchange, &exchange.name),
                (name, remote),
                job,
            ));
        }
    }
}

fn federate_queues(vhost: &Vhost, policies: &BTreeMap<&str, Selected>, specs: &mut Vec<Spec>) {
    // A new consumer of an upstream stream would skip what was published since the last one.
    let is_stream = |row: &QueueRow| row.kind == QueueKind::Stream;
    for queue in vhost.queues().filter(|it| !is_stream(&it.row)) {
        let row = &queue.row;
        // A link often cancels its consumer, which would delete an auto-delete queue upstream.
        let is_temporary = row.is_exclusive() || row.auto_delete;
        if is_temporary || queue.is_own() || row.arguments.get("x-internal-purpose").is_some() {
            continue;
        }
        let [policy, _] = vhost.policy_names(queue);
        for (name, upstream) in policy.and_then(|it| policies.get(it)).into_iter().flatten() {
            let remote = upstream.as_ref().ok().and_then(|it| it.queue.as_ref());
            let job = upstream
                .clone()
                .map(|it| Job::Queue(it, queue.id(), row.clone()));
            specs.push(Spec::new(
                (vhost, Kind::Queue, &queue.name),
                (name, remote),
                job,
            ));
        }
    }
}

/// The federation key of a policy, and its value.
fn selector(policy: &Policy) -> Option<(&'static str, &str)> {
    let value = |key| policy.row.definition.get(key).and_then(FieldValue::as_str);
    links::POLICY_KEYS
        .into_iter()
        .find_map(|key| Some((key, value(key)?)))
}

fn select(vhost: &Vhost, (key, value): (&str, &str)) -> Selected {
    let parameters = vhost.link_parameters();
    let all = parameters
        .of(Component::Upstream)
        .map(|it| it.name.as_str());
    let plain = |name: &str| (name.to_owned(), upstream(vhost, name, None));
    match key {
        links::POLICY_UPSTREAM => vec![plain(value)],
        links::POLICY_UPSTREAM_SET if value == "all" => all.map(plain).collect(),
        links::POLICY_UPSTREAM_SET => {
            let set = parameters.get(Component::UpstreamSet, value);
            let set = set.ok_or_else(|| undefined(Component::UpstreamSet, value));
            let member = |(name, keys): (String, FieldTable)| {
                let found = upstream(vhost, &name, Some(&keys));
                (name, found)
            };
            match set.and_then(|it| set_members(&it.row)) {
                Ok(members) => members.into_iter().map(member).collect(),
                Err(cause) => vec![(value.to_owned(), Err(cause))],
            }
        }
        _ => {
            let pattern = Pattern::new(value);
            all.filter(|it| pattern.matches(it.as_bytes()))
                .map(plain)
                .collect()
        }
    }
}

fn upstream(vhost: &Vhost, name: &str, keys: Option<&FieldTable>) -> Result<Arc<Upstream>, String> {
    let parameter = vhost.link_parameters().get(Component::Upstream, name);
    let parameter = parameter.ok_or_else(|| undefined(Component::Upstream, name))?;
    let mut upstream = Upstream::parse(&parameter.row, keys)?;
    for uri in &mut upstream.uris {
        uri.vhost.get_or_insert_with(|| vhost.name().to_string());
    }
    Ok(Arc::new(upstream))
}

fn undefined(component: Component, name: &str) -> String {
    format!(
        "the policy selects the {} '{name}', which is not defined",
        component.name()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losing_a_node_moves_only_its_own_links() {
        let nodes = [1, 2, 3].map(NodeId);
        let mut owned = [0; 3];
        for link in 0..300 {
            let before = owner(link, &nodes).expect("has candidates");
            let after = owner(link, &[nodes[1], nodes[0]]);
            assert!(before == nodes[2] || after == Some(before));
            owned[before.0 as usize - 1] += 1;
        }
        assert!(owned.iter().all(|it| *it > 70), "{owned:?}");
        assert_eq!(owner(0, &[]), None);
    }
}
