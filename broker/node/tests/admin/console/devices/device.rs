//! A raw MQTT 5 client, and a node that it can connect to.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use warren_config::protocols::OptionalProtocol;
use warren_net::listener::accept_optional;
use warren_runtime::ports::Service;
use warren_runtime::tasks::cleanup;

use crate::http_client::Client;
use crate::nodes::eventually;
use crate::{Node, WITHIN};

pub(super) const BANNED: u8 = 0x8a;
pub(super) const ADMINISTRATIVE_ACTION: u8 = 0x98;
pub(super) const GUEST: (&str, &str) = ("guest", "guest");

pub(super) struct Site {
    pub(super) node: Node,
    /// It is logged in as an administrator.
    pub(super) api: Client,
    mqtt: SocketAddr,
}

pub(super) struct Device {
    stream: TcpStream,
    /// The reason code of CONNACK.
    pub(super) reason: u8,
    pub(super) has_session: bool,
}

fn text(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let bytes = bytes.as_ref();
    [&(bytes.len() as u16).to_be_bytes(), bytes].concat()
}

impl Site {
    pub(super) async fn start() -> Self {
        let node = Node::start(|config| {
            config.protocols.enabled.insert(OptionalProtocol::Mqtt);
        })
        .await;
        let has_version = async || node.broker.topology().has_cluster_version();
        eventually("the cluster has its version", has_version).await;
        node.broker.begin_serving(64);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
        let mqtt = listener.local_addr().expect("is bound");
        let broker = Arc::clone(&node.broker);
        tokio::spawn(accept_optional(
            broker,
            listener,
            OptionalProtocol::Mqtt,
            None,
        ));
        let api = Client::of(&node.broker, Service::Http).await;
        let api = api.with_login("guest", "guest");
        Self { node, api, mqtt }
    }

    /// Starts the task that applies new bans to connections, and deletes ended sessions' queues.
    pub(super) fn start_cleanup(&self) {
        tokio::spawn(cleanup::serve(Arc::clone(&self.node.broker)));
    }

    /// Drop all devices first.
    pub(super) async fn stop(self) {
        let is_idle = async || self.node.broker.sessions().count() == 0;
        eventually("all connections have ended", is_idle).await;
        self.node.stop().await;
    }

    /// The session expires an hour after its connection. A will is retained, with the text `gone`.
    pub(super) async fn connect(
        &self,
        id: &str,
        login: (&str, &str),
        will: Option<&str>,
    ) -> Device {
        let flags = if will.is_some() { 0xe4 } else { 0xc0 };
        let will = will.map(|topic| [vec![0], text(topic), text("gone")].concat());
        let body = [
            text("MQTT"),
            vec![5, flags, 0, 60, 5, 0x11, 0, 0, 0x0e, 0x10],
            text(id),
            will.unwrap_or_default(),
            text(login.0),
            text(login.1),
        ];
        let mut device = Device {
            stream: TcpStream::connect(self.mqtt).await.expect("connects"),
            reason: 0,
            has_session: false,
        };
        device.send(0x10, &body.concat()).await;
        let response = device.receive(0x20).await;
        (device.has_session, device.reason) = (response[0] == 1, response[1]);
        device
    }

    pub(super) async fn subscriber(&self, id: &str, filter: &str) -> Device {
        let mut device = self.connect(id, GUEST, None).await;
        let body = [vec![0, 1, 0], text(filter), vec![1]].concat();
        device.send(0x82, &body).await;
        assert_eq!(device.receive(0x90).await.last(), Some(&1), "{filter}");
        device
    }
}

impl Device {
    async fn send(&mut self, first: u8, body: &[u8]) {
        assert!(body.len() < 1 << 14);
        let length = match (body.len() as u8 & 0x7f, (body.len() >> 7) as u8) {
            (low, 0) => vec![low],
            (low, high) => vec![low | 0x80, high],
        };
        let packet = [&[first], &length[..], body].concat();
        self.stream.write_all(&packet).await.expect("sends");
    }

    /// The body of the next packet, which must have this first byte and be short.
    async fn receive(&mut self, first: u8) -> Vec<u8> {
        let reading = async {
            let kind = self.stream.read_u8().await?;
            let mut body = vec![0; self.stream.read_u8().await?.into()];
            assert!(kind == first && body.len() < 0x80, "{kind:#x}");
            self.stream.read_exact(&mut body).await.map(|_| body)
        };
        let read = timeout(WITHIN, reading).await;
        read.expect("is in time").expect("is open")
    }

    /// Publishes a retained message at QoS 1.
    pub(super) async fn retain(&mut self, topic: &str, payload: impl AsRef<[u8]>) {
        let body = [&text(topic), &[0, 1, 0][..], payload.as_ref()].concat();
        self.send(0x33, &body).await;
        let response = self.receive(0x40).await;
        assert!(response.get(2).is_none_or(|it| *it < 0x80), "{response:?}");
    }

    /// The reason code of the server's DISCONNECT.
    pub(super) async fn closed_with(mut self) -> u8 {
        self.receive(0xe0).await[0]
    }
}
