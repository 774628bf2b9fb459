//! The gauges of MQTT sessions, retained messages, bans and traces.

use warren_broker_core::definitions::RuleKind;
use warren_broker_core::definitions::mqtt::StoreName;
use warren_runtime::broker::events::now_millis;

use super::Scrape;
use super::text::{Text, gauge};

pub(super) fn write(scrape: &Scrape, text: &mut Text<'_>) {
    if let Some(sessions) = scrape.mqtt_sessions {
        let help = "Connected and offline MQTT sessions in the shards that this node leads.";
        text.one(gauge("mqtt_sessions", help), sessions);
    }
    let (queues, topology) = (&scrape.snapshot.queues, &scrape.topology);
    let stores = topology
        .vhosts()
        .filter_map(|it| it.mqtt_store(StoreName::Retained))
        .filter(|it| queues.led.contains(&it.row.shard.0));
    let levels = Vec::from_iter(stores.filter_map(|it| queues.levels.get(it.id())));
    let now_ms = now_millis();
    let active = |kind| {
        let all = topology
            .vhosts()
            .flat_map(|it| it.client_rules(kind).iter());
        all.filter(|it| !it.has_expired(now_ms)).count() as u64
    };
    for (name, help, value) in [
        (
            "mqtt_retained_messages",
            "Retained messages in the shards that this node leads.",
            levels.iter().map(|it| it.ready).sum(),
        ),
        (
            "mqtt_retained_bytes",
            "Size of the retained messages in the shards that this node leads.",
            levels.iter().map(|it| it.bytes).sum(),
        ),
        (
            "mqtt_bans",
            "Active bans of MQTT clients in the cluster.",
            active(RuleKind::Ban),
        ),
        (
            "mqtt_traces",
            "Running packet traces of MQTT clients in the cluster.",
            active(RuleKind::Trace),
        ),
    ] {
        text.one(gauge(name, help), value);
    }
}
