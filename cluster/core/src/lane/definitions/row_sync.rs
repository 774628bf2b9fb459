//! Exchanges unlogged rows and applied definitions versions between nodes. The responses to
//! changes wait for those versions (`row_sync/responses.rs`).
//!
//! Invariants:
//! - A response waits only for its own entry. A node therefore reports its version immediately only
//!   to the senders of the entries that it has applied, and to the others with a heartbeat.
//! - Changes that no response waits for are batched and sent by the next tick.
//! - Data from a fenced incarnation is ignored.
//! - Each node sends to every peer at least twice per second, so a paused node can be told from an
//!   idle one.

mod responses;

use std::collections::{BTreeMap, VecDeque};

use super::Definitions;
use super::lease::DefinitionsLease;
use super::local_rows::receiver::RowReceiver;
use super::local_rows::sender::RowSender;
use crate::consensus::Members;
use crate::ids::{Incarnation, Instant, NodeId, Now, Seq, ShardId};
use crate::inbox::Outputs;
use crate::lane::{DEFINITIONS, LOCAL_ROWS, Lane, leases};
use crate::machine::Machine;
use crate::peer_message::{Mail, PeerMessage, RowChunk};
use crate::rows::{Change, Committed, Propagated, Rows, Version};
use crate::timing::KEEPALIVE_MILLIS;

/// The position of the held responses to changes of unlogged rows that must reach all routing nodes
/// ([`crate::rows::WaitFor::Routers`]). It follows the positions of `Lane::rows`.
pub(crate) const LOCAL_ROUTES: usize = 2;

/// Tracks which rows the other nodes have, and holds the responses that wait for them.
pub(crate) struct RowSync<T> {
    /// The incarnation to which this node's unlogged rows belong.
    incarnation: Incarnation,
    last_feed_id: u64,
    peers: BTreeMap<NodeId, Peer>,
    /// This node's copies of the other nodes' unlogged rows.
    mirrors: BTreeMap<NodeId, RowReceiver>,
    /// The version of the definitions that each node has reported as applied.
    peer_versions: BTreeMap<NodeId, Version>,
    /// The newest fenced incarnation of each node.
    fences: BTreeMap<NodeId, Incarnation>,
    /// The responses that wait for other nodes, in the order of `WAIT_MILLIS_MAX`.
    held: [VecDeque<HeldResponse<T>>; 3],
    /// Nodes that caused a timeout. Responses ignore each until it has this version of the unlogged
    /// rows.
    late: BTreeMap<NodeId, Version>,
    /// Changes of unlogged rows up to this version are sent immediately. Later ones wait for the
    /// next tick.
    urgent_version: Version,
    /// The version of the definitions that this node has reported as applied.
    announced_version: Version,
    /// That version at the last tick, which has sent it to all peers.
    ticked_version: Version,
    propagated: Propagated,
    /// The next version of the definitions to count as propagated, and when this node had it.
    propagating: (Version, Instant),
}

/// A node that is reachable directly or through a relay.
struct Peer {
    feed: RowSender,
    /// When this node last sent the peer a keepalive.
    keepalive_at: Instant,
    /// The newest version of the definitions that this node has sent to the peer without a delay.
    reported_version: Version,
    /// The version of the definitions that the peer had at its last request. It may be waiting
    /// until this node has that version too.
    awaited_version: Version,
}

/// A transaction's result, and the version of the rows after its entry.
pub(crate) struct Response<T> {
    pub(crate) ticket: T,
    pub(crate) committed: Option<Committed>,
    pub(crate) version: Version,
}

struct HeldResponse<T> {
    version: Version,
    ticket: T,
    committed: Committed,
    until: Instant,
}

/// The facts that determine which other nodes may be routing messages.
#[derive(Clone, Copy)]
struct Routers<'a> {
    me: NodeId,
    /// The members of shard 0.
    members: &'a Members,
    lease: &'a DefinitionsLease,
    now: Instant,
}

/// The state of the other nodes.
impl<T> RowSync<T> {
    pub(crate) fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            // An acknowledgement names only its feed. One for an earlier process must not match,
            // or a lost snapshot would never be sent again.
            last_feed_id: incarnation.0.wrapping_shl(32),
            peers: BTreeMap::new(),
            mirrors: BTreeMap::new(),
            peer_versions: BTreeMap::new(),
            fences: BTreeMap::new(),
            held: Default::default(),
            late: BTreeMap::new(),
            urgent_version: Version(0),
            announced_version: Version(0),
            ticked_version: Version(0),
            propagated: Propagated::default(),
            propagating: (Version(0), Instant(0)),
        }
    }

    /// The version of the definitions that this node routes with.
    pub(crate) fn announced_version(&self) -> Version {
        self.announced_version
    }

    /// The version of the definitions that another node has reported as applied.
    pub(crate) fn version_of(&self, node: NodeId) -> Version {
        self.peer_versions.get(&node).copied().unwrap_or_default()
    }

    /// The version of this node's copy of a node's unlogged rows, or `None` if that node is
    /// unreachable.
    fn mirrored_version(&self, node: NodeId) -> Option<Version> {
        let is_reachable = self.peers.contains_key(&node);
        is_reachable.then(|| self.copied_version(node))
    }

    /// The version of this node's copy of a node's unlogged rows, or 0 if it has no copy.
    pub(crate) fn copied_version(&self, node: NodeId) -> Version {
        self.mirrors
            .get(&node)
            .map_or(Version(0), RowReceiver::version)
    }

    fn has_exchanged_rows_with(&self, node: NodeId) -> bool {
        let has_our_rows = |peer: &Peer| peer.feed.acked_version() > Version(0);
        self.version_of(node) > Version(0)
            && self.peers.get(&node).is_some_and(has_our_rows)
            && self
                .mirrors
                .get(&node)
                .is_some_and(RowReceiver::is_complete)
    }

    fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        let mirror = self.mirrors.get(&node)?;
        (self.peers.contains_key(&node) && mirror.is_complete()).then(|| mirror.incarnation())
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        if self.mirrors.values().any(RowReceiver::is_replacing) {
            return Some(Instant(0));
        }
        let first = self.held.iter().filter_map(VecDeque::front);
        first.map(|held| held.until).min()
    }
}

/// Sending and receiving unlogged rows. `keepalive` is the result of `Lane::keepalive`.
impl<T> RowSync<T> {
    /// Starts a new feed to a node, with a snapshot of this node's `rows`.
    fn start_feed(&mut self, node: NodeId, rows: &Rows, now: Instant) {
        self.last_feed_id += 1;
        let peer = Peer {
            feed: RowSender::new(self.last_feed_id, rows),
            keepalive_at: now,
            reported_version: self.announced_version,
            awaited_version: Version(0),
        };
        self.late.remove(&node);
        self.peers.insert(node, peer);
        if let Some(mirror) = self.mirrors.get_mut(&node) {
            mirror.repeat_ack();
        }
    }

    pub(crate) fn disconnected(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Queues changes of this node's unlogged rows for all peers. `rows` already include them.
    pub(crate) fn queue_changes(&mut self, changes: &[Change], rows: &Rows) {
        for peer in self.peers.values_mut() {
            peer.feed.queue_changes(changes, rows);
        }
    }

    /// Sends the `keepalive` to the peers that wait for this node's version and do not know it.
    fn report_version(
        &mut self,
        keepalive: &PeerMessage,
        waits: impl Fn(NodeId) -> bool,
        mail: &mut Mail,
    ) {
        for (node, peer) in &mut self.peers {
            let waits = || peer.reported_version < peer.awaited_version || waits(*node);
            if peer.reported_version < self.announced_version && waits() {
                peer.reported_version = self.announced_version;
                mail.send(*node, ShardId::LOCAL_DEFINITIONS, keepalive);
            }
        }
    }

    /// Sends the urgent changes to each peer.
    fn send_changes(&mut self, now: Instant, mail: &mut Mail) {
        for (node, peer) in &mut self.peers {
            let send = sender_to(*node, mail);
            peer.feed
                .send(self.urgent_version, self.incarnation, now, send);
        }
    }

    /// Passes the next part of each received snapshot to the driver, and acknowledges chunks.
    fn advance_mirrors<E>(&mut self, mail: &mut Mail, outputs: &mut Outputs<E, T>) {
        for (node, mirror) in &mut self.mirrors {
            emit_local_changes(mirror.advance(), outputs);
            if let Some(ack) = mirror.take_ack() {
                mail.send(*node, ShardId::LOCAL_DEFINITIONS, &ack);
            }
        }
    }

    /// Sends keepalives, and resends unacknowledged chunks. `host_announcement` accompanies each
    /// keepalive, and identifies the process that has this node's unlogged queues.
    fn tick(
        &mut self,
        keepalive: &PeerMessage,
        host_announcement: Option<(ShardId, &PeerMessage)>,
        now: Instant,
        mail: &mut Mail,
    ) {
        for (node, peer) in &mut self.peers {
            if peer.keepalive_at.plus_millis(KEEPALIVE_MILLIS) <= now {
                peer.keepalive_at = now;
                mail.send_with_idle_heartbeat(*node, ShardId::LOCAL_DEFINITIONS, keepalive);
                if let Some((shard, announcement)) = host_announcement {
                    mail.send_with_idle_heartbeat(*node, shard, announcement);
                }
            }
            if peer.reported_version.max(self.ticked_version) < self.announced_version {
                mail.send_with_heartbeat(*node, ShardId::LOCAL_DEFINITIONS, keepalive);
            }
            peer.feed
                .resend_if_due(self.incarnation, now, sender_to(*node, mail));
        }
        self.ticked_version = self.announced_version;
    }

    fn receive_chunk<E>(&mut self, from: NodeId, chunk: &RowChunk, outputs: &mut Outputs<E, T>) {
        if self
            .fences
            .get(&from)
            .is_some_and(|it| *it >= chunk.incarnation)
        {
            return;
        }
        let mirror = self.mirrors.entry(from);
        let mirror = mirror.or_insert_with(|| RowReceiver::new(from));
        let mut changes = Vec::new();
        if let Err(malformed) = mirror.handle_chunk(chunk, &mut changes) {
            outputs.malformed.push((from, malformed));
        }
        emit_local_changes(changes, outputs);
    }

    fn receive_ack(
        &mut self,
        from: NodeId,
        feed_id: u64,
        ack: (Seq, Version, bool),
        now: Instant,
        mail: &mut Mail,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        peer.feed
            .acked((self.incarnation, feed_id), ack, now, sender_to(from, mail));
        if self
            .late
            .get(&from)
            .is_some_and(|late| peer.feed.acked_version() >= *late)
        {
            self.late.remove(&from);
        }
    }

    /// Deletes a node's rows of all incarnations up to this one (rule 16).
    pub(crate) fn fence<E>(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        outputs: &mut Outputs<E, T>,
    ) {
        let fence = self.fences.entry(node).or_default();
        *fence = incarnation.max(*fence);
        if let Some(mirror) = self.mirrors.get_mut(&node) {
            let mut changes = Vec::new();
            mirror.forget(incarnation, &mut changes);
            emit_local_changes(changes, outputs);
        }
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Whether this node and another one have exchanged complete snapshots of their rows.
    #[must_use]
    pub fn has_exchanged_rows_with(&self, node: NodeId) -> bool {
        self.row_sync.has_exchanged_rows_with(node)
    }

    /// The incarnation that a reachable node has reported.
    #[must_use]
    pub fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        self.row_sync.incarnation_of(node)
    }

    /// Handles a message that concerns a whole node. Such messages are addressed to the shard of
    /// unlogged rows. `at` is the time of arrival.
    pub(crate) fn receive_node_message(
        &mut self,
        (from, at): (NodeId, Instant),
        message: PeerMessage,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        match message {
            PeerMessage::Rows(chunk) => self.row_sync.receive_chunk(from, &chunk, outputs),
            PeerMessage::RowsAck {
                feed_id,
                received,
                version,
                resend,
            } => {
                let (ack, mail) = ((received, version, resend), &mut self.shards.store.mail);
                self.row_sync
                    .receive_ack(from, feed_id, ack, now.mono, mail);
            }
            PeerMessage::Keepalive { version, shown } => {
                self.clock.note_reading(from, shown, at);
                // The sender need not be a peer yet, because its link can connect before ours.
                self.row_sync.peer_versions.insert(from, version);
            }
            PeerMessage::LeaseRequest { stamp, known } => {
                Definitions::of(self).respond_to_request(from, stamp, known, now.mono);
            }
            PeerMessage::DefinitionsLease { stamp, version, .. } => {
                if let Some(sent) = leases::sent_at(stamp) {
                    self.receive_renewal_response(from, sent, now.mono);
                } else {
                    self.row_fetches.receive_response(from, stamp, version);
                    self.row_catch_up.receive_response(from, stamp, version);
                }
            }
            PeerMessage::Steadiness(report) => self.peers.receive_report(from, report),
            PeerMessage::Post { bytes } => {
                self.peers.note_received_post(from);
                outputs.posts.push((from, bytes));
            }
            // These are never addressed to the shard of unlogged rows.
            PeerMessage::Raft(_)
            | PeerMessage::Propose { .. }
            | PeerMessage::Opened { .. }
            | PeerMessage::Outcome { .. }
            | PeerMessage::CommitOffer(_)
            | PeerMessage::Resend { .. }
            | PeerMessage::Closed { .. }
            | PeerMessage::Leader { .. }
            | PeerMessage::Transfer(_)
            | PeerMessage::Disk(_)
            | PeerMessage::Handover { .. }
            | PeerMessage::Client { .. } => {}
        }
    }
}

impl<M: Machine, T: Copy> Definitions<'_, M, T> {
    /// The message that shows that this node is alive. It reports the applied definitions and the
    /// clocks.
    pub(crate) fn keepalive(&self) -> PeerMessage {
        PeerMessage::Keepalive {
            version: self.row_sync.announced_version,
            shown: self.clock.raw(),
        }
    }

    /// Sends this step's changes to other nodes, and releases the responses and fetches that no
    /// longer need to wait.
    pub(crate) fn sync_rows(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) {
        let version = self.shards.rows[DEFINITIONS].machine().version();
        let local_version = self.shards.rows[LOCAL_ROWS].machine().version();
        for (shard, changes) in &outputs.changes {
            if *shard == ShardId::DEFINITIONS {
                self.note_row_gaps(changes, now);
            }
        }
        // The version can be announced now, because the driver applies the changes of a step before
        // it sends the mail.
        let is_new = version > self.row_sync.announced_version;
        self.row_sync.announced_version = version;
        let senders = std::mem::take(&mut self.shards.rows[DEFINITIONS].applied_senders);
        if is_new || !senders.is_empty() {
            let waits = |node| senders.contains(&node);
            let (keepalive, mail) = (self.keepalive(), &mut self.shards.store.mail);
            self.row_sync.report_version(&keepalive, waits, mail);
        }
        let (row_sync, mail) = (&mut self.row_sync, &mut self.shards.store.mail);
        row_sync.send_changes(now.mono, mail);
        row_sync.advance_mirrors(mail, outputs);
        let routers = Routers {
            me: self.shards.options.node,
            members: self.shards.rows[DEFINITIONS].consensus().members(),
            lease: self.definitions_lease,
            now: now.mono,
        };
        row_sync.release(local_version, routers, &mut outputs.committed);
        let needs_leader = row_sync.version_needing_leader(routers);
        let mirrored = |node| row_sync.mirrored_version(node);
        self.row_fetches
            .release(now.mono, mirrored, &mut outputs.caught_up);
        if let Some(version) = needs_leader {
            self.query_lease_holders(version, now.mono);
        }
        self.catch_up_rows(now);
        self.row_fetches
            .send_requests(version, &mut self.shards.store.mail);
    }

    /// Sends keepalives, repeats unanswered requests, and makes all queued changes urgent.
    pub(crate) fn tick_rows(&mut self, now: Instant) {
        let keepalive = self.keepalive();
        self.row_fetches.tick();
        self.request_awaited_rows();
        self.row_sync.urgent_version = self.shards.rows[LOCAL_ROWS].machine().version();
        let unlogged = &self.shards.queues[0];
        let announcement = unlogged.leader_announcement();
        let announcement = announcement.as_ref().map(|it| (unlogged.shard(), it));
        self.row_sync
            .tick(&keepalive, announcement, now, &mut self.shards.store.mail);
        self.row_sync.track_propagation(Routers {
            me: self.shards.options.node,
            members: self.shards.rows[DEFINITIONS].consensus().members(),
            lease: self.definitions_lease,
            now,
        });
    }

    /// Responds to another node's fetch of the unlogged rows, or to its lease renewal. `known` is
    /// that node's version of the definitions.
    fn respond_to_request(&mut self, from: NodeId, stamp: u64, known: Version, now: Instant) {
        let version = self.shards.rows[LOCAL_ROWS].machine().version();
        if leases::sent_at(stamp).is_none() {
            self.row_sync.urgent_version = version;
            self.definitions_lease.note_catch_up(from, now);
            if let Some(peer) = self.row_sync.peers.get_mut(&from) {
                peer.awaited_version = known;
            }
        }
        let response = PeerMessage::DefinitionsLease {
            stamp,
            version,
            nodes: Vec::new(),
        };
        let keepalive = self.keepalive();
        let mail = &mut self.shards.store.mail;
        mail.send(from, ShardId::LOCAL_DEFINITIONS, &response);
        // A keepalive follows the response, so that the requester's round trip bounds the delay of
        // its clock reading.
        mail.send(from, ShardId::LOCAL_DEFINITIONS, &keepalive);
    }

    /// Starts to send this node's unlogged rows to a node, beginning with a snapshot.
    pub(crate) fn start_row_feed(&mut self, node: NodeId, now: Instant) {
        self.row_sync
            .start_feed(node, self.shards.rows[LOCAL_ROWS].machine(), now);
        let keepalive = self.keepalive();
        self.shards
            .store
            .mail
            .send(node, ShardId::LOCAL_DEFINITIONS, &keepalive);
    }

    /// Sends this node's unlogged rows again under a new incarnation, after it was fenced.
    pub(crate) fn begin_incarnation(&mut self, incarnation: Incarnation, now: Instant) {
        let nodes: Vec<_> = self.row_sync.peers.keys().copied().collect();
        self.row_sync.incarnation = incarnation.max(self.row_sync.incarnation);
        for node in nodes {
            self.start_row_feed(node, now);
        }
    }
}

/// Returns a function that sends messages about unlogged rows to a node.
fn sender_to(node: NodeId, mail: &mut Mail) -> impl FnMut(&PeerMessage) {
    move |message| mail.send(node, ShardId::LOCAL_DEFINITIONS, message)
}

fn emit_local_changes<E, T>(changes: Vec<Change>, outputs: &mut Outputs<E, T>) {
    if !changes.is_empty() {
        outputs.changes.push((ShardId::LOCAL_DEFINITIONS, changes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgement_for_an_earlier_process_is_ignored() {
        let (node, now, rows) = (NodeId(2), Instant(0), Rows::beginning_at(Version(5)));
        let [earlier, mut current] = [1, 2].map(|incarnation| {
            let mut sync = RowSync::<()>::new(Incarnation(incarnation));
            sync.start_feed(node, &rows, now);
            sync
        });
        let feed = &mut current.peers.get_mut(&node).expect("is a peer").feed;
        feed.acked(
            (Incarnation(2), earlier.last_feed_id),
            (Seq(1), Version(5), false),
            now,
            |_| {},
        );
        assert_eq!(feed.acked_version(), Version(0));
    }
}
