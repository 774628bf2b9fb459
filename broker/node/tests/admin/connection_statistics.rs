//! Tests when connections report statistics. The test polls the connection tasks itself.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

use futures_lite::future::poll_once;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use warren_broker_core::endpoint::Peer;
use warren_protocol::frame::HEARTBEAT;

use super::Node;
use warren_net::connection::Connection;
use warren_net::socket::Socket;
use warren_runtime::broker::sessions::Mailbox;

/// The client's steps of the handshake. The broker responds to each with one frame.
pub(super) const LOGIN: [&[u8]; 3] = [
    b"AMQP\0\0\x09\x01",
    b"\x01\0\0\0\0\0\x24\0\x0a\0\x0b\0\0\0\0\x05PLAIN\0\0\0\x0c\0guest\0guest\x05en_US\xCE",
    b"\x01\0\0\0\0\0\x0c\0\x0a\0\x1f\0\x01\0\x02\0\0\0\0\xCE\
      \x01\0\0\0\0\0\x08\0\x0a\0\x28\x01/\0\0\xCE",
];
pub(super) const CHANNEL_OPEN: &[u8] = b"\x01\0\x01\0\0\0\x05\0\x14\0\x0a\0\xCE";

struct Pair {
    client: TcpStream,
    connection: Connection,
    mailbox: Arc<Mailbox>,
    /// A duplicate of the broker's socket, used to see whether it has unread bytes.
    unread: std::net::TcpStream,
}

impl Pair {
    async fn new(node: &Node) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listens");
        let client = TcpStream::connect(listener.local_addr().expect("bound")).await;
        let (unread, from) = listener.accept().expect("accepts");
        unread.set_nonblocking(true).expect("is set");
        let tcp = unread.try_clone().and_then(TcpStream::from_std);
        let (broker, socket) = (
            Arc::clone(&node.broker),
            Socket::Plain(tcp.expect("a twin")),
        );
        let (address, port, tls) = (from.ip(), from.port(), false);
        let (session, mailbox) = broker.open_session(Peer { address, port, tls });
        let limit = broker.admission().unauthenticated();
        let place = Some(limit.take(address, 100).expect("is free"));
        Self {
            client: client.expect("connects"),
            connection: Connection::new(broker, socket, session, Arc::clone(&mailbox), place),
            mailbox,
            unread,
        }
    }

    /// Requests a report, lets the connection read these bytes, and returns whether it is marked as
    /// changed.
    async fn is_changed_by(&mut self, bytes: &[u8]) -> bool {
        self.mailbox.request_report();
        self.client.write_all(bytes).await.expect("sent");
        while self.unread.peek(&mut [0]).is_err() {
            tokio::task::yield_now().await;
        }
        while self.unread.peek(&mut [0]).is_ok() {
            assert_eq!(poll_once(&mut self.connection).await, None);
            tokio::task::yield_now().await;
        }
        self.mailbox.is_changed()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn few_heartbeats_but_all_other_frames_mark_the_statistics_as_changed() {
    let node = Node::start(|_| {}).await;
    let (mut pair, mut answer) = (Pair::new(&node).await, [0; 4096]);
    for step in LOGIN {
        pair.client.write_all(step).await.expect("sent");
        tokio::select! {
            () = &mut pair.connection => panic!("the connection has ended"),
            read = pair.client.read(&mut answer) => assert!(read.expect("is answered") > 0),
        }
    }
    let mut reports = 0;
    for _ in 0..64 {
        reports += u32::from(pair.is_changed_by(&HEARTBEAT).await);
    }
    // The node's own events also mark the connection as changed.
    assert!((4..16).contains(&reports), "{reports}");
    for chunk in CHANNEL_OPEN.chunks(HEARTBEAT.len()) {
        assert!(pair.is_changed_by(chunk).await);
    }
    drop(pair);
    node.stop().await;
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn report_request_wakes_a_connection_in_lingering_close() {
    let node = Node::start(|_| {}).await;
    let (mut pair, mut heard) = (Pair::new(&node).await, Vec::new());
    pair.client.write_all(b"not AMQP").await.expect("sent");
    let is_waiting = tokio::select! {
        () = &mut pair.connection => false,
        read = pair.client.read_to_end(&mut heard) => read.is_ok(),
    };
    let woken = Arc::<Woken>::default();
    let waker = Waker::from(Arc::clone(&woken));
    let mut poll = || Pin::new(&mut pair.connection).poll(&mut Context::from_waker(&waker));
    // On a stalled machine, the one-second lingering close may already have ended.
    if is_waiting && poll().is_pending() {
        pair.mailbox.request_report();
        assert!(woken.0.load(Ordering::Relaxed));
    }
    drop(pair);
    node.stop().await;
}
