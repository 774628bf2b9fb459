//! Keeps the packets of the traced MQTT clients of this node (decision 0166).
//!
//! Invariant: a trace takes a bounded number of bytes, and counts the packets that it drops.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Mutex;

use prost::Message;
use warren_api::admin_v1 as proto;
use warren_broker_core::client::{Direction, Traced};
use warren_broker_core::definitions::{RuleKind, Selector};
use warren_broker_core::operations::client_rules;
use warren_broker_core::topology::Topology;

use super::{Broker, events};
use crate::lock::lock;

pub(crate) const BUFFER_BYTES_MAX: usize = 2 << 20;
/// The approximate memory of a packet without its details.
pub(crate) const PACKET_BYTES: usize = 256;
pub(crate) const PAGE_PACKETS: usize = 1000;

/// A trace's vhost and client id.
type Key = (String, String);

#[derive(Default)]
pub(super) struct Buffers(Mutex<BTreeMap<Key, Buffer>>);

/// The latest packets of one trace on this node.
pub(crate) struct Buffer {
    /// The start of the trace. A later trace of the same client replaces the buffer.
    trace_ms: u64,
    /// The number of the node's first packet. It is a time, so it is higher after a restart.
    base: u64,
    dropped: u64,
    packets: VecDeque<proto::MqttTracedPacket>,
    bytes: usize,
}

#[derive(Clone, Message)]
pub(crate) struct Page {
    #[prost(message, repeated, tag = "1")]
    pub(crate) packets: Vec<proto::MqttTracedPacket>,
    /// The number of the first of the packets.
    #[prost(uint64, tag = "2")]
    pub(crate) first: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) dropped: u64,
}

impl Buffer {
    pub(crate) fn new(trace_ms: u64, now_ms: u64) -> Self {
        Self {
            trace_ms,
            base: now_ms << 16,
            dropped: 0,
            packets: VecDeque::new(),
            bytes: 0,
        }
    }

    pub(crate) fn push(&mut self, packet: proto::MqttTracedPacket) {
        self.bytes += PACKET_BYTES + packet.details.len();
        self.packets.push_back(packet);
        while self.bytes > BUFFER_BYTES_MAX
            && let Some(oldest) = self.packets.pop_front()
        {
            self.bytes -= PACKET_BYTES + oldest.details.len();
            self.dropped += 1;
        }
    }

    /// It has one packet more than a response, which shows that further ones exist.
    pub(crate) fn page(&self, from: u64) -> Page {
        let (from, kept) = (from.max(self.base), self.base + self.dropped);
        let first = from.max(kept);
        let packets = self.packets.iter().skip((first - kept) as usize);
        Page {
            packets: packets.take(PAGE_PACKETS + 1).cloned().collect(),
            first,
            dropped: first - from,
        }
    }
}

fn is_current(topology: &Topology, (vhost, client_id): &Key, trace_ms: u64) -> bool {
    let selector = Selector::ClientId(client_id.clone());
    let trace = client_rules::find(topology, vhost, RuleKind::Trace, &selector);
    trace.is_ok_and(|it| it.created_ms == trace_ms)
}

impl Broker {
    /// Keeps the packets that a session has reported.
    #[cold]
    pub fn record_trace(&self, traced: Traced, peer: SocketAddr) {
        let Traced { trace, packets } = traced;
        let (key, trace_ms) = (
            (trace.vhost.clone(), trace.selector.value()),
            trace.created_ms,
        );
        let (time_ms, peer) = (events::now_millis(), peer.to_string());
        let mut buffers = lock(&self.packet_traces.0);
        if !is_current(&self.topology(), &key, trace_ms) {
            return;
        }
        let new = || Buffer::new(trace_ms, time_ms);
        let buffer = buffers.entry(key).or_insert_with(new);
        if buffer.trace_ms != trace_ms {
            *buffer = new();
        }
        for packet in packets {
            let direction = match packet.direction {
                Direction::Received => "in",
                Direction::Sent => "out",
                Direction::Note => "note",
            };
            buffer.push(proto::MqttTracedPacket {
                time_ms,
                node: String::new(),
                peer: peer.clone(),
                direction: direction.to_owned(),
                r#type: packet.name.to_owned(),
                bytes: packet.bytes as u64,
                details: packet.details,
            });
        }
    }

    /// This node's packets of a trace, from this number on.
    pub(crate) fn traced_packets(&self, key: &Key, trace_ms: u64, from: u64) -> Page {
        let buffers = lock(&self.packet_traces.0);
        let buffer = buffers.get(key).filter(|it| it.trace_ms == trace_ms);
        buffer.map(|it| it.page(from)).unwrap_or_default()
    }

    /// Frees the packets of the traces that were deleted or replaced.
    pub(crate) fn forget_deleted_traces(&self) {
        let mut buffers = lock(&self.packet_traces.0);
        let topology = self.topology();
        buffers.retain(|key, it| is_current(&topology, key, it.trace_ms));
    }
}
