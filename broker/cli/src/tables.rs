//! Prints lists of queues, bindings, connections, channels and consumers as tables or JSON.

use std::io::{self, Write as _};

use serde_json::{Value, json};

use super::output::{self, lossy};
use super::statistics::{self, Channel, Consumer};
use warren_api::admin_v1 as proto;

/// An object that can be printed as JSON or as a row of a table.
pub(super) trait Row {
    fn json(&self) -> Value;

    fn lines(rows: &[Self]) -> Vec<String>
    where
        Self: Sized;
}

pub(super) fn list<T: Row>(rows: &[T], is_json: bool) -> io::Result<()> {
    if !is_json {
        return output::lines(T::lines(rows));
    }
    let mut list = output::JsonList::default();
    rows.iter().try_for_each(|row| list.push(&row.json()))?;
    list.finish()
}

/// Prints the details of objects whose names need not be unique. The JSON output is always a list.
pub(super) fn show_each<T: Row>(rows: &[T], is_json: bool) -> io::Result<()> {
    if is_json {
        return list(rows, is_json);
    }
    for (at, row) in rows.iter().enumerate() {
        if at > 0 {
            writeln!(io::stdout())?;
        }
        Details::of(row).print(is_json)?;
    }
    Ok(())
}

/// An object with its related lists, such as a queue with its bindings.
pub(super) struct Details {
    facts: Value,
    /// The name of each list, its rows as JSON, and its table lines.
    lists: Vec<(&'static str, Value, Vec<String>)>,
}

impl Details {
    pub(super) fn of(row: &impl Row) -> Self {
        Self {
            facts: row.json(),
            lists: Vec::new(),
        }
    }

    /// In JSON the list is the field `name`.
    pub(super) fn with<T: Row>(mut self, name: &'static str, rows: &[T]) -> Self {
        let lines = if rows.is_empty() {
            Vec::new()
        } else {
            T::lines(rows)
        };
        self.lists
            .push((name, rows.iter().map(Row::json).collect(), lines));
        self
    }

    pub(super) fn print(mut self, is_json: bool) -> io::Result<()> {
        if is_json {
            for (name, rows, _) in self.lists {
                self.facts[name] = rows;
            }
            return output::json(&self.facts);
        }
        let facts = super::facts::of(&self.facts);
        let facts = facts
            .iter()
            .map(|(label, text)| (label.as_str(), text.clone()));
        output::facts(&Vec::from_iter(facts))?;
        for (_, _, lines) in self.lists.into_iter().filter(|it| !it.2.is_empty()) {
            writeln!(io::stdout())?;
            output::lines(lines)?;
        }
        Ok(())
    }
}

/// Formats a rate per second.
pub(super) fn rate(rate: f64) -> String {
    let decimals = usize::from(rate > 0.0 && rate < 10.0);
    format!("{rate:.decimals$}")
}

pub(super) fn bytes(bytes: u64) -> String {
    indicatif::HumanBytes(bytes).to_string()
}

/// Joins the words whose flag is true with commas.
fn words<const N: usize>(words: [(&str, bool); N]) -> String {
    let words = words.into_iter().filter(|(_, is_set)| *is_set);
    Vec::from_iter(words.map(|(word, _)| word)).join(",")
}

/// The client's address, by which commands identify a connection.
fn peer(connection: &proto::ClientConnection) -> String {
    let name = connection.name.split(" -> ").next();
    name.unwrap_or_default().to_owned()
}

/// The default exchange has no name.
fn exchange(name: &[u8]) -> String {
    if name.is_empty() {
        "(default)".to_owned()
    } else {
        lossy(name)
    }
}

// Names that clients choose are in the last columns, so that a long one pushes no number off the
// screen.

impl Row for proto::QueueStatus {
    fn json(&self) -> Value {
        statistics::queue_json(self)
    }

    fn lines(rows: &[Self]) -> Vec<String> {
        let head = [
            "READY",
            "UNACKED",
            "CONSUMERS",
            "IN/S",
            "OUT/S",
            "ACK/S",
            "TYPE",
            "VHOST",
            "QUEUE",
        ];
        let rows = rows.iter().map(|it| {
            let (queue, rates) = (
                it.queue.clone().unwrap_or_default(),
                it.rates.unwrap_or_default(),
            );
            let counts = queue
                .counts
                .map(|it| [it.ready, it.unacked, it.consumers.into()]);
            let [ready, unacked, consumers] = match counts {
                Some(counts) => counts.map(|it| it.to_string()),
                None => ["?"; 3].map(String::from),
            };
            let [publish, deliver, ack] = match counts {
                Some(_) => [rates.publish, rates.deliver, rates.ack].map(rate),
                None => ["?"; 3].map(String::from),
            };
            [
                ready,
                unacked,
                consumers,
                publish,
                deliver,
                ack,
                queue.kind,
                it.vhost.clone(),
                match it.pending_dead_letters {
                    0 if it.pause.is_some() => format!("{} (paused)", lossy(&queue.name)),
                    0 => lossy(&queue.name),
                    pending => format!("{} ({pending} pending dead letters)", lossy(&queue.name)),
                },
            ]
        });
        output::table_lines(head, rows)
    }
}

impl Row for proto::Exchange {
    fn json(&self) -> Value {
        json!({
            "name": lossy(&self.name),
            "type": self.kind,
            "durable": self.durable,
            "auto_delete": self.auto_delete,
            "internal": self.internal,
            "arguments": statistics::parsed(&self.arguments),
        })
    }

    fn lines(rows: &[Self]) -> Vec<String> {
        let rows = rows.iter().map(|it| {
            let features = [
                ("durable", it.durable),
                ("auto-delete", it.auto_delete),
                ("internal", it.internal),
            ];
            [
                exchange(&it.name),
                it.kind.clone(),
                words(features),
                it.arguments.clone(),
            ]
        });
        output::table_lines(["EXCHANGE", "TYPE", "FEATURES", "ARGUMENTS"], rows)
    }
}

fn destination_type(binding: &proto::Binding) -> &'static str {
    if binding.to_exchange {
        "exchange"
    } else {
        "queue"
    }
}

impl Row for proto::Binding {
    fn json(&self) -> Value {
        json!({
            "source": lossy(&self.source),
            "destination": lossy(&self.destination),
            "destination_type": destination_type(self),
            "routing_key": lossy(&self.routing_key),
            "arguments": statistics::parsed(&self.arguments),
        })
    }

    fn lines(rows: &[Self]) -> Vec<String> {
        let rows = rows.iter().map(|it| {
            let kind = destination_type(it).to_owned();
            [
                exchange(&it.source),
                kind,
                lossy(&it.destination),
                lossy(&it.routing_key),
                it.arguments.clone(),
            ]
        });
        output::table_lines(
            ["SOURCE", "TO", "DESTINATION", "ROUTING KEY", "ARGUMENTS"],
            rows,
        )
    }
}

impl Row for proto::ClientConnection {
    fn json(&self) -> Value {
        statistics::connection_json(self)
    }

    fn lines(rows: &[Self]) -> Vec<String> {
        let head = [
            "CONNECTION",
            "STATE",
            "CHANNELS",
            "IN/S",
            "OUT/S",
            "USER",
            "VHOST",
            "NODE",
            "PROTOCOL",
            "CLIENT",
        ];
        let rows = rows.iter().map(|it| {
            let [received, sent] = [it.receive_rate, it.send_rate].map(|it| bytes(it as u64));
            let [state, user, vhost, node, client] =
                [&it.state, &it.user, &it.vhost, &it.node, &it.client_name].map(String::clone);
            [
                peer(it),
                state,
                it.channels.len().to_string(),
                received,
                sent,
                user,
                vhost,
                node,
                statistics::protocol(it).to_owned(),
                client,
            ]
        });
        output::table_lines(head, rows)
    }
}

impl Row for Channel<'_> {
    fn json(&self) -> Value {
        Self::json(self)
    }

    fn lines(rows: &[Self]) -> Vec<String> {
        let head = [
            "CONNECTION",
            "CHANNEL",
            "MODE",
            "CONSUMERS",
            "PREFETCH",
            "UNACKED",
            "UNCONFIRMED",
            "IN/S",
            "OUT/S",
            "USER",
            "VHOST",
        ];
        let rows = rows.iter().map(
            |Self {
                 connection,
                 channel,
             }| {
                let rates = channel.rates.unwrap_or_default();
                [
                    peer(connection),
                    channel.number.to_string(),
                    words([("confirm", channel.confirm), ("tx", channel.transactional)]),
                    channel.consumers.len().to_string(),
                    channel.prefetch.to_string(),
                    channel.unacked.to_string(),
                    channel.unconfirmed.to_string(),
                    rate(rates.publish),
                    rate(rates.deliver),
                    connection.user.clone(),
                    connection.vhost.clone(),
                ]
            },
        );
        output::table_lines(head, rows)
    }
}

impl Row for Consumer<'_> {
    fn json(&self) -> Value {
        Self::json(self)
    }

    fn lines(rows: &[Self]) -> Vec<String> {
        let head = [
            "CONNECTION",
            "CHANNEL",
            "PREFETCH",
            "UNACKED",
            "PROGRESS",
            "FEATURES",
            "VHOST",
            "QUEUE",
            "CONSUMER",
            "CLIENT NAME",
        ];
        let rows = rows.iter().map(|row| {
            let Self { of, consumer } = row;
            [
                peer(of.connection),
                of.channel.number.to_string(),
                consumer.prefetch.to_string(),
                consumer.unacked.to_string(),
                match (row.progress(), consumer.unsettled_seconds) {
                    ("stuck", Some(seconds)) => {
                        let time = std::time::Duration::from_secs(seconds);
                        format!("stuck for {}", output::duration(time))
                    }
                    (progress, _) => progress.to_owned(),
                },
                words([
                    ("auto-ack", !consumer.ack_required),
                    ("exclusive", consumer.exclusive),
                    ("waiting", !consumer.active),
                ]),
                of.connection.vhost.clone(),
                lossy(&consumer.queue),
                lossy(&consumer.tag),
                of.connection.client_name.clone(),
            ]
        });
        output::table_lines(head, rows)
    }
}

impl Row for proto::NodeUsage {
    fn json(&self) -> Value {
        json!({
            "name": self.name,
            "running": self.reported,
            "mem_used": self.memory_used,
            "mem_limit": self.memory_limit,
            "disk_free": self.disk_free,
            "alarms": self.alarms,
            "connections": self.connections,
            "uptime": self.uptime_ms,
        })
    }

    fn lines(rows: &[Self]) -> Vec<String> {
        let head = [
            "NODE",
            "UP",
            "MEMORY",
            "LIMIT",
            "DISK FREE",
            "CONNECTIONS",
            "ALARMS",
        ];
        let rows = rows.iter().map(|it| match it.reported {
            true => [
                it.name.clone(),
                output::duration(std::time::Duration::from_millis(it.uptime_ms)),
                bytes(it.memory_used),
                bytes(it.memory_limit),
                bytes(it.disk_free),
                it.connections.to_string(),
                it.alarms.join(","),
            ],
            false => [it.name.as_str(), "silent", "", "", "", "", ""].map(String::from),
        });
        output::table_lines(head, rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_of_a_queue_without_a_leader_are_unknown() {
        let lines = Row::lines(&[proto::QueueStatus::default()]);
        assert!(lines[1].split_whitespace().eq(["?"; 6]), "{lines:?}");
    }
}
