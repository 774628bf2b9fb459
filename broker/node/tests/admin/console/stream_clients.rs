//! The statistics, metrics, audit records and backups of the stream protocol's clients.

use std::sync::Arc;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::queues_client::QueuesClient;
use warren_config::protocols::OptionalProtocol;
use warren_net::listener::accept_optional;
use warren_protocol::stream::{ClientFrame as Frame, Entry, OffsetSpec, ServerFrame};

use super::*;
use crate::WITHIN;

const TRACKING: &str = "stream/%2F/log/tracking";

/// A node with the stream `log`, and a stream client that has created it.
struct Site {
    node: Node,
    api: Client,
    socket: TcpStream,
}

impl Site {
    async fn start() -> Self {
        let protocol = OptionalProtocol::Stream;
        let node = Node::start(|config| _ = config.protocols.enabled.insert(protocol)).await;
        let has_version = async || node.broker.topology().has_cluster_version();
        eventually("the cluster has its version", has_version).await;
        let api = anonymous(&node).await.with_login("guest", "guest");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
        let address = listener.local_addr().expect("is bound");
        tokio::spawn(accept_optional(
            Arc::clone(&node.broker),
            listener,
            protocol,
            None,
        ));
        let socket = TcpStream::connect(address).await.expect("connects");
        let mut site = Self { node, api, socket };
        let login = Frame::Authenticate {
            id: 1,
            mechanism: "PLAIN",
            data: b"\0guest\0guest",
        };
        site.ask(login, "Tune").await;
        site.ask(Frame::Open { id: 1, vhost: "/" }, "Opened").await;
        site.create().await;
        site
    }

    /// Sends a frame, and reads up to the next frame of the expected kind.
    async fn ask(&mut self, frame: Frame<'_>, expected: &str) {
        let mut out = BytesMut::new();
        frame.encode(&mut out);
        self.socket.write_all(&out).await.expect("sends");
        loop {
            let size = timeout(WITHIN, self.socket.read_u32())
                .await
                .expect(expected);
            let size = size.expect("is open");
            let mut bytes = size.to_be_bytes().to_vec();
            bytes.resize(4 + size as usize, 0);
            self.socket
                .read_exact(&mut bytes[4..])
                .await
                .expect("is open");
            if format!("{:?}", ServerFrame::decode(&bytes).expect("is valid")).starts_with(expected)
            {
                return;
            }
        }
    }

    async fn create(&mut self) {
        self.ask(
            Frame::Create {
                id: 1,
                stream: "log",
                arguments: Vec::new(),
            },
            "Created",
        )
        .await;
    }

    /// Declares the producer `meter`, and publishes a message for each id.
    async fn publish(&mut self, publisher: u8, ids: &[u64]) {
        let declare = Frame::DeclarePublisher {
            id: 1,
            publisher,
            name: "meter",
            stream: "log",
        };
        self.ask(declare, "PublisherDeclared").await;
        let entries = ids.iter().map(|id| (*id, Entry::Message(b"m"))).collect();
        self.ask(Frame::Publish { publisher, entries }, "Confirm")
            .await;
    }

    async fn await_lines(&self, path: &str, fields: &str, expected: &[&str]) {
        eventually(fields, async || {
            lines(&self.api.get(path).await, fields) == expected
        })
        .await;
    }

    /// Runs a backup job, and returns the name of its backup.
    async fn run_job(&self, path: &str) -> String {
        let started = self
            .api
            .ok(&format!("POST backup-jobs/{path}"), Value::Null)
            .await;
        let newest = async || self.api.get("backup-jobs").await["items"][0].clone();
        eventually("the job has ended", async || {
            let job = newest().await;
            job["id"] == started["id"] && !job["ended_at"].is_null()
        })
        .await;
        let job = newest().await;
        assert!(
            job["error"].is_null() && job["faults"] == json!([]),
            "{job}"
        );
        job["backup"].as_str().expect("has a name").to_owned()
    }

    async fn replace_stream_by_backup(&mut self) {
        let backup = self.run_job("create").await;
        self.ask(
            Frame::Delete {
                id: 1,
                stream: "log",
            },
            "Deleted",
        )
        .await;
        self.create().await;
        assert_eq!(self.api.get(TRACKING).await["writers"], json!({}));
        self.run_job(&format!("restore/{backup}")).await;
    }

    async fn stop(self) {
        let Self { node, socket, .. } = self;
        drop(socket);
        eventually("all sessions have ended", async || {
            node.broker.sessions().count() == 0
        })
        .await;
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_are_listed_with_their_role_and_lag() {
    let mut site = Site::start().await;
    site.publish(0, &[1, 2, 3]).await;
    let group = [("single-active-consumer", "true"), ("name", "billing")];
    for (subscription, properties) in (0..).zip([&group[..0], &group[..], &group[..]]) {
        let subscribe = Frame::Subscribe {
            id: 1,
            subscription,
            stream: "log",
            start: OffsetSpec::Offset(1),
            credit: 0,
            properties: properties.to_vec(),
        };
        site.ask(subscribe, "Subscribed").await;
    }
    let roles = ["up true 2", "single_active true null", "waiting false null"];
    site.await_lines("consumers", "activity_status active offset_lag", &roles)
        .await;
    site.ask(
        Frame::Credit {
            subscription: 0,
            credit: 1,
        },
        "Deliver",
    )
    .await;
    site.api
        .publish("amq.default", "log", "later", json!({}))
        .await;
    let fields = "subscription_id consumed offset offset_lag";
    site.await_lines(
        "stream/consumers/%2F",
        fields,
        &["0 2 2 1", "1 0 0 0", "2 0 0 0"],
    )
    .await;
    site.create().await;
    let metrics = Client::of(&site.node.broker, Service::Metrics).await;
    for line in [
        "rabbitmq_stream_consumer_max_offset_lag 1",
        r#"rabbitmq_global_consumers{protocol="stream"} 3"#,
        r#"rabbitmq_global_messages_received_total{protocol="stream"} 3"#,
        r#"rabbitmq_global_stream_error_stream_already_exists_total{protocol="stream"} 1"#,
    ] {
        eventually(line, async || {
            let reply = metrics.send("GET", "/metrics", "").await;
            reply.body.lines().any(|it| it == line)
        })
        .await;
    }
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_is_audited_and_is_hidden_from_other_users_and_vhosts() {
    let mut site = Site::start().await;
    site.publish(0, &[1, 2]).await;
    let fields = "reference published confirmed errored";
    site.await_lines("stream/publishers/%2F/log", fields, &["meter 2 2 0"])
        .await;
    let api = &site.api;
    let all = api.get("stream/connections").await;
    assert_eq!(lines(&all, "protocol"), ["stream"]);
    let name = lines(&all, "name")[0].replace(" -> ", "%20-%3E%20");
    let ann = api.add_ann(&site.node).await;
    assert_eq!(ann.get("stream/publishers").await, json!([]));
    api.ok("PUT vhosts/other", json!({})).await;
    for (vhost, status) in [("other", 404), ("%2F", 204)] {
        assert_eq!(
            api.status(&format!("DELETE stream/connections/{vhost}/{name}"))
                .await,
            status
        );
    }
    for action in ["login", "queue.create"] {
        eventually(action, async || {
            let records = crate::audit::found(&site.node, |_| {}).await;
            let mut events = records.iter().map(|it| &it["event"]);
            events.any(|it| it["provider"] == "stream" && it["action"] == action)
        })
        .await;
    }
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_stream_keeps_its_offsets_and_drops_repeated_publishing_ids() {
    let mut site = Site::start().await;
    site.publish(0, &[6, 7]).await;
    site.api
        .ok("PUT queues/%2F/log/offsets/billing", json!({ "offset": 2 }))
        .await;
    site.replace_stream_by_backup().await;
    let expected = json!({ "offsets": { "billing": 1 }, "writers": { "meter": 7 } });
    assert_eq!(site.api.get(TRACKING).await, expected);
    site.publish(1, &[7, 8]).await;
    assert_eq!(site.api.payloads("log").await.len(), 3);
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_id_replaces_no_known_id_and_is_restored_without_messages() {
    let mut site = Site::start().await;
    let mut queues = QueuesClient::new(site.node.admin().await);
    for (id, imported) in [(5, 1), (9, 0)] {
        let request = proto::ImportPublishingIdsRequest {
            vhost: "/".into(),
            name: "log".into(),
            ids: vec![proto::PublishingId {
                producer: "meter".into(),
                id,
            }],
        };
        let answer = queues
            .import_publishing_ids(request)
            .await
            .expect("imports");
        assert_eq!(answer.into_inner().imported, imported);
    }
    site.replace_stream_by_backup().await;
    let found = site.api.get(&format!("{TRACKING}?type=writer")).await;
    assert_eq!(found, json!({ "writers": { "meter": 5 } }));
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn registered_producer_is_not_counted_as_imported() {
    let mut site = Site::start().await;
    let declare = Frame::DeclarePublisher {
        id: 1,
        publisher: 0,
        name: "meter",
        stream: "log",
    };
    site.ask(declare, "PublisherDeclared").await;
    let ids = ["meter", "other"].map(|name| proto::PublishingId {
        producer: name.into(),
        id: 5,
    });
    let request = proto::ImportPublishingIdsRequest {
        vhost: "/".into(),
        name: "log".into(),
        ids: ids.to_vec(),
    };
    let mut queues = QueuesClient::new(site.node.admin().await);
    let answer = queues.import_publishing_ids(request).await;
    assert_eq!(answer.expect("imports").into_inner().imported, 1);
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn super_stream_is_created_once_and_only_with_valid_partitions() {
    let (node, api) = start(json!({ "queues": [] })).await;
    let valid = json!({ "binding-keys": "eu, us,", "arguments": { "max-length-bytes": "5000" } });
    for (body, status) in [
        (json!({ "partitions": i64::MAX }), 400),
        (json!({ "binding-keys": "eu,eu" }), 400),
        (json!({ "binding-keys": " ," }), 400),
        (valid, 204),
        (json!({ "partitions": 1 }), 400),
    ] {
        let reply = api.call("PUT stream/super-streams/%2F/x", body).await;
        assert_eq!(reply.status, status, "{reply:?}");
    }
    let queues = api.get("queues").await;
    assert_eq!(lines(&queues, "name type"), ["x-eu stream", "x-us stream"]);
    assert_eq!(queues[0]["arguments"]["x-max-length-bytes"], 5000);
    node.stop().await;
}
