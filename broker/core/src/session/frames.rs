//! From bytes to frames to channels.
//!
//! Invariants:
//! - frames of one channel are handled in their order, also when some of them were held;
//! - a body that comes in pieces is taken piece by piece, so that the driver's buffer stays small.

use warren_protocol::frame::{self, Frame};
use warren_protocol::hot::{self, Hot};
use warren_protocol::limits::{FRAME_END, FRAME_HEAD_BYTES};
use warren_protocol::methods::{ChannelCloseOk, ChannelOpenOk};
use warren_protocol::{DecodeError, FrameKind, FrameSnippet, Method, ReplyCode};

use super::catch_up::named_queue;
use super::channel::{Channel, Handled, Mode, Wait};
use super::channels::Slot;
use super::common::{Common, Turn};
use super::fault::Fault;
use super::flow::{asks, publishes};
use super::{Phase, Session};
use crate::operations::limits;
use crate::shard::input::Verdict;

/// A body frame is taken in part when this much of it is there.
const CUT_BODY_BYTES: usize = 2048;

/// Unsent bytes beyond which nothing more is read, beside two of the largest messages: one that is
/// delivered whole, and one that comes back. Many clients write a message without reading
/// meanwhile, and would wait for this node as it waits for them.
const OUTBOX_BYTES_MAX: usize = 2 * 1024 * 1024;

/// `tx.commit`: class and method.
const COMMIT: [u8; 4] = [0, 90, 0, 20];

/// A body frame whose first part is taken.
#[derive(Clone, Copy, Debug)]
pub(super) struct CutBody {
    channel: u16,
    bytes_left: usize,
}

impl Session {
    /// Whether something has to end before more is read.
    #[inline]
    pub(super) fn is_stalled(&self) -> bool {
        let common = &self.common;
        common.is_held_up()
            || common.publisher.is_at_limit()
            || common.flow.held_bytes >= common.options.held_bytes_max
            || common.waits_for_others()
            || common.outbox.len() >= OUTBOX_BYTES_MAX && self.has_too_much_unsent()
    }

    #[cold]
    fn has_too_much_unsent(&self) -> bool {
        let largest = usize::try_from(self.common.options.max_message_size);
        let largest = largest.unwrap_or(usize::MAX);
        self.common.outbox.len() >= OUTBOX_BYTES_MAX.saturating_add(largest.saturating_mul(2))
    }

    /// Whether a publish has to wait where it is: for the end of an alarm, or for definitions.
    #[inline]
    fn holds_publishers(&self, turn: &Turn<'_, '_>) -> bool {
        let waits = self.common.flow.alarm.is_some() || turn.is_stale();
        waits && matches!(self.phase, Phase::Open)
    }

    /// Whether who asks about definitions has to wait for them.
    #[inline]
    fn holds_questions(&self, turn: &Turn<'_, '_>) -> bool {
        turn.is_stale() && matches!(self.phase, Phase::Open)
    }

    /// Whether the answer to a frame depends on the definitions. A commit checks that the queues of
    /// its messages still exist.
    fn reads_definitions(&mut self, frame: &Frame<'_>) -> bool {
        let commits = frame.kind == FrameKind::Method && frame.payload == COMMIT;
        let mode = self.channels.open_mut(frame.channel).map(|it| &it.mode);
        asks(frame) || (commits && matches!(mode, Some(Mode::Transaction(it)) if it.messages > 0))
    }

    /// Handles what is whole in the input; gives how much that was.
    pub(super) fn take_frames(&mut self, input: &[u8], turn: &mut Turn<'_, '_>) -> usize {
        let mut at = 0;
        if let Phase::Handshake(handshake) = &self.phase
            && handshake.wants_preamble()
        {
            at = self.preamble(input);
        }
        loop {
            match &self.phase {
                Phase::Handshake(handshake)
                    if handshake.wants_preamble() || handshake.is_being_checked() =>
                {
                    return at;
                }
                Phase::Handshake(_) => {}
                Phase::Open if self.is_stalled() || self.common.must_wait_for_others(turn) => {
                    return at;
                }
                Phase::Open => {}
                Phase::Closing { deaf: true, .. }
                | Phase::Draining { .. }
                | Phase::Leaving { .. }
                | Phase::Finished => return input.len(),
                Phase::Closing { .. } => {}
            }
            let rest = &input[at..];
            if rest.is_empty() {
                return at;
            }
            if self.cut_body.is_some() {
                if self.holds_publishers(turn) {
                    self.common.hold_up(turn);
                    return at;
                }
                at += self.continue_body(rest, turn);
                continue;
            }
            match frame::parse(rest, self.common.frame_max) {
                Ok(Some((frame, _))) if self.holds_publishers(turn) && publishes(&frame) => {
                    self.common.hold_up(turn);
                    return at;
                }
                Ok(Some((frame, _)))
                    if self.holds_questions(turn) && self.reads_definitions(&frame) =>
                {
                    self.common.hold_question(turn);
                    return at;
                }
                Ok(Some((frame, used))) => {
                    let (raw, behind) = rest.split_at(used);
                    at += used + self.handle_frame(&frame, raw, behind, turn);
                }
                Ok(None) => {
                    let cut = self.begin_cut_body(rest, turn);
                    if cut == 0 {
                        return at;
                    }
                    at += cut;
                }
                Err(error) => {
                    self.framing_lost(error, turn);
                    return input.len();
                }
            }
        }
    }

    /// Handles a frame and what goes wrong with it; gives the bytes of `behind` done with.
    fn handle_frame(
        &mut self,
        frame: &Frame<'_>,
        raw: &[u8],
        behind: &[u8],
        turn: &mut Turn<'_, '_>,
    ) -> usize {
        match self.frame(frame, raw, behind, turn) {
            Ok(used) => used,
            Err(fault) => {
                self.fail(frame.channel, &fault, turn);
                0
            }
        }
    }

    /// The channel is released: its client hears that it is closed.
    pub(super) fn channel_closed(&mut self, number: u16) {
        ChannelCloseOk.encode_frame(number, self.common.out());
        self.channels.set(number, Slot::Closed);
        self.common.says_close_ok = true;
    }

    #[inline]
    fn frame(
        &mut self,
        frame: &Frame<'_>,
        raw: &[u8],
        behind: &[u8],
        turn: &mut Turn<'_, '_>,
    ) -> Result<usize, Fault> {
        match &self.phase {
            Phase::Open | Phase::Draining { .. } => {}
            Phase::Handshake(_) => return self.handshake_frame(frame, turn).map(|()| 0),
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
            return self.connection_frame(frame, turn).map(|()| 0);
        }
        match self.channels.get_mut(frame.channel) {
            Some(Slot::Open(channel)) => {
                if channel.is_held() {
                    channel.hold_new(frame, raw, &mut self.common, turn);
                    return Ok(0);
                }
                let common = &mut self.common;
                let (used, handled) = channel_frame(channel, frame, behind, common, turn)?;
                match handled {
                    Handled::Yes => {}
                    Handled::Later => channel.hold_new(frame, raw, common, turn),
                    Handled::Closed => self.channel_closed(frame.channel),
                }
                if let Some(channel) = self.channels.open_mut(frame.channel)
                    && matches!(
                        channel.wait.as_deref(),
                        Some(Wait::Publishes | Wait::Commit { .. })
                    )
                {
                    self.common.await_publishes(frame.channel);
                }
                Ok(used)
            }
            Some(Slot::Closing) => {
                self.closing_channel_frame(frame);
                Ok(0)
            }
            Some(Slot::Closed) => {
                if !self.is_late(frame) {
                    self.open_channel(frame, turn)?;
                }
                Ok(0)
            }
            None => self.open_channel(frame, turn).map(|()| 0),
        }
    }

    /// Anything but close and close-ok on a channel that we have closed is ignored.
    fn closing_channel_frame(&mut self, frame: &Frame<'_>) {
        if frame.kind != FrameKind::Method {
            return;
        }
        match Method::parse(frame.payload) {
            Ok(Method::ChannelClose(_)) => {
                ChannelCloseOk.encode_frame(frame.channel, self.common.out());
            }
            Ok(Method::ChannelCloseOk(_)) => self.channels.set(frame.channel, Slot::Closed),
            _ => {}
        }
    }

    /// Whether a frame on a closed channel was sent by somebody who did not know: anything that
    /// came before the client can have read close-ok, content whose publish has come by then, and
    /// at any time acknowledgements, which consumers send from threads of their own.
    fn is_late(&mut self, frame: &Frame<'_>) -> bool {
        if frame.kind != FrameKind::Method {
            return true;
        }
        match Method::parse(frame.payload) {
            Ok(Method::ChannelOpen(_)) => false,
            Ok(Method::ChannelClose(_)) => {
                ChannelCloseOk.encode_frame(frame.channel, self.common.out());
                true
            }
            Ok(
                Method::ChannelCloseOk(_)
                | Method::BasicAck(_)
                | Method::BasicNack(_)
                | Method::BasicReject(_),
            ) => true,
            _ => self.common.says_close_ok,
        }
    }

    fn open_channel(&mut self, frame: &Frame<'_>, turn: &mut Turn<'_, '_>) -> Result<(), Fault> {
        let number = frame.channel;
        let opens = frame.kind == FrameKind::Method
            && matches!(Method::parse(frame.payload)?, Method::ChannelOpen(_));
        if !opens {
            let fault = Fault::new(ReplyCode::ChannelError, "expected 'channel.open'");
            let ids = Method::parse(frame.payload).map_or((0, 0), |method| method.ids());
            return Err(fault.of(ids));
        }
        let max = self.common.channel_max;
        let count = self.channels.taken(usize::from(max));
        if count >= usize::from(max) {
            let text = format!(
                "number of channels opened ({count}) has reached the negotiated channel_max ({max})"
            );
            return Err(Fault::new(ReplyCode::NotAllowed, text).of((20, 10)));
        }
        let mut permit = None;
        if let Some(login) = self.common.login.as_deref()
            && login.internal.is_none()
        {
            let of = (&*login.user, self.common.id);
            let open = self.channels.iter().count() as u64;
            let checked = limits::check_channel(turn.env.topology, of, open);
            let limit = self.common.options.channel_limit.as_ref();
            let checked = checked.and_then(|()| limit.map(|it| it.acquire()).transpose());
            permit = checked.map_err(|refusal| Fault::from(refusal).of((20, 10)))?;
        }
        self.common.tally().channels_opened += 1;
        let incarnation = self.common.incarnation();
        let mut channel = Box::new(Channel::new(number, incarnation, &self.common.options));
        channel.permit = permit;
        self.channels.set(number, Slot::Open(channel));
        self.common.announce("channel.created", turn, |_, headers| {
            headers.with("number", i32::from(number))
        });
        ChannelOpenOk.encode_frame(number, self.common.out());
        Ok(())
    }

    /// The channel waits no more: handles what was held, as far as it goes.
    pub(super) fn replay(&mut self, number: u16, turn: &mut Turn<'_, '_>) {
        let Some(channel) = self.channels.open_mut(number) else {
            return;
        };
        if channel.wait.is_some() || channel.held.is_empty() {
            return;
        }
        let held = std::mem::take(&mut channel.held);
        self.common.flow.held_bytes -= held.len();
        self.replay_frames(number, &held, turn);
    }

    /// Handles whole frames of one channel; what cannot be handled yet is held again.
    pub(super) fn replay_frames(&mut self, number: u16, held: &[u8], turn: &mut Turn<'_, '_>) {
        self.common.publisher.begin(held.len());
        let mut rest = held;
        while !rest.is_empty() {
            let Ok(Some((frame, used))) = frame::parse(rest, self.common.frame_max) else {
                return;
            };
            // An alarm holds nothing that was read before it.
            if turn.is_stale() && publishes(&frame) {
                self.common.wait_for_definitions(turn);
            } else if turn.is_stale() && self.reads_definitions(&frame) {
                self.common.hold_question(turn);
            }
            let keep = self.common.is_held_up();
            if let Some(channel) = self.channels.open_mut(number)
                && (keep || channel.wait.is_some())
            {
                channel.hold(rest, &mut self.common);
                return;
            }
            let (raw, behind) = rest.split_at(used);
            let used = self.handle_frame(&frame, raw, behind, turn);
            rest = &behind[used..];
            // What is held again is not done with.
            if let Some(channel) = self.channels.open_mut(number)
                && channel.held.is_empty()
            {
                channel.replayed(raw.len() + used);
            }
        }
    }

    /// The input cannot be divided into frames any more.
    fn framing_lost(&mut self, error: DecodeError, turn: &mut Turn<'_, '_>) {
        if !matches!(self.phase, Phase::Closing { .. }) {
            self.fail(0, &error.into(), turn);
        }
        if let Phase::Closing { deaf, .. } = &mut self.phase {
            *deaf = true;
        }
    }

    /// Takes the part of a body frame that is there, if it is worth it; gives how much that is.
    fn begin_cut_body(&mut self, rest: &[u8], turn: &mut Turn<'_, '_>) -> usize {
        let Some((head, part)) = rest.split_first_chunk::<FRAME_HEAD_BYTES>() else {
            return 0;
        };
        let [kind, c0, c1, size @ ..] = *head;
        let number = u16::from_be_bytes([c0, c1]);
        let size = u32::from_be_bytes(size) as usize;
        if kind != FrameKind::Body as u8 || part.len() < CUT_BODY_BYTES {
            return 0;
        }
        match self.channels.get_mut(number) {
            Some(Slot::Open(channel)) => {
                let missing = channel.content.as_ref().and_then(|c| c.bytes_missing());
                // What is out of order is left to the frame as a whole.
                if channel.is_held() || missing.is_none_or(|missing| missing < size) {
                    return 0;
                }
            }
            Some(Slot::Closing | Slot::Closed) => {}
            None if matches!(self.phase, Phase::Closing { .. }) => {}
            None => return 0,
        }
        let part = &part[..part.len().min(size)];
        self.cut_body = Some(CutBody {
            channel: number,
            bytes_left: size,
        });
        FRAME_HEAD_BYTES + self.continue_body(part, turn)
    }

    /// Takes more of a body frame whose first part is taken.
    fn continue_body(&mut self, rest: &[u8], turn: &mut Turn<'_, '_>) -> usize {
        let Some(cut) = &mut self.cut_body else {
            return 0;
        };
        let number = cut.channel;
        if cut.bytes_left == 0 {
            self.cut_body = None;
            return self.end_cut_body(number, rest, turn);
        }
        let piece = &rest[..rest.len().min(cut.bytes_left)];
        cut.bytes_left -= piece.len();
        if let Some(channel) = self.channels.open_mut(number)
            && let Err(fault) = channel.body_bytes(piece, &mut self.common)
        {
            self.fail(number, &fault, turn);
        }
        piece.len()
    }

    fn end_cut_body(&mut self, number: u16, rest: &[u8], turn: &mut Turn<'_, '_>) -> usize {
        let found = rest[0];
        if found != FRAME_END {
            let error = DecodeError::FrameEnd {
                kind: FrameKind::Body as u8,
                found,
                payload: FrameSnippet::new(&[]),
            };
            self.framing_lost(error, turn);
            return rest.len();
        }
        if let Some(channel) = self.channels.open_mut(number)
            && let Err(fault) = channel.publish_if_whole(&mut self.common, turn)
        {
            self.fail(number, &fault, turn);
        }
        1
    }
}

/// Handles a frame of an open channel that waits for nothing; gives the bytes behind it that belong
/// to it.
#[inline]
fn channel_frame(
    channel: &mut Channel,
    frame: &Frame<'_>,
    behind: &[u8],
    common: &mut Common,
    turn: &mut Turn<'_, '_>,
) -> Result<(usize, Handled), Fault> {
    if frame.kind != FrameKind::Method || channel.content.is_some() {
        if channel.header_must_catch_up(frame, common, turn) {
            return Ok((0, Handled::Later));
        }
        channel.content_frame(frame.kind, frame.payload, common, turn)?;
        return Ok((0, Handled::Yes));
    }
    let settled = |result: Result<(), Fault>, ids| {
        result
            .map(|()| (0, Handled::Yes))
            .map_err(|fault| fault.of(ids))
    };
    match hot::parse(frame.payload) {
        Some(Hot::Publish(publish)) => channel.publish_frame(&publish, behind, common, turn),
        Some(Hot::Ack(ack)) => {
            let verdict = Verdict::Ack;
            let result = channel.settle(ack.delivery_tag, ack.multiple, verdict, common, turn);
            settled(result, (60, 80))
        }
        Some(Hot::Nack(nack)) => {
            let verdict = if nack.requeue {
                Verdict::Requeue { failed: false }
            } else {
                Verdict::Reject
            };
            let result = channel.settle(nack.delivery_tag, nack.multiple, verdict, common, turn);
            settled(result, (60, 120))
        }
        Some(Hot::Reject(reject)) => {
            let verdict = if reject.requeue {
                Verdict::Requeue { failed: true }
            } else {
                Verdict::Reject
            };
            let result = channel.settle(reject.delivery_tag, false, verdict, common, turn);
            settled(result, (60, 90))
        }
        None => {
            let method = Method::parse(frame.payload)?;
            if let Some(queue) = named_queue(&method)
                && channel.must_catch_up(queue, common, turn)
            {
                return Ok((0, Handled::Later));
            }
            if let Method::QueueDeclare(declare) = &method
                && channel.must_wait_for_name(declare.queue.as_bytes(), common, turn)
            {
                return Ok((0, Handled::Later));
            }
            let handled = channel
                .method(&method, common, turn)
                .map_err(|fault| fault.of(method.ids()))?;
            Ok((0, handled))
        }
    }
}
