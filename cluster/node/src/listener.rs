//! The cluster port: one TLS listener for peer links and gRPC, distinguished by ALPN.
//!
//! Invariants:
//! - TLS 1.3 is required, and a client certificate must belong to this cluster. A client without a
//!   certificate is anonymous and can use only gRPC.
//! - The duration and the number of concurrent handshakes are limited.
//! - The number of gRPC connections is limited, and silent ones are closed. At the limit, the
//!   network with the most connections loses one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::server::Acceptor;
use sha2::{Digest as _, Sha256};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::members::{AdminKey, Directory, KEYS_SINCE};

use crate::cluster_mismatch::ClusterMismatch;
use crate::connection_limit::ConnectionSlots;
use crate::fatal::vital;
use crate::grpc::{self, ConnectionLimits, Contact, Routes};
use crate::link::{Links, Refusal};
use crate::tls::{
    self, CertificateDer, Credentials, Key, Name, NameFault, Trust, admin_key, explain, name_of,
    plain_server, public_key,
};

/// The port unless somebody says otherwise.
pub const DEFAULT_PORT: u16 = 25_672;

/// Connections that may be open unless [`Listener::limited`] says otherwise; links do not count.
const CONNECTIONS_LIMIT: usize = 1664;
/// gRPC connections that may wait to be served.
const GRPC_WAITING_LIMIT: usize = 16;
/// How long to wait when the system has no descriptor for another connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Bytes of silence are asked after so often.
const KEEPALIVE: Duration = Duration::from_secs(1);

/// The protocols that share the port, as TLS names them.
pub(crate) mod alpn {
    pub(crate) const LINK: &[u8] = b"warren-link/1";
    pub(crate) const GRPC: &[u8] = b"h2";
}

/// Who is at the other end, by the certificate. gRPC services ask [`grpc::caller`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Caller {
    /// A node of this cluster.
    Node(Identity),
    /// Somebody with an administrator's certificate of this cluster. Whether it counts stands in
    /// the definitions.
    Admin(AdminKey),
    /// Somebody who shows no certificate.
    Nobody,
}

/// The name and the key that a node has shown. A connection may be older than the row of that name,
/// so the key is compared at every call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    pub node: NodeId,
    key_hash: [u8; 32],
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.node.fmt(out)
    }
}

impl Identity {
    pub(crate) fn has_key(&self, key: &[u8]) -> bool {
        self.key_hash == <[u8; 32]>::from(Sha256::digest(key))
    }

    /// Whether the rows know this name by another key.
    pub(crate) fn is_forged(&self, directory: &Directory) -> bool {
        let (cluster, row) = (directory.cluster.as_ref(), directory.nodes.get(&self.node));
        cluster.is_some_and(|it| it.value.version >= KEYS_SINCE)
            && row.is_some_and(|it| !self.has_key(&it.value.key))
    }
}

/// The bound cluster port; nothing is accepted before [`Listener::start`].
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    limits: Limits,
}

/// How many connections there may be of each kind.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// Handshakes under way.
    handshakes: usize,
    /// gRPC connections of nodes and administrators, and of nobodies: these cannot keep those out.
    known: usize,
    nobodies: usize,
}

impl Limits {
    fn share(connections: usize) -> Self {
        Self {
            handshakes: (connections * 4 / 13).max(1),
            known: (connections * 8 / 13).max(1),
            nobodies: (connections / 13).max(1),
        }
    }
}

/// An open cluster port. Dropped without [`Port::stop`], it stays open.
#[derive(Debug)]
pub struct Port {
    address: SocketAddr,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Listener {
    /// Takes the address.
    ///
    /// # Errors
    /// When it cannot be had.
    pub async fn bind(address: SocketAddr) -> std::io::Result<Self> {
        Self::new(TcpListener::bind(address).await?)
    }

    /// On a socket that listens already.
    ///
    /// # Errors
    /// When its address cannot be had.
    pub fn new(socket: TcpListener) -> std::io::Result<Self> {
        let address = socket.local_addr()?;
        Ok(Self {
            socket,
            address,
            limits: Limits::share(CONNECTIONS_LIMIT),
        })
    }

    /// Has no more than about so many connections open at a time, links to other nodes aside.
    #[must_use]
    pub fn limited(self, connections: usize) -> Self {
        let limits = Limits::share(connections);
        Self { limits, ..self }
    }

    /// Where it listens, with the port that the system chose for 0.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Lets nodes and gRPC clients in.
    ///
    /// # Errors
    /// When rustls does not take the credentials.
    pub fn start(
        self,
        credentials: &Credentials,
        links: Links,
        routes: Routes,
        handshake_timeout: Duration,
    ) -> Result<Port, tls::Error> {
        let config = credentials.server()?;
        let cluster = Some((links, credentials.trust()));
        Ok(self.open(config, cluster, routes, handshake_timeout))
    }

    /// Lets gRPC clients in who know the certificate: for a node that has no cluster.
    pub(crate) fn start_alone(
        self,
        certificate: &CertificateDer<'static>,
        key: &Key,
        routes: Routes,
        handshake_timeout: Duration,
    ) -> Result<Port, tls::Error> {
        let config = plain_server(certificate, key)?;
        Ok(self.open(config, None, routes, handshake_timeout))
    }

    fn open(
        self,
        config: Arc<ServerConfig>,
        cluster: Option<(Links, Arc<Trust>)>,
        routes: Routes,
        handshake_timeout: Duration,
    ) -> Port {
        let (links, trust) = cluster.unzip();
        let stop = watch::Sender::new(false);
        let mut tasks = Vec::new();
        let mut serve = |routes, allowance, places| {
            let (streams, incoming) = mpsc::channel(GRPC_WAITING_LIMIT);
            let served = grpc::serve(routes, allowance, incoming, stopped(&stop));
            tasks.push(tokio::spawn(vital("gRPC on the cluster port", served)));
            ServiceQueue {
                streams,
                slots: ConnectionSlots::new(places),
            }
        };
        let nobodies = serve(
            routes.clone(),
            ConnectionLimits::NOBODY,
            self.limits.nobodies,
        );
        let door = Arc::new(AcceptState {
            config,
            links,
            trust,
            known: serve(routes, ConnectionLimits::KNOWN, self.limits.known),
            nobodies,
            handshake_timeout,
        });
        let accepted = accept(self.socket, door, self.limits.handshakes, stopped(&stop));
        tasks.push(tokio::spawn(vital("the cluster port", accepted)));
        Port {
            address: self.address,
            stop,
            tasks,
        }
    }
}

impl Port {
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// [`Self::stop`] without waiting for anything.
    pub(crate) fn close(&self) {
        self.stop.send_replace(true);
        self.tasks.iter().for_each(JoinHandle::abort);
    }

    /// Closes the port: no connection comes in, gRPC calls under way end first (for a second).
    pub async fn stop(mut self) {
        self.stop.send_replace(true);
        for task in &mut self.tasks {
            if timeout(Duration::from_secs(1), &mut *task).await.is_err() {
                task.abort();
            }
        }
    }
}

/// Ends when the port is to be closed.
fn stopped(stop: &watch::Sender<bool>) -> impl Future<Output = ()> + Send + use<> {
    let mut stop = stop.subscribe();
    async move {
        if stop.wait_for(|stop| *stop).await.is_err() {
            // The port was dropped without being closed.
            std::future::pending::<()>().await;
        }
    }
}

/// What each new connection meets.
struct AcceptState {
    config: Arc<ServerConfig>,
    /// None before the node has a cluster.
    links: Option<Links>,
    trust: Option<Arc<Trust>>,
    known: ServiceQueue,
    nobodies: ServiceQueue,
    handshake_timeout: Duration,
}

/// Where connections of one kind are served.
struct ServiceQueue {
    streams: mpsc::Sender<grpc::GrpcConnection>,
    slots: Arc<ConnectionSlots>,
}

async fn accept(
    socket: TcpListener,
    door: Arc<AcceptState>,
    handshakes: usize,
    stop: impl Future<Output = ()>,
) {
    let slots = ConnectionSlots::new(handshakes);
    tokio::pin!(stop);
    loop {
        let next = async {
            let (tcp, from) = socket.accept().await?;
            std::io::Result::Ok((tcp, from, slots.take(from.ip()).await))
        };
        let accepted = tokio::select! {
            next = next => next,
            () = &mut stop => return,
        };
        match accepted {
            Ok((tcp, from, slot)) => {
                let door = door.clone();
                tokio::spawn(async move {
                    tokio::select! {
                        () = door.welcome(tcp, from) => {}
                        () = slot => door.refuse(from, &Refusal::Crowded),
                    }
                });
            }
            Err(error) => {
                crate::warn_throttled!("cluster port: cannot accept a connection", %error);
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

impl AcceptState {
    /// Sees a connection through its handshake, and to whom it wants.
    async fn welcome(&self, tcp: TcpStream, from: SocketAddr) {
        let (stream, caller) = match self.handshake(tcp).await {
            Ok(known) => known,
            Err(refusal) => return self.refuse(from, &refusal),
        };
        match (stream.get_ref().1.alpn_protocol(), &self.links) {
            (Some(alpn::LINK), Some(links)) => links.accept(stream, caller, from).await,
            (Some(alpn::GRPC), _) => {
                let is_removed = |node| self.trust.as_ref().is_some_and(|it| it.is_removed(node));
                let entrance = match caller {
                    Caller::Node(it) if is_removed(it.node) => &self.nobodies,
                    Caller::Node(_) | Caller::Admin(_) => &self.known,
                    Caller::Nobody => &self.nobodies,
                };
                let slot = entrance.slots.take(from.ip()).await;
                let contact = Contact {
                    caller,
                    address: from,
                };
                let stream =
                    grpc::GrpcConnection::new(stream, contact, slot, self.handshake_timeout);
                // Fails when the port is being closed.
                let _ = entrance.streams.send(stream).await;
            }
            _ => self.refuse(from, &Refusal::NoProtocol),
        }
    }

    fn refuse(&self, from: SocketAddr, why: &Refusal) {
        match &self.links {
            Some(links) => links.refuse(from, why),
            None => why.log(from),
        }
    }

    async fn handshake(&self, tcp: TcpStream) -> Result<(TlsStream<TcpStream>, Caller), Refusal> {
        let tls = |error: std::io::Error| Refusal::Tls(explain(&error));
        tune(&tcp, None).map_err(tls)?;
        let mut sought = None;
        let accepted = timeout(self.handshake_timeout, self.accept(tcp, &mut sought)).await;
        if let Some(sought) = sought {
            // It has seen our certificate, and knows why it is not welcome.
            return Err(Refusal::Sought(sought));
        }
        let stream = accepted.map_err(|_| Refusal::Timeout)?.map_err(tls)?;
        let shown = stream.get_ref().1.peer_certificates();
        let caller = match shown.and_then(<[_]>::first) {
            None => Ok(Caller::Nobody),
            Some(shown) => caller_of(shown),
        };
        // The verifier has read it before.
        let caller = caller.map_err(|fault| Refusal::Tls(fault.to_string()))?;
        Ok((stream, caller))
    }

    /// TLS; notes whom the other side looks for, if that is another cluster's node.
    async fn accept(
        &self,
        tcp: TcpStream,
        sought: &mut Option<ClusterMismatch>,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let begun = LazyConfigAcceptor::new(Acceptor::default(), tcp).await?;
        if let (Some(links), Some(name)) = (&self.links, begun.client_hello().server_name()) {
            *sought = ClusterMismatch::of(name, links.cluster());
        }
        begun.into_stream(Arc::clone(&self.config)).await
    }
}

fn caller_of(certificate: &CertificateDer<'_>) -> Result<Caller, NameFault> {
    match name_of(certificate)? {
        Name::Node { node, .. } => {
            let key_hash = Sha256::digest(public_key(certificate)?).into();
            Ok(Caller::Node(Identity { node, key_hash }))
        }
        Name::Admin { .. } => public_key(certificate).map(|key| Caller::Admin(admin_key(&key))),
    }
}

/// No waiting for more to send, and a peer that vanished is noticed: when nothing goes to and fro
/// by keep-alive, when bytes are not acknowledged for `silence` by that.
pub(crate) fn tune(tcp: &TcpStream, silence: Option<Duration>) -> std::io::Result<()> {
    tcp.set_nodelay(true)?;
    let socket = SockRef::from(tcp);
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE)
        .with_retries(3);
    socket.set_tcp_keepalive(&keepalive)?;
    if let Some(silence) = silence {
        warren_platform::set_unacknowledged_timeout(tcp, silence)?;
    }
    Ok(())
}
