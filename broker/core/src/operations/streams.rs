//! Operations on the contents of a stream. A stream lists its messages with their offsets as ids.

use bytes::Bytes;
use warren_cluster_core::ids::Time;

use super::{Answer, Next, Operation, Stage, Step};
use crate::definitions::QueueKind;
use crate::exception::{Exception, resource};
use crate::ids::MessageId;
use crate::message::{MessageParts, head_len};
use crate::shard::effect::{MessagePage, WaitingMessage};
use crate::shard::input::Input;
use crate::shard::stream::{
    Entry, Position, Read, Requester, Selection, Source, StreamAnswer, StreamInput, StreamRequest,
};
use crate::topology::Queue;

const PAGE_MESSAGES: u32 = 1024;
const PAGE_BYTES: u32 = 1 << 20;

/// The request for an operation on a stream, or `None` if the queue is no stream.
pub(super) fn request(
    queue: &Queue,
    operation: &Operation,
) -> Result<Option<StreamRequest>, Exception> {
    let refuse = |action| {
        Err(Exception::not_for_streams(
            action,
            &queue.name,
            &queue.vhost,
        ))
    };
    match (operation, queue.row.kind == QueueKind::Stream) {
        (Operation::StreamRequest { .. }, false) => {
            let queue = resource("queue", &queue.name, &queue.vhost);
            Err(Exception::precondition(format!("{queue} is not a stream")))
        }
        (_, false) => Ok(None),
        (Operation::StreamRequest { request, .. }, true) => check(request).map(Some),
        (Operation::ListMessages { from, limit, .. }, true) => {
            Ok(Some(StreamRequest::Read(Read {
                from: Position::new(from.0, Time(0)),
                messages: (*limit).clamp(1, PAGE_MESSAGES),
                bytes: PAGE_BYTES,
                filter: None,
                source: Source::LeaderNow,
                accepts_runs: false,
            })))
        }
        (Operation::DiscardMessages { .. }, true) => refuse("discarding messages"),
        (_, true) => refuse("queue.purge"),
    }
}

fn check(request: &StreamRequest) -> Result<StreamRequest, Exception> {
    match request {
        StreamRequest::Store { name, .. } if !(1..=255).contains(&name.len()) => Err(
            Exception::precondition("the name of a consumer must have 1 to 255 bytes"),
        ),
        _ => Ok(request.clone()),
    }
}

impl Step<'_, '_> {
    pub(super) fn request_from_stream(&mut self, queue: &Queue, request: StreamRequest) -> Next {
        let requester = Requester {
            session: self.requester(),
            token: self.token,
            consumer: 0,
        };
        let input = Input::Stream(Box::new(StreamInput {
            queue: queue.id(),
            requester,
            request,
        }));
        self.work.request(queue.row.shard, input);
        Next::Wait(Stage::AwaitingLeader)
    }
}

pub(super) fn answer(operation: &Operation, answer: StreamAnswer) -> Answer {
    let Operation::ListMessages {
        from,
        limit,
        body_bytes,
        ..
    } = operation
    else {
        return Answer::Stream(Box::new(answer));
    };
    let mut page = MessagePage::default();
    let selection = Selection {
        from: from.0,
        ..Selection::default()
    };
    match answer.unpacked(selection) {
        StreamAnswer::Page { entries, next } if !entries.is_empty() => {
            let limit = (*limit).clamp(1, PAGE_MESSAGES) as usize;
            let wanted = entries.iter().take(limit);
            page.messages = wanted.map(|it| listed(it, *body_bytes)).collect();
            let next = entries.get(limit).map_or(next.offset, |it| it.offset);
            page.next = Some(MessageId(next));
        }
        StreamAnswer::Corrupt { first, last } => {
            page.messages.push(WaitingMessage {
                id: MessageId(first),
                due: None,
                stored: None,
                size: 0,
                names: None,
                content: Bytes::new(),
            });
            page.next = Some(MessageId(last + 1));
        }
        _ => {}
    }
    Answer::Messages(Box::new(page))
}

fn listed(entry: &Entry, body_bytes: Option<u32>) -> WaitingMessage {
    let (message, copy) = (&entry.message, Bytes::copy_from_slice);
    let parts = MessageParts::decode(message).unwrap_or_default();
    let wanted = body_bytes.map_or(0, |it| head_len(message).saturating_add(it));
    WaitingMessage {
        id: MessageId(entry.offset),
        due: None,
        stored: Some(entry.time),
        size: parts.body.len() as u64,
        names: Some((copy(parts.exchange), copy(parts.routing_key))),
        content: message.slice(..message.len().min(wanted as usize)),
    }
}
