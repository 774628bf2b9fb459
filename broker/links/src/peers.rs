//! The requests about links that nodes send to each other, and the cluster-wide view for the APIs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use warren_api::admin_v1::{Link, ListLinksResponse};
use warren_cluster::cluster::Cluster;
use warren_cluster_core::ids::NodeId;
use warren_runtime::audit::{self, Event};
use warren_runtime::background;
use warren_runtime::broker::Broker;

use crate::engine::plan;
use crate::status;

/// The response is a [`Presence`]. A request that is not empty also wakes the supervisor.
pub(crate) const PRESENCE: &str = "links.presence";
/// The response is a `ListLinksResponse` with the node's own links.
pub(crate) const STATUS: &str = "links.status";
/// The request is a link's id. The response is empty unless the node runs that link.
pub(crate) const RESTART: &str = "links.restart";

const RESPONSE_LIMIT: Duration = Duration::from_secs(1);
/// It is longer than the time for which a link waits for its last confirms.
const REMOVAL_LIMIT: Duration = Duration::from_secs(4);
const REMOVAL_PERIOD: Duration = Duration::from_millis(25);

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
pub(crate) async fn ask_all(
    cluster: &Cluster,
    topic: &str,
    request: &[u8],
) -> Vec<(NodeId, Bytes)> {
    let asking = cluster.running().into_iter().map(|node| async move {
        let response = cluster.ask(node, topic, Bytes::copy_from_slice(request));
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

/// The status of every link that the definitions describe, sorted by vhost, kind and name.
pub async fn list(broker: &Broker) -> Vec<Link> {
    let topology = Arc::clone(&broker.topology());
    let Some(cluster) = broker.cluster().filter(|_| plan::has_links(&topology)) else {
        return Vec::new();
    };
    let responses = ask_all(&cluster, STATUS, &[]).await;
    let merging = background::spawn(move || {
        let reports = responses
            .into_iter()
            .filter_map(|it| ListLinksResponse::decode(it.1).ok());
        let reported = reports
            .flat_map(|it| it.links)
            .map(|it| (it.id.clone(), it));
        let mut reported = BTreeMap::from_iter(reported);
        let mut links = Vec::from_iter(plan::plan(&topology).values().map(|spec| {
            let link = status::describe(spec);
            let error = "no reachable node is running the link yet".to_owned();
            reported.remove(&link.id).unwrap_or(Link { error, ..link })
        }));
        links.sort_by_cached_key(|it| {
            [&it.vhost, &it.kind, &it.name, &it.upstream].map(String::clone)
        });
        links
    });
    merging.await.expect("merging the reports does not panic")
}

/// Waits until the links without a definition have stopped, so that a deleted shovel does not take
/// the caller's next message. A node that does not respond stops its links by itself.
pub async fn await_removed(broker: &Broker) {
    let Some(cluster) = broker.cluster() else {
        return;
    };
    let topology = Arc::clone(&broker.topology());
    let planning = background::spawn(move || plan::plan(&topology));
    let plan = planning.await.expect("planning does not panic");
    let has_removed = |(_, response): (NodeId, Bytes)| {
        let running = Presence::decode(response).unwrap_or_default().links;
        running.iter().any(|id| !plan.contains_key(id))
    };
    let stopped = async {
        let ask = || ask_all(&cluster, PRESENCE, b"wake");
        while ask().await.into_iter().any(has_removed) {
            tokio::time::sleep(REMOVAL_PERIOD).await;
        }
    };
    if tokio::time::timeout(REMOVAL_LIMIT, stopped).await.is_err() {
        tracing::warn!("a deleted link is still stopping, and may move a few more messages");
    }
}

/// Makes a link close its connections and start again, and describes that to the audit log.
///
/// # Errors
/// If no node responds that it runs the link.
pub async fn restart(broker: &Broker, link: &Link) -> Result<(), RestartError> {
    let event = Event::new("link", "restart")
        .vhost(&link.vhost)
        .name(&link.name);
    audit::describe(event.with("kind", link.kind.as_str()));
    let cluster = broker.cluster().ok_or(RestartError)?;
    let responses = ask_all(&cluster, RESTART, link.id.as_bytes()).await;
    // A link without a node is about to start, which is as good as a restart.
    let is_done = link.node.is_empty() || responses.iter().any(|it| !it.1.is_empty());
    is_done.then_some(()).ok_or(RestartError)
}
