//! An AMQP 0-9-1 client that publishes to its own groups, and works on those of all clients.

use std::collections::BTreeMap;

use bytes::Buf;
use warren_broker_core::protocol::Protocol;
use warren_protocol::methods::{
    BasicAck, BasicConsume, BasicPublish, BasicQos, BasicReject, ConfirmSelect, QueueDeclare,
};
use warren_protocol::{
    FieldTable, FrameKind, Method, Properties, ShortStr, Table, content, frame, preamble,
};

use super::ledger::{FAIR, Ledger, ORDERED};
use crate::body;
use crate::checker::MessageKey;
use crate::client::handshake::{self, CHANNEL, FRAME_MAX};
use crate::cluster::Cluster;
use crate::cluster::socket::Socket;

const NAMES: [&str; 2] = ["ordered", "fair"];

pub(super) struct Client {
    pub(super) number: u32,
    socket: Socket,
    /// The arguments of both queues.
    arguments: [FieldTable; 2],
    is_subscribed: bool,
    consumes_fair: bool,
    published: u64,
    pub(super) unconfirmed: BTreeMap<u64, MessageKey>,
    /// The tag of the next body, which has one frame.
    delivery_tag: u64,
    /// The unsettled messages, with their tags.
    pub(super) held: Vec<(u64, MessageKey)>,
}

impl Client {
    pub(super) fn open(
        cluster: &mut Cluster,
        number: u32,
        arguments: &[FieldTable; 2],
    ) -> Option<Self> {
        let mut socket = Socket::open(cluster, Protocol::Amqp091, number as usize)?;
        socket
            .output
            .extend_from_slice(&preamble::PROTOCOL_HEADER[..]);
        Some(Self {
            number,
            socket,
            arguments: arguments.clone(),
            is_subscribed: false,
            consumes_fair: false,
            published: 0,
            unconfirmed: BTreeMap::new(),
            delivery_tag: 0,
            held: Vec::new(),
        })
    }

    pub(super) fn is_ready(&self) -> bool {
        self.is_subscribed && self.socket.closes_at.is_none()
    }

    pub(super) fn host(&self) -> usize {
        self.socket.host
    }

    pub(super) fn is_suspected(&self, cluster: &mut Cluster) -> bool {
        cluster.checker.node = cluster.hosts[self.socket.host].id.0;
        cluster.checker.is_doubtful()
    }

    pub(super) fn publish(&mut self, queue: u32, group: u32, ledger: &mut Ledger) {
        ledger.published += 1;
        self.published += 1;
        let key = MessageKey {
            queue,
            publisher: group,
            seq: self.published,
        };
        let may_expire = queue == ORDERED && key.seq.is_multiple_of(2);
        let mut properties = Properties::EMPTY.edit();
        if let Some(ttl) = ledger.ttl.filter(|_| may_expire) {
            properties = properties.expiration(ShortStr::truncated(ttl));
        } else {
            self.unconfirmed.insert(key.seq, key);
        }
        let output = &mut self.socket.output;
        BasicPublish {
            exchange: ShortStr::truncated(""),
            routing_key: ShortStr::truncated(NAMES[queue as usize]),
            mandatory: false,
            immediate: false,
        }
        .encode_frame(CHANNEL, output);
        let headers = FieldTable::new()
            .with("group", i64::from(group))
            .with("copy", i64::from(group) + 1);
        let properties = properties.headers_from(&headers).finish();
        let properties = Properties::from_raw(&properties);
        content::encode(
            output,
            CHANNEL,
            properties,
            &body::write(key, 200),
            FRAME_MAX,
        );
    }

    /// Acknowledges or requeues the message at this position of `held`.
    pub(super) fn settle(&mut self, at: usize, requeue: bool, ledger: &mut Ledger) {
        let (delivery_tag, key) = self.held.remove(at);
        ledger.held.remove(&(key, self.number));
        let output = &mut self.socket.output;
        if requeue {
            BasicReject {
                delivery_tag,
                requeue,
            }
            .encode_frame(CHANNEL, output);
        } else {
            ledger.acknowledged.insert(key);
            BasicAck {
                delivery_tag,
                multiple: false,
            }
            .encode_frame(CHANNEL, output);
        }
    }

    pub(super) fn consume_fair_queue(&mut self) {
        if self.is_ready() && !std::mem::replace(&mut self.consumes_fair, true) {
            self.consume(FAIR);
        }
    }

    pub(super) fn disconnect(&mut self, ledger: &mut Ledger) {
        self.socket.closes_at = Some(0);
        self.held.clear();
        ledger.held.retain(|it| it.1 != self.number);
    }

    /// Transfers all bytes, so that the ledger sees events in the order in which sessions do.
    /// Returns false once the session is gone.
    pub(super) fn turn(&mut self, cluster: &mut Cluster, ledger: &mut Ledger) -> bool {
        let exists = self.socket.pump_up_to(cluster, [usize::MAX; 3]);
        if self.socket.is_closed() {
            self.disconnect(ledger);
        }
        let mut input = std::mem::take(&mut self.socket.input);
        while self.socket.closes_at.is_none() {
            let Some((frame, size)) = frame::parse(&input, FRAME_MAX).expect("a frame") else {
                break;
            };
            match frame.kind {
                FrameKind::Heartbeat | FrameKind::Header => {}
                FrameKind::Method => {
                    let method = Method::parse(frame.payload).expect("a method");
                    if matches!(method, Method::ConnectionClose(_))
                        && let Err((invariant, text)) = ledger.check_closed(self.number)
                    {
                        cluster.fail(invariant, &text);
                    }
                    self.handle_method(&method, ledger);
                }
                FrameKind::Body => {
                    let (key, _) = body::read(frame.payload).expect("a published body");
                    cluster
                        .trace
                        .say(|| format!("client {} gets {key:?}", self.number));
                    self.held.push((self.delivery_tag, key));
                    if let Err((invariant, text)) = ledger.delivered(self.number, key) {
                        cluster.fail(invariant, &text);
                    }
                }
            }
            input.advance(size);
        }
        self.socket.input = input;
        exists
    }

    fn handle_method(&mut self, method: &Method<'_>, ledger: &mut Ledger) {
        match method {
            Method::ChannelOpenOk(_) => self.subscribe(),
            Method::BasicConsumeOk(_) => self.is_subscribed = true,
            Method::BasicDeliver(it) => self.delivery_tag = it.delivery_tag,
            Method::BasicAck(it) => {
                let first = if it.multiple { 0 } else { it.delivery_tag };
                let confirmed = self
                    .unconfirmed
                    .extract_if(first..=it.delivery_tag, |_, _| true);
                ledger.confirmed.extend(confirmed.map(|(_, key)| key));
            }
            Method::BasicNack(_)
            | Method::BasicCancel(_)
            | Method::ChannelClose(_)
            | Method::ConnectionClose(_) => self.disconnect(ledger),
            _ => handshake::respond(method, &mut self.socket.output),
        }
    }

    fn subscribe(&mut self) {
        let output = &mut self.socket.output;
        ConfirmSelect { nowait: true }.encode_frame(CHANNEL, output);
        BasicQos {
            prefetch_size: 0,
            prefetch_count: [1, 3, 8][self.number as usize % 3],
            global: false,
        }
        .encode_frame(CHANNEL, output);
        for (name, arguments) in NAMES.into_iter().zip(&self.arguments) {
            QueueDeclare {
                queue: ShortStr::truncated(name),
                passive: false,
                durable: true,
                exclusive: false,
                auto_delete: false,
                nowait: false,
                arguments: Table::from_raw(&arguments.to_bytes()),
            }
            .encode_frame(CHANNEL, output);
        }
        self.consume(ORDERED);
    }

    fn consume(&mut self, queue: u32) {
        let queue = ShortStr::truncated(NAMES[queue as usize]);
        BasicConsume {
            queue,
            consumer_tag: queue,
            no_local: false,
            no_ack: false,
            exclusive: false,
            nowait: false,
            arguments: Table::EMPTY,
        }
        .encode_frame(CHANNEL, &mut self.socket.output);
    }
}
