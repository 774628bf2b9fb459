//! HTTP errors in RabbitMQ's format, `{"error": .., "reason": ..}`, and conversions to them.

use std::borrow::Cow;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use tokio::task::JoinError;
use warren_broker_core::exception::Exception;
use warren_broker_core::operations::Refusal;
use warren_protocol::ReplyCode;

use warren_runtime::broker::operations::{ChangeError, Undecided};

type Reason = Cow<'static, str>;

/// The `error` of a 401 that requests credentials. RabbitMQ sends either a body or a challenge.
/// Warren sends both, because a released version did and its clients may read either.
pub(super) const NO_LOGIN: &str = "not_authorized";

/// The error response to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Error {
    status: StatusCode,
    /// The `error` and `reason` fields.
    body: Option<(&'static str, Value)>,
}

impl Error {
    pub(super) fn new(status: StatusCode, error: &'static str, reason: impl Into<Reason>) -> Self {
        let body = Some((error, reason.into().into()));
        Self { status, body }
    }

    /// An error without a body.
    pub(super) fn bare(status: StatusCode) -> Self {
        Self { status, body: None }
    }

    pub(super) fn status(&self) -> StatusCode {
        self.status
    }

    pub(super) fn bad_request(reason: impl Into<Reason>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "bad_request", reason)
    }

    /// A 400 whose reason is not a string. RabbitMQ returns such reasons for some invalid values.
    pub(super) fn bad_value(reason: Value) -> Self {
        let (status, body) = (StatusCode::BAD_REQUEST, Some(("bad_request", reason)));
        Self { status, body }
    }

    /// The object in the path does not exist.
    pub(super) fn not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "Object Not Found", "Not Found")
    }

    /// An object that the change depends on does not exist.
    pub(super) fn missing(reason: impl Into<Reason>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", reason)
    }

    /// The caller is authenticated, but lacks a permission.
    pub(super) fn not_authorised(reason: &'static str) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "not_authorised", reason)
    }

    pub(super) fn forbidden(reason: impl Into<Reason>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "forbidden", reason)
    }

    /// The request is valid, but the current state does not allow it.
    pub(super) fn conflict(reason: impl Into<Reason>) -> Self {
        Self::new(StatusCode::CONFLICT, "conflict", reason)
    }

    /// RabbitMQ reports a missing permission as 401, which a page would take for an expired login.
    pub(super) fn for_console(mut self) -> Self {
        let is_logged_in = self.body.as_ref().is_some_and(|it| it.0 != NO_LOGIN);
        if self.status == StatusCode::UNAUTHORIZED && is_logged_in {
            self.status = StatusCode::FORBIDDEN;
        }
        self
    }

    /// The request may succeed later, or on another node.
    pub(super) fn unavailable(reason: impl Into<Reason>) -> Self {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        Self::new(status, "Service Unavailable", reason)
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        match self.body {
            Some((error, reason)) => {
                let challenge = HeaderValue::from_static("Basic realm=\"RabbitMQ Management\"");
                let asks = (error == NO_LOGIN).then_some([(header::WWW_AUTHENTICATE, challenge)]);
                let body = json!({ "error": error, "reason": reason });
                (self.status, asks, Json(body)).into_response()
            }
            None => self.status.into_response(),
        }
    }
}

impl From<Exception> for Error {
    fn from(exception: Exception) -> Self {
        match exception.code {
            ReplyCode::NotFound => Self::missing(exception.text),
            ReplyCode::AccessRefused | ReplyCode::NotAllowed => {
                Self::not_authorised("Access refused.")
            }
            ReplyCode::InternalError => Self::unavailable(exception.text),
            _ => Self::bad_request(exception.text),
        }
    }
}

impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Self {
        let reason = status.message().to_owned();
        match status.code() {
            tonic::Code::InvalidArgument => Self::bad_request(reason),
            tonic::Code::NotFound => Self::missing(reason),
            tonic::Code::PermissionDenied => Self::not_authorised("Access refused."),
            tonic::Code::FailedPrecondition => Self::conflict(reason),
            _ => Self::unavailable(reason),
        }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::NotFound(_) => Self::not_found(),
            Refusal::Invalid(_) | Refusal::Exists(_) => Self::bad_request(refusal.to_string()),
        }
    }
}

impl From<ChangeError> for Error {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Refused(refusal) => refusal.into(),
            ChangeError::Unavailable | ChangeError::Contended | ChangeError::Undecided(_) => {
                Self::unavailable(error.to_string())
            }
        }
    }
}

impl From<Undecided> for Error {
    fn from(error: Undecided) -> Self {
        Self::unavailable(error.to_string())
    }
}

impl From<JoinError> for Error {
    fn from(error: JoinError) -> Self {
        tracing::error!(%error, "HTTP: request aborted");
        Self::unavailable(
            "the request was aborted by a shutdown or an internal error; see the node's log",
        )
    }
}

impl From<serde_json::Error> for Error {
    fn from(error: serde_json::Error) -> Self {
        tracing::error!(%error, "HTTP: cannot serialise a response");
        Self::bare(StatusCode::INTERNAL_SERVER_ERROR)
    }
}
