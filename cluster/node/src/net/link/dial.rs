//! The dialing side of a link. Connects, performs the handshake and writes queued messages.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::client::TlsStream;

use super::backoff::Backoff;
use super::frame::{self, HANDSHAKE_BYTES_LIMIT, Hello, Kind, NEWEST, OLDEST, Welcome};
use super::peer::{Lifecycle, Peer, State};
use super::search::search;
use super::{Shared, TrafficClass};
use crate::tls::{alpn, explain};
use crate::util::task::spawn_blocking;

/// A link that has lasted this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// The time within which a running peer accepts a connection, in any network that suits a cluster.
const CONNECT_DELAY_MAX: Duration = Duration::from_millis(200);
/// An unreachable peer causes a warning only after this time, because it may be restarting, or may
/// just have joined and not know this node yet.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// The interval at which the kernel is asked whether TCP is retransmitting.
const LOSS_CHECK_PERIOD: Duration = Duration::from_millis(500);

/// How long a new link waits for the peer's start to reach the disk.
const SAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a link could not be established, or has ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum Fault {
    #[error("the peer's address is unknown")]
    NoAddress,
    #[error("cannot resolve {address}: {source}")]
    Lookup { address: String, source: io::Error },
    #[error("cannot connect to {address}: {source}")]
    Connect {
        address: SocketAddr,
        source: io::Error,
    },
    #[error("timed out connecting to {address}")]
    Timeout { address: SocketAddr },
    #[error("TLS handshake with {address} failed: {cause}")]
    Tls { address: SocketAddr, cause: String },
    #[error("{address} does not support the inter-node protocol")]
    Protocol { address: SocketAddr },
    #[error("{address} refused the connection: {text}")]
    Refused { address: SocketAddr, text: String },
    #[error("handshake with {address} failed: {fault}")]
    Handshake {
        address: SocketAddr,
        fault: frame::Fault,
    },
    #[error("{address} restarted while the link was being established")]
    Restarted { address: SocketAddr },
    #[error("the {class} connection ended: {cause}")]
    Ended { class: TrafficClass, cause: String },
    #[error("a task of the link failed: {0}")]
    Task(tokio::task::JoinError),
}

impl Fault {
    /// Whether the peer was not found. An outdated address may belong to another node by now.
    fn is_unreachable(&self) -> bool {
        matches!(
            self,
            Self::Lookup { .. } | Self::Connect { .. } | Self::Timeout { .. } | Self::Tls { .. }
        )
    }
}

/// A connection on which the peer has proved its identity, and which awaits this node's hello.
pub(super) struct Secured {
    stream: TlsStream<TcpStream>,
    address: SocketAddr,
    /// The end of the time for both handshakes.
    deadline: Instant,
}

/// A connection that has completed its handshake.
struct Connection {
    stream: TlsStream<TcpStream>,
    address: SocketAddr,
    incarnation: u64,
}

/// Keeps a peer connected until it is removed. `earlier` is a previous [`Peer`] of the same node.
/// It must end first, so that its last message and its loss precede all events of this one.
pub(super) async fn run(shared: Arc<Shared>, peer: Arc<Peer>, earlier: Option<Arc<Peer>>) {
    if let Some(earlier) = earlier {
        earlier.ended().await;
    }
    peer.set(State::Unlinked { fault: None });
    // The seed differs per peer, so that peers which were lost together are not dialed together.
    let mut backoff = Backoff::new(shared.options.seed ^ peer.node.0.rotate_left(32));
    let mut wanted = peer.watch();
    let mut absence = Absence::default();
    loop {
        let lifecycle = wanted.borrow_and_update().lifecycle;
        if lifecycle != Lifecycle::Linked {
            break;
        }
        let fault = tokio::select! {
            fault = link(&shared, &peer, &mut backoff) => fault,
            () = peer.removed() => break,
        };
        absence.log(&peer, fault.as_ref());
        let unreachable = fault.as_ref().is_some_and(Fault::is_unreachable);
        peer.set(State::Unlinked {
            fault: fault.map(|fault| fault.to_string()),
        });
        let waited = async {
            let _ = timeout(backoff.next(), wanted.changed()).await;
        };
        tokio::select! {
            () = waited => {}
            () = peer.next_connection(), if unreachable => {}
        }
    }
    unlink(&shared, &peer);
    peer.set(State::Over);
}

/// Since when a peer has been unreachable, and the cause that was last logged as a warning.
#[derive(Default)]
struct Absence {
    since: Option<Instant>,
    warned: Option<String>,
}

impl Absence {
    /// Warns once per cause, and not about brief outages.
    fn log(&mut self, peer: &Peer, fault: Option<&Fault>) {
        let Some(fault) = fault else {
            return;
        };
        if matches!(fault, Fault::Ended { .. }) {
            // The peer was connected until now, so a new outage begins.
            *self = Self::default();
        }
        let text = fault.to_string();
        let since = *self.since.get_or_insert_with(Instant::now);
        if since.elapsed() < WARN_AFTER || self.warned.as_ref() == Some(&text) {
            tracing::debug!(peer = %peer.node, fault = text, "link: peer unreachable");
        } else {
            tracing::warn!(peer = %peer.node, fault = text, "link: peer unreachable");
            self.warned = Some(text);
        }
    }
}

/// Opens all connections and writes to them. Returns why the link ended, or `None` if this node has
/// closed it.
async fn link(shared: &Arc<Shared>, peer: &Arc<Peer>, backoff: &mut Backoff) -> Option<Fault> {
    let connections = match connect(shared, peer).await {
        Ok(connections) => connections,
        Err(fault) => return Some(fault),
    };
    let began = Instant::now();
    let Connection {
        address,
        incarnation,
        ..
    } = connections[0];
    TrafficClass::ALL
        .iter()
        .for_each(|&class| peer.outlet(class).queue.open());
    peer.note_received();
    peer.set(State::Linked { incarnation });
    tracing::info!(peer = %peer.node, %address, incarnation, "link: connected");
    shared.events.connected(peer.node, incarnation);
    // Dropping this future ends the writers, and `run` then reports the loss.
    let mut writers = JoinSet::new();
    for (class, connection) in TrafficClass::ALL.into_iter().zip(connections) {
        writers.spawn_on(
            write_messages(shared.clone(), peer.clone(), class, connection.stream),
            shared.runtime_of(class),
        );
    }
    let mut fault = None;
    while let Some(ended) = writers.join_next().await {
        let ended = ended.unwrap_or_else(|error| Err(Fault::Task(error)));
        if let Err(error) = ended {
            fault = Some(error);
            break;
        }
    }
    writers.shutdown().await;
    unlink(shared, peer);
    if began.elapsed() >= STABLE_AFTER {
        backoff.reset();
    }
    fault
}

/// Drops the queued messages, and reports the loss if the link was established.
fn unlink(shared: &Shared, peer: &Peer) {
    TrafficClass::ALL
        .iter()
        .for_each(|&class| peer.outlet(class).shut());
    if peer.status().connected.is_some() {
        peer.set(State::Unlinked { fault: None });
        tracing::info!(peer = %peer.node, "link: lost");
        shared.events.lost(peer.node);
    }
}

/// Opens a connection per traffic class to the first address at which the peer responds.
async fn connect(shared: &Arc<Shared>, peer: &Arc<Peer>) -> Result<Vec<Connection>, Fault> {
    let [first, others @ ..] = TrafficClass::ALL;
    let found = search(shared, peer, first).await?;
    let first = greet(shared, peer, first, found).await?;
    let (address, incarnation) = (first.address, first.incarnation);
    let mut connections = vec![first];
    for class in others {
        let secured = secure(shared, peer, address, class).await?;
        let connection = greet(shared, peer, class, secured).await?;
        if connection.incarnation != incarnation {
            return Err(Fault::Restarted { address });
        }
        connections.push(connection);
    }
    Ok(connections)
}

/// Connects, and makes a second attempt as soon as the peer calls this node. The kernel waits a
/// second before it repeats a SYN that was lost in a partition.
async fn reach(peer: &Peer, address: SocketAddr) -> io::Result<TcpStream> {
    let first = TcpStream::connect(address);
    tokio::pin!(first);
    // This subscribes now, so that a call during the first delay is not missed.
    let next_connection = peer.next_connection();
    let again = async {
        sleep(CONNECT_DELAY_MAX).await;
        next_connection.await;
    };
    tokio::select! {
        biased;
        tcp = &mut first => return tcp,
        () = again => {}
    }
    tokio::select! {
        tcp = first => tcp,
        tcp = TcpStream::connect(address) => tcp,
    }
}

/// Connects to an address and performs the TLS handshake.
pub(super) async fn secure(
    shared: &Shared,
    peer: &Peer,
    address: SocketAddr,
    class: TrafficClass,
) -> Result<Secured, Fault> {
    let options = &shared.options;
    let late = |_| Fault::Timeout { address };
    let io = |source| Fault::Connect { address, source };
    let tcp = timeout(options.connect_timeout, reach(peer, address))
        .await
        .map_err(late)?
        .map_err(io)?;
    let silence = (class == TrafficClass::Control).then_some(options.silence_limit);
    crate::net::socket::tune(&tcp, silence).map_err(io)?;
    let dial = shared.credentials.link_to(peer.node);
    let dial = dial.map_err(|error| Fault::Tls {
        address,
        cause: error.to_string(),
    })?;
    let deadline = Instant::now() + options.handshake_timeout;
    let connector = tokio_rustls::TlsConnector::from(dial.config);
    let connected = timeout_at(deadline, connector.connect(dial.name, tcp)).await;
    let stream = connected.map_err(late)?.map_err(|error| Fault::Tls {
        address,
        cause: explain(&error),
    })?;
    if stream.get_ref().1.alpn_protocol() != Some(alpn::LINK) {
        return Err(Fault::Protocol { address });
    }
    Ok(Secured {
        stream,
        address,
        deadline,
    })
}

/// Performs the link's handshake within the connection's deadline.
async fn greet(
    shared: &Shared,
    peer: &Peer,
    class: TrafficClass,
    secured: Secured,
) -> Result<Connection, Fault> {
    let (address, deadline) = (secured.address, secured.deadline);
    let greeted = timeout_at(deadline, handshake(shared, peer, class, secured)).await;
    greeted.map_err(|_| Fault::Timeout { address })?
}

async fn handshake(
    shared: &Shared,
    peer: &Peer,
    class: TrafficClass,
    secured: Secured,
) -> Result<Connection, Fault> {
    let (mut stream, address) = (secured.stream, secured.address);
    let hello = Hello {
        oldest: OLDEST,
        newest: NEWEST,
        cluster: shared.credentials.cluster(),
        from: shared.credentials.node(),
        to: peer.node,
        class,
        incarnation: shared.options.incarnation,
        seen: shared.seen(peer.node),
    };
    let failed = |fault| Fault::Handshake { address, fault };
    let io = |error| failed(frame::Fault::Io(error));
    stream.write_all(&hello.encode()).await.map_err(io)?;
    stream.flush().await.map_err(io)?;
    let (kind, payload) = frame::read(&mut stream, HANDSHAKE_BYTES_LIMIT)
        .await
        .map_err(failed)?;
    match kind {
        Kind::Welcome => {}
        Kind::Refused => {
            let text = String::from_utf8_lossy(&payload).into_owned();
            return Err(Fault::Refused { address, text });
        }
        Kind::Hello | Kind::Message => {
            let wanted = "a welcome";
            let found = kind;
            return Err(failed(frame::Fault::Unexpected { found, wanted }));
        }
    }
    let welcome = Welcome::decode(&payload);
    let welcome = welcome.ok_or_else(|| failed(frame::Fault::Garbled(kind)))?;
    compare_starts(shared, peer, welcome).await;
    Ok(Connection {
        stream,
        address,
        incarnation: welcome.incarnation,
    })
}

/// Checks this node's data directory and records the peer's start, before any message is sent.
async fn compare_starts(shared: &Shared, peer: &Peer, welcome: Welcome) {
    let (node, Some(lineage)) = (peer.node, shared.options.lineage.clone()) else {
        return;
    };
    lineage.verify(node, welcome.seen);
    let saved = spawn_blocking(move || lineage.remember(node, welcome.start));
    // A stalled disk must not keep the link down. The write then finishes in the background.
    let _ = timeout(SAVE_TIMEOUT, saved).await;
}

/// Writes one class's messages until its connection ends or its queue is drained.
async fn write_messages(
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    class: TrafficClass,
    mut stream: TlsStream<TcpStream>,
) -> Result<(), Fault> {
    super::control_thread::adopt(stream.get_mut().0).map_err(|error| Fault::Ended {
        class,
        cause: error.to_string(),
    })?;
    let losses = report_losses(&shared, &peer, stream.get_ref().0.as_raw_fd());
    let (mut reader, writer) = tokio::io::split(stream);
    let written = peer.outlet(class).serve(Box::new(writer));
    let ended = tokio::select! {
        cause = watch(&mut reader) => Err(cause),
        never = losses => match never {},
        written = written => written.map_err(|error| explain(&error)),
    };
    ended.map_err(|cause| Fault::Ended { class, cause })
}

/// Reports the retransmissions of a socket, which the caller must keep open.
async fn report_losses(shared: &Shared, peer: &Peer, socket: RawFd) -> Infallible {
    loop {
        sleep(LOSS_CHECK_PERIOD).await;
        if warren_platform::is_retransmitting(socket) {
            shared.events.retransmitting(peer.node);
        }
    }
}

/// Waits until the connection ends. The peer must not send data on it.
async fn watch(reader: &mut ReadHalf<TlsStream<TcpStream>>) -> String {
    match reader.read(&mut [0]).await {
        Ok(0) => "closed by the peer".to_owned(),
        Ok(_) => "the peer sent unexpected data".to_owned(),
        Err(error) => explain(&error),
    }
}
