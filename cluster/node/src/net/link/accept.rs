//! The accepting side of a link. Answers the handshake and reads messages until the connection
//! ends.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use warren_cluster_core::ids::NodeId;

use super::frame::{self, Fault, HANDSHAKE_BYTES_LIMIT, Hello, Kind, NEWEST, OLDEST, Welcome};
use super::peer::Peer;
use super::{Links, Shared, TrafficClass};
use crate::tls::mismatch::ClusterMismatch;
use crate::tls::{Caller, ClusterId};
use crate::util::sync::lock;

/// A reader of bulk data yields after this many bytes. Otherwise the acknowledgements and
/// deliveries of all connections would wait for it.
const YIELD_BYTES: usize = 128 << 10;
/// The maximum number of nodes whose refusal waits to be reported. Others are reported immediately.
const NEWCOMERS_MAX: usize = 256;

/// Why a connection to the cluster port is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// The data is not TLS 1.3, or the certificate is not trusted.
    #[error("TLS: {0}")]
    Tls(String),
    /// The caller expects a member of another cluster at this address.
    #[error("the peer expects {0} at this address")]
    ClusterMismatch(ClusterMismatch),
    /// A node dials several addresses of a peer at once, and closes all connections but the first.
    #[error("the peer closed the connection during its handshake")]
    Abandoned,
    #[error("the peer did not finish its handshake in time")]
    Timeout,
    #[error("the peer supports neither the inter-node protocol nor gRPC")]
    NoProtocol,
    #[error("the port is at its connection limit, and the peer's network has the most connections")]
    TooManyConnections,
    #[error("the peer presented no certificate")]
    NoCertificate,
    #[error("an administrator certificate cannot open an inter-node link")]
    NotANode,
    /// The caller belongs to the cluster, but this node does not know it yet or any longer.
    #[error("node {0} is not a peer of this node")]
    NotAPeer(NodeId),
    #[error("invalid handshake: {0}")]
    Handshake(String),
    #[error(
        "the peer supports link protocol versions {oldest} to {newest}, but this node supports \
         {OLDEST} to {NEWEST}"
    )]
    Version { oldest: u16, newest: u16 },
    #[error("the peer belongs to another cluster, {0}")]
    ForeignCluster(ClusterId),
    #[error("the peer claims to be node {said}, but presented the certificate of node {shown}")]
    Forged { said: NodeId, shown: NodeId },
    #[error("the peer expects node {0} at this address")]
    WrongNode(NodeId),
    /// Two processes use the same data directory, or an old process is still running.
    #[error("incarnation {said} of node {node} has been superseded by incarnation {known}")]
    Stale { node: NodeId, said: u64, known: u64 },
    /// An accepted peer has violated the protocol.
    #[error("protocol error from node {node} on the {class} link: {fault}")]
    ProtocolViolation {
        node: NodeId,
        class: TrafficClass,
        fault: String,
    },
}

impl Refusal {
    /// Whether a handshake has failed only because the caller has closed its connection.
    pub(crate) fn is_hang_up(error: &io::Error) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
    }

    pub(crate) fn log(&self, from: SocketAddr) {
        if *self == Self::Abandoned {
            return tracing::debug!(%from, "cluster port: {self}");
        }
        // A caller that expected another node at this address rejects this node's certificate.
        // That is normal after addresses have changed, and the caller logs the reason.
        if matches!(self, Self::Tls(cause) if cause.ends_with("alert: CertificateUnknown")) {
            return tracing::debug!(%from, "cluster port: the caller expected another node");
        }
        // Members dial a node as soon as it is admitted, while its port still serves only gRPC.
        if matches!(self, Self::Tls(cause) if cause.ends_with("support any known protocol")) {
            return tracing::debug!(%from, "cluster port: the caller's protocol is not served");
        }
        crate::warn_throttled!("cluster port: refused a connection", %from, why = %self);
    }
}

impl Links {
    /// Performs the link handshake on an incoming connection, and returns after it.
    pub(crate) async fn accept(
        &self,
        mut stream: TlsStream<TcpStream>,
        caller: Caller,
        from: SocketAddr,
    ) {
        let shared = &self.shared;
        let within = shared.options.handshake_timeout;
        let refusal = match timeout(within, hello(shared, &mut stream, caller)).await {
            Ok(Ok((peer, hello))) => match welcome(shared, &peer, &hello, stream, from).await {
                None => return,
                Some((refusal, back)) => {
                    stream = back;
                    refusal
                }
            },
            Ok(Err(refusal)) => refusal,
            Err(_) => Refusal::Timeout,
        };
        match refusal {
            Refusal::NotAPeer(node) if shared.may_be_newcomer(node, caller) => {
                shared.refuse_newcomer(from, node);
            }
            _ => shared.refuse(from, &refusal),
        }
        let lingering_close = async {
            // The refused caller may already have disconnected.
            let _ = stream.write_all(&frame::refused(&refusal)).await;
            let _ = stream.shutdown().await;
        };
        let _ = timeout(within, lingering_close).await;
    }

    /// Logs and reports a refused connection.
    pub(crate) fn refuse(&self, from: SocketAddr, why: &Refusal) {
        self.shared.refuse(from, why);
    }
}

impl Shared {
    fn refuse(&self, from: SocketAddr, why: &Refusal) {
        why.log(from);
        self.events.refused(from, why);
    }

    /// Whether a caller that is not a peer may have joined too recently for this node to know it.
    fn may_be_newcomer(&self, node: NodeId, caller: Caller) -> bool {
        let trust = self.credentials.trust();
        let is_forged = matches!(caller, Caller::Node(identity) if trust.is_forged(&identity));
        !is_forged && !trust.is_removed(node)
    }

    /// Reports the refusal unless one of the node's next attempts succeeds. Nodes learn of an
    /// admission at different times, so every new cluster has such refusals.
    fn refuse_newcomer(self: &Arc<Self>, from: SocketAddr, node: NodeId) {
        let why = Refusal::NotAPeer(node);
        let mut newcomers = lock(&self.newcomers);
        if newcomers.len() >= NEWCOMERS_MAX {
            return self.refuse(from, &why);
        }
        if !newcomers.insert(node) {
            return;
        }
        let (shared, mut sources) = (Arc::clone(self), self.sources.subscribe());
        self.runtime.spawn(async move {
            let linked = sources.wait_for(|it| it.contains_key(&node));
            if timeout(shared.options.newcomer_grace, linked)
                .await
                .is_err()
            {
                shared.refuse(from, &why);
            }
            lock(&shared.newcomers).remove(&node);
        });
    }
}

async fn hello(
    shared: &Shared,
    stream: &mut TlsStream<TcpStream>,
    caller: Caller,
) -> Result<(Arc<Peer>, Hello), Refusal> {
    let (shown, identity) = match caller {
        Caller::Node(identity) => (identity.node, identity),
        Caller::Admin(_) => return Err(Refusal::NotANode),
        Caller::Nobody => return Err(Refusal::NoCertificate),
    };
    let invalid = |fault: Fault| match fault {
        Fault::Closed => Refusal::Abandoned,
        Fault::Io(error) if Refusal::is_hang_up(&error) => Refusal::Abandoned,
        fault => Refusal::Handshake(fault.to_string()),
    };
    let (kind, payload) = frame::read(stream, HANDSHAKE_BYTES_LIMIT)
        .await
        .map_err(invalid)?;
    if kind != Kind::Hello {
        let (found, wanted) = (kind, "a hello");
        return Err(invalid(Fault::Unexpected { found, wanted }));
    }
    let hello = Hello::decode(&payload).ok_or_else(|| invalid(Fault::Garbled(kind)))?;
    if hello.version().is_none() {
        let (oldest, newest) = (hello.oldest, hello.newest);
        return Err(Refusal::Version { oldest, newest });
    }
    if hello.cluster != shared.credentials.cluster() {
        return Err(Refusal::ForeignCluster(hello.cluster));
    }
    if hello.from != shown {
        let said = hello.from;
        return Err(Refusal::Forged { said, shown });
    }
    if hello.to != shared.credentials.node() {
        return Err(Refusal::WrongNode(hello.to));
    }
    let peer = shared.peer(shown).ok_or(Refusal::NotAPeer(shown))?;
    // This is checked last, because a node's key is known before the node becomes a peer.
    if shared.credentials.trust().is_forged(&identity) {
        return Err(Refusal::NotAPeer(shown));
    }
    Ok((peer, hello))
}

/// Starts reading the connection, in place of an older one of its class. If the peer's incarnation
/// is stale, it returns the refusal with the stream.
async fn welcome(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    hello: &Hello,
    stream: TlsStream<TcpStream>,
    from: SocketAddr,
) -> Option<(Refusal, TlsStream<TcpStream>)> {
    let (class, said) = (hello.class, hello.incarnation);
    let lineage = shared.options.lineage.as_ref();
    if let Some(lineage) = lineage {
        lineage.verify(peer.node, hello.seen);
    }
    peer.begun().await;
    let mut reader = peer.readers[class as usize].lock().await;
    if let Err(known) = peer.record_incarnation(said) {
        let node = peer.node;
        return Some((Refusal::Stale { node, said, known }, stream));
    }
    if let Some(older) = reader.take() {
        older.abort();
        // After this, no message of the older connection can follow one of the newer connection.
        let _ = older.await;
    }
    let welcome = Welcome {
        version: hello.version().unwrap_or(NEWEST),
        incarnation: shared.options.incarnation,
        seen: shared.seen(peer.node),
        start: lineage.map(|it| it.current()).unwrap_or_default(),
    };
    let reading = serve(shared.clone(), peer.clone(), class, welcome, stream, from);
    *reader = Some(shared.runtime_of(class).spawn(reading));
    let source = from.ip().to_canonical();
    shared
        .sources
        .send_if_modified(|it| it.insert(peer.node, source) != Some(source));
    peer.notify_connected();
    None
}

/// Reads one traffic class of a peer, until the connection ends or the peer is removed.
async fn serve(
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    class: TrafficClass,
    welcome: Welcome,
    mut stream: TlsStream<TcpStream>,
    from: SocketAddr,
) {
    let reading = async {
        super::control_thread::adopt(stream.get_mut().0).map_err(Fault::Io)?;
        stream
            .write_all(&welcome.encode())
            .await
            .map_err(Fault::Io)?;
        stream.flush().await.map_err(Fault::Io)?;
        read(&shared, &peer, class, &mut stream).await
    };
    let fault = tokio::select! {
        // This branch has priority, so that nothing is read from a removed peer.
        biased;
        () = peer.removed() => Fault::Closed,
        Err(fault) = reading => fault,
    };
    let node = peer.node;
    match fault {
        Fault::Closed | Fault::Io(_) => {
            tracing::debug!(peer = %node, %class, %fault, "link: incoming connection closed");
        }
        Fault::Oversize { .. } | Fault::Kind(_) | Fault::Unexpected { .. } | Fault::Garbled(_) => {
            let fault = fault.to_string();
            shared.refuse(from, &Refusal::ProtocolViolation { node, class, fault });
        }
    }
}

async fn read(
    shared: &Shared,
    peer: &Peer,
    class: TrafficClass,
    stream: &mut TlsStream<TcpStream>,
) -> Result<std::convert::Infallible, Fault> {
    let limit = shared.options.message_bytes_limit(class);
    let (from, mut bytes) = (peer.node, 0);
    loop {
        if let Some(backpressure) = shared.events.backpressure(from, class) {
            backpressure.await;
        }
        let (kind, payload) = frame::read_buffered(stream, limit).await?;
        if kind != Kind::Message {
            let (found, wanted) = (kind, "a message");
            return Err(Fault::Unexpected { found, wanted });
        }
        peer.note_received();
        bytes += payload.len();
        shared.events.message(from, class, payload);
        if class == TrafficClass::Data && bytes >= YIELD_BYTES {
            bytes = 0;
            tokio::task::yield_now().await;
        }
    }
}
