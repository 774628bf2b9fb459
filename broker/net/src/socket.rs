//! A client socket, with or without TLS and WebSocket framing.
//!
//! Invariants:
//! - TLS handshakes run on separate threads, because one signature costs as much as a thousand
//!   messages.
//! - Warren keeps no buffer for an idle socket.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use rustls::ProtocolVersion;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, timeout_at};
use warren_cluster::warn_throttled;

use super::pipe::Pipe;
use super::tls_stream::TlsStream;
use super::websocket::WebSocket;
use warren_runtime::broker::statistics::report;
use warren_runtime::tls::{Tls, x509};

static HANDSHAKES: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(2, usize::from);
    Builder::new_multi_thread()
        .worker_threads(cores.div_ceil(2))
        .thread_name("warren-tls")
        .build()
});

pub enum Socket {
    Plain(TcpStream),
    Tls(Box<TlsStream>),
    Web(Box<WebSocket<Self>>),
    /// An in-memory connection to a shovel or a federation link of this node.
    Memory(Pipe),
}

impl Socket {
    /// Does the TLS handshake, if the port uses TLS.
    pub async fn accept(tcp: TcpStream, tls: Option<&Tls>, until: Instant) -> io::Result<Self> {
        let Some(tls) = tls else {
            return Ok(Self::Plain(tcp));
        };
        let handshake = TlsStream::accept(tcp, Arc::clone(&tls.loaded().config));
        let threads = HANDSHAKES.as_ref().map_err(io::Error::other)?;
        let stream = threads.spawn(timeout_at(until, handshake)).await???;
        Ok(Self::Tls(stream))
    }

    pub fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Self::Plain(tcp) => Some(tcp),
            Self::Tls(tls) => Some(&tls.tcp),
            Self::Web(web) => web.inner.tcp(),
            Self::Memory(_) => None,
        }
    }

    pub(super) fn tcp_mut(&mut self) -> Option<&mut TcpStream> {
        match self {
            Self::Plain(tcp) => Some(tcp),
            Self::Tls(tls) => Some(&mut tls.tcp),
            Self::Web(web) => web.inner.tcp_mut(),
            Self::Memory(_) => None,
        }
    }

    /// Whether the kernel holds bytes for which the client had no buffer space. Only Linux reports
    /// this.
    pub fn has_unsent(&self) -> bool {
        self.tcp().is_some_and(warren_platform::has_unsent_bytes)
    }

    /// The client's verified certificate.
    pub fn certificate(&self) -> Option<&CertificateDer<'static>> {
        self.tls()?.session().peer_certificates()?.first()
    }

    fn tls(&self) -> Option<&TlsStream> {
        match self {
            Self::Plain(_) | Self::Memory(_) => None,
            Self::Tls(tls) => Some(tls),
            Self::Web(web) => web.inner.tls(),
        }
    }

    /// The negotiated TLS parameters, for statistics.
    pub(crate) fn describe_tls(&self) -> Option<report::Tls> {
        let session = self.tls()?.session();
        let protocol = match session.protocol_version()? {
            ProtocolVersion::TLSv1_2 => "tlsv1.2",
            _ => "tlsv1.3",
        };
        let cipher = session.negotiated_cipher_suite()?.suite().as_str();
        let group = session.negotiated_key_exchange_group();
        let key_exchange = group.and_then(|it| it.name().as_str());
        let described = self.certificate().and_then(|it| x509::describe(it));
        let [subject, issuer, serial_number, validity] = described.unwrap_or_default();
        Some(report::Tls {
            protocol: protocol.to_owned(),
            cipher: cipher.unwrap_or_default().replacen("TLS13", "TLS", 1),
            key_exchange: key_exchange.unwrap_or_default().to_ascii_lowercase(),
            subject,
            issuer,
            serial_number,
            validity,
        })
    }
}

/// Counts and logs a connection for which its port has no capacity.
pub fn note_refusal(protocol: &'static str, peer: SocketAddr, why: &dyn std::fmt::Display) {
    const REFUSED: &str = "warren_connections_refused_total";
    metrics::describe_counter!(
        REFUSED,
        "Connections refused because the listener's connection limit was reached."
    );
    metrics::counter!(REFUSED, "protocol" => protocol).increment(1);
    warn_throttled!("connection refused", %peer, protocol, %why);
}

/// Logs a failed PROXY, TLS or WebSocket handshake. Clients that only connect and leave, such as
/// health probes, are not logged.
pub fn note_failure(peer: SocketAddr, error: &io::Error) {
    let has_left = matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
    );
    if !has_left {
        warn_throttled!("handshake failed", %peer, %error);
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_read(cx, into),
            Self::Tls(tls) => Pin::new(tls).poll_read(cx, into),
            Self::Web(web) => Pin::new(web).poll_read(cx, into),
            Self::Memory(pipe) => Pin::new(pipe).poll_read(cx, into),
        }
    }
}

type Writer<'a> = Pin<&'a mut (dyn AsyncWrite + Unpin)>;

impl Socket {
    fn writer(&mut self) -> Writer<'_> {
        match self {
            Self::Plain(tcp) => Pin::new(tcp),
            Self::Tls(tls) => Pin::new(tls),
            Self::Web(web) => Pin::new(web),
            Self::Memory(pipe) => Pin::new(pipe),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().writer().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().writer().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writer().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writer().poll_shutdown(cx)
    }
}
