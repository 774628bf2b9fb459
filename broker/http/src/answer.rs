//! Builds successful HTTP responses, and runs expensive handlers on background threads.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use serde::Serialize;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::call::Call;
use super::columns::Columns;
use super::error::Error;
use warren_runtime::background;

/// The result of a route handler.
pub(crate) type Answer = Result<Response, Error>;

/// Limits concurrent CPU-heavy work, so that the other cores remain free for AMQP clients.
static WORKERS: Semaphore = Semaphore::const_new(2);

/// Runs CPU-heavy work on a background thread once a permit is free. The work must not block.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let permit = WORKERS.acquire().await.ok();
    let work = move || {
        let _permit = permit;
        work()
    };
    Ok(background::spawn(work).await?)
}

/// A 200 response with one object, reduced to the query's `columns` if it names any.
pub(super) fn object(call: &Call, value: &impl Serialize) -> Answer {
    let mut text = Vec::new();
    Columns::of(call).write(value, &mut text)?;
    Ok(json(text))
}

/// A 200 response with a body that is already JSON.
pub(super) fn json(body: impl Into<Body>) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body.into()).into_response()
}

/// Like [`json`], but keeps a permit until the last byte is sent.
pub(super) fn json_holding(text: Vec<u8>, permit: Option<SemaphorePermit<'static>>) -> Response {
    struct Held {
        text: Vec<u8>,
        _permit: Option<SemaphorePermit<'static>>,
    }
    impl AsRef<[u8]> for Held {
        fn as_ref(&self) -> &[u8] {
            &self.text
        }
    }
    json(Bytes::from_owner(Held {
        text,
        _permit: permit,
    }))
}

/// Whether the request's `If-None-Match` has this entity tag.
pub(super) fn has_already(headers: &HeaderMap, tag: &str) -> bool {
    let lines = headers.get_all(header::IF_NONE_MATCH).into_iter();
    let mut tags = lines.flat_map(|line| line.to_str().unwrap_or_default().split(','));
    tags.any(|given| [tag, "*"].contains(&given.trim().trim_start_matches("W/")))
}

/// A 204 response.
pub(super) fn done() -> Answer {
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// The response to a PUT: 201 if it created the object, otherwise 204.
pub(super) fn stored(existed: bool) -> Answer {
    match existed {
        true => done(),
        false => Ok(StatusCode::CREATED.into_response()),
    }
}

/// Adds a `Warning` header, because RabbitMQ's clients expect no body in a response to a change.
pub(super) fn with_warning(answer: Answer, warning: Option<String>) -> Answer {
    let mut response = answer?;
    let quoted = |text: String| {
        text.replace(
            |it: char| !matches!(it, ' '..='~') || "\"\\".contains(it),
            "?",
        )
    };
    let value = warning.map(|it| format!("299 - \"{}\"", quoted(it)));
    if let Some(Ok(value)) = value.map(HeaderValue::try_from) {
        response.headers_mut().insert(header::WARNING, value);
    }
    Ok(response)
}
