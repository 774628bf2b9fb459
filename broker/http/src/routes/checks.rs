//! Health check routes for the state of the node and the cluster.

use serde_json::{Value, json};
use warren_broker_core::topology::Queue;
use warren_runtime::broker::health::{Assurance, Freshness, Kind};

use super::cluster::members;
use super::health::{checks, failed, named_queues, ok};
use crate::answer::{Answer, blocking};
use crate::call::{Call, retain_matching};
use crate::error::Error;
use crate::route::Needs::{Management, Nothing};
use crate::route::Route;

const LEADERLESS: [&str; 4] = [
    "/api/health/checks/quorum-queues-without-elected-leaders/all-vhosts",
    "/api/health/checks/quorum-queues-without-elected-leaders/all-vhosts/pattern/{pattern}",
    "/api/health/checks/quorum-queues-without-elected-leaders/vhost/{vhost}",
    "/api/health/checks/quorum-queues-without-elected-leaders/vhost/{vhost}/pattern/{pattern}",
];

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    let leaderless = LEADERLESS.map(|path| {
        Route::get(path, Management, "Fails while a durable queue has no leader", leaderless)
    });
    checks([
        Route::get("/api/health/checks/is-in-service", Nothing,
            "Fails while this node is starting, stopping or drained", is_in_service),
        Route::get("/api/health/checks/below-node-connection-limit", Nothing,
            "Fails while this node is at its connection limit", below_connection_limit),
        Route::get("/api/health/checks/reached-target-cluster-size", Nothing,
            "Fails until the cluster has warren.bootstrap_expect nodes", reached_size),
        Route::get("/api/health/checks/virtual-hosts", Management,
            "Fails until this node and its vhosts have started", has_started),
        Route::get("/api/health/checks/metadata-store/initialized", Management,
            "Fails until this node has started", has_started),
        Route::get("/api/health/checks/metadata-store/initialized/with-data", Management,
            "Fails until this node has started and has at least one vhost", has_data),
        Route::get("/api/healthchecks/node", Management,
            "Fails while this node has a resource alarm", node),
        Route::get("/api/healthchecks/node/{node}", Management,
            "Fails while this node has a resource alarm or, for another node, while that node is \
             unreachable",
            node),
        Route::get("/api/aliveness-test/{vhost}", Management,
            "Fails while this node does not serve the vhost's clients", aliveness),
    ].into_iter().chain(leaderless))
}

fn verdict(is_well: bool, otherwise: &str) -> Answer {
    match is_well {
        true => ok(),
        false => failed(json!({ "reason": otherwise })),
    }
}

async fn is_in_service(call: Call) -> Answer {
    let reason = "the node is starting, stopping or in maintenance mode";
    verdict(call.broker.serves(), reason)
}

async fn below_connection_limit(call: Call) -> Answer {
    verdict(!call.broker.is_full(), "node connection limit is reached")
}

async fn reached_size(call: Call) -> Answer {
    let wanted = call.broker.config().bootstrap_expect.unwrap_or(1);
    let reached = members(&call.broker).into_values().filter(|it| *it).count();
    let reason = format!("{reached} of {wanted} nodes are running");
    verdict(reached >= usize::from(wanted), &reason)
}

async fn has_started(call: Call) -> Answer {
    verdict(call.broker.is_running(), "the node is starting or stopping")
}

async fn has_data(call: Call) -> Answer {
    if call.topology().vhosts().next().is_none() {
        return failed(json!({ "reason": "there is no vhost" }));
    }
    has_started(call).await
}

async fn node(call: Call) -> Answer {
    let own = call.broker.config().node_name.as_bytes();
    if call.segment("node").is_some_and(|name| name != own) {
        let is_reached = members(&call.broker).get(call.text("node")?).copied();
        return verdict(is_reached.ok_or_else(Error::not_found)?, "nodedown");
    }
    match call.broker.alarms().reason() {
        Some(reason) => {
            failed(json!({ "reason": format!("resource alarm(s) in effect: {reason}") }))
        }
        None => ok(),
    }
}

async fn aliveness(call: Call) -> Answer {
    call.vhost()?;
    is_in_service(call).await
}

async fn leaderless(call: Call) -> Answer {
    if call.broker.cluster().is_none() {
        return has_started(call).await;
    }
    let (broker, wanted) = (&call.broker, Assurance::Availability);
    let health = broker.decided_health(Freshness::Recent, wanted).await?;
    let mut shards = Vec::new();
    for finding in &health.findings {
        if matches!(finding.kind, Kind::NoLeader | Kind::NoMajority) {
            shards.extend_from_slice(&finding.shards);
        }
    }
    if shards.is_empty() {
        return ok();
    }
    // As in RabbitMQ, an unknown vhost is treated as having no matching queues.
    let vhosts = call.vhosts().unwrap_or_default();
    let expression = Some(call.text("pattern")?).filter(|it| !it.is_empty());
    let expression = expression.unwrap_or(".*").to_owned();
    let queues: Vec<Value> = blocking(move || {
        let all = vhosts.iter().flat_map(|it| it.queues());
        let mut queues: Vec<&Queue> = all.filter(|it| shards.contains(&it.row.shard)).collect();
        let filtered = retain_matching("pattern", ("", &expression), &mut queues, |it| &it.name);
        filtered.map(|()| named_queues(queues.into_iter()))
    })
    .await??;
    if queues.is_empty() {
        return ok();
    }
    let reason = "Detected quorum queues without an elected leader";
    failed(json!({ "reason": reason, "queues": queues }))
}
