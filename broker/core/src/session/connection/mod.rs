//! The connection level of AMQP 0-9-1, and the state that all channels of a connection share.

mod close;
mod flow;
pub(super) mod frames;
pub(super) mod handshake;
pub(super) mod heartbeat;
mod lifecycle_events;
pub(super) mod outbox;
mod pause;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::vec::IntoIter;

use bytes::{Bytes, BytesMut};

use self::outbox::Outbox;
use super::options::SessionOptions;
use super::publish::memory_budget::Buffered;
use crate::auth;
use crate::dispatch::reply_address::ReplyAddress;
use crate::endpoint::{Endpoint, Peer};
use crate::ids::{SessionId, Token};
use crate::operations::Control;
use crate::shard::effect::Delivered;

/// The details of the handshake that statistics and events report.
#[derive(Debug)]
pub(crate) struct Login {
    pub(crate) mechanism: &'static str,
    /// As it sent them: a fraction of the memory that they take decoded.
    pub(crate) client_properties: Bytes,
    /// The open channels that other nodes know of, of a connection that counts.
    pub(crate) channels_told: Option<u32>,
}

/// Output that must keep its order among the deliveries.
#[derive(Debug)]
pub(crate) enum Outgoing {
    /// Stands for the channel's deliveries that waited for its shared prefetch limit.
    Resume { channel: u16 },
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
pub(crate) struct ConnectionState {
    pub(crate) endpoint: Endpoint,
    pub(crate) options: Arc<SessionOptions>,
    /// `None` until connection.open.
    pub(crate) login: Option<Box<Login>>,
    /// A login that somebody else has to check.
    pub(crate) unchecked: Option<Box<auth::Login>>,
    pub(crate) frame_max: u32,
    pub(crate) channel_max: u16,
    pub(crate) cancel_notify: bool,
    /// The client understands `connection.blocked`.
    pub(crate) blocked_notify: bool,
    /// `connection.blocked` was sent, and `connection.unblocked` not yet.
    pub(crate) blocked_sent: bool,
    pub(crate) buffered: Buffered,
    pub(crate) outbox: Outbox,
    pub(crate) deliveries: VecDeque<Outgoing>,
    pause: Option<Box<pause::DeliveryPause>>,
    /// Bytes of [`Outgoing::Reply`]: the only ones that no window bounds.
    pub(crate) reply_bytes: usize,
    /// Channels with confirms to tell.
    pub(crate) unconfirmed: Vec<u16>,
    /// Channels that wait for their publishes.
    pub(crate) awaiting: Vec<u16>,
    /// Channels that have asked another node in this turn.
    pub(crate) catching_up: Vec<u16>,
    /// Operations whose channel is gone; they go on to their end.
    pub(crate) orphans: Vec<(Token, Box<Control>)>,
    /// What the connection had of its own and is on its way out: one for each answer to come.
    pub(crate) leaving: Vec<Token>,
    /// Consumers that end as soon as their shard has said that no more comes.
    pub(crate) ending: BTreeMap<Token, u32>,
    /// A channel.close-ok was not written yet when something was last read.
    pub(crate) says_close_ok: bool,
    /// A reply consumer came or went since the driver last asked.
    pub(crate) replies_changed: bool,
    /// The connection counts towards a limit: other nodes are told of it.
    pub(crate) is_counted: bool,
    next_incarnation: u32,
}

impl ConnectionState {
    pub(crate) fn new(options: Arc<SessionOptions>, id: SessionId, peer: Peer, seed: u128) -> Self {
        Self {
            endpoint: Endpoint::new(Arc::clone(&options.endpoint), id, peer, seed),
            login: None,
            unchecked: None,
            frame_max: warren_protocol::limits::FRAME_MAX_BYTES_BEFORE_TUNE,
            channel_max: options.channel_max,
            cancel_notify: false,
            blocked_notify: false,
            blocked_sent: false,
            buffered: Buffered::default(),
            outbox: Outbox::default(),
            deliveries: VecDeque::new(),
            pause: None,
            reply_bytes: 0,
            unconfirmed: Vec::new(),
            awaiting: Vec::new(),
            catching_up: Vec::new(),
            orphans: Vec::new(),
            leaving: Vec::new(),
            ending: BTreeMap::new(),
            says_close_ok: false,
            replies_changed: false,
            is_counted: false,
            next_incarnation: 0,
            options,
        }
    }

    /// Tells a channel from a later one of the same number.
    pub(crate) fn incarnation(&mut self) -> u32 {
        self.next_incarnation = self.next_incarnation.wrapping_add(1);
        self.next_incarnation
    }

    /// Where method frames are written.
    #[inline]
    pub(crate) fn out(&mut self) -> &mut BytesMut {
        self.outbox.tail()
    }
}
