//! The faults of a packet, and their reason codes.

use super::topic::TopicError;
use super::{Kind, Reason};

/// A packet that breaks the specification or the size limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid {} packet: the {field} {cause}", kind.map_or("MQTT", Kind::name))]
pub struct Error {
    /// The type of the packet, if that is valid.
    pub kind: Option<Kind>,
    pub field: &'static str,
    pub cause: Cause,
}

/// The fault of one field.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Cause {
    #[error("is missing or incomplete")]
    Truncated,
    #[error("is followed by unexpected bytes")]
    Trailing,
    #[error("has more than four bytes")]
    LongVarint,
    #[error("is not valid UTF-8, or contains U+0000")]
    NotUtf8,
    #[error("has the invalid value {0:#04x}")]
    Invalid(u8),
    #[error("must not be {0}")]
    Forbidden(u32),
    #[error("is not allowed in this packet")]
    Misplaced,
    #[error("occurs more than once")]
    Repeated,
    #[error("is empty")]
    Empty,
    #[error("is {0}, but only 3 (MQTT 3.1), 4 (MQTT 3.1.1) and 5 are supported")]
    UnsupportedVersion(u8),
    #[error("does not match the protocol version")]
    WrongProtocol,
    #[error("is {size} bytes, which exceeds the limit of {limit} bytes")]
    TooLarge { size: u32, limit: u32 },
    #[error("{0}")]
    Topic(TopicError),
}

impl Error {
    /// The reason code with which MQTT 5 reports this error.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self.cause {
            Cause::Truncated
            | Cause::Trailing
            | Cause::LongVarint
            | Cause::NotUtf8
            | Cause::Invalid(_)
            | Cause::Misplaced => Reason::MALFORMED_PACKET,
            Cause::Forbidden(_) | Cause::Repeated | Cause::Empty => Reason::PROTOCOL_ERROR,
            Cause::UnsupportedVersion(_) | Cause::WrongProtocol => Reason::UNSUPPORTED_VERSION,
            Cause::TooLarge { .. } => Reason::PACKET_TOO_LARGE,
            Cause::Topic(_) => Reason::TOPIC_NAME_INVALID,
        }
    }
}
