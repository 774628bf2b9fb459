//! The phases of installing a peer's checkpoint into one replica.

use bytes::{Buf, Bytes, BytesMut};

use super::CatchUp;
use super::bodies::{Comparison, Fetched, Missing, repoint};
use super::offers::Offered;
use crate::batch::Outcome;
use crate::ids::{Index, Instant, Now, SegmentId};
use crate::lane::background::HEAD_PART;
use crate::log::checkpoint_file::{MACHINE_PART, Reader, Step};
use crate::log::{CopyLabel, Log, Position, Relocation, SavedBody};
use crate::machine::{Machine, Malformed};
use crate::peer_message::{Transfer, TransferKind, compression};
use crate::replica::{Head, Replica, State};
use crate::timing::{
    DECLARE_DOWN_MILLIS, FAILURE_WINDOW_MILLIS, INSTALL_DEFERRED_MILLIS, RETRY_MILLIS,
    SETTLE_MILLIS,
};

/// No more bodies are requested while this many bytes wait for the disk.
const PENDING_BYTES_MAX: u64 = 4 << 20;

/// An install in progress.
pub(super) struct Install<M> {
    /// The offer that requests refer to. Bodies may come from a later offer than the checkpoint.
    pub(super) source: Offered,
    /// The last entry of the new state.
    pub(super) index: Index,
    pub(super) began: Instant,
    /// If this install follows up an earlier one ([`super::schedule`]), the time since that one
    /// began.
    behind_micros: Option<u64>,
    /// The last applied entry of the old state. It is set when the comparison of the states begins.
    base: Option<Index>,
    /// The value of [`Log::adopted_losses`] when the install began.
    losses: u64,
    state: State<M>,
    head: Option<Head>,
    pub(super) phase: Phase,
    fetched: Fetched,
    asked: Instant,
    heard: Instant,
    /// A request is in flight.
    waits: bool,
    /// The sender has been silent for long. The install waits for the next one, and delays no
    /// other.
    pub(super) is_stalled: bool,
    rate: Rate,
}

pub(super) enum Phase {
    Checkpoint {
        reader: Box<Reader>,
        rest: BytesMut,
    },
    Comparing(Option<Comparison>),
    /// The log reads the bodies that an interrupted install has fetched.
    Verifying(Missing),
    Bodies(Missing),
    /// All bodies have arrived, and must reach the disk.
    Syncing(Position),
    /// The replica has the new state, and writes its own checkpoint.
    Saving {
        begun: bool,
    },
}

/// The result of one step.
pub(super) enum Verdict {
    Continue,
    /// The new state is complete and can replace the old one.
    Complete,
    Abandon,
    /// The missing bodies, of this many bytes, do not fit on the disk.
    NoSpace(u64),
    /// The missing bodies, of this many bytes, must wait for other installs.
    Postpone(u64),
}

/// The limits within which an install may begin to fetch bodies.
#[derive(Clone, Copy)]
pub(super) struct FetchLimits {
    /// The shard needs this replica for a majority, so the bodies may use the disk's reserve.
    pub(super) may_use_reserve: bool,
    /// An install that lacks more bytes is postponed, unless it is a follow-up.
    pub(super) bytes_max: u64,
    /// An install that lacks more bytes keeps its progress through an interruption.
    pub(super) large_bytes: u64,
}

/// Spaces an install's requests.
#[derive(Default)]
struct Rate {
    /// Overrides a lower share of the configured rate.
    bytes_per_second_min: u64,
    free_at: Instant,
    /// The bytes received, and two earlier values with their times, the older one first.
    received: u64,
    samples: [(Instant, u64); 2],
}

impl Rate {
    /// Lets a follow-up fetch `bytes` twice as fast as they were written. Each install then takes
    /// at most half as long as the previous one, so the replica catches up at any write rate.
    fn outpace(&mut self, bytes: u64, written_in_micros: u64) {
        let rate = 2 * u128::from(bytes) * 1_000_000 / u128::from(written_in_micros.max(1));
        self.bytes_per_second_min = u64::try_from(rate).unwrap_or(u64::MAX);
    }

    fn spend(&mut self, bytes: u64, share: u64, now: Instant) {
        let micros = bytes * 1_000_000 / share.max(self.bytes_per_second_min).max(1);
        self.free_at = Instant(self.free_at.max(now).0 + micros);
        self.received += bytes;
        let sample = (now, self.received);
        match now.micros_since(self.samples[1].0) / (1000 * SETTLE_MILLIS) {
            0 if self.received > bytes => {}
            1 if self.received > bytes => self.samples = [self.samples[1], sample],
            _ => self.samples = [sample; 2],
        }
    }

    /// The time for further bytes at the rate of the 10 to 20 seconds until the last response.
    fn seconds_for(&self, bytes: u64, heard: Instant) -> Option<u64> {
        let (since, before) = self.samples[0];
        let millis = Some(heard.micros_since(since) / 1000).filter(|it| *it >= RETRY_MILLIS)?;
        let per_second = (self.received - before) * 1000 / millis;
        (per_second > 0).then(|| bytes.div_ceil(per_second))
    }
}

impl<M: Machine> Install<M> {
    /// Begins an install. `previous` is the start of the install that this one follows up.
    pub(super) fn new(
        offer: &Offered,
        state: State<M>,
        previous: Option<Instant>,
        log: &Log,
    ) -> Self {
        Self {
            source: *offer,
            index: offer.index,
            began: offer.now,
            behind_micros: previous.map(|began| offer.now.micros_since(began)),
            base: None,
            losses: log.adopted_losses(),
            state,
            head: None,
            phase: Phase::Checkpoint {
                reader: Box::new(Reader::new(offer.number)),
                rest: BytesMut::new(),
            },
            fetched: Fetched::default(),
            asked: Instant(0),
            heard: offer.now,
            waits: false,
            is_stalled: false,
            rate: Rate::default(),
        }
    }

    /// Handles a response of the sender. `share` is this install's part of the configured rate, in
    /// bytes per second.
    pub(super) fn handle_transfer(
        &mut self,
        transfer: Transfer,
        share: u64,
        log: &mut Log,
        now: Instant,
    ) -> Result<(), Malformed> {
        let source = self.source;
        if (transfer.replica, transfer.index) != (source.replica, source.index) {
            return Ok(());
        }
        match (transfer.kind, &mut self.phase) {
            (
                TransferKind::Chunk {
                    offset,
                    mut bytes,
                    is_packed,
                },
                _,
            ) if transfer.number == source.number => {
                self.rate.spend(bytes.len() as u64, share, now);
                if is_packed {
                    bytes = compression::unpack(&bytes).map_err(invalid_checkpoint)?;
                }
                return self.handle_chunk(offset, &bytes, now);
            }
            (TransferKind::Bodies { first, bodies }, Phase::Bodies(missing))
                if missing.first() == Some(first) =>
            {
                (self.heard, self.waits) = (now, false);
                let (before, machine) = (self.fetched.bytes, self.state.machine_mut());
                missing.store(bodies, machine, (log, source.shard), &mut self.fetched);
                self.rate.spend(self.fetched.bytes - before, share, now);
            }
            _ => {}
        }
        Ok(())
    }

    fn handle_chunk(&mut self, at: u64, bytes: &Bytes, now: Instant) -> Result<(), Malformed> {
        let Phase::Checkpoint { reader, rest, .. } = &mut self.phase else {
            return Ok(());
        };
        if reader.offset() + rest.len() as u64 != at || bytes.is_empty() {
            return Ok(());
        }
        self.heard = now;
        self.waits = false;
        rest.extend_from_slice(bytes);
        loop {
            let before = reader.offset();
            let step = reader
                .step(&rest[..])
                .map_err(|_| invalid_checkpoint("the data is corrupt"))?;
            match step {
                Step::Need(_) => return Ok(()),
                Step::Header(header) => {
                    if (header.shard, header.index) != (self.source.shard, self.index) {
                        return Err(invalid_checkpoint(
                            "it belongs to another shard or log entry",
                        ));
                    }
                }
                Step::Part { kind, bytes } if kind == HEAD_PART => {
                    let head = Head::decode(bytes)?;
                    if (head.shard, head.applied.0) != (self.source.shard, self.index) {
                        return Err(invalid_checkpoint(
                            "its header belongs to another shard or log entry",
                        ));
                    }
                    self.head = Some(head);
                }
                Step::Part { kind, bytes } if kind == MACHINE_PART => {
                    self.state.machine_mut().restore(bytes)?;
                }
                Step::Part { .. } => {
                    return Err(invalid_checkpoint("it has a part of unknown kind"));
                }
                Step::End => return self.finish_checkpoint(),
            }
            rest.advance((reader.offset() - before) as usize);
        }
    }

    fn finish_checkpoint(&mut self) -> Result<(), Malformed> {
        let head = self
            .head
            .clone()
            .ok_or_else(|| invalid_checkpoint("the header is missing"))?;
        self.state.restore(head);
        self.state.machine_mut().restored()?;
        self.phase = Phase::Comparing(None);
        Ok(())
    }

    /// Decides whether the install continues in spite of another offer. Any later state of the
    /// shard has the same bodies, so a new leader or checkpoint does not restart a long transfer.
    pub(super) fn survives(&mut self, offer: &Offered) -> bool {
        let source = self.source;
        let is_silent = self.waits && self.heard.plus_millis(DECLARE_DOWN_MILLIS) <= offer.now;
        let is_deserted = is_silent && source.from != offer.from;
        if source.shard != offer.shard {
            // If bodies were already fetched, the install waits for the shard's next leader instead
            // of discarding them.
            return !is_deserted || self.fetched.bytes > 0;
        }
        if offer.index < self.index {
            // That leader may lack bodies of this state, and may need this replica to commit.
            return !is_silent;
        }
        if matches!(self.phase, Phase::Checkpoint { .. }) {
            return (source.from, source.number) == (offer.from, offer.number);
        }
        if offer.index > source.index || is_deserted || (is_silent && offer.index < source.index) {
            (self.source, self.waits) = (*offer, false);
        }
        true
    }

    /// Does a bounded amount of work.
    pub(super) fn step<T: Copy>(
        &mut self,
        replica: &mut Replica<M, T>,
        log: &mut Log,
        limits: FetchLimits,
        now: Instant,
    ) -> Verdict {
        if matches!(self.phase, Phase::Saving { .. }) {
            return Verdict::Continue;
        }
        let (applied, _) = replica.applied();
        // The install is abandoned if the old state applies more entries, because they may release
        // bodies that the new state shares.
        let follows_log = applied >= self.index || self.base.is_some_and(|base| base != applied);
        let is_silent_for = |millis| self.waits && self.heard.plus_millis(millis) <= now;
        self.is_stalled = is_silent_for(SETTLE_MILLIS);
        let has_progress = self.fetched.bytes > 0 && !is_silent_for(FAILURE_WINDOW_MILLIS);
        if follows_log || (self.is_stalled && !has_progress) || self.losses != log.adopted_losses()
        {
            return Verdict::Abandon;
        }
        let shard = self.source.shard;
        if let Phase::Comparing(comparison) = &mut self.phase {
            self.base = Some(applied);
            let (old, new) = (replica.machine_mut(), self.state.machine_mut());
            let comparison = comparison.get_or_insert_with(|| Comparison::new(old, new));
            if let Some(missing) = comparison.step(old, new, &mut log.bodies(shard)) {
                if let Some(verdict) = self.begin_bodies(&missing, log, limits) {
                    return verdict;
                }
                self.phase = Phase::Verifying(missing);
            }
        }
        let mut has_begun = true;
        if let Phase::Verifying(missing) = &mut self.phase {
            if log.is_verifying(shard) || missing.forget_reused() {
                self.heard = now;
            } else if missing.disk_bytes() <= log.space_for_catch_up(limits.may_use_reserve)
                // The bodies that were not reused are being deleted, which may make the rest fit.
                || self.heard.plus_millis(INSTALL_DEFERRED_MILLIS) <= now
            {
                (self.phase, has_begun) = (Phase::Bodies(std::mem::take(missing)), false);
            }
        }
        if let Phase::Bodies(missing) = &self.phase {
            if missing.disk_bytes() > log.space_for_catch_up(limits.may_use_reserve || has_begun) {
                return Verdict::NoSpace(self.fetched.bytes + missing.bytes());
            }
            if missing.first().is_none() {
                self.phase = Phase::Syncing(log.adopted_tail());
            }
        }
        match self.phase {
            Phase::Syncing(end) if log.adopted_pending() == 0 || end <= log.adopted_durable() => {
                Verdict::Complete
            }
            _ => Verdict::Continue,
        }
    }

    /// Begins to obtain the missing bodies, unless they must wait for other installs.
    fn begin_bodies(
        &mut self,
        missing: &Missing,
        log: &mut Log,
        limits: FetchLimits,
    ) -> Option<Verdict> {
        let shard = self.source.shard;
        let is_resumed = log.partial_copies().any(|it| it.shard == shard);
        if !is_resumed && missing.disk_bytes() > log.space_for_catch_up(limits.may_use_reserve) {
            return Some(Verdict::NoSpace(missing.bytes()));
        }
        match self.behind_micros {
            Some(micros) => self.rate.outpace(missing.bytes(), micros),
            None if missing.bytes() > limits.bytes_max => {
                return Some(Verdict::Postpone(missing.bytes()));
            }
            None => {}
        }
        let label = CopyLabel {
            shard,
            replica: self.source.replica,
            epoch: self.state.applied().1.epoch() as u32,
            index: self.index,
        };
        log.begin_copy(label, missing.bytes() > limits.large_bytes);
        None
    }

    /// Takes the bodies that the new state needs from those that an earlier install has fetched.
    pub(super) fn reuse(&mut self, bodies: &[SavedBody], log: &mut Log) {
        if let Phase::Verifying(missing) = &mut self.phase {
            let mut view = log.bodies(self.source.shard);
            for body in bodies {
                missing.reuse(body, self.state.machine_mut(), &mut view, &mut self.fetched);
            }
        }
    }

    /// Follows a body of the old state that compaction has moved. Returns false if the comparison
    /// is no longer valid, because a missing body was repaired.
    pub(super) fn relocate(&mut self, moved: &Relocation) -> bool {
        if self.base.is_none() {
            return true;
        }
        repoint(
            self.state.machine_mut(),
            (moved.key, moved.id),
            moved.from,
            moved.to,
        );
        moved.from.segment != SegmentId::NOWHERE
    }

    /// The request to send now, if any.
    pub(super) fn request(&mut self, log: &Log, now: Instant) -> Option<TransferKind> {
        let again = self.asked.plus_millis(RETRY_MILLIS) <= now;
        if (self.waits && !again) || now < self.rate.free_at {
            return None;
        }
        let about = match &self.phase {
            Phase::Checkpoint { reader, rest } => TransferKind::Pull {
                offset: reader.offset() + rest.len() as u64,
            },
            Phase::Bodies(missing) if log.adopted_pending() < PENDING_BYTES_MAX => {
                TransferKind::PullBodies(missing.request())
            }
            _ => return None,
        };
        self.asked = now;
        if !std::mem::replace(&mut self.waits, true) {
            self.heard = now;
        }
        Some(about)
    }

    /// Whether the install works on this offer without needing anything from the sender.
    pub(super) fn works_locally(&self, offer: &Offered) -> bool {
        let source = &self.source;
        !matches!(self.phase, Phase::Checkpoint { .. } | Phase::Bodies(_))
            && (source.shard, source.from, source.index) == (offer.shard, offer.from, offer.index)
            && offer.now < self.heard.plus_millis(saving_millis_max(source.bytes))
    }

    /// The new state's machine.
    pub(super) fn machine(&self) -> &M {
        self.state.machine()
    }

    /// Notes local work on the new state, so that the sender keeps its entries however long that
    /// work takes.
    pub(super) fn note_progress(&mut self, now: Instant) {
        self.heard = now;
    }

    /// When the install needs a step. A completion of the disk causes a step anyway.
    pub(super) fn deadline(&self, log: &Log) -> Option<Instant> {
        match &self.phase {
            Phase::Comparing(_) => Some(Instant(0)),
            Phase::Verifying(_) if log.is_verifying(self.source.shard) => None,
            Phase::Verifying(missing) if missing.has_reused() => Some(Instant(0)),
            Phase::Verifying(_) => Some(self.heard.plus_millis(INSTALL_DEFERRED_MILLIS)),
            Phase::Syncing(_) | Phase::Saving { .. } => None,
            Phase::Bodies(_) if log.adopted_pending() >= PENDING_BYTES_MAX => None,
            _ if self.waits => Some(self.asked.plus_millis(RETRY_MILLIS).max(self.rate.free_at)),
            _ => Some(self.rate.free_at),
        }
    }

    /// The bytes that are still missing, while the install fetches bodies.
    pub(super) fn missing_bytes(&self) -> Option<u64> {
        match &self.phase {
            Phase::Verifying(missing) | Phase::Bodies(missing) => Some(missing.bytes()),
            _ => None,
        }
    }

    pub(super) fn progress(&self) -> CatchUp {
        let checkpoint = self.source.bytes;
        let (done_bytes, left) = match &self.phase {
            Phase::Checkpoint { reader, .. } => {
                (reader.offset(), checkpoint.saturating_sub(reader.offset()))
            }
            Phase::Verifying(missing) | Phase::Bodies(missing) => {
                (checkpoint + self.fetched.bytes, missing.bytes())
            }
            _ => (checkpoint + self.fetched.bytes, 0),
        };
        let is_fetching = matches!(self.phase, Phase::Bodies(_)) && !self.is_stalled;
        CatchUp {
            seconds_left: self
                .rate
                .seconds_for(left, self.heard)
                .filter(|_| is_fetching),
            done_bytes,
            total_bytes: done_bytes + left,
            waits_for_space: false,
        }
    }

    /// Gives the new state, and all references, to the replica.
    pub(super) fn replace<T: Copy>(
        &mut self,
        replica: &mut Replica<M, T>,
        log: &mut Log,
        now: Now,
        settled: &mut Vec<(T, Outcome)>,
    ) {
        let state = std::mem::replace(&mut self.state, replica.blank_state());
        let members = self.head.take().map(|head| head.members);
        replica.install(state, members.unwrap_or_default(), now, settled);
        if log.checkpoint_shard() == Some(self.source.shard) {
            // The checkpoint in progress belongs to the old state.
            log.checkpoint_abort();
        }
        log.reconsider_copies();
        (self.base, self.phase) = (None, Phase::Saving { begun: false });
    }

    /// Leaves the fetched bodies to the next install, unless the replica has taken them over.
    pub(super) fn abandon(self, log: &mut Log) {
        log.interrupt_copy(self.source.shard);
        if self.fetched.bytes > 0 {
            log.reconsider_copies();
        }
        if !matches!(self.phase, Phase::Saving { .. }) {
            self.fetched.release(&mut log.bodies(self.source.shard));
        }
    }
}

/// How long a sender is asked to keep its entries while the new state is being saved. With a fixed
/// time, a state that takes longer to save could be installed again and again.
fn saving_millis_max(checkpoint_bytes: u64) -> u64 {
    const MILLIS_MIN: u64 = 30_000;
    const BYTES_PER_MILLI: u64 = 8 << 10;
    (checkpoint_bytes / BYTES_PER_MILLI).clamp(MILLIS_MIN, 100 * MILLIS_MIN)
}

fn invalid_checkpoint(cause: &'static str) -> Malformed {
    Malformed {
        what: "checkpoint from a peer",
        at: 0,
        cause,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_follows_the_recent_rate() {
        let (mut rate, at) = (Rate::default(), |it: u64| Instant(0).plus_millis(1000 * it));
        rate.spend(100, 1, at(5));
        assert_eq!(rate.seconds_for(1_000, at(5)), None);
        for (seconds, bytes, expected) in [(6..=9, 100, 10), (10..=40, 10, 100)] {
            seconds.clone().for_each(|it| rate.spend(bytes, 1, at(it)));
            assert_eq!(rate.seconds_for(1_000, at(*seconds.end())), Some(expected));
        }
    }

    #[test]
    fn time_to_save_a_checkpoint_grows_with_its_size_up_to_a_limit() {
        let seconds = [0, 1 << 30, u64::MAX].map(|it| saving_millis_max(it) / 1000);
        assert_eq!(seconds, [30, 131, 3000]);
    }
}
