//! Counts the publishes without confirms that are refused after their connection has ended.
//!
//! Invariant: only the mailbox outlasts the connection, so an unavailable shard occupies no
//! connection slot. The lane's limit on batches bounds the number of such mailboxes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;

use warren_broker_core::discards::{Discards, UnconfirmedBatch};
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::ids::SessionId;
use warren_cluster::task::spawn;

use crate::broker::Broker;
use crate::broker::sessions::Mailbox;

impl Broker {
    /// Removes a session once these batches have their outcomes.
    pub(super) fn close_after_outcomes(
        self: &Arc<Self>,
        id: SessionId,
        batches: Vec<UnconfirmedBatch>,
    ) {
        let kept = (!batches.is_empty()).then(|| self.sessions.make_internal(id));
        let Some(mailbox) = kept.flatten() else {
            return self.sessions.close(id);
        };
        let broker = Arc::downgrade(self);
        spawn(async move {
            let discards = await_outcomes(&mailbox, batches).await;
            if let Some(broker) = broker.upgrade() {
                broker.count_discards(&discards);
                broker.sessions.close(id);
            }
        });
    }
}

async fn await_outcomes(mailbox: &Mailbox, batches: Vec<UnconfirmedBatch>) -> Discards {
    let mut awaited = BTreeMap::from_iter(batches.into_iter().map(|it| (it.number, it.discards)));
    let mut discards = Discards::default();
    std::future::poll_fn(|cx| {
        while !awaited.is_empty() {
            mailbox.cancel_report();
            if mailbox.sleep(cx.waker()) {
                return Poll::Pending;
            }
            let mut events = Vec::new();
            mailbox.take(&mut events);
            for event in events {
                if let Event::Done { number, outcome } = event
                    && let Some(lost) = awaited.remove(&number)
                    && !outcome.is_stored()
                {
                    for (reason, count) in lost {
                        discards[reason] += u64::from(count);
                    }
                }
            }
        }
        Poll::Ready(discards)
    })
    .await
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use warren_broker_core::discards::Discard;
    use warren_cluster_core::batch::Outcome;

    use super::*;

    #[test]
    fn only_the_messages_of_refused_batches_are_counted() {
        let batches = [1, 2].map(|number| UnconfirmedBatch {
            number,
            discards: [(Discard::PublishFailed, 5), (Discard::CopyFailed, 0)],
        });
        let mailbox = Mailbox::default();
        let mut waiting = Box::pin(await_outcomes(&mailbox, batches.to_vec()));
        let done = |number, outcome| Event::Done { number, outcome };
        mailbox.put([done(0, Outcome::Refused), done(1, Outcome::Stored)]);
        assert_eq!(waiting.as_mut().now_or_never(), None);
        mailbox.put([done(2, Outcome::Refused)]);
        let discards = waiting.now_or_never().expect("has all outcomes");
        assert_eq!(discards[Discard::PublishFailed], 5);
    }
}
