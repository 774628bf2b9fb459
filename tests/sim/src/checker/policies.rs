//! Checks that a message is removed only for a reason that a policy allowed during its lifetime.

use warren_cluster_core::ids::Time;

use super::{Checker, Fate, MessageKey};
use crate::client::{HOLDING, QueueSpec, has_letters_by_argument};
use crate::policies::Policy;

/// Holds as long as nobody can know that it is over.
const OPEN: Time = Time(u64::MAX);

impl Checker {
    /// Somebody asks for a policy: it may hold from now on, and so may the ones before.
    pub fn policy_comes(&mut self, queue: u32, policy: Policy) {
        let policies = self.policies.entry(queue).or_insert_with(|| {
            let none = Policy::default();
            vec![(none, OPEN)]
        });
        policies.push((policy, OPEN));
    }

    /// The newest policy holds, and none before it any more.
    pub fn policy_holds(&mut self, queue: u32) {
        let now = self.now;
        if let Some((_, before)) = self
            .policies
            .get_mut(&queue)
            .and_then(|it| it.split_last_mut())
        {
            before
                .iter_mut()
                .for_each(|(_, until)| *until = now.min(*until));
        }
    }

    /// Whether the queue looks at times in headers, by clocks that are right.
    pub fn may_hold(&self, queue: QueueSpec) -> bool {
        self.is_holding && queue.number == HOLDING && queue.durable && !self.clock_was_wrong
    }

    /// Whether the queue may make its publishers wait for its consumers.
    pub fn may_slow(&self, queue: u32) -> bool {
        self.had_policy(queue, self.now, |policy| policy.slows)
    }

    /// Whether some policy that the queue may have had since then is such a one.
    pub(super) fn had_policy(
        &self,
        queue: u32,
        since: Time,
        like: impl Fn(Policy) -> bool,
    ) -> bool {
        match self.policies.get(&queue) {
            Some(policies) => { policies.iter() }.any(|(it, until)| *until >= since && like(*it)),
            None => like(Policy::default()),
        }
    }

    /// Whether a message may be gone though nobody has acknowledged it, nor its dead letter.
    pub(super) fn may_be_gone(&self, key: MessageKey, fate: &Fate, expires: bool) -> bool {
        if has_letters_by_argument(key.queue) {
            return false;
        }
        let had = |like: fn(Policy) -> bool| self.had_policy(key.queue, fate.published, like);
        let is_letter = fate.ack_certain && fate.rejected && fate.is_due_a_letter;
        let died = expires || fate.was_rejected || had(|it| it.has_ttl || it.has_length);
        died && !is_letter && had(|it| !it.has_letters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_goes_as_a_policy_of_its_lifetime_says() {
        let mut checker = Checker::default();
        let key = |seq| MessageKey {
            queue: 2,
            publisher: 2,
            seq,
        };
        let publish = |checker: &mut Checker, seq| {
            checker.now = Time(10 * seq);
            checker.published(key(seq), false, None);
            checker.confirmed(key(seq));
        };
        let short = Policy {
            has_length: true,
            ..Policy::default()
        };
        publish(&mut checker, 1);
        checker.policy_comes(2, short);
        checker.policy_holds(2);
        checker.policy_comes(2, Policy::default());
        publish(&mut checker, 2);
        checker.drained();
        assert_eq!(checker.violations(), [], "both may have been too much");
        checker.now = Time(25);
        checker.policy_holds(2);
        publish(&mut checker, 3);
        checker.drained();
        assert_eq!(
            checker.violations().len(),
            1,
            "the last one was never too much"
        );
    }
}
