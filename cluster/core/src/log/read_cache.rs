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
use std::ops::Range;

use bytes::Bytes;

use crate::ids::{BodyLocation, SegmentId, ShardId};
use crate::log::check::{Checked, check};
use crate::log::damage::CorruptionTracker;
use crate::log::disk::{FileName, Op, Token};
use crate::log::record::At;
use crate::send_buffer::detached;

/// The size of the first read at a new location. Each sequential read is four times as large as the
/// previous one, up to the maximum.
const READ_BYTES_MIN: u32 = 64 << 10;
const READ_BYTES_MAX: u32 = 1 << 20;
/// A read that starts within this distance after an extent counts as sequential, because record
/// heads and commands lie between bodies.
const SEQUENTIAL_GAP_BYTES: u64 = 4096;
/// A gap of up to this size between two bodies is read too, because a second read would cost more.
const GAP_BYTES: u32 = 16 << 10;
/// The maximum number of ranges that are read ahead for one request.
const RANGES_MAX: usize = 32;
/// The maximum number of bodies that are read ahead for one request.
const BODIES_MAX: usize = 4096;
/// The maximum number of reads in flight.
const READS_MAX: usize = 256;
/// The maximum number of keys whose read-ahead size is remembered.
const RAMPS_MAX: usize = 1024;
/// The maximum number of requests that one step handles.
const WANTS_PER_STEP: usize = 1024;

/// The read cache. An *extent* is a range of verified records of one segment.
pub(super) struct Extents {
    cache: BTreeMap<BodyLocation, Bytes>,
    /// The cached extents, oldest first.
    order: VecDeque<BodyLocation>,
    bytes: u64,
    bytes_limit: u64,
    /// The extent in which the last body was found.
    last: Option<(BodyLocation, Bytes)>,
    wants: VecDeque<Want>,
    reads: Vec<Reading>,
    /// The size of each key's last read-ahead.
    ramps: BTreeMap<(ShardId, u64), u32>,
    pub(super) damage: CorruptionTracker,
}

/// The known record boundaries around a location in a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Span {
    /// The last known start of a record at or before the location.
    pub(super) from: u32,
    /// The first known start of a record at or after the end of the requested bytes.
    pub(super) to: Option<u32>,
    /// The end of the segment's readable bytes.
    pub(super) end: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Want {
    place: BodyLocation,
    len: u32,
    shard: ShardId,
    key: u64,
    /// The number of bytes to read from `place`, or 0 if the reader gave no hint.
    range: u32,
    /// This is read-ahead, so no reader waits for it.
    ahead: bool,
    /// A larger read has failed, so this body is read without any others.
    alone: bool,
}

/// A read that is in flight, or that will continue where the previous one ended.
struct Reading {
    /// It is `None` until the operation is issued.
    token: Option<Token>,
    /// The start of the read, which is the start of a record.
    place: BodyLocation,
    len: u32,
    /// The requests that this read or its continuations serve.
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
            damage: CorruptionTracker::default(),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns a cached body. A small body is copied, so that it does not keep the whole extent in
    /// memory while it waits for a slow socket (rule 14).
    pub(super) fn get(&mut self, place: BodyLocation, len: u32) -> Option<Bytes> {
        let (extent, span) = self.find(place, len)?;
        if span.len() * 4 < extent.len() {
            return Some(Bytes::copy_from_slice(&extent[span]));
        }
        Some(extent.slice(span))
    }

    /// Like [`Self::get`], but the result shares the extent's buffer however small it is.
    pub(super) fn peek(&mut self, place: BodyLocation, len: u32) -> Option<Bytes> {
        let (extent, span) = self.find(place, len)?;
        Some(extent.slice(span))
    }

    /// The extent that contains a body, and the body's range in it.
    fn find(&mut self, place: BodyLocation, len: u32) -> Option<(&Bytes, Range<usize>)> {
        let last = self.last.as_ref();
        if let Some(found) = last.and_then(|(start, bytes)| span(*start, bytes, place, len)) {
            return self.last.as_ref().map(|(_, bytes)| (bytes, found));
        }
        let (start, bytes) = self.cache.range(..=place).next_back()?;
        let found = span(*start, bytes, place, len)?;
        self.last = Some((*start, bytes.clone()));
        Some((bytes, found))
    }

    pub(super) fn want(&mut self, shard: ShardId, key: u64, place: BodyLocation, len: u32) {
        let want = Want {
            place,
            len,
            shard,
            key,
            range: 0,
            ahead: false,
            alone: false,
        };
        if self.wants.back() != Some(&want) {
            self.wants.push_back(want);
        }
    }

    /// Adds read-ahead to the last request, for the bodies that will be needed next.
    pub(super) fn want_next(
        &mut self,
        shard: ShardId,
        key: u64,
        next: &mut dyn Iterator<Item = (BodyLocation, u32)>,
    ) {
        let is_last = |want: &Want| want.shard == shard && want.key == key && want.range == 0;
        let Some(mut range) = self.wants.pop_back_if(|want| is_last(want)) else {
            return;
        };
        let budget = self.ramp(shard, key);
        let (mut bytes, mut ranges) = (0, 1);
        range.range = range.len;
        for (place, len) in next.take(BODIES_MAX) {
            let end = range.place.offset + range.range;
            let gap = place.offset.checked_sub(end);
            let longer = gap.map(|gap| range.range + gap + len);
            let joins = place.segment == range.place.segment
                && gap.is_some_and(|gap| gap <= GAP_BYTES)
                && longer.is_some_and(|longer| longer <= READ_BYTES_MAX);
            match longer.filter(|_| joins) {
                Some(longer) => range.range = longer,
                None => {
                    bytes += range.range;
                    self.wants.push_back(range);
                    ranges += 1;
                    range = Want {
                        place,
                        len,
                        shard,
                        key,
                        range: len,
                        ahead: true,
                        alone: false,
                    };
                }
            }
            if bytes + range.range >= budget || ranges > RANGES_MAX {
                break;
            }
        }
        self.wants.push_back(range);
    }

    /// The read-ahead size for a key. It grows with each read, up to the key's share of the cache.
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

    /// Whether [`Self::plan`] has requests to answer or reads to issue.
    pub(super) fn has_wants(&self) -> bool {
        !self.wants.is_empty() || self.reads.iter().any(|read| read.token.is_none())
    }

    /// Turns requests into reads. `span` returns the record boundaries around a range. Readers
    /// whose body is already in memory, or is corrupt, are added to `resumes`.
    pub(super) fn plan(
        &mut self,
        span: impl Fn(BodyLocation, u32) -> Span,
        mut token: impl FnMut() -> Token,
        ops: &mut Vec<Op>,
        resumes: &mut Vec<(ShardId, u64)>,
    ) {
        for read in self.reads.iter_mut().filter(|read| read.token.is_none()) {
            ops.push(read.issue(token()));
        }
        // Requests are served in their order of arrival, so that queues take turns. Those that can
        // start together are sorted, so that neighbours share a read. Read-ahead comes last.
        let mut budget = WANTS_PER_STEP;
        while budget > 0 && !self.wants.is_empty() && !self.is_busy() {
            let count = self
                .wants
                .len()
                .min(budget)
                .min(READS_MAX - self.reads.len());
            budget -= count;
            let mut wants: Vec<Want> = self.wants.drain(..count).collect();
            wants.sort_unstable_by_key(|it| (it.ahead, *it));
            wants.dedup();
            for want in wants {
                let known = span(want.place, want.range.max(want.len));
                if self.is_settled(&want) {
                    want.notify(resumes);
                } else if let Some(read) = self.reads.iter_mut().find(|it| it.passes(&want, known))
                {
                    read.join(want);
                } else if !self.is_busy() {
                    let mut read = self.start(want, known);
                    ops.push(read.issue(token()));
                    self.reads.push(read);
                } else if !want.ahead {
                    self.wants.push_front(want);
                }
            }
        }
    }

    /// Whether the body is in memory or known to be corrupt.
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
        let range = match want.range {
            0 => self.ahead(want.place).max(want.len),
            range => range,
        };
        let behind = offset.saturating_add(range);
        let len = match known.to {
            Some(to) if want.range > 0 || want.alone => to - known.from,
            None if want.alone => READ_BYTES_MIN,
            // The record boundaries are unknown, so the read scans forward from the last known one.
            _ => (behind.saturating_add(READ_BYTES_MIN) - known.from).min(2 * READ_BYTES_MAX),
        };
        let left = known.end.saturating_sub(known.from);
        Reading {
            token: None,
            place: BodyLocation {
                segment,
                offset: known.from,
            },
            // At least one byte is read, so that a deleted file causes an error.
            len: len.min(left).max(1),
            wants: vec![want],
        }
    }

    /// The read-ahead size for a reader that gave no hint.
    fn ahead(&self, place: BodyLocation) -> u32 {
        let before = self.cache.range(..=place).next_back();
        // A body directly after an extent indicates sequential reading.
        match before {
            Some((start, bytes))
                if start.segment == place.segment
                    && u64::from(place.offset - start.offset)
                        <= bytes.len() as u64 + SEQUENTIAL_GAP_BYTES =>
            {
                let bytes = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
                bytes
                    .saturating_mul(4)
                    .clamp(READ_BYTES_MIN, READ_BYTES_MAX)
            }
            _ => READ_BYTES_MIN,
        }
    }

    /// Verifies and caches the bytes of a completed read. `log` is the log's id, and the segment's
    /// records end at `end`. `start` receives the offset of each record. The waiting readers are
    /// added to `resumes`.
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
        // If the file ends early, the rest of the segment is lost.
        let end = if got < read.len { offset + got } else { end };
        let checked = check(at, bytes, end, |offset, _| start(offset));
        for (from, to) in &checked.corrupt {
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
                // No valid record contains the body.
                let from = want.place.offset;
                self.damage.add(segment, from, from + want.len.max(1));
            }
            want.notify(resumes);
        }
        read.advance(&checked, end);
        self.reads.extend((!read.wants.is_empty()).then_some(read));
    }

    fn take(&mut self, token: Token) -> Option<Reading> {
        let mut reads = self.reads.iter();
        let at = reads.position(|read| read.token == Some(token))?;
        let mut read = self.reads.swap_remove(at);
        read.token = None;
        Some(read)
    }

    /// Abandons a read whose segment was deleted, and lets its readers try again.
    pub(super) fn abandon(&mut self, token: Token, resumes: &mut Vec<(ShardId, u64)>) {
        let read = self.take(token);
        let wants = read.into_iter().flat_map(|read| read.wants);
        wants.for_each(|want| want.notify(resumes));
    }

    /// Handles a failed read by retrying each body separately. A body that fails again counts as
    /// corrupt.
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
                // The body lies after the unreadable range, so the search for a record continues
                // there.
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
                want.notify(resumes);
            }
        }
    }

    /// Caches the valid ranges that contain a requested body.
    fn keep(&mut self, read: &Reading, bytes: &Bytes, checked: &Checked) {
        let BodyLocation { segment, offset } = read.place;
        let wanted = |(from, to): &&(u32, u32)| {
            let inside = |want: &Want| want.place.offset >= *from && want.place.offset < *to;
            read.wants.iter().any(inside)
        };
        let valid: Vec<_> = checked.valid.iter().filter(wanted).collect();
        let incoming: u64 = valid.iter().map(|(from, to)| u64::from(to - from)).sum();
        while self.bytes + incoming > self.bytes_limit
            && let Some(oldest) = self.order.pop_front()
        {
            self.remove(oldest);
        }
        for &&(from, to) in &valid {
            let place = BodyLocation {
                segment,
                offset: from,
            };
            let extent = bytes.slice((from - offset) as usize..(to - offset) as usize);
            self.insert(place, detached(extent, bytes.len()));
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

    /// Drops the extents of a deleted segment.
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
    /// Adds the waiting reader to `resumes`, unless this is only read-ahead.
    fn notify(self, resumes: &mut Vec<(ShardId, u64)>) {
        if !self.ahead {
            resumes.push((self.shard, self.key));
        }
    }
}

impl Reading {
    /// Whether this read will reach the requested body, and a separate read would not start later.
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

    /// Continues after the verified bytes, for the requests that are still open.
    fn advance(&mut self, checked: &Checked, end: u32) {
        let ends = self.wants.iter().map(|want| {
            let range = want.range.max(want.len);
            want.place.offset.saturating_add(range)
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

    fn issue(&mut self, token: Token) -> Op {
        self.token = Some(token);
        Op::Read {
            file: FileName::Segment(self.place.segment),
            offset: u64::from(self.place.offset),
            len: self.len,
            token,
        }
    }
}

fn span(start: BodyLocation, bytes: &Bytes, place: BodyLocation, len: u32) -> Option<Range<usize>> {
    if start.segment != place.segment {
        return None;
    }
    let from = place.offset.checked_sub(start.offset)? as usize;
    let to = from + len as usize;
    (to <= bytes.len()).then_some(from..to)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::log::record::{HEAD_BYTES, Head, Kind, encode_head};

    const LOG: u64 = 7;
    /// Each test entry has ten bodies of 992 bytes.
    const BODIES: u32 = 10;
    const BODY_BYTES: u32 = 992;
    const ENTRY_BYTES: u32 = 32 + BODIES * BODY_BYTES;

    fn at(offset: u32) -> BodyLocation {
        BodyLocation {
            segment: SegmentId(1),
            offset,
        }
    }

    /// The bodies of every `every`-th entry.
    fn bodies(every: u32) -> impl Iterator<Item = (BodyLocation, u32)> {
        let entries = (0..).map(move |entry| 4096 + every * ENTRY_BYTES * entry + HEAD_BYTES);
        entries.flat_map(|entry| {
            (0..BODIES).map(move |body| (at(entry + BODY_BYTES * body), BODY_BYTES))
        })
    }

    /// The record boundaries if the start of every entry is known.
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

    /// The contents of the test file in this range.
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
    fn read_ahead_skips_the_entries_of_other_keys() {
        let mut extents = Extents::new(32 << 20);
        let (first, _) = bodies(10).next().expect("endless");
        extents.want(ShardId(1), 7, first, BODY_BYTES);
        extents.want_next(ShardId(1), 7, &mut bodies(10).skip(1));
        let (ops, resumes) = plan(&mut extents);
        assert!(resumes.is_empty());
        // The first read-ahead covers about 64 KiB of whole entries.
        let entry = |number| (4096 + u64::from(10 * ENTRY_BYTES) * number, ENTRY_BYTES);
        assert_eq!(spans(&ops), (0..7).map(entry).collect::<Vec<_>>());
        let resumes = answer(&mut extents, &ops);
        assert_eq!(resumes, [(ShardId(1), 7)], "read-ahead resumes no reader");
        let mut read = bodies(10).take(70);
        assert!(read.all(|(place, len)| extents.get(place, len).is_some()));
        // The next read-ahead is four times as large.
        let (next, _) = bodies(10).nth(70).expect("endless");
        extents.want(ShardId(1), 7, next, BODY_BYTES);
        extents.want_next(ShardId(1), 7, &mut bodies(10).skip(71));
        let (ops, _) = plan(&mut extents);
        assert_eq!(spans(&ops)[0], entry(7));
        assert_eq!(ops.len(), 27);
    }

    #[test]
    fn body_is_found_in_any_extent_until_its_segment_is_deleted() {
        let mut extents = Extents::new(1 << 20);
        extents.insert(at(0), vec![1; 100].into());
        extents.insert(at(200), vec![2; 100].into());
        for (offset, byte) in [(0, Some(1)), (99, Some(1)), (100, None), (200, Some(2))] {
            assert_eq!(extents.peek(at(offset), 1).map(|it| it[0]), byte);
            assert_eq!(extents.get(at(offset), 1).map(|it| it[0]), byte);
        }
        extents.forget(SegmentId(1));
        assert_eq!(extents.peek(at(200), 1), None);
    }

    #[test]
    fn read_ahead_shrinks_when_many_keys_share_the_cache() {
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
    fn later_request_for_an_older_body_does_not_overtake_a_waiting_one() {
        let mut extents = Extents::new(64 << 20);
        let mut want = |key, entry: usize| {
            let (place, len) = bodies(2).nth(entry * BODIES as usize).expect("endless");
            extents.want(ShardId(1), key, place, len);
            extents.want_next(ShardId(1), key, &mut std::iter::empty());
        };
        (1..=READS_MAX).for_each(|it| want(it as u64, it));
        want(0, 0);
        let resumes = {
            let (ops, _) = plan(&mut extents);
            answer(&mut extents, &ops)
        };
        assert!(resumes.iter().map(|it| it.1).eq(1..=READS_MAX as u64));
    }

    #[test]
    fn read_ahead_does_not_take_the_only_read_of_a_small_cache() {
        let mut extents = Extents::new(16 << 10);
        let (place, len) = bodies(10).nth(BODIES as usize).expect("endless");
        extents.want(ShardId(1), 7, place, len);
        extents.want_next(ShardId(1), 7, &mut bodies(10).take(1));
        let (ops, _) = plan(&mut extents);
        assert_eq!(answer(&mut extents, &ops), [(ShardId(1), 7)]);
    }

    #[test]
    fn request_without_a_hint_reads_the_following_bytes() {
        let mut extents = Extents::new(32 << 20);
        extents.want(ShardId(1), 7, at(4096 + HEAD_BYTES), 100);
        let (ops, _) = plan(&mut extents);
        let (offset, len) = spans(&ops)[0];
        assert_eq!(offset, 4096);
        assert!(len >= READ_BYTES_MIN, "{len}");
    }

    /// After a restart, the record boundaries are unknown. They are found by scanning the segment
    /// once.
    #[test]
    fn body_far_from_any_known_record_is_found_by_scanning() {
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
        assert!(extents.bytes() < 4 << 20, "scanned records are not cached");
    }
}
