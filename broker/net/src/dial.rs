//! Opens the byte streams of shovels and federation links: to another broker, or to this node.

use std::io;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, LazyLock};

use tokio::net::{TcpStream, lookup_host};
use warren_broker_core::auth::identity::Identity;
use warren_broker_core::client::ClientSession as _;
use warren_broker_core::definitions::links::Address;
use warren_broker_core::endpoint::Peer;
use warren_runtime::broker::{Broker, random};

use crate::connection::Connection;
use crate::pipe::Pipe;
use crate::socket::Socket;

pub async fn remote(address: &Address) -> io::Result<TcpStream> {
    let candidates = resolve(address, |host| lookup_host((host, address.port))).await?;
    let stream = TcpStream::connect(Vec::from_iter(candidates).as_slice()).await?;
    crate::listener::tune(&stream)?;
    Ok(stream)
}

/// Tries the URI's spelling and then lower case, because musl reads `/etc/hosts` case-sensitively.
async fn resolve<T, F>(address: &Address, lookup: impl Fn(String) -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    match lookup(address.spelling.clone()).await {
        Err(_) if address.spelling != address.host => lookup(address.host.clone()).await,
        result => result,
    }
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

#[cfg(test)]
mod tests {
    use warren_broker_core::definitions::links::Uri;

    use super::*;

    #[tokio::test]
    async fn case_sensitive_resolver_finds_the_spelling_of_the_uri_or_lower_case() {
        let uri = Uri::parse("amqp://BrokerA").unwrap();
        let address = uri.address.unwrap();
        let is_found = async |known: &str| {
            let lookup = |host: String| async move {
                match host == known {
                    true => Ok(()),
                    false => Err(io::ErrorKind::NotFound.into()),
                }
            };
            resolve(&address, lookup).await.is_ok()
        };
        assert!(is_found("BrokerA").await);
        assert!(is_found("brokera").await);
        assert!(!is_found("other").await);
    }
}
