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
    IncarnationRow, NodeIncarnation, QueueKey, Store, StoreBatches, Tombstone, kind,
};
use crate::shard::input::Input;
use crate::topology::{Exchange, Queue, Topology};

/// The maximum number of queues that one list of transactions deletes. Every node applies a
/// transaction in a single lane step.
const SWEPT_QUEUES_MAX: usize = 1024;

/// Whether no node serves the cluster, so far as one that starts has heard of the `others`:
/// `incarnation` is the incarnation that a node says it is in. One whose incarnation the
/// definitions know has gone on all the time; all others are only about to begin. `None` before a
/// majority was heard of: who is cut off from that is ruled out after a while.
#[must_use]
pub fn has_stood_still(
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
            // It has joined while this node was away: the definitions that say more are to come.
            None => unknown = true,
        }
    }
    (!unknown && 2 * (starting + 1) > others.len() + 1).then_some(true)
}

/// Whether the cluster stood still before a node's incarnation, as the node found out. It says
/// nothing of a later one, which a node takes when it is ruled out while it begins: others may
/// serve by then.
#[derive(Debug, Default)]
pub struct OutageCheck(Option<NodeIncarnation>);

impl OutageCheck {
    /// Whether the node is still to find out: its incarnation has not begun.
    #[must_use]
    pub fn is_open(topology: &Topology, home: NodeIncarnation) -> bool {
        let begun = topology.incarnation(home.node);
        begun.is_none_or(|(_, begun)| begun.incarnation != home.incarnation)
    }

    pub fn found(&mut self, home: NodeIncarnation, stood_still: bool) {
        self.0 = stood_still.then_some(home);
    }

    #[must_use]
    pub fn was_before(&self, home: NodeIncarnation) -> bool {
        self.0 == Some(home)
    }
}

/// Whether the node that is `here` has all rows that the others have of their own: `is_in_step`
/// says so of one. Nodes whose incarnations are over have none.
#[must_use]
pub fn knows_all(topology: &Topology, here: NodeId, is_in_step: impl Fn(NodeId) -> bool) -> bool {
    topology
        .incarnations()
        .all(|(node, incarnation)| node == here || incarnation.fenced || is_in_step(node))
}

/// What brings a node into its incarnation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// The cluster has ended that incarnation, and takes no more rows of it: the node takes a later
    /// one. Others may serve by now, whatever was so for the earlier one.
    TakeNew,
    Commit(Vec<Transaction>),
    Done,
}

/// Says what is to be done next for the incarnation of `home` to begin. It is asked again after
/// each step: right after a start the topology may lack what was agreed on last. It has that once
/// the new incarnation is in it, and nothing is added to an earlier one from then on.
#[must_use]
pub fn next(topology: &Topology, home: NodeIncarnation, stood_still: bool) -> Next {
    if topology.has_ended(home) {
        return Next::TakeNew;
    }
    let transactions = begin(topology, home, stood_still);
    if transactions.is_empty() {
        Next::Done
    } else {
        Next::Commit(transactions)
    }
}

/// A node's incarnation begins: what earlier ones left goes, and what the cluster had where that
/// `stood_still`.
#[must_use]
fn begin(topology: &Topology, home: NodeIncarnation, stood_still: bool) -> Vec<Transaction> {
    let incarnation = IncarnationRow {
        incarnation: home.incarnation,
        fenced: false,
    };
    sweep(topology, home.node, incarnation, stood_still)
}

/// Nodes that are gone, and since when.
#[derive(Debug, Default)]
pub struct UnreachableNodes(BTreeMap<NodeId, Instant>);

impl UnreachableNodes {
    /// Looks who `is_gone`, as the leader of the definitions does now and then. Gives what ends the
    /// incarnations of nodes that are gone for so long.
    pub fn look(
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

    /// Another node looks from here on.
    pub fn forget(&mut self) {
        self.0.clear();
    }
}

/// A node is gone for long: its incarnation is over, and what lived with it goes. Nothing when that
/// is done, or the node never served anybody.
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

/// Nothing when the incarnation is known to be so, and nothing is left of what it ends.
fn sweep(
    topology: &Topology,
    node: NodeId,
    incarnation: IncarnationRow,
    stood_still: bool,
) -> Vec<Transaction> {
    let before = topology.incarnation(node);
    let mut gathered = StoreBatches::default();
    let is_known = before.map(|(_, row)| row) == Some(incarnation);
    if !is_known {
        let unchanged = |node| match topology.incarnation(node) {
            Some((version, _)) => Precondition::Unchanged(IncarnationRow::key(node), version),
            None => Precondition::Absent(IncarnationRow::key(node)),
        };
        // Of nodes that start together the first one to begin finds that the cluster stood still.
        let others = topology.incarnations().map(|(other, _)| other);
        let others = others.filter(|other| stood_still && *other != node);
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
    let queues = topology.queues_living_with(node);
    // Replicated queues have lower ids than local ones, so they come first.
    let queues = queues.filter(|queue| over(queue.row.lives_with()));
    for queue in queues.take(SWEPT_QUEUES_MAX) {
        // What a node had of its own goes with what is known of it here.
        is_done &= queue.store == Store::Local;
        removal.queue(queue);
        gather(&mut removal, &mut gathered);
    }
    let began = before.filter(|_| is_known).map(|(version, _)| version);
    let is_old = |exchange: &&Arc<Exchange>| {
        !exchange.row.durable && began.is_none_or(|began| exchange.version < began)
    };
    for vhost in topology.vhosts().filter(|_| stood_still) {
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

/// The state of such queues is gone with the process, or goes with the rows ([`dropped`]): they
/// need no tombstones.
fn gather(removal: &mut Removal<'_>, gathered: &mut StoreBatches) {
    for mut piece in removal.take_pieces() {
        piece.writes.retain(|write| match write {
            // Only of queues that are in a log: others went with their node.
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

/// This node's unlogged queues whose rows the changes of the definitions delete: `before` is the
/// topology ahead of them. That these rows go is decided where the rows are.
#[must_use]
pub fn dropped(before: &Topology, changes: &[Change]) -> Vec<(ShardId, Input)> {
    let shard = ShardId::queues_of(before.home());
    let deleted = changes.iter().filter(|it| it.value.is_none());
    let queues = deleted.filter_map(|change| find(before, &change.row));
    let own = queues.filter(|queue| queue.store == Store::Replicated && queue.row.shard == shard);
    let drop = |queue: Arc<Queue>| (shard, Input::Drop { queue: queue.id() });
    own.map(drop).collect()
}

fn find(topology: &Topology, row: &RowKey) -> Option<Arc<Queue>> {
    if row.kind != kind::QUEUE {
        return None;
    }
    let key = QueueKey::decode(&row.key).ok()?;
    topology.vhost(key.vhost)?.queue(key.name).cloned()
}

/// This node's unlogged rows that mean nothing any more, because the changes of the definitions
/// deleted a vhost or an exchange: they go in the same turn, so that one made anew does not get
/// them. Nothing when there are none.
#[must_use]
pub fn orphans(after: &Topology, changes: &[Change]) -> Option<Transaction> {
    let ends = |change: &Change| {
        change.value.is_none() && [kind::VHOST, kind::EXCHANGE].contains(&change.row.kind)
    };
    if !changes.iter().any(ends) {
        return None;
    }
    let mut transaction = Transaction::default();
    for (store, row, version) in after.dangling() {
        if store != Store::Local || after.is_elsewhere(store, version) {
            continue;
        }
        let (preconditions, writes) = (&mut transaction.preconditions, &mut transaction.writes);
        preconditions.push(Precondition::Unchanged(row.clone(), version));
        writes.push(Write::Delete { row: row.clone() });
        writes.extend(after.dangling_queue(row).map(|queue| queue.put()));
    }
    (!transaction.writes.is_empty()).then_some(transaction)
}

/// What lanes are to know of changed incarnations: nodes, and up to which of their incarnations
/// nothing counts.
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
