//! Muting problems through the HTTP API.

use super::*;

async fn found(api: &Client, list: &str) -> Vec<String> {
    let mut found = lines(&api.get("problems").await[list], "kind name");
    found.retain(|it| it.starts_with("no-consumers"));
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn mute_hides_a_problem_until_it_is_deleted_and_both_are_audited() {
    let (node, api) = start(json!({ "queues": [queue("archive", &json!({}))] })).await;
    api.publish("amq.default", "archive", "", json!({})).await;
    let problem = ["no-consumers archive"];
    eventually("the queue is reported", async || {
        found(&api, "items").await == problem
    })
    .await;

    let wanted = json!({ "kind": "no-consumers", "name": "archive", "reason": "kept on purpose" });
    let mute = api.ok("POST vhosts/%2F/mutes", wanted).await;
    assert!(found(&api, "items").await.is_empty());
    assert_eq!(found(&api, "muted").await, problem);
    assert_eq!(
        lines(&api.get("mutes").await, "vhost name user reason"),
        ["/ archive guest kept on purpose"]
    );
    assert_eq!(api.add_ann(&node).await.get("mutes").await, json!([]));

    let path = format!("DELETE vhosts/%2F/mutes/{}", mute["id"].as_str().unwrap());
    assert_eq!(
        [api.status(&path).await, api.status(&path).await],
        [204, 404]
    );
    assert_eq!(found(&api, "items").await, problem);
    eventually("both changes are in the audit log", async || {
        lines(&api.get("audit?action=mute").await["items"], "action")
            == ["mute.delete", "mute.create"]
    })
    .await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_sees_neither_the_author_nor_the_reason_of_a_mute_for_all_vhosts() {
    let (node, api) = start(json!({ "queues": [queue("archive", &json!({}))] })).await;
    api.publish("amq.default", "archive", "", json!({})).await;
    let wanted = json!({ "kind": "no-consumers", "reason": "private" });
    api.ok("POST mutes", wanted).await;
    let ann = api.add_ann(&node).await;
    let permission = json!({ "configure": "", "write": "", "read": "" });
    api.ok("PUT permissions/%2F/ann", permission).await;
    eventually("the muted problem is listed", async || {
        found(&ann, "muted").await == ["no-consumers archive"]
    })
    .await;
    for (client, user, reason) in [(&api, "guest", "private"), (&ann, "", "")] {
        let problems = client.get("problems").await;
        let mute = &problems["muted"][0]["mute"];
        assert_eq!(mute["user"], user);
        assert_eq!(mute["reason"], reason);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_mutes_are_refused() {
    let (node, api) = start(json!({ "queues": [] })).await;
    for body in [
        json!({}),
        json!({ "kind": "no-leader" }),
        json!({ "kind": "no-consumers", "seconds": -1 }),
        json!({ "kind": "no-consumers", "vhost": "/" }),
        json!({ "kind": "no-consumers", "reason": "x".repeat(2000) }),
    ] {
        let reply = api.call("POST mutes", body).await;
        assert_eq!(reply.status, 400, "{reply:?}");
    }
    assert_eq!(api.get("mutes").await, json!([]));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_list_shows_the_most_urgent_problem_of_every_queue_unless_it_is_muted() {
    let names = Vec::from_iter((0..25).map(|it| format!("q{it}")));
    let limit = json!({ "x-max-length": 1 });
    let queues = Vec::from_iter(names.iter().map(|it| queue(it, &limit)));
    let (node, api) = start(json!({ "queues": queues })).await;
    for name in names.iter().chain(&names) {
        api.publish("amq.default", name, "", json!({})).await;
    }
    let all_have = async |kind: Value| {
        let list = api.get("queues").await;
        (0..names.len()).all(|at| list[at]["problem"]["kind"] == kind)
    };
    for kind in ["messages-discarded", "no-consumers"] {
        eventually(kind, async || all_have(json!(kind)).await).await;
        api.ok("POST mutes", json!({ "kind": kind })).await;
    }
    assert!(all_have(Value::Null).await);
    node.stop().await;
}
