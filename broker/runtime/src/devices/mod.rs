//! Manages the MQTT clients and the retained messages of a vhost for the APIs (decision 0166).
//!
//! | job | file |
//! |---|---|
//! | finding a page of sessions | `search.rs`, `merge.rs` |
//! | their subscriptions, backlog, will and connection | `details.rs`, `connections.rs` |
//! | disconnecting clients and ending sessions | `evict.rs` |
//! | retained messages | `retained.rs` |
//! | bans and traces | `bans.rs`, `traces.rs` |
//! | the gauge of sessions | `session_count.rs` |
//!
//! Invariants:
//! - A call searches for a bounded time, and then returns the place at which to continue.
//! - A page is complete up to that place. If a store does not respond, the call fails.

mod bans;
mod connections;
mod details;
mod evict;
mod merge;
mod retained;
mod search;
mod session_count;
mod traces;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, OwnedSemaphorePermit};
use tokio::time::timeout;
use tonic::Status;
use warren_api::admin_v1 as proto;
use warren_broker_core::auth::access::Access;
use warren_broker_core::auth::need::Need;
use warren_broker_core::definitions::mqtt::StoreName;
use warren_broker_core::ids::MessageId;
use warren_broker_core::mqtt::{MqttOptions, inspect};
use warren_broker_core::shard::effect::Reply;
use warren_broker_core::shard::input::Input;
use warren_broker_core::shard::mqtt::{Listing, MqttReply, MqttRequest, Query};
use warren_broker_core::topology::{Queue, Topology, Vhost};
use warren_cluster::cluster::Cluster;
use warren_protocol::mqtt::topic;

pub use self::session_count::count_sessions;
use crate::broker::Broker;
use crate::grpc_status::of_exception;
use crate::messages::Caller;

const PAGE_DEFAULT: usize = 100;
const PAGE_MAX: usize = 500;
/// The maximum length of a client id, a pattern or a topic in a request.
const NAME_BYTES_MAX: usize = 255;
/// The bytes of each payload that a list shows.
const PREVIEW_BYTES: u32 = 256;
/// A search starts no further round after this time.
const SEARCH_TIME: Duration = Duration::from_millis(500);
/// This is longer than an election.
const RESPONSE_LIMIT: Duration = Duration::from_secs(5);
/// A page lacks the details that take longer than this.
const DETAILS_LIMIT: Duration = Duration::from_secs(2);
/// The number of stored messages that a call reads concurrently.
const READS_AT_ONCE: usize = 32;
const PERMIT_WAIT: Duration = Duration::from_secs(10);

/// Answers the queries of other nodes, and registers the metrics.
pub fn serve(broker: &Arc<Broker>, cluster: &Cluster) {
    connections::serve(broker, cluster);
    traces::serve(broker, cluster);
    evict::register_metrics();
    retained::register_metrics();
}

/// Lets the thread serve connections between any two queries of a call.
///
/// A local leader answers on the caller's thread, so a search would otherwise never have to wait.
#[derive(Default)]
struct Turns(Mutex<()>);

impl Turns {
    async fn wait(&self) {
        let _turn = self.0.lock().await;
        tokio::task::yield_now().await;
    }
}

/// One call's access to a vhost. The `vhost` fields of requests are ignored.
pub struct Devices {
    broker: Arc<Broker>,
    caller: Caller,
    /// The definitions at the start of the call.
    topology: Arc<Topology>,
    vhost: Arc<Vhost>,
    turns: Turns,
}

impl Devices {
    /// # Errors
    /// If the caller's vhost does not exist.
    pub fn open(broker: &Arc<Broker>, caller: Caller) -> Result<Self, Status> {
        let topology = Arc::clone(&broker.topology());
        let missing = || Status::not_found(format!("no vhost '{}'", caller.vhost));
        let vhost = Arc::clone(topology.vhost(&caller.vhost).ok_or_else(missing)?);
        Ok(Self {
            broker: Arc::clone(broker),
            caller,
            topology,
            vhost,
            turns: Turns::default(),
        })
    }

    fn options(&self) -> &MqttOptions {
        &self.broker.config().mqtt.session
    }

    fn vhost_name(&self) -> String {
        self.vhost.name().to_string()
    }

    /// A vhost has no stores until its first MQTT client connects.
    fn store(&self, name: StoreName) -> Option<&Queue> {
        self.vhost.mqtt_store(name)
    }

    async fn search_permit(&self) -> Result<OwnedSemaphorePermit, Status> {
        let searches = Arc::clone(&self.broker.mqtt_searches);
        let permit = timeout(PERMIT_WAIT, searches.acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or_else(|| {
            Status::resource_exhausted("the node is busy with other MQTT searches; try again")
        })
    }

    async fn check(&self, need: Need<'_>) -> Result<(), Status> {
        let Some(user) = &self.caller.user else {
            return Ok(());
        };
        let checked = self.broker.check_permission(user, &self.caller.vhost, need);
        checked.await.map_err(|error| of_exception(&error))
    }

    /// Checks the permissions that an MQTT client needs to subscribe or to publish.
    async fn check_topic(&self, access: Access, topic: &str) -> Result<(), Status> {
        if self.caller.user.is_some() {
            for need in inspect::topic_needs(access, topic, self.options()) {
                self.check(need.get()).await?;
            }
        }
        Ok(())
    }

    async fn query(&self, store: &Queue, query: Query) -> Result<Listing, Status> {
        self.turns.wait().await;
        let request = MqttRequest::Inspect(query);
        match self.broker.request_from_store(store, request).await {
            Some(MqttReply::Listing(listing)) => Ok(listing),
            _ => Err(unavailable(store)),
        }
    }

    /// Reads a will or a retained message. `None` if it has left its store or cannot be read.
    async fn content(
        &self,
        (store, id): (&Queue, MessageId),
        payload_bytes: u32,
    ) -> Option<proto::MqttContent> {
        self.turns.wait().await;
        let input = |requester, token| Input::List {
            queue: store.id(),
            from: id,
            limit: 1,
            body_bytes: Some(payload_bytes),
            requester,
            token,
        };
        let shard = store.row.shard;
        let reply = self.broker.query_leader(shard, input, RESPONSE_LIMIT);
        let Reply::Messages(page) = reply.await? else {
            return None;
        };
        let listed = page.messages.first().filter(|it| it.id == id)?;
        let message = inspect::message(&listed.content, self.options())?;
        let shown = message.payload.len().min(payload_bytes as usize);
        Some(proto::MqttContent {
            topic: message.topic,
            qos: message.qos as u32,
            retain: message.retain,
            payload: Bytes::copy_from_slice(&message.payload[..shown]),
            payload_bytes: listed.size,
        })
    }
}

fn unavailable(store: &Queue) -> Status {
    Status::unavailable(format!(
        "shard {}, which holds MQTT state of vhost '{}', does not respond; try again",
        store.row.shard, store.vhost
    ))
}

fn page_size(limit: u32) -> Result<usize, Status> {
    match limit as usize {
        0 => Ok(PAGE_DEFAULT),
        limit @ ..=PAGE_MAX => Ok(limit),
        _ => Err(Status::invalid_argument(format!(
            "the limit must be at most {PAGE_MAX}"
        ))),
    }
}

/// Checks the length of a request's field.
fn name(field: &str, value: &str) -> Result<Bytes, Status> {
    if value.len() > NAME_BYTES_MAX {
        let text = format!("`{field}` is longer than {NAME_BYTES_MAX} bytes");
        return Err(Status::invalid_argument(text));
    }
    Ok(Bytes::copy_from_slice(value.as_bytes()))
}

fn filter(field: &str, value: &str) -> Result<Bytes, Status> {
    let filter = name(field, value)?;
    topic::check_filter(value)
        .map_err(|error| Status::invalid_argument(format!("`{field}` {error}")))?;
    Ok(filter)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::task::{Context, Waker};

    use futures_util::future::join_all;

    use super::*;

    #[test]
    fn concurrent_queries_of_a_call_start_in_separate_polls() {
        let (turns, started) = (Turns::default(), Cell::new(0));
        let request = || async {
            turns.wait().await;
            started.set(started.get() + 1);
        };
        let mut all = std::pin::pin!(join_all([request(), request(), request()]));
        for expected in 0..=3 {
            let polled = all.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            assert_eq!(
                (started.get(), polled.is_ready()),
                (expected, expected == 3)
            );
        }
    }
}
