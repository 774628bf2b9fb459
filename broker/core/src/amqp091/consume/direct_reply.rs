//! Direct reply-to consumers, which receive replies without a queue, at most once.
//!
//! Any publisher in the same vhost that knows the address can reply through the default exchange
//! while the consumer exists ([`crate::dispatch::reply_address`]).

use warren_protocol::methods::{BasicConsume, BasicConsumeOk};
use warren_protocol::{ReplyCode, ShortStr, ShortString};

use super::deliver::{FrameEncoder, write_delivery};
use crate::amqp091::channel::Channel;
use crate::amqp091::connection::ConnectionState;
use crate::amqp091::fault::Fault;
use crate::discards::Discard;
use crate::dispatch::reply_address::{self, ReplyAddress};
use crate::endpoint::counters::{Count, NO_QUEUE};
use crate::endpoint::short;
use crate::ids::MessageId;
use crate::shard::effect::Delivered;

/// The reply consumer of a channel.
#[derive(Debug)]
pub(crate) struct ReplyConsumer {
    tag: ShortString,
    /// The address that requests carry in `reply_to`.
    pub(crate) address: ReplyAddress,
    /// The nonce of the reply address after it is bound to the vhost.
    pub(crate) nonce: u64,
}

impl ReplyConsumer {
    pub(crate) fn has_tag(&self, tag: ShortStr<'_>) -> bool {
        self.tag.as_bytes() == tag.as_bytes()
    }
}

impl Channel {
    /// `basic.consume` on the name [`NAME`](crate::dispatch::reply_address::NAME).
    pub(crate) fn consume_replies(
        &mut self,
        consume: &BasicConsume<'_>,
        conn: &mut ConnectionState,
    ) -> Result<(), Fault> {
        let refused = |text: &str| Fault::new(ReplyCode::PreconditionFailed, text);
        self.check_tag_is_free(consume.consumer_tag, conn)?;
        if !consume.no_ack {
            return Err(refused("reply consumer cannot acknowledge"));
        }
        if self.reply.is_some() {
            return Err(refused("reply consumer already set"));
        }
        let tag = if consume.consumer_tag.is_empty() {
            short(conn.endpoint.random.name("amq.ctag-").as_bytes())
        } else {
            consume.consumer_tag.to_short_string()
        };
        if !consume.nowait {
            let consumer_tag = tag.as_short_str();
            BasicConsumeOk { consumer_tag }.encode_frame(self.number, conn.out());
        }
        let told = reply_address::nonce(conn.endpoint.random.next_u64());
        let address = ReplyAddress {
            session: conn.endpoint.id,
            channel: self.number,
            nonce: told,
        };
        let nonce = address.within(conn.endpoint.vhost_name()).nonce;
        self.reply = Some(Box::new(ReplyConsumer {
            tag,
            address,
            nonce,
        }));
        conn.wire.replies_changed = true;
        Ok(())
    }

    /// Writes a reply, if its consumer is still the same.
    pub(crate) fn write_reply(
        &mut self,
        address: ReplyAddress,
        message: bytes::Bytes,
        conn: &mut ConnectionState,
    ) {
        let is_it = |it: &ReplyConsumer| it.nonce == address.nonce;
        if !self.reply.as_deref().is_some_and(is_it) {
            conn.endpoint.counters().discards[Discard::ConsumerGone] += 1;
            return;
        }
        self.consumers
            .count_deliveries(NO_QUEUE, Count::DeliverNoAck, 1, 0);
        let tag = self.consumers.issue_tag();
        let Some(reply) = &self.reply else { return };
        let delivered = Delivered {
            id: MessageId(0),
            redelivered: false,
            delivery_count: 0,
            message,
        };
        let consumer_tag = reply.tag.as_bytes();
        let encoder = FrameEncoder::new(conn, self.number);
        write_delivery(&mut conn.outbox, encoder, tag, consumer_tag, &delivered);
    }
}
