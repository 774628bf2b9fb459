//! The reasons why bytes are not valid AMQP 1.0.

use super::condition;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("a value is longer than the data that contains it")]
    Truncated,
    #[error("unknown type code {0:#04x}")]
    UnknownType(u8),
    #[error("values are nested more than {} levels deep", super::DEPTH_MAX)]
    TooDeep,
    #[error(
        "arrays have more than {} elements of zero width",
        super::EMPTY_ELEMENTS_MAX
    )]
    TooManyElements,
    #[error("{0}")]
    Malformed(&'static str),
    #[error("the field '{0}' is missing or has the wrong type")]
    Field(&'static str),
    #[error("frame size ({size} bytes) exceeds the maximum frame size ({max} bytes)")]
    FrameTooLarge { size: u32, max: u32 },
    #[error("invalid frame header: {0}")]
    Framing(&'static str),
}

impl DecodeError {
    /// The error condition to send to the peer.
    pub fn condition(&self) -> &'static str {
        match self {
            Self::FrameTooLarge { .. } | Self::Framing(_) => condition::FRAMING_ERROR,
            _ => condition::DECODE_ERROR,
        }
    }
}
