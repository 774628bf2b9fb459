//! Adjusts the source's definitions file before it is imported.

use std::collections::BTreeSet;

use serde_json::Value;

/// The vhost and the name of a queue or an exchange.
fn key(object: &Value, name: &str) -> (String, String) {
    let text = |field: &str| object[field].as_str().unwrap_or_default().to_owned();
    (text("vhost"), text(name))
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
    let known = BTreeSet::from_iter(section(file, "exchanges").iter().map(|it| key(it, "name")));
    exchanges.retain(|it| {
        let key = key(it, "name");
        let is_kept = it["internal"] == true && it["durable"] == true;
        is_kept && !key.1.starts_with("amq.") && !known.contains(&key)
    });
    exchanges
}

/// Adds exchanges, and those of their `bindings` whose other end is also imported.
pub(super) fn add_exchanges(file: &mut Value, exchanges: Vec<Value>, mut bindings: Vec<Value>) {
    let keys = |list: &[Value]| BTreeSet::from_iter(list.iter().map(|it| key(it, "name")));
    let added = keys(&exchanges);
    section(file, "exchanges").extend(exchanges);
    let (all, queues) = (
        keys(section(file, "exchanges")),
        keys(section(file, "queues")),
    );
    let is_exchange = |key: &(String, String)| all.contains(key) || key.1.starts_with("amq.");
    bindings.retain(|it| {
        let (from, to) = (key(it, "source"), key(it, "destination"));
        match it["destination_type"] == "queue" {
            true => added.contains(&from) && queues.contains(&to),
            false => {
                (added.contains(&from) || added.contains(&to))
                    && is_exchange(&from)
                    && is_exchange(&to)
            }
        }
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn binding(source: &str, kind: &str, destination: &str) -> Value {
        json!({ "source": source, "destination_type": kind, "destination": destination })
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
        add_exchanges(&mut file, missing, [kept.clone(), others].concat());
        assert_eq!(file["exchanges"], json!([exchange("in")]));
        assert_eq!(file["bindings"], json!(kept));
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
