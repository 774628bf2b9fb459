//! The session of an MQTT 3.1, 3.1.1 or 5 connection (decision 0123).
//!
//! A publish goes to a topic exchange. A client has one queue, with one binding per subscription.
//! Everything else that outlives the connection is in the stores of [`crate::shard::mqtt`].
//!
//! | step | files |
//! |---|---|
//! | connecting | `input.rs`, `login.rs`, `imported.rs`, `ownership.rs` |
//! | publishing | `publish.rs`, `confirms.rs` |
//! | subscribing | `subscribe.rs`, `reconcile.rs`, `subscriptions.rs`, `fence.rs`, `cleanup.rs` |
//! | subscriptions without a permission | `suspended.rs` |
//! | messages that expire in the connection | `expiry.rs` |
//! | delivering | `deliver.rs`, `unmatched.rs`, `retained.rs`, `window.rs`, `acknowledge.rs` |
//! | conversion to and from AMQP | `keys.rs`, `convert.rs`, `migrated.rs` |
//! | bans, traces and lists for operators | `rules.rs`, `trace.rs`, `inspect.rs` |
//!
//! Invariant: in steady state, a message at QoS 0 or 1 causes no allocation in this module, unless
//! its topic is long or contains a dot, or it has many user properties.

mod acknowledge;
mod cleanup;
mod confirms;
mod convert;
mod deliver;
mod expiry;
mod failure;
mod fence;
mod handler;
mod imported;
mod input;
pub mod inspect;
mod keys;
mod login;
pub mod migrated;
mod options;
mod ownership;
mod publish;
mod reconcile;
mod retained;
mod rules;
mod subscribe;
pub(crate) mod subscriptions;
mod suspended;
mod trace;
mod unmatched;
mod window;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_protocol::mqtt::{PACKET_BYTES_MAX, Packet, Version};

use self::acknowledge::StepLog;
use self::confirms::Unconfirmed;
use self::convert::Buffers;
use self::failure::Failure;
use self::input::PartialPacket;
use self::login::Handshake;
use self::ownership::Ownership;
use self::reconcile::Reconciliation;
use self::retained::RetainedReader;
use self::subscriptions::SubscriptionTable;
use self::suspended::Suspended;
use self::trace::Tap;
use self::unmatched::Unmatched;
use self::window::SendWindow;
use crate::client::{Channel, Client};
use crate::endpoint::context::StepContext;
use crate::ids::QueueId;
use crate::topology::Vhost;

pub use self::options::MqttTransport;
pub use crate::options::MqttOptions;

const CHANNEL: u16 = 1;

/// The terms of a connection, which CONNECT and CONNACK fix.
struct Terms {
    version: Version,
    client_id: Arc<str>,
    /// Identifies this client's own messages, for the No Local option.
    client_hash: u64,
    /// The session's queue and its QoS 2 state are replicated.
    is_persistent: bool,
    is_bridge: bool,
    /// The largest packet that the client accepts.
    packet_bytes_max: usize,
    /// The maximum number of unacknowledged deliveries.
    in_flight_max: u16,
    /// The maximum number of topic aliases in deliveries.
    aliases_max: u16,
}

/// An MQTT connection without its socket. Drivers use it as a [`crate::client::ClientSession`].
pub struct MqttSession {
    client: Client,
    channel: Channel,
    options: Arc<MqttOptions>,
    terms: Terms,
    /// The state until CONNACK is written.
    handshake: Option<Box<Handshake>>,
    ownership: Option<Ownership>,
    partial: Option<Box<PartialPacket>>,
    /// The current packet is handled before earlier publishes.
    is_overtaking: bool,
    buffers: Option<Box<Buffers>>,
    /// The topic aliases that the client has set for its publishes.
    aliases: BTreeMap<u16, Arc<str>>,
    unconfirmed: Unconfirmed,
    /// The queue of the session. The first subscription creates it.
    queue: Option<QueueId>,
    subscriptions: SubscriptionTable,
    suspended: Option<Box<Suspended>>,
    /// Permissions have changed, and deliveries wait until the subscriptions are checked again.
    must_recheck: bool,
    reconciliation: Option<Box<Reconciliation>>,
    /// The exchanges of the groups that the session has begun to join.
    joining: Vec<Vec<u8>>,
    unmatched: Option<Box<Unmatched>>,
    retained: Option<Box<RetainedReader>>,
    window: SendWindow,
    steps: StepLog,
    /// The error for which the server has closed the connection.
    failure: Option<Box<Failure>>,
    tap: Option<Box<Tap>>,
}

impl MqttSession {
    #[must_use]
    pub fn new(mut client: Client, options: Arc<MqttOptions>) -> Self {
        Self {
            channel: Channel::new(CHANNEL, &mut client),
            client,
            terms: Terms {
                version: Version::V311,
                client_id: Arc::default(),
                client_hash: 0,
                is_persistent: false,
                is_bridge: false,
                packet_bytes_max: PACKET_BYTES_MAX,
                in_flight_max: options::in_flight_max(&options),
                aliases_max: 0,
            },
            options,
            handshake: Some(Box::default()),
            ownership: None,
            partial: None,
            is_overtaking: false,
            buffers: None,
            aliases: BTreeMap::new(),
            unconfirmed: Unconfirmed::default(),
            queue: None,
            subscriptions: SubscriptionTable::default(),
            suspended: None,
            must_recheck: false,
            reconciliation: None,
            joining: Vec::new(),
            unmatched: None,
            retained: None,
            window: SendWindow::default(),
            steps: StepLog::default(),
            failure: None,
            tap: None,
        }
    }

    /// Adds the facts about the socket that select the vhost and restrict the client identifier.
    #[must_use]
    pub fn with_transport(mut self, transport: MqttTransport) -> Self {
        if let Some(handshake) = &mut self.handshake {
            handshake.transport = transport;
        }
        self
    }

    #[inline]
    fn is_v5(&self) -> bool {
        self.terms.version == Version::V5
    }

    #[inline]
    fn send(&mut self, packet: &Packet<'_>) {
        packet.encode(self.terms.version, self.client.out());
    }

    /// Sends a packet of variable size. Returns false if it exceeds the client's limit.
    fn send_if_it_fits(&mut self, packet: &Packet<'_>) -> bool {
        let bytes = packet.to_vec(self.terms.version);
        let fits = bytes.len() <= self.terms.packet_bytes_max;
        if fits {
            self.client.out().extend_from_slice(&bytes);
        }
        fits
    }

    fn vhost<'a>(&self, cx: &mut StepContext<'a, '_>) -> Result<&'a Vhost, Failure> {
        Ok(cx.vhost(&self.client.endpoint, self.options.exchange.as_bytes())?)
    }
}
