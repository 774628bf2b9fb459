//! Remembers cancelled consumers until the log has the consequence, which may be the deletion of an
//! auto-delete queue. A new leader is sent both the consumer and its cancellation.
//!
//! Invariant: a replayed consumer receives no messages, and its identifier (session and number)
//! belongs to no other consumer.

use std::collections::VecDeque;

use warren_cluster_core::ids::Seq;

use crate::ids::Token;
use crate::shard::input::{Attach, Input, Window};

/// The token of a request that needs no response. Sessions number their tokens from 1.
const NO_RESPONSE: Token = Token(0);

#[derive(Debug, Default)]
pub(in crate::shard) struct CancelledConsumers {
    /// The consumers, in the order of the inputs that cancelled them.
    sent: VecDeque<(Seq, Attach)>,
    /// The consumers whose cancellations are being resent.
    again: VecDeque<Attach>,
}

impl CancelledConsumers {
    /// Records a consumer that the input with this number has cancelled.
    pub(in crate::shard) fn left(&mut self, seq: Seq, consumer: Attach) {
        self.sent.push_back((seq, consumer));
    }

    pub(in crate::shard) fn logged(&mut self, seq: Seq) {
        while self.sent.front().is_some_and(|(of, _)| *of <= seq) {
            self.sent.pop_front();
        }
    }

    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.sent.is_empty()
    }

    /// The consumers as a claim lists them, without a window.
    pub(in crate::shard) fn claims(&self) -> impl Iterator<Item = Attach> {
        self.sent.iter().map(|(_, attach)| Attach {
            exclusive: false,
            window: Window {
                messages: 0,
                bytes: 0,
            },
            ..attach.clone()
        })
    }

    /// The cancellations that follow the claim to a new leader. They count as unsent.
    pub(in crate::shard) fn take(&mut self) -> impl Iterator<Item = Input> {
        self.again = std::mem::take(&mut self.sent)
            .into_iter()
            .map(|(_, attach)| attach)
            .collect();
        self.again.iter().map(|attach| Input::Detach {
            queue: attach.queue,
            holder: attach.holder,
            token: NO_RESPONSE,
        })
    }

    /// Returns whether this is the next request of [`Self::take`], and records its new number if
    /// so.
    pub(in crate::shard) fn sent_again(&mut self, seq: Seq, token: Token) -> bool {
        if token != NO_RESPONSE {
            return false;
        }
        if let Some(attach) = self.again.pop_front() {
            self.sent.push_back((seq, attach));
        }
        true
    }

    pub(in crate::shard) fn clear(&mut self) {
        self.sent.clear();
        self.again.clear();
    }
}
