//! Binds listening sockets, and accepts connections up to the connection limit.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpStream};

use crate::acceptor::Acceptor;
use crate::socket::note_refusal;
use warren_broker_core::endpoint::rejections::Rejection;
use warren_config::limits::TcpOptions;
use warren_config::protocols::OptionalProtocol;
use warren_runtime::broker::Broker;
use warren_runtime::tls::Tls;

const BACKLOG: i32 = 4096;
/// TCP keepalive starts after this idle time, and then sends one probe per [`PROBE_PERIOD`].
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const PROBE_PERIOD: Duration = Duration::from_secs(15);
const PROBES: u32 = 4;
/// The payload of a jumbo frame, so that the limit affects hardly any network except loopback.
const SEGMENT_BYTES_MAX: u32 = 8960;

/// A port that is bound but not listening yet. Connection attempts are refused immediately, so
/// clients can tell that the node is not ready.
pub struct Bound {
    socket: Socket,
    backlog: i32,
}

/// Binds `address`. The error names the address, and the flag that selects another one.
pub fn bind(address: SocketAddr, flag: &str) -> anyhow::Result<Bound> {
    let bind = || -> std::io::Result<Socket> {
        let domain = Domain::for_address(address);
        let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
        socket.set_nonblocking(true)?;
        let address = address.into();
        // Connections of an earlier run block the port for a minute unless `SO_REUSEADDR` is set.
        // It is cleared again, because another starting node could otherwise bind the port too.
        if socket.bind(&address).is_err() {
            socket.set_reuse_address(true)?;
            socket.bind(&address)?;
            socket.set_reuse_address(false)?;
        }
        Ok(socket)
    };
    let bound = bind().map(|socket| Bound {
        socket,
        backlog: BACKLOG,
    });
    bound.with_context(|| format!("cannot listen on {address} (choose another with {flag})"))
}

impl Bound {
    /// Accepted connections inherit the buffer sizes.
    pub fn configure(&mut self, options: TcpOptions) -> std::io::Result<()> {
        self.backlog = options.backlog.map_or(BACKLOG, |it| it as i32);
        if let Some(bytes) = options.send_buffer_bytes {
            self.socket.set_send_buffer_size(bytes)?;
        }
        if let Some(bytes) = options.receive_buffer_bytes {
            self.socket.set_recv_buffer_size(bytes)?;
        }
        Ok(())
    }

    /// Keeps TCP segments below the window of clients that shrink their receive buffer after they
    /// connect. Linux would otherwise send them only one window per 200 ms (decision 0188).
    pub fn limit_segments(&self) {
        if let Err(error) = self.socket.set_tcp_mss(SEGMENT_BYTES_MAX) {
            tracing::debug!(%error, "cannot limit the size of TCP segments");
        }
    }

    pub fn address(&self) -> std::io::Result<SocketAddr> {
        let address = self.socket.local_addr()?.as_socket();
        address.ok_or_else(|| std::io::ErrorKind::AddrNotAvailable.into())
    }

    /// Opens the port.
    pub fn listen(self) -> anyhow::Result<TcpListener> {
        let address = self.address()?;
        let listen = || {
            // Accepted connections inherit this option, so that they do not block the port after a
            // restart.
            self.socket.set_reuse_address(true)?;
            self.socket.listen(self.backlog)?;
            TcpListener::from_std(self.socket.into())
        };
        listen().with_context(|| format!("cannot listen on {address}"))
    }
}

/// Accepts AMQP clients for as long as it is polled.
pub async fn accept(broker: Arc<Broker>, listener: TcpListener, tls: Option<Arc<Tls>>) {
    run(&broker, listener, "amqp", Acceptor::amqp(&broker, tls)).await;
}

/// Like [`accept`], for the clients of another protocol.
pub async fn accept_optional(
    broker: Arc<Broker>,
    listener: TcpListener,
    protocol: OptionalProtocol,
    tls: Option<Arc<Tls>>,
) {
    let acceptor = Acceptor::optional(&broker, protocol, tls);
    run(&broker, listener, protocol.name(), acceptor).await;
}

async fn run(broker: &Broker, listener: TcpListener, name: &'static str, acceptor: Acceptor) {
    let acceptor = Arc::new(acceptor);
    let refuse = |reason: Rejection, peer: SocketAddr, error: &str| {
        note_refusal(name, peer, &error);
        broker.count_refused_connection(reason, Some(peer.ip()), error);
    };
    loop {
        match listener.accept().await {
            Ok((stream, mut peer)) => {
                peer.set_ip(peer.ip().to_canonical());
                let limit = broker.clients_max();
                let free = broker.free_connection_slots();
                if free == 0 {
                    let error = format!("the connection limit of {limit} is reached");
                    refuse(Rejection::NodeLimit, peer, &error);
                    continue;
                }
                if let Err(error) = tune(&stream) {
                    tracing::debug!(%peer, %error, "connection lost during socket setup");
                    continue;
                }
                match broker.admission().unauthenticated().take(peer.ip(), free) {
                    Ok(permit) => acceptor.open(stream, peer, permit),
                    Err(refusal) => refuse(Rejection::NetworkLimit, peer, &refusal.to_string()),
                }
            }
            Err(error) => {
                warren_cluster::warn_throttled!("cannot accept a connection", %error);
                if error.kind() != std::io::ErrorKind::ConnectionAborted {
                    broker.count_refused_connection(Rejection::NodeLimit, None, &error.to_string());
                }
                // The process is out of file descriptors or memory, so an immediate retry would
                // spin.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Disables Nagle's algorithm, and enables TCP keepalive. An idle client that has vanished is then
/// noticed within [`KEEPALIVE_IDLE`] plus [`PROBES`] times [`PROBE_PERIOD`], even without
/// heartbeats.
///
/// If data is unacknowledged, the kernel gives up after about 15 minutes. A shorter limit would
/// also disconnect clients that read slowly.
pub(crate) fn tune(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(PROBE_PERIOD)
        .with_retries(PROBES);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_inherit_the_configured_buffer_sizes() -> anyhow::Result<()> {
        let mut bound = bind("127.0.0.1:0".parse()?, "")?;
        bound.configure(TcpOptions {
            backlog: Some(1),
            send_buffer_bytes: Some(20_000),
            receive_buffer_bytes: Some(20_000),
        })?;
        let listener = bound.listen()?;
        let _client = TcpStream::connect(listener.local_addr()?).await?;
        let (stream, _) = listener.accept().await?;
        let socket = SockRef::from(&stream);
        for bytes in [socket.send_buffer_size()?, socket.recv_buffer_size()?] {
            // Linux doubles the value.
            assert!((20_000..=40_000).contains(&bytes), "{bytes}");
        }
        Ok(())
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn connections_inherit_the_limit_of_segments() -> anyhow::Result<()> {
        let bound = bind("127.0.0.1:0".parse()?, "")?;
        bound.limit_segments();
        let listener = bound.listen()?;
        let _client = TcpStream::connect(listener.local_addr()?).await?;
        let (stream, _) = listener.accept().await?;
        assert!(SockRef::from(&stream).tcp_mss()? <= SEGMENT_BYTES_MAX);
        Ok(())
    }

    #[tokio::test]
    async fn accepted_socket_has_tcp_keepalive() {
        let any = "127.0.0.1:0".parse().expect("an address");
        let bound = bind(any, "--amqp-addr").expect("binds");
        let listener = bound.listen().expect("listens");
        let address = listener.local_addr().expect("bound");
        let _client = TcpStream::connect(address).await.expect("connects");
        let (stream, _) = listener.accept().await.expect("accepts");
        tune(&stream).expect("tunes");
        let socket = SockRef::from(&stream);
        assert!(socket.keepalive().expect("asks"));
        assert_eq!(socket.tcp_keepalive_time().expect("asks"), KEEPALIVE_IDLE);
    }

    #[tokio::test]
    async fn bound_port_is_reserved_but_refuses_connections_until_it_listens() {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let bound = bind(any, "--amqp-addr").expect("binds");
        let address = bound.address().expect("is bound");
        let refused = TcpStream::connect(address).await.expect_err("is closed");
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
        let taken = bind(address, "--amqp-addr").err().expect("is taken");
        assert!(taken.to_string().contains("--amqp-addr"), "{taken}");

        let listener = bound.listen().expect("listens");
        let client = TcpStream::connect(address).await.expect("connects");
        drop(listener.accept().await.expect("accepts"));
        drop((client, listener));
        // The remains of the closed connection do not block the port for the next start.
        let again = bind(address, "--amqp-addr").expect("binds");
        again.listen().expect("listens");
    }
}
