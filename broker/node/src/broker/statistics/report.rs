//! What a node says of itself, its queues and its connections.
//!
//! Nodes exchange these as protocol buffers. A tag never gets another meaning, so nodes of
//! different versions read each other's.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};
use warren_broker_core::ids::SessionId;
use warren_broker_core::session::tally::Traffic;
use warren_broker_core::shard::census::QueueLevels;
use warren_protocol::{FieldTable, Table};

use super::cache::Counted;
use super::history::Frame;
use super::table;
use crate::background::{yield_point, yielding};

const CONNECTION_BYTES_USUAL_MAX: usize = 1024;

/// A table by ids that the server has given out.
pub(crate) type ById<K, V> = HashMap<K, V, foldhash::fast::FixedState>;

/// One of the three things that a node can be asked for.
pub(super) trait Part: Counted + Send + Sync + Default + 'static {
    const TOPIC: &'static str;

    /// What a node needs that has `known`; one that has nothing has the default.
    fn encode_beyond(&self, known: &Self, out: &mut Vec<u8>);

    fn decode_beyond(known: &Self, bytes: Bytes) -> Result<Self, Unreadable>;
}

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Unreadable {
    #[error(transparent)]
    Message(#[from] DecodeError),
    #[error("a row of a table is cut short, or there twice")]
    Table,
}

/// [`Traffic`] as a message: the tag of a count is its position, from 1.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Counters(pub(crate) Traffic);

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

/// The node and its totals: small, however many queues and connections it has.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Summary {
    #[prost(message, required, tag = "1")]
    pub(crate) process: Process,
    #[prost(message, required, tag = "2")]
    pub(crate) churn: Churn,
    #[prost(message, repeated, tag = "3")]
    pub(crate) listeners: Vec<Listener>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) logins: Vec<Logins>,
    /// In the order of their names.
    #[prost(message, repeated, tag = "5")]
    pub(crate) vhosts: Vec<VhostTotals>,
    /// In the order of their vhosts and names.
    #[prost(message, repeated, tag = "6")]
    pub(crate) exchanges: Vec<ExchangeTotals>,
    #[prost(message, repeated, tag = "7")]
    pub(crate) replicas: Vec<Replica>,
    #[prost(message, required, tag = "8")]
    pub(crate) changes: Frame,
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

/// Sizes are bytes.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Process {
    #[prost(uint32, tag = "1")]
    pub(crate) pid: u32,
    #[prost(string, tag = "2")]
    pub(crate) version: String,
    #[prost(uint64, tag = "3")]
    pub(crate) uptime_millis: u64,
    #[prost(uint32, tag = "4")]
    pub(crate) processors: u32,
    #[prost(string, tag = "5")]
    pub(crate) data_dir: String,
    #[prost(uint64, tag = "6")]
    pub(crate) memory_used: u64,
    #[prost(uint64, tag = "7")]
    pub(crate) memory_limit: u64,
    #[prost(bool, tag = "8")]
    pub(crate) memory_alarm: bool,
    /// Of the memory in use: the program's text.
    #[prost(uint64, tag = "9")]
    pub(crate) memory_of_code: u64,
    /// Of the memory in use: bodies of messages.
    #[prost(uint64, tag = "10")]
    pub(crate) memory_of_bodies: u64,
    /// Of the memory in use: what queues keep of each message.
    #[prost(uint64, tag = "11")]
    pub(crate) memory_of_index: u64,
    #[prost(uint64, tag = "12")]
    pub(crate) disk_free: u64,
    #[prost(uint64, tag = "13")]
    pub(crate) disk_free_limit: u64,
    #[prost(bool, tag = "14")]
    pub(crate) disk_alarm: bool,
    #[prost(uint64, tag = "15")]
    pub(crate) descriptors_used: u64,
    #[prost(uint64, tag = "16")]
    pub(crate) descriptors_max: u64,
    #[prost(uint64, tag = "17")]
    pub(crate) sockets_used: u64,
    #[prost(uint64, tag = "18")]
    pub(crate) sockets_max: u64,
    #[prost(uint64, tag = "19")]
    pub(crate) written_bytes: u64,
    #[prost(uint64, tag = "20")]
    pub(crate) syncs: u64,
    /// Of all syncs together.
    #[prost(uint64, tag = "21")]
    pub(crate) sync_micros: u64,
    #[prost(string, repeated, tag = "22")]
    pub(crate) mechanisms: Vec<String>,
}

/// What has come and gone since the node started.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Churn {
    #[prost(uint64, tag = "1")]
    pub(crate) connections_opened: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) connections_closed: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) channels_opened: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) channels_closed: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) queues_declared: u64,
    #[prost(uint64, tag = "6")]
    pub(crate) queues_created: u64,
    #[prost(uint64, tag = "7")]
    pub(crate) queues_deleted: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Listener {
    /// RabbitMQ's name.
    #[prost(string, tag = "1")]
    pub(crate) protocol: String,
    #[prost(string, tag = "2")]
    pub(crate) address: String,
    #[prost(uint32, tag = "3")]
    pub(crate) port: u32,
    #[prost(bool, tag = "4")]
    pub(crate) tls: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Logins {
    #[prost(string, tag = "1")]
    pub(crate) protocol: String,
    #[prost(uint64, tag = "2")]
    pub(crate) succeeded: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) failed: u64,
}

/// A node's share of a vhost: its clients, and the queues that it leads.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct VhostTotals {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(message, required, tag = "2")]
    pub(crate) traffic: Counters,
    #[prost(uint64, tag = "3")]
    pub(crate) ready: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) unacked: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) received_bytes: u64,
    #[prost(uint64, tag = "6")]
    pub(crate) sent_bytes: u64,
    #[prost(uint64, tag = "7")]
    pub(crate) connections: u64,
    #[prost(uint64, tag = "8")]
    pub(crate) channels: u64,
    #[prost(uint64, tag = "9")]
    pub(crate) consumers: u64,
    /// Pending dead letters.
    #[prost(uint64, tag = "10")]
    pub(crate) dead: u64,
}

/// What the node's clients have published to an exchange.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ExchangeTotals {
    #[prost(string, tag = "1")]
    pub(crate) vhost: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) name: Vec<u8>,
    #[prost(message, required, tag = "3")]
    pub(crate) traffic: Counters,
}

/// The node's replica of a shard.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Replica {
    #[prost(uint32, tag = "1")]
    pub(crate) shard: u32,
    #[prost(bool, tag = "2")]
    pub(crate) leads: bool,
    #[prost(uint64, tag = "3")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) last: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) committed: u64,
    #[prost(uint64, tag = "6")]
    pub(crate) applied: u64,
    #[prost(uint64, optional, tag = "7")]
    pub(crate) checkpoint: Option<u64>,
    /// What the last entry took that it has committed as the leader.
    #[prost(uint64, tag = "8")]
    pub(crate) commit_micros: u64,
}

/// What a node knows of queues. Those that nobody has used are not in it.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Queues {
    /// The shards that it leads.
    pub(crate) led: Vec<u32>,
    /// Of the queues in these.
    pub(crate) levels: table::Table<QueueLevels>,
    /// What its clients got from any queue.
    pub(crate) traffic: table::Table<Traffic>,
    pub(crate) changes: Arc<Frame>,
}

/// [`Queues`] between nodes, its tables as differences.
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
}

/// What stands ahead of the rows of [`Connections`], which follow one by one: those that are new,
/// or other than they were.
#[derive(Message)]
struct Head {
    #[prost(message, required, tag = "1")]
    changes: Frame,
    /// Sessions that are closed.
    #[prost(uint64, repeated, tag = "3")]
    gone: Vec<u64>,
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
        let beyond = QueuesBeyond {
            changes: Frame::clone(&self.changes),
            led: self.led.clone(),
            levels: self.levels.beyond(&known.levels),
            traffic: self.traffic.beyond(&known.traffic),
        };
        push(out, &beyond);
    }

    fn decode_beyond(known: &Self, bytes: Bytes) -> Result<Self, Unreadable> {
        let beyond = QueuesBeyond::decode_length_delimited(bytes)?;
        let (levels, traffic) = (beyond.levels, beyond.traffic);
        Ok(Self {
            led: beyond.led,
            levels: known.levels.with(levels).ok_or(Unreadable::Table)?,
            traffic: known.traffic.with(traffic).ok_or(Unreadable::Table)?,
            changes: Arc::new(beyond.changes),
        })
    }
}

/// A node's clients that have logged in.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Connections {
    pub(crate) open: ById<SessionId, Arc<Connection>>,
    pub(crate) changes: Arc<Frame>,
}

impl Counted for Connections {
    fn objects(&self) -> usize {
        self.open.len()
    }
}

impl Part for Connections {
    const TOPIC: &'static str = "statistics/connections";

    fn encode_beyond(&self, known: &Self, out: &mut Vec<u8>) {
        let open = yielding(&self.open);
        // The ledger leaves one where it is until it changes.
        let is_known = |id, it| known.open.get(id).is_some_and(|was| Arc::ptr_eq(was, it));
        let other = open.filter(|(id, it)| !is_known(*id, *it));
        let gone = known.open.keys().filter(|id| !self.open.contains_key(*id));
        let head = Head {
            changes: Frame::clone(&self.changes),
            gone: gone.map(|id| id.0).collect(),
        };
        push(out, &head);
        // One is much like another, and megabytes that grow are copied.
        let bytes_each = self.open.values().next().map_or(0, |it| it.encoded_len());
        let new = self.open.len().saturating_sub(known.open.len());
        out.reserve(new * (bytes_each + bytes_each / 8).min(CONNECTION_BYTES_USUAL_MAX));
        other.for_each(|(_, it)| push(out, &**it));
    }

    fn decode_beyond(known: &Self, mut bytes: Bytes) -> Result<Self, Unreadable> {
        let head = Head::decode_length_delimited(&mut bytes)?;
        let mut open = known.open.clone();
        for session in head.gone {
            open.remove(&SessionId(session));
        }
        // From a slice, so that it is copied: one connection is not to keep a whole answer.
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            yield_point();
            let connection = Connection::decode_length_delimited(&mut rest)?;
            open.insert(connection.id(), Arc::new(connection));
        }
        open.shrink_to(2 * open.len());
        let changes = Arc::new(head.changes);
        Ok(Self { open, changes })
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Connection {
    #[prost(uint64, tag = "1")]
    pub(crate) session: u64,
    /// RabbitMQ's: `PEER:PORT -> HOST:PORT`.
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(string, tag = "3")]
    pub(crate) user: String,
    #[prost(string, tag = "4")]
    pub(crate) vhost: String,
    #[prost(string, tag = "5")]
    pub(crate) mechanism: String,
    /// RabbitMQ's word.
    #[prost(string, tag = "6")]
    pub(crate) state: String,
    /// The entries of an AMQP table.
    #[prost(bytes = "bytes", tag = "7")]
    pub(crate) client_properties: Bytes,
    /// Milliseconds since 1970.
    #[prost(uint64, tag = "8")]
    pub(crate) connected_at: u64,
    #[prost(uint32, tag = "9")]
    pub(crate) frame_max: u32,
    #[prost(uint32, tag = "10")]
    pub(crate) channel_max: u32,
    /// Seconds.
    #[prost(uint64, tag = "11")]
    pub(crate) heartbeat: u64,
    #[prost(message, optional, boxed, tag = "12")]
    pub(crate) tls: Option<Box<Tls>>,
    #[prost(message, required, tag = "13")]
    pub(crate) socket: SocketCounts,
    #[prost(message, repeated, tag = "14")]
    pub(crate) channels: Vec<Channel>,
}

impl Connection {
    pub(crate) fn id(&self) -> SessionId {
        SessionId(self.session)
    }

    /// Host and port of the client, and those of the node.
    pub(crate) fn ends(&self) -> [(&str, u16); 2] {
        let ends = self.name.split_once(" -> ").unwrap_or_default();
        <[&str; 2]>::from(ends).map(|end| {
            let (host, port) = end.rsplit_once(':').unwrap_or_default();
            (host.trim_matches(['[', ']']), port.parse().unwrap_or(0))
        })
    }

    pub(crate) fn client_properties(&self) -> FieldTable {
        let table = Table::from_raw(&self.client_properties).to_field_table();
        table.unwrap_or_default()
    }

    /// The name that the client has given it.
    pub(crate) fn user_provided_name(&self) -> Option<&[u8]> {
        let name = Table::from_raw(&self.client_properties).get(b"connection_name");
        name.ok()??.as_long_str()
    }

    /// RabbitMQ's name of one of its channels.
    pub(crate) fn channel_name(&self, channel: &Channel) -> String {
        format!("{} ({})", self.name, channel.number)
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Tls {
    #[prost(string, tag = "1")]
    pub(crate) protocol: String,
    /// IANA's name of the suite.
    #[prost(string, tag = "2")]
    pub(crate) cipher: String,
    #[prost(string, tag = "3")]
    pub(crate) key_exchange: String,
    /// The rest is of the client's certificate, and empty without one.
    #[prost(string, tag = "4")]
    pub(crate) subject: String,
    #[prost(string, tag = "5")]
    pub(crate) issuer: String,
    #[prost(string, tag = "6")]
    pub(crate) serial_number: String,
    #[prost(string, tag = "7")]
    pub(crate) validity: String,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct SocketCounts {
    #[prost(uint64, tag = "1")]
    pub(crate) received_bytes: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) sent_bytes: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) reads: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) writes: u64,
    /// Bytes that the socket has not taken yet.
    #[prost(uint64, tag = "5")]
    pub(crate) pending_bytes: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Channel {
    #[prost(uint32, tag = "1")]
    pub(crate) number: u32,
    /// Tells it from an earlier one of that number.
    #[prost(uint32, tag = "2")]
    pub(crate) incarnation: u32,
    #[prost(bool, tag = "3")]
    pub(crate) confirm: bool,
    #[prost(bool, tag = "4")]
    pub(crate) transactional: bool,
    #[prost(uint32, tag = "5")]
    pub(crate) prefetch: u32,
    #[prost(uint32, tag = "6")]
    pub(crate) global_prefetch: u32,
    #[prost(uint64, tag = "7")]
    pub(crate) unacked: u64,
    #[prost(uint64, tag = "8")]
    pub(crate) unconfirmed: u64,
    #[prost(uint64, tag = "9")]
    pub(crate) messages_uncommitted: u64,
    #[prost(uint64, tag = "10")]
    pub(crate) acks_uncommitted: u64,
    #[prost(message, optional, boxed, tag = "11")]
    pub(crate) traffic: Option<Box<Counters>>,
    #[prost(message, repeated, tag = "12")]
    pub(crate) consumers: Vec<Consumer>,
    /// Its traffic by exchange or queue, of those that it has used last.
    #[prost(message, repeated, tag = "13")]
    pub(crate) targets: Vec<Target>,
    /// When it was opened or last had message traffic, in seconds since 1970. 0 is unknown.
    #[prost(uint64, tag = "14")]
    pub(crate) used_at: u64,
}

impl Channel {
    pub(crate) fn traffic(&self) -> Traffic {
        self.traffic
            .as_ref()
            .map_or_else(Traffic::default, |it| it.0)
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Target {
    /// `None` for a queue.
    #[prost(bytes = "vec", optional, tag = "1")]
    pub(crate) exchange: Option<Vec<u8>>,
    #[prost(uint64, tag = "2")]
    pub(crate) queue: u64,
    #[prost(message, required, tag = "3")]
    pub(crate) traffic: Counters,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Consumer {
    /// Of its holder.
    #[prost(uint32, tag = "1")]
    pub(crate) number: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) tag: Vec<u8>,
    #[prost(uint64, tag = "3")]
    pub(crate) queue: u64,
    #[prost(bool, tag = "4")]
    pub(crate) auto_ack: bool,
    #[prost(bool, tag = "5")]
    pub(crate) exclusive: bool,
    #[prost(sint32, tag = "6")]
    pub(crate) priority: i32,
    #[prost(uint32, tag = "7")]
    pub(crate) prefetch: u32,
    #[prost(uint32, tag = "8")]
    pub(crate) unacked: u32,
    /// Its own `x-consumer-timeout`.
    #[prost(uint32, optional, tag = "9")]
    pub(crate) timeout: Option<u32>,
}

#[cfg(test)]
mod tests {
    use warren_broker_core::ids::{Holder, QueueId};
    use warren_broker_core::session::tally::Count;

    use super::*;

    fn beyond<T: Part>(now: &T, known: &T) -> Bytes {
        let mut out = Vec::new();
        now.encode_beyond(known, &mut out);
        out.into()
    }

    #[test]
    fn of_queues_only_the_differences_are_sent() {
        let queues = |ids: std::ops::Range<u64>, busy| {
            let ready = |id| 1 + u64::from(id == busy);
            let levels = ids.clone().map(|id| QueueLevels {
                id: QueueId(id),
                ready: ready(id),
                ..QueueLevels::default()
            });
            let traffic = ids.map(|id| (QueueId(id), Traffic::of(Count::Ack, ready(id))));
            Queues {
                levels: table::Table::of(levels.map(|it| (it.id, it))),
                traffic: table::Table::of(traffic),
                ..Queues::default()
            }
        };
        let (known, now) = (queues(0..1000, 5), queues(2..1001, 6));
        let bytes = beyond(&now, &known);
        assert!(bytes.len() < 80, "{} bytes", bytes.len());
        assert_eq!(Queues::decode_beyond(&known, bytes), Ok(now));
    }

    #[test]
    fn of_connections_only_the_differences_are_sent() {
        let connection = |session, state: &str| {
            let connection = Connection {
                session,
                state: state.to_owned(),
                ..Connection::default()
            };
            (connection.id(), Arc::new(connection))
        };
        let known = Connections {
            open: (0..1000).map(|id| connection(id, "running")).collect(),
            changes: Arc::default(),
        };
        let mut now = known.clone();
        now.open.remove(&SessionId(3));
        now.open
            .extend([connection(4, "blocked"), connection(1000, "running")]);
        let bytes = beyond(&now, &known);
        assert!(bytes.len() < 80, "{} bytes", bytes.len());
        assert_eq!(Connections::decode_beyond(&known, bytes), Ok(now));
    }

    #[test]
    fn queues_come_back_from_their_bytes_and_cut_ones_are_refused() {
        let levels = QueueLevels {
            id: QueueId(7),
            ready: 3,
            bytes: 30,
            active: Some(Holder {
                session: SessionId(9),
                number: 2,
            }),
            ..QueueLevels::default()
        };
        let traffic = [(QueueId(7), Traffic::of(Count::Ack, 5))];
        let queues = Queues {
            led: vec![1],
            levels: table::Table::of([(levels.id, levels)].into_iter()),
            traffic: table::Table::of(traffic.into_iter()),
            changes: Arc::default(),
        };
        let nothing = Queues::default();
        let bytes = beyond(&queues, &nothing);
        // Other versions read this.
        let known = b"\x26\x0a\x00\x12\x01\x01\
                      \x1a\x0e\x0d\x07\0\0\x03\x1e\0\0\0\0\0\x01\x09\x02\
                      \x22\x0f\x0e\x07\0\0\0\0\0\0\0\0\0\0\0\0\x05";
        assert_eq!(bytes, &known[..]);
        assert_eq!(Queues::decode_beyond(&nothing, bytes.clone()), Ok(queues));
        assert!(Queues::decode_beyond(&nothing, bytes.slice(..bytes.len() - 1)).is_err());
    }

    #[test]
    fn counts_of_a_later_version_are_passed_over() {
        let counters = Counters::decode(&b"\x08\x02\xf8\x01\x09"[..]);
        assert_eq!(counters, Ok(Counters(Traffic::of(Count::Publish, 2))));
    }

    #[test]
    fn ends_of_both_kinds_of_address_are_found_in_the_name() {
        let connection = Connection {
            name: "[::1]:4000 -> 127.0.0.1:5672".to_owned(),
            ..Connection::default()
        };
        assert_eq!(connection.ends(), [("::1", 4000), ("127.0.0.1", 5672)]);
    }
}
