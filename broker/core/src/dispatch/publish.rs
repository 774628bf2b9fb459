//! Batches a session's publishes by shard and tracks each batch until it has an outcome.
//!
//! Invariants:
//! - At most one batch per shard is open, and only while the session is being stepped.
//! - Batches are numbered in the order in which they were opened. Each shard receives its batches
//!   in that order.
//! - A submitted batch is in flight until its outcome arrives. Outcomes may arrive in any order.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;
use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::ShardId;

use crate::dispatch::publish_quotas::{PublisherKey, QuotaCharge, STEP_BYTES, THROTTLED_BYTES};
use crate::dispatch::work::{Item, Work};

/// A batch is submitted once it has this many bytes.
const BATCH_BYTES: usize = 512 * 1024;

/// The overhead that each publish adds to the bytes in flight.
const COMMAND_BYTES: usize = 32;

/// Consecutive confirm numbers of one channel whose publishes are in one batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConfirmRun {
    pub channel: u16,
    /// Distinguishes the channel from earlier channels with the same number.
    pub incarnation: u32,
    pub first: u64,
    pub count: u32,
    /// The run is a single publish, which is in other batches too.
    pub spread: bool,
}

/// A batch without an outcome.
#[derive(Debug)]
struct InFlightBatch {
    bytes: usize,
    shard: ShardId,
    done: bool,
    is_confirmed_early: bool,
    runs: Vec<ConfirmRun>,
    unconfirmed: Unconfirmed,
}

/// The messages of a batch whose refusal would not be reported to the client by a nack or a failed
/// commit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Unconfirmed {
    pub publishes: u32,
    /// The number of copies for the firehose tracer.
    pub copies: u32,
}

/// Why a command has a batch of its own.
#[derive(Clone, Copy, Debug)]
pub struct OwnBatch<'a> {
    /// The command's queue can refuse it, so it needs its own outcome.
    pub may_be_refused: bool,
    /// The number of such chunks that are proposed together ([`Batch::pace`]). It is 0 unless the
    /// command is part of a broadcast.
    pub per_round: u16,
    /// The shared bytes that complete the command, such as a large body ([`Batch::end_with`]).
    pub body: Option<&'a Arc<Vec<u8>>>,
}

#[derive(Debug)]
struct OpenBatch {
    shard: ShardId,
    number: u64,
    batch: Batch,
}

/// The batches of a session.
#[derive(Debug, Default)]
pub struct Publisher {
    open: Vec<OpenBatch>,
    /// The batches from `first_number` on, including the open ones.
    flights: VecDeque<InFlightBatch>,
    first_number: u64,
    bytes_in_flight: usize,
    /// Publishing pauses at this many bytes in flight. The limit is `most`, or lower while a quota
    /// is exceeded.
    limit: usize,
    most: usize,
    publishing: Option<Box<PublisherKey>>,
    counted: Option<Box<QuotaCharge>>,
    /// The quotas are updated when the bytes in flight exceed the first value or fall below the
    /// second.
    count_at: (usize, usize),
    /// A quota was exceeded, and has now fallen below its limit.
    is_freed: bool,
    /// An estimate of the bytes that this step will add to batches.
    size_hint: u32,
}

impl Publisher {
    /// Creates a publisher that has at most `most` bytes in flight.
    #[must_use]
    pub fn new(most: usize) -> Self {
        Self {
            limit: most,
            most,
            count_at: (STEP_BYTES, 0),
            ..Self::default()
        }
    }

    /// Sets the user and the vhost whose quotas apply.
    pub fn publish_as(&mut self, publishing: PublisherKey) {
        self.publishing = Some(Box::new(publishing));
    }

    /// Whether publishing must pause until more batches have their outcome.
    #[inline]
    #[must_use]
    pub fn is_at_limit(&self) -> bool {
        self.bytes_in_flight >= self.limit
    }

    /// Allows this many more bytes in flight, unless a quota is exceeded.
    pub(crate) fn raise_limit(&mut self, bytes: usize) {
        if !self.is_slowed() {
            self.most = self.most.max(self.bytes_in_flight).saturating_add(bytes);
            self.limit = self.most;
        }
    }

    /// Whether any publish waits for its outcome.
    #[must_use]
    pub fn has_in_flight(&self) -> bool {
        self.bytes_in_flight > 0
    }

    /// Whether a batch for this shard with a number below `end` has no outcome yet.
    #[must_use]
    pub fn has_in_flight_to(&self, shard: ShardId, end: u64) -> bool {
        let mut earlier = self.flights.iter().zip(self.first_number..end);
        earlier.any(|(flight, _)| flight.shard == shard && !flight.done)
    }

    /// Whether an exceeded quota has lowered this publisher's limit.
    #[inline]
    #[must_use]
    pub fn is_slowed(&self) -> bool {
        self.limit < self.most
    }

    /// The user, vhost or shard whose exceeded quota has lowered the limit.
    #[must_use]
    pub fn full(&self) -> Option<String> {
        let counted = self.counted.as_ref().filter(|_| self.is_slowed());
        counted.and_then(|it| it.full())
    }

    /// Returns true once after a quota has stopped slowing this publisher.
    #[inline]
    pub fn take_freed(&mut self) -> bool {
        self.is_freed && std::mem::take(&mut self.is_freed)
    }

    /// Updates the quotas after a large change of the bytes in flight.
    #[cold]
    fn count_again(&mut self) {
        let was_slowed = self.is_slowed();
        self.counted = None;
        // The bytes are charged to the oldest batch's shard, which most likely delays the others.
        let least = if was_slowed { 1 } else { STEP_BYTES };
        if self.bytes_in_flight >= least
            && let Some(oldest) = self.flights.front()
            && let Some(publishing) = &self.publishing
        {
            let counted = publishing.count(oldest.shard, self.bytes_in_flight);
            self.counted = Some(Box::new(counted));
        }
        let is_full = self.counted.as_ref().and_then(|it| it.full()).is_some();
        self.limit = if is_full {
            self.most.min(THROTTLED_BYTES)
        } else {
            self.most
        };
        let counted = self.counted.as_ref().map_or(0, |counted| counted.bytes);
        // A slowed publisher checks the quotas after every outcome.
        self.count_at = match is_full {
            true => (0, usize::MAX),
            false => (counted + STEP_BYTES, counted.saturating_sub(STEP_BYTES)),
        };
        self.is_freed |= was_slowed && !is_full;
    }

    /// Starts a step. The size of its input is a good estimate for its batches.
    #[inline]
    pub fn begin(&mut self, input_bytes: usize) {
        self.size_hint = input_bytes.min(BATCH_BYTES) as u32;
    }

    /// Appends the command that `write` encodes to the shard's open batch. Returns the batch's
    /// number.
    #[inline]
    pub fn push(
        &mut self,
        shard: ShardId,
        run: Option<ConfirmRun>,
        work: &mut Work,
        write: impl FnOnce(&mut BytesMut),
    ) -> u64 {
        let at = match self.open.iter().position(|open| open.shard == shard) {
            Some(at) => at,
            None => {
                // The first shard of a step most likely gets all its publishes.
                let room = if self.open.is_empty() {
                    self.size_hint
                } else {
                    self.size_hint.min(1024)
                };
                self.begin_batch(shard, room as usize)
            }
        };
        let number = self.write(at, run, write);
        if self.open[at].batch.len() >= BATCH_BYTES {
            let open = self.open.swap_remove(at);
            hand_over(open, work);
        }
        number
    }

    /// Gives a command a batch of its own.
    pub fn push_own_batch(
        &mut self,
        (shard, alone): (ShardId, OwnBatch<'_>),
        run: Option<ConfirmRun>,
        work: &mut Work,
        write: impl FnOnce(&mut BytesMut),
    ) -> u64 {
        if let Some(at) = self.open.iter().position(|open| open.shard == shard) {
            let before = self.open.swap_remove(at);
            hand_over(before, work);
        }
        let at = self.begin_batch(shard, 0);
        let number = self.write(at, run, write);
        let mut open = self.open.swap_remove(at);
        open.batch.pace(alone.per_round);
        if alone.may_be_refused {
            open.batch.forbid_merging();
        }
        let flight = &mut self.flights[(number - self.first_number) as usize];
        if let Some(body) = alone.body {
            flight.bytes += body.len();
            self.bytes_in_flight += body.len();
            open.batch.end_with(Arc::clone(body));
        }
        hand_over(open, work);
        number
    }

    #[inline]
    fn write(
        &mut self,
        at: usize,
        run: Option<ConfirmRun>,
        write: impl FnOnce(&mut BytesMut),
    ) -> u64 {
        let open = &mut self.open[at];
        let number = open.number;
        let before = open.batch.len();
        open.batch.push(write);
        let bytes = open.batch.len() - before + COMMAND_BYTES;
        let flight = &mut self.flights[(number - self.first_number) as usize];
        flight.bytes += bytes;
        self.bytes_in_flight += bytes;
        if let Some(run) = run {
            match flight.runs.last_mut() {
                Some(last) if last.joins(&run) => last.count += 1,
                _ => flight.runs.push(run),
            }
        } else {
            flight.unconfirmed.publishes += 1;
        }
        number
    }

    fn begin_batch(&mut self, shard: ShardId, room: usize) -> usize {
        let number = self.first_number + self.flights.len() as u64;
        self.flights.push_back(InFlightBatch {
            bytes: 0,
            shard,
            done: false,
            is_confirmed_early: false,
            runs: Vec::new(),
            unconfirmed: Unconfirmed::default(),
        });
        self.open.push(OpenBatch {
            shard,
            number,
            batch: Batch::new(room),
        });
        self.open.len() - 1
    }

    /// Whether this step has published anything.
    #[inline]
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Submits the open batches at the end of a step.
    #[inline]
    pub fn flush(&mut self, work: &mut Work) {
        for open in self.open.drain(..) {
            hand_over(open, work);
        }
        if self.bytes_in_flight > self.count_at.0 {
            self.count_again();
        }
    }

    /// Appends a copy of a message, whose loss does not concern the client. Returns the batch's
    /// number.
    pub fn push_copy(
        &mut self,
        shard: ShardId,
        work: &mut Work,
        write: impl FnOnce(&mut BytesMut),
    ) -> u64 {
        let number = self.push(shard, None, work, write);
        let unconfirmed = &mut self.flights[(number - self.first_number) as usize].unconfirmed;
        unconfirmed.publishes -= 1;
        unconfirmed.copies += 1;
        number
    }

    /// The shard and the unconfirmed messages of a batch that has no outcome yet.
    #[must_use]
    pub fn unconfirmed(&self, number: u64) -> Option<(ShardId, Unconfirmed)> {
        let at = usize::try_from(number.checked_sub(self.first_number)?).ok()?;
        let flight = self.flights.get(at).filter(|flight| !flight.done)?;
        Some((flight.shard, flight.unconfirmed))
    }

    /// Takes the publishes of a batch that can no longer be refused. The batch stays in flight, so
    /// that flow control bounds the copies for a slow node, and a will cannot overtake them.
    pub fn confirm_early(&mut self, number: u64) -> Vec<ConfirmRun> {
        let at = number.checked_sub(self.first_number);
        let Some(flight) = at.and_then(|at| self.flights.get_mut(usize::try_from(at).ok()?)) else {
            return Vec::new();
        };
        flight.is_confirmed_early = true;
        std::mem::take(&mut flight.runs)
    }

    /// Whether this batch has its outcome or was confirmed early.
    pub(crate) fn is_answered(&self, number: u64) -> bool {
        let at = number.checked_sub(self.first_number);
        let flight = at.and_then(|at| self.flights.get(usize::try_from(at).ok()?));
        flight.is_none_or(|flight| flight.done || flight.is_confirmed_early)
    }

    /// The number of the newest batch for this shard.
    pub(crate) fn newest_to(&self, shard: ShardId) -> Option<u64> {
        let at = self.flights.iter().rposition(|it| it.shard == shard)?;
        Some(self.first_number + at as u64)
    }

    /// Whether every batch with a number below `end` has its outcome or was confirmed early.
    #[must_use]
    pub fn is_answered_below(&self, end: u64) -> bool {
        let mut earlier = self.flights.iter().zip(self.first_number..end);
        earlier.all(|(flight, _)| flight.done || flight.is_confirmed_early)
    }

    /// Records the outcome of a batch. Returns the publishes that were waiting for it.
    pub fn done(&mut self, number: u64) -> Vec<ConfirmRun> {
        let at = number.checked_sub(self.first_number);
        let at = at.and_then(|at| usize::try_from(at).ok());
        let Some(flight) = at.and_then(|at| self.flights.get_mut(at)) else {
            return Vec::new();
        };
        if flight.done {
            return Vec::new();
        }
        flight.done = true;
        self.bytes_in_flight -= flight.bytes;
        let runs = std::mem::take(&mut flight.runs);
        while self.flights.front().is_some_and(|flight| flight.done) {
            self.flights.pop_front();
            self.first_number += 1;
        }
        if self.bytes_in_flight < self.count_at.1 {
            self.count_again();
        }
        runs
    }

    /// Whether every batch up to and including this one has its outcome.
    #[must_use]
    pub fn is_done_through(&self, number: u64) -> bool {
        number < self.first_number
    }

    /// The numbers from the oldest to the newest batch without an outcome.
    #[must_use]
    pub fn in_flight(&self) -> std::ops::Range<u64> {
        self.first_number..self.first_number + self.flights.len() as u64
    }

    /// The number of the newest batch, if any is without an outcome.
    #[must_use]
    pub fn newest(&self) -> Option<u64> {
        let count = self.flights.len() as u64;
        count.checked_sub(1).map(|last| self.first_number + last)
    }

    /// The bytes of all batches without an outcome, including open ones.
    #[must_use]
    pub fn bytes_in_flight(&self) -> usize {
        self.bytes_in_flight
    }

    /// Frees spare memory if nothing is in flight.
    pub fn trim(&mut self) {
        if self.flights.is_empty() {
            self.flights = VecDeque::new();
            self.open = Vec::new();
        }
    }
}

impl ConfirmRun {
    #[inline]
    fn joins(&self, next: &Self) -> bool {
        self.channel == next.channel
            && self.incarnation == next.incarnation
            && !self.spread
            && !next.spread
            && self.first + u64::from(self.count) == next.first
            && self.count < u32::MAX
    }
}

fn hand_over(open: OpenBatch, work: &mut Work) {
    work.items.push(Item::Propose {
        shard: open.shard,
        batch: open.batch,
        number: open.number,
    });
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;

    use super::*;

    fn run(channel: u16, first: u64) -> ConfirmRun {
        ConfirmRun {
            channel,
            incarnation: 1,
            first,
            count: 1,
            spread: false,
        }
    }

    fn push(publisher: &mut Publisher, work: &mut Work, shard: u32, run: ConfirmRun) -> u64 {
        publisher.push(ShardId(shard), Some(run), work, |out| out.put_slice(b"x"))
    }

    #[test]
    fn each_shard_gets_one_batch_with_runs_of_confirms() {
        let mut publisher = Publisher::default();
        let mut work = Work::default();
        publisher.begin(100);
        for seq in 1..=3 {
            assert_eq!(push(&mut publisher, &mut work, 1, run(1, seq)), 0);
        }
        assert_eq!(push(&mut publisher, &mut work, 2, run(1, 4)), 1);
        assert_eq!(push(&mut publisher, &mut work, 1, run(1, 5)), 0);
        publisher.flush(&mut work);
        let proposed = |item: &Item| match item {
            Item::Propose {
                shard,
                batch,
                number,
            } => (shard.0, batch.commands(), *number),
            other => panic!("{other:?}"),
        };
        let items: Vec<_> = work.items.iter().map(proposed).collect();
        assert_eq!(items, [(1, 4, 0), (2, 1, 1)]);
        assert_eq!(publisher.newest(), Some(1));
        assert_eq!(publisher.done(1), [run(1, 4)]);
        assert!(!publisher.is_done_through(1));
        let first = ConfirmRun {
            count: 3,
            ..run(1, 1)
        };
        assert_eq!(publisher.done(0), [first, run(1, 5)]);
        assert!(publisher.is_done_through(1));
        assert_eq!(publisher.done(0), []);
        assert_eq!(publisher.done(99), []);
        assert_eq!(publisher.bytes_in_flight(), 0);
        assert_eq!(push(&mut publisher, &mut work, 1, run(1, 6)), 2);
    }

    #[test]
    fn batch_that_is_confirmed_early_stays_in_flight_and_is_confirmed_once() {
        let mut publisher = Publisher::new(1);
        push(&mut publisher, &mut Work::default(), 1, run(1, 1));
        assert!(!publisher.is_answered_below(1));
        assert_eq!(publisher.confirm_early(0), [run(1, 1)]);
        assert!(publisher.is_answered_below(1) && publisher.is_at_limit());
        assert_eq!(publisher.done(0), []);
        assert!(!publisher.is_at_limit());
    }

    #[test]
    fn full_batch_is_submitted_immediately() {
        let mut publisher = Publisher::default();
        let mut work = Work::default();
        for _ in 0..3 {
            publisher.push(ShardId(1), None, &mut work, |out| {
                out.put_bytes(0, BATCH_BYTES);
            });
        }
        assert_eq!(work.items.len(), 3);
        assert!(publisher.bytes_in_flight() > 3 * BATCH_BYTES);
    }
}
