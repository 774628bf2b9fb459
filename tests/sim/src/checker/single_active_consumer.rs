//! Checks that only one consumer at a time holds messages of a single-active-consumer queue.

use super::{Checker, all_of};

impl Checker {
    /// A consumer of such a queue is given a message.
    pub fn takes_turn(&mut self, consumer: u64, queue: u32) {
        let before = self.turns.insert(queue, (consumer, self.node));
        let Some((other, at)) = before.filter(|(other, _)| *other != consumer) else {
            return;
        };
        let mut held = self.held.range(all_of(queue));
        let holds = held.any(|(_, (by, _))| *by == other);
        // One whose node was ruled out does not know that its turn is over.
        if holds && !self.is_doubtful_with(at) {
            let text = format!("queue {queue}: {consumer} got a message while {other} held some");
            self.violate("one-active", text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::MessageKey;
    use super::*;

    #[test]
    fn the_next_one_has_its_turn_when_the_one_before_holds_nothing() {
        let mut checker = Checker::default();
        let mut deliver = |consumer, seq, gone| {
            let key = MessageKey {
                queue: 2,
                publisher: 1,
                seq,
            };
            checker.published(key, false, None);
            checker.takes_turn(consumer, 2);
            checker.delivered(consumer, key, false, true);
            if gone {
                checker.consumer_gone(consumer);
            }
            checker.violations().len()
        };
        assert_eq!(deliver(7, 1, false), 0);
        assert_eq!(deliver(7, 2, true), 0);
        assert_eq!(deliver(8, 3, false), 0, "the first one is gone");
        assert_eq!(deliver(9, 4, false), 1);
    }
}
