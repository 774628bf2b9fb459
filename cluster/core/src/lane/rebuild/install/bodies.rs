//! Works out which message bodies a replica must fetch to install a peer's checkpoint.
//!
//! A replica has one history, so a key and an id name the same body in its old state and in the
//! checkpoint. (Disaster recovery can reuse ids, but it replaces all other replicas.)
//!
//! Invariants:
//! - a body that both states have is counted once in the log, and passes to the new state when
//!   that state replaces the old one;
//! - a body that only the old state has was settled by a committed entry. It is released first,
//!   which is how a replica with a full disk gets space again.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::ids::{BodyLocation, SegmentId, ShardId};
use crate::log::{Log, SavedBody};
use crate::machine::{Bodies, LiveRef, Machine, Visitor};
use crate::peer_message::BodyOf;

/// The approximate number of references that one step of the lane compares.
const REFERENCES_PER_STEP: usize = 16_384;
/// The maximum number of bodies in one request.
const REQUEST_BODIES_MAX: usize = 1024;
/// The limit on the total size of the bodies in one request.
const REQUEST_BYTES_MAX: u64 = 512 << 10;

const NOWHERE: BodyLocation = BodyLocation {
    segment: SegmentId::NOWHERE,
    offset: 0,
};

/// A reference to a missing body, with its position in the sender's log.
type Wanted = (BodyOf, BodyLocation);

/// A comparison of the old state with the new one, done in bounded steps.
pub(super) struct Comparison {
    old_ranges: Vec<(u64, RangeInclusive<u64>)>,
    new_ranges: Vec<(u64, RangeInclusive<u64>)>,
    unsorted: BTreeMap<SegmentId, Vec<Wanted>>,
    missing: Missing,
}

/// Bodies still to fetch. They are in the order of the sender's log, so that the sender reads
/// sequentially and a body that several queues share is fetched once.
#[derive(Default)]
pub(super) struct Missing {
    wanted: VecDeque<Wanted>,
    bytes: u64,
    /// For each wanted reference, whether [`Self::reuse`] has served it. It may be empty.
    reused: VecDeque<bool>,
}

/// References into this node's log that only the new state has.
#[derive(Default)]
pub(super) struct Fetched {
    references: Vec<(BodyLocation, u32)>,
    pub(super) bytes: u64,
}

impl Comparison {
    pub(super) fn new<M: Machine>(old: &M, new: &M) -> Self {
        Self {
            old_ranges: old.live_ranges(),
            new_ranges: new.live_ranges(),
            unsorted: BTreeMap::new(),
            missing: Missing::default(),
        }
    }

    /// Compares the next references of the two states. Returns the result once all are compared.
    pub(super) fn step<M: Machine>(
        &mut self,
        old: &mut M,
        new: &mut M,
        log: &mut dyn Bodies,
    ) -> Option<Missing> {
        let mut work = 0;
        while work < REFERENCES_PER_STEP {
            work += 1;
            if let Some((key, ids)) = self.old_ranges.pop() {
                for (body, kept) in paired(old, new, key, ids) {
                    work += 1;
                    if kept.is_none() {
                        old.relocate(key, body.id, body.place, BodyLocation::SETTLED, log);
                    }
                }
            } else if let Some((key, ids)) = self.new_ranges.pop() {
                for (LiveRef { id, place, len }, here) in paired(new, old, key, ids) {
                    work += 1;
                    if let Some(here) = here.filter(|it| it.segment != SegmentId::NOWHERE) {
                        repoint(new, (key, id), place, here);
                    } else {
                        let wanted = self.unsorted.entry(place.segment).or_default();
                        wanted.push((BodyOf { key, id, len }, place));
                    }
                }
            } else if let Some((_, mut wanted)) = self.unsorted.pop_first() {
                work += wanted.len();
                wanted.sort_by_key(|(_, place)| place.offset);
                let bodies = wanted.chunk_by(is_same_body);
                self.missing.bytes += bodies.map(|it| u64::from(it[0].0.len)).sum::<u64>();
                self.missing.wanted.extend(wanted);
            } else {
                return Some(std::mem::take(&mut self.missing));
            }
        }
        None
    }
}

/// The references of `one` in a range, each with the location of the same message in `other`.
fn paired<M: Machine>(
    one: &M,
    other: &M,
    key: u64,
    ids: RangeInclusive<u64>,
) -> impl Iterator<Item = (LiveRef, Option<BodyLocation>)> + use<M> {
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    one.live(key, ids.clone(), &mut ours);
    other.live(key, ids, &mut theirs);
    let mut theirs = theirs.into_iter().peekable();
    ours.into_iter().map(move |body| {
        while theirs.next_if(|it| it.id < body.id).is_some() {}
        let same = theirs.next_if(|it| (it.id, it.len) == (body.id, body.len));
        (body, same.map(|it| it.place))
    })
}

fn is_same_body(a: &Wanted, b: &Wanted) -> bool {
    a.1 == b.1 && a.0.len == b.0.len && a.1.segment != SegmentId::NOWHERE
}

/// Changes a reference without changing the log's reference counts.
pub(super) fn repoint(
    machine: &mut impl Machine,
    (key, id): (u64, u64),
    from: BodyLocation,
    to: BodyLocation,
) {
    machine.relocate(key, id, from, to, &mut Visitor(|_, _| {}));
}

impl Missing {
    pub(super) fn first(&self) -> Option<BodyOf> {
        self.wanted.front().map(|(body, _)| *body)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The disk space that the missing bodies need.
    pub(super) fn disk_bytes(&self) -> u64 {
        Log::adopted_bytes(self.bytes, self.wanted.len() as u64)
    }

    /// Uses a body that is already on this node's disk, if it is missing.
    pub(super) fn reuse(
        &mut self,
        saved: &SavedBody,
        machine: &mut impl Machine,
        log: &mut dyn Bodies,
        fetched: &mut Fetched,
    ) {
        let SavedBody {
            key,
            id,
            place,
            len,
        } = *saved;
        let mut live = Vec::new();
        machine.live(key, id..=id, &mut live);
        let from = live.first().map(|it| it.place);
        let Some(from) = from.filter(|it| it.segment != SegmentId::NOWHERE) else {
            return;
        };
        let first = self.wanted.partition_point(|it| it.1 < from);
        let sharing = self.wanted.range(first..).take_while(|it| it.1 == from);
        let sharing = sharing.zip(first..).filter(|(it, _)| it.0.len == len);
        // A location in this node's log can equal one in the sender's, so the message must match.
        let mut same = sharing
            .clone()
            .filter(|(it, _)| it.0 == BodyOf { key, id, len });
        self.reused.resize(self.wanted.len(), false);
        if same.next().is_none_or(|(_, at)| self.reused[at]) {
            return;
        }
        for ((body, _), at) in sharing {
            self.reused[at] = true;
            repoint(machine, (body.key, body.id), from, place);
            log.retain(body.key, body.id, place, len);
            fetched.references.push((place, len));
        }
        self.bytes -= u64::from(len);
        fetched.bytes += u64::from(len);
    }

    pub(super) fn has_reused(&self) -> bool {
        !self.reused.is_empty()
    }

    /// Removes some of the references that [`Self::reuse`] has served. Returns true if it must be
    /// called again, before the others are back in their order.
    pub(super) fn forget_reused(&mut self) -> bool {
        for is_reused in self
            .reused
            .drain(..self.reused.len().min(16 * REFERENCES_PER_STEP))
        {
            let wanted = self.wanted.pop_front().filter(|_| !is_reused);
            self.wanted.extend(wanted);
        }
        self.has_reused()
    }

    /// The bodies to request next.
    pub(super) fn request(&self) -> Vec<BodyOf> {
        let (mut request, mut bytes, mut previous) = (Vec::new(), 0, None);
        for wanted in self.wanted.iter().take(REFERENCES_PER_STEP) {
            if request.len() == REQUEST_BODIES_MAX || bytes >= REQUEST_BYTES_MAX {
                break;
            }
            if previous
                .replace(wanted)
                .is_none_or(|it| !is_same_body(it, wanted))
            {
                bytes += u64::from(wanted.0.len);
                request.push(wanted.0);
            }
        }
        request
    }

    /// Stores the response to [`Self::request`]. `None` stands for a message that was settled after
    /// the checkpoint.
    pub(super) fn store(
        &mut self,
        response: Vec<Option<Bytes>>,
        machine: &mut impl Machine,
        (log, shard): (&mut Log, ShardId),
        fetched: &mut Fetched,
    ) {
        for bytes in response {
            let fits =
                |it: &mut Wanted| bytes.as_ref().is_none_or(|b| b.len() == it.0.len as usize);
            let Some(first @ (body, from)) = self.wanted.pop_front_if(fits) else {
                return;
            };
            let sharing = self.wanted.iter().take_while(|it| is_same_body(it, &first));
            let sharing = sharing.count();
            let Some(bytes) = bytes else {
                repoint(machine, (body.key, body.id), from, NOWHERE);
                // Other queues may still have the body: it is requested for the next one later.
                self.wanted.rotate_left(sharing);
                self.bytes -= if sharing == 0 { u64::from(body.len) } else { 0 };
                continue;
            };
            let to = log.adopt(shard, body.key, body.id, &bytes);
            self.bytes -= u64::from(body.len);
            fetched.bytes += u64::from(body.len);
            for (other, _) in self.wanted.range(..sharing) {
                log.adopt_shared((shard, other.key, other.id), to, other.len);
            }
            let mut view = log.bodies(shard);
            for (body, _) in std::iter::once(first).chain(self.wanted.drain(..sharing)) {
                repoint(machine, (body.key, body.id), from, to);
                view.retain(body.key, body.id, to, body.len);
                fetched.references.push((to, body.len));
            }
        }
    }
}

impl Fetched {
    pub(super) fn release(self, log: &mut dyn Bodies) {
        for (place, len) in self.references {
            log.release(place, len);
        }
    }
}
