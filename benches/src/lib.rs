//! Shared fixtures for the benchmarks and the instruction counts.

mod cluster;
pub mod definitions;
pub mod queues;
mod requests;
pub mod single_node;
pub mod three_nodes;
pub mod users;
pub mod wire;

use bytes::BytesMut;
use warren_protocol::methods::BasicPublish;
use warren_protocol::{Properties, ShortStr, content, limits};

/// The messages per measurement, which is about one read from a busy socket.
pub const BATCH: usize = 64;

/// The encoded properties of a message that is only marked as persistent.
pub const PERSISTENT: [u8; 3] = [0x10, 0x00, 2];

/// The frames of [`BATCH`] publishes on channel 1.
#[must_use]
pub fn publishes(exchange: &str, routing_key: &str, body_bytes: usize) -> BytesMut {
    let mut out = BytesMut::new();
    let body = vec![b'x'; body_bytes];
    for _ in 0..BATCH {
        publish(exchange, routing_key, &body, &mut out);
    }
    out
}

fn publish(exchange: &str, routing_key: &str, body: &[u8], out: &mut BytesMut) {
    let publish = BasicPublish {
        exchange: ShortStr::truncated(exchange),
        routing_key: ShortStr::truncated(routing_key),
        mandatory: false,
        immediate: false,
    };
    publish.encode_frame(1, out);
    let properties = Properties::from_raw(&PERSISTENT);
    content::encode(out, 1, properties, body, limits::FRAME_MAX_BYTES_DEFAULT);
}
