//! Finds streams, and sends their shards the requests that belong to no subscription.
//!
//! A client stores the last offset that it has processed, and a shard stores the next one.

use bytes::Bytes;
use warren_protocol::stream::{Code, ServerFrame, key};

use super::deadlines::Awaited;
use super::names::Registration;
use super::respond::{Request, Stop, count_error, pass, require};
use super::{CHANNEL, StreamSession};
use crate::auth::access::{Access, Resource};
use crate::client::Need;
use crate::definitions::limits::NAME_BYTES_MAX;
use crate::endpoint::Endpoint;
use crate::endpoint::consumer::stream::failure;
use crate::endpoint::context::StepContext;
use crate::endpoint::permissions::FoundQueue;
use crate::ids::{QueueId, Token};
use crate::shard::stream::{StreamAnswer, StreamRequest, Summary};

/// A request that waits for its shard.
#[derive(Clone, Copy)]
pub(super) enum Pending {
    Response(Request),
    Registration(Registration),
    StoreOffset,
    /// The request has missed its deadline, and its client has an error.
    Refused,
}

/// Sends a request for the consumer with this holder number, or for none with 0.
pub(super) fn ask(
    endpoint: &mut Endpoint,
    (queue, number): (FoundQueue, u32),
    request: StreamRequest,
    cx: &mut StepContext<'_, '_>,
) -> Token {
    let token = endpoint.token(CHANNEL);
    endpoint.request_from_stream((queue.shard, queue.id), (number, token), request, cx.work);
    token
}

impl StreamSession {
    /// Finds a stream for which the user has this permission.
    pub(super) fn permitted_stream(
        &mut self,
        access: Access,
        name: &str,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<FoundQueue, Stop> {
        let need = Need::Resource(access, Resource::Queue(name.as_bytes()));
        if name.len() <= NAME_BYTES_MAX {
            pass(self.client.may_start_request(&[need], cx))?;
            self.client.check(need, cx)?;
        }
        self.find_stream(name, cx)
            .ok_or(Stop::Refused(Code::NO_STREAM))
    }

    /// Like [`Self::permitted_stream`], but also refuses a stream whose shard has no majority.
    pub(super) fn available_stream(
        &mut self,
        access: Access,
        name: &str,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<FoundQueue, Stop> {
        let queue = self.permitted_stream(access, name, cx)?;
        let is_available = cx.env.shards.is_available(queue.shard);
        is_available
            .then_some(queue)
            .ok_or(Stop::Refused(Code::STREAM_UNAVAILABLE))
    }

    pub(super) fn find_stream(&self, name: &str, cx: &StepContext<'_, '_>) -> Option<FoundQueue> {
        let found = self.client.endpoint.find_queue(cx, name.as_bytes());
        found.ok().filter(|it| it.is_stream)
    }

    pub(super) fn send_request(
        &mut self,
        queue: FoundQueue,
        request: StreamRequest,
        pending: Pending,
        cx: &mut StepContext<'_, '_>,
    ) {
        let token = ask(&mut self.client.endpoint, (queue, 0), request, cx);
        self.pending.insert(token, pending);
        let may_refuse = match pending {
            Pending::Response(it) => it.key == key::STATS,
            Pending::Registration(it) => it.declaration.is_some(),
            Pending::StoreOffset | Pending::Refused => false,
        };
        if may_refuse {
            self.set_deadline(Awaited::Pending(token), cx.now);
        }
    }

    /// Requests a stored offset, a producer's sequence or the stream's statistics.
    pub(super) fn query(
        &mut self,
        request: Request,
        name: &str,
        stream: &str,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let queue = match request.key {
            key::STATS => self.available_stream(Access::Read, stream, cx)?,
            _ => self.permitted_stream(Access::Read, stream, cx)?,
        };
        require(name.len() <= NAME_BYTES_MAX)?;
        let name = Bytes::copy_from_slice(name.as_bytes());
        let query = match request.key {
            key::QUERY_OFFSET => StreamRequest::QueryOffset(name),
            // Only a writer may renew a name, or use the whole table of names.
            key::QUERY_SEQUENCE if !name.is_empty() && self.may_write(stream, cx)? => {
                StreamRequest::RaiseSequence { name, last: None }
            }
            key::QUERY_SEQUENCE => StreamRequest::QuerySequence(name),
            _ => StreamRequest::Describe,
        };
        self.send_request(queue, query, Pending::Response(request), cx);
        Ok(())
    }

    fn may_write(&mut self, stream: &str, cx: &mut StepContext<'_, '_>) -> Result<bool, Stop> {
        let need = Need::Resource(Access::Write, Resource::Queue(stream.as_bytes()));
        pass(self.client.may_start_request(&[need], cx))?;
        Ok(self.client.check(need, cx).is_ok())
    }

    /// The frame has no response, so only closing the connection can report an error.
    pub(super) fn store_offset(
        &mut self,
        name: &str,
        stream: &str,
        offset: u64,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let queue = match self.permitted_stream(Access::Read, stream, cx) {
            Err(Stop::Refused(Code::NO_STREAM)) => return Ok(()),
            Err(Stop::Refused(code)) => {
                let reason = format!("storing an offset needs read access to stream '{stream}'");
                return Err(Stop::Fatal(code, reason));
            }
            other => other?,
        };
        if name.len() > NAME_BYTES_MAX {
            let reason = format!("the name of a stored offset exceeds {NAME_BYTES_MAX} bytes");
            return Err(Stop::Fatal(Code::PRECONDITION_FAILED, reason));
        }
        // Some clients store -1 before their first message.
        let store = StreamRequest::Store {
            name: Bytes::copy_from_slice(name.as_bytes()),
            offset: Some(offset.wrapping_add(1)),
        };
        self.send_request(queue, store, Pending::StoreOffset, cx);
        Ok(())
    }

    /// Asks to be told when a publisher's stream is deleted.
    pub(super) fn watch(&mut self, queue: FoundQueue, cx: &mut StepContext<'_, '_>) {
        let endpoint = &mut self.client.endpoint;
        let watch = self.watches.entry(queue.id);
        watch.or_insert_with(|| ask(endpoint, (queue, 0), StreamRequest::Watch, cx));
    }

    pub(super) fn handle_answer(
        &mut self,
        token: Token,
        answer: &StreamAnswer,
        cx: &mut StepContext<'_, '_>,
    ) {
        match self.pending.remove(&token) {
            Some(Pending::Response(request)) => self.forward_answer(request, answer),
            // The stream is reported as a problem. A close would end the client's producers too.
            Some(Pending::StoreOffset) if *answer == StreamAnswer::TooManyOffsets => {
                count_error(&mut self.client, Code::PRECONDITION_FAILED, 1);
            }
            Some(Pending::Registration(it)) => self.name_registered(it, answer, cx),
            Some(Pending::StoreOffset | Pending::Refused) => {}
            None => self.watch_ended(token, *answer == StreamAnswer::Gone, cx),
        }
    }

    fn watch_ended(&mut self, token: Token, is_gone: bool, cx: &mut StepContext<'_, '_>) {
        let Some(id) = self
            .watches
            .iter()
            .find(|it| *it.1 == token)
            .map(|it| *it.0)
        else {
            return;
        };
        self.watches.remove(&id);
        let used = self
            .publishers
            .values()
            .map(|it| it.queue)
            .find(|it| it.id == id);
        match used {
            Some(_) if is_gone => self.end_stream(id, cx),
            Some(queue) => {
                self.renew_names(id, cx);
                self.watch(queue, cx);
            }
            None => {}
        }
    }

    fn forward_answer(&mut self, request: Request, answer: &StreamAnswer) {
        let id = request.id;
        let code = Code::OK;
        match (request.key, answer) {
            (_, StreamAnswer::Gone) => self.respond(request, Code::NO_STREAM),
            (_, StreamAnswer::Unchanged) => self.respond(request, Code::STREAM_UNAVAILABLE),
            (_, StreamAnswer::TooManyProducers) => self.respond(request, Code::PRECONDITION_FAILED),
            (key::QUERY_OFFSET, &StreamAnswer::Number(Some(next @ 1..))) => {
                let offset = next - 1;
                self.send(&ServerFrame::Offset { id, code, offset });
            }
            (key::QUERY_OFFSET, _) => self.respond(request, Code::NO_OFFSET),
            (key::QUERY_SEQUENCE, &StreamAnswer::Number(Some(sequence))) => {
                self.send(&ServerFrame::Sequence { id, code, sequence });
            }
            (_, StreamAnswer::Summary(summary)) => {
                let stats = statistics(summary);
                self.send(&ServerFrame::Stats { id, code, stats });
            }
            _ => self.respond(request, code),
        }
    }

    /// Closes the connection for the answer `Corrupt`.
    pub(super) fn close_for(
        &mut self,
        queue: QueueId,
        answer: &StreamAnswer,
        cx: &mut StepContext<'_, '_>,
    ) {
        let name = cx.env.topology.queue(queue).map(|it| &*it.name);
        let error = failure(
            answer,
            &self.client.endpoint.queue_text(name.unwrap_or_default()),
        );
        self.close(Code::PRECONDITION_FAILED, &error.text, cx);
    }

    /// Ends the stream's publishers and subscriptions. The client then creates them again if the
    /// stream still exists, and sends its unconfirmed messages again.
    pub(super) fn end_stream(&mut self, queue: QueueId, cx: &mut StepContext<'_, '_>) {
        let mut name = None;
        self.awaits_confirms = false;
        let publishers =
            Vec::from_iter(self.publishers.extract_if(.., |_, it| it.queue.id == queue));
        for (id, publisher) in publishers {
            if let Some(request) = publisher.deletion {
                self.respond(request, Code::OK);
            } else if !publisher.name.is_empty() {
                self.interrupted.insert(id, queue);
            }
            name = Some(publisher.stream);
        }
        let subscriptions = self
            .subscriptions
            .iter()
            .filter(|it| it.1.queue.id == queue);
        let ids = Vec::from_iter(subscriptions.map(|it| *it.0));
        for id in ids {
            name = self.remove_subscription(id, Code::STREAM_UNAVAILABLE, cx);
        }
        if let Some(stream) = name.as_deref() {
            let code = Code::STREAM_UNAVAILABLE;
            self.send(&ServerFrame::MetadataUpdate { code, stream });
        }
    }
}

/// A chunk can begin at any offset, so the last chunk is the last message. -1 means none.
fn statistics(summary: &Summary) -> Vec<(&'static str, i64)> {
    let (first, last) = match summary.first < summary.next {
        true => (summary.first as i64, summary.next as i64 - 1),
        false => (-1, -1),
    };
    vec![
        ("first_chunk_id", first),
        ("last_chunk_id", last),
        ("committed_chunk_id", last),
        ("committed_offset", last),
    ]
}
