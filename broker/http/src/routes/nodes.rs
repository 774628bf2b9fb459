//! Routes for the cluster's nodes: resource use, login attempts and resetting statistics.

use std::sync::Arc;

use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use warren_broker_core::definitions::ExchangeKind;

use super::node_memory;
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::Error;
use crate::figures::{Family, Figures, Names, OPTIONS, entries, names};
use crate::list::list;
use crate::route::Needs::{Administrator, Monitoring};
use crate::route::Schema::{Boolean, Integer, List, Object, Optional, Text};
use crate::route::{Route, Schema};
use warren_config::protocols::OptionalProtocol;
use warren_config::rabbitmq::RABBITMQ_VERSION;
use warren_config::rabbitmq::plugins;
use warren_runtime::broker::statistics::history::{Figure, Series};
use warren_runtime::broker::statistics::report::Summary;
use warren_runtime::broker::statistics::{NodeView, Reset, Subject, View, ViewScope};

const NODE: Schema = Object(
    "Node",
    &[
        ("name", Text),
        ("running", Boolean),
        ("being_drained", Boolean),
        ("uptime", Optional(&Integer)),
        ("mem_used", Optional(&Integer)),
        ("mem_limit", Optional(&Integer)),
        ("mem_alarm", Optional(&Boolean)),
        ("disk_free", Optional(&Integer)),
        ("disk_free_limit", Optional(&Integer)),
        ("disk_free_alarm", Optional(&Boolean)),
        ("fd_used", Optional(&Integer)),
        ("fd_total", Optional(&Integer)),
        ("sockets_used", Optional(&Integer)),
        ("sockets_total", Optional(&Integer)),
        ("processors", Optional(&Integer)),
        ("os_pid", Optional(&Text)),
        ("db_dir", Optional(&Text)),
        ("config_files", Optional(&List(&Text))),
        ("enabled_plugins", Optional(&List(&Text))),
    ],
);
const ATTEMPTS: Schema = Object(
    "LoginAttempts",
    &[
        ("protocol", Text),
        ("auth_attempts", Integer),
        ("auth_attempts_failed", Integer),
        ("auth_attempts_succeeded", Integer),
    ],
);

pub(super) const CHURN: [(Names, Figure); 7] = [
    (names!("connection_created"), Figure::CONNECTIONS_OPENED),
    (names!("connection_closed"), Figure::CONNECTIONS_CLOSED),
    (names!("channel_created"), Figure::CHANNELS_OPENED),
    (names!("channel_closed"), Figure::CHANNELS_CLOSED),
    (names!("queue_declared"), Figure::QUEUES_DECLARED),
    (names!("queue_created"), Figure::QUEUES_CREATED),
    (names!("queue_deleted"), Figure::QUEUES_DELETED),
];
const RESOURCES: [(Names, Figure); 6] = [
    (names!("mem_used"), Figure::MEMORY),
    (names!("fd_used"), Figure::DESCRIPTORS),
    (names!("sockets_used"), Figure::SOCKETS),
    (names!("disk_free"), Figure::DISK_FREE),
    (names!("io_write_bytes"), Figure::WRITTEN_BYTES),
    (names!("io_sync_count"), Figure::SYNCS),
];
/// Metrics of the Erlang VM and of RabbitMQ's stores. Warren has neither, and reports 0.
const ABSENT: [Names; 19] = [
    names!("proc_used"),
    names!("gc_num"),
    names!("gc_bytes_reclaimed"),
    names!("context_switches"),
    names!("io_read_count"),
    names!("io_read_bytes"),
    names!("io_read_avg_time"),
    names!("io_write_count"),
    names!("io_write_avg_time"),
    names!("io_sync_avg_time"),
    names!("io_seek_count"),
    names!("io_seek_avg_time"),
    names!("io_reopen_count"),
    names!("mnesia_ram_tx_count"),
    names!("mnesia_disk_tx_count"),
    names!("msg_store_read_count"),
    names!("msg_store_write_count"),
    names!("queue_index_read_count"),
    names!("queue_index_write_count"),
];

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    let shown = |route: Route| route.query(&OPTIONS).without_leader();
    vec![
        shown(Route::get("/api/nodes", Monitoring, "Lists all nodes", all).lists(&NODE)),
        shown(Route::get("/api/nodes/{node}", Monitoring, "Returns a node", one).gives(&NODE)
            .query(&[("memory", Boolean)])),
        Route::get("/api/auth/attempts/{node}", Monitoring,
            "Lists a node's login attempts by protocol", logins)
            .lists(&ATTEMPTS).without_leader(),
        Route::get("/api/auth/attempts/{node}/source", Monitoring,
            "Always empty; the audit log records logins by address and user",
            sources).lists(&ATTEMPTS),
        Route::delete("/api/auth/attempts/{node}", Administrator, "Resets a node's login counters",
            reset_logins),
        Route::delete("/api/auth/attempts/{node}/source", Administrator,
            "Resets a node's login counters", reset_logins),
        Route::delete("/api/reset", Administrator,
            "Resets samples and the message counters of vhosts, exchanges and channels", reset),
        Route::delete("/api/reset/{node}", Administrator,
            "Resets samples and message counters on one node", reset),
    ]
}

/// The path's `{node}`. If two nodes have that name, a running one is preferred.
pub(super) fn find<'a>(call: &Call, view: &'a View) -> Result<&'a NodeView, Error> {
    let named = view
        .nodes
        .iter()
        .filter(|it| it.name.as_bytes() == call.bytes("node"));
    named
        .min_by_key(|it| !it.is_running)
        .ok_or_else(Error::not_found)
}

async fn figures(call: &Call) -> Result<Arc<Figures>, Error> {
    Figures::of(call, ViewScope::SUMMARIES, Subject::Totals, None).await
}

async fn all(call: Call) -> Answer {
    let figures = figures(&call).await?;
    list(&call, move || {
        let nodes = figures.view.nodes.iter();
        nodes.map(|node| json!(NodeRow(&figures, node))).collect()
    })
    .await
}

async fn one(call: Call) -> Answer {
    let figures = figures(&call).await?;
    let node = find(&call, &figures.view)?;
    let mut row = json!(NodeRow(&figures, node));
    if call.flag("memory") {
        row["memory"] = node_memory::breakdown(node);
    }
    if call.flag("binary") {
        let bodies = node.summary.as_ref().map(|it| it.process.memory_of_bodies);
        row["binary"] = json!({ "other": bodies.unwrap_or(0) });
    }
    answer::object(&call, &row)
}

async fn logins(call: Call) -> Answer {
    let view = call.broker.view(ViewScope::SUMMARIES).await;
    let summary = find(&call, &view)?.summary.as_ref();
    let mut counts = std::collections::BTreeMap::<&str, [u64; 2]>::new();
    for it in summary.iter().flat_map(|it| &it.logins) {
        // Clients reject protocol names that RabbitMQ does not have, so gRPC counts as HTTP.
        let protocol = match it.protocol.as_str() {
            "grpc" => "http",
            other => other,
        };
        let [succeeded, failed] = counts.entry(protocol).or_default();
        *succeeded = succeeded.saturating_add(it.succeeded);
        *failed = failed.saturating_add(it.failed);
    }
    let rows = counts.into_iter().map(|(protocol, [succeeded, failed])| {
        json!({
            "protocol": protocol,
            "auth_attempts": succeeded.saturating_add(failed),
            "auth_attempts_failed": failed,
            "auth_attempts_succeeded": succeeded,
        })
    });
    let rows: Vec<Value> = rows.collect();
    list(&call, || rows).await
}

async fn sources(call: Call) -> Answer {
    find(&call, &*call.broker.view(ViewScope::SUMMARIES).await)?;
    list(&call, Vec::<Value>::new).await
}

async fn reset_logins(call: Call) -> Answer {
    reset_nodes(&call, Reset::Logins).await
}

async fn reset(call: Call) -> Answer {
    reset_nodes(&call, Reset::Statistics).await
}

async fn reset_nodes(call: &Call, what: Reset) -> Answer {
    let view = call.broker.view(ViewScope::SUMMARIES).await;
    let nodes: Vec<&NodeView> = match call.segment("node") {
        Some(_) => vec![find(call, &view)?],
        None => view.summaries().map(|(node, _)| node).collect(),
    };
    for node in nodes {
        call.broker
            .reset(node.id, what)
            .await
            .map_err(Error::unavailable)?;
    }
    answer::done()
}

/// Sets the version fields that clients check.
pub(super) fn versions(object: &mut Value) {
    object["rabbitmq_version"] = RABBITMQ_VERSION.into();
    for absent in [
        "erlang_version",
        "erlang_full_version",
        "crypto_lib_version",
    ] {
        object[absent] = "none".into();
    }
}

pub(super) fn exchange_types() -> Value {
    let kinds = ExchangeKind::ALL.iter().map(|kind| kind.name());
    kinds
        .map(|name| json!({ "name": name, "description": name, "enabled": true }))
        .collect()
}

/// A node's HTTP ports.
pub(super) fn contexts<'a>(
    node: &'a NodeView,
    summary: &'a Summary,
) -> impl Iterator<Item = Value> {
    let ports = summary
        .listeners
        .iter()
        .filter(|it| !it.protocol.contains("/web-"));
    ports.filter(|it| it.protocol.starts_with("http")).map(|it| {
        let is_metrics = it.protocol.ends_with("prometheus");
        json!({
            "node": node.name,
            "description": if is_metrics { "RabbitMQ Prometheus" } else { "RabbitMQ Management" },
            "path": "/",
            "ip": it.address,
            "port": it.port.to_string(),
            "cowboy_opts": "[]",
            "ssl_opts": [],
        })
    })
}

/// The built-in plugins, and those of the protocols for which the node listens.
fn enabled_plugins(summary: &Summary) -> Vec<&'static str> {
    let listeners = summary.listeners.iter();
    let optional = listeners.filter_map(|it| OptionalProtocol::of_listener(&it.protocol));
    let mut names = Vec::from(plugins::BUILT_IN);
    names.extend(optional.map(OptionalProtocol::plugin));
    names.sort_unstable();
    names.dedup();
    names
}

struct NodeRow<'a>(&'a Figures, &'a NodeView);

impl NodeRow<'_> {
    fn write_figures<M: SerializeMap>(
        &self,
        map: &mut M,
        summary: &Summary,
    ) -> Result<(), M::Error> {
        let (Self(figures, node), process) = (self, &summary.process);
        let mechanisms = process.mechanisms.iter();
        let mechanisms =
            mechanisms.map(|it| json!({ "name": it, "description": it, "enabled": true }));
        let mut software = json!({
            "applications": [
                { "name": "warren", "description": "Warren", "version": process.version },
                { "name": "rabbit", "description": "RabbitMQ-compatible \
                                                    API", "version": RABBITMQ_VERSION },
            ],
            "enabled_plugins": enabled_plugins(summary),
            "exchange_types": exchange_types(),
            "auth_mechanisms": Value::from_iter(mechanisms),
            "contexts": Value::from_iter(contexts(node, summary)),
        });
        versions(&mut software);
        for (name, value) in software.as_object().into_iter().flatten() {
            map.serialize_entry(name, value)?;
        }
        entries!(map,
            "os_pid" => process.pid.to_string(),
            "uptime" => process.uptime_millis,
            "processors" => process.processors,
            "db_dir" => process.data_dir,
            "mem_limit" => process.memory_limit,
            "mem_alarm" => process.memory_alarm,
            "mem_calculation_strategy" => "rss",
            "disk_free_limit" => process.disk_free_limit,
            "disk_free_alarm" => process.disk_alarm,
            "fd_total" => process.descriptors_max,
            "sockets_total" => process.sockets_max,
            "rates_mode" => "basic",
            "proc_total" => PROCESSES_MAX,
            "run_queue" => 0,
            "net_ticktime" => 0,
            "partitions" => [(); 0],
            "log_files" => [(); 0],
            "config_files" => [(); 0],
        );
        let series = [Series::Node(node.id).key()];
        for (names, figure) in RESOURCES.into_iter().chain(CHURN) {
            let value = summary.figure(figure);
            figures.write(map, (Family::Node, names), (&series, &[figure]), value)?;
        }
        for names in ABSENT {
            figures.write(map, (Family::Node, names), (&[], &[]), 0)?;
        }
        Ok(())
    }
}

/// Monitoring tools divide the number of Erlang processes in use, which is 0, by this limit.
const PROCESSES_MAX: u32 = 1 << 20;

impl Serialize for NodeRow<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (Self(figures, node), mut map) = (self, serializer.serialize_map(None)?);
        entries!(map,
            "name" => node.name,
            "type" => "disc",
            "running" => node.is_running,
            "being_drained" => node.is_drained,
            "cluster_links" => [(); 0],
        );
        if let Some(summary) = node.summary.as_ref().filter(|_| figures.are_wanted) {
            self.write_figures(&mut map, summary)?;
        } else if figures.are_wanted {
            let series = [Series::Node(node.id).key()];
            for (names, figure) in RESOURCES.into_iter().chain(CHURN) {
                figures.write_past(&mut map, (Family::Node, names), (&series, &[figure]))?;
            }
        }
        map.end()
    }
}
