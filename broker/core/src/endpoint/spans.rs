//! Spans for distributed tracing, for messages that have a sampled W3C `traceparent` header.
//!
//! The driver's [`Tracer`] decides which of these messages get a span, and keeps the time.
//!
//! Invariants:
//! - Messages are not changed.
//! - A span that is dropped counts as interrupted, so closing a channel needs no code here.
//! - Without a tracer, a publish or a settlement costs one branch.

use core::fmt::Debug;
use core::ops::Range;
use std::collections::BTreeMap;

use warren_protocol::{Properties, Table, Value};

use super::consumer::deliver::{Admission, DeliverySink, parts};
use super::producer::{Publish, PublishResult};
use super::{Endpoint, Peer};
use crate::message::MessageParts;
use crate::shard::effect::Delivered;
use crate::shard::input::Verdict;

/// The W3C's recommended limit for `tracestate`.
const TRACE_STATE_BYTES_MAX: usize = 512;

pub trait Tracer: Debug + Send + Sync {
    /// Returns `None` if the message is not sampled, or a limit is reached.
    fn start(&self, span: &SpanStart<'_>) -> Option<Box<dyn Span>>;
}

pub trait Span: Debug + Send + Sync {
    fn end(self: Box<Self>, outcome: Outcome);
}

pub struct SpanStart<'a> {
    pub parent: TraceContext<'a>,
    pub operation: Operation<'a>,
    pub message: MessageParts<'a>,
    pub vhost: &'a str,
    pub peer: Peer,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation<'a> {
    Publish,
    Deliver { queue: &'a [u8], redelivered: bool },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The publisher got an acknowledgement, or its transaction was committed.
    Confirmed,
    Refused,
    Unroutable,
    RolledBack,
    /// A publish without confirms, or a delivery that needs no acknowledgement.
    Sent,
    Acknowledged,
    Requeued,
    Rejected,
    /// The channel, the consumer or the queue ended first.
    Interrupted,
}

impl From<Verdict> for Outcome {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Ack => Self::Acknowledged,
            Verdict::Requeue { .. } | Verdict::Unsent | Verdict::Withheld | Verdict::TooLarge => {
                Self::Requeued
            }
            Verdict::Reject => Self::Rejected,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TraceContext<'a> {
    pub trace_id: u128,
    pub span_id: u64,
    /// The message's `tracestate` header, or empty if it has no usable one.
    pub state: &'a str,
}

impl<'a> TraceContext<'a> {
    /// The context in a message's headers, if it is valid and its sender has sampled it.
    fn sampled(properties: &'a [u8]) -> Option<Self> {
        let headers = Properties::from_raw(properties).headers()?;
        let (trace_id, span_id) = parse_sampled(header(headers, "traceparent")?)?;
        let state = header(headers, "tracestate").filter(|it| it.len() <= TRACE_STATE_BYTES_MAX);
        Some(Self {
            trace_id,
            span_id,
            state: state.unwrap_or_default(),
        })
    }
}

fn header<'a>(headers: Table<'a>, name: &str) -> Option<&'a str> {
    let bytes = match headers.get(name.as_bytes()).ok()?? {
        Value::Binary(bytes) => bytes,
        other => other.as_long_str()?,
    };
    str::from_utf8(bytes).ok()
}

/// Parses `VERSION-TRACE-SPAN-FLAGS`. A version after `00` may have further fields.
fn parse_sampled(text: &str) -> Option<(u128, u64)> {
    let mut fields = text.split('-');
    let mut hex = |digits: usize| {
        let field = fields.next().filter(|it| it.len() == digits)?;
        let is_hex = field
            .bytes()
            .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
        u128::from_str_radix(field, 16).ok().filter(|_| is_hex)
    };
    let (version, trace_id, span_id, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
    let is_complete = version != 0xff && (version > 0 || fields.next().is_none());
    (is_complete && trace_id != 0 && span_id != 0 && flags & 1 == 1)
        .then_some((trace_id, span_id as u64))
}

impl Endpoint {
    #[inline]
    pub(crate) fn has_tracer(&self) -> bool {
        self.options.tracer.is_some()
    }

    /// Starts the span of a routed publish. With a confirm, the span waits under its number.
    #[inline(never)]
    pub(crate) fn start_publish_span(
        &self,
        publish: &Publish<'_>,
        (properties, body): (Properties<'_>, &[u8]),
        routed: PublishResult,
        confirm: Option<(&mut OpenSpans, u64)>,
    ) {
        let message = publish.parts(properties.as_bytes(), body);
        let Some(span) = self.start_span(Operation::Publish, message) else {
            return;
        };
        let has_no_queue = routed.batches == 0 && !routed.is_refused && !publish.is_reply();
        match confirm {
            _ if has_no_queue || routed.is_returned => span.end(Outcome::Unroutable),
            Some((spans, seq)) => spans.insert(seq, span),
            None => span.end(Outcome::Sent),
        }
    }

    pub(crate) fn start_span(
        &self,
        operation: Operation<'_>,
        message: MessageParts<'_>,
    ) -> Option<Box<dyn Span>> {
        let tracer = self.options.tracer.as_deref()?;
        start(tracer, (self.vhost_name(), self.peer), operation, message)
    }
}

fn start(
    tracer: &dyn Tracer,
    (vhost, peer): (&str, Peer),
    operation: Operation<'_>,
    message: MessageParts<'_>,
) -> Option<Box<dyn Span>> {
    tracer.start(&SpanStart {
        parent: TraceContext::sampled(message.properties)?,
        operation,
        message,
        vhost,
        peer,
    })
}

/// Spans that wait for their outcome, by confirm number or message ID. The tracer limits them.
#[derive(Debug, Default)]
pub(crate) struct OpenSpans(Option<Box<SpanMap>>);

/// The spans by number. The map is boxed, because each consumer has this field and few have spans.
type SpanMap = BTreeMap<u64, Box<dyn Span>>;

/// Cloning gives no spans. A span ends only once, so it stays with the original when its holder is
/// copied for an event.
impl Clone for OpenSpans {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl OpenSpans {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(|it| it.is_empty())
    }

    pub(crate) fn insert(&mut self, number: u64, span: Box<dyn Span>) {
        self.0.get_or_insert_default().insert(number, span);
    }

    pub(crate) fn push(&mut self, span: Box<dyn Span>) {
        self.insert(self.0.as_ref().map_or(0, |it| it.len() as u64), span);
    }

    #[cold]
    pub(crate) fn end(&mut self, numbers: Range<u64>, outcome: Outcome) {
        let Some(spans) = &mut self.0 else {
            return;
        };
        for (_, span) in spans.extract_if(numbers, |_, _| true) {
            span.end(outcome);
        }
    }

    pub(crate) fn end_all(&mut self, outcome: Outcome) {
        self.end(0..u64::MAX, outcome);
    }
}

/// Starts a span for each delivery that it passes on to `sink`.
pub(super) struct TracingSink<'a, S> {
    pub(super) sink: &'a mut S,
    pub(super) tracer: &'a dyn Tracer,
    pub(super) client: (&'a str, Peer),
    pub(super) queue: &'a [u8],
    pub(super) spans: &'a mut OpenSpans,
    /// The next delivery needs no acknowledgement.
    pub(super) is_settled: bool,
}

impl<S: DeliverySink> DeliverySink for TracingSink<'_, S> {
    fn is_full(&self) -> bool {
        self.sink.is_full()
    }

    fn admit(&mut self, consumer_tag: &[u8], next: &Delivered) -> Admission {
        let admission = self.sink.admit(consumer_tag, next);
        self.is_settled = admission == Admission::WriteSettled;
        admission
    }

    fn write(&mut self, tag: u64, consumer_tag: &[u8], delivered: &Delivered) {
        let (queue, redelivered) = (self.queue, delivered.redelivered);
        let operation = Operation::Deliver { queue, redelivered };
        if let Some(span) = start(
            self.tracer,
            self.client,
            operation,
            parts(&delivered.message),
        ) {
            match self.is_settled {
                true => span.end(Outcome::Sent),
                false => self.spans.insert(delivered.id.0, span),
            }
        }
        self.sink.write(tag, consumer_tag, delivered);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_and_sampled_traceparent_is_continued() {
        let (trace, span) = ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331");
        let parse = |text: &str| parse_sampled(&text.replace('T', trace).replace('S', span));
        let ids = (
            0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c,
            0xb7ad_6b71_6920_3331,
        );
        for text in ["00-T-S-01", "00-T-S-03", "01-T-S-01-more"] {
            assert_eq!(parse(text), Some(ids), "{text}");
        }
        let no_trace = format!("00-{:032}-S-01", 0);
        for text in [
            "",
            "00-T-S",
            "00-T-S-00",
            "00-T-S-01-more",
            "ff-T-S-01",
            "00-S-T-01",
            "00-T-S-+1",
            "00-T-S-0B",
            "00-T-S-\u{e9}",
            "00-T-0000000000000000-01",
            &no_trace,
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
