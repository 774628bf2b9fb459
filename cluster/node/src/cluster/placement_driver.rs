//! The task that collects node reports, calls [`placement::driver`] and executes its decisions.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use warren_cluster_core::ids::{NodeId, ShardId, Time};
use warren_cluster_core::lane::ShardStatus;
use warren_cluster_core::members::steps::Step;
use warren_cluster_core::members::{CLUSTER_VERSION, Directory};
use warren_cluster_core::placement::driver::{Driver, Next, Purpose, Steps, View};
use warren_cluster_core::placement::{self, Change};

use crate::cluster::Cluster;
use crate::cluster::connectivity::{LeaderGate, LinkMap, must_yield, with_relayed};
use crate::net::link::Links;
use crate::rpc::client::NodeRpc;
use crate::rpc::overview::Overview;
use crate::util::clock::until_next_poll;
use crate::util::task::spawn;

/// The polling interval while shards are moving. Otherwise it is about a second.
const BUSY_PERIOD: Duration = Duration::from_millis(100);
/// The interval between queries of all nodes while no shard is moving.
const OVERVIEW_PERIOD: Duration = Duration::from_secs(5);
/// The time limit for committing a node's removal.
const DISMISS_TIMEOUT: Duration = Duration::from_secs(10);
/// A shard that cannot be moved causes a warning after this time. Shorter delays are normal while a
/// cluster starts, or after it has lost a node.
const WARN_AFTER: Duration = Duration::from_secs(10);

pub(crate) struct PlacementDriver {
    rpc: Arc<NodeRpc>,
    directory: watch::Receiver<Arc<Directory>>,
    reachable: watch::Receiver<BTreeSet<NodeId>>,
    links: Links,
    gate: LeaderGate,
    /// A leadership transfer waits for a new check of the links.
    needs_link_check: Cell<bool>,
    driver: Driver,
    begin: Instant,
    /// When all nodes are queried next.
    overview_at: Instant,
    /// The previous round's steps, so that each step is logged only once.
    done: Vec<(ShardId, Step)>,
    /// Why each shard cannot be moved, since when, and whether that was logged.
    held: BTreeMap<ShardId, (placement::Obstacle, Instant, bool)>,
}

impl PlacementDriver {
    pub(crate) fn new(cluster: &Cluster) -> Self {
        let now = Instant::now();
        Self {
            directory: cluster.watch(),
            rpc: Arc::clone(&cluster.rpc),
            reachable: cluster.reachable(),
            links: cluster.links.clone(),
            gate: LeaderGate::default(),
            needs_link_check: Cell::new(false),
            driver: Driver::new(cluster.placement.clone()),
            begin: now,
            overview_at: now,
            done: Vec::new(),
            held: BTreeMap::new(),
        }
    }

    /// Runs until the node stops.
    pub(crate) async fn run(mut self) {
        loop {
            let busy = self.work().await;
            let alone = is_settled_alone(&self.directory.borrow());
            let period = match (busy, alone) {
                (true, _) => BUSY_PERIOD,
                (false, false) => until_next_poll(),
                // A single node needs no polling, because every relevant event changes its rows.
                (false, true) => Duration::MAX,
            };
            let changed = async {
                tokio::select! {
                    changed = self.directory.changed() => changed,
                    changed = self.reachable.changed() => changed,
                    () = self.rpc.placement_requested.notified() => Ok(()),
                }
            };
            match timeout(period, changed).await {
                Ok(Err(_)) => return,
                Ok(Ok(())) => self.overview_at = Instant::now(),
                Err(_) => {}
            }
        }
    }

    /// Runs one round. Returns true if another one is needed soon.
    async fn work(&mut self) -> bool {
        self.check_links().await;
        let directory = self.directory.borrow_and_update().clone();
        if directory.cluster.is_none() || is_settled_alone(&directory) {
            return false;
        }
        let reachable = self.reachable.borrow_and_update().clone();
        // A peer may have restarted during the query.
        self.note_links();
        let led = self.rpc.registrar.lane.led();
        let is_recovering = self.rpc.is_recovering.load(Ordering::Acquire);
        let stepped = self.step(&directory, &led, &reachable, is_recovering);
        let leads_definitions = led.iter().any(|it| it.shard == ShardId::DEFINITIONS);
        let now = Instant::now();
        if !leads_definitions || (!stepped && now < self.overview_at) {
            return stepped;
        }
        let laid_out = is_recovering || self.lay_out().await;
        if !laid_out {
            self.overview_at = now + OVERVIEW_PERIOD;
        }
        stepped || laid_out
    }

    /// Returns true if a reachable peer may not receive leaderships yet.
    fn note_links(&mut self) -> bool {
        let links = with_relayed(self.links.status(), &self.rpc.relays.borrow());
        self.gate.note_links(&links, Instant::now())
    }

    /// Checks the links before a transfer, and while a peer may not receive leaderships.
    async fn check_links(&mut self) {
        let is_waiting = self.note_links();
        if self.needs_link_check.take() || is_waiting {
            let map = LinkMap::query_routes(&self.rpc, &self.links).await;
            self.gate.check(&map, Instant::now());
        }
    }

    fn now(&self) -> Time {
        Time(u64::try_from(self.begin.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Takes the next steps of the shards that this node leads. The definitions are skipped while
    /// an operator `is_recovering` them.
    fn step(
        &mut self,
        directory: &Directory,
        led: &[ShardStatus],
        reachable: &BTreeSet<NodeId>,
        is_recovering: bool,
    ) -> bool {
        let view = View {
            node: self.rpc.me(),
            directory,
            reachable,
            led,
        };
        let is_gated = !must_yield(led);
        let is_outdated = self.gate.is_outdated(Instant::now());
        let must_wait = |node| {
            self.needs_link_check.set(is_outdated);
            is_outdated || !self.gate.may_lead(node)
        };
        let must_not_lead = |node| self.rpc.leaving.has(node) || (is_gated && must_wait(node));
        let now = self.now();
        let Steps { mut steps, is_busy } = self.driver.step(&view, must_not_lead, now);
        if is_recovering {
            steps.retain(|(shard, _)| *shard != ShardId::DEFINITIONS);
        }
        for (shard, step) in steps.iter().filter(|step| !self.done.contains(step)) {
            tracing::debug!(%shard, ?step, "moving a shard");
        }
        self.done.clone_from(&steps);
        if !steps.is_empty() {
            self.rpc.registrar.lane.act(steps);
        }
        is_busy || self.needs_link_check.get()
    }

    /// Updates the replica assignments, on the leader of shard 0. Returns true if a change was
    /// proposed or is in progress.
    async fn lay_out(&mut self) -> bool {
        let Overview { directory, nodes } = Overview::query_members(&self.rpc).await;
        let now = self.now();
        let plan = self.driver.lay_out(&directory, &nodes, now);
        self.log_held(&plan.blocked);
        match plan.next {
            Next::Nothing => return false,
            Next::Wait => {}
            Next::Propose(transaction, purpose) => {
                self.rpc.registrar.lane.transact(transaction);
                self.proposed(purpose);
            }
        }
        true
    }

    fn proposed(&self, purpose: Purpose) {
        match purpose {
            Purpose::RemoveNode(node) => {
                tracing::info!(
                    %node,
                    "removing a node from the cluster, because all its replicas have moved"
                );
                spawn(dismiss(Arc::clone(&self.rpc), node));
            }
            Purpose::CleanUpReplicas => {}
            Purpose::RaiseVersion(version) => {
                tracing::info!(version, "raising the cluster version");
            }
            Purpose::WithdrawKey => {
                tracing::info!(
                    "removing the cluster CA key from the definitions, because every node has its \
                     own copy"
                );
            }
            Purpose::Assign(changes) => log_changes(&changes),
        }
    }

    /// Logs each cause once, with the number of shards that it affects.
    fn log_held(&mut self, held: &[(ShardId, placement::Obstacle)]) {
        let now = Instant::now();
        let earlier = std::mem::take(&mut self.held);
        let mut news: BTreeMap<String, Vec<ShardId>> = BTreeMap::new();
        for &(shard, hold) in held {
            let same = earlier.get(&shard).filter(|(before, ..)| *before == hold);
            let (since, mut is_logged) =
                same.map_or((now, false), |(_, since, is_logged)| (*since, *is_logged));
            if !is_logged && now.duration_since(since) >= WARN_AFTER {
                is_logged = true;
                news.entry(hold.to_string()).or_default().push(shard);
            }
            self.held.insert(shard, (hold, since, is_logged));
        }
        for (hold, shards) in news {
            let (count, first) = (shards.len(), shards[0]);
            tracing::warn!(shards = count, %first, hold, "cannot repair or rebalance shards");
        }
    }
}

/// Whether the cluster has one node, nothing to place, and no upgrade of its rows pending.
fn is_settled_alone(directory: &Directory) -> bool {
    let version = directory.cluster.as_ref().map(|row| row.value.version);
    let is_raised = version.is_none_or(|version| version >= CLUSTER_VERSION);
    // The rows are checked too, because nodes that were removed by force leave their replicas in
    // them.
    let mut rows = directory.replicas.values().map(|row| &row.value);
    let is_tidy = rows.all(|row| row.all().count() + row.retired.len() + row.abandoned.len() == 1);
    directory.members().count() < 2 && is_tidy && is_raised && directory.withdraw_key().is_none()
}

fn log_changes(changes: &[Change]) {
    for change in changes {
        let (shard, reason) = (change.shard, change.reason);
        tracing::debug!(%shard, %reason, wanted = ?change.wanted, "shard placement planned");
    }
    let reasons = changes.iter().map(|it| it.reason.to_string());
    let reasons: BTreeSet<String> = reasons.collect();
    let reasons = reasons.into_iter().collect::<Vec<_>>().join("; ");
    tracing::info!(
        shards = changes.len(),
        reasons,
        "reassigning shard replicas or leaders"
    );
}

/// Notifies a node of its removal, once that is committed.
async fn dismiss(rpc: Arc<NodeRpc>, node: NodeId) {
    let mut directory = rpc.registrar.directory.clone();
    let is_gone = |directory: &Arc<Directory>| {
        let row = directory.nodes.get(&node);
        row.is_none_or(|row| !row.value.is_member())
    };
    let gone = {
        let waited = timeout(DISMISS_TIMEOUT, directory.wait_for(is_gone)).await;
        matches!(waited, Ok(Ok(_)))
    };
    if !gone {
        // The removal did not commit. The leader of shard 0 will propose it again.
        return;
    }
    if let Err(error) = rpc.dismiss(node).await {
        tracing::warn!(%node, error, "cannot notify a node of its removal from the cluster");
    }
}
