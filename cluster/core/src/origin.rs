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
        if self.state != State::Open(origin) || seq != self.first {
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
        self.resends = 0;
        Some(answered.tickets)
    }

    /// Numbers of `origin` were missing when a later one arrived: if it is ours, all that is
    /// in flight goes again. The first says that all before it are answered: the shard may have
    /// lost them for ever.
    pub fn gap(&mut self, origin: OriginId) {
        if self.state != State::Open(origin) {
            return;
        }
        self.lost();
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
        self.resends = 0;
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
        let after = self.options.resend_after_millis << self.resends.min(DOUBLINGS_MAX);
        waits.then(|| self.sent_at.plus_millis(after))
    }

    /// Sends again what had no answer in time.
    pub fn expire(&mut self, now: Instant) {
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.resends += 1;
            self.send_again();
        }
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
mod tests {
    use super::*;

    fn origin() -> Origin<u32> {
        Origin::new(Options {
            node: NodeId(9),
            incarnation: Incarnation(5),
            unpaid_bytes_limit: 200,
            resend_after_millis: 100,
            merges: false,
            large_take_turns: true,
        })
    }

    fn at(millis: u64) -> Now {
        Now {
            mono: Instant(millis * 1000),
            wall: Time(millis),
        }
    }

    fn batch(text: &[u8]) -> Batch {
        let mut batch = Batch::new(text.len());
        batch.push(|out| out.extend_from_slice(text));
        batch
    }

    fn answered(tickets: Option<Tickets<u32>>) -> Option<Vec<u32>> {
        tickets.map(|tickets| tickets.into_iter().collect())
    }

    fn sent(origin: &mut Origin<u32>, now: Now) -> Vec<(Kind, u64, u64, u64)> {
        let entries = std::iter::from_fn(|| origin.next_entry(now, now.wall, usize::MAX));
        let header = |entry: Bytes| Header::decode(&entry).expect("sealed");
        let short = |it: Header| (it.kind, it.origin.0, it.seq.0, it.acked_below.0);
        entries.map(header).map(short).collect()
    }

    #[test]
    fn the_first_batch_opens_and_the_rest_is_numbered() {
        let mut origin = origin();
        assert!(origin.push(batch(b"a"), 1, Time(0)));
        assert!(origin.push(batch(b"b"), 2, Time(0)));
        assert_eq!(sent(&mut origin, at(0)), [(Kind::Open, 9, 5, 0)]);
        origin.opened(OriginId(6), Incarnation(4), Time(0));
        assert!(sent(&mut origin, at(0)).is_empty(), "an earlier life's");
        origin.opened(OriginId(7), Incarnation(5), Time(0));
        let both = [(Kind::Numbered, 7, 1, 1), (Kind::Numbered, 7, 2, 1)];
        assert_eq!(sent(&mut origin, at(0)), both);
        assert_eq!(
            answered(origin.outcome(OriginId(7), Seq(1), at(1))),
            Some(vec![1])
        );
        assert_eq!(answered(origin.outcome(OriginId(7), Seq(1), at(1))), None);
        assert_eq!(
            answered(origin.outcome(OriginId(7), Seq(2), at(1))),
            Some(vec![2])
        );
        assert_eq!(origin.bytes(), 0);
        assert!(origin.push(batch(b"c"), 3, Time(0)));
        assert_eq!(sent(&mut origin, at(2)), [(Kind::Numbered, 7, 3, 3)]);
    }

    #[test]
    fn what_has_no_answer_is_sent_again_ever_more_rarely() {
        let mut origin = origin();
        assert_eq!(origin.deadline(), None);
        assert!(origin.push(batch(b"a"), 1, Time(0)));
        let open = [(Kind::Open, 9, 5, 0)];
        assert_eq!(sent(&mut origin, at(0)), open);
        origin.expire(at(99).mono);
        assert!(sent(&mut origin, at(99)).is_empty());
        origin.expire(at(100).mono);
        assert_eq!(sent(&mut origin, at(100)), open);
        assert_eq!(origin.deadline(), Some(at(300).mono));
        origin.opened(OriginId(7), Incarnation(5), Time(0));
        let batch = [(Kind::Numbered, 7, 1, 1)];
        assert_eq!(sent(&mut origin, at(300)), batch);
        origin.lost();
        assert_eq!(sent(&mut origin, at(301)), batch);
    }

    #[test]
    fn who_is_told_of_a_gap_says_what_it_knows() {
        let mut origin = origin();
        for ticket in 1..=3 {
            assert!(origin.push(batch(b"a"), ticket, Time(0)));
        }
        sent(&mut origin, at(0));
        origin.opened(OriginId(7), Incarnation(5), Time(0));
        assert_eq!(sent(&mut origin, at(0)).len(), 3);
        assert!(origin.outcome(OriginId(7), Seq(1), at(1)).is_some());
        origin.gap(OriginId(7));
        let rest = [(Kind::Numbered, 7, 2, 2), (Kind::Numbered, 7, 3, 1)];
        assert_eq!(sent(&mut origin, at(2)), rest);
    }

    #[test]
    fn a_new_way_ends_long_waits() {
        let mut origin = origin();
        assert!(origin.push(batch(b"a"), 1, Time(0)));
        let mut now = 0;
        for wait in [100, 200, 400, 400, 400] {
            assert_eq!(sent(&mut origin, at(now)).len(), 1);
            assert_eq!(origin.deadline(), Some(at(now + wait).mono));
            now += wait;
            origin.expire(at(now).mono);
        }
        origin.lost();
        assert_eq!(sent(&mut origin, at(now)).len(), 1);
        assert_eq!(origin.deadline(), Some(at(now + 100).mono));
    }

    #[test]
    fn a_large_entry_waits_for_its_turn_and_holds_back_what_follows() {
        let mut origin = origin();
        origin.options.unpaid_bytes_limit = usize::MAX;
        origin.opened(OriginId(7), Incarnation(5), Time(0));
        let large = vec![0; LARGE_BYTES];
        for (ticket, bytes) in [b"a", &large[..], &large[..], b"b"].into_iter().enumerate() {
            assert!(origin.push(batch(bytes), ticket as u32, Time(0)));
        }
        assert_eq!(sent(&mut origin, at(0)).len(), 1);
        for seq in [2, 3] {
            assert_eq!(origin.large(), LargeEntryState::Waits { followed: true });
            origin.let_large_go();
            assert_eq!(origin.large(), LargeEntryState::Goes);
            let more = 1 + usize::from(seq == 3);
            assert_eq!(sent(&mut origin, at(0)).len(), more);
            assert_eq!(origin.large(), LargeEntryState::Goes, "it is on its way");
            if seq == 2 {
                assert!(origin.outcome(OriginId(7), Seq(1), at(1)).is_some());
            }
            assert!(origin.outcome(OriginId(7), Seq(seq), at(1)).is_some());
        }
        assert_eq!(origin.large(), LargeEntryState::Nothing);
    }

    #[test]
    fn a_window_holds_entries_back_but_never_the_first() {
        let mut origin = origin();
        assert!(origin.push(batch(b"a"), 1, Time(0)));
        assert!(origin.push(batch(b"b"), 2, Time(0)));
        sent(&mut origin, at(0));
        origin.opened(OriginId(7), Incarnation(5), Time(0));
        assert!(origin.next_entry(at(0), Time(0), 1).is_some());
        assert_eq!(origin.next_entry(at(0), Time(0), 1), None);
        assert_eq!(
            answered(origin.outcome(OriginId(7), Seq(1), at(1))),
            Some(vec![1])
        );
        assert!(origin.next_entry(at(1), Time(0), 1).is_some());
    }

    #[test]
    fn what_a_closed_origin_left_unpaid_is_never_sent_again() {
        let mut origin = origin();
        assert!(origin.push(batch(b"a"), 1, Time(0)));
        sent(&mut origin, at(0));
        origin.opened(OriginId(7), Incarnation(5), Time(0));
        sent(&mut origin, at(0));
        assert!(origin.closed(OriginId(6)).is_empty(), "not ours");
        assert_eq!(origin.closed(OriginId(7)), [1]);
        assert_eq!(origin.bytes(), 0);
        assert!(origin.push(batch(b"b"), 2, Time(0)));
        assert_eq!(sent(&mut origin, at(1)), [(Kind::Open, 9, 5, 0)]);
        origin.opened(OriginId(7), Incarnation(5), Time(0));
        assert!(sent(&mut origin, at(2)).is_empty(), "late news");
        origin.opened(OriginId(8), Incarnation(5), Time(0));
        assert_eq!(sent(&mut origin, at(2)), [(Kind::Numbered, 8, 1, 1)]);
        origin.opened(OriginId(9), Incarnation(5), Time(0));
        assert_eq!(answered(origin.outcome(OriginId(7), Seq(1), at(3))), None);
        assert_eq!(
            answered(origin.outcome(OriginId(8), Seq(1), at(3))),
            Some(vec![2])
        );
    }

    #[test]
    fn small_batches_that_wait_share_an_entry_and_its_outcome() {
        let mut origin = origin();
        (origin.options.merges, origin.options.unpaid_bytes_limit) = (true, 1 << 20);
        let push = |origin: &mut Origin<u32>, ticket, bytes| {
            assert!(origin.push(batch(&vec![0; bytes]), ticket, Time(0)));
        };
        push(&mut origin, 1, 10);
        push(&mut origin, 2, 10);
        sent(&mut origin, at(0));
        origin.opened(OriginId(7), Incarnation(5), Time(0));
        let entry = |seq| (Kind::Numbered, 7, seq, 1);
        assert_eq!(sent(&mut origin, at(0)), [entry(1)]);
        assert_eq!(origin.bytes(), 20 + HEADER_BYTES);
        push(&mut origin, 3, 10);
        assert_eq!(sent(&mut origin, at(0)), [entry(2)]);
        // With two on their way the rest waits for company, and large ones come alone.
        push(&mut origin, 4, 10);
        push(&mut origin, 5, 10);
        assert_eq!(sent(&mut origin, at(0)), []);
        push(&mut origin, 6, 65_530);
        push(&mut origin, 7, 10);
        assert_eq!(sent(&mut origin, at(0)), [entry(3), entry(4)]);
        assert_eq!(sent(&mut origin, at(0)), []);
        // What is sent again is what was sent.
        origin.lost();
        let again = [entry(1), entry(2), entry(3), entry(4)];
        assert_eq!(sent(&mut origin, at(0)), again);
        for (seq, tickets) in [(1, vec![1, 2]), (2, vec![3]), (3, vec![4, 5])] {
            let outcome = origin.outcome(OriginId(7), Seq(seq), at(1));
            assert_eq!(answered(outcome), Some(tickets));
        }
        assert_eq!(sent(&mut origin, at(1)), [(Kind::Numbered, 7, 5, 4)]);
        let outcome = origin.outcome(OriginId(7), Seq(4), at(1));
        assert_eq!(answered(outcome), Some(vec![6]));
        push(&mut origin, 8, 10);
        assert_eq!(origin.abandon(), [7, 8]);
        assert_eq!((origin.bytes(), origin.waiting_bytes), (0, 0));
    }

    /// Seed 73 of the simulator with streams: only two such entries were sent per round trip.
    #[test]
    fn batches_between_those_that_stay_alone_do_not_wait_to_be_merged() {
        let mut origin = origin();
        (origin.options.merges, origin.options.unpaid_bytes_limit) = (true, 1 << 20);
        origin.opened(OriginId(7), Incarnation(5), Time(0));
        for ticket in 0..9 {
            let mut batch = batch(b"a");
            if ticket % 2 == 1 {
                batch.stay_alone();
            }
            assert!(origin.push(batch, ticket, Time(0)));
        }
        assert_eq!(sent(&mut origin, at(0)).len(), 8);
        assert_eq!(origin.waiting.len(), 1, "the last batch can still grow");
    }

    #[test]
    fn too_much_unpaid_is_refused_but_one_batch_always_fits() {
        let mut origin = origin();
        assert!(origin.push(batch(&[0; 500]), 1, Time(0)));
        assert!(!origin.push(batch(b"b"), 2, Time(0)));
        sent(&mut origin, at(0));
        origin.opened(OriginId(7), Incarnation(5), Time(0));
        assert_eq!(
            answered(origin.outcome(OriginId(7), Seq(1), at(0))),
            Some(vec![1])
        );
        assert!(origin.push(batch(b"b"), 2, Time(0)));
    }
}
