//! Tracks purges and closes of a queue until they are applied, and answers the waiting requests.

use std::collections::VecDeque;

use warren_cluster_core::ids::Instant;
use warren_cluster_core::machine::Context;

use crate::ids::{Holder, MessageId, SessionId, Token};
use crate::shard::command;
use crate::shard::effect::{Effect, Reply};
use crate::shard::queue::Queue;
use crate::shard::queue::dead::DeathReason;

use super::checked_out::State;
use super::settling::{Runs, add_to_runs};
use super::{Delivery, Groups, ServeContext, Sessions, reply};

/// The maximum number of ids per purge command. This keeps its list of runs short, and lets other
/// work run between two commands.
const COMMAND_IDS: u64 = 1024;

/// A purge in progress. It has one command in flight at a time.
#[derive(Debug)]
pub(super) struct Purge {
    /// The first id of the next command, and the end of the command in flight.
    next: u64,
    in_flight_end: Option<u64>,
    end: u64,
    /// The runs of ids from `next` on that stay, because they were unacknowledged.
    kept: VecDeque<(u64, u64)>,
    messages: u64,
    requester: SessionId,
    token: Token,
}

/// A request that waits for the queue to close.
#[derive(Clone, Copy, Debug)]
pub(super) struct Closer {
    requester: SessionId,
    token: Token,
    if_empty: bool,
}

impl Delivery {
    /// Starts to remove all ready messages. They are no longer delivered. Returns the discarded
    /// state of the groups.
    pub(crate) fn purge(
        &mut self,
        queue: &mut Queue,
        requester: SessionId,
        token: Token,
        context: &mut Context<'_, Effect>,
    ) -> Option<Box<Groups>> {
        self.wake(queue, Instant(u64::MAX), &mut { u64::MAX });
        while let Some(id) = self.first_set_aside() {
            self.end_retry_delay(id);
        }
        let messages = self.ready(queue);
        let mut kept = Runs::default();
        let mut back = 0;
        self.checked_out.for_range(0..=u64::MAX, |id, entry| {
            if entry.state == State::Requeued {
                entry.state = State::Leaving;
                back += 1;
            } else {
                add_to_runs(&mut kept, id);
            }
        });
        self.extras.doomed += messages - back;
        self.leaving += back;
        if self.knows_bytes() {
            self.limits.waiting_bytes = Some(0);
        }
        self.extras.requeued.clear();
        self.extras.levels.clear();
        self.extras.unsorted = None;
        self.cursor = queue.next;
        self.extras.purges.push_back(Purge {
            next: queue.messages.first_from(0).map_or(1, |(id, _)| id),
            in_flight_end: None,
            end: queue.next,
            kept: kept.iter().copied().collect(),
            messages,
            requester,
            token,
        });
        self.propose_purge(queue, context);
        self.restart_groups(queue)
    }

    /// Proposes to remove those of these messages that are ready or wait for a retry. Returns their
    /// number.
    pub(crate) fn discard(
        &mut self,
        queue: &mut Queue,
        messages: &[MessageId],
        serve: ServeContext,
        (requester, token): (SessionId, Token),
        context: &mut Context<'_, Effect>,
    ) -> u64 {
        let mut count = 0;
        for &MessageId(id) in messages {
            self.end_retry_delay(id);
            let message = queue.messages.get(id);
            if message.is_some_and(|message| self.is_ready(id, message, queue)) {
                self.evict(queue, (id, id), None, serve, context.bodies);
                count += 1;
            }
        }
        if count == 0 {
            let messages = 0;
            let reply = reply(requester, token, Reply::Purged { messages });
            context.effects.push(reply);
            return 0;
        }
        self.propose(queue, context);
        // An empty purge follows the settles through the log, and triggers the response.
        self.extras.purges.push_back(Purge {
            next: queue.next,
            in_flight_end: None,
            end: queue.next,
            kept: VecDeque::new(),
            messages: count,
            requester,
            token,
        });
        self.propose_purge(queue, context);
        count
    }

    /// Proposes the next command of the oldest purge, unless one is in flight.
    pub(super) fn propose_purge(&mut self, queue: &Queue, context: &mut Context<'_, Effect>) {
        let Some(purge) = self
            .extras
            .purges
            .front_mut()
            .filter(|it| it.in_flight_end.is_none())
        else {
            return;
        };
        // Ids that were removed earlier need no commands.
        let next = queue.messages.first_from(purge.next);
        let first = next.map_or(purge.end, |(id, _)| id.min(purge.end));
        let end = purge.end.min(first + COMMAND_IDS);
        let mut kept = Vec::new();
        while let Some(run) = purge.kept.pop_front_if(|run| run.0 < end) {
            if run.1 >= end {
                purge.kept.push_front((end, run.1));
            }
            kept.push(run);
        }
        purge.in_flight_end = Some(end);
        let write = |out: &mut _| command::encode_purge(out, queue.id, (first, end), &kept);
        context.proposals.push(write);
        context.urgent = true;
    }

    /// Records an applied purge command that ended before `end`. Returns true if there is more to
    /// propose.
    pub(crate) fn purged(&mut self, end: u64, effects: &mut Vec<Effect>) -> bool {
        let Some(purge) = self
            .extras
            .purges
            .front_mut()
            .filter(|it| it.in_flight_end == Some(end))
        else {
            return false;
        };
        if end < purge.end {
            (purge.next, purge.in_flight_end) = (end, None);
            return true;
        }
        let messages = purge.messages;
        effects.push(reply(
            purge.requester,
            purge.token,
            Reply::Purged { messages },
        ));
        self.extras.purges.pop_front();
        !self.extras.purges.is_empty()
    }

    /// Stops deliveries and proposes to close the queue. `if_next` is as in the close command.
    pub(crate) fn close(
        &mut self,
        queue: &Queue,
        unused: bool,
        if_next: MessageId,
        context: &mut Context<'_, Effect>,
    ) {
        self.closing = true;
        self.extras.close = Some((unused, if_next));
        self.propose_close(queue, context);
    }

    /// Proposes a pending close once all dead messages are routed, because routing needs the
    /// queue's definition.
    pub(super) fn propose_close(&mut self, queue: &Queue, context: &mut Context<'_, Effect>) {
        if queue.has_unrouted() || !self.extras.deaths.is_empty() {
            return;
        }
        if let Some((unused, if_next)) = self.extras.close.take() {
            let write = |out: &mut _| command::encode_close(out, queue.id, unused, if_next);
            context.proposals.push(write);
            context.urgent = true;
        }
    }

    /// Records that a command has marked messages as dead.
    pub(crate) fn deaths_applied(&mut self, reason: DeathReason) {
        self.extras.deaths.applied(reason);
    }

    /// Registers a request that is answered when the close is applied.
    pub(crate) fn await_close(&mut self, (requester, token): (SessionId, Token), if_empty: bool) {
        self.extras.closers.push(Closer {
            requester,
            token,
            if_empty,
        });
    }

    /// Stops deliveries, because the queue is being dropped.
    pub(crate) fn stop(&mut self) {
        self.closing = true;
    }

    /// Handles an `if-empty` close that had no effect, because a message arrived first. If an
    /// unconditional close is waiting too, it is proposed when the queue is served.
    pub(crate) fn not_closed(&mut self, effects: &mut Vec<Effect>) {
        let refused = self.extras.closers.extract_if(.., |closer| closer.if_empty);
        effects.extend(refused.map(|it| reply(it.requester, it.token, Reply::NotEmpty)));
        let unused = self.extras.closers.is_empty();
        self.closing = !unused || std::mem::take(&mut self.extras.left_unused);
        self.extras.close = self.closing.then_some((unused, MessageId(0)));
    }

    /// Records that an auto-delete queue has lost its last consumer during a close that may fail.
    pub(crate) fn leave_unused(&mut self) {
        self.extras.left_unused = true;
    }

    /// Cancels the consumers and answers all requests of a queue that is closed or dropped.
    pub(crate) fn end(self, queue: &Queue, sessions: &mut Sessions, effects: &mut Vec<Effect>) {
        let messages = self.waiting(queue);
        for (holder, consumes) in self.holders.iter() {
            let Holder { session, number } = holder;
            sessions.remove(&(session, queue.id, number));
            if consumes {
                effects.push(Effect::Cancelled {
                    session,
                    number,
                    queue: queue.id,
                });
            }
        }
        for get in &self.extras.gets {
            if let Some(state) = self.holders.state(get.slot) {
                effects.push(reply(state.holder.session, get.token, Reply::NoQueue));
            }
        }
        for purge in &self.extras.purges {
            let messages = purge.messages;
            effects.push(reply(
                purge.requester,
                purge.token,
                Reply::Purged { messages },
            ));
        }
        for closer in &self.extras.closers {
            let reply = reply(closer.requester, closer.token, Reply::Closed { messages });
            effects.push(reply);
        }
    }
}
