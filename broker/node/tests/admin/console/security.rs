//! Sessions, CSRF, DNS rebinding, security headers and the bundle.

use warren_http::console::{Bundle, install};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn session_ends_with_logout_revocation_or_a_new_password() {
    let (node, admin) = start(json!({ "queues": [] })).await;
    admin.add_ann(&node).await;
    let page = anonymous(&node).await;
    for end in ["logout", "one", "all", "tags", "password"] {
        let ann = page.with_header("cookie", &format!("a=b; {}", page.log_in("ann").await));
        assert_eq!(ann.status("GET users/guest/sessions").await, 403);
        let sessions = ann.get("users/ann/sessions").await;
        assert_eq!(lines(&sessions, "current"), ["true"]);
        let one = format!("DELETE users/ann/sessions/{}", lines(&sessions, "id")[0]);
        match end {
            "logout" => assert_eq!(ann.status("DELETE session").await, 204),
            "one" => assert_eq!(admin.status(&one).await, 204),
            "all" => assert_eq!(admin.status("DELETE users/ann/sessions").await, 204),
            "tags" => drop(
                admin
                    .ok("PUT users/ann/tags", json!({ "tags": ["monitoring"] }))
                    .await,
            ),
            _ => drop(admin.add_ann(&node).await),
        }
        let reply = ann.call("GET session", Value::Null).await;
        assert_eq!(
            (reply.status, reply.header("www-authenticate")),
            (401, None),
            "{end}"
        );
    }
    let records = admin.get("audit?action=session.revoke").await;
    assert_eq!(
        lines(&records["items"], "user name"),
        ["guest ann", "guest ann", "ann ann"]
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_with_a_cookie_need_the_console_header() {
    let node = Node::start(|_| {}).await;
    let plain = Client::of(&node.broker, Service::Http).await;
    let login = json!({ "username": "guest", "password": "guest" });
    assert_eq!(plain.call("POST session", login.clone()).await.status, 403);
    let form = plain.with_header("cookie", &anonymous(&node).await.log_in("guest").await);
    assert_eq!(form.status("POST backups").await, 403);
    assert_eq!(
        form.with_login("guest", "guest")
            .status("POST backups")
            .await,
        200
    );
    let export = form.call("GET definitions", Value::Null).await;
    assert_eq!(
        (export.status, export.header("cache-control")),
        (200, Some("no-store"))
    );
    // A proxy has terminated TLS and rewritten `Host`.
    let proxied = form
        .with_header("x-warren-console", "1")
        .with_header("host", "localhost")
        .with_header("origin", "https://mq.example");
    assert_eq!(proxied.status("POST backups").await, 200);
    let reply = proxied.call("POST session", login).await;
    assert!(
        reply
            .header("set-cookie")
            .is_some_and(|it| it.ends_with("; Secure"))
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn loopback_user_is_refused_under_a_foreign_host_name() {
    let node = Node::start(|it| it.browser.loopback_hosts = vec!["mq.test".into()]).await;
    let guest = anonymous(&node).await.with_login("guest", "guest");
    let ann = guest.add_ann(&node).await;
    let tool = Client::of(&node.broker, Service::Http)
        .await
        .with_login("guest", "guest")
        .with_header("host", "rabbitmq")
        .with_header("user-agent", "Mozilla/5.0");
    assert_eq!(tool.status("GET whoami").await, 200);
    for (name, value) in [("origin", "http://rabbitmq"), ("accept-language", "en")] {
        assert_eq!(
            tool.with_header(name, value).status("GET whoami").await,
            403
        );
    }
    for (host, status) in [
        ("localhost:1", 200),
        ("[::1]:1", 200),
        ("127.0.0.1", 200),
        ("MQ.test", 200),
        ("localhost.example", 403),
        ("127.0.0.1.example:1", 403),
    ] {
        assert_eq!(
            guest.with_header("host", host).status("GET whoami").await,
            status,
            "{host}"
        );
        assert_eq!(
            ann.with_header("host", host).status("GET whoami").await,
            200,
            "{host}"
        );
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bundle_is_served_below_the_path_prefix_with_security_headers() {
    install(Bundle {
        page: b"page",
        script: &[b';'; 1000],
        style: b"",
        icon: b"",
    });
    let node = Node::start(|config| {
        config.path_prefix = "/a/mq".into();
        config
            .browser
            .headers
            .insert("strict-transport-security", "max-age=1".into());
    })
    .await;
    let client = Client::of(&node.broker, Service::Http).await;
    assert_eq!(
        client.send("GET", "/a/mq", "").await.header("location"),
        Some("./mq/")
    );
    assert_eq!(client.send("GET", "/app.js", "").await.status, 404);
    let page = client.send("GET", "/a/mq/", "").await;
    assert_eq!(page.body, "page");
    assert_eq!(page.header("strict-transport-security"), Some("max-age=1"));
    assert!(
        page.header("content-security-policy")
            .is_some_and(|it| it.contains("frame-ancestors 'none'"))
    );
    let cached = client.with_header("if-none-match", page.header("etag").expect("is set"));
    assert_eq!(cached.send("GET", "/a/mq/", "").await.status, 304);
    for (accepted, is_compressed) in [("gzip, deflate", true), ("deflate;q=0", false)] {
        let script = cached
            .with_header("accept-encoding", accepted)
            .send("GET", "/a/mq/app.js", "")
            .await;
        assert_eq!(script.body.len() < 1000, is_compressed);
        assert_eq!(script.header("content-encoding").is_some(), is_compressed);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn escaped_paths_address_dots_and_names_that_are_not_utf8() {
    let (node, api) = start(json!({ "queues": [] })).await;
    for name in ["~.", "~..", "~~", "~%FE", "~%FF"] {
        api.ok(
            &format!("PUT queues/~%2F/{name}?escaped=true"),
            json!({ "durable": true }),
        )
        .await;
    }
    api.ok("PUT queues/%2F/~a", json!({ "durable": true }))
        .await;
    assert_eq!(
        lines(&api.get("queues").await, "name name_encoded"),
        [
            ". null",
            ".. null",
            "~ null",
            "~a null",
            "\u{fffd} %FE",
            "\u{fffd} %FF"
        ]
    );
    node.stop().await;
}
