//! Opens and closes the sessions of clients, also when the node stops or enters maintenance mode.

mod late_outcomes;

use std::sync::Arc;

use warren_broker_core::amqp10::Amqp10Session;
use warren_broker_core::amqp091::AmqpSession;
use warren_broker_core::client::{Client, ClientSession, SessionOptions};
use warren_broker_core::endpoint::Peer;
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::node::NodeTask;
use warren_broker_core::operations::orphans;
use warren_broker_core::protocol::Protocol;
use warren_config::protocols::OptionalProtocol;

use super::admission::{DRAIN_TEXT, STOP_TEXT};
use super::sessions::Mailbox;
use super::{Broker, random};
use crate::lock::lock;

impl Broker {
    /// Opens the session of a new client of either AMQP version.
    pub fn open_session(&self, peer: Peer) -> (AmqpSession, Arc<Mailbox>) {
        let (client, mailbox) = self.open_client(peer, Protocol::Amqp091, self.session_options());
        (
            AmqpSession::new(client, Some(Amqp10Session::boxed)),
            mailbox,
        )
    }

    /// Registers a new client. The caller creates its protocol's session from the result.
    pub fn open_client(
        &self,
        peer: Peer,
        protocol: Protocol,
        options: &Arc<SessionOptions>,
    ) -> (Client, Arc<Mailbox>) {
        let (id, mailbox) = self.sessions.open(self.lane().node());
        self.gauges.connection_opened();
        self.send_initial_events(&mailbox);
        let mut options = Arc::clone(options);
        let name = self.cluster_name();
        // MQTT and STOMP do not send the name, so their clients need no copy of the options.
        if !matches!(protocol, Protocol::Mqtt | Protocol::Stomp) && *options.cluster_name != name {
            Arc::make_mut(&mut options).cluster_name = name.into();
        }
        let client = Client::new(options, protocol, id, peer, self.now(), session_seed());
        (client, mailbox)
    }

    /// Notifies a new session if an alarm is active, or if the node is not accepting clients.
    pub(super) fn send_initial_events(&self, mailbox: &Mailbox) {
        // The event is queued under the lock, so that the end of the alarm arrives after it.
        self.resources.with_alarms(|alarms| {
            if let Some(reason) = alarms.blocking_reason() {
                mailbox.put([Event::Blocked(Some(reason))]);
            }
        });
        if let Some(text) = self.admission.refusal() {
            mailbox.put([close_event(text)]);
        }
    }

    /// Records the protocol of a new client's port. A client whose TLS or WebSocket handshake has
    /// outlasted that port is closed.
    pub fn assign_protocol(&self, mailbox: &Mailbox, protocol: OptionalProtocol) {
        mailbox.set_protocol(protocol);
        if lock(&self.admission.disabled).contains(&protocol) {
            mailbox.put([disabled_event(protocol)]);
        }
    }

    /// Disabling a protocol closes all its sessions, including those that open later.
    pub fn set_protocol_enabled(&self, protocol: OptionalProtocol, is_enabled: bool) {
        if is_enabled {
            lock(&self.admission.disabled).remove(&protocol);
        } else {
            lock(&self.admission.disabled).insert(protocol);
            self.sessions
                .put_to_protocol(protocol, &disabled_event(protocol));
        }
    }

    /// Frees the connection slot of a session that is over.
    pub fn session_closed(self: &Arc<Self>, session: &mut impl ClientSession) {
        let id = session.id();
        self.count_discards(&session.take_counters().discards);
        self.close_after_outcomes(id, session.unconfirmed_batches());
        self.gauges.connection_closed();
        // Later events find no session.
        for cleanup in orphans::of_session(&self.topology(), id) {
            self.node_tasks.note(NodeTask::Cleanup(cleanup));
        }
    }

    /// Starts to accept clients, up to this number.
    pub fn begin_serving(&self, clients_max: usize) {
        self.admission.start(clients_max);
    }

    /// Announces that the node is about to stop, so that readiness checks send clients elsewhere.
    pub fn begin_leaving(&self) {
        self.admission.leave();
    }

    /// Closes all sessions, including those that open later. Workers of ordered groups first get up
    /// to `millis` to finish.
    pub fn begin_stop(&self, millis: u64) {
        self.admission.stop();
        self.close_all(STOP_TEXT, millis);
    }

    fn close_all(&self, text: &str, millis_max: u64) {
        let millis = millis_max.min(self.config.channels.worker_finish_seconds * 1000);
        let text = Arc::from(text);
        *lock(&self.admission.closing) = Some(Arc::downgrade(&text));
        self.sessions.put_all(&Event::Finish { text, millis });
    }

    /// The number of connections that a drain has yet to close.
    pub(crate) fn undrained_sessions(&self) -> usize {
        if self.admission.refusal().is_none() {
            return self.sessions.count();
        }
        let closing = lock(&self.admission.closing);
        closing.as_ref().map_or(0, std::sync::Weak::strong_count)
    }

    /// Enters or leaves maintenance mode, in which clients must use other nodes.
    pub fn set_draining(&self, draining: bool) {
        if self.admission.set_draining(draining) {
            tracing::info!("entering maintenance mode: closing client connections");
            self.close_all(DRAIN_TEXT, u64::MAX);
        }
    }

    /// Like [`Self::set_draining`], but only until the node restarts.
    pub(crate) fn set_suspended(&self, suspended: bool) {
        self.admission.set_suspended(suspended);
        if suspended {
            tracing::info!("entering maintenance mode: closing client connections");
            self.close_all(DRAIN_TEXT, u64::MAX);
        }
    }

    /// Whether the node accepts clients.
    pub fn serves(&self) -> bool {
        self.is_running() && self.admission.refusal().is_none()
    }

    /// Whether the node has started, and is not about to stop.
    pub fn is_running(&self) -> bool {
        self.admission.is_running()
    }

    /// Whether one more client would be refused.
    pub fn is_full(&self) -> bool {
        self.free_connection_slots() == 0
    }

    /// The number of further clients that may connect.
    pub fn free_connection_slots(&self) -> usize {
        self.admission.free_slots(self.sessions.count())
    }

    pub fn clients_max(&self) -> usize {
        self.admission.clients_max()
    }
}

fn close_event(text: &str) -> Event {
    Event::Close { text: text.into() }
}

fn disabled_event(protocol: OptionalProtocol) -> Event {
    close_event(&format!("{} was disabled on this node", protocol.name()))
}

pub(super) fn session_seed() -> u128 {
    u128::from(random()) << 64 | u128::from(random())
}
