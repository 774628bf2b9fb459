//! Finds the sessions that an import of older definitions must leave to their clients.
//!
//! An UNSUBSCRIBE leaves no trace. Any contact since the definitions were written therefore counts,
//! because a client never notices a subscription that an import has added or removed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use warren_broker_core::definitions::mqtt::{DEVICES_SINCE, addressed_client, is_session_name};
use warren_broker_core::interchange::{Contents, Definitions};
use warren_broker_core::shard::mqtt::{LISTED_MAX, MqttReply, MqttRequest, Query, SessionSummary};
use warren_broker_core::topology::Vhost;
use warren_cluster::task::BoxFuture;
use warren_cluster_core::ids::{ShardId, Time};

use crate::broker::Broker;

/// The queue names that are examined without a yield. They half fill a query of each store.
const BATCH_NAMES: usize = 8 * LISTED_MAX;
const UNPROTECTED: &str = "the definitions may undo later subscription changes of MQTT clients";

/// Where definitions come from.
#[derive(Clone, Copy)]
pub enum Origin {
    /// The cluster that the clients are leaving.
    OldCluster,
    /// A backup of this time. It restores a missing queue with all its subscriptions, because the
    /// queue's messages may follow.
    Backup(Time),
}

impl Origin {
    fn is_outdated_by(self, session: &SessionSummary) -> bool {
        let is_later = match self {
            Self::OldCluster => true,
            Self::Backup(at) => session.connection.is_some() || session.offline_since >= at,
        };
        session.connected_at().is_some() && is_later
    }
}

/// Fills [`Contents::sessions_in_use`]. A restore must also work without some shards, so the
/// sessions of a shard that does not respond get the subscriptions of the file, with a note.
pub fn mark_sessions_in_use<'a>(
    broker: &'a Broker,
    definitions: &'a mut Definitions,
    origin: Origin,
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        if broker.topology().cluster_version() < DEVICES_SINCE {
            let mut names = definitions
                .contents
                .values()
                .flat_map(|it| it.queues.keys());
            if names.any(|it| is_session_name(it.as_bytes())) {
                let note = format!("not all nodes run version 0.5, so {UNPROTECTED}");
                definitions.notes.push(note);
            }
            return;
        }
        let mut silent_shards = BTreeSet::new();
        for (name, contents) in &mut definitions.contents {
            let Some(vhost) = broker.topology().vhost(name).cloned() else {
                continue;
            };
            let found = find(broker, (&vhost, contents), origin, &mut silent_shards).await;
            contents.sessions_in_use = found;
        }
        for shard in silent_shards {
            let note = format!("shard {shard} does not respond, so {UNPROTECTED}");
            definitions.notes.push(note);
        }
    })
}

async fn find(
    broker: &Broker,
    (vhost, contents): (&Vhost, &Contents),
    origin: Origin,
    silent_shards: &mut BTreeSet<ShardId>,
) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut names = contents.queues.keys().peekable();
    while names.peek().is_some() {
        tokio::task::yield_now().await;
        // The names of each client's queues, by its store.
        let mut stores = BTreeMap::<_, (_, BTreeMap<Bytes, Vec<&String>>)>::new();
        for name in names.by_ref().take(BATCH_NAMES) {
            if let Some((client, _)) = addressed_client(name.as_bytes())
                && let Some(store) = vhost.session_store(client)
                && (matches!(origin, Origin::OldCluster) || vhost.queue(name.as_bytes()).is_some())
            {
                let (_, clients) = stores.entry(store.id()).or_insert((store, BTreeMap::new()));
                let queues = clients.entry(Bytes::copy_from_slice(client));
                queues.or_default().push(name);
            }
        }
        for (store, clients) in stores.into_values() {
            let ids = Vec::from_iter(clients.keys().cloned());
            for some in ids.chunks(LISTED_MAX) {
                if silent_shards.contains(&store.row.shard) {
                    break;
                }
                let query = Query::Clients(some.to_vec());
                let reply = broker
                    .request_from_store(store, MqttRequest::Inspect(query))
                    .await;
                let Some(MqttReply::Listing(listing)) = reply else {
                    silent_shards.insert(store.row.shard);
                    break;
                };
                let sessions = listing.sessions.iter();
                let in_use = sessions.filter(|it| origin.is_outdated_by(it));
                let queues = in_use.filter_map(|it| clients.get(&it.client_id));
                found.extend(queues.flatten().copied().cloned());
            }
        }
    }
    found
}
