//! Tests the audit records that each API produces, and searches for them.

use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Connection};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tonic::Code;
use warren_cluster::tls::user_client;

use super::nodes::{eventually, nodes};
use super::*;
use crate::http_client::Client;
use warren_api::admin_v1::AuditFilter;
use warren_api::admin_v1::audit_client::AuditClient;
use warren_api::admin_v1::cluster_client::ClusterClient;
use warren_api::admin_v1::statistics_client::StatisticsClient;
use warren_api::admin_v1::users_client::UsersClient;
use warren_net::listener::accept;
use warren_runtime::ports::Service;

const PASSWORD: &str = "Pl4nted";

fn usual<T: Default>() -> T {
    T::default()
}

async fn search(node: &Node, request: proto::SearchAuditRequest) -> (Vec<Value>, proto::SearchEnd) {
    let answer = AuditClient::new(node.admin().await)
        .search_audit(request)
        .await;
    let (mut stream, mut records) = (answer.expect("answers").into_inner(), Vec::new());
    loop {
        let message = stream.message().await.expect("goes on").expect("ends well");
        let parsed = |it: &String| serde_json::from_str::<Value>(it).expect("is JSON");
        records.extend(message.records.iter().map(parsed));
        if let Some(end) = message.end {
            return (records, end);
        }
    }
}

/// The records that match a filter. `narrow` sets its conditions.
pub(super) async fn found(node: &Node, narrow: impl FnOnce(&mut AuditFilter)) -> Vec<Value> {
    let mut request = proto::SearchAuditRequest::default();
    narrow(request.filter.get_or_insert_default());
    search(node, request).await.0
}

/// Formats each record as one line with these fields, and `-` for a missing field.
fn summarise(records: &[Value], fields: &[&str]) -> Vec<String> {
    let line = |record: &Value| {
        let text = |it: &Value| it.as_str().map_or_else(|| it.to_string(), str::to_owned);
        let cell = |path: &&str| record.pointer(path).map_or_else(|| "-".to_owned(), text);
        fields.iter().map(cell).collect::<Vec<_>>().join(" ")
    };
    records.iter().map(line).collect()
}

const ACTION: &str = "/event/action";
const NAME: &str = "/warren/name";
const OUTCOME: &str = "/event/outcome";
const TRAIL: &str = "/warren/trail";

/// A node with the administrator `boss`, and the user `ann`, who may use names that begin with `a`.
async fn node_with_users() -> Node {
    let node = Node::start(|_| {}).await;
    let user = |name, tag| json!({ "name": name, "password": PASSWORD, "tags": [tag] });
    let file = json!({
        "users": [user("boss", "administrator"), user("ann", "management")],
        "permissions": [
            { "user": "ann", "vhost": "/", "configure": "^a", "write": "^a", "read": "^a" },
        ],
    });
    let imported = node.import(file.to_string().as_bytes(), usual()).await;
    imported.expect("imports");
    node
}

async fn anonymous(node: &Node) -> Channel {
    let keys = node.files().admin().expect("reads").expect("is there");
    let dial = user_client(&keys.authority).expect("a client");
    node.channel(&dial).await.expect("connects")
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_of_the_admin_api_are_recorded_with_caller_states_and_outcome() {
    let node = node_with_users().await;
    let mut users = UsersClient::new(anonymous(&node).await);
    let tags = |name: &str| proto::SetTagsRequest {
        name: name.to_owned(),
        tags: vec!["monitoring".to_owned()],
    };
    let calls = [
        ("ann", "ann"),
        ("boss", "nobody"),
        ("boss", "ann"),
        ("boss", "ann"),
    ];
    for (caller, name) in calls {
        let _ = users
            .set_tags(from_user(tags(name), caller, PASSWORD))
            .await;
    }
    let password = proto::ChangePasswordRequest {
        name: "ann".to_owned(),
        password: format!("{PASSWORD}-new"),
        disconnect: true,
        ..usual()
    };
    let changed = users.change_password(from_user(password, "boss", PASSWORD));
    changed.await.expect("changes");
    let listed = users.list_users(from_user(usual(), "boss", PASSWORD));
    listed.await.expect("lists");
    let mut statistics = StatisticsClient::new(anonymous(&node).await);
    let seen = statistics.get_overview(from_user(usual(), "boss", PASSWORD));
    seen.await.expect("answers");
    let mut cluster = ClusterClient::new(anonymous(&node).await);
    let token = cluster.create_join_token(from_user(usual(), "boss", PASSWORD));
    let token = token.await.expect("makes one").into_inner();

    let by_boss = found(&node, |it| it.user = "boss".to_owned()).await;
    let states = ["/warren/before/tags", "/warren/after/tags"];
    let fields = [
        ACTION,
        OUTCOME,
        NAME,
        states[0],
        states[1],
        "/warren/details",
    ];
    let made = format!(
        r#"join-token.create success {} - - {{"seconds":3600,"uses":1}}"#,
        token.id
    );
    let wanted = [
        "login success - - - -",
        "request failure - - - -",
        r#"user.change success ann ["management"] ["monitoring"] {"password_changed":false}"#,
        "request success - - - -",
        r#"user.change success ann ["monitoring"] ["monitoring"] {"password_changed":true}"#,
        &made,
    ];
    assert_eq!(summarise(&by_boss, &fields), wanted);
    let whence = summarise(&by_boss, &["/source/ip", "/event/provider"]);
    assert_eq!(whence, ["127.0.0.1 grpc"; 6]);
    let refused = found(&node, |it| {
        (it.user, it.outcome) = ("ann".into(), "failure".into());
    })
    .await;
    let denied = "refusals /warren.admin.v1.Users/SetTags";
    assert_eq!(summarise(&refused, &[TRAIL, "/url/path"]), [denied]);
    has_none_of(&node, &[PASSWORD, &token.token, "argon2", "hash"]).await;
    node.stop().await;
}

async fn has_none_of(node: &Node, secrets: &[&str]) {
    let all = Value::from(found(node, |_| {}).await).to_string();
    for secret in secrets {
        assert!(!all.contains(secret), "{secret} is in {all}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_is_recorded_object_by_object_and_as_a_whole() {
    let node = node_with_users().await;
    let created = found(&node, |it| it.action = "user.create".to_owned()).await;
    let mut created = summarise(
        &created,
        &["/user/target/name", "/user/name", "/event/provider"],
    );
    created.sort();
    let imported = ["ann", "boss"].map(|name| format!("{name} node 1's folder grpc"));
    assert_eq!(
        created,
        [&imported[0], &imported[1], "guest - configuration"]
    );
    let imports = found(&node, |it| it.action = "definitions".to_owned()).await;
    assert_eq!(summarise(&imports, &["/warren/details/created"]), ["3"]);
    node.stop().await;
}

/// Serves AMQP until the test ends, and returns its address.
pub(super) async fn serve_clients(node: &Node) -> SocketAddr {
    warren_runtime::tasks::incarnations::begin(&node.broker).await;
    node.broker.begin_serving(1000);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(accept(node.broker.clone(), listener, None));
    tokio::spawn(warren_runtime::tasks::cleanup::serve(node.broker.clone()));
    address
}

async fn use_queues(uri: &str) -> lapin::Result<()> {
    let connection = Connection::connect(uri, usual()).await?;
    let channel = connection.create_channel().await?;
    for _ in 0..2 {
        let durable = QueueDeclareOptions::durable();
        channel.queue_declare("a1".into(), durable, usual()).await?;
    }
    channel
        .queue_bind(
            "a1".into(),
            "amq.direct".into(),
            "k".into(),
            usual(),
            usual(),
        )
        .await?;
    let properties = BasicProperties::default();
    channel.confirm_select(usual()).await?;
    channel
        .basic_publish("amq.direct".into(), "k".into(), usual(), b"", properties)
        .await?
        .await?;
    channel.queue_purge("a1".into(), usual()).await?;
    channel.queue_delete("a1".into(), usual()).await?;
    let mut owned = QueueDeclareOptions::exclusive();
    owned.durable = true;
    channel.queue_declare("a2".into(), owned, usual()).await?;
    let mut expires = FieldTable::default();
    expires.insert("x-expires".into(), AMQPValue::LongInt(1));
    channel
        .queue_declare("a3".into(), QueueDeclareOptions::durable(), expires)
        .await?;
    let refused = channel
        .queue_declare("b".into(), QueueDeclareOptions::durable(), usual())
        .await;
    assert!(refused.is_err());
    connection.close(200, "done".into()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn client_changes_are_attributed_to_the_user_and_expiry_to_the_node() {
    let node = node_with_users().await;
    let address = serve_clients(&node).await;
    let uri = |password, vhost| format!("amqp://ann:{password}@{address}/{vhost}");
    use_queues(&uri(PASSWORD, "%2f")).await.expect("works");
    let deleted = async || found(&node, |it| it.action = "queue.delete".to_owned()).await;
    eventually("all queues are gone", async || deleted().await.len() == 3).await;
    for uri in [uri(PASSWORD, "elsewhere"), uri("wrong", "%2f")] {
        assert!(Connection::connect(&uri, usual()).await.is_err());
    }

    let by_ann = found(&node, |it| it.user = "ann".to_owned()).await;
    let fields = [
        ACTION,
        OUTCOME,
        "/warren/vhost",
        NAME,
        "/warren/details/messages",
        TRAIL,
    ];
    let wanted = [
        "login success - - - logins",
        "queue.create success / a1 - clients",
        "binding.create success / a1 - clients",
        "queue.purge success / a1 1 clients",
        "queue.delete success / a1 - clients",
        "binding.delete success / a1 - clients",
        "queue.create success / a2 - transient",
        "queue.create success / a3 - clients",
        "queue.create failure / b - refusals",
        "queue.delete success / a2 - transient",
        "login success - - - logins",
        "login failure elsewhere - - refusals",
        "login failure - - - refusals",
    ];
    assert_eq!(summarise(&by_ann, &fields), wanted);
    let whence = summarise(&by_ann, &["/source/ip", "/event/provider"]);
    assert_eq!(whence, ["127.0.0.1 amqp"; 13]);
    let expired = found(&node, |it| it.object = "a3".to_owned()).await;
    let fields = [ACTION, "/event/provider", "/warren/before/arguments"];
    let wanted = [
        "queue.create amqp -",
        r#"queue.delete node {"x-expires":1}"#,
    ];
    assert_eq!(summarise(&expired, &fields), wanted);
    let bindings = found(&node, |it| it.object = "amq.direct".to_owned()).await;
    assert_eq!(bindings.len(), 2);
    assert!(
        found(&node, |it| it.address = "::1".to_owned())
            .await
            .is_empty()
    );
    assert!(
        found(&node, |it| it.vhost = "other".to_owned())
            .await
            .is_empty()
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_over_http_are_recorded_with_user_and_address() {
    let node = node_with_users().await;
    let amqp = serve_clients(&node).await;
    let uri = format!("amqp://ann:{PASSWORD}@{amqp}/%2f");
    let _connection = Connection::connect(&uri, usual()).await.expect("connects");
    let client = Client::of(&node.broker, Service::Http).await;
    let user = r#"{"password": "Pl4nted", "tags": ""}"#;
    let parameter = r#"{"value": {"uri": "amqp://a:Pl4nted@b", "token": "Pl4nted"}}"#;
    let file = r#"{"vhosts": [{"name": "v"}]}"#;
    let sent = r#"{"routing_key":"k", "properties":{}, "payload":"", "payload_encoding":"string"}"#;
    let requests = [
        ("boss", "PUT users/bob", user, 201),
        ("boss", "PUT users/eve", r#"{"password": Pl4nted}"#, 400),
        ("boss", "PUT global-parameters/p", parameter, 201),
        ("boss", "POST definitions", file, 204),
        ("boss", "GET definitions", "", 200),
        ("boss", "GET users", "", 200),
        ("boss", "DELETE connections/username/ann", "", 204),
        ("ann", "PUT queues/%2F/a1", r#"{"durable": true}"#, 201),
        ("ann", "DELETE queues/%2F/a1/contents", "", 204),
        ("ann", "GET auth/hash_password/Pl4nted", "", 401),
        ("bob", "GET whoami", "", 401),
        ("guest", "POST exchanges/%2F/amq.direct/publish", sent, 200),
    ];
    for (user, request, body, status) in requests {
        let (method, path) = request.split_once(' ').expect("has both");
        let password = if user == "guest" { user } else { PASSWORD };
        let (client, path) = (client.with_login(user, password), format!("/api/{path}"));
        let reply = client.send(method, &path, body).await;
        assert_eq!(reply.status, status, "{request}: {reply:?}");
    }
    let mut records = found(&node, |it| it.address = "127.0.0.1".to_owned()).await;
    records.retain(|it| it["event"]["provider"] == "http");
    let wanted = [
        "boss login success - logins",
        "boss user.create success - administration",
        "boss request failure /api/users/eve objects",
        "boss parameter.create success - administration",
        "boss vhost.create success - administration",
        "boss definitions.import success - administration",
        "boss definitions.export success /api/definitions objects",
        "boss user.read success /api/users objects",
        "boss connection.close success - objects",
        "ann login success - logins",
        "ann queue.create success - clients",
        "ann queue.purge success - clients",
        "ann request failure /api/auth/hash_password/{password} refusals",
        "bob login success - logins",
        "bob request failure /api/whoami refusals",
        "guest login success - logins",
        "guest message.publish success /api/exchanges/%2F/amq.direct/publish transient",
    ];
    let fields = ["/user/name", ACTION, OUTCOME, "/url/path", TRAIL];
    assert_eq!(summarise(&records, &fields), wanted);
    assert_eq!(records[8]["warren"]["details"]["user"], "ann");
    assert_eq!(records[16]["warren"]["details"]["routing_key"], "k");
    has_none_of(&node, &[PASSWORD]).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_filter_that_can_match_nothing_is_refused() {
    let node = Node::start(|_| {}).await;
    let wrong: [fn(&mut AuditFilter); 3] = [
        |it| it.address = "host".to_owned(),
        |it| it.outcome = "good".to_owned(),
        |it| it.object = "x".repeat(20_000),
    ];
    for narrow in wrong {
        let mut request = proto::SearchAuditRequest::default();
        narrow(request.filter.get_or_insert_default());
        let answer = AuditClient::new(node.admin().await)
            .search_audit(request)
            .await;
        assert_eq!(
            answer.err().map(|it| it.code()),
            Some(Code::InvalidArgument)
        );
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn search_covers_all_nodes_and_admin_records_survive_the_loss_of_their_node() {
    let mut nodes = nodes(3).await;
    // Create more than one page of records on each node.
    let mut wanted = Vec::new();
    for (at, node) in nodes
        .iter()
        .enumerate()
        .chain(nodes.iter().enumerate().take(1))
    {
        let names = (0..400).map(|number| format!("u{}-{number:03}", wanted.len()));
        let names: Vec<String> = names.collect();
        let user = |name| json!({ "name": name, "password_hash": "", "tags": [] });
        let file = json!({ "users": Value::from_iter(names.iter().map(user)) }).to_string();
        node.import(file.as_bytes(), usual())
            .await
            .expect("imports");
        wanted.extend(names.iter().map(|name| format!("{} {name}", at + 1)));
    }
    let newest = proto::SearchAuditRequest {
        filter: Some(AuditFilter {
            action: "user.create".to_owned(),
            ..usual()
        }),
        newest_first: true,
        limit: wanted.len() as u64,
    };
    wanted.reverse();
    for node in &nodes {
        let (records, end) = search(node, newest.clone()).await;
        assert_eq!(summarise(&records, &["/warren/node", NAME]), wanted);
        assert_eq!(end, usual());
    }
    let last = nodes.pop().expect("has three");
    let name = &wanted[400][2..];
    eventually("the others have copies", async || {
        nodes.iter().all(|node| {
            let files = std::fs::read_dir(node.data().join("audit/node-3"));
            let mut files = files.into_iter().flatten().flatten();
            files.any(|it| std::fs::read_to_string(it.path()).is_ok_and(|it| it.contains(name)))
        })
    })
    .await;
    last.stop().await;
    let (records, end) = search(&nodes[0], newest).await;
    assert_eq!(summarise(&records, &["/warren/node", NAME]), wanted);
    assert_eq!(Vec::from_iter(end.missing.iter().map(|it| it.node)), [3]);
    for node in nodes {
        node.stop().await;
    }
}
