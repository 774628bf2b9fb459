//! Finds the sessions that an import of older definitions must leave to their clients.
//!
//! An UNSUBSCRIBE leaves no trace. Any contact since the definitions were written therefore counts,
//! because a client never notices a subscription that an import has added or removed.
//!
//! Invariants:
//! - A binding is submitted only if its session was unused both after the plan's topology was taken
//!   and immediately before the binding's transaction.
//! - An UNSUBSCRIBE after that check makes the transaction conflict. All nodes have
//!   [`IMPORT_PARAMETER`] before the check, and their connections then write the queue's row.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use warren_broker_core::definitions::mqtt::{
    IMPORT_PARAMETER, SHARED_PREFIX, addressed_client, is_session_name,
};
use warren_broker_core::definitions::{
    BindingKey, DestinationKind, ParameterKey, ParameterRow, RowStore, kind,
};
use warren_broker_core::interchange::{Definitions, Notes, Origin, skipped_subscriptions_note};
use warren_broker_core::shard::mqtt::{LISTED_MAX, MqttReply, MqttRequest, Query, SessionSummary};
use warren_broker_core::topology::{Queue, Vhost};
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::rows::{Committed, Precondition, RowKey, Transaction, Version, Write};

use super::ImportError;
use crate::broker::Broker;
use crate::broker::operations::decided;

/// The queue names that are examined without a yield.
const BATCH_NAMES: usize = 4 * LISTED_MAX;
const UNPROTECTED: &str = "the definitions may undo later subscription changes of MQTT clients";

/// Protects sessions during one import. A restore must also work without some shards, so the
/// sessions of a shard that does not respond get the subscriptions of the file, with a note.
#[derive(Default)]
pub struct SessionsInUse {
    /// `None` if the file is applied as written.
    origin: Option<Origin>,
    /// The definitions of the current plan.
    file: Option<Arc<Definitions>>,
    silent_shards: BTreeSet<ShardId>,
    /// The number of bindings that were removed from the current plan, by vhost.
    withdrawn: BTreeMap<String, usize>,
    /// The version of [`IMPORT_PARAMETER`], once the current plan has written it.
    announced: Option<Version>,
}

fn announcement() -> RowKey {
    ParameterKey::global(IMPORT_PARAMETER).encode()
}

impl SessionsInUse {
    /// Fills each vhost's `sessions_in_use` for a new plan, whose topology is already taken.
    pub(super) async fn mark(&mut self, broker: &Broker, file: &mut Arc<Definitions>) {
        // A second reference would cause a copy of the definitions.
        self.file = None;
        let definitions = Arc::make_mut(file);
        self.origin = definitions.origin;
        self.withdrawn.clear();
        for (name, contents) in &mut definitions.contents {
            let Some(vhost) = broker.topology().vhost(name).cloned() else {
                continue;
            };
            let names = Vec::from_iter(contents.queues.keys().map(String::as_str));
            contents.sessions_in_use = self.find(broker, &vhost, &names).await;
        }
        self.file = Some(Arc::clone(file));
    }

    /// Removes the new subscriptions of clients that have connected since the plan. A new plan
    /// would do that too, but would never succeed while a fleet is connecting.
    ///
    /// Returns false if a new plan is needed anyway. That is the case if the transaction creates
    /// such a client's queue, adds the client to a group, or prunes one of its subscriptions.
    pub(super) async fn withdraw(
        &mut self,
        broker: &Broker,
        vhost: &str,
        transaction: &mut Transaction,
    ) -> Result<bool, ImportError> {
        if self.origin.is_none() {
            return Ok(true);
        }
        let subscriptions = transaction.writes.iter().filter_map(new_subscription);
        let mut names = Vec::from_iter(subscriptions.map(|it| it.queue));
        names.dedup();
        if !names.is_empty() {
            self.announce(broker).await?;
            let is_announced = Precondition::Present(announcement());
            transaction.preconditions.push(is_announced);
        }
        let Some(present) = broker.topology().vhost(vhost).cloned() else {
            return Ok(true);
        };
        let pruned = self.pruned_sessions(vhost, transaction);
        if !self.find(broker, &present, &pruned).await.is_empty() {
            return Ok(false);
        }
        let in_use = self.find(broker, &present, &names).await;
        let unused = names.iter().filter(|it| !in_use.contains(**it));
        let queues = unused.filter_map(|it| present.queue(it.as_bytes()));
        let guards = queues.map(|it| Precondition::Unchanged(it.row_key(), it.version()));
        transaction.preconditions.extend(guards);
        let mut needs_plan = in_use
            .iter()
            .any(|it| present.queue(it.as_bytes()).is_none());
        transaction.writes.retain(|write| {
            let Some(late) = new_subscription(write).filter(|it| in_use.contains(it.queue)) else {
                return true;
            };
            needs_plan |= late.is_shared;
            *self.withdrawn.entry(vhost.to_owned()).or_default() += 1;
            false
        });
        Ok(!needs_plan)
    }

    async fn announce(&mut self, broker: &Broker) -> Result<(), ImportError> {
        if self.announced.is_none() {
            let transaction = Transaction {
                preconditions: Vec::new(),
                writes: vec![Write::Put {
                    row: announcement(),
                    value: ParameterRow::new(true).encode(),
                }],
            };
            match decided(broker.commit(RowStore::Replicated, transaction)).await? {
                Some(Committed::Yes { first }) => self.announced = Some(first),
                _ => return Err(ImportError::Refused),
            }
        }
        Ok(())
    }

    /// Deletes [`IMPORT_PARAMETER`] after the last transaction of a plan, unless another import has
    /// written it since. A parameter that stays only makes each UNSUBSCRIBE take one more commit.
    pub(super) async fn end_plan(&mut self, broker: &Broker) {
        if let Some(version) = self.announced.take() {
            let row = announcement();
            let transaction = Transaction {
                preconditions: vec![Precondition::Unchanged(row.clone(), version)],
                writes: vec![Write::Delete { row }],
            };
            _ = decided(broker.commit(RowStore::Replicated, transaction)).await;
        }
    }

    /// The file's session queues that were unused at the plan and that lose a binding.
    fn pruned_sessions<'a>(&self, vhost: &str, transaction: &'a Transaction) -> Vec<&'a str> {
        let Some(contents) = self.file.as_ref().and_then(|it| it.contents.get(vhost)) else {
            return Vec::new();
        };
        let names = transaction.writes.iter().filter_map(|write| match write {
            Write::Delete { row } => Some(subscription(row)?.queue),
            _ => None,
        });
        names
            .filter(|it| {
                contents.queues.contains_key(*it) && !contents.sessions_in_use.contains(*it)
            })
            .collect()
    }

    /// The number of the current plan's bindings that were not created.
    pub(super) fn withdrawn(&self) -> usize {
        self.withdrawn.values().sum()
    }

    pub(super) fn notes(&self) -> Notes {
        let mut notes = Notes::default();
        for shard in &self.silent_shards {
            notes.push(format!("shard {shard} does not respond, so {UNPROTECTED}"));
        }
        for (vhost, count) in &self.withdrawn {
            notes.push(skipped_subscriptions_note(*count, vhost));
        }
        notes
    }

    fn is_in_use(&self, session: &SessionSummary) -> bool {
        let is_later = |origin| match origin {
            Origin::OldCluster => true,
            Origin::Backup(at) => session.connection.is_some() || session.offline_since >= at,
        };
        session.connected_at().is_some() && self.origin.is_some_and(is_later)
    }

    /// Those of the queues that belong to sessions in use.
    async fn find(&mut self, broker: &Broker, vhost: &Vhost, names: &[&str]) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        let skips_missing = self.origin == Some(Origin::OldCluster);
        for batch in names.chunks(BATCH_NAMES) {
            // The names of each client's queues.
            let mut clients = BTreeMap::<Bytes, Vec<&str>>::new();
            for name in batch {
                if let Some((client, _)) = addressed_client(name.as_bytes())
                    && (skips_missing || vhost.queue(name.as_bytes()).is_some())
                {
                    let queues = clients.entry(Bytes::copy_from_slice(client));
                    queues.or_default().push(name);
                }
            }
            let mut queries = Vec::new();
            for (store, ids) in vhost.group_by_session_store(clients.keys()) {
                if !self.silent_shards.contains(&store.row.shard) {
                    queries.push(self.query(broker, store, ids, &clients));
                }
            }
            for result in join_all(queries).await {
                match result {
                    Ok(queues) => found.extend(queues),
                    Err(shard) => _ = self.silent_shards.insert(shard),
                }
            }
            tokio::task::yield_now().await;
        }
        found
    }

    /// The queues of those clients of one store that are in use, or the store's silent shard.
    async fn query(
        &self,
        broker: &Broker,
        store: &Queue,
        ids: Vec<Bytes>,
        clients: &BTreeMap<Bytes, Vec<&str>>,
    ) -> Result<Vec<String>, ShardId> {
        let mut found = Vec::new();
        for some in ids.chunks(LISTED_MAX) {
            let request = MqttRequest::Inspect(Query::Clients(some.to_vec()));
            let reply = broker.request_from_store(store, request).await;
            let Some(MqttReply::Listing(listing)) = reply else {
                return Err(store.row.shard);
            };
            let in_use = listing.sessions.iter().filter(|it| self.is_in_use(it));
            let queues = in_use.filter_map(|it| clients.get(&it.client_id));
            found.extend(queues.flatten().map(|it| (*it).to_owned()));
        }
        Ok(found)
    }
}

struct Subscription<'a> {
    queue: &'a str,
    is_shared: bool,
}

/// Describes a write if it binds a session's queue.
fn new_subscription(write: &Write) -> Option<Subscription<'_>> {
    match write {
        Write::Put { row, .. } => subscription(row),
        _ => None,
    }
}

fn subscription(row: &RowKey) -> Option<Subscription<'_>> {
    if row.kind != kind::BINDING {
        return None;
    }
    let key = BindingKey::decode(&row.key).ok()?;
    if key.destination_kind != DestinationKind::Queue || !is_session_name(key.destination) {
        return None;
    }
    Some(Subscription {
        queue: std::str::from_utf8(key.destination).ok()?,
        is_shared: key.source.starts_with(SHARED_PREFIX),
    })
}
