//! Finds out whether a node is linked with all running nodes, in both directions.
//!
//! A restarted node can have a majority while one peer still dials its previous address. If it led
//! shards then, that peer's clients would wait. If it reported that it is ready, a rolling restart
//! would stop the only node that both can reach. The links of a partitioned node also return one
//! by one. As a leader it would declare the missing peer down, and redeliver that peer's messages.
//!
//! For leaderships, a relay counts as a link, because the node can serve all clients through it.
//!
//! Invariant: a node that does not report its links, such as an older version, blocks nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::lane::ShardStatus;

use crate::cluster::Cluster;
use crate::net::link::{LinkStatus, Links};
use crate::rpc::client::NodeRpc;

/// The response lists the ids of the node's responsive peers, each as a little-endian u64.
const TOPIC: &str = "links";
/// This request also asks for the relayed peers. Versions without relays ignore it.
const WITH_RELAYED: &[u8] = &[1];
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for a started node's links, which outlasts common DNS caches. Without a limit,
/// one link that stays broken would block rolling restarts and drains for ever.
pub const LINKS_WAIT: Duration = Duration::from_secs(300);
/// The longest wait for the links of a node that has not restarted. It covers a few reconnects.
const RELINK_WAIT: Duration = Duration::from_secs(30);
/// A transfer needs a newer check than this, because this node may not notice a peer's lost link.
const CHECK_AGE_MAX: Duration = Duration::from_secs(1);

/// Lets other nodes query this node's links.
pub(super) fn serve(rpc: &NodeRpc, links: Links) {
    let relays = rpc.relays.clone();
    rpc.topics.register(TOPIC, move |request: Bytes| {
        let ids = responsive(&links, &relays, &request).into_iter();
        let response = Bytes::from_iter(ids.flat_map(|id| id.0.to_le_bytes()));
        std::future::ready(Ok(response))
    });
}

fn responsive(
    links: &Links,
    relays: &watch::Receiver<BTreeMap<NodeId, NodeId>>,
    request: &[u8],
) -> BTreeSet<NodeId> {
    let direct = links.status().into_iter().filter(|it| it.is_responsive);
    let mut peers: BTreeSet<NodeId> = direct.map(|it| it.peer).collect();
    if request == WITH_RELAYED {
        peers.extend(relays.borrow().keys());
    }
    peers
}

/// Presents relayed peers as linked. Only a handshake tells the incarnation, so it may be 0.
pub(super) fn with_relayed(
    mut links: Vec<LinkStatus>,
    relays: &BTreeMap<NodeId, NodeId>,
) -> Vec<LinkStatus> {
    for link in links.iter_mut().filter(|it| relays.contains_key(&it.peer)) {
        link.connected = link.connected.or(Some(0));
        link.is_responsive = true;
    }
    links
}

/// The responsive peers of each node that has reported them.
#[derive(Debug)]
pub(super) struct LinkMap(BTreeMap<NodeId, BTreeSet<NodeId>>);

impl LinkMap {
    /// Counts only direct links.
    pub(super) async fn query(rpc: &Arc<NodeRpc>, links: &Links) -> Self {
        Self::collect(rpc, links, &[]).await
    }

    /// Counts a relayed route as a link.
    pub(super) async fn query_routes(rpc: &Arc<NodeRpc>, links: &Links) -> Self {
        Self::collect(rpc, links, WITH_RELAYED).await
    }

    /// Queries this node's responsive peers concurrently.
    async fn collect(rpc: &Arc<NodeRpc>, links: &Links, request: &'static [u8]) -> Self {
        let peers = responsive(links, &rpc.relays, request);
        let queries = peers.into_iter().map(|node| {
            let rpc = Arc::clone(rpc);
            async move {
                let query = rpc.query_node(node, TOPIC, Bytes::from_static(request));
                let response = timeout(QUERY_TIMEOUT, query).await.ok()?.ok()?;
                let (ids, _) = response.as_chunks::<8>();
                let ids = ids.iter().map(|it| NodeId(u64::from_le_bytes(*it)));
                let members: BTreeSet<NodeId> = ids.filter(|id| rpc.is_member(*id)).collect();
                Some((node, members))
            }
        });
        let reports = JoinSet::from_iter(queries).join_all().await;
        let own = (rpc.me(), responsive(links, &rpc.relays, request));
        Self(reports.into_iter().flatten().chain([own]).collect())
    }

    /// The running nodes that lack a link to `node`, or to which `node` lacks one. A node counts as
    /// running if it has reported, or if any report lists it.
    pub(super) fn unlinked_with(&self, node: NodeId) -> BTreeSet<NodeId> {
        let lacks = |from: NodeId, to: NodeId| {
            let linked = self.0.get(&from);
            linked.is_some_and(|linked| !linked.contains(&to))
        };
        let running = self.0.keys().chain(self.0.values().flatten()).copied();
        running
            .filter(|peer| *peer != node && (lacks(node, *peer) || lacks(*peer, node)))
            .collect()
    }
}

/// Withholds leaderships from each peer process until it is linked with all running nodes.
#[derive(Debug, Default)]
pub(super) struct LeaderGate {
    processes: BTreeMap<NodeId, Process>,
    checked_at: Option<Instant>,
}

#[derive(Debug)]
struct Process {
    incarnation: u64,
    /// The end of the wait, or `None` if the process may lead.
    waits_until: Option<Instant>,
    /// A wait has begun for the links that are missing now, so they cause no second one.
    has_waited: bool,
}

impl LeaderGate {
    /// Records the peers that have started. Returns true if a connected peer is waiting.
    pub(super) fn note_links(&mut self, links: &[LinkStatus], now: Instant) -> bool {
        self.processes
            .retain(|node, _| links.iter().any(|it| it.peer == *node));
        let mut is_waiting = false;
        for link in links {
            if let Some(process) = self.processes.get_mut(&link.peer) {
                // A long partition must not use up the wait that follows it.
                process.has_waited &= link.is_responsive;
            }
            let Some(incarnation) = link.connected else {
                continue;
            };
            let started = || Process {
                incarnation,
                waits_until: Some(now + LINKS_WAIT),
                has_waited: true,
            };
            let process = self.processes.entry(link.peer).or_insert_with(started);
            if process.incarnation != incarnation {
                *process = started();
            }
            process.waits_until.take_if(|until| *until <= now);
            is_waiting |= process.waits_until.is_some();
        }
        is_waiting
    }

    /// Ends the wait of the peers that have all their links, and begins one for the other peers.
    pub(super) fn check(&mut self, map: &LinkMap, now: Instant) {
        self.checked_at = Some(now);
        for (node, process) in &mut self.processes {
            if map.unlinked_with(*node).is_empty() {
                (process.waits_until, process.has_waited) = (None, false);
            } else if !std::mem::replace(&mut process.has_waited, true) {
                process.waits_until = process.waits_until.max(Some(now + RELINK_WAIT));
            }
        }
    }

    /// Whether [`Self::may_lead`] needs a new [`Self::check`] first.
    pub(super) fn is_outdated(&self, now: Instant) -> bool {
        self.checked_at.is_none_or(|at| at + CHECK_AGE_MAX <= now)
    }

    pub(super) fn may_lead(&self, node: NodeId) -> bool {
        let process = self.processes.get(&node);
        process.is_some_and(|it| it.waits_until.is_none())
    }
}

/// Whether publishes wait for the full disk of this node, which leads their shard. Any successor is
/// better then, so the [`LeaderGate`] does not apply. A disk that is only slow can wait.
pub(super) fn must_yield(led: &[ShardStatus]) -> bool {
    led.iter().any(|status| {
        status.health.is_blocked
            && status
                .replica
                .is_some_and(|me| status.health.is_impaired(me))
    })
}

impl Cluster {
    /// The running nodes with which this node is not linked in both directions.
    pub async fn unlinked_peers(&self) -> BTreeSet<NodeId> {
        let map = LinkMap::query(&self.rpc, &self.links).await;
        map.unlinked_with(self.node)
    }
}

#[cfg(test)]
mod tests {
    use warren_cluster_core::ids::{Index, ReplicaId, ShardId};
    use warren_cluster_core::lane::ShardHealth;
    use warren_cluster_core::leadership::Impediment;

    use super::*;

    fn map(reports: &[(u64, &[u64])]) -> LinkMap {
        let reports = reports.iter().map(|(node, peers)| {
            let peers = peers.iter().copied().map(NodeId);
            (NodeId(*node), peers.collect())
        });
        LinkMap(reports.collect())
    }

    fn link(peer: u64, incarnation: u64) -> LinkStatus {
        LinkStatus {
            peer: NodeId(peer),
            connected: Some(incarnation),
            is_responsive: true,
            waiting_bytes: Default::default(),
            sent_bytes: 0,
            dropped: Default::default(),
            fault: None,
        }
    }

    #[test]
    fn node_lacks_a_link_only_to_running_nodes_and_in_either_direction() {
        let unlinked = |reports: &[(u64, &[u64])]| {
            let unlinked = map(reports).unlinked_with(NodeId(1));
            Vec::from_iter(unlinked.into_iter().map(|it| it.0))
        };
        assert!(unlinked(&[(1, &[2, 3]), (2, &[1, 3]), (3, &[1, 2])]).is_empty());
        assert!(unlinked(&[(1, &[2]), (2, &[1])]).is_empty(), "3 is down");
        assert!(unlinked(&[(1, &[2, 3])]).is_empty(), "2 and 3 are older");
        assert_eq!(unlinked(&[(1, &[2]), (2, &[1, 3])]), [3]);
        assert_eq!(unlinked(&[(1, &[2, 3]), (2, &[1, 3]), (3, &[2])]), [3]);
    }

    #[test]
    fn peer_that_was_never_linked_may_lead_once_it_has_a_relay() {
        let mut gate = LeaderGate::default();
        let now = Instant::now();
        let broken = LinkStatus {
            connected: None,
            is_responsive: false,
            ..link(2, 1)
        };
        for relays in [BTreeMap::new(), BTreeMap::from([(NodeId(2), NodeId(3))])] {
            let links = with_relayed(vec![broken.clone(), link(3, 1)], &relays);
            gate.note_links(&links, now);
            gate.check(&map(&[(1, &[2, 3]), (2, &[1, 3]), (3, &[1, 2])]), now);
            assert_eq!(gate.may_lead(NodeId(2)), !relays.is_empty());
        }
    }

    #[test]
    fn leader_must_yield_only_if_its_own_disk_blocks_publishes() {
        let replica = |node| ReplicaId::new(NodeId(node), 1);
        let status = |impaired, is_blocked| ShardStatus {
            shard: ShardId(1),
            replica: Some(replica(1)),
            leader: None,
            health: ShardHealth {
                impediments: vec![(replica(impaired), Impediment::SlowDisk)],
                is_blocked,
                ..ShardHealth::default()
            },
            matched: Vec::new(),
            applied: Default::default(),
            committed: Index(0),
            last: Default::default(),
            members: Default::default(),
        };
        assert!(must_yield(&[status(2, true), status(1, true)]));
        assert!(!must_yield(&[status(2, true), status(1, false)]));
    }

    #[test]
    fn peer_waits_for_all_its_links_after_a_partition_of_any_length() {
        let (mut gate, mut now, peer) = (LeaderGate::default(), Instant::now(), NodeId(2));
        let links = [link(2, 1), link(3, 1)];
        let partly_healed = map(&[(1, &[2, 3]), (2, &[1, 3]), (3, &[1])]);
        gate.note_links(&links, now);
        gate.check(&map(&[(1, &[2, 3])]), now);
        assert!(gate.may_lead(peer) && !gate.is_outdated(now));
        assert!(gate.is_outdated(now + CHECK_AGE_MAX));

        // This node's own link survives the first partition, but not the second one.
        for is_responsive in [true, false] {
            let mut during = links.clone();
            during[0].is_responsive = is_responsive;
            gate.note_links(&during, now);
            now += LINKS_WAIT;
            for may_lead in [false, true] {
                gate.note_links(&links, now);
                gate.check(&partly_healed, now);
                assert_eq!(gate.may_lead(peer), may_lead);
                now += RELINK_WAIT;
            }
        }
    }

    #[test]
    fn restarted_peer_may_lead_once_it_has_all_links_or_has_waited_too_long() {
        let (mut gate, now, peer) = (LeaderGate::default(), Instant::now(), NodeId(2));
        let complete = map(&[(1, &[2, 3]), (2, &[1, 3]), (3, &[1, 2])]);
        let broken = map(&[(1, &[2, 3]), (2, &[1]), (3, &[1])]);
        assert!(gate.note_links(&[link(2, 1), link(3, 1)], now));
        assert!(!gate.may_lead(peer));
        gate.check(&complete, now);
        assert!(gate.may_lead(peer));
        assert!(!gate.note_links(&[link(2, 1), link(3, 1)], now));

        let restarted = [link(2, 2), link(3, 1)];
        assert!(gate.note_links(&restarted, now));
        gate.check(&broken, now);
        assert!(gate.note_links(&restarted, now + RELINK_WAIT));
        assert!(!gate.may_lead(peer));
        assert!(
            gate.may_lead(NodeId(3)),
            "only a restarted node waits longer"
        );
        assert!(!gate.note_links(&restarted, now + LINKS_WAIT));
        assert!(gate.may_lead(peer));
    }
}
