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
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::net::connection_limit::ConnectionSlots;
use crate::net::grpc::{self, ConnectionLimits, Contact, Routes};
use crate::net::link::{Links, Refusal};
use crate::net::socket::tune;
use crate::tls::mismatch::ClusterMismatch;
use crate::tls::{
    self, CertificateDer, Credentials, Key, Trust, alpn, caller_of, explain, plain_server,
};
pub use crate::tls::{Caller, Identity};
use crate::util::fatal::vital;
use crate::util::task::{JoinHandle, spawn};

/// The default cluster port.
pub const DEFAULT_PORT: u16 = 25_672;

/// The maximum number of connections, unless [`Listener::limited`] overrides it. Links do not
/// count.
const CONNECTIONS_LIMIT: usize = 1664;
/// The maximum number of gRPC connections that wait for the server.
const GRPC_WAITING_LIMIT: usize = 16;
/// The pause after a failed accept, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The bound cluster port, which accepts no connections before [`Listener::start`].
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    limits: Limits,
}

/// The maximum number of connections of each kind.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// Handshakes in progress.
    handshakes: usize,
    /// gRPC connections. Anonymous callers have their own limit, so that they cannot lock out nodes
    /// and administrators.
    authenticated: usize,
    anonymous: usize,
}

impl Limits {
    fn share(connections: usize) -> Self {
        Self {
            handshakes: (connections * 4 / 13).max(1),
            authenticated: (connections * 8 / 13).max(1),
            anonymous: (connections / 13).max(1),
        }
    }
}

/// An open cluster port. Dropping it without [`Port::stop`] leaves it open.
#[derive(Debug)]
pub struct Port {
    address: SocketAddr,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Listener {
    /// Binds the address.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn bind(address: SocketAddr) -> std::io::Result<Self> {
        Self::new(TcpListener::bind(address).await?)
    }

    /// Uses a socket that is already listening.
    ///
    /// # Errors
    /// If the socket's address cannot be read.
    pub fn new(socket: TcpListener) -> std::io::Result<Self> {
        let address = socket.local_addr()?;
        Ok(Self {
            socket,
            address,
            limits: Limits::share(CONNECTIONS_LIMIT),
        })
    }

    /// Limits the open connections to about this number. Links to other nodes do not count.
    #[must_use]
    pub fn limited(self, connections: usize) -> Self {
        let limits = Limits::share(connections);
        Self { limits, ..self }
    }

    /// The bound address, including the port that the system has chosen for port 0.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts accepting links and gRPC clients.
    ///
    /// # Errors
    /// If rustls rejects the credentials.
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

    /// Starts accepting only gRPC clients, with a self-signed certificate. This is for a node
    /// without a cluster.
    pub(crate) fn start_standalone(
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
        let mut serve = |routes, limits, connections| {
            let (streams, incoming) = mpsc::channel(GRPC_WAITING_LIMIT);
            let served = grpc::serve(routes, limits, incoming, stopped(&stop));
            tasks.push(spawn(vital("gRPC on the cluster port", served)));
            ServiceQueue {
                streams,
                slots: ConnectionSlots::new(connections),
            }
        };
        let anonymous = serve(
            routes.clone(),
            ConnectionLimits::ANONYMOUS,
            self.limits.anonymous,
        );
        let acceptor = Arc::new(AcceptState {
            config,
            links,
            trust,
            authenticated: serve(
                routes,
                ConnectionLimits::AUTHENTICATED,
                self.limits.authenticated,
            ),
            anonymous,
            handshake_timeout,
        });
        let accepted = accept(
            self.socket,
            acceptor,
            self.limits.handshakes,
            stopped(&stop),
        );
        tasks.push(spawn(vital("the cluster port", accepted)));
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

    /// Like [`Self::stop`], but without waiting.
    pub(crate) fn close(&self) {
        self.stop.send_replace(true);
        self.tasks.iter().for_each(JoinHandle::abort);
    }

    /// Closes the port. gRPC calls in progress get a second to finish.
    pub async fn stop(mut self) {
        self.stop.send_replace(true);
        for task in &mut self.tasks {
            if timeout(Duration::from_secs(1), &mut *task).await.is_err() {
                task.abort();
            }
        }
    }
}

/// Completes when the port is stopped.
fn stopped(stop: &watch::Sender<bool>) -> impl Future<Output = ()> + Send + use<> {
    let mut stop = stop.subscribe();
    async move {
        if stop.wait_for(|stop| *stop).await.is_err() {
            // The port was dropped without being closed.
            std::future::pending::<()>().await;
        }
    }
}

/// The state that the handshakes of all incoming connections share.
struct AcceptState {
    config: Arc<ServerConfig>,
    /// The peer links, or `None` while the node has no cluster.
    links: Option<Links>,
    trust: Option<Arc<Trust>>,
    authenticated: ServiceQueue,
    anonymous: ServiceQueue,
    handshake_timeout: Duration,
}

/// The queue and the limit of one kind of gRPC connections.
struct ServiceQueue {
    streams: mpsc::Sender<grpc::GrpcConnection>,
    slots: Arc<ConnectionSlots>,
}

async fn accept(
    socket: TcpListener,
    acceptor: Arc<AcceptState>,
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
                let acceptor = acceptor.clone();
                spawn(async move {
                    tokio::select! {
                        () = acceptor.welcome(tcp, from) => {}
                        () = slot => acceptor.refuse(from, &Refusal::TooManyConnections),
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
    /// Performs the TLS handshake, and passes the connection to the links or to gRPC.
    async fn welcome(&self, tcp: TcpStream, from: SocketAddr) {
        let (stream, caller) = match self.handshake(tcp).await {
            Ok(known) => known,
            Err(refusal) => return self.refuse(from, &refusal),
        };
        match (stream.get_ref().1.alpn_protocol(), &self.links) {
            (Some(alpn::LINK), Some(links)) => links.accept(stream, caller, from).await,
            (Some(alpn::GRPC), _) => {
                let is_removed = |node| self.trust.as_ref().is_some_and(|it| it.is_removed(node));
                let queue = match caller {
                    Caller::Node(it) if is_removed(it.node) => &self.anonymous,
                    Caller::Node(_) | Caller::Admin(_) => &self.authenticated,
                    Caller::Nobody => &self.anonymous,
                };
                let slot = queue.slots.take(from.ip()).await;
                let contact = Contact {
                    caller,
                    address: from,
                };
                let stream =
                    grpc::GrpcConnection::new(stream, contact, slot, self.handshake_timeout);
                // This fails if the port is closing.
                let _ = queue.streams.send(stream).await;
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
        let tls = |error: std::io::Error| match Refusal::is_hang_up(&error) {
            true => Refusal::Abandoned,
            false => Refusal::Tls(explain(&error)),
        };
        tune(&tcp, None).map_err(tls)?;
        let mut sought = None;
        let accepted = timeout(self.handshake_timeout, self.accept(tcp, &mut sought)).await;
        if let Some(sought) = sought {
            // The caller has seen this node's certificate, so it knows why the handshake failed.
            return Err(Refusal::ClusterMismatch(sought));
        }
        let stream = accepted.map_err(|_| Refusal::Timeout)?.map_err(tls)?;
        let shown = stream.get_ref().1.peer_certificates();
        let caller = match shown.and_then(<[_]>::first) {
            None => Ok(Caller::Nobody),
            Some(shown) => caller_of(shown),
        };
        // This should not fail, because the verifier has already parsed the certificate.
        let caller = caller.map_err(|fault| Refusal::Tls(fault.to_string()))?;
        Ok((stream, caller))
    }

    /// Performs the TLS handshake. Sets `sought` if the caller expects a node of another cluster.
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
