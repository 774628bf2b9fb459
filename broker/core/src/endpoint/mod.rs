//! Producers and consumers, independent of any wire protocol.
//!
//! A session translates its protocol into calls of three types:
//! - `Endpoint`, one per session: permissions, flow control, batches in flight and holders;
//! - `Producer`, one per channel: routes messages and writes them into batches;
//! - `Consumers`, one per channel: subscriptions, gets, delivery tags and credit.
//!
//! A channel here is any numbered part of a session; a protocol without channels uses one.
//! [`internal::InternalSession`] is the smallest complete user of this layer, and client
//! connections are the other.
//!
//! Invariants:
//! - this layer reads and writes no frames. Properties are in the stored format, and errors carry
//!   AMQP 0-9-1 reply codes, which another protocol maps to its own;
//! - a session ends every call from its driver with `Endpoint::end_step`.

pub(crate) mod consumer;
pub(crate) mod context;
pub mod counters;
pub mod event;
pub(crate) mod external;
pub(crate) mod flow;
pub mod internal;
mod options;
pub(crate) mod permissions;
pub(crate) mod producer;
mod random;
pub mod rejections;
pub(crate) mod remote_lookup;
pub mod spans;
mod trace;

use core::net::IpAddr;
use std::sync::Arc;

use warren_cluster_core::ids::ShardId;
use warren_protocol::ShortString;

use self::consumer::holders::HolderTable;
use self::consumer::requeue::WatchedRequeue;
use self::consumer::stream::StreamWork;
use self::context::StepContext;
use self::counters::SessionCounters;
use self::flow::Flow;
use self::flow::dead_letter_backlog::SAMPLE_WEIGHT;
use self::flow::queue_length::Backpressure;
use self::flow::quotas::SessionQuotas;
use self::permissions::Principal;
use self::producer::refusals::MissedNode;
use self::producer::routing::Routing;
use self::random::Random;
use crate::dispatch::publish::Publisher;
use crate::dispatch::publish_quotas::PublisherKey;
use crate::dispatch::settle::SettleRuns;
use crate::dispatch::work::Work;
use crate::ids::{SessionId, Token};
use crate::shard::input::Input;

pub use self::context::{Env, ReplyDirectory};
pub use self::options::EndpointOptions;
pub use self::producer::interceptors::Interceptors;

/// The client's network address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Peer {
    pub address: IpAddr,
    pub port: u16,
    pub tls: bool,
}

/// The state that all producers and consumers of one session share.
pub struct Endpoint {
    pub(crate) id: SessionId,
    pub(crate) options: Arc<EndpointOptions>,
    pub(crate) peer: Peer,
    /// The user and the vhost. They grant no permissions until [`Endpoint::open`].
    pub(crate) principal: Principal,
    pub(crate) flow: Flow,
    pub(crate) quotas: Option<Box<SessionQuotas>>,
    pub(crate) publisher: Publisher,
    pub(crate) settles: SettleRuns,
    pub(crate) holders: HolderTable,
    pub(crate) random: Random,
    routing: Option<Box<Routing>>,
    /// The state of `slow-publish` back-pressure. It is allocated on first use, because few
    /// sessions publish to a queue that slows them.
    backpressure: Option<Box<Backpressure>>,
    /// The total weight of the publishes that remain until the next check for a backlog of dead
    /// letters.
    until_sample: u32,
    /// The nodes whose transient queues have missed publishes, with at most one entry per node and
    /// incarnation.
    missed: Vec<MissedNode>,
    /// It is set only while messages for a recent-history exchange are in flight.
    history_batches: Option<Box<producer::histories::HistoryBatches>>,
    /// The client has asked to close the session.
    is_draining: bool,
    counters: Option<Box<SessionCounters>>,
    watched: Option<Box<WatchedRequeue>>,
    next_token: u64,
    /// The pending work of stream consumers. It is set only during a step in which one has changed.
    streams: Option<Box<StreamWork>>,
}

impl Endpoint {
    /// Creates a session's endpoint. `seed` must be unpredictable, because generated names and
    /// reply addresses derive from it.
    #[must_use]
    pub fn new(options: Arc<EndpointOptions>, id: SessionId, peer: Peer, seed: u128) -> Self {
        Self {
            id,
            peer,
            principal: Principal::default(),
            flow: Flow::default(),
            quotas: None,
            publisher: Publisher::new(options.in_flight_bytes_max),
            settles: SettleRuns::default(),
            holders: HolderTable::default(),
            random: Random::new(seed),
            routing: None,
            backpressure: None,
            until_sample: SAMPLE_WEIGHT,
            missed: Vec::new(),
            history_batches: None,
            is_draining: false,
            counters: None,
            watched: None,
            next_token: 0,
            streams: None,
            options,
        }
    }

    /// Starts to act for an authenticated user.
    pub(crate) fn open(&mut self, principal: Principal) {
        let user: Arc<str> = match principal.realm() {
            Some(realm) => format!("{realm}:{}", principal.user).into(),
            None => Arc::clone(&principal.user),
        };
        let publishing = PublisherKey::new(&self.options.shares, &user, &principal.vhost);
        self.publisher.publish_as(publishing);
        self.principal = principal;
    }

    #[inline]
    pub(crate) fn vhost_name(&self) -> &str {
        &self.principal.vhost
    }

    /// A new request id. [`channel_of`] finds the channel when the response arrives.
    pub(crate) fn token(&mut self, channel: u16) -> Token {
        self.next_token += 1;
        Token(self.next_token << 16 | u64::from(channel))
    }

    /// Sends a request to a shard's leader, after any earlier settlements.
    pub(crate) fn request(&mut self, shard: ShardId, input: Input, work: &mut Work) {
        self.settles.flush(work);
        work.request(shard, input);
    }

    /// Hands the open batches and settlements to the driver.
    #[inline]
    pub(crate) fn end_step(&mut self, cx: &mut StepContext<'_, '_>) {
        self.publisher.flush(cx.work);
        self.settles.flush(cx.work);
        if self.streams.is_some() {
            self.flush_streams(cx.work);
        }
        if self.publisher.is_slowed() {
            self.schedule_full_report(cx.now);
        }
    }

    /// Removes all holders. Their shards requeue the unacknowledged messages as failed deliveries.
    pub(crate) fn release(&mut self, work: &mut Work) {
        self.settles.flush(work);
        let mut shards: Vec<ShardId> = self.holders.iter().map(|it| it.shard).collect();
        shards.sort_unstable();
        shards.dedup();
        for shard in shards {
            work.request(shard, Input::SessionEnded { session: self.id });
        }
        self.holders.clear();
        self.routing = None;
    }

    /// Whether [`Endpoint::trim`] would free memory.
    pub(crate) fn is_trimmable(&self) -> bool {
        self.routing.is_some()
    }

    /// Frees the caches of an idle session.
    pub(crate) fn trim(&mut self) {
        self.publisher.trim();
        self.routing = None;
    }
}

/// The channel that sent the request with this token.
pub(crate) fn channel_of(token: Token) -> u16 {
    (token.0 & 0xffff) as u16
}

/// Converts a name that is known to fit into 255 bytes.
pub(crate) fn short(bytes: &[u8]) -> ShortString {
    ShortString::try_from(&bytes[..bytes.len().min(255)]).unwrap_or_default()
}
