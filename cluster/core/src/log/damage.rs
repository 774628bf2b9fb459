//! Tracks the corrupt ranges of segments, the messages requested from them, and their repair state.
//!
//! Invariant: each corrupt body has one repair request, until it is known whether another node has
//! the body.

use std::collections::{BTreeMap, VecDeque};

use crate::ids::{BodyLocation, SegmentId, ShardId};

/// Bodies that nobody wants yet, and that others are asked for all the same, at a time.
const UNWANTED_MAX: usize = 1024;

/// A live message whose body is damaged on this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Damaged {
    pub shard: ShardId,
    /// Names the queue within the shard.
    pub key: u64,
    pub id: u64,
    pub place: BodyLocation,
    pub len: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RepairState {
    /// Others are asked for it, or will be.
    Asked,
    /// Nobody has it.
    Lost,
    /// Others are asked once more, and nobody waits.
    AskedAgain,
}

#[derive(Default)]
pub(super) struct Damage {
    /// Where nothing can be read: from each place to this offset. They do not touch.
    stretches: BTreeMap<BodyLocation, u32>,
    bodies: BTreeMap<Damaged, RepairState>,
    /// Those that others have still to be asked for.
    fresh: VecDeque<Damaged>,
}

impl Damage {
    /// Nothing of this can be read.
    pub(super) fn add(&mut self, segment: SegmentId, from: u32, to: u32) {
        let (mut from, mut to) = (from, to);
        while let Some((start, end)) = self.touching(segment, from, to) {
            self.stretches.remove(&start);
            (from, to) = (from.min(start.offset), to.max(end));
        }
        let start = BodyLocation {
            segment,
            offset: from,
        };
        self.stretches.insert(start, to);
    }

    fn touching(&self, segment: SegmentId, from: u32, to: u32) -> Option<(BodyLocation, u32)> {
        let last = BodyLocation {
            segment,
            offset: to,
        };
        let (start, end) = self.stretches.range(..=last).next_back()?;
        (start.segment == segment && *end >= from).then_some((*start, *end))
    }

    /// Whether the body cannot be read here.
    pub(super) fn has(&self, place: BodyLocation, len: u32) -> bool {
        if place.segment == SegmentId::NOWHERE {
            return true;
        }
        if self.stretches.is_empty() {
            return false;
        }
        let (from, to) = (place.offset, place.offset + len.max(1));
        self.touching(place.segment, from + 1, to - 1).is_some()
    }

    /// Somebody wants it: others are asked. False when it is known that nobody has it.
    pub(super) fn want(&mut self, body: Damaged) -> bool {
        match self.bodies.get(&body) {
            Some(fate) => *fate == RepairState::Asked,
            None => {
                self.bodies.insert(body, RepairState::Asked);
                self.fresh.push_back(body);
                true
            }
        }
    }

    /// It was come by, and nobody waits for it.
    pub(super) fn noticed(&mut self, body: Damaged) {
        if self.fresh.len() < UNWANTED_MAX {
            self.want(body);
        }
    }

    pub(super) fn has_next(&self) -> bool {
        !self.fresh.is_empty()
    }

    pub(super) fn next(&mut self) -> Option<Damaged> {
        self.fresh.pop_front()
    }

    /// Nobody has it. True when that is news.
    pub(super) fn lost(&mut self, body: Damaged) -> bool {
        self.bodies.insert(body, RepairState::Lost) == Some(RepairState::Asked)
    }

    /// It lies elsewhere now, or is gone.
    pub(super) fn forget_body(&mut self, body: &Damaged) {
        self.bodies.remove(body);
    }

    /// What nobody had is asked for anew: there is somebody who may have it.
    pub(super) fn ask_again(&mut self) {
        for (body, fate) in &mut self.bodies {
            if *fate == RepairState::Lost {
                *fate = RepairState::AskedAgain;
                self.fresh.push_back(*body);
            }
        }
    }

    /// The segment is gone.
    pub(super) fn forget(&mut self, segment: SegmentId) {
        self.stretches.retain(|place, _| place.segment != segment);
        let others = |body: &Damaged| body.place.segment != segment;
        self.bodies.retain(|body, _| others(body));
        self.fresh.retain(others);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stretches_join_and_a_body_beside_them_is_whole() {
        let mut damage = Damage::default();
        let segment = SegmentId(1);
        let at = |offset| BodyLocation { segment, offset };
        assert!(!damage.has(at(100), 10));
        damage.add(segment, 100, 200);
        damage.add(segment, 300, 400);
        damage.add(segment, 200, 304);
        assert_eq!(damage.stretches.len(), 1);
        for (offset, len, damaged) in [
            (50, 50, false),
            (50, 51, true),
            (150, 1, true),
            (150, 0, true),
            (399, 10, true),
            (400, 10, false),
        ] {
            assert_eq!(damage.has(at(offset), len), damaged, "{offset} {len}");
        }
        damage.forget(segment);
        assert!(!damage.has(at(150), 10));
    }
}
