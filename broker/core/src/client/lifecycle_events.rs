//! Publishes events about logins, connections, channels and consumers to `amq.rabbitmq.event`.
//!
//! Invariant: connections and channels have the names that the management API gives them.

use core::net::{Ipv4Addr, SocketAddr};
use std::collections::BTreeMap;

use warren_protocol::{FieldTable, Table};

use super::{Client, Handler, SessionInfo, info};
use crate::endpoint::consumer::holders::HolderState;
use crate::endpoint::context::StepContext;
use crate::endpoint::permissions::Principal;
use crate::event_exchange::{self, text};
use crate::protocol::Protocol;
use crate::topology::Queue;

/// The only channel of a STOMP connection.
const STOMP_CHANNEL: u16 = 1;

/// The result of a TLS handshake.
#[derive(Debug, Default)]
pub struct TlsDetails {
    pub protocol: Box<str>,
    /// IANA's name of the suite.
    pub cipher: Box<str>,
    pub key_exchange: Box<str>,
    /// This and the following fields describe the client's certificate, and are empty without one.
    pub subject: Box<str>,
    pub issuer: Box<str>,
    pub validity: Box<str>,
}

/// The facts that a connection keeps only for its events.
#[derive(Default)]
pub(super) struct EventState {
    /// The node's end of the socket. The client of a shovel or federation link has none.
    local: Option<SocketAddr>,
    /// Milliseconds since 1970. It is set together with `local`.
    connected_at: u64,
    /// The number of consumers that have ended together with their channel.
    last_consumers: u32,
    tls: Option<Box<TlsDetails>>,
    /// The queue of each announced consumer. When a queue's deletion ends its consumers, the
    /// topology no longer has its name.
    queues: BTreeMap<u32, Queue>,
}

// Every idle connection has this state.
const _: () = assert!(size_of::<EventState>() <= 80);

impl<P> Client<P> {
    /// Records the node's end of a new connection, and its TLS session.
    pub fn describe_socket(&mut self, local: SocketAddr, tls: Option<TlsDetails>) {
        let state = self.event_state.get_or_insert_default();
        // A dual-stack listener reports IPv4 addresses in IPv6 form.
        state.local = Some(SocketAddr::new(local.ip().to_canonical(), local.port()));
        state.connected_at = (self.endpoint.options.clock)();
        state.tls = tls.map(Box::new);
    }

    fn local_address(&self) -> SocketAddr {
        let local = self.event_state.as_ref().and_then(|it| it.local);
        local.unwrap_or_else(|| (Ipv4Addr::UNSPECIFIED, 0).into())
    }

    fn connection_name(&self) -> String {
        let peer = self.endpoint.peer;
        let peer = SocketAddr::new(peer.address.to_canonical(), peer.port);
        format!("{peer} -> {}", self.local_address())
    }

    /// The identifier that connects a connection's events to those of its channels.
    fn connection_pid(&self) -> String {
        let peer = self.endpoint.peer;
        format!("{}:{}", peer.address, peer.port)
    }

    /// The protocol as an Erlang term, as in RabbitMQ. The version is unknown before the login.
    fn protocol_term(&self) -> String {
        let version = self.login.as_ref().map(|it| it.details.version);
        let web = if self.is_websocket { "Web " } else { "" };
        match (self.protocol, version) {
            (Protocol::Amqp091, _) => "{0,9,1}".to_owned(),
            (Protocol::Amqp10, _) => "{1,0}".to_owned(),
            (Protocol::Mqtt, Some(it)) => format!("{{'{web}MQTT',{{{}}}}}", it.replace('.', ",")),
            (Protocol::Stomp, Some(it)) => format!("{{'{web}STOMP',\"{it}\"}}"),
            (other, _) => other.name().to_owned(),
        }
    }

    fn with_local_address(&self, headers: FieldTable) -> FieldTable {
        let local = self.local_address();
        headers
            .with("host", local.ip().to_string())
            .with("port", i64::from(local.port()))
    }

    /// Publishes an event about this connection, if the event exchange has a binding.
    pub(crate) fn announce(
        &mut self,
        key: &str,
        cx: &mut StepContext<'_, '_>,
        headers: impl FnOnce(&Self, FieldTable) -> FieldTable,
    ) {
        let topology = cx.env.topology;
        if !event_exchange::has_bindings(topology) {
            return;
        }
        let peer = self.endpoint.peer;
        let of_all = FieldTable::new()
            .with("name", self.connection_name())
            .with("connection", self.connection_pid())
            .with("ssl", peer.tls)
            .with("protocol", self.protocol_term())
            .with("peer_host", peer.address.to_string())
            .with("peer_port", i32::from(peer.port));
        let of_all = if self.login.is_some() {
            let Principal { user, vhost, .. } = &self.endpoint.principal;
            of_all
                .with("user", &**user)
                .with("user_who_performed_action", &**user)
                .with("vhost", &**vhost)
        } else {
            // In the event of a login, `name` is the user.
            self.with_local_address(of_all)
                .with("connection_name", self.connection_name())
                .with("connection_type", "network")
        };
        let headers = headers(self, of_all);
        let now = (self.endpoint.options.clock)();
        event_exchange::emit(topology, key, headers, now, cx.work);
    }

    fn with_channel(&self, headers: FieldTable, number: u16) -> FieldTable {
        headers
            .with("name", format!("{} ({number})", self.connection_name()))
            .with("pid", format!("{} ({number})", self.connection_pid()))
            .with("number", i32::from(number))
    }

    /// Publishes `channel.created`.
    pub(crate) fn announce_channel(&mut self, number: u16, cx: &mut StepContext<'_, '_>) {
        self.announce("channel.created", cx, |client, headers| {
            client.with_channel(headers, number)
        });
    }

    /// Publishes `channel.closed` for a channel that had this many consumers.
    pub(crate) fn announce_channel_closed(
        &mut self,
        number: u16,
        consumers: u32,
        cx: &mut StepContext<'_, '_>,
    ) {
        self.announce("channel.closed", cx, |client, headers| {
            let headers = headers.with("consumer_count", i64::from(consumers));
            client.with_channel(headers, number)
        });
    }

    /// Publishes the creation or deletion of a consumer.
    pub(crate) fn announce_consumer(
        &mut self,
        key: &str,
        holding: &HolderState,
        cx: &mut StepContext<'_, '_>,
    ) {
        let state = self.event_state.as_mut();
        let announced = state.and_then(|it| it.queues.remove(&holding.number));
        let topology = cx.env.topology;
        if !event_exchange::has_bindings(topology) {
            return;
        }
        let announced = announced.filter(|it| it.id() == holding.queue);
        let queue = topology.queue(holding.queue).or(announced.as_ref());
        let is_new = key == "consumer.created";
        self.announce(key, cx, |client, headers| {
            let headers = headers
                .with("consumer_tag", text(holding.tag.as_bytes()))
                .with(
                    "queue",
                    queue.map_or_else(|| text(b""), |it| text(&it.name)),
                )
                .with("exclusive", holding.exclusive)
                .with("ack_required", !holding.auto_ack)
                .with("prefetch_count", i64::from(holding.prefetch))
                .with("channel", i32::from(holding.channel));
            match is_new {
                true => headers.with("arguments", client.consumer_arguments(holding)),
                false => headers,
            }
        });
        if let Some(queue) = queue.filter(|_| is_new) {
            let state = self.event_state.get_or_insert_default();
            state.queues.insert(holding.number, queue.clone());
        }
    }

    /// Publishes `consumer.deleted` for the consumers of one channel, or of all channels.
    pub(crate) fn announce_consumers_gone(
        &mut self,
        of: Option<u16>,
        cx: &mut StepContext<'_, '_>,
    ) {
        if !event_exchange::has_bindings(cx.env.topology) {
            if let Some(state) = &mut self.event_state {
                state.queues.clear();
            }
            return;
        }
        let is_one = |holding: &&HolderState| {
            let is_consumer = !holding.tag.as_bytes().is_empty() && !holding.detached;
            is_consumer && of.is_none_or(|channel| holding.channel == channel)
        };
        let gone: Vec<HolderState> = self
            .endpoint
            .holders
            .iter()
            .filter(is_one)
            .cloned()
            .collect();
        if let Some(state) = &mut self.event_state {
            state.last_consumers = state.last_consumers.saturating_add(gone.len() as u32);
        }
        for holding in gone {
            self.announce_consumer("consumer.deleted", &holding, cx);
        }
    }

    fn consumer_arguments(&self, holding: &HolderState) -> FieldTable {
        let others = self.endpoint.holders.arguments(holding.number);
        let others = Table::from_raw(&others).to_field_table();
        match (others.unwrap_or_default(), holding.priority) {
            (others, 0) => others,
            (others, priority) => others.with("x-priority", priority),
        }
    }

    /// Adds the headers of `connection.created` and `connection.closed`.
    fn with_connection(&self, headers: FieldTable, info: &SessionInfo) -> FieldTable {
        let state = self.event_state.as_deref();
        let mut headers = self.with_local_address(headers);
        if let Some(millis) = state
            .filter(|it| it.local.is_some())
            .map(|it| it.connected_at)
        {
            headers = headers.with("connected_at", i64::try_from(millis).unwrap_or(i64::MAX));
        }
        let properties = Table::from_raw(&info.client_properties).to_field_table();
        let properties = properties.unwrap_or_default();
        if let Some(name) = properties.get("connection_name") {
            headers = headers.with("user_provided_name", name.clone());
        }
        if let (Protocol::Amqp10, Some(id)) = (self.protocol, properties.get("container_id")) {
            headers = headers.with("container_id", id.clone());
        }
        with_tls(headers, state.and_then(|it| it.tls.as_deref()))
            .with("pid", self.connection_pid())
            .with("node", &*self.options.node_name)
            .with("type", "network")
            .with("auth_mechanism", info.mechanism)
            .with("channel_max", i32::from(info.channel_max))
            .with("frame_max", i64::from(info.frame_max))
            .with("timeout", i64::try_from(info.heartbeat).unwrap_or(i64::MAX))
            .with("client_properties", properties)
    }
}

fn with_tls(headers: FieldTable, tls: Option<&TlsDetails>) -> FieldTable {
    let plain = TlsDetails::default();
    let tls = tls.unwrap_or(&plain);
    let hash = tls.cipher.rsplit('_').next().unwrap_or_default();
    headers
        .with("ssl_protocol", &*tls.protocol)
        .with("ssl_cipher", &*tls.cipher)
        .with("ssl_hash", hash.to_ascii_lowercase())
        .with("ssl_key_exchange", &*tls.key_exchange)
        .with("peer_cert_subject", &*tls.subject)
        .with("peer_cert_issuer", &*tls.issuer)
        .with("peer_cert_validity", &*tls.validity)
}

/// Publishes `connection.created`.
pub(super) fn announce_connection(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    if !event_exchange::has_bindings(cx.env.topology) {
        return;
    }
    let (mut info, client) = (info::snapshot(session), session.client_mut());
    // The other protocols start their timers after this event.
    info.heartbeat = match client.protocol {
        Protocol::Amqp091 => info.heartbeat,
        Protocol::Amqp10 => client.options.heartbeat.into(),
        _ => client.pending_login().map_or(0, |it| it.heartbeat_seconds),
    };
    client.announce("connection.created", cx, |client, headers| {
        client.with_connection(headers, &info)
    });
    if client.protocol == Protocol::Stomp {
        client.announce_channel(STOMP_CHANNEL, cx);
    }
}

/// Publishes `connection.closed`, if the client has entered a vhost.
pub(super) fn announce_close(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    if session.client().login.is_none() || !event_exchange::has_bindings(cx.env.topology) {
        return;
    }
    let (info, client) = (info::snapshot(session), session.client_mut());
    if client.protocol == Protocol::Stomp {
        let state = client.event_state.as_ref();
        let consumers = state.map_or(0, |it| it.last_consumers);
        client.announce_channel_closed(STOMP_CHANNEL, consumers, cx);
    }
    client.announce("connection.closed", cx, |client, headers| {
        client.with_connection(headers, &info)
    });
}
