//! Decides when a link consumes, and where in a stream.

use warren_broker_model::definitions::links::DeleteAfter;
use warren_broker_model::definitions::{QueueKind, StreamPosition};
use warren_cluster_core::ids::Instant;

use super::{Link, State};
use crate::amqp::{Consumer, Error, Source};
use crate::context::{Context, Effect};
use crate::plan::Job;
use crate::position::{self, Cursor, Start};

const DEMAND_MILLIS_MIN: u64 = 5;
const DEMAND_MILLIS_MAX: u64 = 500;
/// How long the link of an auto-delete queue keeps its consumer without demand or messages. Two
/// queues that are each other's upstream would otherwise never be deleted.
const AUTO_DELETE_IDLE_MILLIS: u64 = 30_000;
/// A first consumer that starts later than this is late, even if nothing has failed. It is shorter
/// than the time for which a starting node waits for its links.
const PUNCTUAL_MILLIS: u64 = 5000;

/// Whether a federated queue has a consumer that could take a message.
#[derive(Default)]
pub(super) struct Demand {
    exists: bool,
    response: Option<bool>,
    is_querying: bool,
    next_query_at: Instant,
    pause_millis: u64,
    /// The link's received messages at the last request.
    received: u64,
    seen_at: Instant,
}

impl Link {
    /// The response to [`Effect::AskDemand`].
    pub fn demand(&mut self, exists: bool) {
        self.demand.response = Some(exists);
    }

    pub(super) fn remaining(&self) -> Option<u64> {
        Some(self.limit?.saturating_sub(self.window.released()))
    }

    /// Learns what the consumer needs from a source that has just become ready.
    pub(super) fn prepare_consumer(&mut self, cx: &mut Context<'_>) -> Result<(), Error> {
        let (Some(shovel), Some(source)) = (self.facts.job.shovel(), &self.source) else {
            return Ok(());
        };
        if self.limit.is_none() {
            let unknown = || Error::Other("the user may not read the queue's length".to_owned());
            self.limit = match shovel.delete_after {
                DeleteAfter::Never => None,
                DeleteAfter::Messages(messages) => Some(messages),
                DeleteAfter::QueueLength => Some(source.backlog().ok_or_else(unknown)?.into()),
            };
        }
        let (state, mut stream) = (&mut self.journal.state, None);
        let vhost = cx.topology.vhost(source.uri().vhost());
        if let Some(queue) = vhost.and_then(|it| it.queue(source.queue().as_bytes()))
            && source.uri().address.is_none()
        {
            self.facts.reads_stream =
                queue.row.kind == QueueKind::Stream || state.position.is_some();
            stream = self.facts.reads_stream.then(|| queue.id().0);
            self.reads_auto_delete_queue = queue.row.auto_delete;
        }
        let keeps_position = !source.stores_offset(&shovel.consumer_arguments);
        let cursor = Cursor::new(source.delivers_every_offset(&shovel.consumer_arguments));
        self.cursor = (self.facts.reads_stream && keeps_position).then_some(cursor);
        if !keeps_position {
            state.position = None;
        }
        // The link has declared its stream again, and the window's offsets are of the old one.
        if state.position == Some(StreamPosition::default()) {
            self.window.forget_offsets();
        }
        position::identify(state, stream).map_err(Error::Other)
    }

    /// The source has refused the probe for a queue.
    pub(super) fn found_stream(&mut self) {
        let ends = self.facts.job.shovel().zip(self.source.as_ref());
        let gets_every_offset = ends.is_some_and(|(shovel, source)| {
            source.delivers_every_offset(&shovel.consumer_arguments)
        });
        (self.facts.reads_stream, self.cursor) = (true, Some(Cursor::new(gets_every_offset)));
    }

    /// Starts or cancels the consumer. The source must be ready. Returns whether the link wants a
    /// consumer, even if it cannot start one yet.
    pub(super) fn tend_consumer(&mut self, cx: &mut Context<'_>) -> bool {
        let is_wanted = self.is_running() && self.wants_messages(cx);
        let may_start = is_wanted && self.may_start_consumer();
        let age_millis = cx.now.wall.0.saturating_sub(self.journal.state.since);
        let is_punctual = self.is_punctual && age_millis < PUNCTUAL_MILLIS;
        let (remaining, is_cancelled) = (self.remaining(), self.cancels_for_alarm());
        let Some(source) = &mut self.source else {
            return is_wanted;
        };
        if source.consumer() == Consumer::Active {
            self.is_punctual = false;
            self.journal.state.has_read_stream |= self.cursor.is_some();
            // The message that the check waits for may be the one that is not read yet.
            let is_empty = !source.awaits_memory() && source.arriving_bytes() == 0;
            if is_empty && self.cursor.as_mut().is_some_and(|it| it.has_timed_out(cx)) {
                source.cancel();
            }
        }
        if !is_wanted || is_cancelled {
            source.cancel();
        } else if may_start && source.can_consume() {
            let (job, state) = (&self.facts.job, &self.journal.state);
            let arguments = job.shovel().map(|it| &it.consumer_arguments);
            let configured = arguments.and_then(Source::relative_start);
            let cursor = self.cursor.as_mut();
            let start = cursor.map_or(Start::Configured, |it| {
                it.start(state, configured, is_punctual)
            });
            let is_remote = source.uri().address.is_some();
            let probes = arguments.is_some() && is_remote && !self.facts.reads_stream;
            let prefetch = remaining
                .unwrap_or(u64::MAX)
                .clamp(1, job.prefetch().into());
            source.consume(job, (start, probes), prefetch as u16);
        }
        is_wanted
    }

    fn may_start_consumer(&self) -> bool {
        let needs_state = self.cursor.is_some() || self.journal.is_migration();
        let has_state = !needs_state || self.journal.has_saved_identity();
        self.has_destination() && self.window.is_empty() && has_state && !self.journal.is_behind()
    }

    fn wants_messages(&mut self, cx: &mut Context<'_>) -> bool {
        let Job::Queue(_, queue, row) = &self.facts.job else {
            return self.limit.is_none_or(|it| self.window.received() < it);
        };
        let (received, is_over_half) = (self.window.received(), self.is_over_half_window());
        let (demand, now) = (&mut self.demand, cx.now.mono);
        if let Some(exists) = demand.response.take() {
            (demand.exists, demand.is_querying) = (exists, false);
            demand.pause_millis = match std::mem::replace(&mut demand.received, received) {
                before if before != received => DEMAND_MILLIS_MIN,
                _ => (demand.pause_millis * 2).clamp(DEMAND_MILLIS_MIN, DEMAND_MILLIS_MAX),
            };
            demand.next_query_at = cx.after(demand.pause_millis);
        } else if !demand.is_querying && (is_over_half || cx.is_due(demand.next_query_at)) {
            demand.is_querying = true;
            cx.effects.push(Effect::AskDemand(*queue));
        }
        if demand.exists || !self.window.is_empty() {
            demand.seen_at = now;
        }
        // Cancelling the last consumer would delete an auto-delete queue with its messages.
        let is_consuming = self.source.as_ref().map(|it| it.consumer()) != Some(Consumer::Absent);
        let stays = row.auto_delete && is_consuming;
        if stays && !self.notes.contains_key("auto-delete") {
            let text = "the queue is auto-delete, so the upstream deletes its queue with its \
                        messages if the link is the last consumer and disconnects";
            cx.notes.push(("auto-delete", text.to_owned()));
        }
        demand.exists || (stays && now < demand.seen_at.plus_millis(AUTO_DELETE_IDLE_MILLIS))
    }

    /// Checking the demand after each half window keeps a fast link from taking far too much.
    fn is_over_half_window(&self) -> bool {
        let received = self.window.received().saturating_sub(self.demand.received);
        received > u64::from(self.facts.job.prefetch() / 2)
    }

    /// Whether a federated queue must wait for demand before it gets the messages of the window.
    pub(super) fn awaits_demand(&self) -> bool {
        let Job::Queue(_, _, row) = &self.facts.job else {
            return false;
        };
        let is_checking = self.demand.is_querying && self.is_over_half_window();
        let has_no_demand = row.auto_delete && !self.demand.exists;
        self.is_running() && self.has_source() && (is_checking || has_no_demand)
    }

    pub(super) fn has_auto_delete_source(&self) -> bool {
        self.reads_auto_delete_queue
            || matches!(&self.facts.job, Job::Queue(_, _, row) if row.auto_delete)
    }

    /// Whether a move to another node would lose messages, return them or repeat the count.
    #[must_use]
    pub fn prefers_to_stay(&self) -> bool {
        let has_own_count = self.limit.is_some() || self.complete_at.is_some();
        // RabbitMQ up to 4.2 counts every return towards the delivery limit.
        let has_messages = !self.window.is_empty() || self.has_unread_message();
        let holds_messages = self.state == State::Blocked && has_messages;
        self.has_auto_delete_source() || has_own_count || holds_messages
    }
}
