//! Cluster rows for tests.

use bytes::Bytes;

use super::{Bootstrap, CertificateAuthority, Cluster, Node, NodeState};
use crate::ids::{NodeId, Time};
use crate::rows::{Transaction, Write};

pub(crate) fn node(number: u64) -> Node {
    Node {
        name: number.to_string(),
        zone: String::new(),
        addresses: Vec::new(),
        amqp: Vec::new(),
        http: Vec::new(),
        state: NodeState::Active,
        joined: Time(0),
        key: Bytes::copy_from_slice(&number.to_le_bytes()),
    }
}

/// Writes the row of a node that was removed.
pub(crate) fn removal(id: NodeId) -> Write {
    let mut removed = node(id.0);
    removed.state = NodeState::Removed;
    super::directory::put(super::codec::node_key(id), &removed)
}

/// The rows of a cluster that node 1 has bootstrapped.
pub(crate) fn bootstrap_rows(version: u32, shards: u32) -> Transaction {
    let founding = Bootstrap {
        cluster: Cluster {
            id: 1,
            version,
            name: String::new(),
            shards,
            created_at: Time(0),
        },
        authority: CertificateAuthority {
            certificate: Bytes::new(),
            key: Bytes::new(),
            former: None,
        },
        first: NodeId(1),
        node: node(1),
    };
    founding.transaction()
}
