//! Decides for which queues a connection's consumers wait only for this node's threads.
//! [`warren_runtime::broker::lagging_queues`] slows the publishers of those queues.
//!
//! Invariants:
//! - A queue begins to lag when a consumer returns nearly its whole delivery window in one credit.
//! - The lag ends when the socket is full, or when a credit has passed through the lane without
//!   leading to another one. A consumer that is slow, has caught up or waits for its client's
//!   acknowledgements therefore slows no publisher.

use std::collections::BTreeMap;
use std::task::Poll;

use warren_broker_core::client::{SessionInfo, State};
use warren_broker_core::dispatch::work::{Item, Work};
use warren_broker_core::exception::resource;
use warren_broker_core::ids::QueueId;
use warren_broker_core::shard::input::{Input, Window};
use warren_broker_core::topology::Topology;
use warren_runtime::broker::lagging_queues::{LaggingConsumer, LaggingQueues};

/// `R` is the lane's receipt for submitted work.
#[derive(Debug)]
pub(crate) struct ConsumerLag<R> {
    queues: BTreeMap<QueueId, (LaggingConsumer, Credit<R>)>,
}

/// The state of the newest credit for a lagging queue.
#[derive(Debug)]
enum Credit<R> {
    Unsubmitted,
    Submitted(R),
    /// Any deliveries that the credit has caused are in the mailbox.
    Handled,
}

impl<R: Clone> ConsumerLag<R> {
    pub(crate) fn new() -> Self {
        Self {
            queues: BTreeMap::new(),
        }
    }

    /// Takes note of the credit in work that is about to be submitted.
    pub(crate) fn record_work(&mut self, work: &Work, window: Window, node: &LaggingQueues) {
        for item in &work.items {
            let Item::Request { input, .. } = item else {
                continue;
            };
            let Input::Credit {
                queue,
                messages,
                bytes,
                ..
            } = *input
            else {
                continue;
            };
            if messages >= window.messages / 4 * 3 || bytes >= window.bytes / 4 * 3 {
                let lag = || (node.add_consumer(queue), Credit::Unsubmitted);
                self.queues.entry(queue).or_insert_with(lag);
            }
            if let Some((consumer, credit)) = self.queues.get_mut(&queue) {
                consumer.grant_permit();
                *credit = Credit::Unsubmitted;
            }
        }
    }

    pub(crate) fn record_receipt(&mut self, receipt: &R) {
        for (_, credit) in self.queues.values_mut() {
            if matches!(credit, Credit::Unsubmitted) {
                *credit = Credit::Submitted(receipt.clone());
            }
        }
    }

    /// Must be called before the mailbox is read. If `poll_handled` is pending, it must arrange a
    /// wake-up.
    pub(crate) fn begin_round(&mut self, mut poll_handled: impl FnMut(&mut R) -> Poll<()>) {
        for (_, credit) in self.queues.values_mut() {
            if let Credit::Submitted(receipt) = credit
                && poll_handled(receipt).is_ready()
            {
                *credit = Credit::Handled;
            }
        }
    }

    /// Must be called after the deliveries from the mailbox were written, as far as possible.
    pub(crate) fn end_round(&mut self, is_socket_full: bool) {
        if !self.queues.is_empty() {
            let lags = |credit: &Credit<R>| !is_socket_full && !matches!(credit, Credit::Handled);
            self.queues.retain(|_, (_, credit)| lags(credit));
        }
    }
}

/// Shows operators that a lagging queue slows a publisher. The session's own reasons come first.
pub(crate) fn report_slowed(info: &mut SessionInfo, queue: QueueId, topology: &Topology) {
    if info.state == State::Running
        && let Some(queue) = topology.queue(queue)
    {
        let name = resource("queue", &queue.name, &queue.vhost);
        info.state = State::Flow;
        info.blocked_reason = Some(format!("consumers of {name} are catching up").into());
    }
}

#[cfg(test)]
mod tests {
    use warren_broker_core::ids::{Holder, SessionId};
    use warren_cluster_core::ids::ShardId;

    use super::*;

    const WINDOW: Window = Window {
        messages: 100,
        bytes: 1000,
    };

    struct Rig {
        lag: ConsumerLag<()>,
        node: LaggingQueues,
    }

    impl Rig {
        fn new() -> Self {
            Self {
                lag: ConsumerLag::new(),
                node: LaggingQueues::default(),
            }
        }

        /// A round in which the connection returns these credits: queue, messages and bytes.
        fn round(&mut self, lane: Poll<()>, credits: &[(u64, u32, u64)]) {
            self.lag.begin_round(|()| lane);
            let mut work = Work::default();
            for &(queue, messages, bytes) in credits {
                let credit = Input::Credit {
                    queue: QueueId(queue),
                    holder: Holder {
                        session: SessionId(1),
                        number: 1,
                    },
                    messages,
                    bytes,
                };
                work.request(ShardId(1), credit);
            }
            self.lag.record_work(&work, WINDOW, &self.node);
            self.lag.record_receipt(&());
            self.lag.end_round(false);
        }

        fn lagging(&self) -> Vec<u64> {
            let lags = |queue: &u64| self.node.request_permit(QueueId(*queue)).is_some();
            (1..=3).filter(lags).collect()
        }
    }

    #[test]
    fn only_a_nearly_whole_window_of_messages_or_bytes_begins_a_lag() {
        let mut rig = Rig::new();
        rig.round(Poll::Pending, &[(1, 60, 600), (2, 100, 10), (3, 1, 900)]);
        assert_eq!(rig.lagging(), [2, 3]);
    }

    #[test]
    fn lag_lasts_while_credit_waits_for_the_lane_and_ends_per_queue() {
        let mut rig = Rig::new();
        rig.round(Poll::Pending, &[(1, 100, 0), (2, 100, 0)]);
        rig.round(Poll::Pending, &[]);
        assert_eq!(rig.lagging(), [1, 2]);
        rig.round(Poll::Ready(()), &[(2, 50, 0)]);
        assert_eq!(rig.lagging(), [2]);
        rig.round(Poll::Ready(()), &[]);
        assert!(rig.lagging().is_empty());
    }

    #[test]
    fn consumer_with_a_full_socket_slows_no_publisher() {
        let mut rig = Rig::new();
        rig.round(Poll::Pending, &[(1, 100, 0)]);
        rig.lag.end_round(true);
        assert!(rig.lagging().is_empty());
    }
}
