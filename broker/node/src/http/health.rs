//! `/api/health/checks/...`: 200 and `ok`, or 503 and what is wrong.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde_json::{Value, json};
use warren_broker_core::auth::identity::{Identity, Right};
use warren_cluster_core::placement;

use super::{credentials, error, not_authorised};
use crate::broker::Broker;
use crate::broker::logins::Protocol;

/// RabbitMQ's words.
const CRITICAL: &str =
    "There are quorum queues that would lose their quorum if the target node is shut down";
/// Queues that one answer names.
const QUEUES_MAX: usize = 1000;

/// Whether any resource alarm is raised at this node.
pub(super) async fn alarms(State(broker): State<Arc<Broker>>) -> Response {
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
pub(super) async fn node_is_quorum_critical(
    State(broker): State<Arc<Broker>>,
    Extension(asker): Extension<Identity>,
) -> Response {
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
        .filter(|it| asker.may_see(&topology, &it.vhost));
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
pub(super) async fn ready_to_serve_clients(State(broker): State<Arc<Broker>>) -> Response {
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

pub(super) fn ok() -> Response {
    Json(json!({ "status": "ok" })).into_response()
}

pub(super) fn failed(body: Value) -> Response {
    let mut body = body;
    body["status"] = "failed".into();
    (StatusCode::SERVICE_UNAVAILABLE, Json(body)).into_response()
}

/// Stands before the checks: any user with a tag may ask.
pub(super) async fn guard(
    State(broker): State<Arc<Broker>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    mut request: Request,
    next: Next,
) -> Response {
    let Some(given) = credentials(request.headers()) else {
        return not_authorised();
    };
    match broker.identify(Protocol::Http, &given, peer).await {
        Ok(identity) if identity.may(Right::Management) => {
            request.extensions_mut().insert(identity);
            next.run(request).await
        }
        Err(why) if why.is_for_now() => error(
            StatusCode::SERVICE_UNAVAILABLE,
            "Service Unavailable",
            &why.to_string(),
        ),
        Ok(_) | Err(_) => not_authorised(),
    }
}
