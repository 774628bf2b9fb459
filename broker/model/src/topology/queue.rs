//! A queue in the topology: a value of six words, which shares all fields except its name and its
//! id with similar queues.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use warren_cluster_core::rows::{RowKey, Version};

use super::{Destination, effective_options};
use crate::definitions::{HOLDING_QUEUE, OwnQueue, QueueKey, QueueRow, RowStore, Tombstone};
use crate::ids::QueueId;
use crate::names::Name;

/// A queue's definition. Its messages and consumers are in its shard. A clone allocates nothing.
#[derive(Debug)]
pub struct Queue {
    id: QueueId,
    pub name: Name,
    pub(super) shared: Arc<QueueFields>,
    /// The cached result of matching the policies. See [`super::Vhost::intake`].
    pub(super) known: AtomicU64,
}

/// The fields that many queues have in common.
#[derive(Debug)]
pub struct QueueFields {
    pub vhost: Arc<str>,
    pub store: RowStore,
    pub row: Arc<QueueRow>,
    /// The version of a row that has replaced the queue's first one. Such a row is never shared.
    rewritten: Option<Version>,
}

impl QueueFields {
    pub(super) fn new(
        vhost: Arc<str>,
        (store, version): (RowStore, Version),
        row: Arc<QueueRow>,
    ) -> Arc<Self> {
        let rewritten = row.created.map(|_| version);
        Arc::new(Self {
            vhost,
            store,
            row,
            rewritten,
        })
    }
}

impl Clone for Queue {
    fn clone(&self) -> Self {
        Self {
            id: self.id,
            name: self.name.clone(),
            shared: Arc::clone(&self.shared),
            known: AtomicU64::new(self.known.load(Ordering::Relaxed)),
        }
    }
}

impl Deref for Queue {
    type Target = QueueFields;

    #[inline]
    fn deref(&self) -> &QueueFields {
        &self.shared
    }
}

impl Queue {
    pub(super) fn new(id: QueueId, name: &[u8], shared: Arc<QueueFields>) -> Self {
        Self {
            id,
            name: Name::new(name),
            shared,
            known: AtomicU64::new(effective_options::UNKNOWN),
        }
    }

    /// The queue's id, which is never reused. It is the version of the row that created the queue.
    #[inline]
    #[must_use]
    pub fn id(&self) -> QueueId {
        self.id
    }

    /// The version of the queue's row.
    #[must_use]
    pub fn version(&self) -> Version {
        self.shared
            .rewritten
            .unwrap_or_else(|| Version(self.id.version()))
    }

    /// Whether the queue's own arguments make it refuse publishes.
    pub(super) fn refuses(&self) -> bool {
        effective_options::refuses(self.row.arguments.get("x-overflow"))
    }

    /// Whether the queue outlives its clients and its node, and so belongs in exports and backups.
    #[must_use]
    pub fn is_kept(&self) -> bool {
        let stays = self.row.durable && !self.row.is_exclusive();
        self.store == RowStore::Replicated && stays && !self.is_own()
    }

    /// For an exchange's internal queue, its kind and the name of the exchange. The queue is
    /// created and deleted together with the exchange.
    #[must_use]
    pub fn exchange(&self) -> Option<(OwnQueue, &[u8])> {
        let is_own = self.row.durable && !self.row.is_exclusive();
        OwnQueue::exchange_of(&self.name, &self.row.arguments).filter(|_| is_own)
    }

    /// Whether this is an internal queue, which the broker created.
    #[inline]
    #[must_use]
    pub fn is_own(&self) -> bool {
        self.exchange().is_some() || self.is_holding() || self.mqtt_store().is_some()
    }

    /// Whether this is the internal queue that stores messages until their `hold-until` time.
    #[inline]
    #[must_use]
    pub fn is_holding(&self) -> bool {
        let is_own = self.row.durable && !self.row.is_exclusive();
        *self.name == *HOLDING_QUEUE && is_own
    }

    #[must_use]
    pub fn row_key(&self) -> RowKey {
        let (vhost, name) = (&*self.vhost, &*self.name);
        QueueKey { vhost, name }.encode()
    }

    /// The tombstone that replaces the queue's row when it is deleted.
    #[must_use]
    pub fn tombstone(&self) -> Tombstone {
        Tombstone {
            queue: self.id(),
            shard: self.row.shard,
        }
    }

    #[inline]
    #[must_use]
    pub fn destination(&self) -> Destination {
        Destination {
            shard: self.row.shard,
            queue: self.id(),
        }
    }
}
