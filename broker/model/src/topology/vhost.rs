//! Looks up the exchanges, queues and bindings of a vhost.

use std::sync::Arc;

use warren_cluster_core::rows::{RowKey, Version};

use super::binding::Decoder;
use super::{Binding, Exchange, LinkParameters, Policies, Queue, Vhost};
use crate::definitions::{BindingFields, DestinationKind, RowStore, VhostLimits, VhostRow};
use crate::exception::Exception;
use crate::ids::QueueId;

impl Vhost {
    #[inline]
    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    #[must_use]
    pub fn version(&self) -> Version {
        self.version
    }

    #[inline]
    #[must_use]
    pub fn row(&self) -> &VhostRow {
        &self.row
    }

    /// A number that changes whenever anything in the vhost changes. Two vhosts with the same name
    /// never share one.
    #[inline]
    #[must_use]
    pub fn serial(&self) -> u64 {
        self.serial
    }

    /// Finds an exchange, including the predeclared ones. The default exchange has the empty name.
    #[must_use]
    #[inline]
    pub fn exchange(&self, name: &[u8]) -> Option<&Arc<Exchange>> {
        self.exchanges.get(name)
    }

    #[must_use]
    #[inline]
    pub fn queue(&self, name: &[u8]) -> Option<&Queue> {
        self.queues.named(name)
    }

    /// Like [`Self::exchange`], with RabbitMQ's error text.
    ///
    /// # Errors
    /// 404 NOT_FOUND.
    #[inline]
    pub fn require_exchange(&self, name: &[u8]) -> Result<&Arc<Exchange>, Exception> {
        self.exchange(name)
            .ok_or_else(|| Exception::no_such("exchange", name, &self.name))
    }

    /// Like [`Self::queue`], with RabbitMQ's error text.
    ///
    /// # Errors
    /// 404 NOT_FOUND.
    #[inline]
    pub fn require_queue(&self, name: &[u8]) -> Result<&Queue, Exception> {
        self.queue(name)
            .ok_or_else(|| Exception::no_such("queue", name, &self.name))
    }

    /// All exchanges, in no particular order.
    pub fn exchanges(&self) -> impl ExactSizeIterator<Item = &Arc<Exchange>> {
        self.exchanges.values()
    }

    /// All queues, ascending by id.
    pub fn queues(&self) -> impl ExactSizeIterator<Item = &Queue> {
        self.queues.iter()
    }

    /// The queues whose ids are `first` or greater, ascending.
    pub fn queues_from(&self, first: QueueId) -> impl Iterator<Item = &Queue> {
        self.queues.iter_from(first)
    }

    /// Whether copies of its messages go to `amq.rabbitmq.trace`.
    #[inline]
    #[must_use]
    pub fn is_traced(&self) -> bool {
        self.is_traced
    }

    /// Whether the vhost is protected from deletion.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.is_protected
    }

    /// The vhost's limits. Without a row, it has none.
    #[must_use]
    pub fn limits(&self) -> VhostLimits {
        self.limits.map(|(_, limits)| limits).unwrap_or_default()
    }

    /// The version of the row of its limits, if there is one.
    #[must_use]
    pub fn limits_version(&self) -> Option<Version> {
        self.limits.map(|(version, _)| version)
    }

    #[must_use]
    pub fn policies(&self) -> &Policies {
        &self.policies
    }

    #[must_use]
    pub fn link_parameters(&self) -> &LinkParameters {
        &self.link_parameters
    }

    /// Every binding that has a row, ordered by destination. The default exchange has none,
    /// because every queue is bound to it by its name.
    pub fn bindings(&self) -> impl Iterator<Item = Binding> {
        self.bindings.all().decoded(&self.name)
    }

    /// The auto-delete exchanges that have lost their last binding and are about to be deleted.
    pub fn unbound(&self) -> impl Iterator<Item = &Arc<Exchange>> {
        self.unbound.iter().filter_map(|name| self.exchange(name))
    }

    /// Whether the exchange is one of [`Self::unbound`].
    #[must_use]
    pub fn is_unbound(&self, exchange: &Exchange) -> bool {
        self.unbound.contains(&exchange.name)
    }

    /// The bindings that lead from an exchange, whether or not it exists.
    pub fn bindings_of_source(&self, source: &[u8]) -> impl Iterator<Item = Binding> {
        let stores = [RowStore::Replicated, RowStore::Local].into_iter();
        stores.flat_map(move |store| self.bindings.of_source(&self.name, source, store, None))
    }

    /// Whether any binding leads from this exchange.
    #[must_use]
    pub fn is_source(&self, exchange: &[u8]) -> bool {
        self.bindings.counts_of_source(exchange).next().is_some()
    }

    /// The number of [`Self::bindings_of_source`], which this does not decode.
    #[must_use]
    pub fn count_bindings_of_source(&self, source: &[u8]) -> usize {
        self.bindings.counts_of_source(source).sum::<u64>() as usize
    }

    /// The bindings that lead to a queue or an exchange, whether or not it exists.
    pub fn bindings_of_destination(
        &self,
        kind: DestinationKind,
        name: &[u8],
    ) -> impl Iterator<Item = Binding> {
        self.bindings.of_destination(kind, name).decoded(&self.name)
    }

    /// Whether exports and backups include the binding, because both its ends survive a node's
    /// restart.
    #[must_use]
    pub fn keeps(&self, binding: &Binding) -> bool {
        let source = self.exchange(&binding.source);
        let destination = match binding.destination_kind {
            DestinationKind::Queue => {
                let queue = self.queue(&binding.destination);
                queue.is_none_or(|queue| queue.is_kept())
            }
            DestinationKind::Exchange => {
                let exchange = self.exchange(&binding.destination);
                exchange.is_none_or(|exchange| exchange.is_kept())
            }
        };
        binding.store == RowStore::Replicated
            && destination
            && source.is_none_or(|source| source.is_kept())
    }

    /// The binding that this key names.
    #[must_use]
    pub fn binding(&self, key: &RowKey) -> Option<Binding> {
        let (vhost, fields) = BindingFields::decode(&key.key).ok()?;
        let found = self.bindings.get(fields).filter(|_| vhost == &*self.name)?;
        Some(Decoder::new(&self.name).decode(found))
    }
}
