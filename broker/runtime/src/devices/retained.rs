//! Lists, reads and deletes retained messages, with the permissions that an MQTT client needs.
//!
//! Invariant: a deletion names messages by their ids, so it spares a value that is newer than it.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use warren_api::admin_v1 as proto;
use warren_broker_core::auth::access::Access;
use warren_broker_core::definitions::mqtt::StoreName;
use warren_broker_core::ids::MessageId;
use warren_broker_core::shard::effect::Reply;
use warren_broker_core::shard::input::Input;
use warren_broker_core::shard::mqtt::{LISTED_MAX, Listing, Query, RetainedSummary};
use warren_broker_core::topology::Queue;
use warren_cluster::task::BoxFuture;
use warren_protocol::mqtt::topic;

use super::{
    DETAILS_LIMIT, Devices, PREVIEW_BYTES, READS_AT_ONCE, RESPONSE_LIMIT, SEARCH_TIME, name,
    page_size, text, unavailable,
};
use crate::audit;
use crate::broker::operations::Undecided;

const DELETED: &str = "warren_mqtt_retained_deleted_total";
/// A list does not read larger messages, because the disk would have to read all of each.
const PREVIEWED_BYTES_MAX: u32 = 64 << 10;
const PAYLOAD_BYTES_MAX: u32 = 1 << 20;
/// A call starts no further deletion after this time.
const DELETE_TIME: Duration = Duration::from_secs(2);
/// How often a message is looked up again, because a newer value has just replaced it.
const READ_TRIES: usize = 8;

pub(super) fn register_metrics() {
    metrics::describe_counter!(DELETED, "Retained messages that an operator has deleted.");
    metrics::counter!(DELETED).increment(0);
}

/// Checks a filter for retained topics, which have no shared subscriptions.
fn filter(value: &str) -> Result<Bytes, Status> {
    if topic::split_shared(value).0.is_some() {
        let text = "`filter` must not be that of a shared subscription";
        return Err(Status::invalid_argument(text));
    }
    super::filter("filter", value)
}

impl Devices {
    pub fn list_retained<'a>(
        &'a self,
        request: &'a proto::ListRetainedRequest,
    ) -> BoxFuture<'a, Result<proto::ListRetainedResponse, Status>> {
        Box::pin(async move {
            let (after, limit) = (name("after", &request.after)?, page_size(request.limit)?);
            let (filter, permitted) = match request.filter.as_str() {
                "" => (Bytes::new(), "#"),
                given => (filter(given)?, given),
            };
            self.describe_read(permitted);
            self.check_topic(Access::Read, permitted).await?;
            let Some(store) = self.store(StoreName::Retained) else {
                return Ok(proto::ListRetainedResponse::default());
            };
            let _permit = self.search_permit().await?;
            let page = self.find_retained(store, &filter, after, limit).await?;
            Ok(proto::ListRetainedResponse {
                messages: self.preview(store, &page.retained, &filter).await,
                next: page.next.map(|it| text(&it)),
                total: page.total,
            })
        })
    }

    pub fn retained<'a>(
        &'a self,
        topic: &'a str,
    ) -> BoxFuture<'a, Result<proto::RetainedMessage, Status>> {
        Box::pin(async move {
            let filter = name("topic", topic)?;
            topic::check_name(topic)
                .map_err(|error| Status::invalid_argument(format!("`topic` {error}")))?;
            self.describe_read(topic);
            self.check_topic(Access::Read, topic).await?;
            let vhost = self.vhost.name();
            let missing = || {
                Status::not_found(format!(
                    "no retained message of topic '{topic}' in vhost '{vhost}'"
                ))
            };
            let store = self.store(StoreName::Retained).ok_or_else(missing)?;
            for _ in 0..READ_TRIES {
                let page = self.find_retained(store, &filter, Bytes::new(), 1).await?;
                let found = page.retained.first().ok_or_else(missing)?;
                let content = self
                    .content((store, found.message), PAYLOAD_BYTES_MAX)
                    .await;
                if content.is_some() {
                    return Ok(self.retained_message(found, content));
                }
            }
            Err(Status::unavailable(format!(
                "cannot read the retained message of topic '{topic}', because it keeps changing or \
                 is corrupt"
            )))
        })
    }

    pub fn delete_retained<'a>(
        &'a self,
        request: &'a proto::DeleteRetainedRequest,
    ) -> BoxFuture<'a, Result<proto::DeleteRetainedResponse, Status>> {
        Box::pin(async move {
            let (filter, after) = (filter(&request.filter)?, name("after", &request.after)?);
            let mut deleted = 0;
            self.describe_deletion(&request.filter, deleted);
            // The result shows which topics exist.
            self.check_topic(Access::Read, &request.filter).await?;
            let Some(store) = self.store(StoreName::Retained) else {
                return Ok(proto::DeleteRetainedResponse::default());
            };
            let _permit = self.search_permit().await?;
            let (deadline, mut next) = (Instant::now() + DELETE_TIME, Some(after));
            while let Some(after) = next.take_if(|_| Instant::now() < deadline) {
                let page = self.delete_page(store, &filter, after, deadline).await;
                let (count, rest) = page.map_err(|error| after_deleting(error, deleted))?;
                (deleted, next) = (deleted + count, rest);
                self.describe_deletion(&request.filter, deleted);
                metrics::counter!(DELETED).increment(count);
            }
            let next = next.map(|it| text(&it));
            Ok(proto::DeleteRetainedResponse { deleted, next })
        })
    }

    fn describe_read(&self, filter: &str) {
        let event = audit::Event::new("mqtt-retained", "browse").name(filter);
        audit::describe(event.vhost(self.vhost.name()));
    }

    fn describe_deletion(&self, filter: &str, deleted: u64) {
        let event = audit::Event::new("mqtt-retained", "delete").name(filter);
        audit::describe(event.vhost(self.vhost.name()).with("messages", deleted));
    }

    /// Returns the number of deleted messages, and the topic after which to continue.
    async fn delete_page(
        &self,
        store: &Queue,
        filter: &Bytes,
        after: Bytes,
        deadline: Instant,
    ) -> Result<(u64, Option<Bytes>), Status> {
        let page = self.find_retained(store, filter, after, LISTED_MAX).await?;
        let (mut messages, mut next) = (Vec::new(), page.next);
        for found in page.retained {
            self.check_topic(Access::Write, &text(&found.topic)).await?;
            messages.push(found.message);
            if self.caller.user.is_some() {
                // A check can compile a pattern, or ask a backend.
                tokio::task::yield_now().await;
                if Instant::now() >= deadline {
                    next = Some(found.topic);
                    break;
                }
            }
        }
        Ok((self.discard(store, messages).await?, next))
    }

    async fn discard(&self, store: &Queue, messages: Vec<MessageId>) -> Result<u64, Status> {
        if messages.is_empty() {
            return Ok(0);
        }
        let input = |requester, token| Input::Discard {
            queue: store.id(),
            messages,
            were_moved: false,
            requester,
            token,
        };
        let shard = store.row.shard;
        match self.broker.query_leader(shard, input, RESPONSE_LIMIT).await {
            Some(Reply::Purged { messages }) => Ok(messages),
            Some(_) => Err(unavailable(store)),
            None => {
                audit::undecided();
                Err(Undecided.into())
            }
        }
    }

    async fn find_retained(
        &self,
        store: &Queue,
        filter: &Bytes,
        after: Bytes,
        limit: usize,
    ) -> Result<Listing, Status> {
        let deadline = Instant::now() + SEARCH_TIME;
        let (mut found, mut after) = (Vec::new(), after);
        loop {
            let query = Query::Retained {
                filter: filter.clone(),
                after,
                limit: (limit - found.len()) as u32,
            };
            let mut page = self.query(store, query).await?;
            found.append(&mut page.retained);
            match &page.next {
                Some(next) if found.len() < limit && Instant::now() < deadline => {
                    after = next.clone();
                }
                _ => {
                    page.retained = found;
                    return Ok(page);
                }
            }
        }
    }

    async fn preview(
        &self,
        store: &Queue,
        page: &[RetainedSummary],
        filter: &[u8],
    ) -> Vec<proto::RetainedMessage> {
        let (deadline, mut contents) = (Instant::now() + DETAILS_LIMIT, Vec::new());
        for some in page.chunks(READS_AT_ONCE) {
            let mut reads = Vec::new();
            for found in some {
                reads.push(self.preview_one(store, found, filter));
            }
            match timeout_at(deadline, join_all(reads)).await {
                Ok(read) => contents.extend(read),
                Err(_) => break,
            }
        }
        contents.resize(page.len(), None);
        let pairs = page.iter().zip(contents);
        pairs
            .map(|(it, content)| self.retained_message(it, content))
            .collect()
    }

    async fn preview_one(
        &self,
        store: &Queue,
        found: &RetainedSummary,
        filter: &[u8],
    ) -> Option<proto::MqttContent> {
        if found.bytes > PREVIEWED_BYTES_MAX {
            return None;
        }
        // The permission for `#` does not cover these topics.
        if filter.is_empty() && found.topic.starts_with(b"$") {
            let topic = text(&found.topic);
            self.check_topic(Access::Read, &topic).await.ok()?;
        }
        self.content((store, found.message), PREVIEW_BYTES).await
    }

    fn retained_message(
        &self,
        found: &RetainedSummary,
        content: Option<proto::MqttContent>,
    ) -> proto::RetainedMessage {
        proto::RetainedMessage {
            vhost: self.vhost_name(),
            topic: text(&found.topic),
            stored_bytes: found.bytes.into(),
            expires_ms: found.expiry.map(|it| it.0),
            content,
        }
    }
}

fn after_deleting(error: Status, deleted: u64) -> Status {
    if deleted == 0 {
        return error;
    }
    let cause = error.message();
    let text = format!("{cause}; {deleted} retained messages were deleted before that");
    Status::new(error.code(), text)
}
