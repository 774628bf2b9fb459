//! The routing tester, effective settings, problems, search and the audit log.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn routing_tester_agrees_with_a_real_publish() {
    let names = ["eu", "gold", "rest"];
    let (node, api) = start(json!({ "queues": names.map(|it| queue(it, &json!({}))) })).await;
    let exchange = json!({ "type": "topic", "arguments": { "alternate-exchange": "amq.fanout" } });
    api.ok("PUT exchanges/%2F/x", exchange).await;
    for (ends, binding) in [
        ("x/q/eu", json!({ "routing_key": "*.eu" })),
        ("x/q/eu", json!({ "routing_key": "*.uk" })),
        ("x/e/amq.match", json!({ "routing_key": "order.#" })),
        ("amq.match/q/gold", json!({ "arguments": { "tier": 1 } })),
        ("amq.fanout/q/rest", json!({})),
        ("amq.fanout/e/x", json!({})),
    ] {
        api.ok(&format!("POST bindings/%2F/e/{ends}"), binding)
            .await;
    }
    for (exchange, key, steps) in [
        ("x", "order.eu", "eu binding,amq.match binding,gold binding"),
        ("x", "other", "amq.fanout alternate,rest binding,x binding"),
        ("amq.default", "eu", "eu default"),
        ("amq.direct", "nowhere", ""),
    ] {
        let test = json!({ "routing_key": key, "headers": { "tier": 1 } });
        let result = api
            .ok(
                &format!("POST exchanges/%2F/{exchange}/route"),
                test.clone(),
            )
            .await;
        assert_eq!(lines(&result["steps"], "destination via").join(","), steps);
        api.publish(exchange, key, key, test).await;
        let mut reached = Vec::new();
        for name in names {
            reached.extend(
                api.payloads(name)
                    .await
                    .iter()
                    .filter(|it| *it == key)
                    .map(|_| name),
            );
        }
        assert_eq!(result["queues"], json!(reached));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_name_the_source_that_applies() {
    let arguments = json!({ "x-message-ttl": 5, "x-max-length": 30, "x-queue-mode": "lazy" });
    let (node, api) = start(json!({ "queues": [queue("q", &arguments)] })).await;
    for (path, definition) in [
        (
            "policies/%2F/p",
            json!({ "message-ttl": 9, "max-length": 20, "max-length-bytes": 7 }),
        ),
        ("operator-policies/%2F/o", json!({ "max-length": 10 })),
    ] {
        let policy = json!({ "pattern": "q", "apply-to": "queues", "definition": definition });
        api.ok(&format!("PUT {path}"), policy).await;
    }
    let settings = api.get("queues/%2F/q/settings").await;
    assert_eq!(
        lines(&settings, "key value source policy")[..5],
        [
            "max-length 10 operator_policy o",
            "max-length-bytes 7 policy p",
            "message-ttl 5 argument null",
            "overflow drop-head default null",
            "queue-mode null default null",
        ]
    );
    assert_eq!(
        lines(&settings[0]["overridden"], "value source"),
        ["30 argument", "20 policy"]
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_say_that_dead_letters_move_exactly_once() {
    let arguments = json!({ "x-queue-type": "quorum", "x-dead-letter-exchange": "" });
    let (node, api) = start(json!({ "queues": [queue("q", &arguments)] })).await;
    let settings = lines(&api.get("queues/%2F/q/settings").await, "key value");
    assert!(settings.contains(&"dead-letter-strategy exactly-once".to_owned()));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn problems_and_search_cover_only_visible_objects() {
    let queues = [
        queue(
            "full",
            &json!({ "x-max-length": 1, "x-overflow": "reject-publish" }),
        ),
        queue(
            "retry",
            &json!({ "x-message-ttl": 3_600_000, "x-dead-letter-exchange": "" }),
        ),
        queue("Annual", &json!({})),
    ];
    let (node, api) = start(json!({ "queues": queues })).await;
    for name in ["retry", "full", "Annual"] {
        api.publish("amq.default", name, "", json!({})).await;
    }
    eventually("both queues are reported", async || {
        let mut found = lines(&api.get("problems").await["items"], "object kind name");
        found.retain(|it| it.starts_with("queue"));
        found == ["queue queue-full full", "queue no-consumers Annual"]
    })
    .await;
    let ann = api.add_ann(&node).await;
    assert_eq!(
        lines(&api.get("search?q=aNN").await["items"], "kind name")[..2],
        ["queue Annual", "user ann"]
    );
    for path in ["problems", "search?q="] {
        assert_eq!(ann.get(path).await["items"], json!([]));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_pages_neither_skip_nor_repeat_records_of_one_millisecond() {
    let queues = ["a", "b", "c", "d", "e"].map(|it| queue(it, &json!({})));
    let (node, api) = start(json!({ "queues": queues })).await;
    let (mut names, mut cursor) = (Vec::new(), Some(String::new()));
    while let Some(query) = cursor {
        let page = api
            .get(&format!("audit?action=queue.create&limit=2{query}"))
            .await;
        names.push(lines(&page["items"], "name").concat());
        cursor = page["next"].as_str().map(|it| format!("&cursor={it}"));
    }
    assert_eq!(names, ["ed", "cb", "a"]);
    assert_eq!(api.status("GET audit?cursor=1-2").await, 400);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_message_that_matches_no_queue_is_a_problem_of_its_exchange() {
    let (node, api) = start(json!({})).await;
    let arguments = json!({ "x-delayed-type": "direct" });
    let exchange = json!({ "type": "x-delayed-message", "durable": true, "arguments": arguments });
    api.ok("PUT exchanges/%2F/later", exchange).await;
    let message = json!({
        "properties": { "headers": { "x-delay": 1 } },
        "routing_key": "k", "payload": "", "payload_encoding": "string",
    });
    api.ok("POST exchanges/%2F/later/publish", message).await;
    eventually("the exchange is reported", async || {
        let found = lines(&api.get("problems").await["items"], "kind name");
        found.contains(&"unroutable-publishes later".into())
    })
    .await;
    node.stop().await;
}
