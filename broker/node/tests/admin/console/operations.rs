//! Sessions, messages, backups and membership changes on three nodes.

use super::*;

/// Three nodes, and for each a client. All clients use one session.
pub(super) async fn cluster() -> (Vec<Node>, Vec<Client>) {
    let (nodes, mut clients) = (nodes(3).await, Vec::new());
    let definitions = json!({
        "users": [{ "name": "op", "password": "op", "tags": ["administrator"] }],
        "permissions": [{ "user": "op", "vhost": "/", "configure": ".", "write": ".", "read": "." }]
    });
    nodes[0]
        .import(definitions.to_string().as_bytes(), Default::default())
        .await
        .expect("imports");
    let cookie = anonymous(&nodes[1]).await.log_in("op").await;
    for node in &nodes {
        clients.push(anonymous(node).await.with_header("cookie", &cookie));
    }
    (nodes, clients)
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_messages_and_backups_are_available_on_every_node() {
    let (nodes, apis) = cluster().await;
    let backup = apis[0].ok("POST backups", Value::Null).await;
    let path = format!("POST backups/{}", backup["name"].as_str().expect("a name"));
    apis[0]
        .ok("PUT queues/%2F/new", queue("new", &json!({})))
        .await;
    apis[0]
        .publish("amq.default", "new", "body", json!({}))
        .await;
    for api in &apis {
        assert_eq!(api.get("backups").await["items"], json!([backup]));
        assert_eq!(
            api.ok(&format!("{path}/verify"), Value::Null).await["faults"],
            json!([])
        );
        assert_eq!(
            api.status(&format!("{path}/restore?prune=true&dry_run=1"))
                .await,
            400
        );
        assert_eq!(
            api.status(&format!("{path}/restore?dry-run=true")).await,
            400
        );
        let diff = api
            .ok(
                &format!("{path}/restore?prune=true&dry_run=true"),
                Value::Null,
            )
            .await;
        assert_eq!(
            lines(&diff["entries"], "action kind name"),
            ["delete queue new"]
        );
        assert_eq!(api.payloads("new").await, ["body"]);
    }
    assert_eq!(
        apis[2].status(&format!("{path}/restore?prune=true")).await,
        200
    );
    assert_eq!(apis[1].status("GET queues/%2F/new").await, 404);
    assert_eq!(apis[2].status("DELETE session").await, 204);
    for api in &apis {
        assert_eq!(api.status("GET users").await, 401);
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_reports_progress_and_a_stopped_node_is_a_problem() {
    let (mut nodes, apis) = cluster().await;
    let api = &apis[0];
    assert_eq!(api.status("DELETE cluster/nodes/9").await, 404);
    assert_eq!(api.status("POST cluster/nodes/3/drain").await, 204);
    eventually("the node is drained", async || {
        api.get("cluster").await["nodes"][2]["progress"]["finished"] == true
    })
    .await;
    nodes.remove(2).stop().await;
    eventually("the node is reported", async || {
        lines(&api.get("problems").await["items"], "kind").contains(&"node-unreachable".into())
    })
    .await;
    assert_eq!(
        api.get("cluster/nodes/2/impact").await["shards"],
        json!([0, 1, 2])
    );
    assert_eq!(api.status("POST cluster/nodes/3/resume").await, 204);
    assert_eq!(
        lines(&api.get("cluster").await["nodes"], "state reachable"),
        ["active true", "active true", "active false"]
    );
    for node in nodes {
        node.stop().await;
    }
}
