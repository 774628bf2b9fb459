//! Stores the retained messages of another cluster as if a backup restored them (decision 0162).

use std::sync::Arc;

use tonic::Status;
use warren_api::admin_v1 as proto;
use warren_broker_core::definitions::mqtt::StoreName;
use warren_broker_core::message::MessageParts;
use warren_broker_core::mqtt::migrated::{self, Retained};
use warren_broker_core::operations::{Actor, Operation};
use warren_broker_core::shard::backup::{MessageState, Restore};
use warren_broker_core::topology::Queue;
use warren_cluster::task::BoxFuture;

use super::submit::Submitter;
use super::targets::{self, Target, Targets};
use crate::broker::events::now_millis;
use crate::broker::{Broker, random};
use crate::messages::properties;
use crate::{audit, background};

/// The maximum number of messages in one call.
const IMPORTED_MAX: usize = 1000;
/// All imports share one source, because a shard keeps the latest id of each source.
const SOURCE: u64 = u64::MAX;

/// Returns when the store has all messages. It keeps the values that clients have published.
///
/// # Errors
/// If a message is invalid, or the store does not confirm the last one. The call can be repeated.
pub fn import_retained<'a>(
    broker: &'a Arc<Broker>,
    vhost: &'a str,
    messages: Vec<proto::Message>,
) -> BoxFuture<'a, Result<(), Status>> {
    Box::pin(async move {
        let event = audit::Event::new("mqtt-retained", "import").vhost(vhost);
        audit::describe(event.with("messages", messages.len() as u64));
        if messages.len() > IMPORTED_MAX {
            let text = format!("cannot import more than {IMPORTED_MAX} messages in one call");
            return Err(Status::invalid_argument(text));
        }
        let owned = Arc::clone(broker);
        let converting = background::spawn(move || {
            let all = messages.iter().map(|it| convert(&owned, it));
            all.collect::<Result<Vec<_>, _>>()
        });
        let converted = converting.await.expect("converting does not panic");
        let converted = converted.map_err(Status::invalid_argument)?;
        write(broker, store(broker, vhost).await?, &converted).await
    })
}

fn convert(broker: &Broker, message: &proto::Message) -> Result<Retained, String> {
    let key = String::from_utf8_lossy(&message.routing_key);
    let invalid = |cause: String| format!("retained message with routing key '{key}': {cause}");
    if message.routing_key.len() > usize::from(u8::MAX) {
        return Err("the routing key of a retained message exceeds 255 bytes".to_owned());
    }
    let fields = match message.properties.as_str() {
        "" => serde_json::Map::new(),
        json => serde_json::from_str(json).map_err(|error| invalid(error.to_string()))?,
    };
    let properties = properties::from_json(&fields).map_err(|error| invalid(error.to_string()))?;
    let parts = MessageParts {
        routing_key: &message.routing_key,
        properties: &properties,
        body: &message.body,
        ..MessageParts::default()
    };
    migrated::retained(parts, &broker.config().mqtt.session, now_millis).map_err(invalid)
}

/// A vhost has no stores until its first MQTT client connects.
async fn store(broker: &Arc<Broker>, vhost: &str) -> Result<Queue, Status> {
    let find = || {
        let topology = broker.topology();
        topology
            .vhost(vhost)?
            .mqtt_store(StoreName::Retained)
            .cloned()
    };
    if broker.topology().vhost(vhost).is_some() && find().is_none() {
        let actor = Actor {
            user: None,
            vhost: vhost.into(),
            session: None,
        };
        let declared = broker.run(Operation::DeclareMqttStores, actor).await?;
        declared.map_err(|error| Status::unavailable(error.text))?;
    }
    find().ok_or_else(|| Status::not_found(format!("no vhost '{vhost}'")))
}

async fn write(broker: &Broker, store: Queue, messages: &[Retained]) -> Result<(), Status> {
    let destination = store.destination();
    let targets = Targets::from([(0, Target::of_store(store, SOURCE))]);
    let found = targets::await_queues(broker, &targets).await?;
    let mut after = found.first().and_then(|it| it.1).unwrap_or(0);
    let mut submitter = Submitter::new(broker);
    // With random ids, a concurrent import cannot confirm this one's messages.
    for (id, retained) in ((random() >> 1) + 1..).zip(messages) {
        let restore = Restore {
            queue: destination.queue,
            source: SOURCE,
            id,
            after: std::mem::replace(&mut after, id),
            delivery_count: 0,
            state: MessageState {
                expiry: retained.expiry,
                ..MessageState::default()
            },
            message: &retained.message,
        };
        submitter.push(destination.shard, &restore).await?;
    }
    submitter.flush().await?;
    submitter.drain_to(0).await?;
    match targets::latest_ids(broker, &targets).await?[..] {
        [(_, Some(latest))] if latest == after => Ok(()),
        _ => Err(Status::aborted(
            "the store of retained messages was deleted or purged, or another migration wrote to \
             it; repeat the command",
        )),
    }
}
