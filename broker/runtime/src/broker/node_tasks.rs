//! The queue of work for the node's cleanup task.
//!
//! Tombstones, and work that is about to be done elsewhere, wait briefly. This lets one lane step
//! handle the tombstones of many short-lived queues. Any other work wakes the task immediately,
//! which then also takes the waiting items.
//!
//! Invariant: every queued item is eventually taken.

use std::iter;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crossbeam::queue::SegQueue;
use tokio::sync::Notify;
use tokio::time::sleep;
use warren_broker_core::node::NodeTask;

/// How long what can wait waits for others.
const GATHER: Duration = Duration::from_millis(50);
/// Things that are done together; the lane has others to serve.
const TOGETHER_MAX: usize = 1024;

/// What is to be done. At most two cleanups a queue.
#[derive(Debug, Default)]
pub(crate) struct NodeTasks {
    waiting: SegQueue<NodeTask>,
    /// There is something that does not wait.
    urgent: Notify,
    /// There is something, since the task took what there was.
    some: Notify,
    /// `some` was told.
    is_told: AtomicBool,
}

impl NodeTasks {
    pub(crate) fn note(&self, it: NodeTask) {
        let can_wait = it.can_wait();
        self.waiting.push(it);
        if !can_wait {
            self.urgent.notify_one();
        } else if !self.is_told.swap(true, Ordering::AcqRel) {
            self.some.notify_one();
        }
    }

    /// Waits until there is something that is to be done now. Whoever gives up waiting takes what
    /// there is.
    pub(crate) async fn wait(&self) {
        let some = async {
            self.some.notified().await;
            sleep(GATHER).await;
        };
        tokio::select! {
            () = self.urgent.notified() => {}
            () = some => {}
        }
    }

    /// What there is, in its order.
    pub(crate) fn take(&self) -> Vec<NodeTask> {
        // Before the look: what comes after it is told again.
        self.is_told.swap(false, Ordering::AcqRel);
        let taken = iter::from_fn(|| self.waiting.pop()).take(TOGETHER_MAX);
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

    /// What the task finds when it is woken, and after how long.
    async fn found(node_tasks: &NodeTasks) -> (Vec<NodeTask>, Duration) {
        let began = Instant::now();
        let waited = timeout(WITHIN, node_tasks.wait()).await;
        waited.expect("woken in time");
        (node_tasks.take(), began.elapsed())
    }

    #[tokio::test]
    async fn tombstones_go_together() {
        let node_tasks = Arc::new(NodeTasks::default());
        node_tasks.note(forget(1));
        let others = Arc::clone(&node_tasks);
        // Runs once this task waits, which the first has woken.
        let noting = tokio::spawn(async move {
            (2..5).for_each(|queue| others.note(forget(queue)));
        });
        let (taken, after) = found(&node_tasks).await;
        assert_eq!(taken, [1, 2, 3, 4].map(forget));
        assert!(after >= GATHER);
        noting.await.expect("notes");
        node_tasks.note(forget(5));
        assert_eq!(found(&node_tasks).await.0, [forget(5)], "told again");
    }

    #[tokio::test]
    async fn what_does_not_wait_takes_along_what_does() {
        let node_tasks = NodeTasks::default();
        node_tasks.note(forget(1));
        node_tasks.note(NodeTask::Renew);
        let mut wait = std::pin::pin!(node_tasks.wait());
        let mut context = Context::from_waker(Waker::noop());
        assert!(wait.as_mut().poll(&mut context).is_ready(), "at once");
        assert_eq!(node_tasks.take(), [forget(1), NodeTask::Renew]);
    }

    #[tokio::test]
    async fn what_is_too_much_for_a_turn_is_the_next_ones() {
        let node_tasks = NodeTasks::default();
        let all = u64::try_from(TOGETHER_MAX).expect("fits") + 1;
        (0..all).for_each(|queue| node_tasks.note(forget(queue)));
        assert_eq!(found(&node_tasks).await.0.len(), TOGETHER_MAX);
        assert_eq!(found(&node_tasks).await.0, [forget(all - 1)]);
    }
}
