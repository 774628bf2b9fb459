//! Decides which installs run at the same time, so that a large shard does not delay small ones.
//!
//! An offer does not say how many bodies the replica lacks. An install learns that when it has
//! compared the checkpoint with its own state, and is postponed if it is too large to overtake the
//! installs in progress.
//!
//! Invariants:
//! - An install starts only while all others are fetching a large number of bodies.
//! - At most [`INSTALLS_MAX`] run at a time, because each keeps a second copy of its shard's index.
//! - A follow-up is never postponed, because its shard is still being written.

use std::collections::BTreeMap;

use super::offers::Offered;
use crate::ids::{Instant, ReplicaId, ShardId};
use crate::timing::FOLLOW_UP_MILLIS;

const INSTALLS_MAX: usize = 8;
/// A large install overtakes another one only if that one has this many times as much left.
const OVERTAKING_FACTOR: u64 = 4;

/// A summary of the installs in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// See [`crate::limits::Limits::large_install_bytes`].
    large_bytes: u64,
    can_be_overtaken: bool,
    /// The fewest bytes of bodies that any install still has to fetch.
    least_missing: Option<u64>,
}

impl Load {
    /// Summarises the installs in progress. `missing` has each install's remaining bytes of bodies,
    /// or `None` in its other phases.
    pub(super) fn new(
        missing: impl Iterator<Item = Option<u64>> + Clone,
        large_bytes: u64,
    ) -> Self {
        let is_large = |bytes: Option<u64>| bytes.is_some_and(|it| it > large_bytes);
        Self {
            large_bytes,
            can_be_overtaken: missing.clone().count() < INSTALLS_MAX
                && missing.clone().all(is_large),
            least_missing: missing.flatten().min(),
        }
    }

    /// The most bytes of bodies that a further install may fetch without being postponed.
    pub(super) fn overtaking_bytes_max(self) -> u64 {
        let limit = |least: u64| (least / OVERTAKING_FACTOR).max(self.large_bytes);
        self.least_missing.map_or(u64::MAX, limit)
    }
}

/// The result of each shard's last install.
#[derive(Default)]
pub(super) struct History(BTreeMap<ShardId, (ReplicaId, Attempt)>);

#[derive(Clone, Copy)]
enum Attempt {
    Postponed {
        missing_bytes: u64,
        checkpoint_bytes: u64,
    },
    Completed {
        began: Instant,
        ended: Instant,
    },
}

impl History {
    pub(super) fn postponed(&mut self, offer: &Offered, missing_bytes: u64) {
        let attempt = Attempt::Postponed {
            missing_bytes,
            checkpoint_bytes: offer.bytes,
        };
        self.0.insert(offer.shard, (offer.replica, attempt));
    }

    pub(super) fn completed(&mut self, offer: &Offered, began: Instant, ended: Instant) {
        let attempt = Attempt::Completed { began, ended };
        self.0.insert(offer.shard, (offer.replica, attempt));
    }

    fn last(&self, offer: &Offered) -> Option<Attempt> {
        let (replica, attempt) = self.0.get(&offer.shard)?;
        (*replica == offer.replica).then_some(*attempt)
    }

    /// Whether an install of this offer may start in addition to those in progress.
    pub(super) fn may_start(&self, offer: &Offered, load: Load) -> bool {
        let is_small_enough = match self.last(offer) {
            // A much smaller checkpoint means that a backlog was consumed since the measurement.
            Some(Attempt::Postponed {
                missing_bytes,
                checkpoint_bytes,
            }) => {
                missing_bytes <= load.overtaking_bytes_max() || offer.bytes < checkpoint_bytes / 2
            }
            _ => true,
        };
        load.can_be_overtaken && is_small_enough
    }

    /// The bytes that a postponed install of this offer will have to fetch.
    pub(super) fn waiting_bytes(&self, offer: &Offered) -> Option<u64> {
        match self.last(offer)? {
            Attempt::Postponed { missing_bytes, .. } => Some(offer.bytes + missing_bytes),
            Attempt::Completed { .. } => None,
        }
    }

    /// If an install of this offer is a follow-up, returns when the previous install began.
    pub(super) fn follows_up(&self, offer: &Offered) -> Option<Instant> {
        let Attempt::Completed { began, ended } = self.last(offer)? else {
            return None;
        };
        (offer.now < ended.plus_millis(FOLLOW_UP_MILLIS)).then_some(began)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Index, NodeId};

    const LARGE: u64 = 100;

    fn load(missing: &[Option<u64>]) -> Load {
        Load::new(missing.iter().copied(), LARGE)
    }

    fn offer(replica: u64, bytes: u64, millis: u64) -> Offered {
        Offered {
            shard: ShardId(1),
            from: NodeId(1),
            replica: ReplicaId(replica),
            index: Index(1),
            number: 1,
            bytes,
            now: Instant(0).plus_millis(millis),
        }
    }

    #[test]
    fn install_starts_only_while_all_others_fetch_many_bodies() {
        let may_start =
            |missing: &[_]| History::default().may_start(&offer(7, 10, 0), load(missing));
        assert!(may_start(&[]) && may_start(&[Some(9_000), Some(101)]));
        assert!(!may_start(&[Some(9_000), Some(100)]) && !may_start(&[Some(9_000), None]));
        assert!(!may_start(&[Some(9_000); INSTALLS_MAX]));
    }

    #[test]
    fn postponed_install_waits_until_it_can_overtake_or_its_shard_has_shrunk() {
        let mut history = History::default();
        history.postponed(&offer(7, 50, 0), 1_000);
        let may_start = |offer: Offered, missing: &[_]| history.may_start(&offer, load(missing));
        assert!(!may_start(offer(7, 50, 0), &[Some(9_000), Some(3_999)]));
        assert!(may_start(offer(7, 50, 0), &[Some(4_000)]) && may_start(offer(7, 50, 0), &[]));
        assert!(may_start(offer(7, 24, 0), &[Some(3_999)]));
        assert!(may_start(offer(8, 50, 0), &[Some(3_999)]));
    }

    #[test]
    fn only_a_prompt_install_of_the_same_replica_is_a_follow_up() {
        let (mut history, began) = (History::default(), Instant(5));
        history.completed(&offer(7, 10, 0), began, Instant(0).plus_millis(1_000));
        assert_eq!(history.follows_up(&offer(7, 10, 2_000)), Some(began));
        assert_eq!(history.follows_up(&offer(8, 10, 2_000)), None);
        assert_eq!(history.follows_up(&offer(7, 10, 60_000)), None);
    }
}
