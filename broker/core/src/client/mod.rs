//! The parts of a client connection that all protocols share (decision 0120).
//!
//! A protocol's session holds a [`Client`] and implements `Handler`, which reads and writes its
//! packets. That makes it a [`ClientSession`], which the server and the simulator drive.
//!
//! Invariants:
//! - no input causes a panic, and every queue is bounded;
//! - all resources of a session are released when its connection ends, for any reason;
//! - a protocol never decides a login or a permission itself.

mod attempt;
mod busy_channels;
mod channel;
pub(crate) mod channel_limit;
mod deliveries;
mod events;
mod finish;
mod gates;
mod handler;
mod heartbeat;
mod info;
mod lifecycle;
mod lifecycle_events;
mod login;
pub(crate) mod memory_budget;
mod operations;
mod options;
mod outbox;
mod pause;
mod read_ahead;
mod renewal;
mod review;
mod steps;
mod stream_arguments;
pub(crate) mod stream_filters;
mod subscribe;
mod timers;
mod traced;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::BytesMut;
use warren_cluster_core::ids::Instant;

use self::gates::Lookups;
use self::heartbeat::Heartbeat;
use self::lifecycle_events::EventState;
use self::login::{Admitted, PendingLogin};
use self::memory_budget::Buffered;
use self::pause::DeliveryPause;
use self::read_ahead::ReadAhead;
use crate::auth::sasl::Mechanism;
use crate::endpoint::{Endpoint, Peer};
use crate::ids::{SessionId, Token};
use crate::operations::Control;
use crate::protocol::Protocol;

pub(crate) use self::channel::Channel;
pub use self::channel_limit::ChannelLimit;
pub(crate) use self::deliveries::{Encoder, Outgoing};
pub(crate) use self::handler::{Cause, Handler};
pub use self::info::{
    ChannelInfo, LinkInfo, PublisherInfo, SessionInfo, State, StreamInfo, SubscriptionInfo,
    Suspension,
};
pub(crate) use self::lifecycle::{Lifecycle, Phase};
pub use self::lifecycle_events::TlsDetails;
pub(crate) use self::login::{Details, EntryError, EntryRefusal, Proof};
pub use self::memory_budget::MemoryBudget;
pub(crate) use self::operations::Started;
pub use self::options::SessionOptions;
pub use self::outbox::{BY_REFERENCE_BYTES, Outbox};
pub(crate) use self::read_ahead::{Ahead, Behind, Deferred, publish_overtaken};
pub use self::steps::ClientSession;
pub(crate) use self::subscribe::Subscribe;
pub use self::traced::{Direction, Traced, TracedPacket};
pub(crate) use crate::auth::need::{Need, OwnedNeed};
pub(crate) use crate::endpoint::consumer::deliver::Admission;

/// The RabbitMQ version that the server reports. Clients select features by it.
pub(crate) const RABBITMQ_VERSION: &str = "4.3.0";

/// The state of a connection that does not depend on its protocol.
pub struct Client<P = ()> {
    pub(crate) endpoint: Endpoint,
    pub(crate) options: Arc<SessionOptions>,
    pub(crate) phase: Phase,
    pub(crate) heartbeat: Heartbeat,
    pub(crate) buffered: Buffered,
    pub(crate) outbox: Outbox,
    pub(crate) deliveries: VecDeque<Outgoing>,
    /// The protocol's own state that all its channels need.
    pub(crate) wire: P,
    protocol: Protocol,
    is_websocket: bool,
    /// The details of the login, once the client has entered a vhost.
    login: Option<Box<Admitted>>,
    event_state: Option<Box<EventState>>,
    pause: Option<Box<DeliveryPause>>,
    finish: Option<Box<finish::Finish>>,
    busy: Option<Box<busy_channels::BusyChannels>>,
    lookups: Option<Box<Lookups>>,
    read_ahead: Option<Box<ReadAhead>>,
    /// The bytes of all [`Outgoing::Reply`] entries, which no credit window limits.
    reply_bytes: usize,
    operations: BTreeMap<Token, Box<Control>>,
    /// The number of pending deletions of the connection's exclusive queues, by their token.
    leaving: Box<[(Token, usize)]>,
    /// The time of the last input or event.
    active: Instant,
    /// Whether the connection counts towards a limit, and is therefore reported to the other nodes.
    is_counted: bool,
    is_released: bool,
    next_incarnation: u32,
}

impl Client {
    /// The state of a new connection. `seed` must come from the system's random generator, because
    /// generated names and reply addresses are derived from it and must not be guessable.
    #[must_use]
    pub fn new(
        options: Arc<SessionOptions>,
        protocol: Protocol,
        id: SessionId,
        peer: Peer,
        now: Instant,
        seed: u128,
    ) -> Self {
        let deadline = now.plus_millis(options.handshake_timeout_ms);
        Self {
            endpoint: Endpoint::new(Arc::clone(&options.endpoint), id, peer, seed),
            options,
            phase: Phase::Handshake(Box::new(PendingLogin::new(deadline))),
            heartbeat: Heartbeat::new(now),
            buffered: Buffered::default(),
            outbox: Outbox::default(),
            deliveries: VecDeque::new(),
            wire: (),
            protocol,
            is_websocket: false,
            login: None,
            event_state: None,
            pause: None,
            finish: None,
            busy: None,
            lookups: None,
            read_ahead: None,
            reply_bytes: 0,
            operations: BTreeMap::new(),
            leaving: Box::default(),
            active: now,
            is_counted: false,
            is_released: false,
            next_incarnation: 0,
        }
    }

    /// Adds a protocol's own state.
    pub(crate) fn with<P>(self, wire: P) -> Client<P> {
        Client {
            wire,
            endpoint: self.endpoint,
            options: self.options,
            phase: self.phase,
            heartbeat: self.heartbeat,
            buffered: self.buffered,
            outbox: self.outbox,
            deliveries: self.deliveries,
            protocol: self.protocol,
            is_websocket: self.is_websocket,
            login: self.login,
            event_state: self.event_state,
            pause: self.pause,
            finish: self.finish,
            busy: self.busy,
            lookups: self.lookups,
            read_ahead: self.read_ahead,
            reply_bytes: self.reply_bytes,
            operations: self.operations,
            leaving: self.leaving,
            active: self.active,
            is_counted: self.is_counted,
            is_released: self.is_released,
            next_incarnation: self.next_incarnation,
        }
    }
}

impl<P> Client<P> {
    /// Moves a connection that has consumed no input to another protocol. It keeps its deadline,
    /// its certificate and any alarm. `self` must not be used afterwards.
    pub(crate) fn hand_over(&mut self, protocol: Protocol) -> Client {
        let (options, Endpoint { id, peer, .. }) = (Arc::clone(&self.options), &self.endpoint);
        let mut next = Client::new(options, protocol, *id, *peer, self.active, 0);
        std::mem::swap(&mut next.endpoint, &mut self.endpoint);
        std::mem::swap(&mut next.phase, &mut self.phase);
        next.is_websocket = self.is_websocket;
        next.event_state = self.event_state.take();
        next
    }

    /// Whether the handshake is complete, and neither side has begun to close.
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open)
    }

    /// Whether the session has begun to release its resources.
    pub(crate) fn is_released(&self) -> bool {
        self.is_released
    }

    /// The SASL mechanisms that this client may choose from.
    pub(crate) fn mechanisms(&self) -> impl Iterator<Item = Mechanism> {
        let all = self.options.mechanisms.iter().copied();
        // A trusted client has no credentials to send.
        all.filter(|it| self.endpoint.peer.tls || *it != Mechanism::External)
            .chain(self.logs_in_trusted().then_some(Mechanism::Anonymous))
    }

    /// Whether the driver has vouched for this client, and its login is still pending.
    pub(crate) fn logs_in_trusted(&self) -> bool {
        matches!(&self.phase, Phase::Handshake(it) if it.trusted.is_some())
    }

    /// Returns a new incarnation, which distinguishes a channel from others with the same number.
    pub(crate) fn incarnation(&mut self) -> u32 {
        self.next_incarnation = self.next_incarnation.wrapping_add(1);
        self.next_incarnation
    }

    /// The buffer for small packets.
    #[inline]
    pub(crate) fn out(&mut self) -> &mut BytesMut {
        self.outbox.tail()
    }

    /// Whether the outbox can take another delivery.
    #[inline]
    pub(crate) fn has_room(&self) -> bool {
        self.outbox.len() < self.options.outbox_bytes
    }
}
