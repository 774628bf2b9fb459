//! The server's side of WebSockets (RFC 6455), as a transport for a stream of bytes.
//!
//! Messages are never assembled. Their payload passes through as it arrives, so the limits of the
//! carried protocol apply, and an idle connection needs no buffer.

mod decode;
mod encode;
mod request;

#[cfg(test)]
mod tests;

pub use decode::Decoder;
pub use encode::{Encoder, Framing};
pub use request::{REQUEST_BYTES_MAX, Refusal, Request};

const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

/// The bit of a header's first byte that marks the last frame of a message.
const FINAL: u8 = 0x80;

/// The contents of the server's close frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Close {
    pub code: u16,
    /// The client's mistake, in at most 123 bytes. It is empty if there was none.
    pub reason: &'static str,
}

impl Close {
    pub const NORMAL: Self = Self::new(1000, "");

    const fn new(code: u16, reason: &'static str) -> Self {
        Self { code, reason }
    }

    const fn malformed(reason: &'static str) -> Self {
        Self::new(1002, reason)
    }
}
