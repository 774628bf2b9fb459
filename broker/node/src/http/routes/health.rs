//! `/api/health/checks/...`: 200 and `ok`, or 503 and what is wrong.

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use serde_json::{Value, json};
use warren_cluster_core::placement;

use crate::http::answer::Answer;
use crate::http::call::Call;
use crate::http::route::Needs::{Management, Nothing};
use crate::http::route::{Route, Schema};

/// RabbitMQ's words.
const CRITICAL: &str =
    "There are quorum queues that would lose their quorum if the target node is shut down";
/// Queues that one answer names.
const QUEUES_MAX: usize = 1000;

const HEALTH: Schema = Schema::Object("Health", &[("status", Schema::Text)]);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    checks([
        Route::get("/api/health/checks/alarms", Management,
            "Fails while a resource alarm is raised", alarms),
        Route::get("/api/health/checks/local-alarms", Management,
            "Fails while this node has a resource alarm", alarms),
        Route::get("/api/health/checks/node-is-quorum-critical", Management,
            "Fails if shards would lose their majority with this node", node_is_quorum_critical),
        Route::get("/api/health/checks/ready-to-serve-clients", Nothing,
            "Fails unless this node is in service and has room", ready_to_serve_clients),
    ])
}

/// What all checks have in common: they are asked most when a cluster is unwell.
pub(super) fn checks(routes: impl IntoIterator<Item = Route>) -> Vec<Route> {
    let check = |route: Route| route.gives(&HEALTH).without_leader();
    routes.into_iter().map(check).collect()
}

/// Whether any resource alarm is raised at this node.
async fn alarms(Call { broker, .. }: Call) -> Answer {
    let alarms = broker.alarms();
    if alarms.reason().is_none() {
        return ok();
    }
    let node = &broker.config().node_name;
    let raised: Vec<_> = alarms
        .resources()
        .map(|resource| json!({ "node": node, "resource": resource }))
        .collect();
    failed(json!({
        "reason": "resource alarm(s) in effect",
        "alarms": raised,
    }))
}

/// Whether shards would lose their majority if this node went: an orchestrator must not stop it
/// then. A cluster of one is not critical: there is nothing to wait for.
async fn node_is_quorum_critical(Call { broker, caller, .. }: Call) -> Answer {
    let Some(cluster) = broker.cluster() else {
        return ok();
    };
    let overview = cluster.overview().await;
    let placed = cluster.placed(&overview);
    let critical = placement::needs_node(&placed, cluster.node());
    if critical.is_empty() {
        return ok();
    }
    let topology = broker.topology();
    let queues = topology
        .queues()
        .filter(|it| critical.contains(&it.row.shard))
        .filter(|it| caller.may_see(&topology, &it.vhost));
    let queues: Vec<_> = queues
        .take(QUEUES_MAX)
        .map(|queue| {
            let name = String::from_utf8_lossy(&queue.name);
            json!({
                "readable_name": format!("queue '{name}' in vhost '{}'", queue.vhost),
                "name": name,
                "virtual_host": &*queue.vhost,
                "type": "quorum",
            })
        })
        .collect();
    let shards: Vec<u32> = critical.iter().map(|shard| shard.0).collect();
    failed(json!({
        "reason": CRITICAL,
        "queues": queues,
        "shards": shards,
    }))
}

/// Whether clients are let in: the node has started, does not stop, is not in maintenance and not
/// where another cluster's node should be, and there is room for one more.
async fn ready_to_serve_clients(Call { broker, .. }: Call) -> Answer {
    let serves = broker.serves();
    if serves && !broker.is_full() {
        return ok();
    }
    let reason = if serves {
        "the node has as many connections as connection_max or its file descriptors allow"
    } else if *broker.astray().borrow() {
        "another cluster looks for one of its nodes here: the node's log says what to do"
    } else {
        "the node is starting, stopping or in maintenance mode"
    };
    failed(json!({ "reason": reason }))
}

pub(super) fn ok() -> Answer {
    Ok(Json(json!({ "status": "ok" })).into_response())
}

pub(super) fn failed(body: Value) -> Answer {
    let mut body = body;
    body["status"] = "failed".into();
    Ok((StatusCode::SERVICE_UNAVAILABLE, Json(body)).into_response())
}
