//! The backups of all nodes. Without a bucket, a scheduled backup is stored on the node that led
//! the definitions at the time, but a client behind a load balancer cannot choose its node.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use warren_cluster::cluster::Cluster;
use warren_cluster::task::BoxFuture;
use warren_cluster_core::ids::NodeId;

use super::jobs::{self, Job, Request};
use super::link_states::LinkStates;
use super::read::TOO_LARGE_TO_SEND;
use super::{Backups, Error, Info, Status};
use crate::broker::Broker;

const JOBS: &str = "backup.jobs";
const START: &str = "backup.start";
const LINKS: &str = "backup.links";
const LIST: &str = "backup.list";
const READ: &str = "backup.read";
const STATUS: &str = "backup.status";
const VERIFY: &str = "backup.verify";
/// Follows the backup's name in a request. A name has no spaces.
const ALLOW_UNENCRYPTED: &str = " allow-unencrypted";

#[derive(Default)]
pub struct Catalog {
    /// Each backup with the nodes that have it, oldest first. No node has a backup in a bucket.
    pub backups: Vec<(Info, Vec<NodeId>)>,
    /// The nodes whose backups are unknown, each with the cause.
    pub missing: BTreeMap<NodeId, String>,
}

/// Starts to answer the requests of other nodes.
pub fn serve(broker: &Arc<Broker>, cluster: &Cluster) {
    for topic in [JOBS, START, LINKS, LIST, READ, STATUS, VERIFY] {
        let broker = Arc::downgrade(broker);
        cluster.answer(topic, move |name| {
            let backups = broker.upgrade().map(|it| Backups::of(&it));
            async move {
                let backups = backups.ok_or("the node is stopping")?;
                let response = respond(&backups, topic, &String::from_utf8_lossy(&name)).await;
                response.map_err(|error| error.to_string())
            }
        });
    }
}

async fn respond(backups: &Backups, topic: &str, text: &str) -> anyhow::Result<Bytes> {
    fn json(value: &impl Serialize) -> anyhow::Result<Bytes> {
        Ok(serde_json::to_vec(value)?.into())
    }
    let name = text.trim_end_matches(ALLOW_UNENCRYPTED);
    let backups = &backups.allowing_unencrypted(name != text);
    match topic {
        LIST => json(&backups.list().await?),
        JOBS => json(&jobs::list(backups)),
        START => {
            let (request, who): (_, String) = serde_json::from_str(text)?;
            json(&jobs::start(backups, request, &who).await?)
        }
        LINKS => json(&backups.read_link_states(name).await?),
        READ => Ok(backups.read(name).await?.1),
        VERIFY => json(&backups.verify(name, "another node").await?),
        _ => json(&backups.status()),
    }
}

/// Lists the bucket, or the directories of all nodes. Fails only if this node's store fails.
pub fn catalog(backups: &Backups) -> BoxFuture<'_, Result<Catalog, Error>> {
    Box::pin(async move {
        let (own, mut catalog) = (backups.list().await?, Catalog::default());
        if backups.store().is_bucket() {
            catalog.backups = own.into_iter().map(|it| (it, Vec::new())).collect();
            return Ok(catalog);
        }
        let mut lists = query_other_nodes::<Vec<Info>>(backups, LIST).await;
        lists.insert(backups.broker.lane().node(), Ok(own));
        let mut by_name = BTreeMap::<_, (Info, Vec<_>)>::new();
        for (node, list) in lists {
            for info in list.unwrap_or_else(|cause| {
                catalog.missing.insert(node, cause);
                Vec::new()
            }) {
                let entry = by_name.entry(info.name.clone());
                entry.or_insert_with(|| (info, Vec::new())).1.push(node);
            }
        }
        catalog.backups = by_name.into_values().collect();
        catalog.backups.sort_by_key(|(info, _)| info.created_ms);
        Ok(catalog)
    })
}

/// The status of each reachable node. This does not access any storage.
pub async fn statuses(backups: &Backups) -> BTreeMap<NodeId, Status> {
    let others = query_other_nodes(backups, STATUS).await.into_iter();
    let others = others.filter_map(|(node, status)| Some((node, status.ok()?)));
    let own = (backups.broker.lane().node(), backups.status());
    others.chain([own]).collect()
}

/// Like [`Backups::read`], but also finds a backup on another node.
pub fn read<'a>(
    backups: &'a Backups,
    name: &'a str,
) -> BoxFuture<'a, Result<(Info, Bytes), Error>> {
    Box::pin(async move {
        let (cluster, node, info) = match backups.read(name).await {
            Err(unknown @ Error::Unknown { .. }) => owner(backups, name).await?.ok_or(unknown)?,
            local => return local,
        };
        let request = request_for(backups, name);
        let cause = match cluster.query_node(node, READ, request.clone().into()).await {
            Ok(file) => return Ok((info, file)),
            Err(cause) if cause == TOO_LARGE_TO_SEND => return Err(owner_failed(node, &cause)),
            Err(cause) => cause,
        };
        // A peer's error is only text, but callers tell corruption from other failures.
        let name = name.to_owned();
        Err(
            match query_peer::<(Info, Vec<_>)>(&cluster, node, VERIFY, &request).await {
                Ok((_, faults)) if !faults.is_empty() => Error::Damaged { name, faults },
                _ => owner_failed(node, &cause),
            },
        )
    })
}

/// The link states of a backup on any node.
pub(super) async fn link_states(backups: &Backups, name: &str) -> Result<LinkStates, Error> {
    let (cluster, node, _) = match backups.read_link_states(name).await {
        Err(unknown @ Error::Unknown { .. }) => owner(backups, name).await?.ok_or(unknown)?,
        local => return local,
    };
    let states = query_peer(&cluster, node, LINKS, &request_for(backups, name)).await;
    states.map_err(|cause| Error::Peer {
        node: node.0,
        cause,
    })
}

/// Like [`Backups::verify`], but also finds a backup on another node.
pub fn verify<'a>(
    backups: &'a Backups,
    name: &'a str,
    who: &'a str,
) -> BoxFuture<'a, Result<(Info, Vec<String>), Error>> {
    Box::pin(async move {
        let (cluster, node, _) = match backups.verify(name, who).await {
            Err(unknown @ Error::Unknown { .. }) => owner(backups, name).await?.ok_or(unknown)?,
            local => return local,
        };
        let verified = query_peer(&cluster, node, VERIFY, &request_for(backups, name)).await;
        verified.map_err(|cause| owner_failed(node, &cause))
    })
}

/// Like [`jobs::start`], but on the node that has the backup.
pub fn start<'a>(
    backups: &'a Backups,
    request: Request,
    who: &'a str,
) -> BoxFuture<'a, Result<Job, Error>> {
    Box::pin(async move {
        let text = serde_json::json!([&request, who]).to_string();
        let (cluster, node, _) = match jobs::start(backups, request, who).await {
            Err(Error::Unknown { name, location }) => {
                let owner = owner(backups, &name).await?;
                owner.ok_or(Error::Unknown { name, location })?
            }
            local => return local,
        };
        let started = query_peer(&cluster, node, START, &text).await;
        started.map_err(|cause| Error::Peer {
            node: node.0,
            cause,
        })
    })
}

/// The latest jobs of all reachable nodes, newest first.
pub fn all_jobs(backups: &Backups) -> BoxFuture<'_, Vec<Job>> {
    Box::pin(async move {
        let others = query_other_nodes::<Vec<Job>>(backups, JOBS)
            .await
            .into_values();
        let mut all = Vec::from_iter(others.flatten().flatten().chain(jobs::list(backups)));
        all.sort_by_key(|it| std::cmp::Reverse(it.started_ms));
        all
    })
}

/// The latest jobs of one node.
pub async fn jobs_of(backups: &Backups, node: NodeId) -> Result<Vec<Job>, Error> {
    let Some(cluster) = backups.broker.cluster() else {
        return Ok(jobs::list(backups));
    };
    let found = query_peer(&cluster, node, JOBS, "").await;
    found.map_err(|cause| Error::Peer {
        node: node.0,
        cause,
    })
}

/// A request to another node has limits of time and size, which a large backup exceeds.
fn owner_failed(NodeId(node): NodeId, cause: &str) -> Error {
    let cause = format!("{cause}; run the command on node {node}, which has the backup");
    Error::Peer { node, cause }
}

fn request_for(backups: &Backups, name: &str) -> String {
    match backups.allows_unencrypted {
        true => format!("{name}{ALLOW_UNENCRYPTED}"),
        false => name.to_owned(),
    }
}

async fn owner(
    backups: &Backups,
    name: &str,
) -> Result<Option<(Arc<Cluster>, NodeId, Info)>, Error> {
    let mut catalog = catalog(backups).await?;
    let found = catalog.backups.into_iter().find(|it| it.0.name == name);
    let found = found.and_then(|(info, mut nodes)| Some((nodes.pop()?, info)));
    if let (None, Some((NodeId(node), cause))) = (&found, catalog.missing.pop_first()) {
        let cause = format!("{cause}, and no other node has the backup '{name}'");
        return Err(Error::Peer { node, cause });
    }
    Ok(found.and_then(|(node, info)| Some((backups.broker.cluster()?, node, info))))
}

async fn query_other_nodes<T: DeserializeOwned>(
    backups: &Backups,
    topic: &str,
) -> BTreeMap<NodeId, Result<T, String>> {
    let Some(cluster) = backups.broker.cluster() else {
        return BTreeMap::new();
    };
    let (cluster, running) = (&cluster, &cluster.running());
    let mut others = Vec::from_iter(cluster.directory().members().map(|(node, _)| node));
    others.retain(|node| *node != cluster.node());
    let requests = others.into_iter().map(|node| async move {
        match running.contains(&node) {
            true => (node, query_peer(cluster, node, topic, "").await),
            false => (node, Err("the node is unreachable".to_owned())),
        }
    });
    join_all(requests).await.into_iter().collect()
}

async fn query_peer<T: DeserializeOwned>(
    cluster: &Cluster,
    node: NodeId,
    topic: &str,
    text: &str,
) -> Result<T, String> {
    let response = cluster
        .query_node(node, topic, text.to_owned().into())
        .await?;
    serde_json::from_slice(&response).map_err(|error| error.to_string())
}
