//! Routes for those of RabbitMQ's feature flags and deprecated features that apply to Warren.

use std::sync::Arc;

use serde_json::{Value, json};
use warren_broker_core::topology::{Queue, Vhost};

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::Error;
use crate::list::list;
use crate::route::Needs::{Administrator, Management};
use crate::route::Schema::{Object, Text};
use crate::route::{Route, Schema};
use warren_config::rabbitmq::plugins::FEATURE_FLAGS;

/// A deprecated feature's name, its description, and whether it is permitted.
type Deprecated = (&'static str, &'static str, bool);
const TRANSIENT: Deprecated = (
    "transient_nonexcl_queues",
    "Queues that are neither durable nor exclusive",
    true,
);
const DEPRECATED: [Deprecated; 4] = [
    ("classic_queue_mirroring", "Policies with ha-mode", false),
    ("global_qos", "One prefetch count for a channel", true),
    ("ram_node_type", "Nodes without a disk", false),
    TRANSIENT,
];

const FLAG: Schema = Object(
    "FeatureFlag",
    &[
        ("name", Text),
        ("desc", Text),
        ("state", Text),
        ("stability", Text),
    ],
);
const FEATURE: Schema = Object(
    "DeprecatedFeature",
    &[("name", Text), ("desc", Text), ("deprecation_phase", Text)],
);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/feature-flags", Management, "Lists feature flags", flags).lists(&FLAG),
        Route::put("/api/feature-flags/{name}/enable", Administrator,
            "Succeeds for the listed flags, which are always enabled", enable),
        Route::get("/api/deprecated-features", Management,
            "Lists RabbitMQ's deprecated features and whether Warren supports them",
            deprecated).lists(&FEATURE),
        Route::get("/api/deprecated-features/used", Management,
            "Lists the deprecated features that the current definitions use", used).lists(&FEATURE),
    ]
}

async fn flags(call: Call) -> Answer {
    let shown = |(name, description)| {
        json!({
            "name": name,
            "desc": description,
            "doc_url": "",
            "state": "enabled",
            "stability": "required",
            "require_level": "hard",
            "experiment_level": "supported",
            "callbacks": [],
            "provided_by": "warren",
        })
    };
    list(&call, move || FEATURE_FLAGS.map(shown).into()).await
}

async fn enable(call: Call) -> Answer {
    let name = call.text("name")?;
    match FEATURE_FLAGS.iter().any(|(known, _)| *known == name) {
        true => answer::done(),
        false => Err(Error::bad_request("unsupported")),
    }
}

fn shown((name, description, is_permitted): Deprecated) -> Value {
    let (state, phase) = match is_permitted {
        true => ("permitted", "permitted_by_default"),
        false => ("denied", "removed"),
    };
    json!({
        "name": name,
        "desc": description,
        "doc_url": "",
        "state": state,
        "deprecation_phase": phase,
        "provided_by": "warren",
    })
}

async fn deprecated(call: Call) -> Answer {
    let mut addresses = shown(("amqp_address_v1", "Older AMQP 1.0 addresses", true));
    if !call.broker.config().connections.permits_address_v1 {
        addresses["state"] = "denied".into();
    }
    let rows = [&[addresses][..], &DEPRECATED.map(shown)].concat();
    list(&call, move || rows).await
}

async fn used(call: Call) -> Answer {
    let vhosts = call.vhosts()?;
    let rows = move || {
        let is_transient = |queue: &Queue| !queue.row.durable && !queue.row.is_exclusive();
        let has_one = |vhost: &Arc<Vhost>| vhost.queues().any(is_transient);
        Vec::from_iter(vhosts.iter().any(has_one).then(|| shown(TRANSIENT)))
    };
    list(&call, rows).await
}
