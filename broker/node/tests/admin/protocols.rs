//! Tests the listeners of MQTT and STOMP with raw sockets.

mod imports;

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use warren_broker_core::discards::Discard;
use warren_config::protocols::OptionalProtocol::{self, Mqtt, Stomp, WebAmqp, WebMqtt, WebStomp};
use warren_net::listener::accept_optional;
use warren_runtime::ports::Service;

use super::http_client::Client;
use super::nodes::eventually;
use super::{Node, WITHIN};

const MQTT_CONNECT: &[u8] = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01a";
const MQTT_ACCEPTED: &[u8] = b"\x20\x02\0\0";
const STOMP_CONNECT: &[u8] = b"CONNECT\naccept-version:1.2\n\n\0";
const TEXT: u8 = 0x81;
const BINARY: u8 = 0x82;
const CLOSE: u8 = 0x88;

async fn start(protocol: OptionalProtocol, settings: &[(&str, &str)]) -> (Node, SocketAddr) {
    let node = Node::start(|config| {
        config.protocols.enabled.insert(protocol);
        for (key, value) in settings {
            config.set(key, value).expect(key);
        }
    })
    .await;
    let has_version = async || node.broker.topology().has_cluster_version();
    eventually("the cluster has its version", has_version).await;
    node.broker.begin_serving(64);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
    let address = listener.local_addr().expect("is bound");
    tokio::spawn(accept_optional(
        Arc::clone(&node.broker),
        listener,
        protocol,
        None,
    ));
    (node, address)
}

async fn stop(node: Node) {
    let is_idle = async || node.broker.sessions().count() == 0;
    eventually("all sessions have ended", is_idle).await;
    node.stop().await;
}

struct Socket(TcpStream);

impl Socket {
    async fn open(address: SocketAddr, first: &[u8]) -> Self {
        let mut stream = TcpStream::connect(address).await.expect("connects");
        stream.write_all(first).await.expect("sends");
        Self(stream)
    }

    /// Also returns the head of the response. The key is the example of RFC 6455.
    async fn upgrade(address: SocketAddr, path: &str, header: &str) -> (Self, String) {
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n\
             Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{header}\r\n\r\n"
        );
        let (mut socket, mut head) = (Self::open(address, request.as_bytes()).await, String::new());
        while !head.ends_with("\r\n\r\n") {
            head.push(char::from(socket.read(1).await[0]));
        }
        (socket, head)
    }

    async fn read(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        let read = timeout(WITHIN, self.0.read_exact(&mut bytes)).await;
        read.expect("is in time").expect("is open");
        bytes
    }

    async fn read_until(&mut self, end: &[u8]) {
        let mut bytes = Vec::new();
        while !bytes.ends_with(end) {
            bytes.extend(self.read(1).await);
        }
    }

    async fn send(&mut self, first: u8, payload: &[u8]) {
        let header = [first, 0x80 | payload.len() as u8, 0, 0, 0, 0];
        self.0
            .write_all(&[&header[..], payload].concat())
            .await
            .expect("sends");
    }

    async fn receive(&mut self) -> (u8, Vec<u8>) {
        let header = self.read(2).await;
        let length = match header[1] {
            126 => self.0.read_u16().await.expect("is open"),
            short => u16::from(short),
        };
        (header[0], self.read(usize::from(length)).await)
    }
}

async fn stomp_login_succeeds(address: SocketAddr, header: &str) -> bool {
    let (mut socket, _) = Socket::upgrade(address, "/ws", header).await;
    socket.send(TEXT, STOMP_CONNECT).await;
    let (kind, frame) = socket.receive().await;
    assert_eq!(kind, TEXT);
    frame.starts_with(b"CONNECTED\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_packets_span_frames_and_are_counted_under_their_protocol() {
    let (node, address) = start(WebMqtt, &[]).await;
    let (mut socket, head) =
        Socket::upgrade(address, "/ws", "Sec-WebSocket-Protocol: x, mqtt").await;
    assert!(
        head.contains("Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"),
        "{head}"
    );
    assert!(head.contains("Protocol: mqtt\r\n"), "{head}");
    for piece in MQTT_CONNECT.chunks(4) {
        socket.send(BINARY, piece).await;
    }
    assert_eq!(socket.receive().await, (BINARY, MQTT_ACCEPTED.to_vec()));
    socket.send(BINARY, b"\x32\x06\0\x01t\0\x07x").await;
    assert_eq!(socket.receive().await.1, b"\x40\x02\0\x07");

    let metrics = Client::of(&node.broker, Service::Metrics).await;
    eventually("the publish is counted", async || {
        let text = metrics.send("GET", "/metrics", "").await.body;
        text.contains("global_messages_received_total{protocol=\"mqtt311\"} 1\n")
    })
    .await;

    socket.send(TEXT, b"x").await;
    let (kind, payload) = socket.receive().await;
    assert!(kind == CLOSE && payload.starts_with(&1003_u16.to_be_bytes()));
    drop(socket);
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn amqp10_over_websockets_admits_guest_only_from_a_local_page() {
    const LOGIN: &[u8] =
        b"AMQP\x03\x01\0\0\0\0\0\x19\x02\x01\0\0\0\x53\x41\xc0\x0c\x01\xa3\x09ANONYMOUS";
    const OUTCOME: &[u8] = b"\0\x53\x44\xc0\x03\x01\x50";
    let (node, address) = start(WebAmqp, &[]).await;
    for (origin, code) in [("http://localhost", 0), ("https://shop.example", 1)] {
        let headers = format!("Sec-WebSocket-Protocol: amqp\r\nOrigin: {origin}");
        let (mut socket, _) = Socket::upgrade(address, "/ws", &headers).await;
        socket.send(BINARY, LOGIN).await;
        let mut bytes = Vec::new();
        while !bytes.windows(OUTCOME.len()).any(|it| it == OUTCOME) {
            bytes.extend(socket.receive().await.1);
        }
        assert_eq!(bytes.last(), Some(&code), "{origin}");
    }
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_pages_and_clients_of_a_proxy_cannot_be_a_loopback_user() {
    let (node, address) = start(WebStomp, &[]).await;
    for (header, is_admitted) in [
        ("User-Agent: script", true),
        ("Origin: http://localhost:8000", true),
        ("Origin: https://shop.example", false),
        ("Origin: null", false),
        ("X-Forwarded-For: 192.0.2.1", false),
    ] {
        assert_eq!(
            stomp_login_succeeds(address, header).await,
            is_admitted,
            "{header}"
        );
    }
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_listed_page_can_use_the_http_credentials_of_its_browser() {
    let settings = [
        ("loopback_users", "none"),
        ("anonymous_login_user", "none"),
        ("web_stomp.use_http_auth", "true"),
        ("web_stomp.allow_origins", "*,https://shop.example"),
    ];
    let (node, address) = start(WebStomp, &settings).await;
    for (site, is_admitted) in [("shop", true), ("other", false)] {
        let header =
            format!("Origin: https://{site}.example\r\nAuthorization: Basic Z3Vlc3Q6Z3Vlc3Q=");
        assert_eq!(
            stomp_login_succeeds(address, &header).await,
            is_admitted,
            "{site}"
        );
    }
    let (mut socket, _) =
        Socket::upgrade(address, "/ws", "Authorization: Basic Z3Vlc3Q6Z3Vlc3Q=").await;
    socket.send(TEXT, b"CONNECT\nlogin:placeholder\n\n\0").await;
    assert!(socket.receive().await.1.starts_with(b"CONNECTED"));
    drop(socket);
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_closes_its_end_during_the_login_still_has_its_message_stored() {
    let (node, address) = start(Stomp, &[]).await;
    let frames = b"CONNECT\n\n\0SEND\ndestination:q\n\n\0";
    let mut socket = Socket::open(address, frames).await;
    socket.0.shutdown().await.expect("is open");
    let api = Client::of(&node.broker, Service::Http)
        .await
        .with_login("guest", "guest");
    eventually("the message is stored", async || {
        api.send("GET", "/api/queues/%2F/q", "").await.json()["messages"] == 1
    })
    .await;
    drop(socket);
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_upgrade_gets_its_http_status() {
    let settings = [
        ("web_mqtt.allow_origins", "https://shop.example"),
        ("web_mqtt.max_connections", "1"),
        ("mqtt.login_timeout", "1h"),
    ];
    let (node, address) = start(WebMqtt, &settings).await;
    let mut open = Vec::new();
    for (path, header, status) in [
        ("/", "Origin: https://shop.example", "404"),
        ("/ws", "Origin: https://other.example", "403"),
        ("/ws", "Sec-WebSocket-Protocol: v12.stomp", "400"),
        ("/ws", "Origin: https://shop.example", "101"),
        ("/ws", "Origin: https://shop.example", "503"),
    ] {
        let (socket, head) = Socket::upgrade(address, path, header).await;
        assert_eq!(head.split(' ').nth(1), Some(status), "{head}");
        open.push(socket);
    }
    drop(open);
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn address_in_a_proxy_header_decides_whether_an_anonymous_client_is_local() {
    let (node, address) = start(Mqtt, &[("mqtt.proxy_protocol", "true")]).await;
    for (source, is_admitted) in [("UNKNOWN", true), ("TCP4 192.0.2.1 192.0.2.2 1 2", false)] {
        let bytes = [format!("PROXY {source}\r\n").as_bytes(), MQTT_CONNECT].concat();
        let reply = Socket::open(address, &bytes).await.read(4).await;
        assert_eq!(reply == MQTT_ACCEPTED, is_admitted, "{reply:?}");
    }
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn device_is_listed_under_its_identifier_and_the_address_from_a_trusted_proxy() {
    for (proxies, host) in [("127.0.0.1", "192.0.2.1"), ("192.0.2.9", "127.0.0.1")] {
        let settings = [
            ("loopback_users", "none"),
            ("warren.management.trusted_proxies", proxies),
        ];
        let (node, address) = start(WebMqtt, &settings).await;
        let headers = "X-Forwarded-For: 192.0.2.6\r\nX-Forwarded-For: 192.0.2.1";
        let (mut socket, _) = Socket::upgrade(address, "/ws", headers).await;
        socket.send(BINARY, MQTT_CONNECT).await;
        assert_eq!(socket.receive().await.1, MQTT_ACCEPTED);
        let api = Client::of(&node.broker, Service::Http)
            .await
            .with_login("guest", "guest");
        eventually("the device is listed", async || {
            let all = api.send("GET", "/api/connections", "").await.json();
            all[0]["peer_host"] == host && all[0]["user_provided_name"] == "a"
        })
        .await;
        drop(socket);
        stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_queue_is_a_problem_but_a_topic_without_subscribers_is_not() {
    let (node, address) = start(Stomp, &[]).await;
    let sends = b"SEND\ndestination:/topic/a\n\n\0SEND\ndestination:/amq/queue/a\n\n\0";
    let socket = Socket::open(address, &[STOMP_CONNECT, &sends[..]].concat()).await;
    let api = Client::of(&node.broker, Service::Http)
        .await
        .with_login("guest", "guest");
    eventually("the missing queue is reported", async || {
        let problems = api.send("GET", "/api/problems", "").await.body;
        assert!(!problems.contains("amq.topic"), "{problems}");
        problems.contains("amq.default")
    })
    .await;
    drop(socket);
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_in_the_socket_of_a_connection_that_the_server_closes_are_counted() {
    const SECOND_CONNECT: &[u8] = MQTT_CONNECT;
    let (node, address) = start(Mqtt, &[]).await;
    // They exceed the first read of a connection.
    let publishes = b"\x30\x08\0\x01tvalue".repeat(2000);
    let socket = Socket::open(
        address,
        &[MQTT_CONNECT, SECOND_CONNECT, &publishes].concat(),
    )
    .await;
    let metrics = Client::of(&node.broker, Service::Metrics).await;
    eventually("the messages are counted", async || {
        let text = metrics.send("GET", "/metrics", "").await.body;
        text.contains("warren_messages_discarded_total{reason=\"at_most_once\"} 2000\n")
    })
    .await;
    drop(socket);
    stop(node).await;
}

/// A web page can send such a request to any port, and its head resembles that of a STOMP frame.
#[tokio::test(flavor = "multi_thread")]
async fn frames_in_the_body_of_an_http_request_are_not_run() {
    let (node, address) = start(Stomp, &[("stomp.implicit_connect", "true")]).await;
    let request = b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\n\0DISCONNECT\nreceipt:1\n\n\0";
    let (mut socket, mut reply) = (Socket::open(address, request).await, String::new());
    let read = timeout(WITHIN, socket.0.read_to_string(&mut reply)).await;
    read.expect("is closed").expect("is text");
    assert!(
        reply.starts_with("ERROR\n") && !reply.contains("RECEIPT"),
        "{reply}"
    );
    drop(socket);
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn publish_arrives_although_its_client_hangs_up_before_the_responses() {
    const MQTT_SUBSCRIBE: &[u8] = b"\x82\x06\0\x01\0\x01t\0";
    const MQTT_SENSOR: &[u8] = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01b\
        \x82\x06\0\x01\0\x01x\x01\x82\x06\0\x02\0\x01y\x01\x30\x0a\0\x01treading\xe0\0";
    const STOMP_SUBSCRIBE: &[u8] = b"SUBSCRIBE\ndestination:/topic/t\nreceipt:ready\n\n\0";
    const STOMP_SENSOR: &[u8] = b"CONNECT\n\n\0SUBSCRIBE\ndestination:x\nreceipt:1\n\n\0\
        SUBSCRIBE\ndestination:y\nreceipt:2\n\n\0SEND\ndestination:/topic/t\n\nreading\0";
    for (protocol, subscribe, subscribed, sensor) in [
        (
            Mqtt,
            [MQTT_CONNECT, MQTT_SUBSCRIBE],
            &b"\x90"[..],
            MQTT_SENSOR,
        ),
        (
            Stomp,
            [STOMP_CONNECT, STOMP_SUBSCRIBE],
            b"ready",
            STOMP_SENSOR,
        ),
    ] {
        let (node, address) = start(protocol, &[]).await;
        let mut backend = Socket::open(address, &subscribe.concat()).await;
        backend.read_until(subscribed).await;
        drop(Socket::open(address, sensor).await);
        backend.read_until(b"reading").await;
        drop(backend);
        stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disabling_a_protocol_closes_connections_that_have_not_logged_in() {
    let (node, address) = start(Mqtt, &[("mqtt.login_timeout", "3600000")]).await;
    let silent = Socket::open(address, b"").await;
    eventually("the client has a session", async || {
        node.broker.sessions().count() == 1
    })
    .await;
    node.broker.set_protocol_enabled(Mqtt, false);
    // The test's port stays open, so this stands for a client whose TLS handshake has just ended.
    let late = Socket::open(address, b"").await;
    for mut socket in [silent, late] {
        let read = timeout(WITHIN, socket.0.read_to_end(&mut Vec::new())).await;
        read.expect("is closed").expect("is not reset");
    }
    node.broker.set_protocol_enabled(Mqtt, true);
    assert_eq!(
        Socket::open(address, MQTT_CONNECT).await.read(4).await,
        MQTT_ACCEPTED
    );
    stop(node).await;
}

fn set_memory_limit(node: &Node, limit: &str) {
    let set = node
        .broker
        .set_alarm_threshold("vm_memory_high_watermark.absolute", limit);
    set.expect("is valid");
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_that_wait_in_the_socket_are_counted_when_their_connection_ends() {
    const PING: &[u8] = b"\xc0\0";
    let (node, address) = start(Mqtt, &[]).await;
    let mut sensor = Socket::open(address, MQTT_CONNECT).await;
    assert_eq!(sensor.read(4).await, MQTT_ACCEPTED);
    set_memory_limit(&node, "1");
    for _ in 0..2 {
        sensor.0.write_all(PING).await.expect("sends");
        sensor.read(2).await;
    }
    let input = [PING, &b"\x30\x0a\0\x01treading".repeat(3000)].concat();
    sensor.0.write_all(&input).await.expect("sends");
    sensor.read(2).await;
    drop(sensor);
    let mut successor = Socket::open(address, MQTT_CONNECT).await;
    assert_eq!(successor.read(4).await, MQTT_ACCEPTED);
    eventually("all messages are counted", async || {
        node.broker.snapshot().await.totals.discards[Discard::AtMostOnce] == 3000
    })
    .await;
    drop(successor);
    stop(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn message_of_a_disconnected_publisher_outlasts_a_short_alarm() {
    const SENSOR: &[u8] = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01b\
        \xa2\x05\0\x01\0\x01x\xc0\0\x30\x0a\0\x01treading\xe0\0";
    let (node, address) = start(Mqtt, &[]).await;
    let subscribe = [MQTT_CONNECT, b"\x82\x06\0\x01\0\x01t\0"].concat();
    let mut backend = Socket::open(address, &subscribe).await;
    backend.read_until(b"\x90").await;
    set_memory_limit(&node, "1");
    drop(Socket::open(address, SENSOR).await);
    let api = Client::of(&node.broker, Service::Http)
        .await
        .with_login("guest", "guest");
    eventually("the sensor is blocked", async || {
        let all = api.send("GET", "/api/connections", "").await.body;
        all.contains(r#""state":"blocked""#)
    })
    .await;
    set_memory_limit(&node, "64GB");
    backend.read_until(b"reading").await;
    drop(backend);
    stop(node).await;
}
