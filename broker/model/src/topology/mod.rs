//! The topology: an immutable snapshot of all definitions, used for routing and lookups.
//!
//! A node derives the next snapshot from changed rows ([`Topology::apply`] on a clone) and swaps it
//! in atomically. A clone costs a few reference counts. A change copies only the paths to the
//! changed objects.
//!
//! Invariants:
//! - A binding is in its source's routing table exactly if its source and destination exist.
//!   Otherwise [`Topology::dangling`] lists it.
//! - Every vhost has the predeclared exchanges, which have no rows.
//! - An exchange's `generation` changes whenever its own routing changes, and is never reused for
//!   an exchange of the same name.
//! - An ordinary queue or binding has no allocation of its own (decision 0085).

use std::hash::BuildHasher;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use foldhash::fast::{FixedState, FoldHasher};
use imbl::shared_ptr::DefaultSharedPtr;
use imbl::{GenericHashMap, OrdMap, OrdSet};
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::packed_set::PackedSet;
use warren_cluster_core::rows::{RowKey, Transaction, Version};

use crate::definitions::mqtt::MqttLimits;
use crate::definitions::{
    ExchangeKey, ExchangeRow, GENERATIONS_SINCE, HashingAlgorithm, IncarnationRow, InitialVersion,
    Mute, NodeIncarnation, OptionalCheck, OwnQueue, ParameterRow, Pattern, Pause, PermissionRow,
    QueueKind, RowStore, Tombstone, TopicPermissionRow, UserRow, VhostLimits, VhostRow, changes,
};
use crate::ids::{QueueId, SessionId};
use crate::names::Name;
use crate::packed::PairSet;

mod binding;
mod binding_index;
mod build;
mod client_rules;
mod connection_counts;
mod direct;
mod disabled_patterns;
mod effective_options;
pub mod hash_and_random;
pub mod headers;
mod id_ranges;
mod imports;
mod indexes;
mod link_parameters;
mod link_states;
mod linking;
mod load;
mod mqtt;
pub mod new_policies;
pub mod object_limits;
mod password_cache;
mod pending_replays;
mod policies;
pub mod policy_change;
mod queue;
mod queue_index;
mod read_replicas;
pub mod route;
mod shared_rows;
mod table;
mod target;
mod topic;
mod unreadable;
mod vhost;
mod web_sessions;

pub use binding::{Binding, SharedFields};
use binding_index::BindingIndex;
pub use client_rules::ClientRules;
pub use connection_counts::Open;
use connection_counts::Usage;
pub use effective_options::{PublishRules, explain};
pub use link_parameters::{LinkParameter, LinkParameters};
pub use load::STREAMED_KINDS;
pub use password_cache::PasswordCache;
pub use policies::{Policies, Policy};
pub use queue::{Queue, QueueFields};
use queue_index::QueueIndex;
pub use route::{RouteBuffer, RouteCache};
use table::Table;
pub use unreadable::ApplyError;

/// A persistent hash map that uses the topology's seed.
type Map<K, V> = GenericHashMap<K, V, Seed, DefaultSharedPtr>;

/// The default consumer timeout in milliseconds. See [`Topology::set_consumer_timeout`].
pub const CONSUMER_TIMEOUT: u64 = 1_800_000;

/// The seed of hash maps.
#[derive(Clone, Copy, Debug)]
pub struct Seed(pub u64);

/// A snapshot of all definitions.
#[derive(Clone)]
pub struct Topology {
    seed: Seed,
    /// The number of calls of `apply`, which increases with every change.
    serial: u64,
    /// The node that holds this snapshot. 0 stands for any node.
    home: NodeId,
    /// The default consumer timeout of quorum queues, in milliseconds
    /// ([`Topology::set_consumer_timeout`]).
    consumer_timeout: u64,
    mqtt_limits: MqttLimits,
    /// The algorithm with which this node hashes new passwords
    /// ([`Topology::set_password_hashing`]).
    password_hashing: HashingAlgorithm,
    /// The type of queues that are declared without one ([`Topology::set_default_queue_kind`]).
    default_queue_kind: QueueKind,
    object_limits: object_limits::ObjectLimits,
    cluster_version: u32,
    initial_version: InitialVersion,
    replicated: Version,
    local: Version,
    /// The serial of the last change to a user, a permission or an optional check.
    security: u64,
    /// Whether any vhost has ever been traced.
    traces: bool,
    unfinished_imports: OrdMap<Arc<str>, imports::Markers>,
    vhosts: Map<Arc<str>, Arc<Vhost>>,
    id_ranges: PackedSet<id_ranges::IdRange>,
    users: Map<Arc<str>, Arc<User>>,
    /// The permissions by user, and then by vhost.
    grants: Map<Arc<str>, Map<Arc<str>, Arc<Grants>>>,
    indexes: Indexes,
}

/// A row that has no effect, because its vhost or the destination of its binding does not exist.
#[derive(Clone)]
struct Dangling {
    store: RowStore,
    version: Version,
    /// The value of a node-local row whose vhost is not known yet. Replicated and node-local rows
    /// arrive independently, in any order.
    early: Option<Bytes>,
    /// For a queue's row, the tombstone that replaces it when it is deleted.
    queue: Option<Tombstone>,
}

/// Indexes that span all vhosts.
#[derive(Clone, Default)]
struct Indexes {
    queues_by_shard: PairSet,
    queue_counts: OrdMap<ShardId, u32>,
    /// By node, the queues that are deleted when an incarnation of the node ends.
    queues_by_node: PairSet,
    recent_rows: shared_rows::RecentRows,
    /// The exclusive queues by session.
    owned: PairSet,
    streams: OrdSet<QueueId>,
    tombstones: OrdMap<QueueId, Tombstone>,
    dangling: OrdMap<RowKey, Dangling>,
    /// The node-local queues that have lost their names to replicated ones, by their rows.
    shadowed: OrdMap<RowKey, Queue>,
    /// The vhosts and names of exchanges that have bindings but do not exist. Those bindings are
    /// not in `dangling`, because one exchange can have millions.
    missing_sources: OrdSet<(Arc<str>, Name)>,
    unreadable: unreadable::UnreadableRows,
    incarnations: OrdMap<NodeId, (Version, IncarnationRow)>,
    /// Global parameters.
    parameters: OrdMap<Arc<str>, (Version, Arc<ParameterRow>)>,
    /// The mutes of health findings, by their ids.
    mutes: OrdMap<Arc<str>, Arc<Mute>>,
    pauses: OrdMap<QueueId, Arc<Pause>>,
    usage: Usage,
    web_sessions: web_sessions::ByDigest,
    link_states: link_states::ByKey,
    pending_replays: pending_replays::Markers,
}

/// A vhost and all of its objects.
#[derive(Clone)]
pub struct Vhost {
    seed: Seed,
    name: Arc<str>,
    version: Version,
    row: VhostRow,
    /// The topology's serial at the last change of anything in the vhost.
    serial: u64,
    exchanges: Map<Name, Arc<Exchange>>,
    queues: QueueIndex,
    bindings: BindingIndex,
    /// Auto-delete exchanges that have lost their last binding.
    unbound: OrdSet<Name>,
    /// The exchanges whose alternate exchange is the default exchange.
    default_alternates: OrdSet<Name>,
    policies: Arc<Policies>,
    link_parameters: LinkParameters,
    /// The bans and the traces of MQTT clients.
    client_rules: [ClientRules; 2],
    /// The limits, and the version of their row.
    limits: Option<(Version, VhostLimits)>,
    /// Queues whose own arguments make them refuse publishes.
    refusing: PairSet,
    /// Whether a publish must check its queues ([`Vhost::may_refuse`]).
    may_refuse: bool,
    /// Whether its messages are copied to `amq.rabbitmq.trace`.
    is_traced: bool,
    is_protected: bool,
}

/// An exchange and its routing table.
#[derive(Clone)]
pub struct Exchange {
    pub name: Name,
    pub store: RowStore,
    /// The version of the row. It is 0 for a predeclared exchange, which has no row.
    pub version: Version,
    pub row: ExchangeRow,
    /// A number that changes whenever the exchange's row or bindings change, for route caches.
    generation: u64,
    table: Table,
    /// The kind of the exchange's internal queue, if it has one.
    own: Option<OwnQueue>,
    /// The alternate exchange that a policy sets.
    by_policy: Option<Box<[u8]>>,
}

#[derive(PartialEq, Eq, Debug)]
pub struct User {
    pub name: Arc<str>,
    pub version: Version,
    pub row: UserRow,
    pub proof: PasswordCache,
}

/// A user's permissions in one vhost.
#[derive(Clone)]
pub struct Grants {
    serial: u64,
    permission: Option<Arc<Permission>>,
    topics: Map<Name, Arc<TopicPermission>>,
}

/// A permission row and its patterns.
#[derive(Debug)]
pub struct Permission {
    pub version: Version,
    pub row: PermissionRow,
    pub(crate) configure: Pattern,
    pub(crate) write: Pattern,
    pub(crate) read: Pattern,
}

/// A topic permission row. Its patterns contain variables, which a permission check expands.
#[derive(Debug)]
pub struct TopicPermission {
    pub version: Version,
    pub row: TopicPermissionRow,
    /// The expanded read pattern. Binds have no cache, and would otherwise compile it every time.
    pub(crate) read: OnceLock<Box<Pattern>>,
}

/// A queue and its shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Destination {
    pub shard: ShardId,
    pub queue: QueueId,
}

impl Topology {
    /// The cluster version of the previous release. The server asserts that it equals the cluster's
    /// `OLDEST_CLUSTER_VERSION`, which the model may not import.
    pub const VERSION_MIN: u32 = 5;

    /// An empty topology. The seed prevents clients from choosing names whose hashes collide.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let seed = Seed(seed);
        Self {
            seed,
            serial: 0,
            home: NodeId(0),
            consumer_timeout: CONSUMER_TIMEOUT,
            mqtt_limits: MqttLimits::default(),
            password_hashing: HashingAlgorithm::default(),
            default_queue_kind: QueueKind::Classic,
            object_limits: Default::default(),
            cluster_version: 0,
            initial_version: InitialVersion::default(),
            replicated: Version(0),
            local: Version(0),
            security: 0,
            traces: false,
            unfinished_imports: OrdMap::new(),
            vhosts: Map::with_hasher(seed),
            users: Map::with_hasher(seed),
            grants: Map::with_hasher(seed),
            id_ranges: PackedSet::default(),
            indexes: Indexes::default(),
        }
    }

    /// The newest version of the store that this snapshot has.
    #[inline]
    #[must_use]
    pub fn version(&self, store: RowStore) -> Version {
        match store {
            RowStore::Replicated => self.replicated,
            RowStore::Local => self.local,
        }
    }

    /// Sets the node that holds this snapshot, and therefore owns a part of the unlogged rows.
    pub fn set_home(&mut self, node: NodeId) {
        self.home = node;
    }

    #[inline]
    #[must_use]
    pub fn home(&self) -> NodeId {
        self.home
    }

    /// Sets for how many milliseconds a consumer of a quorum queue may leave a message
    /// unacknowledged, unless an argument or a policy sets a timeout. 0 means no limit. A shard
    /// takes its queues' options from its leader's node, so that node's value applies.
    pub fn set_consumer_timeout(&mut self, millis: u64) {
        self.consumer_timeout = millis;
    }

    /// Sets the type of queues that are declared on this node without one, if their vhost has no
    /// default type.
    pub fn set_default_queue_kind(&mut self, kind: QueueKind) {
        self.default_queue_kind = kind;
    }

    /// The type of a vhost's queues that are declared without one, if their properties allow it.
    #[must_use]
    pub fn default_queue_kind(&self, vhost: &VhostRow) -> QueueKind {
        match vhost.default_queue_type.as_str() {
            "" => self.default_queue_kind,
            "quorum" => QueueKind::Quorum,
            "stream" => QueueKind::Stream,
            _ => QueueKind::Classic,
        }
    }

    /// How this node hashes new passwords.
    pub fn set_password_hashing(&mut self, algorithm: HashingAlgorithm) {
        self.password_hashing = algorithm;
    }

    /// The algorithm for passwords that are set now.
    #[must_use]
    pub fn password_hashing(&self) -> HashingAlgorithm {
        self.password_hashing
    }

    pub fn set_cluster_version(&mut self, version: u32) {
        self.cluster_version = version;
    }

    /// The version that all running nodes support. The row can be missing or lower, but nodes that
    /// are older than [`Self::VERSION_MIN`] never take part in the cluster.
    #[inline]
    #[must_use]
    pub fn cluster_version(&self) -> u32 {
        self.cluster_version.max(Self::VERSION_MIN)
    }

    /// The version with which the cluster was created, or 0 if that is below 5.
    #[must_use]
    pub fn initial_version(&self) -> u32 {
        self.initial_version.0
    }

    /// Whether the cluster's row has arrived.
    #[must_use]
    pub fn has_cluster_version(&self) -> bool {
        self.cluster_version != 0
    }

    /// Whether the unlogged row with this version belongs to another node.
    #[inline]
    #[must_use]
    pub fn is_elsewhere(&self, store: RowStore, version: Version) -> bool {
        let node = version.node().filter(|_| store == RowStore::Local);
        node.is_some_and(|node| node != self.home && self.home != NodeId(0))
    }

    /// The newest incarnation of a node, and the version of its row.
    #[must_use]
    pub fn incarnation(&self, node: NodeId) -> Option<(Version, IncarnationRow)> {
        self.indexes.incarnations.get(&node).copied()
    }

    /// The newest incarnation of every node that ever served clients.
    pub fn incarnations(&self) -> impl Iterator<Item = (NodeId, IncarnationRow)> {
        self.indexes
            .incarnations
            .iter()
            .map(|(node, (_, incarnation))| (*node, *incarnation))
    }

    /// Whether this is the only node that has ever served clients of the cluster.
    #[must_use]
    pub fn is_alone(&self, node: NodeId) -> bool {
        self.indexes.incarnations.keys().all(|it| *it == node)
    }

    /// Whether the definitions name another incarnation of the node, or have fenced this one.
    #[must_use]
    pub fn is_over(&self, home: NodeIncarnation) -> bool {
        let incarnation = self.incarnation(home.node);
        incarnation.is_some_and(|(_, it)| it.incarnation != home.incarnation || it.fenced)
    }

    /// Whether the definitions have fenced this incarnation or a later one.
    #[must_use]
    pub fn has_ended(&self, home: NodeIncarnation) -> bool {
        let known = self.incarnation(home.node);
        known.is_some_and(|(_, it)| it.fenced && it.incarnation >= home.incarnation)
    }

    /// A number that increases with every change.
    #[inline]
    #[must_use]
    pub fn serial(&self) -> u64 {
        self.serial
    }

    /// A number that increases with every change to a user or a permission. Sessions use it to
    /// invalidate their caches.
    #[inline]
    #[must_use]
    pub fn security_serial(&self) -> u64 {
        self.security
    }

    /// Whether any vhost may be traced.
    #[must_use]
    #[inline]
    pub fn traces(&self) -> bool {
        self.traces
    }

    #[inline]
    #[must_use]
    pub fn vhost(&self, name: &str) -> Option<&Arc<Vhost>> {
        self.vhosts.get(name)
    }

    /// All vhosts, in no particular order.
    pub fn vhosts(&self) -> impl Iterator<Item = &Arc<Vhost>> {
        self.vhosts.values()
    }

    #[must_use]
    pub fn user(&self, name: &str) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// All users, in no particular order.
    pub fn users(&self) -> impl Iterator<Item = &Arc<User>> {
        self.users.values()
    }

    /// The user's permission in the vhost. Without one, the user cannot open the vhost.
    #[must_use]
    pub fn permission(&self, user: &str, vhost: &str) -> Option<&Arc<Permission>> {
        self.grants(user, vhost)?.permission.as_ref()
    }

    /// The user's permissions of both kinds in the vhost.
    #[must_use]
    pub fn grants(&self, user: &str, vhost: &str) -> Option<&Arc<Grants>> {
        self.grants.get(user)?.get(vhost)
    }

    /// Every user, vhost and the user's permissions in that vhost, in no particular order.
    pub fn all_grants(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<str>, &Arc<Grants>)> {
        self.grants.iter().flat_map(|(user, vhosts)| {
            vhosts
                .iter()
                .map(move |(vhost, grants)| (user, vhost, grants))
        })
    }

    /// The global parameters, ordered by name.
    pub fn global_parameters(&self) -> impl Iterator<Item = (&Arc<str>, &ParameterRow)> {
        let parameters = self.indexes.parameters.iter();
        parameters.map(|(name, (_, row))| (name, &**row))
    }

    /// A global parameter and the version of its row.
    #[must_use]
    pub fn global_parameter(&self, name: &str) -> Option<(Version, &ParameterRow)> {
        let (version, row) = self.indexes.parameters.get(name)?;
        Some((*version, row))
    }

    /// Whether an optional permission check applies. [`Self::security_serial`] changes with it.
    #[must_use]
    pub fn enforces(&self, check: OptionalCheck) -> bool {
        let switch = self.global_parameter(check.parameter());
        let switch = switch.and_then(|(_, row)| row.flag());
        switch.unwrap_or_else(|| self.initial_version.0 >= check.since())
    }

    /// The mutes of health findings with their ids, including expired ones.
    pub fn mutes(&self) -> impl Iterator<Item = (&str, &Arc<Mute>)> {
        self.indexes.mutes.iter().map(|(id, mute)| (&**id, mute))
    }

    #[must_use]
    pub fn mute(&self, id: &str) -> Option<&Arc<Mute>> {
        self.indexes.mutes.get(id)
    }

    /// The pauses of queues, including those that have ended or whose queues are deleted.
    pub fn pauses(&self) -> impl Iterator<Item = (QueueId, &Arc<Pause>)> {
        self.indexes.pauses.iter().map(|(id, pause)| (*id, pause))
    }

    /// The queue's pause, which may have ended.
    #[must_use]
    pub fn pause(&self, queue: QueueId) -> Option<&Arc<Pause>> {
        self.indexes.pauses.get(&queue)
    }

    #[must_use]
    pub fn active_pause(&self, queue: QueueId, now_ms: u64) -> Option<&Arc<Pause>> {
        self.pause(queue).filter(|it| !it.has_ended(now_ms))
    }

    /// The connections and channels that count towards a vhost's limits.
    #[must_use]
    pub fn open_in_vhost(&self, name: &str) -> Open {
        self.indexes.usage.of_vhost(name)
    }

    /// The connections and channels that count towards a user's limits.
    #[must_use]
    pub fn open_of_user(&self, name: &str) -> Open {
        self.indexes.usage.of_user(name)
    }

    /// The number of channels of a connection that counts towards a limit.
    #[must_use]
    pub fn channels_of(&self, session: SessionId) -> u64 {
        self.indexes.usage.channels_of(session)
    }

    /// The queues of a shard whose ids are `first` or greater, ascending.
    pub fn queues_of_shard(&self, shard: ShardId, first: QueueId) -> impl Iterator<Item = &Queue> {
        let ids = self
            .indexes
            .queues_by_shard
            .members(shard.0.into(), first.0);
        ids.filter_map(|id| self.queue(QueueId(id)))
    }

    /// The number of queues in each shard that has any.
    pub fn queue_counts(&self) -> impl Iterator<Item = (ShardId, u32)> {
        let counts = self.indexes.queue_counts.iter();
        counts.map(|(shard, count)| (*shard, *count))
    }

    /// The queues that are deleted when an incarnation of the node ends, ascending by id.
    pub fn queues_tied_to(&self, node: NodeId) -> impl Iterator<Item = &Queue> {
        let ids = self.indexes.queues_by_node.members(node.0, 0);
        ids.filter_map(|id| self.queue(QueueId(id)))
    }

    /// The exclusive queues of a connection, in order of creation.
    pub fn queues_owned_by(&self, session: SessionId) -> impl Iterator<Item = &Queue> {
        self.queues_owned_from(session, QueueId(0))
    }

    /// The exclusive queues of a connection whose ids are `first` or greater, ascending.
    pub fn queues_owned_from(
        &self,
        session: SessionId,
        first: QueueId,
    ) -> impl Iterator<Item = &Queue> {
        let ids = self.indexes.owned.members(session.0, first.0);
        ids.filter_map(|id| self.queue(QueueId(id)))
    }

    /// Sessions of a node that have exclusive queues.
    pub fn owners(&self, node: NodeId) -> impl Iterator<Item = SessionId> {
        let (first, last) = SessionId::all_of(node);
        let next = |from| {
            self.indexes
                .owned
                .iter_from(from)
                .next()
                .map(|it| SessionId(it.0))
        };
        let after = move |session: &SessionId| next((session.0, u64::MAX));
        std::iter::successors(next((first.0, 0)), after).take_while(move |it| *it <= last)
    }

    /// Deleted queues whose shards have not yet confirmed that they dropped them.
    pub fn tombstones(&self) -> impl Iterator<Item = &Tombstone> {
        self.indexes.tombstones.values()
    }

    /// The tombstones of the queues whose ids are `first` or greater, ascending.
    pub fn tombstones_from(&self, first: QueueId) -> impl Iterator<Item = &Tombstone> {
        self.indexes.tombstones.range(first..).map(|it| it.1)
    }

    /// Whether a queue was deleted and its shard has not yet confirmed that it dropped it.
    #[must_use]
    pub fn has_tombstone(&self, queue: QueueId) -> bool {
        self.indexes.tombstones.contains_key(&queue)
    }

    /// Rows that have no effect, because an end of the binding or the vhost does not exist, or
    /// because no version can read them. They can be deleted on condition that they are unchanged.
    pub fn dangling(&self) -> impl Iterator<Item = (RowStore, RowKey, Version)> {
        let stores = [RowStore::Replicated, RowStore::Local].into_iter();
        stores.flat_map(|store| self.dangling_of(store, None))
    }

    /// The rows of [`Self::dangling`] that are in this store and belong to no other node.
    pub fn dangling_in(
        &self,
        store: RowStore,
    ) -> impl Iterator<Item = (RowStore, RowKey, Version)> {
        let is_split = store == RowStore::Local && self.home != NodeId(0);
        let nodes = match is_split {
            true => vec![Some(NodeId(0)), Some(self.home)],
            false => vec![None],
        };
        nodes
            .into_iter()
            .flat_map(move |node| self.dangling_of(store, node))
    }

    /// The dangling rows of one [node](binding_index::node_of), or of all nodes.
    fn dangling_of(
        &self,
        store: RowStore,
        node: Option<NodeId>,
    ) -> impl Iterator<Item = (RowStore, RowKey, Version)> {
        let indexes = &self.indexes;
        let listed = indexes
            .dangling
            .iter()
            .map(|(row, it)| (it.store, row, it.version));
        let listed = listed
            .chain(indexes.unreadable.iter())
            .map(|(store, row, version)| (store, row.clone(), version))
            .chain(self.dangling_replays())
            .filter(move |it| it.0 == store)
            .filter(move |it| node.is_none_or(|node| node == binding_index::node_of(it.2)));
        let sourceless = indexes
            .missing_sources
            .iter()
            .filter_map(move |(vhost, source)| {
                let bindings = &self.vhost(vhost)?.bindings;
                Some(bindings.of_source(vhost, source, store, node))
            });
        let sourceless = sourceless
            .flatten()
            .map(|it| (it.store, it.row_key(), it.version));
        listed.chain(sourceless.filter(|it| !indexes.dangling.contains_key(&it.1)))
    }

    /// The tombstone that replaces a dangling queue row when it is deleted. It is needed because
    /// the queue's shard may have created the queue.
    #[must_use]
    pub fn dangling_queue(&self, row: &RowKey) -> Option<Tombstone> {
        self.indexes.dangling.get(row)?.queue
    }

    /// A user's or vhost's generation that differs from those in this and all earlier topologies.
    #[must_use]
    pub fn new_generation(&self) -> u64 {
        match self.cluster_version >= GENERATIONS_SINCE {
            true => self.replicated.0 + 1,
            false => 0,
        }
    }

    /// The node-local queues that get no messages, because a replicated queue has had their name.
    pub fn shadowed_queues(&self) -> impl Iterator<Item = &Queue> {
        self.indexes.shadowed.values()
    }
}

impl Exchange {
    /// A transaction that makes a concurrent auto-delete fail, if that was planned while the
    /// exchange had no binding.
    #[must_use]
    pub fn kept(&self, vhost: &Vhost) -> Transaction {
        let (vhost, name) = (vhost.name(), &self.name);
        changes::keep_exchange(ExchangeKey { vhost, name }, self.version, &self.row)
    }

    /// A number that changes whenever the exchange's row or bindings change. Two exchanges with the
    /// same name and vhost never have the same generation.
    #[inline]
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The alternate exchange, from the exchange's arguments or else from a policy.
    #[inline]
    #[must_use]
    pub fn alternate(&self) -> Option<&[u8]> {
        self.row.alternate().or(self.by_policy.as_deref())
    }

    /// Whether this is one of the exchanges that every vhost has. They have no rows.
    #[must_use]
    pub fn is_predeclared(&self) -> bool {
        self.version == Version(0)
    }

    /// Whether the exchange survives the loss of its node, and so belongs in exports and backups.
    #[must_use]
    pub fn is_kept(&self) -> bool {
        self.store == RowStore::Replicated && self.row.durable
    }

    #[inline]
    #[must_use]
    pub fn is_default(&self) -> bool {
        self.name.is_empty()
    }
}

impl Grants {
    /// A number that changes whenever one of these permissions changes.
    #[inline]
    #[must_use]
    pub fn serial(&self) -> u64 {
        self.serial
    }

    #[must_use]
    pub fn permission(&self) -> Option<&Arc<Permission>> {
        self.permission.as_ref()
    }

    /// The topic permission for an exchange. Without one, every routing key is allowed.
    #[must_use]
    pub fn topic(&self, exchange: &[u8]) -> Option<&Arc<TopicPermission>> {
        self.topics.get(exchange)
    }

    /// Every topic permission with its exchange, in no particular order.
    pub fn topics(&self) -> impl Iterator<Item = (&Name, &Arc<TopicPermission>)> {
        self.topics.iter()
    }
}

impl BuildHasher for Seed {
    type Hasher = FoldHasher<'static>;

    #[inline]
    fn build_hasher(&self) -> FoldHasher<'static> {
        FixedState::with_seed(self.0).build_hasher()
    }
}

#[cfg(test)]
mod tests;
