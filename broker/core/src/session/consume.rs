//! Consumers and `basic.get`: asked of the queue's shard, answered when the shard has answered.
//!
//! Invariants:
//! - `consume-ok` comes before the consumer's first delivery, `cancel-ok` behind its last;
//! - a tag is free again as soon as its consumer is being cancelled.

use warren_protocol::methods::{BasicCancel, BasicConsume, BasicConsumeOk, BasicGet};
use warren_protocol::{ReplyCode, ShortStr, ShortString, Table};

use super::channel::{Channel, Wait};
use super::common::{Common, Pending, Turn, short};
use super::deliver::get_input;
use super::fault::Fault;
use super::holders::Holding;
use super::lookup::{self, FoundQueue};
use crate::definitions::{OPTIONS_SINCE, QueueKind, arguments};
use crate::dispatch::reply_address;
use crate::dispatch::work::Work;
use crate::ids::Token;
use crate::shard::effect::Refusal;
use crate::shard::input::{Attach, Input, Window};

/// Holders of `basic.get` that a channel keeps without need.
const GETTERS_MAX: usize = 64;

impl Channel {
    pub(super) fn consume(
        &mut self,
        consume: &BasicConsume<'_>,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> Result<(), Fault> {
        if consume.queue == reply_address::NAME {
            return self.consume_replies(consume, common, turn);
        }
        let name = short(self.queue_name(consume.queue.as_bytes())?);
        self.check_tag_is_free(consume.consumer_tag, common)?;
        self.check_room_for_consumer(common)?;
        lookup::may_read_queue(common, turn, name.as_bytes())?;
        let queue = lookup::queue(common, turn, name.as_bytes())?;
        consume.arguments.validate()?;
        let priority = priority(consume.arguments, common, name.as_bytes())?;
        let timeout = timeout(consume.arguments, common, turn, name.as_bytes())?;
        let tag = if consume.consumer_tag.is_empty() {
            short(common.random.name("amq.ctag-").as_bytes())
        } else {
            consume.consumer_tag.to_short_string()
        };
        let window = common.options.window;
        let window = Window {
            messages: window.most(self.shared_limit(consume.no_ack)),
            ..window
        };
        let acks_on_write = consume.no_ack && self.global_prefetch != 0 && !queue.counts;
        let number = common.holders.issue();
        let token = common.token(self.number);
        common.holders.insert(Holding {
            number,
            channel: self.number,
            auto_ack: consume.no_ack,
            acks_on_write,
            exclusive: consume.exclusive,
            detached: false,
            prefetch: u32::from(self.prefetch),
            priority,
            queue: queue.id,
            shard: queue.shard,
            counts: queue.counts,
            tag,
            outstanding: 0,
            window: window.messages,
            written_bytes: 0,
            acked: 0,
            timeout,
        });
        self.consumers.push(number);
        let attach = Attach {
            holder: common.holder(number),
            queue: queue.id,
            auto_ack: consume.no_ack && !acks_on_write,
            exclusive: consume.exclusive,
            priority,
            prefetch: u32::from(if consume.no_ack { 0 } else { self.prefetch }),
            timeout,
            window,
            token,
        };
        common.ask(queue.shard, Input::Attach(attach), turn.work);
        self.wait = Some(Box::new(Wait::Attach {
            token,
            number,
            nowait: consume.nowait,
            queue: name,
        }));
        Ok(())
    }

    pub(super) fn check_tag_is_free(
        &self,
        tag: ShortStr<'_>,
        common: &Common,
    ) -> Result<(), Fault> {
        if tag.is_empty() {
            return Ok(());
        }
        let taken = self.consumer(tag, common).is_some()
            || self.reply.as_ref().is_some_and(|r| r.has_tag(tag));
        if taken {
            let text = format!("attempt to reuse consumer tag '{tag}'");
            return Err(Fault::new(ReplyCode::NotAllowed, text));
        }
        Ok(())
    }

    /// The number of the consumer with this tag.
    pub(super) fn consumer(&self, tag: ShortStr<'_>, common: &Common) -> Option<u32> {
        let has_tag = |number: &&u32| {
            common
                .holders
                .get(**number)
                .is_some_and(|holding| holding.tag.as_bytes() == tag.as_bytes())
        };
        self.consumers.iter().find(has_tag).copied()
    }

    /// The consumer is attached. `false` when nobody waits for that.
    pub(super) fn attached(
        &mut self,
        token: Token,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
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
        let Some(holding) = common.holders.get(number).cloned() else {
            return true;
        };
        common.announce_consumer("consumer.created", &holding, turn);
        if !nowait {
            let consumer_tag = holding.tag.as_short_str();
            BasicConsumeOk { consumer_tag }.encode_frame(self.number, common.out());
        }
        true
    }

    /// The consumer was not attached: the error that closes the channel.
    pub(super) fn refused(
        &mut self,
        token: Token,
        refusal: Refusal,
        common: &mut Common,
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
        let fault = match refusal {
            Refusal::NoQueue => lookup::no_queue(common, queue.as_bytes()),
            Refusal::ExclusiveUse => Fault::new(
                ReplyCode::AccessRefused,
                format!(
                    "{} in exclusive use",
                    lookup::queue_text(common, queue.as_bytes())
                ),
            ),
        };
        common.holders.remove(*number);
        self.wait = None;
        Some(fault.of((60, 20)))
    }

    pub(super) fn cancel(
        &mut self,
        cancel: &BasicCancel<'_>,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) {
        let tag = cancel.consumer_tag;
        let Some(number) = self.consumer(tag, common) else {
            if self.reply.as_ref().is_some_and(|r| r.has_tag(tag)) {
                self.reply = None;
                common.replies_changed = true;
            }
            if !cancel.nowait {
                common.write_cancel_ok(self.number, tag.as_bytes());
            }
            return;
        };
        self.consumers.retain(|consumer| *consumer != number);
        self.return_gated(number, common, turn);
        let Some(token) = common.detach(number, self.number, turn.work) else {
            return;
        };
        self.wait = Some(Box::new(Wait::Detach {
            token,
            number,
            nowait: cancel.nowait,
        }));
    }

    /// No more comes to the consumer that is being cancelled; the answer goes behind what has come.
    pub(super) fn detached(&mut self, token: Token, common: &mut Common) {
        if let Some(Wait::Detach {
            token: asked,
            number,
            ..
        }) = self.wait.as_deref()
            && *asked == token
        {
            common.deliveries.push_back(Pending::CancelOk {
                channel: self.number,
                number: *number,
            });
        }
    }

    /// Everything that came before the cancel is written. `false` when nobody waits for that.
    pub(super) fn cancelled(
        &mut self,
        number: u32,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> bool {
        let nowait = match self.wait.as_deref() {
            Some(Wait::Detach {
                number: of, nowait, ..
            }) if *of == number => *nowait,
            _ => return false,
        };
        let tag = self.end(number, common, turn).filter(|_| !nowait);
        self.wait = None;
        if let Some(tag) = tag {
            common.write_cancel_ok(self.number, tag.as_bytes());
        }
        true
    }

    /// Nothing more comes to a consumer; what it has it may still settle. Gives its tag.
    fn end(
        &mut self,
        number: u32,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> Option<ShortString> {
        self.return_gated(number, common, turn);
        let holding = common.holders.get_mut(number)?;
        holding.detached = true;
        let holding = holding.clone();
        common.announce_consumer("consumer.deleted", &holding, turn);
        common.holders.remove_if_spent(number);
        Some(holding.tag)
    }

    /// Everything that came before a consumer's end is written, for which the client did not ask.
    pub(super) fn ended(&mut self, number: u32, common: &mut Common, turn: &mut Turn<'_, '_>) {
        if !self.consumers.contains(&number) {
            // The client cancels it, and is answered.
            return;
        }
        self.consumers.retain(|consumer| *consumer != number);
        if let Some(tag) = self.end(number, common, turn) {
            common.write_cancel(self.number, tag.as_bytes());
        }
    }

    /// The queue is gone from under a consumer; says whether the channel can go on with held
    /// frames.
    pub(super) fn queue_gone(
        &mut self,
        number: u32,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> bool {
        let Some(holding) = common.holders.remove(number) else {
            return false;
        };
        self.gated
            .retain(|p| !matches!(p, Pending::Messages { number: of, .. } if *of == number));
        self.getters.retain(|(_, getter)| *getter != number);
        if self.consumers.contains(&number) {
            self.consumers.retain(|consumer| *consumer != number);
            common.announce_consumer("consumer.deleted", &holding, turn);
            common.write_cancel(self.number, holding.tag.as_bytes());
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
                common.write_cancel_ok(self.number, holding.tag.as_bytes());
            }
        }
        if self.global_prefetch != 0 {
            // What it held counts no more.
            self.open_gate(common, turn);
        }
        ends.is_some()
    }

    pub(super) fn get(
        &mut self,
        get: &BasicGet<'_>,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> Result<(), Fault> {
        let name = short(self.queue_name(get.queue.as_bytes())?);
        lookup::may_read_queue(common, turn, name.as_bytes())?;
        let queue = lookup::queue(common, turn, name.as_bytes())?;
        lookup::may_get(common, turn, name.as_bytes())?;
        let FoundQueue { id, shard, .. } = queue;
        let number = self.getter(queue, common, turn);
        let token = common.token(self.number);
        let holder = common.holder(number);
        common.settles.flush(turn.work);
        get_input(id, holder, get.no_ack, token, shard, turn.work);
        self.wait = Some(Box::new(Wait::Get {
            token,
            queue,
            auto_ack: get.no_ack,
            name,
        }));
        Ok(())
    }

    fn check_room_for_consumer(&self, common: &Common) -> Result<(), Fault> {
        let limit = common.options.consumer_max_per_channel;
        if limit != 0 && self.consumers.len() >= limit as usize {
            let text = format!("reached maximum ({limit}) of consumers per channel");
            return Err(Fault::new(ReplyCode::NotAllowed, text));
        }
        Ok(())
    }

    /// The holder for `basic.get` on this queue.
    pub(super) fn getter(
        &mut self,
        queue: FoundQueue,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> u32 {
        if let Some((_, number)) = self.getters.iter().find(|(of, _)| *of == queue.id) {
            return *number;
        }
        if self.getters.len() >= GETTERS_MAX {
            self.drop_idle_getters(common, turn.work);
        }
        let number = common.holders.issue();
        common.holders.insert(Holding {
            number,
            channel: self.number,
            auto_ack: false,
            acks_on_write: false,
            exclusive: false,
            detached: false,
            prefetch: 0,
            priority: 0,
            queue: queue.id,
            shard: queue.shard,
            counts: queue.counts,
            tag: ShortString::default(),
            outstanding: 0,
            window: 0,
            written_bytes: 0,
            acked: 0,
            timeout: None,
        });
        self.getters.push((queue.id, number));
        number
    }

    fn drop_idle_getters(&mut self, common: &mut Common, work: &mut Work) {
        self.getters.retain(|&(queue, number)| {
            let Some(holding) = common.holders.get(number) else {
                return false;
            };
            if holding.outstanding > 0 {
                return true;
            }
            let shard = holding.shard;
            common.holders.remove(number);
            common.gone(shard, queue, number, work);
            false
        });
    }
}

/// `x-priority`: any integer type; what does not fit 32 bits is as good as the nearest that does.
fn priority(arguments: Table<'_>, common: &Common, queue: &[u8]) -> Result<i32, Fault> {
    let number = integer(arguments, "x-priority", common, queue)?;
    let bounded = number.unwrap_or(0).clamp(i32::MIN.into(), i32::MAX.into());
    Ok(bounded as i32)
}

/// `x-consumer-timeout`: applies to quorum queues, and to classic queues that have a timeout.
fn timeout(
    arguments: Table<'_>,
    common: &Common,
    turn: &Turn<'_, '_>,
    name: &[u8],
) -> Result<Option<u32>, Fault> {
    let key = "x-consumer-timeout";
    let Some(millis) = integer(arguments, key, common, name)? else {
        return Ok(None);
    };
    let millis = u64::try_from(millis).map_err(|_| {
        let queue = lookup::queue_text(common, name);
        let text = format!("invalid arg '{key}' for {queue}: {{value_negative,{millis}}}");
        Fault::new(ReplyCode::PreconditionFailed, text)
    })?;
    let topology = turn.env.topology;
    let vhost = topology.vhost(common.vhost_name());
    let queue = vhost.and_then(|vhost| vhost.queue(name));
    if queue.is_none_or(|queue| {
        queue.row.kind != QueueKind::Quorum && topology.options(queue).consumer_timeout.is_none()
    }) {
        return Ok(None);
    }
    arguments::check_since(key, OPTIONS_SINCE, topology.cluster_version())?;
    Ok(Some(u32::try_from(millis).unwrap_or(u32::MAX)))
}

fn integer(
    arguments: Table<'_>,
    key: &str,
    common: &Common,
    queue: &[u8],
) -> Result<Option<i64>, Fault> {
    let Some(value) = arguments.get(key.as_bytes())? else {
        return Ok(None);
    };
    let number = value.as_i64().ok_or_else(|| {
        let queue = lookup::queue_text(common, queue);
        let reason = arguments::not_an_integer(value.type_name());
        let text = format!("invalid arg '{key}' for {queue}: {reason}");
        Fault::new(ReplyCode::PreconditionFailed, text)
    })?;
    Ok(Some(number))
}
