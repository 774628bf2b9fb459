//! Routes for the status of shovels and federation links. `/api/links` has one format for both, and
//! the other routes have RabbitMQ's formats. The definitions are in `parameters.rs`.

use serde_json::{Value, json};
use warren_api::admin_v1::{Link, LinkEnd};
use warren_broker_core::definitions::links::{Component, without_passwords};
use warren_broker_core::interchange::parameter_to_json;
use warren_broker_core::operations::links;
use warren_broker_core::topology::Topology;
use warren_runtime::audit;

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::Error;
use crate::list::list;
use crate::route::Needs::{Monitoring, Policymaker};
use crate::route::Schema::{Boolean, Choice, Integer, Map, Object, Optional, Text};
use crate::route::{Route, Schema};

const SHOVEL: &str = "shovel";
const FAILED: &str = "failed";

const END: Schema = Object(
    "LinkEnd",
    &[
        ("uri", Text),
        ("queue", Optional(&Text)),
        ("exchange", Optional(&Text)),
        ("routing_key", Optional(&Text)),
        ("address", Optional(&Text)),
    ],
);
const TOTALS: Schema = Object(
    "LinkTotals",
    &[("forwarded", Integer), ("destination_losses", Integer)],
);
const LINK: Schema = Object(
    "Link",
    &[
        ("id", Text),
        ("vhost", Text),
        ("kind", Choice(&[SHOVEL, "exchange", "queue"])),
        ("name", Text),
        ("upstream", Text),
        ("node", Text),
        ("state", Choice(&["starting", "running", "blocked", FAILED])),
        ("error", Text),
        ("since_ms", Integer),
        ("source", Optional(&END)),
        ("destination", Optional(&END)),
        ("forwarded", Integer),
        ("pending", Integer),
        ("unroutable", Integer),
        ("skipped", Integer),
        ("backlog", Optional(&Integer)),
        ("remaining", Optional(&Integer)),
        ("last_forwarded_ms", Integer),
        ("totals", Optional(&TOTALS)),
        ("note", Text),
        ("offset", Optional(&Integer)),
        ("is_static", Boolean),
    ],
);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/links", Monitoring,
            "Lists the status of all shovels and federation links", all).lists(&LINK),
        Route::get("/api/links/{vhost}", Monitoring,
            "Lists the status of a vhost's shovels and federation links", all).lists(&LINK),
        Route::post("/api/links/{vhost}/{id}/restart", Policymaker,
            "Restarts a shovel or a federation link", restart_by_id),
        Route::get("/api/shovels", Monitoring,
            "Lists the status of all shovels", shovels).lists(&Map),
        Route::get("/api/shovels/{vhost}", Monitoring,
            "Lists the status of a vhost's shovels", shovels).lists(&Map),
        Route::get("/api/shovels/vhost/{vhost}/{name}", Monitoring,
            "Returns a shovel's status, and its definition without passwords", shovel),
        Route::delete("/api/shovels/vhost/{vhost}/{name}", Policymaker,
            "Deletes a shovel", delete_shovel),
        Route::delete("/api/shovels/vhost/{vhost}/{name}/restart", Policymaker,
            "Restarts a shovel", restart_shovel),
        Route::get("/api/federation-links", Monitoring,
            "Lists all federation links", |call| federation(call, false)).lists(&Map),
        Route::get("/api/federation-links/{vhost}", Monitoring,
            "Lists a vhost's federation links", |call| federation(call, false)).lists(&Map),
        Route::get("/api/federation-links/state/down", Monitoring,
            "Lists all failed federation links", |call| federation(call, true)).lists(&Map),
        Route::get("/api/federation-links/{vhost}/state/down", Monitoring,
            "Lists a vhost's failed federation links", |call| federation(call, true)).lists(&Map),
        Route::delete("/api/federation-links/vhost/{vhost}/{id}/{node}/restart", Policymaker,
            "Restarts a federation link, on whichever node it runs", restart_by_id),
    ]
}

/// The links of the path's vhost, or of all vhosts.
async fn visible(call: &Call) -> Result<Vec<Link>, Error> {
    let only = call.segment("vhost").map(|_| call.vhost()).transpose()?;
    let mut links = warren_links::list(&call.broker).await;
    links.retain(|it| {
        only.as_ref()
            .is_none_or(|vhost| **vhost.name() == *it.vhost)
    });
    Ok(links)
}

async fn named_shovel(call: &Call) -> Result<Link, Error> {
    let (name, links) = (call.text("name")?, visible(call).await?.into_iter());
    let named = links.filter(|it| it.kind == SHOVEL && it.name == name);
    // A static shovel can have the name of a dynamic one.
    let found = named.min_by_key(|it| it.is_static);
    found.ok_or_else(Error::not_found)
}

async fn all(call: Call) -> Answer {
    let links = visible(&call).await?;
    list(&call, move || links.iter().map(Link::to_json).collect()).await
}

async fn shovels(call: Call) -> Answer {
    let links = visible(&call)
        .await?
        .into_iter()
        .filter(|it| it.kind == SHOVEL);
    list(&call, move || links.map(|it| shovel_status(&it)).collect()).await
}

async fn shovel(call: Call) -> Answer {
    let (link, vhost) = (named_shovel(&call).await?, call.vhost()?);
    let parameter = vhost.link_parameters().get(Component::Shovel, &link.name);
    let row = without_passwords(&parameter.ok_or_else(Error::not_found)?.row);
    let mut shown = shovel_status(&link);
    (shown["component"], shown["value"]) = (SHOVEL.into(), parameter_to_json(&row));
    answer::object(&call, &shown)
}

async fn delete_shovel(call: Call) -> Answer {
    let key = (call.text("vhost")?, Component::Shovel, call.text("name")?);
    call.change(|topology: &Topology| links::clear(topology, key))
        .await?;
    warren_links::await_removed(&call.broker, key).await;
    answer::done()
}

async fn federation(call: Call, only_failed: bool) -> Answer {
    let mut links = visible(&call).await?;
    links.retain(|it| it.kind != SHOVEL && (!only_failed || it.state == FAILED));
    list(&call, move || links.iter().map(federation_status).collect()).await
}

async fn restart_shovel(call: Call) -> Answer {
    restart(&call, &named_shovel(&call).await?).await
}

async fn restart_by_id(call: Call) -> Answer {
    let (id, links) = (call.text("id")?, visible(&call).await?);
    let link = links.iter().find(|it| it.id == id);
    restart(&call, link.ok_or_else(Error::not_found)?).await
}

async fn restart(call: &Call, link: &Link) -> Answer {
    let restarted = warren_links::restart(&call.broker, link).await;
    restarted.map_err(|error| Error::unavailable(error.to_string()))?;
    answer::done()
}

/// The fields that both of RabbitMQ's formats have, and Warren's counters. RabbitMQ reports a
/// blocked link as running, and has its own name for `failed`.
fn common<'a>(link: &'a Link, failed: &'a str) -> (Value, &'a str) {
    let timestamp = audit::timestamp(link.since_ms).replacen('T', " ", 1);
    let is_blocked = link.state == "blocked";
    let fields = json!({
        "vhost": link.vhost,
        "node": link.node,
        "timestamp": timestamp.split('.').next(),
        "blocked_status": if is_blocked { "blocked" } else { "running" },
        "forwarded": link.forwarded,
        "pending": link.pending,
        "unroutable": link.unroutable,
        "backlog": link.backlog,
    });
    let state = match link.state.as_str() {
        FAILED => failed,
        _ if is_blocked => "running",
        state => state,
    };
    (fields, state)
}

fn shovel_status(link: &Link) -> Value {
    let (mut shown, state) = common(link, "terminated");
    shown["name"] = json!(link.name);
    shown["type"] = json!(if link.is_static { "static" } else { "dynamic" });
    shown["state"] = json!(state);
    shown["remaining"] = link
        .remaining
        .map_or_else(|| json!("unlimited"), Value::from);
    if !link.error.is_empty() {
        shown["reason"] = json!(link.error);
    }
    for (prefix, end) in [("src", &link.source), ("dest", &link.destination)] {
        let Some(end) = end else { continue };
        let fields = [
            ("protocol", Some(end.protocol())),
            ("address", end.address.as_deref()),
            ("uri", Some(&*end.uri)),
            ("queue", end.queue.as_deref()),
            ("exchange", end.exchange.as_deref()),
            ("exchange_key", end.routing_key.as_deref()),
        ];
        for (field, value) in fields.into_iter().filter(|it| it.1.is_some()) {
            shown[format!("{prefix}_{field}")] = json!(value);
        }
    }
    shown
}

fn federation_status(link: &Link) -> Value {
    let (mut shown, state) = common(link, "error");
    let LinkEnd {
        uri,
        queue,
        exchange,
        ..
    } = link.source.clone().unwrap_or_default();
    shown["id"] = json!(link.id);
    shown["type"] = json!(link.kind);
    shown["status"] = json!(state);
    shown["upstream"] = json!(link.upstream);
    shown["uri"] = json!(uri);
    shown["skipped"] = json!(link.skipped);
    if let Some(tag) = &link.consumer_tag {
        shown["consumer_tag"] = json!(tag);
    }
    if state == "running" {
        shown["local_channel"] = local_channel(link);
    }
    shown[&link.kind] = json!(link.name);
    shown[format!("upstream_{}", link.kind)] = json!(queue.or(exchange).unwrap_or_default());
    if !link.error.is_empty() {
        shown["error"] = json!(link.error);
    }
    shown
}

/// The counters that monitoring tools read from the channel on which a federation link publishes.
fn local_channel(link: &Link) -> Value {
    json!({
        "vhost": link.vhost,
        "node": link.node,
        "confirm": true,
        "consumer_count": 0,
        "acks_uncommitted": 0,
        "messages_uncommitted": 0,
        "messages_unacknowledged": 0,
        "messages_unconfirmed": link.pending,
        "message_stats": {
            "publish": link.forwarded,
            "confirm": link.forwarded,
            "return_unroutable": 0,
            "drop_unroutable": link.unroutable,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_federation_link_has_a_local_channel() {
        let status = |state: &str| {
            federation_status(&Link {
                kind: "exchange".to_owned(),
                state: state.to_owned(),
                forwarded: 7,
                pending: 2,
                ..Link::default()
            })
        };
        let channel = &status("running")["local_channel"];
        assert_eq!(channel["messages_unconfirmed"], 2);
        assert_eq!(channel["message_stats"]["confirm"], 7);
        assert_eq!(status(FAILED).get("local_channel"), None);
    }
}
