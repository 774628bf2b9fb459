//! Errors with MQTT's reason codes, and closing a connection because of one.

use warren_protocol::ReplyCode;
use warren_protocol::mqtt::{self, ConnAck, Packet, Properties, Property, Reason, Status};

use super::MqttSession;
use super::input::NO_CONNECT;
use crate::auth::external::{EXPIRED_TEXT, UNAVAILABLE_TEXT};
use crate::client::{Lifecycle as _, Phase};
use crate::endpoint::context::StepContext;
use crate::endpoint::event::STOP_TEXT;
use crate::endpoint::rejections::Rejection;
use crate::exception::Exception;
use crate::printable::printable;

/// The maximum length of a reason string.
const TEXT_BYTES_MAX: usize = 1024;

#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) reason: Reason,
    pub(super) text: String,
}

impl Failure {
    #[cold]
    pub(super) fn new(reason: Reason, text: impl Into<String>) -> Self {
        Self {
            reason,
            text: text.into(),
        }
    }

    pub(super) fn protocol(text: impl Into<String>) -> Self {
        Self::new(Reason::PROTOCOL_ERROR, text)
    }

    /// A failure of the server, after which the client should reconnect.
    pub(super) fn unavailable(text: impl Into<String>) -> Self {
        Self::new(Reason::SERVER_BUSY, text)
    }
}

impl From<mqtt::Error> for Failure {
    fn from(error: mqtt::Error) -> Self {
        Self::new(error.reason(), error.to_string())
    }
}

impl From<Exception> for Failure {
    fn from(error: Exception) -> Self {
        let reason = match error.code {
            ReplyCode::AccessRefused | ReplyCode::NotAllowed => Reason::NOT_AUTHORIZED,
            ReplyCode::ResourceError => Reason::QUOTA_EXCEEDED,
            ReplyCode::ConnectionForced if error.text == STOP_TEXT => Reason::SERVER_SHUTTING_DOWN,
            ReplyCode::ConnectionForced if error.text == EXPIRED_TEXT => {
                Reason::MAXIMUM_CONNECT_TIME
            }
            ReplyCode::InternalError if error.text == UNAVAILABLE_TEXT => Reason::SERVER_BUSY,
            ReplyCode::ConnectionForced => Reason::ADMINISTRATIVE_ACTION,
            _ => Reason::IMPLEMENTATION_ERROR,
        };
        Self::new(reason, error.text)
    }
}

impl MqttSession {
    #[inline]
    pub(super) fn close_on_error(
        &mut self,
        result: Result<(), Failure>,
        cx: &mut StepContext<'_, '_>,
    ) {
        if let Err(failure) = result {
            self.close(&failure, cx);
        }
    }

    /// Reports the failure as far as the client's version allows, and closes the connection.
    #[cold]
    pub(super) fn close(&mut self, failure: &Failure, cx: &mut StepContext<'_, '_>) {
        if matches!(self.client.phase, Phase::Finished) {
            return;
        }
        let text = &failure.text;
        let text = printable(&text[..text.floor_char_boundary(TEXT_BYTES_MAX)]);
        let mut buffer = Vec::new();
        let explained = Properties::write(&[Property::ReasonString(&text)], &mut buffer);
        for properties in [explained, Properties::EMPTY] {
            let packet = self.last_packet(failure.reason, properties);
            if packet.is_none_or(|packet| self.send_if_it_fits(&packet)) {
                break;
            }
        }
        self.count_refused_connection(failure);
        self.failure = Some(Box::new(Failure::new(failure.reason, text)));
        self.finish(cx);
    }

    fn count_refused_connection(&mut self, failure: &Failure) {
        let reason = match failure.reason {
            _ if self.handshake.is_none() => return,
            // A port scan or a probe sends something other than CONNECT.
            _ if failure.text == NO_CONNECT => return,
            Reason::ADMINISTRATIVE_ACTION
            | Reason::SESSION_TAKEN_OVER
            | Reason::SERVER_SHUTTING_DOWN => return,
            Reason::SERVER_BUSY | Reason::SERVER_UNAVAILABLE => Rejection::Unavailable,
            Reason::BANNED => Rejection::Banned,
            Reason::QUOTA_EXCEEDED => Rejection::Limit,
            _ => Rejection::Handshake,
        };
        // The session's store can still refuse a client that has entered its vhost.
        match self.client.is_open() {
            true => self
                .client
                .endpoint
                .count_rejected(reason, 1, &failure.text),
            false => self.client.note_refusal(reason, &failure.text),
        }
    }

    fn last_packet<'a>(&self, reason: Reason, properties: Properties<'a>) -> Option<Packet<'a>> {
        if self.handshake.is_none() {
            return self
                .is_v5()
                .then_some(Packet::Disconnect(Status { reason, properties }));
        }
        let reason = match reason {
            // Only DISCONNECT may have these codes.
            Reason::ADMINISTRATIVE_ACTION
            | Reason::SESSION_TAKEN_OVER
            | Reason::SERVER_SHUTTING_DOWN => Reason::SERVER_UNAVAILABLE,
            other => other,
        };
        let refusal = ConnAck {
            session_present: false,
            reason,
            properties,
        };
        (self.is_v5() || reason.return_code().is_some()).then_some(Packet::ConnAck(refusal))
    }
}
