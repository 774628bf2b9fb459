//! Tests the HTTP fields and metrics that autoscalers, alerts and provisioning scripts use.

use serde_json::{Value, json};

use super::nodes::eventually;
use super::{Config, Node, transfers};
use crate::http_client::Client;
use warren_runtime::ports::Service;

struct Api {
    node: Node,
    client: Client,
}

impl Api {
    async fn start(change: impl FnOnce(&mut Config), queues: Value) -> Self {
        let node = transfers::start(change, queues, json!({})).await;
        let client = Client::of(&node.broker, Service::Http)
            .await
            .with_login("guest", "guest");
        Self { node, client }
    }

    async fn get(&self, path: &str) -> Value {
        let reply = self.client.send("GET", &format!("/api/{path}"), "").await;
        assert_eq!(reply.status, 200, "{path}: {}", reply.body);
        reply.json()
    }

    async fn until(&self, path: &str, field: &str, test: impl Fn(&Value) -> bool) {
        eventually(field, async || {
            self.get(path).await.pointer(field).is_some_and(&test)
        })
        .await;
    }

    async fn publish(&self, exchange: &str, key: &str, properties: Value) {
        let body = json!({ "properties": properties, "routing_key": key,
            "payload": "", "payload_encoding": "string" });
        let path = format!("/api/exchanges/%2F/{exchange}/publish");
        self.client.send("POST", &path, &body.to_string()).await;
    }

    /// The properties of all messages in the queue `q`, which are requeued.
    async fn peek(&self) -> Vec<Value> {
        let body = r#"{"count":9,"ackmode":"ack_requeue_true","encoding":"auto"}"#;
        let all = self
            .client
            .send("POST", "/api/queues/%2F/q/get", body)
            .await
            .json();
        all.as_array()
            .expect("a list")
            .iter()
            .map(|it| it["properties"].clone())
            .collect()
    }

    async fn assert_metric(&self, path: &str, line: &str) {
        let client = Client::of(&self.node.broker, Service::Metrics).await;
        let text = client.send("GET", path, "").await.body;
        assert!(text.lines().any(|it| it == line), "{line}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_messages_count_at_their_exchange_and_are_no_backlog() {
    let api = Api::start(|_| {}, json!({})).await;
    let body = r#"{"type":"x-delayed-message","arguments":{"x-delayed-type":"fanout"}}"#;
    api.client
        .send("PUT", "/api/exchanges/%2F/late", body)
        .await;
    api.publish("late", "", json!({ "headers": { "x-delay": 3_600_000 } }))
        .await;
    api.until("exchanges/%2F/late", "/messages_delayed", |it| it == 1)
        .await;
    let listed = api.get("exchanges?page=1&name=late").await;
    assert_eq!(listed["items"][0]["messages_delayed"], 1);
    assert_eq!(api.get("queues").await, json!([]));
    assert_eq!(api.get("bindings").await, json!([]));
    assert_eq!(api.get("vhosts/%2F").await["messages"], 0);
    assert_eq!(api.get("overview").await["object_totals"]["queues"], 0);
    assert_eq!(api.get("queues/%2F/amq.delayed.late").await["messages"], 1);
    for line in [
        "rabbitmq_queue_messages 0",
        "rabbitmq_queues 0",
        "warren_messages_delayed 1",
    ] {
        api.assert_metric("/metrics", line).await;
    }
    api.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_shows_head_timestamp_refused_publishes_and_idle_time() {
    let full = |overflow| {
        json!({ "x-max-length": 2, "x-overflow": overflow,
        "x-dead-letter-exchange": "amq.fanout" })
    };
    let queues = json!({ "a": full("reject-publish"), "b": full("reject-publish-dlx") });
    let api = Api::start(|_| {}, queues).await;
    for queue in ["a", "b"] {
        for timestamp in 70..75 {
            api.publish("amq.default", queue, json!({ "timestamp": timestamp }))
                .await;
        }
        let path = format!("queues/%2F/{queue}");
        api.until(&path, "/head_message_timestamp", |it| it == 70)
            .await;
        api.until(&path, "/message_stats/publish", |it| it == 5)
            .await;
    }
    let name = "rabbitmq_queue_head_message_timestamp";
    api.assert_metric("/metrics", &format!("{name} 70")).await;
    let line = format!(r#"{name}{{vhost="/",queue="a"}} 70"#);
    api.assert_metric("/metrics/per-object", &line).await;
    api.until("queues/%2F/a", "/idle_since", Value::is_string)
        .await;
    eventually("refused publishes are traffic", async || {
        api.publish("amq.default", "a", json!({})).await;
        let queue = api.get("queues/%2F/a").await;
        let rate = queue["message_stats"]["publish_details"]["rate"].as_f64();
        rate > Some(0.0) && queue["idle_since"].is_null()
    })
    .await;
    api.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interceptors_add_missing_values_and_overwrite_only_if_configured() {
    for overwrite in [false, true] {
        let change = |config: &mut Config| {
            config.channels.timestamp_interceptor = Some(overwrite);
            config.channels.routing_node_interceptor = Some(overwrite);
        };
        let api = Api::start(change, json!({ "q": {} })).await;
        let headers = json!({ "timestamp_in_ms": 7000, "x-routed-by": "me", "other": 1 });
        for properties in [json!({}), json!({ "timestamp": 7, "headers": headers })] {
            api.publish("amq.default", "q", properties).await;
        }
        let messages = api.peek().await;
        assert_eq!(messages[1]["headers"]["other"], 1);
        for (it, is_stamped) in messages.iter().zip([true, overwrite]) {
            let millis = it["headers"]["timestamp_in_ms"].as_u64().expect("is set");
            assert_eq!(it["timestamp"], millis / 1000);
            let is_ours = it["headers"]["x-routed-by"] == api.node.broker.config().node_name;
            assert_eq!([millis > 7000, is_ours], [is_stamped; 2]);
        }
        api.node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn inspecting_a_message_does_not_count_towards_its_delivery_limit() {
    let queues = json!({ "q": { "x-queue-type": "quorum", "x-delivery-limit": 0 } });
    let api = Api::start(|it| it.channels.delivery_limit_counts_nack = true, queues).await;
    api.publish("amq.default", "q", json!({})).await;
    assert_eq!((api.peek().await.len(), api.peek().await.len()), (1, 1));
    api.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_of_tools_for_older_versions_are_answered() {
    let api = Api::start(|_| {}, json!({ "q": {} })).await;
    assert_eq!(
        api.get("queues/%2F/no/bindings").await[0]["destination"],
        "no"
    );
    for end in ["source", "destination"] {
        assert_eq!(
            api.get(&format!("exchanges/%2F/no/bindings/{end}")).await,
            json!([])
        );
    }
    let node = api.node.broker.config().node_name.clone();
    let memory = api.get(&format!("nodes/{node}/memory")).await;
    assert!(memory["memory"]["total"]["erlang"].as_u64() > Some(0));
    let names = "billing.invoices.created.retry%7C".repeat(30);
    let found = api
        .get(&format!("queues?page=1&use_regex=true&name={names}q"))
        .await;
    assert_eq!(found["item_count"], 1);
    let mirrored = r#"{"pattern":"","definition":{"ha-mode":"nodes","ha-params":["a"]}}"#;
    for (method, path, body, status) in [
        ("GET", "/api/queues?page=1&use_regex=true&name=*", "", 400),
        ("PUT", "/api/feature-flags/rabbitmq_4.3.0/enable", "", 204),
        ("PUT", "/api/policies/%2F/ha", mirrored, 201),
    ] {
        let reply = api.client.send(method, path, body).await;
        assert_eq!(reply.status, status, "{path}: {}", reply.body);
    }
    assert_eq!(
        api.get("policies/%2F/ha").await["definition"]["ha-mode"],
        "nodes"
    );
    let check = async |name| {
        let path = format!("/api/health/checks/node-is-{name}-critical");
        api.client.send("GET", &path, "").await.body
    };
    assert_eq!(check("mirror-sync").await, check("quorum").await);
    api.node.stop().await;
}
