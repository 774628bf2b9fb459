//! Lets a new connection take over the slot of one that is only waiting to close.
//!
//! A client regards a connection as finished when it has read the response. A busy node may accept
//! that client's next connections before it notices the close. If both counted, the node would
//! refuse a client that never exceeded its limit.
//!
//! Invariant: each entry belongs to an open socket, so the port's connection limit bounds them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;

use tokio::sync::oneshot;
use warren_cluster::network;
use warren_runtime::connection_limit::ConnectionPermit;
use warren_runtime::lock::lock;

/// The connections of one port that have sent their last response.
#[derive(Default)]
pub(super) struct ClosingConnections(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    next_number: u64,
    /// Ordered by network and then by age. Dropping the sender ends the lingering close.
    permits: BTreeMap<(IpAddr, u64), (ConnectionPermit, oneshot::Sender<()>)>,
}

impl ClosingConnections {
    /// Runs `close` until it ends or its permit is reclaimed.
    pub(super) async fn linger(&self, peer: IpAddr, permit: ConnectionPermit, close: impl Future) {
        let (sender, reclaimed) = oneshot::channel();
        let key = {
            let mut entries = lock(&self.0);
            let key = (network(peer), entries.next_number);
            entries.next_number += 1;
            entries.permits.insert(key, (permit, sender));
            key
        };
        tokio::select! {
            // Input that has already arrived is discarded first, which avoids a reset.
            biased;
            _ = close => {}
            _ = reclaimed => {}
        }
        lock(&self.0).permits.remove(&key);
    }

    /// Ends the oldest closing connection of the peer's network, and returns its permit.
    pub(super) fn reclaim(&self, peer: IpAddr) -> Option<ConnectionPermit> {
        let (network, mut entries) = (network(peer), lock(&self.0));
        let mut own = entries.permits.range((network, 0)..=(network, u64::MAX));
        let oldest = *own.next()?.0;
        entries.permits.remove(&oldest).map(|(permit, _)| permit)
    }
}
