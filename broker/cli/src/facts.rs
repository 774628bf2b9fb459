//! Turns the JSON fields of an object into the labelled lines that `show` commands print.

use serde_json::Value;

use super::output;
use super::tables::{bytes, rate};

/// The labels of the fields whose names, which come from RabbitMQ's API, are not plain words.
const LABELS: [(&str, &str); 15] = [
    ("discards", "discarded messages"),
    ("discards_complete", "discards known for all nodes"),
    ("leader", "leader node"),
    ("members", "replica nodes"),
    ("message_bytes", "message size in total"),
    ("messages_dlx", "pending dead letters"),
    ("online", "replica nodes online"),
    ("recv_cnt", "socket reads"),
    ("recv_oct", "bytes received"),
    ("send_cnt", "socket writes"),
    ("send_oct", "bytes sent"),
    ("send_pend", "bytes waiting to be sent"),
    ("ssl", "tls"),
    ("timeout", "heartbeat timeout"),
    ("user_provided_name", "client name"),
];

/// The label and the text of each field that has a value.
pub(super) fn of(object: &Value) -> Vec<(String, String)> {
    let fields = object.as_object().into_iter().flatten();
    let facts = fields.map(|(name, value)| (label(name), field(name, value)));
    facts.filter(|(_, text)| !text.is_empty()).collect()
}

fn label(name: &str) -> String {
    match LABELS.iter().find(|(field, _)| *field == name) {
        Some((_, label)) => (*label).to_owned(),
        None => name.replace("ssl_", "tls_").replace('_', " "),
    }
}

fn field(name: &str, value: &Value) -> String {
    match (name, value) {
        ("rates", Value::Object(rates)) => list(rates.iter().map(|(name, it)| {
            let per_second = it.as_f64().map_or_else(|| "?".to_owned(), rate);
            format!("{} {per_second}/s", label(name))
        })),
        ("message_bytes", _) => value.as_u64().map(bytes).unwrap_or_default(),
        (_, Value::Bool(true)) => "yes".to_owned(),
        (_, Value::Bool(false)) => "no".to_owned(),
        (_, Value::Array(items)) => list(items.iter().map(output::cell)),
        // The keys and values of arguments belong to the user, and stay as they are.
        (_, Value::Object(entries)) => {
            let entry = |(key, it): (&String, &Value)| format!("{key}={}", output::cell(it));
            list(entries.iter().map(entry))
        }
        _ => output::cell(value),
    }
}

fn list(items: impl Iterator<Item = String>) -> String {
    Vec::from_iter(items).join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_become_plain_words_and_empty_ones_are_omitted() {
        let queue = json!({
            "arguments": { "x-max_length": 5, "x-ratio": 0.125 },
            "auto_delete": false,
            "members": [1, 2, 3],
            "message_bytes": 2048,
            "messages_dlx": 7,
            "operator_policy": "",
            "policy": null,
            "rates": { "ack": 0.0, "publish": 4.563_492_063 },
        });
        let lines = of(&queue).into_iter();
        let lines = Vec::from_iter(lines.map(|(label, text)| format!("{label}: {text}")));
        let expected = [
            "arguments: x-max_length=5, x-ratio=0.125",
            "auto delete: no",
            "replica nodes: 1, 2, 3",
            "message size in total: 2.00 KiB",
            "pending dead letters: 7",
            "rates: ack 0/s, publish 4.6/s",
        ];
        assert_eq!(lines, expected);
    }
}
