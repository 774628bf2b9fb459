//! Registers the names of publishers with their streams, and renews them (decision 0186).
//!
//! Invariant: a named publisher gets confirms only while its stream cannot have forgotten the name
//! (rule 26).

use warren_cluster_core::ids::Instant;
use warren_protocol::stream::Code;

use super::StreamSession;
use super::publish::Publisher;
use super::requests::Pending;
use super::respond::Request;
use crate::endpoint::context::StepContext;
use crate::ids::QueueId;
use crate::shard::stream::{PRODUCER_RETENTION_MILLIS, StreamAnswer, StreamRequest};

const RENEW_MILLIS: u64 = 3_600_000;
/// The margin covers the difference between this node's clock and the log's time.
const LEASE_MILLIS: u64 = PRODUCER_RETENTION_MILLIS / 2;

/// A registration or renewal that waits for its shard.
#[derive(Clone, Copy)]
pub(super) struct Registration {
    publisher: u8,
    incarnation: u32,
    sent: Instant,
    pub(super) declaration: Option<Request>,
}

impl Publisher {
    fn is_registration_older(&self, millis: u64, now: Instant) -> bool {
        self.registered_at
            .is_some_and(|it| it.plus_millis(millis) <= now)
    }

    pub(super) fn may_be_forgotten(&self, now: Instant) -> bool {
        self.is_registration_older(LEASE_MILLIS, now)
    }
}

impl StreamSession {
    pub(super) fn register_name(
        &mut self,
        publisher: u8,
        declaration: Option<Request>,
        cx: &mut StepContext<'_, '_>,
    ) {
        let state = &self.publishers[&publisher];
        let pending = Pending::Registration(Registration {
            publisher,
            incarnation: state.incarnation,
            sent: cx.now,
            declaration,
        });
        let queue = state.queue;
        let name = state.name.clone();
        self.send_request(
            queue,
            StreamRequest::RaiseSequence { name, last: None },
            pending,
            cx,
        );
    }

    pub(super) fn renew_names(&mut self, queue: QueueId, cx: &mut StepContext<'_, '_>) {
        let all = self.publishers.iter().filter(|it| it.1.queue.id == queue);
        let due = all.filter(|it| it.1.is_registration_older(RENEW_MILLIS, cx.now));
        let due = Vec::from_iter(due.map(|it| *it.0));
        for publisher in due {
            self.register_name(publisher, None, cx);
        }
    }

    pub(super) fn name_registered(
        &mut self,
        registration: Registration,
        answer: &StreamAnswer,
        cx: &mut StepContext<'_, '_>,
    ) {
        self.awaits_registration = false;
        let code = match answer {
            StreamAnswer::Number(_) => Code::OK,
            StreamAnswer::Gone => Code::NO_STREAM,
            StreamAnswer::Unchanged => Code::STREAM_UNAVAILABLE,
            _ => Code::PRECONDITION_FAILED,
        };
        let state = self.publishers.get_mut(&registration.publisher);
        let code = match state.filter(|it| it.incarnation == registration.incarnation) {
            Some(state) if code == Code::OK && !state.may_be_forgotten(cx.now) => {
                state.registered_at = Some(registration.sent);
                code
            }
            Some(state) if registration.declaration.is_none() => {
                let queue = state.queue.id;
                return self.end_stream(queue, cx);
            }
            Some(_) => {
                self.publishers.remove(&registration.publisher);
                code
            }
            None => Code::STREAM_UNAVAILABLE,
        };
        if let Some(request) = registration.declaration {
            self.respond(request, code);
        }
    }
}
