//! A message's body as text for JSON.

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
    /// The text, and what RabbitMQ's `payload_encoding` calls it.
    pub fn encode(self, body: &[u8]) -> (String, &'static str) {
        match (self, str::from_utf8(body)) {
            (Self::Auto, Ok(text)) => (text.to_owned(), "string"),
            _ => (STANDARD.encode(body), "base64"),
        }
    }
}
