//! The statistics that a node reports about itself, its queues and its connections.
//!
//! Nodes exchange them as protocol buffers. Tags never change their meaning, so different versions
//! can read each other's reports.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};
use warren_broker_core::endpoint::counters::Traffic;
use warren_broker_core::ids::SessionId;
use warren_broker_core::shard::stats::QueueLevels;
use warren_protocol::{FieldTable, Table};

use super::cache::Counted;
pub use super::consumer_list::{Consumer, ConsumerList};
use super::history::Frame;
use super::queue_changes::QueueChanges;
use super::stream_clients::StreamClient;
use super::{QueueDiscards, RequeueLoop, StuckConsumer, table};

const CONNECTION_BYTES_USUAL_MAX: usize = 1024;

/// A hash map whose keys the server has assigned, so it needs no protection against collisions.
pub type ById<K, V> = HashMap<K, V, foldhash::fast::FixedState>;

/// One of the three parts of a node's statistics that can be requested.
pub(super) trait Part: Counted + Send + Sync + Default + 'static {
    const TOPIC: &'static str;

    /// Encodes the delta for a node that has `known`. A node that has nothing has the default
    /// value.
    fn encode_beyond(&self, known: &Self, out: &mut Vec<u8>);

    fn decode_beyond(known: &Self, bytes: Bytes) -> Result<Self, Unreadable>;
}

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Unreadable {
    #[error(transparent)]
    Message(#[from] DecodeError),
    #[error("a statistics row is truncated")]
    Table,
}

/// [`Traffic`] as a message: the tag of a count is its position, from 1.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Counters(pub Traffic);

impl Counters {
    fn tagged(&self) -> impl Iterator<Item = (u32, &u64)> {
        (1..).zip(&self.0.0).filter(|(_, count)| **count != 0)
    }
}

impl Message for Counters {
    fn encode_raw(&self, out: &mut impl BufMut) {
        for (tag, count) in self.tagged() {
            encoding::uint64::encode(tag, count, out);
        }
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        input: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match self.0.0.get_mut((tag as usize).wrapping_sub(1)) {
            Some(count) => encoding::uint64::merge(wire_type, count, input, context),
            None => encoding::skip_field(wire_type, tag, input, context),
        }
    }

    fn encoded_len(&self) -> usize {
        let lengths = self.tagged();
        lengths
            .map(|(tag, count)| encoding::uint64::encoded_len(tag, count))
            .sum()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

/// The node and its totals. Its size does not depend on the number of queues and connections.
#[derive(Clone, PartialEq, Message)]
pub struct Summary {
    #[prost(message, required, tag = "1")]
    pub process: Process,
    #[prost(message, required, tag = "2")]
    pub churn: Churn,
    #[prost(message, repeated, tag = "3")]
    pub listeners: Vec<Listener>,
    #[prost(message, repeated, tag = "4")]
    pub logins: Vec<Logins>,
    /// In the order of their names.
    #[prost(message, repeated, tag = "5")]
    pub vhosts: Vec<VhostTotals>,
    /// In the order of their vhosts and names.
    #[prost(message, repeated, tag = "6")]
    pub exchanges: Vec<ExchangeTotals>,
    #[prost(message, repeated, tag = "7")]
    pub replicas: Vec<Replica>,
    #[prost(message, required, tag = "8")]
    pub changes: Frame,
}

impl Counted for Summary {
    fn objects(&self) -> usize {
        self.vhosts.len() + self.exchanges.len()
    }
}

impl Part for Summary {
    const TOPIC: &'static str = "statistics/summary";

    fn encode_beyond(&self, _: &Self, out: &mut Vec<u8>) {
        push(out, self);
    }

    fn decode_beyond(_: &Self, bytes: Bytes) -> Result<Self, Unreadable> {
        Ok(Self::decode_length_delimited(bytes)?)
    }
}

/// Sizes are in bytes.
#[derive(Clone, PartialEq, Message)]
pub struct Process {
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    #[prost(string, tag = "2")]
    pub version: String,
    #[prost(uint64, tag = "3")]
    pub uptime_millis: u64,
    #[prost(uint32, tag = "4")]
    pub processors: u32,
    #[prost(string, tag = "5")]
    pub data_dir: String,
    #[prost(uint64, tag = "6")]
    pub memory_used: u64,
    #[prost(uint64, tag = "7")]
    pub memory_limit: u64,
    #[prost(bool, tag = "8")]
    pub memory_alarm: bool,
    /// The part of the used memory that holds the program's code.
    #[prost(uint64, tag = "9")]
    pub memory_of_code: u64,
    /// The part of the used memory that holds message bodies.
    #[prost(uint64, tag = "10")]
    pub memory_of_bodies: u64,
    /// The part of the used memory that holds the queues' message indexes.
    #[prost(uint64, tag = "11")]
    pub memory_of_index: u64,
    #[prost(uint64, tag = "12")]
    pub disk_free: u64,
    #[prost(uint64, tag = "13")]
    pub disk_free_limit: u64,
    #[prost(bool, tag = "14")]
    pub disk_alarm: bool,
    #[prost(uint64, tag = "15")]
    pub descriptors_used: u64,
    #[prost(uint64, tag = "16")]
    pub descriptors_max: u64,
    #[prost(uint64, tag = "17")]
    pub sockets_used: u64,
    #[prost(uint64, tag = "18")]
    pub sockets_max: u64,
    #[prost(uint64, tag = "19")]
    pub written_bytes: u64,
    #[prost(uint64, tag = "20")]
    pub syncs: u64,
    /// The total duration of all syncs.
    #[prost(uint64, tag = "21")]
    pub sync_micros: u64,
    #[prost(string, repeated, tag = "22")]
    pub mechanisms: Vec<String>,
    /// The disk alarm blocks no publisher, because other nodes store the messages.
    #[prost(bool, tag = "23")]
    pub disk_is_bypassed: bool,
}

/// The objects that were created and deleted since the node started.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Churn {
    #[prost(uint64, tag = "1")]
    pub(crate) connections_opened: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) connections_closed: u64,
    #[prost(uint64, tag = "3")]
    pub channels_opened: u64,
    #[prost(uint64, tag = "4")]
    pub channels_closed: u64,
    #[prost(uint64, tag = "5")]
    pub queues_declared: u64,
    #[prost(uint64, tag = "6")]
    pub queues_created: u64,
    #[prost(uint64, tag = "7")]
    pub queues_deleted: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Listener {
    /// RabbitMQ's name.
    #[prost(string, tag = "1")]
    pub protocol: String,
    #[prost(string, tag = "2")]
    pub address: String,
    #[prost(uint32, tag = "3")]
    pub port: u32,
    #[prost(bool, tag = "4")]
    pub tls: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Logins {
    #[prost(string, tag = "1")]
    pub protocol: String,
    #[prost(uint64, tag = "2")]
    pub succeeded: u64,
    #[prost(uint64, tag = "3")]
    pub failed: u64,
}

/// A node's share of a vhost: its clients, and the queues that it leads.
#[derive(Clone, PartialEq, Message)]
pub struct VhostTotals {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, required, tag = "2")]
    pub traffic: Counters,
    #[prost(uint64, tag = "3")]
    pub ready: u64,
    #[prost(uint64, tag = "4")]
    pub unacked: u64,
    #[prost(uint64, tag = "5")]
    pub received_bytes: u64,
    #[prost(uint64, tag = "6")]
    pub sent_bytes: u64,
    #[prost(uint64, tag = "7")]
    pub connections: u64,
    #[prost(uint64, tag = "8")]
    pub channels: u64,
    #[prost(uint64, tag = "9")]
    pub consumers: u64,
    /// Pending dead letters.
    #[prost(uint64, tag = "10")]
    pub dead: u64,
}

/// The messages that the node's clients have published to an exchange.
#[derive(Clone, PartialEq, Message)]
pub struct ExchangeTotals {
    #[prost(string, tag = "1")]
    pub vhost: String,
    #[prost(bytes = "vec", tag = "2")]
    pub name: Vec<u8>,
    #[prost(message, required, tag = "3")]
    pub traffic: Counters,
    /// The dropped unroutable messages that MQTT and STOMP clients have published to a topic.
    #[prost(uint64, tag = "4")]
    pub without_subscriber: u64,
}

/// The node's replica of a shard.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Replica {
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    #[prost(bool, tag = "2")]
    pub leads: bool,
    #[prost(uint64, tag = "3")]
    pub term: u64,
    #[prost(uint64, tag = "4")]
    pub last: u64,
    #[prost(uint64, tag = "5")]
    pub committed: u64,
    #[prost(uint64, tag = "6")]
    pub applied: u64,
    #[prost(uint64, optional, tag = "7")]
    pub checkpoint: Option<u64>,
    /// The commit latency of the last entry that it committed as the leader.
    #[prost(uint64, tag = "8")]
    pub commit_micros: u64,
    /// The node's totals lack the shard's queues. That also holds for a new leader until it has
    /// reconciled its queues and restored all claims. Releases before 0.4.0 do not report this.
    #[prost(bool, tag = "9")]
    pub is_uncounted: bool,
}

/// A node's statistics of queues. Unused queues are omitted.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Queues {
    /// The shards that it leads.
    pub led: Vec<u32>,
    /// The levels of the queues in those shards.
    pub levels: table::Table<QueueLevels>,
    /// The messages that its clients have received from any queue.
    pub traffic: table::Table<Traffic>,
    /// The discards that it has counted as a leader. `None` for a node before 0.4.0.
    pub discards: Option<table::Table<QueueDiscards>>,
    pub troubles: ConsumerTroubles,
    pub changes: Arc<QueueChanges>,
}

/// The consumers of a node that make no progress. All lists have a size limit.
#[derive(Clone, PartialEq, Message)]
pub struct ConsumerTroubles {
    /// The node's `warren.stuck_consumer_seconds`, or 0 for a node before 0.4.0.
    #[prost(uint64, tag = "1")]
    pub stuck_after_seconds: u64,
    #[prost(message, repeated, tag = "2")]
    pub stuck: Vec<StuckConsumer>,
    /// In the order of their queues.
    #[prost(message, repeated, tag = "3")]
    pub loops: Vec<RequeueLoop>,
    /// The sorted ids of the queues with a stuck consumer, including those that `stuck` omits.
    #[prost(uint64, repeated, tag = "4")]
    pub stuck_queues: Vec<u64>,
    /// Like `stuck`, for consumers that give no credit. They are stuck only if messages wait, which
    /// only their queue's leader knows.
    #[prost(message, repeated, tag = "5")]
    pub without_credit: Vec<StuckConsumer>,
    #[prost(uint64, repeated, tag = "6")]
    pub queues_without_credit: Vec<u64>,
    /// For each stream, the subscription without credit that is furthest behind.
    #[prost(message, repeated, tag = "7")]
    pub stalled_subscriptions: Vec<StuckConsumer>,
}

/// The wire form of [`Queues`], with deltas instead of tables.
#[derive(Message)]
struct QueuesBeyond {
    #[prost(message, required, tag = "1")]
    changes: Frame,
    #[prost(uint32, repeated, tag = "2")]
    led: Vec<u32>,
    #[prost(bytes = "bytes", tag = "3")]
    levels: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    traffic: Bytes,
    #[prost(bytes = "bytes", optional, tag = "5")]
    discards: Option<Bytes>,
    #[prost(message, optional, tag = "6")]
    troubles: Option<ConsumerTroubles>,
}

/// The header of encoded [`Connections`]. The new and changed connections follow it one by one.
#[derive(Message)]
struct Head {
    #[prost(message, required, tag = "1")]
    changes: Frame,
    /// Sessions that are closed.
    #[prost(uint64, repeated, tag = "3")]
    gone: Vec<u64>,
    /// Always true. Without it, version 0.5.0 would expect consumers in an older format.
    #[prost(bool, tag = "4")]
    is_packed: bool,
}

pub(super) fn push(out: &mut Vec<u8>, message: &impl Message) {
    let written = message.encode_length_delimited(out);
    written.expect("a vector has room");
}

impl Counted for Queues {
    fn objects(&self) -> usize {
        self.levels.len().max(self.traffic.len())
    }
}

impl Part for Queues {
    const TOPIC: &'static str = "statistics/queue-tables";

    fn encode_beyond(&self, known: &Self, out: &mut Vec<u8>) {
        let known_discards = known.discards.clone().unwrap_or_default();
        let beyond = QueuesBeyond {
            changes: self.changes.frame().clone(),
            led: self.led.clone(),
            levels: self.levels.beyond(&known.levels),
            traffic: self.traffic.beyond(&known.traffic),
            discards: self.discards.as_ref().map(|it| it.beyond(&known_discards)),
            troubles: Some(self.troubles.clone()).filter(|it| it.encoded_len() > 0),
        };
        push(out, &beyond);
    }

    fn decode_beyond(known: &Self, bytes: Bytes) -> Result<Self, Unreadable> {
        let beyond = QueuesBeyond::decode_length_delimited(bytes)?;
        let (levels, traffic) = (beyond.levels, beyond.traffic);
        let known_discards = known.discards.clone().unwrap_or_default();
        let discards = beyond.discards.map(|delta| known_discards.with(&delta));
        Ok(Self {
            led: beyond.led,
            discards: discards.map(|it| it.ok_or(Unreadable::Table)).transpose()?,
            troubles: beyond.troubles.unwrap_or_default(),
            levels: known.levels.with(&levels).ok_or(Unreadable::Table)?,
            traffic: known.traffic.with(&traffic).ok_or(Unreadable::Table)?,
            changes: Arc::new(QueueChanges::received(beyond.changes)),
        })
    }
}

/// A node's clients that have logged in.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Connections {
    pub open: ById<SessionId, Arc<Connection>>,
    pub changes: Arc<Frame>,
}

impl Counted for Connections {
    fn objects(&self) -> usize {
        self.open.len()
    }
}

impl Connections {
    fn consumers_of(&self, session: SessionId, channel: &Channel) -> Option<&ConsumerList> {
        let channels = &self.open.get(&session)?.channels;
        let at = channels.binary_search_by_key(&channel.number, |it| it.number);
        at.ok().map(|at| &channels[at].consumers)
    }
}

impl Part for Connections {
    const TOPIC: &'static str = "statistics/connections";

    fn encode_beyond(&self, known: &Self, out: &mut Vec<u8>) {
        let open = self.open.iter();
        // The ledger keeps a connection at the same address until it changes.
        let is_known = |id, it| known.open.get(id).is_some_and(|was| Arc::ptr_eq(was, it));
        let other = open.filter(|(id, it)| !is_known(*id, *it));
        let gone = known.open.keys().filter(|id| !self.open.contains_key(*id));
        let head = Head {
            changes: Frame::clone(&self.changes),
            gone: gone.map(|id| id.0).collect(),
            is_packed: true,
        };
        push(out, &head);
        // Connections have similar sizes, and reserving avoids copying megabytes as the buffer
        // grows.
        let bytes_each = self.open.values().next().map_or(0, |it| it.encoded_len());
        let new = self.open.len().saturating_sub(known.open.len());
        out.reserve(new * (bytes_each + bytes_each / 8).min(CONNECTION_BYTES_USUAL_MAX));
        for (id, connection) in other {
            let has_flags = connection
                .channels
                .iter()
                .any(|it| it.consumers.has_flags());
            if !has_flags && !known.open.contains_key(id) {
                push(out, &**connection);
                continue;
            }
            let mut connection = Connection::clone(connection);
            for channel in &mut connection.channels {
                if let Some(before) = known.consumers_of(*id, channel) {
                    channel.consumers = channel.consumers.beyond(before);
                }
                channel.consumers.write_flags();
            }
            push(out, &connection);
        }
    }

    fn decode_beyond(known: &Self, mut bytes: Bytes) -> Result<Self, Unreadable> {
        let head = Head::decode_length_delimited(&mut bytes)?;
        let mut open = known.open.clone();
        for session in head.gone {
            open.remove(&SessionId(session));
        }
        // Decoding from a slice copies the bytes, so that one connection cannot keep the response
        // alive.
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let mut connection = Connection::decode_length_delimited(&mut rest)?;
            let id = connection.id();
            for channel in &mut connection.channels {
                let delta = std::mem::take(&mut channel.consumers);
                let before = known.consumers_of(id, channel);
                channel.consumers = before.cloned().unwrap_or_default();
                channel.consumers.apply(delta);
            }
            open.insert(id, Arc::new(connection));
        }
        open.shrink_to(2 * open.len());
        let changes = Arc::new(head.changes);
        Ok(Self { open, changes })
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Connection {
    #[prost(uint64, tag = "1")]
    pub session: u64,
    /// In RabbitMQ's format: `PEER:PORT -> HOST:PORT`.
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub user: String,
    #[prost(string, tag = "4")]
    pub vhost: String,
    #[prost(string, tag = "5")]
    pub mechanism: String,
    /// With RabbitMQ's name.
    #[prost(string, tag = "6")]
    pub state: String,
    /// The entries of an AMQP table.
    #[prost(bytes = "bytes", tag = "7")]
    pub client_properties: Bytes,
    /// Milliseconds since 1970.
    #[prost(uint64, tag = "8")]
    pub connected_at: u64,
    #[prost(uint32, tag = "9")]
    pub frame_max: u32,
    #[prost(uint32, tag = "10")]
    pub channel_max: u32,
    /// Seconds.
    #[prost(uint64, tag = "11")]
    pub heartbeat: u64,
    #[prost(message, optional, boxed, tag = "12")]
    pub tls: Option<Box<Tls>>,
    #[prost(message, required, tag = "13")]
    pub socket: SocketCounts,
    /// In the order of their numbers.
    #[prost(message, repeated, tag = "14")]
    pub channels: Vec<Channel>,
    /// Nodes before 0.3.0 do not send this, and skip it.
    #[prost(string, optional, tag = "15")]
    pub blocked_reason: Option<String>,
    /// It is absent for AMQP 0-9-1, the only protocol of nodes before 0.4.0.
    #[prost(string, optional, tag = "16")]
    pub other_protocol: Option<String>,
    /// The realm of an external user.
    #[prost(string, optional, tag = "20")]
    pub realm: Option<String>,
    /// Since when the socket has accepted none of the pending bytes, in seconds since 1970, or 0.
    #[prost(uint64, tag = "21")]
    pub unread_since: u64,
    /// The encoded entries of a table with facts that only this protocol has.
    #[prost(bytes = "bytes", tag = "22")]
    pub protocol_details: Bytes,
    /// It is set if the client speaks the stream protocol.
    #[prost(message, optional, boxed, tag = "23")]
    pub stream: Option<Box<StreamClient>>,
}

impl Connection {
    /// The protocol and its version, as RabbitMQ's command line lists them.
    pub fn protocol_name(&self) -> &str {
        self.other_protocol.as_deref().unwrap_or("AMQP 0-9-1")
    }

    /// The protocol and its version, as RabbitMQ's management API lists them.
    pub fn api_protocol_name(&self) -> Cow<'_, str> {
        match self.protocol_name() {
            name if self.is_mqtt() => name.replace("3.1.0", "3.1").replace('.', "-").into(),
            name => name.into(),
        }
    }

    pub fn is_mqtt(&self) -> bool {
        self.protocol_name().contains("MQTT")
    }

    pub fn id(&self) -> SessionId {
        SessionId(self.session)
    }

    /// Host and port of the client, and those of the node.
    pub fn ends(&self) -> [(&str, u16); 2] {
        let ends = self.name.split_once(" -> ").unwrap_or_default();
        <[&str; 2]>::from(ends).map(|end| {
            let (host, port) = end.rsplit_once(':').unwrap_or_default();
            (host.trim_matches(['[', ']']), port.parse().unwrap_or(0))
        })
    }

    pub fn client_properties(&self) -> FieldTable {
        let table = Table::from_raw(&self.client_properties).to_field_table();
        table.unwrap_or_default()
    }

    pub fn protocol_details(&self) -> FieldTable {
        let table = Table::from_raw(&self.protocol_details).to_field_table();
        table.unwrap_or_default()
    }

    /// The name that the client has given it. In MQTT, that is the client identifier. In AMQP 1.0,
    /// the container id stands in for a missing name.
    pub fn user_provided_name(&self) -> Option<&[u8]> {
        let key: &[u8] = match self.is_mqtt() {
            true => b"client_id",
            false => b"connection_name",
        };
        self.text_property(key).or_else(|| self.container_id())
    }

    /// The container id of an AMQP 1.0 client. Other clients have none.
    pub fn container_id(&self) -> Option<&[u8]> {
        self.other_protocol
            .as_ref()
            .filter(|it| it.ends_with("AMQP 1-0"))?;
        self.text_property(b"container_id")
    }

    fn text_property(&self, key: &[u8]) -> Option<&[u8]> {
        let value = Table::from_raw(&self.client_properties).get(key);
        value.ok()??.as_long_str()
    }

    /// RabbitMQ's name of one of its channels.
    pub fn channel_name(&self, channel: &Channel) -> String {
        format!("{} ({})", self.name, channel.number)
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Tls {
    #[prost(string, tag = "1")]
    pub protocol: String,
    /// IANA's name of the suite.
    #[prost(string, tag = "2")]
    pub cipher: String,
    #[prost(string, tag = "3")]
    pub key_exchange: String,
    /// This and the following fields describe the client's certificate, and are empty without one.
    #[prost(string, tag = "4")]
    pub subject: String,
    #[prost(string, tag = "5")]
    pub issuer: String,
    #[prost(string, tag = "6")]
    pub serial_number: String,
    #[prost(string, tag = "7")]
    pub validity: String,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct SocketCounts {
    #[prost(uint64, tag = "1")]
    pub received_bytes: u64,
    #[prost(uint64, tag = "2")]
    pub sent_bytes: u64,
    #[prost(uint64, tag = "3")]
    pub reads: u64,
    #[prost(uint64, tag = "4")]
    pub writes: u64,
    /// Bytes that the socket has not taken yet.
    #[prost(uint64, tag = "5")]
    pub pending_bytes: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Channel {
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// Distinguishes it from an earlier channel with the same number.
    #[prost(uint32, tag = "2")]
    pub incarnation: u32,
    #[prost(bool, tag = "3")]
    pub confirm: bool,
    #[prost(bool, tag = "4")]
    pub transactional: bool,
    #[prost(uint32, tag = "5")]
    pub prefetch: u32,
    #[prost(uint32, tag = "6")]
    pub global_prefetch: u32,
    #[prost(uint64, tag = "7")]
    pub unacked: u64,
    #[prost(uint64, tag = "8")]
    pub unconfirmed: u64,
    #[prost(uint64, tag = "9")]
    pub messages_uncommitted: u64,
    #[prost(uint64, tag = "10")]
    pub acks_uncommitted: u64,
    #[prost(message, optional, boxed, tag = "11")]
    pub traffic: Option<Box<Counters>>,
    // Nodes before 0.4.0 used the tag 12.
    #[prost(message, required, tag = "15")]
    pub consumers: ConsumerList,
    /// Its traffic for each of the exchanges and queues that it has used most recently.
    #[prost(message, repeated, tag = "13")]
    pub targets: Vec<Target>,
    /// When it was opened or last had message traffic, in seconds since 1970. 0 is unknown.
    #[prost(uint64, tag = "14")]
    pub used_at: u64,
    #[prost(message, optional, boxed, tag = "16")]
    pub link: Option<Box<Link>>,
}

/// The AMQP 1.0 link that a channel stands for. See [`warren_broker_core::client::LinkInfo`].
#[derive(Clone, PartialEq, Message)]
pub struct Link {
    #[prost(uint32, tag = "1")]
    pub session: u32,
    #[prost(uint32, tag = "2")]
    pub handle: u32,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, tag = "4")]
    pub address: String,
    #[prost(bool, tag = "5")]
    pub is_incoming: bool,
    #[prost(uint32, tag = "6")]
    pub delivery_count: u32,
    #[prost(uint32, tag = "7")]
    pub credit: u32,
    /// Since when the client has accepted no delivery, in seconds since 1970. 0 if it has credit.
    #[prost(uint64, tag = "8")]
    pub no_credit_since: u64,
    #[prost(uint64, optional, tag = "9")]
    pub message_size_max: Option<u64>,
    /// `None` for a node before 0.5.0.
    #[prost(message, optional, tag = "10")]
    pub windows: Option<SessionWindows>,
}

/// The flow control of an AMQP 1.0 session.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct SessionWindows {
    #[prost(uint32, tag = "1")]
    pub handle_max: u32,
    #[prost(uint32, tag = "2")]
    pub next_incoming_id: u32,
    #[prost(uint32, tag = "3")]
    pub incoming_window: u32,
    #[prost(uint32, tag = "4")]
    pub next_outgoing_id: u32,
    #[prost(uint32, tag = "5")]
    pub remote_incoming_window: u32,
}

impl Channel {
    pub fn traffic(&self) -> Traffic {
        self.traffic
            .as_ref()
            .map_or_else(Traffic::default, |it| it.0)
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Target {
    /// `None` for a queue.
    #[prost(bytes = "vec", optional, tag = "1")]
    pub exchange: Option<Vec<u8>>,
    #[prost(uint64, tag = "2")]
    pub queue: u64,
    #[prost(message, required, tag = "3")]
    pub traffic: Counters,
}

#[cfg(test)]
mod tests;
