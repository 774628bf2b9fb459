//! Exchanges unlogged rows and applied definitions versions between nodes, and delays the response
//! to a change until the other nodes have it (rule 10).
//!
//! Invariants:
//! - A response waits for every node that may still route without the change, however that node is
//!   connected. The wait is bounded. For replicated definitions, no node routes without the change
//!   after that bound.
//! - A node that caused such a timeout for unlogged rows is not waited for again until it has
//!   caught up.
//! - Changes that no response waits for are batched and sent by the next tick.
//! - Data from a fenced incarnation is ignored.
//! - Each node sends to every peer at least twice per second, so a paused node can be told from an
//!   idle one.

use std::collections::{BTreeMap, VecDeque};

use super::definitions_lease::DefinitionsLease;
use super::local_rows::receiver::RowReceiver;
use super::local_rows::sender::RowSender;
use super::{Lane, leases};
use crate::consensus::Members;
use crate::ids::{Incarnation, Instant, NodeId, Now, ShardId};
use crate::inbox::Outputs;
use crate::machine::Machine;
use crate::peer_message::PeerMessage;
use crate::rows::{Change, Committed, Version};
use crate::timing::{OUTDATED_MILLIS, WORD_MILLIS};

/// How long an answer waits for other nodes to have what it is about: enough to find a way around
/// a broken link, which unlogged rows may need.
const WAIT_MILLIS_MAX: [u64; 2] = [OUTDATED_MILLIS, 2_500];
/// A step that comes so much later than it was wanted: it was this node that stood still.
const PAUSE_MILLIS: u64 = 1_000;

/// The definitions and the unlogged rows, in the order of `Lane::rows`.
type Versions = [Version; 2];

pub(super) struct RowSync<T> {
    /// In which this node has its unlogged rows.
    incarnation: Incarnation,
    last_feed_id: u64,
    peers: BTreeMap<NodeId, Peer>,
    mirrors: BTreeMap<NodeId, RowReceiver>,
    /// The definitions that each node acts on, as far as it has said.
    known: BTreeMap<NodeId, Version>,
    /// The newest incarnation of each node that was fenced.
    fences: BTreeMap<NodeId, Incarnation>,
    /// In the order of `Lane::rows`.
    held: [VecDeque<HeldResponse<T>>; 2],
    /// Those that are not waited for before they have so much of the unlogged rows.
    late: BTreeMap<NodeId, Version>,
    /// The unlogged rows up to here are told at once: an answer waited for them, or a tick came.
    hurry: Version,
    /// The definitions that others were told this node has.
    told: Version,
    /// When there was a tick last.
    ticked: Instant,
}

/// A node that there is a way to.
struct Peer {
    feed: RowSender,
    /// When it last said something, and was last told that this node is there.
    heard: Instant,
    beat: Instant,
}

struct HeldResponse<T> {
    version: Version,
    ticket: T,
    committed: Committed,
    until: Instant,
}

/// Who may route, as far as is known.
#[derive(Clone, Copy)]
struct Others<'a> {
    me: NodeId,
    /// Of the definitions.
    members: &'a Members,
    lease: &'a DefinitionsLease,
    now: Instant,
}

impl<T> RowSync<T> {
    pub(super) fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            last_feed_id: 0,
            peers: BTreeMap::new(),
            mirrors: BTreeMap::new(),
            known: BTreeMap::new(),
            fences: BTreeMap::new(),
            held: Default::default(),
            late: BTreeMap::new(),
            hurry: Version(0),
            told: Version(0),
            ticked: Instant(0),
        }
    }

    /// When a node that there is a way to last said something.
    pub(super) fn heard(&self, node: NodeId) -> Option<Instant> {
        self.peers.get(&node).map(|peer| peer.heard)
    }

    pub(super) fn hear(&mut self, node: NodeId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.heard = now;
        }
    }

    /// Whether an answer waits.
    pub(super) fn is_busy(&self) -> bool {
        self.held.iter().any(|held| !held.is_empty())
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        if self.mirrors.values().any(RowReceiver::is_replacing) {
            return Some(Instant(0));
        }
        let first = self.held.iter().filter_map(VecDeque::front);
        first.map(|held| held.until).min()
    }

    /// The definitions that this node acts on.
    pub(super) fn told(&self) -> Version {
        self.told
    }

    /// The definitions that another node acts on, as far as it has said.
    pub(super) fn known(&self, node: NodeId) -> Version {
        self.known.get(&node).copied().unwrap_or_default()
    }

    /// Nodes that may route without these definitions.
    fn lack_definitions(
        &self,
        version: Version,
        others: Others<'_>,
    ) -> impl Iterator<Item = NodeId> {
        let nodes = others.members.nodes().chain(others.lease.others());
        let nodes = nodes.filter(move |node| *node != others.me);
        nodes.filter(move |node| {
            self.known(*node) < version && others.lease.may_lack(*node, version)
        })
    }

    /// Nodes that may route without this node's unlogged rows up to `version`.
    fn lack_unlogged(&self, version: Version, others: Others<'_>) -> impl Iterator<Item = NodeId> {
        let Others { me, lease, now, .. } = others;
        let lacks = move |(node, peer): (&NodeId, &Peer)| {
            let lacks = peer.feed.got() < version && !lease.is_stale(*node, now);
            lacks.then_some(*node)
        };
        // What there is no way to may be told by others yet.
        let apart = lease.others().filter(move |node| {
            *node != me && !self.peers.contains_key(node) && lease.may_route(*node, now)
        });
        let nodes = self.peers.iter().filter_map(lacks).chain(apart);
        nodes.filter(move |node| !self.late.contains_key(node))
    }

    /// Whether no node routes without this version of the rows.
    fn is_everywhere(&self, at: usize, version: Version, others: Others<'_>) -> bool {
        if at == 0 {
            let knows_all = others.lease.knows_all(version, others.now);
            knows_all && self.lack_definitions(version, others).next().is_none()
        } else {
            self.lack_unlogged(version, others).next().is_none()
        }
    }

    fn release(
        &mut self,
        versions: Versions,
        others: Others<'_>,
        out: &mut Vec<(T, Option<Committed>)>,
    ) {
        for at in 0..self.held.len() {
            while let Some(held) = self.held[at].front() {
                let version = held.version;
                if !self.is_everywhere(at, version, others) {
                    if held.until > others.now {
                        break;
                    }
                    if at == 1 {
                        let late: Vec<_> = self.lack_unlogged(version, others).collect();
                        self.late
                            .extend(late.into_iter().map(|it| (it, versions[1])));
                    }
                }
                if let Some(held) = self.held[at].pop_front() {
                    out.push((held.ticket, Some(held.committed)));
                }
            }
        }
    }

    /// The definitions that an answer waits for a node to have that will not say so: only the
    /// leader can tell whether it still routes.
    fn wants_word(&self, others: Others<'_>) -> Option<Version> {
        let version = self.held[0].back()?.version;
        if !others.lease.knows_all(version, others.now) {
            return Some(version);
        }
        let is_silent =
            |node| !self.peers.contains_key(&node) || others.lease.is_stale(node, others.now);
        // Under load, a live node nearly always lacks the newest version too.
        let mut lacking = self.lack_definitions(version, others);
        lacking.any(is_silent).then_some(version)
    }

    fn has_unlogged(&mut self, node: NodeId) {
        let got = self.peers.get(&node).map(|peer| peer.feed.got());
        if let Some(late) = self.late.get(&node)
            && got >= Some(*late)
        {
            self.late.remove(&node);
        }
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    fn versions(&self) -> Versions {
        [0, 1].map(|at| self.rows[at].machine().version())
    }

    /// Whether this node and another one have all of each other's rows, but for what is on its way.
    #[must_use]
    pub fn is_in_step_with(&self, node: NodeId) -> bool {
        let peer = self.shared.peers.get(&node);
        let mirror = self.shared.mirrors.get(&node);
        let knows = self.shared.known.get(&node) > Some(&Version(0));
        let has = |peer: &Peer| knows && peer.feed.got() > Version(0);
        peer.is_some_and(has) && mirror.is_some_and(RowReceiver::is_whole)
    }

    /// The incarnation that a node is in by its own word, while there is a way to it.
    #[must_use]
    pub fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        let mirror = self.shared.mirrors.get(&node);
        let mirror = mirror.filter(|_| self.shared.peers.contains_key(&node));
        mirror
            .filter(|it| it.is_whole())
            .map(RowReceiver::incarnation)
    }

    /// This node's unlogged rows have changed.
    pub(super) fn share(&mut self, changes: &[Change]) {
        let rows = self.rows[1].machine();
        for peer in self.shared.peers.values_mut() {
            peer.feed.changed(changes, rows);
        }
    }

    /// What came of transactions at `rows[at]`: told once other nodes have it, too.
    pub(super) fn answer(
        &mut self,
        at: usize,
        answered: Vec<(T, Option<Committed>)>,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if answered.is_empty() {
            return;
        }
        let version = self.rows[at].machine().version();
        let others = Others {
            me: self.options.node,
            members: self.rows[0].consensus().members(),
            lease: &self.definitions_lease,
            now: now.mono,
        };
        let waits = !self.shared.is_everywhere(at, version, others);
        let waits = waits || !self.shared.held[at].is_empty();
        if at == 1 {
            self.shared.hurry = version;
        }
        for (ticket, committed) in answered {
            match committed {
                Some(committed @ Committed::Yes { .. })
                    if waits && self.course == super::Lifecycle::Running =>
                {
                    self.shared.held[at].push_back(HeldResponse {
                        version,
                        ticket,
                        committed,
                        until: now.mono.plus_millis(WAIT_MILLIS_MAX[at]),
                    });
                }
                committed => outputs.committed.push((ticket, committed)),
            }
        }
    }

    /// What others are told of this node.
    pub(super) fn known(&self) -> PeerMessage {
        PeerMessage::Known {
            version: self.shared.told,
            shown: self.clock.shows(),
        }
    }

    /// The end of a step: tells others of rows, and whoever waited for them.
    pub(super) fn tell_peers(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) {
        let versions = self.versions();
        self.catch_ups.ask(versions[0], &mut self.store.mail);
        // Whoever takes the outputs acts on them before anything leaves.
        let moved = versions[0] > self.shared.told;
        self.shared.told = versions[0];
        let known = self.known();
        let (shared, mail) = (&mut self.shared, &mut self.store.mail);
        for (node, peer) in &mut shared.peers {
            let mut send = |peer_message: &PeerMessage| {
                mail.send(*node, ShardId::LOCAL_DEFINITIONS, peer_message);
            };
            if moved {
                send(&known);
            }
            peer.feed
                .pump(shared.hurry, shared.incarnation, now.mono, &mut send);
        }
        for (node, mirror) in &mut shared.mirrors {
            tell(mirror.advance(), outputs);
            if let Some(news) = mirror.news() {
                mail.send(*node, ShardId::LOCAL_DEFINITIONS, &news);
            }
        }
        let others = Others {
            me: self.options.node,
            members: self.rows[0].consensus().members(),
            lease: &self.definitions_lease,
            now: now.mono,
        };
        shared.release(versions, others, &mut outputs.committed);
        let wanted = shared.wants_word(others);
        let has = |node: NodeId| {
            let mirror = shared.mirrors.get(&node);
            let there_is_a_way = shared.peers.contains_key(&node);
            there_is_a_way.then(|| mirror.map_or(Version(0), RowReceiver::version))
        };
        self.catch_ups
            .release(now.mono, has, &mut outputs.caught_up);
        if let Some(version) = wanted {
            self.hurry_leader(version, now.mono);
        }
    }

    /// Sends again what had no answer, and says that this node is there, and its process.
    pub(super) fn tick_rows(&mut self, now: Now) {
        let known = self.known();
        self.catch_ups.tick();
        self.shared.hurry = self.rows[1].machine().version();
        let (shared, mail) = (&mut self.shared, &mut self.store.mail);
        let paused = shared.ticked.plus_millis(PAUSE_MILLIS) <= now.mono;
        shared.ticked = now.mono;
        let hosted = &self.queues[0];
        let word = hosted.word_of_lead();
        for (node, peer) in &mut shared.peers {
            if paused {
                peer.heard = now.mono;
            }
            if peer.beat.plus_millis(WORD_MILLIS) <= now.mono {
                peer.beat = now.mono;
                mail.send_with_idle_beat(*node, ShardId::LOCAL_DEFINITIONS, &known);
                if let Some(word) = &word {
                    mail.send_with_idle_beat(*node, hosted.shard(), word);
                }
            }
            let send = |peer_message: &PeerMessage| {
                mail.send(*node, ShardId::LOCAL_DEFINITIONS, peer_message);
            };
            peer.feed.resend(shared.incarnation, now.mono, send);
        }
    }

    /// Takes what another node says of rows; see [`Self::receive`].
    pub(super) fn hear_of_rows(
        &mut self,
        (from, at): (NodeId, Instant),
        peer_message: PeerMessage,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let (shared, mail) = (&mut self.shared, &mut self.store.mail);
        match peer_message {
            PeerMessage::Rows(piece) => {
                if shared
                    .fences
                    .get(&from)
                    .is_some_and(|it| *it >= piece.incarnation)
                {
                    return;
                }
                let mirror = shared.mirrors.entry(from);
                let mirror = mirror.or_insert_with(|| RowReceiver::new(from));
                let mut changes = Vec::new();
                if let Err(malformed) = mirror.take(&piece, &mut changes) {
                    outputs.foreign.push((from, malformed));
                }
                tell(changes, outputs);
            }
            PeerMessage::RowsGot {
                feed_id,
                got,
                version,
                again,
            } => {
                if let Some(peer) = shared.peers.get_mut(&from) {
                    let send = |peer_message: &PeerMessage| {
                        mail.send(from, ShardId::LOCAL_DEFINITIONS, peer_message);
                    };
                    let of = (shared.incarnation, feed_id);
                    peer.feed.acked(of, (got, version, again), now.mono, send);
                    shared.has_unlogged(from);
                }
            }
            PeerMessage::Known { version, shown } => {
                self.clock.heard(from, shown, at);
                // It may have a way here before there is one back.
                shared.known.insert(from, version);
            }
            PeerMessage::Ask { stamp, .. } => self.answer_word(from, stamp),
            PeerMessage::DefinitionsLease { stamp, version, .. } => match leases::sent_at(stamp) {
                Some(sent) => self.was_heard(from, sent, now.mono),
                None => self.catch_ups.answered(from, stamp, version),
            },
            PeerMessage::Post { bytes } => outputs.posts.push((from, bytes)),
            // Nothing else is said of rows that are not logged.
            PeerMessage::Raft(_)
            | PeerMessage::Propose { .. }
            | PeerMessage::Opened { .. }
            | PeerMessage::Outcome { .. }
            | PeerMessage::Again { .. }
            | PeerMessage::Closed { .. }
            | PeerMessage::Leader { .. }
            | PeerMessage::Transfer(_)
            | PeerMessage::Room { .. }
            | PeerMessage::Disk(_)
            | PeerMessage::Client { .. }
            | PeerMessage::Relayed(_) => {}
        }
    }

    /// Another node wants to know which unlogged rows there are, or whether it is heard.
    fn answer_word(&mut self, from: NodeId, stamp: u64) {
        let version = self.rows[1].machine().version();
        if leases::sent_at(stamp).is_none() {
            self.shared.hurry = version;
        }
        let answer = PeerMessage::DefinitionsLease {
            stamp,
            version,
            nodes: Vec::new(),
        };
        let known = self.known();
        let mail = &mut self.store.mail;
        mail.send(from, ShardId::LOCAL_DEFINITIONS, &answer);
        // The round trip bounds the delay of this clock reading.
        mail.send(from, ShardId::LOCAL_DEFINITIONS, &known);
    }

    pub(super) fn rows_connected(&mut self, node: NodeId, now: Instant) {
        self.shared.last_feed_id += 1;
        let feed = RowSender::new(self.shared.last_feed_id, self.rows[1].machine());
        let peer = Peer {
            feed,
            heard: now,
            beat: now,
        };
        self.shared.late.remove(&node);
        self.shared.peers.insert(node, peer);
        if let Some(mirror) = self.shared.mirrors.get_mut(&node) {
            mirror.tell_again();
        }
        let known = self.known();
        self.store
            .mail
            .send(node, ShardId::LOCAL_DEFINITIONS, &known);
    }

    /// There is a way to the node around a broken link, on which some may have been lost.
    pub(super) fn rows_connected_around(&mut self, node: NodeId, now: Instant) {
        let (shared, mail) = (&mut self.shared, &mut self.store.mail);
        if let Some(peer) = shared.peers.get_mut(&node) {
            let send = |peer_message: &PeerMessage| {
                mail.send(node, ShardId::LOCAL_DEFINITIONS, peer_message);
            };
            peer.feed.again(shared.incarnation, now, send);
            return;
        }
        self.rows_connected(node, now);
        if let Some(peer) = self.shared.peers.get_mut(&node) {
            // Nothing was heard of it itself.
            peer.heard = Instant(0);
        }
    }

    pub(super) fn rows_disconnected(&mut self, node: NodeId) {
        self.shared.peers.remove(&node);
    }

    /// A node's rows of its incarnations up to this one are gone (rule 16).
    pub(super) fn fence(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let shared = &mut self.shared;
        let fence = shared.fences.entry(node).or_default();
        *fence = incarnation.max(*fence);
        if let Some(mirror) = shared.mirrors.get_mut(&node) {
            let mut changes = Vec::new();
            mirror.forget(incarnation, &mut changes);
            tell(changes, outputs);
        }
    }

    /// This node has its unlogged rows in a new incarnation from here on.
    pub(super) fn renew(&mut self, incarnation: Incarnation, now: Instant) {
        let nodes: Vec<_> = self.shared.peers.keys().copied().collect();
        self.shared.incarnation = incarnation.max(self.shared.incarnation);
        let begin_anew = |node| self.rows_connected(node, now);
        nodes.into_iter().for_each(begin_anew);
    }

    /// For those who use another node's lane.
    pub(super) fn post(&mut self, to: NodeId, bytes: bytes::Bytes) {
        if self.nodes.contains(&to) {
            let post = PeerMessage::Post { bytes };
            self.store.mail.send(to, ShardId::LOCAL_DEFINITIONS, &post);
        }
    }
}

fn tell<E, T>(changes: Vec<Change>, outputs: &mut Outputs<E, T>) {
    if !changes.is_empty() {
        outputs.changes.push((ShardId::LOCAL_DEFINITIONS, changes));
    }
}
