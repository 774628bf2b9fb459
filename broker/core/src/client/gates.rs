//! Decides whether a connection's next packet may be handled now.
//!
//! A protocol asks before the packet has any effect, and leaves a packet that has to wait
//! unconsumed. A new reason to wait therefore needs no change in that protocol.
//!
//! Invariant: after a gate has refused a packet, reading pauses until the gate may be open. Only
//! `read_ahead.rs` reads past a publish that waits.

use warren_cluster_core::ids::NodeId;
use warren_protocol::{Properties, Property};

use super::{Client, Handler, Lifecycle as _, Need, OwnedNeed};
use crate::auth::access::{Access, Resource};
use crate::definitions::ExchangeKind;
use crate::endpoint::context::StepContext;
use crate::endpoint::producer::Publish;
use crate::endpoint::remote_lookup::RemoteLookups;
use crate::exception::Exception;
use crate::ids::Token;

/// Reading stops when the unsent output exceeds this, plus twice the maximum message size: one
/// delivery and one returned message. The margin prevents a deadlock with the many clients that do
/// not read while they write a message.
const OUTBOX_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The lookups of queues on other nodes, for the input that is waiting.
#[derive(Default)]
pub(super) struct Lookups {
    awaited: Option<(Token, NodeId)>,
    pub(super) results: RemoteLookups,
    /// The unconsumed bytes that had arrived before the first query. The results apply only to
    /// these bytes, and to input that the protocol has buffered.
    covered_bytes: usize,
}

impl<P> Client<P> {
    /// Whether flow control has paused reading.
    #[inline]
    pub(crate) fn is_paused(&self) -> bool {
        self.pauses_publishes() || self.pauses_all_input()
    }

    /// Whether publishes wait for something that the client's own acknowledgements may end.
    #[inline]
    pub(super) fn pauses_publishes(&self) -> bool {
        self.endpoint.flow.blocked
            || self.endpoint.flow.awaits_import
            || self.endpoint.is_paused_by_queue()
            || self.endpoint.publisher.is_at_limit()
    }

    #[inline]
    pub(super) fn pauses_all_input(&self) -> bool {
        (self.endpoint.flow.stale.is_some() && !self.endpoint.flow.awaits_import)
            || self.buffered.held_bytes >= self.options.held_bytes_max
            || self.waits_for_budget()
            || self.awaits_lookup()
            || self.endpoint.awaits_backend()
            || self.outbox.len() >= OUTBOX_BYTES_MAX && self.has_too_much_unsent()
    }

    #[cold]
    fn has_too_much_unsent(&self) -> bool {
        let largest = usize::try_from(self.endpoint.options.max_message_size);
        let largest = largest.unwrap_or(usize::MAX);
        self.outbox.len() >= OUTBOX_BYTES_MAX.saturating_add(largest.saturating_mul(2))
    }

    /// Clears the reason for blocking, if no cause remains.
    pub(crate) fn clear_blocked(&mut self) {
        if !self.waits_for_budget() {
            self.endpoint.unblock();
        }
    }

    /// Whether this message may be published now.
    #[inline]
    pub(crate) fn may_start_publish(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        if self.endpoint.must_block_publish(publish, properties, cx) {
            self.endpoint.block_publish(cx);
            return false;
        }
        if self.endpoint.awaits_import(publish.exchange, cx) {
            return false;
        }
        let address = (publish.exchange, publish.routing_key);
        if self.endpoint.asks_backend()
            && self
                .endpoint
                .publish_awaits_decision(address, properties, cx)
        {
            return false;
        }
        let (endpoint, key) = (&self.endpoint, publish.routing_key);
        if !endpoint.names_queue(publish.exchange, cx) {
            return true;
        }
        let none = RemoteLookups::default();
        let results = self.lookups.as_ref().map_or(&none, |it| &it.results);
        let mut node = results.node_to_query(key, endpoint, cx);
        if node.is_none() && properties.has(Property::Headers) {
            node = results.node_to_query_for_cc(properties, endpoint, cx);
        }
        node.map(|node| self.look_up(node, cx)).is_none()
    }

    /// Whether a request that reads the definitions and has these needs may be handled now.
    pub(crate) fn may_start_request(
        &mut self,
        needs: &[Need<'_>],
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        if cx.is_stale() {
            self.endpoint.block_request(cx);
            return false;
        }
        if needs
            .iter()
            .any(|need| self.endpoint.awaits_decision(*need, cx))
        {
            return false;
        }
        let none = RemoteLookups::default();
        let results = self.lookups.as_ref().map_or(&none, |it| &it.results);
        let node = needs.iter().find_map(|need| match need {
            Need::Resource(_, Resource::Queue(name)) => {
                results.node_to_query(name, &self.endpoint, cx)
            }
            Need::Resource(..) | Need::Topic { .. } => None,
        });
        node.map(|node| self.look_up(node, cx)).is_none()
    }

    /// Like [`Self::may_start_publish`], for a message that was sent before an alarm was announced.
    #[cold]
    pub(crate) fn may_publish_despite_alarm(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        let alarm = self.endpoint.flow.alarm.take();
        let may_start = self.may_start_publish(publish, properties, cx);
        self.endpoint.flow.alarm = alarm;
        may_start
    }

    /// Whether the topology shows now if this queue exists. It needs no permission.
    pub(crate) fn may_find_queue(&mut self, name: &[u8], cx: &mut StepContext<'_, '_>) -> bool {
        let none = RemoteLookups::default();
        let results = self.lookups.as_ref().map_or(&none, |it| &it.results);
        let node = results.node_to_query(name, &self.endpoint, cx);
        self.may_start_request(&[], cx) && node.map(|node| self.look_up(node, cx)).is_none()
    }

    /// Checks a permission that [`Self::may_start_request`] has let pass.
    ///
    /// # Errors
    /// 403 with RabbitMQ's text.
    pub(crate) fn check(
        &mut self,
        need: Need<'_>,
        cx: &StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        if let Some(external) = self.endpoint.principal.external_permissions() {
            return external.check(need, self.endpoint.vhost_name());
        }
        let mut routing = self.endpoint.take_routing();
        let allowed = routing.check_need(need, cx);
        self.endpoint.put_routing(routing);
        allowed
    }

    /// Checks a permission that was granted earlier. It lasts until a remote backend denies it.
    pub(crate) fn recheck(
        &mut self,
        need: Need<'_>,
        cx: &StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        if self.endpoint.is_undecided(need) {
            return Ok(());
        }
        self.check(need, cx)
    }

    /// The permissions for reading the messages of an exchange that match a binding key.
    pub(crate) fn source_needs(
        &self,
        exchange: &[u8],
        key: &[u8],
        cx: &StepContext<'_, '_>,
    ) -> Vec<OwnedNeed> {
        let access = Access::Read;
        let mut needs = vec![Need::Resource(access, Resource::Exchange(exchange)).into()];
        let vhost = cx.env.topology.vhost(self.endpoint.vhost_name());
        let found = vhost.and_then(|it| it.exchange(exchange));
        if found.is_some_and(|it| it.row.routes_as() == ExchangeKind::Topic) {
            let need = Need::Topic {
                access,
                exchange,
                key,
            };
            needs.push(need.into());
        }
        needs
    }

    /// Checks that the user still has the permissions of [`Self::source_needs`].
    pub(crate) fn check_source(
        &mut self,
        exchange: &[u8],
        key: &[u8],
        cx: &StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        let needs = self.source_needs(exchange, key, cx);
        needs.iter().try_for_each(|it| self.recheck(it.get(), cx))
    }

    #[inline]
    fn awaits_lookup(&self) -> bool {
        self.lookups.as_ref().is_some_and(|it| it.awaited.is_some())
    }

    #[cold]
    fn look_up(&mut self, node: NodeId, cx: &mut StepContext<'_, '_>) {
        if !self.awaits_lookup() {
            let token = self.endpoint.query_node(node, 0, cx.work);
            self.lookups.get_or_insert_default().awaited = Some((token, node));
        }
    }

    /// Takes the response to a lookup. Returns false if no gate has started it.
    pub(super) fn end_lookup(&mut self, token: Token, is_known: bool) -> bool {
        if let Some(lookups) = &mut self.lookups
            && let Some((_, node)) = lookups.awaited.take_if(|it| it.0 == token)
        {
            lookups.results.record(node, usize::MAX, is_known);
            return true;
        }
        false
    }
}

/// Passes input to the protocol, and returns the number of bytes consumed.
#[inline]
pub(super) fn read(
    session: &mut impl Handler,
    input: &[u8],
    cx: &mut StepContext<'_, '_>,
) -> usize {
    session.client_mut().endpoint.publisher.begin(input.len());
    let mut consumed = 0;
    loop {
        consumed += read_until_stalled(session, &input[consumed..], cx);
        if consumed == input.len() || !flush_ends_stall(session, cx) {
            return consumed;
        }
    }
}

/// If the session has stalled, flushes its publishes and returns whether that ended the stall. No
/// later event would make the driver pass the remaining input again.
fn flush_ends_stall(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) -> bool {
    let stopped = session.client().is_open() && session.is_stalled();
    if stopped {
        session.client_mut().endpoint.publisher.flush(cx.work);
    }
    stopped && !session.is_stalled()
}

#[inline]
fn read_until_stalled(
    session: &mut impl Handler,
    input: &[u8],
    cx: &mut StepContext<'_, '_>,
) -> usize {
    let mut consumed = 0;
    if let Some(lookups) = &session.client().lookups {
        let covered = lookups.covered_bytes.min(input.len());
        consumed = session.read(&input[..covered], cx);
        let is_stalled = session.is_stalled();
        let lookups = &mut session.client_mut().lookups;
        if is_stalled && let Some(lookups) = lookups {
            lookups.covered_bytes = covered - consumed;
            return consumed;
        }
        *lookups = None;
    }
    consumed += session.read(&input[consumed..], cx);
    if let Some(lookups) = &mut session.client_mut().lookups {
        lookups.covered_bytes = input.len() - consumed;
    }
    consumed
}
