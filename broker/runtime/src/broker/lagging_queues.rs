//! Slows the publishers of a queue while its consumer waits only for this node's threads.
//!
//! A consumer's connection runs on one thread, but its queue's publishers can occupy all the
//! others. A queue *lags* while a consumer on this node uses up one delivery window after another,
//! and its socket accepts them all. A publisher of that queue then needs a permit for each read
//! window, and the consumer grants one each time that it returns credit.
//!
//! Invariant: a queue lags only while a [`LaggingConsumer`] of it exists. Dropping the last one
//! releases all its publishers.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use tokio::sync::Semaphore;
use warren_broker_core::ids::QueueId;

use crate::lock::lock;

/// The maximum number of unused permits of a queue.
const PERMITS_MAX: usize = 8;

/// Completes when a publisher may continue. Publishers get their permits in order.
pub type Permit = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The lagging queues of a node.
#[derive(Debug, Default, Clone)]
pub struct LaggingQueues(Arc<Mutex<BTreeMap<QueueId, Lag>>>);

#[derive(Debug)]
struct Lag {
    consumers: usize,
    permits: Arc<Semaphore>,
}

/// Keeps a queue lagging until it is dropped.
#[derive(Debug)]
pub struct LaggingConsumer {
    queues: LaggingQueues,
    queue: QueueId,
    permits: Arc<Semaphore>,
}

impl LaggingQueues {
    pub fn add_consumer(&self, queue: QueueId) -> LaggingConsumer {
        let mut queues = lock(&self.0);
        let lag = queues.entry(queue).or_insert_with(|| Lag {
            consumers: 0,
            permits: Arc::new(Semaphore::new(0)),
        });
        lag.consumers += 1;
        LaggingConsumer {
            queues: self.clone(),
            queue,
            permits: Arc::clone(&lag.permits),
        }
    }

    /// Returns `None` if the queue does not lag, so that its publishers need no permit.
    pub fn request_permit(&self, queue: QueueId) -> Option<Permit> {
        let permits = Arc::clone(&lock(&self.0).get(&queue)?.permits);
        Some(Box::pin(async move {
            // An error means that the queue has stopped lagging.
            if let Ok(permit) = permits.acquire().await {
                permit.forget();
            }
        }))
    }
}

impl LaggingConsumer {
    pub fn grant_permit(&self) {
        if self.permits.available_permits() < PERMITS_MAX {
            self.permits.add_permits(1);
        }
    }
}

impl Drop for LaggingConsumer {
    fn drop(&mut self) {
        let mut queues = lock(&self.queues.0);
        let Some(lag) = queues.get_mut(&self.queue) else {
            return;
        };
        lag.consumers -= 1;
        if lag.consumers == 0 {
            queues.remove(&self.queue);
            drop(queues);
            self.permits.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    const QUEUE: QueueId = QueueId(7);

    /// Polls the permits in order, and removes those that are granted. Returns their number.
    fn granted(permits: &mut Vec<Permit>) -> usize {
        let (before, mut cx) = (permits.len(), Context::from_waker(Waker::noop()));
        permits.retain_mut(|permit| permit.as_mut().poll(&mut cx).is_pending());
        before - permits.len()
    }

    fn request(queues: &LaggingQueues, count: usize) -> Vec<Permit> {
        let permits = (0..count).map(|_| queues.request_permit(QUEUE).expect("the queue lags"));
        permits.collect()
    }

    #[test]
    fn each_credit_lets_one_publisher_continue_however_many_wait() {
        let queues = LaggingQueues::default();
        let consumer = queues.add_consumer(QUEUE);
        let mut permits = request(&queues, 100);
        assert_eq!(granted(&mut permits), 0);
        for _ in 0..3 {
            consumer.grant_permit();
            assert_eq!(granted(&mut permits), 1);
        }
    }

    #[test]
    fn publishers_of_other_queues_need_no_permit() {
        let queues = LaggingQueues::default();
        let _consumer = queues.add_consumer(QUEUE);
        assert!(queues.request_permit(QueueId(8)).is_none());
    }

    #[test]
    fn all_publishers_continue_when_the_last_consumer_stops_lagging() {
        let queues = LaggingQueues::default();
        let [first, second] = [QUEUE; 2].map(|queue| queues.add_consumer(queue));
        let mut permits = request(&queues, 3);
        drop(first);
        assert_eq!(granted(&mut permits), 0);
        drop(second);
        assert_eq!(granted(&mut permits), 3);
        assert!(queues.request_permit(QUEUE).is_none());
    }

    #[test]
    fn unused_permits_are_limited() {
        let queues = LaggingQueues::default();
        let consumer = queues.add_consumer(QUEUE);
        (0..3 * PERMITS_MAX).for_each(|_| consumer.grant_permit());
        assert_eq!(granted(&mut request(&queues, 100)), PERMITS_MAX);
    }
}
