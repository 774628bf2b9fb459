//! Checks delayed messages and deduplication.

use warren_cluster_core::ids::Time;

use super::{Checker, MessageKey};
use crate::client::VALUES_MAX;
use crate::rng::Rng;

impl Checker {
    /// A publish leaves its client that has to wait for so many milliseconds.
    pub fn published_for_later(&mut self, key: MessageKey, millis: u64) {
        self.published(key, false, None);
        if let Some(fate) = self.fates.get_mut(&key) {
            fate.due = Some(Time(self.now.0 + millis));
        }
    }

    /// A publish leaves its client whose queue is to take it once, for as long as it is there: this
    /// new one, or one from before, of whatever client.
    pub fn published_once(&mut self, new: MessageKey, rng: &mut Rng) -> MessageKey {
        let known = self.once.entry(new.queue).or_default();
        let count = known.len() as u64;
        if count == u64::from(VALUES_MAX) || (count > 0 && rng.permille(700)) {
            return known[rng.below(count) as usize];
        }
        known.push(new);
        self.published(new, false, None);
        if let Some(fate) = self.fates.get_mut(&new) {
            fate.is_repeated = true;
        }
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: MessageKey = MessageKey {
        queue: 2,
        publisher: 2,
        seq: 3,
    };

    fn names(checker: &Checker) -> Vec<&'static str> {
        let violations = checker.violations().iter();
        violations.map(|violation| violation.invariant).collect()
    }

    #[test]
    fn what_has_to_wait_does_not_come_before() {
        let mut checker = Checker::default();
        checker.published_for_later(KEY, 2000);
        checker.now = Time(1000);
        checker.delivered(9, KEY, false, true);
        assert_eq!(names(&checker), Vec::<&str>::new());
        checker.now = Time(999);
        checker.delivered(9, KEY, true, true);
        assert_eq!(names(&checker), ["lives-as-long"]);
    }

    #[test]
    fn what_is_published_again_comes_once() {
        let mut checker = Checker::default();
        let mut rng = Rng::new(1);
        assert_eq!(checker.published_once(KEY, &mut rng), KEY);
        for seq in 4..5000 {
            checker.published_once(MessageKey { seq, ..KEY }, &mut rng);
        }
        assert_eq!(checker.once[&KEY.queue].len() as u32, VALUES_MAX);
        // One of them was refused, and the next one is there.
        checker.refused(KEY);
        checker.delivered(9, KEY, false, true);
        assert_eq!(names(&checker), Vec::<&str>::new());
        checker.delivered(9, KEY, false, true);
        assert_eq!(names(&checker), ["once-in"]);
    }
}
