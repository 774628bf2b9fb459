//! Removes the framing from a client's bytes, in place.
//!
//! Invariants:
//! - The result does not depend on how the input is split.
//! - The decoder keeps at most one header and two control payloads.

use super::{BINARY, CLOSE, CONTINUATION, Close, FINAL, PING, PONG, TEXT};

const HEADER_BYTES_MAX: usize = 14;
const CONTROL_BYTES_MAX: u64 = 125;
const RESERVED: u8 = 0x70;
const MASKED: u8 = 0x80;

/// The state of the input of one connection.
#[derive(Debug, Default)]
pub struct Decoder {
    accepts_text: bool,
    frame_bytes_max: u64,
    header: [u8; HEADER_BYTES_MAX],
    header_bytes: usize,
    opcode: u8,
    /// The mask is rotated so that it begins at the next byte of the payload.
    mask: [u8; 4],
    /// The missing bytes of the current frame's payload.
    remaining: u64,
    expects_continuation: bool,
    control: Vec<u8>,
    ping: Option<Vec<u8>>,
    end: Option<Close>,
}

impl Decoder {
    /// The payload of text frames is passed on as bytes, without a check that it is UTF-8.
    #[must_use]
    pub fn new(accepts_text: bool, frame_bytes_max: Option<u64>) -> Self {
        Self {
            accepts_text,
            frame_bytes_max: frame_bytes_max.unwrap_or(u64::MAX >> 1),
            ..Self::default()
        }
    }

    /// The reply to the client's close frame or mistake. All input after that is ignored.
    #[must_use]
    pub fn end(&self) -> Option<Close> {
        self.end
    }

    /// The payload of the latest unanswered ping. Earlier pings need no answer.
    pub fn take_ping(&mut self) -> Option<Vec<u8>> {
        self.ping.take()
    }

    /// Consumes all of `bytes`, moves their payload to the front, and returns its length.
    pub fn decode(&mut self, bytes: &mut [u8]) -> usize {
        let (mut at, mut filled) = (0_usize, 0_usize);
        while at < bytes.len() && self.end.is_none() {
            if self.remaining == 0 {
                self.header[self.header_bytes] = bytes[at];
                self.header_bytes += 1;
                at += 1;
                if let Err(close) = self.read_header() {
                    self.end = Some(close);
                }
                continue;
            }
            let count = self.remaining.min((bytes.len() - at) as u64) as usize;
            self.remaining -= count as u64;
            self.unmask(&mut bytes[at..at + count]);
            if self.opcode < CLOSE {
                bytes.copy_within(at..at + count, filled);
                filled += count;
            } else {
                self.control.extend_from_slice(&bytes[at..at + count]);
                self.handle_control();
            }
            at += count;
        }
        filled
    }

    /// Begins a frame, if its header is complete.
    fn read_header(&mut self) -> Result<(), Close> {
        let header = self.header;
        if self.header_bytes < 2 {
            return Ok(());
        }
        if header[1] & MASKED == 0 {
            return Err(Close::malformed("a client must mask its frames"));
        }
        let (short, mask_at): (u64, usize) = match header[1] & !MASKED {
            126 => (0, 4),
            127 => (0, 10),
            length => (u64::from(length), 2),
        };
        if self.header_bytes < mask_at + 4 {
            return Ok(());
        }
        let extended = header[2..mask_at].iter();
        self.remaining = extended.fold(short, |sum, byte| (sum << 8) | u64::from(*byte));
        self.mask.copy_from_slice(&header[mask_at..mask_at + 4]);
        self.opcode = header[0] & 0x0F;
        self.header_bytes = 0;
        if header[0] & RESERVED != 0 {
            return Err(Close::malformed(
                "a reserved bit is set, but no extension is in use",
            ));
        }
        self.begin_frame(header[0] & FINAL != 0)
    }

    fn begin_frame(&mut self, is_final: bool) -> Result<(), Close> {
        match self.opcode {
            CLOSE | PING | PONG if is_final && self.remaining <= CONTROL_BYTES_MAX => {
                self.handle_control();
                Ok(())
            }
            CLOSE | PING | PONG => Err(Close::malformed(
                "a control frame is fragmented or exceeds 125 bytes",
            )),
            TEXT if !self.accepts_text => {
                Err(Close::new(1003, "this protocol needs binary frames"))
            }
            CONTINUATION | TEXT | BINARY => {
                if (self.opcode == CONTINUATION) != self.expects_continuation {
                    return Err(Close::malformed("a message's fragments are out of order"));
                }
                if self.remaining > self.frame_bytes_max {
                    return Err(Close::new(1009, "the frame exceeds the maximum frame size"));
                }
                self.expects_continuation = !is_final;
                Ok(())
            }
            _ => Err(Close::malformed("the frame has an unknown opcode")),
        }
    }

    /// Handles the current control frame, if its payload is complete.
    fn handle_control(&mut self) {
        if self.remaining > 0 {
            return;
        }
        let payload = std::mem::take(&mut self.control);
        match self.opcode {
            PING => self.ping = Some(payload),
            CLOSE => self.end = Some(close_reply(&payload)),
            _ => {}
        }
    }

    fn unmask(&mut self, payload: &mut [u8]) {
        let mask = u32::from_ne_bytes(self.mask);
        // The compiler vectorises a loop over whole words.
        let (words, rest) = payload.as_chunks_mut::<4>();
        for word in words {
            *word = (u32::from_ne_bytes(*word) ^ mask).to_ne_bytes();
        }
        for (byte, key) in rest.iter_mut().zip(self.mask) {
            *byte ^= key;
        }
        self.mask.rotate_left(rest.len());
    }
}

/// A browser reports the server's code to its page, so the reply repeats the client's code.
fn close_reply(payload: &[u8]) -> Close {
    match payload.first_chunk::<2>().map(|it| u16::from_be_bytes(*it)) {
        None if payload.is_empty() => Close::NORMAL,
        Some(code @ (1000..=1003 | 1007..=1014 | 3000..=4999)) => Close::new(code, ""),
        _ => Close::malformed("the close frame has an invalid code"),
    }
}
