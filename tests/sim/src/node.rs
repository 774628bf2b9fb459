//! A simulated node: the real lane, topology and sessions, without threads, sockets or files. The
//! simulator steps these parts in any order.

pub(crate) mod backend;
mod backup;
mod driver;
mod links;
mod peers;
mod policy;
pub(crate) mod quotas;
mod startup;
mod workload;

use core::net::{IpAddr, Ipv4Addr};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::IoSlice;
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use warren_broker_core::amqp10::Amqp10Session;
use warren_broker_core::amqp091::AmqpSession;
use warren_broker_core::client::{Client, ClientSession, SessionOptions};
use warren_broker_core::dispatch::policy_updates::PolicyUpdates;
use warren_broker_core::dispatch::reply_address::ReplyAddress;
use warren_broker_core::dispatch::work::{Ticket, Work};
use warren_broker_core::endpoint::event::{Deletion, Event, LOW_ON_MEMORY};
use warren_broker_core::endpoint::{Env, Peer, ReplyDirectory};
use warren_broker_core::ids::{QueueId, SessionId};
use warren_broker_core::node::{
    Driver as _, LaneInput, LaneOutputs, MissedCopies, NODE, NodeTask, StagedTopology,
};
use warren_broker_core::operations::cleanups::Cleanups;
use warren_broker_core::operations::incarnations::{self, UnreachableNodes};
use warren_broker_core::operations::mqtt_leftovers::MqttLeftovers;
use warren_broker_core::operations::{NodeIncarnation, orphans};
use warren_broker_core::protocol::Protocol;
use warren_broker_core::shard::{Shard, ShardOptions};
use warren_broker_core::topology::Topology;
use warren_cluster_core::ids::{Incarnation, Instant, NodeId, Now, ReplicaId, ShardId, Term};
use warren_cluster_core::inbox::{Corruption, Input};
use warren_cluster_core::lane::{self, Lane, LaneMetrics};
use warren_cluster_core::log::disk::Op;
use warren_cluster_core::log::sim::SimDisk;
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::members::{CLUSTER_VERSION, Directory};
use warren_cluster_core::peer_message::Envelope;
use warren_cluster_core::rows::Version;

use crate::agree::States;
use crate::trace::Trace;
use startup::Startup;

/// It is short, so that the search for leftovers races with slow subscriptions.
const LEFTOVER_GRACE_MILLIS: u64 = 1000;

/// The settings of a simulated node.
#[derive(Clone, Debug)]
pub struct Options {
    pub lane: lane::Options,
    pub session: Arc<SessionOptions>,
    /// The node creates the default definitions if there are none.
    pub founds: bool,
    /// The node runs without a cluster, so there are no membership rows.
    pub alone: bool,
    /// The replica of shard 0 that the node was assigned when it joined.
    pub replica: Option<ReplicaId>,
    /// The node's latest incarnation number, which outlives its process.
    pub incarnations: Rc<Cell<u64>>,
}

impl Options {
    fn take_incarnation(&self) -> u64 {
        self.incarnations.set(self.incarnations.get() + 1);
        self.lane.age.starts + self.incarnations.get()
    }
}

/// The phase of a node's lifecycle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// The lane is recovered, but the definitions are not available yet.
    Opening,
    /// The node's startup transactions are in flight.
    Defining,
    Serving,
    /// The node has asked its clients to disconnect.
    Closing,
    /// The lane is stopping.
    Stopping,
    Stopped,
}

/// A running node.
pub struct Node {
    options: Options,
    lane: Lane<Shard, Ticket>,
    inputs: warren_broker_core::node::LaneInbox,
    outputs: LaneOutputs,
    topology: Topology,
    /// Boxed, because `turn` takes a session out of the map, and benchmarks would count the move as
    /// the session's work.
    sessions: BTreeMap<SessionId, Box<Served>>,
    last_session: u64,
    /// Tasks that the lane's recent steps have produced, for [`Self::do_chores`].
    noted: Vec<NodeTask>,
    missed_copies: MissedCopies,
    staged_topology: Option<StagedTopology>,
    cleanups: Cleanups,
    mqtt_leftovers: MqttLeftovers,
    /// For a detailed trace, the work of sessions since the last step.
    traced_work: Option<Vec<String>>,
    sweep: PolicyUpdates,
    home: NodeIncarnation,
    /// The incarnation with which the process started.
    first_incarnation: u64,
    phase: Phase,
    beginning: Startup,
    alarm: Option<Arc<str>>,
    /// The time that the authorisation backend needs for a decision.
    pub(crate) backend_delay_millis: u64,
    /// The lane's last step reported more work.
    pub wants_step: bool,
    /// The number of consecutive lane steps that had no input and no output, but asked for another
    /// step.
    pub(crate) idle_turns: u32,
    /// The sum of the applied indexes at the last idle step.
    applied_when_idle: u64,
    /// Outgoing peer messages, and the errors of incoming messages that could not be decoded.
    mail: Vec<Envelope>,
    foreign: Vec<(NodeId, Malformed)>,
    /// The lane's reports of corrupt bodies.
    damaged: Vec<Corruption>,
    /// Sessions with a consumer that has exceeded the consumer timeout.
    overdue: Vec<SessionId>,
    /// While deliveries are watched, the queues whose messages the lane has passed to sessions.
    delivered_from: Option<BTreeSet<QueueId>>,
    backup_events: Vec<Event>,
    link_events: Vec<Event>,
    directory: Directory,
    /// The nodes to which this node has a link.
    gone: UnreachableNodes,
    /// The leaderships that the node has won since the last `take_led`.
    led: Vec<(ShardId, Term)>,
    /// The changes of definitions that await a response, and the newest version that was confirmed
    /// to a client.
    asked: BTreeSet<(SessionId, u64)>,
    answered: Option<Version>,
}

/// A session with its unread bytes and pending events.
struct Served {
    session: Box<dyn ClientSession>,
    unread: BytesMut,
    events: VecDeque<Event>,
    /// The backend's pending decisions, each with the time at which it arrives.
    decisions: Vec<(Instant, Event)>,
    /// The session's socket is closed.
    lost: bool,
}

/// A reply directory for nodes on which no client uses direct reply-to.
struct NoReplies;

impl ReplyDirectory for NoReplies {
    fn alive(&self, _address: ReplyAddress) -> bool {
        false
    }

    /// Always true, because simulated clients retry after a refusal.
    fn reaches(&self, _node: NodeId) -> bool {
        true
    }
}

impl Node {
    /// Starts the node from the contents of the disk.
    ///
    /// # Errors
    /// Fails if the lane cannot be recovered.
    pub fn start(options: Options, disk: &mut SimDisk, seed: u64) -> Result<Self, lane::Error> {
        let incarnation = options.take_incarnation();
        let machine = |shard: ShardId| Shard::new(ShardOptions::aged(shard, options.lane.age));
        let lane_options = lane::Options {
            incarnation: Incarnation(incarnation),
            ..options.lane.clone()
        };
        let lane = Lane::recover(lane_options, disk, machine)?;
        let shard = ShardId::DEFINITIONS;
        let given = options.replica.into_iter();
        let given = given.map(|replica| Input::AddReplica { shard, replica });
        let mut topology = Topology::new(seed);
        if options.alone {
            topology.set_cluster_version(CLUSTER_VERSION);
        }
        Ok(Self {
            inputs: given.collect(),
            home: NodeIncarnation {
                node: options.lane.node,
                incarnation,
            },
            first_incarnation: incarnation,
            options,
            lane,
            outputs: LaneOutputs::default(),
            topology,
            sessions: BTreeMap::new(),
            last_session: 0,
            noted: Vec::new(),
            missed_copies: MissedCopies::default(),
            staged_topology: None,
            cleanups: Cleanups::default(),
            mqtt_leftovers: MqttLeftovers::default(),
            traced_work: None,
            sweep: PolicyUpdates::default(),
            phase: Phase::Opening,
            beginning: Startup::default(),
            alarm: None,
            backend_delay_millis: 0,
            wants_step: true,
            idle_turns: 0,
            applied_when_idle: 0,
            mail: Vec::new(),
            foreign: Vec::new(),
            damaged: Vec::new(),
            overdue: Vec::new(),
            delivered_from: None,
            backup_events: Vec::new(),
            link_events: Vec::new(),
            directory: Directory::default(),
            gone: UnreachableNodes::default(),
            led: Vec::new(),
            asked: BTreeSet::new(),
            answered: None,
        })
    }

    #[must_use]
    pub fn phase(&self) -> Phase {
        self.phase
    }

    #[must_use]
    pub fn metrics(&self) -> LaneMetrics {
        self.lane.metrics()
    }

    /// The state of the node's shards. Call this after the node has stopped, or before its first
    /// step.
    pub(crate) fn states(&self) -> States {
        States::of(&self.lane, self.options.lane.shards)
    }

    /// The number of queues in the topology, the number in the logged shards, and the number of
    /// tombstones.
    #[must_use]
    pub fn queue_counts(&self) -> (usize, usize, usize) {
        let shards = (1..=self.options.lane.shards).map(ShardId);
        let machines = shards.filter_map(|shard| self.lane.machine(shard));
        (
            self.topology.queues().count(),
            machines.map(|machine| machine.queues().len()).sum(),
            self.topology.tombstones().count(),
        )
    }

    /// The number of messages whose next delivery will be marked as redelivered. `None` unless the
    /// node leads all its shards.
    #[must_use]
    pub fn seen(&self) -> Option<u64> {
        let shards = (1..=self.options.lane.shards).map(ShardId);
        let machines = shards.filter_map(|shard| self.lane.machine(shard));
        let seen = machines.map(Shard::seen).sum();
        self.lane.all_shards_have_leaders().then_some(seen)
    }

    /// The next timeout of the lane or of a session.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let sessions = self.sessions.values();
        let timeouts = sessions.filter_map(|served| served.session.timeout());
        timeouts.chain(self.lane.deadline()).min()
    }

    /// Whether the node has no work until the next input or timeout.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.wants_step
            && self.inputs.is_empty()
            && self.noted.is_empty()
            && !self.has_session_events()
    }

    /// Whether a session has events that it will handle in its next turn.
    pub(crate) fn has_session_events(&self) -> bool {
        self.sessions.values().any(|it| !it.events.is_empty())
    }

    /// Describes the node's pending work for a failure report.
    #[must_use]
    pub fn state(&self) -> String {
        let waits = |served: &&Served| !served.events.is_empty();
        format!(
            "node is {:?}, lane wants a step: {}, {} inputs, {} chores, {} sessions with events",
            self.phase,
            self.wants_step,
            self.inputs.len(),
            self.noted.len(),
            self.sessions
                .values()
                .map(AsRef::as_ref)
                .filter(waits)
                .count()
        )
    }

    /// Queues an external input for the lane.
    pub fn push(&mut self, input: LaneInput) {
        self.inputs.push_back(input);
    }

    /// Runs one step of the lane and handles its outputs.
    ///
    /// # Errors
    /// Fails if the lane has a fatal error.
    pub fn step(
        &mut self,
        now: Now,
        disk: &mut SimDisk,
        trace: &mut Trace,
    ) -> Result<(), lane::Error> {
        self.step_lane(now, disk, trace)?;
        self.handle_outputs();
        Ok(())
    }

    /// A follower applies a backlog in many steps, and none of them has an output.
    fn has_applied_more(&mut self) -> bool {
        let applied = self.shards().iter().map(|it| it.applied.0.0).sum();
        std::mem::replace(&mut self.applied_when_idle, applied) != applied
    }

    fn step_lane(
        &mut self,
        now: Now,
        disk: &mut SimDisk,
        trace: &Trace,
    ) -> Result<(), lane::Error> {
        self.beginning.pass(now.mono);
        let mut ops = Vec::new();
        let (inputs, outputs) = (&mut self.inputs, &mut self.outputs);
        let brought = !inputs.is_empty();

        self.wants_step = self.lane.step(now, inputs, outputs, &mut ops)?;
        let comes = !ops.is_empty() || !outputs.is_empty() || self.lane.works_without_output();
        let idle = !brought && !comes && self.wants_step && !self.has_applied_more();
        self.idle_turns = if idle { self.idle_turns + 1 } else { 0 };
        if trace.is_detailed() {
            self.trace_step(trace);
        }
        for op in ops {
            trace.detail(|| describe(&op));
            disk.submit(op);
        }
        Ok(())
    }

    /// Runs the node's background tasks that are due, such as queue cleanups and policy updates.
    /// Returns whether there were any.
    pub fn do_chores(&mut self, now: Instant) -> bool {
        let mut deletions: Vec<Deletion> = Vec::new();
        let mut rights = BTreeSet::new();
        for task in std::mem::take(&mut self.noted) {
            match task {
                NodeTask::Cleanup(cleanup) => self.cleanups.add(cleanup, now),
                NodeTask::NewIncarnation => self.renew(),
                NodeTask::Configure(vhost) => self.sweep.add(vhost),
                NodeTask::Reconfigure(version) => self.sweep.repeat_from(version),
                NodeTask::CloseSessions(deletion) => deletions.push(deletion),
                NodeTask::CountConnections => self.send_to_all_sessions(&Event::LimitAdded),
                NodeTask::ApplyClientRules(_) => {
                    self.send_to_all_sessions(&Event::ClientRulesChanged);
                }
                NodeTask::RecheckPermissions { user, vhost } => {
                    rights.insert((user, vhost));
                }
            }
        }
        if !deletions.is_empty() {
            self.send_to_all_sessions(&Event::Deleted(deletions.into()));
        }
        if !rights.is_empty() {
            self.send_to_all_sessions(&Event::PermissionsChanged(Arc::new(rights)));
        }
        let mut work = Work::default();
        let any = self.cleanups.work(now, &self.topology, &mut work);
        let any = any || self.sweep.is_busy() || self.sweep.waits();
        if now < self.lane.definitions_valid_until() {
            self.sweep.step(&self.topology, &mut work);
        }
        self.submit(NODE, &mut work);
        any
    }

    #[must_use]
    pub fn disk_status(&self) -> lane::DiskStatus {
        self.lane.disk_status()
    }

    /// Blocks or unblocks publishers as the lane's disk alarm says. Returns true if blocked.
    pub fn follow_disk_alarm(&mut self, now: Instant) -> bool {
        let blocks = self.lane.disk_alarm(now).blocks_publishers;
        if blocks != self.alarm.is_some() {
            self.alarm(blocks.then_some("low on disk"));
        }
        blocks
    }

    /// Tells the lane and the sessions about a change of the memory alarm or the disk alarm.
    pub(crate) fn update_alarms(&mut self, memory: bool, now: Instant) {
        if memory != (self.alarm.as_deref() == Some(LOW_ON_MEMORY)) {
            self.push(Input::MemoryAlarm { memory });
            self.alarm(memory.then_some(LOW_ON_MEMORY));
        }
        if memory {
            self.push(Input::Defragment { bytes: 64 << 10 });
        } else {
            self.follow_disk_alarm(now);
        }
    }

    /// Raises or clears an alarm for publishers.
    pub fn alarm(&mut self, alarm: Option<&str>) {
        self.alarm = alarm.map(Arc::from);
        self.send_to_all_sessions(&Event::Blocked(self.alarm.clone()));
    }

    /// Asks all clients to disconnect.
    pub fn close(&mut self) {
        self.phase = Phase::Closing;
        let text = Arc::from("shutdown");
        self.send_to_all_sessions(&Event::Close { text });
    }

    /// Asks all clients to disconnect, once they have finished their messages of ordered groups.
    pub(crate) fn drain_clients(&mut self) {
        let (text, millis) = (Arc::from("maintenance"), 60_000);
        self.send_to_all_sessions(&Event::Finish { text, millis });
    }

    fn send_to_all_sessions(&mut self, event: &Event) {
        for served in self.sessions.values_mut() {
            served.events.push_back(event.clone());
        }
    }

    /// Stops the lane, and drops the remaining sessions without cleanup.
    pub fn stop(&mut self) {
        self.phase = Phase::Stopping;
        self.sessions.clear();
        self.inputs.push_back(Input::Stop);
    }

    /// Creates the session for a new connection to the AMQP port.
    pub fn open_session(&mut self, now: Instant, seed: u64) -> SessionId {
        self.open_client(now, seed, Protocol::Amqp091, |client| {
            Box::new(AmqpSession::new(client, Some(Amqp10Session::boxed)))
        })
    }

    /// Creates the session for a new connection of any protocol.
    pub fn open_client(
        &mut self,
        now: Instant,
        seed: u64,
        protocol: Protocol,
        open: impl FnOnce(Client) -> Box<dyn ClientSession>,
    ) -> SessionId {
        self.last_session += 1;
        let id = SessionId::new(self.options.lane.node, self.last_session);
        let peer = Peer {
            address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            port: 40_000,
            tls: false,
        };
        let options = Arc::clone(&self.options.session);
        let mut served = Box::new(Served {
            session: open(Client::new(options, protocol, id, peer, now, seed.into())),
            unread: BytesMut::new(),
            events: VecDeque::new(),
            decisions: Vec::new(),
            lost: false,
        });
        if let Some(user) = backend::user(seed) {
            served.session.trust(user);
        }
        if self.alarm.is_some() {
            served.events.push_back(Event::Blocked(self.alarm.clone()));
        }
        self.sessions.insert(id, served);
        id
    }

    /// The number of received bytes that the session has not read.
    #[must_use]
    pub fn unread(&self, id: SessionId) -> usize {
        self.sessions.get(&id).map_or(0, |it| it.unread.len())
    }

    /// The number of bytes in the session's outbox.
    pub fn unsent(&mut self, id: SessionId) -> usize {
        let served = self.sessions.get_mut(&id);
        served.map_or(0, |it| it.session.outbox().len())
    }

    /// Adds bytes from the client to the session's input buffer.
    pub fn receive(&mut self, id: SessionId, bytes: &[u8]) {
        if let Some(served) = self.sessions.get_mut(&id) {
            served.unread.extend_from_slice(bytes);
        }
    }

    /// Lets a session handle up to `events_max` events, its input and its timers. Returns the
    /// number of bytes that it has read.
    pub fn turn(&mut self, id: SessionId, now: Instant, events_max: usize) -> usize {
        if now >= self.lane.paused_after() {
            self.drop_unwritten_deliveries();
        }
        let Some(mut served) = self.sessions.remove(&id) else {
            return 0;
        };
        // A real connection handles all events before it writes. Deliveries that it has written
        // earlier are not marked as redelivered.
        let events_max = if served.events.contains(&Event::DeliveriesRequeued) {
            usize::MAX
        } else {
            events_max
        };
        let env = Env {
            topology: &self.topology,
            replies: &NoReplies,
            shards: &self.options.lane.shards,
            home: self.home,
            definitions_valid_until: self.lane.definitions_valid_until(),
            disk_wait_millis: self.lane.disk_wait_millis(self.beginning.now()),
            propagated: self.lane.propagated(),
        };
        let mut work = Work::default();
        let session = &mut served.session;
        for _ in 0..events_max.min(served.events.len()) {
            if let Some(event) = served.events.pop_front() {
                session.handle_event(now, &env, event, &mut work);
            }
        }
        let mut used = 0;
        if !served.lost {
            if session.wants_read() && !served.unread.is_empty() {
                used = session.handle_bytes(now, &env, &served.unread, &mut work);
                served.unread.advance(used);
            }
            if session.timeout().is_some_and(|at| at <= now) {
                session.handle_timeout(now, &env, &mut work);
            }
            session.pump(now, &env, &mut work);
        }
        self.end_turn(id, served, now, work);
        used
    }

    /// Submits a session's work, answers its questions to the backend, and drops it if it is over.
    fn end_turn(&mut self, id: SessionId, mut served: Box<Served>, now: Instant, mut work: Work) {
        let decided_at = now.plus_millis(self.backend_delay_millis);
        served
            .decisions
            .extend(backend::decisions(&work).map(|it| (decided_at, it)));
        if !served.decisions.is_empty() {
            let decided = served.decisions.extract_if(.., |it| it.0 <= now);
            served.events.extend(decided.map(|it| it.1));
        }
        self.submit(id, &mut work);
        if served.lost && served.session.is_over() {
            let left = orphans::of_session(&self.topology, id).into_iter();
            self.noted.extend(left.map(NodeTask::Cleanup));
        } else {
            self.sessions.insert(id, served);
        }
    }

    /// Deletes orphaned rows.
    pub fn sweep(&mut self, leads_definitions: bool) {
        let mut work = Work::default();
        let is_in_step = |node| self.lane.has_exchanged_rows_with(node);
        let knows_all = incarnations::knows_all(&self.topology, self.home.node, is_in_step);
        orphans::sweep(&self.topology, leads_definitions, knows_all, &mut work);
        if leads_definitions && knows_all {
            let now = self.beginning.now();
            self.mqtt_leftovers
                .step(&self.topology, now, LEFTOVER_GRACE_MILLIS, &mut work);
        }
        self.submit(NODE, &mut work);
    }

    /// Moves up to `count` bytes from the session's outbox to `out`.
    pub fn take_bytes(&mut self, id: SessionId, count: usize, out: &mut BytesMut) {
        let Some(served) = self.sessions.get_mut(&id) else {
            return;
        };
        let outbox = served.session.outbox();
        let mut slices = [IoSlice::new(&[]); 16];
        let filled = outbox.fill(&mut slices);
        let mut left = count;
        for slice in &slices[..filled] {
            let take = left.min(slice.len());
            out.extend_from_slice(&slice[..take]);
            left -= take;
        }
        outbox.advance(count - left);
    }

    /// Whether the node has closed the connection.
    #[must_use]
    pub fn has_closed(&mut self, id: SessionId) -> bool {
        let closed =
            |it: &mut Box<Served>| it.session.is_finished() && it.session.outbox().is_empty();
        self.sessions.get_mut(&id).is_none_or(closed)
    }

    /// Whether the session still exists. It may need to run even after its socket has closed.
    #[must_use]
    pub fn has_session(&self, id: SessionId) -> bool {
        self.sessions.contains_key(&id)
    }

    /// The error with which the node has closed a session.
    pub(crate) fn failure(&self, id: SessionId) -> Option<String> {
        self.sessions.get(&id)?.session.info().failure
    }

    /// The ids of all sessions.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionId> {
        self.sessions.keys().copied().collect()
    }

    /// Tells a session that its socket has closed.
    pub fn disconnect(&mut self, id: SessionId, now: Instant) {
        let Some(mut served) = self.sessions.remove(&id) else {
            return;
        };
        let env = Env {
            topology: &self.topology,
            replies: &NoReplies,
            shards: &self.options.lane.shards,
            home: self.home,
            definitions_valid_until: self.lane.definitions_valid_until(),
            disk_wait_millis: self.lane.disk_wait_millis(self.beginning.now()),
            propagated: self.lane.propagated(),
        };
        let mut work = Work::default();
        served.session.handle_disconnect(now, &env, &mut work);
        served.lost = true;
        self.end_turn(id, served, now, work);
    }
}

/// A session's number on its node.
#[must_use]
pub fn number(session: SessionId) -> u64 {
    session.0 - SessionId::of_node(session.node()).0
}

/// Describes a disk operation for the trace.
fn describe(op: &Op) -> String {
    let (file, token) = (op.file(), op.token().0);
    match op {
        Op::Create { zeroed, .. } => format!("op {token}: create {file}, {zeroed} bytes"),
        Op::Write {
            offset,
            contents,
            sync,
            ..
        } => {
            let bytes = contents.size();
            let synced = if *sync { ", synced" } else { "" };
            format!("op {token}: write {bytes} bytes to {file} at {offset}{synced}")
        }
        Op::Read { offset, len, .. } => {
            format!("op {token}: read {len} bytes of {file} at {offset}")
        }
        Op::Rename { from, .. } => format!("op {token}: rename {from} to {file}"),
        Op::Remove { .. } => format!("op {token}: remove {file}"),
    }
}
