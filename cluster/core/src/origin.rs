//! The sender's side of an *origin*: a node's numbered sequence of batches to one shard (rule 2).
//!
//! Batches wait until the origin is open. They are then numbered and kept until their outcome is
//! known. After a leader change or a timeout they are resent in order, with the same numbers. This
//! module does not know the leader. [`Origin::next_entry`] returns the next entry to send.
//!
//! Invariants:
//! - Sequence numbers ascend without gaps, and in-flight batches are in sequence order.
//! - Each ticket is returned once, with its outcome.
//! - Small waiting batches share one entry and its outcome, if they allow it.
//! - `bytes` is the size of all waiting and in-flight batches, and stays within its limit.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::batch::{Batch, HEADER_BYTES, Header, Kind};
use crate::ids::{Incarnation, Instant, NodeId, Now, OriginId, Seq, Time};

/// Batches that may wait for their outcome: half of what a shard remembers.
const IN_FLIGHT_MAX: usize = crate::dedup::IN_FLIGHT_MAX / 2;

/// Beyond so many entries on their way, batches wait for others, until they come to so many bytes:
/// what an entry costs on all nodes is more than what a small message does.
const ON_THEIR_WAY: usize = 2;
const COMPANY_BYTES: usize = 32 << 10;
/// Batches are not copied into a larger entry than this.
const MERGED_BYTES_MAX: usize = 64 << 10;
/// The wait for an answer doubles so often at most: a disk that hangs is not helped by more, and
/// what was lost without a word must not wait for hours.
const DOUBLINGS_MAX: u32 = 2;
/// The timeout after a lost outcome, or a repeated report of a gap, whose retransmission may be
/// lost too.
const SAME_GAP_MILLIS: u64 = 500;
/// An entry from this size on keeps a disk busy for so long that it has to wait for its turn.
const LARGE_BYTES: usize = 4 << 20;

/// How a batch sequence behaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// Bytes of batches that may wait for their outcome; more are refused. Sessions' credit keeps
    /// the sum far below.
    pub unpaid_bytes_limit: usize,
    /// Milliseconds after which a batch without an outcome is sent again; doubled with each time,
    /// up to `DOUBLINGS_MAX`. Whoever lost an answer on its way does not wait for this.
    pub resend_after_millis: u64,
    /// Batches may share an entry. Not so where each is looked at by itself.
    pub merges: bool,
    /// A large entry goes only after [`Origin::let_large_go`].
    pub large_take_turns: bool,
}

/// Where a batch sequence stands with its large entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LargeEntryState {
    /// There is none, or it is not the next to go.
    Nothing,
    /// The next entry is one; `followed`: others wait behind it.
    Waits { followed: bool },
    /// One may go, or is on its way.
    Goes,
}

/// Who waits for an entry.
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

    /// `None` where nobody waits.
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

/// One sequence. `T` names who waits for a batch.
#[derive(Debug)]
pub struct Origin<T> {
    options: Options,
    state: State,
    /// Not numbered yet: the origin is not open, or they wait for others.
    waiting: VecDeque<(Batch, T)>,
    waiting_bytes: usize,
    /// How many of `waiting` need an entry of their own.
    waiting_alone: usize,
    in_flight: VecDeque<InFlight<T>>,
    /// How many of `in_flight` are on their way, and how many bytes those are.
    sent: usize,
    sent_bytes: usize,
    /// A large entry may go, and how many are on their way.
    large_may_go: bool,
    large_sent: usize,
    /// The number of the first of `in_flight` (of the next batch when there is none).
    first: Seq,
    bytes: usize,
    /// When the oldest of what is on its way was sent.
    sent_at: Instant,
    /// How often what is on its way was sent again without an answer.
    resends: u32,
    /// Reports of a gap since the last outcome.
    gaps: u32,
    /// The newest batch whose outcome was ignored since the last retransmission, because an earlier
    /// outcome was missing. The leader repeats it only if the batch is sent again.
    ignored: Seq,
    /// The number of batches that were ever accepted.
    accepted: u64,
    /// The one of ours that the shard had closed last.
    closed: OriginId,
    /// To be opened without a batch.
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
    /// Nothing was sent: opened by the first batch.
    Closed,
    /// The entry that opens it is on its way.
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
            in_flight: VecDeque::new(),
            sent: 0,
            sent_bytes: 0,
            large_may_go: false,
            large_sent: 0,
            first: Seq(1),
            bytes: 0,
            sent_at: Instant(0),
            resends: 0,
            gaps: 0,
            ignored: Seq(0),
            accepted: 0,
            closed: OriginId(0),
            wanted: false,
            recovered: false,
        }
    }

    /// Takes a batch; false when too much is in flight already.
    #[must_use]
    pub fn push(&mut self, batch: Batch, ticket: T, time: Time) -> bool {
        let bytes = batch.len() + HEADER_BYTES;
        let has_some = self.bytes > 0;
        if has_some && self.bytes + bytes > self.options.unpaid_bytes_limit {
            return false;
        }
        // What waits for a number is limited by its bytes alone.
        if !self.options.merges && self.in_flight.len() + self.waiting.len() >= IN_FLIGHT_MAX {
            return false;
        }
        self.accepted += 1;
        self.bytes += bytes;
        match self.state {
            State::Open(origin) if !self.options.merges => {
                self.number(origin, batch, Tickets::one(ticket), time);
            }
            _ => {
                self.waiting_bytes += bytes;
                self.waiting_alone += usize::from(batch.stays_alone());
                self.waiting.push_back((batch, ticket));
            }
        }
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

    /// Numbers what waits, as far as it goes into one entry.
    fn number_waiting(&mut self, origin: OriginId, time: Time) {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return;
        }
        let alone = |(batch, _): &(Batch, T)| batch.stays_alone();
        let merges = self.options.merges && !self.waiting.front().is_some_and(alone);
        // No later batch can join an entry from behind a batch that stays alone.
        let can_grow = merges && self.waiting_alone == 0;
        if can_grow && self.sent >= ON_THEIR_WAY && self.waiting_bytes < COMPANY_BYTES {
            return;
        }
        let Some((mut batch, first)) = self.waiting.pop_front() else {
            return;
        };
        self.waiting_bytes -= batch.len() + HEADER_BYTES;
        self.waiting_alone -= usize::from(batch.stays_alone());
        let mut tickets = Tickets::one(first);
        while let Some((next, ticket)) = self.waiting.pop_front_if(|(next, _)| {
            let fits = batch.len() + next.len() <= MERGED_BYTES_MAX;
            merges && fits && !next.stays_alone()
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

    /// The next entry for the leader, if there is one; it counts as sent. Beyond `window` bytes on
    /// their way there is none. `time`: of an entry that is made now.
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
                if large && !self.large_may_go {
                    return None;
                }
                if self.sent == 0 {
                    self.sent_at = now.mono;
                } else if self.sent_bytes + entry.len() > window {
                    return None;
                }
                if large {
                    self.large_may_go = false;
                    self.large_sent += 1;
                }
                self.sent += 1;
                self.sent_bytes += entry.len();
                Some(entry)
            }
        }
    }

    fn is_large(&self, entry: &Bytes) -> bool {
        self.options.large_take_turns && entry.len() >= LARGE_BYTES
    }

    /// Whether a large entry waits for its turn, or has it.
    #[must_use]
    pub fn large(&self) -> LargeEntryState {
        if self.large_may_go || self.large_sent > 0 {
            return LargeEntryState::Goes;
        }
        let open = matches!(self.state, State::Open(_));
        let next = self.in_flight.get(self.sent).filter(|_| open);
        if next.is_some_and(|next| self.is_large(&next.entry)) {
            let followed = self.in_flight.len() + self.waiting.len() > self.sent + 1;
            LargeEntryState::Waits { followed }
        } else {
            LargeEntryState::Nothing
        }
    }

    /// The next large entry may go.
    pub fn let_large_go(&mut self) {
        self.large_may_go = true;
    }

    fn none_is_sent(&mut self) {
        (self.sent, self.sent_bytes, self.large_sent) = (0, 0, 0);
        self.ignored = Seq(0);
    }

    /// The shard opened an origin of this node's incarnation `incarnation`. News of an earlier
    /// incarnation, or of an origin that was closed since, are late and mean nothing.
    pub fn opened(&mut self, origin: OriginId, incarnation: Incarnation, time: Time) {
        let open = matches!(self.state, State::Open(_));
        if open || incarnation != self.options.incarnation {
            return;
        }
        if origin == self.closed {
            // Late; or, in a shard that was recovered, the new one has its number: it is told
            // again.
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
        self.none_is_sent();
        self.resends = 0;
        while !self.options.merges && !self.waiting.is_empty() {
            self.number_waiting(origin, time);
        }
    }

    /// The outcome of `seq` of `origin` is known: whose batches those were, unless that was told.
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

    /// Numbers of `origin` were missing when a later one arrived: if it is ours, all that is
    /// in flight goes again. The first says that all before it are answered: the shard may have
    /// lost them for ever.
    pub fn gap(&mut self, origin: OriginId) {
        if self.state != State::Open(origin) {
            return;
        }
        // Each batch behind a lost one reports the gap. Resending the whole window for each report
        // would multiply the traffic of a link that is already dropping messages.
        if self.gaps == 0 {
            self.lost();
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

    /// The shard does not have `origin` open (any more): this node was removed. If it is ours,
    /// what is in flight of it may have been stored or not and is never sent again; gives those who
    /// wait for it.
    pub fn closed(&mut self, origin: OriginId) -> Vec<T> {
        if self.state != State::Open(origin) {
            return Vec::new();
        }
        self.lost();
        self.state = State::Closed;
        self.closed = origin;
        if self.recovered {
            // The shard has lost the opening or an earlier number, so it stored none of these.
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
        if self.standing().is_none() {
            return;
        }
        if self.in_flight.is_empty() {
            self.restart();
        } else {
            self.recovered = true;
        }
    }

    /// Whether a recovered shard has yet to show that it still knows this batch sequence.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.recovered && self.standing().is_some()
    }

    /// Asks for a new origin. The shard would give the same incarnation its old origin again, and
    /// take the new numbers for duplicates.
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
                ..Header::decode(&batch.entry).expect("this batch sequence has sealed the entry")
            };
            batch.entry = header.put_into(&batch.entry);
        }
    }

    /// Whoever has the shard is gone, with all that it had: gives those who wait, in order.
    pub fn abandon(&mut self) -> Vec<T> {
        (self.bytes, self.waiting_bytes, self.waiting_alone) = (0, 0, 0);
        let in_flight = std::mem::take(&mut self.in_flight).into_iter();
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        let in_flight = in_flight.flat_map(|it| it.tickets);
        in_flight.chain(waiting.map(|(_, ticket)| ticket)).collect()
    }

    /// The origin that is open and the first number of it without an outcome.
    #[must_use]
    pub fn standing(&self) -> Option<(OriginId, Seq)> {
        match self.state {
            State::Open(origin) => Some((origin, self.first)),
            State::Closed | State::Opening => None,
        }
    }

    /// Has the origin opened though there is no batch: the shard is to know this node. True when
    /// nobody wanted that yet.
    pub fn want_open(&mut self) -> bool {
        !std::mem::replace(&mut self.wanted, true)
    }

    /// The incarnation that it is opened for.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.options.incarnation
    }

    /// Whose batch sequence it is.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.options.node
    }

    /// The leader is lost, or misses a number, or there is a way to it anew: all that is in flight
    /// goes again, and what it had to wait for before does not count any more.
    pub fn lost(&mut self) {
        (self.resends, self.gaps) = (0, 0);
        self.send_again();
    }

    fn send_again(&mut self) {
        self.none_is_sent();
        if self.state == State::Opening {
            self.state = State::Closed;
        }
    }

    /// When [`Self::expire`] wants to be called.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let waits = self.sent > 0 || self.state == State::Opening;
        let first = match self.gaps {
            0 | 1 if self.ignored < self.first => self.options.resend_after_millis,
            _ => SAME_GAP_MILLIS,
        };
        let after = first << self.resends.min(DOUBLINGS_MAX);
        waits.then(|| self.sent_at.plus_millis(after))
    }

    /// Sends again what had no answer in time.
    pub fn expire(&mut self, now: Instant) {
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.resends += 1;
            self.gaps = self.gaps.min(1);
            self.send_again();
        }
    }

    pub(crate) fn bytes_limit(&self) -> usize {
        self.options.unpaid_bytes_limit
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

    /// Bytes that wait for their outcome.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The entry that opens a batch sequence.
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
