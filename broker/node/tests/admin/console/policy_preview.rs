//! Previews of policy changes, and the discards of a queue.

use warren_api::admin_v1 as proto;
use warren_api::admin_v1::policies_client::PoliciesClient;

use super::operations::cluster;
use super::*;

const PREVIEW: &str = "POST policies/%2F/short/preview";

fn limit(pattern: &str, messages: u64) -> Value {
    json!({ "pattern": pattern, "definition": { "max-length": messages } })
}

async fn fill(api: &Client, queue: &str, messages: usize) {
    for _ in 0..messages {
        api.publish("amq.default", queue, "body", json!({})).await;
    }
}

async fn discards(api: &Client, queue: &str) -> Vec<String> {
    let found = api.get(&format!("queues/%2F/{queue}")).await;
    lines(&found["discards"]["reasons"], "reason messages")
}

#[tokio::test(flavor = "multi_thread")]
async fn preview_changes_nothing_and_predicts_what_the_policy_then_discards() {
    let keeps = json!({ "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead" });
    let plain = json!({});
    let queues = [
        queue("analytics", &plain),
        queue("orders", &keeps),
        queue("dead", &plain),
    ];
    let (node, api) = start(json!({ "queues": queues })).await;
    // A test node does not run this task, which applies policies to existing queues.
    tokio::spawn(warren_runtime::tasks::cleanup::serve(node.broker.clone()));
    fill(&api, "analytics", 7).await;
    fill(&api, "orders", 3).await;

    let preview = api.ok(PREVIEW, limit("s", 2)).await;
    assert_eq!(
        lines(
            &preview["queues"],
            "name messages_ready dropped dead_lettered"
        ),
        ["analytics 7 5 0", "orders 3 0 1"]
    );
    let settings = &preview["queues"][0]["settings"];
    assert_eq!(lines(settings, "key before after"), ["max-length null 2"]);
    let short = api.ok(&format!("{PREVIEW}?limit=0"), limit("s", 2)).await;
    assert_eq!(
        lines(&json!([short]), "applies dropped dead_lettered queues"),
        ["2 5 1 []"]
    );
    assert_eq!(api.get("policies").await, json!([]));
    assert_eq!(api.payloads("analytics").await.len(), 7);

    api.ok("PUT policies/%2F/short", limit("s", 2)).await;
    eventually("the prediction comes true", async || {
        discards(&api, "analytics").await == ["maxlen 5"] && api.payloads("dead").await.len() == 1
    })
    .await;
    assert!(discards(&api, "orders").await.is_empty());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_policy_previews_the_policy_that_takes_over() {
    let (node, api) = start(json!({ "queues": [queue("jobs", &json!({}))] })).await;
    let generous = json!({ "pattern": "jobs", "priority": 1, "definition": { "max-length": 99 } });
    api.ok("PUT policies/%2F/generous", generous).await;
    api.ok("PUT policies/%2F/short", limit("", 1)).await;
    fill(&api, "jobs", 4).await;
    let preview = api.get("policies/%2F/generous/deletion-preview").await;
    assert_eq!(
        lines(
            &preview["queues"],
            "relation policy_before policy_after dropped"
        ),
        ["released generous short 3"]
    );
    let request = proto::PreviewPolicyRequest {
        policy: Some(proto::Policy {
            vhost: "/".to_owned(),
            name: "generous".to_owned(),
            ..Default::default()
        }),
        clear: true,
        limit: None,
    };
    let mut policies = PoliciesClient::new(node.admin().await);
    let preview = policies.preview_policy(request).await.expect("answers");
    assert_eq!(preview.into_inner().dropped, 3);
    assert_eq!(api.payloads("jobs").await.len(), 4);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_is_previewed_and_invalid_policies_are_refused() {
    let stream = queue("log", &json!({ "x-queue-type": "stream" }));
    let (node, api) = start(json!({ "queues": [stream] })).await;
    fill(&api, "log", 3).await;
    let policy = |definition: Value| json!({ "pattern": "log", "definition": definition });
    let keeps_all = api.ok(PREVIEW, policy(json!({ "max-age": "1D" }))).await;
    assert_eq!(lines(&keeps_all["queues"], "name dropped"), ["log 0"]);
    eventually("all messages are older than a second", async || {
        api.ok(PREVIEW, policy(json!({ "max-age": "1s" }))).await["dropped"] == 3
    })
    .await;
    assert_eq!(api.payloads("log").await.len(), 3);

    for invalid in [limit("(", 1), policy(json!({ "max-lenght": 1 })), json!({})] {
        assert_eq!(api.call(PREVIEW, invalid).await.status, 400);
    }
    assert_eq!(
        api.status("GET policies/%2F/missing/deletion-preview")
            .await,
        404
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn discards_are_the_same_on_every_node_and_incomplete_without_a_node() {
    let (mut nodes, apis) = cluster().await;
    let limited = queue("small", &json!({ "x-max-length": 1 }));
    apis[0].ok("PUT queues/%2F/small", limited).await;
    fill(&apis[0], "small", 3).await;
    let is_complete =
        async |api: &Client| api.get("queues/%2F/small").await["discards"]["complete"] == true;
    for api in &apis {
        eventually("the node shows the discards", async || {
            discards(api, "small").await == ["maxlen 2"] && is_complete(api).await
        })
        .await;
    }
    nodes.remove(2).stop().await;
    eventually("the counts are incomplete", async || {
        !is_complete(&apis[0]).await
    })
    .await;
    for node in nodes {
        node.stop().await;
    }
}
