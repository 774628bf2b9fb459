//! The sender's side of an *origin*: a node's numbered sequence of batches to one shard (rule 2).
//!
//! Batches wait until the origin is open. They are then numbered and kept until their outcome is
//! known. After a leader change or a timeout they are resent in order, with the same numbers. This
//! module does not know the leader. [`Origin::next_entry`] returns the next entry to send.
//!
//! Invariants:
//! - Sequence numbers ascend without gaps, and in-flight batches are in sequence order.
//! - Each ticket is returned once, with its outcome.
//! - Small waiting batches share one entry and its outcome, if they allow it. Their tickets are
//!   returned in the order of their commands.
//! - `bytes` is the size of all waiting and in-flight batches, and stays within its limit.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::batch::{Batch, HEADER_BYTES, Header, Kind};
use crate::ids::{Incarnation, Instant, NodeId, Now, OriginId, Seq, Time};
use crate::timing::{LATE_MILLIS, QUICK_RETRY_MILLIS};

/// The maximum number of batches without an outcome. It is half of the outcomes that a shard
/// remembers.
const IN_FLIGHT_MAX: usize = crate::dedup::IN_FLIGHT_MAX / 2;

/// Once `MERGE_AFTER_ENTRIES` entries are in flight, further batches wait to be merged until they
/// reach `MERGE_BYTES`. An entry costs the cluster more than a small message does.
const MERGE_AFTER_ENTRIES: usize = 2;
const MERGE_BYTES: usize = 32 << 10;
/// The largest factor for `MERGE_AFTER_ENTRIES`. Three origins then still fit into Raft's window.
const MERGE_SCALE_MAX: usize = 8;
/// The maximum size of an entry that is merged from several batches.
const MERGED_BYTES_MAX: usize = 64 << 10;
/// The maximum number of times that the retransmission timeout doubles. More doublings would not
/// help a hung disk, and would delay batches that were silently lost.
const DOUBLINGS_MAX: u32 = 2;
/// An entry of at least this size occupies a disk for so long that such entries are proposed one at
/// a time.
const LARGE_BYTES: usize = 4 << 20;

/// The settings of an origin.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// The maximum bytes of batches that wait for an outcome. Further batches are refused. Flow
    /// control normally keeps the sum far lower.
    pub pending_bytes_limit: usize,
    /// Milliseconds after which a batch without an outcome is resent. The timeout doubles up to
    /// `DOUBLINGS_MAX` times. A known loss causes a retransmission without this wait.
    pub resend_after_millis: u64,
    /// Whether a large entry is sent only after [`Origin::release_large_entry`].
    pub queues_large_entries: bool,
}

/// Whether an origin has a large entry to send.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LargeEntryState {
    /// The next entry to send is not large, or there is none.
    None,
    /// The next entry is large and waits for its turn. `followed` is true if other batches wait
    /// behind it.
    Waiting { followed: bool },
    /// A large entry may be sent, or is in flight.
    Released,
}

/// The tickets of the batches that share one entry.
#[derive(Debug)]
pub struct Tickets<T> {
    first: T,
    more: Vec<T>,
}

impl<T> Tickets<T> {
    pub(crate) fn one(first: T) -> Self {
        Self {
            first,
            more: Vec::new(),
        }
    }

    /// Returns `None` if `tickets` is empty.
    pub(crate) fn all(tickets: Vec<T>) -> Option<Self> {
        let mut more = tickets;
        let first = more.pop()?;
        Some(Self { first, more })
    }
}

impl<T> IntoIterator for Tickets<T> {
    type Item = T;
    type IntoIter = std::iter::Chain<std::iter::Once<T>, std::vec::IntoIter<T>>;

    fn into_iter(self) -> Self::IntoIter {
        std::iter::once(self.first).chain(self.more)
    }
}

/// A node's sequence of batches to one shard. `T` is the ticket that identifies a batch's caller.
#[derive(Debug)]
pub struct Origin<T> {
    options: Options,
    state: State,
    /// Batches without a number. They wait for the origin to open, or to be merged.
    waiting: VecDeque<(Batch, T)>,
    waiting_bytes: usize,
    /// How many of `waiting` need an entry of their own.
    waiting_alone: usize,
    /// [`MERGE_AFTER_ENTRIES`], scaled by the round trip.
    merge_after: usize,
    in_flight: VecDeque<InFlight<T>>,
    /// The number and size of the entries of `in_flight` that have been sent.
    sent: usize,
    sent_bytes: usize,
    /// Whether the next large entry may be sent, and how many large entries have been sent.
    may_send_large: bool,
    large_sent: usize,
    /// The sequence number of the first entry of `in_flight`, or of the next batch if that is
    /// empty.
    first: Seq,
    bytes: usize,
    /// When the retransmission timer started.
    sent_at: Instant,
    /// The retransmission timeout before it doubles, unless a loss is known.
    timeout_millis: u64,
    /// The number of retransmissions since the last outcome.
    resends: u32,
    /// Reports of a gap since the last outcome.
    gaps: u32,
    /// The newest batch whose outcome was ignored since the last retransmission, because an earlier
    /// outcome was missing. The leader repeats it only if the batch is sent again.
    ignored: Seq,
    /// The number of batches that were ever accepted.
    accepted: u64,
    /// This node's last origin that the shard has closed.
    closed: OriginId,
    /// The origin is opened even without a batch, so that the shard knows this node
    /// ([`Self::want_open`]).
    wanted: bool,
    /// The shard was recovered by force and has not answered since.
    recovered: bool,
}

#[derive(Debug)]
struct InFlight<T> {
    entry: Bytes,
    tickets: Tickets<T>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// The origin is not open. The first batch opens it.
    Closed,
    /// The entry that opens the origin is in flight.
    Opening,
    Open(OriginId),
}

impl<T: Copy> Origin<T> {
    #[must_use]
    pub fn new(options: Options) -> Self {
        Self {
            options,
            state: State::Closed,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            waiting_alone: 0,
            merge_after: MERGE_AFTER_ENTRIES,
            in_flight: VecDeque::new(),
            sent: 0,
            sent_bytes: 0,
            may_send_large: false,
            large_sent: 0,
            first: Seq(1),
            bytes: 0,
            sent_at: Instant(0),
            timeout_millis: options.resend_after_millis,
            resends: 0,
            gaps: 0,
            ignored: Seq(0),
            accepted: 0,
            closed: OriginId(0),
            wanted: false,
            recovered: false,
        }
    }

    /// Accepts a batch. Returns false if too many bytes already wait for an outcome.
    #[must_use]
    pub fn push(&mut self, batch: Batch, ticket: T) -> bool {
        let bytes = batch.len() + HEADER_BYTES;
        let has_some = self.bytes > 0;
        if has_some && self.bytes + bytes > self.options.pending_bytes_limit {
            return false;
        }
        self.accepted += 1;
        self.bytes += bytes;
        self.waiting_bytes += bytes;
        self.waiting_alone += usize::from(batch.is_unmergeable());
        self.waiting.push_back((batch, ticket));
        true
    }

    fn number(&mut self, origin: OriginId, batch: Batch, tickets: Tickets<T>, time: Time) {
        let entry = batch.seal(Header {
            kind: Kind::Numbered,
            commands: 0,
            origin,
            seq: Seq(self.first.0 + self.in_flight.len() as u64),
            acked_below: self.first,
            time,
        });
        self.in_flight.push_back(InFlight { entry, tickets });
    }

    /// Merges as many waiting batches as fit into one entry, and numbers that entry.
    fn number_waiting(&mut self, origin: OriginId, time: Time) {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return;
        }
        let alone = |(batch, _): &(Batch, T)| batch.is_unmergeable();
        let merges = !self.waiting.front().is_some_and(alone);
        // An unmergeable batch in the queue keeps later batches from joining the next entry, so
        // waiting for them would not help.
        let can_grow = merges && self.waiting_alone == 0;
        if can_grow && self.sent >= self.merge_after && self.waiting_bytes < MERGE_BYTES {
            return;
        }
        let Some((mut batch, first)) = self.waiting.pop_front() else {
            return;
        };
        self.waiting_bytes -= batch.len() + HEADER_BYTES;
        self.waiting_alone -= usize::from(batch.is_unmergeable());
        let mut tickets = Tickets::one(first);
        while let Some((next, ticket)) = self.waiting.pop_front_if(|(next, _)| {
            let fits = batch.len() + next.len() <= MERGED_BYTES_MAX;
            merges && fits && !next.is_unmergeable()
        }) {
            if tickets.more.is_empty() {
                batch.reserve(self.waiting_bytes.min(MERGED_BYTES_MAX - batch.len()));
            }
            self.waiting_bytes -= next.len() + HEADER_BYTES;
            self.bytes -= HEADER_BYTES;
            batch.append(&next);
            tickets.more.push(ticket);
        }
        self.number(origin, batch, tickets, time);
    }

    /// Returns the next entry for the leader, and marks it as sent. At most `window` bytes are in
    /// flight, except for a single entry. `time` is the timestamp for a newly numbered entry.
    pub fn next_entry(&mut self, now: Now, time: Time, window: usize) -> Option<Bytes> {
        match self.state {
            State::Closed if self.waiting.is_empty() && !self.wanted => None,
            State::Closed => {
                self.state = State::Opening;
                self.sent_at = now.mono;
                let Options {
                    node, incarnation, ..
                } = self.options;
                Some(opening(node, incarnation, now.wall))
            }
            State::Opening => None,
            State::Open(origin) => {
                if self.sent == self.in_flight.len() {
                    self.number_waiting(origin, time);
                }
                let entry = self.in_flight.get(self.sent)?.entry.clone();
                let large = self.is_large(&entry);
                if large && !self.may_send_large {
                    return None;
                }
                if self.sent == 0 {
                    self.sent_at = now.mono;
                } else if self.sent_bytes + entry.len() > window {
                    return None;
                }
                if large {
                    self.may_send_large = false;
                    self.large_sent += 1;
                }
                self.sent += 1;
                self.sent_bytes += entry.len();
                Some(entry)
            }
        }
    }

    /// Allows more small entries in flight, because each outcome takes `scale` times as long.
    pub(crate) fn set_window_scale(&mut self, scale: usize) {
        self.merge_after = MERGE_AFTER_ENTRIES * scale.min(MERGE_SCALE_MAX);
    }

    fn is_large(&self, entry: &Bytes) -> bool {
        self.options.queues_large_entries && entry.len() >= LARGE_BYTES
    }

    /// Whether a large entry is waiting for its turn, or has its turn.
    #[must_use]
    pub fn large(&self) -> LargeEntryState {
        if self.may_send_large || self.large_sent > 0 {
            return LargeEntryState::Released;
        }
        let open = matches!(self.state, State::Open(_));
        let next = self.in_flight.get(self.sent).filter(|_| open);
        if next.is_some_and(|next| self.is_large(&next.entry)) {
            let followed = self.in_flight.len() + self.waiting.len() > self.sent + 1;
            LargeEntryState::Waiting { followed }
        } else {
            LargeEntryState::None
        }
    }

    /// Allows the next large entry to be sent.
    pub fn release_large_entry(&mut self) {
        self.may_send_large = true;
    }

    fn mark_all_unsent(&mut self) {
        (self.sent, self.sent_bytes, self.large_sent) = (0, 0, 0);
        self.ignored = Seq(0);
    }

    /// Handles the notification that the shard has opened an origin for this node. It is ignored if
    /// it concerns an earlier incarnation, or an origin that was closed since.
    pub fn opened(&mut self, origin: OriginId, incarnation: Incarnation) {
        let open = matches!(self.state, State::Open(_));
        if open || incarnation != self.options.incarnation {
            return;
        }
        if origin == self.closed {
            // This id was already closed. Either the notification is late, or a recovered shard has
            // reused the id. The id is forgotten, so that a repeated request can open it in the
            // second case.
            self.closed = OriginId(0);
            if self.recovered {
                self.send_again();
            }
            return;
        }
        self.state = State::Open(origin);
        self.first = Seq(1);
        self.recovered = false;
        self.renumber(origin);
        self.mark_all_unsent();
        self.resends = 0;
    }

    /// Handles the outcome of batch `seq`, and returns its tickets. An outcome that is repeated or
    /// out of order is ignored.
    pub fn outcome(&mut self, origin: OriginId, seq: Seq, now: Now) -> Option<Tickets<T>> {
        if self.state != State::Open(origin) {
            return None;
        }
        if seq != self.first {
            self.ignored = self.ignored.max(seq);
            return None;
        }
        let answered = self.in_flight.pop_front()?;
        self.first.0 += 1;
        self.recovered = false;
        if self.sent > 0 {
            self.sent -= 1;
            self.sent_bytes -= answered.entry.len();
            self.large_sent -= usize::from(self.is_large(&answered.entry));
        }
        self.bytes -= answered.entry.len();
        self.sent_at = now.mono;
        (self.resends, self.gaps) = (0, 0);
        Some(answered.tickets)
    }

    /// Handles the report that a batch arrived before its predecessors, by resending all batches in
    /// flight. The first one acknowledges all earlier outcomes, so that a recovered shard can
    /// notice that it has lost them.
    pub fn gap(&mut self, origin: OriginId) {
        if self.state != State::Open(origin) {
            return;
        }
        // Each batch behind a lost one reports the gap. Resending the whole window for each report
        // would multiply the traffic of a link that is already dropping messages.
        if self.gaps == 0 {
            self.resend_all();
        }
        self.gaps = self
            .gaps
            .saturating_add(u32::from(!self.in_flight.is_empty()));
        let first = self.in_flight.front_mut();
        if let Some((first, header)) = first.and_then(|it| {
            let header = Header::decode(&it.entry).ok()?;
            Some((it, header))
        }) && header.acked_below < self.first
        {
            let acked_below = self.first;
            first.entry = Header {
                acked_below,
                ..header
            }
            .put_into(&first.entry);
        }
    }

    /// Handles the report that the shard has closed `origin`, for example because this node was
    /// removed. Returns the tickets of the batches in flight. They may or may not have been stored,
    /// and are never resent.
    pub fn closed(&mut self, origin: OriginId) -> Vec<T> {
        if self.state != State::Open(origin) {
            return Vec::new();
        }
        self.resend_all();
        self.state = State::Closed;
        self.closed = origin;
        if self.recovered {
            // The recovered shard has lost the origin or an earlier batch, so it cannot have stored
            // any batch in flight. They are resent in a new origin.
            self.restart();
            return Vec::new();
        }
        let in_flight = std::mem::take(&mut self.in_flight);
        self.bytes -= in_flight.iter().map(|it| it.entry.len()).sum::<usize>();
        in_flight.into_iter().flat_map(|it| it.tickets).collect()
    }

    /// The shard was recovered by force and may have lost part of this sequence. Batches in flight
    /// keep their numbers until the shard has answered, because it may have stored them.
    pub(crate) fn shard_recovered(&mut self) {
        if self.position().is_none() {
            return;
        }
        if self.in_flight.is_empty() {
            self.restart();
        } else {
            self.recovered = true;
        }
    }

    /// Whether a recovered shard has yet to show that it still knows this origin.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.recovered && self.position().is_some()
    }

    /// Requests a new origin under a new incarnation. The shard would give the same incarnation its
    /// old origin again, and take the new numbers for duplicates.
    fn restart(&mut self) {
        self.options.incarnation.0 += 1;
        self.state = State::Closed;
        self.wanted = true;
    }

    /// Moves the batches that [`Self::closed`] has kept to a new origin.
    fn renumber(&mut self, origin: OriginId) {
        for (batch, seq) in self.in_flight.iter_mut().zip(self.first.0..) {
            let header = Header {
                origin,
                seq: Seq(seq),
                acked_below: self.first,
                ..Header::decode(&batch.entry).expect("this origin has sealed the entry")
            };
            batch.entry = header.put_into(&batch.entry);
        }
    }

    /// Drops all batches, because the shard was lost together with its node. Returns their tickets
    /// in order.
    pub fn abandon(&mut self) -> Vec<T> {
        (self.bytes, self.waiting_bytes, self.waiting_alone) = (0, 0, 0);
        let in_flight = std::mem::take(&mut self.in_flight).into_iter();
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        let in_flight = in_flight.flat_map(|it| it.tickets);
        in_flight.chain(waiting.map(|(_, ticket)| ticket)).collect()
    }

    /// The id of the open origin, and its first number without an outcome.
    #[must_use]
    pub fn position(&self) -> Option<(OriginId, Seq)> {
        match self.state {
            State::Open(origin) => Some((origin, self.first)),
            State::Closed | State::Opening => None,
        }
    }

    /// Requests an origin even without a batch, so that the shard knows this node. Returns true at
    /// the first call.
    pub fn want_open(&mut self) -> bool {
        !std::mem::replace(&mut self.wanted, true)
    }

    /// The incarnation for which the origin is opened.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.options.incarnation
    }

    /// The node that owns the origin.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.options.node
    }

    /// Resends all batches in flight, and resets the backoff. Call it after a leader change, a gap
    /// or a reconnection.
    pub fn resend_all(&mut self) {
        (self.resends, self.gaps) = (0, 0);
        self.send_again();
    }

    fn send_again(&mut self) {
        self.mark_all_unsent();
        if self.state == State::Opening {
            self.state = State::Closed;
        }
    }

    /// Shortens the retransmission timeout, or restores it.
    pub(crate) fn set_urgent(&mut self, is_urgent: bool) {
        let limit = if is_urgent { LATE_MILLIS } else { u64::MAX };
        self.timeout_millis = self.options.resend_after_millis.min(limit);
    }

    /// The time at which [`Self::expire`] must be called.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let waits = self.sent > 0 || self.state == State::Opening;
        let first = match self.gaps {
            0 | 1 if self.ignored < self.first => self.timeout_millis,
            _ => QUICK_RETRY_MILLIS,
        };
        let after = first << self.resends.min(DOUBLINGS_MAX);
        waits.then(|| self.sent_at.plus_millis(after))
    }

    /// Resends the batches in flight if their timeout has passed.
    pub fn expire(&mut self, now: Instant) {
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.resends += 1;
            self.gaps = self.gaps.min(1);
            self.send_again();
        }
    }

    pub(crate) fn bytes_limit(&self) -> usize {
        self.options.pending_bytes_limit
    }

    pub(crate) fn accepted(&self) -> u64 {
        self.accepted
    }

    /// How many of the [accepted](Self::accepted) batches have an outcome.
    pub(crate) fn answered(&self) -> u64 {
        let in_flight: usize = self
            .in_flight
            .iter()
            .map(|it| 1 + it.tickets.more.len())
            .sum();
        self.accepted - (in_flight + self.waiting.len()) as u64
    }

    /// The size of all batches that wait for an outcome.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The entry that opens an origin.
pub(crate) fn opening(node: NodeId, incarnation: Incarnation, time: Time) -> Bytes {
    Batch::default().seal(Header {
        kind: Kind::Open,
        commands: 0,
        origin: OriginId(node.0),
        seq: Seq(incarnation.0),
        acked_below: Seq(0),
        time,
    })
}

#[cfg(test)]
mod tests;
