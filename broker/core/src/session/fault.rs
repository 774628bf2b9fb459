//! An AMQP error together with the method that caused it.

use warren_protocol::{DecodeError, Method, ReplyCode, TableError};

use crate::exception::Exception;

/// An exception with class and method id for the close method; 0 and 0 when there is no method.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Fault {
    pub(crate) exception: Exception,
    pub(crate) ids: (u16, u16),
}

impl Fault {
    pub(crate) fn new(code: ReplyCode, text: impl Into<String>) -> Self {
        Exception::new(code, text).into()
    }

    /// Names the method at fault, unless one is named.
    pub(crate) fn of(mut self, ids: (u16, u16)) -> Self {
        if self.ids == (0, 0) {
            self.ids = ids;
        }
        self
    }
}

impl From<Exception> for Fault {
    fn from(exception: Exception) -> Self {
        Self {
            exception,
            ids: (0, 0),
        }
    }
}

impl From<DecodeError> for Fault {
    fn from(error: DecodeError) -> Self {
        let ids = error.ids();
        Self {
            exception: Exception::new(error.reply_code(), error.to_string()),
            ids,
        }
    }
}

impl From<TableError> for Fault {
    fn from(error: TableError) -> Self {
        DecodeError::from(error).into()
    }
}

/// 503 for a method that only servers send, or that has no place on its channel.
pub(crate) fn unexpected_method(method: &Method<'_>) -> Fault {
    Fault::new(ReplyCode::CommandInvalid, "unimplemented method").of(method.ids())
}
