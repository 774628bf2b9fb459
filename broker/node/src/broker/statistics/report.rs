//! What a node says of itself, its queues and its connections.
//!
//! Nodes exchange these as protocol buffers. A tag never gets another meaning, so nodes of
//! different versions read each other's.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};
use warren_broker_core::ids::{Holder, QueueId, SessionId};
use warren_broker_core::session::tally::Traffic;
use warren_broker_core::shard::census::QueueLevels;
use warren_cluster_core::ids::ShardId;
use warren_protocol::{FieldTable, Table};

use super::history::Frame;

/// A table by ids that the server has given out.
pub(crate) type ById<K, V> = HashMap<K, V, foldhash::fast::FixedState>;

/// One of the three things that a node can be asked for.
pub(super) trait Part: Send + Sync + Default + 'static {
    const TOPIC: &'static str;

    /// What a node needs that has `known`; one that has nothing has the default.
    fn encode_beyond(&self, known: &Self, out: &mut Vec<u8>);

    fn decode_beyond(known: &Self, bytes: Bytes) -> Result<Self, DecodeError>;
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

impl Part for Summary {
    const TOPIC: &'static str = "statistics/summary";

    fn encode_beyond(&self, _: &Self, out: &mut Vec<u8>) {
        push(out, self);
    }

    fn decode_beyond(_: &Self, bytes: Bytes) -> Result<Self, DecodeError> {
        Self::decode_length_delimited(bytes)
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
    pub(crate) levels: ById<QueueId, QueueLevels>,
    /// What its clients got from any queue.
    pub(crate) traffic: Arc<ById<QueueId, Traffic>>,
    pub(crate) changes: Arc<Frame>,
}

/// What stands ahead of the rows of [`Queues`] and [`Connections`], which follow one by one: those
/// that are new, or other than they were.
#[derive(Message)]
struct Head {
    #[prost(message, required, tag = "1")]
    changes: Frame,
    #[prost(uint32, repeated, tag = "2")]
    led: Vec<u32>,
    /// Queues that have no levels any more, or sessions that are closed.
    #[prost(uint64, repeated, tag = "3")]
    gone: Vec<u64>,
    /// Queues that have no traffic any more.
    #[prost(uint64, repeated, tag = "4")]
    gone_traffic: Vec<u64>,
}

#[derive(Clone, Copy, Message)]
struct QueueRow {
    #[prost(uint64, tag = "1")]
    id: u64,
    /// A row with this has no levels.
    #[prost(message, optional, tag = "2")]
    traffic: Option<Counters>,
    #[prost(uint64, tag = "3")]
    ready: u64,
    #[prost(uint64, tag = "4")]
    unacked: u64,
    #[prost(uint64, tag = "5")]
    bytes: u64,
    #[prost(uint64, tag = "6")]
    published: u64,
    #[prost(uint32, tag = "7")]
    consumers: u32,
    #[prost(bool, tag = "8")]
    has_capacity: bool,
    #[prost(uint64, optional, tag = "9")]
    active_session: Option<u64>,
    #[prost(uint32, tag = "10")]
    active_number: u32,
    #[prost(uint32, tag = "11")]
    shard: u32,
    #[prost(uint64, tag = "12")]
    resting: u64,
    #[prost(uint64, tag = "13")]
    dead: u64,
}

pub(super) fn push(out: &mut Vec<u8>, message: &impl Message) {
    let written = message.encode_length_delimited(out);
    written.expect("a vector has room");
}

/// The entries of `now` that `known` lacks or has otherwise, and the ids of those that are gone.
fn differences<'a, V: PartialEq>(
    now: &'a ById<QueueId, V>,
    known: &ById<QueueId, V>,
) -> (Vec<(&'a QueueId, &'a V)>, Vec<u64>) {
    let other = now.iter().filter(|(id, it)| known.get(*id) != Some(*it));
    let gone = known.keys().filter(|id| !now.contains_key(*id));
    (other.collect(), gone.map(|id| id.0).collect())
}

impl Part for Queues {
    const TOPIC: &'static str = "statistics/queues";

    fn encode_beyond(&self, known: &Self, out: &mut Vec<u8>) {
        let (levels, gone) = differences(&self.levels, &known.levels);
        let (traffic, gone_traffic) = differences(&self.traffic, &known.traffic);
        let head = Head {
            changes: Frame::clone(&self.changes),
            led: self.led.clone(),
            gone,
            gone_traffic,
        };
        push(out, &head);
        for (_, levels) in levels {
            let row = QueueRow {
                id: levels.id.0,
                shard: levels.shard.0,
                traffic: None,
                ready: levels.ready,
                unacked: levels.unacked,
                bytes: levels.bytes,
                resting: levels.resting,
                dead: levels.dead,
                published: levels.published,
                consumers: levels.consumers,
                has_capacity: levels.has_capacity,
                active_session: levels.active.map(|it| it.session.0),
                active_number: levels.active.map_or(0, |it| it.number),
            };
            push(out, &row);
        }
        for (id, traffic) in traffic {
            let row = QueueRow {
                id: id.0,
                traffic: Some(Counters(*traffic)),
                ..QueueRow::default()
            };
            push(out, &row);
        }
    }

    fn decode_beyond(known: &Self, mut bytes: Bytes) -> Result<Self, DecodeError> {
        let head = Head::decode_length_delimited(&mut bytes)?;
        let (mut levels, mut traffic) = (known.levels.clone(), Arc::clone(&known.traffic));
        for id in head.gone {
            levels.remove(&QueueId(id));
        }
        for id in head.gone_traffic {
            Arc::make_mut(&mut traffic).remove(&QueueId(id));
        }
        while !bytes.is_empty() {
            let row = QueueRow::decode_length_delimited(&mut bytes)?;
            let id = QueueId(row.id);
            if let Some(counters) = row.traffic {
                Arc::make_mut(&mut traffic).insert(id, counters.0);
                continue;
            }
            let active = row.active_session.map(|session| Holder {
                session: SessionId(session),
                number: row.active_number,
            });
            let read = QueueLevels {
                id,
                shard: ShardId(row.shard),
                ready: row.ready,
                unacked: row.unacked,
                bytes: row.bytes,
                resting: row.resting,
                dead: row.dead,
                published: row.published,
                consumers: row.consumers,
                has_capacity: row.has_capacity,
                active,
            };
            levels.insert(id, read);
        }
        levels.shrink_to(2 * levels.len());
        if let Some(traffic) = Arc::get_mut(&mut traffic) {
            traffic.shrink_to(2 * traffic.len());
        }
        Ok(Self {
            led: head.led,
            levels,
            traffic,
            changes: Arc::new(head.changes),
        })
    }
}

/// A node's clients that have logged in.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Connections {
    pub(crate) open: ById<SessionId, Arc<Connection>>,
    pub(crate) changes: Arc<Frame>,
}

impl Part for Connections {
    const TOPIC: &'static str = "statistics/connections";

    fn encode_beyond(&self, known: &Self, out: &mut Vec<u8>) {
        let open = self.open.iter();
        // The ledger leaves one where it is until it changes.
        let is_known = |id, it| known.open.get(id).is_some_and(|was| Arc::ptr_eq(was, it));
        let other = open.filter(|(id, it)| !is_known(*id, *it));
        let gone = known.open.keys().filter(|id| !self.open.contains_key(*id));
        let head = Head {
            changes: Frame::clone(&self.changes),
            gone: gone.map(|id| id.0).collect(),
            ..Head::default()
        };
        push(out, &head);
        other.for_each(|(_, it)| push(out, &**it));
    }

    fn decode_beyond(known: &Self, mut bytes: Bytes) -> Result<Self, DecodeError> {
        let head = Head::decode_length_delimited(&mut bytes)?;
        let mut open = known.open.clone();
        for session in head.gone {
            open.remove(&SessionId(session));
        }
        // From a slice, so that it is copied: one connection is not to keep a whole answer.
        let mut rest = &bytes[..];
        while !rest.is_empty() {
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
    /// Of its [`Holder`].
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
                levels: levels.map(|it| (it.id, it)).collect(),
                traffic: Arc::new(traffic.collect()),
                ..Queues::default()
            }
        };
        let (known, now) = (queues(0..1000, 5), queues(2..1001, 6));
        let bytes = beyond(&now, &known);
        assert!(bytes.len() < 64, "{} bytes", bytes.len());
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
        assert!(bytes.len() < 64, "{} bytes", bytes.len());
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
            levels: [(levels.id, levels)].into_iter().collect(),
            traffic: Arc::new(traffic.into_iter().collect()),
            changes: Arc::default(),
        };
        let nothing = Queues::default();
        let bytes = beyond(&queues, &nothing);
        // Other versions read this.
        let known = b"\x05\x0a\x00\x12\x01\x01\x0a\x08\x07\x18\x03\x28\x1e\x48\x09\x50\x02\
                      \x06\x08\x07\x12\x02\x68\x05";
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
