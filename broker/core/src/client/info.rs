//! Describes a connection and its channels, for the log and for statistics.

use std::sync::Arc;

use bytes::Bytes;

use super::{Handler, Lifecycle as _, Phase};
use crate::endpoint::Peer;
use crate::ids::QueueId;
use crate::protocol::Protocol;

/// The state of a connection, under RabbitMQ's names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    Starting,
    Running,
    /// The connection is not read, because it tried to publish during an alarm or while the
    /// definitions were stale.
    Blocked,
    /// An alarm is in effect, but the connection has not tried to publish since.
    Blocking,
    /// The connection is not read until earlier publishes have their outcomes.
    Flow,
    Closing,
    Closed,
}

/// A snapshot of a connection.
#[derive(Clone, Debug)]
pub struct SessionInfo {
    pub peer: Peer,
    pub protocol: Protocol,
    /// The negotiated version of the protocol, which is empty until the connection is open.
    pub version: &'static str,
    pub is_websocket: bool,
    pub state: State,
    /// The reason of `connection.blocked`, even if the client does not support that method.
    pub blocked_reason: Option<Box<str>>,
    /// The user's name, which is empty until the connection is open.
    pub user: Arc<str>,
    /// The realm of an external user.
    pub realm: Option<Arc<str>>,
    pub vhost: Arc<str>,
    pub mechanism: &'static str,
    /// The encoded entries of the table that the client sent.
    pub client_properties: Bytes,
    /// The encoded entries of a table with facts that only this protocol has.
    pub protocol_details: Bytes,
    pub frame_max: u32,
    pub channel_max: u16,
    /// The heartbeat interval in seconds. 0 means no heartbeats.
    pub heartbeat: u64,
    /// The open channels, ordered by number.
    pub channels: Vec<ChannelInfo>,
    /// MQTT's client identifier.
    pub client_id: Option<Arc<str>>,
    /// The error for which the server has closed the connection, except in AMQP 0-9-1. Clients
    /// often show only that the connection was lost.
    pub failure: Option<String>,
    pub suspension: Option<Box<Suspension>>,
    pub stream: Option<Box<StreamInfo>>,
}

/// The publishers and subscriptions of a connection of the stream protocol.
#[derive(Clone, Debug, Default)]
pub struct StreamInfo {
    pub publishers: Vec<PublisherInfo>,
    pub subscriptions: Vec<SubscriptionInfo>,
}

/// The counts are messages since the publisher was declared.
#[derive(Clone, Debug)]
pub struct PublisherInfo {
    pub id: u8,
    pub queue: QueueId,
    pub name: Bytes,
    pub unconfirmed: u64,
    pub confirmed: u64,
    pub errored: u64,
}

#[derive(Clone, Debug, Default)]
pub struct SubscriptionInfo {
    pub id: u8,
    pub queue: QueueId,
    /// The consumer's holder number.
    pub number: u32,
    /// In chunks.
    pub credit: u32,
    pub delivered: u64,
    /// The offset at which delivery continues. `None` while the consumer is inactive or is seeking.
    pub next_offset: Option<u64>,
    /// `None` for a consumer without a group.
    pub is_active_member: Option<bool>,
}

/// The subscriptions of an MQTT client that its user may not read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Suspension {
    /// The filter of one of these subscriptions.
    pub filter: Box<str>,
    /// The client's permitted subscriptions wait too, or it has none.
    pub stops_all: bool,
}

impl SessionInfo {
    /// The protocol as RabbitMQ lists it, such as `AMQP 0-9-1` or `Web MQTT 5.0`.
    #[must_use]
    pub fn protocol_name(&self) -> String {
        if self.protocol == Protocol::Stream {
            return "stream".to_owned();
        }
        let transport = if self.is_websocket { "Web " } else { "" };
        format!("{transport}{} {}", self.protocol.name(), self.version)
    }

    /// Describes an internal session that has ended, for its final statistics report.
    #[must_use]
    pub fn closed(peer: Peer, user: Arc<str>, vhost: Arc<str>) -> Self {
        Self {
            peer,
            protocol: Protocol::Amqp091,
            version: "",
            is_websocket: false,
            state: State::Closed,
            blocked_reason: None,
            user,
            realm: None,
            vhost,
            mechanism: "",
            client_properties: Bytes::new(),
            protocol_details: Bytes::new(),
            frame_max: 0,
            channel_max: 0,
            heartbeat: 0,
            channels: Vec::new(),
            client_id: None,
            failure: None,
            suspension: None,
            stream: None,
        }
    }
}

/// An open channel.
#[derive(Clone, Debug, Default)]
pub struct ChannelInfo {
    pub number: u16,
    /// Distinguishes the channel from earlier channels with the same number.
    pub incarnation: u32,
    pub confirm: bool,
    pub transactional: bool,
    pub prefetch_count: u16,
    pub global_prefetch_count: u16,
    pub messages_unacknowledged: usize,
    pub messages_unconfirmed: u64,
    pub messages_uncommitted: u64,
    pub acks_uncommitted: usize,
    /// The AMQP 1.0 link that the channel stands for.
    pub link: Option<Box<LinkInfo>>,
}

#[derive(Clone, Debug)]
pub struct LinkInfo {
    /// The channel number of the link's session.
    pub session: u16,
    pub handle: u32,
    pub name: Arc<str>,
    /// The address of the broker's end. It is empty for a link without a target.
    pub address: Arc<str>,
    /// The client is the sender.
    pub is_incoming: bool,
    pub delivery_count: u32,
    pub credit: u32,
    /// The client accepts no further transfers on the link's session.
    pub is_window_closed: bool,
    /// The limit of the link's receiver, in bytes.
    pub message_size_max: Option<u64>,
    /// This and the following fields describe the link's session, under the specification's names.
    pub handle_max: u32,
    pub next_incoming_id: u32,
    pub incoming_window: u32,
    pub next_outgoing_id: u32,
    pub remote_incoming_window: u32,
}

pub(super) fn snapshot(session: &impl Handler) -> SessionInfo {
    let client = session.client();
    let (endpoint, principal) = (&client.endpoint, &client.endpoint.principal);
    let (user, vhost) = (Arc::clone(&principal.user), Arc::clone(&principal.vhost));
    let mut info = SessionInfo {
        protocol: client.protocol,
        realm: principal.realm().cloned(),
        is_websocket: client.is_websocket,
        state: state(session),
        blocked_reason: reason(session),
        heartbeat: client.heartbeat.seconds(),
        ..SessionInfo::closed(endpoint.peer, user, vhost)
    };
    if let Some(details) = client.login.as_ref().map(|it| &it.details) {
        (info.version, info.mechanism) = (details.version, details.mechanism);
        info.client_properties = details.client_properties.clone();
    }
    session.describe(&mut info);
    info
}

/// Why the connection is blocked or slowed.
fn reason(session: &impl Handler) -> Option<Box<str>> {
    let endpoint = &session.client().endpoint;
    let slowed = || match endpoint.publisher.full() {
        Some(full) => Some(format!("{full} is full")),
        None => endpoint.slowing_quota(),
    };
    let told = endpoint.flow.reason.clone();
    told.or_else(|| slowed().map(Into::into))
}

fn state(session: &impl Handler) -> State {
    let endpoint = &session.client().endpoint;
    match &session.client().phase {
        Phase::Handshake(_) => State::Starting,
        Phase::Open if endpoint.quota_timeout().is_some() && endpoint.flow.reason.is_none() => {
            State::Flow
        }
        Phase::Open if endpoint.is_blocked() => State::Blocked,
        Phase::Open if endpoint.flow.alarm.is_some() => State::Blocking,
        Phase::Open if session.is_stalled() => State::Flow,
        Phase::Open => State::Running,
        Phase::Draining { .. } | Phase::Closing { .. } => State::Closing,
        Phase::Leaving { .. } | Phase::Finished => State::Closed,
    }
}
