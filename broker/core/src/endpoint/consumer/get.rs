//! Fetches single messages from a queue without a subscription.

use warren_protocol::ShortString;

use super::deliver::{parts, with_delivery_count};
use super::{Consumers, Subscription};
use crate::definitions::delivery_rate::THROTTLES_SINCE;
use crate::dispatch::work::Work;
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::endpoint::counters::Count;
use crate::endpoint::permissions::{FoundQueue, queue_kind};
use crate::endpoint::spans::{Operation, Outcome};
use crate::exception::Exception;
use crate::ids::Token;
use crate::shard::effect::Delivered;
use crate::shard::input::Input;

/// The number of holders for `basic.get` at which a channel drops the idle ones.
const GETTERS_MAX: usize = 64;

/// A get that waits for its shard. The response is an `Effect::GetResult` with this token, or an
/// `Effect::Reply` if the queue was deleted meanwhile.
pub(crate) struct PendingGet {
    pub(crate) token: Token,
    pub(crate) name: ShortString,
    queue: FoundQueue,
    auto_ack: bool,
}

impl Consumers {
    /// Requests the next message of a queue.
    pub(crate) fn get(
        &mut self,
        name: ShortString,
        auto_ack: bool,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<PendingGet, Exception> {
        let queue = endpoint.readable_queue(cx, name.as_bytes())?;
        if queue.is_stream {
            return Err(Exception::not_for_streams(
                "basic.get",
                name.as_bytes(),
                endpoint.vhost_name(),
            ));
        }
        endpoint.may_get(cx, name.as_bytes())?;
        let number = self.getter(queue, endpoint, cx);
        let token = endpoint.token(self.channel);
        let input = Input::Get {
            queue: queue.id,
            holder: endpoint.holder(number),
            auto_ack,
            token,
            ignores_throttle: endpoint.principal.exemptions.is_transfer
                && cx.env.topology.cluster_version() >= THROTTLES_SINCE,
        };
        endpoint.request(queue.shard, input, cx.work);
        Ok(PendingGet {
            token,
            name,
            queue,
            auto_ack,
        })
    }

    /// Handles the response to a get. Returns the delivery tag and the message for the client.
    pub(crate) fn handle_get_response(
        &mut self,
        get: &PendingGet,
        message: Option<Delivered>,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> Option<(u64, Delivered)> {
        let queue = get.queue;
        let typed = (queue.id, queue_kind(queue.counts, queue.is_stream));
        let Some(mut delivered) = message else {
            self.count_deliveries(typed, Count::GetEmpty, 1, 0);
            return None;
        };
        let count = if get.auto_ack {
            Count::GetNoAck
        } else {
            Count::Get
        };
        self.count_deliveries(typed, count, 1, u64::from(delivered.redelivered));
        let tag = self.issue_tag();
        let (name, redelivered) = (get.name.as_bytes(), delivered.redelivered);
        let operation = Operation::Deliver {
            queue: name,
            redelivered,
        };
        let span = endpoint
            .has_tracer()
            .then(|| endpoint.start_span(operation, parts(&delivered.message)))
            .flatten();
        if !get.auto_ack {
            let number = self.getter(queue, endpoint, cx);
            self.unacked.push(tag, number, delivered.id);
            if let Some(holding) = endpoint.holders.get_mut(number) {
                holding.outstanding += 1;
                if let Some(span) = span {
                    holding.spans.insert(delivered.id.0, span);
                }
            }
        } else if let Some(span) = span {
            span.end(Outcome::Sent);
        }
        if queue.counts && delivered.delivery_count > 0 {
            delivered = with_delivery_count(&delivered);
        }
        if cx.env.topology.traces() {
            endpoint.trace_deliveries(self.channel, queue.id, std::slice::from_ref(&delivered), cx);
        }
        Some((tag, delivered))
    }

    /// The number of the holder for gets from this queue.
    fn getter(
        &mut self,
        queue: FoundQueue,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> u32 {
        if let Some((_, number)) = self.getters.iter().find(|(of, _)| *of == queue.id) {
            return *number;
        }
        if self.getters.len() >= GETTERS_MAX {
            self.drop_idle_getters(endpoint, cx.work);
        }
        let number = endpoint.issue_holder();
        endpoint
            .holders
            .insert(self.holder_state(number, queue, Subscription::default()));
        self.getters.push((queue.id, number));
        number
    }

    fn drop_idle_getters(&mut self, endpoint: &mut Endpoint, work: &mut Work) {
        self.getters.retain(|&(queue, number)| {
            let Some(holding) = endpoint.holders.get(number) else {
                return false;
            };
            if holding.outstanding > 0 {
                return true;
            }
            let shard = holding.shard;
            endpoint.holders.remove(number);
            endpoint.gone(shard, queue, number, work);
            false
        });
    }
}
