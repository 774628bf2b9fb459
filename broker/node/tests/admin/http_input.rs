//! Unusual input to the HTTP ports of a whole node.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::TestRunner;

use super::audit::found;
use super::*;
use crate::http_client::Client;
use warren_runtime::ports::Service;

async fn guest(node: &Node) -> Client {
    Client::of(&node.broker, Service::Http)
        .await
        .with_login("guest", "guest")
}

async fn must(client: &Client, status: u16, request: &str, body: &str) -> String {
    let (method, path) = request.split_once(' ').expect("has a method");
    let reply = client.send(method, path, body).await;
    assert_eq!(reply.status, status, "{request}: {}", reply.body);
    reply.body
}

#[tokio::test(flavor = "multi_thread")]
async fn nested_arguments_are_refused_or_can_be_read_back() {
    let node = Node::start(|_| {}).await;
    let client = guest(&node).await;
    for (method, path) in [
        ("PUT", "/api/queues/%2F/q"),
        ("PUT", "/api/exchanges/%2F/e"),
        ("POST", "/api/bindings/%2F/e/e/q/q"),
        ("PUT", "/api/global-parameters/p"),
    ] {
        for (depth, status) in [(64, 400), (63, 201)] {
            let value = format!("{}1{}", "[".repeat(depth), "]".repeat(depth));
            let body =
                format!(r#"{{"type":"direct","arguments":{{"a":{value}}},"value":{value}}}"#);
            must(&client, status, &format!("{method} {path}"), &body).await;
            let shown = client.send("GET", path, "").await.body;
            assert_eq!(shown.contains(&value), status == 201, "{path}: {shown}");
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_limit_of_zero_stops_publish_and_get() {
    let node = Node::start(|_| {}).await;
    node.broker.begin_serving(8);
    let client = guest(&node).await;
    must(&client, 201, "PUT /api/queues/%2F/q", "").await;
    let body = r#"{"routing_key":"q","properties":{},"payload":"","payload_encoding":"string",
        "count":1,"ackmode":"ack_requeue_false","encoding":"auto"}"#;
    for owner in ["vhost-limits/%2F", "user-limits/guest"] {
        for (limit, status) in [(r#"{"value":0}"#, 401), (r#"{"value":1}"#, 200)] {
            must(
                &client,
                204,
                &format!("PUT /api/{owner}/max-connections"),
                limit,
            )
            .await;
            for path in ["exchanges/%2F/amq.default/publish", "queues/%2F/q/get"] {
                must(&client, status, &format!("POST /api/{path}"), body).await;
            }
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reading_password_hashes_through_a_trusted_proxy_is_audited_with_the_client_address() {
    let proxy = "127.0.0.1/32".parse().expect("a network");
    let node = Node::start(|config| config.trusted_proxies = vec![proxy]).await;
    let direct = Client::of(&node.broker, Service::Http).await;
    let ann = r#"{"password":"p","tags":"administrator"}"#;
    must(
        &direct.with_login("guest", "guest"),
        201,
        "PUT /api/users/ann",
        ann,
    )
    .await;
    let proxied = direct.with_header("x-forwarded-for", "192.0.2.7");
    must(
        &proxied.with_login("guest", "guest"),
        401,
        "GET /api/users",
        "",
    )
    .await;
    // These exceed the share of the port's 64 connections that one address normally gets.
    let mut idle = Vec::new();
    for _ in 0..56 {
        idle.push(direct.begin("POST", "/api/login", 1).await);
    }
    for path in ["", "/guest", "/without-permissions"] {
        must(
            &proxied.with_login("ann", "p"),
            200,
            &format!("GET /api/users{path}"),
            "",
        )
        .await;
    }
    let records = found(&node, |filter| filter.action = "user.read".to_owned()).await;
    let addresses = Vec::from_iter(records.iter().map(|it| &it["source"]["ip"]));
    assert_eq!(addresses, ["192.0.2.7"; 3]);
    node.stop().await;
}

fn words(text: &'static str) -> impl Strategy<Value = String> {
    select(Vec::from_iter(text.split(' '))).prop_map(str::to_owned)
}

fn urls() -> impl Strategy<Value = String> {
    let path = words(
        "/api/queues? /api/queues?page=1& /api/exchanges?page=1&use_regex=true&name= \
         /api/overview?lengths_age=60& /api/queues/%2F/q?msg_rates_incr=1& /api/vhosts? \
         /api/nodes? /api/definitions? /api/bindings/ /metrics/detailed?",
    );
    let key = words(
        "columns sort sort_reverse page page_size name lengths_age lengths_incr msg_rates_age \
         msg_rates_incr download family vhost queue",
    );
    let value = prop_oneof![
        words("0 1 -1 500 2147483647 -2147483648 9223372036854775807 true queue_metrics %2F"),
        "(name|arguments|message_stats|[.,]|%2C){1,6}",
        r"([a1(?=!)*+.&/]|%5[BCD]|%7B9{1,9}%7D|%[0-9a-f]{0,2}){0,12}",
    ];
    let copies = prop_oneof![20 => Just(1), 1 => 1..400_usize];
    let pair = (key, value.clone(), copies)
        .prop_map(|(key, value, copies)| format!("&{key}={}", value.repeat(copies)));
    (path, value, proptest::collection::vec(pair, 0..6))
        .prop_map(|(path, first, pairs)| path + &first + &pairs.concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn fuzzed_query_gets_a_result_or_a_client_error() {
    let node = Node::start(|_| {}).await;
    let (api, metrics) = (
        guest(&node).await,
        Client::of(&node.broker, Service::Metrics).await,
    );
    must(&api, 201, "PUT /api/queues/%2F/q", "").await;
    let check = |url: String| {
        let is_api = url.starts_with("/api");
        let request = if is_api { &api } else { &metrics }.send("GET", &url, "");
        let reply = tokio::runtime::Handle::current().block_on(request);
        match reply.status {
            414 | 431 => prop_assert!(url.len() > 8192 || url.matches('/').count() > 64),
            200 | 400 | 404 => {
                prop_assert!(url.len() <= 8192);
                prop_assert!(!is_api || !reply.json().is_null(), "{reply:?}");
            }
            _ => prop_assert!(false, "{reply:?}"),
        }
        Ok(())
    };
    let config = ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let config = ProptestConfig {
        cases: 4 * config.cases,
        ..config
    };
    let outcome = tokio::task::block_in_place(|| TestRunner::new(config).run(&urls(), check));
    outcome.expect("every URL is handled");
    node.stop().await;
}
