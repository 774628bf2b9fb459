//! Serialises statistics in RabbitMQ's format: a counter such as `publish`, and `publish_details`
//! with its rate and any requested samples.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use time::OffsetDateTime;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use warren_broker_core::endpoint::counters::{Count, Traffic};

use super::call::Call;
use super::error::Error;
use super::route::Schema::{self, Boolean, Integer};
use warren_runtime::broker::events;
use warren_runtime::broker::health::QueueProblems;
use warren_runtime::broker::statistics::history::{
    Figure, Key, PERIOD_MILLIS, Past, Range, SAMPLES_MAX,
};
use warren_runtime::broker::statistics::report::VhostTotals;
use warren_runtime::broker::statistics::{Subject, View, ViewScope};

/// The query parameters that [`Figures::of`] reads.
pub(super) const OPTIONS: [(&str, Schema); 10] = [
    ("disable_stats", Boolean),
    ("enable_queue_totals", Boolean),
    ("lengths_age", Integer),
    ("lengths_incr", Integer),
    ("msg_rates_age", Integer),
    ("msg_rates_incr", Integer),
    ("data_rates_age", Integer),
    ("data_rates_incr", Integer),
    ("node_stats_age", Integer),
    ("node_stats_incr", Integer),
];

/// A group of metrics whose samples are requested with the same `_age` and `_incr` parameters.
#[derive(Clone, Copy, Debug)]
pub(super) enum Family {
    Lengths,
    Messages,
    Data,
    Node,
}

const FAMILIES: [&str; 4] = ["lengths", "msg_rates", "data_rates", "node_stats"];

/// A metric's field name, and the name of its `_details` field.
pub(super) type Names = (&'static str, &'static str);

macro_rules! names {
    ($name:literal) => {
        ($name, concat!($name, "_details"))
    };
}
pub(super) use names;

/// A field of `message_stats`, and the counters that it sums.
type Field = (Names, &'static [Count]);
/// Fields that appear together, as soon as one of them is not 0.
pub(super) type Group = &'static [Field];

pub(super) const PUBLISHES: Group = &[
    (names!("publish"), &[Count::Publish]),
    (names!("confirm"), &[Count::Confirm]),
    (names!("return_unroutable"), &[Count::ReturnUnroutable]),
    (names!("drop_unroutable"), &[Count::DropUnroutable]),
];
pub(super) const ENQUEUES: Group = &[(names!("publish"), &[Count::Publish])];
pub(super) const ROUTING: Group = &[
    (names!("publish_in"), &[Count::Publish]),
    (names!("publish_out"), &[Count::Routed]),
];
pub(super) const DELIVERIES: Group = &[
    (names!("ack"), &[Count::Ack]),
    (names!("deliver"), &[Count::Deliver]),
    (names!("deliver_no_ack"), &[Count::DeliverNoAck]),
    (names!("get"), &[Count::Get]),
    (names!("get_no_ack"), &[Count::GetNoAck]),
    (names!("get_empty"), &[Count::GetEmpty]),
    (names!("redeliver"), &[Count::Redeliver]),
    (
        names!("deliver_get"),
        &[
            Count::Deliver,
            Count::DeliverNoAck,
            Count::Get,
            Count::GetNoAck,
        ],
    ),
];

/// The queue length fields, and the metrics that each sums.
pub(super) const LENGTHS: [(Names, &[Figure]); 3] = [
    (
        names!("messages"),
        &[Figure::READY, Figure::UNACKED, Figure::DEAD],
    ),
    (names!("messages_ready"), &[Figure::READY]),
    (names!("messages_unacknowledged"), &[Figure::UNACKED]),
];

/// Limits the concurrent requests that hold the samples of all objects. Further requests wait up to
/// the timeout.
static HISTORY_READERS: Semaphore = Semaphore::const_new(8);
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The cluster's statistics, and the parts that a request has selected.
pub(super) struct Figures {
    pub(super) view: Arc<View>,
    pub(super) problems: QueueProblems,
    /// False if the query has `disable_stats`.
    pub(super) are_wanted: bool,
    /// True if the query has `enable_queue_totals`.
    pub(super) has_totals: bool,
    subject: Subject,
    /// The series from which the samples are read, if the response shows only one.
    key: Option<Key>,
    ranges: [Option<Range>; FAMILIES.len()],
    past: Past,
    _permit: Option<SemaphorePermit<'static>>,
    now: u64,
}

impl Figures {
    /// Collects the statistics for a request. `key` is set if the response shows only one series.
    pub(super) async fn of(
        call: &Call,
        parts: ViewScope,
        subject: Subject,
        key: Option<Key>,
    ) -> Result<Arc<Self>, Error> {
        let mut ranges = [None; FAMILIES.len()];
        for (found, family) in ranges.iter_mut().zip(FAMILIES) {
            *found = range(call, family)?;
        }
        let has_all_histories = key.is_none() && ranges.iter().any(Option::is_some);
        let permit = timeout(
            PERMIT_TIMEOUT,
            HISTORY_READERS.acquire_many(u32::from(has_all_histories)),
        )
        .await;
        let permit = permit.map_err(|_| {
            Error::unavailable("too many concurrent list requests with samples; try again later")
        })?;
        let view = call.broker.view(parts).await;
        let ages = ranges.iter().flatten();
        let past = match ages.map(|it| it.age_millis + it.step_millis).max() {
            Some(age) => call.broker.past(subject, age, key).await,
            None => Past::default(),
        };
        Ok(Arc::new(Self {
            problems: call.broker.queue_problems(),
            view,
            are_wanted: !call.flag("disable_stats"),
            has_totals: call.flag("enable_queue_totals"),
            subject,
            key,
            ranges,
            past,
            _permit: permit.ok(),
            now: events::now_millis(),
        }))
    }

    /// The change per second of the sum of `figures` over `keys`.
    pub(super) fn rate(&self, keys: &[Key], figures: &[Figure]) -> f64 {
        let rates = keys
            .iter()
            .map(|key| self.view.rate(self.subject, *key, figures));
        let rate = rates.fold(0.0, |sum, rate| sum + rate);
        (rate * 10.0).round() / 10.0 + 0.0
    }

    /// The known samples that the request has asked for, newest first.
    fn samples(&self, family: Family, (keys, figures): (&[Key], &[Figure])) -> Vec<(u64, u64)> {
        let keys = match self.key.is_some() && !keys.is_empty() {
            true => self.key.as_slice(),
            false => keys,
        };
        let range = self.ranges[family as usize];
        range.map_or_else(Vec::new, |it| {
            self.past.samples((keys, figures), self.now, it)
        })
    }

    /// Writes `value`, the current sum of `figures` over `keys`, and its `_details` field.
    pub(super) fn write<M: SerializeMap>(
        &self,
        map: &mut M,
        name: (Family, Names),
        source: (&[Key], &[Figure]),
        value: u64,
    ) -> Result<(), M::Error> {
        self.write_with_samples_of(map, name, source, value, source.0)
    }

    /// Like [`Self::write`], but reads the samples from the series `sampled`.
    pub(super) fn write_with_samples_of<M: SerializeMap>(
        &self,
        map: &mut M,
        (family, names): (Family, Names),
        (keys, figures): (&[Key], &[Figure]),
        value: u64,
        sampled: &[Key],
    ) -> Result<(), M::Error> {
        let mut samples = self.samples(family, (sampled, figures));
        if samples.is_empty() && self.ranges[family as usize].is_some() {
            // Clients expect at least one sample, and the averages.
            samples.push((self.now, value));
        }
        let rate = Some(self.rate(keys, figures));
        map.serialize_entry(names.0, &value)?;
        map.serialize_entry(names.1, &Details { rate, samples })
    }

    /// Writes only the samples of a metric whose current value is unknown, if it has any.
    pub(super) fn write_past<M: SerializeMap>(
        &self,
        map: &mut M,
        (family, names): (Family, Names),
        source: (&[Key], &[Figure]),
    ) -> Result<(), M::Error> {
        let samples = self.samples(family, source);
        if samples.is_empty() {
            return Ok(());
        }
        map.serialize_entry(
            names.1,
            &Details {
                rate: None,
                samples,
            },
        )
    }

    /// Writes the samples of a queue whose leader has not reported.
    pub(super) fn write_past_of_queue<M: SerializeMap>(
        &self,
        map: &mut M,
        keys: &[Key],
    ) -> Result<(), M::Error> {
        for (names, figures) in LENGTHS {
            self.write_past(map, (Family::Lengths, names), (keys, figures))?;
        }
        let stats = MessageStats {
            is_known: false,
            ..self.message_stats(keys, Traffic::default(), &[ENQUEUES, DELIVERIES])
        };
        stats.write(map)
    }

    /// Like [`Self::write_lengths`], for a sum over queues. The field `incomplete` says that the
    /// sum lacks the queues whose leader has not reported.
    pub(super) fn write_totals<M: SerializeMap>(
        &self,
        map: &mut M,
        keys: &[Key],
        totals: &VhostTotals,
    ) -> Result<(), M::Error> {
        self.write_lengths(map, keys, (totals.ready, totals.unacked, totals.dead))?;
        match self.view.has_all_queues() {
            true => Ok(()),
            false => map.serialize_entry("incomplete", &true),
        }
    }

    pub(super) fn write_lengths<M: SerializeMap>(
        &self,
        map: &mut M,
        keys: &[Key],
        (ready, unacked, dead): (u64, u64, u64),
    ) -> Result<(), M::Error> {
        let values = [
            ready.saturating_add(unacked).saturating_add(dead),
            ready,
            unacked,
        ];
        for ((names, figures), value) in LENGTHS.into_iter().zip(values) {
            self.write(map, (Family::Lengths, names), (keys, figures), value)?;
        }
        Ok(())
    }

    pub(super) fn write_bytes<M: SerializeMap>(
        &self,
        map: &mut M,
        key: Key,
        (received, sent): (u64, u64),
    ) -> Result<(), M::Error> {
        for (names, figure, value) in [
            (names!("recv_oct"), Figure::RECEIVED_BYTES, received),
            (names!("send_oct"), Figure::SENT_BYTES, sent),
        ] {
            self.write(map, (Family::Data, names), (&[key], &[figure]), value)?;
        }
        Ok(())
    }

    /// Writes `reductions`, the Erlang VM's unit of work, which is always 0 in Warren.
    pub(super) fn write_reductions<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        self.write(map, (Family::Messages, names!("reductions")), (&[], &[]), 0)
    }

    pub(super) fn message_stats<'a>(
        &'a self,
        keys: &'a [Key],
        traffic: Traffic,
        groups: &'static [Group],
    ) -> MessageStats<'a> {
        MessageStats {
            figures: self,
            keys,
            traffic,
            groups,
            is_known: true,
        }
    }
}

/// Parses a family's sample range. As in RabbitMQ, values that are not numbers are ignored.
fn range(call: &Call, family: &str) -> Result<Option<Range>, Error> {
    let number = |end: &str| call.option(&format!("{family}_{end}"))?.parse::<i32>().ok();
    let Some((age, step)) = number("age").zip(number("incr")) else {
        return Ok(None);
    };
    if age <= 0 || step <= 0 || i64::from(age) > i64::from(step) * SAMPLES_MAX.cast_signed() {
        let reason = format!("Invalid range parameters: age {age}, incr {step}");
        return Err(Error::new(
            StatusCode::BAD_REQUEST,
            "invalid_range_parameters",
            reason,
        ));
    }
    Ok(Some(Range {
        age_millis: u64::from(age.unsigned_abs()) * 1000,
        step_millis: u64::from(step.unsigned_abs()) * 1000,
    }))
}

struct Details {
    /// `None` if it is unknown.
    rate: Option<f64>,
    /// Times and values, the newest first.
    samples: Vec<(u64, u64)>,
}

#[derive(Serialize)]
struct Sample {
    sample: u64,
    timestamp: u64,
}

impl Serialize for Details {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if let Some(rate) = self.rate {
            map.serialize_entry("rate", &rate)?;
        }
        if let (Some(newest), Some(oldest)) = (self.samples.first(), self.samples.last()) {
            let samples = self.samples.iter();
            let samples = samples.map(|&(timestamp, sample)| Sample { sample, timestamp });
            map.serialize_entry("samples", &samples.collect::<Vec<_>>())?;
            let seconds = (newest.0 - oldest.0).max(1) as f64 / 1000.0;
            map.serialize_entry("avg_rate", &((newest.1 as f64 - oldest.1 as f64) / seconds))?;
            let sum: f64 = self.samples.iter().map(|(_, value)| *value as f64).sum();
            map.serialize_entry("avg", &(sum / self.samples.len() as f64))?;
        }
        map.end()
    }
}

pub(super) struct MessageStats<'a> {
    figures: &'a Figures,
    keys: &'a [Key],
    traffic: Traffic,
    groups: &'static [Group],
    /// If false, only the samples are written.
    is_known: bool,
}

impl MessageStats<'_> {
    fn value(&self, counts: &[Count]) -> u64 {
        let values = counts.iter().map(|count| self.traffic[*count]);
        values.fold(0, u64::saturating_add)
    }

    /// A counter that was lost with its node still has samples.
    fn is_used(&self, counts: &[Count]) -> bool {
        self.value(counts) > 0 || {
            let source = (self.keys, &figures_of(counts)[..counts.len()]);
            let samples = self.figures.samples(Family::Messages, source);
            samples.iter().any(|(_, value)| *value > 0)
        }
    }

    fn fields(&self) -> impl Iterator<Item = &'static Field> {
        let is_used = |group: &&Group| group.iter().any(|(_, counts)| self.is_used(counts));
        self.groups.iter().filter(is_used).flat_map(|it| it.iter())
    }

    /// Writes `idle_since` unless the object was used in the last period. `used_at` is in seconds.
    pub(super) fn write_idle_since<M: SerializeMap>(
        &self,
        map: &mut M,
        used_at: u64,
    ) -> Result<(), M::Error> {
        let is_old =
            (1..events::now_millis().saturating_sub(PERIOD_MILLIS) / 1000).contains(&used_at);
        // A requeue loop does not change a queue's length.
        let is_idle = is_old && self.key("redeliver_details.rate") == 0.0;
        let time = OffsetDateTime::from_unix_timestamp(used_at.cast_signed());
        let Some(time) = time.ok().filter(|_| is_idle) else {
            return Ok(());
        };
        let (date, (hour, minute, second)) = (time.date(), time.to_hms());
        let text = format_args!("{date}T{hour:02}:{minute:02}:{second:02}.000+00:00");
        map.serialize_entry("idle_since", &text)
    }

    /// Writes the field `message_stats`, unless all its counters are 0.
    pub(super) fn write<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        match self.fields().next() {
            Some(_) => map.serialize_entry("message_stats", self),
            None => Ok(()),
        }
    }

    /// The sort key for a field such as `publish` or `publish_details.rate`.
    pub(super) fn key(&self, field: &str) -> f64 {
        let details = field.strip_suffix(".rate");
        for ((name, of_details), counts) in self.groups.iter().copied().flatten() {
            if field == *name {
                return self.value(counts) as f64;
            } else if details == Some(of_details) {
                return self
                    .figures
                    .rate(self.keys, &figures_of(counts)[..counts.len()]);
            }
        }
        0.0
    }
}

/// No field sums more than four counters.
fn figures_of(counts: &[Count]) -> [Figure; 4] {
    std::array::from_fn(|at| Figure::of(counts[at.min(counts.len() - 1)]))
}

impl Serialize for MessageStats<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (names, counts) in self.fields() {
            let source = (self.keys, &figures_of(counts)[..counts.len()]);
            let name = (Family::Messages, *names);
            match self.is_known {
                true => self
                    .figures
                    .write(&mut map, name, source, self.value(counts))?,
                false => self.figures.write_past(&mut map, name, source)?,
            }
        }
        map.end()
    }
}

/// RabbitMQ's garbage collection statistics of an Erlang process. Warren has no garbage collector.
#[derive(Serialize, Default)]
pub(super) struct GarbageCollection {
    fullsweep_after: u8,
    max_heap_size: u8,
    min_bin_vheap_size: u8,
    min_heap_size: u8,
    minor_gcs: u8,
}

/// Writes fields that are plain values: `entries!(map, "name" => value, ..)`.
macro_rules! entries {
    ($map:expr, $($name:expr => $value:expr),+ $(,)?) => {
        $($map.serialize_entry($name, &$value)?;)+
    };
}
pub(super) use entries;
