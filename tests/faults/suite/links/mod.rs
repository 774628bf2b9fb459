//! Tests shovels and federation between real processes.

pub(crate) mod amqp10;
pub(crate) mod federation;
mod guarantees;
mod memory;
pub(crate) mod migration;
pub(crate) mod rabbitmq;
pub(crate) mod shovels;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lapin::options::{BasicAckOptions, BasicPublishOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Consumer, message::Delivery};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::broker::Node;
use crate::client::{Client, Kind, answer};
use crate::http::Api;
use crate::system;

pub(crate) const TESTS: crate::Tests = crate::Tests {
    gate: crate::tests![
        shovels::shovel_reports_failures_and_loses_nothing_to_them,
        federation::federation_in_both_directions_delivers_each_message_once,
    ],
    long: crate::tests![
        shovels::shovel_keeps_order_and_properties_and_hides_its_password,
        shovels::shovel_options_select_exchanges_headers_and_a_last_message,
        shovels::shovel_to_a_remote_queue_does_not_follow_cc,
        shovels::shovel_waits_for_a_full_vhost_and_loses_nothing,
        shovels::shovel_of_a_policymaker_cannot_use_another_vhost,
        federation::federation_follows_bindings_over_two_hops_and_cleans_up,
        guarantees::stream_shovel_keeps_its_position_and_refuses_a_replaced_stream,
        guarantees::stream_shovel_adopts_the_offset_of_version_0_3,
        guarantees::blocked_shovel_restarts_without_using_up_the_delivery_limit,
        guarantees::shovel_tries_all_uris_and_keeps_its_destination_from_expiring,
        guarantees::shovel_obeys_narrow_permissions_and_uses_a_server_named_queue,
        guarantees::shovels_of_loaded_definitions_get_the_first_message_after_a_start,
        guarantees::federation_keeps_its_queue_after_a_rename_and_a_replaced_upstream,
        guarantees::federated_auto_delete_queue_keeps_its_upstream_without_demand,
        memory::shovels_publish_what_they_hold_during_a_memory_alarm_and_then_continue,
    ],
    external: crate::tests![
        rabbitmq::links_work_in_both_directions_with_rabbitmq,
        amqp10::shovels_speak_amqp10_with_rabbitmq,
    ],
};

pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// One vhost of a Warren or a RabbitMQ, with a client.
pub(crate) struct Site<'a> {
    runtime: &'a Runtime,
    pub(crate) api: Api,
    /// As it appears in a path.
    vhost: String,
    pub(crate) uri: String,
    pub(crate) client: Client,
}

impl<'a> Site<'a> {
    pub(crate) fn of(runtime: &'a Runtime, node: &Node, vhost: &str) -> Result<Self> {
        Self::at(
            runtime,
            (&node.address("http"), &node.address("amqp")),
            vhost,
        )
    }

    /// Creates the vhost if it is missing.
    fn at(runtime: &'a Runtime, (http, amqp): (&str, &str), vhost: &str) -> Result<Self> {
        let uri = format!("amqp://guest:guest@{amqp}/{vhost}");
        let api = Api::at(http).login("guest", "guest");
        put(&api, &format!("vhosts/{vhost}"), &json!({}))?;
        let all = json!({ "configure": ".*", "write": ".*", "read": ".*" });
        put(&api, &format!("permissions/{vhost}/guest"), &all)?;
        let (client, vhost) = (runtime.block_on(Client::connect(&uri))?, vhost.to_owned());
        Ok(Self {
            runtime,
            api,
            vhost,
            uri,
            client,
        })
    }

    /// `kind` is a path such as `queues`.
    pub(crate) fn put(&self, kind: &str, name: &str, body: &Value) -> Result<()> {
        put(&self.api, &format!("{kind}/{}/{name}", self.vhost), body)
    }

    fn delete(&self, kind: &str, name: &str) -> Result<()> {
        let request = format!("DELETE /api/{kind}/{}/{name}", self.vhost);
        self.api.must(204, &request, "").map(drop)
    }

    /// Sets a shovel or an upstream that reconnects after one second.
    pub(crate) fn define(&self, component: &str, name: &str, mut value: Value) -> Result<()> {
        value["reconnect-delay"] = json!(1);
        self.put(
            &format!("parameters/{component}"),
            name,
            &json!({ "value": value }),
        )
    }

    /// Federates the exchanges and queues whose names begin with `fed`.
    fn federate(&self, upstream: &str, max_hops: u32) -> Result<()> {
        let value = json!({ "uri": upstream, "max-hops": max_hops, "prefetch-count": 10 });
        self.define("federation-upstream", "up", value)?;
        let definition = json!({ "federation-upstream-set": "all" });
        self.put(
            "policies",
            "fed",
            &json!({ "pattern": "^fed", "definition": definition }),
        )
    }

    /// Waits until a list of this vhost satisfies `is_done`.
    pub(crate) fn await_list(
        &self,
        kind: &str,
        is_done: impl Fn(&[Value]) -> bool,
    ) -> Result<Vec<Value>> {
        let mut list = Vec::new();
        let waited = system::until(kind, LIMIT, || {
            list = serde_json::from_value(self.api.get(&format!("/api/{kind}/{}", self.vhost))?)?;
            Ok(is_done(&list))
        });
        waited.with_context(|| format!("in vhost {}: {}", self.vhost, json!(list)))?;
        Ok(list)
    }

    /// Waits until a link is in this state and its error contains `error`.
    pub(crate) fn await_link(&self, name: &str, state: &str, error: &str) -> Result<Value> {
        let is_it = |it: &Value| {
            let text = it["error"].as_str().unwrap_or_default();
            it["name"] == name && it["state"] == state && text.contains(error)
        };
        let list = self.await_list("links", |all| all.iter().any(is_it));
        let list = list.with_context(|| format!("{name} is not {state} with '{error}'"))?;
        list.into_iter().find(is_it).context("was found")
    }

    /// Waits until a shovel has stored this position in its source stream.
    pub(crate) fn await_position(&self, name: &str, offset: u64) -> Result<()> {
        let is_it = |it: &Value| it["name"] == name && it["offset"] == offset;
        self.await_list("links", |all| all.iter().any(is_it))
            .map(drop)
    }

    /// Waits until the exchange `fed` has exactly these keys bound to other exchanges.
    fn await_federated_keys(&self, keys: &[&str]) -> Result<()> {
        let has_keys = |all: &[Value]| {
            let is_link =
                |it: &&Value| it["source"] == "fed" && it["destination_type"] == "exchange";
            let found = all
                .iter()
                .filter(is_link)
                .filter_map(|it| it["routing_key"].as_str());
            let mut found = Vec::from_iter(found);
            found.sort_unstable();
            found == keys
        };
        self.await_list("bindings", has_keys).map(drop)
    }

    pub(crate) fn declare(&self, queue: &str) -> Result<()> {
        self.runtime
            .block_on(self.client.declare(queue, Kind::Durable))
            .map(drop)
    }

    pub(crate) fn bind(&self, exchange: &str, queue: &str, key: &str) -> Result<()> {
        self.declare(queue)?;
        let (options, none) = (Default::default(), FieldTable::default());
        let channel = &self.client.channel;
        let bind = channel.queue_bind(queue.into(), exchange.into(), key.into(), options, none);
        self.runtime.block_on(answer("queue.bind-ok", bind))
    }

    /// Publishes these numbers as bodies, with [`properties`], and waits for the confirms.
    pub(crate) fn publish(
        &self,
        exchange: &str,
        key: &str,
        numbers: std::ops::Range<u64>,
    ) -> Result<()> {
        self.runtime.block_on(async {
            let mut confirms = Vec::new();
            for number in numbers {
                let (options, body) = (BasicPublishOptions::default(), number.to_string());
                let (channel, body) = (&self.client.channel, body.as_bytes());
                let sent =
                    channel.basic_publish(exchange.into(), key.into(), options, body, properties());
                confirms.push(answer("a publish", sent).await?);
            }
            for confirm in confirms {
                ensure!(answer("a confirm", confirm).await?.is_ack(), "refused");
            }
            Ok(())
        })
    }

    /// Starts a consumer, which lasts as long as the client.
    pub(crate) fn consume(&self, queue: &str) -> Result<Inbox<'a>> {
        let consumer = self.runtime.block_on(self.client.consume(queue))?;
        Ok(Inbox(self.runtime, Some(consumer)))
    }

    pub(crate) fn await_length(&self, queue: &str, messages: u32) -> Result<()> {
        system::until(
            &format!("'{queue}' to have {messages} messages"),
            LIMIT,
            || {
                Ok(self
                    .runtime
                    .block_on(self.client.declare(queue, Kind::Passive))?
                    == messages)
            },
        )
    }
}

pub(crate) struct Inbox<'a>(&'a Runtime, Option<Consumer>);

impl Inbox<'_> {
    /// Acknowledges the next message, and returns it with the number in its body.
    pub(crate) fn next(&mut self) -> Result<(u64, Delivery)> {
        let consumer = self.1.as_mut().context("has a consumer")?;
        self.0.block_on(async {
            let next = async { futures_lite::StreamExt::next(consumer).await.transpose() };
            let delivery = answer("a delivery", next).await?.context("cancelled")?;
            answer("an ack", delivery.acker.ack(BasicAckOptions::default())).await?;
            Ok((str::from_utf8(&delivery.data)?.parse()?, delivery))
        })
    }

    /// Fails unless exactly these numbers come next. Returns the properties of the last message.
    pub(crate) fn expect(&mut self, numbers: std::ops::Range<u64>) -> Result<BasicProperties> {
        let mut last = BasicProperties::default();
        for expected in numbers {
            let (number, delivery) = self.next()?;
            ensure!(
                number == expected,
                "got message {number} instead of {expected}"
            );
            last = delivery.properties;
        }
        Ok(last)
    }
}

impl Drop for Inbox<'_> {
    fn drop(&mut self) {
        // lapin cancels a consumer in a task of the current runtime.
        let _entered = self.0.enter();
        self.1 = None;
    }
}

fn put(api: &Api, path: &str, body: &Value) -> Result<()> {
    let api = api.with("content-type", "application/json");
    let reply = api.send(&format!("PUT /api/{path}"), &body.to_string())?;
    ensure!(reply.status < 300, "{path}: {reply:?}");
    Ok(())
}

fn properties() -> BasicProperties {
    let mut headers = FieldTable::default();
    headers.insert("small".into(), AMQPValue::ShortInt(-7));
    headers.insert("bytes".into(), AMQPValue::ByteArray(vec![0xff, 0].into()));
    BasicProperties::default()
        .with_delivery_mode(2)
        .with_priority(3)
        .with_content_type("text/plain".into())
        .with_correlation_id("request-1".into())
        .with_reply_to("replies".into())
        .with_expiration("3600000".into())
        .with_timestamp(1234)
        .with_headers(headers)
}

/// The number of entries in an array header.
fn entries(properties: &BasicProperties, header: &str) -> usize {
    let value = properties
        .headers()
        .as_ref()
        .and_then(|it| it.inner().get(header));
    value
        .and_then(AMQPValue::as_array)
        .map_or(0, |it| it.as_slice().len())
}
