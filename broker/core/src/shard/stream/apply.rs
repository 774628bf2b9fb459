//! Applies publishes and stream commands to the replicated state of a stream.

use bytes::Bytes;
use warren_cluster_core::ids::{BodyLocation, Time};
use warren_cluster_core::machine::{ApplyMeta, Context, Malformed};
use warren_cluster_core::read::Reader;

use super::PRODUCERS_MAX;
use super::command::{OffsetChange, StreamCommand};
use super::request::{Position, StreamAnswer};
use crate::discards::Discard;
use crate::ids::QueueId;
use crate::message::sub_batch::offsets_of;
use crate::shard::Shard;
use crate::shard::effect::Effect;
use crate::shard::queue::stream::{OFFSETS_MAX, Stream};

/// The first cluster version in which outdated offsets make room for new ones.
const NAMES_MAKE_ROOM_SINCE: u32 = 6;

impl Shard {
    /// Appends the message or the sub-batch at `place` to the stream in slot `at`. Its enqueue
    /// command begins `head` bytes earlier. The caller has saved the stream's header.
    #[inline(never)]
    pub(in crate::shard) fn append_to_stream(
        &mut self,
        at: u32,
        mut place: BodyLocation,
        (head, stored): (u32, &[u8]),
        time: Time,
        context: &mut Context<'_, Effect>,
    ) {
        let Some(queue) = self.slots.at_mut(at).map(|slot| &mut slot.queue) else {
            return;
        };
        let id = queue.id;
        let (count, len) = (offsets_of(stored), stored.len() as u32);
        queue.next += u64::from(count);
        let stream = queue.stream_or_default();
        place.offset -= head;
        if !stream.append(
            id.0,
            (place, head + len),
            (count, len, time),
            context.bodies,
        ) {
            return;
        }
        if let Some(reads) = &mut self.reads {
            reads.appended(id);
        }
        if self.leader.is_here() {
            self.leader.review_stream(id);
        }
    }

    /// Applies a stream command whose bytes begin at `place`.
    #[inline(never)]
    pub(in crate::shard) fn apply_stream(
        &mut self,
        bytes: &[u8],
        place: BodyLocation,
        meta: &ApplyMeta,
        context: &mut Context<'_, Effect>,
    ) -> Result<(), Malformed> {
        let (id, command) = StreamCommand::decode(&mut Reader::new("stream command", bytes))?;
        match (command, &mut self.leader.streams) {
            (StreamCommand::Append(it), _) => {
                return self.apply_append((id, it), (place, bytes.len(), meta.time), context);
            }
            (StreamCommand::Pack { block, .. }, Some(upkeep)) => upkeep.packed(block.len()),
            (StreamCommand::Group { member, .. }, Some(it)) => it.coordinator.applied(id, member),
            _ => {}
        }
        self.change_stream((id, command), (place, bytes.len(), meta.time), context);
        Ok(())
    }

    fn change_stream(
        &mut self,
        (id, command): (QueueId, StreamCommand<'_>),
        (place, len, time): (BodyLocation, usize, Time),
        context: &mut Context<'_, Effect>,
    ) {
        let is_leader = self.leader.is_here();
        let queue = self.slots.get_mut(id).map(|slot| &mut slot.queue);
        let Some(queue) = queue.filter(|it| it.is_stream() && !it.closed) else {
            if let (StreamCommand::Offset { requester, .. }, true) = (command, is_leader) {
                context.effects.push(requester.answer(StreamAnswer::Gone));
            }
            return;
        };
        match command {
            StreamCommand::Append(_) => {}
            StreamCommand::Group {
                name,
                member,
                change,
            } => {
                self.saving.before_header(queue, context);
                let clients = queue.stream_or_default().clients.get_or_insert_default();
                clients.change_group(name, member, change);
            }
            StreamCommand::Pack { first, end, block } => {
                self.saving.before_blocks(queue, first..u64::MAX, context);
                let place = place.plus((len - block.len()) as u32);
                let packed = (place, block.len() as u32);
                let stream = queue.stream_or_default();
                stream.pack(id.0, first..end, packed, context.bodies);
            }
            StreamCommand::Trim { below, is_expired } => {
                self.saving.before_blocks(queue, 0..below, context);
                let stream = queue.stream_or_default();
                let removed = stream.trim(below, context.bodies);
                if is_leader {
                    let slowest = stream.slowest_offset().unwrap_or(u64::MAX);
                    let unread = stream.first().saturating_sub(slowest);
                    self.counters.totals.stream_messages_missed += unread.min(removed);
                    let reason = match is_expired {
                        true => Discard::Expired,
                        false => Discard::MaxLength,
                    };
                    self.counters.count_discards(id, reason, removed);
                    self.leader.trimmed_stream(id);
                }
            }
            StreamCommand::Offset {
                requester,
                name,
                change,
            } => {
                self.saving.before_header(queue, context);
                let stream = queue.stream_or_default();
                if self.versions.cluster >= NAMES_MAKE_ROOM_SINCE {
                    make_room(stream, name, change);
                }
                let answer = change_offset(stream, name, change, time);
                context
                    .effects
                    .extend(is_leader.then(|| requester.answer(answer)));
            }
        }
    }
}

/// Deletes an outdated offset, if this change adds a name to a full table.
fn make_room(stream: &mut Stream, name: &[u8], change: OffsetChange) {
    let stores = matches!(change, OffsetChange::Start { .. } | OffsetChange::Store(_));
    if stores && stream.offsets.len() >= OFFSETS_MAX && !stream.offsets.contains_key(name) {
        stream.forget_overtaken_offset();
    }
}

fn change_offset(
    stream: &mut Stream,
    name: &[u8],
    change: OffsetChange,
    time: Time,
) -> StreamAnswer {
    let is_full = stream.offsets.len() >= OFFSETS_MAX;
    let (offset, answer) = match (change, stream.offsets.get_mut(name)) {
        (OffsetChange::Query, stored) => return StreamAnswer::Number(stored.copied()),
        (OffsetChange::QuerySequence, _) if name.is_empty() => return StreamAnswer::Number(None),
        // A producer may choose its ids from the answer, so no import may change it afterwards.
        (OffsetChange::QuerySequence, _) => {
            return add_producer(stream, (name, None), PRODUCERS_MAX / 2, time);
        }
        // A full table may have forgotten a name whose producer has chosen low ids.
        (OffsetChange::RaiseSequence(last @ Some(_)), _) => {
            return add_producer(stream, (name, last), PRODUCERS_MAX, time);
        }
        (OffsetChange::RaiseSequence(None), _) => {
            if !stream.raise_sequence(name, None, time) {
                return StreamAnswer::TooManyProducers;
            }
            return StreamAnswer::Number(stream.sequence(name).and_then(|it| it.last));
        }
        (OffsetChange::Forget, _) => {
            stream.offsets.remove(name);
            return StreamAnswer::Stored;
        }
        (OffsetChange::Start { .. }, Some(stored)) => {
            return StreamAnswer::Position(Position::new(*stored, Time(0)));
        }
        (OffsetChange::Store(offset), Some(stored)) => {
            *stored = offset;
            return StreamAnswer::Stored;
        }
        (_, None) if is_full => return StreamAnswer::TooManyOffsets,
        (OffsetChange::Start { offset, not_before }, None) => {
            let position = Position::new(offset, not_before);
            (offset, StreamAnswer::Position(position))
        }
        (OffsetChange::Store(offset), None) => (offset, StreamAnswer::Stored),
    };
    stream.offsets.insert(Bytes::copy_from_slice(name), offset);
    answer
}

/// Adds a name if the stream has fewer than `names_max`. A known name stays unchanged, because its
/// producer may have chosen low ids, which an imported id would drop.
fn add_producer(
    stream: &mut Stream,
    (name, last): (&[u8], Option<u64>),
    names_max: usize,
    time: Time,
) -> StreamAnswer {
    if let Some(known) = stream.sequence(name) {
        return StreamAnswer::Number(known.last);
    }
    if stream.clients.as_ref().map_or(0, |it| it.producers.len()) >= names_max {
        return StreamAnswer::TooManyProducers;
    }
    stream.raise_sequence(name, last, time);
    StreamAnswer::Number(last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::stream::PRODUCER_RETENTION_MILLIS;

    #[test]
    fn readers_fill_half_of_the_names_and_an_import_replaces_none() {
        let mut stream = Stream::default();
        let register = OffsetChange::RaiseSequence(None);
        let import = OffsetChange::RaiseSequence(Some(9));
        let mut accepts = |name: usize, change, millis| {
            change_offset(&mut stream, &name.to_le_bytes(), change, Time(millis))
                != StreamAnswer::TooManyProducers
        };
        for name in 0..PRODUCERS_MAX {
            assert_eq!(
                accepts(name, OffsetChange::QuerySequence, 0),
                name < PRODUCERS_MAX / 2
            );
            assert!(accepts(name, register, 0));
        }
        assert!(!accepts(PRODUCERS_MAX, import, PRODUCER_RETENTION_MILLIS));
        assert!(accepts(PRODUCERS_MAX, register, PRODUCER_RETENTION_MILLIS));
    }
}
