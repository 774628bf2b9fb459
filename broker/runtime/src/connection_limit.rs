//! Shares a port's connection slots fairly between client networks.
//!
//! Invariant: of the slots that authenticated clients leave free, the last quarter is reserved for
//! networks with few connections. No connection is refused before that, because thousands of
//! clients may reconnect at once from one address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use warren_cluster::network;

use crate::lock::lock;

/// Connections that a network may have in any case, and else one of so many parts of all.
const FEW: usize = 4;
const PARTS: usize = 16;

/// The connections that count, by network.
#[derive(Default)]
pub struct ConnectionLimit(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    all: usize,
    of: HashMap<IpAddr, usize>,
}

/// A connection that counts until this is dropped.
pub struct ConnectionPermit {
    places: Arc<ConnectionLimit>,
    network: IpAddr,
}

/// A network that has too many connections for the places that are left.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the last {free} connection slots are reserved for other networks: {network} already has \
     {connections} connections"
)]
pub struct NetworkOverLimit {
    network: IpAddr,
    connections: usize,
    free: usize,
}

impl ConnectionLimit {
    /// A place for one more connection, where so many are free.
    ///
    /// # Errors
    /// This network may not have it.
    pub fn take(
        self: &Arc<Self>,
        from: IpAddr,
        free: usize,
    ) -> Result<ConnectionPermit, NetworkOverLimit> {
        let network = network(from);
        let mut counts = lock(&self.0);
        let connections = counts.of.get(&network).copied().unwrap_or_default();
        let open = free + counts.all;
        if free < open / 4 && connections >= FEW.max(open / PARTS) {
            return Err(NetworkOverLimit {
                network,
                connections,
                free,
            });
        }
        counts.all += 1;
        counts.of.insert(network, connections + 1);
        let places = Arc::clone(self);
        Ok(ConnectionPermit { places, network })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counts = lock(&self.places.0);
        counts.all -= 1;
        let own = counts.of.remove(&self.network).unwrap_or_default();
        if own > 1 {
            counts.of.insert(self.network, own - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes places from this address on while `free` are left, as long as it may.
    fn take(places: &Arc<ConnectionLimit>, from: &str, free: usize) -> Vec<ConnectionPermit> {
        let from = from.parse().expect("an address");
        let free = (1..=free).rev();
        free.map_while(|free| places.take(from, free).ok())
            .collect()
    }

    #[test]
    fn the_last_places_are_for_those_who_have_few() {
        let places = Arc::<ConnectionLimit>::default();
        let greedy = take(&places, "2001:db8::1", 160);
        assert_eq!(greedy.len(), 121);
        assert!(
            take(&places, "2001:db8::2", 39).is_empty(),
            "the same network"
        );
        let others = take(&places, "192.0.2.1", 39);
        assert_eq!(others.len(), 10);
        assert!(
            take(&places, "::ffff:192.0.2.1", 29).is_empty(),
            "the same address"
        );
        drop(greedy);
        assert_eq!(take(&places, "2001:db8::1", 1).len(), 1);
        drop(others);
        let counts = lock(&places.0);
        assert_eq!((counts.all, counts.of.len()), (0, 0));
    }

    #[test]
    fn those_who_are_let_in_take_nothing_from_those_who_come() {
        let places = Arc::<ConnectionLimit>::default();
        // Of a thousand places 900 are taken by clients that have logged in.
        let back = take(&places, "192.0.2.1", 100);
        assert_eq!(back.len(), 76);
        let refused = places.take("192.0.2.1".parse().expect("an address"), 24);
        let why = refused.err().expect("is refused").to_string();
        assert!(why.contains("192.0.2.1 already has 76"), "{why}");
    }
}
