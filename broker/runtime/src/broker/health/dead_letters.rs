//! Finds the queues whose dead letters do not reach their targets. Every dead letter is pending for
//! a moment, so only a number that has not fallen for a while is a symptom.

use std::collections::BTreeMap;

use warren_broker_core::ids::QueueId;

use crate::broker::statistics::report::Queues;

const STALLED_MS: u64 = 120_000;
const QUEUES_MAX: usize = 10_000;

/// Each queue's number of pending dead letters, and the time since which it has not fallen.
#[derive(Default)]
pub(super) struct PendingDeadLetters(BTreeMap<QueueId, (u64, u64)>);

impl PendingDeadLetters {
    /// Starts to watch the queues that have changed and have pending dead letters.
    pub(super) fn watch(&mut self, before: &Queues, now: &Queues, now_ms: u64) {
        for (id, _, levels) in now.levels.changes_since(&before.levels) {
            if levels.dead > 0 && self.0.len() < QUEUES_MAX {
                self.0.entry(id).or_insert((levels.dead, now_ms));
            }
        }
    }

    /// The stalled queues, each with its number and its start time.
    pub(super) fn stalled(&mut self, now: &Queues, now_ms: u64) -> Vec<(QueueId, u64, u64)> {
        let mut stalled = Vec::new();
        self.0.retain(|id, (pending, since_ms)| {
            let dead = now.levels.get(*id).map_or(0, |it| it.dead);
            if dead < std::mem::replace(pending, dead) {
                *since_ms = now_ms;
            }
            if now_ms.saturating_sub(*since_ms) >= STALLED_MS {
                stalled.push((*id, dead, *since_ms));
            }
            dead > 0
        });
        stalled
    }
}
