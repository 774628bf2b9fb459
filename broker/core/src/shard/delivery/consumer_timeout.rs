//! Detects consumers that leave a message unacknowledged for longer than the consumer timeout.
//!
//! The timeout is divided into [`ROUNDS`] rounds, and each delivery records only its round.
//! Deliveries and acknowledgements therefore need no timer. A message times out after the full
//! timeout, and at most a quarter of it later. A consumer with its own timeout has its own rounds.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::ids::Instant;

use crate::ids::Holder;

use super::Delivery;
use super::checked_out::State;
use super::quarantine::QUARANTINE;

/// The number of rounds per timeout.
const ROUNDS: u64 = 8;

/// Identifies a series of rounds: the slot of a consumer with its own timeout, or `None` for the
/// queue's timeout.
pub(crate) type TimeoutOwner = Option<u32>;

/// The current round, and its end if a timer is set for it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TimeoutRounds {
    round: u8,
    end: Option<Instant>,
}

/// The timeout that a consumer has set with `x-consumer-timeout`.
#[derive(Debug)]
pub(crate) struct OwnTimeout {
    /// The timeout in milliseconds. 0 is no limit.
    timeout: u64,
    rounds: TimeoutRounds,
}

impl OwnTimeout {
    pub(super) fn new(timeout: u64) -> Self {
        Self {
            timeout,
            rounds: TimeoutRounds::default(),
        }
    }
}

impl TimeoutRounds {
    pub(super) const NONE: Self = Self {
        round: 0,
        end: None,
    };

    /// Returns the end of the round, if it needs a timer and has none yet.
    fn begin(&mut self, timeout: u64, now: Instant) -> Option<Instant> {
        if self.end.is_some() || timeout == 0 {
            return None;
        }
        // Rounds of equal length end together, so that one step checks them all.
        let length = timeout.div_ceil(ROUNDS).saturating_mul(1000);
        self.end = Some(Instant((now.0 / length + 1).saturating_mul(length)));
        self.end
    }

    /// Advances to the next round and returns it, if the current one has ended.
    fn end(&mut self, now: Instant) -> Option<u8> {
        self.end.take_if(|end| *end <= now)?;
        self.round = self.round.wrapping_add(1);
        Some(self.round)
    }

    pub(super) fn stop(&mut self) {
        self.end = None;
    }
}

impl Delivery {
    /// The round of a delivery to the holder in this slot.
    #[inline]
    pub(super) fn round_of(&self, holder: Option<u32>) -> u8 {
        if self.holders.have_own_timeouts()
            && let Some(state) = holder.and_then(|slot| self.holders.state(slot))
            && let Some(own) = &state.own_timeout
        {
            return own.rounds.round;
        }
        self.limits.rounds.round
    }

    /// Calls `set` for each round that needs a timer because it has unacknowledged messages.
    /// `timeout` is the queue's.
    #[inline]
    pub(crate) fn begin_rounds(
        &mut self,
        timeout: Option<u64>,
        now: Instant,
        mut set: impl FnMut(TimeoutOwner, Instant),
    ) {
        if self.held == 0 {
            return;
        }
        let end = timeout.and_then(|timeout| self.limits.rounds.begin(timeout, now));
        end.into_iter().for_each(|end| set(None, end));
        if self.holders.have_own_timeouts() {
            for (slot, held, own) in self.holders.timed() {
                let timeout = if held > 0 { own.timeout } else { 0 };
                let end = own.rounds.begin(timeout, now);
                end.into_iter().for_each(|end| set(Some(slot), end));
            }
        }
    }

    /// Ends these rounds. Returns the holders that have timed out, each with its own timeout if it
    /// has one. A holder with an unanswered `basic.get` is checked in a later round.
    pub(crate) fn end_rounds(
        &mut self,
        owners: &[TimeoutOwner],
        now: Instant,
    ) -> Vec<(Holder, Option<u64>)> {
        let holders = &mut self.holders;
        let rounds = owners.iter().filter_map(|owner| {
            let round = match owner {
                None => self.limits.rounds.end(now),
                Some(slot) => holders.state_mut(*slot).and_then(|state| {
                    let own = state.own_timeout.as_mut()?;
                    own.rounds.end(now)
                }),
            };
            Some((*owner, round?))
        });
        let rounds: BTreeMap<TimeoutOwner, u8> = rounds.collect();
        if rounds.is_empty() {
            return Vec::new();
        }
        let mut late = BTreeSet::new();
        self.checked_out.for_range(0..=u64::MAX, |_, entry| {
            let State::Held(slot) = entry.state else {
                return;
            };
            let is_late = |round: &u8| u64::from(entry.rounds_until(*round)) > ROUNDS;
            let state = holders.state(slot).filter(|state| state.waiting == 0);
            let own = state.and_then(|state| state.own_timeout.as_ref().map(|_| slot));
            if state.is_some() && rounds.get(&own).is_some_and(is_late) {
                late.insert(slot);
            }
        });
        let late = late.into_iter().filter_map(|slot| holders.state(slot));
        let late = late.map(|state| {
            let own = state.own_timeout.as_ref().map(|own| own.timeout);
            (state.holder, own)
        });
        late.filter(|(holder, _)| *holder != QUARANTINE).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rounds that are too short would end a timeout early for a message delivered late in a round.
    #[test]
    fn all_rounds_together_last_at_least_the_timeout() {
        for timeout in 1..100 {
            let mut rounds = TimeoutRounds::default();
            let mut ends = Vec::new();
            let mut now = Instant(0);
            for _ in 0..=ROUNDS {
                now = rounds.begin(timeout, now).expect("it is waited for");
                ends.push(now);
                rounds.end(now);
            }
            let first = ends[0].plus_millis(timeout);
            assert!(first <= now, "{timeout}");
        }
    }
}
