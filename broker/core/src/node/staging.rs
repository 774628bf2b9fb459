//! Builds the topology of a checkpoint of shard 0 over several steps, next to the published one.
//!
//! Invariants:
//! - No session, task or shard sees the staged topology, or an effect of its rows, before it is
//!   complete.
//! - The staged topology gets every change of the local definitions that the published one gets.
//!   Its serials therefore stay ahead, and no cache mistakes it for the published one.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::mem;

use warren_cluster_core::broken;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::rows::Change;

use super::{Driver, LaneInput, LaneOutputs, changes};
use crate::definitions::{QueueRow, RowStore, kind};
use crate::dispatch::reconcile::reconcile;
use crate::operations::incarnations;
use crate::shard::input;
use crate::topology::{ApplyError, Topology};

/// A topology that has only a part of a checkpoint's rows.
pub struct StagedTopology {
    topology: Topology,
    /// The changes that cause further work once the topology is complete. They omit bindings,
    /// tombstones, and deleted or ordinary queues, which can number millions.
    notable: Vec<Change>,
    /// The inputs that drop this node's deleted unlogged queues.
    drops: VecDeque<(ShardId, input::Input)>,
}

impl StagedTopology {
    fn add<D: Driver>(&mut self, driver: &mut D, mut chunk: Vec<Change>) {
        if let Some(version) = chunk.iter().rev().find_map(D::cluster_version) {
            self.topology.set_cluster_version(version);
        }
        if let Err(first) = self.topology.apply(RowStore::Replicated, &chunk) {
            changes::report_unreadable(driver, &first, chunk.iter().filter_map(ApplyError::of));
        }
        let published = driver.topology();
        self.drops.extend(incarnations::dropped(&published, &chunk));
        // The leaders of logged shards get their tombstones when they reconcile.
        let own = ShardId::queues_of(published.home());
        let tombstones = Vec::from_iter(chunk.extract_if(.., |it| it.row.kind == kind::TOMBSTONE));
        let drops = reconcile(&self.topology, RowStore::Replicated, &tombstones);
        self.drops
            .extend(drops.into_iter().filter(|it| it.0 == own));
        let notable = chunk.into_iter().filter(|it| is_notable(&published, it));
        self.notable.extend(notable);
    }
}

/// Whether a change needs more than the reconciliation of the shards that this node leads, which
/// the lane begins after the last chunk.
fn is_notable(published: &Topology, change: &Change) -> bool {
    match (change.row.kind, &change.value) {
        (kind::BINDING, _) | (kind::EXCHANGE, Some(_)) | (kind::QUEUE, None) => false,
        (kind::QUEUE, Some(value)) => {
            QueueRow::decode(value).is_ok_and(|row| is_tied_to(&row, published.home()))
        }
        _ => true,
    }
}

fn is_tied_to(row: &QueueRow, node: NodeId) -> bool {
    row.shard.host() == Some(node) || row.owner.as_ref().is_some_and(|it| it.node == node)
}

/// Handles the rows of one step. If they complete a staged topology, `outputs.changes` afterwards
/// has the notable changes of all its chunks.
pub(super) fn apply_rows<D: Driver>(
    driver: &mut D,
    outputs: &mut LaneOutputs,
    follow_ups: &mut VecDeque<LaneInput>,
) {
    let is_discarded = mem::take(&mut outputs.discards_staged);
    let mut staged = driver.staged_topology().take().filter(|_| !is_discarded);
    let restored = outputs.restored.take();
    if let Some(staged) = &mut staged {
        let local = outputs.changes.iter();
        for (_, rows) in local.filter(|it| it.0 == ShardId::LOCAL_DEFINITIONS) {
            // Unreadable rows are reported when the published topology applies them.
            let _ = staged.topology.apply(RowStore::Local, rows);
        }
    }
    if let Some(version) = restored
        && let Some(mut complete) = staged.take()
    {
        let is_last_chunk = |it: &mut (ShardId, Vec<Change>)| it.0 == ShardId::DEFINITIONS;
        for (_, chunk) in outputs.changes.extract_if(.., is_last_chunk) {
            complete.add(driver, chunk);
        }
        if !outputs.changes.is_empty() {
            changes::apply(driver, &outputs.changes, None, None, follow_ups);
        }
        complete.topology.reach(version);
        let notable = [(ShardId::DEFINITIONS, complete.notable)];
        changes::replace(driver, complete.topology, &notable, follow_ups);
        outputs.changes.extend(notable);
        if !complete.drops.is_empty() {
            follow_ups.push_back(Input::Series(complete.drops));
        }
        return;
    }
    if !outputs.changes.is_empty() {
        let initial_rows = outputs.initial_rows.take();
        changes::apply(
            driver,
            &outputs.changes,
            initial_rows.as_ref(),
            restored,
            follow_ups,
        );
    }
    if !outputs.staged.is_empty() {
        let staged = staged.get_or_insert_with(|| StagedTopology {
            topology: driver.topology(),
            notable: Vec::new(),
            drops: VecDeque::new(),
        });
        staged.add(driver, mem::take(&mut outputs.staged));
    }
    if staged.is_some() && !broken!("staged_chunks_forgotten") {
        *driver.staged_topology() = staged;
    }
}
