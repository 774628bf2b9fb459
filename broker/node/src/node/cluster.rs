//! The cluster steps of startup: joins before the data directory is opened, and opens the cluster
//! port afterwards.

use std::fmt;
use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::time::{Instant, timeout};
use warren_broker_core::definitions::{InitialVersion, RowStore, kind};
use warren_broker_core::topology::Topology;
use warren_cluster::cluster::{self, Cluster};
use warren_cluster::formation::ClusterSecret;
use warren_cluster::grpc::Routes;
use warren_cluster::join::{AwaitJoin, NodeInfo};
use warren_cluster::listener::Listener;
use warren_cluster::membership;
use warren_cluster::tls::Files;
use warren_cluster::token::{JoinToken, is_address};
use warren_cluster_core::ids::{ShardId, Time};
use warren_cluster_core::members::{
    CLUSTER_VERSION, KINDS_FIRST, NodeState, OLDEST_CLUSTER_VERSION,
};
use warren_cluster_core::rows::{Transaction, Write};

use crate::node::{formation, telemetry};
use warren_config::Config;
use warren_runtime::broker::{Broker, quotas, statistics};
use warren_runtime::tasks::{bootstrap, cluster_mismatch};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit of a join attempt at one address.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_PERIOD: Duration = Duration::from_secs(1);
/// The polling interval for a token file that another process writes.
const TOKEN_FILE_PERIOD: Duration = Duration::from_millis(200);
/// A warning is logged if the token file is still missing after this time.
const TOKEN_FILE_REPORT: Duration = Duration::from_secs(10);
/// The interval between log lines while the node waits for the definitions.
const READY_REPORT: Duration = Duration::from_secs(10);

const _: () = assert!(
    kind::POLICY < KINDS_FIRST,
    "rows of the cluster are its own"
);
const _: () = assert!(
    Topology::VERSION_MIN == OLDEST_CLUSTER_VERSION,
    "the broker assumes the features of the oldest peer"
);

/// Binds the cluster port, and joins a cluster if the data directory is empty and the configuration
/// requests it. Returns the listener, which is limited to `connections` and is not served yet.
pub async fn prepare(config: &Config, now: Time, connections: usize) -> anyhow::Result<Listener> {
    let socket = warren_net::listener::bind(config.cluster, "--cluster-addr")?;
    if config.formation().map_err(anyhow::Error::msg)?.is_automatic {
        return Ok(Listener::new(socket.listen()?)?.limited(connections));
    }
    let place = membership(&config.data_dir)?;
    let asks = !config.join.is_empty() || config.has_join_token();
    cluster_mismatch::check(config, place.is_none() && !asks && !config.await_join)?;
    let listener = Listener::new(socket.listen()?)?.limited(connections);
    let is_admitted = place.as_ref().is_some_and(|place| place.replica.is_some());
    // A member without a certificate was interrupted while joining, and must join again.
    let has_joined = is_admitted && !Files::new(&config.data_dir).has_interrupted_join();
    if config.await_join {
        if has_joined {
            return Ok(listener);
        }
        if place.is_some() && !is_admitted {
            bail!(
                "{} already contains a cluster; --await-join requires an empty data directory",
                config.data_dir.display()
            );
        }
        let listener = wait_for_node_add(config, listener, now).await?;
        return Ok(listener.limited(connections));
    }
    // The first node of a cluster uses --join only to find its peers at new addresses.
    let has_peers = place.is_some_and(|place| !place.peers.is_empty());
    let seeks_peers = !is_admitted && has_peers && !config.has_join_token();
    if !asks || seeks_peers || (has_joined && config.join_token.is_none()) {
        return Ok(listener);
    }
    if has_joined && let Err(error) = token(config).await {
        // A node that has already joined needs no token.
        tracing::warn!(
            error = format!("{error:#}"),
            "ignoring an unusable join token, because this node has already joined"
        );
        return Ok(listener);
    }
    join(config, None, listener.address()).await?;
    Ok(listener)
}

pub(super) fn bind(address: SocketAddr) -> anyhow::Result<Listener> {
    let socket = warren_net::listener::bind(address, "--cluster-addr")?.listen()?;
    Ok(Listener::new(socket)?)
}

/// The configured token, or the one in the token file once it has been written. The configured
/// addresses are placed before the token's own.
async fn token(config: &Config) -> anyhow::Result<JoinToken> {
    let mut token = bare_token(config).await?;
    let mut addresses = config.join.clone();
    token
        .addresses
        .retain(|address| !addresses.contains(address));
    addresses.append(&mut token.addresses);
    token.addresses = addresses;
    Ok(token)
}

async fn bare_token(config: &Config) -> anyhow::Result<JoinToken> {
    if let Some(text) = &config.join_token {
        return JoinToken::parse(text).context("--token");
    }
    if let Some(path) = &config.join_token_file {
        let text = fs::read_to_string(path);
        let text = text.with_context(|| format!("cannot read {}", path.display()))?;
        return JoinToken::parse(&text).with_context(|| path.display().to_string());
    }
    let Some(path) = &config.bootstrap_token_file else {
        bail!(
            "--join requires a join token or a cluster secret; use --token-file, \
             --bootstrap-token-file or --cluster-secret-file"
        );
    };
    let mut period = tokio::time::interval(TOKEN_FILE_PERIOD);
    let mut report = Some(Instant::now() + TOKEN_FILE_REPORT);
    loop {
        let now = period.tick().await;
        let missing = match written_token(path)? {
            Ok(token) => return Ok(token),
            Err(missing) => missing,
        };
        if report.take_if(|at| now >= *at).is_some() {
            let path = path.display();
            tracing::warn!(
                "waiting for a token in {path} ({missing}); the first node writes it at startup, \
                 or you can run `warren cluster token > {path}`"
            );
        }
    }
}

/// Reads a token file that another process writes. The inner error explains why there is no token
/// yet. An empty file counts as not written, because a shell truncates the file before writing.
fn written_token(path: &Path) -> anyhow::Result<Result<JoinToken, String>> {
    match fs::read_to_string(path) {
        Ok(text) if text.trim().is_empty() => Ok(Err("the file is empty".to_owned())),
        Ok(text) => Ok(JoinToken::parse(&text).map_err(|error| error.to_string())),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Ok(Err("the file does not exist".to_owned()))
        }
        Err(error) => bail!("cannot read {}: {error}", path.display()),
    }
}

/// Retries until the cluster accepts or finally refuses this node. Uses the `offered` token, or
/// else the configured one. A token file is read again before each attempt, because it may contain
/// an earlier cluster's token until the first node is ready.
async fn join(config: &Config, offered: Option<JoinToken>, at: SocketAddr) -> anyhow::Result<()> {
    let about = node_info(config, at).await?;
    let rereads = offered.is_none();
    let mut held = match offered {
        Some(token) => token,
        None => token(config).await?,
    };
    let mut period = tokio::time::interval(RETRY_PERIOD);
    loop {
        period.tick().await;
        // Keep the previous token if the file is missing or is being rewritten.
        if rereads && let Ok(Ok(newer)) = timeout(TOKEN_FILE_PERIOD, token(config)).await {
            held = newer;
        }
        let joined = cluster::become_member(&config.data_dir, &held, &about, JOIN_TIMEOUT).await;
        match joined {
            Ok(()) => return Ok(()),
            Err(cluster::Error::Join(error)) if !error.is_final() => {
                tracing::warn!(%error, "cannot join yet; retrying");
            }
            Err(error) => return Err(error).context("cannot join the cluster"),
        }
    }
}

/// Waits on the cluster port for `warren node add`, and then returns the listener for normal use.
async fn wait_for_node_add(
    config: &Config,
    listener: Listener,
    now: Time,
) -> anyhow::Result<Listener> {
    let key = Files::new(&config.data_dir).node_key()?;
    let waiting = AwaitJoin::start(listener, &key, now, HANDSHAKE_TIMEOUT)?;
    let address = waiting.address();
    let pairing = waiting.pairing();
    telemetry::announce(format!(
        "waiting to join cluster={address} fingerprint={pairing}"
    ));
    let token = waiting.token().await;
    let token = token.context("the cluster port failed while waiting to join")?;
    let listener = bind(address)?;
    join(config, Some(token), address).await?;
    Ok(listener)
}

/// This node's name, zone and advertised address. `at` is the address of its cluster port.
pub(super) async fn node_info(config: &Config, at: SocketAddr) -> anyhow::Result<NodeInfo> {
    let address = match &config.advertise {
        Some(address) => address.clone(),
        None if at.ip().is_unspecified() => {
            let settings = config.formation().map_err(anyhow::Error::msg)?;
            let ip = match settings.is_automatic {
                true => formation::own_ip(&settings.peers).await,
                false => None,
            };
            match ip {
                Some(ip) => SocketAddr::new(ip, at.port()).to_string(),
                None => format!("{}:{}", warren_config::hostname(), at.port()),
            }
        }
        None => at.to_string(),
    };
    if !is_address(&address) {
        bail!("--advertise: `{address}` is not of the form host:port");
    }
    Ok(NodeInfo {
        name: config.node_name.clone(),
        zone: config.zone.clone(),
        addresses: vec![address],
    })
}

/// The address at which clients reach a listener. A wildcard is replaced by the advertised host.
fn client_address(listener: SocketAddr, advertised: &[String]) -> String {
    match advertised.first().and_then(|it| it.rsplit_once(':')) {
        Some((host, _)) if listener.ip().is_unspecified() => format!("{host}:{}", listener.port()),
        _ => listener.to_string(),
    }
}

/// The node has learned during its startup that it was removed.
#[derive(Debug)]
pub(super) struct Removed;

impl fmt::Display for Removed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("this node was removed from its cluster; start it with an empty data directory")
    }
}

/// Serves other nodes and `routes` on the cluster port. A node with an empty data directory
/// bootstraps its cluster. Returns once the node has the definitions.
pub async fn start(
    broker: &Arc<Broker>,
    listener: Listener,
    amqp: SocketAddr,
    http: SocketAddr,
    routes: Routes,
) -> anyhow::Result<Arc<Cluster>> {
    let config = broker.config();
    let lane = broker.lane();
    let settings = config.formation().map_err(anyhow::Error::msg)?;
    let node = node_info(config, listener.address()).await?;
    let options = cluster::Options {
        dir: config.data_dir.clone(),
        name: node.name,
        zone: node.zone,
        cluster_name: config.cluster_name().to_owned(),
        amqp: vec![client_address(amqp, &node.addresses)],
        http: vec![client_address(http, &node.addresses)],
        addresses: node.addresses,
        seek: settings.peers,
        secret: settings.secret.as_deref().map(ClusterSecret::new),
        handshake_timeout: HANDSHAKE_TIMEOUT,
        replace_after: Duration::from_secs(config.recovery.replace_after_secs),
        event_log: broker.events().event_log(),
    };
    record_initial_version(broker).await?;
    let cluster = cluster::start(lane, options, listener, routes).await?;
    let cluster = Arc::new(cluster);
    warren_runtime::backup::peers::serve(broker, &cluster);
    warren_runtime::doctor::serve(broker, &cluster);
    warren_runtime::devices::serve(broker, &cluster);
    // Expose the cluster now, because an operator may have to intervene before the node is ready.
    broker.set_cluster(Arc::clone(&cluster));
    statistics::start(broker, &cluster);
    quotas::start(broker, &cluster);
    warren_runtime::cluster::maintenance::serve(broker, &cluster);
    warren_runtime::broker::health::start(broker, &cluster);
    await_definitions(config, &cluster).await?;
    match cluster.create_admin(&config.data_dir).await {
        Ok(true) => {
            tracing::info!("wrote an administrator certificate to admin/ in the data directory");
        }
        Ok(false) => {}
        Err(error) => {
            tracing::error!(%error, "cannot set up the administrator certificate in admin/");
        }
    }
    check_version(&cluster)?;
    let writes = config.join.is_empty() && !config.has_join_token() && !config.await_join;
    if let Some(path) = &config.bootstrap_token_file
        && writes
        && lane.is_first()
    {
        bootstrap::begin(&cluster, path, config.bootstrap_expect).await?;
    }
    Ok(cluster)
}

/// Marks a cluster that this node is about to bootstrap as new, which enables the optional
/// permission checks. The bootstrap stores the cluster version, so this runs only before it.
async fn record_initial_version(broker: &Broker) -> anyhow::Result<()> {
    let lane = broker.lane();
    let status = lane.shard_status(ShardId::DEFINITIONS);
    let is_alone = status.is_some_and(|it| it.members.nodes().eq([lane.node()]));
    if !lane.is_first() || !is_alone || broker.topology().has_cluster_version() {
        return Ok(());
    }
    let transaction = Transaction {
        preconditions: Vec::new(),
        writes: vec![Write::Put {
            row: InitialVersion::KEY.encode(),
            value: InitialVersion(CLUSTER_VERSION).to_row().encode(),
        }],
    };
    let committed = broker.commit(RowStore::Replicated, transaction).await;
    committed.context("cannot store the initial version of the new cluster")?;
    Ok(())
}

async fn await_definitions(config: &Config, cluster: &Cluster) -> anyhow::Result<()> {
    loop {
        tokio::select! {
            ready = cluster.ready(READY_REPORT) => match ready {
                Ok(()) => return Ok(()),
                Err(error) => tracing::warn!(
                    %error,
                    "waiting for the cluster; the other nodes must be able to reach this node at \
                     {} (--advertise)",
                    cluster.advertised().join(", ")
                ),
            },
            () = cluster.dismissed() => {
                formation::mark_removed(config, cluster);
                bail!(Removed);
            }
        }
    }
}

/// Refuses to run in a cluster whose version is newer than this binary supports. The version rises
/// once all nodes support it.
fn check_version(cluster: &Cluster) -> anyhow::Result<()> {
    let directory = cluster.directory();
    let version = directory
        .cluster
        .as_ref()
        .map_or(0, |row| row.value.version);
    if version > CLUSTER_VERSION {
        bail!(
            "the cluster has version {version}, but this binary supports only versions up to \
             {CLUSTER_VERSION}; run a newer release of Warren"
        );
    }
    Ok(())
}

/// Drains clients while the directory's row for this node has a state other than active.
pub(crate) async fn follow_state(broker: Arc<Broker>, cluster: Arc<Cluster>) {
    let mut directory = cluster.watch();
    loop {
        let row = {
            let directory = directory.borrow_and_update();
            directory
                .nodes
                .get(&cluster.node())
                .map(|row| row.value.state)
        };
        broker.set_draining(row.is_some_and(|state| state != NodeState::Active));
        if directory.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use warren_cluster::tls::{ClusterId, Fingerprint};

    use super::*;

    #[test]
    fn wildcard_listener_is_shown_with_the_advertised_host() {
        let shown = |listener: &str, advertised: &str| {
            client_address(
                listener.parse().expect("an address"),
                &[advertised.to_owned()],
            )
        };
        assert_eq!(shown("0.0.0.0:5672", "mq-1:25672"), "mq-1:5672");
        assert_eq!(shown("[::]:5672", "[fd00::1]:25672"), "[fd00::1]:5672");
        assert_eq!(shown("10.0.0.1:5672", "mq-1:25672"), "10.0.0.1:5672");
    }

    #[test]
    fn missing_or_partly_written_token_file_is_waited_for() {
        let directory = std::env::temp_dir().join(format!("warren-token-{}", std::process::id()));
        fs::create_dir_all(&directory).expect("a temporary directory");
        let path = directory.join("token");
        let found = || written_token(&path).expect("no permanent error");
        assert!(found().is_err());
        let token = JoinToken::issue(ClusterId(7), Fingerprint([7; 32]), vec!["a:1".to_owned()]);
        let text = token.expect("a token").to_string();
        for written in ["", "\n", &text[..text.len() / 2]] {
            fs::write(&path, written).expect("writes");
            assert!(found().is_err(), "{written:?}");
        }
        fs::write(&path, format!("{text}\n")).expect("writes");
        let found = found().expect("it is whole");
        assert_eq!(found.to_string(), text);
        fs::remove_dir_all(&directory).expect("removes");
        assert!(written_token(Path::new("/dev/null/token")).is_err());
    }
}
