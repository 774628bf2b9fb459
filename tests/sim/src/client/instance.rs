//! One of several instances of a service, which all declare, bind, unbind and delete the same queue
//! at once. As soon as one has its response, the others test the change with mandatory publishes.

use bytes::BytesMut;
use warren_protocol::methods::{
    BasicPublish, ConfirmSelect, QueueBind, QueueDeclare, QueueDelete, QueueUnbind,
};
use warren_protocol::{Method, Properties, ReplyCode, ShortStr, Table, content};

use super::{CHANNEL, Client, FRAME_MAX, Stage};
use crate::checker::Checker;
use crate::checker::shared_changes::{Change, Round};

const EXCHANGE: &str = "amq.direct";

/// The request whose response an instance awaits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Request {
    Change(Round),
    Probe { round: Round, is_routed: bool },
    Cleanup,
}

impl Client {
    pub(super) fn act_as_instance(&mut self, checker: &mut Checker) {
        if self.request.is_some() {
            return;
        }
        let round = checker.shared.round();
        let shared = &mut checker.shared;
        self.request = if self.draining {
            let Some(queue) = shared.take_leftover() else {
                return;
            };
            self.send(|out| encode_change(Change::Delete, &queue, out));
            Some(Request::Cleanup)
        } else if shared.is_acknowledged() {
            self.send(|out| encode_probe(round, out));
            let is_routed = true;
            Some(Request::Probe { round, is_routed })
        } else if self.rng.permille(300) {
            shared.requested();
            self.send(|out| encode_change(round.change(), &round.queue(), out));
            Some(Request::Change(round))
        } else {
            // An instance that starts later finds the change made, or is free to test it.
            None
        };
    }

    pub(super) fn handle_as_instance(&mut self, method: &Method<'_>, checker: &mut Checker) {
        match (method, self.request.take()) {
            (Method::ChannelOpenOk(_), _) => {
                self.send(|out| ConfirmSelect { nowait: false }.encode_frame(CHANNEL, out));
            }
            (Method::ConfirmSelectOk(_), _) => self.stage = Stage::Ready,
            (Method::BasicReturn(_), Some(Request::Probe { round, .. })) => {
                let is_routed = false;
                self.request = Some(Request::Probe { round, is_routed });
            }
            (Method::BasicAck(_), Some(Request::Probe { round, is_routed })) => {
                if let Some(text) = checker.shared.probed(round, is_routed) {
                    checker.violate("declared-is-declared", text);
                }
            }
            (Method::ChannelClose(close), Some(Request::Change(round))) => {
                // Only a late request can find that its queue is deleted.
                let is_late = checker.shared.is_over(round);
                if !is_late || close.reply_code != ReplyCode::NotFound.code() {
                    checker.violate("declared-is-declared", format!("{round:?}: {close:?}"));
                }
                checker.shared.answered(round, false);
                self.reopen();
            }
            (
                Method::QueueDeclareOk(_)
                | Method::QueueBindOk(_)
                | Method::QueueUnbindOk(_)
                | Method::QueueDeleteOk(_),
                Some(Request::Change(round)),
            ) => checker.shared.answered(round, true),
            (Method::BasicNack(_) | Method::QueueDeleteOk(_), _) => {}
            (_, request) => self.request = request,
        }
    }
}

fn encode_change(change: Change, name: &str, out: &mut BytesMut) {
    let (queue, exchange) = (ShortStr::truncated(name), ShortStr::truncated(EXCHANGE));
    let method: Method<'_> = match change {
        Change::Declare => Method::from(QueueDeclare {
            queue,
            passive: false,
            durable: true,
            exclusive: false,
            auto_delete: false,
            nowait: false,
            arguments: Table::EMPTY,
        }),
        Change::Bind => Method::from(QueueBind {
            queue,
            exchange,
            routing_key: queue,
            nowait: false,
            arguments: Table::EMPTY,
        }),
        Change::Unbind => Method::from(QueueUnbind {
            queue,
            exchange,
            routing_key: queue,
            arguments: Table::EMPTY,
        }),
        Change::Delete => Method::from(QueueDelete {
            queue,
            if_unused: false,
            if_empty: false,
            nowait: false,
        }),
    };
    method.encode_frame(CHANNEL, out);
}

fn encode_probe(round: Round, out: &mut BytesMut) {
    let exchange = match round.change() {
        Change::Declare | Change::Delete => "",
        Change::Bind | Change::Unbind => EXCHANGE,
    };
    let queue = round.queue();
    BasicPublish {
        exchange: ShortStr::truncated(exchange),
        routing_key: ShortStr::truncated(&queue),
        mandatory: true,
        immediate: false,
    }
    .encode_frame(CHANNEL, out);
    content::encode(out, CHANNEL, Properties::EMPTY, queue.as_bytes(), FRAME_MAX);
}
