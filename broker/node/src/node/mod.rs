//! Runs a node from startup to shutdown.
//!
//! Startup order: file descriptors, binding ports (so that a port conflict fails early), the
//! metrics port with its probes, joining, checking the peers' versions, opening and recovering the
//! data directory, cluster services, default definitions, serving clients, the `ready` line.
//!
//! Shutdown order: transfer leadership, stop accepting clients, close connections with 320, write
//! checkpoints, close peer links, exit.

mod acceptors;
pub mod cluster;
pub(crate) mod descriptors;
mod ecs_format;
mod formation;
mod kubernetes;
mod listeners;
pub(crate) mod log_file;
mod log_lines;
pub(crate) mod preload;
mod reload;
pub(crate) mod supervisor;
pub(crate) mod telemetry;
mod trim_schedule;
mod writable;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context;
use tokio::signal::unix::{Signal, SignalKind, signal};
use warren_cluster::cluster::{Cluster, refuse_old_peers};
use warren_cluster::task::{JoinHandle, spawn, spawn_blocking};
use warren_cluster::{removal, vital};
use warren_cluster_core::ids::Time;

use self::acceptors::Acceptors;
use self::descriptors::DescriptorBudget;
use self::listeners::Listeners;
use self::trim_schedule::{Heap, TrimSchedule};
use warren_config::Config;
use warren_http::MetricsServer;
use warren_links::Supervisor;
use warren_runtime::audit::{Event, Principal};
use warren_runtime::backup;
use warren_runtime::backup::Backups;
use warren_runtime::broker::{Broker, alarms, events};
use warren_runtime::cluster::maintenance;
use warren_runtime::control;
use warren_runtime::definitions;
use warren_runtime::metrics::Registry;
use warren_runtime::ports::Service;
use warren_runtime::readiness::{self, Readiness};
use warren_runtime::tasks::self_check::SelfCheck;
use warren_runtime::tasks::{certificates, cleanup, cluster_mismatch, incarnations};
use warren_runtime::traces::Traces;

/// The interval for measuring memory and disk space. While there is plenty of both, they are
/// measured only about once per second.
const ALARM_PERIOD: Duration = Duration::from_millis(250);
/// The exit code if a second signal interrupts a graceful shutdown.
const EXIT_INTERRUPTED: i32 = 130;

/// Runs a node until it is asked to shut down, and returns the exit code.
pub(crate) async fn run(mut config: Config) -> anyhow::Result<i32> {
    let begin = Instant::now();
    let formation = config.formation().map_err(anyhow::Error::msg)?;
    config.bootstrap_expect = formation.expected;
    let data_dir = config.data_dir.clone();
    let mut signals = Signals::listen().context("cannot listen for signals")?;
    let shares = DescriptorBudget::of_this_process()?;
    let limit = shares
        .clients(config.connection_max)
        .min(shares.clients(config.limits.connections));
    let mut listeners = Listeners::bind(&config)?;
    // After the ports, so that a second start cannot replace the file of a running node.
    let pid_file = config
        .pid_file
        .as_deref()
        .map(supervisor::PidFile::create)
        .transpose()?;
    let registry = Registry::default();
    metrics::set_global_recorder(registry.clone())
        .context("a metrics recorder is already installed")?;
    let readiness = Readiness::starting();

    let began = tokio::select! {
        began = start(config, registry, &readiness, &mut listeners, shares) => match began {
            Err(error) if error.is::<cluster::Removed>() && removal::is_marked(&data_dir) => {
                drop(pid_file);
                return Err(formation::restart_removed(false));
            }
            began => Some(began?),
        },
        () = control::STOP.notified() => None,
        () = signals.stop() => None,
    };
    let Some((broker, backups, cluster, links)) = began else {
        // No client has been served yet, so the log is complete without a final checkpoint.
        drop(pid_file);
        std::process::exit(0);
    };
    let mut disks = DiskWatch::default();
    disks.measure(&broker).await;
    let acceptors = serve(&broker, Arc::clone(&backups), listeners, limit, disks).await?;
    let watch = readiness::watch(readiness.clone(), broker.clone(), cluster.clone());
    let watch = spawn(vital("the readiness monitor", watch));
    listeners::announce(broker.config(), &broker.ports())?;
    tracing::info!(millis = begin.elapsed().as_millis(), "ready");

    let is_member = tokio::select! {
        () = signals.stop() => true,
        () = control::STOP.notified() => true,
        () = cluster.dismissed() => {
            tracing::warn!("this node was removed from its cluster and is shutting down");
            false
        }
    };
    watch.abort();
    readiness.set(Err("the node is stopping".to_owned()));
    let idles = !is_member && formation::mark_removed(broker.config(), &cluster);
    // New connections are refused from here on, so that clients try another node at once.
    acceptors.stop().await;
    tokio::join!(links.shut_down(), backup::jobs::shut_down(&backups));
    let code = stop_unless_interrupted(&broker, &cluster, is_member, &mut signals).await;
    drop(pid_file);
    if idles && code == 0 {
        return Err(formation::restart_removed(true));
    }
    // Exit now, so that the tasks of clients that did not close in time cannot delay it.
    std::process::exit(code);
}

async fn stop_unless_interrupted(
    broker: &Arc<Broker>,
    cluster: &Cluster,
    is_member: bool,
    signals: &mut Signals,
) -> i32 {
    let code = tokio::select! {
        code = stop(broker, cluster, is_member) => code,
        () = signals.stop() => {
            tracing::warn!("second signal received: stopping immediately");
            return EXIT_INTERRUPTED;
        }
    };
    let stopped = Event::new("node", "stop").name(cluster.node());
    broker.audit().record_by(Principal::SYSTEM, stopped);
    broker.audit().close().await;
    if let Some(traces) = broker.traces.get() {
        traces.flush().await;
    }
    code
}

type Began = (Arc<Broker>, Arc<Backups>, Arc<Cluster>, Arc<Supervisor>);

/// Starts everything except the messaging listeners.
async fn start(
    mut config: Config,
    registry: Registry,
    readiness: &Arc<Readiness>,
    listeners: &mut Listeners,
    shares: DescriptorBudget,
) -> anyhow::Result<Began> {
    let preload = preload::Preload::read(&config)?;
    let mut ports = listeners.ports();
    let metrics = MetricsServer::new(&config, registry.clone(), Arc::clone(readiness));
    for (port, listener, limit) in listeners.share(Service::Metrics, shares.metrics)? {
        spawn(metrics.serve(&config, port, listener, limit));
    }
    if let Some(zone) = kubernetes::zone(&config, readiness).await? {
        ecs_format::set_zone(&zone);
        config.zone = zone;
    }
    formation::find_cluster(&config, readiness).await?;
    let port = cluster::prepare(&config, wall_clock(), shares.cluster).await?;
    refuse_old_peers(&config.data_dir).await?;
    listeners::add_cluster_port(&mut ports, port.address());
    let first = |service| {
        let port = ports.iter().find(|port| port.service == service);
        port.map(|port| port.address)
            .with_context(|| format!("there is no {service:?} listener"))
    };
    let (amqp, http) = (first(Service::Amqp)?, first(Service::Http)?);
    let broker = Arc::new(Broker::new(config, registry, ports));
    broker.start_backends()?;
    if let Some(traces) = Traces::start(broker.config())? {
        broker.traces.get_or_init(|| traces);
    }
    definitions::open(&broker)?;
    kubernetes::save_zone(broker.config());
    spawn(watch_start(Arc::clone(&broker)));
    if preload.allows_defaults(broker.config()) {
        definitions::first_definitions(&broker).await?;
    }
    // Serve metrics and HTTP now, so that operators can see the node while it waits for others.
    metrics.attach(&broker);
    for (port, listener, limit) in listeners.share(Service::Http, shares.http)? {
        let server = warren_http::serve(Arc::clone(&broker), port, listener, limit);
        spawn(server);
    }
    let monitor = certificates::watch(Arc::clone(&broker));
    spawn(vital("the certificate monitor", monitor));
    let backups = Arc::new(Backups::of(&broker));
    let routes = warren_admin::routes(&broker, &backups)?;
    let cluster = cluster::start(&broker, port, amqp, http, routes).await?;
    formation::await_first_members(&cluster, broker.config(), readiness).await?;
    spawn(events::follow(Arc::clone(&broker), Arc::clone(&cluster)));
    spawn(cluster_mismatch::watch(
        Arc::clone(&broker),
        Arc::clone(&cluster),
    ));
    spawn(cluster::follow_state(
        Arc::clone(&broker),
        Arc::clone(&cluster),
    ));
    let links = Supervisor::start(&broker, &cluster);
    incarnations::meet(&broker).await;
    incarnations::begin(&broker).await;
    maintenance::end_after_restart(&broker).await;
    reload::import_and_watch(&broker, preload).await?;
    definitions::check_default_pass(&broker);
    Ok((broker, backups, cluster, links))
}

fn wall_clock() -> Time {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let millis = since.map_or(0, |since| since.as_millis());
    Time(u64::try_from(millis).unwrap_or(u64::MAX))
}

struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// RabbitMQ also ignores SIGHUP, which log rotation scripts and closing terminals send.
    _hangup: Signal,
}

impl Signals {
    fn listen() -> std::io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            _hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for a signal that stops the node.
    async fn stop(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

/// Starts serving clients, and returns the tasks that accept connections.
async fn serve(
    broker: &Arc<Broker>,
    backups: Arc<Backups>,
    listeners: Listeners,
    limit: usize,
    disks: DiskWatch,
) -> anyhow::Result<Arc<Acceptors>> {
    broker.begin_serving(limit);
    // Update the alarms before the first client connects.
    broker.check_alarms();
    spawn(backup::run(backups));
    let alarms = watch_alarms(Arc::clone(broker), disks);
    spawn(vital("the memory and disk monitor", alarms));
    spawn(vital(
        "the cleanup task",
        cleanup::serve(Arc::clone(broker)),
    ));
    spawn(warren_runtime::tasks::patterns::report_disabled(
        Arc::clone(broker),
    ));
    spawn(warren_runtime::tasks::read_replicas::maintain(Arc::clone(
        broker,
    )));
    let incarnations = incarnations::watch(Arc::clone(broker));
    spawn(vital("the fencing task", incarnations));
    Acceptors::start(broker, listeners).await
}

/// Measures free disk space on a blocking thread, because a disk may hang.
#[derive(Debug, Default)]
struct DiskWatch(Option<JoinHandle<()>>);

impl DiskWatch {
    /// Returns early if the measurement is slow. The previous result applies until it completes.
    async fn measure(&mut self, broker: &Arc<Broker>) {
        let measuring = self.0.get_or_insert_with(|| {
            let broker = Arc::clone(broker);
            spawn_blocking(move || broker.measure_disks())
        });
        if tokio::time::timeout(ALARM_PERIOD, measuring).await.is_ok() {
            self.0 = None;
        }
    }
}

/// Measures free disk space until the node serves clients. A startup that waits for space can then
/// log a warning, and continue as soon as space is freed.
async fn watch_start(broker: Arc<Broker>) {
    let (mut disks, mut was_short) = (DiskWatch::default(), false);
    loop {
        tokio::time::sleep(warren_cluster::until_next_poll()).await;
        if broker.is_running() {
            return;
        }
        disks.measure(&broker).await;
        broker.check_alarms();
        let is_short = broker.disk_free() < u64::from(broker.config().storage.segment_bytes);
        if is_short && !was_short {
            tracing::warn!("the disk is full; startup may wait until you free disk space");
        }
        was_short = is_short;
    }
}

/// Updates the alarms, and returns memory that the allocator retains after a load to the system. It
/// trims rarely, but immediately if the retained memory would raise the memory alarm.
async fn watch_alarms(broker: Arc<Broker>, mut disks: DiskWatch) {
    let mut trims = TrimSchedule::new(Instant::now());
    let mut self_check = SelfCheck::default();
    loop {
        let plenty = broker.has_headroom();
        let calm = warren_cluster::until_next_poll();
        tokio::time::sleep(if plenty { calm } else { ALARM_PERIOD }).await;
        disks.measure(&broker).await;
        broker.check_alarms();
        self_check.check_node(&broker);
        let (began, resident) = (Instant::now(), broker.resident());
        let heap = Heap::measure(resident);
        let has_alarm = broker.alarms().memory;
        let is_urgent = has_alarm || trims.is_urgent(heap, broker.limits().memory);
        if !trims.is_due(began, heap, is_urgent) {
            continue;
        }
        let trim = move || alarms::give_back(resident, has_alarm);
        // Ignore a failed trim, because alarms must be checked for as long as the node runs.
        let _ = spawn_blocking(trim).await;
        let ended = Instant::now();
        broker.check_alarms();
        broker.defragment_during_alarm();
        trims.checked(began, ended, Heap::measure(broker.resident()));
    }
}

async fn stop(broker: &Arc<Broker>, cluster: &Cluster, is_member: bool) -> i32 {
    let within = Duration::from_millis(broker.config().shutdown_timeout);
    let deadline = tokio::time::Instant::now() + within;
    tracing::info!(connections = broker.sessions().count(), "stopping");
    broker.begin_leaving();
    let left = cluster.transfer_leadership().await;
    if left > 0 {
        tracing::warn!(
            shards = left,
            "leadership transfer timed out during shutdown"
        );
    }
    // Clients get half of the time, and the checkpoints get the rest.
    let clients_until = tokio::time::Instant::now() + within / 2;
    // Finish HTTP gets first, because shutdown closes the sessions through which they settle.
    warren_http::routes::refuse_gets();
    poll_until(
        warren_http::routes::gets_have_ended,
        clients_until - within / 4,
    )
    .await;
    broker.begin_stop(broker.config().shutdown_timeout * 3 / 8);
    let is_done = || broker.sessions().count() == 0 && warren_http::routes::gets_have_ended();
    poll_until(is_done, clients_until).await;
    if !warren_http::routes::gets_have_ended() {
        tracing::warn!(
            "shutdown interrupted an HTTP request to get messages; its response is incomplete"
        );
    }
    if !is_member {
        // The node was removed. Its lane would wait in vain for responses from other nodes, and its
        // data directory is no longer needed.
        cluster.stop().await;
        return 0;
    }
    let left = deadline.saturating_duration_since(tokio::time::Instant::now());
    let lane = broker.lane().clone();
    let kept_by = spawn_blocking(move || {
        let is_stopped = lane.stop(left);
        (!is_stopped).then(|| lane.unfinished())
    });
    let kept_by = kept_by.await.unwrap_or_default();
    cluster.stop().await;
    if let Some(by) = kept_by {
        tracing::warn!(
            by,
            "graceful shutdown timed out; the next start will replay more of the log"
        );
    } else {
        tracing::info!("stopped");
    }
    0
}

async fn poll_until(is_done: impl Fn() -> bool, deadline: tokio::time::Instant) {
    let mut poll = tokio::time::interval(Duration::from_millis(10));
    while !is_done() && tokio::time::Instant::now() < deadline {
        poll.tick().await;
    }
}
