//! What the channels of a connection share, and what a turn may use.

use std::collections::VecDeque;
use std::sync::Arc;
use std::vec::IntoIter;

use bytes::{Bytes, BytesMut};
use warren_cluster_core::ids::{Instant, NodeId, ShardId};
use warren_cluster_core::rows::Version;
use warren_protocol::ShortString;

use super::flow::Flow;
use super::gates::Gates;
use super::holders::HolderTable;
use super::internal::Internal;
use super::options::{Peer, SessionOptions};
use super::outbox::Outbox;
use super::pending::SAMPLE_WEIGHT;
use super::random::Random;
use super::refusals::Missed;
use super::requeue::Watched;
use super::tally::SessionTally;
use crate::auth;
use crate::definitions::changes::QueueShards;
use crate::dispatch::publish::Publisher;
use crate::dispatch::reply_address::ReplyAddress;
use crate::dispatch::settle::SettleRuns;
use crate::dispatch::work::Work;
use crate::ids::{Holder, QueueId, SessionId, Token};
use crate::operations::{Actor, Control, NodeIncarnation};
use crate::shard::effect::Delivered;
use crate::shard::input::Input;
use crate::topology::{Topology, Vhost};

/// What a session is shown of the node in each call.
pub struct Env<'a> {
    pub topology: &'a Topology,
    pub replies: &'a dyn ReplyDirectory,
    /// Queue shards of the cluster.
    pub shards: &'a dyn QueueShards,
    /// This node and this start of it.
    pub home: NodeIncarnation,
    /// Until when messages may be routed by this topology: then they wait (rule 10).
    pub definitions_valid_until: Instant,
}

/// Who waits at direct reply-to addresses.
pub trait ReplyDirectory {
    /// Whether a reply consumer stands behind the address now.
    fn alive(&self, address: ReplyAddress) -> bool;

    /// Whether that node can be asked now.
    fn reaches(&self, node: NodeId) -> bool;
}

/// What one call may use.
pub(super) struct Turn<'a, 'e> {
    pub(super) now: Instant,
    pub(super) env: &'a Env<'e>,
    pub(super) work: &'a mut Work,
    /// The session's, once it was asked for.
    pub(super) vhost: Option<&'a Vhost>,
}

impl<'a, 'e> Turn<'a, 'e> {
    /// Whether nothing may be routed by the definitions as this node knows them.
    #[inline]
    pub(super) fn is_stale(&self) -> bool {
        self.now >= self.env.definitions_valid_until
    }

    pub(super) fn new(now: Instant, env: &'a Env<'e>, work: &'a mut Work) -> Self {
        Self {
            now,
            env,
            work,
            vhost: None,
        }
    }
}

/// What the client has told us of itself and agreed to.
#[derive(Debug)]
pub(super) struct Login {
    pub(super) user: Arc<str>,
    pub(super) vhost: Arc<str>,
    pub(super) mechanism: &'static str,
    /// As it sent them: a fraction of the memory that they take decoded.
    pub(super) client_properties: Bytes,
    /// The version of the definitions that it was let in by.
    pub(super) definitions: Version,
    /// The open channels that other nodes know of, of a connection that counts.
    pub(super) channels_told: Option<u32>,
    /// `None` for a client.
    pub(super) internal: Option<Internal>,
}

impl Login {
    /// The client, as operations know it.
    pub(super) fn actor(&self, session: SessionId) -> Actor {
        Actor {
            user: Some(Arc::clone(&self.user)),
            vhost: Arc::clone(&self.vhost),
            session: Some(session),
        }
    }
}

/// Something on its way to the client that has to keep its place among the deliveries.
#[derive(Debug)]
pub(super) enum Pending {
    Messages {
        number: u32,
        messages: IntoIter<Delivered>,
    },
    /// The answer to `basic.cancel`, behind the last delivery.
    CancelOk { channel: u16, number: u32 },
    /// The queue is gone from under a consumer.
    Cancelled { number: u32 },
    /// Its shard hands out no more to a consumer that did not ask for that.
    Ended { number: u32 },
    /// It held a message for longer than these milliseconds.
    Overdue { number: u32, timeout: u64 },
    Reply {
        address: ReplyAddress,
        message: Bytes,
    },
}

/// The state of a connection that is not one channel's.
pub(super) struct Common {
    pub(super) id: SessionId,
    pub(super) options: Arc<SessionOptions>,
    pub(super) peer: Peer,
    /// `None` until connection.open.
    pub(super) login: Option<Box<Login>>,
    /// A login that somebody else has to check.
    pub(super) unchecked: Option<Box<auth::Login>>,
    pub(super) frame_max: u32,
    pub(super) channel_max: u16,
    pub(super) cancel_notify: bool,
    pub(super) flow: Flow,
    pub(super) outbox: Outbox,
    pub(super) publisher: Publisher,
    pub(super) gates: Gates,
    /// The weight of publishes until the next sample for [`super::pending`].
    pub(super) until_sample: u32,
    /// At most one entry per node and incarnation.
    pub(super) missed: Vec<Missed>,
    /// Batches below this number may have been written before cluster version 3.
    pub(super) legacy_batches_end: u64,
    /// The client has sent `connection.close`.
    pub(super) is_draining: bool,
    pub(super) settles: SettleRuns,
    pub(super) holders: HolderTable,
    pub(super) deliveries: VecDeque<Pending>,
    /// Bytes of [`Pending::Reply`]: the only ones that no window bounds.
    pub(super) reply_bytes: usize,
    /// Channels with confirms to tell.
    pub(super) unconfirmed: Vec<u16>,
    /// Channels that wait for their publishes.
    pub(super) awaiting: Vec<u16>,
    /// Channels that have asked another node in this turn.
    pub(super) catching_up: Vec<u16>,
    /// Operations whose channel is gone; they go on to their end.
    pub(super) orphans: Vec<(Token, Box<Control>)>,
    /// What the connection had of its own and is on its way out: one for each answer to come.
    pub(super) leaving: Vec<Token>,
    /// Consumers that end as soon as their shard has said that no more comes.
    pub(super) ending: Vec<(Token, u32)>,
    pub(super) random: Random,
    pub(super) routing: Option<Box<super::routing::Routing>>,
    /// A channel.close-ok was not written yet when something was last read.
    pub(super) says_close_ok: bool,
    /// A reply consumer came or went since the driver last asked.
    pub(super) replies_changed: bool,
    /// The connection counts towards a limit: other nodes are told of it.
    pub(super) is_counted: bool,
    pub(super) tally: Option<Box<SessionTally>>,
    pub(super) watched: Option<Box<Watched>>,
    next_token: u64,
    next_incarnation: u32,
}

impl Common {
    pub(super) fn new(options: Arc<SessionOptions>, id: SessionId, peer: Peer, seed: u128) -> Self {
        Self {
            id,
            peer,
            login: None,
            unchecked: None,
            frame_max: warren_protocol::limits::FRAME_MAX_BYTES_BEFORE_TUNE,
            channel_max: options.channel_max,
            cancel_notify: false,
            flow: Flow::default(),
            outbox: Outbox::default(),
            publisher: Publisher::new(options.in_flight_bytes_max),
            gates: None,
            until_sample: SAMPLE_WEIGHT,
            missed: Vec::new(),
            legacy_batches_end: 0,
            is_draining: false,
            settles: SettleRuns::default(),
            holders: HolderTable::default(),
            deliveries: VecDeque::new(),
            reply_bytes: 0,
            unconfirmed: Vec::new(),
            awaiting: Vec::new(),
            catching_up: Vec::new(),
            orphans: Vec::new(),
            leaving: Vec::new(),
            ending: Vec::new(),
            random: Random::new(seed),
            routing: None,
            says_close_ok: false,
            replies_changed: false,
            is_counted: false,
            tally: None,
            watched: None,
            next_token: 0,
            next_incarnation: 0,
            options,
        }
    }

    /// A number for a question of this channel; the answer finds the channel by it.
    pub(super) fn token(&mut self, channel: u16) -> Token {
        self.next_token += 1;
        Token(self.next_token << 16 | u64::from(channel))
    }

    /// Tells a channel from a later one of the same number.
    pub(super) fn incarnation(&mut self) -> u32 {
        self.next_incarnation = self.next_incarnation.wrapping_add(1);
        self.next_incarnation
    }

    /// Asks a shard's leader; what was settled before goes first.
    pub(super) fn ask(&mut self, shard: ShardId, input: Input, work: &mut Work) {
        self.settles.flush(work);
        work.ask(shard, input);
    }

    /// The vhost that the client opened; empty before.
    #[inline]
    pub(super) fn vhost_name(&self) -> &str {
        let login = self.login.as_deref();
        login.map_or("", |login| &login.vhost)
    }

    /// A holder of this session.
    pub(super) fn holder(&self, number: u32) -> Holder {
        Holder {
            session: self.id,
            number,
        }
    }

    /// Asks the shard to hand out no more to a holder. This channel finds the answer by the token.
    pub(super) fn detach(&mut self, number: u32, channel: u16, work: &mut Work) -> Option<Token> {
        let holding = self.holders.get(number)?;
        let (queue, shard) = (holding.queue, holding.shard);
        let token = self.token(channel);
        let detach = Input::Detach {
            queue,
            holder: self.holder(number),
            token,
        };
        self.ask(shard, detach, work);
        Some(token)
    }

    /// Tells the shard that a holder is gone with all that it held.
    pub(super) fn gone(&mut self, shard: ShardId, queue: QueueId, number: u32, work: &mut Work) {
        let holder = self.holder(number);
        self.ask(shard, Input::Gone { queue, holder }, work);
    }

    /// Where method frames are written.
    #[inline]
    pub(super) fn out(&mut self) -> &mut BytesMut {
        self.outbox.tail()
    }
}

/// The channel that asked with this token.
pub(super) fn channel_of(token: Token) -> u16 {
    (token.0 & 0xffff) as u16
}

/// A short string out of bytes that came as one.
pub(super) fn short(bytes: &[u8]) -> ShortString {
    ShortString::try_from(&bytes[..bytes.len().min(255)]).unwrap_or_default()
}
