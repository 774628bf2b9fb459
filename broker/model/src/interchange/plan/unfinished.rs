//! Marks the vhosts whose routes an import creates in several transactions (decision 0009).
//!
//! A publish that meets only a part of those routes would be confirmed and dropped, so it waits.
//!
//! Invariants:
//! - The marker precedes or accompanies the vhost's first new route, and outlasts the last one.
//! - A publish that could reach a queue before the import never waits.

use warren_cluster_core::rows::{Precondition, Transaction, Write};

use super::{Action, Links, Planner, UnitPlan};
use crate::definitions::{ParameterKey, ParameterRow, RowStore, TransactionBatcher, VhostKey};
use crate::interchange::ObjectKind;

/// The cluster version from which all nodes know [`ParameterKey::unfinished_import`].
pub const UNFINISHED_IMPORTS_SINCE: u32 = 6;

fn marker(vhost: &str, holds_all: bool) -> Write {
    Write::Put {
        row: ParameterKey::unfinished_import(vhost).encode(),
        value: ParameterRow::new(holds_all).encode(),
    }
}

impl Planner<'_> {
    fn may_mark(&self, vhost: &str) -> bool {
        self.topology.cluster_version() >= UNFINISHED_IMPORTS_SINCE
            && !self.topology.is_importing(vhost)
    }

    /// The marker that is created together with a new vhost. The users of an external backend can
    /// publish as soon as the vhost exists.
    pub(super) fn marker_of_new_vhost(&self, name: &str) -> Option<Write> {
        let has_contents = self.definitions.contents.contains_key(name);
        let is_new = self.topology.vhost(name).is_none();
        (is_new && (has_contents || self.options.is_partial) && self.may_mark(name))
            .then(|| marker(name, true))
    }

    /// The transaction that marks an existing vhost before the changes of its unit.
    pub(super) fn mark_existing_vhost(&self, name: &str, unit: &UnitPlan) -> Option<Transaction> {
        let vhost = self.topology.vhost(name).filter(|_| self.may_mark(name))?;
        let is_atomic = unit.puts.len() + unit.federated.len() <= 1 && !self.options.is_partial;
        if is_atomic || unit.is_blocked() {
            return None;
        }
        let is_empty = vhost.queues().all(|it| it.is_own());
        let mut created = unit.entries.iter().filter(|it| it.action == Action::Create);
        (is_empty || created.any(|it| it.kind == ObjectKind::Exchange)).then(|| Transaction {
            preconditions: vec![
                Precondition::Present(VhostKey { name }.encode()),
                Precondition::Absent(ParameterKey::unfinished_import(name).encode()),
            ],
            writes: vec![marker(name, is_empty)],
        })
    }

    /// Deletes the marker that this plan has written, or that an interrupted import has left.
    pub(super) fn unmark(&self, name: &str, was_marked: bool, last: &mut TransactionBatcher) {
        let is_last = !self.options.is_partial && self.options.links != Links::Only;
        if is_last && (was_marked || self.topology.is_importing(name)) {
            last.add(RowStore::Replicated, deletion(name));
        }
    }
}

pub(super) fn deletion(vhost: &str) -> Transaction {
    let row = ParameterKey::unfinished_import(vhost).encode();
    Transaction {
        preconditions: Vec::new(),
        writes: vec![Write::Delete { row }],
    }
}
