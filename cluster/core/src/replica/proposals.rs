//! Decides when a leader logs the commands of its own machine (decision 0169).
//!
//! Invariant: no command waits for longer than [`DEFERRED_PERIOD_MICROS`] while Raft takes
//! proposals. That bounds the acknowledged messages that a crash can bring back.

use super::{Replica, sealed};
use crate::batch::Batch;
use crate::broken;
use crate::ids::{Instant, Now, Time};
use crate::machine::Machine;

/// The maximum time for which commands that are not urgent wait to share another entry's sync.
const WAIT_MILLIS: u64 = 10;
/// Commands stop waiting once they reach this size.
const BYTES_MAX: usize = 64 << 10;
/// Deferrable commands wait until the end of a period. All shards of a node have the same periods,
/// so one sync covers them all.
const DEFERRED_PERIOD_MICROS: u64 = 100_000;
/// This many deferrable commands are worth an entry of their own.
const DEFERRED_COMMANDS_MAX: u32 = 64;

fn is_deferred(commands: &Batch) -> bool {
    commands.is_deferrable() && commands.commands() < DEFERRED_COMMANDS_MAX
}

/// The time at which commands that have waited `since` then must be proposed.
fn deadline(commands: &Batch, since: Instant) -> Instant {
    match is_deferred(commands) {
        true => Instant((since.0 + 1).next_multiple_of(DEFERRED_PERIOD_MICROS)),
        false => since.plus_millis(WAIT_MILLIS),
    }
}

/// The commands of a leader's machine that wait for an entry.
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    pub(super) commands: Batch,
    since: Option<Instant>,
    pub(crate) is_urgent: bool,
    /// An entry was proposed in this step, so the commands can share its sync.
    pub(crate) can_share_sync: bool,
}

impl Proposals {
    /// Notes that the machine may have added commands.
    pub(super) fn note_call(&mut self, is_urgent: bool, now: Instant) {
        self.is_urgent |= is_urgent;
        if self.since.is_none() && !self.commands.is_empty() {
            self.since = Some(now);
        }
    }

    pub(super) fn take(&mut self) -> Batch {
        (self.since, self.is_urgent) = (None, false);
        std::mem::take(&mut self.commands)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        if is_deferred(&self.commands) && broken!("deferred_without_deadline") {
            return None;
        }
        Some(deadline(&self.commands, self.since?))
    }

    pub(super) fn are_due(&self, is_unlogged: bool, now: Instant) -> bool {
        !self.commands.is_empty()
            && (self.is_urgent
                || self.can_share_sync && !is_deferred(&self.commands)
                || is_unlogged
                || self.commands.len() >= BYTES_MAX
                || self.deadline().is_some_and(|at| at <= now))
    }
}

impl<M: Machine, T: Copy> Replica<M, T> {
    pub(super) fn propose_urgent(&mut self, now: Now) -> bool {
        let is_urgent = self.proposals.is_urgent && !self.proposals.commands.is_empty();
        is_urgent && self.serving_term.is_some() && self.propose_commands(now)
    }

    /// Proposes the waiting commands if the next batch may depend on them.
    pub(super) fn propose_prerequisites(&mut self, time: Time) -> bool {
        let is_needed =
            self.proposals.commands.has_prerequisite() && !broken!("publish_overtakes_create");
        is_needed && self.serving_term.is_some() && self.propose_commands_at(time)
    }

    /// Proposes the machine's commands as one entry. They keep waiting while Raft accepts no
    /// proposals, because the inputs behind them are acknowledged when that entry is applied.
    pub(super) fn propose_commands(&mut self, now: Now) -> bool {
        let time = self.next_time(now);
        self.propose_commands_at(time)
    }

    fn propose_commands_at(&mut self, time: Time) -> bool {
        if !self.consensus.takes_proposals() {
            return false;
        }
        let batch = self.proposals.take();
        self.remote_clients.sealed(self.origin.node());
        self.propose(sealed(batch, time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deadline_millis(deferrable: u32, others: u32, since_millis: u64) -> u64 {
        let mut commands = Batch::default();
        (0..deferrable).for_each(|_| commands.push_deferrable(|_| {}));
        (0..others).for_each(|_| commands.push(|_| {}));
        deadline(&commands, Instant(since_millis * 1000)).0 / 1000
    }

    #[test]
    fn only_a_few_deferrable_commands_wait_for_the_end_of_the_period() {
        let ends = [200, 230, 299, 300].map(|since| deadline_millis(1, 0, since));
        assert_eq!(ends, [300, 300, 300, 400]);
        assert_eq!(deadline_millis(1, 1, 230), 240);
        assert_eq!(deadline_millis(DEFERRED_COMMANDS_MAX, 0, 230), 240);
    }
}
