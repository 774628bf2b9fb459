//! Turns the connections and publishes that the nodes have refused into findings (decision 0155).
//!
//! Invariant: wrong credentials, certificates or packets never cause a critical finding.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use warren_broker_core::endpoint::rejections::Rejection;

use super::assess::Assessor;
use super::finding::Object;
use super::kinds::Kind;
use crate::broker::statistics::rejections::{NAMED_CLIENTS_MAX, RejectionSeries};

/// Fewer refusals in the whole cluster can be a person's mistakes. An application keeps retrying.
const REFUSALS_MIN: u64 = 10;
/// Temporary refusals are an outage from one per minute for this many connections of a node.
const CONNECTIONS_PER_REFUSAL: u64 = 1000;

pub(super) fn assess(assessor: &mut Assessor<'_>) {
    let facts = assessor.facts;
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (id, report) in facts.nodes {
        for series in &report.rejections {
            let group = groups.entry((&series.reason, &series.vhost)).or_default();
            let is_outage =
                !report.auth_problems.is_empty() || is_frequent(series, report.connections.used);
            group.push((facts.node_name(*id), series, is_outage));
        }
    }
    for ((name, vhost), mut group) in groups {
        let count = group
            .iter()
            .map(|it| it.1.count)
            .fold(0, u64::saturating_add);
        let vhost = Some(vhost).filter(|it| !it.is_empty());
        if count < REFUSALS_MIN || vhost.is_some_and(|it| facts.topology.vhost(it).is_none()) {
            continue;
        }
        // A newer node can report a reason that this node does not know.
        let reason = Rejection::ALL.into_iter().find(|it| it.name() == name);
        let (kind, noun) = match reason {
            Some(Rejection::NodeLimit) => (Kind::ConnectionsFailing, "connections"),
            Some(Rejection::Unavailable) if group.iter().any(|it| it.2) => {
                (Kind::ConnectionsFailing, "connections")
            }
            _ if vhost.is_some() || reason.is_some_and(Rejection::is_of_publish) => {
                (Kind::PublishesRefused, "publishes")
            }
            _ => (Kind::ConnectionsRefused, "connections"),
        };
        let nodes = Vec::from_iter(group.iter().map(|it| it.0)).join(", ");
        group.sort_by_key(|it| Reverse(it.1.last_ms));
        let error = group[0].1.detail.trim_end_matches('.');
        let clients = latest_clients(group.iter().map(|it| it.1));
        let cause = format!(
            "{count} {noun} were refused on {nodes}. Latest error: {error}. Latest clients: \
             {clients}."
        );
        let object = Object {
            node: None,
            vhost: vhost.cloned(),
            name: Some(name.as_bytes().to_vec()),
        };
        let finding = assessor.add(kind, object, cause);
        finding.since_ms = group
            .iter()
            .map(|it| it.1.since_ms)
            .fold(facts.now_ms, u64::min);
        if let Some(remedy) = reason.and_then(remedy) {
            finding.remedy = remedy.into();
        }
    }
}

fn is_frequent(series: &RejectionSeries, connections: u64) -> bool {
    let minutes = series.last_ms.saturating_sub(series.since_ms) / 60_000;
    series.count.saturating_mul(CONNECTIONS_PER_REFUSAL) / minutes.max(1) >= connections
}

fn latest_clients<'a>(all: impl Iterator<Item = &'a RejectionSeries>) -> String {
    let mut names = Vec::new();
    for name in all.flat_map(|it| &it.clients).map(String::as_str) {
        if names.len() < NAMED_CLIENTS_MAX && !names.contains(&name) {
            names.push(name);
        }
    }
    names.join(", ")
}

/// `None` if the remedy of the finding's kind applies.
fn remedy(reason: Rejection) -> Option<&'static str> {
    Some(match reason {
        Rejection::NodeLimit => {
            "Close leaked connections, raise `connection_max` and the limit on open files, or add \
             a node."
        }
        Rejection::Unavailable | Rejection::LoginTimeout => Kind::ConnectionsFailing.remedy(),
        Rejection::Limit => "Close leaked connections, or raise the limit.",
        Rejection::NetworkLimit => "Find out why these clients connect without logging in.",
        Rejection::Tls => "Check the certificates, the CAs and the TLS versions of both sides.",
        Rejection::Credentials => {
            "Correct the clients' credentials. `warren auth explain` tries a login."
        }
        Rejection::Vhost => "Create the vhost, or give the user permissions in it.",
        Rejection::NotStored => "Look for a full or unavailable queue among the other problems.",
        Rejection::Banned | Rejection::Handshake | Rejection::Invalid => return None,
    })
}
