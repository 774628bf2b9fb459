//! Reads the expiry of each persistent MQTT session from its store, for a definitions export.
//!
//! An export must also work without leaders. It then lacks some expiries, and an import gives those
//! sessions the maximum.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use warren_broker_core::definitions::mqtt::session_queue;
use warren_broker_core::ids::MessageId;
use warren_broker_core::interchange::SessionExpiries;
use warren_broker_core::shard::effect::Reply;
use warren_broker_core::shard::input::Input;
use warren_broker_core::shard::mqtt::SessionRecord;
use warren_broker_core::topology::{Queue, Vhost};
use warren_cluster::task::BoxFuture;

use crate::broker::Broker;

const PAGE_RECORDS: u32 = 1024;
/// A reconnect moves a record to the end, so a busy store could be read forever. This covers the
/// default limit on sessions, with their wills.
const PAGES_MAX: u32 = 2048;
const RESPONSE_LIMIT: Duration = Duration::from_secs(5);
/// The interval of a connected client has not begun, but that of an imported queue begins at once.
/// This minimum gives the client time to switch to the other cluster.
const CONNECTED_SECONDS_MIN: u32 = 3600;

/// The sessions of one vhost, or of all vhosts.
pub fn read<'a>(broker: &'a Broker, vhost: Option<&'a str>) -> BoxFuture<'a, SessionExpiries> {
    Box::pin(async move {
        let mut vhosts = Vec::from_iter(broker.topology().vhosts().cloned());
        vhosts.retain(|it| vhost.is_none_or(|name| **it.name() == *name));
        let mut expiries = SessionExpiries::new();
        let mut silent_shards = BTreeSet::new();
        for vhost in &vhosts {
            let mut stores = Vec::from_iter(vhost.session_stores().cloned());
            stores.retain(|it| !silent_shards.contains(&it.row.shard));
            let results = join_all(stores.iter().map(|it| read_store(broker, vhost, it))).await;
            for (store, result) in stores.iter().zip(results) {
                match result {
                    Some(found) => expiries.extend(found),
                    None => _ = silent_shards.insert(store.row.shard),
                }
            }
        }
        if !silent_shards.is_empty() {
            tracing::warn!(
                shards = ?silent_shards,
                "the export lacks the expiry of MQTT sessions whose shard does not respond"
            );
        }
        expiries
    })
}

/// `None` if the store's leader does not respond.
async fn read_store(broker: &Broker, vhost: &Vhost, store: &Queue) -> Option<SessionExpiries> {
    let mut expiries = SessionExpiries::new();
    let mut next = Some(MessageId(0));
    let mut pages_left = PAGES_MAX;
    while let Some(from) = next.filter(|_| pages_left > 0) {
        let input = |requester, token| Input::List {
            queue: store.id(),
            from,
            limit: PAGE_RECORDS,
            body_bytes: Some(0),
            requester,
            token,
        };
        let reply = broker.query_leader(store.row.shard, input, RESPONSE_LIMIT);
        let Reply::Messages(page) = reply.await? else {
            break;
        };
        let mut short = Vec::new();
        for message in &page.messages {
            if let Some(record) = SessionRecord::decode(&message.content)
                && let Some(queue) = vhost.queue(&session_queue(record.client_id))
            {
                expiries.insert(queue.id(), record.expiry);
                if record.expiry < CONNECTED_SECONDS_MIN {
                    short.push(queue.clone());
                }
            }
        }
        for (queue, reply) in short.iter().zip(broker.count(&short, RESPONSE_LIMIT).await) {
            if !matches!(reply, Some(Reply::Counts { consumers: 0, .. })) {
                expiries.insert(queue.id(), CONNECTED_SECONDS_MIN);
            }
        }
        next = page.next;
        pages_left -= 1;
    }
    Some(expiries)
}
