//! Tracks announced peers that this node's rows do not reflect yet: changed addresses, and nodes
//! that joined while this node was down.
//!
//! It also tracks *observed* addresses: the IP addresses from which a node has connected. They
//! reach a node that advertises a host name while DNS caches still have its previous address. An
//! observed address may be wrong, so TLS verifies the node there like anywhere else.
//!
//! Invariants:
//! - A node without a row counts as a peer only while this node's rows may be stale.
//! - Such a peer is identified by a key that a member has reported. The CA's signature is not
//!   enough.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::members::{Directory, KEYS_SINCE};

use crate::join::token::ADDRESSES_LIMIT;
use crate::join::{Peer, Refusal, not_a_member};

/// The maximum number of peers without a row.
const NEWER_LIMIT: usize = 1_000;
/// The maximum number of observed addresses per node.
const OBSERVED_LIMIT: usize = 3;

/// The addresses and keys that peers have announced.
#[derive(Debug, Default)]
pub(crate) struct Announced {
    addresses: BTreeMap<NodeId, Vec<String>>,
    /// The keys of nodes without a row. A key is empty if the cluster's rows have no keys.
    newer: BTreeMap<NodeId, Bytes>,
    /// The observed addresses: this node's own observation, and then those of other members.
    observed: BTreeMap<NodeId, Vec<IpAddr>>,
}

impl Announced {
    /// The addresses that the node, or a member on its behalf, has announced.
    pub(crate) fn get(&self, node: &NodeId) -> Option<&Vec<String>> {
        self.addresses.get(node)
    }

    /// Appends the observed addresses, with the ports of the host names in `known`. They come last,
    /// because address translation can make them wrong.
    pub(crate) fn with_observed(&self, node: NodeId, mut known: Vec<String>) -> Vec<String> {
        let ports: BTreeSet<u16> = known.iter().filter_map(|it| port_of_name(it)).collect();
        for ip in self.observed.get(&node).into_iter().flatten() {
            for port in &ports {
                let address = SocketAddr::new(*ip, *port).to_string();
                if !known.contains(&address) {
                    known.push(address);
                }
            }
        }
        known
    }

    /// Records that the node has connected from `source`, which outdates earlier observations.
    /// Returns true if anything has changed.
    pub(crate) fn observe(&mut self, node: NodeId, source: IpAddr) -> bool {
        let only = vec![source.to_canonical()];
        self.observed.insert(node, only.clone()) != Some(only)
    }

    /// Restores the observed addresses from the lists that this node stored before it started.
    pub(crate) fn restore_observed(&mut self, stored: &[(NodeId, Vec<String>)]) {
        for (node, addresses) in stored {
            self.add_observed(*node, split_observed(addresses).1);
        }
    }

    /// Adds observations of unknown age. Returns true if one of them is new.
    fn add_observed(&mut self, node: NodeId, ips: Vec<IpAddr>) -> bool {
        let mut has_changed = false;
        for ip in ips {
            let known = self.observed.entry(node).or_default();
            if known.contains(&ip) {
                continue;
            }
            if known.len() == OBSERVED_LIMIT {
                known.remove(1);
            }
            known.push(ip);
            has_changed = true;
        }
        has_changed
    }

    /// The keys of nodes without a row.
    pub(crate) fn keys(&self) -> BTreeMap<NodeId, Bytes> {
        let known = self.newer.iter().filter(|(_, key)| !key.is_empty());
        known.map(|(node, key)| (*node, key.clone())).collect()
    }

    pub(crate) fn has_newer(&self) -> bool {
        !self.newer.is_empty()
    }

    /// Whether a node without a row is trusted: a member has reported its key, or the cluster does
    /// not use keys.
    fn is_trusted(&self, node: NodeId, rows: &Rows<'_>) -> bool {
        let key = self.newer.get(&node);
        key.is_some_and(|key| !key.is_empty() || !rows.have_keys())
    }

    /// Records a node that has joined but has no row here. `key` is empty if it was not reported.
    /// Returns true if anything has changed.
    fn add(&mut self, node: NodeId, key: &Bytes) -> bool {
        let known = self.newer.get(&node);
        let is_full = known.is_none() && self.newer.len() >= NEWER_LIMIT;
        if is_full || known.is_some_and(|known| known == key || key.is_empty()) {
            return false;
        }
        self.newer.insert(node, key.clone());
        true
    }

    /// Records the peers that a member has reported. Returns true if anything has changed.
    pub(super) fn record_peers(&mut self, reported: Vec<Peer>, rows: &Rows<'_>) -> bool {
        let mut has_changed = false;
        for peer in reported {
            if !rows.directory.nodes.contains_key(&peer.node) {
                let may_be_one = rows.may_be_old && !(peer.key.is_empty() && rows.have_keys());
                has_changed |= may_be_one && self.add(peer.node, &peer.key);
                if !self.newer.contains_key(&peer.node) {
                    continue;
                }
            }
            let (advertised, observed) = split_observed(&peer.addresses);
            has_changed |= self.add_observed(peer.node, observed);
            let known = self.addresses.entry(peer.node).or_default();
            let new = advertised.into_iter();
            let new: Vec<String> = new.filter(|it| !known.contains(it)).collect();
            has_changed |= !new.is_empty();
            known.splice(0..0, new);
            known.truncate(ADDRESSES_LIMIT);
        }
        has_changed
    }

    /// Records the addresses of an authenticated node. Returns true if they have changed.
    pub(super) fn record_announcement(
        &mut self,
        node: NodeId,
        addresses: Vec<String>,
        rows: &Rows<'_>,
    ) -> Result<bool, Refusal> {
        match rows.directory.nodes.get(&node) {
            Some(row) if !row.value.is_member() => return Err(not_a_member(node)),
            Some(_) => {}
            None => {
                if rows.may_be_old && !rows.have_keys() {
                    self.add(node, &Bytes::new());
                }
                if !rows.may_be_old || !self.is_trusted(node, rows) {
                    let cause = format!("this node has no record of node {node} yet");
                    return Err(Refusal::Unavailable(cause));
                }
            }
        }
        let before = self.addresses.insert(node, addresses);
        Ok(before.as_ref() != self.addresses.get(&node))
    }

    /// Forgets the nodes without a row. The rows must be up to date, so these are not members.
    pub(super) fn forget_rowless(&mut self, directory: &Directory) {
        self.newer.clear();
        self.addresses
            .retain(|node, _| directory.nodes.contains_key(node));
        self.observed
            .retain(|node, _| directory.nodes.contains_key(node));
    }
}

/// The port of an address whose host is a name.
fn port_of_name(address: &str) -> Option<u16> {
    let is_name = address.parse::<SocketAddr>().is_err();
    let (_, port) = address.rsplit_once(':').filter(|_| is_name)?;
    port.parse().ok()
}

/// Separates a result of [`Announced::with_observed`] into advertised and observed addresses.
fn split_observed(addresses: &[String]) -> (Vec<String>, Vec<IpAddr>) {
    let (mut advertised, mut observed, mut ports) = (Vec::new(), Vec::new(), BTreeSet::new());
    for address in addresses {
        ports.extend(port_of_name(address));
        match address.parse::<SocketAddr>() {
            Ok(numeric) if ports.contains(&numeric.port()) => observed.push(numeric.ip()),
            _ => advertised.push(address.clone()),
        }
    }
    (advertised, observed)
}

/// This node's copy of the membership rows.
pub(super) struct Rows<'a> {
    pub(super) directory: &'a Directory,
    /// Other nodes may have newer rows.
    pub(super) may_be_old: bool,
}

impl Rows<'_> {
    /// Whether nodes are identified by the keys in their rows. The CA's signature is enough in
    /// clusters of version 1, and for a node that has no rows yet.
    pub(super) fn have_keys(&self) -> bool {
        let cluster = self.directory.cluster.as_ref();
        cluster.is_some_and(|row| row.value.version >= KEYS_SINCE)
    }
}

/// A node's addresses: newly announced ones first, and then the `known` ones.
pub(crate) fn with_announced(known: &[String], announced: Option<&Vec<String>>) -> Vec<String> {
    let newer = announced.into_iter().flatten();
    let newer = newer.filter(|it| !known.contains(it));
    newer.chain(known).cloned().collect()
}

/// The announced and recorded addresses of all members, including those that joined while this node
/// was down.
pub(crate) fn member_addresses(
    directory: &Directory,
    announced: &Announced,
) -> BTreeMap<NodeId, Vec<String>> {
    let members = directory.members();
    let members = members.map(|(id, row)| (id, with_announced(&row.addresses, announced.get(&id))));
    let rows = Rows {
        directory,
        may_be_old: true,
    };
    // Only ids beyond the assigned ones can belong to newer nodes, because ids increase and are
    // never reused.
    let next = directory.next.as_ref().map(|row| row.value.node);
    let newer = announced.newer.keys().copied();
    let newer = newer.filter(|id| next.is_some_and(|next| *id >= next));
    let newer = newer.filter(|id| announced.is_trusted(*id, &rows));
    let newer = newer.map(|id| (id, with_announced(&[], announced.get(&id))));
    newer.chain(members).collect()
}

#[cfg(test)]
mod tests {
    use warren_cluster_core::ids::Time;
    use warren_cluster_core::members::{Cluster, Next, Node, NodeState, Versioned};
    use warren_cluster_core::rows::Version;

    use super::*;

    #[test]
    fn source_address_is_tried_last_and_only_for_nodes_with_a_host_name() {
        let (mut announced, source) = (Announced::default(), "::ffff:10.0.0.9".parse().unwrap());
        let (named, numeric) = (vec!["pod:7".to_owned()], vec!["10.0.0.1:7".to_owned()]);
        let changed = [1, 1, 2].map(|it| announced.observe(NodeId(it), source));
        assert_eq!(changed, [true, false, true]);
        let tried = announced.with_observed(NodeId(1), named);
        assert_eq!(tried, ["pod:7", "10.0.0.9:7"]);
        assert_eq!(announced.with_observed(NodeId(2), numeric.clone()), numeric);
    }

    #[test]
    fn stored_and_reported_observations_are_tried_until_the_node_connects() {
        let (node, mut announced) = (NodeId(1), Announced::default());
        let list = |ip: u8| vec!["pod:7".to_owned(), format!("10.0.0.{ip}:7")];
        let tried = |it: &Announced| it.with_observed(node, vec!["pod:7".to_owned()]);
        announced.restore_observed(&[(node, list(1))]);
        assert_eq!(tried(&announced), list(1));

        let rows = Rows {
            directory: &directory(KEYS_SINCE),
            may_be_old: false,
        };
        for (ip, is_new) in [(2, true), (2, false), (3, true), (4, true)] {
            let reported = Peer {
                addresses: list(ip),
                ..peer(1, b"own")
            };
            assert_eq!(announced.record_peers(vec![reported], &rows), is_new);
        }
        let all = ["pod:7", "10.0.0.1:7", "10.0.0.3:7", "10.0.0.4:7"];
        assert_eq!(tried(&announced), all);

        assert!(announced.observe(node, IpAddr::from([10, 0, 0, 9])));
        assert_eq!(tried(&announced), list(9));
        assert_eq!(announced.get(&node), Some(&vec!["pod:7".to_owned()]));
    }

    fn versioned<V>(value: V) -> Versioned<V> {
        let version = Version(1);
        Versioned { value, version }
    }

    /// The rows of a cluster of this version with nodes 1 and 2, of which 2 was removed.
    fn directory(version: u32) -> Directory {
        let node = |state| Node {
            name: "n".to_owned(),
            zone: String::new(),
            addresses: vec!["old:1".to_owned()],
            amqp: Vec::new(),
            http: Vec::new(),
            state,
            joined: Time(0),
            key: Bytes::from_static(b"own"),
        };
        let states = [(1, NodeState::Active), (2, NodeState::Removed)];
        let nodes = states.map(|(id, state)| (NodeId(id), versioned(node(state))));
        let next = Next {
            node: NodeId(3),
            replica: 9,
        };
        let cluster = Cluster {
            id: 7,
            name: "c".to_owned(),
            shards: 1,
            version,
            created_at: Time(0),
        };
        Directory {
            cluster: Some(versioned(cluster)),
            next: Some(versioned(next)),
            nodes: nodes.into(),
            ..Directory::default()
        }
    }

    fn peer(node: u64, key: &'static [u8]) -> Peer {
        Peer {
            node: NodeId(node),
            addresses: vec![format!("{node}:1")],
            key: Bytes::from_static(key),
        }
    }

    fn peers(directory: &Directory, announced: &Announced) -> Vec<u64> {
        let known = member_addresses(directory, announced);
        known.keys().map(|node| node.0).collect()
    }

    #[test]
    fn node_without_a_row_is_a_peer_only_if_a_member_reports_it_while_rows_are_stale() {
        let directory = &directory(KEYS_SINCE);
        let rows = |may_be_old| Rows {
            directory,
            may_be_old,
        };
        let mut announced = Announced::default();
        let announces = |announced: &mut Announced, node: u64, may_be_old| {
            let at = vec![format!("{node}:2")];
            announced.record_announcement(NodeId(node), at, &rows(may_be_old))
        };
        // The CA's signature is enough to connect, but not to become a peer.
        for may_be_old in [true, false] {
            let refused = announces(&mut announced, 60_000, may_be_old);
            assert!(matches!(refused, Err(Refusal::Unavailable(_))));
            assert!(!announced.record_peers(vec![peer(5, b"")], &rows(may_be_old)));
        }
        assert_eq!(peers(directory, &announced), [1]);
        let removed = announces(&mut announced, 2, true);
        assert_eq!(removed, Err(not_a_member(NodeId(2))));

        // A report cannot bring back a removed node, or an id that was assigned before.
        let reported = vec![peer(0, b"k"), peer(2, b"own"), peer(4, b"four")];
        assert!(announced.record_peers(reported.clone(), &rows(true)));
        assert_eq!(peers(directory, &announced), [1, 4]);
        assert_eq!(announced.keys()[&NodeId(4)], &b"four"[..]);
        assert_eq!(announces(&mut announced, 4, true), Ok(true));
        let at = &member_addresses(directory, &announced)[&NodeId(4)];
        assert_eq!(*at, ["4:2"]);

        announced.forget_rowless(directory);
        assert_eq!(peers(directory, &announced), [1]);
        assert!(!announced.record_peers(reported, &rows(false)));
        assert!(announced.keys().is_empty());
    }

    #[test]
    fn version_1_cluster_accepts_an_unknown_peer_only_while_its_rows_are_stale() {
        let directory = &directory(KEYS_SINCE - 1);
        let mut announced = Announced::default();
        let at = || vec!["4:2".to_owned()];
        let mut rows = Rows {
            directory,
            may_be_old: true,
        };
        assert_eq!(
            announced.record_announcement(NodeId(4), at(), &rows),
            Ok(true)
        );
        assert!(announced.record_peers(vec![peer(5, b"")], &rows));
        assert_eq!(peers(directory, &announced), [1, 4, 5]);
        rows.may_be_old = false;
        announced.forget_rowless(directory);
        assert!(
            announced
                .record_announcement(NodeId(4), at(), &rows)
                .is_err()
        );
        assert_eq!(peers(directory, &announced), [1]);
    }
}
