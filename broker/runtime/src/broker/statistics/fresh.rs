//! Paces the collections of new snapshots from all nodes, and shares them between callers.
//!
//! Invariant: a caller's result comes from a collection that began after its call. All callers that
//! wait at the same time therefore need at most two collections.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

const PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Collections(Mutex<Option<Collection>>);

#[derive(Clone, Copy)]
struct Collection {
    began: Instant,
    /// The earliest start of the next one, so that a caller in a loop cannot keep all nodes busy.
    next: Instant,
}

impl Collections {
    /// Runs `expire`, unless another caller has done so since this call began, and then `read`.
    pub(super) async fn run<T>(
        &self,
        expire: impl Future<Output = ()>,
        read: impl Future<Output = T>,
    ) -> T {
        let called = Instant::now();
        let mut last = self.0.lock().await;
        if last.is_some_and(|it| it.began >= called) {
            drop(last);
            return read.await;
        }
        if let Some(Collection { next, .. }) = *last {
            sleep_until(next).await;
        }
        let began = Instant::now();
        expire.await;
        let collection = || Collection {
            began,
            next: Instant::now() + (began.elapsed() * 4).min(PAUSE_MAX),
        };
        // The others can share the collection even if this caller is cancelled while it reads.
        *last = Some(collection());
        let value = read.await;
        *last = Some(collection());
        value
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn waiting_callers_share_one_collection_that_began_after_their_calls() {
        let (collections, count) = (Collections::default(), Cell::new(0));
        let call = || {
            let expire = async {
                // The next caller must see a later time.
                let began = Instant::now();
                while Instant::now() == began {}
                count.set(count.get() + 1);
                tokio::task::yield_now().await;
            };
            collections.run(expire, async { count.get() })
        };
        assert_eq!(join_all((0..5).map(|_| call())).await, [1, 2, 2, 2, 2]);
        assert_eq!(call().await, 3);
    }
}
