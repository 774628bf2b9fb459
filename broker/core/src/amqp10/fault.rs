//! Errors with the conditions of AMQP 1.0, and their scopes.

use warren_protocol::ReplyCode;
use warren_protocol::amqp10::{DecodeError, Error, condition};

use crate::exception::Exception;

/// With this limit, an error fits into the smallest frame that a client may ask for.
const TEXT_BYTES_MAX: usize = 400;

#[derive(Debug)]
pub(super) struct Fault {
    pub(super) condition: &'static str,
    text: String,
}

impl Fault {
    pub(super) fn new(condition: &'static str, text: impl Into<String>) -> Self {
        let mut text: String = text.into();
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        Self { condition, text }
    }

    pub(super) fn error(&self) -> Error<'_> {
        Error::new(self.condition, &self.text)
    }
}

impl From<Exception> for Fault {
    fn from(error: Exception) -> Self {
        let condition = match error.code {
            ReplyCode::NotFound => condition::NOT_FOUND,
            ReplyCode::AccessRefused => condition::UNAUTHORIZED_ACCESS,
            ReplyCode::ResourceLocked => condition::RESOURCE_LOCKED,
            ReplyCode::ResourceError => condition::RESOURCE_LIMIT_EXCEEDED,
            ReplyCode::NotAllowed => condition::NOT_ALLOWED,
            ReplyCode::NotImplemented => condition::NOT_IMPLEMENTED,
            ReplyCode::ConnectionForced => condition::CONNECTION_FORCED,
            ReplyCode::InternalError => condition::INTERNAL_ERROR,
            _ => condition::PRECONDITION_FAILED,
        };
        Self::new(condition, error.text)
    }
}

impl From<DecodeError> for Fault {
    fn from(error: DecodeError) -> Self {
        Self::new(error.condition(), error.to_string())
    }
}

/// The reason why a frame has not taken effect.
#[derive(Debug)]
pub(super) enum Stop {
    /// The frame has changed nothing, and is handled again later.
    Wait,
    Link(Fault),
    Session(Fault),
    Connection(Fault),
}

impl Stop {
    pub(super) fn link(condition: &'static str, text: impl Into<String>) -> Self {
        Self::Link(Fault::new(condition, text))
    }

    pub(super) fn session(condition: &'static str, text: impl Into<String>) -> Self {
        Self::Session(Fault::new(condition, text))
    }

    pub(super) fn connection(condition: &'static str, text: impl Into<String>) -> Self {
        Self::Connection(Fault::new(condition, text))
    }

    /// Converts the answer of a gate.
    #[inline]
    pub(super) fn wait_unless(is_open: bool) -> Result<(), Self> {
        if is_open { Ok(()) } else { Err(Self::Wait) }
    }
}

impl From<Exception> for Stop {
    fn from(error: Exception) -> Self {
        Self::Link(error.into())
    }
}

impl From<DecodeError> for Stop {
    fn from(error: DecodeError) -> Self {
        Self::Connection(error.into())
    }
}
