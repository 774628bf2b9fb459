//! Frames that name a queue of another node's which is not known here: they wait until all is known
//! that there was when they came. A name that the server drew says where its queue lives, and its
//! row is not waited for anywhere else when it is declared.
//!
//! Invariants:
//! - what is said not to be there was asked for at its node after the frame had come;
//! - a message to a queue whose node cannot be asked is refused: it may be there;
//! - one question to each node does for all frames that have come by then.

use warren_cluster_core::broken;
use warren_cluster_core::ids::NodeId;
use warren_protocol::{Method, Properties, Property};

use super::Session;
use super::channel::{Channel, Wait};
use super::common::{Common, Turn};
use crate::discards::Discard;
use crate::dispatch::work::Item;
use crate::ids::Token;
use crate::server_names;
use crate::topology::route;

/// Frames of a channel's that came before their node was asked.
#[derive(Clone, Copy, Debug)]
pub(super) struct CaughtUp {
    node: NodeId,
    bytes: usize,
    /// The node has said what it has; else it is out of reach.
    is_known: bool,
}

impl Channel {
    /// Whether the queue may be there and is not known here; then its node is asked, and the frame
    /// is to be held.
    #[inline]
    pub(super) fn must_catch_up(
        &mut self,
        queue: &[u8],
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> bool {
        match server_names::home_of(queue) {
            Some(node) => self.misses(queue, node, common, turn),
            None => false,
        }
    }

    #[cold]
    fn misses(
        &mut self,
        queue: &[u8],
        node: NodeId,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> bool {
        let vhost = turn.env.topology.vhost(common.vhost_name());
        let is_known = vhost.is_some_and(|vhost| vhost.queue(queue).is_some());
        let has_asked = self.caught_up.iter().any(|it| it.node == node);
        let is_own = node == turn.env.home.node;
        if is_known || has_asked || is_own || broken!("names_not_asked_for") {
            return false;
        }
        let token = common.token(self.number);
        self.wait = Some(Box::new(Wait::CatchUp {
            token,
            node,
            bytes: 0,
        }));
        common.catching_up.push(self.number);
        turn.work.items.push(Item::CatchUp { node, token });
        true
    }

    /// The same for what a message to the default exchange names beside its routing key.
    #[cold]
    pub(super) fn extra_keys_must_catch_up(
        &mut self,
        properties: Properties<'_>,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> bool {
        let mut waits = false;
        route::for_each_extra_key(properties, |key| {
            waits = waits || self.must_catch_up(key, common, turn);
        });
        waits
    }

    /// Whether a message for the default exchange is for a queue that may be there, at a node that
    /// could not be asked for it.
    #[inline]
    pub(super) fn is_out_of_reach(
        &self,
        (routing_key, properties): (&[u8], Properties<'_>),
        common: &Common,
        turn: &Turn<'_, '_>,
    ) -> bool {
        !self.caught_up.is_empty() && self.misses_any(routing_key, properties, common, turn)
    }

    #[cold]
    fn misses_any(
        &self,
        routing_key: &[u8],
        properties: Properties<'_>,
        common: &Common,
        turn: &Turn<'_, '_>,
    ) -> bool {
        let topology = turn.env.topology;
        let vhost = topology.vhost(common.vhost_name());
        let is_missed = |queue: &[u8]| {
            let home = server_names::home_of(queue);
            let asked = home.and_then(|node| self.caught_up.iter().find(|it| it.node == node));
            let is_known = vhost.is_some_and(|vhost| vhost.queue(queue).is_some());
            // What lived with a node that was given up is gone.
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

    /// All is known that there was when this was asked, or the node is out of reach; false when
    /// nobody waits for that.
    pub(super) fn has_caught_up(&mut self, answered: Token, is_known: bool) -> bool {
        match self.wait.as_deref() {
            Some(&Wait::CatchUp { token, node, bytes }) if token == answered => {
                self.wait = None;
                self.caught_up.push(CaughtUp {
                    node,
                    bytes,
                    is_known,
                });
                true
            }
            _ => false,
        }
    }

    /// A publish without confirms named a queue whose node could not be asked.
    #[cold]
    pub(super) fn missed_unreachable(&self, common: &mut Common, turn: &Turn<'_, '_>) {
        common.tally().discards[Discard::PublishFailed] += 1;
        for asked in self.caught_up.iter().filter(|it| !it.is_known) {
            common.missed(asked.node, turn);
        }
    }

    /// So much of what was held is done with.
    pub(super) fn replayed(&mut self, bytes: usize) {
        self.caught_up.retain_mut(|caught_up| {
            caught_up.bytes = caught_up.bytes.saturating_sub(bytes);
            caught_up.bytes > 0
        });
    }
}

impl Session {
    /// The end of a turn: what has come by now came before its node is asked.
    pub(super) fn note_what_came(&mut self) {
        for number in std::mem::take(&mut self.common.catching_up) {
            if let Some(channel) = self.channels.open_mut(number)
                && let Some(Wait::CatchUp { bytes, .. }) = channel.wait.as_deref_mut()
            {
                *bytes = channel.held.len();
            }
        }
    }
}

/// The queue that a method is about, by the name that it has for it.
pub(super) fn named_queue<'a>(method: &Method<'a>) -> Option<&'a [u8]> {
    let name = match method {
        Method::QueueDeclare(it) => it.queue,
        Method::QueueBind(it) => it.queue,
        Method::QueueUnbind(it) => it.queue,
        Method::QueuePurge(it) => it.queue,
        Method::QueueDelete(it) => it.queue,
        Method::BasicConsume(it) => it.queue,
        Method::BasicGet(it) => it.queue,
        _ => return None,
    };
    Some(name.as_bytes())
}

/// Whether a routing key may be used as a queue name. An exchange with an alternate exchange can
/// pass it on to the default exchange, which matters only for server-generated names.
#[inline]
pub(super) fn names_queue(
    exchange: &[u8],
    key: &[u8],
    common: &Common,
    turn: &Turn<'_, '_>,
) -> bool {
    exchange.is_empty()
        || server_names::home_of(key).is_some_and(|_| {
            let vhost = turn.env.topology.vhost(common.vhost_name());
            let exchange = vhost.and_then(|vhost| vhost.exchange(exchange));
            exchange.is_some_and(|it| it.alternate().is_some())
        })
}
