//! Turns the nodes' symptoms into findings about queues, exchanges and links.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use warren_broker_core::discards::Discard;
use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::Topology;
use warren_cluster_core::ids::ShardId;

use super::assess::{Assessor, Facts};
use super::finding::{Object, counted};
use super::kinds::{Class, Kind};
use super::mutes::Mutes;
use super::report::{Omitted, Symptom, Symptoms};
use super::shards::Cluster;
use super::shortlist::Shortlist;
use super::symptoms::{BLOCKED, DEFAULT_EXCHANGE, LIMITED, PAUSED};

/// The number of unavailable queues from which the listed ones are chosen. The rest are counted.
const UNAVAILABLE_QUEUES_READ: usize = 10_000;
/// More consumers do not help a backlog that has one of these causes.
pub(super) const CAUSES_OF_GROWTH: [Kind; 3] =
    [Kind::ConsumerStuck, Kind::RequeueLoop, Kind::QueueFull];
const REMEDY_FOR_GROUPS: &str = "Find the blocking messages with `warren queue groups`. If the \
                                 groups are only busy, raise `group-batch-size`.";

pub(super) fn assess(assessor: &mut Assessor<'_>, cluster: &Cluster<'_>, mutes: &Mutes) {
    let facts = assessor.facts;
    let unavailable = unavailable_queues(assessor, cluster, mutes);
    let without_credit = queues_without_credit(facts, mutes);
    let of_nodes = facts.nodes.iter().map(|(id, it)| (Some(*id), &it.symptoms));
    let mut merged = BTreeMap::<(Kind, Object), Symptom>::new();
    for (node, symptoms) in of_nodes.chain([(None, &unavailable), (None, &without_credit)]) {
        assessor.health.omitted.extend_from_slice(&symptoms.omitted);
        assessor.health.trends.extend(&symptoms.trends);
        assessor.health.attended.extend(&symptoms.attended);
        for symptom in symptoms
            .listed
            .iter()
            .filter(|it| exists(facts.topology, it))
        {
            let object = match node.filter(|_| symptom.kind.class() == Class::Node) {
                Some(id) => facts.node(id),
                None => Object {
                    node: None,
                    vhost: Some(symptom.vhost.clone()),
                    name: Some(symptom.name.clone()),
                },
            };
            let entry = merged.entry((symptom.kind, object));
            entry
                .and_modify(|sum| merge(sum, symptom))
                .or_insert_with(|| symptom.clone());
        }
    }
    let is_explained = |object: &Object| {
        let mut causes = CAUSES_OF_GROWTH.into_iter();
        causes.any(|kind| merged.contains_key(&(kind, object.clone())))
    };
    let mut all = Vec::from_iter(&merged);
    all.retain(|((kind, object), _)| *kind != Kind::BacklogGrowing || !is_explained(object));
    all.sort_by_key(|(_, symptom)| Reverse(symptom.count));
    for ((kind, object), symptom) in all {
        let finding = assessor.add(*kind, object.clone(), cause(facts, symptom));
        if *kind == Kind::MessagesDiscarded
            && let Some(remedy) = remedy_for_discards(&symptom.detail)
        {
            finding.remedy = remedy.into();
        }
        if matches!(kind, Kind::BacklogGrowing | Kind::QueueFull)
            && let Some(remedy) = remedy_for_backlog(&symptom.detail)
        {
            finding.cause = format!("{} {}.", finding.cause, symptom.detail);
            finding.remedy = remedy.into();
        }
        if matches!(kind, Kind::MessagesDiscarded | Kind::QueueFull)
            && let Some(stuck) = merged.get(&(Kind::ConsumerStuck, object.clone()))
        {
            finding.cause = format!("{} {}.", finding.cause, stuck.detail);
            finding.remedy = format!("Check the stuck consumer first. {}", finding.remedy).into();
        }
        // Another node's clock may be ahead.
        finding.since_ms = symptom.since_ms.min(facts.now_ms);
    }
}

fn remedy_for_backlog(detail: &str) -> Option<&'static str> {
    match detail {
        BLOCKED => Some(REMEDY_FOR_GROUPS),
        PAUSED => Some(Kind::QueuePaused.remedy()),
        LIMITED => Some(Kind::QueueLimited.remedy()),
        _ => None,
    }
}

/// The remedy for the reasons against which setting a dead letter exchange does not help.
fn remedy_for_discards(reasons: &str) -> Option<&'static str> {
    let has = |reason: Discard| reasons.split(", ").any(|it| it == reason.name());
    if has(Discard::DeadLetterUnroutable) {
        Some("Check that the dead letter exchange exists, and routes to a queue.")
    } else if has(Discard::DeadLetterCycle) {
        Some("Route the dead letters to a queue that they have not come from.")
    } else {
        has(Discard::QueueFull).then(|| Kind::QueueFull.remedy())
    }
}

/// A report can be older than the deletion of its objects.
fn exists(topology: &Topology, symptom: &Symptom) -> bool {
    let (vhost, name) = (topology.vhost(&symptom.vhost), &symptom.name[..]);
    match symptom.kind.class() {
        Class::Queue => vhost.is_some_and(|it| it.queue(name).is_some()),
        Class::Exchange => {
            vhost.is_some_and(|it| name == DEFAULT_EXCHANGE || it.exchange(name).is_some())
        }
        _ => true,
    }
}

/// Adds the counts, and keeps the detail of the older symptom.
fn merge(sum: &mut Symptom, other: &Symptom) {
    // While a leadership moves, two nodes can report the same backlog.
    sum.count = match sum.kind {
        Kind::QueueFull
        | Kind::NoConsumers
        | Kind::DeadLettersPending
        | Kind::QueueLimited
        | Kind::ConsumerOvertaken
        | Kind::OffsetsFull => sum.count.max(other.count),
        _ => sum.count.saturating_add(other.count),
    };
    if other.since_ms < sum.since_ms {
        sum.since_ms = other.since_ms;
        sum.detail.clone_from(&other.detail);
    }
}

/// A consumer may withhold its credit while no message waits for it. Its node and the queue's
/// leader each know one half of the condition.
fn queues_without_credit(facts: Facts<'_>, mutes: &Mutes) -> Symptoms {
    let kind = Kind::ConsumerStuck;
    let reports = || facts.nodes.values().map(|it| &it.symptoms);
    let mut suspects = BTreeSet::from_iter(reports().flat_map(|it| &it.without_credit));
    let mut list = Shortlist::new(mutes);
    let mut trends = Vec::new();
    for id in reports()
        .flat_map(|it| &it.waiting)
        .filter(|it| suspects.remove(it))
    {
        trends.push((*id, kind));
        if let Some(queue) = facts.topology.queue(QueueId(*id))
            && let Some(symptom) = list.offer(kind, (&queue.vhost, &*queue.name), 1)
        {
            let oldest = reports().filter_map(|it| it.credit_details.get(id)).min();
            let unnamed = || (facts.now_ms, "A consumer gives no credit".to_owned());
            (symptom.since_ms, symptom.detail) = oldest.cloned().unwrap_or_else(unnamed);
        }
    }
    for (id, (offset, since_ms, detail)) in reports().flat_map(|it| &it.stalled_subscriptions) {
        let mut ends = reports().filter_map(|it| it.stream_ends.get(id));
        if ends.any(|end| end > offset)
            && let Some(queue) = facts.topology.queue(QueueId(*id))
        {
            trends.push((*id, kind));
            if let Some(symptom) = list.offer(kind, (&queue.vhost, &*queue.name), 1) {
                symptom.since_ms = *since_ms;
                symptom.detail.clone_from(detail);
            }
        }
    }
    Symptoms {
        trends,
        ..list.finish()
    }
}

fn unavailable_queues(assessor: &Assessor<'_>, cluster: &Cluster<'_>, mutes: &Mutes) -> Symptoms {
    let (facts, kind) = (assessor.facts, Kind::QueueUnavailable);
    let outages = assessor.health.findings.iter();
    let outages = outages.filter(|it| matches!(it.kind, Kind::NoLeader | Kind::NoMajority));
    let outages = Vec::from_iter(outages.flat_map(|it| it.shards.iter().copied()));
    let is_unavailable = |shard: ShardId| match shard.host() {
        Some(node) => cluster.is_down(node) && !cluster.is_reached(node),
        None => outages.contains(&shard),
    };
    let counts = facts.topology.queue_counts();
    let shards = Vec::from_iter(counts.filter(|it| is_unavailable(it.0)));
    let per_shard = UNAVAILABLE_QUEUES_READ.div_ceil(shards.len().max(1));
    let (mut list, mut unread) = (Shortlist::new(mutes), 0);
    for (shard, queues) in shards {
        unread += u64::from(queues).saturating_sub(per_shard as u64);
        let queues = facts.topology.queues_of_shard(shard, QueueId(0));
        for queue in queues.take(per_shard).filter(|it| !it.is_own()) {
            if let Some(symptom) = list.offer(kind, (&queue.vhost, &*queue.name), 0) {
                symptom.since_ms = facts.now_ms;
            }
        }
    }
    let mut symptoms = list.finish();
    symptoms.omitted.extend((unread > 0).then_some(Omitted {
        kind,
        vhost: None,
        count: unread,
    }));
    symptoms
}

fn cause(facts: Facts<'_>, symptom: &Symptom) -> String {
    let (messages, detail) = (counted(symptom.count, "message"), &symptom.detail);
    let more = |noun: &str| match symptom.count.saturating_sub(1) {
        0 => String::new(),
        count => format!(" The same applies to {}.", counted(count, noun)),
    };
    match symptom.kind {
        Kind::QueueUnavailable => "No reachable node can store this queue's messages.".to_owned(),
        Kind::QueueFull => {
            format!("It is at its limit with {messages}, so publishes are rejected or slowed.")
        }
        Kind::NoConsumers => format!("It has {messages} ready, and no consumer is subscribed."),
        Kind::BacklogGrowing => {
            let minutes = facts.now_ms.saturating_sub(symptom.since_ms);
            let minutes = counted(minutes.div_ceil(60_000), "minute");
            match &**detail {
                LIMITED => format!("It has grown by {messages} in {minutes}."),
                _ => format!("Its consumers fell behind by {messages} in {minutes}."),
            }
        }
        Kind::MessagesDiscarded if detail == Discard::QueueFull.name() => {
            format!("It has refused {messages}, because it was full.")
        }
        Kind::MessagesDiscarded => format!("It has discarded {messages}. Reasons: {detail}."),
        Kind::MessagesLost => format!("The node has lost {messages}. Reasons: {detail}."),
        Kind::DeadLettersPending => format!("It cannot forward {messages} to the target queues."),
        Kind::UnroutablePublishes | Kind::ShovelUnroutable => {
            format!("It has discarded {messages} that matched no queue.")
        }
        Kind::ConsumerOvertaken => {
            format!("Retention has removed {messages} that a named consumer has not processed.")
        }
        Kind::OffsetsFull => format!(
            "It has the maximum of {} stored offsets, so it refuses those of new names.",
            symptom.count
        ),
        Kind::QueueLimited => format!("It has {messages} ready. {LIMITED}."),
        Kind::RequeueLoop | Kind::GroupBlocked | Kind::OrderNotKept => format!("{detail}."),
        Kind::ConsumerStuck => format!("{detail}.{}", more("other consumer")),
        _ => format!("{detail}.{}", more("other link")),
    }
}
