//! Maps the runtime's errors to gRPC status codes.

use tonic::Status;
use warren_broker_core::auth::LoginError;
use warren_broker_core::exception::Exception;
use warren_broker_core::operations::Refusal;
use warren_protocol::ReplyCode;

use crate::backup;
use crate::broker::operations::{ChangeError, Undecided};
use crate::exclusive_job::Busy;
use crate::import::ImportError;
use crate::messages::Error;
use crate::storage::Kind;

impl From<ImportError> for Status {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::NotAllowed(status) => status,
            ImportError::Limit(_) => Self::invalid_argument(error.to_string()),
            ImportError::Part(_) => Self::internal(error.to_string()),
            ImportError::Unheard => Self::cancelled(error.to_string()),
            ImportError::Refused => Self::unavailable(error.to_string()),
            ImportError::Undecided(undecided) => undecided.into(),
            ImportError::Contended => Self::aborted(error.to_string()),
        }
    }
}

impl From<Busy> for Status {
    fn from(busy: Busy) -> Self {
        Self::aborted(busy.to_string())
    }
}

impl From<backup::Error> for Status {
    fn from(error: backup::Error) -> Self {
        match error {
            backup::Error::Name { .. } | backup::Error::Invalid(_) => {
                Self::invalid_argument(error.to_string())
            }
            backup::Error::Unknown { .. } => Self::not_found(error.to_string()),
            backup::Error::Damaged { .. } => Self::data_loss(error.to_string()),
            backup::Error::Busy(busy) => busy.into(),
            backup::Error::Storage(ref failed) if failed.cause.kind == Kind::Unavailable => {
                Self::unavailable(error.to_string())
            }
            backup::Error::Key(_) => Self::failed_precondition(error.to_string()),
            backup::Error::Peer { .. } | backup::Error::Cluster(_) => {
                Self::unavailable(error.to_string())
            }
            backup::Error::Storage(_)
            | backup::Error::Temporary { .. }
            | backup::Error::Interrupted(_) => Self::internal(error.to_string()),
        }
    }
}

impl From<ChangeError> for Status {
    fn from(error: ChangeError) -> Self {
        let text = error.to_string();
        match error {
            ChangeError::Refused(refusal) => refused(&refusal),
            ChangeError::Unavailable => Self::unavailable(text),
            ChangeError::Contended => Self::aborted(text),
            ChangeError::Undecided(undecided) => undecided.into(),
        }
    }
}

impl From<Undecided> for Status {
    fn from(error: Undecided) -> Self {
        Self::deadline_exceeded(error.to_string())
    }
}

/// The status for a refused change.
fn refused(refusal: &Refusal) -> Status {
    let text = refusal.to_string();
    match refusal {
        Refusal::Invalid(_) => Status::invalid_argument(text),
        Refusal::NotFound(_) => Status::not_found(text),
        Refusal::Exists(_) => Status::already_exists(text),
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let text = error.to_string();
        match error {
            Error::Refused {
                code: ReplyCode::ConnectionForced,
                ..
            }
            | Error::TimedOut => Self::unavailable(text),
            Error::Refused { code, .. } => of_exception(&Exception::new(code, text)),
            Error::Blocked(_) | Error::Busy | Error::Rejected => Self::resource_exhausted(text),
            Error::Unroutable => Self::failed_precondition(text),
        }
    }
}

/// The status for a failed operation.
pub fn of_exception(exception: &Exception) -> Status {
    let text = exception.text.clone();
    match exception.code {
        ReplyCode::NotFound | ReplyCode::NotAllowed => Status::not_found(text),
        ReplyCode::PreconditionFailed | ReplyCode::ResourceLocked => {
            Status::failed_precondition(text)
        }
        ReplyCode::AccessRefused => Status::permission_denied(text),
        ReplyCode::InternalError => Status::unavailable(text),
        _ => Status::invalid_argument(text),
    }
}

/// All final refusals have the same `text`, so that they do not reveal which users exist.
pub fn login_failure(error: LoginError, text: &str) -> Status {
    match error {
        LoginError::Unavailable => Status::unavailable(error.to_string()),
        _ if error.is_temporary() => Status::resource_exhausted(error.to_string()),
        _ => Status::unauthenticated(text),
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn outage_throttling_and_refusal_have_different_codes() {
        for (error, code) in [
            (LoginError::Unavailable, Code::Unavailable),
            (LoginError::Throttled, Code::ResourceExhausted),
            (LoginError::Refused, Code::Unauthenticated),
        ] {
            assert_eq!(login_failure(error, "refused").code(), code);
        }
    }
}
