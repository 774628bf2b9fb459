//! Moves messages out of a queue in batches: get, publish, wait for confirms, acknowledge.
//!
//! Invariant: after any failure, each message is in the source or in the target. The messages of
//! one batch may be in both.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use warren_broker_core::definitions::Overflow;
use warren_broker_core::exception::Exception;
use warren_broker_core::topology::{RouteBuffer, RouteCache};
use warren_cluster::task::BoxFuture;
use warren_protocol::{Properties, Property, ReplyCode};

use super::publish::Publisher;
use super::{AckMode, Caller, Error, FetchedMessage, Getter, Message, permit, short};
use crate::broker::Broker;
use crate::broker::statistics::ViewScope;

/// A batch ends at this many messages or bytes.
const BATCH_MESSAGES: usize = 256;
const BATCH_BYTES: usize = 1 << 20;
/// The headers that a quorum queue adds to a redelivery. They describe only the source queue.
const DELIVERY_HEADERS: [&str; 2] = ["x-delivery-count", "x-acquired-count"];

/// Where messages are moved to.
#[derive(Clone, Debug)]
pub enum Target {
    Queue(Bytes),
    /// Without a routing key each message keeps its own.
    Exchange {
        name: Bytes,
        routing_key: Option<Bytes>,
    },
}

/// A running move. The source and the target have separate sessions, because a session that is
/// blocked as a publisher processes no acknowledgements either.
pub struct Transfer {
    broker: Arc<Broker>,
    vhost: Arc<str>,
    routes: (RouteCache, RouteBuffer),
    source: Getter,
    publisher: Publisher,
    target: Target,
    moved: u64,
}

impl Transfer {
    /// Moves at most `count` messages, and no more than are ready at the start.
    pub fn open<'a>(
        broker: &'a Arc<Broker>,
        caller: &'a Caller,
        queue: Bytes,
        target: Target,
        count: u64,
    ) -> BoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            target.check(broker, &caller.vhost, &queue)?;
            let mut source = Getter::open(broker, caller, queue, count).await?;
            let mut publisher =
                Publisher::open(broker, caller, matches!(target, Target::Queue(_)))?;
            source.ignore_throttle();
            publisher.driver.session.begin_transfer();
            Ok(Self {
                broker: Arc::clone(broker),
                vhost: Arc::clone(&caller.vhost),
                routes: Default::default(),
                source,
                publisher,
                target,
                moved: 0,
            })
        })
    }

    /// Messages that the target has confirmed.
    pub fn moved(&self) -> u64 {
        self.moved
    }

    /// The number of messages that remain to be moved. It is valid after the first step.
    pub fn left(&self) -> u64 {
        self.source.left()
    }

    /// The total number of messages to move, as far as it is known.
    pub fn total(&self) -> u64 {
        self.source.total()
    }

    /// Moves a batch.
    ///
    /// # Errors
    /// If a message stays in the source. The move cannot continue then.
    pub fn step(&mut self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let (mut batch, mut bytes, mut stays) = (Vec::new(), 0, None);
            while batch.len() < BATCH_MESSAGES && bytes < BATCH_BYTES {
                let Some(got) = self.source.fetch_next().await? else {
                    break;
                };
                bytes += got.message.body.len() + got.message.properties.len();
                let message = self.target.address(got);
                if let Err(why) =
                    self.target
                        .check_message(&self.broker, &self.vhost, &mut self.routes, &message)
                {
                    stays = Some(Error::refused(why.code, &why.text));
                    break;
                }
                batch.push(message);
            }
            let mut outcomes = self.publisher.publish(&batch).await;
            outcomes.extend(stays.map(Err));
            self.moved += outcomes.iter().flatten().count() as u64;
            let modes = outcomes.iter().map(|outcome| match outcome {
                Ok(()) => AckMode::Ack,
                Err(_) => AckMode::Requeue,
            });
            self.source.settle_each(modes).await?;
            outcomes.into_iter().collect()
        })
    }
}

/// Publishes copies of messages of `source` to a queue. Returns for each message whether the queue
/// has confirmed it. The list may end early with an error.
pub(crate) async fn copy_to_queue(
    broker: &Arc<Broker>,
    caller: &Caller,
    source: &[u8],
    queue: Bytes,
    mut messages: Vec<Message>,
) -> Vec<Result<(), Error>> {
    let copying = async {
        let (target, mut routes) = (Target::Queue(queue.clone()), Default::default());
        target.check(broker, &caller.vhost, source)?;
        let _permit = permit(broker, caller).await?;
        let (mut free_messages, mut free_bytes) = capacity(broker, &caller.vhost, &queue).await?;
        let mut check = |message: &Message| {
            let routed = Message {
                exchange: Bytes::new(),
                routing_key: queue.clone(),
                ..message.clone()
            };
            target.check_message(broker, &caller.vhost, &mut routes, &routed)?;
            let left = free_messages
                .checked_sub(1)
                .zip(free_bytes.checked_sub(message.body.len() as u64));
            (free_messages, free_bytes) = left.ok_or_else(|| {
                Exception::precondition(format!("{target} is full and would drop other messages"))
            })?;
            Ok::<_, Exception>(())
        };
        let refused = messages.iter().enumerate().find_map(|(at, message)| {
            check(message)
                .err()
                .map(|why| (at, Error::refused(why.code, &why.text)))
        });
        messages.truncate(refused.as_ref().map_or(usize::MAX, |(at, _)| *at));
        let mut publisher = Publisher::open(broker, caller, true)?;
        publisher.driver.session.begin_transfer();
        publisher.queue = Some(short("queue name", &queue)?.to_short_string());
        let mut outcomes = publisher.publish(&messages).await;
        outcomes.extend(refused.map(|(_, error)| Err(error)));
        Ok(outcomes)
    };
    copying.await.unwrap_or_else(|error| vec![Err(error)])
}

/// Like [`copy_to_queue`], but the target may also be an exchange.
pub(crate) async fn copy_to(
    broker: &Arc<Broker>,
    caller: &Caller,
    source: &[u8],
    target: &Target,
    mut messages: Vec<Message>,
) -> Vec<Result<(), Error>> {
    let (exchange, routing_key) = match target {
        Target::Queue(queue) => {
            return copy_to_queue(broker, caller, source, queue.clone(), messages).await;
        }
        Target::Exchange { name, routing_key } => (name, routing_key),
    };
    let copying = async {
        target.check(broker, &caller.vhost, source)?;
        let _permit = permit(broker, caller).await?;
        let mut routes = Default::default();
        let refused = messages.iter_mut().enumerate().find_map(|(at, message)| {
            message.exchange.clone_from(exchange);
            if let Some(key) = routing_key {
                message.routing_key.clone_from(key);
            }
            let checked = target.check_message(broker, &caller.vhost, &mut routes, message);
            checked.err().map(|why| (at, Error::from(why)))
        });
        messages.truncate(refused.as_ref().map_or(usize::MAX, |(at, _)| *at));
        let mut publisher = Publisher::open(broker, caller, false)?;
        publisher.driver.session.begin_transfer();
        let mut outcomes = publisher.publish(&messages).await;
        outcomes.extend(refused.map(|(_, error)| Err(error)));
        Ok::<_, Error>(outcomes)
    };
    copying.await.unwrap_or_else(|error| vec![Err(error)])
}

/// The messages and bytes that a queue can take before it drops its oldest messages.
async fn capacity(broker: &Arc<Broker>, vhost: &str, name: &[u8]) -> Result<(u64, u64), Error> {
    let topology = Arc::clone(&broker.topology());
    let queue = topology
        .vhost(vhost)
        .and_then(|it| it.queue(name))
        .ok_or(Error::Unroutable)?;
    let options = topology.options(queue);
    let (messages, bytes) = (options.max_length, options.max_length_bytes);
    if options.overflow != Overflow::DropHead || messages.or(bytes).is_none() {
        return Ok((u64::MAX, u64::MAX));
    }
    let levels = broker
        .fresh_view(ViewScope::QUEUES)
        .await
        .levels(queue)
        .ok_or(Error::TimedOut)?;
    let free = |limit: Option<u64>, used| limit.unwrap_or(u64::MAX).saturating_sub(used);
    Ok((free(messages, levels.ready), free(bytes, levels.bytes)))
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = match self {
            Self::Queue(name) => ("queue", name),
            Self::Exchange { name, .. } => ("exchange", name),
        };
        write!(f, "{kind} '{}'", String::from_utf8_lossy(name))
    }
}

impl Target {
    /// Refuses a message whose publish would close the session, which would hide the confirms of
    /// earlier messages. Also refuses a message whose confirm would not prove that it is stored.
    fn check_message(
        &self,
        broker: &Broker,
        vhost: &str,
        (cache, found): &mut (RouteCache, RouteBuffer),
        message: &Message,
    ) -> Result<(), Exception> {
        let (size, limit) = (message.body.len(), broker.config().max_message_size);
        if size as u64 > limit {
            let text = format!("message size {size} is larger than configured max size {limit}");
            return Err(Exception::precondition(text));
        }
        let topology = broker.topology();
        let Some(vhost) = topology.vhost(vhost) else {
            return Ok(());
        };
        let properties = Properties::from_raw(&message.properties);
        let routed_by = match self {
            Self::Queue(_) => Properties::EMPTY,
            Self::Exchange { .. } => properties,
        };
        cache.route(
            vhost,
            &message.exchange,
            &message.routing_key,
            routed_by,
            found,
        )?;
        let Some(headers) = properties.headers() else {
            return Ok(());
        };
        let queues = found.destinations().iter();
        for queue in queues.filter_map(|it| topology.queue(it.queue)) {
            if let Some(deduplication) = topology.options(queue).deduplication
                && matches!(headers.get(&deduplication.header), Ok(Some(_)))
            {
                let name = String::from_utf8_lossy(&queue.name);
                let text = format!(
                    "queue '{name}' has deduplication enabled and might drop a moved message"
                );
                return Err(Exception::precondition(text));
            }
        }
        Ok(())
    }

    /// Refuses an impossible move before any message is fetched and thereby marked as redelivered.
    pub(crate) fn check(&self, broker: &Broker, vhost: &str, source: &[u8]) -> Result<(), Error> {
        let topology = broker.topology();
        let Some(contents) = topology.vhost(vhost) else {
            return Ok(());
        };
        let missing = match self {
            Self::Queue(name) if name == source => {
                let text = "the source and target queues must differ";
                return Err(Error::refused(ReplyCode::PreconditionFailed, text));
            }
            Self::Queue(name) if contents.queue(name).is_none() => {
                Exception::no_such("queue", name, vhost)
            }
            Self::Exchange { name, .. } if contents.exchange(name).is_none() => {
                Exception::no_such("exchange", name, vhost)
            }
            Self::Exchange {
                routing_key: Some(key),
                ..
            } => return short("routing key", key).map(drop),
            Self::Queue(_) | Self::Exchange { .. } => return Ok(()),
        };
        Err(Error::refused(missing.code, &missing.text))
    }

    /// The message as it is published.
    fn address(&self, got: FetchedMessage) -> Message {
        let mut message = got.message;
        (message.exchange, message.routing_key) = match self.clone() {
            Self::Queue(name) => (Bytes::new(), name),
            Self::Exchange { name, routing_key } => {
                (name, routing_key.unwrap_or(message.routing_key))
            }
        };
        if got.redelivered
            && let Some(properties) = without_delivery_headers(&message.properties)
        {
            message.properties = properties.into();
        }
        message
    }
}

/// `None` if the message has none of these headers.
fn without_delivery_headers(properties: &[u8]) -> Option<Vec<u8>> {
    let properties = Properties::from_raw(properties);
    let mut headers = properties.headers()?.to_field_table().ok()?;
    let removed = DELIVERY_HEADERS.map(|name| headers.remove(name));
    removed.iter().flatten().next()?;
    let edited = match headers.is_empty() {
        true => properties.edit().remove(Property::Headers),
        false => properties.edit().headers_from(&headers),
    };
    Some(edited.finish())
}
