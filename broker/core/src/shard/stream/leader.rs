//! Handles requests about streams, and connects streams to the steps of their shard.

use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::Context;

use super::command::{OffsetChange, StreamCommand};
use super::reads::Pending;
use super::request::{
    ConsumerOffset, Membership, Position, Requester, Start, StreamAnswer, StreamInput,
    StreamRequest, Summary,
};
use crate::ids::QueueId;
use crate::shard::Shard;
use crate::shard::effect::Effect;
use crate::shard::queue::stream::Stream;

impl Shard {
    /// Handles a request on the leader, or a read of this node's session on any replica.
    #[inline(never)]
    pub(in crate::shard) fn handle_stream_request(
        &mut self,
        input: StreamInput,
        is_local: bool,
        context: &mut Context<'_, Effect>,
    ) {
        let (queue, requester) = (input.queue, input.requester);
        let now = context.now.mono;
        let found = self.slots.get(queue).map(|slot| &slot.queue);
        let empty = Stream::default();
        let stream = found.filter(|it| it.is_stream() && !it.closed);
        let stream = stream.map(|it| it.stream().unwrap_or(&empty));
        let (name, change) = match (input.request, stream) {
            (StreamRequest::Read(read), _) => {
                return self.reads.get_or_insert_default().push(Pending {
                    queue,
                    requester,
                    read,
                    is_local,
                    arrived: now,
                    missed: None,
                });
            }
            (_, None) => return context.effects.push(requester.answer(StreamAnswer::Gone)),
            (StreamRequest::Describe, Some(stream)) => {
                let answer = StreamAnswer::Summary(summary(stream));
                return context.effects.push(requester.answer(answer));
            }
            (StreamRequest::Seek { start, name }, Some(stream)) => {
                let position = seek(stream, start, context.now.wall);
                let Some(name) = name else {
                    let answer = StreamAnswer::Position(position);
                    return context.effects.push(requester.answer(answer));
                };
                // The seek goes through the log, so that it follows the stored offsets that are not
                // applied yet.
                let offset = position.offset.max(stream.first());
                let not_before = position.not_before;
                (name, OffsetChange::Start { offset, not_before })
            }
            (StreamRequest::QueryOffset(name), _) => (name, OffsetChange::Query),
            (StreamRequest::QuerySequence(name), _) => (name, OffsetChange::QuerySequence),
            (StreamRequest::RaiseSequence { name, last }, _) => {
                (name, OffsetChange::RaiseSequence(last))
            }
            (StreamRequest::ListSequences, Some(it)) => {
                return context.effects.push(requester.answer(sequences(it)));
            }
            (StreamRequest::Watch, _) => {
                return self.leader.coordinator().watch(queue, requester, now);
            }
            (StreamRequest::AwaitRole(it), _) => {
                return self.await_role(queue, requester, it, context);
            }
            (StreamRequest::Store { name, offset }, Some(_)) => (
                name,
                offset.map_or(OffsetChange::Forget, OffsetChange::Store),
            ),
        };
        propose(queue, requester, (&name, change), context);
    }

    fn await_role(
        &mut self,
        queue: QueueId,
        requester: Requester,
        request: Membership,
        context: &mut Context<'_, Effect>,
    ) {
        let holder = (requester.session, queue, requester.consumer);
        if self.leader.sessions.contains(&holder) {
            let stream = self.slots.get(queue).and_then(|it| it.queue.stream());
            let group = stream.and_then(|it| it.clients.as_ref()?.groups.get(&request.group));
            self.leader
                .coordinator()
                .await_role((queue, group), requester, request, context);
        } else {
            context.effects.push(requester.answer(StreamAnswer::Gone));
        }
    }

    /// The end of a step for the streams of the shard.
    #[inline(never)]
    pub(in crate::shard) fn flush_streams(&mut self, context: &mut Context<'_, Effect>) {
        let reads = self.reads.as_mut();
        let read = reads.and_then(|reads| reads.serve(&self.slots, context));
        if read.is_none() {
            self.reads = None;
        }
        let may_propose =
            self.leader.is_serving && context.leadership.is_some() && !self.leader.resigned;
        let upkeep = self.leader.streams.as_mut().filter(|_| may_propose);
        let upkeep = upkeep
            .and_then(|upkeep| upkeep.propose(&self.slots, self.backup.has_snapshot(), context));
        // During a late claim, the consumers of its node may be missing.
        let may_review = may_propose && self.leader.late_claims.is_empty();
        let groups = self.leader.streams.as_mut().filter(|_| may_review);
        let sessions = &self.leader.sessions;
        let groups = groups.and_then(|it| it.coordinator.step(&self.slots, sessions, context));
        self.leader.wake = [self.leader.wake, read, upkeep, groups]
            .into_iter()
            .flatten()
            .min();
    }
}

fn propose(
    queue: QueueId,
    requester: Requester,
    (name, change): (&[u8], OffsetChange),
    context: &mut Context<'_, Effect>,
) {
    let command = StreamCommand::Offset {
        requester,
        name,
        change,
    };
    context.proposals.push(|out| command.encode(queue, out));
    context.urgent |= !matches!(change, OffsetChange::Store(_) | OffsetChange::Forget);
}

fn sequences(stream: &Stream) -> StreamAnswer {
    let producers = stream.clients.iter().flat_map(|it| &it.producers);
    let used = producers.filter_map(|(name, it)| Some((name.clone(), it.last?)));
    StreamAnswer::Sequences(used.collect())
}

fn seek(stream: &Stream, start: Start, now: Time) -> Position {
    let time = match start {
        Start::Offset(offset) => return Position::new(offset, Time(0)),
        Start::Last => return Position::new(stream.last_batch, Time(0)),
        Start::Next => return Position::new(stream.next, Time(0)),
        Start::Time(time) => time,
        Start::Age(millis) => Time(now.0.saturating_sub(millis)),
    };
    // As in RabbitMQ, a time in the future means the next message.
    match stream.block_at(time) {
        Some(block) => Position::new(block.first, time),
        None => Position::new(stream.next, Time(0)),
    }
}

fn summary(stream: &Stream) -> Summary {
    let offsets = stream.offsets.iter().map(|(name, &offset)| ConsumerOffset {
        name: name.clone(),
        offset,
        lag: stream.lag(name, offset),
    });
    Summary {
        first: stream.first(),
        next: stream.next,
        bytes: stream.bytes,
        offsets: offsets.collect(),
    }
}
