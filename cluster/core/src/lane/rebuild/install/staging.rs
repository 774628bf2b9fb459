//! Passes the rows of an installed checkpoint of shard 0 to the driver, in steps of bounded size.
//!
//! Invariants:
//! - The replica keeps its old state until the last step. The lane therefore reports the old
//!   version, and renews no lease with the new one, while the driver has only a part (rule 10).
//! - The driver gets the cluster's own rows in the last step, so that the members, the replicas and
//!   the cluster version change together with the version of the definitions.

use std::mem;

use super::Installing;
use super::job::Phase;
use crate::ids::{Now, ShardId};
use crate::inbox::Outputs;
use crate::lane::DEFINITIONS;
use crate::lane::rebuild::Rebuild;
use crate::machine::Machine;
use crate::members::is_own;
use crate::rows::diff::Diff;
use crate::rows::table::RowTable;
use crate::rows::{Change, Rows, Version};

/// The comparison of the driver's definitions with those of a checkpoint.
pub(super) struct Staging {
    old: RowTable,
    new: RowTable,
    version: Version,
    diff: Diff,
    /// Changes that do not fill a chunk yet. If they never do, the driver needs no second topology.
    changes: Vec<Change>,
    /// The changes of the cluster's own rows.
    withheld: Vec<Change>,
    has_staged: bool,
}

impl Staging {
    fn new(old: &Rows, new: &Rows) -> Self {
        Self {
            old: old.snapshot(),
            new: new.snapshot(),
            version: new.version(),
            diff: Diff::default(),
            changes: Vec::new(),
            withheld: Vec::new(),
            has_staged: false,
        }
    }

    /// Compares up to `budget` rows, and appends a full chunk to `staged`. The last step appends
    /// nothing, and returns the remaining changes.
    fn step(&mut self, budget: usize, staged: &mut Vec<Change>) -> Option<Vec<Change>> {
        for change in self.diff.step((&self.old, &self.new), self.version, budget) {
            if is_own(&change.row) {
                self.withheld.push(change);
            } else {
                self.changes.push(change);
            }
        }
        if matches!(self.diff, Diff::Done) {
            self.changes.append(&mut self.withheld);
            return Some(mem::take(&mut self.changes));
        }
        if self.changes.len() >= budget {
            staged.append(&mut self.changes);
            self.has_staged = true;
        }
        None
    }
}

impl<M: Machine, T: Copy> Rebuild<'_, M, T> {
    /// Does the next step for a complete checkpoint of shard 0. The last one gives the new state to
    /// the replica.
    pub(super) fn stage_definitions(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) {
        let shard = ShardId::DEFINITIONS;
        let Some(Installing::Rows(install)) = self.installs.active.get_mut(&shard) else {
            return;
        };
        install.note_progress(now.mono);
        let replica = &mut self.shards.rows[DEFINITIONS];
        let mut staging = self.installs.staging.take().unwrap_or_else(|| {
            let mut old = self.removals.definitions().clone();
            old.merge(replica.machine());
            Staging::new(&old, install.machine())
        });
        let Some(rest) = staging.step(self.shards.store.limits.step_queues, &mut outputs.staged)
        else {
            self.installs.staging = Some(staging);
            return;
        };
        self.removals.forget_definitions();
        let mut settled = Vec::new();
        install.replace(replica, &mut self.shards.store.log, now, &mut settled);
        // These transactions get no result, because only the replicas that applied them know it.
        let tickets = settled.into_iter().filter_map(|(wait, _)| wait.ticket());
        outputs.committed.extend(tickets.map(|it| (it, None)));
        outputs.changes.push((shard, rest));
        outputs.restored = Some(staging.version);
        if staging.has_staged {
            self.reconciler.reconcile_again(self.shards, outputs);
        }
    }

    /// Makes the driver discard the staged rows if their install was abandoned.
    pub(super) fn discard_abandoned_staging(&mut self, outputs: &mut Outputs<M::Effect, T>) {
        let Some(staging) = &self.installs.staging else {
            return;
        };
        // A later install of the shard begins in an earlier phase.
        let continues = match self.installs.active.get(&ShardId::DEFINITIONS) {
            Some(Installing::Rows(it)) => matches!(it.phase, Phase::Syncing(_)),
            _ => false,
        };
        if !continues {
            outputs.discards_staged |= staging.has_staged;
            self.installs.staging = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;
    use crate::members::KINDS_FIRST;
    use crate::rows::{RowKey, Transaction, Write};

    fn any_rows() -> impl Strategy<Value = Rows> {
        let kinds = prop::sample::select(vec![1, 7, KINDS_FIRST]);
        btree_map((kinds, 0..30_u8), 0..2_u8, 0..60).prop_map(|values| {
            let writes = values.into_iter().map(|((kind, key), value)| Write::Put {
                row: RowKey {
                    kind,
                    key: Bytes::from(vec![key]),
                },
                value: Bytes::from(vec![value]),
            });
            let transaction = Transaction {
                preconditions: Vec::new(),
                writes: writes.collect(),
            };
            let mut rows = Rows::default();
            let _ = rows.transact(&transaction, &mut Vec::new());
            rows
        })
    }

    proptest! {
        #[test]
        fn chunks_are_bounded_and_only_the_last_one_has_rows_of_the_cluster(
            old in any_rows(), new in any_rows(), budget in 1..20_usize,
        ) {
            let mut staging = Staging::new(&old, &new);
            let mut table = old.snapshot();
            loop {
                let mut staged = Vec::new();
                let rest = staging.step(budget, &mut staged);
                prop_assert!(staged.iter().all(|it| !is_own(&it.row)));
                prop_assert!(staged.is_empty() || rest.is_none());
                let changes = rest.as_ref().unwrap_or(&staged);
                prop_assert!(changes.iter().filter(|it| !is_own(&it.row)).count() < 2 * budget);
                for change in changes {
                    table.apply(change);
                }
                if rest.is_some() {
                    break;
                }
            }
            prop_assert_eq!(table.changes(), new.all());
        }
    }
}
