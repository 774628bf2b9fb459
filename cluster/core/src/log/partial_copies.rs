//! Keeps the bodies that a replica has fetched if its install is interrupted, even by a restart.
//!
//! The bodies are in the compacted series, and their records name their messages. A *marker* file
//! says where they begin, and to which history they belong. The next install reads them again.
//!
//! Invariants:
//! - A body is used only if its checksum matches, and if its replica and epoch are those of the new
//!   install. Only then does a message's id name the same bytes.
//! - Segments are held only from an interruption until they are verified. The install's own
//!   references keep them at all other times.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::check::check;
use super::compaction::alias_target;
use super::disk::{FileName, Op, Token};
use super::record::{At, HEAD_BYTES, Kind, SEGMENT_HEAD_BYTES};
use super::{Event, Job, Log, Position};
use crate::ids::{BodyLocation, Index, ReplicaId, SegmentId, ShardId};

const READ_BYTES: u32 = 1 << 20;

/// Identifies the state that a replica copies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CopyLabel {
    pub shard: ShardId,
    pub replica: ReplicaId,
    /// The [`crate::ids::Term::epoch`] of the state.
    pub epoch: u32,
    /// A replica that has applied this entry no longer needs the copy.
    pub index: Index,
}

/// A body of a partial copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SavedBody {
    pub key: u64,
    pub id: u64,
    pub place: BodyLocation,
    pub len: u32,
}

#[derive(Default)]
pub(super) struct PartialCopies {
    all: BTreeMap<ShardId, PartialCopy>,
    /// The markers to create (true) and to remove, in order.
    changes: Vec<(FileName, bool)>,
}

struct PartialCopy {
    label: CopyLabel,
    from: Position,
    /// The last segment that is held.
    held: Option<u32>,
    cursor: Option<Cursor>,
}

/// The next range that a verification reads.
struct Cursor {
    at: Position,
    len: u32,
    token: Option<Token>,
    /// The last intact body. The aliases of the messages that share it follow it directly.
    last: Option<(BodyLocation, u32)>,
}

impl PartialCopy {
    fn marker(&self) -> FileName {
        let (label, from) = (self.label, self.from);
        FileName::PartialCopy { label, from }
    }
}

impl Cursor {
    fn new(at: Position, needs: u32) -> Self {
        Self {
            at,
            len: needs.max(READ_BYTES),
            token: None,
            last: None,
        }
    }
}

impl PartialCopies {
    /// Adds a marker that was found at startup. It replaces an earlier one of its shard.
    pub(super) fn found(&mut self, label: CopyLabel, from: Position, last: u32) {
        self.insert(label, from, Some(last));
    }

    fn insert(&mut self, label: CopyLabel, from: Position, held: Option<u32>) {
        let copy = PartialCopy {
            label,
            from,
            held,
            cursor: None,
        };
        let replaced = self.all.insert(label.shard, copy);
        self.changes.extend(replaced.map(|it| (it.marker(), false)));
    }

    pub(super) fn holds(&self, number: u32) -> bool {
        let mut all = self.all.values();
        all.any(|it| it.from.number() <= number && Some(number) <= it.held)
    }
}

impl Log {
    /// The copies that have begun and have not been ended.
    pub fn partial_copies(&self) -> impl Iterator<Item = CopyLabel> {
        self.partial_copies.all.values().map(|it| it.label)
    }

    /// Continues the shard's partial copy if it has the same history. [`Event::Verified`] then
    /// reports its bodies while [`Log::is_verifying`]. Otherwise a new copy begins, which is kept
    /// after an interruption if it `is_large`.
    pub fn begin_copy(&mut self, label: CopyLabel, is_large: bool) {
        let history = |it: CopyLabel| (it.replica, it.epoch);
        if let Some(copy) = self.partial_copies.all.get_mut(&label.shard)
            && history(copy.label) == history(label)
        {
            copy.cursor = Some(Cursor::new(copy.from, 0));
            return;
        }
        self.end_copy(label.shard);
        if is_large {
            let (copies, from) = (&mut self.partial_copies, self.compacted.tail());
            copies.insert(label, from, None);
            copies
                .changes
                .push((FileName::PartialCopy { label, from }, true));
        }
    }

    #[must_use]
    pub fn is_verifying(&self, shard: ShardId) -> bool {
        let copy = self.partial_copies.all.get(&shard);
        copy.is_some_and(|it| it.cursor.is_some())
    }

    /// Records that another message shares the body that was adopted last. A resumed copy then
    /// finds the body even if the first message has been settled.
    pub fn adopt_shared(&mut self, message: (ShardId, u64, u64), to: BodyLocation, len: u32) {
        if self.partial_copies.all.contains_key(&message.0) {
            self.append_alias_of(message, to, len);
        }
    }

    /// Keeps the shard's fetched bodies although their references are about to be released.
    pub fn interrupt_copy(&mut self, shard: ShardId) {
        if let Some(copy) = self.partial_copies.all.get_mut(&shard) {
            (copy.held, copy.cursor) = (Some(self.compacted.tail().number()), None);
        }
    }

    /// Forgets the shard's copy, so that its bodies are deleted unless they have references.
    pub fn end_copy(&mut self, shard: ShardId) {
        if let Some(copy) = self.partial_copies.all.remove(&shard) {
            self.partial_copies.changes.push((copy.marker(), false));
            self.store.compacted.recheck();
        }
    }

    pub(super) fn submit_partial_copies(&mut self, ops: &mut Vec<Op>) {
        if self.partial_copies.all.is_empty() && self.partial_copies.changes.is_empty() {
            return;
        }
        for (file, exists) in std::mem::take(&mut self.partial_copies.changes) {
            if exists {
                let (zeroed, token) = (0, Self::token(&mut self.last_token));
                self.issue(
                    Job::Marker,
                    Op::Create {
                        file,
                        zeroed,
                        token,
                    },
                    ops,
                );
            } else {
                self.remove(file, ops);
            }
        }
        for shard in Vec::from_iter(self.partial_copies.all.keys().copied()) {
            if let Some(read) = self.next_verification(shard) {
                self.issue(Job::Verify(shard), read, ops);
            }
        }
    }

    /// The next read of a verification, unless one is in flight. After the last one, the segments
    /// are no longer held.
    fn next_verification(&mut self, shard: ShardId) -> Option<Op> {
        let copy = self.partial_copies.all.get_mut(&shard)?;
        let cursor = copy.cursor.as_mut().filter(|it| it.token.is_none())?;
        let (series, written) = (&self.store.compacted, self.compacted.written());
        let held = series.numbers_from(cursor.at.number());
        let next = held
            .take_while(|it| Some(*it) <= copy.held)
            .find_map(|number| {
                let at = cursor.at.max(Position::new(number, SEGMENT_HEAD_BYTES));
                let left = series.readable(number, written).saturating_sub(at.offset());
                (left > 0).then_some((at, left))
            });
        let Some((at, left)) = next else {
            (copy.held, copy.cursor) = (None, None);
            self.store.compacted.recheck();
            return None;
        };
        let token = Self::token(&mut self.last_token);
        (cursor.at, cursor.len, cursor.token) = (at, cursor.len.min(left), Some(token));
        Some(Op::Read {
            file: FileName::Segment(SegmentId::compacted(at.number())),
            offset: at.offset().into(),
            len: cursor.len,
            token,
        })
    }

    /// Reports the intact bodies among the bytes of a read. `bytes` is empty if the read failed.
    pub(super) fn verify(&mut self, shard: ShardId, token: Token, bytes: &Bytes) {
        let copy = self.partial_copies.all.get_mut(&shard);
        let cursor = copy.and_then(|it| it.cursor.as_mut());
        let Some(cursor) = cursor.filter(|it| it.token == Some(token)) else {
            return;
        };
        let (number, offset) = (cursor.at.number(), cursor.at.offset());
        let (series, segment) = (&mut self.store.compacted, SegmentId::compacted(number));
        let end = series.readable(number, self.compacted.written());
        let log = self.options.log;
        let mut bodies = Vec::new();
        let mut last = cursor.last;
        let checked = check(
            At {
                log,
                segment,
                offset,
            },
            bytes,
            end,
            |offset, record| {
                series.note_start(number, offset);
                let head = &record.head;
                if (head.kind, head.shard) != (Kind::CompactedBody, shard) {
                    return;
                }
                if head.entry_kind == 0 {
                    let offset = offset + HEAD_BYTES;
                    last = Some((
                        BodyLocation { segment, offset },
                        record.payload.len() as u32,
                    ));
                } else if alias_target(record) != last {
                    return;
                }
                bodies.extend(last.map(|(place, len)| SavedBody {
                    key: head.term,
                    id: head.index,
                    place,
                    len,
                }));
            },
        );
        let is_whole = bytes.len() == cursor.len as usize;
        *cursor = match checked.next > offset || checked.needs > cursor.len {
            true if is_whole => Cursor::new(Position::new(number, checked.next), checked.needs),
            // The rest of an unreadable segment is fetched again.
            _ => Cursor::new(Position::new(number + 1, 0), 0),
        };
        cursor.last = last;
        self.events.push_back(Event::Verified { shard, bodies });
    }
}
