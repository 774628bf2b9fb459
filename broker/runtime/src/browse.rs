//! Reads, discards and replays the messages of a queue by id, without delivering them.
//!
//! Invariant: a replayed message is removed only after its target has confirmed the copy. An
//! interrupted replay can therefore duplicate one batch, but it loses no message.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use warren_broker_core::auth::access::{Access, Resource};
use warren_broker_core::auth::need::Need;
use warren_broker_core::definitions::{ExchangeKind, QueueKind};
use warren_broker_core::exception::Exception;
use warren_broker_core::ids::MessageId;
use warren_broker_core::message::{self, DEATHS, MessageParts};
use warren_broker_core::operations::{Actor, Answer, Operation};
use warren_broker_core::shard::effect::{MessagePage, WaitingMessage};
use warren_broker_core::shard::stream::{StreamAnswer, StreamRequest};
use warren_broker_core::topology::Queue;
use warren_protocol::table::Value;
use warren_protocol::{Properties, ReplyCode};

use crate::broker::Broker;
use crate::messages::{self, Caller, Message};

/// The most recent entry of a message's `x-death` header.
#[derive(Clone, Copy, Debug)]
pub struct Death<'a> {
    pub reason: &'a [u8],
    pub queue: &'a [u8],
    pub count: u64,
    /// The exchange and routing key that the message had in that queue.
    address: Option<(&'a [u8], &'a [u8])>,
}

impl<'a> Death<'a> {
    pub fn of(message: &'a WaitingMessage) -> Option<Self> {
        let headers =
            Properties::from_raw(MessageParts::decode(&message.content)?.properties).headers()?;
        let Value::Array(deaths) = headers.get(DEATHS.as_bytes()).ok()?? else {
            return None;
        };
        let Value::Table(death) = deaths.iter().next()?.ok()? else {
            return None;
        };
        let field = |name: &[u8]| death.get(name).ok().flatten();
        // A client can write this header, so its values may have any length.
        let name = |key| {
            field(key)?
                .as_long_str()
                .filter(|it| it.len() <= u8::MAX.into())
        };
        let routing_key = || match field(b"routing-keys")? {
            Value::Array(keys) => keys.iter().next()?.ok()?.as_long_str(),
            _ => None,
        };
        Some(Self {
            address: name(b"exchange").zip(routing_key()),
            reason: name(b"reason")?,
            queue: name(b"queue")?,
            count: field(b"count")
                .and_then(|it| it.as_i64())
                .map_or(1, i64::unsigned_abs),
        })
    }
}

/// A listed message as a client would receive it, or `None` if it is corrupt.
pub fn contents(listed: &WaitingMessage) -> Option<Message> {
    let parts = MessageParts::decode(&listed.content)?;
    Some(Message {
        exchange: listed.content.slice_ref(parts.exchange),
        routing_key: listed.content.slice_ref(parts.routing_key),
        properties: message::visible(parts.properties).into_owned().into(),
        native: listed.content.slice_ref(parts.native),
        body: listed.content.slice_ref(parts.body),
    })
}

/// Access to one queue with a caller's permissions.
pub struct Browser {
    pub broker: Arc<Broker>,
    pub caller: Caller,
    /// Listing and discarding need no permission. Publishing always does.
    pub reads_as_operator: bool,
    pub queue: Queue,
}

impl Browser {
    async fn run(&self, operation: Operation) -> Result<Answer, Exception> {
        let Caller { user, vhost, .. } = self.caller.clone();
        let user = user.filter(|_| !self.reads_as_operator);
        // A new queue of the same name uses the same message ids for other messages.
        if self.broker.topology().queue(self.queue.id()).is_none() {
            return Err(Exception::no_such("queue", &self.queue.name, &vhost));
        }
        let answer = self
            .broker
            .run(
                operation,
                Actor {
                    user,
                    vhost,
                    session: None,
                },
            )
            .await;
        answer.map_err(|error| Exception::new(ReplyCode::InternalError, error.to_string()))?
    }

    /// Up to `limit` messages and about a megabyte, starting at the id `from`.
    pub async fn page(
        &self,
        from: u64,
        limit: u32,
        body_bytes: u32,
    ) -> Result<MessagePage, Exception> {
        let list = Operation::ListMessages {
            name: self.queue.name.to_vec(),
            from: MessageId(from),
            limit,
            body_bytes: Some(body_bytes),
        };
        Ok(match self.run(list).await? {
            Answer::Messages(page) => *page,
            _ => MessagePage::default(),
        })
    }

    /// Sends a request to the leader of the queue, which must be a stream.
    pub async fn request_from_stream(
        &self,
        request: StreamRequest,
    ) -> Result<StreamAnswer, Exception> {
        let name = self.queue.name.to_vec();
        Ok(
            match self.run(Operation::StreamRequest { name, request }).await? {
                Answer::Stream(answer) => *answer,
                _ => StreamAnswer::Gone,
            },
        )
    }

    /// Returns how many of the messages were still waiting in the queue.
    pub async fn discard(&self, messages: Vec<MessageId>) -> Result<u64, Exception> {
        self.remove(messages, false).await
    }

    async fn remove(&self, messages: Vec<MessageId>, were_moved: bool) -> Result<u64, Exception> {
        if messages.is_empty() {
            return Ok(0);
        }
        let discard = Operation::DiscardMessages {
            name: self.queue.name.to_vec(),
            messages,
            were_moved,
        };
        Ok(match self.run(discard).await? {
            Answer::QueuePurged { messages } => messages,
            _ => 0,
        })
    }

    /// The publish checks this too, but its error would hide the confirms of earlier messages.
    pub(crate) fn may_publish(&self, message: &Message) -> bool {
        let claimed = Properties::from_raw(&message.properties).user_id();
        claimed
            .zip(self.caller.user.as_ref())
            .is_none_or(|(claimed, user)| {
                claimed.as_bytes() == user.name().as_bytes()
                    || user.may_impersonate(&self.broker.topology())
            })
    }

    /// A client can forge `x-death`, so the caller must be allowed to publish to its address.
    async fn check_address(&self, exchange: &[u8], key: &[u8]) -> Result<(), Exception> {
        let (Some(user), vhost) = (&self.caller.user, &self.caller.vhost) else {
            return Ok(());
        };
        let (broker, access) = (&self.broker, Access::Write);
        let need = Need::Resource(access, Resource::Exchange(exchange));
        broker.check_permission(user, vhost, need).await?;
        let kind = broker
            .topology()
            .vhost(vhost)
            .and_then(|it| Some(it.exchange(exchange)?.row.routes_as()));
        // Scopes and backends deny topics by default, so they apply only to topic exchanges.
        if user.external().is_some() && kind != Some(ExchangeKind::Topic) {
            return Ok(());
        }
        broker
            .check_permission(
                user,
                vhost,
                Need::Topic {
                    access,
                    exchange,
                    key,
                },
            )
            .await
    }

    /// Waits for other replays of the queue on this node, which would copy the same messages.
    pub async fn lock(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let locks = &self.broker.replay_locks;
        locks[self.queue.id().0 as usize % locks.len()].lock().await
    }

    /// Moves messages to `target`, or each to the queue that dead-lettered it. Returns how many
    /// were moved, and why the others were not.
    pub async fn replay(
        &self,
        listed: &[WaitingMessage],
        target: Option<&[u8]>,
    ) -> Result<(u64, Option<String>), Exception> {
        let (name, vhost, row) = (&self.queue.name, &self.queue.vhost, &self.queue.row);
        if row.kind == QueueKind::Stream {
            return Err(Exception::not_for_streams("moving messages", name, vhost));
        }
        let mut batches = BTreeMap::<&[u8], (Vec<MessageId>, Vec<Message>)>::new();
        let (mut moved, mut removed, mut failure) = (0, 0, None);
        let mut fail = |id: MessageId, cause: &str| {
            failure.get_or_insert_with(|| format!("cannot replay message {}: {cause}", id.0));
        };
        for it in listed {
            let whole = contents(it).filter(|message| message.body.len() as u64 == it.size);
            match (whole, target.or_else(|| Some(Death::of(it)?.queue))) {
                (Some(message), _) if !self.may_publish(&message) => {
                    fail(
                        it.id,
                        "its user_id is another user's, which needs the impersonator tag",
                    );
                }
                (Some(mut message), Some(queue)) => {
                    // With another key, a message that is dead-lettered again could be unroutable.
                    let death = Death::of(it).filter(|death| death.queue == queue);
                    if let Some((exchange, key)) = death.and_then(|death| death.address) {
                        if let Err(refusal) = self.check_address(exchange, key).await {
                            fail(it.id, &refusal.text);
                            continue;
                        }
                        message.exchange = Bytes::copy_from_slice(exchange);
                        message.routing_key = Bytes::copy_from_slice(key);
                    }
                    batches.entry(queue).or_default().extend([(it.id, message)]);
                }
                (None, _) => fail(it.id, "it is corrupt"),
                (_, None) => fail(it.id, "it has no x-death header. Name a target queue"),
            }
        }
        for (queue, (ids, batch)) in batches {
            let queue = Bytes::copy_from_slice(queue);
            let outcomes =
                messages::copy_to_queue(&self.broker, &self.caller, &self.queue.name, queue, batch)
                    .await;
            let mut confirmed = Vec::new();
            for (id, outcome) in ids.into_iter().zip(outcomes) {
                match outcome {
                    Ok(()) => confirmed.push(id),
                    Err(error) => fail(id, &error.to_string()),
                }
            }
            moved += confirmed.len() as u64;
            removed += self.remove(confirmed, true).await?;
        }
        if removed < moved {
            let count = moved - removed;
            failure.get_or_insert_with(|| {
                format!("{count} messages left the queue during the replay and may be duplicated")
            });
        }
        Ok((moved, failure))
    }
}
