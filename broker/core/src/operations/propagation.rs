//! Delays an operation that finds its work already done, until no node routes without that work
//! (rule 10).
//!
//! This node applies a change before the response to it is released. A second client that makes the
//! same change relies on its own response, so that response must wait for the other nodes too.

use warren_cluster_core::broken;
use warren_cluster_core::rows::{Transaction, Version};

use super::{Answer, Next, Stage, Step};
use crate::definitions::RowStore;

impl Step<'_, '_> {
    /// Answers once the write with this version has propagated.
    pub(super) fn found(&mut self, write: Version, answer: Answer) -> Next {
        match self.awaits(write) {
            true => Next::Wait(Stage::Propagating(Ok(answer))),
            false => Next::Done(answer),
        }
    }

    /// Answers once the deletion of a missing row has propagated. A deleted row leaves no version,
    /// so this waits for the store's latest change.
    pub(super) fn found_missing(&mut self, store: RowStore, answer: Answer) -> Next {
        match store {
            RowStore::Replicated => self.found(self.context.topology.version(store), answer),
            RowStore::Local => {
                let nothing = Transaction::default();
                self.work.transact(store.shard(), nothing, Some(self.token));
                Next::Wait(Stage::Propagating(Ok(answer)))
            }
        }
    }

    /// Whether the write may still be missing on a node. If so, the operation gets a response once
    /// it has propagated.
    pub(super) fn awaits(&mut self, write: Version) -> bool {
        if self.context.propagated.includes(write) || broken!("repeated_change_not_awaited") {
            return false;
        }
        let store = match write.node() {
            None => RowStore::Replicated,
            Some(_) => RowStore::Local,
        };
        self.work
            .transact_binding(store.shard(), Transaction::default(), self.token);
        true
    }
}
