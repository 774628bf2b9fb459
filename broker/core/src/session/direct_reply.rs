//! Direct reply-to: answers go from publisher to consumer without a queue, at most once.
//!
//! Whoever has a reply consumer's address may answer through the default exchange of its vhost as
//! long as the consumer lives ([`crate::dispatch::reply_address`]).

use warren_protocol::methods::{BasicConsume, BasicConsumeOk};
use warren_protocol::{ReplyCode, ShortStr, ShortString};

use super::channel::Channel;
use super::common::{Common, Pending, Turn, short};
use super::deliver::write_delivery;
use super::fault::Fault;
use super::tally::{Count, NO_QUEUE};
use crate::discards::Discard;
use crate::dispatch::reply_address::{self, ReplyAddress};
use crate::ids::MessageId;
use crate::shard::effect::Delivered;

/// Replies that wait for room in the outbox close the connection beyond this.
const WAITING_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The reply consumer of a channel.
#[derive(Debug)]
pub(super) struct ReplyConsumer {
    tag: ShortString,
    /// What its address tells.
    told: u64,
    /// What that leads to in its vhost.
    pub(super) nonce: u64,
}

impl ReplyConsumer {
    pub(super) fn has_tag(&self, tag: ShortStr<'_>) -> bool {
        self.tag.as_bytes() == tag.as_bytes()
    }
}

impl Channel {
    /// `basic.consume` on the name [`NAME`](crate::dispatch::reply_address::NAME).
    pub(super) fn consume_replies(
        &mut self,
        consume: &BasicConsume<'_>,
        common: &mut Common,
        turn: &Turn<'_, '_>,
    ) -> Result<(), Fault> {
        let refused = |text: &str| Fault::new(ReplyCode::PreconditionFailed, text);
        self.check_tag_is_free(consume.consumer_tag, common)?;
        if !consume.no_ack {
            return Err(refused("reply consumer cannot acknowledge"));
        }
        if self.reply.is_some() {
            return Err(refused("reply consumer already set"));
        }
        let tag = if consume.consumer_tag.is_empty() {
            short(common.random.name("amq.ctag-").as_bytes())
        } else {
            consume.consumer_tag.to_short_string()
        };
        if !consume.nowait {
            let consumer_tag = tag.as_short_str();
            BasicConsumeOk { consumer_tag }.encode_frame(self.number, common.out());
        }
        let version = turn.env.topology.cluster_version();
        let told = reply_address::nonce(common.random.draw(), version);
        let address = ReplyAddress {
            session: common.id,
            channel: self.number,
            nonce: told,
        };
        let nonce = address.within(common.vhost_name(), version).nonce;
        self.reply = Some(Box::new(ReplyConsumer { tag, told, nonce }));
        common.replies_changed = true;
        Ok(())
    }

    /// Where replies to requests of this channel go.
    pub(super) fn reply_address(&self, common: &Common) -> Result<ReplyAddress, Fault> {
        let Some(reply) = &self.reply else {
            return Err(Fault::new(
                ReplyCode::PreconditionFailed,
                "fast reply consumer does not exist",
            ));
        };
        Ok(ReplyAddress {
            session: common.id,
            channel: self.number,
            nonce: reply.told,
        })
    }

    /// Writes a reply, if its consumer is still the same.
    pub(super) fn write_reply(
        &mut self,
        address: ReplyAddress,
        message: bytes::Bytes,
        common: &mut Common,
    ) {
        // A node that does not know of the cluster's version yet sends what the address tells.
        let is_it = |it: &ReplyConsumer| [it.nonce, it.told].contains(&address.nonce);
        if !self.reply.as_deref().is_some_and(is_it) {
            common.tally().discards[Discard::ConsumerGone] += 1;
            return;
        }
        self.count_out(NO_QUEUE, Count::DeliverNoAck, 1, 0);
        let tag = self.tag();
        let Some(reply) = &self.reply else { return };
        let delivered = Delivered {
            id: MessageId(0),
            redelivered: false,
            delivery_count: 0,
            message,
        };
        let consumer_tag = reply.tag.as_bytes();
        let frame_max = common.frame_max;
        write_delivery(
            &mut common.outbox,
            frame_max,
            self.number,
            tag,
            consumer_tag,
            &delivered,
        );
    }
}

impl Common {
    /// The reply consumer that waits behind an address, as this session's vhost may reach it.
    pub(super) fn reply_consumer(&self, name: &[u8], turn: &Turn<'_, '_>) -> Option<ReplyAddress> {
        let version = turn.env.topology.cluster_version();
        let address = reply_address::parse_address(name)?.within(self.vhost_name(), version);
        turn.env.replies.alive(address).then_some(address)
    }

    /// Takes a reply for one of the channels.
    ///
    /// # Errors
    /// If too many replies are unread. A single reply is never too much, whatever its size.
    pub(super) fn take_reply(
        &mut self,
        address: ReplyAddress,
        message: bytes::Bytes,
    ) -> Result<(), Fault> {
        let is_first = self.reply_bytes == 0;
        self.reply_bytes += message.len();
        self.deliveries
            .push_back(Pending::Reply { address, message });
        if is_first || self.reply_bytes <= WAITING_BYTES_MAX {
            return Ok(());
        }
        let text = format!("unread direct replies exceed {WAITING_BYTES_MAX} bytes");
        Err(Fault::new(ReplyCode::ResourceError, text))
    }
}
