//! Checks that a first delivery never overtakes an earlier message of higher priority.

use super::{Checker, Fate, MessageKey};
use crate::client::{PRIORITY_MAX, priority_of};

/// When messages were published that a consumer got for the first time: the newest of each
/// priority.
pub(super) type Newest = [u64; PRIORITY_MAX as usize + 1];

fn rank(key: MessageKey) -> usize {
    usize::from(priority_of(key.publisher).min(PRIORITY_MAX))
}

impl Checker {
    /// A consumer of such a queue got a message for the first time.
    pub(super) fn compare_ranks(&mut self, consumer: u64, key: MessageKey, fate: &Fate) {
        let rank = rank(key);
        let newest = self.ranks.entry((consumer, key.queue)).or_default();
        newest[rank] = fate.published_as.max(newest[rank]);
        let lower = newest[..rank].iter().max().copied().unwrap_or(0);
        // What is damaged comes when another node has it.
        if fate.stored_before.is_some_and(|next| next < lower) && !self.rots {
            let text = format!("{key:?} came after one of a lower priority that came later");
            self.violate("priority", text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_priority_comes_first() {
        let key = |publisher, seq| MessageKey {
            queue: 1,
            publisher,
            seq,
        };
        let deliver = |first, second| {
            let mut checker = Checker::default();
            for key in [key(3, 1), key(1, 2)] {
                checker.published(key, false, None);
                checker.confirmed(key);
            }
            checker.delivered(9, first, false, true);
            checker.delivered(9, second, false, true);
            checker.violations().len()
        };
        assert_eq!(deliver(key(3, 1), key(1, 2)), 0);
        assert_eq!(deliver(key(1, 2), key(3, 1)), 1);
    }
}
