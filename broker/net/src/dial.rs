//! Opens the byte streams of shovels and federation links: to another broker, or to this node.

use std::io;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, LazyLock};

use tokio::net::TcpStream;
use warren_broker_core::auth::identity::Identity;
use warren_broker_core::client::ClientSession as _;
use warren_broker_core::endpoint::Peer;
use warren_runtime::broker::{Broker, random};

use crate::connection::Connection;
use crate::pipe::Pipe;
use crate::socket::Socket;

pub async fn remote(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect((host, port)).await?;
    crate::listener::tune(&stream)?;
    Ok(stream)
}

/// Opens an ordinary AMQP connection to this node without a socket. With an `identity`, the client
/// needs no login. A memory alarm does not block the connection, so the caller must obey it.
pub fn local(broker: &Arc<Broker>, identity: Option<Identity>) -> Pipe {
    // The APIs identify a connection by its addresses, so each one needs a port of its own.
    static PORT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(random() as u16));
    let (mut session, mailbox) = broker.open_session(Peer {
        address: Ipv4Addr::LOCALHOST.into(),
        port: PORT.fetch_add(1, Ordering::Relaxed),
        tls: false,
    });
    if let Some(identity) = identity {
        session.trust(identity);
    }
    let (client, server) = Pipe::pair();
    let (broker, server) = (Arc::clone(broker), Socket::Memory(server));
    tokio::spawn(Connection::new(broker, server, session, mailbox, None));
    client
}
