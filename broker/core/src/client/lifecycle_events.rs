//! Publishes events about logins, connections, channels and consumers to `amq.rabbitmq.event`.

use warren_protocol::{FieldTable, Table};

use super::{Client, Handler, info};
use crate::endpoint::consumer::holders::HolderState;
use crate::endpoint::context::StepContext;
use crate::endpoint::permissions::Principal;
use crate::event_exchange::{self, text};
use crate::protocol::Protocol;

impl<P> Client<P> {
    /// Publishes an event about this connection, if the event exchange has a binding.
    pub(crate) fn announce(
        &mut self,
        key: &str,
        cx: &mut StepContext<'_, '_>,
        headers: impl FnOnce(&Self, FieldTable) -> FieldTable,
    ) {
        let topology = cx.env.topology;
        if !event_exchange::has_bindings(topology) {
            return;
        }
        let peer = self.endpoint.peer;
        let name = format!("{}:{}", peer.address, peer.port);
        let protocol = match self.protocol {
            Protocol::Amqp091 => "{0,9,1}",
            Protocol::Amqp10 => "{1,0}",
            other => other.name(),
        };
        let mut of_all = FieldTable::new()
            .with("name", &*name)
            .with("connection", name)
            .with("ssl", peer.tls)
            .with("protocol", protocol)
            .with("peer_host", peer.address.to_string())
            .with("peer_port", i32::from(peer.port));
        if self.login.is_some() {
            let Principal { user, vhost, .. } = &self.endpoint.principal;
            of_all = of_all.with("user", &**user);
            of_all = of_all.with("user_who_performed_action", &**user);
            of_all = of_all.with("vhost", &**vhost);
        }
        let headers = headers(self, of_all);
        let now = (self.endpoint.options.clock)();
        event_exchange::emit(topology, key, headers, now, cx.work);
    }

    /// Publishes the creation or deletion of a consumer.
    pub(crate) fn announce_consumer(
        &mut self,
        key: &str,
        holding: &HolderState,
        cx: &mut StepContext<'_, '_>,
    ) {
        let topology = cx.env.topology;
        self.announce(key, cx, |_, headers| {
            let queue = topology.queue(holding.queue);
            let queue = queue.map_or_else(Vec::new, |queue| queue.name.to_vec());
            headers
                .with("consumer_tag", text(holding.tag.as_bytes()))
                .with("queue", text(&queue))
                .with("exclusive", holding.exclusive)
                .with("ack_required", !holding.auto_ack)
                .with("prefetch_count", i64::from(holding.prefetch))
                .with("channel", i32::from(holding.channel))
        });
    }

    /// Publishes `consumer.deleted` for the consumers of one channel, or of all channels.
    pub(crate) fn announce_consumers_gone(
        &mut self,
        of: Option<u16>,
        cx: &mut StepContext<'_, '_>,
    ) {
        if !event_exchange::has_bindings(cx.env.topology) {
            return;
        }
        let is_one = |holding: &&HolderState| {
            let is_consumer = !holding.tag.as_bytes().is_empty() && !holding.detached;
            is_consumer && of.is_none_or(|channel| holding.channel == channel)
        };
        let gone: Vec<HolderState> = self
            .endpoint
            .holders
            .iter()
            .filter(is_one)
            .cloned()
            .collect();
        for holding in gone {
            self.announce_consumer("consumer.deleted", &holding, cx);
        }
    }
}

/// Publishes `connection.created`.
pub(super) fn announce_connection(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    if !event_exchange::has_bindings(cx.env.topology) {
        return;
    }
    let (info, client) = (info::snapshot(session), session.client_mut());
    let properties = Table::from_raw(&info.client_properties).to_field_table();
    client.announce("connection.created", cx, |_, headers| {
        headers
            .with("auth_mechanism", info.mechanism)
            .with("channel_max", i32::from(info.channel_max))
            .with("frame_max", i64::from(info.frame_max))
            .with("client_properties", properties.unwrap_or_default())
    });
}
