//! Routes that list queues, or show one queue, with statistics.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use warren_broker_core::definitions::{OwnQueue, PolicyKind, QueueKind};
use warren_broker_core::ids::QueueId;
use warren_broker_core::interchange::table_to_json;
use warren_broker_core::shard::stats::QueueLevels;
use warren_broker_core::topology::{Queue, Vhost};
use warren_cluster_core::ids::ShardId;
use warren_runtime::broker::events;

use super::channels::{CONSUMER, ConsumerRow};
use super::connections::ends;
use super::health::failed;
use super::pauses::QueuePause;
use super::queue_discards::QueueDiscards;
use crate::answer::{self, Answer, blocking};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::figures::{
    DELIVERIES, ENQUEUES, Figures, GarbageCollection, LENGTHS, MessageStats, OPTIONS, entries,
};
use crate::list::{Key, Row, list, list_chosen};
use crate::names;
use crate::route::Needs::Management;
use crate::route::Schema::{Any, Boolean, Integer, List, Map, Object, Optional, Text};
use crate::route::{Route, Schema};
use warren_runtime::broker::health::{Impact, Severity, ShardState};
use warren_runtime::broker::statistics::history::{self, Series};
use warren_runtime::broker::statistics::queue_index::{Indexed, QueueIndex};
use warren_runtime::broker::statistics::{ConsumerView, NodeView, Subject, View, ViewScope};

described! {
    struct QueueProblem {
        kind: &'static str,
        severity: &'static str = Severity::NAMES,
        title: &'static str,
    }
}

const QUEUE: Schema = Object(
    "Queue",
    &[
        ("name", Text),
        ("vhost", Text),
        ("type", Text),
        ("durable", Boolean),
        ("auto_delete", Boolean),
        ("exclusive", Boolean),
        ("arguments", Map),
        ("node", Text),
        ("state", Text),
        (
            "health",
            Optional(&Schema::Choice(&["reduced_redundancy", "unavailable"])),
        ),
        ("problem", Optional(&QueueProblem::SCHEMA)),
        ("pause", Optional(&QueuePause::SCHEMA)),
        ("policy", Optional(&Text)),
        ("operator_policy", Optional(&Text)),
        ("effective_policy_definition", Map),
        ("messages", Optional(&Integer)),
        ("messages_ready", Optional(&Integer)),
        ("messages_unacknowledged", Optional(&Integer)),
        ("message_bytes", Optional(&Integer)),
        ("head_message_timestamp", Optional(&Integer)),
        ("idle_since", Optional(&Text)),
        ("consumers", Optional(&Integer)),
        ("message_stats", Optional(&Map)),
        ("leader", Optional(&Text)),
        ("members", Optional(&List(&Text))),
        ("online", Optional(&List(&Text))),
        ("consumer_details", Optional(&List(&CONSUMER))),
        ("name_encoded", Optional(&Text)),
        ("messages_delayed", Optional(&Integer)),
        ("messages_dlx", Optional(&Integer)),
        ("memory", Optional(&Integer)),
        ("delivery_limit", Optional(&Any)),
        ("first_offset", Optional(&Integer)),
        ("next_offset", Optional(&Integer)),
        ("max_offset_lag", Optional(&Integer)),
        ("shard", Optional(&Integer)),
        ("owner_pid_details", Optional(&Map)),
        ("discards", Optional(&QueueDiscards::SCHEMA)),
    ],
);
const REPLICA: Schema = Object("Replica", &[("Node Name", Text), ("Raft State", Text)]);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::get("/api/queues", Management, "Lists all queues", all).pages(&QUEUE),
        Route::get("/api/queues/detailed", Management,
            "Lists all queues, with the tags of their exclusive or single active consumers",
            detailed).pages(&QUEUE),
        Route::get("/api/queues/{vhost}", Management,
            "Lists the queues in a vhost", all).pages(&QUEUE),
        Route::get("/api/queues/{vhost}/{name}", Management,
            "Returns a queue and its consumers", one)
            .gives(&QUEUE),
    ];
    let mut routes = Vec::from(routes.map(|it| it.query(&OPTIONS).without_leader()));
    routes.extend([
        Route::get("/api/queues/quorum/{vhost}/{name}/status", Management,
            "Lists the replicas of a queue's shard", status).lists(&REPLICA).without_leader(),
        Route::get("/api/users/{user}/queues", Management,
            "Not supported; only the audit log records which user declared a queue", of_user),
    ]);
    routes
}

async fn all(call: Call) -> Answer {
    list_queues(call, false).await
}

async fn detailed(call: Call) -> Answer {
    list_queues(call, true).await
}

/// The tags of consumers need the connections of all nodes, so a list has them only on request.
async fn list_queues(call: Call, is_detailed: bool) -> Answer {
    let columns = call.option("columns");
    let scope = ViewScope {
        queues: true,
        connections: columns.map_or(is_detailed, |it| it.contains("consumer_tag"))
            && !call.flag("disable_stats"),
    };
    let has_tags = scope.connections;
    let figures = Figures::of(&call, scope, Subject::Queues, None).await?;
    // Read the vhosts after that wait. An older snapshot would roll their queue indexes back.
    let mut vhosts = call.vhosts()?;
    let (broker, sort) = (Arc::clone(&call.broker), call.option("sort"));
    let mut levels = LENGTH_LEVELS.iter().chain(&LEVELS);
    let read = levels.find(|it| Some(it.0) == sort).map(|(_, read)| *read);
    list_chosen(&call, move |choice| {
        let tags = has_tags.then(|| Arc::new(tags_by_queue(&figures.view)));
        let column = read.map(|read| figures.view.column(read));
        vhosts.sort_unstable_by(|a, b| a.name().cmp(b.name()));
        let listed = |vhost| {
            let index = broker.queue_indexes().of(&vhost);
            // Do the lookups in a tight loop, so that their cache misses overlap.
            let levels = column.as_ref().map(|column| {
                let ids = index.queues().iter().map(|it| &it.id);
                ids.map(|id| column.get(id).copied().unwrap_or(0)).collect()
            });
            Arc::new(Listed {
                context: Arc::new((Arc::clone(&figures), vhost)),
                index,
                levels,
                tags: tags.clone(),
            })
        };
        let vhosts: Vec<_> = vhosts.into_iter().map(listed).collect();
        drop(column);
        let mut rows = Vec::with_capacity(vhosts.iter().map(|it| it.index.queues().len()).sum());
        for listed in &vhosts {
            let positions = 0..listed.index.queues().len();
            let candidates = positions.map(|at| Candidate { listed, at });
            rows.extend(candidates.filter(|it| !it.is_internal()));
        }
        choice.among(rows, |Candidate { listed, at }| {
            Kept(Arc::clone(listed), at)
        })
    })
    .await
}

pub(super) fn find(call: &Call) -> Result<(Arc<Vhost>, Queue), Error> {
    let vhost = call.vhost()?;
    let queue = vhost.queue(call.bytes("name")).cloned();
    Ok((vhost, queue.ok_or_else(Error::not_found)?))
}

async fn one(call: Call) -> Answer {
    let (vhost, queue) = find(&call)?;
    // Connections must be fetched from all nodes, so request them only if some will be shown.
    let levels = call.broker.view(ViewScope::QUEUES).await.levels(&queue);
    let has_clients = queue.row.owner.is_some() || levels.is_some_and(|it| it.consumers > 0);
    let parts = ViewScope {
        queues: true,
        connections: has_clients && !call.flag("disable_stats"),
    };
    let key = Series::Queue(queue.id()).key();
    let figures = Figures::of(&call, parts, Subject::Queues, Some(key)).await?;
    let row = QueueRow {
        context: Arc::new((figures, vhost)),
        queue,
        is_detailed: true,
        tags: None,
    };
    blocking(move || answer::object(&call, &row)).await?
}

async fn status(call: Call) -> Answer {
    let (_, queue) = find(&call)?;
    if queue.row.kind == QueueKind::Classic {
        return failed(json!({ "reason": "classic_queue_not_supported" }));
    }
    let (view, shard) = (
        call.broker.view(ViewScope::SUMMARIES).await,
        queue.row.shard,
    );
    let rows = view.members(shard).map(|node| {
        let mut replicas = node.summary.iter().flat_map(|it| &it.replicas);
        let replica = replicas.find(|it| it.shard == shard.0);
        let state = replica.map(|it| if it.leads { "leader" } else { "follower" });
        let index = |index: Option<u64>| index.map_or_else(|| json!(""), |it| json!(it));
        let checkpoint = replica.and_then(|it| it.checkpoint);
        json!({
            "Node Name": node.name,
            "Raft State": state.unwrap_or("noproc"),
            "Membership": "voter",
            "Last Log Index": index(replica.map(|it| it.last)),
            "Last Written": index(replica.map(|it| it.last)),
            "Last Applied": index(replica.map(|it| it.applied)),
            "Commit Index": index(replica.map(|it| it.committed)),
            "Snapshot Index": checkpoint.map_or(-1, u64::cast_signed),
            "Term": index(replica.map(|it| it.term)),
            "Machine Version": view.topology.cluster_version(),
        })
    });
    let rows: Vec<Value> = rows.collect();
    list(&call, || rows).await
}

async fn of_user(_: Call) -> Answer {
    let reason = "a queue does not know who declared it: see `warren audit`";
    Err(Error::new(
        StatusCode::NOT_IMPLEMENTED,
        "not_implemented",
        reason,
    ))
}

type Context = Arc<(Arc<Figures>, Arc<Vhost>)>;

struct QueueRow {
    context: Context,
    queue: Queue,
    is_detailed: bool,
    /// A row of a list has them if the request has asked for them.
    tags: Option<Tags>,
}

/// The tags of a queue's exclusive consumer and of its single active consumer.
#[derive(Clone, Default)]
struct Tags {
    exclusive: Option<String>,
    active: Option<String>,
}

impl Tags {
    fn add(&mut self, view: &View, it: &ConsumerView<'_>) {
        let tag = || String::from_utf8_lossy(&it.consumer.tag).into_owned();
        if it.consumer.exclusive {
            self.exclusive.get_or_insert_with(tag);
        }
        if it.queue.row.is_single_active() && view.is_active(it) {
            self.active.get_or_insert_with(tag);
        }
    }

    fn write<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        entries!(map,
            "exclusive_consumer_tag" => self.exclusive,
            "single_active_consumer_tag" => self.active,
        );
        Ok(())
    }
}

fn tags_by_queue(view: &View) -> BTreeMap<QueueId, Tags> {
    let mut all = BTreeMap::<QueueId, Tags>::new();
    for (_, connection) in view.connections() {
        let channels = connection.channels.iter();
        for it in channels.flat_map(|channel| view.consumers_of(connection, channel)) {
            if it.consumer.exclusive || it.queue.row.is_single_active() {
                all.entry(it.queue.id()).or_default().add(view, &it);
            }
        }
    }
    all
}

/// The data that all listed queues of one vhost share.
struct Listed {
    context: Context,
    index: Arc<QueueIndex>,
    /// If the list is sorted by a gauge: its value for each queue, in the order of the index.
    levels: Option<Vec<u64>>,
    tags: Option<Arc<BTreeMap<QueueId, Tags>>>,
}

/// A queue during filtering and sorting. The queue itself is read only for uncommon sort fields.
struct Candidate<'a> {
    listed: &'a Arc<Listed>,
    /// The position in the queue index.
    at: usize,
}

/// A selected candidate. It is no larger than a candidate, so it reuses that memory and a long list
/// starts without allocating more pages.
struct Kept(Arc<Listed>, usize);

impl Candidate<'_> {
    fn indexed(&self) -> &Indexed {
        &self.listed.index.queues()[self.at]
    }

    /// Autoscalers would take delayed messages for a backlog. Testing the name avoids a cache miss.
    fn is_internal(&self) -> bool {
        OwnQueue::is_internal_name(self.name()) && self.indexed().queue.is_own()
    }

    fn row(&self) -> QueueRow {
        QueueRow {
            context: Arc::clone(&self.listed.context),
            queue: self.indexed().queue.clone(),
            is_detailed: false,
            tags: self.listed.tags.as_ref().map(|tags| {
                let found = tags.get(&self.indexed().id);
                found.cloned().unwrap_or_default()
            }),
        }
    }
}

/// The node that leads the shard or, if there is no leader, its first member.
fn node_of(view: &View, shard: ShardId) -> &str {
    let node = view.leader(shard).or_else(|| view.members(shard).next());
    node.map_or("", |it| &it.name)
}

pub(super) fn state_of(view: &View, shard: ShardId) -> &'static str {
    // A node of an older version reports no summary, but may be the leader.
    let is_silent = |node: &NodeView| node.is_running && node.summary.is_none();
    if view.leader(shard).is_some() || view.members(shard).any(is_silent) {
        "running"
    } else if shard.is_unlogged() {
        "stopped"
    } else {
        "down"
    }
}

impl QueueRow {
    fn figures(&self) -> &Figures {
        &self.context.0
    }

    fn series(&self) -> [history::Key; 1] {
        [Series::Queue(self.queue.id()).key()]
    }

    fn node(&self) -> &str {
        node_of(&self.figures().view, self.queue.row.shard)
    }

    /// The impact of a fault of the queue's shard, according to the latest assessment.
    fn health(&self) -> Option<&'static str> {
        match self.figures().problems.shard_state(&self.queue)? {
            ShardState::Degraded => Some(Impact::ReducedRedundancy.name()),
            ShardState::Unavailable => Some(Impact::Unavailable.name()),
            ShardState::Healthy | ShardState::Moving | ShardState::Electing => None,
        }
    }

    fn problem(&self) -> Option<QueueProblem> {
        let figures = self.figures();
        let kind = figures.problems.most_urgent(&figures.view, &self.queue)?;
        Some(QueueProblem {
            kind: kind.name(),
            severity: kind.severity().name(),
            title: kind.title(),
        })
    }

    fn message_stats<'a>(&'a self, series: &'a [history::Key]) -> MessageStats<'a> {
        let (shard, id) = (self.queue.row.shard, self.queue.id());
        let traffic = self.figures().view.queue_traffic(shard, id);
        self.figures()
            .message_stats(series, traffic, &[ENQUEUES, DELIVERIES])
    }

    fn write_definition<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        let (queue, row) = (&self.queue, &self.queue.row);
        let mut arguments = table_to_json(&row.arguments);
        arguments["x-queue-type"] = row.kind.name().into();
        entries!(map,
            "name" => String::from_utf8_lossy(&queue.name),
            "vhost" => *queue.vhost,
            "type" => row.kind.name(),
            "durable" => row.durable,
            "auto_delete" => row.auto_delete,
            "exclusive" => row.owner.is_some(),
            "internal" => queue.is_own(),
            "internal_owner" => false,
            "arguments" => arguments,
            "node" => self.node(),
            "state" => state_of(&self.figures().view, row.shard),
        );
        if let Some(health) = self.health() {
            entries!(map, "health" => health);
        }
        if let Some(problem) = self.problem() {
            entries!(map, "problem" => problem);
        }
        let topology = &self.figures().view.topology;
        if let Some(pause) = topology.active_pause(queue.id(), events::now_millis()) {
            entries!(map, "pause" => QueuePause::of(pause));
        }
        if let Some(encoded) = names::encoded(&queue.name) {
            entries!(map, "name_encoded" => encoded);
        }
        if row.kind != QueueKind::Classic {
            let members = || self.figures().view.members(row.shard);
            let online = members().filter(|it| it.is_running);
            entries!(map,
                "leader" => self.node(),
                "members" => Vec::from_iter(members().map(|it| &it.name)),
                "online" => Vec::from_iter(online.map(|it| &it.name)),
            );
        }
        self.write_policies(map)
    }

    /// Writes the policies and their effective definition. If both set a key, the smaller number
    /// applies, and for other values the operator policy applies.
    fn write_policies<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        let vhost = &self.context.1;
        let names = vhost.policy_names(&self.queue);
        let mut effective = serde_json::Map::new();
        for (kind, name) in [PolicyKind::User, PolicyKind::Operator]
            .into_iter()
            .zip(names)
        {
            let policy = name.and_then(|name| vhost.policies().get(kind, name));
            let Some(Value::Object(settings)) = policy.map(|it| table_to_json(&it.row.definition))
            else {
                continue;
            };
            for (setting, value) in settings {
                let known = effective.get(&setting).and_then(Value::as_i64);
                if known
                    .zip(value.as_i64())
                    .is_none_or(|(known, new)| new < known)
                {
                    effective.insert(setting, value);
                }
            }
        }
        entries!(map,
            "policy" => names[0],
            "operator_policy" => names[1],
            "effective_policy_definition" => effective,
        );
        Ok(())
    }

    fn write_figures<M: SerializeMap>(
        &self,
        map: &mut M,
        levels: &QueueLevels,
    ) -> Result<(), M::Error> {
        let (figures, series) = (self.figures(), self.series());
        figures.write_lengths(map, &series, (levels.ready, levels.unacked, levels.dead))?;
        for (name, read) in LEVELS {
            map.serialize_entry(name, &read(levels))?;
        }
        let capacity = f64::from(u8::from(levels.has_capacity));
        entries!(map, "consumer_capacity" => capacity, "consumer_utilisation" => capacity);
        figures.write_reductions(map)?;
        if self.queue.row.kind == QueueKind::Quorum {
            let limit = figures.view.topology.options(&self.queue).delivery_limit;
            let limit = limit.map_or_else(|| json!("unlimited"), |it| json!(it));
            entries!(map, "delivery_limit" => limit);
        }
        if self.queue.row.kind == QueueKind::Stream {
            entries!(map,
                "first_offset" => levels.published.saturating_sub(levels.ready),
                "next_offset" => levels.published,
                "max_offset_lag" => levels.offset_lag,
                "shard" => self.queue.row.shard.0,
            );
        }
        let timestamp = Some(levels.head_timestamp).filter(|it| *it > 0);
        if timestamp.is_some() || self.is_detailed {
            entries!(map, "head_message_timestamp" => timestamp);
        }
        let stats = self.message_stats(&series);
        stats.write_idle_since(map, levels.changed_at)?;
        stats.write(map)
    }

    fn write_details<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        let view = &self.figures().view;
        let consumers = view.consumers(&self.queue);
        let mut tags = Tags::default();
        for consumer in &consumers {
            tags.add(view, consumer);
        }
        tags.write(map)?;
        let rows = consumers
            .iter()
            .map(|consumer| ConsumerRow::of(view, consumer));
        entries!(map,
            "consumer_details" => Vec::from_iter(rows),
            "discards" => QueueDiscards::of(view, self.queue.id()),
            "garbage_collection" => GarbageCollection::default(),
            "incoming" => [(); 0],
            "deliveries" => [(); 0],
        );
        let owner = self.queue.row.owner.as_ref().map(|it| it.session);
        if let Some((_, owner)) = view.connections().find(|(_, it)| Some(it.id()) == owner) {
            entries!(map, "owner_pid_details" => ends(owner));
        }
        Ok(())
    }
}

type Read = fn(&QueueLevels) -> u64;

/// The readers for the fields in [`LENGTHS`].
const LENGTH_LEVELS: [(&str, Read); 3] = [
    ("messages", QueueLevels::total),
    ("messages_ready", |it| it.ready),
    ("messages_unacknowledged", |it| it.unacked),
];

/// Gauges that have no `_details` field.
const LEVELS: [(&str, Read); 13] = [
    ("consumers", |it| it.consumers.into()),
    ("memory", QueueLevels::memory),
    ("message_bytes", |it| it.bytes),
    ("message_bytes_ready", |it| it.bytes - it.unacked_bytes()),
    ("message_bytes_unacknowledged", QueueLevels::unacked_bytes),
    ("message_bytes_persistent", |it| it.on_disk(it.bytes)),
    ("message_bytes_ram", |it| it.in_memory(it.bytes)),
    ("messages_persistent", |it| it.on_disk(it.messages())),
    ("messages_ram", |it| it.in_memory(it.messages())),
    ("messages_ready_ram", |it| it.in_memory(it.ready)),
    ("messages_unacknowledged_ram", |it| it.in_memory(it.unacked)),
    ("messages_delayed", |it| it.awaiting_retry),
    ("messages_dlx", |it| it.dead),
];

impl Serialize for QueueRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (mut map, figures) = (serializer.serialize_map(None)?, self.figures());
        self.write_definition(&mut map)?;
        match figures.view.levels(&self.queue) {
            Some(levels) if figures.are_wanted => self.write_figures(&mut map, &levels)?,
            Some(levels) if figures.has_totals => {
                for (name, read) in LENGTH_LEVELS {
                    map.serialize_entry(name, &read(&levels))?;
                }
            }
            None if figures.are_wanted => figures.write_past_of_queue(&mut map, &self.series())?,
            _ => {}
        }
        if let Some(tags) = &self.tags {
            tags.write(&mut map)?;
        }
        if self.is_detailed && figures.are_wanted {
            self.write_details(&mut map)?;
        }
        map.end()
    }
}

impl Serialize for Candidate<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.row().serialize(serializer)
    }
}

impl Serialize for Kept {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (listed, at) = (&self.0, self.1);
        Candidate { listed, at }.serialize(serializer)
    }
}

impl Row for Candidate<'_> {
    const COME_IN_ORDER: bool = true;

    fn name(&self) -> &[u8] {
        self.listed.index.name(self.indexed())
    }

    fn vhost(&self) -> &str {
        self.listed.context.1.name()
    }

    fn key(&self, field: &str) -> Option<Key<'_>> {
        if let Some(levels) = &self.listed.levels {
            return Some(levels[self.at].into());
        }
        let indexed = self.indexed();
        let (queue, id, shard) = (&indexed.queue, indexed.id, indexed.shard);
        let (figures, vhost) = &*self.listed.context;
        let series = [Series::Queue(id).key()];
        Some(match field {
            "type" => queue.row.kind.name().into(),
            "durable" => u64::from(queue.row.durable).into(),
            "node" => node_of(&figures.view, shard).into(),
            "state" => state_of(&figures.view, shard).into(),
            "policy" => vhost.policy_names(queue)[0].map_or(Key::Number(0.0), Key::from),
            _ => {
                if let Some(field) = field.strip_prefix("message_stats.") {
                    let is_count = !field.ends_with(".rate");
                    let traffic = is_count.then(|| figures.view.queue_traffic(shard, id));
                    let stats = figures.message_stats(
                        &series,
                        traffic.unwrap_or_default(),
                        &[ENQUEUES, DELIVERIES],
                    );
                    return Some(Key::Number(stats.key(field)));
                }
                let details = field.strip_suffix(".rate")?;
                let (_, summed) = LENGTHS.iter().find(|(names, _)| names.1 == details)?;
                Key::Number(figures.rate(&series, summed))
            }
        })
    }
}
