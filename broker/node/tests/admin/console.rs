//! The HTTP routes that the web console uses.

mod browsing;
mod consumers;
mod devices;
mod groups;
mod inspection;
mod mutes;
mod operations;
mod policy_preview;
mod quotas;
mod search;
mod security;
mod stream_clients;
mod stream_copy;
mod streams;

use serde_json::{Value, json};
use warren_runtime::ports::Service;

use crate::Node;
use crate::http_client::Client;
use crate::nodes::{eventually, nodes};

async fn anonymous(node: &Node) -> Client {
    node.broker.begin_serving(8);
    Client::of(&node.broker, Service::Http)
        .await
        .with_header("x-warren-console", "1")
}

/// A node with these definitions in `/`, and a client that is logged in as its administrator.
async fn start(definitions: Value) -> (Node, Client) {
    let node = Node::start(|_| {}).await;
    let api = anonymous(&node).await.with_login("guest", "guest");
    let report = api.ok("POST imports?vhost=%2F", definitions).await;
    assert_eq!(report["blocked"], json!([]));
    (node, api)
}

fn queue(name: &str, arguments: &Value) -> Value {
    json!({ "name": name, "durable": true, "auto_delete": false, "arguments": arguments })
}

/// The given fields of each item, as one line per item.
fn lines(items: &Value, fields: &str) -> Vec<String> {
    let text = |it: &Value| it.as_str().map_or_else(|| it.to_string(), str::to_owned);
    let line = |item: &Value| Vec::from_iter(fields.split(' ').map(|it| text(&item[it]))).join(" ");
    items.as_array().expect("a list").iter().map(line).collect()
}

impl Client {
    /// `request` is a method and a path below `/api/`.
    async fn call(&self, request: &str, body: Value) -> crate::http_client::Reply {
        let (method, path) = request.split_once(' ').expect("has a method");
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        self.send(method, &format!("/api/{path}"), &body).await
    }

    async fn status(&self, request: &str) -> u16 {
        self.call(request, Value::Null).await.status
    }

    async fn ok(&self, request: &str, body: Value) -> Value {
        let reply = self.call(request, body).await;
        assert!(reply.status < 300, "{request}: {reply:?}");
        reply.json()
    }

    async fn get(&self, path: &str) -> Value {
        self.ok(&format!("GET {path}"), Value::Null).await
    }

    async fn publish(&self, exchange: &str, key: &str, payload: &str, properties: Value) {
        let message = json!({
            "routing_key": key, "properties": properties,
            "payload": payload, "payload_encoding": "string",
        });
        self.ok(&format!("POST exchanges/%2F/{exchange}/publish"), message)
            .await;
    }

    async fn payloads(&self, queue: &str) -> Vec<String> {
        lines(
            &self.get(&format!("queues/%2F/{queue}/messages")).await["items"],
            "payload",
        )
    }

    /// Creates the management user `ann`, who has no permissions.
    async fn add_ann(&self, node: &Node) -> Self {
        self.ok(
            "PUT users/ann",
            json!({ "password": "ann", "tags": "management" }),
        )
        .await;
        anonymous(node).await.with_login("ann", "ann")
    }

    /// Logs in a user whose password is its name, and returns the cookie.
    async fn log_in(&self, user: &str) -> String {
        let reply = self
            .call(
                "POST session",
                json!({ "username": user, "password": user }),
            )
            .await;
        let cookie = reply.header("set-cookie").expect(&reply.body);
        assert!(cookie.ends_with("HttpOnly; SameSite=Strict"), "{cookie}");
        cookie.split(';').next().expect("has a value").to_owned()
    }
}
