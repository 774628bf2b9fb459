//! The tables and the JSON of `warren mqtt`. The JSON has the fields of the HTTP API.

use std::io::{self, Write as _};

use serde_json::{Value, json};
use time::OffsetDateTime;
use warren_api::admin_v1 as proto;
use warren_config::rabbitmq::payload::Encoding;

use crate::output;
use crate::tables::{Row, bytes};

/// The characters of a payload that a table shows.
const PREVIEW_CHARS: usize = 60;
const UNKNOWN: &str = "?";

/// The time in UTC, without its zone.
fn date_and_time(millis: u64) -> String {
    let at = OffsetDateTime::from_unix_timestamp((millis / 1000).cast_signed());
    at.map_or_else(
        |_| UNKNOWN.to_owned(),
        |at| {
            let (hour, minute, second) = at.to_hms();
            format!("{}T{hour:02}:{minute:02}:{second:02}", at.date())
        },
    )
}

pub(super) fn time(millis: u64) -> String {
    date_and_time(millis) + "Z"
}

pub(super) fn precise_time(millis: u64) -> String {
    format!("{}.{:03}Z", date_and_time(millis), millis % 1000)
}

fn or_unknown(value: Option<impl ToString>) -> String {
    value.map_or_else(|| UNKNOWN.to_owned(), |it| it.to_string())
}

fn yes_or_no(flag: bool) -> String {
    if flag { "yes" } else { "no" }.to_owned()
}

fn state(client: &proto::MqttClient) -> String {
    let state = match (client.connected, client.imported) {
        (true, _) => "connected",
        (false, true) => "imported",
        (false, false) => "offline",
    };
    state.to_owned()
}

fn last_contact(client: &proto::MqttClient) -> String {
    match client.imported {
        true => "-".to_owned(),
        false => or_unknown(client.last_contact_ms.map(time)),
    }
}

fn expiry(client: &proto::MqttClient) -> String {
    match (client.expires_ms, client.expiry_seconds) {
        (Some(at), _) => time(at),
        (None, None) => "never".to_owned(),
        (None, Some(0)) => "on disconnect".to_owned(),
        (None, Some(seconds)) => {
            let duration = output::duration(std::time::Duration::from_secs(seconds.into()));
            format!("after {duration} offline")
        }
    }
}

fn content_json(content: &proto::MqttContent) -> Value {
    let (payload, encoding) = Encoding::Auto.encode_start(&content.payload, content.payload_bytes);
    json!({
        "topic": content.topic,
        "qos": content.qos,
        "retain": content.retain,
        "payload": payload,
        "payload_encoding": encoding,
        "payload_bytes": content.payload_bytes,
    })
}

/// Marks a payload that is binary, and one that is not complete.
fn payload(content: &proto::MqttContent, chars_max: usize) -> String {
    let (text, encoding) = Encoding::Auto.encode_start(&content.payload, content.payload_bytes);
    let shown = String::from_iter(text.chars().take(chars_max));
    let is_cut = shown.len() < text.len() || (content.payload.len() as u64) < content.payload_bytes;
    let lead = if encoding == "base64" {
        "(base64) "
    } else {
        ""
    };
    format!("{lead}{shown}{}", if is_cut { "..." } else { "" })
}

/// Omits the facts without a value.
fn facts(mut facts: Vec<(&str, String)>) -> io::Result<()> {
    facts.retain(|it| !it.1.is_empty());
    output::facts(&facts)
}

pub(super) fn client(client: &proto::MqttClient, is_json: bool) -> io::Result<()> {
    if is_json {
        return output::json(&client.json());
    }
    let time_of = |millis: Option<u64>| millis.map(time).unwrap_or_default();
    let mut all = vec![
        ("client id", client.client_id.clone()),
        ("vhost", client.vhost.clone()),
        ("state", state(client)),
        ("node", client.node.clone().unwrap_or_default()),
        ("connected at", time_of(client.connected_ms)),
        ("last contact", time_of(client.last_contact_ms)),
        ("expires", expiry(client)),
        ("queue", client.queue.clone().unwrap_or_default()),
        ("messages ready", or_unknown(client.messages_ready)),
        ("unacknowledged", or_unknown(client.messages_unacknowledged)),
        ("subscriptions", client.subscription_count.to_string()),
    ];
    if let Some(it) = &client.connection {
        all.extend([
            ("connection", it.name.clone()),
            ("connection state", it.state.clone()),
            ("user", it.user.clone()),
            ("protocol", it.protocol.clone()),
            ("tls", yes_or_no(it.tls)),
            ("keep alive", format!("{} s", it.keep_alive_seconds)),
        ]);
    }
    if let Some(will) = &client.will {
        all.push(("will delay", format!("{} s", will.delay_seconds)));
        all.push(("will due", time_of(will.due_ms)));
        all.extend(will.content.iter().flat_map(|it| {
            [
                ("will topic", it.topic.clone()),
                ("will qos", it.qos.to_string()),
                ("will retain", yes_or_no(it.retain)),
                ("will payload", payload(it, usize::MAX)),
            ]
        }));
    }
    facts(all)?;
    if client.subscriptions.is_empty() {
        return Ok(());
    }
    writeln!(io::stdout())?;
    output::lines(Row::lines(&client.subscriptions))
}

pub(super) fn retained(message: &proto::RetainedMessage, is_json: bool) -> io::Result<()> {
    if is_json {
        return output::json(&message.json());
    }
    let mut all = vec![
        ("topic", message.topic.clone()),
        ("expires", message.expires_ms.map(time).unwrap_or_default()),
    ];
    all.extend(message.content.iter().flat_map(|it| {
        [
            ("qos", it.qos.to_string()),
            ("size", bytes(it.payload_bytes)),
            ("payload", payload(it, usize::MAX)),
        ]
    }));
    facts(all)
}

impl Row for proto::MqttClient {
    fn json(&self) -> Value {
        let connection = self.connection.as_ref().map(|it| {
            json!({
                "name": it.name,
                "user": it.user,
                "peer_host": it.peer_host,
                "peer_port": it.peer_port,
                "protocol": it.protocol,
                "tls": it.tls,
                "keep_alive_seconds": it.keep_alive_seconds,
                "state": it.state,
            })
        });
        let will = self.will.as_ref().map(|it| {
            let content = it.content.as_ref().map(content_json);
            json!({ "delay_seconds": it.delay_seconds, "due_ms": it.due_ms, "content": content })
        });
        json!({
            "vhost": self.vhost,
            "client_id": self.client_id,
            "connected": self.connected,
            "imported": self.imported,
            "expiry_seconds": self.expiry_seconds,
            "expires_ms": self.expires_ms,
            "connected_ms": self.connected_ms,
            "last_contact_ms": self.last_contact_ms,
            "node": self.node,
            "connection": connection,
            "queue": self.queue,
            "messages_ready": self.messages_ready,
            "messages_unacknowledged": self.messages_unacknowledged,
            "subscriptions": Vec::from_iter(self.subscriptions.iter().map(Row::json)),
            "subscription_count": self.subscription_count,
            "will": will,
        })
    }

    fn lines(rows: &[Self]) -> Vec<String> {
        let head = [
            "CLIENT ID",
            "STATE",
            "USER",
            "SUBSCRIPTIONS",
            "READY",
            "UNACKED",
            "WILL",
            "LAST CONTACT",
            "EXPIRES",
        ];
        let row = |it: &Self| {
            let user = it.connection.as_ref().map(|it| it.user.clone());
            [
                it.client_id.clone(),
                state(it),
                user.unwrap_or_else(|| "-".to_owned()),
                it.subscription_count.to_string(),
                or_unknown(it.messages_ready),
                or_unknown(it.messages_unacknowledged),
                yes_or_no(it.will.is_some()),
                last_contact(it),
                expiry(it),
            ]
        };
        output::table_lines(head, rows.iter().map(row))
    }
}

impl Row for proto::MqttSubscription {
    fn json(&self) -> Value {
        json!({
            "filter": self.filter,
            "qos": self.qos,
            "no_local": self.no_local,
            "retain_as_published": self.retain_as_published,
            "identifier": self.identifier,
        })
    }

    fn lines(rows: &[Self]) -> Vec<String> {
        let head = ["FILTER", "QOS", "NO LOCAL", "RETAIN AS PUBLISHED", "ID"];
        let row = |it: &Self| {
            [
                it.filter.clone(),
                it.qos.to_string(),
                yes_or_no(it.no_local),
                yes_or_no(it.retain_as_published),
                it.identifier.map(|it| it.to_string()).unwrap_or_default(),
            ]
        };
        output::table_lines(head, rows.iter().map(row))
    }
}

impl Row for proto::RetainedMessage {
    fn json(&self) -> Value {
        json!({
            "vhost": self.vhost,
            "topic": self.topic,
            "stored_bytes": self.stored_bytes,
            "expires_ms": self.expires_ms,
            "content": self.content.as_ref().map(content_json),
        })
    }

    fn lines(rows: &[Self]) -> Vec<String> {
        let row = |it: &Self| {
            let content = it.content.as_ref();
            [
                it.topic.clone(),
                or_unknown(content.map(|it| it.qos)),
                bytes(it.stored_bytes),
                it.expires_ms.map_or_else(|| "never".to_owned(), time),
                or_unknown(content.map(|it| payload(it, PREVIEW_CHARS))),
            ]
        };
        let head = ["TOPIC", "QOS", "STORED", "EXPIRES", "PAYLOAD"];
        output::table_lines(head, rows.iter().map(row))
    }
}

impl Row for proto::MqttBan {
    fn json(&self) -> Value {
        json!({
            "vhost": self.vhost,
            "type": self.r#type,
            "value": self.value,
            "reason": self.reason,
            "user": self.user,
            "created_ms": self.created_ms,
            "expires_ms": self.expires_ms,
        })
    }

    fn lines(rows: &[Self]) -> Vec<String> {
        let row = |it: &Self| {
            [
                it.r#type.clone(),
                it.value.clone(),
                time(it.expires_ms),
                it.user.clone(),
                it.reason.clone(),
            ]
        };
        let head = ["TYPE", "VALUE", "EXPIRES", "CREATED BY", "REASON"];
        output::table_lines(head, rows.iter().map(row))
    }
}

impl Row for proto::MqttTrace {
    fn json(&self) -> Value {
        json!({
            "vhost": self.vhost,
            "client_id": self.client_id,
            "user": self.user,
            "created_ms": self.created_ms,
            "expires_ms": self.expires_ms,
            "running": self.running,
        })
    }

    fn lines(rows: &[Self]) -> Vec<String> {
        let row = |it: &Self| {
            [
                it.client_id.clone(),
                if it.running { "running" } else { "finished" }.to_owned(),
                time(it.created_ms),
                time(it.expires_ms),
                it.user.clone(),
            ]
        };
        let head = ["CLIENT ID", "STATE", "START", "END", "STARTED BY"];
        output::table_lines(head, rows.iter().map(row))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_contact_of_an_imported_session_is_absent_and_not_unknown() {
        let shown = |imported| {
            last_contact(&proto::MqttClient {
                imported,
                ..proto::MqttClient::default()
            })
        };
        assert_eq!([true, false].map(shown), ["-", UNKNOWN]);
    }

    #[test]
    fn times_are_in_utc() {
        assert_eq!(time(86_461_005), "1970-01-02T00:01:01Z");
        assert_eq!(precise_time(86_461_005), "1970-01-02T00:01:01.005Z");
    }

    #[test]
    fn binary_and_incomplete_payloads_are_marked() {
        let shown = |start: &'static [u8], payload_bytes, chars_max| {
            let content = proto::MqttContent {
                payload: start.into(),
                payload_bytes,
                ..proto::MqttContent::default()
            };
            payload(&content, chars_max)
        };
        assert_eq!(shown(b"on", 2, 2), "on");
        assert_eq!(shown(b"off", 3, 2), "of...");
        assert_eq!(shown(b"caf\xc3", 5, 9), "caf...");
        assert_eq!(shown(b"caf\xc3", 4, 9), "(base64) Y2Fmww==");
    }
}
