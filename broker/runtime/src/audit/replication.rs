//! Replicates each node's administration trail to all other nodes, so that removing or losing a
//! node destroys no evidence.
//!
//! Invariant: a copy is byte-identical to the original files, so replication resumes at its end.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use prost::Message as _;
use warren_cluster::cluster::Cluster;
use warren_cluster::task::spawn;
use warren_cluster_core::ids::NodeId;

use super::files::{self, Folder, Limit};
use super::reader::Position;
use super::record::Trail;
use super::{Audit, Storage};

const TOPIC: &str = "audit.tail";
/// How often the other nodes are queried for new records.
const PERIOD: Duration = Duration::from_secs(2);
const CHUNK_BYTES: u64 = 1 << 20;
/// The prefix of the names of the copies' directories.
pub(super) const PREFIX: &str = "node-";

/// The next bytes of a trail. It is empty at the end of the trail.
#[derive(prost::Message)]
struct TrailChunk {
    #[prost(message, required, tag = "1")]
    at: Position,
    #[prost(bytes = "vec", tag = "2")]
    bytes: Vec<u8>,
    /// The modification time of the original file, so that the copy expires together with it.
    #[prost(uint64, tag = "3")]
    modified_ms: u64,
}

/// Answers the other nodes, and keeps this one's copies up to date, for as long as the node runs.
pub(super) fn keep(audit: &Audit, cluster: &Arc<Cluster>) {
    let storage = Arc::clone(&audit.storage);
    cluster.answer(TOPIC, move |question| {
        let folder = Folder(storage.folder.join(Trail::Administration.name()));
        let storage = Arc::clone(&storage);
        async move {
            let from = Position::decode(question).map_err(|error| error.to_string())?;
            let chunk = storage.blocking(move || read(&folder, from)).await?;
            Ok(Bytes::from(chunk.encode_to_vec()))
        }
    });
    let (storage, cluster) = (Arc::clone(&audit.storage), Arc::clone(cluster));
    let queue = Arc::clone(&audit.queue);
    spawn(async move {
        let mut reachable = cluster.reachable();
        let is_other = |node: &NodeId| *node != cluster.node();
        // A single node does not poll.
        while reachable
            .wait_for(|all| all.iter().any(is_other))
            .await
            .is_ok()
        {
            for node in cluster.running().into_iter().filter(is_other) {
                if queue.is_closed() {
                    return;
                }
                if let Err(why) = catch_up(&storage, &cluster, node).await {
                    tracing::debug!(%node, why, "cannot copy the audit records of another node");
                }
            }
            tokio::time::sleep(PERIOD).await;
        }
    });
}

async fn catch_up(storage: &Arc<Storage>, cluster: &Cluster, node: NodeId) -> Result<(), String> {
    let folder = || Folder(storage.folder.join(format!("{PREFIX}{}", node.0)));
    while storage.spare_bytes() > 0 {
        let copy = folder();
        let last = storage.blocking(move || copy.last()).await?;
        let end = last.map(|(file, metadata)| Position {
            file,
            offset: metadata.len(),
        });
        let question = end.unwrap_or_default().encode_to_vec();
        let answer = cluster.query_node(node, TOPIC, question.into()).await?;
        let chunk = TrailChunk::decode(answer).map_err(|error| error.to_string())?;
        if chunk.bytes.is_empty() {
            break;
        }
        let (copy, shared) = (folder(), Arc::clone(storage));
        let stored = storage.blocking(move || store(&shared, &copy, &chunk));
        stored.await?;
    }
    Ok(())
}

fn read(folder: &Folder, from: Position) -> io::Result<TrailChunk> {
    for file in folder.numbers()?.into_iter().filter(|it| *it >= from.file) {
        let opened = File::open(folder.path(file))?;
        let metadata = opened.metadata()?;
        let offset = if file == from.file { from.offset } else { 0 };
        if metadata.len() > offset {
            let mut bytes = vec![0; CHUNK_BYTES.min(metadata.len() - offset) as usize];
            opened.read_exact_at(&mut bytes, offset)?;
            return Ok(TrailChunk {
                at: Position { file, offset },
                bytes,
                modified_ms: files::modified(&metadata),
            });
        }
    }
    Ok(TrailChunk::default())
}

fn store(storage: &Storage, copy: &Folder, chunk: &TrailChunk) -> io::Result<()> {
    let mut file = copy.open(chunk.at.file)?;
    if file.metadata()?.len() != chunk.at.offset {
        return Err(io::Error::other(
            "the local copy of the audit log changed during the transfer",
        ));
    }
    file.write_all(&chunk.bytes)?;
    if let Some(modified) = UNIX_EPOCH.checked_add(Duration::from_millis(chunk.modified_ms)) {
        file.set_modified(modified)?;
    }
    file.sync_all()?;
    let mut copies = files::folders(&storage.folder);
    copies.retain(|folder| {
        let name = folder.0.file_name().and_then(|name| name.to_str());
        // The copy of a removed node is empty once its records have expired.
        name.is_some_and(|name| name.starts_with(PREFIX))
            && folder.numbers().is_ok_and(|it| !it.is_empty())
    });
    let limit = Limit {
        bytes: storage.part_bytes() / copies.len().max(1) as u64,
        may_grow: true,
    };
    copies.iter().try_for_each(|folder| folder.trim(limit))
}
