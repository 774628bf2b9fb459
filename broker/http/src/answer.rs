//! Builds successful HTTP responses, and runs expensive handlers on background threads.

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use serde::Serialize;
use tokio::sync::Semaphore;

use super::call::Call;
use super::columns::Columns;
use super::error::Error;
use warren_runtime::background;

/// What a handler comes to.
pub(crate) type Answer = Result<Response, Error>;

/// Turns at long work: the other processors stay with AMQP's clients.
static WORKERS: Semaphore = Semaphore::const_new(2);

/// Does long work on a thread that serves nobody, in its turn. The work must wait for nothing.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let turn = WORKERS.acquire().await.ok();
    let work = move || {
        let _turn = turn;
        work()
    };
    Ok(background::spawn(work).await?)
}

/// 200 with one object, or with the `columns` of it that the query names.
pub(super) fn object(call: &Call, value: &impl Serialize) -> Answer {
    let mut text = Vec::new();
    Columns::of(call).write(value, &mut text)?;
    Ok(json(text))
}

/// 200 with what is JSON already.
pub(super) fn json(body: impl Into<Body>) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body.into()).into_response()
}

/// 204.
pub(super) fn done() -> Answer {
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// The answer to a PUT: 201 for something new, else 204.
pub(super) fn stored(existed: bool) -> Answer {
    match existed {
        true => done(),
        false => Ok(StatusCode::CREATED.into_response()),
    }
}
