//! Adds the subscriptions, the backlog, the will and the connection to the sessions of a page.
//!
//! Invariant: a detail that cannot be read in time is absent, and never 0.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};
use warren_api::admin_v1 as proto;
use warren_broker_core::auth::access::Access;
use warren_broker_core::mqtt::inspect::{self, ListedSubscription};
use warren_broker_core::shard::effect::Reply;
use warren_broker_core::shard::mqtt::SessionSummary;
use warren_broker_core::topology::Queue;
use warren_protocol::FieldValue;

use super::search::Found;
use super::{DETAILS_LIMIT, Devices, PREVIEW_BYTES, READS_AT_ONCE, connections, text};
use crate::background;

impl Devices {
    /// Omits the sessions that turn out to have ended.
    pub(super) async fn describe(
        &self,
        page: &[Found],
        subscriptions_max: usize,
    ) -> Vec<proto::MqttClient> {
        let queues = Vec::from_iter(page.iter().map(|it| self.queue_of(it)));
        let present = Vec::from_iter(queues.iter().flatten().cloned());
        let sessions = Vec::from_iter(page.iter().filter_map(|it| it.stored.as_ref()?.connection));
        let (counts, subscriptions, wills, mut connections) = tokio::join!(
            self.broker.count(&present, DETAILS_LIMIT),
            self.subscriptions(present.clone(), subscriptions_max),
            self.wills(page),
            connections::fetch(&self.broker, &sessions),
        );
        let mut of_queues = counts.into_iter().zip(subscriptions);
        let mut clients = Vec::new();
        for ((found, queue), will) in page.iter().zip(queues).zip(wills) {
            let mut client = self.outline(found, queue.as_ref());
            let (counts, subscriptions) = queue.and_then(|_| of_queues.next()).unwrap_or_default();
            (client.subscriptions, client.subscription_count) = subscriptions;
            match counts {
                Some(Reply::Counts { ready, unacked, .. }) => {
                    client.messages_ready = Some(ready);
                    client.messages_unacknowledged = Some(unacked);
                }
                // The row of an ended session's queue is deleted a moment later.
                Some(Reply::NoQueue | Reply::Closed { .. }) if client.imported => continue,
                _ => {}
            }
            if let Some(own) = &mut client.will {
                own.content = will;
            }
            if let Some(session) = found.stored.as_ref().and_then(|it| it.connection) {
                let report = connections.remove(&session).unwrap_or_default();
                client.node = connections::node_name(&self.broker, session.node());
                client.last_contact_ms = report.last_contact_ms;
                client.connection = report.connection;
            }
            clients.push(client);
        }
        clients
    }

    fn queue_of(&self, found: &Found) -> Option<Queue> {
        match &found.stored {
            Some(session) if session.queue.is_some() || found.is_connected() => {
                inspect::queue_of(&self.broker.topology(), session).cloned()
            }
            _ => {
                let mut queues = inspect::resumable_queues(&self.vhost, &found.client_id);
                queues.pop().cloned()
            }
        }
    }

    /// The fields that need no further request.
    fn outline(&self, found: &Found, queue: Option<&Queue>) -> proto::MqttClient {
        let client = proto::MqttClient {
            vhost: self.vhost_name(),
            client_id: text(&found.client_id),
            connected: found.is_connected(),
            imported: found.stored.is_none(),
            queue: queue.map(|it| text(&it.name)),
            messages_ready: queue.is_none().then_some(0),
            messages_unacknowledged: queue.is_none().then_some(0),
            ..proto::MqttClient::default()
        };
        let Some(session) = &found.stored else {
            let expires = queue.and_then(|it| it.row.arguments.get("x-expires"));
            let seconds = expires.and_then(FieldValue::as_i64).map(|it| it / 1000);
            return proto::MqttClient {
                expiry_seconds: seconds.and_then(|it| it.try_into().ok()),
                ..client
            };
        };
        let since = (!client.connected).then_some(session.offline_since.0);
        let after = |seconds: u32| since.map(|it| it.saturating_add(u64::from(seconds) * 1000));
        let expiry = Some(session.expiry).filter(|it| *it != u32::MAX);
        proto::MqttClient {
            expiry_seconds: expiry,
            expires_ms: expiry.and_then(after),
            connected_ms: session.connected_at().map(|it| it.0),
            last_contact_ms: since,
            will: session.will.map(|(_, delay)| proto::MqttWill {
                delay_seconds: delay,
                due_ms: after(delay.min(session.expiry)),
                content: None,
            }),
            ..client
        }
    }

    /// The first subscriptions of each queue, and their number. A queue can have thousands.
    async fn subscriptions(
        &self,
        queues: Vec<Queue>,
        listed_max: usize,
    ) -> Vec<(Vec<proto::MqttSubscription>, u32)> {
        let broker = Arc::clone(&self.broker);
        let listing = background::spawn(move || {
            let (topology, options) = (broker.topology(), &broker.config().mqtt.session);
            Vec::from_iter(queues.iter().map(|queue| {
                let vhost = topology.vhost(&queue.vhost);
                let all = vhost.map(|it| inspect::subscriptions(it, queue, options));
                let all = all.unwrap_or_default();
                let listed = all.iter().take(listed_max).map(subscription);
                (listed.collect(), all.len() as u32)
            }))
        });
        listing.await.unwrap_or_default()
    }

    async fn wills(&self, page: &[Found]) -> Vec<Option<proto::MqttContent>> {
        let (deadline, mut wills) = (Instant::now() + DETAILS_LIMIT, Vec::new());
        for some in page.chunks(READS_AT_ONCE) {
            let mut reads = Vec::new();
            for found in some {
                reads.push(self.will(found.stored.as_ref()));
            }
            match timeout_at(deadline, join_all(reads)).await {
                Ok(read) => wills.extend(read),
                Err(_) => break,
            }
        }
        wills.resize(page.len(), None);
        wills
    }

    async fn will(&self, session: Option<&SessionSummary>) -> Option<proto::MqttContent> {
        let (id, _) = session?.will?;
        let store = self.vhost.session_store(&session?.client_id)?;
        let content = self.content((store, id), PREVIEW_BYTES).await?;
        self.check_topic(Access::Read, &content.topic).await.ok()?;
        Some(content)
    }
}

fn subscription(it: &ListedSubscription) -> proto::MqttSubscription {
    proto::MqttSubscription {
        filter: it.filter.to_string(),
        qos: it.options.qos as u32,
        no_local: it.options.no_local,
        retain_as_published: it.options.retain_as_published,
        identifier: (it.id != 0).then_some(it.id),
    }
}
