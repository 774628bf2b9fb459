//! Browsing, replaying and discarding messages.

use super::*;

const REPLAY: &str = "POST queues/%2F/dead/messages/replay";
const DISCARD: &str = "POST queues/%2F/dead/messages/discard";

async fn take(api: &Client, queue: &str, mode: &str) -> Value {
    let get = json!({ "count": 10, "ackmode": mode, "encoding": "auto" });
    api.ok(&format!("POST queues/%2F/{queue}/get"), get).await
}

/// The queue `dead` has the rejected messages `a`, `bé` and `c` and the expired `d`, from `jobs`.
async fn with_dead_letters() -> (Node, Client) {
    let arguments = json!({ "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead" });
    let queues = [queue("jobs", &arguments), queue("dead", &json!({}))];
    let (node, api) = start(json!({ "queues": queues })).await;
    for payload in ["a", "bé", "c"] {
        api.publish(
            "amq.default",
            "jobs",
            payload,
            json!({ "user_id": "guest" }),
        )
        .await;
    }
    take(&api, "jobs", "reject_requeue_false").await;
    api.publish("amq.default", "jobs", "d", json!({ "expiration": "0" }))
        .await;
    eventually("all are dead-lettered", async || {
        api.payloads("dead").await.len() == 4
    })
    .await;
    (node, api)
}

#[tokio::test(flavor = "multi_thread")]
async fn browsing_neither_consumes_nor_reorders_nor_marks_messages() {
    let (node, api) = with_dead_letters().await;
    let page = api
        .get("queues/%2F/dead/messages?limit=2&truncate=2&reason=rejected")
        .await;
    assert_eq!(
        lines(&page["items"], "payload truncated"),
        ["a false", "b true"]
    );
    assert_eq!(page["next"], 3);
    let taken = take(&api, "dead", "ack_requeue_false").await;
    assert_eq!(
        lines(&taken, "payload redelivered"),
        ["a false", "bé false", "c false", "d false"]
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_grouped_replayed_and_discarded() {
    let (node, api) = with_dead_letters().await;
    let found = api.get("queues/%2F/dead/dead-letters").await;
    assert_eq!(
        lines(&found["groups"], "reason source count first_id last_id"),
        ["expired jobs 1 4 4", "rejected jobs 3 1 3"]
    );
    for (selection, status) in [
        (json!({}), 400),
        (json!({ "to": 9, "target": "jobs" }), 400),
        (json!({ "to": 9, "reson": "expired" }), 400),
        (json!({ "to": 9, "queue_id": "0" }), 409),
    ] {
        assert_eq!(api.call(DISCARD, selection).await.status, status);
    }
    assert_eq!(
        api.ok(DISCARD, json!({ "ids": [1, 99] })).await,
        json!({ "count": 1 })
    );
    let group = json!({ "reason": "rejected", "to": 9, "queue_id": found["queue_id"] });
    assert_eq!(api.ok(REPLAY, group).await, json!({ "count": 2 }));
    assert_eq!(api.payloads("jobs").await, ["bé", "c"]);
    assert_eq!(api.payloads("dead").await, ["d"]);
    eventually("only the discard is counted", async || {
        let dead = api.get("queues/%2F/dead").await;
        dead["messages_ready"] == 1
            && lines(&dead["discards"]["reasons"], "reason messages") == ["purged 1"]
    })
    .await;
    let records = api.get("audit?action=message.replay").await;
    assert_eq!(lines(&records["items"], "user name"), ["guest dead"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_replay_keeps_every_unconfirmed_message() {
    let (node, api) = with_dead_letters().await;
    let limit = json!({ "x-max-length": 1, "x-overflow": "reject-publish" });
    api.ok("PUT queues/%2F/small", queue("small", &limit)).await;
    let ann = api.add_ann(&node).await;
    api.ok(
        "PUT permissions/%2F/ann",
        json!({ "configure": "", "write": "", "read": "dead" }),
    )
    .await;
    assert_eq!(ann.status("GET queues/%2F/jobs/messages").await, 403);
    for (client, target, count) in [
        (&ann, "jobs", 0),
        (&api, "missing", 0),
        (&api, "dead", 0),
        (&api, "small", 1),
    ] {
        let outcome = client
            .ok(REPLAY, json!({ "to": 9, "target": target }))
            .await;
        assert!(
            outcome["count"] == count && outcome["failure"].is_string(),
            "{outcome}"
        );
    }
    assert_eq!(api.payloads("small").await, ["a"]);
    assert_eq!(api.payloads("dead").await, ["bé", "c", "d"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_administrator_can_cancel_delayed_messages() {
    let (node, api) = start(json!({ "queues": [] })).await;
    let arguments = json!({ "x-delayed-type": "direct" });
    let exchange = json!({ "type": "x-delayed-message", "arguments": arguments });
    api.ok("PUT exchanges/%2F/later", exchange).await;
    for payload in ["a", "b"] {
        api.publish(
            "later",
            "",
            payload,
            json!({ "headers": { "x-delay": 3_600_000 } }),
        )
        .await;
    }
    assert_eq!(
        lines(&api.get("delayed").await, "name exchange"),
        ["amq.delayed.later later"]
    );
    let ann = api.add_ann(&node).await;
    api.ok(
        "PUT permissions/%2F/ann",
        json!({ "configure": "", "write": "", "read": ".*" }),
    )
    .await;
    let cancel = "POST queues/%2F/amq.delayed.later/messages/discard";
    assert_eq!(ann.call(cancel, json!({ "ids": [2] })).await.status, 403);
    api.ok("PUT queues/%2F/park", json!({ "durable": true }))
        .await;
    assert_eq!(api.status("DELETE permissions/%2F/guest").await, 204);
    let moved = api
        .ok(
            &cancel.replace("discard", "replay"),
            json!({ "to": 9, "target": "park" }),
        )
        .await;
    assert_eq!(moved["count"], 0, "a move needs the write permission");
    api.ok(cancel, json!({ "ids": [1] })).await;
    assert_eq!(api.payloads("amq.delayed.later").await, ["b"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replayed_message_keeps_its_address_and_can_be_dead_lettered_again() {
    let arguments = json!({ "x-dead-letter-exchange": "amq.direct" });
    let queues = [queue("jobs", &arguments), queue("dead", &json!({}))];
    let (node, api) = start(json!({ "queues": queues })).await;
    for ends in ["amq.topic/q/jobs", "amq.direct/q/dead"] {
        api.ok(
            &format!("POST bindings/%2F/e/{ends}"),
            json!({ "routing_key": "order" }),
        )
        .await;
    }
    let ann = api.add_ann(&node).await;
    api.ok(
        "PUT permissions/%2F/ann",
        json!({ "configure": "", "write": "amq.default", "read": "dead" }),
    )
    .await;
    api.publish("amq.topic", "order", "a", json!({})).await;
    for _ in 0..2 {
        let taken = take(&api, "jobs", "reject_requeue_false").await;
        assert_eq!(lines(&taken, "exchange routing_key"), ["amq.topic order"]);
        eventually("it is dead-lettered", async || {
            api.payloads("dead").await == ["a"]
        })
        .await;
        assert_eq!(ann.ok(REPLAY, json!({ "to": 9 })).await["count"], 0);
        // Concurrent replays must produce only one copy.
        let replay = || api.ok(REPLAY, json!({ "to": 9 }));
        tokio::join!(replay(), replay(), replay());
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_stops_before_the_target_would_drop_messages() {
    let (node, api) = with_dead_letters().await;
    for (name, limit, kept) in [
        ("few", json!({ "x-max-length": 1 }), "a"),
        ("tiny", json!({ "x-max-length-bytes": 3 }), "bé"),
    ] {
        api.ok(&format!("PUT queues/%2F/{name}"), queue(name, &limit))
            .await;
        for _ in 0..2 {
            let outcome = api.ok(REPLAY, json!({ "to": 9, "target": name })).await;
            assert!(outcome["failure"].is_string(), "{outcome}");
            assert_eq!(api.payloads(name).await, [kept]);
        }
    }
    assert_eq!(api.payloads("dead").await, ["c", "d"]);
    node.stop().await;
}
