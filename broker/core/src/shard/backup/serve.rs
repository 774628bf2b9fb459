//! The leader's side of a backup: answers queries, and releases an abandoned snapshot.
//!
//! Invariant: each query examines a bounded number of messages.

use std::collections::BTreeMap;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use warren_cluster_core::ids::{BodyLocation, Instant, Time};
use warren_cluster_core::machine::Context;

use super::{
    Entry, IdRange, MessageState, Query, QueueContents, Response, Run, SavedMessage, Step,
    encode_step,
};
use crate::ids::{QueueId, SessionId, Token};
use crate::shard::Shard;
use crate::shard::effect::{DeathReason, Effect, Reply};
use crate::shard::leader::answer;
use crate::shard::queue::annotations::with_headers;
use crate::shard::queue::stream::Stream;
use crate::shard::stream;

/// A snapshot is released if its backup sends no query for this long.
pub const LEASE_MILLIS: u64 = 60_000;
const INDEX_MESSAGES: usize = 16_384;
/// The cost of looking up a queue, in listed messages.
const QUEUE_COST: usize = 8;
/// Hashing this many bytes of annotations counts as listing one message.
const HASHED_BYTES: usize = 16;
/// A snapshot is released if it collects more annotations of removed messages while it waits for
/// its cut. It collects none afterwards.
const UNCUT_ANNOTATION_BYTES_MAX: usize = 32 << 20;
/// A position in a response must fit into [`SavedMessage::copy_of`].
pub(in crate::shard) const READ_MESSAGES: usize = 4096;
pub(in crate::shard) const READ_BYTES: usize = 1 << 20;

/// The state of a backup that is not replicated.
#[derive(Debug, Default)]
pub(in crate::shard) struct Serving {
    /// Queries that are answered at the end of a step, or that wait for the disk. A backup has only
    /// a few in flight.
    queries: Vec<(Box<Query>, SessionId, Token)>,
    /// The running backup and the end of its lease, which is `None` once the release is proposed.
    lease: Option<(u64, Option<Instant>)>,
    /// The time of the latest [`Query::KeepQueues`].
    pub(super) restoring_at: Option<Instant>,
}

impl Serving {
    pub(in crate::shard) fn push(&mut self, query: Box<Query>, requester: SessionId, token: Token) {
        self.queries.push((query, requester, token));
    }

    pub(in crate::shard) fn deadline(&self) -> Option<Instant> {
        self.lease?.1
    }
}

impl Entry<'_> {
    /// The state at the time of the cut. A later death is undone, because its cause, such as a
    /// newer message in a full queue, is not in the backup. Death overwrites the expiry, so only
    /// a message that has expired still has one.
    fn state(self, cut: Time) -> MessageState {
        let (expiry, death) = match self.is_dead.then(|| self.message.death()) {
            None => (self.message.expiry(), None),
            Some((reason, time)) if time <= cut => (None, Some(reason)),
            Some((reason, time)) => ((reason == DeathReason::Expired).then_some(time), None),
        };
        let was_dead_letter = self.message.was_dead_letter();
        MessageState {
            expiry,
            death,
            was_dead_letter,
        }
    }
}

impl Shard {
    /// Runs at the end of each step of the leader.
    #[inline]
    pub(in crate::shard) fn serve_backup(&mut self, context: &mut Context<'_, Effect>) {
        let serving = &self.leader.backup;
        if self.backup.snapshot.is_some() || serving.lease.is_some() || !serving.queries.is_empty()
        {
            self.answer_queries(context);
            self.check_lease(context);
        }
    }

    #[cold]
    fn answer_queries(&mut self, context: &mut Context<'_, Effect>) {
        for (query, requester, token) in std::mem::take(&mut self.leader.backup.queries) {
            match self.respond(&query, context) {
                Some(it) => answer(requester, token, Reply::Backup(Box::new(it)), context),
                None => self.leader.backup.push(query, requester, token),
            }
        }
    }

    #[cold]
    fn check_lease(&mut self, context: &mut Context<'_, Effect>) {
        let (lease, now) = (&mut self.leader.backup.lease, context.now.mono);
        let Some(snapshot) = &self.backup.snapshot else {
            *lease = None;
            return;
        };
        lease.take_if(|(backup, _)| *backup != snapshot.backup);
        let first = (snapshot.backup, Some(now.plus_millis(LEASE_MILLIS)));
        let (backup, end) = lease.get_or_insert(first);
        let delays_retention = self
            .leader
            .streams
            .as_ref()
            .is_some_and(|it| it.has_retention());
        let keeps_messages = delays_retention || !snapshot.removed.is_empty();
        let blocks_space = context.allowance.is_some() && keeps_messages;
        let sizes = snapshot.annotations.values().map(|it| it.bytes());
        let is_too_large =
            snapshot.cut.is_none() && sizes.sum::<usize>() > UNCUT_ANNOTATION_BYTES_MAX;
        if end
            .take_if(|end| *end <= now || blocks_space || is_too_large)
            .is_some()
        {
            let write = |out: &mut _| encode_step(out, Step::Release, *backup);
            context.proposals.push(write);
            context.urgent = true;
        }
    }

    /// The response to a query, or `None` while its first message has to be read from disk.
    fn respond(&mut self, query: &Query, context: &mut Context<'_, Effect>) -> Option<Response> {
        let backup = match query {
            Query::Restored(sources) => return Some(self.restored_ids(sources)),
            Query::Contents(queues) => return Some(self.queue_contents(queues)),
            Query::KeepQueues => {
                self.leader.backup.restoring_at = Some(context.now.mono);
                return Some(Response::Restored(Vec::new()));
            }
            Query::Status { backup } | Query::Index { backup, .. } | Query::Read { backup, .. } => {
                *backup
            }
        };
        let cut = match &self.backup.snapshot {
            None => return Some(Response::NoSnapshot),
            Some(snapshot) if snapshot.backup != backup => return Some(Response::Busy),
            Some(snapshot) => snapshot.cut,
        };
        if let Some((_, Some(end))) = &mut self.leader.backup.lease {
            *end = context.now.mono.plus_millis(LEASE_MILLIS);
        }
        match (query, cut) {
            (Query::Index { from, .. }, Some(cut)) => Some(self.index(*from, cut)),
            (
                Query::Read {
                    ranges,
                    shares_bodies,
                    ..
                },
                Some(cut),
            ) => self.read(ranges, *shares_bodies, cut, context),
            (Query::Status { .. }, _) => Some(Response::Running {
                history: self.backup.history.iter().copied().collect(),
            }),
            _ => Some(Response::NoSnapshot),
        }
    }

    fn restored_ids(&self, sources: &[(QueueId, u64)]) -> Response {
        let id = |key: &(QueueId, u64)| {
            self.slots.get(key.0).filter(|slot| !slot.queue.closed)?;
            Some(self.backup.restored.get(key).copied().unwrap_or(0))
        };
        Response::Restored(sources.iter().map(id).collect())
    }

    fn queue_contents(&self, queues: &[QueueId]) -> Response {
        let contents = |id: &QueueId| {
            let found = self.slots.get(*id).map(|slot| QueueContents {
                messages: slot.queue.messages.len() + slot.queue.retained(),
                pending: slot.queue.dead().map_or(0, |it| it.messages.len()),
                was_restored: self.backup.has_restored(*id),
            });
            found.unwrap_or_default()
        };
        Response::Contents(queues.iter().map(contents).collect())
    }

    fn stream(&self, queue: QueueId) -> Option<&Stream> {
        self.slots.get(queue)?.queue.stream()
    }

    fn index(&self, from: (QueueId, u64), cut: Time) -> Response {
        let (mut runs, mut remaining) = (Vec::<Run>::new(), INDEX_MESSAGES);
        let snapshot = self.backup.snapshot.iter();
        for (&queue, &end) in snapshot.flat_map(|it| it.ends.range(from.0..)) {
            let first = if queue == from.0 { from.1 } else { 0 };
            if let Some(stream) = self.stream(queue).filter(|it| it.first() + 1 < end) {
                if remaining == 0 {
                    let next = Some((queue, 0));
                    return Response::Index { runs, next };
                }
                let (first, last) = (stream.first() + 1, end - 1);
                runs.push(Run {
                    ids: IdRange { queue, first, last },
                    delivery_count: 0,
                    death: None,
                    annotations: None,
                });
            }
            let entries = self.entries(queue, first..=u64::MAX);
            for entry in entries.take_while(|it| it.id < end) {
                if remaining == 0 {
                    let next = Some((queue, entry.id));
                    return Response::Index { runs, next };
                }
                let annotations = self.backup.annotations(queue, entry.id);
                let cost = 1 + annotations.map_or(0, |it| it.len() / HASHED_BYTES);
                remaining = remaining.saturating_sub(cost);
                let (first, last) = (entry.id, entry.id);
                let run = Run {
                    ids: IdRange { queue, first, last },
                    delivery_count: entry.message.delivery_count,
                    death: entry.state(cut).death,
                    annotations: annotations.map(digest),
                };
                match runs.last_mut().filter(|it| it.continues_with(&run)) {
                    Some(previous) => previous.ids.last = last,
                    None => runs.push(run),
                }
            }
            remaining = remaining.saturating_sub(QUEUE_COST);
        }
        Response::Index { runs, next: None }
    }

    fn read(
        &self,
        ranges: &[IdRange],
        shares_bodies: bool,
        cut: Time,
        context: &mut Context<'_, Effect>,
    ) -> Option<Response> {
        if let [range] = ranges
            && let Some(stream) = self.stream(range.queue)
        {
            return stream::backup::read(stream, *range, context.bodies).map(Response::Messages);
        }
        let mut entries = ranges.iter().flat_map(|range| {
            let entries = self.entries(range.queue, range.first..=range.last);
            entries.map(|entry| (range.queue, entry))
        });
        let (mut found, mut bytes) = (Vec::<SavedMessage>::new(), 0);
        // The queues of a broadcast refer to the same bytes of the log.
        let mut positions = BTreeMap::<(BodyLocation, u32), u16>::new();
        while found.len() < READ_MESSAGES
            && let Some((queue, entry)) = entries.next()
        {
            let (place, len) = (entry.message.place, entry.message.len);
            let annotations = self.backup.annotations(queue, entry.id);
            let may_share = shares_bodies && annotations.is_none();
            if may_share && let Some(&position) = positions.get(&(place, len)) {
                let message = found[usize::from(position)].message.clone();
                found.push(SavedMessage {
                    queue,
                    id: entry.id,
                    state: entry.state(cut),
                    message,
                    copy_of: Some(position),
                });
                continue;
            }
            if bytes >= READ_BYTES {
                break;
            }
            let message = context.bodies.get(place, len);
            if message.is_none() && context.bodies.want(queue.0, entry.id, place, len) {
                let mut next = entries.map(|(_, it)| (it.message.place, it.message.len));
                context.bodies.want_next(queue.0, &mut next);
                // The disk reads the next part while this one is being sent.
                return (!found.is_empty()).then_some(Response::Messages(found));
            }
            if may_share && message.is_some() {
                positions.insert((place, len), found.len() as u16);
            }
            let message = match annotations {
                Some(headers) => message.map(|it| with_headers(&it, headers)),
                None => message,
            };
            bytes += message.as_ref().map_or(len as usize, Bytes::len);
            found.push(SavedMessage {
                queue,
                id: entry.id,
                state: entry.state(cut),
                message: message.unwrap_or_default(),
                copy_of: None,
            });
        }
        Some(Response::Messages(found))
    }
}

fn digest(annotations: &[u8]) -> u64 {
    let hash = Sha256::digest(annotations);
    u64::from_le_bytes(std::array::from_fn(|at| hash[at]))
}

impl Run {
    fn continues_with(&self, next: &Self) -> bool {
        (self.ids.queue, self.ids.last + 1) == (next.ids.queue, next.ids.first)
            && (self.delivery_count, self.death) == (next.delivery_count, next.death)
            && self.annotations == next.annotations
    }
}
