//! The limits and settings of AMQP 0-9-1 connections.

use std::sync::{Arc, OnceLock};

use warren_protocol::limits::{
    CHANNEL_MAX_DEFAULT, FRAME_MAX_BYTES_DEFAULT, HEARTBEAT_SECONDS_DEFAULT,
};

use super::channel::limit::ChannelLimit;
use super::publish::memory_budget::MemoryBudget;
use crate::auth::Authenticator;
use crate::auth::sasl::Mechanism;
use crate::endpoint::EndpointOptions;

/// The same for all sessions of a node.
#[derive(Clone, Debug)]
pub struct SessionOptions {
    pub endpoint: Arc<EndpointOptions>,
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
    /// 0 is no limit.
    pub consumer_max_per_channel: u32,
    /// The prefetch count of consumers on a channel without `basic.qos`. 0 is no limit.
    pub default_prefetch: u16,
    /// The shared prefetch count of a channel without `basic.qos`. 0 is no limit.
    pub default_global_prefetch: u16,
    /// Frames that wait for an operation of their channel, beyond which nothing is read.
    pub held_bytes_max: usize,
    /// Bodies of which only a part has come, over all channels of a connection.
    pub content_bytes_max: usize,
    /// The same over all connections of the node.
    pub memory_budget: Arc<MemoryBudget>,
    /// Publishes and acknowledgements of transactions that are not committed, a connection.
    pub transaction_bytes_max: usize,
    /// Deliveries are encoded while less than this is unsent.
    pub outbox_bytes: usize,
    /// A session pauses its consumers if this many bytes arrive while deliveries are waiting.
    pub unwritten_bytes_max: usize,
    /// It does not while at most this many batches of deliveries wait, because credit bounds each.
    pub unwritten_deliveries_min: usize,
    /// Warren's own version.
    pub version: Arc<str>,
    pub cluster_name: Arc<str>,
    /// What `connection.start` says of this server, encoded by the first session.
    pub server_properties: OnceLock<Vec<u8>>,
    /// Users that can only connect from this machine.
    pub loopback_users: Vec<String>,
    pub channel_limit: Option<Arc<ChannelLimit>>,
    /// How clients may log in.
    pub mechanisms: Vec<Mechanism>,
    /// Who checks logins; sessions do it by themselves without one.
    pub authenticator: Option<Arc<dyn Authenticator>>,
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self {
            endpoint: Arc::default(),
            frame_max: FRAME_MAX_BYTES_DEFAULT,
            channel_max: CHANNEL_MAX_DEFAULT,
            heartbeat: HEARTBEAT_SECONDS_DEFAULT,
            handshake_timeout_ms: 10_000,
            close_timeout_ms: 10_000,
            consumer_max_per_channel: 0,
            default_prefetch: 0,
            default_global_prefetch: 0,
            held_bytes_max: 1024 * 1024,
            content_bytes_max: 256 * 1024 * 1024,
            memory_budget: Arc::new(MemoryBudget::new(256 * 1024 * 1024)),
            transaction_bytes_max: 256 * 1024 * 1024,
            outbox_bytes: 256 * 1024,
            unwritten_bytes_max: 2 * 1024 * 1024,
            unwritten_deliveries_min: 32,
            version: Arc::from(env!("CARGO_PKG_VERSION")),
            cluster_name: Arc::from("warren"),
            server_properties: OnceLock::new(),
            loopback_users: vec!["guest".to_owned()],
            mechanisms: Mechanism::USUAL.into(),
            authenticator: None,
            channel_limit: None,
        }
    }
}
