//! Returns the deliveries that wait for the shared prefetch limit of a busy channel.
//!
//! Each consumer has credit for the whole limit, because the session cannot know which queue has
//! the next message. Without this, a worker with long tasks would hide messages from idle ones.

use warren_cluster_core::ids::Instant;

use super::{Client, Handler};
use crate::dispatch::settle::single;
use crate::endpoint::consumer::Consumers;
use crate::endpoint::context::StepContext;
use crate::shard::input::Verdict;

/// A channel is busy if it has taken no message for this long.
const BUSY_MILLIS: u64 = 250;

impl<P> Client<P> {
    /// Records that a delivery waits for its channel's limit.
    pub(super) fn watch_busy_channels(&mut self, now: Instant) {
        self.busy_check
            .get_or_insert_with(|| now.plus_millis(BUSY_MILLIS));
    }

    fn return_held(&mut self, consumers: &mut Consumers, cx: &mut StepContext<'_, '_>) {
        let endpoint = &mut self.endpoint;
        for (number, messages) in consumers
            .held
            .take()
            .into_iter()
            .flat_map(|it| it.deliveries)
        {
            let holder = endpoint.holder(number);
            let Some(holding) = endpoint.holders.get_mut(number) else {
                continue;
            };
            for delivered in messages {
                holding.window = holding.window.saturating_sub(1);
                holding.written_bytes += delivered.message.len() as u64;
                let settle = single(holding.queue, holder, delivered.id, Verdict::Unsent);
                endpoint.settles.add(holding.shard, settle, cx.work);
            }
            endpoint.holders.await_credit(consumers.channel, number);
        }
    }
}

pub(super) fn poll(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    let (client, channels) = session.split();
    if client.busy_check.take_if(|at| *at <= cx.now).is_none() {
        return;
    }
    for (_, consumers) in channels {
        let is_full = consumers.capacity(&mut client.endpoint) == 0;
        let tag = consumers.next_tag();
        let held = consumers.held.as_deref_mut();
        let Some(held) = held.filter(|it| is_full && !it.stops_all && !it.is_resuming) else {
            continue;
        };
        if std::mem::replace(&mut held.checked_tag, tag) == tag {
            client.return_held(consumers, cx);
        } else {
            client.watch_busy_channels(cx.now);
        }
    }
}
