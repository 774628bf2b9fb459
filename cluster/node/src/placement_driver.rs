//! The task that collects node reports, calls [`placement::driver`] and executes its decisions.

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

use crate::clock::until_next_look;
use crate::cluster::Cluster;
use crate::node_rpc::{NodeRpc, Overview};

/// How often shards on their way are looked at; those at rest are about once a second.
const BUSY_PERIOD: Duration = Duration::from_millis(100);
/// How often the whole cluster is looked at, where nothing is on its way.
const LOOK_PERIOD: Duration = Duration::from_secs(5);
/// How long the transaction that lets a node go may take.
const DISMISS_TIMEOUT: Duration = Duration::from_secs(10);
/// What holds a shard passes by itself where a cluster starts or has just lost a node; after this
/// an operator should know of it.
const HELD_LONG: Duration = Duration::from_secs(10);

pub(crate) struct PlacementDriver {
    rpc: Arc<NodeRpc>,
    directory: watch::Receiver<Arc<Directory>>,
    reachable: watch::Receiver<BTreeSet<NodeId>>,
    driver: Driver,
    begin: Instant,
    /// When the whole cluster is looked at next.
    look_at: Instant,
    /// What was done last time, so that the log has each step once.
    done: Vec<(ShardId, Step)>,
    /// What keeps shards from being seen to, since when, and whether the log has it.
    held: BTreeMap<ShardId, (placement::Hold, Instant, bool)>,
}

impl PlacementDriver {
    pub(crate) fn new(cluster: &Cluster) -> Self {
        let now = Instant::now();
        Self {
            directory: cluster.watch(),
            rpc: Arc::clone(&cluster.rpc),
            reachable: cluster.reachable(),
            driver: Driver::new(cluster.placement.clone()),
            begin: now,
            look_at: now,
            done: Vec::new(),
            held: BTreeMap::new(),
        }
    }

    /// Works until the node is gone.
    pub(crate) async fn run(mut self) {
        loop {
            let busy = self.work().await;
            let alone = is_settled_alone(&self.directory.borrow());
            let period = match (busy, alone) {
                (true, _) => BUSY_PERIOD,
                (false, false) => until_next_look(),
                // Nothing happens to a cluster of one that its rows do not tell of.
                (false, true) => Duration::MAX,
            };
            let changed = async {
                tokio::select! {
                    changed = self.directory.changed() => changed,
                    changed = self.reachable.changed() => changed,
                    () = self.rpc.look.notified() => Ok(()),
                }
            };
            match timeout(period, changed).await {
                Ok(Err(_)) => return,
                Ok(Ok(())) => self.look_at = Instant::now(),
                Err(_) => {}
            }
        }
    }

    /// Does what is to be done now; whether there is more to do soon.
    async fn work(&mut self) -> bool {
        let directory = self.directory.borrow_and_update().clone();
        if directory.cluster.is_none() || is_settled_alone(&directory) {
            return false;
        }
        let reachable = self.reachable.borrow_and_update().clone();
        let led = self.rpc.registrar.lane.led();
        let recovers = self.rpc.recovers.load(Ordering::Acquire);
        let stepped = self.step(&directory, &led, &reachable, recovers);
        let is_first = led.iter().any(|it| it.shard == ShardId::DEFINITIONS);
        let now = Instant::now();
        if !is_first || (!stepped && now < self.look_at) {
            return stepped;
        }
        let laid_out = recovers || self.lay_out().await;
        if !laid_out {
            self.look_at = now + LOOK_PERIOD;
        }
        stepped || laid_out
    }

    fn now(&self) -> Time {
        Time(u64::try_from(self.begin.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Takes the next steps of the shards that this node leads. Those of the definitions wait while
    /// an operator `recovers` them.
    fn step(
        &mut self,
        directory: &Directory,
        led: &[ShardStatus],
        reachable: &BTreeSet<NodeId>,
        recovers: bool,
    ) -> bool {
        let view = View {
            node: self.rpc.me(),
            directory,
            reachable,
            led,
        };
        let is_leaving = |node| self.rpc.leaving.has(node);
        let now = self.now();
        let Steps { mut steps, is_busy } = self.driver.step(&view, is_leaving, now);
        if recovers {
            steps.retain(|(shard, _)| *shard != ShardId::DEFINITIONS);
        }
        for (shard, step) in steps.iter().filter(|step| !self.done.contains(step)) {
            tracing::debug!(%shard, ?step, "moving a shard");
        }
        self.done.clone_from(&steps);
        if !steps.is_empty() {
            self.rpc.registrar.lane.act(steps);
        }
        is_busy
    }

    /// On the leader of shard 0: brings the rows to what is wanted. Whether something was proposed,
    /// or is on its way.
    async fn lay_out(&mut self) -> bool {
        let Overview { directory, nodes } = Overview::look(&self.rpc).await;
        let now = self.now();
        let plan = self.driver.lay_out(&directory, &nodes, now);
        self.note_held(&plan.held);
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
            Purpose::Dismiss(node) => {
                tracing::info!(
                    %node,
                    "removing a node from the cluster, because all its replicas have moved"
                );
                tokio::spawn(dismiss(Arc::clone(&self.rpc), node));
            }
            Purpose::Tidy => {}
            Purpose::Raise(version) => {
                tracing::info!(
                    version,
                    "raising the cluster version, because all nodes support the new version"
                );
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

    /// Tells of each cause once, with the number of shards that it holds.
    fn note_held(&mut self, held: &[(ShardId, placement::Hold)]) {
        let now = Instant::now();
        let earlier = std::mem::take(&mut self.held);
        let mut news: BTreeMap<String, Vec<ShardId>> = BTreeMap::new();
        for &(shard, hold) in held {
            let same = earlier.get(&shard).filter(|(before, ..)| *before == hold);
            let (since, mut told) = same.map_or((now, false), |(_, since, told)| (*since, *told));
            if !told && now.duration_since(since) >= HELD_LONG {
                told = true;
                news.entry(hold.to_string()).or_default().push(shard);
            }
            self.held.insert(shard, (hold, since, told));
        }
        for (hold, shards) in news {
            let (count, first) = (shards.len(), shards[0]);
            tracing::warn!(shards = count, %first, hold, "cannot repair or rebalance shards");
        }
    }
}

/// Whether it is a cluster of one, which has nothing to place, and its rows are this program's.
fn is_settled_alone(directory: &Directory) -> bool {
    let version = directory.cluster.as_ref().map(|row| row.value.version);
    let is_raised = version.is_none_or(|version| version >= CLUSTER_VERSION);
    // Nodes that were removed by force leave their replicas in the rows.
    let mut rows = directory.replicas.values().map(|row| &row.value);
    let is_tidy = rows.all(|row| row.all().count() + row.retired.len() + row.lost.len() == 1);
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

/// Tells a node that it is no member any more, once that is so.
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
        // It was not to be: whoever leads shard 0 tries again.
        return;
    }
    if let Err(error) = rpc.dismiss(node).await {
        tracing::warn!(%node, error, "cannot notify a node of its removal from the cluster");
    }
}
