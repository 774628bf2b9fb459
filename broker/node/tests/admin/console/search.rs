//! Searching queues and streams, and following a stream.

use warren_api::admin_v1 as proto;
use warren_api::admin_v1::queues_client::QueuesClient;

use super::*;

/// The queue `jobs` and the stream `log`, which both have the messages `one` to `four`.
async fn with_messages() -> (Node, Client) {
    let queues = [
        queue("jobs", &json!({})),
        queue("log", &json!({ "x-queue-type": "stream" })),
    ];
    let (node, api) = start(json!({ "queues": queues })).await;
    for name in ["jobs", "log"] {
        let path = format!("POST bindings/%2F/e/amq.topic/q/{name}");
        api.ok(&path, json!({ "routing_key": "#" })).await;
    }
    for (key, payload, tenant) in [
        ("eu.new", "one", "acme"),
        ("us.new", "two", "acme"),
        ("eu.paid", "three", "zenith"),
        ("us.paid", "four", "zenith"),
    ] {
        let properties = json!({ "headers": { "tenant": tenant } });
        api.publish("amq.topic", key, payload, properties).await;
    }
    (node, api)
}

async fn search(api: &Client, queue: &str, query: &str) -> Value {
    api.get(&format!("queues/%2F/{queue}/messages/search?{query}"))
        .await
}

fn payloads(found: &Value) -> String {
    lines(&found["items"], "payload").join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn queues_and_streams_are_searched_by_text_header_and_routing_key() {
    let (node, api) = with_messages().await;
    for name in ["jobs", "log"] {
        for (query, expected) in [
            ("text=O", "one two four"),
            ("text=O&truncate=1", "o t f"),
            ("header=tenant&header_value=zenith", "three four"),
            ("routing_key=eu.*", "one three"),
            ("routing_key=eu.*&text=acme", "one"),
            ("header=missing", ""),
        ] {
            let found = search(&api, name, query).await;
            assert_eq!(payloads(&found), expected, "{name} {query}");
            assert_eq!(
                lines(&json!([found]), "at_end scanned remaining"),
                ["true 4 0"]
            );
        }
        let first = search(&api, name, "text=O&limit=2").await;
        assert_eq!(first["at_end"], false);
        let rest = search(&api, name, &format!("text=O&from={}", first["next"])).await;
        assert_eq!([payloads(&first), payloads(&rest)], ["one two", "four"]);
    }
    let get = json!({ "count": 9, "ackmode": "ack_requeue_false", "encoding": "auto" });
    let taken = api.ok("POST queues/%2F/jobs/get", get).await;
    assert_eq!(lines(&taken, "redelivered"), ["false"; 4]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_is_followed_from_its_newest_messages() {
    let (node, api) = with_messages().await;
    let newest = search(&api, "log", "newest=2").await;
    assert_eq!(payloads(&newest), "three four");
    let follow = format!("newest=2&from={}", newest["next"]);
    assert_eq!(payloads(&search(&api, "log", &follow).await), "");
    for payload in ["five", "six", "seven"] {
        api.publish("amq.default", "log", payload, json!({})).await;
    }
    let later = search(&api, "log", &follow).await;
    assert_eq!(payloads(&later), "six seven");
    assert_eq!(lines(&json!([later]), "skipped next at_end"), ["1 7 true"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_call_reads_a_bounded_amount_and_the_cursor_reaches_the_rest() {
    let (node, api) = start(json!({ "queues": [queue("big", &json!({}))] })).await;
    // Each of these messages fills a page.
    let large = "x".repeat(600 << 10);
    for _ in 0..18 {
        api.publish("amq.default", "big", &large, json!({})).await;
    }
    api.publish("amq.default", "big", "needle", json!({})).await;
    let mut queues = QueuesClient::new(node.admin().await);
    let mut request = proto::SearchMessagesRequest {
        vhost: "/".to_owned(),
        name: "big".into(),
        text: Some("needle".to_owned()),
        limit: 10,
        ..Default::default()
    };
    let (mut scanned, mut ids) = (Vec::new(), Vec::new());
    loop {
        let found = queues.search_messages(request.clone()).await;
        let found = found.expect("answers").into_inner();
        scanned.push(found.scanned);
        ids.extend(found.messages.iter().map(|it| it.id));
        request.from = found.next;
        if found.at_end {
            break;
        }
    }
    assert!(
        scanned.iter().all(|it| (1..=17).contains(it)),
        "{scanned:?}"
    );
    assert_eq!((scanned.iter().sum::<u64>(), ids), (19, vec![19]));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn search_needs_the_read_permission_and_valid_criteria() {
    let (node, api) = with_messages().await;
    let ann = api.add_ann(&node).await;
    let permissions = json!({ "configure": "", "write": "", "read": "^jobs$" });
    api.ok("PUT permissions/%2F/ann", permissions).await;
    let long = format!("text={}", "x".repeat(1025));
    for (name, query, status) in [
        ("jobs", "text=one", 200),
        ("log", "text=one", 403),
        ("log", "from=99", 403),
        ("missing", "text=one", 404),
        ("jobs", "header_value=acme", 400),
        ("jobs", long.as_str(), 400),
        ("jobs", "newest=1", 400),
        ("jobs", "from=-1", 400),
        ("jobs", "from=18446744073709551615&limit=99999999999", 200),
        ("jobs", "queue_id=0", 409),
    ] {
        let request = format!("GET queues/%2F/{name}/messages/search?{query}");
        assert_eq!(ann.status(&request).await, status, "{request}");
    }
    node.stop().await;
}
