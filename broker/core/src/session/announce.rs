//! What sessions tell the event exchange: connections, logins, channels and consumers that come and
//! go.

use warren_protocol::{FieldTable, Table};

use super::common::{Common, Turn};
use super::holders::Holding;
use crate::event_exchange::{self, text};

impl Common {
    /// Tells whoever listens.
    pub(super) fn announce(
        &mut self,
        key: &str,
        turn: &mut Turn<'_, '_>,
        headers: impl FnOnce(&Self, FieldTable) -> FieldTable,
    ) {
        let topology = turn.env.topology;
        let is_internal = self.login.as_ref().is_some_and(|it| it.internal.is_some());
        if is_internal || !event_exchange::is_heard(topology) {
            return;
        }
        let peer = self.peer;
        let name = format!("{}:{}", peer.address, peer.port);
        let mut of_all = FieldTable::new()
            .with("name", &*name)
            .with("connection", name)
            .with("ssl", peer.tls)
            .with("protocol", "{0,9,1}")
            .with("peer_host", peer.address.to_string())
            .with("peer_port", i32::from(peer.port));
        if let Some(login) = self.login.as_deref() {
            of_all = of_all.with("user", &*login.user);
            of_all = of_all.with("user_who_performed_action", &*login.user);
            of_all = of_all.with("vhost", &*login.vhost);
        }
        let headers = headers(self, of_all);
        let now = (self.options.clock)();
        event_exchange::tell(topology, key, headers, now, turn.work);
    }

    /// The connection is open.
    pub(super) fn announce_connection(&mut self, turn: &mut Turn<'_, '_>) {
        self.announce("connection.created", turn, |common, headers| {
            let Some(login) = common.login.as_deref() else {
                return headers;
            };
            headers
                .with("auth_mechanism", login.mechanism)
                .with("channel_max", i32::from(common.channel_max))
                .with("frame_max", i64::from(common.frame_max))
                .with(
                    "client_properties",
                    Table::from_raw(&login.client_properties)
                        .to_field_table()
                        .unwrap_or_default(),
                )
        });
    }

    /// A consumer has come, or gone.
    pub(super) fn announce_consumer(
        &mut self,
        key: &str,
        holding: &Holding,
        turn: &mut Turn<'_, '_>,
    ) {
        let topology = turn.env.topology;
        self.announce(key, turn, |_, headers| {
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

    /// The consumers of a channel have gone with it; those of all channels without one.
    pub(super) fn announce_consumers_gone(&mut self, of: Option<u16>, turn: &mut Turn<'_, '_>) {
        if !event_exchange::is_heard(turn.env.topology) {
            return;
        }
        let is_one = |holding: &&Holding| {
            let is_consumer = !holding.tag.as_bytes().is_empty() && !holding.detached;
            is_consumer && of.is_none_or(|channel| holding.channel == channel)
        };
        let gone: Vec<Holding> = self.holders.iter().filter(is_one).cloned().collect();
        for holding in gone {
            self.announce_consumer("consumer.deleted", &holding, turn);
        }
    }
}
