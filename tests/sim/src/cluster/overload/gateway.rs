//! One connection of an overload run, which consumes many queues or publishes broadcasts.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{Buf, BytesMut};
use warren_protocol::methods::{
    BasicAck, BasicConsume, BasicPublish, BasicQos, ConfirmSelect, QueueBind, QueueDeclare,
};
use warren_protocol::{FrameKind, Method, Properties, ShortStr, Table, content, frame, preamble};

use super::ledger::{Broadcasts, Ledger};
use crate::client::handshake::{self, CHANNEL, FRAME_MAX};

const EXCHANGE: &str = "amq.fanout";

/// The settings of a client, which outlast its connections.
#[derive(Clone, Debug, Default)]
pub(super) struct Subscriptions {
    pub(super) users: Range<usize>,
    pub(super) exclusive: bool,
    pub(super) prefetch: u16,
}

#[derive(Default)]
pub(super) struct Gateway {
    /// Unique within the run.
    id: u64,
    subscriptions: Subscriptions,
    is_reconnect: bool,
    pub(super) to_broker: BytesMut,
    pub(super) from_broker: BytesMut,
    /// All consumers are attached, and the channel is in confirm mode.
    pub(super) is_ready: bool,
    /// The reason with which the broker closed the connection or the channel.
    pub(super) closed: Option<String>,
    published: u64,
    /// Numbers of broadcasts by delivery tag.
    unconfirmed: BTreeMap<u64, usize>,
    /// The user, delivery tag and `redelivered` flag of the next body, which has one frame.
    delivery: (usize, u64, bool),
}

impl Gateway {
    pub(super) fn new(id: u64, subscriptions: Subscriptions, is_reconnect: bool) -> Self {
        Self {
            id,
            subscriptions,
            is_reconnect,
            to_broker: BytesMut::from(&preamble::PROTOCOL_HEADER[..]),
            ..Self::default()
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.is_ready || !self.unconfirmed.is_empty()
    }

    pub(super) fn broadcast(&mut self, bytes: usize, ledger: &mut Ledger) {
        let (number, body) = ledger.publish(self.id, bytes);
        self.published += 1;
        self.unconfirmed.insert(self.published, number);
        let publish = BasicPublish {
            exchange: ShortStr::truncated(EXCHANGE),
            routing_key: ShortStr::EMPTY,
            mandatory: false,
            immediate: false,
        };
        let output = &mut self.to_broker;
        publish.encode_frame(CHANNEL, output);
        content::encode(output, CHANNEL, Properties::EMPTY, body, FRAME_MAX);
    }

    /// Handles the complete frames in `from_broker`.
    pub(super) fn read(&mut self, ledger: &mut Ledger) {
        let mut input = std::mem::take(&mut self.from_broker);
        while let Some((frame, used)) = frame::parse(&input, FRAME_MAX).expect("a valid frame") {
            match frame.kind {
                FrameKind::Heartbeat | FrameKind::Header => {}
                FrameKind::Method => {
                    self.handle_method(&Method::parse(frame.payload).expect("a method"), ledger);
                }
                FrameKind::Body => {
                    let (user, delivery_tag, redelivered) = self.delivery;
                    let may_be_late = redelivered && self.is_reconnect;
                    ledger.deliver(user, frame.payload, redelivered, may_be_late);
                    let ack = BasicAck {
                        delivery_tag,
                        multiple: false,
                    };
                    ack.encode_frame(CHANNEL, &mut self.to_broker);
                }
            }
            input.advance(used);
        }
        self.from_broker = input;
    }

    fn handle_method(&mut self, method: &Method<'_>, ledger: &mut Ledger) {
        let user = |tag: ShortStr<'_>| tag.to_string().parse().expect("a user's number");
        match method {
            Method::ChannelOpenOk(_) => self.subscribe(),
            Method::ConfirmSelectOk(_) => self.is_ready = true,
            Method::BasicConsumeOk(ok) if self.subscriptions.exclusive => {
                ledger.replace_queue(user(ok.consumer_tag));
            }
            Method::BasicDeliver(it) => {
                self.delivery = (user(it.consumer_tag), it.delivery_tag, it.redelivered);
            }
            Method::BasicAck(it) => ledger.confirmed |= self.settle(it.delivery_tag, it.multiple),
            Method::BasicNack(it) => drop(self.settle(it.delivery_tag, it.multiple)),
            Method::ConnectionClose(close) => self.closed = Some(close.reply_text.to_string()),
            Method::ChannelClose(close) => self.closed = Some(close.reply_text.to_string()),
            method => handshake::respond(method, &mut self.to_broker),
        }
    }

    fn settle(&mut self, tag: u64, multiple: bool) -> Broadcasts {
        let tags = if multiple { 0..=tag } else { tag..=tag };
        let settled = self.unconfirmed.extract_if(tags, |_, _| true);
        settled.fold(0, |set, (_, number)| set | 1 << number)
    }

    fn subscribe(&mut self) {
        let Subscriptions {
            users,
            exclusive,
            prefetch,
        } = self.subscriptions.clone();
        let output = &mut self.to_broker;
        BasicQos {
            prefetch_size: 0,
            prefetch_count: prefetch,
            global: false,
        }
        .encode_frame(CHANNEL, output);
        for user in users {
            // The previous connection may still own its exclusive queues.
            let name = format!("inbox.{user}.{}", if exclusive { self.id } else { 0 });
            let (queue, arguments) = (ShortStr::truncated(&name), Table::EMPTY);
            QueueDeclare {
                queue,
                passive: false,
                durable: !exclusive,
                exclusive,
                auto_delete: false,
                nowait: true,
                arguments,
            }
            .encode_frame(CHANNEL, output);
            QueueBind {
                queue,
                exchange: ShortStr::truncated(EXCHANGE),
                routing_key: ShortStr::EMPTY,
                nowait: false,
                arguments,
            }
            .encode_frame(CHANNEL, output);
            BasicConsume {
                queue,
                consumer_tag: ShortStr::truncated(&user.to_string()),
                no_local: false,
                no_ack: false,
                exclusive: false,
                nowait: false,
                arguments,
            }
            .encode_frame(CHANNEL, output);
        }
        ConfirmSelect { nowait: false }.encode_frame(CHANNEL, output);
    }
}
