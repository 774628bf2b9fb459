//! The frames with which a client logs in, declares a queue and consumes from it.

use bytes::BytesMut;
use warren_protocol::methods::{
    BasicConsume, ChannelOpen, ConnectionOpen, ConnectionStartOk, ConnectionTuneOk, QueueBind,
    QueueDeclare,
};
use warren_protocol::{LongStr, ShortStr, Table, limits, preamble};

pub(crate) const QUEUE: &str = "q";

pub(crate) fn handshake(out: &mut BytesMut) {
    out.extend_from_slice(&preamble::PROTOCOL_HEADER);
    let start_ok = ConnectionStartOk {
        client_properties: Table::from_raw(&[]),
        mechanism: ShortStr::truncated("PLAIN"),
        response: LongStr(b"\0guest\0guest"),
        locale: ShortStr::truncated("en_US"),
    };
    start_ok.encode_frame(0, out);
    let tune_ok = ConnectionTuneOk {
        channel_max: 8,
        frame_max: limits::FRAME_MAX_BYTES_DEFAULT,
        heartbeat: 0,
    };
    tune_ok.encode_frame(0, out);
    let virtual_host = ShortStr::truncated("/");
    ConnectionOpen { virtual_host }.encode_frame(0, out);
    ChannelOpen.encode_frame(1, out);
}

pub(crate) fn declare(queue: &str, durable: bool, out: &mut BytesMut) {
    let declare = QueueDeclare {
        queue: ShortStr::truncated(queue),
        passive: false,
        durable,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: Table::from_raw(&[]),
    };
    declare.encode_frame(1, out);
}

pub(crate) fn consume(queue: &str, no_ack: bool, out: &mut BytesMut) {
    let consume = BasicConsume {
        queue: ShortStr::truncated(queue),
        consumer_tag: ShortStr::truncated(queue),
        no_local: false,
        no_ack,
        exclusive: false,
        nowait: false,
        arguments: Table::from_raw(&[]),
    };
    consume.encode_frame(1, out);
}

pub(crate) fn bind(queue: &str, exchange: &str, routing_key: &str, out: &mut BytesMut) {
    let bind = QueueBind {
        queue: ShortStr::truncated(queue),
        exchange: ShortStr::truncated(exchange),
        routing_key: ShortStr::truncated(routing_key),
        nowait: false,
        arguments: Table::from_raw(&[]),
    };
    bind.encode_frame(1, out);
}
