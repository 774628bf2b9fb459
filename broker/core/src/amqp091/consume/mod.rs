//! `basic.consume`, `basic.cancel` and `basic.get`. Each is answered after the shard responds.
//!
//! Invariants:
//! - `consume-ok` precedes the first delivery, and `cancel-ok` follows the last delivery;
//! - a consumer tag can be reused as soon as its cancellation starts.

mod acknowledge;
pub(super) mod deliver;
pub(super) mod direct_reply;
mod revocation;

use warren_protocol::methods::{
    BasicCancel, BasicConsume, BasicConsumeOk, BasicGet, BasicGetEmpty,
};
use warren_protocol::{ReplyCode, ShortStr, ShortString};

use super::channel::{Channel, Wait};
use super::connection::ConnectionState;
use super::fault::Fault;
use crate::client::{Outgoing, Subscribe};
use crate::dispatch::reply_address;
use crate::endpoint::context::StepContext;
use crate::endpoint::short;
use crate::ids::Token;
use crate::shard::effect::Refusal;

impl Channel {
    pub(crate) fn consume(
        &mut self,
        consume: &BasicConsume<'_>,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        if consume.queue == reply_address::NAME {
            return self.consume_replies(consume, conn);
        }
        let name = short(self.queue_name(consume.queue.as_bytes())?);
        self.check_tag_is_free(consume.consumer_tag, conn)?;
        let request = Subscribe {
            queue: name.as_bytes(),
            tag: consume.consumer_tag.as_bytes(),
            auto_ack: consume.no_ack,
            exclusive: consume.exclusive,
            prefetch: self.prefetch,
            arguments: consume.arguments,
        };
        let (number, token) = conn.subscribe(&mut self.consumers, &request, cx)?;
        self.wait = Some(Box::new(Wait::Attach {
            token,
            number,
            nowait: consume.nowait,
            queue: name,
        }));
        Ok(())
    }

    pub(crate) fn check_tag_is_free(
        &self,
        tag: ShortStr<'_>,
        conn: &ConnectionState,
    ) -> Result<(), Fault> {
        if tag.is_empty() {
            return Ok(());
        }
        let taken = self.consumer(tag, conn).is_some()
            || self.reply.as_ref().is_some_and(|r| r.has_tag(tag));
        if taken {
            let text = format!("attempt to reuse consumer tag '{tag}'");
            return Err(Fault::new(ReplyCode::NotAllowed, text));
        }
        Ok(())
    }

    /// The number of the consumer with this tag.
    pub(crate) fn consumer(&self, tag: ShortStr<'_>, conn: &ConnectionState) -> Option<u32> {
        conn.endpoint.holders.find(self.number, tag.as_bytes())
    }

    /// Completes a `basic.consume`. Returns false if the channel was not waiting for this token.
    pub(crate) fn attached(
        &mut self,
        token: Token,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        let Some(Wait::Attach {
            token: asked,
            number,
            nowait,
            ..
        }) = self.wait.as_deref()
        else {
            return false;
        };
        if *asked != token {
            return false;
        }
        let (number, nowait) = (*number, *nowait);
        self.wait = None;
        conn.consumer_started(number, cx);
        if !nowait && let Some(holding) = conn.endpoint.holders.get(number) {
            let consumer_tag = holding.tag.as_short_str();
            BasicConsumeOk { consumer_tag }.encode_frame(self.number, conn.outbox.tail());
        }
        true
    }

    /// Returns the channel error for a refused `basic.consume`.
    pub(crate) fn refused(
        &mut self,
        token: Token,
        refusal: Refusal,
        conn: &mut ConnectionState,
    ) -> Option<Fault> {
        let Some(Wait::Attach {
            token: asked,
            number,
            queue,
            ..
        }) = self.wait.as_deref()
        else {
            return None;
        };
        if *asked != token {
            return None;
        }
        let fault = Fault::from(conn.refusal_error(refusal, queue.as_bytes()));
        conn.endpoint.holders.remove(*number);
        self.wait = None;
        Some(fault.of((60, 20)))
    }

    pub(crate) fn cancel(
        &mut self,
        cancel: &BasicCancel<'_>,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) {
        let tag = cancel.consumer_tag;
        let Some(number) = self.consumer(tag, conn) else {
            if self.reply.as_ref().is_some_and(|r| r.has_tag(tag)) {
                self.reply = None;
                conn.wire.replies_changed = true;
            }
            if !cancel.nowait {
                conn.write_cancel_ok(self.number, tag.as_bytes());
            }
            return;
        };
        self.consumers.deactivate(number, &mut conn.endpoint);
        conn.requeue_held(&mut self.consumers, number, cx);
        let Some(token) = conn.endpoint.detach(number, self.number, cx.work) else {
            return;
        };
        self.wait = Some(Box::new(Wait::Detach {
            token,
            number,
            nowait: cancel.nowait,
        }));
    }

    /// Queues `cancel-ok` behind the consumer's last delivery.
    pub(crate) fn detached(&mut self, token: Token, conn: &mut ConnectionState) {
        if let Some(Wait::Detach {
            token: asked,
            number,
            ..
        }) = self.wait.as_deref()
            && *asked == token
        {
            conn.deliveries.push_back(Outgoing::Detached {
                channel: self.number,
                number: *number,
            });
        }
    }

    /// Completes a cancellation whose deliveries are all written. Returns false if the channel was
    /// not waiting for it.
    pub(crate) fn cancelled(
        &mut self,
        number: u32,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        let nowait = match self.wait.as_deref() {
            Some(Wait::Detach {
                number: of, nowait, ..
            }) if *of == number => *nowait,
            _ => return false,
        };
        let tag = self.end(number, conn, cx).filter(|_| !nowait);
        self.wait = None;
        if let Some(tag) = tag {
            conn.write_cancel_ok(self.number, tag.as_bytes());
        }
        true
    }

    /// Ends a consumer, which may still settle its messages. Returns its tag.
    fn end(
        &mut self,
        number: u32,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Option<ShortString> {
        conn.requeue_held(&mut self.consumers, number, cx);
        let holding = conn.endpoint.holders.get_mut(number)?;
        holding.detached = true;
        let holding = holding.clone();
        conn.announce_consumer("consumer.deleted", &holding, cx);
        conn.endpoint.holders.remove_if_spent(number);
        Some(holding.tag)
    }

    /// Sends `basic.cancel` for a consumer that the broker has ended, once its deliveries are
    /// written.
    pub(crate) fn ended(
        &mut self,
        number: u32,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) {
        if !self.consumers.deactivate(number, &mut conn.endpoint) {
            // The client is cancelling it too, and gets `cancel-ok` instead.
            return;
        }
        if let Some(tag) = self.end(number, conn, cx) {
            conn.write_cancel(self.number, tag.as_bytes());
        }
    }

    /// Removes a consumer whose queue was deleted. Returns whether the channel can resume its held
    /// frames.
    pub(crate) fn queue_gone(
        &mut self,
        number: u32,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        let was_active = self.consumers.deactivate(number, &mut conn.endpoint);
        let Some(holding) = self.consumers.remove_holder(number, &mut conn.endpoint) else {
            return false;
        };
        if was_active {
            conn.announce_consumer("consumer.deleted", &holding, cx);
            conn.write_cancel(self.number, holding.tag.as_bytes());
        }
        let ends = match self.wait.as_deref() {
            Some(Wait::Detach {
                number: of, nowait, ..
            }) if *of == number => Some(*nowait),
            _ => None,
        };
        if let Some(nowait) = ends {
            self.wait = None;
            if !nowait {
                conn.write_cancel_ok(self.number, holding.tag.as_bytes());
            }
        }
        if self.consumers.shared_prefetch != 0 {
            // The consumer's messages no longer count towards the shared prefetch limit.
            conn.resume_deliveries(&mut self.consumers, cx);
        }
        ends.is_some()
    }

    pub(crate) fn get(
        &mut self,
        get: &BasicGet<'_>,
        conn: &mut ConnectionState,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        let name = short(self.queue_name(get.queue.as_bytes())?);
        if conn.withholds(name.as_bytes(), cx) {
            conn.endpoint.readable_queue(cx, name.as_bytes())?;
            BasicGetEmpty.encode_frame(self.number, conn.out());
            return Ok(());
        }
        let get = self
            .consumers
            .get(name, get.no_ack, &mut conn.endpoint, cx)?;
        self.wait = Some(Box::new(Wait::Get(get)));
        Ok(())
    }
}
