//! `basic.publish`: assembles a message from its frames and passes it to the channel's producer.
//!
//! Invariants:
//! - a message whose frames are contiguous in the input is copied only into its batch;
//! - a publish has no effect until it is complete and has passed all checks;
//! - `basic.return` is sent before the confirm.

pub(super) mod confirms;
pub(super) mod transaction;

use bytes::BytesMut;
use warren_protocol::frame::{self, Frame};
use warren_protocol::hot::{self, Return};
use warren_protocol::methods::BasicPublish;
use warren_protocol::{
    ContentHeader, FrameKind, Properties, Property, ReplyCode, ShortString, content,
};

use super::channel::{Channel, Handled, Mode};
use super::connection::ConnectionState;
use super::fault::Fault;
use crate::client::memory_budget::CHECK_MILLIS;
use crate::endpoint::context::StepContext;
use crate::endpoint::flow::quotas::Stores;
use crate::endpoint::producer::Publish;
use crate::exception::Exception;
use crate::message::native_frames;

/// Class and method id of basic.publish.
pub(crate) const PUBLISH: (u16, u16) = (60, 40);

/// A publish whose frames have not all arrived.
#[derive(Debug)]
pub(crate) struct PartialMessage {
    exchange: ShortString,
    routing_key: ShortString,
    mandatory: bool,
    immediate: bool,
    unreachable: bool,
    /// The content of the [`native_frames`].
    native: Vec<u8>,
    /// The body so far, or `None` until the header has arrived.
    body: Option<Body>,
}

#[derive(Debug)]
struct Body {
    properties: Vec<u8>,
    bytes: BytesMut,
    size: usize,
}

impl PartialMessage {
    /// The bytes that are buffered.
    pub(crate) fn bytes(&self) -> usize {
        self.body.as_ref().map_or(0, |body| body.bytes.len())
    }

    /// The number of body bytes that are still missing, or `None` before the header.
    pub(crate) fn bytes_missing(&self) -> Option<usize> {
        let body = self.body.as_ref()?;
        Some(body.size - body.bytes.len())
    }
}

impl Channel {
    /// Handles basic.publish. `rest` is the input after its frame. Returns the number of bytes of
    /// `rest` that were consumed as its content, which is 0 if the publish has to wait.
    #[inline]
    pub(crate) fn publish_frame(
        &mut self,
        publish: &BasicPublish<'_>,
        rest: &[u8],
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(usize, Handled), Fault> {
        let key = publish.routing_key.as_bytes();
        let names_queues = conn.endpoint.names_queue(publish.exchange.as_bytes(), cx);
        if names_queues && self.must_catch_up(key, conn, cx) {
            return Ok((0, Handled::Later));
        }
        let whole = whole_content(self.number, rest, conn.wire.frame_max);
        if conn.endpoint.asks_backend() {
            let properties = whole.as_ref().map_or(Properties::EMPTY, |it| it.properties);
            let (endpoint, address) = (&mut conn.endpoint, (publish.exchange.as_bytes(), key));
            if endpoint.publish_awaits_decision(address, properties, cx) {
                return Ok((0, Handled::Later));
            }
        }
        let Some(whole) = whole else {
            check_before_body(publish, conn, cx)?;
            let named = (key, Properties::EMPTY);
            self.content = Some(Box::new(PartialMessage {
                exchange: publish.exchange.to_short_string(),
                routing_key: publish.routing_key.to_short_string(),
                mandatory: publish.mandatory,
                immediate: publish.immediate,
                unreachable: names_queues
                    && self
                        .producer
                        .lookups
                        .is_unreachable(named, &conn.endpoint, cx),
                native: Vec::new(),
                body: None,
            }));
            return Ok((0, Handled::Yes));
        };
        let properties = whole.properties;
        if names_queues
            && properties.has(Property::Headers)
            && self.extra_keys_must_catch_up(properties, conn, cx)
        {
            return Ok((0, Handled::Later));
        }
        conn.endpoint
            .check_size(whole.body.len() as u64)
            .map_err(publish_fault)?;
        if publish.immediate {
            return Err(immediate_fault());
        }
        let publish = Publish {
            exchange: publish.exchange.as_bytes(),
            routing_key: publish.routing_key.as_bytes(),
            mandatory: publish.mandatory,
            unreachable: names_queues
                && self
                    .producer
                    .lookups
                    .is_unreachable((key, properties), &conn.endpoint, cx),
            native: &[],
            stores: Stores::OnlyCopies,
        };
        self.publish(&publish, whole.properties, whole.body, conn, cx)?;
        Ok((whole.frame_bytes, Handled::Yes))
    }

    /// Whether the next frame of the current publish has to wait for a backend's decision.
    #[inline]
    pub(crate) fn content_awaits_decision(
        &self,
        frame: Option<&Frame<'_>>,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        let Some(content) = self
            .content
            .as_deref()
            .filter(|_| conn.endpoint.asks_backend())
        else {
            return false;
        };
        let properties = match (&content.body, frame) {
            (Some(body), _) => Properties::from_raw(&body.properties),
            (None, Some(frame)) => {
                ContentHeader::parse(frame.payload).map_or(Properties::EMPTY, |it| it.properties)
            }
            (None, None) => Properties::EMPTY,
        };
        let address = (content.exchange.as_bytes(), content.routing_key.as_bytes());
        conn.endpoint
            .publish_awaits_decision(address, properties, cx)
    }

    /// Whether the header of the current publish names an unknown queue that may exist on another
    /// node.
    pub(crate) fn header_must_catch_up(
        &mut self,
        frame: &Frame<'_>,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        let begun = self.content.as_ref();
        let names_queues =
            begun.is_some_and(|it| conn.endpoint.names_queue(it.exchange.as_bytes(), cx));
        if frame.kind != FrameKind::Header || !names_queues {
            return false;
        }
        let header = ContentHeader::parse(frame.payload);
        let properties = header.map_or(Properties::EMPTY, |header| header.properties);
        if !properties.has(Property::Headers) {
            return false;
        }
        if self.extra_keys_must_catch_up(properties, conn, cx) {
            return true;
        }
        let unreachable =
            self.producer
                .lookups
                .is_unreachable((b"", properties), &conn.endpoint, cx);
        if let Some(content) = &mut self.content {
            content.unreachable |= unreachable;
        }
        false
    }

    /// Handles the header or a body frame of the current publish.
    pub(crate) fn content_frame(
        &mut self,
        kind: FrameKind,
        payload: &[u8],
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        let Some(content) = self.content.as_deref_mut() else {
            return Err(unexpected(
                "expected method frame, got non method frame instead",
            ));
        };
        match (&mut content.body, kind) {
            (None, FrameKind::Header) => {
                let header = ContentHeader::parse(payload)?;
                if header.class_id != content::CLASS_BASIC {
                    let text = format!(
                        "expected content header for class 60, got one for class {} instead",
                        header.class_id
                    );
                    return Err(unexpected(text).of(PUBLISH));
                }
                if let Err(error) = conn.endpoint.check_size(header.body_size) {
                    self.content = None;
                    return Err(publish_fault(error));
                }
                conn.endpoint
                    .flow
                    .check_by(cx.now.plus_millis(CHECK_MILLIS));
                content.body = Some(Body {
                    properties: header.properties.as_bytes().to_vec(),
                    bytes: BytesMut::new(),
                    size: header.body_size as usize,
                });
            }
            (None, FrameKind::Body)
                if conn.wire.has_native_frames
                    && content.native.len() + payload.len() <= native_frames::BYTES_MAX =>
            {
                content.native.extend_from_slice(payload);
            }
            (None, _) => {
                return Err(unexpected(
                    "expected content header for class 60, got non content header frame instead",
                )
                .of(PUBLISH));
            }
            (Some(_), FrameKind::Body) => self.body_bytes(payload, conn)?,
            (Some(_), _) => {
                return Err(unexpected(
                    "expected content body, got non content body frame instead",
                )
                .of(PUBLISH));
            }
        }
        self.publish_if_whole(conn, cx)
    }

    /// Appends a part of a body, which may be less than a frame.
    pub(crate) fn body_bytes(
        &mut self,
        piece: &[u8],
        conn: &mut ConnectionState,
    ) -> Result<(), Fault> {
        let Some(body) = self.content.as_mut().and_then(|c| c.body.as_mut()) else {
            return Ok(());
        };
        if body.bytes.len() + piece.len() > body.size {
            let text = format!("expected content body of {} bytes, got more", body.size);
            return Err(unexpected(text).of(PUBLISH));
        }
        Ok(conn.append_content(&mut body.bytes, piece, body.size)?)
    }

    /// Publishes the message if its body is complete.
    pub(crate) fn publish_if_whole(
        &mut self,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        if self.content.as_ref().and_then(|c| c.bytes_missing()) != Some(0) {
            return Ok(());
        }
        let Some(content) = self.content.take() else {
            return Ok(());
        };
        let Some(body) = &content.body else {
            return Ok(());
        };
        conn.free_collected(body.bytes.len());
        if content.immediate {
            return Err(immediate_fault());
        }
        let publish = Publish {
            exchange: content.exchange.as_bytes(),
            routing_key: content.routing_key.as_bytes(),
            mandatory: content.mandatory,
            unreachable: content.unreachable,
            native: &content.native,
            stores: Stores::OnlyCopies,
        };
        let properties = Properties::from_raw(&body.properties);
        self.publish(&publish, properties, &body.bytes, conn, cx)
    }

    /// Publishes a complete message, or keeps it for the commit.
    fn publish(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        body: &[u8],
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        let reply_to = self.reply.as_deref().map(|it| &it.address);
        let rewritten = conn
            .endpoint
            .validate(publish, properties, reply_to, cx)
            .map_err(publish_fault)?;
        let properties = rewritten
            .as_deref()
            .map_or(properties, Properties::from_raw);
        if matches!(self.mode, Mode::Transaction(_)) {
            let kept = self.publish_at_commit(publish, properties, body, conn, cx);
            return kept.map_err(|fault| fault.of(PUBLISH));
        }
        let seq = self.issue();
        let routed = self
            .producer
            .publish(publish, properties, body, seq, &mut conn.endpoint, cx)
            .map_err(publish_fault)?;
        if conn.endpoint.has_tracer() {
            let confirm = match &mut self.mode {
                Mode::Confirm(confirms) => seq.map(|seq| (&mut confirms.tracker.spans, seq)),
                Mode::Plain | Mode::Transaction(_) => None,
            };
            conn.endpoint
                .start_publish_span(publish, (properties, body), routed, confirm);
        }
        if routed.is_returned {
            write_return(conn, self.number, publish, properties, body);
        }
        if routed.batches != 1
            && let (Mode::Confirm(confirms), Some(seq)) = (&mut self.mode, seq)
        {
            confirms.tracker.routed(seq, routed);
            if routed.batches == 0 {
                self.confirms_changed(conn);
            }
        }
        Ok(())
    }

    /// Assigns a publish its number, if the channel's mode needs its outcome.
    #[inline]
    pub(crate) fn issue(&mut self) -> Option<u64> {
        match &mut self.mode {
            Mode::Plain => None,
            Mode::Confirm(confirms) => Some(confirms.tracker.issue()),
            Mode::Transaction(transaction) => {
                transaction.next += 1;
                Some(transaction.next)
            }
        }
    }
}

/// The content of a publish that is completely at the start of the input.
struct WholeContent<'a> {
    properties: Properties<'a>,
    body: &'a [u8],
    /// The size of all its frames.
    frame_bytes: usize,
}

/// The content at the start of `rest`, if it is complete, valid and in at most one body frame.
/// [`Channel::content_frame`] handles all other cases.
#[inline]
fn whole_content(channel: u16, rest: &[u8], frame_max: u32) -> Option<WholeContent<'_>> {
    let (header_frame, header_bytes) = frame::parse(rest, frame_max).ok()??;
    if header_frame.kind != FrameKind::Header || header_frame.channel != channel {
        return None;
    }
    let header = ContentHeader::parse(header_frame.payload).ok()?;
    if header.class_id != content::CLASS_BASIC {
        return None;
    }
    let properties = header.properties;
    if header.body_size == 0 {
        return Some(WholeContent {
            properties,
            body: &[],
            frame_bytes: header_bytes,
        });
    }
    let (body_frame, body_bytes) = frame::parse(&rest[header_bytes..], frame_max).ok()??;
    let fits = body_frame.kind == FrameKind::Body
        && body_frame.channel == channel
        && body_frame.payload.len() as u64 == header.body_size;
    fits.then_some(WholeContent {
        properties,
        body: body_frame.payload,
        frame_bytes: header_bytes + body_bytes,
    })
}

/// Checks a publish before its body is buffered, so that a client without the write permission
/// cannot use memory.
#[cold]
fn check_before_body(
    publish: &BasicPublish<'_>,
    conn: &mut ConnectionState,
    cx: &mut StepContext<'_, '_>,
) -> Result<(), Fault> {
    let publish = Publish {
        exchange: publish.exchange.as_bytes(),
        routing_key: publish.routing_key.as_bytes(),
        mandatory: publish.mandatory,
        unreachable: false,
        native: &[],
        stores: Stores::OnlyCopies,
    };
    let allowed = conn.endpoint.may_publish(&publish, Properties::EMPTY, cx);
    allowed.map(drop).map_err(publish_fault)
}

/// Writes `basic.return` for an unroutable message.
pub(crate) fn write_return(
    conn: &mut ConnectionState,
    channel: u16,
    publish: &Publish<'_>,
    properties: Properties<'_>,
    body: &[u8],
) {
    let returned = Return {
        reply_code: ReplyCode::NoRoute.code(),
        reply_text: ReplyCode::NoRoute.name().as_bytes(),
        exchange: publish.exchange,
        routing_key: publish.routing_key,
    };
    let frame_max = conn.wire.frame_max;
    let out = conn.out();
    hot::encode_return(out, channel, &returned);
    content::encode(out, channel, properties, body, frame_max);
}

fn unexpected(text: impl Into<String>) -> Fault {
    Fault::new(ReplyCode::UnexpectedFrame, text)
}

/// Names `basic.publish` as the method that caused the error.
#[cold]
pub(crate) fn publish_fault(error: Exception) -> Fault {
    Fault::from(error).of(PUBLISH)
}

fn immediate_fault() -> Fault {
    Fault::new(ReplyCode::NotImplemented, "immediate=true").of(PUBLISH)
}
