//! Ends a link: forwards its window, stores its state, and returns what it could not forward.
//!
//! Invariant: the state is stored before the link finishes, so its next run, on any node, continues
//! without a gap. If the destination works, it also continues without a duplicate.

use warren_cluster_core::ids::Instant;

use super::cleanup::Cleanup;
use super::transfer::LAST_CONFIRMS_MILLIS;
use super::{Link, Phase};
use crate::amqp::Consumer;
use crate::context::{Context, Effect};

const DRAIN_MILLIS: u64 = 2000;
const SAVE_MILLIS: u64 = 1500;

impl Link {
    /// Enters the next phase if the current one is over.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) {
        self.phase = match self.phase {
            Phase::Running => {
                self.has_expired = self.complete_at.is_some_and(|at| cx.is_due(at));
                if !(self.must_stop || self.halt.is_some() || self.is_complete()) {
                    return;
                }
                Phase::Draining(cx.after(DRAIN_MILLIS))
            }
            Phase::Draining(until) => {
                if !cx.is_due(until) && self.can_drain(until, cx) {
                    return;
                }
                self.discards = true;
                self.release();
                self.last_tags = self.window.take_confirmed_tags();
                self.journal.state.forwarded += self.last_tags.len() as u64;
                Phase::Saving(cx.after(SAVE_MILLIS))
            }
            Phase::Saving(until) => {
                if !self.journal.is_settled() && !cx.is_due(until) {
                    return;
                }
                self.acknowledge_last_tags();
                Phase::Closing
            }
            Phase::Closing if self.source.is_some() || self.destination.is_some() => return,
            Phase::Closing => {
                self.complete(cx);
                Phase::Halted
            }
            Phase::Halted if self.must_stop => Phase::Cleaning(Box::new(Cleanup::new(cx))),
            Phase::Halted if self.restart_at.is_some_and(|at| cx.is_due(at)) => Phase::Finished,
            Phase::Cleaning(_) => match self.clean_up(cx) {
                true => Phase::Finished,
                false => return,
            },
            Phase::Halted | Phase::Finished => return,
        };
        cx.repeat();
    }

    fn is_complete(&self) -> bool {
        self.remaining() == Some(0) || self.has_expired
    }

    /// Whether waiting until `until` can still forward a message.
    fn can_drain(&self, until: Instant, cx: &mut Context<'_>) -> bool {
        if !self.has_destination() || self.blocked_reason().is_some() {
            return false;
        }
        if self.window.in_flight() > 0 {
            return true;
        }
        let last_publish = Instant(until.0 - LAST_CONFIRMS_MILLIS * 1000);
        let source = self.source.as_ref().filter(|_| self.has_source());
        let may_receive = source.is_some_and(|it| it.consumer() != Consumer::Absent);
        let has_work = may_receive || !self.window.is_empty();
        has_work && !self.window.is_refused() && !cx.is_due(last_publish)
    }

    /// Acknowledges the messages that were confirmed behind a refused one.
    fn acknowledge_last_tags(&mut self) {
        let tags = std::mem::take(&mut self.last_tags);
        if !self.journal.is_behind()
            && let Some(source) = self.ready_source()
        {
            tags.into_iter()
                .for_each(|it| source.acknowledge(it, false));
        }
    }

    fn complete(&mut self, cx: &mut Context<'_>) {
        if !self.is_complete() {
            return;
        }
        match self.facts.spec.is_static() {
            true => self.halt = Some("the shovel has reached its delete_after".to_owned()),
            false => cx.effects.push(Effect::Completed),
        }
    }
}
