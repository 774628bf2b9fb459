//! Sends a message to the queues that were bound to a recent-history exchange during its flight.
//!
//! Such a message was routed without the new binding, and may enter the history after its replay. A
//! replay begins only when every node with a lease knows the binding. A session with a lease
//! therefore sees the binding when the history has stored the message.
//!
//! Invariant: the outcome of a batch for a history is reported only after that check, and after the
//! outcomes of the copies that the check has sent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::BytesMut;
use warren_cluster_core::batch::Outcome;
use warren_protocol::Properties;

use super::routing;
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::ids::QueueId;
use crate::message::{self, MessageParts};
use crate::shard::command::encode_enqueue;
use crate::topology::{Destination, RouteBuffer, Vhost};

/// A session's batches for histories. The limit on the bytes in flight also limits these.
#[derive(Default)]
pub(crate) struct HistoryBatches {
    /// The messages of the batches that are not checked yet, by batch number.
    unchecked: BTreeMap<u64, Vec<Routed>>,
    /// The stored batches whose outcome is not reported yet, in the order of their outcomes.
    stored: VecDeque<Stored>,
}

struct Routed {
    history: QueueId,
    /// The snapshot with which the message was routed.
    vhost: Arc<Vhost>,
    message: BytesMut,
}

struct Stored {
    number: u64,
    /// The numbers of the batches with its copies.
    copies: Vec<u64>,
}

impl Endpoint {
    /// Keeps a message that was just written into batches, until these histories have stored it.
    #[cold]
    pub(super) fn watch_histories(
        &mut self,
        histories: &[Destination],
        parts: &MessageParts<'_>,
        cx: &StepContext<'_, '_>,
    ) {
        let Some(vhost) = cx.env.topology.vhost(self.vhost_name()) else {
            return;
        };
        for history in histories {
            let Some(number) = self.publisher.newest_to(history.shard) else {
                continue;
            };
            let mut message = BytesMut::with_capacity(parts.encoded_len());
            parts.encode(&mut message);
            let batches = self.history_batches.get_or_insert_default();
            batches.unchecked.entry(number).or_default().push(Routed {
                history: history.queue,
                vhost: Arc::clone(vhost),
                message,
            });
        }
    }

    /// Whether a batch's outcome must wait. If so, [`Self::take_stored_batch`] returns it later.
    #[inline]
    pub(crate) fn defers_outcome(&mut self, number: u64, outcome: Outcome) -> bool {
        let Some(batches) = &mut self.history_batches else {
            return false;
        };
        if outcome == Outcome::Refused {
            batches.unchecked.remove(&number);
        }
        let is_deferred = batches.unchecked.contains_key(&number);
        if is_deferred {
            let copies = Vec::new();
            batches.stored.push_back(Stored { number, copies });
        }
        is_deferred
    }

    /// The next deferred batch that may be reported as stored. Call this after each outcome, and
    /// when the lease on the definitions is renewed.
    #[inline]
    pub(crate) fn take_stored_batch(&mut self, cx: &mut StepContext<'_, '_>) -> Option<u64> {
        let mut batches = self.history_batches.take()?;
        let number = self.check_stored(&mut batches, cx);
        if !(batches.unchecked.is_empty() && batches.stored.is_empty()) {
            self.history_batches = Some(batches);
        }
        number
    }

    #[cold]
    fn check_stored(
        &mut self,
        batches: &mut HistoryBatches,
        cx: &mut StepContext<'_, '_>,
    ) -> Option<u64> {
        for at in 0..batches.stored.len() {
            let stored = &mut batches.stored[at];
            if cx.is_stale() && batches.unchecked.contains_key(&stored.number) {
                self.wait_for_definitions(cx);
                return None;
            }
            for routed in batches.unchecked.remove(&stored.number).unwrap_or_default() {
                self.copy_to_new_bindings(&routed, &mut stored.copies, cx);
            }
            if stored
                .copies
                .iter()
                .all(|it| self.publisher.is_answered(*it))
            {
                return batches.stored.remove(at).map(|it| it.number);
            }
        }
        None
    }

    /// Copies a message to its exchange's new bindings, and adds the batches to `copies`.
    fn copy_to_new_bindings(
        &mut self,
        routed: &Routed,
        copies: &mut Vec<u64>,
        cx: &mut StepContext<'_, '_>,
    ) -> Option<()> {
        let topology = cx.env.topology;
        let (_, name) = topology.queue(routed.history)?.exchange()?;
        let vhost = topology.vhost(self.vhost_name())?;
        if vhost.exchange(name)?.generation() == routed.vhost.exchange(name)?.generation() {
            return None;
        }
        let parts = MessageParts::decode(&routed.message)?;
        let (key, properties) = (parts.routing_key, Properties::from_raw(parts.properties));
        let mut found = RouteBuffer::new(routed.history.0);
        let exchange = (name, &*routed.vhost);
        vhost
            .route_through_new_bindings(exchange, key, properties, &mut found)
            .ok()?;
        let ttl = message::ttl(properties);
        routing::each_shard(found.destinations(), &mut Vec::new(), |shard, queues| {
            let write = |out: &mut _| encode_enqueue(out, queues, ttl, &parts);
            let number = self.publisher.push_copy(shard, cx.work, write);
            if !copies.contains(&number) {
                copies.push(number);
            }
        });
        Some(())
    }
}
