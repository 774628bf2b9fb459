//! The frames with which a client logs in, declares a queue and consumes from it.

use bytes::BytesMut;
use warren_protocol::methods::{
    BasicConsume, ChannelOpen, ConnectionOpen, ConnectionStartOk, ConnectionTuneOk, QueueDeclare,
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

pub(crate) fn declare(durable: bool, out: &mut BytesMut) {
    let declare = QueueDeclare {
        queue: ShortStr::truncated(QUEUE),
        passive: false,
        durable,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: Table::from_raw(&[]),
    };
    declare.encode_frame(1, out);
}

pub(crate) fn consume(out: &mut BytesMut) {
    let consume = BasicConsume {
        queue: ShortStr::truncated(QUEUE),
        consumer_tag: ShortStr::truncated("c"),
        no_local: false,
        no_ack: true,
        exclusive: false,
        nowait: false,
        arguments: Table::from_raw(&[]),
    };
    consume.encode_frame(1, out);
}
