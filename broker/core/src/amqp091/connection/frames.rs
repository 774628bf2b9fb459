//! Splits the input into frames and dispatches them to channels.
//!
//! Invariants:
//! - the frames of a channel are handled in order, even if some had to be held;
//! - a large body frame is consumed as it arrives, so that the driver's buffer stays small.

use warren_protocol::frame::{self, Frame};
use warren_protocol::hot::{self, Hot};
use warren_protocol::limits::{FRAME_END, FRAME_HEAD_BYTES};
use warren_protocol::methods::{ChannelCloseOk, ChannelOpenOk};
use warren_protocol::{DecodeError, FrameKind, FrameSnippet, Method, ReplyCode};

use super::ConnectionState;
use super::flow::{is_request, publishes};
use crate::amqp091::Session;
use crate::amqp091::channel::remote_lookup::named_queue;
use crate::amqp091::channel::table::ChannelSlot;
use crate::amqp091::channel::{Channel, Handled, Mode, Wait};
use crate::amqp091::fault::Fault;
use crate::client::{Lifecycle as _, Phase};
use crate::discards::Discard;
use crate::endpoint::context::StepContext;
use crate::endpoint::flow::quotas::Stores;
use crate::endpoint::producer::Publish;
use crate::shard::input::Verdict;
use warren_protocol::ContentHeader;

/// An incomplete body frame is consumed in parts once this many of its bytes have arrived.
const PARTIAL_FRAME_BYTES: usize = 2048;

/// The class and method ids of `tx.commit`.
const COMMIT: [u8; 4] = [0, 90, 0, 20];

/// A body frame whose first part has been consumed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartialFrame {
    pub(super) channel: u16,
    pub(super) bytes_left: usize,
}

impl Session {
    /// Whether publishes must stay unread, because of an alarm or stale definitions.
    #[inline]
    fn holds_publishers(&self, cx: &StepContext<'_, '_>) -> bool {
        self.conn.endpoint.must_block_content(cx) && matches!(self.conn.phase, Phase::Open)
    }

    /// Whether the frame is part of a publish that may have to stay unread.
    #[inline]
    fn may_hold_frame(&self, frame: &Frame<'_>, cx: &StepContext<'_, '_>) -> bool {
        let endpoint = &self.conn.endpoint;
        (endpoint.must_block_content(cx) || endpoint.is_over_quota(cx.now))
            && self.conn.is_open()
            && publishes(frame)
    }

    /// Returns true if that frame must stay unread. `behind` is the input after it. A quota holds
    /// only the first frame, and needs the message's headers to find its queues.
    #[cold]
    fn hold_frame(
        &mut self,
        frame: &Frame<'_>,
        behind: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        let endpoint = &mut self.conn.endpoint;
        if !endpoint.must_block_content(cx) {
            let method = (frame.kind == FrameKind::Method).then(|| Method::parse(frame.payload));
            let Some(Ok(Method::BasicPublish(method))) = method else {
                return false;
            };
            let publish = Publish {
                exchange: method.exchange.as_bytes(),
                routing_key: method.routing_key.as_bytes(),
                ..Publish::default()
            };
            let next = match frame::parse(behind, self.conn.wire.frame_max) {
                Ok(None) => return true,
                next => next.ok().flatten().map(|it| it.0),
            };
            let header =
                next.filter(|it| (it.kind, it.channel) == (FrameKind::Header, frame.channel));
            let holds = match header.and_then(|it| ContentHeader::parse(it.payload).ok()) {
                Some(header) => endpoint.quota_holds(&publish, header.properties, cx),
                // Another channel's frame is in between, so the message may go to any queue.
                None => endpoint.quota_holds_copies(&[], Stores::Message, cx.now),
            };
            if !holds {
                return false;
            }
        }
        endpoint.block_publish(cx);
        true
    }

    /// Whether the frame begins a publish that has to wait for an import.
    #[cold]
    fn awaits_import(&mut self, frame: &Frame<'_>, cx: &StepContext<'_, '_>) -> bool {
        let is_method = frame.kind == FrameKind::Method && self.conn.is_open();
        matches!(
            is_method.then(|| Method::parse(frame.payload)),
            Some(Ok(Method::BasicPublish(it)))
                if self.conn.endpoint.awaits_import(it.exchange.as_bytes(), cx)
        )
    }

    /// Whether requests that depend on the definitions must wait, because those are stale.
    #[inline]
    fn holds_requests(&self, cx: &StepContext<'_, '_>) -> bool {
        cx.is_stale() && matches!(self.conn.phase, Phase::Open)
    }

    /// Whether the answer to a frame depends on the definitions. A commit checks that the queues of
    /// its messages still exist.
    pub(super) fn reads_definitions(&mut self, frame: &Frame<'_>) -> bool {
        let commits = frame.kind == FrameKind::Method && frame.payload == COMMIT;
        let mode = self.channels.open_mut(frame.channel).map(|it| &it.mode);
        is_request(frame)
            || (commits && matches!(mode, Some(Mode::Transaction(it)) if it.messages > 0))
    }

    /// Handles the complete frames in the input, and returns the number of bytes consumed.
    pub(crate) fn handle_frames(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
        let mut at = 0;
        if self.wants_preamble() {
            at = self.preamble(input, cx);
            if at == 0 {
                return 0;
            }
        }
        loop {
            if !self.may_read(cx) {
                return at;
            }
            let rest = &input[at..];
            if rest.is_empty() {
                return at;
            }
            if self.partial_frame.is_some() {
                if self.holds_publishers(cx) {
                    self.conn.endpoint.block_publish(cx);
                    return at;
                }
                at += self.continue_body(rest, cx);
                continue;
            }
            match frame::parse(rest, self.conn.wire.frame_max) {
                Ok(Some((frame, used)))
                    if self.may_hold_frame(&frame, cx)
                        && self.hold_frame(&frame, &rest[used..], cx) =>
                {
                    return at;
                }
                Ok(Some((frame, _)))
                    if cx.env.topology.has_unfinished_imports()
                        && self.awaits_import(&frame, cx) =>
                {
                    return at;
                }
                Ok(Some((frame, _)))
                    if self.holds_requests(cx) && self.reads_definitions(&frame) =>
                {
                    self.conn.endpoint.block_request(cx);
                    return at;
                }
                Ok(Some((frame, used))) => {
                    let (raw, behind) = rest.split_at(used);
                    at += used + self.handle_frame(&frame, raw, behind, cx);
                }
                Ok(None) => {
                    let cut = self.begin_partial_frame(rest, cx);
                    if cut == 0 {
                        return at;
                    }
                    at += cut;
                }
                Err(error) => {
                    self.framing_lost(error, cx);
                    return input.len();
                }
            }
        }
    }

    /// Handles a frame and any error from it. Returns the number of bytes of `behind` that it
    /// consumed.
    pub(super) fn handle_frame(
        &mut self,
        frame: &Frame<'_>,
        raw: &[u8],
        behind: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> usize {
        match self.frame(frame, raw, behind, cx) {
            Ok(used) => used,
            Err(fault) => {
                self.fail_on(frame.channel, &fault, cx);
                0
            }
        }
    }

    /// Sends channel.close-ok for a channel that has been released.
    pub(crate) fn channel_closed(&mut self, number: u16) {
        ChannelCloseOk.encode_frame(number, self.conn.out());
        self.channels.set(number, ChannelSlot::Closed);
        self.conn.wire.close_ok_unsent = true;
    }

    #[inline]
    fn frame(
        &mut self,
        frame: &Frame<'_>,
        raw: &[u8],
        behind: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<usize, Fault> {
        match &self.conn.phase {
            Phase::Open | Phase::Draining { .. } => {}
            Phase::Handshake(_) => return self.handshake_frame(frame, cx).map(|()| 0),
            Phase::Closing { .. } => {
                self.closing_frame(frame);
                return Ok(0);
            }
            Phase::Leaving { .. } | Phase::Finished => return Ok(0),
        }
        if frame.kind == FrameKind::Heartbeat {
            return Ok(0);
        }
        if frame.channel == 0 {
            return self.connection_frame(frame, cx).map(|()| 0);
        }
        match self.channels.get_mut(frame.channel) {
            Some(ChannelSlot::Open(channel)) => {
                if channel.is_held() {
                    channel.hold_new(frame, raw, &mut self.conn, cx);
                    return Ok(0);
                }
                let conn = &mut self.conn;
                let (used, handled) = channel_frame(channel, frame, behind, conn, cx)?;
                match handled {
                    Handled::Yes => {}
                    Handled::Later => channel.hold_new(frame, raw, conn, cx),
                    Handled::Closed => self.channel_closed(frame.channel),
                }
                if let Some(channel) = self.channels.open_mut(frame.channel)
                    && matches!(
                        channel.wait.as_deref(),
                        Some(Wait::Publishes | Wait::Commit { .. })
                    )
                {
                    self.conn.await_publishes(frame.channel);
                }
                Ok(used)
            }
            Some(ChannelSlot::Closing { counts_losses }) => {
                if *counts_losses && frame.kind == FrameKind::Method && publishes(frame) {
                    self.conn.endpoint.counters().discards[Discard::PublishFailed] += 1;
                }
                self.closing_channel_frame(frame);
                Ok(0)
            }
            Some(ChannelSlot::Closed) => {
                if !self.is_late(frame) {
                    self.open_channel(frame, cx)?;
                }
                Ok(0)
            }
            None => self.open_channel(frame, cx).map(|()| 0),
        }
    }

    /// On a channel that the server has closed, everything except close and close-ok is ignored.
    fn closing_channel_frame(&mut self, frame: &Frame<'_>) {
        if frame.kind != FrameKind::Method {
            return;
        }
        match Method::parse(frame.payload) {
            Ok(Method::ChannelClose(_)) => {
                ChannelCloseOk.encode_frame(frame.channel, self.conn.out());
            }
            Ok(Method::ChannelCloseOk(_)) => self.channels.set(frame.channel, ChannelSlot::Closed),
            _ => {}
        }
    }

    /// Whether the client may have sent a frame before it knew that the channel was closed. That is
    /// true of every frame that arrives before the client can have read close-ok, of content
    /// frames, and of acknowledgements, which consumers send from their own threads.
    fn is_late(&mut self, frame: &Frame<'_>) -> bool {
        if frame.kind != FrameKind::Method {
            return true;
        }
        match Method::parse(frame.payload) {
            Ok(Method::ChannelOpen(_)) => false,
            Ok(Method::ChannelClose(_)) => {
                ChannelCloseOk.encode_frame(frame.channel, self.conn.out());
                true
            }
            Ok(
                Method::ChannelCloseOk(_)
                | Method::BasicAck(_)
                | Method::BasicNack(_)
                | Method::BasicReject(_),
            ) => true,
            _ => self.conn.wire.close_ok_unsent,
        }
    }

    fn open_channel(
        &mut self,
        frame: &Frame<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        let number = frame.channel;
        let opens = frame.kind == FrameKind::Method
            && matches!(Method::parse(frame.payload)?, Method::ChannelOpen(_));
        if !opens {
            let fault = Fault::new(ReplyCode::ChannelError, "expected 'channel.open'");
            let ids = Method::parse(frame.payload).map_or((0, 0), |method| method.ids());
            return Err(fault.of(ids));
        }
        let max = self.conn.wire.channel_max;
        let count = self.channels.taken(usize::from(max));
        if count >= usize::from(max) {
            let text = format!(
                "number of channels opened ({count}) has reached the negotiated channel_max ({max})"
            );
            return Err(Fault::new(ReplyCode::NotAllowed, text).of((20, 10)));
        }
        let checked = self.conn.admit_channel(self.channels.iter().count(), cx);
        let permit = checked.map_err(|refusal| Fault::from(refusal).of((20, 10)))?;
        self.conn.endpoint.counters().channels_opened += 1;
        let incarnation = self.conn.incarnation();
        let mut channel = Box::new(Channel::new(number, incarnation, &self.conn.options));
        channel.permit = permit;
        self.channels.set(number, ChannelSlot::Open(channel));
        self.conn.announce_channel(number, cx);
        ChannelOpenOk.encode_frame(number, self.conn.out());
        Ok(())
    }

    /// Handles a channel's held frames after its wait has ended.
    pub(crate) fn replay(&mut self, number: u16, cx: &mut StepContext<'_, '_>) {
        let Some(channel) = self.channels.open_mut(number) else {
            return;
        };
        if channel.wait.is_some() || channel.held.is_empty() {
            return;
        }
        let held = std::mem::take(&mut channel.held);
        self.conn.buffered.held_bytes -= held.len();
        self.replay_frames(number, &held, cx);
    }

    /// Handles the held frames of one channel. Frames that must still wait are held again.
    pub(crate) fn replay_frames(&mut self, number: u16, held: &[u8], cx: &mut StepContext<'_, '_>) {
        self.conn.endpoint.publisher.begin(held.len());
        let mut rest = held;
        while !rest.is_empty() {
            let Ok(Some((frame, used))) = frame::parse(rest, self.conn.wire.frame_max) else {
                return;
            };
            // An alarm does not block frames that were read before it began.
            if cx.is_stale() && publishes(&frame) {
                self.conn.endpoint.wait_for_definitions(cx);
            } else if cx.is_stale() && self.reads_definitions(&frame) {
                self.conn.endpoint.block_request(cx);
            }
            // Publishes stay held at the limit on publishes in flight, because a few bytes of a
            // broadcast can become megabytes of batches.
            let endpoint = &self.conn.endpoint;
            let is_slowed = endpoint.is_paused_by_queue() || endpoint.publisher.is_at_limit();
            let keep = endpoint.flow.stale.is_some()
                || is_slowed && (publishes(&frame) || frame.payload == COMMIT);
            if let Some(channel) = self.channels.open_mut(number)
                && (keep || channel.wait.is_some())
            {
                channel.hold(rest, &mut self.conn);
                return;
            }
            let (raw, behind) = rest.split_at(used);
            let used = self.handle_frame(&frame, raw, behind, cx);
            rest = &behind[used..];
            // A frame that is held again has not been consumed.
            if let Some(channel) = self.channels.open_mut(number)
                && channel.held.is_empty()
            {
                channel.producer.lookups.advance(raw.len() + used);
            }
        }
    }

    /// Closes the connection because the input can no longer be split into frames.
    fn framing_lost(&mut self, error: DecodeError, cx: &mut StepContext<'_, '_>) {
        if !matches!(self.conn.phase, Phase::Closing { .. }) {
            self.fail_on(0, &error.into(), cx);
        }
        if let Phase::Closing { discards_input, .. } = &mut self.conn.phase {
            *discards_input = true;
        }
    }

    /// Consumes the start of an incomplete body frame if it is large enough, and returns the number
    /// of bytes consumed.
    fn begin_partial_frame(&mut self, rest: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
        let Some((head, part)) = rest.split_first_chunk::<FRAME_HEAD_BYTES>() else {
            return 0;
        };
        let [kind, c0, c1, size @ ..] = *head;
        let number = u16::from_be_bytes([c0, c1]);
        let size = u32::from_be_bytes(size) as usize;
        if kind != FrameKind::Body as u8 || part.len() < PARTIAL_FRAME_BYTES {
            return 0;
        }
        match self.channels.get_mut(number) {
            Some(ChannelSlot::Open(channel)) => {
                let missing = channel.content.as_ref().and_then(|c| c.bytes_missing());
                // An unexpected body frame is handled when it is complete.
                if channel.is_held()
                    || missing.is_none_or(|missing| missing < size)
                    || channel.content_awaits_decision(None, &mut self.conn, cx)
                {
                    return 0;
                }
            }
            Some(ChannelSlot::Closing { .. } | ChannelSlot::Closed) => {}
            None if matches!(self.conn.phase, Phase::Closing { .. }) => {}
            None => return 0,
        }
        let part = &part[..part.len().min(size)];
        self.partial_frame = Some(PartialFrame {
            channel: number,
            bytes_left: size,
        });
        FRAME_HEAD_BYTES + self.continue_body(part, cx)
    }

    /// Consumes the next received part of an incomplete body frame.
    fn continue_body(&mut self, rest: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
        let Some(cut) = &mut self.partial_frame else {
            return 0;
        };
        let number = cut.channel;
        if cut.bytes_left == 0 {
            self.partial_frame = None;
            return self.end_partial_frame(number, rest, cx);
        }
        let piece = &rest[..rest.len().min(cut.bytes_left)];
        cut.bytes_left -= piece.len();
        if let Some(channel) = self.channels.open_mut(number)
            && let Err(fault) = channel.body_bytes(piece, &mut self.conn)
        {
            self.fail_on(number, &fault, cx);
        }
        piece.len()
    }

    fn end_partial_frame(
        &mut self,
        number: u16,
        rest: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> usize {
        let found = rest[0];
        if found != FRAME_END {
            let error = DecodeError::FrameEnd {
                kind: FrameKind::Body as u8,
                found,
                payload: FrameSnippet::new(&[]),
            };
            self.framing_lost(error, cx);
            return rest.len();
        }
        if let Some(channel) = self.channels.open_mut(number)
            && let Err(fault) = channel.publish_if_whole(&mut self.conn, cx)
        {
            self.fail_on(number, &fault, cx);
        }
        1
    }
}

/// Handles a frame of an open channel that is not waiting. Returns the number of following bytes
/// that were consumed with it.
#[inline]
fn channel_frame(
    channel: &mut Channel,
    frame: &Frame<'_>,
    behind: &[u8],
    conn: &mut ConnectionState,
    cx: &mut StepContext<'_, '_>,
) -> Result<(usize, Handled), Fault> {
    if frame.kind != FrameKind::Method || channel.content.is_some() {
        if channel.content_awaits_decision(Some(frame), conn, cx)
            || channel.header_must_catch_up(frame, conn, cx)
        {
            return Ok((0, Handled::Later));
        }
        channel.content_frame(frame.kind, frame.payload, conn, cx)?;
        return Ok((0, Handled::Yes));
    }
    let settled = |result: Result<(), Fault>, ids| {
        result
            .map(|()| (0, Handled::Yes))
            .map_err(|fault| fault.of(ids))
    };
    match hot::parse(frame.payload) {
        Some(Hot::Publish(publish)) => channel.publish_frame(&publish, behind, conn, cx),
        Some(Hot::Ack(ack)) => {
            let verdict = Verdict::Ack;
            let result = channel.settle(ack.delivery_tag, ack.multiple, verdict, conn, cx);
            settled(result, (60, 80))
        }
        Some(Hot::Nack(nack)) => {
            let verdict = if nack.requeue {
                Verdict::Requeue { failed: false }
            } else {
                Verdict::Reject
            };
            let result = channel.settle(nack.delivery_tag, nack.multiple, verdict, conn, cx);
            settled(result, (60, 120))
        }
        Some(Hot::Reject(reject)) => {
            let verdict = if reject.requeue {
                Verdict::Requeue { failed: true }
            } else {
                Verdict::Reject
            };
            let result = channel.settle(reject.delivery_tag, false, verdict, conn, cx);
            settled(result, (60, 90))
        }
        None => {
            let method = Method::parse(frame.payload)?;
            if let Some(queue) = named_queue(&method)
                && (channel.read_awaits_decision(&method, conn, cx)
                    || channel.must_catch_up(queue, conn, cx))
            {
                return Ok((0, Handled::Later));
            }
            if let Method::QueueDeclare(declare) = &method
                && channel.must_wait_for_name(declare.queue.as_bytes(), conn, cx)
            {
                return Ok((0, Handled::Later));
            }
            let handled = channel
                .method(&method, conn, cx)
                .map_err(|fault| fault.of(method.ids()))?;
            Ok((0, handled))
        }
    }
}
