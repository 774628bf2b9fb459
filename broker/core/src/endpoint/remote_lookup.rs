//! Looks up server-named queues that live on another node and are not known here yet.
//!
//! Such a name contains its node, and its declaration does not wait for the other nodes. Input that
//! uses the name therefore waits until that node has been queried.
//!
//! Invariants:
//! - a queue is reported as missing only if its node was queried after the input arrived;
//! - a message for a queue whose node is unreachable is refused, because the queue may exist;
//! - one query per node covers all input that had arrived by then.

use warren_cluster_core::broken;
use warren_cluster_core::ids::NodeId;
use warren_protocol::{Properties, Property};

use super::Endpoint;
use super::context::StepContext;
use crate::discards::Discard;
use crate::dispatch::work::{Item, Work};
use crate::ids::Token;
use crate::server_names;
use crate::topology::{Vhost, route};

/// The result of querying one node.
#[derive(Clone, Copy, Debug)]
struct Lookup {
    node: NodeId,
    /// The amount of waiting input that this result is valid for, in the session's unit (bytes or
    /// requests).
    covers: usize,
    /// Whether the node responded. It is false if the node was unreachable.
    is_known: bool,
}

/// The results that are valid for the waiting input of a channel.
#[derive(Clone, Debug, Default)]
pub(crate) struct RemoteLookups(Vec<Lookup>);

impl RemoteLookups {
    /// The node that has to be queried before this queue name is used, if any.
    #[inline]
    pub(crate) fn node_to_query(
        &self,
        queue: &[u8],
        endpoint: &Endpoint,
        cx: &StepContext<'_, '_>,
    ) -> Option<NodeId> {
        let node = server_names::home_of(queue)?;
        self.needs_query(queue, node, endpoint, cx).then_some(node)
    }

    #[cold]
    fn needs_query(
        &self,
        queue: &[u8],
        node: NodeId,
        endpoint: &Endpoint,
        cx: &StepContext<'_, '_>,
    ) -> bool {
        let vhost = cx.env.topology.vhost(endpoint.vhost_name());
        let is_known = vhost.is_some_and(|vhost| vhost.queue(queue).is_some());
        let was_queried = self.0.iter().any(|it| it.node == node);
        let is_own = node == cx.env.home.node;
        !(is_known || was_queried || is_own || broken!("no_remote_queue_lookup"))
    }

    /// The first node that has to be queried for a name in the `CC` or `BCC` header.
    #[cold]
    pub(crate) fn node_to_query_for_cc(
        &self,
        properties: Properties<'_>,
        endpoint: &Endpoint,
        cx: &StepContext<'_, '_>,
    ) -> Option<NodeId> {
        let mut node = None;
        route::for_each_extra_key(properties, |key| {
            node = node.or_else(|| self.node_to_query(key, endpoint, cx));
        });
        node
    }

    /// Records the result of a query.
    pub(crate) fn record(&mut self, node: NodeId, covers: usize, is_known: bool) {
        self.0.push(Lookup {
            node,
            covers,
            is_known,
        });
    }

    /// Notes that this much waiting input was handled, and drops the results that cover no more.
    pub(crate) fn advance(&mut self, handled: usize) {
        self.0.retain_mut(|lookup| {
            lookup.covers = lookup.covers.saturating_sub(handled);
            lookup.covers > 0
        });
    }

    /// Whether a message names a queue that may exist on an unreachable node.
    #[inline]
    pub(crate) fn is_unreachable(
        &self,
        (routing_key, properties): (&[u8], Properties<'_>),
        endpoint: &Endpoint,
        cx: &StepContext<'_, '_>,
    ) -> bool {
        !self.0.is_empty() && self.misses_any(routing_key, properties, endpoint, cx)
    }

    #[cold]
    fn misses_any(
        &self,
        routing_key: &[u8],
        properties: Properties<'_>,
        endpoint: &Endpoint,
        cx: &StepContext<'_, '_>,
    ) -> bool {
        let topology = cx.env.topology;
        let vhost = topology.vhost(endpoint.vhost_name());
        let is_missed = |queue: &[u8]| {
            let home = server_names::home_of(queue);
            let asked = home.and_then(|node| self.0.iter().find(|it| it.node == node));
            let is_known = vhost.is_some_and(|vhost| vhost.queue(queue).is_some());
            // The queues of a fenced node are deleted, so that node does not count as unreachable.
            let incarnations = |node| {
                topology
                    .incarnation(node)
                    .is_some_and(|(_, incarnation)| !incarnation.fenced)
            };
            !is_known && asked.is_some_and(|it| !it.is_known && incarnations(it.node))
        };
        let mut any = is_missed(routing_key);
        if properties.has(Property::Headers) {
            route::for_each_extra_key(properties, |key| any |= is_missed(key));
        }
        any
    }

    /// A publish without confirms named a queue whose node could not be asked.
    #[cold]
    pub(crate) fn count_missed(&self, endpoint: &mut Endpoint, cx: &StepContext<'_, '_>) {
        endpoint.counters().discards[Discard::PublishFailed] += 1;
        for asked in self.0.iter().filter(|it| !it.is_known) {
            endpoint.missed(asked.node, cx);
        }
    }
}

impl Endpoint {
    /// Queries a node for its queues. The response is an `Event::CaughtUp` with the returned token.
    pub(crate) fn query_node(&mut self, node: NodeId, channel: u16, work: &mut Work) -> Token {
        let token = self.token(channel);
        work.items.push(Item::FetchRows { node, token });
        token
    }

    /// Whether the keys of a publish to this exchange may be used as queue names. Any exchange may
    /// lead to one whose alternate exchange is the default exchange.
    #[inline]
    pub(crate) fn names_queue(&self, exchange: &[u8], cx: &StepContext<'_, '_>) -> bool {
        let find = || cx.env.topology.vhost(self.vhost_name()).map(AsRef::as_ref);
        exchange.is_empty()
            || cx
                .vhost
                .or_else(find)
                .is_some_and(Vhost::has_default_alternate)
    }
}
