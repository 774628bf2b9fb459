//! Counts, charges and traces a publish.
//!
//! Invariant: every protocol calls [`Producer::account`] exactly once for each message that it
//! accepts. No other code counts or charges one.

use super::{Producer, Publish};
use crate::discards::Discard;
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::endpoint::counters::Count;
use crate::message::MessageParts;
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
}
