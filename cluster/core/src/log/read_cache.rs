//! Reads message bodies from segments in extents, and caches them.
//!
//! Invariants:
//! - Only whole records with valid checksums are cached.
//! - Extents are sorted by both start and end, so a lookup checks only the last extent that starts
//!   at or before the location.
//! - Reads in flight are limited to [`READS_MAX`] and to half of the cache budget, but one is
//!   always allowed. Their data is therefore still cached when the waiting readers resume.
//! - Each reader is notified exactly once, when its body is in memory or known to be corrupt.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::ids::{BodyLocation, SegmentId, ShardId};
use crate::log::check::{Checked, check};
use crate::log::damage::Damage;
use crate::log::disk::{FileName, Op, Token};
use crate::log::record::At;

/// What the first read at a new place takes; a read that goes on where one ended takes four
/// times as much as that one, up to the limit.
const READ_BYTES_MIN: u32 = 64 << 10;
const READ_BYTES_MAX: u32 = 1 << 20;
/// What begins no farther behind an extent goes on there: heads and commands lie between bodies.
const READ_AGAIN_BYTES: u64 = 4096;
/// Bytes between two bodies that are read rather than skipped: another read costs more.
const GAP_BYTES: u32 = 16 << 10;
/// Stretches and bodies that one want may lead to reads of.
const STRETCHES_MAX: usize = 32;
const BODIES_MAX: usize = 4096;
/// Reads under way at most.
const READS_MAX: usize = 256;
/// Keys whose last read-ahead is remembered.
const RAMPS_MAX: usize = 1024;
/// Wants looked at in one turn.
const WANTS_A_TURN: usize = 1024;

pub(super) struct Extents {
    cache: BTreeMap<BodyLocation, Bytes>,
    /// In the order in which they came, the oldest first.
    order: VecDeque<BodyLocation>,
    bytes: u64,
    bytes_limit: u64,
    /// Where the last body was found.
    last: Option<(BodyLocation, Bytes)>,
    wants: VecDeque<Want>,
    reads: Vec<Reading>,
    /// How many bytes of each key were read ahead the last time.
    ramps: BTreeMap<(ShardId, u64), u32>,
    pub(super) damage: Damage,
}

/// What is known of a segment around a place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Span {
    /// The last known start of a record that is not behind the place.
    pub(super) from: u32,
    /// The first one that is not before the end of what is wanted there, if any is known.
    pub(super) to: Option<u32>,
    /// Where what may be read ends.
    pub(super) end: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Want {
    place: BodyLocation,
    len: u32,
    shard: ShardId,
    key: u64,
    /// Bytes from `place` on that are wanted; 0 when nobody said.
    stretch: u32,
    /// Nobody waits for it yet.
    ahead: bool,
    /// A read of more has failed: nothing else is read along.
    alone: bool,
}

/// A read that is under way, or goes on where the last one ended.
struct Reading {
    /// None: still to be handed out.
    token: Option<Token>,
    /// Where a record begins.
    place: BodyLocation,
    len: u32,
    /// What is looked for, there and behind.
    wants: Vec<Want>,
}

impl Extents {
    pub(super) fn new(bytes_limit: u64) -> Self {
        Self {
            cache: BTreeMap::new(),
            order: VecDeque::new(),
            bytes: 0,
            bytes_limit,
            last: None,
            wants: VecDeque::new(),
            reads: Vec::new(),
            ramps: BTreeMap::new(),
            damage: Damage::default(),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn get(&mut self, place: BodyLocation, len: u32) -> Option<Bytes> {
        if let Some((start, bytes)) = &self.last
            && let Some(found) = body(*start, bytes, place, len)
        {
            return Some(found);
        }
        let (start, bytes) = self.cache.range(..=place).next_back()?;
        let found = body(*start, bytes, place, len)?;
        self.last = Some((*start, bytes.clone()));
        Some(found)
    }

    pub(super) fn want(&mut self, shard: ShardId, key: u64, place: BodyLocation, len: u32) {
        let want = Want {
            place,
            len,
            shard,
            key,
            stretch: 0,
            ahead: false,
            alone: false,
        };
        if self.wants.back() != Some(&want) {
            self.wants.push_back(want);
        }
    }

    /// What follows the last want, in that order.
    pub(super) fn want_next(
        &mut self,
        shard: ShardId,
        key: u64,
        next: &mut dyn Iterator<Item = (BodyLocation, u32)>,
    ) {
        let is_last = |want: &Want| want.shard == shard && want.key == key && want.stretch == 0;
        let Some(mut stretch) = self.wants.pop_back_if(|want| is_last(want)) else {
            return;
        };
        let budget = self.ramp(shard, key);
        let (mut bytes, mut stretches) = (0, 1);
        stretch.stretch = stretch.len;
        for (place, len) in next.take(BODIES_MAX) {
            let end = stretch.place.offset + stretch.stretch;
            let gap = place.offset.checked_sub(end);
            let longer = gap.map(|gap| stretch.stretch + gap + len);
            let joins = place.segment == stretch.place.segment
                && gap.is_some_and(|gap| gap <= GAP_BYTES)
                && longer.is_some_and(|longer| longer <= READ_BYTES_MAX);
            match longer.filter(|_| joins) {
                Some(longer) => stretch.stretch = longer,
                None => {
                    bytes += stretch.stretch;
                    self.wants.push_back(stretch);
                    stretches += 1;
                    stretch = Want {
                        place,
                        len,
                        shard,
                        key,
                        stretch: len,
                        ahead: true,
                        alone: false,
                    };
                }
            }
            if bytes + stretch.stretch >= budget || stretches > STRETCHES_MAX {
                break;
            }
        }
        self.wants.push_back(stretch);
    }

    /// How much to read ahead for a key: more each time, as long as all that do so have room.
    fn ramp(&mut self, shard: ShardId, key: u64) -> u32 {
        if self.ramps.len() >= RAMPS_MAX {
            self.ramps.clear();
        }
        let share = self.bytes_limit / 2 / (self.ramps.len() as u64 + 1);
        let most = share.clamp(READ_BYTES_MIN.into(), READ_BYTES_MAX.into()) as u32;
        let ramp = self.ramps.entry((shard, key)).or_insert(READ_BYTES_MIN / 4);
        *ramp = (*ramp * 4).min(most);
        *ramp
    }

    /// Whether something wanted may be answered or read now.
    pub(super) fn has_wants(&self) -> bool {
        !self.wants.is_empty() || self.reads.iter().any(|read| read.token.is_none())
    }

    /// Turns wants into reads. `span` tells what is known of a segment around so many bytes; who
    /// wants what is in memory by now, or damaged, is put into `resumes`.
    pub(super) fn plan(
        &mut self,
        span: impl Fn(BodyLocation, u32) -> Span,
        mut token: impl FnMut() -> Token,
        ops: &mut Vec<Op>,
        resumes: &mut Vec<(ShardId, u64)>,
    ) {
        for read in self.reads.iter_mut().filter(|read| read.token.is_none()) {
            ops.push(read.hand_out(token()));
        }
        if self.is_busy() {
            return;
        }
        let turn = self.wants.len().min(WANTS_A_TURN);
        let mut wants: Vec<Want> = self.wants.drain(..turn).collect();
        wants.sort_unstable();
        wants.dedup();
        for want in wants {
            let known = span(want.place, want.stretch.max(want.len));
            if self.is_settled(&want) {
                if !want.ahead {
                    resumes.push((want.shard, want.key));
                }
            } else if let Some(read) = self.reads.iter_mut().find(|it| it.passes(&want, known)) {
                read.join(want);
            } else if self.is_busy() {
                if !want.ahead {
                    self.wants.push_back(want);
                }
            } else {
                let mut read = self.start(want, known);
                ops.push(read.hand_out(token()));
                self.reads.push(read);
            }
        }
    }

    /// Whether it is in memory, or never will be.
    fn is_settled(&self, want: &Want) -> bool {
        let before = self.cache.range(..=want.place).next_back();
        let found = before.and_then(|(start, bytes)| span(*start, bytes, want.place, want.len));
        found.is_some() || self.damage.has(want.place, want.len)
    }

    fn is_busy(&self) -> bool {
        let reading: u64 = self.reads.iter().map(|read| u64::from(read.len)).sum();
        let much = reading + u64::from(READ_BYTES_MAX) > self.bytes_limit / 2;
        !self.reads.is_empty() && (much || self.reads.len() >= READS_MAX)
    }

    fn start(&self, want: Want, known: Span) -> Reading {
        let BodyLocation { segment, offset } = want.place;
        let stretch = match want.stretch {
            0 => self.ahead(want.place).max(want.len),
            stretch => stretch,
        };
        let behind = offset.saturating_add(stretch);
        let len = match known.to {
            Some(to) if want.stretch > 0 || want.alone => to - known.from,
            None if want.alone => READ_BYTES_MIN,
            // Where records begin there is not known: some of them are gone through, or many.
            _ => (behind.saturating_add(READ_BYTES_MIN) - known.from).min(2 * READ_BYTES_MAX),
        };
        let left = known.end.saturating_sub(known.from);
        Reading {
            token: None,
            place: BodyLocation {
                segment,
                offset: known.from,
            },
            // Something is read in any case: a file that is gone says so.
            len: len.min(left).max(1),
            wants: vec![want],
        }
    }

    /// How much to read where nobody said what comes next.
    fn ahead(&self, place: BodyLocation) -> u32 {
        let before = self.cache.range(..=place).next_back();
        // A body right behind an extent goes on there.
        match before {
            Some((start, bytes))
                if start.segment == place.segment
                    && u64::from(place.offset - start.offset)
                        <= bytes.len() as u64 + READ_AGAIN_BYTES =>
            {
                let bytes = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
                bytes
                    .saturating_mul(4)
                    .clamp(READ_BYTES_MIN, READ_BYTES_MAX)
            }
            _ => READ_BYTES_MIN,
        }
    }

    /// Takes what a read brought from the log with this identity, of a segment whose records end at
    /// `end`; `start` hears where records begin. Who waited for it is put into `resumes`.
    pub(super) fn complete(
        &mut self,
        token: Token,
        bytes: &Bytes,
        (log, end): (u64, u32),
        mut start: impl FnMut(u32),
        resumes: &mut Vec<(ShardId, u64)>,
    ) {
        let Some(mut read) = self.take(token) else {
            return;
        };
        let BodyLocation { segment, offset } = read.place;
        let at = At {
            log,
            segment,
            offset,
        };
        let got = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        // A file that ends early has lost what was behind.
        let end = if got < read.len { offset + got } else { end };
        let checked = check(at, bytes, end, |offset, _| start(offset));
        for (from, to) in &checked.damaged {
            self.damage.add(segment, *from, *to);
        }
        self.keep(&read, bytes, &checked);
        let is_over = checked.needs == 0;
        for want in std::mem::take(&mut read.wants) {
            let seen = want.place.offset.saturating_add(want.len) <= checked.next;
            if !seen && !is_over {
                read.wants.push(want);
                continue;
            }
            if !self.is_settled(&want) {
                // No record there has it.
                let from = want.place.offset;
                self.damage.add(segment, from, from + want.len.max(1));
            }
            want.tell(resumes);
        }
        read.go_on(&checked, end);
        self.reads.extend((!read.wants.is_empty()).then_some(read));
    }

    fn take(&mut self, token: Token) -> Option<Reading> {
        let mut reads = self.reads.iter();
        let at = reads.position(|read| read.token == Some(token))?;
        let mut read = self.reads.swap_remove(at);
        read.token = None;
        Some(read)
    }

    /// What was to be read is gone: who waited looks again.
    pub(super) fn give_up(&mut self, token: Token, resumes: &mut Vec<(ShardId, u64)>) {
        let read = self.take(token);
        let wants = read.into_iter().flat_map(|read| read.wants);
        wants.for_each(|want| want.tell(resumes));
    }

    /// The disk cannot read it. Each body is tried without the others; one that cannot be read
    /// then is damaged.
    pub(super) fn failed(&mut self, token: Token, resumes: &mut Vec<(ShardId, u64)>) {
        let Some(read) = self.take(token) else {
            return;
        };
        let BodyLocation { segment, offset } = read.place;
        let behind = offset + read.len.next_multiple_of(8);
        for want in read.wants.into_iter().filter(|want| !want.ahead) {
            if !want.alone {
                let alone = true;
                self.wants.push_back(Want { alone, ..want });
            } else if want.place.offset >= behind {
                // It lies behind what is in the way. A record is searched for there.
                self.damage.add(segment, offset, behind);
                self.reads.push(Reading {
                    token: None,
                    place: BodyLocation {
                        segment,
                        offset: behind,
                    },
                    len: READ_BYTES_MIN,
                    wants: vec![want],
                });
            } else {
                let from = want.place.offset;
                self.damage.add(segment, from, from + want.len.max(1));
                want.tell(resumes);
            }
        }
    }

    /// Keeps the sound stretches in which something is wanted.
    fn keep(&mut self, read: &Reading, bytes: &Bytes, checked: &Checked) {
        let BodyLocation { segment, offset } = read.place;
        let wanted = |(from, to): &&(u32, u32)| {
            let inside = |want: &Want| want.place.offset >= *from && want.place.offset < *to;
            read.wants.iter().any(inside)
        };
        let sound: Vec<_> = checked.sound.iter().filter(wanted).collect();
        let incoming: u64 = sound.iter().map(|(from, to)| u64::from(to - from)).sum();
        while self.bytes + incoming > self.bytes_limit
            && let Some(oldest) = self.order.pop_front()
        {
            self.remove(oldest);
        }
        for &&(from, to) in &sound {
            let place = BodyLocation {
                segment,
                offset: from,
            };
            self.insert(
                place,
                bytes.slice((from - offset) as usize..(to - offset) as usize),
            );
        }
    }

    fn insert(&mut self, place: BodyLocation, bytes: Bytes) {
        let len = bytes.len() as u32;
        let before = self.cache.range(..=place).next_back();
        if before.is_some_and(|(start, held)| span(*start, held, place, len).is_some()) {
            return;
        }
        let end = place.plus(len);
        let covered: Vec<BodyLocation> = self
            .cache
            .range(place..=end)
            .filter(|(start, bytes)| start.plus(bytes.len() as u32) <= end)
            .map(|(start, _)| *start)
            .collect();
        for start in covered {
            self.remove(start);
        }
        self.bytes += bytes.len() as u64;
        self.cache.insert(place, bytes);
        self.order.push_back(place);
    }

    fn remove(&mut self, start: BodyLocation) {
        if let Some(bytes) = self.cache.remove(&start) {
            self.bytes -= bytes.len() as u64;
        }
        if self.last.as_ref().is_some_and(|(last, _)| *last == start) {
            self.last = None;
        }
        self.order.retain(|place| *place != start);
    }

    /// The segment is gone.
    pub(super) fn forget(&mut self, segment: SegmentId) {
        self.damage.forget(segment);
        let of_segment = |offset| BodyLocation { segment, offset };
        let starts: Vec<BodyLocation> = self
            .cache
            .range(of_segment(0)..=of_segment(u32::MAX))
            .map(|(start, _)| *start)
            .collect();
        for start in starts {
            self.remove(start);
        }
    }
}

impl Want {
    /// Whoever waits for it hears so.
    fn tell(self, resumes: &mut Vec<(ShardId, u64)>) {
        if !self.ahead {
            resumes.push((self.shard, self.key));
        }
    }
}

impl Reading {
    /// Whether it comes by what is wanted, and a read of its own would not begin behind it.
    fn passes(&self, want: &Want, known: Span) -> bool {
        let BodyLocation { segment, offset } = self.place;
        let ahead = segment == want.place.segment && offset <= want.place.offset;
        ahead && known.from < offset + self.len && !want.alone
    }

    fn join(&mut self, want: Want) {
        // Thousands of queues can wait for the body of a broadcast.
        if let Err(at) = self.wants.binary_search(&want) {
            self.wants.insert(at, want);
        }
    }

    /// Goes on where what was checked ends, for what is still looked for.
    fn go_on(&mut self, checked: &Checked, end: u32) {
        let ends = self.wants.iter().map(|want| {
            let stretch = want.stretch.max(want.len);
            want.place.offset.saturating_add(stretch)
        });
        let behind = ends.max().unwrap_or(0).saturating_add(READ_BYTES_MIN);
        let alone = self.wants.iter().any(|want| want.alone);
        let most = if alone {
            READ_BYTES_MIN
        } else {
            READ_BYTES_MAX
        };
        let len = behind.saturating_sub(checked.next).min(most);
        self.place.offset = checked.next;
        self.len = len.max(checked.needs).min(end.saturating_sub(checked.next));
    }

    fn hand_out(&mut self, token: Token) -> Op {
        self.token = Some(token);
        Op::Read {
            file: FileName::Segment(self.place.segment),
            offset: u64::from(self.place.offset),
            len: self.len,
            token,
        }
    }
}

fn span(
    start: BodyLocation,
    bytes: &Bytes,
    place: BodyLocation,
    len: u32,
) -> Option<std::ops::Range<usize>> {
    if start.segment != place.segment {
        return None;
    }
    let from = place.offset.checked_sub(start.offset)? as usize;
    let to = from + len as usize;
    (to <= bytes.len()).then_some(from..to)
}

/// A body out of an extent: by reference only when it is a good part of it, so that a small
/// message that waits for a slow socket does not keep the whole stretch in memory.
fn body(start: BodyLocation, bytes: &Bytes, place: BodyLocation, len: u32) -> Option<Bytes> {
    let span = span(start, bytes, place, len)?;
    if span.len() * 4 < bytes.len() {
        return Some(Bytes::copy_from_slice(&bytes[span]));
    }
    Some(bytes.slice(span))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::log::record::{HEAD_BYTES, Head, Kind, encode_head};

    const LOG: u64 = 7;
    /// Entries of ten bodies of 992 bytes, which begin every so many bytes.
    const BODIES: u32 = 10;
    const BODY_BYTES: u32 = 992;
    const ENTRY_BYTES: u32 = 32 + BODIES * BODY_BYTES;

    fn at(offset: u32) -> BodyLocation {
        BodyLocation {
            segment: SegmentId(1),
            offset,
        }
    }

    /// Bodies of one entry in `every`.
    fn bodies(every: u32) -> impl Iterator<Item = (BodyLocation, u32)> {
        let entries = (0..).map(move |entry| 4096 + every * ENTRY_BYTES * entry + HEAD_BYTES);
        entries.flat_map(|entry| {
            (0..BODIES).map(move |body| (at(entry + BODY_BYTES * body), BODY_BYTES))
        })
    }

    /// Every entry's start is known.
    fn span(place: BodyLocation, len: u32) -> Span {
        let start = |offset: u32| 4096 + (offset - 4096) / ENTRY_BYTES * ENTRY_BYTES;
        Span {
            from: start(place.offset),
            to: Some(start(place.offset + len + ENTRY_BYTES - 1)),
            end: u32::MAX,
        }
    }

    fn plan(extents: &mut Extents) -> (Vec<Op>, Vec<(ShardId, u64)>) {
        let (mut ops, mut resumes, mut token) = (Vec::new(), Vec::new(), 0);
        let tokens = || {
            token += 1;
            Token(token)
        };
        extents.plan(span, tokens, &mut ops, &mut resumes);
        (ops, resumes)
    }

    fn spans(ops: &[Op]) -> Vec<(u64, u32)> {
        let span = |op: &Op| match op {
            Op::Read { offset, len, .. } => (*offset, *len),
            other => panic!("{other:?}"),
        };
        ops.iter().map(span).collect()
    }

    /// What the file has there.
    fn entries(offset: u64, len: u32) -> Bytes {
        let mut out = BytesMut::new();
        while out.len() < len as usize {
            let at = At {
                log: LOG,
                segment: SegmentId(1),
                offset: offset as u32 + out.len() as u32,
            };
            let head = Head {
                kind: Kind::Entry,
                entry_kind: 0,
                shard: ShardId(1),
                term: 1,
                index: 1,
            };
            let payload = vec![3; (ENTRY_BYTES - HEAD_BYTES) as usize];
            encode_head(at, &head, &payload, &mut out);
            out.extend_from_slice(&payload);
        }
        out.freeze()
    }

    fn answer(extents: &mut Extents, ops: &[Op]) -> Vec<(ShardId, u64)> {
        let mut resumes = Vec::new();
        for op in ops {
            let Op::Read { offset, len, .. } = op else {
                continue;
            };
            let bytes = entries(*offset, *len);
            extents.complete(op.token(), &bytes, (LOG, u32::MAX), |_| (), &mut resumes);
        }
        resumes
    }

    #[test]
    fn what_lies_between_the_bodies_of_a_key_is_not_read() {
        let mut extents = Extents::new(32 << 20);
        let (first, _) = bodies(10).next().expect("endless");
        extents.want(ShardId(1), 7, first, BODY_BYTES);
        extents.want_next(ShardId(1), 7, &mut bodies(10).skip(1));
        let (ops, resumes) = plan(&mut extents);
        assert!(resumes.is_empty());
        // Whole entries, 64 KiB in all at first.
        let entry = |number| (4096 + u64::from(10 * ENTRY_BYTES) * number, ENTRY_BYTES);
        assert_eq!(spans(&ops), (0..7).map(entry).collect::<Vec<_>>());
        let resumes = answer(&mut extents, &ops);
        assert_eq!(resumes, [(ShardId(1), 7)], "nobody waits for the rest");
        let mut read = bodies(10).take(70);
        assert!(read.all(|(place, len)| extents.get(place, len).is_some()));
        // More the next time.
        let (next, _) = bodies(10).nth(70).expect("endless");
        extents.want(ShardId(1), 7, next, BODY_BYTES);
        extents.want_next(ShardId(1), 7, &mut bodies(10).skip(71));
        let (ops, _) = plan(&mut extents);
        assert_eq!(spans(&ops)[0], entry(7));
        assert_eq!(ops.len(), 27);
    }

    #[test]
    fn many_keys_read_less_ahead_each() {
        let mut extents = Extents::new(1 << 20);
        let (first, _) = bodies(10).next().expect("endless");
        for key in 0..100 {
            extents.want(ShardId(1), key, first, BODY_BYTES);
            extents.want_next(ShardId(1), key, &mut bodies(10).skip(1));
        }
        assert!(
            extents
                .ramps
                .values()
                .skip(8)
                .all(|ramp| *ramp == READ_BYTES_MIN)
        );
        let (ops, _) = plan(&mut extents);
        let read: u32 = spans(&ops).iter().map(|(_, len)| len).sum();
        assert!(read <= 8 * ENTRY_BYTES, "all want the same: {read}");
    }

    #[test]
    fn wants_without_a_sequel_read_what_lies_behind() {
        let mut extents = Extents::new(32 << 20);
        extents.want(ShardId(1), 7, at(4096 + HEAD_BYTES), 100);
        let (ops, _) = plan(&mut extents);
        let (offset, len) = spans(&ops)[0];
        assert_eq!(offset, 4096);
        assert!(len >= READ_BYTES_MIN, "{len}");
    }

    /// After a start nobody knows where records begin: they are gone through, once for all.
    #[test]
    fn a_body_far_from_any_known_record_is_come_to() {
        let mut extents = Extents::new(32 << 20);
        let unknown = |_: BodyLocation, _: u32| Span {
            from: 4096,
            to: None,
            end: u32::MAX,
        };
        let (place, len) = bodies(1).nth(9000).expect("endless");
        extents.want(ShardId(1), 7, place, len);
        let (mut token, mut starts, mut resumes) = (0, Vec::new(), Vec::new());
        for reads in 1.. {
            let mut ops = Vec::new();
            let tokens = || {
                token += 1;
                Token(token)
            };
            extents.plan(unknown, tokens, &mut ops, &mut resumes);
            assert_eq!(ops.len(), 1);
            let (offset, len) = spans(&ops)[0];
            let bytes = entries(offset, len).slice(..len as usize);
            let note = |start| starts.push(start);
            extents.complete(ops[0].token(), &bytes, (LOG, u32::MAX), note, &mut resumes);
            if !resumes.is_empty() {
                assert!(
                    (4..20).contains(&reads),
                    "{reads} reads of a few bytes each"
                );
                break;
            }
        }
        assert!(extents.get(place, len).is_some());
        assert!(starts.is_sorted());
        assert!(extents.bytes() < 4 << 20, "what was passed is not kept");
    }
}
