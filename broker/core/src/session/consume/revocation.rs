//! Cancels consumers whose user has lost the permission to read their queue.
//!
//! Invariant: a cancelled consumer can still settle the messages that it has received.

use crate::endpoint::context::StepContext;
use crate::endpoint::event::UserVhosts;
use crate::ids::Token;
use crate::session::Session;
use crate::session::channel::Wait;
use crate::session::connection::Outgoing;
use crate::session::fault::Fault;

impl Session {
    /// Ends the consumers that need a right which is gone.
    pub(crate) fn revoke_consumers(&mut self, others: &UserVhosts, cx: &mut StepContext<'_, '_>) {
        for (number, refusal) in self.conn.endpoint.forbidden_consumers(others, cx) {
            self.end_consumer(number, refusal.into(), cx);
        }
    }

    /// No more comes to the consumer. What it has it keeps, as one that was cancelled. A client
    /// that does not listen to that, or waits for an answer about this consumer, loses the channel.
    fn end_consumer(&mut self, number: u32, fault: Fault, cx: &mut StepContext<'_, '_>) {
        let conn = &mut self.conn;
        let Some(holding) = conn.endpoint.holders.get(number).cloned() else {
            return;
        };
        let channel = self.channels.open_mut(holding.channel);
        let begins = match channel.and_then(|it| it.wait.as_deref()) {
            // It ends by itself.
            Some(Wait::Detach { number: of, .. }) if *of == number => return,
            Some(Wait::Attach { number: of, .. }) => *of == number,
            _ => false,
        };
        if begins || !conn.cancel_notify {
            conn.endpoint.settles.flush(cx.work);
            conn.endpoint.requeue_held(&holding, cx.work);
            self.fail_and_replay(holding.channel, &fault.of((60, 20)), cx);
            return;
        }
        if let Some(token) = conn.endpoint.detach(number, 0, cx.work) {
            conn.ending.insert(token, number);
        }
    }

    /// No more comes to a consumer that is to end. False when the token is not of such a one.
    pub(crate) fn has_ended(&mut self, token: Token) -> bool {
        let Some(number) = self.conn.ending.remove(&token) else {
            return false;
        };
        self.conn.deliveries.push_back(Outgoing::Ended { number });
        true
    }
}
