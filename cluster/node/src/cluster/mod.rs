//! Starts and runs a node's cluster services: the cluster port, peer links, admission and their
//! background tasks.
//!
//! [`start`] connects an open lane to its peers, or bootstraps a single-node cluster.
//! [`become_member`] joins a cluster from an empty data directory, before the lane is opened.
//! The submodules add the operator's requests to [`Cluster`], and two of its background tasks.

mod address_announcer;
pub mod administration;
pub mod administrators;
mod connectivity;
mod placement_driver;
mod queries;
mod recovery;
pub mod rotation;
mod shutdown;
pub mod watch;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch::Receiver;
use tokio::time::timeout;
use warren_cluster_core::ids::{NodeId, ShardId, Time};
use warren_cluster_core::lane::ShardStatus;
use warren_cluster_core::machine::Machine;
use warren_cluster_core::members::{
    Bootstrap, CLUSTER_VERSION, CertificateAuthority, Cluster as ClusterRow, Directory, Node,
    NodeState,
};
use warren_cluster_core::placement;

use crate::certificates::erasure::erase_key;
use crate::certificates::lost_credentials::load_or_restore_keys;
use crate::certificates::renewal::renew;
pub use crate::cluster::connectivity::LINKS_WAIT;
use crate::cluster::placement_driver::PlacementDriver;
use crate::driver::handle::Handle;
use crate::driver::link_inputs::LinkInputs;
use crate::driver::weak_lane::WeakLane;
use crate::join::token::{JoinToken, Secret};
use crate::join::{self, Addresses};
use crate::local;
use crate::local::lineage::{Lineage, Start};
use crate::membership::admission::Registrar;
pub use crate::membership::admission::TokenError;
use crate::membership::announced::{Announced, member_addresses, with_announced};
pub use crate::membership::error::Error;
use crate::membership::formation;
pub use crate::membership::joining::become_member;
use crate::membership::secret::{ClusterSecret, Purpose};
use crate::net::grpc::Routes;
use crate::net::link::{LinkOptions, LinkStatus, Links};
use crate::net::listener::{Listener, Port};
use crate::rpc::client::NodeRpc;
use crate::rpc::event_log::EventLog;
pub use crate::rpc::old_peers::refuse_old_peers;
use crate::rpc::old_peers::{VersionGate, may_have_old_peers};
use crate::rpc::server;
use crate::tls::mismatch::ClusterMismatch;
use crate::tls::signer::Signer;
use crate::tls::{Credentials, Files, NodeKeys, SignRequest};
use crate::util::fatal::vital;
use crate::util::sync::lock;
use crate::util::task::{JoinHandle, spawn, spawn_blocking};

/// How often a node that has peers without a row checks whether its rows are up to date.
const NEWER_PERIOD: Duration = Duration::from_millis(200);
const READY_PERIOD: Duration = Duration::from_millis(20);

/// A node's description of itself, and the settings of its cluster services.
#[derive(Clone, Debug)]
pub struct Options {
    /// The data directory.
    pub dir: PathBuf,
    pub name: String,
    pub zone: String,
    /// The cluster's name, if this node bootstraps it.
    pub cluster_name: String,
    /// The addresses at which other nodes reach this node, as `host:port`.
    pub addresses: Vec<String>,
    /// Addresses at which any member may be found, if the members' addresses have changed.
    pub seek: Vec<String>,
    /// The cluster secret, whose holders may join and administer the cluster.
    pub secret: Option<ClusterSecret>,
    pub amqp: Vec<String>,
    pub http: Vec<String>,
    pub handshake_timeout: Duration,
    /// The replicas of a node that is down for longer than this are rebuilt elsewhere.
    pub replace_after: Duration,
    /// The events that this node sends to subscribers.
    pub event_log: Arc<EventLog>,
}

/// A node's running cluster services. Dropping them without [`Cluster::stop`] is like a kill.
pub struct Cluster {
    pub(crate) registrar: Arc<Registrar>,
    pub(crate) rpc: Arc<NodeRpc>,
    pub(crate) placement: placement::Options,
    links: Links,
    pub(crate) reachable: Receiver<std::collections::BTreeSet<NodeId>>,
    sought: Receiver<Option<ClusterMismatch>>,
    node: NodeId,
    addresses: Vec<String>,
    address: SocketAddr,
    port: Mutex<Option<Port>>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

/// Opens the cluster port and the links of a running lane. The first node also bootstraps the
/// cluster. The port serves `routes` in addition to the cluster's own services.
///
/// # Errors
/// See [`Error`].
pub async fn start<M, T>(
    handle: &Handle<M, T>,
    options: Options,
    listener: Listener,
    routes: Routes,
) -> Result<Cluster, Error>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + Sync + 'static,
{
    let shared = handle.shared();
    let files = Files::new(&options.dir);
    let keys = keys(handle, &files, &options).await?;
    let credentials = Arc::new(Credentials::new(&keys)?);
    let link_options = link_options(&shared.local)?;
    let arrivals = Arc::new(LinkInputs::new(shared));
    credentials.apply_directory(&shared.peers.directory.borrow());
    let links = Links::start(link_options, credentials.clone(), arrivals);
    if !shared.peers.set_links(links.clone()) {
        return Err(Error::Started);
    }
    let cached = shared.local.peers();
    let rows = shared.peers.directory.borrow().clone();
    let peers = &shared.peers;
    let registrar = registrar(handle, Signer::open(files.clone(), keys.cluster), &options);
    registrar
        .announced
        .send_modify(|it| it.restore_observed(&cached));
    if !may_have_old_peers(&rows) {
        let announced = registrar.announced.borrow();
        links.set_peers(addresses(&rows, &announced, &cached, keys.node));
    }
    let event_log = options.event_log.clone();
    let rpc = NodeRpc::new(registrar.clone(), credentials.clone(), event_log, peers);
    connectivity::serve(&rpc, links.clone());
    let routes = join::add_routes(routes, keys.cluster, registrar.clone());
    let routes = server::add_routes(routes, rpc.clone());
    let routes = formation::add_routes(routes, &registrar, &options.name);
    let address = listener.address();
    let limit = options.handshake_timeout;
    let port = listener.start(&credentials, links.clone(), routes, limit)?;
    let cluster = Cluster {
        registrar: registrar.clone(),
        rpc,
        placement: placement_options(&options),
        links,
        node: keys.node,
        addresses: options.addresses.clone(),
        address,
        port: Mutex::new(Some(port)),
        reachable: peers.reachable.subscribe(),
        sought: peers.sought.subscribe(),
        tasks: Mutex::default(),
    };
    if handle.is_first() || registrar.directory().cluster.is_some() {
        found(&registrar, &files, &keys, &options, handle.shards()).await?;
    }
    *lock(&cluster.tasks) = spawn_tasks(&cluster, credentials, options, cached);
    Ok(cluster)
}

fn link_options(local: &local::Local) -> Result<LinkOptions, Error> {
    let (incarnation, id) = (local.incarnation, local::random()?);
    let lineage = Lineage::open(
        &local.dir,
        local.identity.log,
        local.identity.node,
        Start { incarnation, id },
    );
    Ok(LinkOptions {
        lineage: Some(Arc::new(lineage)),
        ..LinkOptions::new(incarnation, id)
    })
}

/// Starts a member's background tasks.
fn spawn_tasks(
    cluster: &Cluster,
    credentials: Arc<Credentials>,
    options: Options,
    cached: Addresses,
) -> Vec<JoinHandle<()>> {
    let (registrar, links) = (|| cluster.registrar.clone(), cluster.links.clone());
    let driver = PlacementDriver::new(cluster).run();
    let observing = address_announcer::record_sources(registrar(), links.sources());
    let following = follow(registrar(), links, credentials.clone(), cached.clone());
    let renewing = renew(registrar(), credentials.clone(), Files::new(&options.dir));
    let erasing = erase_key(registrar(), options.dir.clone());
    let reconnecting = cluster.rpc.clone().follow_links(cluster.reachable.clone());
    let linked = cluster.rpc.linked.clone();
    let querying = formation::query_unreachable_members(registrar(), linked, cluster.node);
    let announcing = address_announcer::run(cluster.rpc.clone(), credentials, options, cached);
    vec![
        spawn(vital("the membership watcher", following)),
        spawn(vital("the placement driver", driver)),
        spawn(vital("the certificate renewal task", renewing)),
        spawn(vital("the CA key erasure task", erasing)),
        spawn(vital("the address announcement task", announcing)),
        spawn(vital("the peer address watcher", observing)),
        spawn(vital("the peer connection cleanup task", reconnecting)),
        spawn(querying),
    ]
}

fn registrar<M, T>(handle: &Handle<M, T>, signer: Signer, options: &Options) -> Arc<Registrar>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + Sync + 'static,
{
    let (shared, clock) = (handle.shared(), handle.shared().clock);
    Arc::new(Registrar::new(
        Arc::new(WeakLane {
            shared: Arc::downgrade(shared),
        }),
        signer,
        shared.peers.directory.subscribe(),
        shared.peers.reachable.subscribe(),
        options.secret.clone(),
        Arc::new(move || clock.now().wall),
    ))
}

fn placement_options(options: &Options) -> placement::Options {
    let millis = u64::try_from(options.replace_after.as_millis()).unwrap_or(u64::MAX);
    placement::Options {
        replace_after_millis: millis,
        ..placement::Options::default()
    }
}

/// Loads the node's key and certificates. The first node creates them at its first start.
async fn keys<M, T>(
    handle: &Handle<M, T>,
    files: &Files,
    options: &Options,
) -> Result<NodeKeys, Error>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    let foreign = |cause: String| Error::Foreign {
        dir: options.dir.clone(),
        cause,
    };
    let is_new = handle.is_first() && handle.shared().local.is_first_start;
    let keys = if is_new && files.node()?.is_none() {
        files.bootstrap_as(handle.cluster(), handle.now().wall)?
    } else {
        load_or_restore_keys(handle, files).await.map_err(foreign)?
    };
    if (keys.cluster, keys.node) != (handle.cluster(), handle.node()) {
        return Err(foreign(format!(
            "it contains the data of node {} of cluster {}, but the certificate of node {} of \
             cluster {}",
            handle.node(),
            handle.cluster(),
            keys.node,
            keys.cluster
        )));
    }
    Ok(keys)
}

/// Writes the rows of a new cluster, unless they exist.
async fn found(
    registrar: &Registrar,
    files: &Files,
    keys: &NodeKeys,
    options: &Options,
    shards: u32,
) -> Result<(), Error> {
    let directory = registrar.directory();
    if directory.cluster.is_some() {
        return update_authority_row(registrar, &directory, keys).await;
    }
    let authority = files.authority(keys.cluster)?;
    let authority = authority.ok_or_else(|| Error::Foreign {
        dir: options.dir.clone(),
        cause: "the cluster CA key is missing".to_owned(),
    })?;
    let now = (registrar.wall)();
    let request = SignRequest::parse(&keys.key.sign_request()?)?;
    let founding = Bootstrap {
        cluster: ClusterRow {
            id: keys.cluster.0,
            version: CLUSTER_VERSION,
            name: options.cluster_name.clone(),
            shards,
            created_at: now,
        },
        authority: CertificateAuthority {
            certificate: Bytes::copy_from_slice(authority.certificate()),
            key: Bytes::new(),
            former: None,
        },
        first: keys.node,
        node: Node {
            key: Bytes::copy_from_slice(request.public_key()),
            ..own_row(options, now)
        },
    };
    let founded = registrar.transact(founding.transaction(), |directory| {
        directory.cluster.is_some()
    });
    founded.await.map_err(Error::NotBootstrapped)?;
    Ok(())
}

/// Updates the CA's row if the only node has lost its certificates and created new ones. Earlier
/// tokens and administrators become invalid.
async fn update_authority_row(
    registrar: &Registrar,
    directory: &Directory,
    keys: &NodeKeys,
) -> Result<(), Error> {
    let has_own = |directory: &Directory| {
        let row = directory.authority.as_ref();
        row.is_some_and(|row| row.value.certificate == keys.authority[..])
    };
    if has_own(directory) || directory.members().count() > 1 {
        return Ok(());
    }
    if let Some(mut transaction) = directory.replace_authority(&keys.authority, None) {
        let admins: Vec<_> = directory.admins.keys().copied().collect();
        let revoked = directory.revoke_admins(&admins, (registrar.wall)());
        transaction
            .writes
            .extend(revoked.unwrap_or_default().writes);
        let changed = registrar.transact(transaction, has_own).await;
        changed.map_err(Error::NotBootstrapped)?;
    }
    Ok(())
}

/// The row that describes this node, without its key.
pub(crate) fn own_row(options: &Options, joined: Time) -> Node {
    Node {
        name: options.name.clone(),
        zone: options.zone.clone(),
        addresses: options.addresses.clone(),
        amqp: options.amqp.clone(),
        http: options.http.clone(),
        state: NodeState::Active,
        joined,
        key: Bytes::new(),
    }
}

/// The announced and recorded addresses of the other nodes. `cached` adds to rows that are older
/// than this node's admission, which lack the members that have joined since.
pub(crate) fn addresses(
    directory: &Directory,
    announced: &Announced,
    cached: &Addresses,
    me: NodeId,
) -> Addresses {
    let mut known = member_addresses(directory, announced);
    if !directory.nodes.contains_key(&me) {
        let newer = cached
            .iter()
            .filter(|it| !directory.nodes.contains_key(&it.0));
        known.extend(newer.map(|(id, at)| (*id, with_announced(at, announced.get(id)))));
    }
    known.remove(&me);
    let complete = |(id, known)| (id, announced.with_observed(id, known));
    known.into_iter().map(complete).collect()
}

/// Passes changes of the membership to the links, to TLS and to the local store.
async fn follow(
    registrar: Arc<Registrar>,
    links: Links,
    credentials: Arc<Credentials>,
    cached: Addresses,
) {
    let me = credentials.node();
    let mut directory = registrar.directory.clone();
    let mut announced = registrar.announced.subscribe();
    let mut last = cached.clone();
    let mut gate = VersionGate::new(credentials.clone());
    let mut linked = None;
    loop {
        let (now, allowed, has_newer) = {
            let directory = directory.borrow_and_update();
            credentials.apply_directory(&directory);
            let announced = announced.borrow_and_update();
            credentials.set_reported_keys(announced.keys());
            let now = addresses(&directory, &announced, &cached, me);
            let allowed = gate.filter(&directory, &now);
            (now, allowed, announced.has_newer())
        };
        if linked.as_ref() != Some(&allowed) {
            links.set_peers(allowed.clone());
            linked = Some(allowed);
        }
        if now != last {
            let (lane, peers) = (registrar.lane.clone(), now.clone());
            let kept = spawn_blocking(move || lane.remember(&peers));
            if kept.await.is_err() {
                tracing::error!("the local store's thread has panicked");
            }
            last = now;
        }
        let changed = tokio::select! {
            changed = directory.changed() => changed,
            changed = announced.changed() => changed,
            () = gate.next_result() => Ok(()),
            () = tokio::time::sleep(NEWER_PERIOD), if has_newer => {
                registrar.forget_newer();
                Ok(())
            }
        };
        if changed.is_err() {
            return;
        }
    }
}

impl Cluster {
    /// Waits until the node has the definitions up to its own admission, and knows their leader.
    ///
    /// # Errors
    /// [`Error::NotReady`] if that takes longer than `within`.
    pub async fn ready(&self, within: Duration) -> Result<(), Error> {
        let ready = async {
            let mut period = tokio::time::interval(READY_PERIOD);
            loop {
                period.tick().await;
                let is_known = self.directory().nodes.contains_key(&self.node);
                let definitions = self.registrar.lane.definitions().filter(|_| is_known);
                if definitions.is_some_and(|it| it.leader.is_some()) {
                    return;
                }
            }
        };
        let seconds = within.as_secs();
        let waited = timeout(within, ready).await;
        waited.map_err(|_| Error::NotReady { seconds })
    }

    /// Creates a token that admits `uses` nodes within `lifetime`, through any member.
    ///
    /// # Errors
    /// If the definitions cannot be changed now.
    pub async fn create_join_token(
        &self,
        uses: u32,
        lifetime: Duration,
    ) -> Result<JoinToken, TokenError> {
        self.registrar
            .create_token(uses, lifetime, &self.addresses)
            .await
    }

    /// Whether `proof` shows that an admin call comes from a holder of the cluster secret.
    #[must_use]
    pub fn accepts_secret(&self, proof: &Secret) -> bool {
        self.registrar.accepts(Purpose::Administer, proof)
    }

    /// Invites up to `count` removed nodes to join again, for the next few seconds.
    pub fn invite(&self, count: usize) {
        lock(&self.registrar.vacancies).open(count, std::time::Instant::now());
    }

    /// The addresses at which other nodes reach this node.
    #[must_use]
    pub fn advertised(&self) -> &[String] {
        &self.addresses
    }

    /// The current membership rows.
    #[must_use]
    pub fn directory(&self) -> Arc<Directory> {
        self.registrar.directory()
    }

    /// Subscribes to the membership rows.
    #[must_use]
    pub fn watch(&self) -> Receiver<Arc<Directory>> {
        self.registrar.directory.clone()
    }

    /// Proposes these read replicas for all shards. Returns false if the rows already match.
    pub fn request_read_replicas(
        &self,
        wanted: &BTreeMap<ShardId, warren_cluster_core::members::ReadReplicas>,
    ) -> bool {
        let transaction = self.directory().put_read_replicas(wanted);
        transaction
            .map(|it| self.registrar.lane.transact(it))
            .is_some()
    }

    /// The shards that this node leads.
    #[must_use]
    pub fn led(&self) -> Vec<ShardStatus> {
        self.registrar.lane.led()
    }

    /// Subscribes to the set of nodes to which this node has a link or a relay.
    #[must_use]
    pub fn reachable(&self) -> Receiver<std::collections::BTreeSet<NodeId>> {
        self.reachable.clone()
    }

    /// The node of another cluster that a caller last expected at this node's address. The caller
    /// is not authenticated.
    #[must_use]
    pub fn sought(&self) -> Receiver<Option<ClusterMismatch>> {
        self.sought.clone()
    }

    /// Whether this node leads the definitions.
    #[must_use]
    pub fn leads_definitions(&self) -> bool {
        let leader = self.registrar.lane.definitions().and_then(|it| it.leader);
        leader.is_some_and(|(_, node)| node == self.node)
    }

    /// Whether this node has lost its replica of the definitions, which is the last step of its
    /// removal.
    #[must_use]
    pub fn has_left(&self) -> bool {
        let definitions = self.registrar.lane.definitions();
        definitions.is_some_and(|status| {
            let members = &status.members;
            status
                .replica
                .is_none_or(|me| members.all().all(|id| id != me))
        })
    }

    /// This node and the nodes that it receives messages from. A [reachable](Self::reachable) node
    /// may hang.
    #[must_use]
    pub fn running(&self) -> std::collections::BTreeSet<NodeId> {
        let heard = self.links().into_iter().filter(|it| it.is_responsive);
        let peers = heard.map(|it| it.peer).chain(self.relays().into_keys());
        peers.chain([self.node]).collect()
    }

    /// The relay of each peer whose direct link is broken, or has not been steady since it broke.
    #[must_use]
    pub fn relays(&self) -> BTreeMap<NodeId, NodeId> {
        self.rpc.relays.borrow().clone()
    }

    #[must_use]
    pub fn links(&self) -> Vec<LinkStatus> {
        self.links.status()
    }

    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The address of the cluster port.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops the tasks, the event log and the port, and then the links after they have been
    /// flushed.
    pub async fn stop(&self) {
        lock(&self.tasks).iter().for_each(JoinHandle::abort);
        // Subscriptions would otherwise keep the port open.
        self.rpc.event_log.close();
        let port = lock(&self.port).take();
        if let Some(port) = port {
            port.stop().await;
        }
        self.links.stop().await;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        lock(&self.tasks).iter().for_each(JoinHandle::abort);
        self.rpc.event_log.close();
        let port = self.port.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Some(port) = port.take() {
            port.close();
        }
        self.links.set_peers(Vec::new());
    }
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Cluster(node {} of {})",
            self.node, self.registrar.cluster
        )
    }
}
