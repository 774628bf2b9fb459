//! Encodes a message's body as a JSON string.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// RabbitMQ's `encoding`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Encoding {
    /// Text if the body is valid UTF-8, otherwise base64.
    Auto,
    Base64,
}

impl Encoding {
    /// Returns the text, and the value of RabbitMQ's `payload_encoding`.
    pub fn encode(self, body: &[u8]) -> (String, &'static str) {
        match (self, str::from_utf8(body)) {
            (Self::Auto, Ok(text)) => (text.to_owned(), "string"),
            _ => (STANDARD.encode(body), "base64"),
        }
    }

    /// Like [`Self::encode`], for the start of a body of `body_bytes`. Text that is truncated
    /// inside a character is still shown as text.
    pub fn encode_start(self, start: &[u8], body_bytes: u64) -> (String, &'static str) {
        let is_truncated = (start.len() as u64) < body_bytes;
        match str::from_utf8(start) {
            Err(error) if self == Self::Auto && is_truncated && error.error_len().is_none() => {
                self.encode(&start[..error.valid_up_to()])
            }
            _ => self.encode(start),
        }
    }
}
