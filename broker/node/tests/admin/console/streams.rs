//! Browsing a stream, and managing its stored offsets.

use warren_api::admin_v1 as proto;
use warren_api::admin_v1::queues_client::QueuesClient;

use super::*;

const OFFSETS: &str = "queues/%2F/log/offsets";

async fn with_stream() -> (Node, Client) {
    let queues = [
        queue("log", &json!({ "x-queue-type": "stream" })),
        queue("jobs", &json!({})),
    ];
    let (node, api) = start(json!({ "queues": queues })).await;
    for payload in ["a", "b", "c"] {
        api.publish("amq.default", "log", payload, json!({})).await;
    }
    (node, api)
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_is_browsed_by_offset_or_time_and_keeps_its_messages() {
    let (node, api) = with_stream().await;
    let page = api.get("queues/%2F/log/messages?from=1").await;
    assert_eq!(lines(&page["items"], "id payload"), ["1 b", "2 c"]);
    let last = page["items"][1]["stored_at"].as_u64().expect("a time");
    for (at, offset) in [(0, 0), (last + 1, 3)] {
        assert_eq!(
            api.get(&format!("{OFFSETS}?at={at}")).await["offset_at"],
            offset
        );
    }
    for (request, body) in [
        ("POST queues/%2F/log/messages/discard", json!({ "to": 9 })),
        (
            "POST queues/%2F/log/messages/replay",
            json!({ "to": 9, "target": "jobs" }),
        ),
        ("DELETE queues/%2F/log/contents", json!({})),
    ] {
        assert_eq!(api.call(request, body).await.status, 400, "{request}");
    }
    assert_eq!(api.payloads("log").await, ["a", "b", "c"]);
    assert!(api.payloads("jobs").await.is_empty());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_offsets_are_set_listed_and_deleted_through_both_apis() {
    let (node, api) = with_stream().await;
    api.ok(&format!("PUT {OFFSETS}/billing"), json!({ "offset": 1 }))
        .await;
    let mut queues = QueuesClient::new(node.admin().await);
    let (vhost, name) = ("/".to_owned(), bytes::Bytes::from("log"));
    let set = proto::SetStreamOffsetRequest {
        vhost: vhost.clone(),
        name: name.clone(),
        consumer: "audit".into(),
        offset: Some(3),
    };
    queues.set_stream_offset(set).await.expect("stored");
    let found = api.get(OFFSETS).await;
    assert_eq!(
        lines(&found["consumers"], "name offset lag"),
        ["audit 3 0", "billing 1 2"]
    );
    eventually("the queue shows the lag", async || {
        api.get("queues/%2F/log").await["max_offset_lag"] == 2
    })
    .await;
    assert_eq!(api.status(&format!("DELETE {OFFSETS}/billing")).await, 204);
    let listed = queues
        .list_stream_offsets(proto::ListStreamOffsetsRequest { vhost, name })
        .await;
    let listed = listed.expect("listed").into_inner();
    assert_eq!((listed.next_offset, listed.consumers.len()), (3, 1));
    assert_eq!(api.status("GET queues/%2F/jobs/offsets").await, 400);
    node.stop().await;
}
