//! Routes for vhosts, their metadata and their deletion protection.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use warren_broker_core::definitions::{PermissionRow, VhostLimits, VhostRow};
use warren_broker_core::operations::{users, vhosts};
use warren_broker_core::topology::{Topology, Vhost};

use super::cluster::members;
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::Error;
use crate::figures::{DELIVERIES, Figures, OPTIONS, PUBLISHES};
use crate::list::{Row, list};
use crate::route::Needs::{Administrator, Management};
use crate::route::Schema::{Any, Boolean, Integer, List, Map, Object, Optional, Text};
use crate::route::{Route, Schema};
use warren_runtime::broker::statistics::history::Series;
use warren_runtime::broker::statistics::{Subject, ViewScope};

const VHOST: Schema = Object(
    "Vhost",
    &[
        ("name", Text),
        ("description", Text),
        ("tags", List(&Text)),
        ("default_queue_type", Text),
        ("protected_from_deletion", Boolean),
        ("metadata", Map),
        ("tracing", Boolean),
        ("cluster_state", Map),
        ("messages", Optional(&Integer)),
        ("message_stats", Optional(&Map)),
        ("messages_ready", Optional(&Integer)),
        ("messages_unacknowledged", Optional(&Integer)),
        ("incomplete", Optional(&Boolean)),
    ],
);
const SETTINGS: Schema = Object(
    "VhostSettings",
    &[
        ("description", Optional(&Text)),
        ("tags", Optional(&Any)),
        ("default_queue_type", Optional(&Text)),
        ("tracing", Optional(&Boolean)),
    ],
);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/vhosts", Management, "Lists the vhosts visible to the caller", all)
            .pages(&VHOST).query(&OPTIONS),
        Route::get("/api/vhosts/{vhost}", Administrator, "Returns a vhost", one)
            .gives(&VHOST).query(&OPTIONS),
        Route::put("/api/vhosts/{vhost}", Administrator,
            "Creates or updates a vhost; its creator gets full permissions in it", put)
            .takes(&SETTINGS),
        Route::delete("/api/vhosts/{vhost}", Administrator,
            "Deletes a vhost and its contents; returns 412 if it is protected", delete),
        Route::post("/api/vhosts/{vhost}/deletion/protection", Administrator,
            "Protects a vhost from deletion", |call| protect(call, true)),
        Route::delete("/api/vhosts/{vhost}/deletion/protection", Administrator,
            "Removes a vhost's deletion protection", |call| protect(call, false)),
        Route::post("/api/vhosts/{vhost}/start/{node}", Administrator,
            "Succeeds if the node is running; vhosts start with their node", start),
    ]
}

/// The state of vhosts on each node, by node name.
type States = BTreeMap<String, &'static str>;

fn states(call: &Call) -> States {
    let state = |(name, runs)| (name, if runs { "running" } else { "nodedown" });
    members(&call.broker).into_iter().map(state).collect()
}

fn shown(vhost: &Vhost, states: &States, topology: &Topology) -> Value {
    let row = vhost.row();
    let mut shown = json!({
        "description": row.description,
        "tags": row.tags,
        "default_queue_type": topology.default_queue_kind(row).name(),
    });
    shown["metadata"] = shown.clone();
    if vhost.is_protected() {
        shown["metadata"]["protected_from_deletion"] = true.into();
    }
    shown["name"] = json!(&**vhost.name());
    shown["protected_from_deletion"] = vhost.is_protected().into();
    shown["tracing"] = vhost.is_traced().into();
    shown["cluster_state"] = json!(states);
    shown
}

struct Listed {
    vhost: Arc<Vhost>,
    states: Arc<States>,
    figures: Arc<Figures>,
}

impl Serialize for Listed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (figures, mut map) = (&self.figures, serializer.serialize_map(None)?);
        let shown = shown(&self.vhost, &self.states, &figures.view.topology);
        for (key, value) in shown.as_object().into_iter().flatten() {
            map.serialize_entry(key, value)?;
        }
        if figures.are_wanted {
            let name = &**self.vhost.name();
            let (keys, totals) = ([Series::Vhost(name).key()], figures.view.totals([name]));
            figures.write_totals(&mut map, &keys, &totals)?;
            let bytes = (totals.received_bytes, totals.sent_bytes);
            figures.write_bytes(&mut map, keys[0], bytes)?;
            let stats = figures.message_stats(&keys, totals.traffic.0, &[PUBLISHES, DELIVERIES]);
            stats.write(&mut map)?;
        }
        map.end()
    }
}

impl Row for Listed {
    fn name(&self) -> &[u8] {
        self.vhost.name().as_bytes()
    }
}

/// Returns a function that builds a vhost's row for this request.
async fn rows(call: &Call) -> Result<impl Fn(Arc<Vhost>) -> Listed + use<>, Error> {
    let figures = Figures::of(call, ViewScope::SUMMARIES, Subject::Totals, None).await?;
    let states = Arc::new(states(call));
    Ok(move |vhost| Listed {
        vhost,
        states: Arc::clone(&states),
        figures: Arc::clone(&figures),
    })
}

async fn all(call: Call) -> Answer {
    let (vhosts, row) = (call.vhosts()?, rows(&call).await?);
    list(&call, move || vhosts.into_iter().map(row).collect()).await
}

async fn one(call: Call) -> Answer {
    let (vhost, row) = (call.vhost()?, rows(&call).await?);
    answer::object(&call, &row(vhost))
}

async fn put(call: Call) -> Answer {
    let (name, fields) = (call.text("vhost")?, call.fields().await?);
    let description = fields.text("description")?.unwrap_or_default();
    let (tags, tracing) = (fields.tags("tags")?, fields.flag("tracing")?);
    // Clients send either value to leave the type unspecified. The current type is then kept,
    // because applications rely on it when they redeclare their queues.
    let kind = fields.text("default_queue_type")?;
    let kind = kind.filter(|kind| !["", "undefined"].contains(kind));
    let settle = |row: &mut VhostRow| {
        description.clone_into(&mut row.description);
        row.tags = tags.clone().unwrap_or_default();
        if let Some(kind) = kind {
            kind.clone_into(&mut row.default_queue_type);
        }
    };
    let before = call.vhost().ok();
    call.change(|topology: &Topology| {
        if topology.vhost(name).is_some() {
            return vhosts::change(topology, name, settle);
        }
        let mut row = VhostRow::default();
        settle(&mut row);
        vhosts::add(topology, name, &row, VhostLimits::default())
    })
    .await?;
    if before.is_none() && call.caller.has_account() {
        let [configure, write, read] = [".*"; 3].map(str::to_owned);
        let all = PermissionRow {
            configure,
            write,
            read,
        };
        let user = call.caller.name();
        let change = |topology: &Topology| users::set_permission(topology, user, name, &all);
        call.change(change).await?;
    }
    let was_traced = before.as_ref().is_some_and(|vhost| vhost.is_traced());
    if let Some(is_on) = tracing.filter(|is_on| *is_on != was_traced) {
        let change = |topology: &Topology| vhosts::set_tracing(topology, name, is_on);
        call.change(change).await?;
    }
    answer::stored(before.is_some())
}

async fn delete(call: Call) -> Answer {
    let vhost = call.vhost()?;
    vhosts::check_unprotected(&vhost).map_err(|refusal| {
        let status = StatusCode::PRECONDITION_FAILED;
        Error::new(status, "precondition_failed", refusal.to_string())
    })?;
    let left = |topology: &Topology| vhosts::delete(topology, vhost.name());
    call.delete(left).await?;
    answer::done()
}

async fn protect(call: Call, is_on: bool) -> Answer {
    let name = call.text("vhost")?;
    let change = |topology: &Topology| vhosts::set_protection(topology, name, is_on);
    call.change(change).await?;
    answer::done()
}

async fn start(call: Call) -> Answer {
    let (vhost, node) = (call.text("vhost")?, call.text("node")?);
    if call.vhost().is_err() {
        return Err(Error::bad_request(format!("no vhost '{vhost}'")));
    }
    match members(&call.broker).get(node) {
        Some(true) => answer::done(),
        Some(false) => Err(Error::bad_request(format!("node '{node}' is down"))),
        None => Err(Error::not_found()),
    }
}
