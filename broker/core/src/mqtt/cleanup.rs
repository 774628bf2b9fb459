//! Removes the objects of a SUBSCRIBE whose connection has ended before the last stage.

use super::{CHANNEL, MqttSession};
use crate::definitions::mqtt::session_queue;
use crate::dispatch::mqtt::SessionStore;
use crate::endpoint::context::StepContext;
use crate::operations::Operation;

impl MqttSession {
    /// Passes a newly declared session queue to the store, which deletes it with the session.
    pub(super) fn hand_over_queue(&mut self, name: &[u8], cx: &mut StepContext<'_, '_>) {
        let id = self.terms.client_id.as_bytes();
        if name == session_queue(id)
            && let Ok(vhost) = self.vhost(cx)
            && let Some(queue) = vhost.queue(name)
            && let Some(store) = SessionStore::find(vhost, id, self.client.endpoint.id, 0)
        {
            store.adopt(id, queue.id(), self.client.endpoint.token(CHANNEL), cx.work);
        }
    }

    /// Deletes the groups that got no member, once all operations have ended. A client that is just
    /// joining such a group declares it again.
    pub(super) fn delete_empty_groups(&mut self, cx: &mut StepContext<'_, '_>) {
        if self.client.has_operations() {
            return;
        }
        for name in std::mem::take(&mut self.joining) {
            let exchange = self.vhost(cx).ok().and_then(|it| it.exchange(&name));
            if exchange.is_some_and(|it| it.row.internal && it.row.auto_delete) {
                let delete = Operation::DeleteExchange {
                    name,
                    if_unused: true,
                };
                // The operation fails if the group has members.
                _ = self.client.start_unchecked(delete, CHANNEL, cx);
            }
        }
    }
}
