//! Derives the state, the error and the counts that operators see.
//!
//! Invariants:
//! - A link is `running` only while both ends are ready, and an error stays visible until its end
//!   has shown that it works again.
//! - A problem of the destination is reported only after the first try of the source. A starting
//!   node relies on that when it waits for new links to bind their queues.

use super::Link;
use super::protocols::Source;
use crate::amqp::Consumer;
use crate::context::{Context, Effect, End};
use crate::plan::Job;
use crate::position::Cursor;

/// A link is reported as blocked if it has waited this long for a confirm.
const STALL_MILLIS: u64 = 30_000;
const CANNOT_STORE: &str =
    "cannot store the link's state, because the definitions cannot be changed";
const NO_MEMORY: &str = "the node's other links hold all the memory for links; unblock their \
                         destinations, or raise vm_memory_high_watermark";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    Starting,
    Running,
    /// The link is connected, but cannot forward messages.
    Blocked,
    Failed,
}

/// The counts of one run of a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    pub forwarded: u64,
    pub unroutable: u64,
    pub skipped: u64,
    pub failures: u64,
    /// Received messages that are not confirmed.
    pub pending: u64,
    pub backlog: Option<u32>,
    /// The messages until `src-delete-after`.
    pub remaining: Option<u64>,
}

impl State {
    pub const ALL: [Self; 4] = [Self::Starting, Self::Running, Self::Blocked, Self::Failed];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Blocked => "blocked",
            Self::Failed => "failed",
        }
    }
}

impl Link {
    /// The state, and its cause if the link is blocked or has failed.
    #[must_use]
    pub fn state(&self) -> (State, &str) {
        (self.state, &self.error)
    }

    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// What an operator should know although the link may be running.
    #[must_use]
    pub fn note(&self) -> &str {
        &self.note
    }

    pub(super) fn blocked_reason(&self) -> Option<&str> {
        let by_broker = self.destination.as_ref().and_then(|it| it.blocked_reason());
        self.mover_blocked.as_deref().or(by_broker)
    }

    pub(super) fn update_status(&mut self, cx: &mut Context<'_>) {
        let source = self.source.as_ref().filter(|_| self.has_source());
        let consumer = source.map(Source::consumer);
        let is_federated_queue = matches!(self.facts.job, Job::Queue(..));
        let is_counted = consumer != Some(Consumer::Absent) || !is_federated_queue;
        // The length of a stream includes the messages that were already forwarded.
        let has_backlog = is_counted && !self.facts.reads_stream;
        self.counts.backlog = source.and_then(|it| it.backlog()).filter(|_| has_backlog);
        (self.counts.pending, self.counts.remaining) =
            (self.window.unconfirmed(), self.remaining());
        self.handle_notes(cx);

        let is_checked = !self.cursor.as_ref().is_some_and(Cursor::is_checking);
        let is_consuming = consumer == Some(Consumer::Active) && is_checked;
        let needs_no_consumer = is_federated_queue || self.discards;
        let source_works = is_consuming || (consumer.is_some() && needs_no_consumer);
        let waits_for_destination = !self.has_destination() || !self.window.is_empty();
        if source_works || (consumer.is_some() && waits_for_destination && is_checked) {
            self.attempts[End::Source as usize].error = None;
        }
        if self.has_destination() && self.window.unconfirmed() == 0 {
            self.attempts[End::Destination as usize].error = None;
        }
        self.has_run |= source_works && self.has_destination();
        if let Some((state, error)) = self.problem(cx) {
            (self.state, self.error) = (state, error);
        } else if self.is_running() {
            self.error.clear();
            self.state = match self.has_run && self.has_source() && self.has_destination() {
                true => State::Running,
                false => State::Starting,
            };
        }
    }

    fn problem(&self, cx: &mut Context<'_>) -> Option<(State, String)> {
        if let Some(cause) = &self.halt {
            return Some((State::Failed, cause.clone()));
        }
        if !self.has_tried_source {
            let is_stalled = self.journal.is_stalled(cx);
            return is_stalled.then(|| (State::Blocked, CANNOT_STORE.to_owned()));
        }
        let errors = self.attempts.iter().filter_map(|it| it.error.as_deref());
        let errors = Vec::from_iter(errors);
        if !errors.is_empty() {
            return Some((State::Failed, errors.join("; ")));
        }
        let is_awaited = self.window.in_flight() > 0;
        let needs_store = self.journal.is_behind() || !self.has_run;
        let text = if let Some(reason) = self.blocked_reason() {
            format!("the destination has blocked publishing: {reason}")
        } else if self.window.is_refused() {
            "the destination refuses messages; its queue may be full".to_owned()
        } else if is_awaited && cx.is_due(self.progress_at.plus_millis(STALL_MILLIS)) {
            "the destination has not confirmed a message for more than 30 s".to_owned()
        } else if needs_store && self.journal.is_stalled(cx) {
            CANNOT_STORE.to_owned()
        } else if self.is_stopped_by_alarm() {
            "the destination has blocked publishing: low on memory".to_owned()
        } else if self.lacks_memory(cx.now.mono) {
            NO_MEMORY.to_owned()
        } else if self.window.is_empty() && self.source.as_ref().is_some_and(Source::is_silent) {
            "the source has not responded for 30 s; its queue may have no leader".to_owned()
        } else {
            return None;
        };
        Some((State::Blocked, text))
    }

    /// An empty text withdraws the note about its topic.
    fn handle_notes(&mut self, cx: &mut Context<'_>) {
        for (topic, text) in std::mem::take(&mut cx.notes) {
            if self.notes.get(topic).map_or("", String::as_str) != text {
                if text.is_empty() {
                    self.notes.remove(topic);
                } else {
                    cx.effects.push(Effect::Warn(text.clone()));
                    self.notes.insert(topic, text);
                }
                let all = self.facts.job.notes().iter().chain(self.notes.values());
                self.note = Vec::from_iter(all.map(String::as_str)).join("; ");
            }
        }
    }
}
