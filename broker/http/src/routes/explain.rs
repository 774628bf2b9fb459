//! Explanations that change nothing: the route of a message, and the settings of a queue.

use serde_json::{Map, Value};
use warren_broker_core::definitions::{DestinationKind, ParameterRow};
use warren_broker_core::interchange::{parameter_to_json, table_to_json};
use warren_broker_core::topology::explain::Source;
use warren_broker_core::topology::route::explain::{Hop, Via};
use warren_protocol::{FieldValue, Properties};
use warren_runtime::audit;
use warren_runtime::broker::random;

use super::queue_lists::find;
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::route::Needs::Management;
use crate::route::Route;
use crate::route::Schema::{self, Object, Optional, Text};
use crate::{call, names};

const STEPS_MAX: usize = 1000;
const SOURCES: [&str; 4] = ["argument", "policy", "operator_policy", "default"];
const TEST: Schema = Object(
    "RoutingTest",
    &[("routing_key", Text), ("headers", Optional(&Schema::Map))],
);

described! {
    struct RoutingResult {
        queues: Vec<String>,
        steps: Vec<RoutingStep>,
        truncated: bool,
    }

    struct RoutingStep {
        source: String,
        destination: String,
        destination_type: &'static str = ["queue", "exchange"],
        via: &'static str = ["binding", "alternate", "default", "internal"],
        binding_key: Option<String>,
        arguments: Option<Map<String, Value>>,
    }

    struct QueueSetting {
        key: String,
        value: Value,
        source: &'static str = SOURCES,
        policy: Option<String>,
        overridden: Vec<SettingValue>,
    }

    struct SettingValue {
        value: Value,
        source: &'static str = SOURCES,
        policy: Option<String>,
    }
}

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/exchanges/{vhost}/{name}/route", Management,
            "Shows where a message would be routed, without publishing it", route)
            .takes(&TEST).gives(&RoutingResult::SCHEMA).body_limit(|_| 16 << 10),
        Route::get("/api/queues/{vhost}/{name}/settings", Management,
            "The effective settings of a queue and their sources", settings)
            .gives(&Vec::<QueueSetting>::SCHEMA).without_leader(),
    ]
}

async fn route(call: Call) -> Answer {
    let (vhost, fields) = (call.vhost()?, call.fields().await?);
    let [key] = fields.required_texts(["routing_key"])?;
    let key = call::short("routing_key", key.as_bytes())?;
    let properties = Properties::EMPTY
        .edit()
        .headers_from(&fields.table("headers")?)
        .finish();
    audit::pass_over();
    answer::blocking(move || {
        let exchange = vhost
            .exchange(call.exchange_name("name"))
            .ok_or_else(Error::not_found)?;
        let message = (&key[..], Properties::from_raw(&properties));
        let hops = vhost.explain_route(exchange, message, random(), STEPS_MAX + 1)?;
        let ends = hops.iter().filter(|it| {
            it.kind == DestinationKind::Queue && !matches!(it.via, Via::InternalQueue)
        });
        let mut queues = Vec::from_iter(ends.map(|it| names::text(&it.destination)));
        queues.sort_unstable();
        queues.dedup();
        let result = RoutingResult {
            queues,
            steps: hops.iter().take(STEPS_MAX).map(step).collect(),
            truncated: hops.len() > STEPS_MAX,
        };
        answer::object(&call, &result)
    })
    .await?
}

fn step(hop: &Hop) -> RoutingStep {
    let (via, binding) = match &hop.via {
        Via::Binding(binding) => ("binding", Some(binding)),
        Via::AlternateExchange => ("alternate", None),
        Via::DefaultExchange => ("default", None),
        Via::InternalQueue => ("internal", None),
    };
    RoutingStep {
        source: names::text(&hop.source),
        destination: names::text(&hop.destination),
        destination_type: match hop.kind {
            DestinationKind::Queue => "queue",
            DestinationKind::Exchange => "exchange",
        },
        via,
        binding_key: binding.map(|it| names::text(&it.routing_key)),
        arguments: binding.and_then(|it| table_to_json(&it.arguments).as_object().cloned()),
    }
}

async fn settings(call: Call) -> Answer {
    let (vhost, queue) = find(&call)?;
    let [policy, operator_policy] = vhost.policy_names(&queue);
    let show = |(source, value): (Source, FieldValue)| {
        let (source, policy) = match source {
            Source::Argument => ("argument", None),
            Source::Policy => ("policy", policy),
            Source::OperatorPolicy => ("operator_policy", operator_policy),
            Source::Default => ("default", None),
        };
        SettingValue {
            value: parameter_to_json(&ParameterRow::new(value)),
            source,
            policy: policy.map(str::to_owned),
        }
    };
    let settings = call.topology().explain_settings(&vhost, &queue).into_iter();
    let settings = settings.map(|(key, it)| {
        let SettingValue {
            value,
            source,
            policy,
        } = show((it.source, it.value.unwrap_or(FieldValue::Void)));
        QueueSetting {
            key,
            value,
            source,
            policy,
            overridden: it.overridden.into_iter().map(show).collect(),
        }
    });
    answer::object(&call, &Vec::from_iter(settings))
}
