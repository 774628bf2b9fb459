//! The backups of all nodes. A scheduled backup is stored on the node that led the definitions at
//! the time, but a client behind a load balancer cannot choose its node.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use tokio::task::{JoinSet, spawn_blocking};
use tonic::Status;
use warren_cluster::cluster::Cluster;
use warren_cluster_core::ids::NodeId;

use super::{Backups, Info};
use crate::broker::Broker;

const LIST: &str = "backup.list";
const READ: &str = "backup.read";
const VERIFY: &str = "backup.verify";

type Handler = fn(&Backups, &str) -> anyhow::Result<Vec<u8>>;

#[derive(Default)]
pub struct Catalog {
    /// Each backup by name, with the nodes that have it. Nodes may share a directory.
    pub backups: BTreeMap<String, (Info, Vec<NodeId>)>,
    /// The time of this cluster's newest readable backup.
    pub newest_ms: Option<u64>,
    /// The nodes whose backups are unknown, each with the cause.
    pub missing: BTreeMap<NodeId, String>,
}

/// Starts to answer the requests of all nodes, including this one.
pub fn serve(broker: &Arc<Broker>, cluster: &Cluster) {
    fn json(value: &impl Serialize) -> anyhow::Result<Vec<u8>> {
        Ok(serde_json::to_vec(value)?)
    }
    let handlers: [(_, Handler); 3] = [
        (LIST, |backups, _| {
            json(&(backups.list()?, backups.newest_ms()))
        }),
        (READ, |backups, name| Ok(backups.read(name)?)),
        (VERIFY, |backups, name| {
            let _held = backups
                .job()
                .take("a backup verification", "the HTTP API")?;
            json(&backups.verify(name)?.1)
        }),
    ];
    for (topic, handler) in handlers {
        let broker = Arc::downgrade(broker);
        cluster.answer(topic, move |name| {
            let backups = broker.upgrade().map(|it| Backups::of(&it));
            async move {
                let backups = backups.ok_or("the node is stopping")?;
                let handled = spawn_blocking(move || handler(&backups, str::from_utf8(&name)?));
                let handled = handled.await.map_err(|error| error.to_string())?;
                handled.map(Bytes::from).map_err(|error| error.to_string())
            }
        });
    }
}

pub async fn catalog(cluster: &Arc<Cluster>) -> Catalog {
    let (mut catalog, mut requests, running) =
        (Catalog::default(), JoinSet::new(), cluster.running());
    for (node, _) in cluster.directory().members() {
        if running.contains(&node) {
            let cluster = Arc::clone(cluster);
            requests.spawn(async move { (node, cluster.ask(node, LIST, Bytes::new()).await) });
        } else {
            catalog
                .missing
                .insert(node, "the node is unreachable".to_owned());
        }
    }
    for (node, response) in BTreeMap::from_iter(requests.join_all().await) {
        let parse = |it: Bytes| serde_json::from_slice(&it).map_err(|error| error.to_string());
        let (found, newest_ms): (Vec<Info>, Option<u64>) =
            response.and_then(parse).unwrap_or_else(|cause| {
                catalog.missing.insert(node, cause);
                (Vec::new(), None)
            });
        catalog.newest_ms = catalog.newest_ms.max(newest_ms);
        for info in found {
            let entry = catalog.backups.entry(info.name.clone());
            entry.or_insert_with(|| (info, Vec::new())).1.push(node);
        }
    }
    catalog
}

/// The definitions file of a backup whose checksums are correct.
pub async fn read(cluster: &Arc<Cluster>, name: &str) -> Result<Bytes, Status> {
    ask_owner(cluster, READ, name).await
}

/// The faults of a backup.
pub async fn verify(cluster: &Arc<Cluster>, name: &str) -> Result<Vec<String>, Status> {
    let response = ask_owner(cluster, VERIFY, name).await?;
    serde_json::from_slice(&response).map_err(|error| Status::internal(error.to_string()))
}

async fn ask_owner(cluster: &Arc<Cluster>, topic: &str, name: &str) -> Result<Bytes, Status> {
    let found = catalog(cluster).await.backups.remove(name);
    let nearest =
        found.and_then(|(_, nodes)| nodes.into_iter().min_by_key(|it| *it != cluster.node()));
    let node = nearest
        .ok_or_else(|| Status::not_found(format!("no reachable node has the backup '{name}'")))?;
    let response = cluster.ask(node, topic, name.to_owned().into()).await;
    response.map_err(|cause| Status::failed_precondition(format!("node {node}: {cause}")))
}
