//! Moves messages from the source into the window and on to the destination, and acknowledges them.

use warren_broker_model::definitions::Overflow;
use warren_broker_model::definitions::links::ShovelDestination;

use super::protocols::Source;
use super::{Link, Phase};
use crate::amqp::{self, Error, Outcome, SourceEvent};
use crate::context::{Context, End};
use crate::message::{Delivery, Message};
use crate::plan::Job;
use crate::position::{self, Verdict};

/// A draining link publishes nothing in this last part of its time, so that all confirms arrive.
pub(super) const LAST_CONFIRMS_MILLIS: u64 = 500;
/// The pause before a link reads a message again that it could not forward.
const RESTART_MILLIS: u64 = 60_000;

/// The result of a message from [`Link::next_to_move`], with its sequence number.
#[derive(Debug)]
pub enum Moved {
    Stored(u64),
    Refused(u64),
    QueueIsMissing,
    /// The driver cannot move messages, for this reason.
    Failed(String),
}

impl Link {
    /// Handles the responses of a ready destination.
    pub(super) fn handle_outcomes(&mut self, cx: &mut Context<'_>) -> Result<(), Error> {
        let Some(destination) = &mut self.destination else {
            return Ok(());
        };
        loop {
            let outcome = match (self.moved.pop_front(), self.facts.job.shovel()) {
                (Some(Moved::Stored(sequence)), _) => Outcome::Stored((sequence, false)),
                (Some(Moved::Refused(sequence)), _) => Outcome::Refused((sequence, false)),
                (Some(Moved::Failed(cause)), _) => return Err(Error::Other(cause)),
                (Some(Moved::QueueIsMissing), Some(shovel)) => {
                    match (&shovel.destination, destination.as_amqp091()) {
                        (ShovelDestination::Queue { name, .. }, Some(destination)) => {
                            return Err(destination.missing(name, &self.facts));
                        }
                        _ => continue,
                    }
                }
                _ => match destination.next_outcome(&self.facts)? {
                    Some(outcome) => outcome,
                    None => break,
                },
            };
            match outcome {
                Outcome::Stored(to) => self.counts.forwarded += self.window.confirm(to, true, cx),
                Outcome::Refused(to) => drop(self.window.confirm(to, false, cx)),
                Outcome::Unroutable => self.counts.unroutable += 1,
            }
            self.progress_at = cx.now.mono;
            self.attempts[End::Destination as usize].error = None;
        }
        destination.tend(&self.facts, cx);
        Ok(())
    }

    /// Records the finished deliveries, and acknowledges those that the stored state allows.
    pub(super) fn release(&mut self) {
        if let Some(released) = self.window.release() {
            self.journal.state.forwarded += released.forwarded;
            if let Some((offset, body)) = released.last {
                position::advance(&mut self.journal.state, offset, &body);
            }
            released
                .tag
                .into_iter()
                .for_each(|it| self.journal.hold(it));
        }
        if let Some(tag) = self.journal.take_acknowledgement() {
            self.last_tags.retain(|it| *it > tag);
            if let Some(source) = self.ready_source() {
                source.acknowledge(tag, true);
            }
        }
    }

    /// Takes the deliveries of a ready source, and tends its consumer.
    pub(super) fn receive(&mut self, cx: &mut Context<'_>) -> Result<(), Error> {
        while !self.window.is_full() || self.discards {
            self.limit_source(cx.now.mono);
            let event = self.source.as_mut().map(Source::next_event);
            match event.transpose()?.flatten() {
                None => break,
                Some(SourceEvent::FoundStream) => self.found_stream(),
                Some(_) if self.discards => {}
                Some(SourceEvent::Delivered(delivery)) => self.handle_delivery(delivery, cx)?,
                Some(SourceEvent::Unreadable(cause)) => {
                    let cause = format!("cannot forward a message: {cause}; remove it");
                    self.halt_at_message(&cause, cx);
                }
                Some(SourceEvent::SuspectedStream) => {
                    self.discards = true;
                    let text = "the source delivers stream offsets; if it is a stream, set \
                                x-stream-offset in 'src-consumer-args', and otherwise use amqp091";
                    self.halt = Some(text.to_owned());
                }
                Some(SourceEvent::Oversized(bytes)) => {
                    let cause = format!(
                        "a message of {bytes} bytes exceeds this node's max_message_size of {}; \
                         raise that limit or remove the message",
                        self.facts.message_bytes_max
                    );
                    self.halt_at_message(&cause, cx);
                }
            }
        }
        self.await_memory(cx);
        // The source queue must not expire while the link waits for its destination. The upstream
        // of a federated queue belongs to the upstream's applications.
        let keeps_queue = self.tend_consumer(cx) && !matches!(self.facts.job, Job::Queue(..));
        let is_due = self
            .source
            .as_mut()
            .is_some_and(|it| it.tend(&self.facts, keeps_queue, cx));
        if is_due {
            for end in [End::Source, End::Destination] {
                self.wire(end).into_iter().for_each(|it| it.trim());
            }
        }
        Ok(())
    }

    /// Ends the link at a message that it cannot forward. The link restarts by itself only if that
    /// cannot use up a delivery limit, which would drop the message.
    fn halt_at_message(&mut self, cause: &str, cx: &mut Context<'_>) {
        let uri = self.source.as_ref().map(Source::uri);
        let is_internal = uri.is_some_and(|it| it.address.is_none() && it.user.is_none());
        // Each run of a shovel counts towards its end from the beginning.
        let has_end = self.limit.is_some() || self.complete_at.is_some();
        let may_restart = (is_internal || self.cursor.is_some())
            && !has_end
            && self.facts.job.reconnect_seconds().is_some();
        self.discards = true;
        self.restart_at = may_restart.then(|| cx.after(RESTART_MILLIS));
        self.halt = Some(match may_restart {
            true => format!("{cause}; the link tries again every minute"),
            false => format!("{cause}, and then restart the link"),
        });
    }

    fn handle_delivery(&mut self, delivery: Delivery, cx: &mut Context<'_>) -> Result<(), Error> {
        if self.limit.is_some_and(|it| self.window.received() >= it) {
            self.discards = true;
            return Ok(());
        }
        let (tag, mut offset) = (delivery.tag, None);
        if let Some(cursor) = &mut self.cursor {
            offset = amqp::Source::offset_of(&delivery.message);
            let message = (offset, &delivery.message.body[..]);
            let verdict = cursor.accept(&mut self.journal.state, message, cx);
            if verdict.map_err(Error::Other)? == Verdict::Acknowledge {
                self.source
                    .iter_mut()
                    .for_each(|it| it.acknowledge(tag, false));
                return Ok(());
            }
        }
        let link = (&*self.facts.spec, &self.facts.job);
        let message = self
            .facts
            .route
            .forward(link, delivery, cx.now.wall.0 / 1000);
        if message.is_none() {
            self.counts.skipped += 1;
            cx.repeat();
        }
        self.window.push(tag, offset, message);
        Ok(())
    }

    fn keeps_routing(&self) -> bool {
        self.facts.job.shovel().is_some_and(|it| it.keeps_routing)
    }

    pub(super) fn publish(&mut self, cx: &mut Context<'_>) {
        self.window.tend(cx);
        let is_in_time = match self.phase {
            Phase::Running => true,
            Phase::Draining(until) => cx.now.mono.plus_millis(LAST_CONFIRMS_MILLIS) < until,
            _ => false,
        };
        self.may_publish = is_in_time && self.has_destination() && !self.awaits_demand();
        if self.window.in_flight() == 0 {
            self.progress_at = cx.now.mono;
        }
        if !self.may_publish {
            return;
        }
        self.check_order(cx);
        let keeps_routing = self.keeps_routing();
        let Some(destination) = self.destination.as_mut().filter(|_| !keeps_routing) else {
            return;
        };
        while destination.has_capacity()
            && let Some((_, message)) = self.window.next_to_publish()
        {
            if let Err(error) = destination.publish(message) {
                return self.fail_at_unsendable(&error, cx);
            }
        }
    }

    /// Fails because of the message that was taken last, unless earlier ones still await confirms.
    fn fail_at_unsendable(&mut self, error: &Error, cx: &mut Context<'_>) {
        self.window.withdraw_last();
        if self.window.in_flight() == 0 {
            self.may_publish = false;
            self.fail(End::Destination, error, cx);
        }
    }

    /// `dest-keep-order` costs nothing for a queue of this cluster that cannot refuse a message.
    fn check_order(&mut self, cx: &Context<'_>) {
        let (topology, serial) = (cx.topology, cx.topology.serial());
        let Some(shovel) = self.facts.job.shovel().filter(|it| it.keeps_order) else {
            return;
        };
        if self.order_serial.replace(serial) == Some(serial) {
            return;
        }
        let uri = self.destination.as_ref().map(|it| it.uri());
        let vhost = uri.filter(|it| it.address.is_none());
        let queue = match (
            &shovel.destination,
            vhost.and_then(|it| topology.vhost(it.vhost())),
        ) {
            (ShovelDestination::Queue { name, .. }, Some(vhost)) => vhost.queue(name.as_bytes()),
            _ => None,
        };
        let may_refuse = queue.is_none_or(|it| topology.options(it).overflow != Overflow::DropHead);
        self.window.keep_order(may_refuse);
    }

    /// The next message of a shovel with `dest-keep-routing`, with its sequence number. AMQP cannot
    /// publish it, so the driver must put it into the destination queue after each step.
    pub fn next_to_move(&mut self) -> Option<(u64, &Message)> {
        let is_due = self.may_publish && self.has_destination() && self.keeps_routing();
        is_due.then(|| self.window.next_to_publish()).flatten()
    }

    pub fn moved(&mut self, moved: Moved) {
        if self.has_destination() {
            self.moved.push_back(moved);
        }
    }

    /// Whether results of [`Self::moved`] wait for the next step.
    #[must_use]
    pub fn has_moved(&self) -> bool {
        !self.moved.is_empty() && self.has_destination()
    }

    /// The reason why flow control holds the moved messages back.
    pub fn set_mover_blocked(&mut self, reason: Option<&str>) {
        if self.mover_blocked.as_deref() != reason {
            self.mover_blocked = reason.map(str::to_owned);
        }
    }
}
