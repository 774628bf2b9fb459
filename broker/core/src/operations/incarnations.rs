//! Starts and fences node incarnations, and deletes the objects that they owned. Also deletes
//! transient exchanges when the cluster resumes after a period in which no node was serving.
//!
//! Each operation produces an ordered list of transactions. The first one writes the node's
//! incarnation. After it, no object can be created for an earlier incarnation, so the other
//! transactions may be delayed or repeated. A list covers a limited number of queues, so the caller
//! repeats the operation until the list is empty.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use warren_cluster_core::ids::{Incarnation, Instant, NodeId, ShardId};
use warren_cluster_core::rows::{Change, Precondition, RowKey, Transaction, Write};

use super::removal::Removal;
use crate::definitions::{
    IncarnationRow, NodeIncarnation, QueueKey, QueueRow, RowStore, StoreBatches, Tombstone, kind,
};
use crate::shard::input::Input;
use crate::topology::{Exchange, Queue, Topology};

/// The maximum number of queues that one list of transactions deletes. Every node applies a
/// transaction in a single lane step.
const SWEPT_QUEUES_MAX: usize = 1024;

/// Decides on a starting node whether the whole cluster was down. `incarnation` returns the
/// incarnation that another node reports. A node whose incarnation is in the definitions has kept
/// serving, and any other node is starting too. Returns `None` until a majority has reported. A
/// node that has not reported by then may be partitioned, and its clients may still need their
/// bindings.
#[must_use]
pub fn was_cluster_down(
    topology: &Topology,
    others: &[NodeId],
    incarnation: impl Fn(NodeId) -> Option<Incarnation>,
) -> Option<bool> {
    let (mut starting, mut unknown) = (0, false);
    for node in others {
        let Some(incarnation) = incarnation(*node) else {
            continue;
        };
        match topology.incarnation(*node) {
            // A fenced node keeps serving while it takes a new incarnation.
            Some((_, known)) if known.fenced || Incarnation(known.incarnation) >= incarnation => {
                return Some(false);
            }
            Some(_) => starting += 1,
            // The node joined while this one was down, so newer definitions are still to arrive.
            None => unknown = true,
        }
    }
    (!unknown && 2 * (starting + 1) > others.len() + 1).then_some(starting == others.len())
}

/// The incarnation before which this node found the whole cluster down. The finding does not apply
/// to a later incarnation, which a node takes if it is fenced while starting. Other nodes may be
/// serving by then.
#[derive(Debug, Default)]
pub struct OutageCheck(Option<NodeIncarnation>);

impl OutageCheck {
    /// Whether the check is still needed, because the node's incarnation has not begun.
    #[must_use]
    pub fn is_open(topology: &Topology, home: NodeIncarnation) -> bool {
        let begun = topology.incarnation(home.node);
        begun.is_none_or(|(_, begun)| begun.incarnation != home.incarnation)
    }

    pub fn record(&mut self, home: NodeIncarnation, was_paused: bool) {
        self.0 = was_paused.then_some(home);
    }

    #[must_use]
    pub fn was_before(&self, home: NodeIncarnation) -> bool {
        self.0 == Some(home)
    }
}

/// Whether the node `here` has the local rows of all other nodes. `is_in_step` reports that for one
/// node. Fenced nodes have no local rows.
#[must_use]
pub fn knows_all(topology: &Topology, here: NodeId, is_in_step: impl Fn(NodeId) -> bool) -> bool {
    topology
        .incarnations()
        .all(|(node, incarnation)| node == here || incarnation.fenced || is_in_step(node))
}

/// The next step in starting a node's incarnation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// The cluster has ended this incarnation and accepts no rows for it, so the node takes a later
    /// one. Other nodes may be serving by now, even if none was before.
    NewIncarnation,
    Commit(Vec<Transaction>),
    Done,
}

/// The next step in starting the incarnation `home`. Call it again after each step, because the
/// topology of a starting node may lack the latest commits. It has them once it contains the new
/// incarnation, and no rows are added to earlier incarnations after that.
#[must_use]
pub fn next(topology: &Topology, home: NodeIncarnation, was_paused: bool) -> Next {
    if topology.has_ended(home) {
        return Next::NewIncarnation;
    }
    let transactions = begin(topology, home, was_paused);
    if transactions.is_empty() {
        Next::Done
    } else {
        Next::Commit(transactions)
    }
}

/// Starts an incarnation, and deletes the objects of the node's earlier ones. After an outage
/// (`was_paused`), it also deletes the transient exchanges.
#[must_use]
fn begin(topology: &Topology, home: NodeIncarnation, was_paused: bool) -> Vec<Transaction> {
    let incarnation = IncarnationRow {
        incarnation: home.incarnation,
        fenced: false,
    };
    sweep(topology, home.node, incarnation, was_paused)
}

/// The unreachable nodes, and since when they have been unreachable.
#[derive(Debug, Default)]
pub struct UnreachableNodes(BTreeMap<NodeId, Instant>);

impl UnreachableNodes {
    /// Checks which nodes are unreachable. The leader of shard 0 calls this periodically. Returns
    /// the transactions that fence the nodes that have been unreachable for `after_millis`.
    pub fn check(
        &mut self,
        topology: &Topology,
        now: Instant,
        after_millis: u64,
        is_gone: impl Fn(NodeId) -> bool,
    ) -> Vec<(NodeId, Vec<Transaction>)> {
        let known = topology.incarnations().map(|(node, _)| node);
        let gone: BTreeSet<NodeId> = known
            .filter(|node| *node != topology.home() && is_gone(*node))
            .collect();
        self.0.retain(|node, _| gone.contains(node));
        let mut over = Vec::new();
        for node in gone {
            let since = *self.0.entry(node).or_insert(now);
            if now < since.plus_millis(after_millis) {
                continue;
            }
            let transactions = fence(topology, node);
            if !transactions.is_empty() {
                over.push((node, transactions));
            }
        }
        over
    }

    /// Resets the times, because another node has become the leader of shard 0.
    pub fn forget(&mut self) {
        self.0.clear();
    }
}

/// Ends the incarnation of an unreachable node, and deletes its queues. Returns nothing if that is
/// done, or if the node has never served clients.
#[must_use]
pub fn fence(topology: &Topology, node: NodeId) -> Vec<Transaction> {
    let Some((_, incarnation)) = topology.incarnation(node) else {
        return Vec::new();
    };
    let fenced = true;
    sweep(
        topology,
        node,
        IncarnationRow {
            fenced,
            ..incarnation
        },
        false,
    )
}

/// Deletes more queues of a fenced node. Returns nothing if the node has a new incarnation.
#[must_use]
pub fn continue_fence(topology: &Topology, node: NodeId) -> Vec<Transaction> {
    match topology.incarnation(node) {
        Some((_, incarnation)) if incarnation.fenced => sweep(topology, node, incarnation, false),
        _ => Vec::new(),
    }
}

/// The transactions that write an incarnation's row and delete the objects of ended incarnations.
/// There are none if the row is up to date and no object is left.
fn sweep(
    topology: &Topology,
    node: NodeId,
    incarnation: IncarnationRow,
    was_paused: bool,
) -> Vec<Transaction> {
    let before = topology.incarnation(node);
    let mut gathered = StoreBatches::default();
    let is_known = before.map(|(_, row)| row) == Some(incarnation);
    if !is_known {
        let unchanged = |node| match topology.incarnation(node) {
            Some((version, _)) => Precondition::Unchanged(IncarnationRow::key(node), version),
            None => Precondition::Absent(IncarnationRow::key(node)),
        };
        // If nodes start together, these preconditions let only the first one act on the outage.
        // A fence hides an outage, so the node must check again if that fence has since ended.
        // Fenced nodes are exempt, so that several of them can rejoin without conflicts.
        let is_fenced = incarnation.fenced || before.is_some_and(|(_, row)| row.fenced);
        let others = topology
            .incarnations()
            .filter(|(other, row)| *other != node && (was_paused || (row.fenced && !is_fenced)));
        let others = others.map(|(other, _)| other);
        gathered.add(Transaction {
            preconditions: others.chain([node]).map(unchanged).collect(),
            writes: vec![incarnation.put(node)],
        });
    }
    let over = |home: Option<NodeIncarnation>| {
        home.is_some_and(|home| {
            home.node == node && (incarnation.fenced || home.incarnation != incarnation.incarnation)
        })
    };
    let mut removal = Removal::new(topology);
    let mut is_done = is_known;
    let queues = topology.queues_tied_to(node);
    // Replicated queues have lower ids than local ones, so they come first.
    let queues = queues.filter(|queue| over(queue.row.owning_incarnation()));
    for queue in queues.take(SWEPT_QUEUES_MAX) {
        // A node's local queues disappear together with the copy of its local rows.
        is_done &= queue.store == RowStore::Local;
        removal.queue(queue);
        gather(&mut removal, &mut gathered);
    }
    let began = before.filter(|_| is_known).map(|(version, _)| version);
    let is_old = |exchange: &&Arc<Exchange>| {
        !exchange.row.durable && began.is_none_or(|began| exchange.version < began)
    };
    for vhost in topology.vhosts().filter(|_| was_paused) {
        for exchange in vhost.exchanges().filter(is_old) {
            is_done = false;
            removal.exchange(vhost, exchange);
            gather(&mut removal, &mut gathered);
        }
    }
    if is_done {
        return Vec::new();
    }
    let shard = ShardId::queues_of(node);
    for tombstone in topology.tombstones().filter(|it| it.shard == shard) {
        gathered.add(Transaction {
            preconditions: Vec::new(),
            writes: vec![Tombstone::delete(tombstone.queue)],
        });
    }
    gathered.finish()
}

/// Adds a removal without the tombstones of unlogged queues. Their state ends with the process, or
/// is dropped together with their rows ([`dropped`]).
fn gather(removal: &mut Removal<'_>, gathered: &mut StoreBatches) {
    for mut piece in removal.take_parts() {
        piece.writes.retain(|write| match write {
            // Only logged queues need a tombstone.
            Write::Put { row, value } if row.kind == kind::TOMBSTONE => {
                let queue = Tombstone::decode_key(&row.key);
                let tombstone = queue.and_then(|queue| Tombstone::decode(queue, value));
                tombstone.is_ok_and(|it| !it.shard.is_unlogged())
            }
            Write::Put { .. } | Write::Leap(_) => true,
            Write::Delete { row } => row.kind != kind::TOMBSTONE,
        });
        gathered.add(piece);
    }
}

/// Drops this node's unlogged queues whose replicated rows these changes delete. Shard 0 has
/// already decided their deletion. `before` is the topology without the changes. A checkpoint shows
/// no deletion if the name was declared again, but only a row with another id.
#[must_use]
pub fn dropped(before: &Topology, changes: &[Change]) -> Vec<(ShardId, Input)> {
    let (shard, store) = (ShardId::queues_of(before.home()), RowStore::Replicated);
    let ids = changes.iter().filter_map(|change| {
        let queue = find(before, &change.row)?;
        let is_rewritten = || {
            let row = change.value.as_deref().map(QueueRow::decode);
            row.is_some_and(|row| row.is_ok_and(|it| it.id(store, change.version) == queue.id()))
        };
        (queue.store == store && queue.row.shard == shard && !is_rewritten()).then(|| queue.id())
    });
    let ids = BTreeSet::from_iter(ids).into_iter();
    ids.map(|queue| (shard, Input::Drop { queue })).collect()
}

fn find(topology: &Topology, row: &RowKey) -> Option<Queue> {
    if row.kind != kind::QUEUE {
        return None;
    }
    let key = QueueKey::decode(&row.key).ok()?;
    topology.vhost(key.vhost)?.queue(key.name).cloned()
}

/// Deletes this node's local rows whose vhost or exchange these changes have deleted. That happens
/// in the same step, so that a new object with the same name does not inherit them. Returns `None`
/// if there are no such rows.
#[must_use]
pub fn orphans(after: &Topology, changes: &[Change]) -> Option<Transaction> {
    let ends = |change: &Change| {
        change.value.is_none() && [kind::VHOST, kind::EXCHANGE].contains(&change.row.kind)
    };
    if !changes.iter().any(ends) {
        return None;
    }
    let mut transaction = Transaction::default();
    for (_, row, version) in after.dangling_in(RowStore::Local) {
        let (preconditions, writes) = (&mut transaction.preconditions, &mut transaction.writes);
        preconditions.push(Precondition::Unchanged(row.clone(), version));
        writes.push(Write::Delete { row: row.clone() });
        writes.extend(after.dangling_queue(&row).map(|queue| queue.put()));
    }
    (!transaction.writes.is_empty()).then_some(transaction)
}

/// For each changed incarnation row, the node and the last of its incarnations that has ended.
#[must_use]
pub fn fences(changes: &[Change]) -> Vec<(NodeId, u64)> {
    let incarnations = changes.iter().filter(|it| it.row.kind == kind::INCARNATION);
    let fence = |change: &Change| {
        let node = IncarnationRow::decode_key(&change.row.key).ok()?;
        let incarnation = IncarnationRow::decode(change.value.as_deref()?).ok()?;
        let upto = if incarnation.fenced {
            incarnation.incarnation
        } else {
            incarnation.incarnation.checked_sub(1)?
        };
        Some((node, upto))
    };
    incarnations.filter_map(fence).collect()
}

#[cfg(test)]
mod tests;
