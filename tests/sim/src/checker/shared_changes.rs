//! The plan that the instances of a service share. They all make the same change at once, and the
//! first response is a promise to each of them.

/// The number of publishes that test a change before the next one begins.
const PROBES: u32 = 3;
/// The prefix of the instances' queues.
pub(crate) const SERVICE_PREFIX: &str = "service-";

/// The changes of one queue, in their order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Declare,
    Bind,
    Unbind,
    Delete,
}

/// The number of a change. Every queue has a new name, so a late request affects no later queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Round(u64);

impl Round {
    pub(crate) fn change(self) -> Change {
        let all = [
            Change::Declare,
            Change::Bind,
            Change::Unbind,
            Change::Delete,
        ];
        all[(self.0 % 4) as usize]
    }

    pub(crate) fn queue(self) -> String {
        format!("{SERVICE_PREFIX}{}", self.0 / 4)
    }

    fn adds(self) -> bool {
        matches!(self.change(), Change::Declare | Change::Bind)
    }

    fn has_queue_of(self, other: Self) -> bool {
        self.0 / 4 == other.0 / 4
    }
}

#[derive(Debug, Default)]
pub(crate) struct SharedChanges {
    round: Round,
    is_acknowledged: bool,
    probes: u32,
    /// The declares and binds of the current queue that have had no response.
    unanswered: u32,
    /// A late declare or bind may undo the current change.
    may_be_undone: bool,
    /// The queue that was current when the end of the run deleted it.
    deleted: Option<String>,
    /// The queues that remain at the end of the run.
    pub(crate) leftovers: Vec<String>,
}

impl SharedChanges {
    pub(crate) fn round(&self) -> Round {
        self.round
    }

    pub(crate) fn is_acknowledged(&self) -> bool {
        self.is_acknowledged
    }

    pub(crate) fn requested(&mut self) {
        self.unanswered += u32::from(self.round.adds());
    }

    pub(crate) fn answered(&mut self, round: Round, is_success: bool) {
        self.unanswered -= u32::from(round.adds() && round.has_queue_of(self.round));
        self.is_acknowledged |= is_success && round == self.round;
    }

    /// Returns a queue that an instance must delete at the end of the run. A request that is still
    /// on its way then proves nothing.
    pub(crate) fn take_leftover(&mut self) -> Option<String> {
        let queue = self.leftovers.pop()?;
        if queue == self.round.queue() {
            self.deleted = Some(queue.clone());
        }
        Some(queue)
    }

    /// Whether a later round, or the end of the run, may have changed the round's queue.
    pub(crate) fn is_over(&self, round: Round) -> bool {
        round != self.round || self.deleted == Some(round.queue())
    }

    /// Judges a publish that was sent after the round's first response. Returns the violation.
    pub(crate) fn probed(&mut self, round: Round, is_routed: bool) -> Option<String> {
        if self.is_over(round) {
            return None;
        }
        let is_wrong = is_routed != round.adds() && !self.may_be_undone;
        self.probes += 1;
        if self.probes == PROBES {
            (self.round, self.probes) = (Round(round.0 + 1), 0);
            self.unanswered *= u32::from(self.round.has_queue_of(round));
            self.may_be_undone = !self.round.adds() && self.unanswered > 0;
            self.is_acknowledged = false;
        }
        let result = if is_routed { "routed" } else { "dropped" };
        let (queue, change) = (round.queue(), round.change());
        is_wrong.then(|| format!("{queue}: a message was {result} after a response to {change:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_message_is_a_violation_until_its_queue_is_deleted_at_the_end() {
        let mut shared = SharedChanges::default();
        let round = shared.round();
        shared.leftovers = vec![round.queue()];
        assert!(shared.probed(round, false).is_some());
        assert_eq!(shared.take_leftover(), Some(round.queue()));
        assert_eq!(shared.probed(round, false), None);
    }
}
