//! Writes the head of a frame.
//!
//! Invariant: no name or value can end its header or its frame, even in STOMP 1.0, which defines no
//! escape sequences.

use std::fmt::{Display, Write as _};

use bytes::{BufMut as _, BytesMut};

use super::Version;

/// The bytes after a body. RabbitMQ also sends the optional line break.
pub const FRAME_END: &[u8] = b"\0\n";

/// Appends a command and its headers to a buffer.
pub struct HeadWriter<'a> {
    out: &'a mut BytesMut,
    version: Version,
}

impl<'a> HeadWriter<'a> {
    #[inline]
    pub fn new(out: &'a mut BytesMut, command: &str, version: Version) -> Self {
        out.put_slice(command.as_bytes());
        Self { out, version }
    }

    /// Starts a header. [`Self::text`] and [`Self::number`] append to its value.
    pub fn name(&mut self, name: impl AsRef<[u8]>) -> &mut Self {
        self.out.put_u8(b'\n');
        escape(self.out, name.as_ref(), self.version.max(Version::V1_1));
        self.out.put_u8(b':');
        self
    }

    pub fn text(&mut self, text: impl AsRef<[u8]>) -> &mut Self {
        escape(self.out, text.as_ref(), self.version);
        self
    }

    pub fn number(&mut self, number: impl Display + Into<i128>) -> &mut Self {
        // Writing to a growing buffer cannot fail.
        let _ = write!(self.out, "{number}");
        self
    }

    /// Ends the head. The caller appends a body of this size, and [`FRAME_END`].
    pub fn end(&mut self, body_bytes: usize) {
        if body_bytes > 0 {
            self.name("content-length").number(body_bytes as u64);
        }
        self.out.put_slice(b"\n\n");
    }

    /// Completes the frame with this body.
    pub fn body(&mut self, body: &[u8]) {
        self.end(body.len());
        self.out.put_slice(body);
        self.out.put_slice(FRAME_END);
    }
}

/// The size of the heartbeat or the frame of a [`HeadWriter`] with which `bytes` begin. It is
/// `None` if the head is incomplete.
#[must_use]
pub fn written_frame_bytes(bytes: &[u8]) -> Option<usize> {
    if bytes.starts_with(super::HEARTBEAT) {
        return Some(super::HEARTBEAT.len());
    }
    let end = bytes.windows(2).position(|it| it == b"\n\n")?;
    let last_line = bytes[..end].rsplit(|it| *it == b'\n').next()?;
    let body_bytes = match last_line.strip_prefix(b"content-length:") {
        Some(value) => super::number::<usize>(value)?,
        None => 0,
    };
    body_bytes.checked_add(end + 2 + FRAME_END.len())
}

fn escape(out: &mut BytesMut, mut text: &[u8], version: Version) {
    let is_special = |it: &u8| matches!(it, 0 | b'\n' | b'\r' | b':' | b'\\');
    while let Some(at) = text.iter().position(is_special) {
        out.put_slice(&text[..at]);
        out.put_slice(match text[at] {
            // No version can escape NUL, and many clients split frames at every NUL in a head.
            0 => "\u{fffd}".as_bytes(),
            b'\n' => b"\\n",
            // Only STOMP 1.2 defines this, but older clients may also end a line at a raw CR.
            b'\r' => b"\\r",
            b':' if version >= Version::V1_1 => b"\\c",
            b'\\' if version >= Version::V1_1 => b"\\\\",
            _ => &text[at..=at],
        });
        text = &text[at + 1..];
    }
    out.put_slice(text);
}
