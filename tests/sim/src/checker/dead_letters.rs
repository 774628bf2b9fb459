//! Checks that a confirmed message is in its queue, in the dead-letter queue, or acknowledged in
//! one of them, and is never in both.

use super::{Checker, MessageKey, MessageState};
use crate::client::DEAD_LETTERS;

impl MessageKey {
    /// The key of this message in the dead-letter queue.
    #[must_use]
    pub fn as_dead_letter(self) -> Self {
        Self {
            queue: self.queue % DEAD_LETTERS + DEAD_LETTERS,
            ..self
        }
    }

    #[must_use]
    pub fn is_dead_letter(self) -> bool {
        self.queue >= DEAD_LETTERS
    }

    /// The key of this dead letter in its source queue.
    pub(super) fn source(self) -> Self {
        Self {
            queue: self.queue % DEAD_LETTERS,
            ..self
        }
    }
}

impl Checker {
    /// Records that the broker has read a reject without requeue.
    pub fn rejected(&mut self, key: MessageKey) {
        self.notes.push(("rejected", key));
        // In a cluster, other events may overtake the reject, so the dead letter is not certain.
        let had = self.had_policy(key.queue, self.now, |it| !it.has_dead_letter_exchange);
        let must_be_dead_lettered = self.node == 0 && !had;
        if let Some(state) = self.messages.get_mut(&key) {
            (state.rejected, state.was_rejected) = (true, true);
            state.must_be_dead_lettered = must_be_dead_lettered;
        }
        self.record_removal(key);
    }

    /// Checks that a publish is never both confirmed and rejected by a full queue, in whichever
    /// order the two are observed.
    pub(super) fn check_against_overflow_rejection(&mut self, key: MessageKey) {
        let state = self.messages.get(&key);
        if state.is_some_and(|state| state.confirmed && state.was_overflow_rejected) {
            self.violate("once-in", format!("{key:?} was confirmed and turned away"));
        }
    }

    pub(super) fn is_acknowledged(&self, key: &MessageKey) -> bool {
        self.messages
            .get(key)
            .is_some_and(|state| state.acknowledged)
    }

    /// Checks on each delivery that a message and its dead letter do not both exist.
    pub(super) fn check_against_dead_letter(&mut self, key: MessageKey) {
        // A delivery may arrive late if the leader sent it before it declared the node down.
        let late = self.is_doubtful();
        let source = self.messages.get(&key.source()).copied();
        let Some(source) = source.filter(|_| key.is_dead_letter()) else {
            let letter = self.messages.get(&key.as_dead_letter());
            if letter.is_some() && !key.is_dead_letter() && !late {
                let text = format!("{key:?} came after its dead letter");
                self.violate("once-in", text);
            }
            return;
        };
        let letter = MessageState {
            is_unlogged: source.is_unlogged,
            refused: source.refused && !source.was_overflow_rejected,
            ..MessageState::default()
        };
        self.messages.entry(key).or_insert(letter);
        if source.ack_certain && !source.rejected && !late {
            let text = format!("{key:?} became a dead letter after it was acknowledged");
            self.violate("no-ghosts", text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: MessageKey = MessageKey {
        queue: 1,
        publisher: 2,
        seq: 3,
    };

    fn confirmed() -> Checker {
        let mut checker = Checker::default();
        checker.published(KEY, false, Some(0));
        checker.confirmed(KEY);
        checker.delivered(9, KEY, false, true);
        checker
    }

    fn names(checker: &Checker) -> Vec<&'static str> {
        let violations = checker.violations().iter();
        violations.map(|violation| violation.invariant).collect()
    }

    #[test]
    fn acknowledging_the_dead_letter_accounts_for_a_rejected_message() {
        let mut checker = confirmed();
        checker.rejected(KEY);
        checker.delivered(8, KEY.as_dead_letter(), false, true);
        checker.acknowledged(KEY.as_dead_letter());
        checker.drained();
        assert_eq!(names(&checker), Vec::<&str>::new());
    }

    #[test]
    fn lost_or_duplicated_dead_letter_is_a_violation() {
        let mut checker = confirmed();
        checker.rejected(KEY);
        checker.drained();
        assert_eq!(names(&checker), ["confirmed-survives"]);

        let mut checker = confirmed();
        checker.rejected(KEY);
        for _ in 0..2 {
            checker.delivered(8, KEY.as_dead_letter(), false, true);
        }
        checker.delivered(9, KEY, true, true);
        assert_eq!(names(&checker), ["once-in", "once-in", "no-ghosts"]);

        let mut checker = confirmed();
        checker.acknowledged(KEY);
        checker.delivered(8, KEY.as_dead_letter(), false, true);
        assert_eq!(names(&checker), ["no-ghosts"]);
    }
}
