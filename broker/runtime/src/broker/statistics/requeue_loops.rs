//! The rate-limited log hint about a message that a consumer requeues again and again.

use warren_broker_core::definitions::QueueKind;
use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::Queue;

/// A queue gets one hint in this time, and the node logs at most [`HINTS_MAX`] in it.
const QUIET_SECONDS: u64 = 600;
const HINTS_MAX: usize = 10;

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
    fn hints_are_limited_per_queue_and_per_node() {
        let mut hints = LoopHints::default();
        let admitted = [0, 599, 600].map(|now| hints.admit(QueueId(0), now));
        assert_eq!(admitted, [true, false, true]);
        let others = (1..100).filter(|id| hints.admit(QueueId(*id), 600));
        assert_eq!(others.count(), HINTS_MAX - 1);
    }
}
