//! Starts this node's incarnation and fences those of lost nodes. Exclusive and transient objects
//! are deleted with their incarnation (rule 16).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use warren_broker_core::definitions::RowStore;
use warren_broker_core::dispatch::dead_letters::incarnation_to_skip;
use warren_broker_core::dispatch::work::Work;
use warren_broker_core::node::NODE;
use warren_broker_core::operations::incarnations::{self, Next, OutageCheck, UnreachableNodes};
use warren_broker_core::operations::mqtt_leftovers::{GRACE_MILLIS, MqttLeftovers};
use warren_broker_core::operations::orphans;
use warren_broker_core::shard::Shard;
use warren_broker_core::topology::Topology;
use warren_cluster::task::spawn_blocking;
use warren_cluster_core::ids::{Incarnation, NodeId, ShardId};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::rows::{Committed, Transaction};

use crate::broker::Broker;

/// The pause before another attempt to begin an incarnation.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// How long a starting node waits for the other nodes' rows, and how often it checks.
const MEET_LIMIT: Duration = Duration::from_secs(3);
const MEET_PERIOD: Duration = Duration::from_millis(20);

/// Begins this node's incarnation. This deletes the objects of its earlier incarnations, and the
/// cluster's transient objects if the whole cluster was down. Call it after [`meet`].
pub async fn begin(broker: &Broker) {
    let first = broker.home();
    let mut outage = OutageCheck::default();
    loop {
        let home = broker.home();
        let mut topology = Arc::clone(&broker.topology());
        if OutageCheck::is_open(&topology, home) {
            // The commit's preconditions must describe the topology that the check has read.
            let was_down;
            (was_down, topology) = was_cluster_down(broker).await;
            outage.record(home, was_down);
        }
        let next = incarnations::next(&topology, home, outage.was_before(home));
        if is_begun(broker, next).await {
            break;
        }
    }
    if broker.home() != first {
        announce_incarnation(broker);
    }
}

/// Lets the lane send this node's local rows, now that the definitions have its new incarnation.
fn announce_incarnation(broker: &Broker) {
    let incarnation = broker.home().incarnation;
    let renew = Input::NewIncarnation {
        incarnation: Incarnation(incarnation),
    };
    broker.lane().submit(&mut vec![renew]);
    tracing::warn!(
        incarnation,
        "this node was fenced by the cluster and has rejoined as a new incarnation"
    );
}

/// Takes an incarnation number that is higher than all earlier ones.
async fn take_new(broker: &Broker) {
    loop {
        let lane = broker.lane().clone();
        let incarnation = spawn_blocking(move || lane.next_incarnation()).await;
        match incarnation {
            Ok(Ok(incarnation)) => {
                broker.set_incarnation(incarnation);
                return;
            }
            Ok(Err(error)) => {
                tracing::error!(%error, "cannot register a new incarnation of this node");
            }
            Err(error) => tracing::error!(%error, "cannot register a new incarnation of this node"),
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// Takes the next step to begin this node's incarnation. Returns true if no step was left.
async fn is_begun(broker: &Broker, next: Next) -> bool {
    match next {
        Next::NewIncarnation => take_new(broker).await,
        Next::Commit(transactions) => {
            if !commit(broker, transactions).await {
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
        Next::Done => return true,
    }
    false
}

/// Waits until it is known whether the whole cluster was down. A node that has a leader, but
/// reaches too few nodes to know, assumes that the others kept running. Also returns the topology
/// on which the result is based.
async fn was_cluster_down(broker: &Broker) -> (bool, Arc<Topology>) {
    let lane = broker.lane();
    let mut period = tokio::time::interval(MEET_PERIOD);
    let mut until = None;
    loop {
        let now = period.tick().await;
        let status = lane.shard_status(ShardId::DEFINITIONS);
        if status.is_none_or(|it| it.leader.is_none()) {
            until = None;
            continue;
        }
        let incarnation = |node| lane.incarnation_of(node);
        let topology = Arc::clone(&broker.topology());
        let known = others(broker)
            .and_then(|others| incarnations::was_cluster_down(&topology, &others, incarnation));
        if let Some(was_down) = known {
            return (was_down, topology);
        }
        if now >= *until.get_or_insert(now + MEET_LIMIT) {
            return (false, topology);
        }
    }
}

/// Waits until this node and the others have exchanged their rows, so that an object that a client
/// has seen on one node also exists on the next. It waits only briefly for nodes that are down.
pub async fn meet(broker: &Broker) {
    let met = || {
        let (lane, others) = (broker.lane(), others(broker));
        others.is_some_and(|others| {
            others
                .iter()
                .all(|node| lane.has_exchanged_rows_with(*node))
        })
    };
    let mut period = tokio::time::interval(MEET_PERIOD);
    let until = Instant::now() + MEET_LIMIT;
    while !met() && period.tick().await < until {}
}

/// The other members. `None` until this node knows that it is a member.
fn others(broker: &Broker) -> Option<Vec<NodeId>> {
    let (cluster, here) = (broker.cluster()?, broker.home().node);
    let directory = cluster.directory();
    let mut members: Vec<_> = directory.members().map(|(node, _)| node).collect();
    let at = members.iter().position(|node| *node == here)?;
    members.swap_remove(at);
    Some(members)
}

/// Whether all of them were applied.
async fn commit(broker: &Broker, transactions: Vec<Transaction>) -> bool {
    for transaction in transactions {
        let committed = broker.commit(RowStore::Replicated, transaction).await;
        if !matches!(committed, Some(Committed::Yes { .. })) {
            return false;
        }
    }
    true
}

/// Commits a fence and deletes the node's remaining queues. Returns whether all are deleted.
async fn fence(broker: &Broker, node: NodeId, mut transactions: Vec<Transaction>) -> bool {
    while !transactions.is_empty() {
        // A node that has returned deletes the remaining queues itself.
        if !broker.lane().is_unreachable(node) || !commit(broker, transactions).await {
            return false;
        }
        transactions = incarnations::continue_fence(&broker.topology(), node);
    }
    true
}

/// Begins a new incarnation if this node was fenced while it was unreachable.
pub async fn renew(broker: &Arc<Broker>) {
    if !broker.topology().is_over(broker.home()) {
        return;
    }
    take_new(broker).await;
    let next = || incarnations::next(&broker.topology(), broker.home(), false);
    while !is_begun(broker, next()).await {}
    announce_incarnation(broker);
}

/// Uses up an incarnation if the dead letters of this node's memory queues need its numbers.
/// `skipped` is the highest one so far.
async fn skip_incarnation(broker: &Broker, skipped: &mut u64) {
    let (lane, shard) = (
        broker.lane().clone(),
        ShardId::queues_of(broker.home().node),
    );
    let count = lane.inspect(|it| it.machine(shard).map_or(0, Shard::last_dead_letter));
    if incarnation_to_skip(lane.incarnation(), count) > *skipped {
        match spawn_blocking(move || lane.next_incarnation()).await {
            Ok(Ok(incarnation)) => *skipped = incarnation,
            Ok(Err(error)) => tracing::error!(%error, "cannot reserve numbers for dead letters"),
            Err(error) => tracing::error!(%error, "cannot reserve numbers for dead letters"),
        }
    }
}

/// Deletes obsolete rows. On the leader of the definitions, it also fences nodes that stay down.
pub async fn watch(broker: Arc<Broker>) {
    let mut gone = UnreachableNodes::default();
    let mut leftovers = MqttLeftovers::default();
    let mut skipped = broker.lane().incarnation();
    loop {
        tokio::time::sleep(warren_cluster::until_next_poll()).await;
        skip_incarnation(&broker, &mut skipped).await;
        let mut work = Work::default();
        let leads_definitions = broker.leads_definitions();
        let (topology, here) = (broker.topology().clone(), broker.home().node);
        let is_in_step = |node| broker.lane().has_exchanged_rows_with(node);
        let knows_all = leads_definitions && incarnations::knows_all(&topology, here, is_in_step);
        orphans::sweep(&topology, leads_definitions, knows_all, &mut work);
        if knows_all {
            leftovers.step(&topology, broker.now(), GRACE_MILLIS, &mut work);
        }
        broker.submit(NODE, &mut work);
        if !leads_definitions {
            gone.forget();
            continue;
        }
        let (now, after) = (broker.now(), broker.config().recovery.fence_after);
        let is_gone = |node| broker.lane().is_unreachable(node);
        let fences = gone.check(&topology, now, after, is_gone);
        // The snapshot would keep all deleted queues in memory.
        drop(topology);
        for (node, transactions) in fences {
            if fence(&broker, node, transactions).await {
                tracing::warn!(
                    %node,
                    "fenced an unreachable node and deleted its exclusive and transient queues"
                );
            }
        }
    }
}
