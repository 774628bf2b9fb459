//! Lets busy connections with many consumers take turns, so that other tasks get in between.
//!
//! The runtime polls all ready tasks in order. During a broadcast, hundreds of such connections
//! each have milliseconds of work, and a confirm would wait for all of them several times.

use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};

/// A connection with fewer consumers never waits.
pub(crate) const CONSUMERS_MIN: usize = 64;
/// After a turn of this length, the next one needs a permit.
const LONG_TURN: Duration = Duration::from_micros(300);
const PERMITS_PER_THREAD: usize = 4;

static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| {
    Semaphore::new(PERMITS_PER_THREAD * Handle::current().metrics().num_workers())
});

type Permit = Option<SemaphorePermit<'static>>;

#[derive(Default)]
pub(crate) struct BulkTurns(Option<Pin<Box<dyn Future<Output = Permit> + Send>>>);

impl BulkTurns {
    /// Waits if the previous turn was long. The caller keeps the permit during its turn.
    pub(crate) fn poll_begin(&mut self, cx: &mut Context<'_>) -> Poll<Permit> {
        let Some(waiting) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let permit = ready!(waiting.as_mut().poll(cx));
        self.0 = None;
        Poll::Ready(permit)
    }

    pub(crate) fn end(&mut self, took: Duration) {
        if took >= LONG_TURN {
            self.0 = Some(Box::pin(async {
                let permit = PERMITS.acquire().await.ok();
                // The permit is held while the runtime polls its sockets and its other tasks.
                tokio::task::yield_now().await;
                permit
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn other_tasks_overtake_long_turns_and_all_turns_happen() {
        let (sender, order) = std::sync::mpsc::channel();
        let turns = [LONG_TURN; 100].into_iter().chain([Duration::ZERO]);
        let tasks = Vec::from_iter(turns.map(|took| {
            let (sender, mut turns) = (sender.clone(), BulkTurns::default());
            turns.end(took);
            tokio::spawn(async move {
                let _permit = poll_fn(|cx| turns.poll_begin(cx)).await;
                sender.send(took).unwrap();
            })
        }));
        for task in tasks {
            task.await.unwrap();
        }
        let order = Vec::from_iter(order.try_iter());
        assert_eq!(order.len(), 101);
        assert!(order[..=PERMITS_PER_THREAD].contains(&Duration::ZERO));
    }
}
