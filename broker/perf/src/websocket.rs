//! The client's side of a WebSocket (RFC 6455), as a transport for a stream of bytes.
//!
//! Frames have a zero mask, which saves a pass over the payload. Masks protect proxies from web
//! pages, and no page controls these bytes. Pings are not answered.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use bytes::{Buf as _, BufMut as _, BytesMut};

const FINAL_BINARY: u8 = 0x82;
const MASKED: u8 = 0x80;
/// The lowest opcode of a control frame.
const CLOSE: u8 = 8;
const PAYLOAD_BYTES_MAX: usize = u16::MAX as usize;
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// The HTTP request that opens a WebSocket.
pub(super) fn request(address: SocketAddr, path: &str, subprotocol: &str) -> String {
    format!(
        "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: d2FycmVuIHBlcmYgbG9hZA==\r\n\
         Sec-WebSocket-Protocol: {subprotocol}\r\n\r\n"
    )
}

/// Returns false while the response to [`request`] is incomplete, and fails if it is a refusal.
pub(super) fn is_accepted(response: &[u8]) -> Result<bool> {
    let text = String::from_utf8_lossy(response);
    if let Some((status, _)) = text.split_once("\r\n") {
        let is_switching = status.starts_with("HTTP/1.1 101");
        ensure!(is_switching, "the broker refused the WebSocket: {status}");
    }
    ensure!(
        text.len() <= RESPONSE_BYTES_MAX,
        "the HTTP response is too long"
    );
    Ok(text.contains("\r\n\r\n"))
}

#[derive(Debug, Default)]
pub(super) struct WebSocket {
    /// The unwritten rest of the outgoing frame, and the size of that frame's payload.
    frame: BytesMut,
    payload_bytes: usize,
    /// The incomplete header of the incoming frame.
    header: Vec<u8>,
    opcode: u8,
    missing_bytes: usize,
}

impl WebSocket {
    /// Sends the first of `bytes` in one frame, and returns their number. It returns 0 until
    /// `send` has taken the whole frame, and the caller must then offer the same bytes again.
    pub(super) fn write(
        &mut self,
        bytes: &[u8],
        mut send: impl FnMut(&[u8]) -> Result<usize>,
    ) -> Result<usize> {
        if self.frame.is_empty() {
            self.payload_bytes = bytes.len().min(PAYLOAD_BYTES_MAX);
            self.frame.put_u8(FINAL_BINARY);
            self.frame
                .put_u8(MASKED | self.payload_bytes.min(126) as u8);
            if self.payload_bytes >= 126 {
                self.frame.put_u16(self.payload_bytes as u16);
            }
            self.frame.put_u32(0);
            self.frame.put_slice(&bytes[..self.payload_bytes]);
        }
        while !self.frame.is_empty() {
            match send(&self.frame)? {
                0 => return Ok(0),
                sent => self.frame.advance(sent),
            }
        }
        // A producer that is stopped within a batch offers other bytes.
        Ok(self.payload_bytes.min(bytes.len()))
    }

    pub(super) const fn is_closed(&self) -> bool {
        self.opcode == CLOSE
    }

    /// Moves the payload of received bytes to their front, and returns its length.
    pub(super) fn decode(&mut self, bytes: &mut [u8]) -> usize {
        let (mut at, mut filled) = (0_usize, 0_usize);
        while at < bytes.len() && !self.is_closed() {
            if self.missing_bytes == 0 {
                self.extend_header(bytes[at]);
                at += 1;
                continue;
            }
            let count = self.missing_bytes.min(bytes.len() - at);
            if self.opcode < CLOSE {
                bytes.copy_within(at..at + count, filled);
                filled += count;
            }
            self.missing_bytes -= count;
            at += count;
        }
        filled
    }

    fn extend_header(&mut self, byte: u8) {
        self.header.push(byte);
        let length: &[u8] = match self.header.as_slice() {
            [_, 126, length @ ..] if length.len() == 2 => length,
            [_, 127, length @ ..] if length.len() == 8 => length,
            [_] | [_, 126 | 127, ..] => return,
            header => &header[1..],
        };
        self.missing_bytes = length
            .iter()
            .fold(0_usize, |sum, it| (sum << 8) | usize::from(*it));
        self.opcode = self.header[0] & 0x0f;
        self.header.clear();
    }
}

#[cfg(test)]
mod tests {
    use warren_protocol::websocket::{Decoder, Request};

    use super::*;

    #[test]
    fn request_is_valid_and_a_refusal_is_reported() {
        let request = request(SocketAddr::from(([127, 0, 0, 1], 1)), "/ws", "mqtt");
        let parsed = Request::parse(request.as_bytes()).expect("valid");
        assert_eq!(parsed.map(|it| it.path), Some("/ws"));
        assert!(!is_accepted(b"HTTP/1.1 101 Switching\r\n").expect("incomplete"));
        assert!(is_accepted(b"HTTP/1.1 101 Switching\r\n\r\n").expect("complete"));
        let error = is_accepted(b"HTTP/1.1 404 Not Found\r\n").expect_err("refused");
        assert!(error.to_string().ends_with("404 Not Found"));
    }

    #[test]
    fn written_bytes_arrive_once_although_the_socket_blocks() {
        for size in [1_usize, 125, 126, 70_000] {
            let payload: Vec<u8> = (0..size).map(|it| it as u8).collect();
            let (mut socket, mut wire) = (WebSocket::default(), Vec::<u8>::new());
            let (mut written, mut is_blocked) = (0_usize, false);
            while written < size {
                let result = socket.write(&payload[written..], |bytes| {
                    is_blocked = !is_blocked;
                    let count = if is_blocked { 0 } else { bytes.len().min(50) };
                    wire.extend_from_slice(&bytes[..count]);
                    Ok(count)
                });
                written += result.expect("no error");
            }
            let length = Decoder::new(false, None).decode(&mut wire);
            assert_eq!(wire[..length], payload[..]);
        }
    }

    #[test]
    fn payload_is_found_wherever_a_read_ends() {
        let wire = b"\x82\x01a\x89\x01p\x82\0\x02\x7e\0\x01b\x80\x7f\0\0\0\0\0\0\0\x02cd\x88\0";
        for size in 1..=wire.len() {
            let (mut socket, mut payload, mut wire) =
                (WebSocket::default(), Vec::<u8>::new(), *wire);
            for chunk in wire.chunks_mut(size) {
                let length = socket.decode(chunk);
                payload.extend_from_slice(&chunk[..length]);
            }
            assert_eq!(payload, b"abcd");
            assert!(socket.is_closed());
        }
    }
}
