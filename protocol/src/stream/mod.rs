//! RabbitMQ's stream protocol, in both directions.
//!
//! A frame is its size u32, a key u16, a version u16 and its fields, all big endian. Call
//! [`frame_size`], and pass that many bytes to [`ClientFrame::decode`] or [`ServerFrame::decode`].
//!
//! Invariant: no count or size in the input is allocated before its data has been read.

mod chunk;
mod entry;
mod field;
mod frames;
mod lz4;
#[cfg(test)]
mod tests;

pub use chunk::{Chunk, ChunkWriter};
pub use entry::{Compression, Entry, SubBatch, Unpacked};
pub use frames::{ClientFrame, Pairs, ServerFrame, encode_status, key};

/// The heartbeat frame of both sides.
pub const HEARTBEAT: &[u8] = &[0, 0, 0, 4, 0, 23, 0, 1];

/// The size of the first frame including its size field, once that field has arrived.
#[must_use]
pub fn frame_size(input: &[u8]) -> Option<usize> {
    Some((u32::from_be_bytes(*input.first_chunk()?) as usize).saturating_add(4))
}

/// The key of the first frame, once it has arrived.
#[must_use]
pub fn frame_key(input: &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes(*input.get(4..)?.first_chunk()?))
}

/// The result of a request, or the reason for closing a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Code(pub u16);

impl Code {
    pub const OK: Self = Self(1);
    pub const NO_STREAM: Self = Self(2);
    pub const SUBSCRIPTION_EXISTS: Self = Self(3);
    pub const NO_SUBSCRIPTION: Self = Self(4);
    pub const STREAM_EXISTS: Self = Self(5);
    pub const STREAM_UNAVAILABLE: Self = Self(6);
    pub const UNSUPPORTED_MECHANISM: Self = Self(7);
    pub const AUTHENTICATION_FAILED: Self = Self(8);
    pub const SASL_ERROR: Self = Self(9);
    pub const VHOST_REFUSED: Self = Self(12);
    pub const UNKNOWN_FRAME: Self = Self(13);
    pub const FRAME_TOO_LARGE: Self = Self(14);
    pub const INTERNAL_ERROR: Self = Self(15);
    pub const ACCESS_REFUSED: Self = Self(16);
    pub const PRECONDITION_FAILED: Self = Self(17);
    pub const NO_PUBLISHER: Self = Self(18);
    pub const NO_OFFSET: Self = Self(19);
    pub const MECHANISM_CHANGED: Self = Self(20);
    pub const USER_CHANGED: Self = Self(21);
}

/// The position at which a consumer starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OffsetSpec {
    /// The response to a consumer update names no position.
    None,
    First,
    Last,
    Next,
    Offset(u64),
    /// In milliseconds since 1970.
    Timestamp(i64),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("unknown frame with key {key:#06x} and version {version}")]
    Unknown { key: u16, version: u16 },
    #[error("field '{field}' of {frame} is truncated or invalid")]
    Field {
        frame: &'static str,
        field: &'static str,
    },
    #[error("{0}")]
    Malformed(&'static str),
    #[error("{what} of {size} bytes exceeds the limit of {limit} bytes")]
    TooLarge {
        what: &'static str,
        size: usize,
        limit: usize,
    },
}

impl DecodeError {
    /// The code with which the connection is closed.
    #[must_use]
    pub fn code(self) -> Code {
        match self {
            Self::TooLarge { .. } => Code::FRAME_TOO_LARGE,
            _ => Code::UNKNOWN_FRAME,
        }
    }
}
