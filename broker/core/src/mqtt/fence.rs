//! Keeps a former owner of a persistent session from changing its subscriptions (rule 18), and an
//! import from undoing an UNSUBSCRIBE (rule 23).
//!
//! Bindings are in shard 0, which does not know a session's owner. Each change therefore requires
//! the version that the queue's row had before the store recorded the start of that change. A new
//! owner that finds such a record rewrites the row before it reads the bindings.

use warren_cluster_core::rows::Precondition;
use warren_protocol::mqtt::QoS;

use super::failure::Failure;
use super::reconcile::Changes;
use super::subscribe::permission_name;
use super::subscriptions::Subscription;
use super::{CHANNEL, MqttSession};
use crate::auth::access::{Access, Resource};
use crate::client::{Need, Started};
use crate::definitions::BindingKey;
use crate::definitions::mqtt::IMPORT_PARAMETER;
use crate::endpoint::context::StepContext;
use crate::operations::Operation;
use crate::shard::mqtt::Connected;
use crate::topology::{Queue, Vhost};

impl MqttSession {
    /// The precondition for the binds and unbinds of these changes, or `None` if they need none.
    pub(super) fn guard(
        &self,
        changes: &Changes,
        vhost: &Vhost,
        queue: &Queue,
    ) -> Option<Precondition> {
        let is_missing = |subscription: &Subscription| {
            let bind = subscription.to_binding(queue, &self.options);
            let key = BindingKey {
                vhost: vhost.name(),
                source: &bind.source,
                destination: &bind.destination,
                destination_kind: bind.destination_kind,
                routing_key: &bind.routing_key,
                arguments: bind.arguments,
            };
            vhost.binding(&key.encode()).is_none()
        };
        let writes = changes.values().flatten().any(is_missing)
            || !self.outdated_bindings(changes, vhost, queue).is_empty();
        writes.then(|| Precondition::Unchanged(queue.row_key(), queue.version()))
    }

    /// Whether an UNSUBSCRIBE must write the row of the session's queue, because an import may have
    /// found the session unused and may be about to bind it. `None` means that it has to wait.
    pub(super) fn must_fence_import(&mut self, cx: &mut StepContext<'_, '_>) -> Option<bool> {
        let is_importing = cx.env.topology.global_parameter(IMPORT_PARAMETER).is_some();
        if !is_importing || !self.terms.is_persistent {
            return Some(false);
        }
        // Without one of these permissions, the client could not resume a session with a queue.
        let id = &self.terms.client_id;
        let names = [QoS::AtMostOnce, QoS::AtLeastOnce].map(|qos| permission_name(id, qos));
        let needs = names
            .each_ref()
            .map(|name| Need::Resource(Access::Configure, Resource::Queue(name)));
        let may_start = self.client.may_start_request(&needs, cx);
        may_start.then(|| needs.iter().any(|it| self.client.check(*it, cx).is_ok()))
    }

    /// Makes the unfinished changes of earlier owners fail. Returns false if that has to wait.
    pub(super) fn fence(
        &mut self,
        connected: &Connected,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<bool, Failure> {
        let handshake = self.handshake.get_or_insert_default();
        let is_needed = connected.is_rebinding && !handshake.has_fenced;
        let Some(queue) = connected.queue.filter(|_| is_needed) else {
            return Ok(true);
        };
        handshake.has_fenced = true;
        match self
            .client
            .start_unchecked(Operation::FenceQueue(queue), CHANNEL, cx)
        {
            Started::Done(result) => drop(result?),
            Started::Waiting(token) => handshake.operation = Some(token),
        }
        Ok(handshake.operation.is_none())
    }
}
