//! Finds the queues that a restore writes to, and queries their shards about them.

use std::collections::BTreeMap;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::time::Instant;
use warren_broker_core::definitions::mqtt::{StoreLayout, StoreName};
use warren_broker_core::definitions::{HOLDING_QUEUE, Overflow, QueueKind};
use warren_broker_core::ids::QueueId;
use warren_broker_core::shard::backup::{Query, QueueContents, Response};
use warren_broker_core::topology::{Queue, Topology};
use warren_cluster_core::ids::ShardId;

use super::catalog::SavedQueue;
use super::shards::{self, unexpected};
use crate::backup::Error;
use crate::broker::Broker;

const QUEUES_PER_QUERY: usize = 4096;
/// A queue that was just imported appears in its shard a moment later.
const CREATION_WAIT: Duration = Duration::from_secs(30);
const CREATION_PERIOD: Duration = Duration::from_millis(20);

/// The state of one selected queue.
pub(super) struct Target {
    /// `None` only in a dry run, where the queue may not exist yet.
    pub(super) queue: Option<Queue>,
    /// Identifies the backup and the saved queue in the shard's log.
    pub(super) source: u64,
    /// The id of the latest message that the queue has or is about to get.
    pub(super) latest: u64,
    /// This run has written to the queue.
    pub(super) is_written: bool,
    /// A corrupt block has ended its restore.
    pub(super) is_stopped: bool,
    /// The queue has a `drop-head` length limit.
    pub(super) drops_head: bool,
    /// The queue's `x-expires`.
    pub(super) expires_ms: Option<u64>,
    /// The further stores over which the sessions of a saved MQTT store are divided.
    pub(super) siblings: Targets,
}

/// Targets by the index of their queue in the catalog, or siblings by their store's number.
pub(super) type Targets = BTreeMap<usize, Target>;

/// An existing target: its index in the catalog, its queue and its source.
type Asked<'a> = (usize, &'a Queue, u64);

impl Target {
    /// Finds the queue `name` for the messages of `saved`. The error says why it cannot take them.
    pub(super) fn find(
        topology: &Topology,
        (backup, saved): (&str, &SavedQueue),
        name: &str,
        may_be_missing: bool,
    ) -> Result<Self, String> {
        let vhost = topology.vhost(&saved.vhost);
        let queue = vhost.and_then(|it| it.queue(name.as_bytes()));
        let queue = queue.filter(|it| it.is_kept() || (it.is_own() && name == saved.name));
        let queue = queue.or_else(|| match StoreName::parse(name.as_bytes())? {
            StoreName::Sessions(at) => {
                vhost?.mqtt_store(StoreLayout::Narrow.store_of_hash(at.into()))
            }
            StoreName::Retained => None,
        });
        match queue.map(|it| it.row.kind == QueueKind::Stream) {
            Some(is_stream) if is_stream == saved.is_stream => {}
            Some(false) => {
                return Err(format!("'{name}' is not a stream; restore into a stream"));
            }
            Some(true) => {
                let advice = "restore into a classic or quorum queue";
                return Err(format!("'{name}' is a stream; {advice}"));
            }
            None if may_be_missing => {}
            None => {
                let advice = match name.as_bytes() {
                    HOLDING_QUEUE => "set a policy with `hold-until-header` in the vhost",
                    _ => "restore the definitions first",
                };
                return Err(format!("there is no durable queue '{name}'; {advice}"));
            }
        }
        let options = queue.map(|it| topology.options(it));
        Ok(Self {
            queue: queue.cloned(),
            source: source_of(&format!("{backup}/{}", saved.id)),
            latest: 0,
            is_written: false,
            is_stopped: false,
            drops_head: options.as_ref().is_some_and(|it| {
                let has_limit = it.max_length.or(it.max_length_bytes).is_some();
                has_limit && it.overflow == Overflow::DropHead && it.stream.is_none()
            }),
            expires_ms: options
                .filter(|it| !it.expires_with_session)
                .and_then(|it| it.expires),
            siblings: Targets::new(),
        })
    }

    /// An MQTT store, which has neither a length limit nor an expiry.
    pub(super) fn of_store(store: Queue, source: u64) -> Self {
        Self {
            queue: Some(store),
            source,
            latest: 0,
            is_written: false,
            is_stopped: false,
            drops_head: false,
            expires_ms: None,
            siblings: Targets::new(),
        }
    }

    /// Records that a saved message goes to `queue`. Returns the id of that queue's previous one.
    pub(super) fn advance(&mut self, queue: &Queue, id: u64) -> u64 {
        let is_own = self.queue.as_ref().is_some_and(|it| it.id() == queue.id());
        if !is_own && let Some(StoreName::Sessions(at)) = queue.mqtt_store() {
            let new = || Self::of_store(queue.clone(), self.source);
            let sibling = self.siblings.entry(at.into()).or_insert_with(new);
            return std::mem::replace(&mut sibling.latest, id);
        }
        std::mem::replace(&mut self.latest, id)
    }

    /// Restricts a session store to the session of this queue. The store ignores the messages of a
    /// source that it has had before, so each such queue needs a source of its own.
    pub(super) fn select_session(&mut self, queue: Option<QueueId>) {
        self.source = source_of(&format!("{}/{}", self.source, queue.unwrap_or_default().0));
    }
}

fn source_of(name: &str) -> u64 {
    let digest = Sha256::digest(name);
    u64::from_be_bytes(std::array::from_fn(|at| digest[at]))
}

/// Groups the existing targets into the parts that one query covers.
fn batches(targets: &Targets) -> Vec<(ShardId, Vec<Asked<'_>>)> {
    let mut by_shard = BTreeMap::<ShardId, Vec<_>>::new();
    for (at, target) in targets {
        if let Some(queue) = &target.queue {
            let asked = by_shard.entry(queue.row.shard).or_default();
            asked.push((*at, queue, target.source));
        }
    }
    let mut batches = Vec::new();
    for (shard, all) in by_shard {
        batches.extend(all.chunks(QUEUES_PER_QUERY).map(|it| (shard, it.to_vec())));
    }
    batches
}

/// The latest restored id of each existing target, or `None` if its shard does not have it.
pub(super) async fn latest_ids(
    broker: &Broker,
    targets: &Targets,
) -> Result<Vec<(usize, Option<u64>)>, Error> {
    let mut all = Vec::new();
    for (shard, some) in batches(targets) {
        let query = Query::Restored(some.iter().map(|it| (it.1.id(), it.2)).collect());
        let Response::Restored(ids) = shards::query_shard(broker, shard, query).await? else {
            return Err(unexpected(shard));
        };
        all.extend(some.iter().map(|it| it.0).zip(ids));
    }
    Ok(all)
}

/// Like [`latest_ids`], but waits for queues that are being created.
pub(super) async fn await_queues(
    broker: &Broker,
    targets: &Targets,
) -> Result<Vec<(usize, Option<u64>)>, Error> {
    let until = Instant::now() + CREATION_WAIT;
    loop {
        let ids = latest_ids(broker, targets).await?;
        if ids.iter().all(|it| it.1.is_some()) || Instant::now() >= until {
            return Ok(ids);
        }
        tokio::time::sleep(CREATION_PERIOD).await;
    }
}

/// What the existing targets hold.
pub(super) async fn contents(
    broker: &Broker,
    targets: &Targets,
) -> Result<Vec<(usize, QueueContents)>, Error> {
    let mut all = Vec::new();
    for (shard, some) in batches(targets) {
        let query = Query::Contents(some.iter().map(|it| it.1.id()).collect());
        let Response::Contents(found) = shards::query_shard(broker, shard, query).await? else {
            return Err(unexpected(shard));
        };
        all.extend(some.iter().map(|it| it.0).zip(found));
    }
    Ok(all)
}
