//! Exchanges a simulated node's peer messages and exposes the state of its shards.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use warren_broker_core::ids::{QueueId, SessionId};
use warren_broker_core::node::LaneInput;
use warren_broker_core::topology::Queue;
use warren_cluster_core::ids::{BodyLocation, Index, Instant, NodeId, Seq, ShardId, Term};
use warren_cluster_core::inbox::{Damage, Input};
use warren_cluster_core::lane::{Head, ShardStatus};
use warren_cluster_core::machine::{Bodies, Machine as _, Malformed};
use warren_cluster_core::members::{Directory, all_shards};
use warren_cluster_core::peer_message::Envelope;
use warren_cluster_core::rows::{Change, Transaction, Version, WaitFor};

use super::{Node, Phase};
use crate::checker::Checker;

/// What a shard is on one node at one entry.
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
    /// Takes what changed of the cluster's own rows. Gives the replicas that this node is to have,
    /// and to have no more.
    pub(super) fn take_members(&mut self, changes: &[(ShardId, Vec<Change>)]) -> Vec<LaneInput> {
        let node = self.options.lane.node;
        let (replicas, applied) = self.directory.take(node, changes);
        applied.expect("rows that this build wrote");
        replicas
    }

    /// Whether it knows who leads the definitions.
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

    /// What other nodes sent that cannot be read.
    pub(crate) fn take_foreign(&mut self) -> Vec<(NodeId, Malformed)> {
        std::mem::take(&mut self.foreign)
    }

    /// What it said of damaged bodies since somebody asked last.
    pub(crate) fn take_damaged(&mut self) -> Vec<Damage> {
        std::mem::take(&mut self.damaged)
    }

    /// Sessions whose consumer was found to hold a message for too long, since somebody asked last.
    pub(crate) fn take_overdue(&mut self) -> Vec<SessionId> {
        std::mem::take(&mut self.overdue)
    }

    /// Leads that it took since somebody asked last.
    pub(crate) fn take_led(&mut self) -> Vec<(ShardId, Term)> {
        std::mem::take(&mut self.led)
    }

    /// Reports a new link to `node`.
    pub fn connected(&mut self, node: NodeId) {
        self.reachable.insert(node);
        self.push(Input::Connected { node });
    }

    pub(crate) fn disconnected(&mut self, node: NodeId) {
        self.reachable.remove(&node);
        self.push(Input::Disconnected { node });
    }

    pub(crate) fn reachable(&self) -> &BTreeSet<NodeId> {
        &self.reachable
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Ends the incarnations of nodes that are gone for long, where this one leads the definitions.
    pub(crate) fn end_gone(&mut self, leads_definitions: bool, after_millis: u64, now: Instant) {
        if !leads_definitions {
            self.gone.forget();
            return;
        }
        let is_gone = |node| self.lane.is_lost(node, now);
        let over = self.gone.look(&self.topology, now, after_millis, is_gone);
        for transaction in over.into_iter().flat_map(|(_, transactions)| transactions) {
            self.transact(transaction);
        }
    }

    /// Whether it has had no word of another node for so long that it takes it for gone.
    pub(crate) fn misses(&self, node: NodeId, now: Instant) -> bool {
        self.lane.is_gone(node, now)
    }

    /// Proposes a change of shard 0. What came of it is seen in the directory.
    pub(crate) fn transact(&mut self, transaction: Transaction) {
        self.push(LaneInput::Transact {
            shard: ShardId::DEFINITIONS,
            transaction,
            wait: WaitFor::Nothing,
        });
    }

    /// Its shards as it knows them, shard 0 first.
    pub(crate) fn shards(&self) -> Vec<ShardStatus> {
        let all = all_shards(self.options.lane.shards);
        all.filter_map(|shard| self.lane.status(shard)).collect()
    }

    /// The shards that it leads.
    #[must_use]
    pub fn leads(&self) -> Vec<ShardStatus> {
        let mut led = self.shards();
        led.retain(|status| status.leader.is_some_and(|(_, node)| node == self.id()));
        led
    }

    /// The definitions that it has.
    pub(crate) fn version(&self) -> Version {
        let rows = self.lane.rows(ShardId::DEFINITIONS);
        rows.map(|rows| rows.version()).unwrap_or_default()
    }

    /// The newest definitions that somebody here was answered for since this was last asked.
    pub(crate) fn take_answered(&mut self) -> Option<Version> {
        self.answered.take()
    }

    /// Until when its sessions route by the definitions that it has.
    pub(crate) fn definitions_valid_until(&self) -> Instant {
        self.lane.definitions_valid_until()
    }

    /// Shows the checker the node's queue shards.
    pub(crate) fn show_shards(&self, checker: &mut Checker) {
        let logged = (1..=self.options.lane.shards).map(ShardId);
        for shard in logged.chain([ShardId::queues_of(self.id())]) {
            if let Some(machine) = self.lane.machine(shard) {
                checker.sees_shard((self.id().0, self.born, shard), machine);
            }
        }
    }

    /// A queue of a shard that it leads which has more messages than it may.
    pub(crate) fn too_long(&self) -> Option<QueueId> {
        let shards = (1..=self.options.lane.shards).map(ShardId);
        let led = shards.filter(|shard| {
            let status = self.lane.status(*shard);
            let leader = status.and_then(|status| status.leader);
            leader.is_some_and(|(_, node)| node == self.id())
        });
        let machines = led.filter_map(|shard| self.lane.machine(shard));
        { machines }.find_map(|machine| machine.too_long())
    }

    /// Whether all that its sessions have done is in the log.
    pub(crate) fn owes_nothing(&self) -> bool {
        let mut shards = (1..=self.options.lane.shards).map(ShardId);
        self.inputs.is_empty() && !shards.any(|shard| self.lane.has_in_flight(shard))
    }

    /// Whether there is something for its lane to do now.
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

    fn replicated(&self) -> impl Iterator<Item = &Arc<Queue>> {
        self.topology.queues().filter(|it| !it.id().is_local())
    }

    /// How many replicated queues have a name that begins so.
    pub(crate) fn named_like(&self, prefix: &str) -> usize {
        self.replicated()
            .filter(|it| it.name.starts_with(prefix.as_bytes()))
            .count()
    }

    /// Messages in its copies of these shards.
    pub(crate) fn message_count(&self, shards: &BTreeSet<ShardId>) -> u64 {
        let mut count = Count::default();
        let machines = shards.iter().filter_map(|shard| self.lane.machine(*shard));
        machines.for_each(|machine| machine.retain_all(&mut count));
        count.0
    }

    /// Queues in its copies of these shards.
    pub(crate) fn queue_count(&self, shards: &BTreeSet<ShardId>) -> usize {
        let machines = shards.iter().filter_map(|shard| self.lane.machine(*shard));
        machines.map(|machine| machine.queues().len()).sum()
    }

    /// How many replicated queues it knows by name, and how many of its own.
    pub(crate) fn names(&self) -> (usize, usize) {
        let replicated = self.replicated().count();
        (replicated, self.topology.queues().count() - replicated)
    }

    /// Outcomes of batches that its copies of these shards remember.
    pub(crate) fn outcome_count(&self, shards: &BTreeSet<ShardId>) -> usize {
        let heads = shards.iter().filter_map(|shard| self.lane.head(*shard));
        let of = |head: Head| {
            let origins = head.origins.nodes().map(|(origin, _)| origin);
            let counts = origins.map(|it| head.origins.outcomes(it, Seq(0)).count());
            counts.sum::<usize>()
        };
        heads.map(of).sum()
    }

    /// What each of its shards is. A copy without a past is none yet.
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
        // The same on every run: it is not keyed.
        let mut hasher = DefaultHasher::new();
        hasher.write(&bytes);
        (head.applied.0 > Index(0)).then(|| Fingerprint {
            shard,
            applied: head.applied,
            hash: hasher.finish(),
        })
    }
}
