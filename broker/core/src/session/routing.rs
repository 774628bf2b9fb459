//! Where a publish goes: permissions and routes, remembered as long as they hold.
//!
//! Invariant: nothing is remembered that the topology at hand would not say again.

use std::sync::Arc;

use warren_cluster_core::ids::ShardId;
use warren_protocol::{Properties, Property};

use super::common::{Common, Turn};
use super::fault::Fault;
use super::internal::Internal;
use super::publish::Publish;
use crate::auth::access::{Access, AccessCache, Resource};
use crate::definitions::ExchangeKind;
use crate::definitions::LOSSLESS_SINCE;
use crate::exception::Exception;
use crate::ids::QueueId;
use crate::message;
use crate::topology::route::{RouteBuffer, RouteCache, for_each_extra_key};
use crate::topology::{Destination, Vhost};

/// What a session that publishes remembers.
pub(super) struct Routing {
    access: AccessCache,
    cache: RouteCache,
    buffer: RouteBuffer,
    /// The queues of one shard.
    queues: Vec<QueueId>,
    internal: Internal,
}

impl Routing {
    fn new(user: &Arc<str>, vhost: &Arc<str>, random: u64, internal: Internal) -> Self {
        Self {
            access: AccessCache::new(user.clone(), vhost.clone()),
            cache: RouteCache::new(),
            buffer: RouteBuffer::new(random),
            queues: Vec::new(),
            internal,
        }
    }

    /// Whether the user may publish this.
    ///
    /// # Errors
    /// 403.
    #[inline]
    pub(super) fn check(
        &mut self,
        turn: &mut Turn<'_, '_>,
        vhost: &Vhost,
        publish: &Publish<'_>,
        properties: Properties<'_>,
    ) -> Result<(), Fault> {
        if self.internal.is_operator {
            return Ok(());
        }
        let topology = turn.env.topology;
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
            return Err(refusal.into());
        }
        Ok(())
    }

    /// Finds the queues.
    ///
    /// # Errors
    /// 404 and 403 for the exchange, 406 for headers that are not what they should be.
    #[inline]
    pub(super) fn route(
        &mut self,
        vhost: &Vhost,
        publish: &Publish<'_>,
        properties: Properties<'_>,
    ) -> Result<(), Fault> {
        let (exchange, key) = (publish.exchange, publish.routing_key);
        let properties = if self.internal.ignores_cc && exchange.is_empty() {
            Properties::EMPTY
        } else {
            properties
        };
        self.cache
            .route(vhost, exchange, key, properties, &mut self.buffer)?;
        Ok(())
    }

    /// Whether nobody gets the message but those who are bound later.
    pub(super) fn is_only_kept(&self) -> bool {
        self.buffer.is_only_kept()
    }

    /// The queues that were found, and room for those of one shard.
    #[inline]
    pub(super) fn found(&mut self) -> (&[Destination], &mut Vec<QueueId>) {
        (self.buffer.destinations(), &mut self.queues)
    }

    /// The properties to store, if they differ from the published ones: `BCC` is hidden, or removed
    /// while a node of the cluster would deliver it.
    pub(super) fn stored_properties(
        &self,
        properties: Properties<'_>,
        turn: &Turn<'_, '_>,
    ) -> Option<Vec<u8>> {
        if !self.buffer.has_bcc() || !properties.has(Property::Headers) {
            return None;
        }
        if turn.env.topology.cluster_version() < LOSSLESS_SINCE {
            return message::without_bcc(properties);
        }
        Some(message::hiding_bcc(properties.as_bytes().to_vec(), true))
    }
}

/// How many shards the queues are in.
#[inline]
pub(super) fn shards(found: &[Destination]) -> u32 {
    match found {
        [] => 0,
        [_] => 1,
        many => many.chunk_by(|a, b| a.shard == b.shard).count() as u32,
    }
}

/// Calls `each` with every shard and its queues, which are put together in `queues`.
#[inline]
pub(super) fn each_shard(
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

impl Common {
    /// What is remembered, made when it is first needed; put back into `routing` after use.
    #[inline]
    pub(super) fn take_routing(&mut self) -> Box<Routing> {
        if let Some(routing) = self.routing.take() {
            return routing;
        }
        let nobody: Arc<str> = Arc::from("");
        let random = self.random.draw();
        let (user, vhost) = match self.login.as_deref() {
            Some(login) => (&login.user, &login.vhost),
            None => (&nobody, &nobody),
        };
        let internal = self.login.as_ref().and_then(|login| login.internal);
        Box::new(Routing::new(
            user,
            vhost,
            random,
            internal.unwrap_or_default(),
        ))
    }
}

impl<'a> Turn<'a, '_> {
    /// The session's vhost; looked up once a turn.
    ///
    /// # Errors
    /// 404 for the exchange when the vhost is gone.
    #[inline]
    pub(super) fn vhost(&mut self, common: &Common, exchange: &[u8]) -> Result<&'a Vhost, Fault> {
        if let Some(vhost) = self.vhost {
            return Ok(vhost);
        }
        let name = common.vhost_name();
        let Some(vhost) = self.env.topology.vhost(name) else {
            return Err(Exception::no_such("exchange", exchange, name).into());
        };
        self.vhost = Some(vhost);
        Ok(vhost)
    }
}
