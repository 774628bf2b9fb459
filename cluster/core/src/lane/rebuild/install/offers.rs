//! Queues checkpoint offers whose install cannot start yet. Senders repeat offers rarely, so
//! dropping them would delay each rebuild.
//!
//! Invariants:
//! - Only the latest offer per shard is kept, and shards are served in order of arrival.
//! - An offer expires when its sender would have repeated it.

use std::collections::VecDeque;

use crate::ids::{Index, Instant, NodeId, ReplicaId, ShardId};
use crate::peer_message::{Transfer, TransferKind};
use crate::timing::QUICK_RETRY_MILLIS;

/// How long an offer stays valid, which is a little longer than the interval between offers.
const VALID_MILLIS: u64 = QUICK_RETRY_MILLIS + 100;

/// An offer of a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Offered {
    pub(super) shard: ShardId,
    pub(super) from: NodeId,
    pub(super) replica: ReplicaId,
    pub(super) index: Index,
    pub(super) number: u64,
    pub(super) bytes: u64,
    pub(super) now: Instant,
}

impl Offered {
    /// A message to the sender about this offer.
    pub(super) fn reply(&self, kind: TransferKind) -> Transfer {
        Transfer {
            replica: self.replica,
            index: self.index,
            number: self.number,
            kind,
        }
    }
}

#[derive(Default)]
pub(super) struct Offers(VecDeque<Offered>);

impl Offers {
    pub(super) fn keep(&mut self, offer: Offered) {
        match self.0.iter_mut().find(|it| it.shard == offer.shard) {
            Some(before) => *before = offer,
            None => self.0.push_back(offer),
        }
    }

    pub(super) fn forget(&mut self, shard: ShardId) {
        self.0.retain(|it| it.shard != shard);
    }

    pub(super) fn get(&self, shard: ShardId) -> Option<&Offered> {
        self.0.iter().find(|it| it.shard == shard)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes and returns the first valid offer that may start.
    pub(super) fn next(
        &mut self,
        now: Instant,
        may_start: impl Fn(&Offered) -> bool,
    ) -> Option<Offered> {
        loop {
            let at = self.0.iter().position(&may_start)?;
            let offer = self.0.remove(at)?;
            if now < offer.now.plus_millis(VALID_MILLIS) {
                return Some(Offered { now, ..offer });
            }
        }
    }

    /// The arrival time of the first offer that may start.
    pub(super) fn since(&self, may_start: impl Fn(&Offered) -> bool) -> Option<Instant> {
        self.0.iter().find(|it| may_start(it)).map(|it| it.now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(shard: u32, index: u64, millis: u64) -> Offered {
        Offered {
            shard: ShardId(shard),
            from: NodeId(1),
            replica: ReplicaId(7),
            index: Index(index),
            number: 1,
            bytes: 100,
            now: Instant(0).plus_millis(millis),
        }
    }

    #[test]
    fn repeated_offer_replaces_the_old_one_and_keeps_its_position() {
        let mut offers = Offers::default();
        offers.keep(offer(5, 10, 0));
        offers.keep(offer(3, 10, 1));
        offers.keep(offer(5, 12, 500));
        let now = Instant(0).plus_millis(510);
        let next = offers
            .next(now, |_| true)
            .map(|it| (it.shard, it.index, it.now));
        assert_eq!(next, Some((ShardId(5), Index(12), now)));
        assert_eq!(
            offers.next(now, |_| true).map(|it| it.shard),
            Some(ShardId(3))
        );
        assert_eq!(offers.next(now, |_| true), None);
    }

    #[test]
    fn an_offer_that_was_not_repeated_is_dropped() {
        let mut offers = Offers::default();
        offers.keep(offer(5, 10, 0));
        offers.keep(offer(3, 10, 300));
        let now = Instant(0).plus_millis(VALID_MILLIS);
        assert_eq!(
            offers.next(now, |_| true).map(|it| it.shard),
            Some(ShardId(3))
        );
        assert_eq!(offers.since(|_| true), None);
    }
}
