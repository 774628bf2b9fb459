//! RabbitMQ's queue metrics: the queues that this node leads, and deliveries to this node's
//! clients.

use std::collections::BTreeSet;

use warren_broker_core::definitions::{OwnQueue, QueueKind};
use warren_broker_core::endpoint::counters::{Count, Traffic};
use warren_broker_core::shard::stats::QueueLevels;
use warren_broker_core::topology::Queue;
use warren_runtime::broker::statistics::gauges::Gauge;

use super::Scrape;
use super::text::{Text, counter, gauge};

/// The delivery metrics: the name per queue and per channel, the help text and the counter.
pub(super) const DELIVERIES: [([&str; 2], &str, Count); 7] = [
    (
        ["queue_get_ack_total", "channel_get_ack_total"],
        "Messages fetched by basic.get with manual ack.",
        Count::Get,
    ),
    (
        ["queue_get_total", "channel_get_total"],
        "Messages fetched by basic.get with auto-ack.",
        Count::GetNoAck,
    ),
    (
        ["queue_get_empty_total", "channel_get_empty_total"],
        "basic.get calls that found no message.",
        Count::GetEmpty,
    ),
    (
        [
            "queue_messages_delivered_ack_total",
            "channel_messages_delivered_ack_total",
        ],
        "Messages delivered with manual ack.",
        Count::Deliver,
    ),
    (
        [
            "queue_messages_delivered_total",
            "channel_messages_delivered_total",
        ],
        "Messages delivered with auto-ack.",
        Count::DeliverNoAck,
    ),
    (
        [
            "queue_messages_redelivered_total",
            "channel_messages_redelivered_total",
        ],
        "Messages delivered with the redelivered flag.",
        Count::Redeliver,
    ),
    (
        ["queue_messages_acked_total", "channel_messages_acked_total"],
        "Messages acknowledged.",
        Count::Ack,
    ),
];

pub(super) fn type_label(kind: QueueKind) -> (&'static str, &'static [u8]) {
    match kind {
        QueueKind::Classic => ("queue_type", b"rabbit_classic_queue"),
        QueueKind::Quorum => ("queue_type", b"rabbit_quorum_queue"),
        QueueKind::Stream => ("queue_type", b"rabbit_stream_queue"),
    }
}

pub(super) fn labels(queue: &Queue) -> [(&'static str, &[u8]); 2] {
    [("vhost", queue.vhost.as_bytes()), ("queue", &queue.name)]
}

impl Scrape {
    pub(super) fn shows(&self, queue: &Queue) -> bool {
        !queue.is_own()
            && self.allows("vhost", queue.vhost.as_bytes())
            && self.allows("queue", &queue.name)
    }

    /// The queues that this node leads.
    pub(super) fn led(&self) -> impl Iterator<Item = (&Queue, QueueLevels)> {
        let queues = &self.snapshot.queues;
        let led: BTreeSet<u32> = queues.led.iter().copied().collect();
        let all = self.topology.queues();
        let shown = all.filter(move |it| led.contains(&it.row.shard.0) && self.shows(it));
        shown.map(|it| (it, queues.levels.get(it.id()).unwrap_or_default()))
    }

    pub(super) fn queue_sums(&self) -> &Sums {
        self.queue_sums.get_or_init(|| {
            let mut sums = Sums::default();
            let queues = &self.snapshot.queues;
            let own = self.topology.vhosts().flat_map(|it| it.own_queues());
            let own = own.filter(|it| queues.led.contains(&it.row.shard.0));
            for queue in own {
                sums.internal_queues += 1;
                if queue.is_holding() || matches!(queue.exchange(), Some((OwnQueue::Delays, _))) {
                    sums.delayed += queues.levels.get(queue.id()).map_or(0, |it| it.messages());
                }
            }
            sums
        })
    }

    fn levels(&self, text: &mut Text<'_>, gauges: &[Level]) {
        for (name, help, value) in gauges {
            text.begin(gauge(name, help));
            if self.is_aggregated() {
                text.sample(&[], self.snapshot.queue_totals.sum(*value));
                continue;
            }
            for (queue, levels) in self.led() {
                text.sample(&labels(queue), value.of(&levels));
            }
        }
    }

    /// Deliveries to this node's clients from all queues, including deleted ones.
    pub(super) fn delivered(&self) -> Traffic {
        let [mut classic, quorum, stream] = self.snapshot.totals.delivered;
        classic += &stream;
        classic += &quorum;
        classic
    }
}

/// The broker's internal queues that this node leads. The other metrics omit them.
#[derive(Default)]
pub(super) struct Sums {
    pub(super) internal_queues: u64,
    /// Delayed and held messages that are not due yet.
    pub(super) delayed: u64,
}

/// A metric's name, help text and value.
type Level = (&'static str, &'static str, Gauge);

#[rustfmt::skip]
const LENGTHS: [Level; 3] = [
    ("queue_messages_ready", "Messages ready for delivery.", Gauge::Ready),
    ("queue_messages_unacked", "Messages delivered but not acknowledged.", Gauge::Unacked),
    ("queue_messages",
        "Sum of ready, unacknowledged and pending dead-lettered messages.", Gauge::Messages),
];
const CONSUMERS: [Level; 1] = [(
    "queue_consumers",
    "Consumers of the queue.",
    Gauge::Consumers,
)];
const CAPACITY: &str = "1 while a consumer can accept another message.";
#[rustfmt::skip]
const OTHERS: [Level; 12] = [
    ("queue_consumer_capacity", CAPACITY, Gauge::Capacity),
    ("queue_consumer_utilisation", CAPACITY, Gauge::Capacity),
    ("queue_messages_bytes", "Bytes of queued messages.", Gauge::Bytes),
    ("queue_messages_ready_bytes", "Bytes of ready messages.", Gauge::ReadyBytes),
    ("queue_messages_unacked_bytes",
        "Bytes of unacknowledged messages.", Gauge::UnackedBytes),
    ("queue_messages_persistent", "Messages on disk.", Gauge::OnDisk),
    ("queue_messages_persistent_bytes", "Bytes of messages on disk.", Gauge::BytesOnDisk),
    ("queue_messages_ram", "Messages stored only in memory.", Gauge::InMemory),
    ("queue_messages_ready_ram",
        "Ready messages stored only in memory.", Gauge::ReadyInMemory),
    ("queue_messages_unacked_ram",
        "Unacknowledged messages stored only in memory.", Gauge::UnackedInMemory),
    ("queue_messages_ram_bytes",
        "Bytes of messages stored only in memory.", Gauge::BytesInMemory),
    ("queue_process_memory_bytes", "Memory used by the queue's messages.", Gauge::Memory),
];

pub(super) fn lengths(scrape: &Scrape, text: &mut Text<'_>) {
    scrape.levels(text, &LENGTHS);
}

pub(super) fn consumers(scrape: &Scrape, text: &mut Text<'_>) {
    scrape.levels(text, &CONSUMERS);
}

pub(super) fn others(scrape: &Scrape, text: &mut Text<'_>) {
    scrape.levels(text, &OTHERS);
    text.begin(gauge(
        "queue_head_message_timestamp",
        "The timestamp property of the oldest message.",
    ));
    if !scrape.is_aggregated() {
        for (queue, levels) in scrape.led().filter(|(_, it)| it.head_timestamp > 0) {
            text.sample(&labels(queue), levels.head_timestamp);
        }
    } else if let Some(oldest) = scrape.snapshot.queue_totals.oldest {
        text.sample(&[], oldest);
    }
}

pub(super) fn deliveries(scrape: &Scrape, text: &mut Text<'_>) {
    for ([name, _], help, count) in DELIVERIES {
        text.begin(counter(name, help));
        if scrape.is_aggregated() {
            text.sample(&[], scrape.delivered()[count]);
            continue;
        }
        for (id, traffic) in scrape.snapshot.queues.traffic.iter() {
            if let Some(queue) = scrape.topology.queue(id).filter(|it| scrape.shows(it)) {
                text.sample(&labels(queue), traffic[count]);
            }
        }
    }
}

pub(super) fn published(scrape: &Scrape, text: &mut Text<'_>) {
    enqueued(
        scrape,
        text,
        "queue_messages_published_total",
        "queue_vhost",
    );
}

pub(super) fn published_through_exchanges(scrape: &Scrape, text: &mut Text<'_>) {
    enqueued(
        scrape,
        text,
        "queue_exchange_messages_published_total",
        "vhost",
    );
}

/// Enqueues are not counted per channel and exchange. `vhost` is the name of the vhost label.
fn enqueued(scrape: &Scrape, text: &mut Text<'_>, name: &'static str, vhost: &'static str) {
    text.begin(counter(name, "Messages routed to the queue."));
    if scrape.is_aggregated() {
        return text.sample(&[], scrape.snapshot.totals.published[Count::Routed]);
    }
    for (queue, levels) in scrape.led() {
        let labels = [(vhost, queue.vhost.as_bytes()), ("queue", &queue.name)];
        text.sample(&labels, levels.published);
    }
}

pub(super) fn info(scrape: &Scrape, text: &mut Text<'_>) {
    if scrape.is_aggregated() {
        return;
    }
    text.begin(gauge(
        "queue_info",
        "Queues that have a replica on this node.",
    ));
    let led: BTreeSet<u32> = scrape.snapshot.queues.led.iter().copied().collect();
    let replicas = scrape.snapshot.summary.replicas.iter();
    let hosted: BTreeSet<u32> = replicas.map(|it| it.shard).collect();
    for queue in scrape.topology.queues().filter(|it| scrape.shows(it)) {
        let membership = match queue.row.shard.0 {
            shard if led.contains(&shard) => "leader",
            shard if hosted.contains(&shard) => "follower",
            _ => continue,
        };
        let [vhost, name] = labels(queue);
        let membership = ("membership", membership.as_bytes());
        text.sample(&[vhost, name, type_label(queue.row.kind), membership], 1);
    }
}
