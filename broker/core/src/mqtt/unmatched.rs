//! Decides about a message in the session's queue that matches no known subscription.
//!
//! The previous connection may have bound its subscription during the takeover. Otherwise the
//! message is sent if it comes from another exchange, or if its delivery at QoS 2 has begun.
//!
//! Invariant: such a message is sent only if the user may read its topic, because it may have been
//! queued for another user.

use super::MqttSession;
use super::subscribe::TO_RECEIVE;
use super::subscriptions::{Subscription, is_shared};
use crate::auth::access::{Access, Resource};
use crate::client::Need;
use crate::definitions::DestinationKind;
use crate::endpoint::consumer::deliver::parts;
use crate::endpoint::context::StepContext;
use crate::ids::MessageId;
use crate::shard::effect::Delivered;

#[derive(Default)]
pub(super) struct Unmatched {
    /// The message at which deliveries have just stopped.
    undecided: Option<Delivered>,
    decision: Option<(MessageId, bool)>,
    /// The vhost's serial number when the queue's bindings were last read.
    serial: Option<u64>,
}

impl Unmatched {
    /// Whether the message is sent. `None` means that it waits for the session's decision.
    pub(super) fn is_sent(&mut self, delivered: &Delivered) -> Option<bool> {
        let decision = self.decision.filter(|it| it.0 == delivered.id);
        self.undecided = decision.is_none().then(|| delivered.clone());
        decision.map(|it| it.1)
    }
}

impl MqttSession {
    /// If a permission check has to wait, the message is examined again when that pause ends.
    pub(super) fn decide_unmatched(&mut self, cx: &mut StepContext<'_, '_>) {
        let Some(delivered) = self.unmatched.as_mut().and_then(|it| it.undecided.take()) else {
            return;
        };
        if !self.add_late_subscriptions(cx) {
            return;
        }
        let message = parts(&delivered.message);
        let (access, exchange) = (Access::Read, self.options.exchange.as_bytes());
        let needs = [
            Need::Resource(access, Resource::Exchange(exchange)),
            Need::Topic {
                access,
                exchange,
                key: message.routing_key,
            },
        ];
        if !self.client.may_start_request(&needs, cx) {
            return;
        }
        let has_begun = self.window.interrupted_id(delivered.id).is_some();
        let is_sent = (has_begun || message.exchange != exchange)
            && needs.iter().all(|it| self.client.check(*it, cx).is_ok());
        self.unmatched.get_or_insert_default().decision = Some((delivered.id, is_sent));
        self.resume_deliveries(cx);
    }

    /// Adds the permitted subscriptions that were bound after the session was resumed. Returns
    /// false if a permission check has to wait.
    fn add_late_subscriptions(&mut self, cx: &mut StepContext<'_, '_>) -> bool {
        let topology = cx.env.topology;
        let queue = self.queue.and_then(|id| topology.queue(id));
        let (Ok(vhost), Some(queue)) = (self.vhost(cx), queue) else {
            return true;
        };
        let serial = Some(vhost.serial());
        if self.unmatched.get_or_insert_default().serial == serial {
            return true;
        }
        for binding in vhost.bindings_of_destination(DestinationKind::Queue, &queue.name) {
            if let Some(late) = Subscription::from_binding(binding, &self.options)
                && !is_shared(&late.filter)
                && self.subscriptions.get(late.filter.as_bytes()).is_none()
            {
                match self.authorize(&late, TO_RECEIVE, cx) {
                    None => return false,
                    Some(Ok(())) => self.subscriptions.insert(late),
                    Some(Err(_)) => {}
                }
            }
        }
        self.unmatched.get_or_insert_default().serial = serial;
        true
    }
}
