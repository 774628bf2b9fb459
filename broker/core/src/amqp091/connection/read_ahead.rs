//! Decides which frames may overtake the publishes that wait.
//!
//! Invariant: within a channel, only acknowledgements and the methods that start a consumer
//! overtake publishes. A transactional channel keeps its order.

use std::collections::BTreeSet;

use warren_protocol::frame::{self, Frame};
use warren_protocol::{FrameKind, Method, Properties};

use super::flow::publishes;
use crate::amqp091::Session;
use crate::amqp091::channel::table::ChannelSlot;
use crate::amqp091::channel::{Mode, Wait};
use crate::client::{Ahead, Behind, Deferred};
use crate::endpoint::context::StepContext;
use crate::endpoint::flow::quotas::Stores;
use crate::endpoint::producer::Publish;

fn settles(method: &Method<'_>) -> bool {
    matches!(
        method,
        Method::BasicAck(_) | Method::BasicNack(_) | Method::BasicReject(_)
    )
}

fn starts_consumer(method: &Method<'_>) -> bool {
    match method {
        // Clients use a passive declare to wait for their publishes.
        Method::QueueDeclare(declare) => !declare.passive,
        Method::ExchangeDeclare(declare) => !declare.passive,
        Method::QueueBind(_)
        | Method::BasicQos(_)
        | Method::BasicConsume(_)
        | Method::BasicGet(_) => true,
        _ => false,
    }
}

impl Session {
    pub(crate) fn read_frame_ahead(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> Ahead {
        if let Some(partial) = self.partial_frame.filter(|_| !self.conn.has_deferred()) {
            let size = partial.bytes_left + 1;
            return match size <= input.len() {
                true => Ahead::Defer {
                    size,
                    channel: partial.channel,
                    kind: Deferred::Publish,
                },
                false => Ahead::Incomplete,
            };
        }
        let (frame, size) = match frame::parse(input, self.conn.wire.frame_max) {
            Ok(Some(parsed)) => parsed,
            Ok(None) => return Ahead::Incomplete,
            Err(_) => return Ahead::Stop,
        };
        let channel = frame.channel;
        if frame.kind == FrameKind::Heartbeat {
            return Ahead::Handled(size);
        }
        if publishes(&frame) {
            if self.will_be_refused(&frame, cx) {
                return Ahead::Stop;
            }
            let open = self.channels.open_mut(channel);
            let is_plain = open.is_some_and(|it| matches!(it.mode, Mode::Plain));
            let kind = Deferred::message(!is_plain || frame.kind != FrameKind::Method);
            return Ahead::Defer {
                size,
                channel,
                kind,
            };
        }
        let Ok(method) = Method::parse(frame.payload) else {
            return Ahead::Stop;
        };
        match self.may_overtake(channel, &method) {
            None => Ahead::Stop,
            Some(false) => Ahead::Defer {
                size,
                channel,
                kind: Deferred::Barrier,
            },
            Some(true) if cx.is_stale() && self.reads_definitions(&frame) => {
                self.conn.endpoint.block_request(cx);
                Ahead::Retry
            }
            Some(true) => {
                self.overtake(&frame, &input[..size], cx);
                match settles(&method) {
                    true => Ahead::Settled(size),
                    false => Ahead::Handled(size),
                }
            }
        }
    }

    /// Counts the messages of channels that have neither confirms nor a transaction.
    pub(crate) fn unconfirmed_messages(&mut self, mut input: &[u8]) -> u64 {
        let has_deferred = self.conn.has_deferred();
        let mut frames = Vec::new();
        if let Some(partial) = self.partial_frame.filter(|_| !has_deferred) {
            let Some(rest) = input.get(partial.bytes_left + 1..) else {
                return 0;
            };
            frames.push((partial.channel, false));
            input = rest;
        }
        let later = std::iter::from_fn(|| {
            let (frame, size) = frame::parse(input, self.conn.wire.frame_max).ok()??;
            input = &input[size..];
            Some(frame)
        });
        let later = later.filter(publishes);
        let later = later.map(|it| (it.channel, it.kind == FrameKind::Method));
        let (mut count, mut seen) = (0, BTreeSet::new());
        for (number, is_method) in frames.into_iter().chain(later) {
            count += u64::from(match self.channels.get_mut(number) {
                Some(ChannelSlot::Open(channel)) if matches!(channel.mode, Mode::Plain) => {
                    let continues =
                        seen.insert(number) && channel.awaits_unread_content(has_deferred);
                    is_method || continues
                }
                Some(ChannelSlot::Closing { counts_losses }) => *counts_losses && is_method,
                _ => false,
            });
        }
        count
    }

    /// Whether the frame begins a publish that lacks its exchange or its permission. That closes
    /// the channel, and the deliveries that the client acknowledges afterwards must be requeued.
    fn will_be_refused(&mut self, frame: &Frame<'_>, cx: &mut StepContext<'_, '_>) -> bool {
        // A deferred request may still declare the exchange.
        if frame.kind != FrameKind::Method
            || self.conn.behind(frame.channel) == Behind::Barrier
            || self.channels.open_mut(frame.channel).is_none()
        {
            return false;
        }
        let Ok(Method::BasicPublish(method)) = Method::parse(frame.payload) else {
            return true;
        };
        let exchange = method.exchange.as_bytes();
        let publish = Publish {
            exchange,
            routing_key: method.routing_key.as_bytes(),
            mandatory: method.mandatory,
            unreachable: false,
            native: &[],
            stores: Stores::OnlyCopies,
        };
        let endpoint = &mut self.conn.endpoint;
        match endpoint.may_publish(&publish, Properties::EMPTY, cx) {
            Ok(vhost) => !exchange.is_empty() && vhost.exchange_to_publish(exchange).is_err(),
            // A backend may not have been asked yet.
            Err(_) => !endpoint.asks_backend(),
        }
    }

    /// Returns `None` if reading has to pause at this method.
    fn may_overtake(&mut self, number: u16, method: &Method<'_>) -> Option<bool> {
        if number == 0 {
            return matches!(method, Method::ConnectionUpdateSecret(_)).then_some(true);
        }
        let behind = self.conn.behind(number);
        let Some(channel) = self.channels.open_mut(number) else {
            return Some(behind == Behind::Nothing);
        };
        let is_whole = channel.content.is_none();
        match (behind, &channel.mode, channel.wait.as_deref()) {
            (Behind::Nothing, Mode::Transaction(it), _) if it.messages > 0 => Some(false),
            (Behind::Nothing, ..) => Some(is_whole),
            (Behind::Barrier, ..)
            | (_, Mode::Transaction(_), _)
            | (_, _, Some(Wait::Publishes)) => Some(false),
            // The held frames may end within a message.
            _ if channel.is_held() => None,
            // A full queue still accepts a message per second, so requests can keep their order.
            _ if self.conn.endpoint.flow.alarm.is_none() && !self.conn.endpoint.flow.blocked => {
                Some(settles(method))
            }
            _ => Some(settles(method) || is_whole && starts_consumer(method)),
        }
    }

    /// Handles a method, also if the rest of its channel's current message is deferred.
    fn overtake(&mut self, frame: &Frame<'_>, raw: &[u8], cx: &mut StepContext<'_, '_>) {
        let open = self.channels.open_mut(frame.channel);
        let content = open.and_then(|it| it.content.take());
        self.handle_frame(frame, raw, &[], cx);
        if let Some(content) = content {
            match self.channels.open_mut(frame.channel) {
                Some(channel) => channel.content = Some(content),
                None => self.conn.free_collected(content.bytes()),
            }
        }
    }
}
