//! Adjusts the source's definitions file before it is imported.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use warren_broker_model::definitions::mqtt::{SHARED_PREFIX, is_session_name};

/// The vhost and the name of a queue or an exchange.
pub(super) fn key(object: &Value, name: &str) -> (String, String) {
    let text = |field: &str| object[field].as_str().unwrap_or_default().to_owned();
    (text("vhost"), text(name))
}

fn keys(objects: &[Value]) -> BTreeSet<(String, String)> {
    objects.iter().map(|it| key(it, "name")).collect()
}

fn section<'a>(file: &'a mut Value, name: &str) -> &'a mut Vec<Value> {
    if !file[name].is_array() {
        file[name] = Value::Array(Vec::new());
    }
    file[name].as_array_mut().expect("it is an array")
}

/// The durable internal exchanges that the file lacks. Warren and old versions of RabbitMQ do not
/// export them.
pub(super) fn missing_exchanges(file: &mut Value, mut exchanges: Vec<Value>) -> Vec<Value> {
    let known = keys(section(file, "exchanges"));
    exchanges.retain(|it| {
        let key = key(it, "name");
        let is_kept = it["internal"] == true && it["durable"] == true;
        is_kept && !key.1.starts_with("amq.") && !known.contains(&key)
    });
    exchanges
}

/// The listed queues that the file lacks, apart from exclusive ones. RabbitMQ exports no queues and
/// none of their bindings if `management.disable_stats` and `enable_queue_totals` are both set.
pub(super) fn missing_queues(file: &mut Value, queues: &[Value]) -> Vec<Value> {
    let known = keys(section(file, "queues"));
    let is_missing = |it: &&Value| it["exclusive"] != true && !known.contains(&key(it, "name"));
    let missing = queues.iter().filter(is_missing).map(|it| {
        let mut arguments = it["arguments"].as_object().cloned().unwrap_or_default();
        if it["type"].is_string() {
            arguments.insert("x-queue-type".to_owned(), it["type"].clone());
        }
        json!({
            "vhost": it["vhost"], "name": it["name"], "durable": it["durable"],
            "auto_delete": it["auto_delete"], "arguments": arguments,
        })
    });
    missing.collect()
}

/// Adds exchanges and queues, and those of their `bindings` whose other end is also imported.
pub(super) fn add(
    file: &mut Value,
    exchanges: Vec<Value>,
    queues: Vec<Value>,
    mut bindings: Vec<Value>,
) {
    let (new_exchanges, new_queues) = (keys(&exchanges), keys(&queues));
    section(file, "exchanges").extend(exchanges);
    section(file, "queues").extend(queues);
    let (exchanges, queues) = (
        keys(section(file, "exchanges")),
        keys(section(file, "queues")),
    );
    let is_exchange = |key: &(String, String)| exchanges.contains(key) || key.1.starts_with("amq.");
    bindings.retain(|it| {
        let (from, to) = (key(it, "source"), key(it, "destination"));
        let (is_imported, is_new) = match it["destination_type"] == "queue" {
            true => (queues.contains(&to), new_queues.contains(&to)),
            false => (is_exchange(&to), new_exchanges.contains(&to)),
        };
        is_exchange(&from) && is_imported && (is_new || new_exchanges.contains(&from))
    });
    section(file, "bindings").extend(bindings);
}

/// Removes auto-delete queues and the queues of shovels, with their bindings, and returns their
/// number. Their consumers declare them again, maybe under another name, so a copy could fill up
/// without ever having a consumer.
pub(super) fn remove_temporary_queues(file: &mut Value) -> usize {
    let is_temporary = |it: &mut Value| {
        it["auto_delete"] == true || it["arguments"]["x-internal-purpose"] == "shovel"
    };
    let removed = section(file, "queues").extract_if(.., is_temporary);
    let removed = BTreeSet::from_iter(removed.map(|it| key(&it, "name")));
    section(file, "bindings").retain(|it| {
        it["destination_type"] != "queue" || !removed.contains(&key(it, "destination"))
    });
    removed.len()
}

/// Removes the MQTT sessions and shared subscriptions of each vhost that already has one of those
/// sessions. Returns the number of removed session queues that are not present.
pub(super) fn remove_sessions(
    file: &mut Value,
    is_present: impl Fn(&(String, String)) -> bool,
) -> usize {
    let queues = section(file, "queues").iter().map(|it| key(it, "name"));
    let sessions = queues.filter(|it| is_session_name(it.1.as_bytes()));
    let (present, missing): (Vec<_>, Vec<_>) = sessions.partition(is_present);
    let vhosts = BTreeSet::from_iter(present.into_iter().map(|it| it.0));
    let fields = [
        ("queues", "name"),
        ("exchanges", "name"),
        ("bindings", "destination"),
    ];
    for (list, field) in fields {
        section(file, list).retain(|it| {
            let name = it[field].as_str().unwrap_or_default().as_bytes();
            let is_of_mqtt = is_session_name(name) || name.starts_with(SHARED_PREFIX);
            !is_of_mqtt || !vhosts.contains(it["vhost"].as_str().unwrap_or_default())
        });
    }
    missing.iter().filter(|it| vhosts.contains(&it.0)).count()
}

/// Removes session queues with their bindings, and the shared subscriptions that only they have.
pub(super) fn remove_clients(file: &mut Value, is_removed: impl Fn(&(String, String)) -> bool) {
    let (mut left, mut joined) = (BTreeSet::new(), BTreeSet::new());
    for binding in section(file, "bindings").iter() {
        let source = key(binding, "source");
        if source.1.as_bytes().starts_with(SHARED_PREFIX) {
            match is_removed(&key(binding, "destination")) {
                true => left.insert(source),
                false => joined.insert(source),
            };
        }
    }
    let groups = &left - &joined;
    let is_kept = |it: &(String, String)| !is_removed(it) && !groups.contains(it);
    section(file, "exchanges").retain(|it| !groups.contains(&key(it, "name")));
    section(file, "queues").retain(|it| is_kept(&key(it, "name")));
    section(file, "bindings").retain(|it| is_kept(&key(it, "destination")));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binding(source: &str, kind: &str, destination: &str) -> Value {
        json!({ "source": source, "destination_type": kind, "destination": destination })
    }

    #[test]
    fn sessions_are_removed_only_from_a_vhost_that_has_one_of_them() {
        let queue = |vhost: &str, name: &str| json!({ "vhost": vhost, "name": name });
        let (first, second) = ("mqtt-subscription-aqos1", "mqtt-subscription-bqos1");
        let kept = [queue("copied", "q"), queue("new", first)];
        let removed = [queue("copied", first), queue("copied", second)];
        let mut file = json!({ "queues": [kept[0], kept[1], removed[0], removed[1]] });
        let missing = remove_sessions(&mut file, |it| it.0 == "copied" && it.1 == first);
        assert_eq!((missing, &file["queues"]), (1, &json!(kept)));
    }

    #[test]
    fn group_is_removed_together_with_its_last_member() {
        let (own, common) = ("mqtt-share-own/t", "mqtt-share-common/t");
        let named = |names: &[&str]| Vec::from_iter(names.iter().map(|it| json!({ "name": it })));
        let kept = [binding(common, "queue", "b"), binding("x", "queue", common)];
        let removed = [(own, "a"), (common, "a"), ("x", own)];
        let removed = removed.map(|it| binding(it.0, "queue", it.1));
        let bindings = [&kept[..], &removed].concat();
        let mut file = json!({
            "queues": named(&["a", "b", own, common]),
            "exchanges": named(&[own, common]),
            "bindings": bindings,
        });
        remove_clients(&mut file, |it| it.1 == "a");
        let (queues, exchanges) = (named(&["b", common]), named(&[common]));
        let expected = json!({ "queues": queues, "exchanges": exchanges, "bindings": kept });
        assert_eq!(file, expected);
    }

    #[test]
    fn internal_exchanges_are_added_with_the_bindings_whose_ends_are_imported() {
        let mut file = json!({ "queues": [{ "name": "q" }] });
        let exchange = |name| json!({ "name": name, "internal": true, "durable": true });
        let missing = missing_exchanges(&mut file, vec![exchange("in"), exchange("amq.trace")]);
        let kept = [
            binding("amq.direct", "exchange", "in"),
            binding("in", "queue", "q"),
        ];
        let others = [
            binding("in", "queue", "exclusive"),
            binding("amq.direct", "queue", "q"),
        ];
        add(
            &mut file,
            missing,
            Vec::new(),
            [kept.clone(), others].concat(),
        );
        assert_eq!(file["exchanges"], json!([exchange("in")]));
        assert_eq!(file["bindings"], json!(kept));
    }

    #[test]
    fn queues_that_the_export_lacks_are_added_with_their_type_and_bindings() {
        let exported = binding("amq.topic", "queue", "old");
        let mut file = json!({ "queues": [{ "name": "old" }], "bindings": [exported] });
        let listed = [
            json!({ "name": "old" }),
            json!({ "name": "new", "type": "quorum" }),
            json!({ "name": "reply", "exclusive": true }),
        ];
        let missing = missing_queues(&mut file, &listed);
        assert_eq!(missing.len(), 1);
        assert_eq!(missing[0]["arguments"], json!({ "x-queue-type": "quorum" }));
        let added = binding("amq.topic", "queue", "new");
        let others = [
            binding("", "queue", "new"),
            binding("amq.topic", "queue", "reply"),
        ];
        let bindings = [[exported.clone(), added.clone()], others].concat();
        add(&mut file, Vec::new(), missing, bindings);
        assert_eq!(file["bindings"], json!([exported, added]));
    }

    #[test]
    fn auto_delete_and_shovel_queues_are_removed_with_their_bindings() {
        let shovel = json!({ "name": "s", "arguments": { "x-internal-purpose": "shovel" } });
        let kept = [binding("x", "queue", "q"), binding("x", "exchange", "a")];
        let mut file = json!({
            "queues": [{ "name": "q" }, { "name": "a", "auto_delete": true }, shovel],
            "bindings": [kept[0], kept[1], binding("x", "queue", "a"), binding("x", "queue", "s")],
        });
        assert_eq!(remove_temporary_queues(&mut file), 2);
        assert_eq!(
            file,
            json!({ "queues": [{ "name": "q" }], "bindings": kept })
        );
    }
}
