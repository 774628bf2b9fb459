//! Copying messages from a stream, by a time range and the criteria of a search.

use warren_api::admin_v1 as proto;
use warren_api::admin_v1::copy_messages_request::Target;
use warren_api::admin_v1::messages_client::MessagesClient;

use super::*;

const COPY: &str = "POST queues/%2F/log/messages/copy";

/// The stream `log` has the messages a, b and c, with their payloads as routing keys.
async fn with_history() -> (Node, Client) {
    let queues = [
        queue("log", &json!({ "x-queue-type": "stream" })),
        queue("jobs", &json!({})),
        queue("small", &json!({ "x-max-length": 2 })),
    ];
    let bindings = [json!({ "source": "amq.fanout", "routing_key": "",
        "destination": "log", "destination_type": "queue" })];
    let (node, api) = start(json!({ "queues": queues, "bindings": bindings })).await;
    for (payload, tenant) in [("a", "acme"), ("b", "other"), ("c", "acme")] {
        let properties = json!({ "headers": { "tenant": tenant } });
        api.publish("amq.fanout", payload, payload, properties)
            .await;
    }
    (node, api)
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_takes_the_matches_of_a_time_range_and_leaves_the_stream_unchanged() {
    let (node, api) = with_history().await;
    let page = api.get("queues/%2F/log/messages").await;
    let stored = |at: usize| page["items"][at]["stored_at"].as_u64().expect("a time");
    for (mut body, count) in [
        (json!({ "since": stored(2) + 1 }), 0),
        (json!({ "until": stored(0) }), 0),
        (json!({ "header": "tenant", "header_value": "acme" }), 2),
        (json!({ "routing_key": "b", "since": stored(1) }), 1),
        (json!({ "from": 2, "until": stored(2) + 1 }), 1),
    ] {
        body["target"] = json!("jobs");
        let copied = api.ok(COPY, body).await;
        assert_eq!(copied["count"], count, "{copied}");
        assert_eq!(copied["next"], copied["end"], "{copied}");
    }
    let jobs = api.get("queues/%2F/jobs/messages").await;
    let copies = lines(&jobs["items"], "routing_key payload");
    assert_eq!(copies, ["a a", "c c", "b b", "c c"]);
    assert_eq!(api.payloads("log").await, ["a", "b", "c"]);
    let records = api.get("audit?action=message.copy").await;
    assert_eq!(lines(&records["items"], "user name")[0], "guest log");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_message_is_matched_and_copied_whole() {
    let (node, api) = with_history().await;
    let payload = "x".repeat(1 << 20) + "needle";
    api.publish("amq.fanout", "", &payload, json!({})).await;
    let body = json!({ "target": "jobs", "text": "needle" });
    assert_eq!(api.ok(COPY, body).await["count"], 1);
    let jobs = api.get("queues/%2F/jobs/messages").await;
    assert_eq!(jobs["items"][0]["payload_bytes"], payload.len());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_to_a_full_queue_returns_the_offset_at_which_to_continue() {
    let (node, api) = with_history().await;
    let copied = api.ok(COPY, json!({ "target": "small" })).await;
    assert_eq!(lines(&json!([copied]), "count next end"), ["2 2 3"]);
    let failure = copied["failure"].as_str().expect("is reported");
    assert!(failure.contains("offset 2"), "{failure}");
    assert_eq!(api.payloads("small").await, ["a", "b"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_to_an_exchange_that_is_bound_to_the_stream_ends() {
    let (node, api) = with_history().await;
    let mut request = proto::CopyMessagesRequest {
        vhost: "/".into(),
        stream: "log".into(),
        target: Some(Target::ToExchange(proto::TargetExchange {
            name: "amq.fanout".into(),
            routing_key: None,
        })),
        count: Some(2),
        ..Default::default()
    };
    let mut client = MessagesClient::new(node.admin().await);
    for expected in [(2, 2, 3), (1, 3, 3)] {
        let response = client.copy_messages(request.clone()).await;
        let it = response.expect("copies").into_inner();
        assert_eq!((it.count, it.next, it.end), expected);
        (request.from, request.before) = (Some(it.next), Some(it.end));
    }
    assert_eq!(api.payloads("log").await, ["a", "b", "c", "a", "b", "c"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_refuses_invalid_requests_and_needs_read_and_write_permissions() {
    let (node, api) = with_history().await;
    for (source, mut body, cause) in [
        ("small", json!({}), "is not a stream"),
        ("log", json!({ "since": "noon" }), "`since`"),
        ("log", json!({ "since": 2, "until": 1 }), "`until`"),
        ("log", json!({ "txt": "a" }), "txt"),
    ] {
        body["target"] = json!("jobs");
        let request = format!("POST queues/%2F/{source}/messages/copy");
        let reply = api.call(&request, body).await;
        assert_eq!(reply.status, 400, "{reply:?}");
        assert!(reply.body.contains(cause), "{reply:?}");
    }
    let ann = api.add_ann(&node).await;
    for (read, write) in [("", ".*"), (".*", "")] {
        let permission = json!({ "configure": "", "read": read, "write": write });
        api.ok("PUT permissions/%2F/ann", permission).await;
        let reply = ann.call(COPY, json!({ "target": "jobs" })).await;
        assert!(reply.body.contains("refused"), "{reply:?}");
    }
    assert!(api.payloads("jobs").await.is_empty());
    node.stop().await;
}
