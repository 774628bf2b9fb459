//! Limits the message bytes that the links of one node hold together.
//!
//! Invariants:
//! - A body is counted in full before it is read, so every started message can finish.
//! - Links read ahead in only half of the budget. The rest is for links that hold no message.
//! - A memory alarm stops a link into this node at its source, not at its destination. The link
//!   still publishes what it holds, so an alarm that such links have raised clears by itself.

use warren_cluster_core::ids::Instant;

use super::Link;
use super::protocols::Source;
use crate::context::Context;

/// The bytes that each link may hold outside the budget.
const OWN_BYTES: u64 = 64 << 10;
const RETRY_MILLIS: u64 = 50;
const ALARM_RETRY_MILLIS: u64 = 250;
/// A link that has waited this long for memory is reported as blocked.
const STALL_MILLIS: u64 = 5000;

/// The memory for the messages of a node's links.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    pub bytes: u64,
    /// The sum of [`Link::charged_bytes`] over the other links.
    pub charged_to_others: u64,
}

impl Budget {
    pub(super) const UNLIMITED: Self = Self {
        bytes: u64::MAX,
        charged_to_others: 0,
    };

    /// The largest body that a link may read while it holds `held` bytes.
    fn body_limit(self, held: u64, has_waited: bool) -> u64 {
        // Without the wait, a busy link would take the freed memory before any waiting link.
        let limit = match has_waited {
            true => self.bytes,
            false => self.bytes / 4 * 3,
        };
        if held == 0 && self.charged_to_others < limit {
            return u64::MAX;
        }
        let shared = (self.bytes / 2).saturating_sub(self.charged_to_others);
        (OWN_BYTES + shared).saturating_sub(held)
    }
}

impl Link {
    /// Sets the budget for the next steps. A new link has no limit.
    pub fn set_budget(&mut self, budget: Budget) {
        self.budget = budget;
    }

    /// Sets whether this node has a memory alarm, for the next steps.
    pub fn set_memory_alarm(&mut self, is_active: bool) {
        self.has_memory_alarm = is_active;
    }

    /// Whether the link may take no new messages, because they would stay on this node.
    fn obeys_alarm(&self) -> bool {
        let destination = self.destination.as_ref();
        self.has_memory_alarm && destination.is_some_and(|it| it.uri().address.is_none())
    }

    /// Whether the link obeys the alarm by cancelling its consumer. The deliveries of a source in
    /// this cluster wait in this node's memory, so the link must go on reading them.
    pub(super) fn cancels_for_alarm(&self) -> bool {
        if !self.obeys_alarm() {
            return false;
        }
        // A cancel must not delete the queue, or lose the place in a stream.
        let can_resume = !self.facts.reads_stream || self.journal.state.position.is_some();
        let source = self.source.as_ref();
        source.is_some_and(|it| it.uri().address.is_none())
            && can_resume
            && !self.has_auto_delete_source()
    }

    pub(super) fn is_stopped_by_alarm(&self) -> bool {
        self.cancels_for_alarm() || (self.obeys_alarm() && self.has_unread_message())
    }

    pub(super) fn has_unread_message(&self) -> bool {
        self.source.as_ref().is_some_and(Source::awaits_memory)
    }

    /// The part of the node's budget that this link uses.
    #[must_use]
    pub fn charged_bytes(&self) -> u64 {
        let arriving = self.source.as_ref().map_or(0, Source::arriving_bytes);
        (self.window.bytes() + arriving).saturating_sub(OWN_BYTES)
    }

    /// Tells the source how large its next message may be.
    pub(super) fn limit_source(&mut self, now: Instant) {
        let since = self.awaits_memory_since;
        let has_waited = since.is_some_and(|at| at.plus_millis(RETRY_MILLIS) <= now);
        let is_paused = self.obeys_alarm() && !self.cancels_for_alarm();
        match &mut self.source {
            Some(source) if self.discards => source.discard_bodies(),
            Some(source) => {
                source.set_paused(is_paused);
                source.set_body_limit(self.budget.body_limit(self.window.bytes(), has_waited));
            }
            None => {}
        }
    }

    /// Polls for memory. A link that holds messages need not, because its confirms wake it.
    pub(super) fn await_memory(&mut self, cx: &mut Context<'_>) {
        let is_stopped = self.is_stopped_by_alarm();
        if is_stopped {
            cx.after(ALARM_RETRY_MILLIS);
        }
        let is_paused = is_stopped && !self.cancels_for_alarm();
        if !is_paused && self.window.is_empty() && self.has_unread_message() {
            self.awaits_memory_since.get_or_insert(cx.now.mono);
            cx.after(RETRY_MILLIS);
        } else {
            self.awaits_memory_since = None;
        }
    }

    pub(super) fn lacks_memory(&self, now: Instant) -> bool {
        let since = self.awaits_memory_since.filter(|_| self.has_source());
        since.is_some_and(|at| at.plus_millis(STALL_MILLIS) <= now)
    }
}
