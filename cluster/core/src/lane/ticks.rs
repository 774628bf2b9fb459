//! The lane's tick, which drives Raft's election timeouts and all other periodic checks.
//!
//! Invariants:
//! - The times at which ticks fall due are at least `TICK_MILLIS_MIN` apart, and a step counts the
//!   due ticks before it handles any message. Leader leases rely on both (rule 8).
//! - A late tick does not delay the following ones, so a busy lane's timeouts keep their length.
//!   Only a lane that has not run for a whole idle heartbeat interval loses ticks.
//! - A lane without peers does not tick.

use super::Lane;
use super::admission::Admission;
use super::definitions::Definitions;
use super::dirty_shards::DirtyShards;
use super::remote_queues::Hosts;
use crate::consensus::Fitness;
use crate::ids::{Instant, Now, ReplicaId, ShardId};
use crate::inbox::Outputs;
use crate::leadership::Impediment;
use crate::machine::Machine;
use crate::replica::Replica;
use crate::timing::{IDLE_HEARTBEAT_MILLIS, SETTLE_MILLIS, TICK_MILLIS, TICK_MILLIS_MIN};

/// Decides when the lane ticks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Ticker {
    next: NextTick,
    /// The next tick is not expected to have work, so it can wait for the next heartbeat. That
    /// saves a wake-up.
    can_wait: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum NextTick {
    #[default]
    InNextStep,
    At(Instant),
    /// No replica has peers.
    Stopped,
}

impl Ticker {
    /// The number of ticks that are due, if any. It includes ticks that waited for a heartbeat.
    #[inline]
    fn due(&self, now: Instant) -> Option<u64> {
        let late_micros = match self.next {
            NextTick::InNextStep => 0,
            NextTick::At(next) if next <= now => now.micros_since(next),
            NextTick::At(_) | NextTick::Stopped => return None,
        };
        let skipped = late_micros / (1000 * TICK_MILLIS_MIN);
        Some((1 + skipped).min(IDLE_HEARTBEAT_MILLIS / TICK_MILLIS))
    }

    /// Ends the ticks that are due. The next one is aligned with the wall clock, so that all nodes
    /// tick together.
    fn schedule(&mut self, now: Now, is_needed: bool, can_wait: bool) {
        let first_due_at = self.next().unwrap_or(now.mono);
        let counted = self.due(now.mono).unwrap_or(0);
        let earliest = first_due_at.plus_millis(counted * TICK_MILLIS_MIN);
        let min_millis = earliest.micros_since(now.mono).div_ceil(1000);
        self.can_wait = can_wait;
        self.next = match is_needed {
            true => NextTick::At(now.next_aligned(TICK_MILLIS, min_millis)),
            false => NextTick::Stopped,
        };
    }

    /// Restarts a stopped ticker in the next step. A scheduled tick keeps its time.
    pub(super) fn wake(&mut self) {
        if self.next == NextTick::Stopped {
            self.next = NextTick::InNextStep;
        }
    }

    /// Like [`Self::wake`], but also sets a deadline, which causes that step.
    #[inline]
    pub(super) fn wake_at(&mut self, now: Instant) {
        if matches!(self.next, NextTick::Stopped) {
            self.next = NextTick::At(now);
        }
    }

    /// Like [`Self::wake_at`], but also sets the deadline after a call of [`Self::wake`].
    pub(super) fn ensure_scheduled(&mut self, now: Instant) {
        if !self.is_running() {
            self.next = NextTick::At(now);
        }
    }

    /// Makes the next tick run on time, because work waits for it.
    pub(super) fn require_next(&mut self) {
        self.can_wait = false;
    }

    #[inline]
    pub(super) fn is_running(&self) -> bool {
        matches!(self.next, NextTick::At(_))
    }

    /// The time of the next tick, if one is scheduled.
    #[inline]
    pub(super) fn next(&self) -> Option<Instant> {
        match self.next {
            NextTick::At(next) => Some(next),
            NextTick::InNextStep | NextTick::Stopped => None,
        }
    }

    #[inline]
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.next().filter(|_| !self.can_wait)
    }
}

/// One tick's pass over the Raft groups.
struct RaftTick {
    ticks: u64,
    now: Instant,
    /// A replica has peers or watches other nodes, so the lane must keep ticking.
    is_needed: bool,
    /// No replica expects work from the next tick.
    can_wait: bool,
    /// The impediment that this node has in all shards.
    impediment: Option<Impediment>,
    is_stopping: bool,
    /// The shards whose leaders here must resign, and why.
    resigning: Vec<(ShardId, Option<Impediment>)>,
}

impl RaftTick {
    fn run<M: Machine, T: Copy>(
        &mut self,
        replica: &mut Replica<M, T>,
        of_shard: Option<Impediment>,
        dirty: &mut DirtyShards,
    ) {
        if replica.consensus().is_alone() {
            return;
        }
        self.is_needed = true;
        let leader = replica.leader();
        // During a shutdown, a node keeps the leaderships that it has, but accepts no others.
        let refuses = self.is_stopping && replica.serving_term().is_none();
        let stopping = refuses.then_some(Impediment::Stopping);
        let impediment = of_shard.or(stopping).or(self.impediment);
        let shard = replica.shard();
        let consensus = replica.consensus_mut();
        consensus.set_fitness(impediment.map_or(Fitness::Fit, Impediment::fitness));
        for _ in 0..self.ticks {
            consensus.tick(self.now);
        }
        if consensus.must_resign() {
            self.resigning.push((shard, impediment));
        }
        self.can_wait &= consensus.is_settled(self.now);
        if consensus.has_work() || replica.leader() != leader {
            dirty.insert(replica.shard());
        }
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Runs the periodic checks and ticks the replicas, if a tick is due.
    pub(super) fn tick(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) {
        let Some(ticks) = self.shards.ticker.due(now.mono) else {
            return;
        };
        self.tick_peers();
        Admission::of(self).review_disks(now.mono);
        if self.lifecycle.is_running() {
            self.commits.record_commits(&mut self.shards, now.mono);
        }
        Definitions::of(self).tick_rows(now.mono);
        Definitions::of(self).renew_definitions_lease(now.mono);
        self.renew_leases(now.mono, outputs);
        let mut tick = RaftTick {
            ticks,
            now: now.mono,
            is_needed: Hosts::of(self).tick_hosts(now, outputs) || !self.peers.is_empty(),
            can_wait: true,
            impediment: self.own_impediment(now.mono),
            is_stopping: !self.lifecycle.is_running(),
            resigning: Vec::new(),
        };
        for replica in &mut self.shards.rows {
            tick.run(replica, None, &mut self.shards.dirty);
        }
        self.tick_queues(&mut tick, now);
        Replica::trim_batch_references(&mut self.shards.queues, now.mono);
        self.review_reads();
        self.waits.tick(&self.shards.queues, now.mono);
        self.reconciler.request_check(&mut self.shards, outputs);
        self.shards
            .ticker
            .schedule(now, tick.is_needed, tick.can_wait);
        for (shard, impediment) in tick.resigning {
            self.yield_leadership(shard, impediment, now.mono, outputs);
        }
    }

    /// Ticks the queue shards. Their leaders also declare silent nodes down.
    fn tick_queues(&mut self, tick: &mut RaftTick, now: Now) {
        // Missing definitions make a node unfit only for queue shards. For shard 0, Raft ensures
        // that a leader has them.
        let ours = self.shards.store.definitions_version;
        let lacks_definitions = self.leadership.lacks_definitions(ours, now.mono);
        let (peers, row_sync) = (&self.peers, &self.row_sync);
        let is_down = |node| peers.is_down(node);
        let me = self.shards.options.node;
        let is_ahead = |node| node != me && !is_down(node) && row_sync.version_of(node) > ours;
        for (replica, emitted) in self.shards.queues.iter_mut().zip(&mut self.shards.emitted) {
            if replica.is_unused() {
                continue;
            }
            let consensus = replica.consensus();
            // A disk that does not count as full can still be too small for a large entry.
            let lacks_space = |voter: &ReplicaId| {
                let free_bytes = peers.disk_of(voter.node()).and_then(|it| it.free_bytes);
                free_bytes.is_some_and(|it| it < consensus.kept_bytes())
            };
            let is_stuck = consensus.stalled_micros() > 1000 * SETTLE_MILLIS
                && (self.shards.store.blocked.contains(&replica.shard())
                    || consensus.members().voters.iter().any(lacks_space));
            // If no voter has newer definitions, each following leader would resign too.
            let mut voters = replica.consensus().members().voters.iter();
            let is_behind = lacks_definitions && voters.any(|it| is_ahead(it.node()));
            let stuck = is_stuck.then_some(Impediment::Stuck);
            let impediment = stuck.or_else(|| is_behind.then_some(Impediment::OldDefinitions));
            tick.is_needed |= replica.watches_nodes();
            tick.can_wait &= !replica.waits_for_nodes();
            tick.run(replica, impediment, &mut self.shards.dirty);
            let mut resources = self.shards.store.resources(replica.shard(), now, emitted);
            if replica.declare_down(is_down, &mut resources) {
                self.shards.dirty.insert(replica.shard());
            }
            if let Some(term) = replica.serving_term() {
                let (leader, mail) = ((replica.shard(), term), &mut self.shards.store.mail);
                replica
                    .remote_clients
                    .request_new_claims(leader, is_down, now.mono, mail);
            }
            if replica.expire_channels(now.mono) {
                self.shards.dirty.insert(replica.shard());
            }
            replica.repeat_announcement(peers.connected(), &mut self.shards.store.mail, now.mono);
        }
    }

    /// Sends reads to the leaders of the shards whose replicas here are not up to date.
    fn review_reads(&mut self) {
        let is_full = self.shards.store.log.space_for_publishes().is_none();
        for replica in self.shards.queues.iter_mut().skip(1) {
            let shard = replica.shard();
            let lacks_entries = is_full || self.installs.is_behind(shard);
            if replica.review_reads(lacks_entries) {
                self.shards.dirty.insert(shard);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    use super::*;
    use crate::ids::Time;
    use crate::timing::ELECTION_TICKS;

    /// Runs one step, and returns the ticks that it counts.
    fn step(ticker: &mut Ticker, micros: u64, wall_offset_millis: u64) -> u64 {
        let now = Now {
            mono: Instant(micros),
            wall: Time(micros / 1000 + wall_offset_millis),
        };
        let ticks = ticker.due(now.mono);
        if ticks.is_some() {
            ticker.schedule(now, true, false);
        }
        ticks.unwrap_or(0)
    }

    #[test]
    fn late_steps_do_not_slow_the_ticks() {
        const RUN_MILLIS: u64 = 400 * TICK_MILLIS;
        for step_millis in 1..=IDLE_HEARTBEAT_MILLIS {
            let mut ticker = Ticker::default();
            let mut ticks = 0;
            for millis in (0..RUN_MILLIS / step_millis).map(|it| it * step_millis) {
                ticks += step(&mut ticker, 1000 * millis, 0);
                let expected = 1 + millis / TICK_MILLIS;
                assert!(
                    (expected..=expected + 1).contains(&ticks),
                    "{ticks} ticks after {millis} ms, with a step every {step_millis} ms"
                );
            }
        }
    }

    proptest! {
        #[test]
        fn election_timeout_outlasts_the_lease_despite_late_steps_and_clock_jumps(
            gaps in vec(
                (
                    prop_oneof![8 => 0..20_000_u64, 4 => 0..150_000_u64, 1 => 0..600_000_u64],
                    option::weighted(0.2, 0..TICK_MILLIS),
                ),
                200,
            )
        ) {
            let mut ticker = Ticker::default();
            let (mut micros, mut wall_offset, mut ticks) = (0, 0, 0);
            let steps = Vec::from_iter(gaps.into_iter().map(|(gap_micros, jump)| {
                micros += gap_micros;
                wall_offset = jump.unwrap_or(wall_offset);
                ticks += step(&mut ticker, micros, wall_offset);
                (micros, ticks)
            }));
            // A heartbeat can restart the election timer in any step.
            let timeout_ticks = u64::from(ELECTION_TICKS);
            for (heard_at, ticks) in &steps {
                let timeout = steps.partition_point(|it| it.1 < ticks + timeout_ticks);
                if let Some((timed_out_at, _)) = steps.get(timeout) {
                    let micros_min = (timeout_ticks - 1) * TICK_MILLIS_MIN * 1000;
                    prop_assert!(timed_out_at - heard_at >= micros_min);
                }
            }
        }
    }

    #[test]
    fn ticks_that_waited_for_a_heartbeat_are_counted_up_to_a_limit() {
        let mut ticker = Ticker::default();
        assert_eq!(ticker.due(Instant(0)), Some(1));
        ticker.schedule(Now::default(), true, true);
        assert_eq!(ticker.deadline(), None);
        let due = [1, TICK_MILLIS, 2 * TICK_MILLIS, 60_000]
            .map(|millis| ticker.due(Instant(0).plus_millis(millis)));
        assert_eq!(
            due,
            [
                None,
                Some(1),
                Some(2),
                Some(IDLE_HEARTBEAT_MILLIS / TICK_MILLIS)
            ]
        );
    }

    #[test]
    fn waking_restarts_a_stopped_ticker_but_does_not_advance_a_running_one() {
        for (is_running, due) in [(false, Some(1)), (true, None)] {
            let mut ticker = Ticker::default();
            ticker.schedule(Now::default(), is_running, false);
            assert_eq!(ticker.due(Instant(1)), None);
            ticker.wake();
            assert_eq!(ticker.due(Instant(1)), due);
        }
    }
}
