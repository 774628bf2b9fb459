//! Counts, charges and traces a publish.
//!
//! Invariant: every protocol calls [`Producer::account`] or [`Producer::account_sub_batch`] exactly
//! once for each message that it accepts. No other code counts or charges one.

use super::{Producer, Publish};
use crate::discards::Discard;
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::endpoint::counters::Count;
use crate::message::MessageParts;
use crate::message::amqp10::VerbatimBuffers;
use crate::message::sub_batch::StoredBatch;
use crate::topology::Destination;

/// Where a published message goes.
#[derive(Clone, Copy)]
pub(crate) enum Fate<'a> {
    Queues(&'a [Destination]),
    /// An MQTT store routes the message later, and its further copies are charged then.
    Store,
    /// A direct reply, which is not stored.
    Reply,
    /// The message is unroutable, and goes back to its publisher.
    Returned,
    /// The message is unroutable, and is discarded.
    Dropped,
    /// The message's queue may exist on an unreachable node. The caller reports that.
    Unreachable,
}

impl Fate<'_> {
    pub(crate) fn unroutable(publish: &Publish<'_>, is_returned: bool) -> Self {
        match is_returned {
            true => Self::Returned,
            false if publish.unreachable => Self::Unreachable,
            false => Self::Dropped,
        }
    }
}

impl Producer {
    #[inline(always)]
    pub(crate) fn account(
        &mut self,
        parts: &MessageParts<'_>,
        fate: Fate<'_>,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) {
        let (found, routed, stored) = match fate {
            Fate::Queues(found) => (found, found.len(), found.len()),
            Fate::Store => (&[][..], 1, 1),
            Fate::Reply => (&[][..], 1, 0),
            Fate::Returned | Fate::Dropped | Fate::Unreachable => (&[][..], 0, 0),
        };
        let traffic = self.count_publish(parts.exchange, parts.body, routed);
        match fate {
            Fate::Returned => traffic[Count::ReturnUnroutable] += 1,
            Fate::Unreachable => traffic[Count::DropUnroutable] += 1,
            Fate::Dropped => {
                traffic[Count::DropUnroutable] += 1;
                endpoint.counters().discards[Discard::Unroutable] += 1;
            }
            Fate::Queues(_) | Fate::Store | Fate::Reply => {}
        }
        endpoint.charge_publish(parts, stored, cx.now);
        if cx.env.topology.traces() {
            endpoint.trace_publish(self.channel, parts, found, cx);
        }
    }

    /// Counts and traces each message, and charges the bytes that are stored.
    pub(crate) fn account_sub_batch(
        &mut self,
        (stored, messages): (&StoredBatch<'_>, &[&[u8]]),
        stream: Destination,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) {
        let mut buffers = VerbatimBuffers::default();
        for message in messages {
            let mut parts = buffers.fill(message, "");
            parts.routing_key = stored.routing_key;
            self.count_publish(parts.exchange, parts.body, 1);
            if cx.env.topology.traces() {
                endpoint.trace_publish(self.channel, &parts, &[stream], cx);
            }
        }
        endpoint.charge_sub_batch(stored, cx.now);
    }
}
