//! Divides the server's bytes into messages of one frame each.
//!
//! Invariant: one call copies a bounded amount, even if a message is larger.

use std::ops::Deref;

use super::{BINARY, CLOSE, Close, FINAL, PONG, TEXT};
use crate::stomp;

/// The payload that one call takes.
const WRITE_BYTES_MAX: usize = 64 * 1024;

/// How the carried protocol uses messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Framing {
    /// Binary messages whose boundaries have no meaning, as in MQTT.
    Stream,
    /// One message per STOMP frame, because simple clients parse each message separately. A frame
    /// that is not UTF-8 is always binary, because a browser would close the connection otherwise.
    Stomp { prefers_text: bool },
}

/// The state of the output of one connection.
#[derive(Debug)]
pub struct Encoder {
    framing: Framing,
    /// The missing bytes of the current frame's payload.
    remaining: usize,
}

impl Encoder {
    #[must_use]
    pub fn new(framing: Framing) -> Self {
        Self {
            framing,
            remaining: 0,
        }
    }

    /// Whether a control frame may be sent next.
    #[must_use]
    pub fn is_between_frames(&self) -> bool {
        self.remaining == 0
    }

    /// Appends frames with the first bytes of `slices`, and returns the number of those bytes. The
    /// head of a STOMP frame must be within one slice.
    pub fn encode<S: Deref<Target = [u8]>>(&mut self, slices: &[S], out: &mut Vec<u8>) -> usize {
        let offered: usize = slices.iter().map(|it| it.len()).sum();
        let limit = offered.min(WRITE_BYTES_MAX);
        // The spare capacity is for the headers.
        out.reserve(limit + limit / 16 + 16);
        let mut taken: usize = 0;
        for (index, slice) in slices.iter().enumerate() {
            let mut rest: &[u8] = slice;
            while !rest.is_empty() && taken < limit {
                if self.remaining == 0 {
                    let (length, prefers_text) = match self.framing {
                        Framing::Stream => (limit - taken, false),
                        Framing::Stomp { prefers_text } => {
                            let length = stomp::written_frame_bytes(rest);
                            (length.unwrap_or(rest.len()), prefers_text)
                        }
                    };
                    if taken > 0 && length > offered - taken {
                        // The next call sees the whole message, and can choose its type.
                        return taken;
                    }
                    let is_text = prefers_text && is_utf8(rest, &slices[index + 1..], length);
                    header(if is_text { TEXT } else { BINARY }, length, out);
                    self.remaining = length;
                }
                let count = rest.len().min(self.remaining).min(limit - taken);
                out.extend_from_slice(&rest[..count]);
                rest = &rest[count..];
                self.remaining -= count;
                taken += count;
            }
        }
        taken
    }

    pub fn pong(ping: &[u8], out: &mut Vec<u8>) {
        header(PONG, ping.len(), out);
        out.extend_from_slice(ping);
    }

    pub fn close(close: Close, out: &mut Vec<u8>) {
        header(CLOSE, 2 + close.reason.len(), out);
        out.extend_from_slice(&close.code.to_be_bytes());
        out.extend_from_slice(close.reason.as_bytes());
    }
}

/// Whether the first `length` bytes are present, and each slice's part of them is UTF-8.
fn is_utf8<S: Deref<Target = [u8]>>(first: &[u8], later: &[S], mut length: usize) -> bool {
    for slice in std::iter::once(first).chain(later.iter().map(S::deref)) {
        let part = &slice[..slice.len().min(length)];
        if str::from_utf8(part).is_err() {
            return false;
        }
        length -= part.len();
        if length == 0 {
            return true;
        }
    }
    false
}

fn header(opcode: u8, length: usize, out: &mut Vec<u8>) {
    out.push(FINAL | opcode);
    match length {
        0..=125 => out.push(length as u8),
        126..=0xFFFF => {
            out.push(126);
            out.extend_from_slice(&(length as u16).to_be_bytes());
        }
        _ => {
            out.push(127);
            out.extend_from_slice(&(length as u64).to_be_bytes());
        }
    }
}
