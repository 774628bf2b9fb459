//! Copies the retained MQTT messages of a source that is Warren (decision 0162).
//!
//! Each new value has a higher id in its store, so a repeated copy reads only the later ids.
//!
//! Invariants:
//! - A value that a client has published in this cluster is neither replaced nor deleted.
//! - Only a value that arrived during this migration is deleted because the source lacks it.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use warren_api::admin_v1 as proto;
use warren_broker_model::definitions::mqtt::{LEVEL_KEY_HEADER, StoreName, WILL_CONTROL_SINCE};

use super::Migration;
use super::queues::{Key, Queues};
use super::source::{Source, percent_encoded};
use crate::output;

/// The largest page of the message browser, and the largest payload that it returns.
const PAGE_SIZE: usize = 500;
const PAYLOAD_BYTES_MAX: u64 = 16 << 20;
/// A changed message moves to the end of its store, so a busy store could be read forever.
const PAGES_MAX: usize = 1 << 16;
/// A node accepts a call of this size, whatever its `max_message_size`.
const CALL_BYTES_MAX: usize = 192 << 10;
/// The header with correlation data that is binary or long.
const CORRELATION_HEADER: &str = "x-correlation-id";
/// The kind of loss of a message that is too large for this cluster.
pub(super) const OVERSIZED: &str = "oversized";

/// How far the retained messages of a vhost have been copied. It is stored as a global parameter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Mark {
    /// The id of the source's store, and of the first message that has not been copied.
    store: String,
    next: u64,
    /// The id that the next message had in this cluster's store before the first copy.
    first_here: u64,
}

impl Mark {
    pub(super) fn to_json(&self, vhost: &str) -> Value {
        json!({
            "vhost": vhost, "store": self.store, "next": self.next, "first_here": self.first_here,
        })
    }

    pub(super) fn from_json(value: &Value) -> Option<Self> {
        Some(Self {
            store: value["store"].as_str()?.to_owned(),
            next: value["next"].as_u64()?,
            first_here: value["first_here"].as_u64()?,
        })
    }
}

/// Reads one of the source's stores through the message browser.
pub(super) struct Pages<'a> {
    source: &'a Source,
    path: String,
    payload_bytes: u64,
    next: Option<u64>,
    left: usize,
}

impl<'a> Pages<'a> {
    /// It returns no payloads.
    pub(super) fn new(source: &'a Source, vhost: &str, store: StoreName) -> Self {
        Self {
            source,
            path: store_path(vhost, store),
            payload_bytes: 0,
            next: Some(0),
            left: PAGES_MAX,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Vec<Value>>> {
        let Some(from) = self.next else {
            return Ok(None);
        };
        let Self {
            path,
            payload_bytes,
            ..
        } = &*self;
        let Some(left) = self.left.checked_sub(1) else {
            bail!("{path} of the source changes faster than it can be read; switch its clients");
        };
        let query = format!("from={from}&limit={PAGE_SIZE}&truncate={payload_bytes}");
        let mut page = self.source.get(&format!("{path}/messages?{query}")).await?;
        (self.next, self.left) = (page["next"].as_u64(), left);
        Ok(Some(serde_json::from_value(page["items"].take())?))
    }
}

pub(super) fn store_path(vhost: &str, store: StoreName) -> String {
    let name = output::lossy(&store.queue());
    format!("queues/{}/{name}", percent_encoded(vhost))
}

pub(super) fn store_key(vhost: &str) -> Key {
    let name = output::lossy(&StoreName::Retained.queue());
    (vhost.to_owned(), name)
}

/// The number of retained messages among the queues of this cluster.
pub(super) fn count_in(queues: &Queues) -> u64 {
    let name = store_key("").1;
    let stores = queues.iter().filter(|it| it.0.1 == name);
    stores.filter_map(|it| it.1.messages).sum()
}

pub(super) fn describe_oversized((vhost, key): &Key) -> String {
    format!(
        "the retained MQTT message with routing key '{key}' in vhost '{vhost}' is not moved, \
         because it exceeds this cluster's max_message_size"
    )
}

fn is_readable(item: &Value) -> bool {
    item["corrupt"] != true && item["payload_bytes"].as_u64() <= Some(PAYLOAD_BYTES_MAX)
}

/// The number of a vhost's retained messages that cannot be copied.
pub(super) async fn count_unreadable(source: &Source, vhost: &str) -> Result<u64> {
    let (mut pages, mut count) = (Pages::new(source, vhost, StoreName::Retained), 0);
    while let Some(items) = pages.next().await? {
        count += items.iter().filter(|it| !is_readable(it)).count() as u64;
    }
    Ok(count)
}

/// The topic, with its dots and slashes swapped.
fn level_key(item: &Value) -> &str {
    let header = item["properties"]["headers"][LEVEL_KEY_HEADER].as_str();
    let key = header.or_else(|| item["routing_key"].as_str());
    key.unwrap_or_default()
}

fn level_key_of(topic: &str) -> String {
    let swapped = topic.chars().map(|letter| match letter {
        '.' => '/',
        '/' => '.',
        other => other,
    });
    swapped.collect()
}

/// Undoes `mqtt.sparkplug`, which writes the dot of `spBv1.0` as three underscores.
fn plain(key: &str, dot: &str) -> String {
    match key.starts_with("spAv") || key.starts_with("spBv") {
        true => key.replacen("___", dot, 1),
        false => key.to_owned(),
    }
}

/// Omits binary correlation data, because the message browser has replaced its invalid UTF-8.
fn intact_properties(item: &Value) -> Value {
    let mut properties = item["properties"].clone();
    let data = properties["headers"][CORRELATION_HEADER].as_str();
    if data.is_some_and(|it| it.contains(char::REPLACEMENT_CHARACTER))
        && let Some(headers) = properties["headers"].as_object_mut()
    {
        headers.remove(CORRELATION_HEADER);
    }
    properties
}

/// Keeps the order. A message that exceeds the size of a call gets a call of its own.
pub(super) fn split_into_calls(messages: Vec<proto::Message>) -> Vec<Vec<proto::Message>> {
    let mut calls: Vec<Vec<proto::Message>> = Vec::new();
    let mut bytes = 0;
    for message in messages {
        let size = message.routing_key.len() + message.properties.len() + message.body.len();
        bytes += size;
        if let Some(call) = calls.last_mut().filter(|_| bytes <= CALL_BYTES_MAX) {
            call.push(message);
        } else {
            calls.push(vec![message]);
            bytes = size;
        }
    }
    calls
}

fn message(item: &Value) -> Result<proto::Message> {
    let payload = item["payload"].as_str().unwrap_or_default();
    let body = match item["payload_encoding"] == "base64" {
        true => STANDARD.decode(payload)?,
        false => payload.into(),
    };
    let key = item["routing_key"].as_str().unwrap_or_default();
    Ok(proto::Message {
        routing_key: key.to_owned().into(),
        properties: intact_properties(item).to_string(),
        body: body.into(),
        ..Default::default()
    })
}

impl Migration {
    /// RabbitMQ cannot list its retained messages, and version 0.4.0 cannot import any.
    pub(super) async fn copies_retained(&self) -> Result<bool> {
        Ok(self.source.is_warren().await? && self.local.version().await? >= WILL_CONTROL_SINCE)
    }

    /// Copies the values that are new at the source. The last copy also repeats its deletions.
    pub(super) async fn copy_retained(&self, to: &Queues, is_last: bool) -> Result<()> {
        if !self.copies_retained().await? {
            return Ok(());
        }
        let (mut copied, marks) = (0, self.local.retained_marks().await?);
        for vhost in self.source.selected_vhosts().await? {
            let path = store_path(&vhost, StoreName::Retained);
            let Some(first) = self
                .source
                .find(&format!("{path}/messages?limit=1"))
                .await?
            else {
                continue;
            };
            let store = first["queue_id"].as_str().unwrap_or_default().to_owned();
            let mut mark = match marks.get(&vhost).cloned() {
                Some(mark) if mark.store == store => mark,
                Some(mark) => Mark {
                    store,
                    next: 0,
                    ..mark
                },
                None if first["items"][0].is_null() && first["next"].is_null() => continue,
                None => self.first_mark(&vhost, store, to).await?,
            };
            let failed = || format!("cannot copy the retained MQTT messages of vhost '{vhost}'");
            let copying = self.copy_new_values(&vhost, &mut mark);
            copied += copying.await.with_context(failed)?;
            if is_last {
                let deleting = self.delete_vanished(&vhost, &mark);
                deleting.await.with_context(failed)?;
            }
        }
        if copied > 0 {
            self.say(&format!(
                "note: copied {copied} retained MQTT messages; a topic keeps a value that a client \
                 has published in this cluster"
            ));
        }
        Ok(())
    }

    async fn first_mark(&self, vhost: &str, store: String, to: &Queues) -> Result<Mark> {
        let stored = to.get(&store_key(vhost)).map_or(Some(0), |it| it.stored);
        let stored = stored.with_context(|| {
            format!("the retained messages of vhost '{vhost}' have no leader here; try again")
        })?;
        let mark = Mark {
            store,
            next: 0,
            first_here: stored + 1,
        };
        self.local.set_retained_mark(vhost, &mark).await?;
        Ok(mark)
    }

    async fn copy_new_values(&self, vhost: &str, mark: &mut Mark) -> Result<usize> {
        let mut pages = Pages::new(&self.source, vhost, StoreName::Retained);
        (pages.next, pages.payload_bytes) = (Some(mark.next), PAYLOAD_BYTES_MAX);
        let mut copied = 0;
        while let Some(items) = pages.next().await? {
            let messages = items.iter().filter(|it| is_readable(it)).map(message);
            let messages = messages.collect::<Result<Vec<_>>>()?;
            copied += messages.len();
            let keys = self.local.import_retained(vhost, messages).await?;
            copied -= keys.len();
            let oversized = BTreeSet::from_iter(keys.into_iter().map(|it| (vhost.to_owned(), it)));
            self.local.remember(OVERSIZED, &oversized).await?;
            for key in &oversized {
                self.say(&format!("warning: {}", describe_oversized(key)));
            }
            if let Some(last) = items.last().and_then(|it| it["id"].as_u64()) {
                mark.next = last + 1;
            }
        }
        self.local.set_retained_mark(vhost, mark).await?;
        Ok(copied)
    }

    /// Deletes the copies whose topics no longer have a value at the source.
    async fn delete_vanished(&self, vhost: &str, mark: &Mark) -> Result<()> {
        let mut pages = Pages::new(&self.source, vhost, StoreName::Retained);
        let mut present = BTreeSet::new();
        while let Some(items) = pages.next().await? {
            present.extend(items.iter().map(|it| plain(level_key(it), "/")));
        }
        let store = store_key(vhost);
        let recent = self.local.routing_keys(&store, mark.first_here);
        let recent = BTreeSet::from_iter(recent.await?.iter().map(|it| plain(it, ".")));
        let mut after = (!recent.is_empty()).then(String::new);
        while let Some(topic) = after {
            let page = self.local.retained(vhost, topic).await?;
            let topics = page.messages.iter().map(|it| &it.topic);
            let keys = topics
                .filter(|it| recent.contains(&plain(&it.replace('/', "."), ".")))
                .map(|it| level_key_of(it))
                .filter(|it| !present.contains(&plain(it, "/")));
            let deletions = keys.map(|key| proto::Message {
                routing_key: key.into(),
                ..Default::default()
            });
            self.local
                .import_retained(vhost, deletions.collect())
                .await?;
            after = page.next;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_and_its_listed_message_have_the_same_level_key() {
        let dotted = json!({ "headers": { LEVEL_KEY_HEADER: "a.b/c" } });
        for (topic, item) in [
            ("a/b", json!({ "routing_key": "a.b" })),
            (
                "a/b.c",
                json!({ "routing_key": "a.b.c", "properties": dotted }),
            ),
            ("spBv1.0/a", json!({ "routing_key": "spBv1___0.a" })),
        ] {
            assert_eq!(plain(level_key(&item), "/"), level_key_of(topic));
        }
    }

    #[test]
    fn binary_correlation_data_is_omitted_and_text_is_kept() {
        let headers = |data: &str| {
            let item = json!({ "properties": { "headers": { CORRELATION_HEADER: data } } });
            intact_properties(&item)["headers"].clone()
        };
        assert_eq!(headers("a\u{fffd}"), json!({}));
        assert_eq!(headers("a"), json!({ CORRELATION_HEADER: "a" }));
    }

    #[test]
    fn page_is_split_into_calls_of_limited_size() {
        let half = CALL_BYTES_MAX / 2;
        let messages = [half, half, 1, 3 * half, 1, 1].map(|size| proto::Message {
            body: vec![0_u8; size].into(),
            ..Default::default()
        });
        let calls = split_into_calls(messages.to_vec());
        assert_eq!(Vec::from_iter(calls.iter().map(Vec::len)), [2, 1, 1, 2]);
        assert!(split_into_calls(Vec::new()).is_empty());
    }

    #[test]
    fn corrupt_and_huge_messages_are_not_readable() {
        let items = [
            json!({ "corrupt": false, "payload_bytes": PAYLOAD_BYTES_MAX }),
            json!({ "corrupt": false, "payload_bytes": PAYLOAD_BYTES_MAX + 1 }),
            json!({ "corrupt": true, "payload_bytes": 1 }),
        ];
        assert_eq!(items.each_ref().map(is_readable), [true, false, false]);
    }
}
