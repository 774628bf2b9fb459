//! The effective settings of a queue, each with its source.
//!
//! The values come from the options that the queue's shard applies, so the rules of precedence are
//! not repeated here.

use std::collections::BTreeMap;

use warren_protocol::FieldValue;

use super::Sources;
use crate::definitions::arguments::lenient_integer;
use crate::definitions::policy_settings::{COUNTS_NACK, HOLD_UNTIL, SLOW_PUBLISH};
use crate::definitions::{Overflow, QueueOptions, delivery_rate};
use crate::topology::{Queue, Topology, Vhost};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Source {
    Argument,
    Policy,
    OperatorPolicy,
    #[default]
    Default,
}

#[derive(Clone, PartialEq, Debug, Default)]
pub struct Setting {
    /// The effective value, or `None` if the setting is given but has no effect.
    pub value: Option<FieldValue>,
    pub source: Source,
    /// Values that are given but do not apply.
    pub overridden: Vec<(Source, FieldValue)>,
}

impl Topology {
    /// The queue's settings by policy key, such as `message-ttl`.
    #[must_use]
    pub fn explain_settings(&self, vhost: &Vhost, queue: &Queue) -> BTreeMap<String, Setting> {
        let sources = Sources::of(Some(vhost), queue);
        let mut values = effective(&self.options(queue));
        values.extend([
            ("queue-type", Some(queue.row.kind.name().into())),
            (HOLD_UNTIL, sources.hold_until().map(text)),
            (
                delivery_rate::KEY,
                sources.delivery_rate().map(|it| it.1.clone()),
            ),
            (COUNTS_NACK, sources.counts_nack().map(Into::into)),
        ]);
        if let Some(retention) = self.options(queue).stream {
            values.retain(|(key, _)| *key == "queue-type");
            values.push(("max-age", sources.of_stream("max-age").cloned()));
            values.push(("max-length-bytes", retention.max_bytes.map(number)));
        } else if sources.slows() {
            values.push(("overflow", Some(SLOW_PUBLISH.into())));
            values.push(("max-length", sources.least("max-length").map(number)));
        }
        let mut settings = BTreeMap::<String, Setting>::new();
        for (key, value) in values.into_iter().filter(|it| it.1.is_some()) {
            settings.entry(key.to_owned()).or_default().value = value;
        }
        for (source, prefix, table) in [
            (Source::Argument, "x-", Some(sources.arguments)),
            (Source::OperatorPolicy, "", sources.operator),
            (Source::Policy, "", sources.user),
        ] {
            for (key, given) in table.into_iter().flat_map(|it| it.iter()) {
                if let Some(key) = String::from_utf8_lossy(key.as_bytes()).strip_prefix(prefix) {
                    settings
                        .entry(key.to_owned())
                        .or_default()
                        .add(source, given);
                }
            }
        }
        settings
    }
}

impl Setting {
    fn add(&mut self, source: Source, given: &FieldValue) {
        let applies = self.value.as_ref().is_some_and(|value| {
            value == given
                || value
                    .as_i64()
                    .is_some_and(|it| Some(it) == lenient_integer(given))
        });
        if applies && self.source == Source::Default {
            self.source = source;
        } else {
            self.overridden.push((source, given.clone()));
        }
    }
}

fn text(bytes: &[u8]) -> FieldValue {
    FieldValue::LongStr(bytes.to_vec())
}

fn number(value: impl Into<u64>) -> FieldValue {
    FieldValue::Long(value.into().try_into().unwrap_or(i64::MAX))
}

#[rustfmt::skip]
fn effective(options: &QueueOptions) -> Vec<(&'static str, Option<FieldValue>)> {
    let (target, retry) = (options.dead_letters.as_ref(), options.delayed_retry);
    let deduplication = options.deduplication.as_ref();
    let grouping = options.grouping.as_ref();
    let ordered = grouping.filter(|it| it.mode.is_ordered());
    let overflow = match options.overflow {
        Overflow::DropHead => "drop-head",
        Overflow::RejectPublish => "reject-publish",
        Overflow::RejectPublishDeadLetter => "reject-publish-dlx",
    };
    // A dead letter always moves exactly once. `at-least-once` also keeps the unroutable ones.
    let strategy = target.map(|it| if it.at_least_once { "at-least-once" } else { "exactly-once" });
    let retried = retry.map(|it| match (it.failed, it.returned) {
        (true, true) => "all",
        (true, false) => "failed",
        (false, _) => "returned",
    });
    // Quorum queues have these limits by default, so their absence is a setting too.
    let unlimited = |value| options.quorum.then_some(FieldValue::Long(value));
    vec![
        ("message-ttl", options.message_ttl.map(number)),
        ("expires", options.expires.map(number)),
        ("max-length", options.max_length.map(number)),
        ("max-length-bytes", options.max_length_bytes.map(number)),
        ("overflow", Some(overflow.into())),
        ("dead-letter-exchange", target.map(|it| text(&it.exchange))),
        ("dead-letter-routing-key", target.and_then(|it| it.routing_key.as_deref()).map(text)),
        ("dead-letter-strategy", strategy.map(Into::into)),
        ("max-priority", options.max_priority.map(number)),
        ("delivery-limit", options.delivery_limit.map(number).or_else(|| unlimited(-1))),
        ("consumer-timeout", options.consumer_timeout.map(number).or_else(|| unlimited(0))),
        ("single-active-consumer", options.single_active_consumer.then(|| true.into())),
        ("delayed-retry-type", retried.map(Into::into)),
        ("delayed-retry-min", retry.map(|it| number(it.min))),
        ("delayed-retry-max", retry.map(|it| number(it.max))),
        ("drop-after-header", options.drop_after.as_deref().map(text)),
        ("message-deduplication", deduplication.map(|_| true.into())),
        ("deduplication-header", deduplication.map(|it| text(&it.header))),
        ("cache-size", deduplication.filter(|it| it.size > 0).map(|it| number(it.size))),
        ("cache-ttl", deduplication.and_then(|it| it.ttl).map(number)),
        ("group-by", grouping.map(|it| text(&it.source.text()))),
        ("group-mode", grouping.map(|it| it.mode.name().into())),
        ("group-batch-size", ordered.map(|it| number(it.batch_size))),
    ]
}
