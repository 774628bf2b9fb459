//! Connects the two ends of a link, and handles their failures.
//!
//! Invariant: an end tries all its URIs without a pause, and waits only when all have failed.

use warren_broker_model::definitions::links::Uri;
use warren_cluster_core::ids::Instant;

use super::protocols::{Destination, Source};
use super::{Link, Phase};
use crate::amqp::Error;
use crate::context::{Context, Effect, End};
use crate::names;
use crate::plan::Job;

/// A connection that has lasted this long has not failed because of its URI.
const STABLE_MILLIS: u64 = 10_000;

/// The connection attempts of one end.
#[derive(Default)]
pub(super) struct Attempts {
    /// The index of the current URI.
    uri: usize,
    /// The index of the URI that was ready last.
    working_uri: usize,
    /// The URIs that have failed since the last pause.
    failed_uris: usize,
    connect_at: Instant,
    ready_at: Option<Instant>,
    /// The connection has failed and is closing.
    has_failed: bool,
    /// The last failure, until the end works again.
    pub(super) error: Option<String>,
}

impl Link {
    fn uris(&self, end: End) -> Option<&[Uri]> {
        match end {
            End::Source => Some(self.facts.job.source_uris()),
            End::Destination => Some(&self.facts.job.shovel()?.uris),
        }
    }

    fn uri(&self, end: End) -> Uri {
        let at = self.attempts[end as usize].uri;
        let own = || Uri::local(&self.facts.spec.vhost);
        self.uris(end).map_or_else(own, |uris| uris[at].clone())
    }

    pub(super) fn working_source_uri(&self) -> &Uri {
        &self.facts.job.source_uris()[self.attempts[End::Source as usize].working_uri]
    }

    /// Returns the URI of a new connection if one is due.
    fn connect(&mut self, end: End, cx: &mut Context<'_>) -> Option<Uri> {
        if !self.is_running() || self.must_stop || self.halt.is_some() {
            return None;
        }
        if !cx.is_due(self.attempts[end as usize].connect_at) {
            return None;
        }
        let uri = self.uri(end);
        self.attempts[end as usize].has_failed = false;
        cx.effects.push(Effect::Connect(end, uri.clone()));
        Some(uri)
    }

    fn is_closing(&self, end: End) -> bool {
        let is_saving = matches!(self.phase, Phase::Saving(_));
        self.attempts[end as usize].has_failed || !(self.is_forwarding() || is_saving)
    }

    pub(super) fn ready_source(&mut self) -> Option<&mut Source> {
        let is_open = !self.is_closing(End::Source);
        self.source.as_mut().filter(|it| is_open && it.is_ready())
    }

    pub(super) fn has_source(&self) -> bool {
        !self.is_closing(End::Source) && self.source.as_ref().is_some_and(Source::is_ready)
    }

    pub(super) fn has_destination(&self) -> bool {
        let is_ready = self.destination.as_ref().is_some_and(Destination::is_ready);
        !self.is_closing(End::Destination) && is_ready
    }

    pub(super) fn tend_source(&mut self, cx: &mut Context<'_>) {
        let is_closing = self.is_closing(End::Source);
        let Some(source) = &mut self.source else {
            // Otherwise only the timer of a ready source would do this.
            if let Some(destination) = &mut self.destination {
                destination.connection().wire().trim();
            }
            if let Some(uri) = self.connect(End::Source, cx) {
                let link = (&self.facts, &self.journal);
                self.source = Some(Source::new(&uri, link, cx.now.mono));
            }
            return;
        };
        if is_closing {
            if source.finish(&self.facts, cx) {
                self.source = None;
                cx.effects.push(Effect::Disconnect(End::Source));
                cx.repeat();
            }
            return;
        }
        let lacked_type = self.facts.lacks_federation_type;
        let result = match source.is_preparing() {
            true => match source.prepare((&mut self.facts, &mut self.journal), cx) {
                Ok(true) => self.source_is_ready(cx),
                result => result.map(drop),
            },
            false => self.receive(cx),
        };
        match result {
            Ok(()) => {}
            // The next connection declares a fanout exchange instead.
            Err(Error::Connection { .. }) if self.facts.lacks_federation_type != lacked_type => {
                self.attempts[End::Source as usize].has_failed = true;
                cx.repeat();
            }
            Err(error) => self.fail(End::Source, &error, cx),
        }
    }

    fn source_is_ready(&mut self, cx: &mut Context<'_>) -> Result<(), Error> {
        self.mark_ready(End::Source, cx);
        let (facts, state) = (&self.facts, &mut self.journal.state);
        state.source_cluster = Some(facts.route.source_cluster.clone());
        (state.is_restored, self.has_tried_source) = (false, true);
        let usual = names::default_queue(&facts.spec, &facts.job, &facts.route.cluster);
        if let Some(queue) = state.queue.as_ref().filter(|_| state.queue != usual) {
            let is_generated = self
                .source
                .as_ref()
                .is_some_and(Source::has_generated_queue);
            let text = match is_generated {
                true => format!(
                    "the user may not declare the shovel's usual queue at the source, so messages \
                     wait in the durable server-named queue '{queue}'"
                ),
                false => format!(
                    "the link keeps its queue '{queue}' from before the cluster was restored or \
                     renamed"
                ),
            };
            cx.notes.push(("queue", text));
        }
        self.prepare_consumer(cx)
    }

    pub(super) fn tend_destination(&mut self, cx: &mut Context<'_>) {
        let is_closing = self.is_closing(End::Destination);
        let Some(destination) = &mut self.destination else {
            if let Some(uri) = self.connect(End::Destination, cx) {
                self.facts.route.destination_uri = uri.to_string();
                self.destination = Some(Destination::new(&uri, &self.facts, cx.now.mono));
                self.order_serial = None;
            }
            return;
        };
        if is_closing {
            let is_healthy = !self.attempts[End::Destination as usize].has_failed;
            if destination.finish(is_healthy, cx) {
                self.destination = None;
                cx.effects.push(Effect::Disconnect(End::Destination));
                cx.repeat();
            }
            return;
        }
        let result = match destination.is_preparing() {
            true => destination.prepare(&self.facts, cx.now.mono),
            false => self.handle_outcomes(cx).map(|()| false),
        };
        self.count_loss();
        match result {
            Ok(true) => {
                self.has_counted_loss = false;
                self.mark_ready(End::Destination, cx);
            }
            Ok(false) => {}
            Err(error) => self.fail(End::Destination, &error, cx),
        }
    }

    /// Counts a destination queue that has disappeared with forwarded messages.
    fn count_loss(&mut self) {
        let destination = self.destination.as_mut().and_then(Destination::as_amqp091);
        let was_missing = destination.is_some_and(|it| std::mem::take(&mut it.was_missing));
        let has_forwarded = self.journal.state.forwarded > 0 || self.counts.forwarded > 0;
        if was_missing && has_forwarded && !std::mem::replace(&mut self.has_counted_loss, true) {
            self.journal.state.destination_losses += 1;
        }
    }

    fn mark_ready(&mut self, end: End, cx: &mut Context<'_>) {
        let attempts = &mut self.attempts[end as usize];
        (attempts.working_uri, attempts.ready_at) = (attempts.uri, Some(cx.now.mono));
        cx.repeat();
    }

    pub(super) fn fail(&mut self, end: End, error: &Error, cx: &mut Context<'_>) {
        let (uri, now) = (self.uri(end), cx.now.mono);
        let name = match end {
            End::Source => {
                self.release();
                // A consumer timeout cancels the consumer or closes its channel.
                if matches!(error, Error::Cancelled | Error::Channel { .. }) {
                    self.window.slow_down();
                }
                self.window.source_lost();
                self.journal.source_lost();
                self.last_tags.clear();
                self.has_tried_source = true;
                self.discards &= self.halt.is_some() || !self.is_running();
                "source"
            }
            End::Destination => {
                let is_refusal = matches!(error, Error::Channel { .. } | Error::Connection { .. });
                let is_shutdown = matches!(error, Error::Connection { code: 320, .. });
                self.window.destination_lost(is_refusal && !is_shutdown);
                (self.moved, self.mover_blocked) = Default::default();
                "destination"
            }
        };
        let (text, uris) = (format!("{name} {uri}: {error}"), self.uris(end));
        let uris = uris.map_or(1, <[Uri]>::len);
        let attempts = &mut self.attempts[end as usize];
        let ready_at = attempts.ready_at.take();
        let was_stable = ready_at.is_some_and(|at| at.plus_millis(STABLE_MILLIS) <= now);
        if was_stable {
            attempts.failed_uris = 0;
        }
        // Another link of the same queue may have replaced the internal exchange. Until this link
        // reconnects, the upstream can then lack a binding.
        let needs_repair = matches!(self.facts.job, Job::Exchange(..)) && error.is_not_found();
        attempts.uri = (attempts.uri + 1) % uris;
        attempts.failed_uris = (attempts.failed_uris + 1) % uris;
        match (attempts.failed_uris, self.facts.job.reconnect_seconds()) {
            (0, Some(_)) if was_stable && needs_repair => {}
            (0, Some(seconds)) => attempts.connect_at = now.plus_millis(u64::from(seconds) * 1000),
            (0, None) => drop(self.halt.get_or_insert_with(|| text.clone())),
            _ => {}
        }
        (attempts.has_failed, attempts.error) = (true, Some(text));
        self.is_punctual = false;
        self.counts.failures += 1;
        cx.repeat();
    }
}
