//! The startup steps of a node that finds its cluster with a shared secret, and the restart of such
//! a node after its removal.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use metrics::{describe_gauge, gauge};
use warren_cluster::cluster::Cluster;
use warren_cluster::formation::{ClusterSecret, Formation, Origin, Rejoin, Waiting};
use warren_cluster::listener::Listener;
use warren_cluster::tls::Files;
use warren_cluster::{grpc, membership, newcomer, removal};
use warren_config::Config;
use warren_runtime::readiness::{Readiness, has_formed, has_replicated};

use super::{cluster, telemetry, wall_clock};

const WAITING: &str = "warren_cluster_formation_waiting";
/// Set by a node that restarts itself after its removal, so that it does not join again at once.
const JUST_REMOVED: &str = "_WARREN_JUST_REMOVED";
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const FORMED_PERIOD: Duration = Duration::from_millis(250);
/// Peers that start together wait for each other briefly, which is not worth a warning.
const WARNING_DELAY: Duration = Duration::from_secs(5);
const WARNING_PERIOD: Duration = Duration::from_secs(60);

/// The reasons for waiting that also occur while a healthy cluster starts.
const ROUTINE_REASONS: [&str; 4] = [
    "peer_unreachable",
    "too_few_nodes",
    "electing",
    "cluster_unreachable",
];

/// The time of the next warning for each reason for waiting.
#[derive(Default)]
struct WarningSchedule(BTreeMap<&'static str, Instant>);

impl WarningSchedule {
    /// Whether to warn now. If so, the next warning for this reason is scheduled.
    fn take_due(&mut self, reason: &'static str, now: Instant) -> bool {
        let first = match ROUTINE_REASONS.contains(&reason) {
            true => now + WARNING_DELAY,
            false => now,
        };
        let next = self.0.entry(reason).or_insert(first);
        let is_due = *next <= now;
        if is_due {
            *next = now + WARNING_PERIOD;
        }
        is_due
    }
}

/// The state of the data directory, or `None` if it belongs to a member.
fn origin(config: &Config) -> anyhow::Result<Option<Origin>> {
    if removal::is_marked(&config.data_dir) {
        let rejoin = match (config.formation.rejoin, std::env::var_os(JUST_REMOVED)) {
            (false, _) => Rejoin::Never,
            (true, Some(_)) => Rejoin::IfInvited,
            (true, None) => Rejoin::Now,
        };
        return Ok(Some(Origin::Removed(rejoin)));
    }
    Ok(match membership(&config.data_dir)? {
        None => Some(Origin::Empty),
        Some(place)
            if place.replica.is_some() && Files::new(&config.data_dir).has_interrupted_join() =>
        {
            Some(Origin::Admitted)
        }
        Some(_) => None,
    })
}

/// Waits until the node has joined or may bootstrap. It returns at once for a member, and for a
/// node that does not use the secret to find its cluster.
pub(super) async fn find_cluster(config: &Config, readiness: &Readiness) -> anyhow::Result<()> {
    let settings = config.formation().map_err(anyhow::Error::msg)?;
    let Some(secret) = settings.secret.as_ref().filter(|_| settings.is_automatic) else {
        return Ok(());
    };
    let listener = cluster::bind(config.cluster)?;
    let Some(origin) = origin(config)? else {
        return Ok(());
    };
    let formation = Formation {
        dir: config.data_dir.clone(),
        secret: ClusterSecret::new(secret),
        node: cluster::node_info(config, listener.address()).await?,
        peers: settings.peers,
        expected: settings.expected,
    };
    run(&formation, origin, listener, readiness).await
}

/// Runs the formation, and reports why it waits in the log, a metric and the readiness probe.
async fn run(
    formation: &Formation,
    origin: Origin,
    listener: Listener,
    readiness: &Readiness,
) -> anyhow::Result<()> {
    describe_gauge!(
        WAITING,
        "1 while the node is not a member of a cluster for this reason."
    );
    let show = |current: &str| {
        for reason in Waiting::REASONS {
            gauge!(WAITING, "reason" => reason).set(u8::from(reason == current));
        }
    };
    let mut warnings = WarningSchedule::default();
    let report = |Waiting { reason, text }| {
        show(reason);
        if warnings.take_due(reason, Instant::now()) {
            tracing::warn!(reason, "not a member of a cluster: {text}");
        }
        readiness.set(Err(text));
    };
    tracing::info!(peers = ?formation.peers, "looking for the cluster");
    formation
        .run(origin, listener, wall_clock(), report)
        .await?;
    show("");
    readiness.set(Err("the node is starting".to_owned()));
    Ok(())
}

/// Holds clients back until a new cluster can replicate their messages. Only a node that has never
/// accepted clients waits for the replicas, because any other one may have messages to serve.
pub(super) async fn await_first_members(
    cluster: &Cluster,
    config: &Config,
    readiness: &Readiness,
) -> Result<(), warren_cluster::Error> {
    let Some(settings) = config.formation().ok().filter(|it| it.is_automatic) else {
        return newcomer::unmark(&config.data_dir);
    };
    let is_new = newcomer::is_marked(&config.data_dir);
    let (expected, mut warned) = (settings.expected, Instant::now());
    let placement = cluster.placement_options();
    loop {
        let mut formed = has_formed(&cluster.directory(), placement, expected);
        if formed.is_ok() && is_new {
            let overview = cluster.overview().await;
            formed = has_replicated(&overview.directory, &overview.led(), placement, expected);
        }
        let Err(reason) = formed else {
            return newcomer::unmark(&config.data_dir);
        };
        if warned.elapsed() > WARNING_PERIOD {
            tracing::warn!(reason, "the new cluster is waiting for its other nodes");
            warned = Instant::now();
        }
        readiness.set(Err(reason));
        tokio::time::sleep(FORMED_PERIOD).await;
    }
}

/// The IP address from which this host reaches its peers. A host name is often not resolvable by
/// other hosts, or stays in their DNS caches after the address has changed.
pub(super) async fn own_ip(peers: &[String]) -> Option<IpAddr> {
    let peers = grpc::resolve_all(peers, LOOKUP_TIMEOUT).await;
    let peers = peers.into_iter().flat_map(|it| it.1).flatten();
    let routed = Vec::from_iter(peers.filter_map(source_towards));
    if let Some(ip) = routed.iter().find(|it| !it.is_loopback()) {
        return Some(*ip);
    }
    // The peers' names may not exist yet. A container's own name is in its hosts file.
    let own = [format!("{}:0", warren_config::hostname())];
    let own = grpc::resolve_all(&own, LOOKUP_TIMEOUT).await;
    let mut own = own.into_iter().flat_map(|it| it.1).flatten();
    own.find(|it| it.is_ipv4() && !it.ip().is_loopback())
        .map(|it| it.ip())
}

/// Connecting a UDP socket selects a route and sends nothing.
fn source_towards(peer: SocketAddr) -> Option<IpAddr> {
    let any = if peer.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Marks the data directory of a removed node that will idle instead of exiting. Returns whether
/// it has done so.
pub(super) fn mark_removed(config: &Config, cluster: &Cluster) -> bool {
    if !config.formation().is_ok_and(|it| it.is_automatic) {
        return false;
    }
    let marked = removal::mark(&config.data_dir, cluster.node(), wall_clock());
    marked
        .inspect_err(|error| tracing::error!(%error, "cannot record the removal"))
        .is_ok()
}

/// Replaces this process with a new one, which finds the marker of a removed node. Exiting instead
/// would make a service manager report a crash loop. Returns only if that fails.
pub(super) fn restart_removed(was_serving: bool) -> anyhow::Error {
    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_default();
    // An upgrade may have replaced the binary, in which case only its name still works.
    let program = std::env::current_exe().ok().filter(|it| it.exists());
    let mut command = Command::new(program.unwrap_or_else(|| name.clone().into()));
    command.arg0(name).args(words).env_remove(JUST_REMOVED);
    if was_serving {
        command.env(JUST_REMOVED, "1");
    }
    telemetry::flush();
    anyhow::Error::new(command.exec()).context("cannot restart the removed node")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routine_reason_is_logged_only_if_it_lasts() {
        let (mut warnings, began) = (WarningSchedule::default(), Instant::now());
        let mut is_due =
            |reason, seconds| warnings.take_due(reason, began + Duration::from_secs(seconds));
        assert!(is_due("wrong_secret", 0));
        assert!(!is_due("too_few_nodes", 0));
        assert!(!is_due("cluster_unreachable", 20));
        assert!(is_due("cluster_unreachable", 25));
        assert!(!is_due("cluster_unreachable", 84));
        assert!(is_due("cluster_unreachable", 85));
    }
}
