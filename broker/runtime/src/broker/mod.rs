//! [`Broker`], the state that all tasks of a node share.
//!
//! Its fields are components that own their state and their locks. The broker's methods connect
//! them, and are grouped into files by job:
//!
//! | job | methods | main components |
//! |---|---|---|
//! | submitting work to the lane | this file | `topology`, `lane` |
//! | receiving the lane's outputs | `sink.rs` | `topology`, `sessions`, `node_tasks` |
//! | opening and closing sessions | `clients.rs`, `internal.rs` | `admission`, `sessions` |
//! | logins | `logins.rs` | `logins` |
//! | memory and disk alarms | `alarm_checks.rs` | `resources` |
//! | changes on behalf of the APIs | `operations.rs` | `operations` |
//! | the node's id and the cluster's name | `identity.rs` | `identity`, `cluster` |
//! | quotas of tenants | `quotas/` | `quotas` |
//! | statistics | `statistics/` | `statistics` |
//! | health findings | `health/` | `health` |
//!
//! Invariants:
//! - Only the sink writes the topology, under the lane's lock. All other code reads snapshots.
//! - A session sees a topology that is at least as new as the events that it receives.

pub mod admission;
mod alarm_checks;
pub mod alarms;
pub(crate) mod available_memory;
pub(crate) mod backup_state;
mod clients;
pub(crate) mod corruption;
pub mod events;
pub mod gauges;
pub mod health;
mod identity;
mod internal;
pub mod lagging_queues;
pub mod logins;
pub(crate) mod node_tasks;
pub mod operations;
pub(crate) mod packet_traces;
pub mod publishing_ids;
pub mod quotas;
mod resources;
mod session_options;
pub mod sessions;
mod sink;
pub mod statistics;
mod stream_lag;
mod thread_safety;

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::{Semaphore, watch};
use warren_broker_core::auth::password;
use warren_broker_core::client::SessionOptions;
use warren_broker_core::dispatch::reply_address::ReplyAddress;
use warren_broker_core::dispatch::work::{DirectReply, Ticket, Work};
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::endpoint::{Env, ReplyDirectory};
use warren_broker_core::event_exchange;
use warren_broker_core::ids::SessionId;
use warren_broker_core::node::{self, Destination, LaneInput};
use warren_broker_core::shard::Shard;
use warren_broker_core::topology::Topology;
use warren_cluster::cluster::Cluster;
use warren_cluster::{Handle, Receipt};
use warren_cluster_core::ids::{Instant, NodeId};
use warren_cluster_core::inbox::Input;
use warren_config::Config;

use self::admission::Admission;
use self::backup_state::BackupState;
use self::events::Events;
use self::gauges::Gauges;
use self::health::Monitor;
use self::identity::Identity;
use self::internal::InternalPermits;
use self::lagging_queues::LaggingQueues;
use self::logins::Logins;
use self::node_tasks::NodeTasks;
use self::operations::Operations;
use self::resources::Resources;
use self::sessions::Sessions;
use self::statistics::Statistics;
use crate::audit::{Audit, Principal};
use crate::exclusive_job::ExclusiveJob;
use crate::metrics::Registry;
use crate::ports::{Port, Service};
use crate::traces::Traces;

/// A search for MQTT clients can read all queues or bindings of a vhost.
const MQTT_SEARCHES_AT_ONCE: usize = 4;

/// A node's shared state. It is created before the lane opens, because it is the lane's sink.
pub struct Broker {
    // The node itself.
    config: Config,
    /// They change when a protocol is enabled or disabled.
    ports: watch::Sender<Vec<Port>>,
    identity: Identity,
    resources: Resources,

    // Replicated state, and the ways to change it.
    lane: OnceLock<Handle<Shard, Ticket>>,
    cluster: OnceLock<Arc<Cluster>>,
    topology: ArcSwap<Topology>,
    operations: Operations,
    node_tasks: NodeTasks,
    /// Only the lane's step uses it, so the lock is never contended.
    missed_copies: Mutex<node::MissedCopies>,
    /// Only the lane's step uses it, so the lock is never contended.
    staged_topology: Mutex<Option<node::StagedTopology>>,

    // Clients.
    admission: Admission,
    logins: Arc<Logins>,
    sessions: Sessions,
    quotas: Arc<quotas::NodeQuotas>,
    lagging_queues: LaggingQueues,
    /// Created for the first client, because the cluster's name is known by then.
    session_options: OnceLock<Arc<SessionOptions>>,

    // The expensive calls of the APIs.
    pub(crate) internal_permits: InternalPermits,
    /// Held during an import, a comparison or a restore from any API, because each needs much
    /// memory.
    pub imports: Arc<ExclusiveJob>,
    /// Each queue uses one of these locks, chosen by its id.
    pub(crate) replay_locks: [tokio::sync::Mutex<()>; 31],
    pub(crate) backups: BackupState,
    pub(crate) mqtt_searches: Arc<Semaphore>,

    // Monitoring.
    statistics: Statistics,
    health: Monitor,
    gauges: Gauges,
    registry: Registry,
    events: Events,
    audit: Arc<Audit>,
    packet_traces: packet_traces::Buffers,
    /// Set at startup if spans are exported.
    pub traces: OnceLock<Arc<Traces>>,
}

impl Broker {
    pub fn new(config: Config, registry: Registry, ports: Vec<Port>) -> Self {
        let resources = Resources::new(&config);
        let statistics = Statistics::default();
        let gauges = Gauges::new();
        corruption::describe();
        let mut topology = Topology::new(random());
        topology.set_consumer_timeout(config.consumer_timeout);
        topology.set_password_hashing(config.password_hashing);
        topology.set_default_queue_kind(config.default_queue_kind);
        topology.set_mqtt_limits(config.mqtt.limits);
        topology.set_object_limits(config.limits.objects());
        let audit = Arc::new(Audit::new(&config));
        let logins = Logins::new(
            config.loopback_users.clone(),
            resources.available_memory(),
            Arc::clone(&statistics.logins),
            Arc::clone(&audit),
        );
        Self {
            ports: watch::Sender::new(ports),
            identity: Identity::default(),
            resources,
            lane: OnceLock::new(),
            cluster: OnceLock::new(),
            topology: ArcSwap::from_pointee(topology),
            operations: Operations::default(),
            node_tasks: NodeTasks::default(),
            missed_copies: Mutex::default(),
            staged_topology: Mutex::default(),
            admission: Admission::default(),
            logins: Arc::new(logins),
            sessions: Sessions::new(),
            quotas: Arc::default(),
            lagging_queues: LaggingQueues::default(),
            session_options: OnceLock::new(),
            internal_permits: InternalPermits::default(),
            imports: Arc::default(),
            replay_locks: Default::default(),
            backups: BackupState::new(&config),
            mqtt_searches: Arc::new(Semaphore::new(MQTT_SEARCHES_AT_ONCE)),
            statistics,
            health: Monitor::default(),
            gauges,
            registry,
            events: Events::new(random()),
            audit,
            packet_traces: packet_traces::Buffers::default(),
            traces: OnceLock::new(),
            config,
        }
    }

    /// Work can be submitted after this call.
    pub(crate) fn set_lane(&self, lane: Handle<Shard, Ticket>) {
        self.identity.set_node(lane.node());
        self.set_incarnation(lane.incarnation());
        assert!(self.lane.set(lane).is_ok(), "a node opens its lane once");
    }

    pub fn lane(&self) -> &Handle<Shard, Ticket> {
        self.lane
            .get()
            .expect("clients are served only after the lane is open")
    }

    /// Called when the node has joined or bootstrapped its cluster.
    pub fn set_cluster(&self, cluster: Arc<Cluster>) {
        self.audit.join(&cluster);
        assert!(self.cluster.set(cluster).is_ok(), "a node starts once");
    }

    /// `None` while the node starts.
    pub fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.get().cloned()
    }

    pub fn events(&self) -> &Events {
        &self.events
    }

    pub fn audit(&self) -> &Audit {
        &self.audit
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    pub fn ports(&self) -> Vec<Port> {
        self.ports.borrow().clone()
    }

    pub(crate) fn watch_ports(&self) -> watch::Receiver<Vec<Port>> {
        self.ports.subscribe()
    }

    /// Replaces the ports of a service.
    pub fn set_ports(&self, service: Service, new: Vec<Port>) {
        self.ports.send_modify(|ports| {
            ports.retain(|it| it.service != service);
            ports.extend(new);
        });
    }

    /// The open ports. Messaging ports are closed while the node starts or stops.
    pub fn open_ports(&self) -> impl Iterator<Item = Port> {
        let ports = self.ports().into_iter();
        ports.filter(|it| !it.service.is_messaging() || self.serves())
    }

    pub fn admission(&self) -> &Admission {
        &self.admission
    }

    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    pub fn lagging_queues(&self) -> &LaggingQueues {
        &self.lagging_queues
    }

    /// The newest topology.
    pub fn topology(&self) -> arc_swap::Guard<Arc<Topology>> {
        self.topology.load()
    }

    /// The clock of sessions and cleanups. It pauses while the machine sleeps.
    pub fn now(&self) -> Instant {
        self.lane().awake()
    }

    /// Converts a time of [`Self::now`] to tokio's clock, which runs at the same rate.
    pub fn tokio_instant(&self, at: Instant) -> tokio::time::Instant {
        let from_now = Duration::from_micros(at.micros_since(self.now()));
        tokio::time::Instant::now() + from_now
    }

    /// The environment for one step of a session. Read `definitions_valid_until` before `topology`.
    pub fn env<'a>(
        &'a self,
        topology: &'a Arc<Topology>,
        definitions_valid_until: Instant,
    ) -> Env<'a> {
        Env {
            definitions_valid_until,
            disk_wait_millis: self.lane().disk_wait_millis(),
            propagated: self.lane().propagated(),
            topology,
            replies: self,
            shards: self,
            home: self.home(),
        }
    }

    /// Submits the work of one step of a session.
    pub fn submit(&self, session: SessionId, work: &mut Work) {
        self.submit_for(Principal::current, session, work);
    }

    /// Like [`Self::submit`], but the audit log names `who` instead of this task's principal.
    /// Returns the lane's receipt if any of the work was for the lane.
    pub fn submit_for(
        &self,
        who: impl Fn() -> Principal,
        session: SessionId,
        work: &mut Work,
    ) -> Option<Receipt> {
        let mut inputs: Vec<LaneInput> = Vec::with_capacity(work.items.len());
        for item in work.items.drain(..) {
            match node::destination_of(session, item) {
                Destination::Lane(mut input) => {
                    if let Input::Transact {
                        transaction, wait, ..
                    } = &mut input
                    {
                        let (who, topology) = (who(), self.topology());
                        event_exchange::sign(&topology, transaction, who.name_in_events());
                        self.audit.watch(who, &topology, transaction, wait);
                    }
                    inputs.push(input);
                }
                Destination::Backend(inquiry) => self.ask_backend(session, *inquiry),
                Destination::Audit(ended) => self.audit.record_ended(who(), &ended),
                Destination::Session(DirectReply { address, message }) => {
                    let event = Event::DirectReply { address, message };
                    self.sessions.put(address.session, [event]);
                }
            }
        }
        self.lane().submit(&mut inputs)
    }

    /// Publishes an event about this node.
    pub(crate) fn report_node_event(&self, kind: &str, text: String) {
        self.events
            .publish_event(kind, Some(self.lane().node()), None, text);
    }

    /// Whether this node leads shard 0, and therefore does the cluster's singleton work. A node
    /// without peers leads all its shards.
    pub(crate) fn leads_definitions(&self) -> bool {
        let cluster = self.cluster.get();
        cluster.is_some_and(|cluster| cluster.leads_definitions())
    }

    pub(crate) fn node_tasks(&self) -> &NodeTasks {
        &self.node_tasks
    }

    pub fn gauges(&self) -> &Gauges {
        &self.gauges
    }

    /// The metrics that the node's components record themselves.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }
}

/// 64 bits from the operating system's generator.
pub fn random() -> u64 {
    let mut bytes = [0; 8];
    getrandom::getrandom(&mut bytes).expect("the system has a random number generator");
    u64::from_le_bytes(bytes)
}

/// Random bytes for a password's hash.
pub fn random_salt() -> password::Random {
    (u128::from(random()) << 64 | u128::from(random())).to_le_bytes()
}

impl ReplyDirectory for Broker {
    fn alive(&self, address: ReplyAddress) -> bool {
        let node = address.session.node();
        if node == self.home().node {
            return self.sessions.replies_to(address);
        }
        // Only the other node knows whether its consumer still exists.
        self.reaches(node)
    }

    fn reaches(&self, node: NodeId) -> bool {
        node == self.home().node || self.lane().has_link_to(node)
    }
}
