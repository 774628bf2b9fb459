//! Reads past the publishes that have to wait, so that their connection can still consume and
//! acknowledge (decision 0153).
//!
//! Invariants:
//! - deferred packets are complete, and are later handled in their order, before any new input;
//! - a connection defers at most [`BYTES_MAX`], and all connections share [`NODE_BYTES_MAX`] for
//!   the part above [`FREE_BYTES`]. Reading pauses at these limits;
//! - a deferred message without a confirm is either published or counted as discarded.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use warren_cluster_core::broken;
use warren_cluster_core::ids::Instant;

use super::{Client, Handler, Lifecycle as _, gates};
use crate::discards::Discard;
use crate::endpoint::context::StepContext;
use crate::protocol::Protocol;

/// The wait for an alarm or a full queue after which packets may overtake publishes.
const BLOCKED_MILLIS: u64 = 250;
/// The same for publishes in flight. It is longer, because a busy node must not reorder packets.
const IN_FLIGHT_MILLIS: u64 = 2000;
/// Every connection may defer this much. Only a connection that consumes may defer more.
const FREE_BYTES: usize = 4096;
const BYTES_MAX: usize = 1 << 20;
const NODE_BYTES_MAX: usize = 32 << 20;
/// The limit of an incomplete packet, which the driver copies after every read.
const INCOMPLETE_BYTES_MAX: usize = 256 << 10;
/// The limits count lengths, so a buffer's spare capacity is at most its length divided by this.
const SPARE_DIVISOR: usize = 8;
/// The memory of an entry in `unconfirmed` or `channels`.
const ENTRY_BYTES: usize = 32;

/// What a protocol has done with the next packet while publishes wait.
pub(crate) enum Ahead {
    /// The packet of this size has taken effect.
    Handled(usize),
    /// Like `Handled`, for a packet that settles deliveries.
    Settled(usize),
    /// The packet has begun to take effect and has paused reading. It must be handled next.
    Retry,
    /// The packet has had no effect, and follows the waiting publishes.
    Defer {
        size: usize,
        channel: u16,
        kind: Deferred,
    },
    Incomplete,
    /// Nothing may overtake the packet, for example because it is malformed.
    Stop,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deferred {
    /// A packet that belongs to a publish.
    Publish,
    /// The one packet that stands for a message whose sender expects no confirm.
    Unconfirmed,
    /// A packet that no later packet of its channel may overtake.
    Barrier,
}

impl Deferred {
    pub(crate) fn message(is_confirmed: bool) -> Self {
        match is_confirmed {
            true => Self::Publish,
            false => Self::Unconfirmed,
        }
    }
}

/// The deferred packets of its own channel that a new packet follows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Behind {
    Nothing,
    Publishes,
    Barrier,
}

/// The positions at which a channel's last deferred packet and its last barrier end.
#[derive(Default)]
struct ChannelEnds {
    packet: u64,
    barrier: u64,
}

/// The state of a connection whose publishes wait. A position counts the bytes deferred before it.
#[derive(Default)]
pub(super) struct ReadAhead {
    /// The time at which reading ahead begins, or `None` once it has begun.
    starts_at: Option<Instant>,
    deferred: Vec<u8>,
    /// The position of the first byte of `deferred`.
    start: u64,
    channels: BTreeMap<u16, ChannelEnds>,
    /// The end position of each [`Deferred::Unconfirmed`] packet.
    unconfirmed: VecDeque<u64>,
    /// The node's counter, and this connection's part of it.
    charge: Option<(Arc<AtomicUsize>, usize)>,
    /// The next packet can be neither handled nor deferred. It is tried again after an event.
    is_stopped: bool,
    is_retrying: bool,
    /// An acknowledgement has overtaken a packet. Many clients do not wait for their confirms.
    has_overtaken: bool,
    /// This empty state stands in for the real one while the protocol reads deferred packets.
    is_placeholder: bool,
}

impl ReadAhead {
    /// Counts the deferred packets and `more` bytes. Returns false if that exceeds a limit.
    fn reserve<P>(&mut self, more: usize, client: &Client<P>) -> bool {
        let entries = self.unconfirmed.len() + self.channels.len();
        let bytes = self.deferred.len() + entries * ENTRY_BYTES + more;
        let wanted = bytes.saturating_sub(FREE_BYTES);
        let new = || (Arc::clone(&client.options.deferred_bytes), 0);
        let (of_node, charged) = self.charge.get_or_insert_with(new);
        if wanted <= *charged {
            of_node.fetch_sub(*charged - wanted, Relaxed);
        } else if bytes <= BYTES_MAX
            && client.endpoint.holders.iter().next().is_some()
            && of_node.load(Relaxed) + (wanted - *charged) <= NODE_BYTES_MAX
        {
            of_node.fetch_add(wanted - *charged, Relaxed);
        } else {
            return false;
        }
        *charged = wanted;
        true
    }

    fn defer(&mut self, packet: &[u8], channel: u16, kind: Deferred) {
        let len = self.deferred.len();
        if len + packet.len() > self.deferred.capacity() {
            self.deferred
                .reserve_exact(packet.len() + len / SPARE_DIVISOR);
        }
        self.deferred.extend_from_slice(packet);
        let end = self.start + self.deferred.len() as u64;
        let ends = self.channels.entry(channel).or_default();
        ends.packet = end;
        match kind {
            Deferred::Publish => {}
            Deferred::Unconfirmed => self.unconfirmed.push_back(end),
            Deferred::Barrier => ends.barrier = end,
        }
    }

    fn advance(&mut self, bytes: usize) {
        self.deferred.drain(..bytes);
        let len = self.deferred.len();
        self.deferred.shrink_to(len + len / SPARE_DIVISOR);
        self.start += bytes as u64;
        let handled = self.unconfirmed.partition_point(|it| *it <= self.start);
        self.unconfirmed.drain(..handled);
        self.unconfirmed.shrink_to(2 * self.unconfirmed.len());
        self.is_stopped &= bytes == 0;
    }

    /// Whether input has to pass through this state even if no publish waits.
    fn has_work(&self) -> bool {
        self.is_retrying || !self.deferred.is_empty()
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        if let Some((of_node, charged)) = &self.charge {
            of_node.fetch_sub(*charged, Relaxed);
        }
    }
}

impl<P> Client<P> {
    fn read_ahead_is(&self, condition: impl FnOnce(&ReadAhead) -> bool) -> bool {
        self.read_ahead.as_deref().is_some_and(condition)
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.read_ahead_is(|it| !it.deferred.is_empty())
    }

    /// Whether the protocol is reading deferred packets.
    pub(crate) fn is_replaying(&self) -> bool {
        self.read_ahead_is(|it| it.is_placeholder)
    }

    /// Whether the rest of a partly consumed packet is deferred, and not in the driver's input.
    pub(crate) fn defers_rest(&self) -> bool {
        self.has_deferred() || self.is_replaying()
    }

    /// Whether the next packet is the one for which the protocol has returned [`Ahead::Retry`].
    pub(crate) fn is_retrying_ahead(&self) -> bool {
        self.read_ahead_is(|it| it.is_retrying)
    }

    /// Whether publishes wait, and the input behind them cannot be read either.
    pub(crate) fn cannot_read_ahead(&self) -> bool {
        self.read_ahead_is(|it| it.is_stopped || broken!("acks_wait_behind_publishes"))
    }

    pub(crate) fn behind(&self, channel: u16) -> Behind {
        let state = self.read_ahead.as_deref();
        match state.and_then(|it| Some((it.start, it.channels.get(&channel)?))) {
            Some((start, ends)) if ends.barrier > start => Behind::Barrier,
            Some((start, ends)) if ends.packet > start => Behind::Publishes,
            _ => Behind::Nothing,
        }
    }

    pub(super) fn discard_deferred(&mut self) {
        if let Some(state) = self.read_ahead.take_if(|it| !it.is_placeholder) {
            self.count_unhandled(state.unconfirmed.len() as u64);
        }
    }

    /// Counts messages without a confirm that still waited when their connection ended.
    pub(super) fn count_unhandled(&mut self, messages: u64) {
        let reason = match self.protocol {
            Protocol::Mqtt => Discard::AtMostOnce,
            _ => Discard::PublishFailed,
        };
        self.endpoint.counters().discards[reason] += messages;
    }

    #[inline]
    pub(super) fn read_ahead_at(&self) -> Option<Instant> {
        self.read_ahead.as_ref()?.starts_at
    }

    pub(super) fn poll_read_ahead(&mut self, now: Instant) {
        if let Some(state) = &mut self.read_ahead {
            state.starts_at.take_if(|at| *at <= now);
        }
    }

    #[inline]
    pub(super) fn stop_read_ahead(&mut self, is_stopped: bool) {
        if let Some(state) = &mut self.read_ahead {
            state.is_stopped = is_stopped;
        }
    }
}

#[inline]
fn publishes_wait(session: &impl Handler) -> bool {
    session.client().pauses_publishes() || session.holds_publishes()
}

/// Whether new input has to go to [`read`], and not to the protocol's ordinary reader.
#[inline]
pub(super) fn is_in_effect(session: &impl Handler) -> bool {
    let client = session.client();
    client.read_ahead_is(|it| it.has_work() || publishes_wait(session)) && client.is_open()
}

pub(super) fn may_read(session: &impl Handler) -> bool {
    let client = session.client();
    client.read_ahead_is(|it| it.starts_at.is_none())
        && !client.cannot_read_ahead()
        && !client.pauses_all_input()
        && !session.is_waiting()
}

/// Creates the state when publishes begin to wait, and removes it afterwards.
#[inline]
pub(super) fn end_step(session: &mut impl Handler, now: Instant) {
    let waits = publishes_wait(session) && session.client().is_open();
    let client = session.client_mut();
    if !waits {
        client.read_ahead.take_if(|it| !it.has_work());
    } else if client.read_ahead.is_none() {
        let millis = match client.endpoint.is_blocked() {
            true => BLOCKED_MILLIS,
            false => IN_FLIGHT_MILLIS,
        };
        client.read_ahead.get_or_insert_default().starts_at = Some(now.plus_millis(millis));
    }
}

/// Handles or defers the packets of the input, and returns the number of bytes consumed.
#[cold]
pub(super) fn read(
    session: &mut impl Handler,
    input: &[u8],
    cx: &mut StepContext<'_, '_>,
) -> usize {
    let mut at = 0;
    while at < input.len() {
        replay(session, cx);
        if !is_in_effect(session) || !may_read(session) {
            break;
        }
        match read_packet(session, &input[at..], cx) {
            0 => break,
            size => at += size,
        }
    }
    // A protocol submits some of its work at the end of each read.
    session.read(&[], cx);
    at
}

fn read_packet(session: &mut impl Handler, input: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
    // The results of lookups apply to the input that had arrived, which is now being reordered.
    if !session.client().is_retrying_ahead() {
        session.client_mut().lookups = None;
    }
    let ahead = session.read_ahead(input, cx);
    let client = session.client_mut();
    let Some(mut state) = client.read_ahead.take() else {
        // The packet has closed the connection.
        return match ahead {
            Ahead::Handled(size) | Ahead::Settled(size) => size,
            _ => 0,
        };
    };
    state.is_retrying = matches!(ahead, Ahead::Retry);
    let used = match ahead {
        Ahead::Handled(size) => size,
        Ahead::Settled(size) => {
            state.has_overtaken |= !state.deferred.is_empty();
            size
        }
        Ahead::Retry => 0,
        Ahead::Defer {
            size,
            channel,
            kind,
        } if state.reserve(size, client) => {
            state.defer(&input[..size], channel, kind);
            size
        }
        Ahead::Incomplete
            if input.len() <= INCOMPLETE_BYTES_MAX && state.reserve(input.len(), client) =>
        {
            0
        }
        Ahead::Defer { .. } | Ahead::Incomplete | Ahead::Stop => {
            state.is_stopped = true;
            0
        }
    };
    client.read_ahead = Some(state);
    used
}

/// Handles deferred packets as far as flow control allows. Returns whether it has handled any.
#[inline]
pub(super) fn replay(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) -> bool {
    session.client().has_deferred() && !session.is_stalled() && replay_deferred(session, cx)
}

#[cold]
fn replay_deferred(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) -> bool {
    let Some(mut state) = session
        .client_mut()
        .read_ahead
        .take_if(|it| !it.is_retrying)
    else {
        return false;
    };
    session
        .client_mut()
        .read_ahead
        .get_or_insert_default()
        .is_placeholder = true;
    let used = gates::read(session, &state.deferred, cx);
    let client = session.client_mut();
    state.advance(used);
    state.reserve(0, client);
    client.read_ahead = Some(state);
    if client.is_released() {
        client.discard_deferred();
    }
    used > 0
}

/// Publishes deferred messages despite flow control, if the connection is about to end
/// and an acknowledgement has overtaken them. They may be the only result of the settled messages.
pub(crate) fn publish_overtaken(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    let client = session.client_mut();
    if client.read_ahead_is(|it| it.has_overtaken) {
        client.endpoint.clear_alarm();
        client.endpoint.begin_drain();
        // A limit remains, because a few bytes of a broadcast can become megabytes of batches.
        client.endpoint.publisher.raise_limit(4 * BYTES_MAX);
        replay(session, cx);
    }
}

#[cfg(test)]
mod tests {
    use super::{Deferred, ReadAhead};

    #[test]
    fn allocation_follows_the_deferred_bytes() {
        let mut state = ReadAhead::default();
        for _ in 0..65 {
            state.defer(&[0; 80], 1, Deferred::Unconfirmed);
        }
        assert!(state.deferred.capacity() <= 65 * 90);
        state.advance(64 * 80);
        assert!(state.deferred.capacity() <= 90);
    }
}
