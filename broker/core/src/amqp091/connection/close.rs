//! Closes channels and connections, at the client's request, after an error or by force.
//!
//! Invariants:
//! - a channel error releases only the resources of that channel;
//! - after `channel.close` or `connection.close`, only the closing handshake is sent;
//! - the side that started the close also closes the socket, unless it times out.

use warren_protocol::frame::Frame;
use warren_protocol::methods::{ChannelClose, ConnectionClose, ConnectionCloseOk};
use warren_protocol::{FrameKind, Method, ReplyCode, ShortStr, reply_text};

use super::flow::publishes;
use crate::amqp091::Session;
use crate::amqp091::channel::Mode;
use crate::amqp091::channel::table::ChannelSlot;
use crate::amqp091::fault::{Fault, unexpected_method};
use crate::amqp091::publish::PUBLISH;
use crate::client::{Lifecycle as _, Phase};
use crate::discards::Discard;
use crate::endpoint::context::StepContext;
use crate::endpoint::rejections::Rejection;
use crate::exception::Scope;

impl Session {
    /// Reports an error, and closes the channel or the connection, depending on the error's scope.
    pub(crate) fn fail_on(&mut self, channel: u16, fault: &Fault, cx: &mut StepContext<'_, '_>) {
        let text = &fault.exception.text;
        match fault.ids == PUBLISH && self.conn.is_open() {
            true => self
                .conn
                .endpoint
                .count_rejected(Rejection::Invalid, 1, text),
            false => self.conn.note_refusal(Rejection::Handshake, text),
        }
        match (fault.exception.scope, channel) {
            (Scope::Channel, 1..) => self.fail_channel(channel, fault, cx),
            (Scope::Channel, 0) | (Scope::Connection, _) => self.fail_connection(fault, cx),
        }
    }

    fn fail_channel(&mut self, number: u16, fault: &Fault, cx: &mut StepContext<'_, '_>) {
        let mut counts_losses = false;
        if let Some(channel) = self.channels.open_mut(number) {
            counts_losses = matches!(channel.mode, Mode::Plain);
            channel.release(&mut self.conn, cx);
        }
        let text = reply_text(fault.exception.code, &fault.exception.text);
        let close = ChannelClose {
            reply_code: fault.exception.code.code(),
            reply_text: ShortStr::truncated(&text),
            class_id: fault.ids.0,
            method_id: fault.ids.1,
        };
        close.encode_frame(number, self.conn.out());
        self.channels
            .set(number, ChannelSlot::Closing { counts_losses });
    }

    pub(crate) fn fail_connection(&mut self, fault: &Fault, cx: &mut StepContext<'_, '_>) {
        match self.conn.phase {
            Phase::Closing { .. } | Phase::Finished => return,
            // The closing handshake is already complete.
            Phase::Leaving { .. } => {
                self.conn.phase = Phase::Finished;
                return;
            }
            Phase::Handshake(_) | Phase::Open | Phase::Draining { .. } => {}
        }
        self.conn.notify_blocked();
        self.release_and_count(cx);
        let text = reply_text(fault.exception.code, &fault.exception.text);
        let close = ConnectionClose {
            reply_code: fault.exception.code.code(),
            reply_text: ShortStr::truncated(&text),
            class_id: fault.ids.0,
            method_id: fault.ids.1,
        };
        close.encode_frame(0, self.conn.out());
        let deadline = self.conn.close_deadline(cx.now);
        let discards_input = false;
        self.conn.phase = Phase::Closing {
            deadline,
            discards_input,
        };
    }

    /// Releases the session, and counts the messages without confirms that it has not read. They
    /// arrive while the server waits for connection.close-ok.
    fn release_and_count(&mut self, cx: &mut StepContext<'_, '_>) {
        let (all, mut numbers) = (self.channels.iter(), self.channels.counting_losses());
        for channel in all.filter(|it| matches!(it.mode, Mode::Plain)) {
            numbers.push(channel.number);
            if channel.awaits_unread_content(self.conn.has_deferred()) {
                self.conn.endpoint.counters().discards[Discard::PublishFailed] += 1;
            }
        }
        self.release_all(cx);
        for number in numbers {
            let counts_losses = true;
            self.channels
                .set(number, ChannelSlot::Closing { counts_losses });
        }
    }

    /// Answers the client's connection.close, and leaves it to the client to close the socket.
    pub(crate) fn send_close_ok(&mut self, cx: &mut StepContext<'_, '_>) {
        self.release_all(cx);
        ConnectionCloseOk.encode_frame(0, self.conn.out());
        let deadline = self.conn.close_deadline(cx.now);
        self.conn.phase = Phase::Leaving { deadline };
    }

    /// Sends the confirms that are due, and releases all channels.
    pub(crate) fn release_channels(&mut self, cx: &mut StepContext<'_, '_>) {
        self.flush_confirms();
        self.conn.release_consumers(cx);
        for channel in self.channels.iter_mut() {
            channel.release(&mut self.conn, cx);
        }
        self.channels.clear();
    }

    /// Handles a frame on channel 0 of an open connection.
    pub(crate) fn connection_frame(
        &mut self,
        frame: &Frame<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        if frame.kind != FrameKind::Method {
            let text = "expected method frame, got non method frame instead";
            return Err(Fault::new(ReplyCode::UnexpectedFrame, text));
        }
        let method = Method::parse(frame.payload)?;
        match &method {
            Method::ConnectionClose(_) => {
                self.begin_drain(cx);
                Ok(())
            }
            Method::ConnectionCloseOk(_) => Ok(()),
            Method::ConnectionUpdateSecret(update) => {
                self.renew(update.new_secret.as_bytes(), cx);
                Ok(())
            }
            other if other.ids().0 == 10 => {
                let text = "unexpected method in connection state running";
                Err(Fault::new(ReplyCode::ChannelError, text).of(other.ids()))
            }
            other => Err(unexpected_method(other).of(other.ids())),
        }
    }

    /// Handles a frame that arrives after the server has sent connection.close.
    pub(crate) fn closing_frame(&mut self, frame: &Frame<'_>) {
        if frame.kind != FrameKind::Method {
            return;
        }
        if frame.channel != 0 {
            let slot = self.channels.get_mut(frame.channel);
            let is_counted = matches!(
                slot,
                Some(ChannelSlot::Closing {
                    counts_losses: true
                })
            );
            let is_lost = is_counted && publishes(frame);
            self.conn.endpoint.counters().discards[Discard::PublishFailed] += u64::from(is_lost);
            return;
        }
        match Method::parse(frame.payload) {
            // Both sides are closing. The client's close-ok is still to come.
            Ok(Method::ConnectionClose(_)) => {
                ConnectionCloseOk.encode_frame(0, self.conn.out());
            }
            Ok(Method::ConnectionCloseOk(_)) => self.conn.phase = Phase::Finished,
            _ => {}
        }
    }
}
