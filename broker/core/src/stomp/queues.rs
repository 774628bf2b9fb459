//! Declares and binds the queues that destinations need.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use md5::{Digest as _, Md5};
use warren_protocol::stomp::Head;
use warren_protocol::{FieldTable, FieldValue};

use super::destination::Destination;
use super::error::Error;
use super::headers::{boolean, flag, number};
use super::input::{Stop, pass};
use super::{CHANNEL, StompOptions, StompSession, Wait};
use crate::auth::access::{Access, Resource};
use crate::client::{Need, Started};
use crate::definitions::{Bind, DEFAULT_LIMITS, DeclareQueue, DestinationKind};
use crate::dispatch::subscribers;
use crate::endpoint::context::StepContext;
use crate::exception::Exception;
use crate::operations::{Answer, Operation};

/// The prefix of the queues of subscriptions to topics and exchanges.
const PREFIX: &str = "stomp-subscription";

/// The headers that make a subscription durable.
const DURABLE: [&str; 2] = ["durable", "persistent"];
/// The headers that RabbitMQ turns into queue arguments.
const TEXT_ARGUMENTS: [&str; 4] = [
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-max-age",
    "x-queue-type",
];
const INTEGER_ARGUMENTS: [&str; 7] = [
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-message-ttl",
    "x-stream-filter-size-bytes",
    "x-stream-max-segment-size-bytes",
];

/// Identifies one of the operations of a frame.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Queue,
    Binding,
    ReplyQueue,
    Propagation,
}

impl StompSession {
    /// Runs an operation once per frame, however often that frame is handled.
    fn run(
        &mut self,
        stage: Stage,
        operation: Operation,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Answer, Stop> {
        if let Some((_, result)) = self.results.iter().find(|it| it.0 == stage) {
            return Ok(result.clone()?);
        }
        pass(self.client.may_start_request(&[], cx))?;
        let Started::Done(result) = self.client.start(operation, CHANNEL, cx) else {
            self.wait = Some(Wait::Operation(stage));
            return Err(Stop::Later);
        };
        self.results.push((stage, result.clone()));
        Ok(result?)
    }

    /// Declares a queue, and returns its name.
    pub(super) fn declare(
        &mut self,
        stage: Stage,
        queue: DeclareQueue,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Vec<u8>, Stop> {
        match self.run(stage, Operation::DeclareQueue(queue), cx)? {
            Answer::QueueDeclared { name, .. } => Ok(name),
            _ => Err(crate::operations::unavailable().into()),
        }
    }

    /// Whether the queue of a `/queue/` destination has to be created. Clients cannot create a
    /// queue with a reserved name.
    pub(super) fn lacks_queue(&self, name: &[u8], cx: &StepContext<'_, '_>) -> bool {
        let vhost = cx.env.topology.vhost(self.client.endpoint.vhost_name());
        vhost.is_none_or(|it| it.queue(name).is_none()) && !name.starts_with(b"amq.")
    }

    /// Prepares the queue from which a subscription reads, and returns its name.
    pub(super) fn source_queue(
        &mut self,
        destination: &Destination<'_>,
        head: &Head<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Vec<u8>, Stop> {
        match destination {
            Destination::ExistingQueue(name) => Ok(name.to_vec()),
            Destination::Queue(name) => {
                let queue = shared_queue(name, head)?;
                // Redeclaring checks that an existing queue has the requested settings.
                let has_settings = !queue.arguments.is_empty() || queue.exclusive;
                if has_settings || self.lacks_queue(name, cx) {
                    return self.declare(Stage::Queue, queue, cx);
                }
                let vhost = cx.vhost(&self.client.endpoint, name)?;
                if let Some(version) = vhost.queue(name).map(|it| it.id().replicated_at()) {
                    self.run(Stage::Propagation, Operation::AwaitRows(version), cx)?;
                }
                Ok(queue.name)
            }
            Destination::Topic(_) | Destination::Exchange(..) => {
                self.bound_queue(destination, head, cx)
            }
        }
    }

    fn bound_queue(
        &mut self,
        destination: &Destination<'_>,
        head: &Head<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Vec<u8>, Stop> {
        let (exchange, key) = destination.address(&self.options.topic_exchange);
        let is_exchange = matches!(destination, Destination::Exchange(..));
        let mut queue = subscription_queue(key, is_exchange, head, &self.options)?;
        // The exchange is checked first, so that a mistyped name leaves no durable queue behind.
        let need = Need::Resource(Access::Read, Resource::Exchange(exchange));
        pass(self.client.may_start_request(&[need], cx))?;
        self.client.check(need, cx)?;
        let vhost = cx.vhost(&self.client.endpoint, exchange)?;
        if vhost.exchange(exchange).is_none() {
            return Err(Exception::no_such("exchange", exchange, vhost.name()).into());
        }
        if !queue.name.is_empty() && (queue.exclusive || !queue.durable) {
            // Any later subscription to the same name may acknowledge its messages.
            queue.arguments = in_memory(queue.arguments, true, &self.options);
        }
        let (source, routing_key) = (exchange.to_vec(), key.to_vec());
        let name = self.declare(Stage::Queue, queue, cx)?;
        let bind = Bind {
            source,
            destination: name.clone(),
            destination_kind: DestinationKind::Queue,
            routing_key,
            arguments: FieldTable::new(),
        };
        self.run(Stage::Binding, Operation::Bind(bind), cx)?;
        Ok(name)
    }
}

/// The queue of a `/queue/` destination.
pub(super) fn shared_queue(name: &[u8], head: &Head<'_>) -> Result<DeclareQueue, Error> {
    Ok(DeclareQueue {
        name: name.to_vec(),
        passive: false,
        durable: flag(head, "durable").unwrap_or(true),
        exclusive: flag(head, "exclusive").unwrap_or(false),
        auto_delete: flag(head, "auto-delete").unwrap_or(false),
        arguments: arguments(head)?,
    })
}

/// Marks the in-memory queue of a subscription. It always has a length limit, because one stalled
/// browser must not cause a memory alarm.
fn in_memory(mut arguments: FieldTable, acknowledges: bool, options: &StompOptions) -> FieldTable {
    if arguments.get("x-max-length").is_none() && arguments.get("x-max-length-bytes").is_none() {
        arguments = arguments
            .with(DEFAULT_LIMITS, true)
            .with("x-max-length", options.backlog_messages_max)
            .with("x-max-length-bytes", options.backlog_bytes_max);
    }
    subscribers::marked(arguments, acknowledges)
}

fn acknowledges(head: &Head<'_>) -> bool {
    head.get("ack").is_some_and(|it| it.trim_ascii() != b"auto")
}

/// A server-named exclusive queue, whose declaration needs no replicated write (decision 0003).
pub(super) fn private_queue(
    arguments: FieldTable,
    acknowledges: bool,
    options: &StompOptions,
) -> DeclareQueue {
    DeclareQueue {
        name: Vec::new(),
        passive: false,
        durable: false,
        exclusive: true,
        auto_delete: true,
        arguments: in_memory(arguments, acknowledges, options),
    }
}

/// Whether the frame refers to a durable subscription.
pub(super) fn is_durable(head: &Head<'_>) -> bool {
    DURABLE.iter().any(|name| flag(head, name) == Some(true))
}

fn subscription_queue(
    key: &[u8],
    is_exclusive_by_default: bool,
    head: &Head<'_>,
    options: &StompOptions,
) -> Result<DeclareQueue, Error> {
    // A subscription that is meant to be durable must not silently lose its messages.
    let is_invalid = |name: &&str| head.get(name).is_some_and(|it| boolean(it).is_none());
    if let Some(name) = DURABLE.into_iter().find(is_invalid) {
        return Err(Error::invalid_header(name, "true or false"));
    }
    let durable = is_durable(head);
    let arguments = arguments(head)?;
    let exclusive = flag(head, "exclusive").unwrap_or(is_exclusive_by_default);
    let name = head.get("x-queue-name").filter(|it| !it.is_empty());
    let name = match (name, head.get("id")) {
        (Some(name), _) if name.len() <= 255 => name.to_vec(),
        (Some(_), _) => return Err(Error::invalid_header("x-queue-name", "1 to 255 bytes long")),
        (None, _) if exclusive || !durable => {
            return Ok(private_queue(
                arguments.with("x-name-prefix", PREFIX),
                acknowledges(head),
                options,
            ));
        }
        (None, Some(id)) => durable_name(key, id),
        (None, None) => {
            let detail = "Header 'id' is required for durable subscriptions";
            return Err(Error::new("Missing Header", detail));
        }
    };
    Ok(DeclareQueue {
        name,
        passive: false,
        durable,
        exclusive,
        auto_delete: flag(head, "auto-delete").unwrap_or(true),
        arguments,
    })
}

/// The name that RabbitMQ gives to a durable subscription, so that its client finds the queue after
/// a migration. It is the hash of a pair of strings in Erlang's external term format.
fn durable_name(key: &[u8], id: &[u8]) -> Vec<u8> {
    let mut hash = Md5::new_with_prefix(b"\x83h\x02");
    for text in [key, id] {
        if text.is_empty() {
            hash.update(b"j");
        } else {
            hash.update(b"k");
            hash.update((text.len() as u16).to_be_bytes());
            hash.update(text);
        }
    }
    format!("{PREFIX}-{}", URL_SAFE_NO_PAD.encode(hash.finalize())).into_bytes()
}

fn arguments(head: &Head<'_>) -> Result<FieldTable, Error> {
    let mut table = FieldTable::new();
    for name in TEXT_ARGUMENTS {
        if let Some(text) = head.get(name) {
            table = table.with(name, FieldValue::LongStr(text.to_vec()));
        }
    }
    for name in INTEGER_ARGUMENTS {
        if let Some(text) = head.get(name) {
            table = table.with(name, number::<i64>(name, text)?);
        }
    }
    Ok(table)
}
