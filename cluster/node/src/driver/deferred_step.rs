//! Steps the lane once for all tasks of the runtime that are ready now.
//!
//! A step has a fixed cost, and so has each entry and peer message that it produces. Work that must
//! wait for a disk or a peer anyway therefore only requests a step, which runs after the other
//! ready tasks have added their work. On an idle runtime it runs immediately.

use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct DeferredStep(OnceLock<Arc<Notify>>);

impl DeferredStep {
    /// Spawns the task that calls `step` after each request, until that returns false.
    pub(crate) fn start(&self, step: impl Fn() -> bool + Send + 'static) {
        let requests = Arc::clone(self.0.get_or_init(Arc::default));
        tokio::spawn(async move {
            loop {
                requests.notified().await;
                requeue().await;
                if !step() {
                    return;
                }
            }
        });
    }

    /// Requests a step. Returns false if the task has not been started, and the caller must then
    /// step the lane.
    pub(crate) fn request(&self) -> bool {
        self.0.get().inspect(|it| it.notify_one()).is_some()
    }
}

impl Drop for DeferredStep {
    /// Lets the task see that the lane is gone.
    fn drop(&mut self) {
        self.request();
    }
}

/// Moves the task to the back of the run queue, because tokio runs a woken task first. Unlike
/// `yield_now`, it does not wait for another poll of the sockets.
async fn requeue() {
    let mut is_requeued = false;
    let polled = poll_fn(|context| {
        if std::mem::replace(&mut is_requeued, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    });
    polled.await;
}
