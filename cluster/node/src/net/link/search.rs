//! Finds the address at which a peer responds.
//!
//! An outdated address usually drops packets instead of refusing them, and a name server may be
//! slow. Attempts therefore overlap, as in RFC 8305.
//!
//! Invariant: an attempt ends after the TLS handshake, which proves the peer's identity. Only the
//! winner may send a hello, because the peer replaces its older connection with each new one.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::dial::{Fault, Secured, secure};
use super::peer::Peer;
use super::{Shared, TrafficClass};
use crate::net::grpc::{NEXT_ATTEMPT_DELAY, resolve};

/// The result of one successful attempt.
enum Found {
    Addresses(Vec<SocketAddr>),
    Peer(Box<Secured>),
}

/// Opens a connection of `class` to the first address at which the peer responds. Addresses that
/// become known during the search are tried too. If all attempts fail, this returns the fault of
/// the one that began first, because the advertised address comes before the observed ones.
pub(super) async fn search(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    class: TrafficClass,
) -> Result<Secured, Fault> {
    let mut wanted = peer.watch();
    let mut attempts = JoinSet::new();
    let mut tried: BTreeSet<String> = BTreeSet::new();
    let (mut resolved, mut failed): (Vec<String>, Vec<String>) = (Vec::new(), Vec::new());
    let (mut begun, mut first_fault) = (0, (usize::MAX, Fault::NoAddress));
    loop {
        let peer_called = peer.next_connection();
        let known = wanted.borrow_and_update().addresses.clone();
        let mut addresses = resolved.iter().chain(&known);
        let next = addresses.find(|it| !tried.contains(*it)).cloned();
        let may_have_more = next.is_some();
        if let Some(address) = next {
            tried.insert(address.clone());
            let (shared, peer, order) = (Arc::clone(shared), Arc::clone(peer), begun);
            begun += 1;
            attempts.spawn(async move {
                let found = attempt(&shared, &peer, &address, class).await;
                (order, address, found)
            });
        }
        let finished = tokio::select! {
            finished = attempts.join_next() => finished,
            () = sleep(NEXT_ATTEMPT_DELAY), if may_have_more => continue,
            _ = wanted.changed() => continue,
            () = peer_called => {
                // The peer has started, so an address that refused a connection may work now.
                for address in failed.drain(..) {
                    tried.remove(&address);
                }
                continue;
            }
        };
        let Some(finished) = finished else {
            return Err(first_fault.1);
        };
        match finished.map_err(Fault::Task)? {
            (_, _, Ok(Found::Peer(connection))) => return Ok(*connection),
            (_, _, Ok(Found::Addresses(found))) => {
                resolved.extend(found.iter().map(SocketAddr::to_string));
            }
            (order, address, Err(fault)) => {
                failed.push(address);
                if order < first_fault.0 {
                    first_fault = (order, fault);
                }
            }
        }
    }
}

/// Connects to an IP address, or resolves a name.
async fn attempt(
    shared: &Shared,
    peer: &Peer,
    address: &str,
    class: TrafficClass,
) -> Result<Found, Fault> {
    if let Ok(address) = address.parse() {
        let connection = secure(shared, peer, address, class).await?;
        return Ok(Found::Peer(Box::new(connection)));
    }
    let found = resolve(address).await.map_err(|source| Fault::Lookup {
        address: address.to_owned(),
        source,
    })?;
    Ok(Found::Addresses(found))
}
