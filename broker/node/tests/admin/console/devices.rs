//! Managing MQTT clients, retained messages, bans and traces through the HTTP API.

mod commands;
mod device;

use std::fmt::Write as _;

use self::device::{ADMINISTRATIVE_ACTION, BANNED, GUEST, Site};
use super::*;

/// Markup, a terminal escape, a glob and the special characters of URLs.
const HOSTILE: &str = "<b>\u{1b}[2J%2F?*é/..";
/// A topic cannot contain an escape, but it can reverse the direction of text.
const HOSTILE_TOPIC: &str = "<b>\u{202e}%2F?*é/..";

fn encoded(text: &str) -> String {
    text.bytes().fold(String::new(), |mut all, byte| {
        let _ = write!(all, "%{byte:02X}");
        all
    })
}

impl Client {
    async fn mqtt(&self, path: &str) -> Value {
        self.get(&format!("mqtt/%2F/{path}")).await
    }

    /// One field of each item of a list, from all its pages.
    async fn all_pages(&self, query: &str, list: &str, field: &str) -> Vec<String> {
        let (mut all, mut next) = (Vec::new(), Some(String::new()));
        while let Some(after) = next {
            let page = self.mqtt(&format!("{query}&after={after}")).await;
            all.extend(lines(&page[list], field));
            next = page["next"].as_str().map(encoded);
        }
        all
    }

    async fn client_ids(&self, query: &str) -> Vec<String> {
        let query = format!("clients?limit=2&{query}");
        self.all_pages(&query, "clients", "client_id").await
    }

    async fn topics(&self, filter: &str) -> Vec<String> {
        let query = format!("retained?limit=2&filter={}", encoded(filter));
        self.all_pages(&query, "messages", "topic").await
    }

    async fn await_audit(&self, action: &str, expected: &[&str]) {
        eventually(action, async || {
            let records = self.get(&format!("audit?action={action}")).await;
            lines(&records["items"], "action") == expected
        })
        .await;
    }
}

impl Site {
    /// Adds a management user whose password is its name. It may use names and topics with `ann`.
    async fn add_ann(&self) -> Client {
        let user = json!({ "password": "ann", "tags": "management" });
        self.api.ok("PUT users/ann", user).await;
        let own = "ann|^amq.topic$";
        let permission = json!({ "configure": "ann", "write": own, "read": own });
        self.api.ok("PUT permissions/%2F/ann", permission).await;
        let topics = json!({ "exchange": "amq.topic", "write": "^ann\\.own", "read": "^ann\\." });
        self.api.ok("PUT topic-permissions/%2F/ann", topics).await;
        let api = Client::of(&self.node.broker, Service::Http).await;
        api.with_login("ann", "ann")
    }

    async fn await_metrics(&self, expected: &[&str]) {
        let metrics = Client::of(&self.node.broker, Service::Metrics).await;
        for line in expected {
            eventually(line, async || {
                let text = metrics.send("GET", "/metrics", "").await.body;
                text.lines().any(|it| it == *line)
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connected_offline_and_imported_sessions_are_found_by_id_state_and_topic() {
    let site = Site::start().await;
    let (api, name) = (&site.api, "mqtt-subscription-meter-3qos1");
    let binding = json!({
        "source": "amq.topic", "destination": name, "destination_type": "queue",
        "routing_key": "meters.3.set", "arguments": {},
    });
    let queues = [queue(name, &json!({ "x-expires": 600_000 }))];
    let file = json!({ "queues": queues, "bindings": [binding] });
    api.ok("POST imports?vhost=%2F", file).await;
    let connected = [
        site.subscriber("meter-1", "meters/1/#").await,
        site.subscriber("pump", "+/+/set").await,
        site.subscriber("meter-4", "other").await,
    ];
    drop(site.subscriber("meter-2", "meters/2/set").await);
    let offline = ["meter-2", "meter-3"];
    let is_offline = async || api.client_ids("connected=false").await == offline;
    eventually("the client is offline", is_offline).await;

    for (query, expected) in [
        ("", "meter-1 meter-2 meter-3 meter-4 pump"),
        ("connected=true", "meter-1 meter-4 pump"),
        ("client_id=m*r-*", "meter-1 meter-2 meter-3 meter-4"),
        ("client_id=meter", ""),
        ("topic=meters/3/set", "meter-3 pump"),
        ("topic=meters/%23", "meter-1 meter-2 meter-3 pump"),
        ("topic=meters/%23&connected=true&client_id=m*", "meter-1"),
    ] {
        assert_eq!(api.client_ids(query).await.join(" "), expected, "{query}");
    }
    let imported = api.mqtt("clients/meter-3").await;
    let fields = "imported connected expiry_seconds messages_ready";
    assert_eq!(lines(&json!([imported]), fields), ["true false 600 0"]);
    assert_eq!(
        lines(&imported["subscriptions"], "filter"),
        ["meters/3/set"]
    );
    assert_eq!(imported.get("connection"), Some(&Value::Null));

    assert_eq!(api.status("DELETE mqtt/%2F/clients/meter-3").await, 204);
    assert_eq!(api.client_ids("connected=false").await, ["meter-2"]);
    drop(connected);
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_queues_are_listed_and_ended_with_their_session() {
    let site = Site::start().await;
    let api = &site.api;
    let early = site.connect("early", GUEST, None).await;
    let (mut queues, mut bindings) = (Vec::new(), Vec::new());
    for (id, qos) in [("both", 0), ("both", 1), ("early", 1), ("zero", 0)] {
        let name = format!("mqtt-subscription-{id}qos{qos}");
        queues.push(queue(&name, &json!({})));
        bindings.push(json!({
            "source": "amq.topic", "destination": name, "destination_type": "queue",
            "routing_key": format!("level{qos}"), "arguments": {},
        }));
    }
    let file = json!({ "queues": queues, "bindings": bindings });
    api.ok("POST imports?vhost=%2F", file).await;
    assert_eq!(api.client_ids("connected=false").await, ["both", "zero"]);
    assert_eq!(api.client_ids("topic=level0").await, ["both", "zero"]);
    let both = api.mqtt("clients/both").await;
    let subscriptions = lines(&both["subscriptions"], "filter qos");
    assert_eq!(subscriptions, ["level0 0", "level1 1"]);

    for id in ["both", "early", "zero"] {
        let request = format!("DELETE mqtt/%2F/clients/{id}");
        assert_eq!(api.status(&request).await, 204);
        assert!(!site.connect(id, GUEST, None).await.has_session, "{id}");
    }
    assert_eq!(early.closed_with().await, ADMINISTRATIVE_ACTION);
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnect_publishes_the_will_and_keeps_the_session_until_it_is_ended() {
    let site = Site::start().await;
    let api = &site.api;
    let path = format!("mqtt/%2F/clients/{}", encoded(HOSTILE));
    drop(site.subscriber(HOSTILE, "commands").await);
    let device = site.connect(HOSTILE, GUEST, Some("status")).await;
    let is_reported = async || api.get(&path).await["connection"]["user"] == "guest";
    eventually("the connection is reported", is_reported).await;
    let client = api.get(&path).await;
    assert_eq!(client["client_id"], HOSTILE);
    let will = json!([client["will"]["content"]]);
    assert_eq!(lines(&will, "topic retain payload"), ["status true gone"]);
    site.await_metrics(&["warren_mqtt_sessions 1"]).await;

    assert_eq!(api.status(&format!("DELETE {path}/connection")).await, 204);
    assert_eq!(device.closed_with().await, ADMINISTRATIVE_ACTION);
    let has_will = async || api.topics("").await == ["status"];
    eventually("the will is published", has_will).await;
    api.publish("amq.topic", "commands", "", json!({})).await;
    let client = api.get(&path).await;
    let fields = "connected subscription_count messages_ready will";
    assert_eq!(lines(&json!([client]), fields), ["false 1 1 null"]);
    let [expires, left] = ["expires_ms", "last_contact_ms"].map(|it| client[it].as_u64().unwrap());
    assert_eq!(expires - left, 3_600_000);

    assert_eq!(api.status(&format!("DELETE {path}")).await, 204);
    // The session's queue is still defined, and must not appear as an imported session.
    assert_eq!(api.status(&format!("GET {path}")).await, 404);
    site.start_cleanup();
    assert!(!site.connect(HOSTILE, GUEST, None).await.has_session);
    let actions = ["mqtt-session.end", "mqtt-session.disconnect"];
    api.await_audit("mqtt-session", &actions).await;
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_messages_are_listed_read_and_deleted_by_filter() {
    let site = Site::start().await;
    let api = &site.api;
    let mut device = site.connect("sensor", GUEST, None).await;
    let long = format!("a{}", "é".repeat(200));
    device.retain("m/1/state", &long).await;
    device.retain("m/2/state", b"\xff\x00").await;
    device.retain("m/2/power", "5").await;
    device.retain(HOSTILE_TOPIC, HOSTILE).await;
    let all = [HOSTILE_TOPIC, "m/1/state", "m/2/power", "m/2/state"];
    assert_eq!(api.topics("").await, all);
    let gauges = [
        "warren_mqtt_retained_messages 4",
        "warren_messages_delayed 0",
    ];
    site.await_metrics(&gauges).await;

    let page = api.mqtt("retained?filter=m/%2B/state").await;
    let contents = json!([0, 1].map(|at| &page["messages"][at]["content"]));
    assert_eq!(
        lines(&contents, "payload payload_encoding payload_bytes"),
        [
            format!("{} string 401", &long[..255]),
            "/wA= base64 2".to_owned()
        ]
    );
    assert_eq!(page["total"], 4);
    for (topic, payload) in [("m/1/state", long.as_str()), (HOSTILE_TOPIC, HOSTILE)] {
        let message = api.mqtt(&format!("retained/{}", encoded(topic))).await;
        assert_eq!(message["content"]["payload"], payload);
    }

    let deleted = api.ok("DELETE mqtt/%2F/retained?filter=m/2/%23", Value::Null);
    assert_eq!(deleted.await, json!({ "deleted": 2, "next": null }));
    assert_eq!(api.topics("#").await, all[..2]);
    assert_eq!(api.status("GET mqtt/%2F/retained/m%2F2%2Fpower").await, 404);
    let records = api.get("audit?action=mqtt-retained.browse").await;
    assert_ne!(records["items"], json!([]));
    let deletion = "mqtt-retained.delete";
    api.await_audit(deletion, &[deletion]).await;
    drop(device);
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn management_user_sees_and_changes_only_what_its_permissions_allow() {
    let site = Site::start().await;
    let (api, ann) = (&site.api, site.add_ann().await);
    let own = site.connect("ann-1", ("ann", "ann"), Some("ann/own")).await;
    let mut other = site.connect("other", GUEST, Some("private")).await;
    for topic in ["ann/own/1", "ann/shared", "private"] {
        other.retain(topic, "x").await;
    }
    eventually("both connections are reported", async || {
        let clients = &api.mqtt("clients").await["clients"];
        [0, 1]
            .iter()
            .all(|at| clients[at]["connection"].is_object())
    })
    .await;
    let clients = &ann.mqtt("clients").await["clients"];
    assert_eq!(clients[0]["connection"]["user"], "ann");
    assert_eq!(clients[0]["will"]["content"]["topic"], "ann/own");
    for client in [&clients[1], &ann.mqtt("clients/other").await] {
        assert!(client["connected"] == true && client["will"].is_object());
        assert!(client["connection"].is_null() && client["will"]["content"].is_null());
    }

    for request in [
        "GET mqtt/%2F/retained",
        "GET mqtt/%2F/retained/private",
        "DELETE mqtt/%2F/retained?filter=private",
        "DELETE mqtt/%2F/retained?filter=ann/shared",
        "DELETE mqtt/%2F/clients/other",
        "DELETE mqtt/%2F/clients/other/connection",
        "GET mqtt/%2F/bans",
        "GET mqtt/%2F/traces",
    ] {
        assert_eq!(ann.status(request).await, 401, "{request}");
    }
    assert_eq!(ann.topics("ann/#").await, ["ann/own/1", "ann/shared"]);
    let request = "DELETE mqtt/%2F/retained?filter=ann/own/1";
    assert_eq!(ann.ok(request, Value::Null).await["deleted"], 1);
    assert_eq!(api.topics("").await, ["ann/shared", "private"]);
    assert_eq!(ann.status("DELETE mqtt/%2F/clients/ann-1").await, 204);
    assert_eq!(own.closed_with().await, ADMINISTRATIVE_ACTION);
    drop(other);
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ban_disconnects_and_refuses_the_matching_clients_until_it_is_lifted() {
    let site = Site::start().await;
    let api = &site.api;
    site.start_cleanup();
    for (type_name, value) in [
        ("client-id", HOSTILE),
        ("client-id-pattern", "<b>*"),
        ("user", "guest"),
        ("address", "127.0.0.0/8"),
    ] {
        let device = site.connect(HOSTILE, GUEST, None).await;
        assert_eq!(device.reason, 0, "{type_name}");
        let wanted = json!({ "type": type_name, "value": value, "reason": "floods" });
        let ban = api.ok("POST mqtt/%2F/bans", wanted).await;
        assert_eq!(device.closed_with().await, ADMINISTRATIVE_ACTION);
        assert_eq!(site.connect(HOSTILE, GUEST, None).await.reason, BANNED);
        let page = api.mqtt("bans").await;
        assert_eq!(page, json!({ "bans": [ban], "next": null }));
        assert_eq!(
            lines(&page["bans"], "type value user reason"),
            [format!("{type_name} {value} guest floods")]
        );
        site.await_metrics(&["warren_mqtt_bans 1"]).await;
        let lift = format!("DELETE mqtt/%2F/bans/{type_name}/{}", encoded(value));
        assert_eq!(
            [api.status(&lift).await, api.status(&lift).await],
            [204, 404]
        );
    }
    let actions = ["mqtt-ban.delete", "mqtt-ban.create"].repeat(4);
    api.await_audit("mqtt-ban", &actions).await;
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn trace_has_the_packets_of_its_client_without_credentials_and_payloads() {
    let site = Site::start().await;
    let api = &site.api;
    let user = json!({ "password": "Pl4nted", "tags": "" });
    api.ok("PUT users/Pl4nted", user).await;
    let permission = json!({ "configure": ".*", "write": ".*", "read": ".*" });
    api.ok("PUT permissions/%2F/Pl4nted", permission).await;
    let wanted = json!({ "client_id": "meter" });
    let trace = api.ok("POST mqtt/%2F/traces", wanted).await;
    assert_eq!(api.mqtt("traces").await, json!({ "traces": [trace] }));
    site.await_metrics(&["warren_mqtt_traces 1"]).await;

    drop(site.subscriber("bystander", "other").await);
    let mut device = site.connect("meter", ("Pl4nted", "Pl4nted"), None).await;
    device.retain("readings", "Pl4nted").await;
    let expected = ["in CONNECT", "out CONNACK", "in PUBLISH", "out PUBACK"];
    eventually("all packets are recorded", async || {
        lines(&api.mqtt("traces/meter").await["packets"], "direction type") == expected
    })
    .await;
    let page = api.mqtt("traces/meter").await;
    let text = page.to_string();
    assert!(
        text.contains("readings") && !text.contains("Pl4nted"),
        "{text}"
    );

    drop(device);
    let newer = format!("traces/meter?cursor={}", page["cursor"].as_str().unwrap());
    let is_closed = async || lines(&api.mqtt(&newer).await["packets"], "type") == ["CLOSED"];
    eventually("the cursor skips the known packets", is_closed).await;
    assert_eq!(api.status("DELETE mqtt/%2F/traces/meter").await, 204);
    assert_eq!(api.status("GET mqtt/%2F/traces/meter").await, 404);
    let records = api.get("audit?action=mqtt-trace.read").await;
    assert_ne!(records["items"], json!([]));
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_refused_and_change_nothing() {
    let site = Site::start().await;
    let api = &site.api;
    let mut device = site.connect("sensor", GUEST, None).await;
    device.retain("kept", "x").await;
    for request in [
        "GET mqtt/%2F/clients?limit=501",
        "GET mqtt/%2F/clients?limit=4294967297",
        "GET mqtt/%2F/clients?connected=yes",
        "GET mqtt/%2F/clients?topic=a/%23/b",
        "GET mqtt/%2F/clients/%FF",
        &format!("GET mqtt/%2F/clients?client_id={}", "*".repeat(256)),
        "GET mqtt/%2F/retained?filter=a%2B",
        "GET mqtt/%2F/retained/%23",
        "DELETE mqtt/%2F/retained",
        "DELETE mqtt/%2F/retained?fitler=a",
        "GET mqtt/%2F/bans?after=x",
        "GET mqtt/%2F/traces/a?cursor=x",
    ] {
        assert_eq!(api.status(request).await, 400, "{request}");
    }
    for (list, body) in [
        ("bans", json!({ "type": "user" })),
        ("bans", json!({ "type": "host", "value": "a" })),
        ("bans", json!({ "type": "address", "value": "a" })),
        (
            "bans",
            json!({ "type": "user", "value": "a", "seconds": -1 }),
        ),
        (
            "bans",
            json!({ "type": "user", "value": "a", "seconds": i64::MAX }),
        ),
        ("traces", json!({ "client_id": "" })),
        ("traces", json!({ "client_id": "a", "seconds": 3601 })),
    ] {
        let reply = api.call(&format!("POST mqtt/%2F/{list}"), body).await;
        assert_eq!(reply.status, 400, "{reply:?}");
        assert_eq!(api.mqtt(list).await[list], json!([]));
    }
    assert_eq!(api.status("GET mqtt/nope/clients").await, 404);
    assert_eq!(api.topics("").await, ["kept"]);
    drop(device);
    site.stop().await;
}
