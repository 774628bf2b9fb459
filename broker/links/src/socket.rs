//! Opens the byte stream of a link's end, and moves bytes between it and the link.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf as _, BufMut as _};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use warren_broker_core::auth::identity::Identity;
use warren_broker_core::definitions::links::Uri;
use warren_link_engine::amqp::Wire;
use warren_net::dial;
use warren_runtime::broker::Broker;

use crate::tls;

/// An idle connection reserves only this much buffer space.
const IDLE_BYTES: usize = 4096;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

#[derive(Default)]
pub(crate) enum Socket {
    #[default]
    Closed,
    Connecting(BoxFuture<'static, Result<Box<dyn Stream>, String>>),
    Open {
        stream: Box<dyn Stream>,
        /// The last read was large, so the next one should be too.
        is_busy: bool,
    },
}

impl Socket {
    /// The caller limits the time that connecting may take.
    pub(crate) fn connect(broker: &Arc<Broker>, uri: Uri) -> Self {
        let broker = Arc::clone(broker);
        Self::Connecting(Box::pin(async move { connect(&broker, &uri).await }))
    }

    /// Connects, reads and writes. It is ready if any of that made progress. After an error, the
    /// socket is closed and never ready again.
    pub(crate) fn poll(
        &mut self,
        wire: &mut Wire,
        may_read_ahead: bool,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), String>> {
        let result = match self {
            Self::Closed => return Poll::Pending,
            Self::Connecting(connecting) => {
                let connected = std::task::ready!(connecting.as_mut().poll(cx));
                let is_busy = false;
                connected.map(|stream| *self = Self::Open { stream, is_busy })
            }
            Self::Open { stream, is_busy } => {
                match transfer(stream, is_busy, wire, may_read_ahead, cx) {
                    Ok(false) => return Poll::Pending,
                    Ok(true) => Ok(()),
                    Err(error) => Err(format!("connection lost: {error}")),
                }
            }
        };
        if result.is_err() {
            *self = Self::Closed;
        }
        Poll::Ready(result)
    }
}

/// Returns whether any bytes have moved.
fn transfer(
    stream: &mut Box<dyn Stream>,
    is_busy: &mut bool,
    wire: &mut Wire,
    may_read_ahead: bool,
    cx: &mut Context<'_>,
) -> io::Result<bool> {
    let mut has_moved = false;
    // Reading comes first, because a broker that closes the connection sends the reason.
    if wire.wants_input() {
        // The link frees the buffer from time to time, because it may have become idle.
        *is_busy &= wire.input.capacity() > 0;
        let limit = wire.read_limit(may_read_ahead);
        wire.input
            .reserve(if *is_busy { limit } else { IDLE_BYTES });
        let mut room = (&mut wire.input).limit(limit);
        if let Poll::Ready(bytes) = pin!(stream.read_buf(&mut room)).poll(cx)? {
            if bytes == 0 {
                return Err(io::Error::other("the peer closed the socket"));
            }
            (*is_busy, wire.has_received, has_moved) = (bytes >= IDLE_BYTES, true, true);
        }
    }
    if !wire.output.is_empty()
        && let Poll::Ready(written) = Pin::new(&mut *stream).poll_write(cx, &wire.output)
    {
        match written? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            bytes => wire.output.advance(bytes),
        }
        has_moved = true;
    }
    if let Poll::Ready(flushed) = Pin::new(stream).poll_flush(cx) {
        flushed?;
    }
    Ok(has_moved)
}

async fn connect(broker: &Arc<Broker>, uri: &Uri) -> Result<Box<dyn Stream>, String> {
    if broker.is_full() {
        return Err("this node has reached its connection limit".to_owned());
    }
    let Some(address) = &uri.address else {
        return Ok(Box::new(dial::local(broker, local_identity(broker, uri)?)));
    };
    if !broker.config().amqp_client.allows(&address.host) {
        return Err("the host is not in warren.amqp_client.allowed_hosts".to_owned());
    }
    let tls = match &address.tls {
        Some(files) => Some(tls::connector(broker.config(), files, &address.host).await?),
        None => None,
    };
    let tcp = dial::remote(address).await;
    let tcp = tcp.map_err(|error| format!("cannot connect: {error}"))?;
    let Some((connector, name)) = tls else {
        return Ok(Box::new(tcp));
    };
    let stream = connector.connect(name, tcp).await;
    let stream = stream.map_err(|error| format!("the TLS handshake failed: {error}"))?;
    Ok(Box::new(stream))
}

/// `None` if the link must log in. As in RabbitMQ, a user without a password needs no login, but
/// its permissions apply.
fn local_identity(broker: &Broker, uri: &Uri) -> Result<Option<Identity>, String> {
    match (&uri.user, &uri.password) {
        (_, Some(_)) => Ok(None),
        (None, None) => Ok(Some(Identity::Operator)),
        (Some(name), None) => match broker.topology().user(name) {
            Some(user) => Ok(Some(Identity::User(Arc::clone(user)))),
            None => Err(format!("the URI's user '{name}' does not exist")),
        },
    }
}
