//! Decides about a message in the session's queue that matches no known subscription.
//!
//! An operator may have bound a subscription since the client connected. Otherwise the message is
//! sent if it may have passed another exchange, or if its delivery may have begun before an
//! UNSUBSCRIBE.
//!
//! Invariant: such a message is sent only if the user may read its topic, because it may have been
//! queued for another user. A message to the queue's name needs only the permission for that name.

use warren_protocol::mqtt::QoS;

use super::MqttSession;
use super::convert::StoredMessage;
use super::subscribe::{TO_RECEIVE, permission_name};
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
    /// Some of those bindings are no subscriptions at the topic exchange or in a group.
    has_other_bindings: bool,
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
        let names = [QoS::AtMostOnce, QoS::AtLeastOnce]
            .map(|qos| permission_name(&self.terms.client_id, qos));
        let queues = names
            .each_ref()
            .map(|name| Need::Resource(access, Resource::Queue(name)));
        let needs = [
            Need::Resource(access, Resource::Exchange(exchange)),
            Need::Topic {
                access,
                exchange,
                key: message.routing_key,
            },
        ];
        let needs = if message.exchange.is_empty() {
            &[][..]
        } else {
            &needs[..]
        };
        if !self
            .client
            .may_start_request(&[&queues[..], needs].concat(), cx)
        {
            return;
        }
        let is_sent = self.is_addressed(&delivered)
            && queues.iter().any(|it| self.client.check(*it, cx).is_ok())
            && needs.iter().all(|it| self.client.check(*it, cx).is_ok());
        self.unmatched.get_or_insert_default().decision = Some((delivered.id, is_sent));
        self.resume_deliveries(cx);
    }

    /// Whether the message is meant for this client although no subscription matches it.
    fn is_addressed(&self, delivered: &Delivered) -> bool {
        let stored = StoredMessage::new(parts(&delivered.message));
        if self.window.interrupted_id(delivered.id).is_some()
            || stored.parts.exchange != self.options.exchange.as_bytes()
        {
            return true;
        }
        let may_have_begun = delivered.redelivered && stored.qos != QoS::AtMostOnce;
        let has_other_bindings = self
            .unmatched
            .as_ref()
            .is_some_and(|it| it.has_other_bindings);
        let mut filters = self.subscriptions.all().iter().map(|it| &*it.filter);
        (may_have_begun || has_other_bindings)
            && !filters.any(|it| !is_shared(it) && stored.is_routed_by(it, &self.options))
    }

    /// Adds the subscriptions that were bound after the session was resumed. Returns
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
        let mut has_other_bindings = false;
        for binding in vhost.bindings_of_destination(DestinationKind::Queue, &queue.name) {
            let subscription = Subscription::from_binding(&binding, queue, &self.options);
            let is_from_topics = *binding.source == *self.options.exchange.as_bytes();
            has_other_bindings |= subscription
                .as_ref()
                .is_none_or(|it| !is_from_topics && !is_shared(&it.filter));
            if let Some(late) = subscription
                && !is_shared(&late.filter)
                && self.any_subscription(&late.filter).is_none()
            {
                match self.authorize(&late, TO_RECEIVE, cx) {
                    None => return false,
                    Some(Ok(())) => self.subscriptions.insert(late, &self.options),
                    Some(Err(_)) => self.suspend(late, cx.now),
                }
            }
        }
        let state = self.unmatched.get_or_insert_default();
        (state.serial, state.has_other_bindings) = (serial, has_other_bindings);
        true
    }
}
