//! Messages that a consumer requeues again and again: the list of such loops, and a rate-limited
//! log hint.

use std::collections::BTreeMap;

use prost::Message;
use warren_broker_core::definitions::QueueKind;
use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::Queue;

/// A queue gets one hint in this time, and the node logs at most [`HINTS_MAX`] in it.
const QUIET_SECONDS: u64 = 600;
const HINTS_MAX: usize = 10;

/// A loop has ended if no session has detected it again for this long.
const LOOP_SECONDS: u64 = 120;
/// The number of loops that a node lists.
const LOOPS_MAX: usize = 10_000;

/// A queue with a message that a consumer keeps requeueing. Times are in seconds since 1970.
#[derive(Clone, PartialEq, Message)]
pub struct RequeueLoop {
    #[prost(uint64, tag = "1")]
    pub queue: u64,
    /// Names the user and the connection of the consumer that was detected last.
    #[prost(string, tag = "2")]
    pub client: String,
    #[prost(uint64, tag = "3")]
    pub since: u64,
    #[prost(uint64, tag = "4")]
    pub last_at: u64,
}

impl RequeueLoop {
    fn is_current(&self, now: u64) -> bool {
        now.abs_diff(self.last_at) < LOOP_SECONDS
    }
}

/// The loops of this node's consumers.
#[derive(Default)]
pub(super) struct RequeueLoops(BTreeMap<QueueId, RequeueLoop>);

impl RequeueLoops {
    pub(super) fn report(&mut self, queue: QueueId, client: &str, now: u64) {
        let known = self.0.remove(&queue).filter(|it| it.is_current(now));
        let since = known.map_or(now, |it| it.since);
        if self.0.len() < LOOPS_MAX {
            self.0.insert(
                queue,
                RequeueLoop {
                    queue: queue.0,
                    client: client.to_owned(),
                    since,
                    last_at: now,
                },
            );
        }
    }

    /// Forgets the loops that have ended, and returns the others.
    pub(super) fn current(&mut self, now: u64) -> Vec<RequeueLoop> {
        self.0.retain(|_, it| it.is_current(now));
        self.0.values().cloned().collect()
    }
}

/// The queues of recent hints, with the time in seconds.
#[derive(Default)]
pub(super) struct LoopHints(Vec<(QueueId, u64)>);

impl LoopHints {
    pub(super) fn report(&mut self, queue: &Queue, user: &str, now: u64) {
        if !self.admit(queue.id(), now) {
            return;
        }
        let advice = match queue.row.kind {
            QueueKind::Quorum => {
                "basic.nack does not count towards the delivery limit, as in RabbitMQ 4.3. To \
                 count it, set the policy key delivery-limit-counts-nack or the setting \
                 warren.delivery_limit_counts_nack to true"
            }
            // A stream never redelivers a message.
            QueueKind::Stream => return,
            QueueKind::Classic => {
                "classic queues have no delivery limit. Reject the message without requeue, or \
                 use a quorum queue"
            }
        };
        tracing::warn!(
            vhost = &*queue.vhost,
            queue = &*String::from_utf8_lossy(&queue.name),
            user,
            "a consumer keeps requeueing the same message: {advice}"
        );
    }

    fn admit(&mut self, queue: QueueId, now: u64) -> bool {
        self.0.retain(|(_, at)| now.abs_diff(*at) < QUIET_SECONDS);
        let is_due = self.0.len() < HINTS_MAX && self.0.iter().all(|(it, _)| *it != queue);
        self.0.extend(is_due.then_some((queue, now)));
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loop_keeps_its_start_time_until_it_is_no_longer_detected() {
        let mut loops = RequeueLoops::default();
        for (now, since) in [(1000, 1000), (1119, 1000), (1239, 1239)] {
            loops.report(QueueId(1), "ann", now);
            assert!(loops.current(now).iter().map(|it| it.since).eq([since]));
        }
        (2..2 * LOOPS_MAX as u64).for_each(|id| loops.report(QueueId(id), "ann", 1239));
        assert_eq!(loops.current(1239).len(), LOOPS_MAX);
        assert!(loops.current(1359).is_empty());
    }

    #[test]
    fn hints_are_limited_per_queue_and_per_node() {
        let mut hints = LoopHints::default();
        let admitted = [0, 599, 600].map(|now| hints.admit(QueueId(0), now));
        assert_eq!(admitted, [true, false, true]);
        let others = (1..100).filter(|id| hints.admit(QueueId(*id), 600));
        assert_eq!(others.count(), HINTS_MAX - 1);
    }
}
