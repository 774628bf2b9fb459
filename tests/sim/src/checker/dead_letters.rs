//! Checks that a confirmed message is in its queue, in the dead-letter queue, or acknowledged in
//! one of them, and is never in both.

use super::{Checker, Fate, MessageKey};
use crate::client::LETTERS;

impl MessageKey {
    /// The message as a dead letter.
    #[must_use]
    pub fn as_letter(self) -> Self {
        Self {
            queue: self.queue % LETTERS + LETTERS,
            ..self
        }
    }

    #[must_use]
    pub fn is_letter(self) -> bool {
        self.queue >= LETTERS
    }

    /// The message that died.
    fn source(self) -> Self {
        Self {
            queue: self.queue % LETTERS,
            ..self
        }
    }
}

impl Checker {
    /// The broker has read that a client wants the message to become a dead letter.
    pub fn rejected(&mut self, key: MessageKey) {
        self.notes.push(("rejected", key));
        // Between nodes others may overtake it.
        let had = self.had_policy(key.queue, self.now, |it| !it.has_letters);
        let is_due_a_letter = self.node == 0 && !had;
        if let Some(fate) = self.fates.get_mut(&key) {
            (fate.rejected, fate.was_rejected) = (true, true);
            fate.is_due_a_letter = is_due_a_letter;
        }
        self.leaves(key);
    }

    /// What a full queue did not let in is not confirmed, whichever is heard of first.
    pub(super) fn compare_with_refusal(&mut self, key: MessageKey) {
        let fate = self.fates.get(&key);
        if fate.is_some_and(|fate| fate.confirmed && fate.is_turned_away) {
            self.violate("once-in", format!("{key:?} was confirmed and turned away"));
        }
    }

    pub(super) fn is_acknowledged(&self, key: &MessageKey) -> bool {
        self.fates.get(key).is_some_and(|fate| fate.acknowledged)
    }

    /// A message or its dead letter reached a consumer: the other one is nowhere any more.
    pub(super) fn compare_with_letter(&mut self, key: MessageKey) {
        // What a leader sent to a node that it then ruled out may come late.
        let late = self.is_doubtful();
        let source = self.fates.get(&key.source()).copied();
        let Some(source) = source.filter(|_| key.is_letter()) else {
            let letter = self.fates.get(&key.as_letter());
            if letter.is_some() && !key.is_letter() && !late {
                let text = format!("{key:?} came after its dead letter");
                self.violate("once-in", text);
            }
            return;
        };
        let letter = Fate {
            fragile: source.fragile,
            refused: source.refused && !source.is_turned_away,
            ..Fate::default()
        };
        self.fates.entry(key).or_insert(letter);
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
    fn a_rejected_message_is_settled_as_a_dead_letter() {
        let mut checker = confirmed();
        checker.rejected(KEY);
        checker.delivered(8, KEY.as_letter(), false, true);
        checker.acknowledged(KEY.as_letter());
        checker.drained();
        assert_eq!(names(&checker), Vec::<&str>::new());
    }

    #[test]
    fn a_dead_letter_is_neither_lost_nor_there_twice() {
        let mut checker = confirmed();
        checker.rejected(KEY);
        checker.drained();
        assert_eq!(names(&checker), ["confirmed-survives"]);

        let mut checker = confirmed();
        checker.rejected(KEY);
        for _ in 0..2 {
            checker.delivered(8, KEY.as_letter(), false, true);
        }
        checker.delivered(9, KEY, true, true);
        assert_eq!(names(&checker), ["once-in", "once-in", "no-ghosts"]);

        let mut checker = confirmed();
        checker.acknowledged(KEY);
        checker.delivered(8, KEY.as_letter(), false, true);
        assert_eq!(names(&checker), ["no-ghosts"]);
    }
}
