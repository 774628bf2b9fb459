//! Exchanges a simulated node's peer messages and exposes the state of its shards.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher};

use bytes::Bytes;
use warren_broker_core::ids::{QueueId, SessionId};
use warren_broker_core::node::LaneInput;
use warren_broker_core::topology::Queue;
use warren_cluster_core::ids::{BodyLocation, Index, Instant, NodeId, Seq, ShardId, Term};
use warren_cluster_core::inbox::{Corruption, Input};
use warren_cluster_core::lane::{Head, PeerStatus, ShardStatus};
use warren_cluster_core::machine::{Bodies, Machine as _, Malformed};
use warren_cluster_core::members::{Directory, all_shards};
use warren_cluster_core::peer_message::Envelope;
use warren_cluster_core::rows::{Change, Transaction, Version, WaitFor};

use super::{Node, Phase};
use crate::checker::Checker;

/// A hash of one replica's state at one applied index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Fingerprint {
    pub(crate) shard: ShardId,
    pub(crate) applied: (Index, Term),
    pub(crate) hash: u64,
}

/// Counts the messages that a machine refers to.
#[derive(Default)]
struct Count(u64);

impl Bodies for Count {
    fn get(&mut self, _place: BodyLocation, _len: u32) -> Option<Bytes> {
        None
    }

    fn want(&mut self, _key: u64, _id: u64, _place: BodyLocation, _len: u32) -> bool {
        true
    }

    fn retain(&mut self, _key: u64, _id: u64, _place: BodyLocation, _len: u32) {
        self.0 += 1;
    }

    fn release(&mut self, _place: BodyLocation, _len: u32) {}
}

impl Node {
    /// Applies changes of the membership rows to the directory. Returns the inputs that add or
    /// remove this node's replicas.
    pub(super) fn handle_members(&mut self, changes: &[(ShardId, Vec<Change>)]) -> Vec<LaneInput> {
        let node = self.options.lane.node;
        let (replicas, applied) = self.directory.handle_changes(node, changes);
        applied.expect("rows that this build wrote");
        replicas
    }

    /// Whether the node knows the leader of the definitions.
    pub(super) fn knows_leader(&self) -> bool {
        let status = self.lane.status(ShardId::DEFINITIONS);
        status.is_some_and(|status| status.leader.is_some())
    }

    pub(crate) fn id(&self) -> NodeId {
        self.options.lane.node
    }

    /// Takes the messages for other nodes.
    pub fn take_mail(&mut self) -> Vec<Envelope> {
        std::mem::take(&mut self.mail)
    }

    /// Takes the errors of peer messages that could not be decoded.
    pub(crate) fn take_foreign(&mut self) -> Vec<(NodeId, Malformed)> {
        std::mem::take(&mut self.foreign)
    }

    /// Takes the reports of corrupt bodies since the last call.
    pub(crate) fn take_corruptions(&mut self) -> Vec<Corruption> {
        std::mem::take(&mut self.damaged)
    }

    /// Takes the sessions in which a consumer has exceeded the consumer timeout since the last
    /// call.
    pub(crate) fn take_overdue(&mut self) -> Vec<SessionId> {
        std::mem::take(&mut self.overdue)
    }

    /// Begins to record the deliveries that the lane passes to sessions.
    pub(crate) fn watch_deliveries(&mut self) {
        self.delivered_from = Some(BTreeSet::new());
    }

    /// Ends [`Self::watch_deliveries`]. Returns whether a delivery came from a queue of the shard.
    pub(crate) fn take_delivered(&mut self, shard: ShardId) -> bool {
        let queues = self.delivered_from.take().unwrap_or_default();
        self.replicated()
            .any(|it| it.row.shard == shard && queues.contains(&it.id()))
    }

    /// The shard's leader and its term, as far as this node knows.
    pub(crate) fn leader_of(&self, shard: ShardId) -> Option<(Term, NodeId)> {
        self.lane.status(shard)?.leader
    }

    /// Takes the leaderships that the node has won since the last call.
    pub(crate) fn take_led(&mut self) -> Vec<(ShardId, Term)> {
        std::mem::take(&mut self.led)
    }

    /// Reports a new link to `node`.
    pub fn connected(&mut self, node: NodeId) {
        self.push(Input::Connected { node });
    }

    pub(crate) fn disconnected(&mut self, node: NodeId) {
        self.push(Input::Disconnected { node });
    }

    pub(crate) fn reachable(&self) -> &BTreeSet<NodeId> {
        self.lane.reachable()
    }

    pub(crate) fn uses_relay(&self) -> bool {
        !self.lane.relays().is_empty()
    }

    /// The node's view of its peers at its last step.
    pub(crate) fn peer_status(&self) -> PeerStatus {
        self.lane.peer_status(self.beginning.now())
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Fences nodes that have been unreachable for `after_millis`, if this node leads the
    /// definitions.
    pub(crate) fn fence_unreachable(
        &mut self,
        leads_definitions: bool,
        after_millis: u64,
        now: Instant,
    ) {
        if !leads_definitions {
            self.gone.forget();
            return;
        }
        let is_gone = |node| self.lane.is_down(node, now);
        let over = self.gone.check(&self.topology, now, after_millis, is_gone);
        for transaction in over.into_iter().flat_map(|(_, transactions)| transactions) {
            self.transact(transaction);
        }
    }

    /// Whether this node considers `node` down at `now`.
    pub(crate) fn misses(&self, node: NodeId, now: Instant) -> bool {
        self.lane.is_down(node, now)
    }

    /// Proposes a transaction to shard 0. The result appears in the directory.
    pub(crate) fn transact(&mut self, transaction: Transaction) {
        self.push(LaneInput::Transact {
            shard: ShardId::DEFINITIONS,
            transaction,
            wait: WaitFor::Nothing,
        });
    }

    /// The status of the node's shards, starting with shard 0.
    pub(crate) fn shards(&self) -> Vec<ShardStatus> {
        let all = all_shards(self.options.lane.shards);
        all.filter_map(|shard| self.lane.status(shard)).collect()
    }

    /// The shards that the node leads.
    #[must_use]
    pub fn leads(&self) -> Vec<ShardStatus> {
        let mut led = self.shards();
        led.retain(|status| status.leader.is_some_and(|(_, node)| node == self.id()));
        led
    }

    /// The version of the node's definitions.
    pub(crate) fn version(&self) -> Version {
        let rows = self.lane.rows(ShardId::DEFINITIONS);
        rows.map(|rows| rows.version()).unwrap_or_default()
    }

    /// Takes the newest version of the definitions that was confirmed to a local client since the
    /// last call.
    pub(crate) fn take_answered(&mut self) -> Option<Version> {
        self.answered.take()
    }

    /// The time until which the node's sessions may route with its current definitions.
    pub(crate) fn definitions_valid_until(&self) -> Instant {
        self.lane.definitions_valid_until()
    }

    /// Shows the checker the node's queue shards.
    pub(crate) fn show_shards(&self, checker: &mut Checker) {
        let logged = (1..=self.options.lane.shards).map(ShardId);
        for shard in logged.chain([ShardId::queues_of(self.id())]) {
            if let Some(machine) = self.lane.machine(shard) {
                checker.sees_shard((self.id().0, self.first_incarnation, shard), machine);
            }
        }
    }

    /// A queue that exceeds its length limit, in a shard that the node leads.
    pub(crate) fn too_long(&self) -> Option<QueueId> {
        // A stopping lane may still apply a new limit, but leaves the eviction to the next leader.
        if matches!(self.phase, Phase::Stopping | Phase::Stopped) {
            return None;
        }
        let shards = (1..=self.options.lane.shards).map(ShardId);
        let led = shards.filter(|shard| {
            let status = self.lane.status(*shard);
            let leader = status.and_then(|status| status.leader);
            leader.is_some_and(|(_, node)| node == self.id())
        });
        let machines = led.filter_map(|shard| self.lane.machine(shard));
        { machines }.find_map(|machine| machine.too_long())
    }

    /// Whether all work of the node's sessions is committed.
    pub(crate) fn is_all_committed(&self) -> bool {
        let mut shards = (1..=self.options.lane.shards).map(ShardId);
        self.inputs.is_empty() && !shards.any(|shard| self.lane.has_in_flight(shard))
    }

    /// Whether the lane has work now.
    #[must_use]
    pub fn wants_turn(&self, now: Instant) -> bool {
        let due = self.lane.deadline().is_some_and(|at| at <= now);
        self.wants_step || due || !self.inputs.is_empty() || self.phase == Phase::Opening
    }

    /// The names of all replicated queues.
    pub(crate) fn replicated_names(&self) -> Vec<String> {
        self.replicated()
            .map(|it| String::from_utf8_lossy(it.name.as_bytes()).into_owned())
            .collect()
    }

    fn replicated(&self) -> impl Iterator<Item = &Queue> {
        self.topology.queues().filter(|it| !it.id().is_local())
    }

    /// The number of replicated queues whose names begin with `prefix`.
    pub(crate) fn named_like(&self, prefix: &str) -> usize {
        self.replicated()
            .filter(|it| it.name.starts_with(prefix.as_bytes()))
            .count()
    }

    /// The number of messages in the node's replicas of these shards.
    pub(crate) fn message_count(&self, shards: &BTreeSet<ShardId>) -> u64 {
        let mut count = Count::default();
        let machines = shards.iter().filter_map(|shard| self.lane.machine(*shard));
        machines.for_each(|machine| machine.retain_all(&mut count));
        count.0
    }

    /// The number of queues in the node's replicas of these shards.
    pub(crate) fn queue_count(&self, shards: &BTreeSet<ShardId>) -> usize {
        let machines = shards.iter().filter_map(|shard| self.lane.machine(*shard));
        machines.map(|machine| machine.queues().len()).sum()
    }

    /// The number of replicated queues and the number of node-local queues in the topology.
    pub(crate) fn names(&self) -> (usize, usize) {
        let replicated = self.replicated().count();
        (replicated, self.topology.queues().count() - replicated)
    }

    /// The number of batch outcomes that the node's replicas of these shards keep.
    pub(crate) fn outcome_count(&self, shards: &BTreeSet<ShardId>) -> usize {
        let heads = shards.iter().filter_map(|shard| self.lane.head(*shard));
        let of = |head: Head| {
            let origins = head.origins.nodes().map(|(origin, _)| origin);
            let counts = origins.map(|it| head.origins.outcomes(it, Seq(0)).count());
            counts.sum::<usize>()
        };
        heads.map(of).sum()
    }

    /// The fingerprints of the node's replicas, except those that have applied no entry.
    pub(crate) fn fingerprints(&self) -> Vec<Fingerprint> {
        let all = all_shards(self.options.lane.shards);
        all.filter_map(|shard| self.fingerprint(shard)).collect()
    }

    fn fingerprint(&self, shard: ShardId) -> Option<Fingerprint> {
        let head = self.lane.head(shard)?;
        let mut bytes = Vec::new();
        head.origins.encode(&mut bytes);
        bytes.extend_from_slice(&head.time.0.to_le_bytes());
        for members in [
            head.members.voters,
            head.members.learners,
            head.members.outgoing,
            head.members.learners_next,
        ] {
            let sorted = BTreeSet::from_iter(members);
            bytes.extend_from_slice(format!("{sorted:?}").as_bytes());
        }
        if let Some(machine) = self.lane.machine(shard) {
            machine.dump(&mut bytes);
        }
        if let Some(rows) = self.lane.rows(shard) {
            bytes.extend_from_slice(format!("{:?}", rows.all()).as_bytes());
        }
        // This hasher has no random key, so it gives the same hash in every run.
        let mut hasher = DefaultHasher::new();
        hasher.write(&bytes);
        (head.applied.0 > Index(0)).then(|| Fingerprint {
            shard,
            applied: head.applied,
            hash: hasher.finish(),
        })
    }
}
