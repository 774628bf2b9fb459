//! One node of the test network in [`super::remote_queues`].

use std::collections::BTreeMap;

use bytes::Bytes;

use super::double::{Ask, Double, Told};
use crate::ids::{NodeId, ShardId};
use crate::inbox::{Inbox, Outputs};
use crate::lane::Lane;
use crate::log::sim::SimDisk;
use crate::rows::{Change, RowKey, Version};

/// A node, its lane while it runs, and the unlogged rows and definitions that the lane has emitted.
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) disk: SimDisk,
    pub(super) incarnation: u64,
    pub(super) lane: Option<Lane<Double, u32>>,
    pub(super) inputs: Inbox<Ask, u32>,
    pub(super) outputs: Outputs<Told, u32>,
    pub(super) rows: BTreeMap<RowKey, Bytes>,
    pub(super) definitions: BTreeMap<RowKey, Bytes>,
    /// The chunks of an unfinished install of the definitions.
    pub(super) staged: Vec<Change>,
    /// The largest number of rows that one step has emitted.
    pub(super) step_rows_max: usize,
}

impl Node {
    /// The version of the last complete state of the definitions that the lane has emitted.
    pub(super) fn restored(&self) -> Option<Version> {
        self.outputs.restored
    }

    /// Whether the lane has emitted an unlogged row with this key.
    pub(super) fn knows(&self, name: &'static [u8]) -> bool {
        let named = |row: &RowKey| row.key == name;
        self.rows.keys().any(named)
    }

    /// Applies the rows that the last step has emitted, as a driver would.
    pub(super) fn apply_rows(&mut self) {
        let outputs = &mut self.outputs;
        let changed: usize = outputs.changes.iter().map(|it| it.1.len()).sum();
        self.step_rows_max = self.step_rows_max.max(changed + outputs.staged.len());
        if std::mem::take(&mut outputs.discards_staged) {
            self.staged.clear();
        }
        for (shard, changes) in outputs.changes.drain(..) {
            let (rows, staged) = match shard {
                ShardId::LOCAL_DEFINITIONS => (&mut self.rows, Vec::new()),
                _ => (&mut self.definitions, std::mem::take(&mut self.staged)),
            };
            for change in staged.into_iter().chain(changes) {
                match change.value {
                    Some(value) => rows.insert(change.row, value),
                    None => rows.remove(&change.row),
                };
            }
        }
        self.staged.append(&mut outputs.staged);
    }
}
