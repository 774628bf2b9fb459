//! The queue of work for the node's cleanup task.
//!
//! Tombstones, and work that is about to be done elsewhere, wait briefly. This lets one lane step
//! handle the tombstones of many short-lived queues. Any other work wakes the task immediately,
//! which then also takes the waiting items.
//!
//! Invariant: every queued item is eventually taken.

use std::iter;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crossbeam::queue::SegQueue;
use tokio::sync::Notify;
use tokio::time::sleep;
use warren_broker_core::event_exchange::WaitingPolicies;
use warren_broker_core::node::NodeTask;

/// How long non-urgent work waits, so that more can be batched with it.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// The maximum size of a batch, because the lane has other work too.
const BATCH_MAX: usize = 1024;

/// The queued work. It has at most two cleanups per queue.
#[derive(Debug, Default)]
pub(crate) struct NodeTasks {
    waiting: SegQueue<NodeTask>,
    pub(crate) policies: Mutex<WaitingPolicies>,
    /// Signals urgent work.
    urgent: Notify,
    /// Signals any work that was queued since the last batch.
    some: Notify,
    /// Whether `some` was notified.
    is_notified: AtomicBool,
}

impl NodeTasks {
    pub(crate) fn note(&self, it: NodeTask) {
        let can_wait = it.can_wait();
        self.waiting.push(it);
        if !can_wait {
            self.urgent.notify_one();
        } else if !self.is_notified.swap(true, Ordering::AcqRel) {
            self.some.notify_one();
        }
    }

    /// Waits until work is due. A caller that stops waiting early must still take the queued work.
    pub(crate) async fn wait(&self) {
        let some = async {
            self.some.notified().await;
            sleep(BATCH_DELAY).await;
        };
        tokio::select! {
            () = self.urgent.notified() => {}
            () = some => {}
        }
    }

    /// Takes the next batch, in order.
    pub(crate) fn take(&self) -> Vec<NodeTask> {
        // Reset the flag first, so that work that is queued afterwards notifies again.
        self.is_notified.swap(false, Ordering::AcqRel);
        let taken = iter::from_fn(|| self.waiting.pop()).take(BATCH_MAX);
        let taken = taken.collect();
        if !self.waiting.is_empty() {
            self.urgent.notify_one();
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::{Context, Waker};

    use tokio::time::{Instant, timeout};
    use warren_broker_core::ids::QueueId;
    use warren_broker_core::operations::cleanups::Cleanup;

    use super::*;

    const WITHIN: Duration = Duration::from_secs(20);

    fn forget(queue: u64) -> NodeTask {
        NodeTask::Cleanup(Cleanup::Forget(QueueId(queue)))
    }

    /// The batch that the task finds when it wakes, and how long it has waited.
    async fn found(node_tasks: &NodeTasks) -> (Vec<NodeTask>, Duration) {
        let began = Instant::now();
        let waited = timeout(WITHIN, node_tasks.wait()).await;
        waited.expect("woken in time");
        (node_tasks.take(), began.elapsed())
    }

    #[tokio::test]
    async fn tombstones_are_batched() {
        let node_tasks = Arc::new(NodeTasks::default());
        node_tasks.note(forget(1));
        let others = Arc::clone(&node_tasks);
        // This runs once the first item has woken this task and it waits for more.
        let noting = tokio::spawn(async move {
            (2..5).for_each(|queue| others.note(forget(queue)));
        });
        let (taken, after) = found(&node_tasks).await;
        assert_eq!(taken, [1, 2, 3, 4].map(forget));
        assert!(after >= BATCH_DELAY);
        noting.await.expect("notes");
        node_tasks.note(forget(5));
        assert_eq!(found(&node_tasks).await.0, [forget(5)], "told again");
    }

    #[tokio::test]
    async fn urgent_work_is_taken_together_with_the_waiting_work() {
        let node_tasks = NodeTasks::default();
        node_tasks.note(forget(1));
        node_tasks.note(NodeTask::NewIncarnation);
        let mut wait = std::pin::pin!(node_tasks.wait());
        let mut context = Context::from_waker(Waker::noop());
        assert!(wait.as_mut().poll(&mut context).is_ready(), "at once");
        assert_eq!(node_tasks.take(), [forget(1), NodeTask::NewIncarnation]);
    }

    #[tokio::test]
    async fn work_above_the_limit_goes_into_the_next_batch() {
        let node_tasks = NodeTasks::default();
        let all = u64::try_from(BATCH_MAX).expect("fits") + 1;
        (0..all).for_each(|queue| node_tasks.note(forget(queue)));
        assert_eq!(found(&node_tasks).await.0.len(), BATCH_MAX);
        assert_eq!(found(&node_tasks).await.0, [forget(all - 1)]);
    }
}
