//! Tests how connections on different threads affect each other.

use std::pin::Pin;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};

use tokio::io::{AsyncRead as _, AsyncReadExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::sync::Notify;
use tokio::time::timeout;
use warren_net::dial;
use warren_net::pipe::Pipe;
use warren_runtime::ports::Service;

use super::connection_statistics::{CHANNEL_OPEN, LOGIN};
use super::nodes::eventually;
use super::{Node, WITHIN, http_client};

// The payloads of method frames, for the durable queue `q` and the consumer tag `c`.
const DECLARE: &[u8] = b"\0\x32\0\x0a\0\0\x01q\x02\0\0\0\0";
const PUBLISH: &[u8] = b"\0\x3c\0\x28\0\0\0\x01q\0";
const CONSUME: &[u8] = b"\0\x3c\0\x14\0\0\x01q\x01c\0\0\0\0\0";
const CANCEL: &[u8] = b"\0\x3c\0\x1e\x01c\0";
const GET: &[u8] = b"\0\x3c\0\x46\0\0\x01q\0";
const CLOSE: &[u8] = b"\0\x0a\0\x32\0\xc8\0\0\0\0\0";
const GET_OK: [u8; 4] = [0, 60, 0, 71];
const CLOSE_OK: [u8; 4] = [0, 10, 0, 51];

fn frame(kind: u8, channel: u8, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&[kind, 0, channel][..], &length, payload, &[0xce]].concat()
}

struct Client(Pipe);

impl Client {
    /// Logs in, opens channel 1 and declares the queue.
    async fn open(pipe: Pipe) -> Self {
        let (mut client, declare) = (Self(pipe), frame(1, 1, DECLARE));
        for request in LOGIN.into_iter().chain([CHANNEL_OPEN, &declare]) {
            client.send(request).await;
            client.receive().await;
        }
        client
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.expect("sends");
    }

    /// The payload of the next frame.
    async fn receive(&mut self) -> Vec<u8> {
        let start = timeout(WITHIN, self.0.read_exact(&mut [0; 3])).await;
        start.expect("responds").expect("reads");
        let mut payload = vec![0; self.0.read_u32().await.expect("reads") as usize + 1];
        self.0.read_exact(&mut payload).await.expect("reads");
        payload.pop();
        payload
    }

    async fn publish(&mut self, body: &[u8]) {
        let size = (body.len() as u64).to_be_bytes();
        let header = [&[0, 60, 0, 0][..], &size, &[0, 0]].concat();
        let frames = [
            frame(1, 1, PUBLISH),
            frame(2, 1, &header),
            frame(3, 1, body),
        ];
        self.send(&frames.concat()).await;
    }
}

/// A pipe wakes its reader during the write. This waker pauses the writer's thread at that point.
struct PauseWriter {
    paused: Notify,
    resume: Mutex<mpsc::Receiver<()>>,
}

impl Wake for PauseWriter {
    fn wake(self: Arc<Self>) {
        self.paused.notify_one();
        // The wait ends with an error when the test drops the sender.
        let _ = self.resume.lock().expect("locks").recv();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn message_is_requeued_for_other_connections_as_soon_as_close_ok_is_written() {
    let node = Node::start(|_| {}).await;
    let own_threads = tokio::runtime::Runtime::new().expect("starts");
    let pipe = {
        let _entered = own_threads.enter();
        dial::local(&node.broker, None)
    };
    let mut closing = Client::open(pipe).await;
    let mut other = Client::open(dial::local(&node.broker, None)).await;
    other.publish(b"body").await;
    closing.send(&frame(1, 1, CONSUME)).await;
    while closing.receive().await != b"body" {}

    let (resume, receiver) = mpsc::channel();
    let pause = Arc::new(PauseWriter {
        paused: Notify::new(),
        resume: Mutex::new(receiver),
    });
    let waker = Waker::from(Arc::clone(&pause));
    let mut cx = Context::from_waker(&waker);
    let read = Pin::new(&mut closing.0).poll_read(&mut cx, &mut ReadBuf::new(&mut [0]));
    assert!(read.is_pending());
    // The close waits for the cancel, so the session completes it just before a write.
    closing
        .send(&[frame(1, 1, CANCEL), frame(1, 0, CLOSE)].concat())
        .await;
    timeout(WITHIN, pause.paused.notified())
        .await
        .expect("writes");
    other.send(&frame(1, 1, GET)).await;
    let response = other.receive().await;
    drop(resume);
    while closing.receive().await != CLOSE_OK {}

    own_threads.shutdown_background();
    assert_eq!(response[..4], GET_OK);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn publisher_is_in_the_state_flow_only_while_a_lagging_queue_slows_it() {
    let node = Node::start(|_| {}).await;
    let http = http_client::Client::of(&node.broker, Service::Http).await;
    let http = http.with_login("guest", "guest");
    let listed = async || http.send("GET", "/api/connections", "").await.json()[0].clone();
    let mut client = Client::open(dial::local(&node.broker, None)).await;
    let topology = Arc::clone(&node.broker.topology());
    let queue = topology.vhost("/").and_then(|it| it.queue(b"q"));
    let queue = queue.expect("is declared").id();

    let consumer = node.broker.lagging_queues().add_consumer(queue);
    client.publish(&vec![0; 100_000]).await;
    eventually("flow", async || listed().await["state"] == "flow").await;
    let reason = "consumers of queue 'q' in vhost '/' are catching up";
    assert_eq!(listed().await["blocked_reason"], reason);

    drop(consumer);
    eventually("running", async || listed().await["state"] == "running").await;
    assert!(listed().await["blocked_reason"].is_null());
    node.stop().await;
}
