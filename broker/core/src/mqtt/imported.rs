//! Converts the session queues that come from RabbitMQ's definitions, before their client connects.
//!
//! RabbitMQ has a second queue for the subscriptions at QoS 0, and releases before 0.4.0 have
//! placed both queues in any shard.
//!
//! Invariants:
//! - a session is present only with all its subscriptions, even if the conversion is interrupted;
//! - only Clean Start deletes the messages of the queue for QoS 1.

use std::collections::BTreeSet;

use warren_protocol::mqtt::QoS;

use super::failure::Failure;
use super::reconcile::declare_durable;
use super::subscribe::permission_name;
use super::subscriptions::Subscription;
use super::{CHANNEL, MqttSession};
use crate::auth::access::{Access, Resource};
use crate::client::{Need, Started};
use crate::definitions::mqtt::session_queue;
use crate::definitions::{DestinationKind, QueueKind};
use crate::endpoint::context::StepContext;
use crate::operations::Operation;
use crate::topology::{Queue, Vhost};

impl MqttSession {
    /// Starts the next step of the conversion. Returns false if no step is left.
    pub(super) fn convert_imported(
        &mut self,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<bool, Failure> {
        let (vhost, id) = (self.vhost(cx)?, &self.terms.client_id);
        let [second, first] = [QoS::AtMostOnce, QoS::AtLeastOnce].map(|qos| {
            let queue = vhost.queue(&permission_name(id, qos));
            queue.filter(|it| it.is_kept() && it.row.kind != QueueKind::Stream)
        });
        let store = vhost.session_store(id.as_bytes());
        let misplaced = first.filter(|it| store.is_some_and(|of| of.row.shard != it.row.shard));
        let Some(old) = second.or(misplaced) else {
            return Ok(false);
        };
        let need = Need::Resource(Access::Configure, Resource::Queue(&old.name));
        if !self.client.may_start_request(&[need], cx) {
            return Ok(true);
        }
        self.client.check(need, cx)?;
        let resumes = !self.handshake.get_or_insert_default().clean_start;
        let default_kind = cx.env.topology.default_queue_kind(vhost.row());
        let copy = (resumes && misplaced.is_none())
            .then(|| self.copy_subscription(vhost, old, default_kind));
        let operation = copy.flatten().unwrap_or_else(|| Operation::DeleteQueue {
            name: old.name.to_vec(),
            if_unused: true,
            if_empty: resumes && second.is_none(),
        });
        match self.client.start_unchecked(operation, CHANNEL, cx) {
            Started::Waiting(token) => {
                self.handshake.get_or_insert_default().operation = Some(token);
                Ok(true)
            }
            Started::Done(Err(error)) => Err(error.into()),
            Started::Done(Ok(_)) => Err(Failure::unavailable(
                "the session's imported queue cannot be converted",
            )),
        }
    }

    /// The next operation that gives the session's queue a subscription of the queue for QoS 0.
    fn copy_subscription(
        &self,
        vhost: &Vhost,
        from: &Queue,
        default_kind: QueueKind,
    ) -> Option<Operation> {
        let to = session_queue(self.terms.client_id.as_bytes());
        let queue = vhost.queue(&to);
        let subscriptions = |queue: &Queue| {
            let bindings = vhost.bindings_of_destination(DestinationKind::Queue, &queue.name);
            Vec::from_iter(
                bindings.filter_map(|it| Subscription::from_binding(&it, queue, &self.options)),
            )
        };
        let copied = queue.map(subscriptions).unwrap_or_default();
        let copied = BTreeSet::from_iter(copied.iter().map(|it| &it.filter));
        let mut missing = subscriptions(from)
            .into_iter()
            .find(|it| !copied.contains(&it.filter))?;
        missing.options.qos = QoS::AtMostOnce;
        Some(match queue {
            Some(queue) => Operation::Bind(missing.to_binding(queue, &self.options)),
            None => declare_durable(to, vhost, default_kind),
        })
    }
}
