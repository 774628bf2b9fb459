//! Declares and protects the queues that hold MQTT's state.

use warren_cluster_core::rows::{Precondition, Transaction, Write};

use super::{Answer, Next, Operation, Stage, Step};
use crate::definitions::mqtt::{MARKER, SHARED_PREFIX, StoreName, client_of};
use crate::definitions::{ExchangeKey, QueueRow, RowStore, changes};
use crate::exception::{Exception, resource};
use crate::ids::QueueId;
use crate::topology::{Queue, Vhost};

impl Step<'_, '_> {
    pub(super) fn declare_mqtt_stores(&mut self) -> Result<Next, Exception> {
        let mut all = Transaction::default();
        self.add_missing_stores(self.vhost()?, &mut all);
        if all.writes.is_empty() {
            return Ok(Next::Done(Answer::Done));
        }
        self.work
            .transact(RowStore::Replicated.shard(), all, Some(self.token));
        Ok(Next::Wait(Stage::Writing(Answer::Done)))
    }

    /// Creates the vhost's stores together with a session's queue, if the vhost has none. The
    /// queue's shard depends on their number, which a concurrent connection may choose differently.
    pub(super) fn add_stores_for_session(
        &self,
        vhost: &Vhost,
        name: &[u8],
        row: &QueueRow,
        transaction: &mut Transaction,
    ) {
        if row.durable && client_of(name).is_some() && vhost.mqtt_layout().is_none() {
            self.add_missing_stores(vhost, transaction);
        }
    }

    fn add_missing_stores(&self, vhost: &Vhost, all: &mut Transaction) {
        let chooser = self.context.shards.chooser(0);
        let layout = self
            .context
            .topology
            .choose_mqtt_layout(vhost.name(), &chooser);
        for store in layout.stores().filter(|it| vhost.mqtt_store(*it).is_none()) {
            let shard = chooser.of_store(vhost.name(), store);
            let one = changes::create_own_queue(vhost.name(), &store.queue(), shard);
            all.preconditions.extend(one.preconditions);
            all.writes.extend(one.writes);
        }
    }

    pub(super) fn fence_queue(&mut self, id: QueueId) -> Next {
        let Some(queue) = self.context.topology.queue(id) else {
            return Next::Done(Answer::Done);
        };
        let row = QueueRow {
            created: queue.row.created.or_else(|| Some(queue.version())),
            ..QueueRow::clone(&queue.row)
        };
        let transaction = Transaction {
            preconditions: vec![Precondition::Unchanged(queue.row_key(), queue.version())],
            writes: vec![Write::Put {
                row: queue.row_key(),
                value: row.encode(),
            }],
        };
        self.work
            .transact(queue.store.shard(), transaction, Some(self.token));
        Next::Wait(Stage::Writing(Answer::Done))
    }

    /// For a new queue of a shared subscription: the precondition that the subscription still has
    /// its exchange. Without that exchange, nothing would ever delete the queue.
    pub(super) fn shared_subscription(
        &self,
        name: &[u8],
        store: RowStore,
        row: &QueueRow,
    ) -> Result<Option<Precondition>, Exception> {
        if store != RowStore::Replicated
            || row.arguments.get(MARKER).is_none()
            || !name.starts_with(SHARED_PREFIX)
        {
            return Ok(None);
        }
        self.vhost()?.require_exchange(name)?;
        let vhost = &self.actor.vhost;
        Ok(Some(Precondition::Present(
            ExchangeKey { vhost, name }.encode(),
        )))
    }
}

/// Refuses to remove session records, because their queues and connections would remain.
pub(super) fn check_removal(queue: &Queue, operation: &Operation) -> Result<(), Exception> {
    match (queue.mqtt_store(), operation) {
        (
            Some(StoreName::Sessions(_)),
            Operation::PurgeQueue { .. } | Operation::DiscardMessages { .. },
        ) => Err(Exception::precondition(format!(
            "{} holds MQTT sessions; to end a session, delete its 'mqtt-subscription-' queue",
            resource("queue", &queue.name, &queue.vhost)
        ))),
        _ => Ok(()),
    }
}
