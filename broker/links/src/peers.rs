//! The requests about links that nodes send to each other, and the cluster-wide view for the APIs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use warren_api::admin_v1::{Link, ListLinksResponse};
use warren_broker_core::definitions::LinkKey;
use warren_broker_core::definitions::links::Component;
use warren_cluster::cluster::Cluster;
use warren_cluster::task::BoxFuture;
use warren_cluster_core::ids::NodeId;
use warren_link_engine::link::State;
use warren_link_engine::plan::{self, Plan, Settings};
use warren_runtime::audit::{self, Event};
use warren_runtime::background;
use warren_runtime::broker::{Broker, health};

use crate::status;

/// The response is a [`Presence`]. A request that is not empty also wakes the supervisor.
pub(crate) const PRESENCE: &str = "links.presence";
/// The response is a `ListLinksResponse` with the node's own links.
pub(crate) const STATUS: &str = health::LINK_STATUS;
/// The request is a link's id. The response is empty unless the node runs that link.
pub(crate) const RESTART: &str = "links.restart";

const RESPONSE_LIMIT: Duration = Duration::from_secs(1);
/// It is longer than the time for which a link waits for its last confirms.
const REMOVAL_LIMIT: Duration = Duration::from_secs(4);
const ATTACH_LIMIT: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_millis(25);

/// A node's part in the assignment of links.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Presence {
    #[prost(bool, tag = "1")]
    pub(crate) accepts_links: bool,
    /// The links that are running or still stopping.
    #[prost(fixed64, repeated, tag = "2")]
    pub(crate) links: Vec<u64>,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot restart the link, because no reachable node is running it; try again")]
pub struct RestartError;

/// Sends a request to all running nodes, including this one. Returns the responses that arrive.
pub(crate) async fn query_all_nodes(
    cluster: &Cluster,
    topic: &str,
    request: &[u8],
) -> Vec<(NodeId, Bytes)> {
    let asking = cluster.running().into_iter().map(|node| async move {
        let response = cluster.query_node(node, topic, Bytes::copy_from_slice(request));
        Some((
            node,
            tokio::time::timeout(RESPONSE_LIMIT, response)
                .await
                .ok()?
                .ok()?,
        ))
    });
    join_all(asking).await.into_iter().flatten().collect()
}

/// The links that this node's definitions and configuration describe.
pub(crate) async fn plan(broker: &Broker) -> Plan {
    let (topology, config) = (Arc::clone(&broker.topology()), broker.config());
    if !plan::has_links(&topology) && config.amqp_client.static_shovels.is_empty() {
        return Plan::default();
    }
    let settings = Settings {
        node_name: config.node_name.clone(),
        static_shovels: config.amqp_client.static_shovels.clone(),
        is_predeclared: config.amqp_client.is_predeclared,
    };
    let planning = background::spawn(move || plan::plan(&topology, &settings));
    planning.await.expect("planning does not panic")
}

/// The status of every link of the cluster, sorted by vhost, kind and name.
pub fn list(broker: &Broker) -> BoxFuture<'_, Vec<Link>> {
    Box::pin(async move {
        let Some(cluster) = broker.cluster() else {
            return Vec::new();
        };
        let (plan, responses) = tokio::join!(plan(broker), query_all_nodes(&cluster, STATUS, &[]));
        let topology = Arc::clone(&broker.topology());
        let merging = background::spawn(move || {
            let mut reported = reports(responses);
            let mut links = Vec::from_iter(plan.links.values().map(|spec| {
                let link = status::describe(spec);
                let error = "no reachable node is running the link yet".to_owned();
                let link = reported.remove(&link.id).unwrap_or(Link { error, ..link });
                status::with_stored_state(link, spec, &topology)
            }));
            // Only its own node plans a static shovel.
            links.extend(reported.into_values().filter(|it| it.is_static));
            links.sort_by_cached_key(|it| {
                [&it.vhost, &it.kind, &it.name, &it.upstream, &it.id].map(String::clone)
            });
            links
        });
        merging.await.expect("merging the reports does not panic")
    })
}

/// The links in responses to [`STATUS`], by their ids.
fn reports(responses: Vec<(NodeId, Bytes)>) -> BTreeMap<String, Link> {
    let reports = responses.into_iter();
    let reports = reports.filter_map(|it| ListLinksResponse::decode(it.1).ok());
    let links = reports.flat_map(|it| it.links);
    links.map(|it| (it.id.clone(), it)).collect()
}

/// Waits until the new links that read an exchange or a stream of this cluster have attached to it
/// or have failed. A starting node calls this before it accepts clients, whose messages these links
/// would otherwise miss. A link that has attached once already has its queue or its position.
pub async fn await_local_sources(broker: &Broker) {
    let Some(cluster) = broker.cluster() else {
        return;
    };
    let (plan, topology) = (plan(broker).await, Arc::clone(&broker.topology()));
    let new = plan
        .links
        .values()
        .filter(|it| it.awaits_local_source(&topology));
    let mut new = Vec::from_iter(new.map(|it| status::describe(it).id));
    let attached = async {
        while !new.is_empty() {
            query_all_nodes(&cluster, PRESENCE, b"wake").await;
            tokio::time::sleep(POLL_PERIOD).await;
            let reported = reports(query_all_nodes(&cluster, STATUS, &[]).await);
            let starting = State::Starting.name();
            new.retain(|id| reported.get(id).is_none_or(|it| it.state == starting));
        }
    };
    if tokio::time::timeout(ATTACH_LIMIT, attached).await.is_err() {
        tracing::warn!("some links are still starting, and may miss the first messages");
    }
}

/// Waits until the links of a deleted parameter have stopped, so that a deleted shovel does not
/// take the caller's next message. A node that does not respond stops its links by itself.
pub fn await_removed<'a>(
    broker: &'a Broker,
    (vhost, component, name): (&'a str, Component, &'a str),
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let Some(cluster) = broker.cluster() else {
            return;
        };
        // A migration deletes many shovels concurrently, which must not wait for each other.
        let shovel = LinkKey::of_shovel(vhost, name).id;
        let plan = match component {
            Component::Shovel => None,
            _ => Some(plan(broker).await),
        };
        let is_removed = |id: &u64| match &plan {
            None => *id == shovel,
            Some(plan) => !plan.links.contains_key(id),
        };
        let has_removed = |(_, response): (NodeId, Bytes)| {
            let running = Presence::decode(response).unwrap_or_default().links;
            running.iter().any(is_removed)
        };
        let stopped = async {
            let ask = || query_all_nodes(&cluster, PRESENCE, b"wake");
            while ask().await.into_iter().any(has_removed) {
                tokio::time::sleep(POLL_PERIOD).await;
            }
        };
        if tokio::time::timeout(REMOVAL_LIMIT, stopped).await.is_err() {
            tracing::warn!("a deleted link is still stopping, and may move a few more messages");
        }
    })
}

/// Makes a link close its connections and start again, and describes that to the audit log.
///
/// # Errors
/// If no node responds that it runs the link.
pub fn restart<'a>(broker: &'a Broker, link: &'a Link) -> BoxFuture<'a, Result<(), RestartError>> {
    Box::pin(async move {
        let event = Event::new("link", "restart")
            .vhost(&link.vhost)
            .name(&link.name);
        audit::describe(event.with("kind", link.kind.as_str()));
        let cluster = broker.cluster().ok_or(RestartError)?;
        let responses = query_all_nodes(&cluster, RESTART, link.id.as_bytes()).await;
        // A link without a node is about to start, which is as good as a restart.
        let is_done = link.node.is_empty() || responses.iter().any(|it| !it.1.is_empty());
        is_done.then_some(()).ok_or(RestartError)
    })
}
