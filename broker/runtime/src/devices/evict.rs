//! Disconnects a client, or ends its session.
//!
//! The session's store does both, so they also work while the client's node is unreachable.

use std::sync::Arc;

use tonic::Status;
use warren_broker_core::auth::access::{Access, Resource};
use warren_broker_core::auth::need::Need;
use warren_broker_core::definitions::mqtt::session_queue;
use warren_broker_core::mqtt::inspect;
use warren_broker_core::operations::{Actor, Operation};
use warren_broker_core::shard::mqtt::{EndReason, MqttReply, MqttRequest, SessionSummary};
use warren_cluster::task::BoxFuture;

use super::Devices;
use crate::audit;
use crate::broker::operations::Undecided;
use crate::grpc_status::of_exception;

const DISCONNECTED: &str = "warren_mqtt_clients_disconnected_total";
const ENDED: &str = "warren_mqtt_sessions_ended_total";

pub(super) fn register_metrics() {
    metrics::describe_counter!(
        DISCONNECTED,
        "MQTT clients that an operator has disconnected."
    );
    metrics::describe_counter!(ENDED, "MQTT sessions that an operator has ended.");
    metrics::counter!(DISCONNECTED).increment(0);
    metrics::counter!(ENDED).increment(0);
}

impl Devices {
    /// Returns whether the client was connected.
    pub fn disconnect<'a>(&'a self, client_id: &'a str) -> BoxFuture<'a, Result<bool, Status>> {
        Box::pin(async move {
            self.begin("disconnect", client_id).await?;
            let stored = self.find_one(client_id).await?.stored;
            let Some(session) = stored.filter(|it| it.connection.is_some()) else {
                return Ok(false);
            };
            self.evict(session, false).await?;
            metrics::counter!(DISCONNECTED).increment(1);
            Ok(true)
        })
    }

    /// Returns whether the client was connected.
    pub fn end_session<'a>(&'a self, client_id: &'a str) -> BoxFuture<'a, Result<bool, Status>> {
        Box::pin(async move {
            self.begin("end", client_id).await?;
            let found = self.find_one(client_id).await?;
            let was_connected = found.is_connected();
            // The store deletes only the session's own queue. Imported queues are deleted first,
            // because a disconnected client would resume them.
            let own = found.stored.as_ref().and_then(|it| it.queue);
            for queue in inspect::resumable_queues(&self.vhost, &found.client_id) {
                if Some(queue.id()) != own {
                    self.delete_queue(queue.name.to_vec()).await?;
                }
            }
            if let Some(session) = found.stored {
                self.evict(session, true).await?;
            }
            metrics::counter!(ENDED).increment(1);
            Ok(was_connected)
        })
    }

    /// Describes the call for the audit log. It needs the permission with which a user could also
    /// delete the session's queue.
    async fn begin(&self, verb: &'static str, client_id: &str) -> Result<(), Status> {
        super::name("client_id", client_id)?;
        let event = audit::Event::new("mqtt-session", verb).name(client_id);
        audit::describe(event.vhost(self.vhost.name()));
        let queue = session_queue(client_id.as_bytes());
        self.check(Need::Resource(Access::Configure, Resource::Queue(&queue)))
            .await
    }

    async fn evict(&self, session: SessionSummary, ends_session: bool) -> Result<(), Status> {
        let client_id = super::text(&session.client_id);
        let store = self.vhost.session_store(&session.client_id);
        let request = MqttRequest::Evict {
            client_id: session.client_id,
            ticket: session.ticket,
            ends_session,
        };
        let store = store.ok_or_else(|| self.no_session(&client_id))?;
        match self.broker.request_from_store(store, request).await {
            Some(MqttReply::Done) => Ok(()),
            Some(MqttReply::Ended(EndReason::TakenOver)) => Err(Status::aborted(format!(
                "client '{client_id}' has reconnected meanwhile; try again, or ban it first"
            ))),
            _ => {
                audit::undecided();
                Err(Undecided.into())
            }
        }
    }

    async fn delete_queue(&self, name: Vec<u8>) -> Result<(), Status> {
        let delete = Operation::DeleteQueue {
            name,
            if_unused: false,
            if_empty: false,
        };
        let actor = Actor {
            user: self.caller.user.clone(),
            vhost: Arc::clone(&self.caller.vhost),
            session: None,
        };
        let deleted = self.broker.run(delete, actor).await?;
        deleted.map(drop).map_err(|error| of_exception(&error))
    }
}
