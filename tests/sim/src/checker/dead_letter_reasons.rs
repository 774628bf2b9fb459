//! Checks that the reason recorded in a dead letter really applied in its source queue.

use warren_cluster_core::ids::Time;
use warren_cluster_core::timing::DECLARE_DOWN_MILLIS;

use super::{CLOCK_MILLIS, Checker, Fate, MessageKey, all_of};
use crate::client::{QueueSpec, has_letters_by_argument};
use crate::policies::Policy;

/// Why a message became a dead letter, as it says itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Death {
    Expired,
    Rejected,
    TooMany,
    FailedTooOften,
    /// None that there is.
    Unknown,
}

impl Death {
    /// By the name that the broker has for it.
    #[must_use]
    pub fn of(reason: &[u8]) -> Self {
        match reason {
            b"expired" => Self::Expired,
            b"rejected" => Self::Rejected,
            b"maxlen" => Self::TooMany,
            b"delivery_limit" => Self::FailedTooOften,
            _ => Self::Unknown,
        }
    }
}

impl Checker {
    /// A connection was lost that had a consumer of the queue: each message may have failed once
    /// more.
    pub fn consumer_failed(&mut self, queue: u32) {
        // A leader on another node keeps delivering to the consumer until the news arrives.
        let delay = if self.node == 0 {
            0
        } else {
            DECLARE_DOWN_MILLIS
        };
        self.losses
            .entry(queue)
            .or_default()
            .push(Time(self.now.0 + delay));
    }

    /// The lost consumers that can no longer get a message.
    pub(super) fn known_losses(&self, queue: u32) -> u64 {
        let losses = self.losses.get(&queue).into_iter().flatten();
        losses.filter(|known_at| **known_at <= self.now).count() as u64
    }

    /// A client gives a message back that it cannot handle.
    pub fn fails(&mut self, key: MessageKey) {
        if let Some(fate) = self.fates.get_mut(&key) {
            fate.failures += 1;
        }
    }

    /// How many deliveries of the message have failed at most.
    fn failures(&self, key: MessageKey, fate: &Fate) -> u64 {
        let losses = self.losses.get(&key.queue).map_or(0, Vec::len) as u64;
        fate.failures + losses - fate.losses_before
    }

    /// A delivery says how many have failed before.
    pub fn came_back(&mut self, queue: QueueSpec, key: MessageKey, times: u64) {
        let Some(fate) = self.fates.get(&key) else {
            return;
        };
        let most = self.failures(key, fate);
        let limit = u64::try_from(queue.delivery_limit).unwrap_or(u64::MAX);
        if times > most.min(limit) {
            let text = format!("{key:?} is said to have failed {times} times: {most} at most");
            self.violate("has-a-reason", text);
        }
    }

    /// A dead letter of the queue says why its message died.
    pub fn died(&mut self, queue: QueueSpec, key: MessageKey, death: Death) {
        if let Some(fate) = self.fates.get_mut(&key) {
            fate.is_turned_away |= death == Death::TooMany && queue.turns_away();
        }
        self.compare_with_refusal(key);
        let Some(fate) = self.fates.get(&key) else {
            return;
        };
        let now = self.now.0 + self.ahead + CLOCK_MILLIS;
        let limit = u64::try_from(queue.delivery_limit);
        let had = |like: fn(Policy) -> bool| self.had_policy(key.queue, fate.published, like);
        let has_reason = match death {
            Death::Expired => {
                let expires = fate.may_be_early || fate.expiry.is_some_and(|it| it.0 <= now);
                expires || had(|it| it.has_ttl)
            }
            Death::Rejected => fate.was_rejected,
            Death::TooMany => queue.drops_head() || fate.is_turned_away || had(|it| it.has_length),
            Death::FailedTooOften => {
                queue.is_quorum() && limit.is_ok_and(|limit| self.failures(key, fate) > limit)
            }
            Death::Unknown => false,
        };
        let has_letters = has_letters_by_argument(key.queue) || had(|it| it.has_letters);
        if !has_reason || !has_letters {
            let text = format!("{key:?} became a dead letter as {death:?} ({fate:?})");
            self.violate("has-a-reason", text);
        }
    }

    /// Others get what a consumer of the queue holds: what it settles from here on does not count,
    /// and what it has just settled may not.
    pub fn goes_overdue(&mut self, consumer: u64, queue: u32) {
        self.consumer_gone(consumer);
        let settled: Vec<MessageKey> = self.unsettled.range(all_of(queue)).copied().collect();
        for key in settled {
            self.unsettled.remove(&key);
            self.settled_in_vain(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: MessageKey = MessageKey {
        queue: 0,
        publisher: 2,
        seq: 3,
    };

    #[test]
    fn a_message_is_given_up_when_it_has_failed_too_often_and_not_before() {
        let queue = QueueSpec {
            number: 0,
            durable: true,
            delivery_limit: 1,
            consumer_timeout: 0,
            refuses: false,
        };
        let mut checker = Checker::default();
        checker.consumer_failed(0);
        checker.published(KEY, false, None);
        checker.fails(KEY);
        checker.came_back(queue, KEY, 1);
        assert_eq!(checker.violations(), []);
        checker.died(queue, KEY, Death::FailedTooOften);
        assert_eq!(checker.violations().len(), 1, "once is not too often");
        checker.consumer_failed(0);
        checker.died(queue, KEY, Death::FailedTooOften);
        assert_eq!(checker.violations().len(), 1);
        checker.came_back(queue, KEY, 2);
        checker.died(queue, KEY, Death::Rejected);
        checker.died(queue, KEY, Death::Expired);
        checker.died(queue, KEY, Death::TooMany);
        assert_eq!(checker.violations().len(), 5);
    }
}
