//! Asks a backend about a delayed will shortly before it is due, and cancels it if it is denied.
//!
//! Invariants:
//! - A client has at most one waiting review on this node.
//! - Only a denial cancels a will, because a missing will shows a lost device as online.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::timeout;
use warren_broker_core::dispatch::wills::WillReview;
use warren_broker_core::dispatch::work::Work;
use warren_broker_core::ids::QueueId;
use warren_broker_core::shard::input::Input;
use warren_cluster::task::spawn;
use warren_cluster::warn_throttled;

use crate::broker::Broker;
use crate::lock::lock;

/// The maximum number of waiting reviews. Each takes about a kilobyte.
const WAITING_MAX: usize = 200_000;
const SKIPPED: &str = "warren_auth_will_reviews_skipped_total";

/// The session's store and its client id.
type Key = (QueueId, Arc<str>);

/// The waiting reviews of one node. Dropping a sender ends its review.
#[derive(Default)]
pub(in crate::broker::logins) struct WillReviews(Mutex<BTreeMap<Key, oneshot::Sender<()>>>);

impl WillReviews {
    /// Replaces the client's earlier review. Returns `None` if there is no room.
    fn begin(&self, key: Key, max: usize) -> Option<oneshot::Receiver<()>> {
        let mut waiting = lock(&self.0);
        if waiting.len() >= max && !waiting.contains_key(&key) {
            return None;
        }
        let (sender, replaced) = oneshot::channel();
        waiting.insert(key, sender);
        Some(replaced)
    }

    /// Frees the place of a review whose receiver was dropped. A newer review keeps its place.
    fn end(&self, key: &Key) {
        let mut waiting = lock(&self.0);
        if waiting.get(key).is_some_and(oneshot::Sender::is_closed) {
            waiting.remove(key);
        }
    }
}

pub(super) fn schedule(broker: &Arc<Broker>, review: WillReview) {
    let key = (review.store.queue, Arc::clone(&review.client_id));
    let replaced = broker.logins.wills.begin(key.clone(), WAITING_MAX);
    metrics::describe_counter!(
        SKIPPED,
        "Delayed wills whose permission is not checked again."
    );
    metrics::counter!(SKIPPED).increment(replaced.is_none().into());
    let Some(replaced) = replaced else {
        warn_throttled!(
            "a delayed will is not checked again, because too many await a check",
            limit = WAITING_MAX
        );
        return;
    };
    let broker = Arc::downgrade(broker);
    spawn(async move {
        if timeout(review.pause(), replaced).await.is_ok() {
            return;
        }
        if let Some(broker) = broker.upgrade() {
            broker.logins.wills.end(&key);
        }
        if is_denied(&review).await
            && let Some(broker) = broker.upgrade()
        {
            let (session, mut work) = (review.cancel.owner.session, Work::default());
            work.request(review.store.shard, Input::Mqtt(Box::new(review.cancel)));
            broker.submit(session, &mut work);
        }
    });
}

async fn is_denied(review: &WillReview) -> bool {
    let deciding = Vec::from_iter(
        review
            .questions
            .iter()
            .map(|it| review.authorizer.decide(it)),
    );
    let decisions = join_all(deciding).await;
    decisions.iter().flatten().any(|(it, _)| !it.is_allowed)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn client_replaces_its_review_at_the_limit_and_a_finished_review_frees_its_place() {
        let (reviews, key) = (WillReviews::default(), |id: &str| (QueueId(1), id.into()));
        let mut first = reviews.begin(key("a"), 1).expect("has room");
        let second = reviews.begin(key("a"), 1).expect("replaces");
        assert_eq!(first.try_recv(), Err(TryRecvError::Closed));
        reviews.end(&key("a"));
        assert!(reviews.begin(key("b"), 1).is_none());
        drop(second);
        reviews.end(&key("a"));
        assert!(reviews.begin(key("b"), 1).is_some());
    }
}
