//! What a session is told once: limits and names. Each limit has its unit in its name or doc.

use core::net::IpAddr;
use std::sync::{Arc, OnceLock};

use warren_protocol::limits::{
    CHANNEL_MAX_DEFAULT, FRAME_MAX_BYTES_DEFAULT, HEARTBEAT_SECONDS_DEFAULT,
};

use crate::auth::Authenticator;
use crate::auth::sasl::Mechanism;
use crate::dispatch::publish_quotas::PublishQuotas;
use crate::session::Interceptors;
use crate::session::room::Room;
use crate::shard::input::Window;

/// The same for all sessions of a node.
#[derive(Clone, Debug)]
pub struct SessionOptions {
    /// Bytes of a whole frame that we offer at most.
    pub frame_max: u32,
    /// Channels open at once that we offer at most.
    pub channel_max: u16,
    /// Seconds that we propose; the client's choice rules. 0 is off.
    pub heartbeat: u16,
    /// For all of the handshake.
    pub handshake_timeout_ms: u64,
    /// How long a closing connection waits for the client (and for unfinished publishes).
    pub close_timeout_ms: u64,
    /// Bytes of one body.
    pub max_message_size: u64,
    /// 0 is no limit.
    pub consumer_max_per_channel: u32,
    /// The prefetch count of consumers on a channel without `basic.qos`. 0 is no limit.
    pub default_prefetch: u16,
    /// The shared prefetch count of a channel without `basic.qos`. 0 is no limit.
    pub default_global_prefetch: u16,
    /// Whether `basic.nack` counts towards the delivery limit, unless a policy decides that.
    pub counts_nack: bool,
    /// `None` if no interceptor is enabled.
    pub interceptors: Option<Interceptors>,
    /// Publishes without an outcome, beyond which nothing is read.
    pub in_flight_bytes_max: usize,
    /// Frames that wait for an operation of their channel, beyond which nothing is read.
    pub held_bytes_max: usize,
    /// Bodies of which only a part has come, over all channels of a connection.
    pub content_bytes_max: usize,
    /// The same over all connections of the node.
    pub room: Arc<Room>,
    /// Publishes and acknowledgements of transactions that are not committed, a connection.
    pub transaction_bytes_max: usize,
    /// Deliveries are encoded while less than this is unsent.
    pub outbox_bytes: usize,
    /// What a shard may hand to a consumer before the session says that it has written some.
    pub window: Window,
    /// Warren's own version.
    pub version: Arc<str>,
    pub cluster_name: Arc<str>,
    /// What `connection.start` says of this server, encoded by the first session.
    pub server_properties: OnceLock<Vec<u8>>,
    /// Users that can only connect from this machine.
    pub loopback_users: Vec<String>,
    pub channel_limit: Option<Arc<super::channel_limit::ChannelLimit>>,
    /// How clients may log in.
    pub mechanisms: Vec<Mechanism>,
    /// Who checks logins; sessions do it by themselves without one.
    pub authenticator: Option<Arc<dyn Authenticator>>,
    /// What the node's publishers have on their way.
    pub shares: Arc<PublishQuotas>,
    /// Milliseconds since 1970, for what is only told.
    pub clock: fn() -> u64,
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self {
            frame_max: FRAME_MAX_BYTES_DEFAULT,
            channel_max: CHANNEL_MAX_DEFAULT,
            heartbeat: HEARTBEAT_SECONDS_DEFAULT,
            handshake_timeout_ms: 10_000,
            close_timeout_ms: 10_000,
            max_message_size: 16 * 1024 * 1024,
            consumer_max_per_channel: 0,
            default_prefetch: 0,
            default_global_prefetch: 0,
            counts_nack: false,
            interceptors: None,
            in_flight_bytes_max: 4 * 1024 * 1024,
            held_bytes_max: 1024 * 1024,
            content_bytes_max: 256 * 1024 * 1024,
            room: Arc::new(Room::new(256 * 1024 * 1024)),
            transaction_bytes_max: 256 * 1024 * 1024,
            outbox_bytes: 256 * 1024,
            window: Window {
                messages: 2048,
                bytes: 256 * 1024,
            },
            version: Arc::from(env!("CARGO_PKG_VERSION")),
            cluster_name: Arc::from("warren"),
            server_properties: OnceLock::new(),
            loopback_users: vec!["guest".to_owned()],
            mechanisms: Mechanism::USUAL.into(),
            authenticator: None,
            channel_limit: None,
            shares: Arc::default(),
            clock: || 0,
        }
    }
}

/// Who is at the other end of the socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Peer {
    pub address: IpAddr,
    pub port: u16,
    pub tls: bool,
}
