//! Responses, error codes, and closing the connection.

use warren_protocol::ReplyCode;
use warren_protocol::stream::{Code, DecodeError, ServerFrame, encode_status, key};

use super::StreamSession;
use crate::client::{Client, Lifecycle as _};
use crate::endpoint::context::StepContext;
use crate::endpoint::rejections::Rejection;
use crate::exception::Exception;

/// The key and the correlation id of a request.
#[derive(Clone, Copy, Default)]
pub(super) struct Request {
    pub(super) key: u16,
    pub(super) id: u32,
}

/// The reason why a frame has not taken effect.
pub(super) enum Stop {
    /// Reading has paused, and the frame has to be handled again afterwards.
    Later,
    /// The request gets a response with this code.
    Refused(Code),
    /// The connection is closed.
    Fatal(Code, String),
}

impl Stop {
    pub(super) fn fatal(error: Exception) -> Self {
        Self::Fatal(code_of(&error), error.text)
    }
}

impl From<DecodeError> for Stop {
    fn from(error: DecodeError) -> Self {
        Self::Fatal(error.code(), error.to_string())
    }
}

impl From<Exception> for Stop {
    fn from(error: Exception) -> Self {
        Self::Refused(code_of(&error))
    }
}

/// Postpones the frame unless the gate is open.
pub(super) fn pass(is_open: bool) -> Result<(), Stop> {
    is_open.then_some(()).ok_or(Stop::Later)
}

/// Refuses the request unless its precondition is met.
pub(super) fn require(is_met: bool) -> Result<(), Stop> {
    is_met
        .then_some(())
        .ok_or(Stop::Refused(Code::PRECONDITION_FAILED))
}

pub(super) fn code_of(error: &Exception) -> Code {
    match error.code {
        ReplyCode::ConnectionForced => Code::OK,
        ReplyCode::NotFound => Code::NO_STREAM,
        ReplyCode::AccessRefused | ReplyCode::NotAllowed => Code::ACCESS_REFUSED,
        ReplyCode::InternalError | ReplyCode::ResourceError => Code::INTERNAL_ERROR,
        _ => Code::PRECONDITION_FAILED,
    }
}

/// Counts a code for the metrics, unless it is `OK`.
pub(super) fn count_error(client: &mut Client, code: Code, count: u64) {
    if code == Code::OK {
        return;
    }
    let errors = &mut client.endpoint.counters().stream_errors;
    match errors.iter_mut().find(|it| it.0 == code.0) {
        Some((_, sum)) => *sum += count,
        None => errors.push((code.0, count)),
    }
}

impl StreamSession {
    pub(super) fn send(&mut self, frame: &ServerFrame<'_>) {
        if let ServerFrame::Close { code, .. }
        | ServerFrame::CreditRefused { code, .. }
        | ServerFrame::MetadataUpdate { code, .. } = frame
        {
            count_error(&mut self.client, *code, 1);
        }
        frame.encode(self.client.out());
    }

    /// Responds with a code. Clients read the other fields even after an error, so they are empty.
    pub(super) fn respond(&mut self, request: Request, code: Code) {
        count_error(&mut self.client, code, 1);
        let id = request.id;
        let frame = match request.key {
            key::QUERY_SEQUENCE => ServerFrame::Sequence {
                id,
                code,
                sequence: 0,
            },
            key::QUERY_OFFSET => ServerFrame::Offset {
                id,
                code,
                offset: 0,
            },
            key::OPEN => ServerFrame::Opened {
                id,
                code,
                properties: Vec::new(),
            },
            key::ROUTE => ServerFrame::Route {
                id,
                code,
                streams: Vec::new(),
            },
            key::PARTITIONS => ServerFrame::Partitions {
                id,
                code,
                streams: Vec::new(),
            },
            key::STATS => ServerFrame::Stats {
                id,
                code,
                stats: Vec::new(),
            },
            other => return encode_status(other, id, code, self.client.out()),
        };
        self.send(&frame);
    }

    /// Ends the connection after the response to its login or open.
    pub(super) fn refuse_connection(
        &mut self,
        code: Code,
        reason: &str,
        cx: &mut StepContext<'_, '_>,
    ) {
        self.respond(self.current, code);
        self.end(reason, cx);
    }

    /// Ends the connection for an error that a new connection would meet again. The Java client
    /// does not reconnect after a `Close` frame, so the node's own errors send none.
    pub(super) fn close(&mut self, code: Code, reason: &str, cx: &mut StepContext<'_, '_>) {
        if self.client.is_released() || code == Code::INTERNAL_ERROR {
            return self.disconnect(code, reason, cx);
        }
        self.confirm(cx);
        self.send(&ServerFrame::Close {
            id: 0,
            code,
            reason,
        });
        self.end(reason, cx);
    }

    /// Closes the socket after the confirms that are due, so that the client reconnects.
    pub(super) fn disconnect(&mut self, code: Code, reason: &str, cx: &mut StepContext<'_, '_>) {
        if !self.client.is_released() {
            self.confirm(cx);
            count_error(&mut self.client, code, 1);
        }
        self.end(reason, cx);
    }

    fn end(&mut self, reason: &str, cx: &mut StepContext<'_, '_>) {
        self.client.note_refusal(Rejection::Handshake, reason);
        self.failure.get_or_insert_with(|| reason.to_owned());
        self.finish(cx);
    }
}
