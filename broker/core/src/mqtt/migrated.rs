//! Rebuilds a retained message of another cluster from its AMQP form (decision 0162).

use bytes::{Bytes, BytesMut};
use warren_cluster_core::ids::Time;
use warren_protocol::Properties;
use warren_protocol::mqtt::{self, Publish, Version, topic};

use super::convert::{Buffers, Origin, StoredMessage};
use super::{MqttOptions, Terms};
use crate::message::{self, MessageParts, native};

/// A message for the store of retained messages, which is marked as restored.
#[derive(Debug)]
pub struct Retained {
    /// It is encoded as [`MessageParts`].
    pub message: Bytes,
    pub expiry: Option<Time>,
}

/// Converts `parts` as for a subscriber, and then as if that subscriber had published it. An
/// expired message gets an empty payload, which deletes the topic's previous value.
///
/// # Errors
/// If a client could not publish the message.
pub fn retained(
    parts: MessageParts<'_>,
    options: &MqttOptions,
    clock: fn() -> u64,
) -> Result<Retained, String> {
    let stored = StoredMessage::new(parts).arrived_at_its_timestamp();
    let (mut delivered, mut published) = (Buffers::default(), Buffers::default());
    stored.write_topic(options.sparkplug, &mut delivered);
    stored.write_properties(options, clock, &mut delivered.properties);
    topic::check_name(&delivered.topic).map_err(|error| format!("the topic {error}"))?;
    let is_expired = stored.seems_expired(clock);
    let publish = Publish {
        qos: stored.qos,
        retain: true,
        topic: &delivered.topic,
        properties: mqtt::Properties::from_raw(&delivered.properties),
        payload: if is_expired { &[] } else { parts.body },
        ..Publish::default()
    };
    let options = &MqttOptions {
        sets_client_id_header: false,
        ..options.clone()
    };
    let origin = Origin {
        options,
        terms: &anonymous(),
        clock: Some(clock),
    };
    published.fill(&publish, &origin).map_err(|it| it.text)?;
    native::mark_restored(&mut published.native);
    let plain = Properties::from_raw(&published.properties);
    let properties = match published.level_key.is_empty() {
        true => published.properties.clone(),
        false => message::hiding_bcc(published.with_level_key(plain), true),
    };
    let mut message = BytesMut::new();
    let address = published.address(options);
    address
        .parts(&properties, publish.payload)
        .encode(&mut message);
    Ok(Retained {
        message: message.freeze(),
        expiry: message::ttl(plain).map(|it| Time(clock().saturating_add(it))),
    })
}

/// The terms of a publisher that is no client.
fn anonymous() -> Terms {
    Terms {
        version: Version::V5,
        client_id: "".into(),
        client_hash: 0,
        is_persistent: false,
        is_bridge: false,
        packet_bytes_max: usize::MAX,
        in_flight_max: 0,
        aliases_max: 0,
    }
}

#[cfg(test)]
mod tests {
    use warren_protocol::ShortStr;

    use super::super::inspect;
    use super::*;

    /// The topic, the payload and the expiry of a message that is converted at 100 s.
    fn converted(routing_key: &str, properties: &[u8]) -> (String, Vec<u8>, Option<Time>) {
        let options = MqttOptions::default();
        let parts = MessageParts {
            routing_key: routing_key.as_bytes(),
            properties,
            body: b"on",
            ..MessageParts::default()
        };
        let retained = retained(parts, &options, || 100_000).unwrap();
        let native = MessageParts::decode(&retained.message).unwrap().native;
        assert!(native::is_restored(native));
        let listed = inspect::message(&retained.message, &options).unwrap();
        (listed.topic, listed.payload.to_vec(), retained.expiry)
    }

    #[test]
    fn level_key_gives_the_exact_topic() {
        let found = converted("lamp.v1/2", Properties::EMPTY.as_bytes());
        assert_eq!(found, ("lamp/v1.2".to_owned(), b"on".to_vec(), None));
    }

    #[test]
    fn message_keeps_the_end_of_its_expiry_and_an_expired_one_deletes_its_topic() {
        let with = |timestamp| {
            let minute = ShortStr::new(b"60000").unwrap();
            let editor = Properties::EMPTY.edit().expiration(minute);
            converted("lamp", &editor.timestamp(timestamp).finish())
        };
        assert_eq!(with(70).2, Some(Time(130_000)));
        assert_eq!([70, 30].map(|it| with(it).1.len()), [2, 0]);
    }
}
