//! Finds the symptoms of the queues that this node leads, and of its own clients and links.
//!
//! Invariant: the more queues a node leads, the less often it looks at all of them. In between, it
//! looks only at the queues that have changed or that it has listed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use warren_api::admin_v1::Link;
use warren_broker_core::definitions::delivery_rate::THROTTLES_SINCE;
use warren_broker_core::definitions::{Overflow, QueueKind, QueueOptions, mqtt};
use warren_broker_core::discards::{Discard, Discards};
use warren_broker_core::endpoint::counters::Count;
use warren_broker_core::ids::QueueId;
use warren_broker_core::shard::stats::QueueLevels;
use warren_broker_core::topology::{Queue, Topology};

use super::dead_letters::PendingDeadLetters;
use super::kinds::Kind;
use super::limits::retained_stores;
use super::memory_use::ShardMemory;
use super::mutes::Mutes;
use super::redeliveries::Redeliveries;
use super::report::{Symptom, Symptoms};
use super::shortlist::Shortlist;
use super::{groups, streams};
use crate::broker::statistics::report::{ExchangeTotals, Queues};

/// A node that leads a million used queues looks at all of them every 100 s.
const QUEUES_PER_MILLI: usize = 10;
/// A backlog is growing if it has grown in this many consecutive steps.
const GROWTH_STEPS: u32 = 3;
const GROWTH_STEP_MS: u64 = 15_000;
const GROWING_BACKLOG_MIN: u64 = 100;
const GROWING_QUEUES_MAX: usize = 10_000;
const WAITING_QUEUES_MAX: usize = 10_000;
const ATTENDED_QUEUES_MAX: usize = 10_000;
/// A series of discards has ended after this time without another one.
const QUIET_MS: u64 = 300_000;
const DISK_STEP_MS: u64 = 60_000;
pub(super) const DISK_SAMPLES: usize = 4;
/// The name under which the APIs show the default exchange.
pub(super) const DEFAULT_EXCHANGE: &[u8] = b"amq.default";
/// The details of backlogs against which more consumers do not help.
pub(super) const PAUSED: &str = "The queue is paused";
pub(super) const LIMITED: &str = "Its deliveries are limited by `max-delivery-rate`";
pub(super) const BLOCKED: &str = "All ready messages wait for earlier ones of their groups";
const ERROR_BYTES_MAX: usize = 500;
/// The discards that no setting or client has requested.
const LOSSES: [Discard; 3] = [
    Discard::PublishFailed,
    Discard::CopyFailed,
    Discard::Corrupt,
];

/// This node's statistics at one moment.
#[derive(Clone, Copy)]
pub(super) struct Sample<'a> {
    pub(super) now_ms: u64,
    pub(super) topology: &'a Topology,
    pub(super) queues: &'a Arc<Queues>,
    pub(super) exchanges: &'a [ExchangeTotals],
    pub(super) discards: &'a Discards,
    pub(super) links: &'a [Link],
    /// 0 if it is unknown.
    pub(super) disk_free: u64,
}

/// The state that is kept between two samples.
#[derive(Default)]
pub(super) struct Watcher {
    /// The queues that are full or have no consumers.
    backlogs: Symptoms,
    /// The time of the last look at all queues, their number, and the shards that they were in.
    scanned: (u64, usize, Vec<u32>),
    /// The time and the queues of the last step.
    step: Option<(u64, Arc<Queues>)>,
    /// The queues of the step before it.
    earlier: Arc<Queues>,
    redeliveries: Redeliveries,
    growing: BTreeMap<QueueId, Growth>,
    /// By vhost and exchange.
    unroutable: BTreeMap<(String, Vec<u8>), Series>,
    /// The unroutable messages of each shovel, by its id.
    shovels: BTreeMap<String, Series>,
    dead_letters: PendingDeadLetters,
    lost: Series,
    memory: BTreeMap<u32, ShardMemory>,
    disk_free: Vec<(u64, u64)>,
}

#[derive(Clone, Copy)]
struct Growth {
    steps: u32,
    messages: u64,
    since_ms: u64,
}

/// The latest increases of a counter.
#[derive(Clone, Copy, Default)]
struct Series {
    total: u64,
    /// The increase since `since_ms`. It is 0 once the counter has been quiet for [`QUIET_MS`].
    recent: u64,
    since_ms: u64,
    last_ms: u64,
}

impl Series {
    fn update(&mut self, total: u64, now_ms: u64) {
        if now_ms.abs_diff(self.last_ms) >= QUIET_MS {
            (self.recent, self.since_ms) = (0, now_ms);
        }
        // An operator can reset the counter.
        let increase = total.checked_sub(self.total).unwrap_or(total);
        if increase > 0 {
            (self.recent, self.last_ms) = (self.recent + increase, now_ms);
        }
        self.total = total;
    }
}

impl Watcher {
    pub(super) fn observe(&mut self, sample: Sample<'_>) -> Symptoms {
        let mutes = Mutes::of(sample.topology, sample.now_ms);
        self.record_growth_step(sample);
        self.check_backlogs(sample, &mutes);
        let mut list = Shortlist::new(&mutes);
        let growing = self.add_growing(sample, &mut list);
        self.add_unroutable(sample, &mut list);
        self.add_shovel_drops(sample, &mut list);
        let stalled = self.add_dead_letters(sample, &mut list);
        add_discards(sample, &mut list);
        add_consumers(sample, &mut list);
        let looping = self.add_redeliveries(sample, &mut list);
        add_links(sample, &mut list);
        let mut symptoms = list.finish();
        for (kind, ids) in [
            (Kind::BacklogGrowing, growing),
            (Kind::DeadLettersPending, stalled),
            (Kind::RequeueLoop, looping),
        ] {
            symptoms.trends.extend(ids.into_iter().map(|id| (id, kind)));
        }
        add_without_credit(sample, &mut symptoms);
        symptoms.retained = retained_stores(sample.topology, sample.queues);
        symptoms.waiting.clone_from(&self.backlogs.waiting);
        symptoms.stream_ends.clone_from(&self.backlogs.stream_ends);
        symptoms.attended.clone_from(&self.backlogs.attended);
        symptoms.listed.extend_from_slice(&self.backlogs.listed);
        symptoms.omitted.extend_from_slice(&self.backlogs.omitted);
        symptoms.listed.extend(self.losses(sample));
        symptoms.memory.clone_from(&self.memory);
        self.sample_disk(sample);
        symptoms.disk_free.clone_from(&self.disk_free);
        symptoms
    }

    fn check_backlogs(&mut self, sample: Sample<'_>, mutes: &Mutes) {
        let (topology, all) = (sample.topology, &sample.queues.levels);
        let (before, mut list) = (std::mem::take(&mut self.backlogs), Shortlist::new(mutes));
        let has_ordering = topology
            .vhosts()
            .any(|it| it.policies().ordering().next().is_some());
        let (earlier, mut attended) = (&self.earlier.levels, Vec::new());
        let mut check = |id: QueueId, levels: QueueLevels| {
            if has_ordering || levels.groups.count > 0 {
                add_group_problem(sample, (id, &levels), &mut list);
            }
            add_stream_problem(topology, (id, &levels), &mut list);
            if levels.ready + levels.dead > 0
                && let Some(queue) = user_queue(topology, id)
                && let Some(kind) = backlog_kind(topology, queue, &levels, sample.now_ms)
            {
                if kind == Kind::NoConsumers
                    && attended.len() < ATTENDED_QUEUES_MAX
                    && earlier
                        .get(id)
                        .is_some_and(|it| was_consumed(topology, queue, &it, &levels))
                {
                    attended.push(id.0);
                    return;
                }
                let pending = u64::from(kind == Kind::QueueFull) * levels.dead;
                let object = (&queue.vhost, &*queue.name);
                if let Some(symptom) = list.offer(kind, object, levels.ready + pending) {
                    symptom.detail = backlog_detail(sample, queue, &levels);
                }
            }
        };
        // After a start or an election, the last look says nothing about the new queues.
        let (scanned_ms, queues, shards) = &self.scanned;
        let scans = sample.now_ms.abs_diff(*scanned_ms) >= (queues / QUEUES_PER_MILLI) as u64
            || sample.queues.led.iter().any(|it| !shards.contains(it));
        if scans {
            self.scanned = (sample.now_ms, all.len(), sample.queues.led.clone());
            self.memory.clear();
            for (id, levels) in all.iter() {
                check(id, levels);
                if levels.ready + levels.unacked + levels.dead > 0
                    && let Some(queue) = topology.queue(id)
                {
                    self.memory
                        .entry(levels.shard.0)
                        .or_default()
                        .add(queue, &levels);
                }
            }
        } else {
            for id in before.attended.iter().map(|it| QueueId(*it)) {
                check(id, all.get(id).unwrap_or_default());
            }
            let listed = before.listed.iter();
            let listed =
                listed.filter_map(|it| Some(topology.vhost(&it.vhost)?.queue(&it.name)?.id()));
            for id in BTreeSet::from_iter(listed) {
                check(id, all.get(id).unwrap_or_default());
            }
        }
        self.backlogs = list.finish();
        self.backlogs.attended = attended;
        add_waiting(sample, (!scans).then_some(&before), &mut self.backlogs);
        keep_onsets(&before, &mut self.backlogs, sample.now_ms);
        if !scans {
            self.backlogs.omitted.extend(before.omitted);
        }
    }

    fn record_growth_step(&mut self, sample: Sample<'_>) {
        let is_recent = |at: u64| sample.now_ms.abs_diff(at) < GROWTH_STEP_MS;
        if self.step.as_ref().is_some_and(|it| is_recent(it.0)) {
            return;
        }
        let step = (sample.now_ms, Arc::clone(sample.queues));
        let (since_ms, before) = self.step.replace(step).unwrap_or_default();
        self.dead_letters
            .watch(&before, sample.queues, sample.now_ms);
        self.redeliveries
            .record_step(&before, sample.queues, sample.now_ms);
        self.earlier = Arc::clone(&before);
        let earlier = std::mem::take(&mut self.growing);
        for (id, from, to) in sample.queues.levels.changes_since(&before.levels) {
            // The messages that a queue had when this node became its leader are no growth.
            let grown = from.map_or(0, |from| to.ready.saturating_sub(from.ready));
            let known = earlier.get(&id).copied();
            let has_room = known.is_some() || self.growing.len() < GROWING_QUEUES_MAX;
            if grown > 0 && to.consumers > 0 && has_room {
                let growth = Growth {
                    steps: known.map_or(0, |it| it.steps).saturating_add(1),
                    messages: known.map_or(0, |it| it.messages) + grown,
                    since_ms: known.map_or(since_ms, |it| it.since_ms),
                };
                self.growing.insert(id, growth);
            }
        }
    }

    /// Returns the ids of all growing queues.
    fn add_growing(&self, sample: Sample<'_>, list: &mut Shortlist<'_>) -> Vec<u64> {
        let mut ids = Vec::new();
        for (id, growth) in self.growing.iter().filter(|it| it.1.steps >= GROWTH_STEPS) {
            let levels = sample.queues.levels.get(*id).unwrap_or_default();
            if levels.ready >= GROWING_BACKLOG_MIN
                && let Some(queue) = user_queue(sample.topology, *id)
                && sample.topology.active_pause(*id, sample.now_ms).is_none()
            {
                ids.push(id.0);
                let object = (&queue.vhost, &*queue.name);
                if let Some(symptom) = list.offer(Kind::BacklogGrowing, object, growth.messages) {
                    symptom.since_ms = growth.since_ms;
                    symptom.detail = backlog_detail(sample, queue, &levels);
                }
            }
        }
        ids
    }

    /// A publisher that gets its message back is informed, so only dropped messages count. A topic
    /// of MQTT or STOMP often has no subscriber.
    fn add_unroutable(&mut self, sample: Sample<'_>, list: &mut Shortlist<'_>) {
        let mut before = std::mem::take(&mut self.unroutable);
        for exchange in sample.exchanges {
            let dropped = exchange.traffic.0[Count::DropUnroutable];
            let total = dropped.saturating_sub(exchange.without_subscriber);
            // Events and traces are published whether or not a queue is bound.
            let counts = total > 0 && !exchange.name.starts_with(b"amq.rabbitmq.");
            let Some(vhost) = sample.topology.vhost(&exchange.vhost).filter(|_| counts) else {
                continue;
            };
            let key = (exchange.vhost.clone(), exchange.name.clone());
            let mut series = before.remove(&key).unwrap_or_default();
            series.update(total, sample.now_ms);
            let object = match &exchange.name[..] {
                [] => (vhost.name(), DEFAULT_EXCHANGE),
                name => (vhost.name(), name),
            };
            if series.recent > 0
                && let Some(symptom) = list.offer(Kind::UnroutablePublishes, object, series.recent)
            {
                symptom.since_ms = series.since_ms;
            }
            self.unroutable.insert(key, series);
        }
    }

    /// Returns the ids of all queues whose dead letters are stalled.
    fn add_dead_letters(&mut self, sample: Sample<'_>, list: &mut Shortlist<'_>) -> Vec<u64> {
        let stalled = self.dead_letters.stalled(sample.queues, sample.now_ms);
        for &(id, pending, since_ms) in &stalled {
            if let Some(queue) = sample.topology.queue(id)
                && let object = (&queue.vhost, &*queue.name)
                && let Some(symptom) = list.offer(Kind::DeadLettersPending, object, pending)
            {
                symptom.since_ms = since_ms;
            }
        }
        stalled.iter().map(|(id, ..)| id.0).collect()
    }

    /// Returns the ids of the queues with a loop that no session has detected.
    fn add_redeliveries(&self, sample: Sample<'_>, list: &mut Shortlist<'_>) -> Vec<u64> {
        let (known, mut ids) = (&sample.queues.troubles.loops, Vec::new());
        for (id, since_ms) in self.redeliveries.loops() {
            if let Some(queue) = user_queue(sample.topology, id)
                && let options = sample.topology.options(queue)
                && options.delivery_limit.is_none()
                && options.delayed_retry.is_none()
                && known.binary_search_by_key(&id.0, |it| it.queue).is_err()
            {
                ids.push(id.0);
                let object = (&queue.vhost, &*queue.name);
                if let Some(symptom) = list.offer(Kind::RequeueLoop, object, 1) {
                    let detail = "Its consumers get only redeliveries, and acknowledge none";
                    (symptom.since_ms, symptom.detail) = (since_ms, detail.to_owned());
                }
            }
        }
        ids
    }

    /// Federation is left out, because its unroutable messages follow from a deleted binding.
    fn add_shovel_drops(&mut self, sample: Sample<'_>, list: &mut Shortlist<'_>) {
        let mut before = std::mem::take(&mut self.shovels);
        let links = sample.links.iter();
        for link in links.filter(|it| it.kind == "shovel" && it.unroutable > 0) {
            let mut series = before.remove(&link.id).unwrap_or_default();
            series.update(link.unroutable, sample.now_ms);
            let vhost: Arc<str> = Arc::from(link.vhost.as_str());
            let object = (&vhost, link.name.as_bytes());
            if series.recent > 0
                && let Some(symptom) = list.offer(Kind::ShovelUnroutable, object, series.recent)
            {
                symptom.since_ms = series.since_ms;
            }
            self.shovels.insert(link.id.clone(), series);
        }
    }

    fn losses(&mut self, sample: Sample<'_>) -> Option<Symptom> {
        let total = LOSSES.iter().map(|it| sample.discards[*it]).sum();
        self.lost.update(total, sample.now_ms);
        let reasons = LOSSES.into_iter().filter(|it| sample.discards[*it] > 0);
        (self.lost.recent > 0).then(|| Symptom {
            kind: Kind::MessagesLost,
            vhost: String::new(),
            name: Vec::new(),
            count: self.lost.recent,
            since_ms: self.lost.since_ms,
            detail: names(reasons),
        })
    }

    fn sample_disk(&mut self, sample: Sample<'_>) {
        let last = self.disk_free.last();
        let is_due = last.is_none_or(|it| sample.now_ms.abs_diff(it.0) >= DISK_STEP_MS);
        if is_due && sample.disk_free > 0 {
            if self.disk_free.len() == DISK_SAMPLES {
                self.disk_free.remove(0);
            }
            self.disk_free.push((sample.now_ms, sample.disk_free));
        }
    }
}

/// The messages of a stream are its history, so they are neither a backlog nor lost.
pub(super) fn is_user_queue(queue: &Queue) -> bool {
    queue.row.kind != QueueKind::Stream && !queue.is_own()
}

/// The queue of a persistent MQTT session exists to keep messages while its device is offline.
fn is_mqtt_session(queue: &Queue) -> bool {
    mqtt::client_of(&queue.name).is_some()
}

/// Whether discards with these reasons are a problem. Messages for an offline device may expire.
pub(super) fn is_loss(queue: &Queue, mut reasons: impl Iterator<Item = Discard>) -> bool {
    queue.row.kind != QueueKind::Stream
        && !(is_mqtt_session(queue) && reasons.all(|it| it == Discard::Expired))
}

fn user_queue(topology: &Topology, id: QueueId) -> Option<&Queue> {
    topology.queue(id).filter(|it| is_user_queue(it))
}

pub(super) fn backlog_kind(
    topology: &Topology,
    queue: &Queue,
    levels: &QueueLevels,
    now_ms: u64,
) -> Option<Kind> {
    let options = topology.options(queue);
    let slows_at = topology.vhost(&queue.vhost)?.intake(queue, None).slows_at;
    let reaches = |value: u64, limit: Option<u64>| limit.is_some_and(|limit| value >= limit);
    let ready_bytes = levels.bytes.saturating_sub(levels.unacked_bytes());
    // The queue is full if it would refuse one more message of the average size.
    let next_bytes = ready_bytes + (ready_bytes / levels.ready.max(1)).max(1);
    let counts_dead = options
        .dead_letters
        .as_ref()
        .is_some_and(|it| it.at_least_once);
    let length = levels.ready + if counts_dead { levels.dead } else { 0 };
    let is_at_limit = reaches(length, options.max_length)
        || options.max_length_bytes.is_some_and(|it| next_bytes > it);
    if (is_at_limit && options.overflow != Overflow::DropHead) || reaches(levels.ready, slows_at) {
        return Some(Kind::QueueFull);
    }
    if topology.active_pause(queue.id(), now_ms).is_some() {
        return None;
    }
    if is_limited(&options, levels) && topology.cluster_version() >= THROTTLES_SINCE {
        return Some(Kind::QueueLimited);
    }
    // A retry queue has no consumers by design, because its messages expire into another queue.
    let is_retry_queue = options.message_ttl.is_some() && options.dead_letters.is_some();
    let needs_consumers = !is_retry_queue && !is_mqtt_session(queue);
    (levels.ready > 0 && levels.consumers == 0 && needs_consumers).then_some(Kind::NoConsumers)
}

/// Whether a consumer could take a message, and only the queue's delivery rate holds it back.
fn is_limited(options: &QueueOptions, levels: &QueueLevels) -> bool {
    options.delivery_interval.is_some()
        && levels.has_capacity
        && levels.awaits_consumer()
        && levels.ready > levels.awaiting_retry
}

fn backlog_detail(sample: Sample<'_>, queue: &Queue, levels: &QueueLevels) -> String {
    let topology = sample.topology;
    String::from(
        if topology.active_pause(queue.id(), sample.now_ms).is_some() {
            PAUSED
        } else if is_limited(&topology.options(queue), levels) {
            LIMITED
        } else if levels.is_blocked() {
            BLOCKED
        } else {
            ""
        },
    )
}

fn add_group_problem(
    sample: Sample<'_>,
    (id, levels): (QueueId, &QueueLevels),
    list: &mut Shortlist<'_>,
) {
    let (topology, seconds) = (sample.topology, sample.queues.troubles.stuck_after_seconds);
    if let Some(queue) = user_queue(topology, id)
        && let Some(problem) = groups::problem((topology, queue), levels, seconds, sample.now_ms)
        && let Some(symptom) = list.offer(problem.kind, (&queue.vhost, &*queue.name), levels.ready)
    {
        (symptom.detail, symptom.since_ms) = (problem.detail, problem.since_ms.unwrap_or(0));
    }
}

fn add_stream_problem(
    topology: &Topology,
    (id, levels): (QueueId, &QueueLevels),
    list: &mut Shortlist<'_>,
) {
    if let Some((kind, count)) = streams::problem(topology, levels)
        && let Some(stream) = topology.queue(id)
    {
        list.offer(kind, (&stream.vhost, &*stream.name), count);
    }
}

/// Whether the queue's consumer may be restarting, or a client polls it with `basic.get`.
fn was_consumed(
    topology: &Topology,
    queue: &Queue,
    before: &QueueLevels,
    now: &QueueLevels,
) -> bool {
    let removed = |it: &QueueLevels| it.published.saturating_sub(it.total());
    let may_evict = || {
        let options = topology.options(queue);
        options.message_ttl.is_some()
            || options.max_length_bytes.is_some()
            || options.max_length.is_some_and(|limit| now.ready >= limit)
    };
    before.consumers > 0 || (removed(now) > removed(before) && !may_evict())
}

fn names(reasons: impl Iterator<Item = Discard>) -> String {
    Vec::from_iter(reasons.map(Discard::name)).join(", ")
}

fn add_discards(sample: Sample<'_>, list: &mut Shortlist<'_>) {
    for (id, discards) in sample.queues.losing(sample.now_ms / 1000) {
        let Some(queue) = sample.topology.queue(id) else {
            continue;
        };
        let mut reasons = discards.recent_reasons();
        let is_unroutable = reasons.any(|it| it == Discard::DeadLetterUnroutable);
        let (kind, name) = match queue.exchange() {
            // A delayed or deduplicating exchange routes its messages from an internal queue.
            Some((_, exchange)) if is_unroutable => (Kind::UnroutablePublishes, exchange),
            None if is_loss(queue, discards.recent_reasons()) => {
                (Kind::MessagesDiscarded, &*queue.name)
            }
            _ => continue,
        };
        if let Some(symptom) = list.offer(kind, (&queue.vhost, name), discards.recent) {
            symptom.since_ms = discards.since * 1000;
            symptom.detail = names(discards.recent_reasons());
        }
    }
}

fn add_consumers(sample: Sample<'_>, list: &mut Shortlist<'_>) {
    let (troubles, now) = (&sample.queues.troubles, sample.now_ms / 1000);
    let mut add = |kind: Kind, queue: u64, (count, since): (u64, u64), detail: String| {
        if let Some(queue) = sample.topology.queue(QueueId(queue))
            && let Some(symptom) = list.offer(kind, (&queue.vhost, &*queue.name), count)
        {
            (symptom.since_ms, symptom.detail) = (since * 1000, detail);
        }
    };
    // The consumer that is stuck the longest comes first, and stands for its queue.
    let mut stuck = BTreeMap::new();
    for consumer in &troubles.stuck {
        stuck.entry(consumer.queue).or_insert((consumer, 0_u64)).1 += 1;
    }
    for (&queue, &(first, count)) in &stuck {
        let detail = first.describe(now);
        add(Kind::ConsumerStuck, queue, (count, first.since), detail);
    }
    let seconds = troubles.stuck_after_seconds;
    let queues = troubles.stuck_queues.iter().copied();
    for queue in queues.filter(|it| !stuck.contains_key(it)) {
        let detail = format!("A consumer has made no progress for at least {seconds} s");
        let since = now.saturating_sub(seconds);
        add(Kind::ConsumerStuck, queue, (1, since), detail);
    }
    for it in &troubles.loops {
        let detail = format!(
            "A consumer of {} keeps requeueing the same message",
            it.client
        );
        add(Kind::RequeueLoop, it.queue, (1, it.since), detail);
    }
}

/// Adds the queues and streams with consumers and ready messages, among those that are `known` or
/// among all.
fn add_waiting(sample: Sample<'_>, known: Option<&Symptoms>, found: &mut Symptoms) {
    let all = &sample.queues.levels;
    let mut check = |id: QueueId, levels: QueueLevels| {
        if levels.awaits_consumer()
            && levels.consumers > 0
            && sample.topology.active_pause(id, sample.now_ms).is_none()
            && let Some(queue) = sample.topology.queue(id)
        {
            if queue.row.kind == QueueKind::Stream && found.stream_ends.len() < WAITING_QUEUES_MAX {
                found.stream_ends.insert(id.0, levels.published);
            } else if is_user_queue(queue) && found.waiting.len() < WAITING_QUEUES_MAX {
                found.waiting.push(id.0);
            }
        }
    };
    if let Some(known) = known {
        let ids = known.waiting.iter().chain(known.stream_ends.keys());
        for id in ids.map(|it| QueueId(*it)) {
            check(id, all.get(id).unwrap_or_default());
        }
    } else {
        for (id, levels) in all.iter() {
            check(id, levels);
        }
    }
}

fn add_without_credit(sample: Sample<'_>, symptoms: &mut Symptoms) {
    let troubles = &sample.queues.troubles;
    symptoms
        .without_credit
        .clone_from(&troubles.queues_without_credit);
    for it in &troubles.stalled_subscriptions {
        let detail = it.describe(sample.now_ms / 1000);
        let stall = (it.next_offset, it.since * 1000, detail);
        symptoms.stalled_subscriptions.insert(it.queue, stall);
    }
    for consumer in &troubles.without_credit {
        let describe = || {
            (
                consumer.since * 1000,
                consumer.describe(sample.now_ms / 1000),
            )
        };
        symptoms
            .credit_details
            .entry(consumer.queue)
            .or_insert_with(describe);
    }
}

fn add_links(sample: Sample<'_>, list: &mut Shortlist<'_>) {
    for link in sample.links.iter().filter(|it| it.state == "failed") {
        let vhost = Arc::from(link.vhost.as_str());
        if let Some(symptom) = list.offer(Kind::LinkFailed, (&vhost, link.name.as_bytes()), 1) {
            let error = &link.error[..link.error.floor_char_boundary(ERROR_BYTES_MAX)];
            let error = error.trim_end_matches('.');
            symptom.since_ms = link.since_ms;
            symptom.detail = match link.kind.as_str() {
                "shovel" => format!("The shovel has failed: {error}"),
                kind => {
                    let upstream = &link.upstream;
                    format!("The federation of this {kind} from '{upstream}' has failed: {error}")
                }
            };
        }
    }
}

/// Gives each symptom without a start the time at which it was first listed.
fn keep_onsets(before: &Symptoms, current: &mut Symptoms, now_ms: u64) {
    let key = |it: &Symptom| (it.kind, it.vhost.clone(), it.name.clone());
    let onsets = BTreeMap::from_iter(before.listed.iter().map(|it| (key(it), it.since_ms)));
    for symptom in current.listed.iter_mut().filter(|it| it.since_ms == 0) {
        symptom.since_ms = onsets.get(&key(symptom)).map_or(now_ms, |it| *it);
    }
}
