//! `warren mqtt` and the gRPC service behind it.

use std::process::Command;

use tonic::Code;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::mqtt_client::MqttClient;

use super::*;

impl Site {
    /// Returns the exit code, and standard output followed by standard error.
    async fn run(&self, words: &[&str]) -> (i32, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_warren"));
        command.env_clear().env("WARREN_DATA_DIR", self.node.data());
        command.env("WARREN_SERVER", self.node.cluster.address().to_string());
        command.args(words);
        let output = tokio::task::spawn_blocking(move || command.output()).await;
        let output = output.expect("does not panic").expect("runs");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("is UTF-8");
        assert!(!text.contains(['\u{1b}', '\u{202e}']), "{text:?}");
        (output.status.code().expect("exits"), text)
    }

    /// Runs `warren mqtt` with words that are separated by spaces.
    async fn text(&self, line: &str) -> String {
        let words = Vec::from_iter(["mqtt"].into_iter().chain(line.split(' ')));
        let (code, text) = self.run(&words).await;
        assert_eq!(code, 0, "{line}: {text}");
        text
    }

    async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.text(&format!("{line} --json")).await).expect("is JSON")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_commands_print_the_fields_of_the_http_api_and_escape_names() {
    let site = Site::start().await;
    let device = site.subscriber(HOSTILE, HOSTILE_TOPIC).await;
    let other = site.subscriber("pump", "commands").await;
    let show = format!("client show {HOSTILE}");
    assert!(site.text(&show).await.contains(r"<b>\u{1b}[2J"));
    assert_eq!(site.text("client list").await.lines().count(), 3);
    let disconnected = site.json(&format!("client disconnect {HOSTILE}")).await;
    assert_eq!(disconnected, json!({ "was_connected": true }));
    assert_eq!(device.closed_with().await, ADMINISTRATIVE_ACTION);

    let shown = site
        .api
        .mqtt(&format!("clients/{}", encoded(HOSTILE)))
        .await;
    assert_eq!(site.json(&show).await, shown);
    for (options, expected) in [
        ("--offline", HOSTILE),
        ("--limit 1", HOSTILE),
        ("--connected", "pump"),
        ("--topic commands", "pump"),
        ("p*", "pump"),
    ] {
        let found = site.json(&format!("client list {options}")).await;
        assert_eq!(lines(&found, "client_id"), [expected], "{options}");
    }
    assert_eq!(site.text("client end pump").await, "session ended\n");
    assert_eq!(other.closed_with().await, ADMINISTRATIVE_ACTION);
    let (code, text) = site.run(&["mqtt", "client", "show", "pump"]).await;
    assert!(code == 1 && text.contains("no MQTT session"), "{text}");
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_commands_follow_all_pages() {
    let site = Site::start().await;
    let mut device = site.connect("sensor", GUEST, None).await;
    for number in 0..501 {
        device.retain(&format!("m/{number}"), HOSTILE).await;
    }
    assert_eq!(site.text("retained list").await.lines().count(), 502);
    let shown = site.api.mqtt("retained/m%2F7").await;
    assert_eq!(site.json("retained get m/7").await, shown);
    assert_eq!(site.json("retained list +/7").await, json!([shown]));
    assert!(site.text("retained get m/7").await.contains("[2J"));
    let deleted = site.text("retained delete m/+").await;
    assert_eq!(deleted, "501 retained messages deleted\n");
    assert_eq!(site.json("retained list").await, json!([]));
    drop(device);
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn trace_command_shows_the_refusal_of_a_banned_client_and_ends_with_the_trace() {
    let site = Site::start().await;
    let ban = site.json("ban add client-id meter --for 2m").await;
    assert_eq!(site.api.mqtt("bans").await["bans"], json!([ban]));
    assert_eq!(site.json("ban list").await, json!([ban]));
    site.text("trace start meter --detach").await;
    assert_eq!(site.connect("meter", GUEST, None).await.reason, BANNED);
    eventually("the refusal is printed", async || {
        let text = site.text("trace show meter").await;
        text.contains(" CONNECT ") && text.contains("the client is banned")
    })
    .await;
    site.text("ban delete client-id meter").await;
    assert_eq!(site.connect("meter", GUEST, None).await.reason, 0);
    site.text("trace delete meter").await;

    for (line, warns) in [
        ("ban add client-id z*", true),
        ("ban add client-id-pattern z*", false),
        ("trace start z* --detach", true),
    ] {
        assert_eq!(site.text(line).await.contains("not a wildcard"), warns);
    }
    site.text("trace delete z*").await;

    site.text("trace start idle --for 1s").await;
    let traces = site.json("trace list").await;
    assert_eq!(lines(&traces, "client_id running"), ["idle false"]);
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pattern_mute_has_the_same_form_in_the_command_and_the_http_api() {
    let site = Site::start().await;
    let words = [
        "problem",
        "mute",
        "no-consumers",
        "--pattern",
        "m*",
        "--json",
    ];
    let (code, text) = site.run(&words).await;
    assert_eq!(code, 0, "{text}");
    let printed: Value = serde_json::from_str(&text).unwrap();
    for mutes in [json!([printed]), site.api.get("mutes").await] {
        assert_eq!(lines(&mutes, "name name_pattern"), ["null m*"]);
    }
    let both = json!({ "kind": "no-consumers", "name": "a", "name_pattern": "b*" });
    assert_eq!(site.api.call("POST mutes", both).await.status, 400);
    let empty = json!({ "kind": "no-consumers", "name_pattern": "" });
    assert_eq!(site.api.call("POST mutes", empty).await.status, 400);
    for number in 2..=21 {
        let wanted = json!({ "kind": "no-consumers", "name_pattern": format!("{number}*") });
        let status = site.api.call("POST mutes", wanted).await.status;
        assert_eq!(status, if number <= 20 { 200 } else { 400 });
    }
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_reports_bad_input_and_missing_objects_with_their_codes() {
    let site = Site::start().await;
    let mut service = MqttClient::new(site.node.admin().await);
    for (vhost, client_id, code) in [
        ("/", "a".to_owned(), Code::NotFound),
        ("nope", "a".to_owned(), Code::NotFound),
        ("/", "a".repeat(256), Code::InvalidArgument),
    ] {
        let vhost = vhost.to_owned();
        let request = proto::GetMqttClientRequest { vhost, client_id };
        let refused = service.get_mqtt_client(request).await.unwrap_err();
        assert_eq!(refused.code(), code, "{refused}");
    }
    let everything = proto::DeleteRetainedRequest {
        vhost: "/".to_owned(),
        ..proto::DeleteRetainedRequest::default()
    };
    let refused = service.delete_retained(everything).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    site.stop().await;
}
