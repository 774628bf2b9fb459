//! The ordered list of work items that one step of a session or operation produces.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::rows::{Transaction, WaitFor};

use super::reply_address::ReplyAddress;
use super::wills::WillReview;
use crate::auth::external::Inquiry;
use crate::exception::Exception;
use crate::ids::{SessionId, Token};
use crate::message::MessageParts;
use crate::shard::input::Input;

/// Identifies the receiver of a batch's or a transaction's outcome.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Ticket {
    pub session: SessionId,
    /// The batch's number within its session, or the token of a request.
    pub number: u64,
}

impl Ticket {
    /// The ticket for a session's request.
    #[must_use]
    pub fn of(session: SessionId, token: Token) -> Self {
        let number = token.0;
        Self { session, number }
    }
}

/// A message for a direct reply-to consumer. It is delivered at most once, and never buffered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirectReply {
    pub address: ReplyAddress,
    /// The message, encoded as [`crate::message::MessageParts`].
    pub message: Bytes,
}

/// The version of a reply's encoding between nodes.
const REPLY_VERSION: u8 = 1;

impl DirectReply {
    /// Encodes the reply for the consumer's node. Layout, little endian: version u8, session u64,
    /// channel u16, nonce u64, the message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(19 + self.message.len());
        out.put_u8(REPLY_VERSION);
        out.put_u64_le(self.address.session.0);
        out.put_u16_le(self.address.channel);
        out.put_u64_le(self.address.nonce);
        out.put_slice(&self.message);
        out.freeze()
    }

    /// Reads a reply from another node. Returns `None` if it is malformed.
    #[must_use]
    pub fn decode(mut bytes: Bytes) -> Option<Self> {
        if bytes.try_get_u8().ok()? != REPLY_VERSION {
            return None;
        }
        let address = ReplyAddress {
            session: SessionId(bytes.try_get_u64_le().ok()?),
            channel: bytes.try_get_u16_le().ok()?,
            nonce: bytes.try_get_u64_le().ok()?,
        };
        MessageParts::decode(&bytes)?;
        let message = bytes;
        Some(Self { address, message })
    }
}

/// An operation's result for the audit log, if no changed row shows it.
#[derive(Debug)]
pub struct Ended {
    /// The kind of object, and the action.
    pub action: (&'static str, &'static str),
    pub vhost: Arc<str>,
    pub name: Vec<u8>,
    /// The source exchange of a binding.
    pub source: Option<Vec<u8>>,
    /// The number of removed messages, or the refusal for a missing permission.
    pub result: Result<u64, Exception>,
}

/// A work item. Items for the same shard keep their order.
#[derive(Debug)]
pub enum Item {
    /// Commands for a shard; answered by `Event::Done` with this number.
    Propose {
        shard: ShardId,
        batch: Batch,
        number: u64,
    },
    /// An input for the leader of a shard.
    Request {
        shard: ShardId,
        input: Input,
    },
    /// A transaction for a definitions shard. If it has a token, `Event::Committed` answers it.
    Transact {
        shard: ShardId,
        transaction: Transaction,
        wait: WaitFor<Token>,
    },
    /// Fetches a node's local definitions. `Event::CaughtUp` answers it with this token.
    FetchRows {
        node: NodeId,
        token: Token,
    },
    /// Asks a backend for a permission. `Event::Authorized` answers it.
    Authorize(Box<Inquiry>),
    /// It outlasts its session, and is not answered.
    ReviewWill(Box<WillReview>),
    Reply(DirectReply),
    /// An operation's result, for the audit log.
    Ended(Box<Ended>),
}

/// The work of one step. The driver submits the items and leaves the list empty.
#[derive(Debug, Default)]
pub struct Work {
    pub items: Vec<Item>,
}

impl Work {
    /// Sends an input to the leader of a shard.
    pub fn request(&mut self, shard: ShardId, input: Input) {
        self.items.push(Item::Request { shard, input });
    }

    /// Changes definitions. The response waits until all nodes have the change.
    pub fn transact(&mut self, shard: ShardId, transaction: Transaction, token: Option<Token>) {
        self.items.push(Item::Transact {
            shard,
            transaction,
            wait: WaitFor::everywhere(token),
        });
    }

    /// Adds or awaits a binding. The response is a failure if a node may still route without it.
    pub fn transact_binding(&mut self, shard: ShardId, transaction: Transaction, token: Token) {
        self.items.push(Item::Transact {
            shard,
            transaction,
            wait: WaitFor::Routers(token),
        });
    }

    /// Changes local definitions. The response waits only for this node.
    pub fn transact_here(&mut self, transaction: Transaction, token: Token) {
        self.items.push(Item::Transact {
            shard: ShardId::LOCAL_DEFINITIONS,
            transaction,
            wait: WaitFor::Here(token),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_round_trip_and_truncated_ones_are_refused() {
        let mut message = BytesMut::new();
        let parts = MessageParts {
            exchange: b"",
            routing_key: b"amq.rabbitmq.reply-to.x",
            properties: &[0, 0],
            native: &[],
            body: b"",
        };
        parts.encode(&mut message);
        let reply = DirectReply {
            address: ReplyAddress {
                session: SessionId(7 << 48 | 3),
                channel: 9,
                nonce: u64::MAX,
            },
            message: message.freeze(),
        };
        let bytes = reply.encode();
        assert_eq!(DirectReply::decode(bytes.clone()), Some(reply));
        for cut in 0..bytes.len() {
            assert_eq!(
                DirectReply::decode(bytes.slice(..cut)),
                None,
                "cut at {cut}"
            );
        }
        let mut other = bytes.to_vec();
        other[0] = 9;
        assert_eq!(DirectReply::decode(other.into()), None);
    }
}
