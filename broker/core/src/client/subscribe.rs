//! Checks the request for a new consumer, and attaches it to its queue or stream.

use warren_protocol::{ReplyCode, Table};

use super::{Client, stream_arguments};
use crate::definitions::{QueueKind, arguments};
use crate::endpoint::consumer::{Consumers, Subscription};
use crate::endpoint::context::StepContext;
use crate::endpoint::{Endpoint, short};
use crate::exception::Exception;
use crate::ids::Token;
use crate::shard::effect::Refusal;

/// A client's request for a consumer.
pub(crate) struct Subscribe<'a> {
    pub(crate) queue: &'a [u8],
    /// The consumer tag, of at most 255 bytes. An empty tag is replaced by a generated one.
    pub(crate) tag: &'a [u8],
    pub(crate) auto_ack: bool,
    pub(crate) exclusive: bool,
    pub(crate) prefetch: u16,
    /// RabbitMQ's consumer arguments, such as `x-priority` and `x-stream-offset`.
    pub(crate) arguments: Table<'a>,
}

impl<P> Client<P> {
    /// Starts a consumer. Returns its holder number, and the token of the shard's response, which
    /// is `Effect::Attached` or `Effect::Refused`.
    pub(crate) fn subscribe(
        &mut self,
        consumers: &mut Consumers,
        request: &Subscribe<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(u32, Token), Exception> {
        let limit = self.options.consumer_max_per_channel;
        if limit != 0 && consumers.active >= limit {
            let text = format!("reached maximum ({limit}) of consumers per channel");
            return Err(Exception::new(ReplyCode::NotAllowed, text));
        }
        let (endpoint, name) = (&mut self.endpoint, request.queue);
        let queue = endpoint.readable_queue(cx, name)?;
        request.arguments.validate()?;
        let stream = || stream_arguments::subscription(request, &endpoint.queue_text(name));
        let stream = queue.is_stream.then(stream).transpose()?;
        let subscription = Subscription {
            priority: priority(request.arguments, endpoint, name)?,
            timeout: timeout(request.arguments, endpoint, cx, name)?,
            tag: match request.tag {
                [] => short(endpoint.random.name("amq.ctag-").as_bytes()),
                tag => short(tag),
            },
            auto_ack: request.auto_ack,
            exclusive: request.exclusive,
            prefetch: u32::from(request.prefetch),
            has_link_credit: false,
        };
        let (number, token) = match stream {
            Some(stream) => consumers.attach_to_stream(queue, (subscription, stream), endpoint, cx),
            None => consumers.attach(queue, subscription, endpoint, cx),
        };
        endpoint.holders.keep_arguments(number, request.arguments);
        Ok((number, token))
    }

    /// Completes the start of a consumer that its shard has attached.
    pub(crate) fn consumer_started(&mut self, number: u32, cx: &mut StepContext<'_, '_>) {
        self.consumer_started_within(number, 0, cx);
    }

    /// Like [`Self::consumer_started`]. `window` is the connection's limit on unacknowledged
    /// messages, which the event shows for a consumer without a limit of its own.
    pub(crate) fn consumer_started_within(
        &mut self,
        number: u32,
        window: u16,
        cx: &mut StepContext<'_, '_>,
    ) {
        if let Some(mut holding) = self.endpoint.holders.get(number).cloned() {
            if holding.prefetch == 0 {
                holding.prefetch = window.into();
            }
            self.announce_consumer("consumer.created", &holding, cx);
            self.endpoint.start_reading(number);
        }
    }

    /// The error for a consumer that its shard has refused.
    pub(crate) fn refusal_error(&self, refusal: Refusal, queue: &[u8]) -> Exception {
        match refusal {
            Refusal::NoQueue => self.endpoint.no_queue(queue),
            Refusal::ExclusiveUse => {
                let text = format!("{} in exclusive use", self.endpoint.queue_text(queue));
                Exception::new(ReplyCode::AccessRefused, text)
            }
        }
    }
}

/// Reads `x-priority`, which may have any integer type and is clamped to 32 bits.
fn priority(arguments: Table<'_>, endpoint: &Endpoint, queue: &[u8]) -> Result<i32, Exception> {
    let number = integer(arguments, "x-priority", endpoint, queue)?;
    let bounded = number.unwrap_or(0).clamp(i32::MIN.into(), i32::MAX.into());
    Ok(bounded as i32)
}

/// Reads `x-consumer-timeout`, which applies to quorum queues, and to classic queues that have a
/// timeout.
fn timeout(
    arguments: Table<'_>,
    endpoint: &Endpoint,
    cx: &StepContext<'_, '_>,
    name: &[u8],
) -> Result<Option<u32>, Exception> {
    let key = "x-consumer-timeout";
    let Some(millis) = integer(arguments, key, endpoint, name)? else {
        return Ok(None);
    };
    let millis = u64::try_from(millis).map_err(|_| {
        let queue = endpoint.queue_text(name);
        let text = format!("invalid arg '{key}' for {queue}: {{value_negative,{millis}}}");
        Exception::new(ReplyCode::PreconditionFailed, text)
    })?;
    let topology = cx.env.topology;
    let vhost = topology.vhost(endpoint.vhost_name());
    let queue = vhost.and_then(|vhost| vhost.queue(name));
    if queue.is_none_or(|queue| {
        queue.row.kind != QueueKind::Quorum && topology.options(queue).consumer_timeout.is_none()
    }) {
        return Ok(None);
    }
    Ok(Some(u32::try_from(millis).unwrap_or(u32::MAX)))
}

fn integer(
    arguments: Table<'_>,
    key: &str,
    endpoint: &Endpoint,
    queue: &[u8],
) -> Result<Option<i64>, Exception> {
    let Some(value) = arguments.get(key.as_bytes())? else {
        return Ok(None);
    };
    let number = value.as_i64().ok_or_else(|| {
        let queue = endpoint.queue_text(queue);
        let reason = arguments::not_an_integer(value.type_name());
        let text = format!("invalid arg '{key}' for {queue}: {reason}");
        Exception::new(ReplyCode::PreconditionFailed, text)
    })?;
    Ok(Some(number))
}
