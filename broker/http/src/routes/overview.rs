//! `/api/overview`: versions, and the totals of all vhosts that the caller may see.

use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use warren_broker_core::auth::identity::Privilege;

use super::nodes::{CHURN, contexts, exchange_types, versions};
use crate::answer::{self, Answer, blocking};
use crate::call::Call;
use crate::error::Error;
use crate::figures::{DELIVERIES, Family, Figures, OPTIONS, PUBLISHES};
use crate::route::Needs::Management;
use crate::route::Schema::{List, Map, Object, Optional, Text};
use crate::route::{Route, Schema};
use warren_config::rabbitmq::RABBITMQ_VERSION;
use warren_runtime::broker::statistics::history::{FINE_MILLIS, KEPT_MILLIS, Key, Series};
use warren_runtime::broker::statistics::report::VhostTotals;
use warren_runtime::broker::statistics::{Subject, View, ViewScope};

const OVERVIEW: Schema = Object(
    "Overview",
    &[
        ("product_name", Text),
        ("product_version", Text),
        ("rabbitmq_version", Text),
        ("cluster_name", Text),
        ("object_totals", Map),
        ("queue_totals", Optional(&Map)),
        ("message_stats", Optional(&Map)),
        ("churn_rates", Optional(&Map)),
        ("node", Optional(&Text)),
        ("listeners", Optional(&List(&Map))),
        ("exchange_types", Optional(&List(&Map))),
    ],
);

pub(super) fn routes() -> Vec<Route> {
    let route = Route::get(
        "/api/overview",
        Management,
        "Returns versions and cluster-wide totals",
        overview,
    );
    vec![route.gives(&OVERVIEW).query(&OPTIONS).without_leader()]
}

async fn overview(call: Call) -> Answer {
    let parts = ViewScope {
        queues: false,
        connections: !call.caller.may(Privilege::Monitoring),
    };
    // Unlike a sum over the current vhosts, the cluster's samples keep those of deleted vhosts.
    let sees_all = call.caller.may(Privilege::Monitoring);
    let key = sees_all.then(|| Series::Cluster.key());
    let figures = Figures::of(&call, parts, Subject::Totals, key).await?;
    blocking(move || answer::object(&call, &describe(&call, &figures)?)).await?
}

fn describe(call: &Call, figures: &Figures) -> Result<Value, Error> {
    let (view, vhosts) = (&figures.view, call.vhosts()?);
    let totals = view.totals(vhosts.iter().map(|it| &**it.name()));
    let keys: Vec<Key> = vhosts
        .iter()
        .map(|it| Series::Vhost(it.name()).key())
        .collect();
    let queues = vhosts
        .iter()
        .map(|it| it.queues().len() - it.own_queues().count());
    let retention = [FINE_MILLIS / 1000, 3600, KEPT_MILLIS / 1000];
    let mut overview = json!({
        "product_name": "Warren",
        "product_version": env!("CARGO_PKG_VERSION"),
        "management_version": RABBITMQ_VERSION,
        "cluster_name": call.broker.cluster_name(),
        "cluster_tags": {},
        "node_tags": {},
        "rates_mode": "basic",
        "sample_retention_policies": {
            "global": retention,
            "basic": retention[..2],
            "detailed": retention[..1],
        },
        "exchange_types": exchange_types(),
        "default_queue_type": call.broker.config().default_queue_kind.name(),
        "disable_stats": !figures.are_wanted,
        "enable_queue_totals": figures.has_totals,
        "is_op_policy_updating_enabled": true,
        "require_definition_json_extension": false,
        "object_totals": {
            "queues": queues.sum::<usize>(),
            "exchanges": vhosts.iter().map(|it| it.exchanges().len()).sum::<usize>(),
            "connections": totals.connections,
            "channels": totals.channels,
            "consumers": totals.consumers,
        },
    });
    versions(&mut overview);
    if call.caller.may(Privilege::Monitoring) {
        overview["node"] = view.node_name(call.broker.home().node).into();
        overview["listeners"] = listeners(view);
        let contexts = view.summaries().flat_map(|(node, it)| contexts(node, it));
        overview["contexts"] = contexts.collect();
    } else {
        let own = || {
            view.connections()
                .filter(|(_, it)| call.caller.is(&it.user, it.realm.as_deref()))
        };
        let channels: usize = own().map(|(_, it)| it.channels.len()).sum();
        overview["object_totals"]["connections"] = own().count().into();
        overview["object_totals"]["channels"] = channels.into();
    }
    if figures.are_wanted {
        let stats = figures.message_stats(&keys, totals.traffic.0, &[PUBLISHES, DELIVERIES]);
        overview["message_stats"] = serde_json::to_value(stats)?;
        overview["queue_totals"] = serde_json::to_value(QueueTotals(figures, &keys, &totals))?;
        overview["churn_rates"] = serde_json::to_value(ChurnRates(figures))?;
        overview["statistics_db_event_queue"] = 0.into();
    }
    Ok(overview)
}

fn listeners(view: &View) -> Value {
    let all = view.summaries().flat_map(|(node, summary)| {
        summary.listeners.iter().map(move |it| {
            json!({
                "node": node.name,
                "protocol": it.protocol,
                "ip_address": it.address,
                "port": it.port,
                "tls": it.tls,
                "socket_opts": { "nodelay": true },
            })
        })
    });
    all.collect()
}

struct QueueTotals<'a>(&'a Figures, &'a [Key], &'a VhostTotals);

impl Serialize for QueueTotals<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (Self(figures, keys, totals), mut map) = (self, serializer.serialize_map(None)?);
        figures.write_totals(&mut map, keys, totals)?;
        map.end()
    }
}

struct ChurnRates<'a>(&'a Figures);

impl Serialize for ChurnRates<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (view, mut map) = (&self.0.view, serializer.serialize_map(None)?);
        let keys: Vec<Key> = view
            .summaries()
            .map(|(it, _)| Series::Node(it.id).key())
            .collect();
        let cluster = [Series::Cluster.key()];
        for (names, figure) in CHURN {
            let values = view.summaries().map(|(_, it)| it.figure(figure));
            let sum = values.fold(0, u64::saturating_add);
            let name = (Family::Messages, names);
            self.0
                .write_with_samples_of(&mut map, name, (&keys, &[figure]), sum, &cluster)?;
        }
        map.end()
    }
}
