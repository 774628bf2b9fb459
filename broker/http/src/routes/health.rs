//! The routes under `/api/health/checks/`. Each returns 200 and `ok`, or 503 and the reason.

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use serde_json::{Value, json};
use warren_broker_core::auth::identity::Privilege;
use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::Queue;
use warren_cluster_core::placement;

use crate::answer::Answer;
use crate::call::Call;
use crate::route::Needs::{Management, Nothing};
use crate::route::{Route, Schema};
use warren_runtime::broker::Broker;
use warren_runtime::broker::alarms::Alarms;
use warren_runtime::broker::health::{Area, Assessment, Assurance, Finding, Freshness, Impact};
use warren_runtime::broker::statistics::ViewScope;

/// RabbitMQ's text.
const CRITICAL: &str =
    "There are quorum queues that would lose their quorum if the target node is shut down";
/// The maximum number of queues that a response names.
const QUEUES_MAX: usize = 1000;

const HEALTH: Schema = Schema::Object("Health", &[("status", Schema::Text)]);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    checks([
        Route::get("/api/health/checks/alarms", Management,
            "Fails while any node has a resource alarm", alarms),
        Route::get("/api/health/checks/local-alarms", Management,
            "Fails while this node has a resource alarm", local_alarms),
        Route::get("/api/health/checks/node-is-quorum-critical", Management,
            "Fails if a shard would lose its majority without this node", node_is_quorum_critical),
        Route::get("/api/health/checks/node-is-mirror-sync-critical", Management,
            "RabbitMQ 3 check; an alias of node-is-quorum-critical", node_is_quorum_critical),
        Route::get("/api/health/checks/replication", Management,
            "Fails while a node is down, a replica lags, or a disk is full or slow", replication),
        Route::get("/api/health/checks/availability", Management,
            "Fails while a shard is unavailable, or a node blocks its publishers", availability),
        Route::get("/api/health/checks/ready-to-serve-clients", Nothing,
            "Fails unless this node is in service and below its connection limit",
            ready_to_serve_clients),
    ])
}

/// Marks routes as health checks. They work without a leader, because they matter most when the
/// cluster is unhealthy.
pub(super) fn checks(routes: impl IntoIterator<Item = Route>) -> Vec<Route> {
    let check = |route: Route| route.gives(&HEALTH).without_leader();
    routes.into_iter().map(check).collect()
}

/// Checks this node's current alarms, and those that the other nodes last reported.
async fn alarms(Call { broker, .. }: Call) -> Answer {
    let view = broker.view(ViewScope::SUMMARIES).await;
    let mut raised = own_alarms(&broker);
    for (node, summary) in view
        .summaries()
        .filter(|(it, _)| it.id != broker.home().node)
    {
        let (memory, disk) = (summary.process.memory_alarm, summary.process.disk_alarm);
        let resources = Alarms {
            memory,
            disk,
            ..Alarms::default()
        }
        .resources();
        raised.extend(resources.map(|it| json!({ "node": node.name, "resource": it })));
    }
    unless_raised(&raised)
}

async fn local_alarms(Call { broker, .. }: Call) -> Answer {
    unless_raised(&own_alarms(&broker))
}

fn own_alarms(broker: &Broker) -> Vec<Value> {
    let (node, resources) = (&broker.config().node_name, broker.alarms().resources());
    resources
        .map(|it| json!({ "node": node, "resource": it }))
        .collect()
}

fn unless_raised(alarms: &[Value]) -> Answer {
    if alarms.is_empty() {
        return ok();
    }
    failed(json!({ "reason": "resource alarm(s) in effect", "alarms": alarms }))
}

/// Fails if shards would lose their majority without this node, in which case an orchestrator must
/// not stop it. A single-node cluster is never critical, because waiting would not help.
async fn node_is_quorum_critical(Call { broker, caller, .. }: Call) -> Answer {
    let Some(cluster) = broker.cluster() else {
        return ok();
    };
    let Assessment { overview, health } = broker.health(Freshness::Recent).await?;
    let placed = cluster.placed(&overview);
    let Some(risk) = placement::stop_risk(&placed, cluster.node()) else {
        return ok();
    };
    let topology = broker.topology();
    let mut queues = Vec::new();
    for shard in &risk.shards {
        let of_shard = topology.queues_of_shard(*shard, QueueId(0));
        let visible = of_shard.filter(|it| caller.may_see(&topology, &it.vhost));
        queues.extend(visible.take(QUEUES_MAX));
    }
    queues.sort_by_key(|it| it.id());
    let queues = named_queues(queues.into_iter());
    let shards: Vec<u32> = risk.shards.iter().map(|shard| shard.0).collect();
    let (problems, monitors) = (
        health.faults_and_elections(),
        caller.may(Privilege::Monitoring),
    );
    failed(json!({
        "reason": CRITICAL,
        "cause": monitors.then(|| risk.describe(&overview.directory)),
        "queues": queues,
        "shards": shards,
        "problems": Vec::from_iter(problems.map(|it| problem_json(it, monitors))),
    }))
}

async fn replication(call: Call) -> Answer {
    if call.broker.cluster().is_none() {
        return ok();
    }
    unless_found(call, Assurance::Redundancy).await
}

async fn availability(call: Call) -> Answer {
    unless_found(call, Assurance::Availability).await
}

/// Fails if the cluster has a fault that takes away what is `wanted`.
async fn unless_found(Call { broker, caller, .. }: Call, wanted: Assurance) -> Answer {
    let health = broker.decided_health(Freshness::Recent, wanted).await?;
    let found = health.cluster_faults().filter(|it| match wanted {
        Assurance::Availability => it.kind.impact() == Impact::Unavailable,
        Assurance::Redundancy => it.kind.area() == Area::Replication,
    });
    let monitors = caller.may(Privilege::Monitoring);
    let problems = Vec::from_iter(found.map(|it| problem_json(it, monitors)));
    match problems.first() {
        Some(first) => failed(json!({ "reason": first["text"], "problems": problems })),
        None => ok(),
    }
}

/// Only monitoring users may see the metrics of a node in the cause of an alarm.
fn problem_json(finding: &Finding, monitors: bool) -> Value {
    let is_hidden = !monitors && finding.kind.area() == Area::Alarms;
    let public_cause = finding.kind.public_cause().filter(|_| is_hidden);
    json!({
        "kind": finding.kind.name(),
        "node": finding.object.node.map_or(0, |it| it.0),
        "shards": Vec::from_iter(finding.shards.iter().map(|it| it.0)),
        "text": public_cause.map_or_else(|| finding.text(), str::to_owned),
        "impact": finding.kind.impact().name(),
        "since_ms": finding.since_ms,
    })
}

/// Checks that the node accepts clients: it has started, is not stopping or in maintenance, and is
/// below its connection limit.
async fn ready_to_serve_clients(Call { broker, .. }: Call) -> Answer {
    let serves = broker.serves();
    if serves && !broker.is_full() {
        return ok();
    }
    let reason = if serves {
        "the node has reached its connection limit (connection_max or the file descriptor limit)"
    } else {
        "the node is starting, stopping or in maintenance mode"
    };
    failed(json!({ "reason": reason }))
}

/// Describes the first queues for which a check failed.
pub(super) fn named_queues<'a>(queues: impl Iterator<Item = &'a Queue>) -> Vec<Value> {
    let named = queues.take(QUEUES_MAX).map(|queue| {
        let name = String::from_utf8_lossy(&queue.name);
        json!({
            "readable_name": format!("queue '{name}' in vhost '{}'", queue.vhost),
            "name": name,
            "virtual_host": &*queue.vhost,
            "type": "quorum",
        })
    });
    named.collect()
}

pub(super) fn ok() -> Answer {
    Ok(Json(json!({ "status": "ok" })).into_response())
}

pub(super) fn failed(body: Value) -> Answer {
    let mut body = body;
    body["status"] = "failed".into();
    Ok((StatusCode::SERVICE_UNAVAILABLE, Json(body)).into_response())
}

#[cfg(test)]
mod tests {
    use warren_runtime::broker::health::{Kind, Object};

    use super::*;

    #[test]
    fn only_monitoring_users_see_the_memory_use_in_a_failed_check() {
        let alarm = Finding {
            kind: Kind::MemoryAlarm,
            object: Object::default(),
            shards: Vec::new(),
            cause: "Memory use is too high: 900 MiB.".to_owned(),
            remedy: "Add memory.".into(),
            since_ms: 0,
            mute: None,
        };
        let shows = |monitors| problem_json(&alarm, monitors).to_string().contains("900");
        assert_eq!([true, false].map(shows), [true, false]);
    }
}
