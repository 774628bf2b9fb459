//! Returns the deliveries that wait for the shared prefetch limit of a busy channel.
//!
//! Each consumer has credit for the whole limit, because the session cannot know which queue has
//! the next message. Without this, a worker with long tasks would hide messages from idle ones.
//!
//! Invariant: a consumer's messages are returned only after its credit is recalled, so that no
//! later message is on its way and could overtake them.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::ids::Instant;

use super::{Client, Handler, Outgoing};
use crate::endpoint::consumer::Consumers;
use crate::endpoint::context::StepContext;
use crate::ids::Token;
use crate::protocol::Protocol;
use crate::shard::input::Input;

/// A channel is busy if it has taken no message for this long.
const BUSY_MILLIS: u64 = 250;

#[derive(Default)]
pub(super) struct BusyChannels {
    check_at: Option<Instant>,
    /// The consumers whose recall is unanswered.
    recalls: BTreeMap<Token, u32>,
}

impl<P> Client<P> {
    /// Records that a delivery waits for its channel's limit.
    pub(super) fn watch_busy_channels(&mut self, now: Instant) {
        if self.protocol == Protocol::Amqp091 {
            let check_at = &mut self.busy.get_or_insert_default().check_at;
            check_at.get_or_insert_with(|| now.plus_millis(BUSY_MILLIS));
        }
    }

    #[inline]
    pub(super) fn busy_check(&self) -> Option<Instant> {
        self.busy.as_ref()?.check_at
    }

    fn recall(&mut self, number: u32, cx: &mut StepContext<'_, '_>) {
        let endpoint = &mut self.endpoint;
        let holder = endpoint.holder(number);
        let holding = endpoint.holders.get_mut(number);
        let Some(holding) = holding.filter(|it| it.stream.is_none() && !it.is_recalled) else {
            return;
        };
        holding.is_recalled = true;
        let (queue, shard, channel) = (holding.queue, holding.shard, holding.channel);
        let token = endpoint.token(channel);
        let drain = Input::Drain {
            queue,
            holder,
            token,
        };
        endpoint.request(shard, drain, cx.work);
        self.busy
            .get_or_insert_default()
            .recalls
            .insert(token, number);
    }

    /// Returns true if the token is that of a recall. Its end waits behind earlier deliveries.
    pub(super) fn take_recall(&mut self, token: Token) -> bool {
        let number = self.busy.as_mut().and_then(|it| it.recalls.remove(&token));
        let available = 0;
        self.deliveries
            .extend(number.map(|number| Outgoing::Drained { number, available }));
        number.is_some()
    }

    /// Requeues the held messages of a recalled consumer. It gets new credit once its channel can
    /// take a message.
    pub(crate) fn end_recall(
        &mut self,
        consumers: &mut Consumers,
        number: u32,
        cx: &mut StepContext<'_, '_>,
    ) {
        let Some(holding) = self.endpoint.holders.get_mut(number) else {
            return;
        };
        if !std::mem::take(&mut holding.is_recalled) {
            return;
        }
        let held = consumers.held.iter().flat_map(|it| &it.deliveries);
        let messages = held
            .filter(|it| it.0 == number)
            .flat_map(|it| it.1.as_slice());
        holding.written_bytes += messages.map(|it| it.message.len() as u64).sum::<u64>();
        holding.window = 0;
        self.requeue_held(consumers, number, cx);
        consumers
            .held
            .take_if(|it| it.deliveries.is_empty() && !it.is_resuming);
        consumers.renew_credit(number, &mut self.endpoint, cx);
    }
}

pub(super) fn poll(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    let (client, channels) = session.split();
    let busy = client.busy.as_mut();
    if busy.is_none_or(|it| it.check_at.take_if(|at| *at <= cx.now).is_none()) {
        return;
    }
    for (_, consumers) in channels {
        let is_full = consumers.capacity(&mut client.endpoint) == 0;
        let tag = consumers.next_tag();
        let held = consumers.held.as_deref_mut();
        let Some(held) = held.filter(|it| is_full && !it.stops_all && !it.is_resuming) else {
            continue;
        };
        if std::mem::replace(&mut held.checked_tag, tag) != tag {
            client.watch_busy_channels(cx.now);
            continue;
        }
        for number in BTreeSet::from_iter(held.deliveries.iter().map(|it| it.0)) {
            client.recall(number, cx);
        }
    }
}
