//! Everything that this node knows about the other nodes, in one record per peer.
//!
//! This layer lies between the links and the rest of the lane, which sees a relayed peer as
//! connected, and a change of route as a reconnection (rule 15).
//!
//! Invariants:
//! - All times here are from one clock, which skips this node's pauses. A pause of this node
//!   is therefore never taken for a peer's silence.
//! - That clock never runs faster than real time, so a peer that is declared down has no lease
//!   (rule 8).

mod disks;
mod distance;
mod flow;
mod history;
mod packets;
mod path;
mod posts;
mod routes;
#[cfg(test)]
mod tests;
mod verdicts;

use std::collections::{BTreeMap, BTreeSet};

use self::distance::Distance;
use self::flow::Flow;
use self::history::History;
use self::packets::Stamps;
pub(super) use self::packets::{Arrival, Delivery};
use self::path::Path;
use self::posts::PostCounts;
pub(super) use self::routes::RouteChange;
use self::verdicts::Verdicts;
use crate::ids::{Incarnation, Instant, NodeId};
use crate::peer_message::packet::Stamp;
use crate::peer_message::{DiskReport, Envelope, TrafficClass};
use crate::status::PeerStatus;
use crate::timing::{DECLARE_DOWN_MILLIS, EVIDENCE_MILLIS, LINK_SILENCE_MILLIS, SUSPECT_MILLIS};

/// The connections that carry work.
const WORK_CLASSES: [TrafficClass; 2] = [TrafficClass::Data, TrafficClass::Effects];

pub(super) struct Peers {
    me: NodeId,
    /// The time for which this node has been running, at the current step.
    now: Instant,
    /// The real time of that step.
    stepped_at: Option<Instant>,
    all: BTreeMap<NodeId, Peer>,
    /// The nodes to which this node can send, directly or through a relay.
    connected: BTreeSet<NodeId>,
    verdicts: Verdicts,
    /// The number of peers with a full disk.
    full_disks: usize,
    own_disk_full_at: Option<Instant>,
    had_distant_peer: bool,

    /// The stamp of the newest route to any peer.
    stamp: Stamp,
    /// All nodes can read large probes.
    pub(super) pads_probes: bool,
    needs_review: bool,
    changes: Vec<(NodeId, RouteChange)>,
    have_relays_changed: bool,
    /// This step's signals and forwarded packets, which take direct links.
    outbox: Vec<Envelope>,
    lost_posts: u64,
}

#[derive(Default)]
struct Peer {
    /// When its last packet arrived on any route, or when it was connected.
    heard_at: Instant,
    /// When its last route ended. A node that was never connected is absent since the start.
    disconnected_at: Instant,
    incarnation: Option<Incarnation>,
    path: Path,
    /// The work on the current route, in the order of `WORK_CLASSES`.
    flows: [Flow; 2],
    stamps: Stamps,
    posts: PostCounts,
    distance: Distance,
    /// It is `None` until the peer's first report about other nodes.
    history: Option<History>,
    disk: Option<DiskReport>,
    disk_full_at: Option<Instant>,
}

impl Peer {
    /// Whether the peer has sent nothing for this long, or has had no route for this long.
    fn is_absent_for(&self, millis: u64, now: Instant) -> bool {
        let since = match self.path.is_reachable() {
            true => self.heard_at,
            false => self.heard_at.min(self.disconnected_at),
        };
        since.plus_millis(millis) <= now
    }

    /// The connection of the current route whose work is overdue.
    fn overdue_class(&self, now: Instant) -> Option<TrafficClass> {
        let overdue = self.flows.iter().position(|it| it.is_overdue(now));
        overdue
            .map(|at| WORK_CLASSES[at])
            .filter(|_| !crate::broken!("overdue_work_ignored"))
    }
}

fn is_within(millis: u64, since: Option<Instant>, now: Instant) -> bool {
    since.is_some_and(|since| now < since.plus_millis(millis))
}

impl Peers {
    pub(super) fn new(me: NodeId, incarnation: Incarnation) -> Self {
        Self {
            me,
            now: Instant(0),
            stepped_at: None,
            all: BTreeMap::new(),
            connected: BTreeSet::new(),
            verdicts: Verdicts::new(incarnation),
            full_disks: 0,
            own_disk_full_at: None,
            had_distant_peer: false,
            stamp: Stamp {
                incarnation,
                epoch: 0,
            },
            pads_probes: false,
            needs_review: false,
            changes: Vec::new(),
            have_relays_changed: false,
            outbox: Vec::new(),
            lost_posts: 0,
        }
    }

    /// Begins a step.
    #[inline]
    pub(super) fn advance(&mut self, real: Instant) {
        self.now = self.time_at(real);
        self.stepped_at = Some(real);
    }

    /// A lane with a peer steps at every heartbeat, so the rest of a longer gap was a pause.
    #[inline]
    fn time_at(&self, real: Instant) -> Instant {
        let elapsed = self.stepped_at.map_or(0, |at| real.micros_since(at));
        let running = match self.connected.is_empty() {
            true => elapsed,
            false => elapsed.min(1000 * LINK_SILENCE_MILLIS),
        };
        Instant(self.now.0 + running)
    }

    fn peer(&mut self, node: NodeId) -> &mut Peer {
        self.all.entry(node).or_insert_with(|| Peer {
            stamps: Stamps::new(self.stamp),
            ..Peer::default()
        })
    }

    fn nodes_where(&self, is_wanted: impl Fn(&Peer) -> bool) -> Vec<NodeId> {
        let peers = self.all.iter().filter(|(_, peer)| is_wanted(peer));
        peers.map(|(node, _)| *node).collect()
    }

    /// Keeps a record of each member and each node in contact, and requests a review of the routes.
    pub(super) fn tick(&mut self, members: &BTreeSet<NodeId>) {
        let (me, now) = (self.me, self.now);
        self.all.retain(|node, peer| {
            peer.path.is_reachable()
                || peer.disk.is_some()
                || members.contains(node)
                || now < peer.heard_at.plus_millis(EVIDENCE_MILLIS)
        });
        for node in members.iter().filter(|it| **it != me) {
            self.peer(*node);
        }
        self.needs_review = true;
    }

    #[inline]
    pub(super) fn connected(&self) -> &BTreeSet<NodeId> {
        &self.connected
    }

    #[inline]
    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        self.connected.contains(&node)
    }

    /// Whether no other node is connected.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.connected.is_empty()
    }

    fn is_absent_for(&self, node: NodeId, millis: u64, now: Instant) -> bool {
        match self.all.get(&node) {
            Some(peer) => peer.is_absent_for(millis, now),
            None => Instant(0).plus_millis(millis) <= now,
        }
    }

    /// Whether the node is connected and not suspected.
    pub(super) fn is_responsive(&self, node: NodeId) -> bool {
        self.is_connected(node) && !self.is_suspected(node)
    }

    /// Whether the node is responsive, and its route has no backlog of a second or so.
    pub(super) fn delivers(&self, node: NodeId) -> bool {
        let is_prompt = |peer: &Peer| peer.flows.iter().all(|it| !it.has_backlog(self.now));
        self.is_responsive(node) && self.all.get(&node).is_some_and(is_prompt)
    }

    /// The bytes of large messages that the route to a node can take without a long queue.
    pub(super) fn data_credit(&self, node: NodeId) -> u64 {
        let peer = self.all.get(&node);
        peer.map_or(u64::MAX, |it| it.flows[0].credit(self.now))
    }

    fn is_suspected(&self, node: NodeId) -> bool {
        self.is_absent_for(node, SUSPECT_MILLIS, self.now)
    }

    pub(super) fn is_down(&self, node: NodeId) -> bool {
        self.is_absent_for(node, DECLARE_DOWN_MILLIS, self.now)
    }

    /// Like [`Self::is_down`], at a real time between two steps.
    pub(super) fn is_down_at(&self, node: NodeId, real: Instant) -> bool {
        self.is_absent_for(node, DECLARE_DOWN_MILLIS, self.time_at(real))
    }

    /// The unconnected nodes whose reports of their disks and clocks are outdated. Such a report
    /// either precedes the connection, or was in flight when its node died.
    pub(super) fn unheard(&self) -> Vec<NodeId> {
        self.nodes_where(|peer| {
            !peer.path.is_reachable() && peer.heard_at.plus_millis(DECLARE_DOWN_MILLIS) <= self.now
        })
    }

    /// The snapshot that readiness, safe stops and health read, at a real time between two steps.
    pub(super) fn status(&self, real: Instant) -> PeerStatus {
        let connected = self.connected.iter().copied();
        let reached = BTreeSet::from_iter(connected.filter(|it| !self.is_down_at(*it, real)));
        let is_direct = |node: &NodeId| {
            let path = self.all.get(node).map(|it| &it.path);
            path.is_some_and(|it| it.via.is_none() && !it.is_on_trial(self.now))
                && !self.doubts_link(*node)
        };
        PeerStatus {
            direct: reached.iter().copied().filter(is_direct).collect(),
            reached,
            full: self.recently_full().collect(),
            suspected: self.verdicts.failing_peers().collect(),
            unsteady: self.verdicts.unsteady().clone(),
            is_stopping: self.report().is_stopping,
        }
    }
}
