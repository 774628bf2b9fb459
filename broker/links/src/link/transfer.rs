//! Moves messages between the open connections of a link, and runs its timers.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use warren_protocol::Method;
use warren_protocol::methods::BasicAck;
use warren_runtime::broker::events::now_millis;

use super::source::Consumer;
use super::{End, Failure, Link};
use crate::engine::client::{Error, Event};
use crate::engine::plan::Job;
use crate::status::State;

const COUNT_PERIOD: Duration = Duration::from_secs(2);
const MIRROR_PERIOD: Duration = Duration::from_millis(200);
const DEMAND_LIMIT: Duration = Duration::from_secs(2);
/// A link is reported as blocked if it has waited this long for a confirm.
const STALL_LIMIT: Duration = Duration::from_secs(30);
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(5);
const DEMAND_BACKOFF_MAX: Duration = Duration::from_millis(500);

pub(super) struct Timers {
    count_at: Instant,
    /// When to retry a message that the destination has refused.
    retry_at: Option<Instant>,
    /// Zero unless the destination has refused every message since the last confirm.
    retry_backoff: Duration,
    /// When to check the bindings of a federated exchange, or the demand of a federated queue.
    check_at: Instant,
    demand_backoff: Duration,
    /// The number of received messages at the last check of the demand.
    checked_messages: u64,
    /// The last time at which a confirm arrived or none was missing.
    progress_at: Instant,
}

impl Timers {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            count_at: now + COUNT_PERIOD,
            retry_at: None,
            retry_backoff: Duration::ZERO,
            check_at: now,
            demand_backoff: BACKOFF_MIN,
            checked_messages: 0,
            progress_at: now,
        }
    }
}

impl Link {
    /// Handles all events that have arrived, and queues the resulting publishes and
    /// acknowledgements.
    pub(super) fn step(&mut self) -> Result<(), Failure> {
        if self.window.unconfirmed() == 0 {
            self.timers.progress_at = Instant::now();
        }
        let confirms = self.take_confirms();
        self.acknowledge();
        confirms.map_err(|it| (End::Destination, it))?;
        self.take_deliveries().map_err(|it| (End::Source, it))?;
        self.acknowledge();
        self.publish().map_err(|it| (End::Destination, it))
    }

    fn take_confirms(&mut self) -> Result<(), Error> {
        let Some(destination) = &mut self.destination else {
            return Ok(());
        };
        while let Some(event) = destination.next_event()? {
            match event {
                Event::Confirmed {
                    sequence,
                    multiple,
                    is_ack,
                } => {
                    let confirmed = self.window.confirm(sequence, multiple, is_ack);
                    if confirmed > 0 {
                        self.timers.progress_at = Instant::now();
                        self.timers.retry_backoff = Duration::ZERO;
                        self.status.count_forwarded(confirmed);
                    }
                }
                // The confirm that follows must not be taken, or the message would be lost.
                Event::Returned(message) if message.exchange.as_bytes().is_empty() => {
                    let queue = message.routing_key;
                    return Err(Error::Other(format!("queue '{queue}' does not exist")));
                }
                Event::Returned(_) => self.status.count_unroutable(),
                _ => {}
            }
        }
        Ok(())
    }

    fn take_deliveries(&mut self) -> Result<(), Error> {
        let Some(source) = &mut self.source else {
            return Ok(());
        };
        let (context, limit) = (&self.context, self.limit.unwrap_or(u64::MAX));
        let now_seconds = now_millis() / 1000;
        while !self.window.is_full()
            && let Some(event) = source.connection.next_event()?
        {
            match event {
                // A delivery beyond the limit is requeued when the connection closes.
                Event::Delivered(delivery) if self.window.received() < limit => {
                    self.bookmark
                        .iter_mut()
                        .for_each(|it| it.delivered(&delivery));
                    let (tag, link) = (delivery.tag, (&*context.spec, &context.job));
                    let message = source.route.forward(link, delivery, now_seconds);
                    if message.is_none() {
                        self.status.count_skipped();
                    }
                    self.window.push(tag, message);
                }
                Event::Declared(messages) => {
                    (source.backlog, source.is_counting) = (Some(messages), false);
                }
                Event::Consuming if source.consumer == Consumer::Starting => {
                    source.consumer = Consumer::Active;
                }
                Event::Cancelled => source.consumer = Consumer::Absent,
                _ => {}
            }
        }
        if self.window.received() >= limit {
            source.cancel();
        }
        Ok(())
    }

    fn acknowledge(&mut self) {
        let tag = self.window.take_acknowledgement();
        if let Some((delivery_tag, source)) = tag.zip(self.source.as_mut()) {
            self.bookmark
                .iter_mut()
                .for_each(|it| it.acknowledged(delivery_tag));
            let ack = BasicAck {
                delivery_tag,
                multiple: true,
            };
            source.connection.client.send(&Method::BasicAck(ack));
        }
    }

    fn publish(&mut self) -> Result<(), Error> {
        let Some(destination) = &mut self.destination else {
            return Ok(());
        };
        while destination.has_room()
            && let Some(message) = self.window.next_to_publish()
        {
            destination.publish(message)?;
        }
        Ok(())
    }

    /// Does the work that is due, and returns the time of the next call.
    pub(super) async fn run_timers(&mut self) -> Instant {
        let (now, timers) = (Instant::now(), &mut self.timers);
        if timers.retry_at.take_if(|at| *at <= now).is_some() {
            self.window.retry();
            return now;
        }
        if self.window.is_paused() && timers.retry_at.is_none() {
            timers.retry_backoff = (timers.retry_backoff * 2).clamp(BACKOFF_MIN, RETRY_BACKOFF_MAX);
            timers.retry_at = Some(now + timers.retry_backoff);
        }
        if timers.count_at <= now {
            timers.count_at = now + COUNT_PERIOD;
            self.source.iter_mut().for_each(|it| it.count());
            if self.window.is_empty() {
                self.connections().for_each(|it| it.trim());
            }
        }
        let check_at = self.follow_downstream(now).await;
        let due = [self.timers.retry_at, check_at].into_iter().flatten();
        due.fold(self.timers.count_at, Instant::min)
    }

    /// Mirrors a federated exchange's bindings, or consumes while a federated queue has demand.
    async fn follow_downstream(&mut self, now: Instant) -> Option<Instant> {
        let (source, timers, context) = (self.source.as_mut()?, &mut self.timers, &self.context);
        let Job::Queue(upstream, id, _) = &context.job else {
            let mirror = source.mirror.as_mut()?;
            if timers.check_at <= now {
                timers.check_at = now + MIRROR_PERIOD;
                mirror.update(context, &mut source.connection.client, &source.route);
            }
            return Some(timers.check_at);
        };
        // Checking after each half window keeps a fast link from taking far more than is needed.
        let received = self
            .window
            .received()
            .saturating_sub(timers.checked_messages);
        if timers.check_at <= now || received > u64::from(upstream.prefetch / 2) {
            let queue = context.broker.topology().queue(*id).cloned()?;
            let has_demand = context.broker.has_demand(&queue, DEMAND_LIMIT).await;
            match has_demand {
                Some(true) if self.window.is_empty() => source.consume(),
                Some(true) => {}
                _ => source.cancel(),
            }
            timers.demand_backoff = match received {
                0 => (timers.demand_backoff * 2).min(DEMAND_BACKOFF_MAX),
                _ => BACKOFF_MIN,
            };
            timers.checked_messages = self.window.received();
            timers.check_at = now + timers.demand_backoff;
        }
        Some(timers.check_at)
    }

    /// Waits until a connection has made progress, or until `deadline`.
    pub(super) async fn wait(&mut self, deadline: Instant) {
        let progress = poll_fn(|cx| {
            let source = self.source.as_mut().map(|it| it.connection.poll_io(cx));
            let destination = self.destination.as_mut().map(|it| it.poll_io(cx));
            match [source, destination].contains(&Some(Poll::Ready(()))) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        });
        // Both outcomes lead to the next step.
        let _ = timeout_at(deadline, progress).await;
    }

    pub(super) fn report(&self) {
        let (source, destination) = (self.source.as_ref(), self.destination.as_ref());
        let backlog = source
            .filter(|it| it.consumer != Consumer::Absent)
            .and_then(|it| it.backlog)
            // The length of a stream includes the messages that were already forwarded.
            .filter(|_| !matches!(&self.context.job, Job::Shovel(it, _) if it.reads_stream()));
        self.status
            .set_levels(self.window.unconfirmed(), backlog, self.remaining());
        if let Some(reason) = destination.and_then(|it| it.blocked_reason()) {
            let text = format!("the destination has blocked publishing: {reason}");
            self.status.set_state(State::Blocked, &text);
        } else if !self.timers.retry_backoff.is_zero() {
            let text = "the destination refuses messages; its queue may be full";
            self.status.set_state(State::Blocked, text);
        } else if self.timers.progress_at.elapsed() > STALL_LIMIT {
            let text = "the destination has not confirmed a message for more than 30 s";
            self.status.set_state(State::Blocked, text);
        } else if self.window.is_flowing()
            && source.is_some_and(|it| it.consumer != Consumer::Starting)
        {
            self.status.set_state(State::Running, "");
        }
    }
}
