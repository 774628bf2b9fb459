//! Refuses the requests that their shard does not answer in time.
//!
//! Clients repeat a request after the code for an unavailable stream, but some never recover from
//! their own timeout.
//!
//! Invariant: the query of an offset or a sequence has no deadline. Clients take any error for
//! "none", and would then skip messages, or publish new ones as duplicates.

use warren_cluster_core::ids::Instant;
use warren_protocol::stream::Code;

use super::StreamSession;
use super::requests::Pending;
use crate::endpoint::context::StepContext;
use crate::ids::Token;
use crate::shard::stream::StreamAnswer;

/// It is longer than a failover, and shorter than the timeouts of RabbitMQ's clients.
pub(super) const RESPONSE_MILLIS: u64 = 4_000;

/// A request whose response depends on a shard.
#[derive(Clone, Copy)]
pub(super) enum Awaited {
    Pending(Token),
    /// The id and the holder number of a subscription.
    Subscription(u8, u32),
}

impl StreamSession {
    pub(super) fn set_deadline(&mut self, awaited: Awaited, now: Instant) {
        self.forget_answered();
        self.deadlines
            .push_back((now.plus_millis(RESPONSE_MILLIS), awaited));
    }

    fn is_unanswered(&self, awaited: Awaited) -> bool {
        match awaited {
            Awaited::Pending(token) => self.pending.contains_key(&token),
            Awaited::Subscription(id, number) => {
                let found = self.subscriptions.get(&id);
                found.is_some_and(|it| it.number == number && it.request.is_some())
            }
        }
    }

    fn forget_answered(&mut self) {
        while self
            .deadlines
            .front()
            .is_some_and(|it| !self.is_unanswered(it.1))
        {
            self.deadlines.pop_front();
        }
    }

    pub(super) fn expire_requests(&mut self, cx: &mut StepContext<'_, '_>) {
        self.forget_answered();
        while let Some((_, awaited)) = self.deadlines.pop_front_if(|it| it.0 <= cx.now) {
            match awaited {
                Awaited::Pending(token) => {
                    self.handle_answer(token, &StreamAnswer::Unchanged, cx);
                    // The node keeps the request, so it still counts towards the limit.
                    self.pending.insert(token, Pending::Refused);
                }
                Awaited::Subscription(id, _) => {
                    self.remove_subscription(id, Code::STREAM_UNAVAILABLE, cx);
                }
            }
            self.forget_answered();
        }
    }
}
