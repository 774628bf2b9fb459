//! An MQTT 5 client that acknowledges nothing automatically, so a test can stop between packets.

use anyhow::{Result, bail, ensure};
use bytes::Buf as _;
use warren_protocol::mqtt::{
    self, Ack, Connect, Filters, Kind, Packet, Properties, Property, Publish, QoS, Reason, Status,
    Subscribe, SubscriptionOptions, Subscriptions, Unsubscribe, Version, Will,
};

use super::socket::{Socket, await_some};
use crate::http::Api;

#[derive(Clone, Copy)]
pub(crate) struct Login<'a> {
    pub(crate) client_id: &'a str,
    pub(crate) user: &'a str,
    pub(crate) clean_start: bool,
    pub(crate) expiry_seconds: u32,
    pub(crate) receive_maximum: u16,
    pub(crate) will: Option<Will<'a>>,
}

impl<'a> Login<'a> {
    pub(crate) fn persistent(client_id: &'a str) -> Self {
        Self {
            client_id,
            user: "guest",
            clean_start: false,
            expiry_seconds: 24 * 3600,
            receive_maximum: u16::MAX,
            will: None,
        }
    }

    pub(crate) fn clean(client_id: &'a str) -> Self {
        Self {
            clean_start: true,
            expiry_seconds: 0,
            ..Self::persistent(client_id)
        }
    }
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Message {
    pub(crate) id: u16,
    pub(crate) qos: QoS,
    pub(crate) dup: bool,
    pub(crate) retain: bool,
    pub(crate) topic: String,
    pub(crate) user_properties: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Event {
    /// With the flag Session Present.
    Connected(bool),
    /// With the reason codes.
    Subscribed(Vec<u8>),
    Unsubscribed,
    Message(Message),
    /// A PUBACK, PUBREC, PUBREL or PUBCOMP, with its packet identifier.
    Ack(Kind, u16, Reason),
}

pub(crate) struct Client {
    socket: Socket,
    pub(crate) is_resumed: bool,
}

/// The sorted filters of a session in the default vhost.
pub(crate) fn filters(api: &Api, client_id: &str) -> Result<Vec<String>> {
    let session = api.get(&format!("/api/mqtt/%2F/clients/{client_id}"))?;
    let subscriptions = session["subscriptions"].as_array().into_iter().flatten();
    let filters = subscriptions.filter_map(|it| it["filter"].as_str());
    Ok(filters.map(str::to_owned).collect())
}

impl Client {
    pub(crate) fn connect(address: &str, login: &Login<'_>) -> Result<Self> {
        let mut client = Self {
            socket: Socket::connect(address)?,
            is_resumed: false,
        };
        let properties = [
            Property::SessionExpiry(login.expiry_seconds),
            Property::ReceiveMaximum(login.receive_maximum),
        ];
        client.send(&Packet::Connect(Connect {
            version: Version::V5,
            clean_start: login.clean_start,
            properties: Properties::write(&properties, &mut Vec::new()),
            client_id: login.client_id,
            will: login.will,
            user: Some(login.user),
            password: Some(b"guest".as_slice()),
            ..Connect::default()
        }))?;
        match client.await_event()? {
            Event::Connected(is_present) => client.is_resumed = is_present,
            event => bail!("expected CONNACK, but received {event:?}"),
        }
        Ok(client)
    }

    pub(crate) fn send(&mut self, packet: &Packet<'_>) -> Result<()> {
        self.socket.write(&packet.to_vec(Version::V5))
    }

    /// Returns `None` if nothing arrives for a fraction of a second.
    pub(crate) fn poll(&mut self) -> Result<Option<Event>> {
        loop {
            let parsed = mqtt::parse(&self.socket.input, Version::V5, mqtt::PACKET_BYTES_MAX)?;
            if let Some((packet, bytes)) = parsed {
                let event = event(&packet)?;
                self.socket.input.advance(bytes);
                return Ok(Some(event));
            }
            if !self.socket.read()? {
                return Ok(None);
            }
        }
    }

    pub(crate) fn await_event(&mut self) -> Result<Event> {
        await_some(|| self.poll())
    }

    /// The next packet must be this acknowledgement, without an error.
    pub(crate) fn expect_ack(&mut self, kind: Kind, id: u16) -> Result<()> {
        match self.await_event()? {
            Event::Ack(found, of, reason) if (found, of) == (kind, id) && !reason.is_error() => {
                Ok(())
            }
            event => bail!("expected {kind:?} of {id}, but received {event:?}"),
        }
    }

    /// The next packet must be a message with this body.
    pub(crate) fn expect_message(&mut self, body: &str) -> Result<Message> {
        match self.await_event()? {
            Event::Message(message) if message.body == body.as_bytes() => Ok(message),
            event => bail!("expected the message `{body}`, but received {event:?}"),
        }
    }

    pub(crate) fn subscribe(&mut self, filter: &str, qos: QoS) -> Result<()> {
        let list = [(filter, SubscriptionOptions::from(qos))];
        self.send(&Packet::Subscribe(Subscribe {
            id: 1,
            properties: Properties::EMPTY,
            subscriptions: Subscriptions::write(&list, &mut Vec::new()),
        }))?;
        let event = self.await_event()?;
        let is_granted = event == Event::Subscribed(vec![qos as u8]);
        ensure!(is_granted, "the subscription to {filter} got {event:?}");
        Ok(())
    }

    pub(crate) fn unsubscribe(&mut self, filter: &str) -> Result<()> {
        self.send(&Packet::Unsubscribe(Unsubscribe {
            id: 1,
            properties: Properties::EMPTY,
            filters: Filters::write(&[filter], &mut Vec::new()),
        }))?;
        let event = self.await_event()?;
        ensure!(event == Event::Unsubscribed, "{filter} got {event:?}");
        Ok(())
    }

    /// Publishes at QoS 1 or 2, and waits for PUBACK or PUBREC.
    pub(crate) fn publish(&mut self, publish: Publish<'_>) -> Result<()> {
        self.send(&Packet::Publish(publish))?;
        match publish.qos {
            QoS::ExactlyOnce => self.expect_ack(Kind::PubRec, publish.id),
            _ => self.expect_ack(Kind::PubAck, publish.id),
        }
    }

    /// Completes a publish at QoS 2.
    pub(crate) fn release(&mut self, id: u16) -> Result<()> {
        self.send(&Packet::PubRel(Ack::success(id)))?;
        self.expect_ack(Kind::PubComp, id)
    }

    /// Returns after the node has read all earlier packets.
    pub(crate) fn disconnect(&mut self) -> Result<()> {
        self.send(&Packet::Disconnect(Status::default()))?;
        self.socket.await_end()
    }
}

fn user_property(property: Property<'_>) -> Option<(String, String)> {
    match property {
        Property::User(name, value) => Some((name.to_owned(), value.to_owned())),
        _ => None,
    }
}

/// Fails if the packet refuses or ends the connection.
fn event(packet: &Packet<'_>) -> Result<Event> {
    Ok(match packet {
        Packet::ConnAck(it) if !it.reason.is_error() => Event::Connected(it.session_present),
        Packet::SubAck(it) => Event::Subscribed(it.codes.to_vec()),
        Packet::UnsubAck(it) if it.codes == [0] => Event::Unsubscribed,
        Packet::Publish(it) => Event::Message(Message {
            id: it.id,
            qos: it.qos,
            dup: it.dup,
            retain: it.retain,
            topic: it.topic.to_owned(),
            user_properties: it.properties.iter().filter_map(user_property).collect(),
            body: it.payload.to_vec(),
        }),
        Packet::PubAck(it) | Packet::PubRec(it) | Packet::PubRel(it) | Packet::PubComp(it) => {
            Event::Ack(packet.kind(), it.id, it.reason)
        }
        _ => bail!("the node sent {packet:?}"),
    })
}
