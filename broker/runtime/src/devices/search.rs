//! Finds a page of sessions by client id, by state or by subscribed topic.
//!
//! The stores have all sessions except the imported ones, which exist only as queues. The topology
//! has all subscriptions.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tonic::Status;
use warren_api::admin_v1 as proto;
use warren_broker_core::ids::QueueId;
use warren_broker_core::mqtt::inspect::{self, IdRange};
use warren_broker_core::shard::mqtt::{LISTED_MAX, Query, SessionSummary};
use warren_broker_core::topology::Queue;
use warren_cluster::task::BoxFuture;

use super::merge::Merge;
use super::{Devices, SEARCH_TIME, filter, name, page_size, text};
use crate::background;

/// The subscribers that one call considers if it also selects by state.
const CANDIDATES_MAX: usize = 16_384;
const LISTED_SUBSCRIPTIONS: usize = 20;
/// The number of subscriptions that fit into one response.
const SUBSCRIPTIONS_MAX: usize = 4096;

/// A call shares its permit with its scan, which continues if the call is cancelled.
type Permit = Arc<OwnedSemaphorePermit>;

/// A session. An imported one has no summary.
pub(super) struct Found {
    pub(super) client_id: Bytes,
    pub(super) stored: Option<SessionSummary>,
}

impl Found {
    pub(super) fn is_connected(&self) -> bool {
        self.stored
            .as_ref()
            .is_some_and(|it| it.connection.is_some())
    }

    fn of(session: SessionSummary) -> Self {
        Self {
            client_id: session.client_id.clone(),
            stored: Some(session),
        }
    }
}

#[derive(Clone)]
struct Criteria {
    pattern: Bytes,
    after: Bytes,
    connected: Option<bool>,
    limit: usize,
}

impl Criteria {
    fn range<'a>(&'a self, last: Option<&'a [u8]>, limit: usize) -> IdRange<'a> {
        IdRange {
            pattern: &self.pattern,
            after: &self.after,
            last,
            limit,
        }
    }

    fn has_state(&self, found: &Found) -> bool {
        self.connected.is_none_or(|it| it == found.is_connected())
    }
}

/// All matching sessions up to a client id, or all of them if `next` is `None`.
#[derive(Default)]
struct Page {
    found: Vec<Found>,
    next: Option<Bytes>,
}

impl Page {
    /// Sorts the sessions, and leaves those beyond the limit to the next page.
    fn cut(&mut self, limit: usize) {
        // The sort is stable, so a stored session hides a later entry for its queue.
        self.found.sort_by(|a, b| a.client_id.cmp(&b.client_id));
        self.found.dedup_by(|a, b| a.client_id == b.client_id);
        if self.found.len() > limit {
            self.found.truncate(limit);
            self.next = self.found.last().map(|it| it.client_id.clone());
        }
    }
}

impl Devices {
    pub fn list_clients<'a>(
        &'a self,
        request: &'a proto::ListMqttClientsRequest,
    ) -> BoxFuture<'a, Result<proto::ListMqttClientsResponse, Status>> {
        Box::pin(async move {
            let pattern = Some(name("client_id", &request.client_id)?).filter(|it| !it.is_empty());
            let criteria = Criteria {
                pattern: pattern.unwrap_or_else(|| Bytes::from_static(b"*")),
                after: name("after", &request.after)?,
                connected: request.connected,
                limit: page_size(request.limit)?,
            };
            let topic = (!request.topic.is_empty()).then(|| filter("topic", &request.topic));
            let topic = topic.transpose()?;
            let permit = Arc::new(self.search_permit().await?);
            let page = match topic.map(|it| text(&it)) {
                Some(topic) => self.find_subscribers(topic, &criteria, &permit).await?,
                None => self.find_sessions(&criteria, &permit).await?,
            };
            Ok(proto::ListMqttClientsResponse {
                clients: self.describe(&page.found, LISTED_SUBSCRIPTIONS).await,
                next: page.next.map(|it| text(&it)),
            })
        })
    }

    pub fn client<'a>(
        &'a self,
        client_id: &'a str,
    ) -> BoxFuture<'a, Result<proto::MqttClient, Status>> {
        Box::pin(async move {
            let found = [self.find_one(client_id).await?];
            let described = self.describe(&found, SUBSCRIPTIONS_MAX).await.pop();
            described.ok_or_else(|| self.no_session(client_id))
        })
    }

    pub(super) async fn find_one(&self, client_id: &str) -> Result<Found, Status> {
        let found = self.look_up(&[name("client_id", client_id)?]).await?.pop();
        found.ok_or_else(|| self.no_session(client_id))
    }

    pub(super) fn no_session(&self, client_id: &str) -> Status {
        let vhost = self.vhost.name();
        Status::not_found(format!(
            "no MQTT session of client '{client_id}' in vhost '{vhost}'"
        ))
    }

    /// The sessions of those clients that have one, in the same order.
    async fn look_up(&self, ids: &[Bytes]) -> Result<Vec<Found>, Status> {
        let mut queries = Vec::new();
        for (store, ids) in self.vhost.group_by_session_store(ids) {
            queries.push(self.query(store, Query::Clients(ids)));
        }
        let stored = try_join_all(queries).await?.into_iter();
        let stored = stored.flat_map(|it| it.sessions);
        let mut stored = BTreeMap::from_iter(stored.map(|it| (it.client_id.clone(), it)));
        let found = ids.iter().filter_map(|id| match stored.remove(id) {
            Some(session) => Some(Found::of(session)),
            None if inspect::resumable_queues(&self.vhost, id).is_empty() => None,
            None => Some(imported(id.clone())),
        });
        Ok(found.collect())
    }

    async fn find_sessions(&self, criteria: &Criteria, permit: &Permit) -> Result<Page, Status> {
        let (mut page, mut known) = self.read_stores(criteria).await?;
        page.cut(criteria.limit);
        if criteria.connected == Some(true) {
            return Ok(page);
        }
        let vhost = Arc::clone(&self.vhost);
        let (owned, last) = (criteria.clone(), page.next.clone());
        let ids = scan(Arc::clone(permit), move || {
            known.sort_unstable();
            let is_known = |queue: &Queue| known.binary_search(&queue.id()).is_ok();
            // One more shows whether a further page exists.
            let range = owned.range(last.as_deref(), owned.limit + 1);
            inspect::clients_with_queue(&vhost, range, is_known)
        });
        page.found.extend(ids.await?.into_iter().map(imported));
        page.cut(criteria.limit);
        Ok(page)
    }

    /// Also returns the queues of all sessions that were read, whatever their state.
    async fn read_stores(&self, criteria: &Criteria) -> Result<(Page, Vec<QueueId>), Status> {
        let stores = Vec::from_iter(self.vhost.session_stores());
        let mut merge = Merge::new(stores.len(), &criteria.after);
        let (mut page, mut known) = (Page::default(), Vec::new());
        let deadline = Instant::now() + SEARCH_TIME;
        // The client ids are spread evenly, so the first round mostly fills the page.
        let mut batch = 2 * criteria.limit / stores.len().max(2) + 8;
        loop {
            let (wanted, mut queries) = (merge.wanted(batch), Vec::new());
            for (at, after) in &wanted {
                let query = Query::Sessions {
                    pattern: criteria.pattern.clone(),
                    after: after.clone(),
                    limit: batch as u32,
                };
                queries.push(self.query(stores[*at], query));
            }
            let listings = try_join_all(queries).await?;
            for ((at, _), listing) in wanted.into_iter().zip(listings) {
                merge.add(at, listing);
            }
            while let Some(sessions) = merge.take() {
                known.extend(sessions.iter().filter_map(|it| it.queue));
                // An import can add queues to a session that has none.
                for session in sessions.iter().filter(|it| it.queue.is_none()) {
                    let queues = inspect::resumable_queues(&self.vhost, &session.client_id);
                    known.extend(queues.into_iter().map(|it| it.id()));
                }
                let found = sessions.into_iter().map(Found::of);
                page.found.extend(found.filter(|it| criteria.has_state(it)));
                self.turns.wait().await;
            }
            page.next = merge.read_to();
            if page.next.is_none() || page.found.len() > criteria.limit || Instant::now() > deadline
            {
                return Ok((page, known));
            }
            batch = (batch * 2).min(LISTED_MAX);
        }
    }

    async fn find_subscribers(
        &self,
        topic: String,
        criteria: &Criteria,
        permit: &Permit,
    ) -> Result<Page, Status> {
        let deadline = Instant::now() + SEARCH_TIME;
        let (broker, vhost) = (Arc::clone(&self.broker), Arc::clone(&self.vhost));
        let candidates_max = match criteria.connected {
            Some(_) => CANDIDATES_MAX,
            None => criteria.limit + 1,
        };
        let owned = criteria.clone();
        let ids = scan(Arc::clone(permit), move || {
            let range = owned.range(None, candidates_max);
            inspect::subscribers(&vhost, &topic, range, &broker.config().mqtt.session)
        });
        let (ids, mut page) = (ids.await?, Page::default());
        for some in ids.chunks(LISTED_MAX) {
            let found = self.look_up(some).await?.into_iter();
            page.found.extend(found.filter(|it| criteria.has_state(it)));
            let is_last = some.last() == ids.last() && ids.len() < candidates_max;
            page.next = some.last().filter(|_| !is_last).cloned();
            if page.found.len() > criteria.limit || Instant::now() > deadline {
                break;
            }
        }
        page.cut(criteria.limit);
        Ok(page)
    }
}

fn imported(client_id: Bytes) -> Found {
    let stored = None;
    Found { client_id, stored }
}

async fn scan(
    permit: Permit,
    search: impl FnOnce() -> Vec<Bytes> + Send + 'static,
) -> Result<Vec<Bytes>, Status> {
    let scanning = background::spawn(move || {
        let ids = search();
        drop(permit);
        ids
    });
    let ids = scanning.await;
    ids.map_err(|_| Status::unavailable("the node is shutting down"))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn cancelled_search_keeps_its_permit_until_the_scan_ends() {
        let searches = Arc::new(Semaphore::new(1));
        let permit = Arc::clone(&searches).try_acquire_owned().unwrap();
        let (release, released) = std::sync::mpsc::channel::<Bytes>();
        let scanning = scan(Arc::new(permit), move || Vec::from_iter(released));
        assert!(scanning.now_or_never().is_none());
        assert_eq!(searches.available_permits(), 0);
        drop(release);
        assert!(searches.acquire().await.is_ok());
    }
}
