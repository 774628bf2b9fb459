//! Tracks what a power failure may undo if the node confirms before it syncs.
//!
//! Invariant: only messages that a client has seen since the disk last had no unsynced write are
//! excused. Definitions and all other messages are checked as strictly as in any run.

use std::collections::BTreeSet;

use warren_cluster_core::log::disk::{FileName, Op};
use warren_cluster_core::log::sim::SimDisk;

use super::World;
use crate::checker::MessageKey;

#[derive(Default)]
pub(super) struct Unsynced(BTreeSet<MessageKey>);

impl Unsynced {
    pub(super) fn note(&mut self, key: MessageKey) {
        self.0.insert(key);
    }

    pub(super) fn observe(&mut self, disk: &SimDisk) {
        if !self.0.is_empty() && !disk.has_unsynced_log() {
            self.0.clear();
        }
    }
}

impl World {
    /// Whether a file is about to be deleted while the log has unsynced writes. A power failure at
    /// a random time would rarely hit that moment.
    pub(super) fn deletes_before_sync(&self) -> bool {
        let deletes = |op: &Op| {
            matches!(
                op,
                Op::Remove {
                    file: FileName::Segment(_),
                    ..
                }
            )
        };
        self.run_options.node.lane.confirms_before_sync
            && self.disk.waiting().iter().any(deletes)
            && self.disk.has_unsynced_log()
    }

    /// Call it after the node has died, and before its disk loses power.
    pub(super) fn excuse_unsynced_writes(&mut self) {
        if self.run_options.node.lane.confirms_before_sync && self.disk.has_unsynced_log() {
            self.checker.may_roll_back(&self.unsynced.0);
            if let Some((states, _)) = &mut self.before {
                states.may_roll_back();
            }
        }
    }
}
