//! The AMQP handshake of the simulated clients that use one channel and no heartbeats.

use bytes::BytesMut;
use warren_protocol::methods::{ChannelOpen, ConnectionOpen, ConnectionStartOk, ConnectionTuneOk};
use warren_protocol::{LongStr, Method, ShortStr, Table};

pub(crate) const CHANNEL: u16 = 1;
pub(crate) const FRAME_MAX: u32 = 131_072;

/// Responds to a method of the handshake, and ignores all other methods.
pub(crate) fn respond(method: &Method<'_>, output: &mut BytesMut) {
    match method {
        Method::ConnectionStart(_) => ConnectionStartOk {
            client_properties: Table::EMPTY,
            mechanism: ShortStr::truncated("PLAIN"),
            response: LongStr(b"\0guest\0guest"),
            locale: ShortStr::truncated("en_US"),
        }
        .encode_frame(0, output),
        Method::ConnectionTune(_) => {
            let tune = ConnectionTuneOk {
                channel_max: 1,
                frame_max: FRAME_MAX,
                heartbeat: 0,
            };
            tune.encode_frame(0, output);
            let virtual_host = ShortStr::truncated("/");
            ConnectionOpen { virtual_host }.encode_frame(0, output);
        }
        Method::ConnectionOpenOk(_) => ChannelOpen.encode_frame(CHANNEL, output),
        _ => {}
    }
}
