//! Encodes and decodes MQTT 3.1, 3.1.1 and 5, for servers and for clients.
//!
//! Call [`parse`] on the received bytes, and [`Packet::encode`] to send a packet.
//!
//! Invariants:
//! - Decoding never allocates or panics. A packet borrows from the input.
//! - A packet above the caller's size limit is refused after at most five bytes.
//! - A decoded packet is well-formed for its version. The caller checks the rules that depend on
//!   the direction or on earlier packets, and checks topic filters with [`topic::check_filter`].

mod decode;
mod encode;
mod error;
mod packet;
mod properties;
mod reason;
pub mod topic;
mod wire;

pub use self::decode::{Header, connect_version, parse};
pub use self::error::{Cause, Error};
pub use self::packet::{
    Ack, ConnAck, Connect, Filters, Kind, Packet, Publish, QoS, Results, RetainHandling, Status,
    Subscribe, SubscriptionOptions, Subscriptions, Unsubscribe, Version, Will,
};
pub use self::properties::{Properties, Property};
pub use self::reason::Reason;

/// The largest variable byte integer.
pub const VARINT_MAX: u32 = 268_435_455;
/// The size of the largest packet that MQTT can express.
pub const PACKET_BYTES_MAX: usize = 5 + VARINT_MAX as usize;

/// Converts bytes to a string if MQTT can carry it: at most 65,535 bytes of UTF-8 without U+0000.
#[inline]
#[must_use]
pub fn string(bytes: &[u8]) -> Option<&str> {
    let fits = bytes.len() <= usize::from(u16::MAX) && !bytes.contains(&0);
    str::from_utf8(bytes).ok().filter(|_| fits)
}
