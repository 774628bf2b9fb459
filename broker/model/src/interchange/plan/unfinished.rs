//! Marks the vhosts whose routes an import creates in several transactions (decision 0009).
//!
//! A publish that meets only a part of those routes would be confirmed and dropped, so it waits.
//! In a vhost that has queues, each new exchange gets a marker with its name. Otherwise one marker
//! holds all publishes, and is named after the last route that its import creates. A repeated
//! import thus finds its markers even if the file was edited, and an unrelated import does not.
//!
//! Invariants:
//! - The marker precedes or accompanies the vhost's first new route, and outlasts the last one.
//! - A publish that could reach a queue before the import never waits.

use std::collections::BTreeSet;
use std::sync::Arc;

use sha2::{Digest, Sha256};
use warren_cluster_core::rows::{Precondition, Transaction, Write};

use super::{Action, Links, Part, Planner, UnitPlan};
use crate::definitions::{ParameterKey, ParameterRow, RowStore, TransactionBatcher, VhostKey};
use crate::interchange::{Contents, ObjectKind};

/// The cluster version from which all nodes know [`ParameterKey::unfinished_import`].
pub const UNFINISHED_IMPORTS_SINCE: u32 = 6;

/// The marker of a file in several parts, whose last route is not known in advance.
const PARTS: &str = "parts";

/// An exchange, a queue or a binding of a file.
#[derive(Clone, Copy)]
struct Route<'a> {
    kind: ObjectKind,
    key: &'a [u8],
    exists: bool,
}

impl Route<'_> {
    fn marker_name(self) -> String {
        let digest = Sha256::digest(self.key);
        let hash = digest.first_chunk().map_or(0, |it| u64::from_be_bytes(*it));
        format!("{}-{hash:016x}", self.kind)
    }
}

fn marker(vhost: &str, name: &str, holds_all: bool) -> Write {
    Write::Put {
        row: ParameterKey::unfinished_import(vhost, name).encode(),
        value: ParameterRow::new(holds_all).encode(),
    }
}

impl Planner<'_> {
    /// The routes that the file has for this vhost, in the order of their creation.
    fn routes(&self, name: &str) -> impl DoubleEndedIterator<Item = Route<'_>> {
        let vhost = self.topology.vhost(name);
        let contents = self.definitions.contents.get(name).into_iter();
        contents.flat_map(move |contents| {
            let exchanges = contents.exchanges.keys().map(move |name| Route {
                kind: ObjectKind::Exchange,
                key: name.as_bytes(),
                exists: vhost.is_some_and(|it| it.exchange(name.as_bytes()).is_some()),
            });
            let queues = contents.queues.keys().map(move |name| Route {
                kind: ObjectKind::Queue,
                key: name.as_bytes(),
                exists: vhost.is_some_and(|it| it.queue(name.as_bytes()).is_some()),
            });
            let bindings = contents.bindings.keys().map(move |row| Route {
                kind: ObjectKind::Binding,
                key: &row.key,
                exists: vhost.is_some_and(|it| it.binding(row).is_some()),
            });
            exchanges.chain(queues).chain(bindings)
        })
    }

    /// The markers of earlier imports whose work this import continues.
    fn continued(&self, vhost: &str) -> BTreeSet<Arc<str>> {
        let markers = BTreeSet::from_iter(self.topology.unfinished_imports(vhost).cloned());
        let contents = self.definitions.contents.get(vhost);
        let gives_up = self.definitions.vhost.as_deref() == Some(vhost)
            && contents.is_none_or(|it| *it == Contents::default());
        if markers.is_empty() || gives_up || self.options.prune || self.options.part == Part::Last {
            return markers;
        }
        let exchanges = contents
            .into_iter()
            .flat_map(|it| it.exchanges.keys().cloned());
        let names = self.routes(vhost).map(Route::marker_name).chain(exchanges);
        names.filter_map(|it| markers.get(&*it).cloned()).collect()
    }

    /// The name of the marker that this import has to write before it creates routes.
    fn new_marker(&self, vhost: &str) -> Option<String> {
        if self.topology.cluster_version() < UNFINISHED_IMPORTS_SINCE {
            return None;
        }
        let name = match self.options.part {
            Part::Whole => self.routes(vhost).rfind(|it| !it.exists)?.marker_name(),
            Part::Earlier => PARTS.to_owned(),
            Part::Last => return None,
        };
        let mut markers = self.topology.unfinished_imports(vhost);
        (!markers.any(|it| **it == *name)).then_some(name)
    }

    /// The marker that is created together with a new vhost. The users of an external backend can
    /// publish as soon as the vhost exists.
    pub(super) fn marker_of_new_vhost(&self, vhost: &str) -> Option<Write> {
        let is_new = self.topology.vhost(vhost).is_none();
        let name = is_new.then(|| self.new_marker(vhost))??;
        Some(marker(vhost, &name, true))
    }

    /// Adds the markers of an existing vhost, which precede the changes of its unit. Returns their
    /// names.
    fn mark(&self, name: &str, unit: &UnitPlan, first: &mut TransactionBatcher) -> Vec<String> {
        let is_atomic =
            unit.puts.len() + unit.federated.len() <= 1 && self.options.part == Part::Whole;
        let is_known = self.topology.cluster_version() >= UNFINISHED_IMPORTS_SINCE;
        let vhost = self.topology.vhost(name);
        let Some(vhost) = vhost.filter(|_| is_known && !is_atomic && !unit.is_blocked()) else {
            return Vec::new();
        };
        let is_empty = vhost.queues().all(|it| it.is_own());
        let created = unit.entries.iter().filter(|it| it.action == Action::Create);
        let exchanges = created.filter(|it| it.kind == ObjectKind::Exchange);
        let markers = match is_empty {
            true => Vec::from_iter(self.new_marker(name)),
            false => Vec::from_iter(exchanges.map(|it| it.name.clone())),
        };
        for marker_name in &markers {
            let transaction = Transaction {
                preconditions: vec![Precondition::Present(VhostKey { name }.encode())],
                writes: vec![marker(name, marker_name, is_empty)],
            };
            first.add(RowStore::Replicated, transaction);
        }
        markers
    }

    /// Returns the changes that precede the vhost's unit. Adds the deletions of this plan's markers
    /// to `last`, and those of the imports that it completes.
    pub(super) fn mark_and_unmark(
        &self,
        unit: &UnitPlan,
        (vhost, is_created): (&str, bool),
        last: &mut TransactionBatcher,
    ) -> TransactionBatcher {
        let mut first = TransactionBatcher::default();
        let mut written = self.mark(vhost, unit, &mut first);
        if is_created && self.topology.vhost(vhost).is_none() {
            written.extend(self.new_marker(vhost));
        }
        if self.options.part != Part::Earlier && self.options.links != Links::Only {
            let mut markers = self.continued(vhost);
            markers.retain(|_| !unit.is_blocked());
            markers.extend(written.into_iter().map(Arc::from));
            for name in markers {
                last.add(RowStore::Replicated, deletion(vhost, &name));
            }
        }
        first
    }
}

pub(super) fn deletion(vhost: &str, name: &str) -> Transaction {
    let row = ParameterKey::unfinished_import(vhost, name).encode();
    Transaction {
        preconditions: Vec::new(),
        writes: vec![Write::Delete { row }],
    }
}
