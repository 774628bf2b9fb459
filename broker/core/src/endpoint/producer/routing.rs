//! Checks write permissions and finds the queues of a message, with a cache for each.
//!
//! Invariant: a cached result is used only if the current topology would give the same result.

use warren_cluster_core::ids::ShardId;
use warren_protocol::{Properties, Property};

use super::Publish;
use crate::auth::access::{Access, AccessCache, Resource};
use crate::auth::need::Need;
use crate::definitions::ExchangeKind;
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::endpoint::permissions::{Exemptions, Principal};
use crate::exception::Exception;
use crate::ids::QueueId;
use crate::message;
use crate::topology::route::{RouteBuffer, RouteCache, for_each_extra_key};
use crate::topology::{Destination, Vhost};

/// The permission cache and the route cache of a session.
pub(crate) struct Routing {
    access: AccessCache,
    cache: RouteCache,
    buffer: RouteBuffer,
    /// A scratch buffer for the queues of one shard.
    queues: Vec<QueueId>,
    exemptions: Exemptions,
}

impl Routing {
    fn new(principal: &Principal, random: u64) -> Self {
        Self {
            access: AccessCache::new(principal.user.clone(), principal.vhost.clone())
                .with_client_id(principal.client_id.clone()),
            cache: RouteCache::new(),
            buffer: RouteBuffer::new(random).with_mqtt_origin(principal.client_id.is_some()),
            queues: Vec::new(),
            exemptions: principal.exemptions,
        }
    }

    /// Checks the write permission for the exchange, and its topic permission.
    ///
    /// # Errors
    /// 403.
    #[inline]
    pub(crate) fn check(
        &mut self,
        cx: &mut StepContext<'_, '_>,
        vhost: &Vhost,
        publish: &Publish<'_>,
        properties: Properties<'_>,
    ) -> Result<(), Exception> {
        if self.exemptions.is_operator {
            return Ok(());
        }
        let topology = cx.env.topology;
        let exchange = publish.exchange;
        self.access
            .check(topology, Access::Write, Resource::Exchange(exchange))?;
        if exchange.is_empty() {
            return Ok(());
        }
        let key = publish.routing_key;
        let mut checked = self
            .access
            .check_topic(topology, Access::Write, exchange, key);
        if checked.is_ok() && properties.has(Property::Headers) {
            for_each_extra_key(properties, |key| {
                let access = &mut self.access;
                if checked.is_ok() {
                    checked = access.check_topic(topology, Access::Write, exchange, key);
                }
            });
        }
        if let Err(refusal) = checked
            && vhost
                .exchange(exchange)
                .is_some_and(|exchange| exchange.row.routes_as() == ExchangeKind::Topic)
        {
            return Err(refusal);
        }
        Ok(())
    }

    /// Checks any permission of the session's user.
    pub(crate) fn check_need(
        &mut self,
        need: Need<'_>,
        cx: &StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        let topology = cx.env.topology;
        match need {
            _ if self.exemptions.is_operator => Ok(()),
            Need::Resource(access, resource) => self.access.check(topology, access, resource),
            Need::Topic {
                access,
                exchange,
                key,
            } => self.access.check_topic(topology, access, exchange, key),
        }
    }

    /// Finds the message's queues.
    ///
    /// # Errors
    /// 404 and 403 for the exchange, and 406 for invalid routing headers.
    #[inline]
    pub(crate) fn route(
        &mut self,
        vhost: &Vhost,
        publish: &Publish<'_>,
        properties: Properties<'_>,
    ) -> Result<(), Exception> {
        let (exchange, key) = (publish.exchange, publish.routing_key);
        let properties = if self.exemptions.is_move && exchange.is_empty() {
            Properties::EMPTY
        } else {
            properties
        };
        self.cache
            .route(vhost, exchange, key, properties, &mut self.buffer)?;
        Ok(())
    }

    /// Whether the message only enters an exchange's history, for queues that are bound later.
    pub(crate) fn is_history_only(&self) -> bool {
        self.buffer.is_history_only()
    }

    #[inline]
    pub(super) fn histories(&self) -> &[Destination] {
        self.buffer.histories()
    }

    /// The queues that were found, and a scratch buffer for the queues of one shard.
    #[inline]
    pub(crate) fn found(&mut self) -> (&[Destination], &mut Vec<QueueId>) {
        (self.buffer.destinations(), &mut self.queues)
    }

    /// The properties to store, if they differ from the published ones: `BCC` is hidden.
    pub(crate) fn stored_properties(&self, properties: Properties<'_>) -> Option<Vec<u8>> {
        if !self.buffer.has_bcc() || !properties.has(Property::Headers) {
            return None;
        }
        Some(message::hiding_bcc(properties.as_bytes().to_vec(), true))
    }
}

/// The number of batches for these queues, if a batch takes `chunk` queues of one shard.
#[inline]
pub(crate) fn batches(found: &[Destination], chunk: usize) -> u32 {
    if found.len() <= 1 {
        return found.len() as u32;
    }
    let shards = found.chunk_by(|a, b| a.shard == b.shard);
    shards.map(|it| it.len().div_ceil(chunk) as u32).sum()
}

/// Calls `each` with every destination shard and its queues. `queues` is a scratch buffer.
#[inline(always)]
pub(crate) fn each_shard(
    found: &[Destination],
    queues: &mut Vec<QueueId>,
    mut each: impl FnMut(ShardId, &[QueueId]),
) {
    if let [only] = found {
        each(only.shard, &[only.queue]);
        return;
    }
    for group in found.chunk_by(|a, b| a.shard == b.shard) {
        queues.clear();
        queues.extend(group.iter().map(|to| to.queue));
        each(group[0].shard, queues);
    }
}

impl Endpoint {
    /// Takes the caches out, and creates them on first use. [`Endpoint::put_routing`] returns them.
    #[inline]
    pub(crate) fn take_routing(&mut self) -> Box<Routing> {
        if let Some(routing) = self.routing.take() {
            return routing;
        }
        Box::new(Routing::new(&self.principal, self.random.next_u64()))
    }

    #[inline]
    pub(crate) fn put_routing(&mut self, routing: Box<Routing>) {
        self.routing = Some(routing);
    }
}

impl<'a> StepContext<'a, '_> {
    /// The session's vhost; looked up once per step.
    ///
    /// # Errors
    /// 404 for the exchange when the vhost is gone.
    #[inline]
    pub(crate) fn vhost(
        &mut self,
        endpoint: &Endpoint,
        exchange: &[u8],
    ) -> Result<&'a Vhost, Exception> {
        if let Some(vhost) = self.vhost {
            return Ok(vhost);
        }
        let name = endpoint.vhost_name();
        let Some(vhost) = self.env.topology.vhost(name) else {
            return Err(Exception::no_such("exchange", exchange, name));
        };
        self.vhost = Some(vhost);
        Ok(vhost)
    }
}
