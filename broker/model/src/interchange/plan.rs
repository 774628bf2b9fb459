//! Plans an import: compares each object of a file with the topology and builds the transactions.
//!
//! Invariants:
//! - Conflicting and unsupported objects are skipped, together with the objects that depend on
//!   them. Everything else is imported.
//! - Users, vhosts and permissions form one unit, and the contents of each vhost form another. In a
//!   strict plan, a unit with any skipped object has no transactions.
//! - Each transaction fits in one log entry and has the planned state as its precondition. A lost
//!   race is a conflict, and a new plan does the remaining work.
//! - Every transaction leaves consistent definitions: dependencies are created first and deleted
//!   last.
//! - Users and permissions follow the contents of all vhosts, because a client that they admit
//!   would publish to incomplete routes. `unfinished` makes the other publishers wait.
//! - Changes that start a shovel or a federation link come after those of all vhosts, because a
//!   link drops the messages that its destination cannot route yet.
//!
//! A vhost's unit that fits in one entry is applied atomically. A larger one is applied in parts,
//! and repeating the import after a failure resumes it (docs/decisions/0009-definitions-import.md).

mod contents;
mod global;
mod links;
mod policies;
mod prune;
mod unfinished;

#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use warren_cluster_core::rows::{RowKey, Transaction};

use self::global::Pruned;
pub use self::links::{brokers, federates};
pub use self::unfinished::UNFINISHED_IMPORTS_SINCE;
use super::{Definitions, Notes, ObjectKind, Section, Unsupported};
use crate::definitions::shard_choice::{QueueShards, ShardChooser};
use crate::definitions::{NodeIncarnation, RowStore, TransactionBatcher};
use crate::topology::Topology;

/// When an import applies the changes that start shovels and federation links.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Links {
    /// The links start after everything else in the file.
    #[default]
    Last,
    /// The links are left out, so that further files or messages can be loaded first.
    Omit,
    /// Only the links are imported. This completes an import that has omitted them.
    Only,
}

/// Which part of a file is planned. Publishes wait for their routes until the last part.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    Whole,
    Earlier,
    Last,
}

#[derive(Clone, Copy)]
pub struct PlanOptions<'a> {
    /// Delete the objects that the file could contain but does not.
    pub prune: bool,
    /// Remove the limits and the default queue type of an existing user or vhost if the file has
    /// none. A restore does this, and an import keeps them.
    pub resets: bool,
    /// Apply each unit completely or not at all.
    pub strict: bool,
    pub links: Links,
    pub part: Part,
    /// The node that owns the imported transient objects.
    pub home: NodeIncarnation,
    /// A new random number for each plan. It selects the queues' shards and the passwords' salts.
    pub random: u64,
    pub shards: &'a dyn QueueShards,
    /// The expiry of an MQTT session for which the file has none. `u32::MAX` is forever.
    pub session_expiry_seconds_max: u32,
}

/// The result of planning an import.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// Every object of the file, and every pruned object. They are grouped by unit, in the order of
    /// their creation and deletion.
    pub entries: Vec<Entry>,
    /// The units that are skipped partly or completely.
    pub blocked: Vec<Blocked>,
    /// The transactions, which must be committed in this order. If one is refused, the import must
    /// be planned again.
    pub transactions: Vec<Planned>,
    /// Harmless omissions from the file, and warnings about the imported objects.
    pub notes: Notes,
    /// Describes each link that the file starts or changes, even if the plan omits it.
    pub links: Notes,
    /// The number of changes that [`Links::Omit`] has left out.
    pub omitted_links: usize,
}

/// An object and its planned action.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub kind: ObjectKind,
    /// The object's vhost, or `None` for a cluster-wide object.
    pub vhost: Option<Arc<str>>,
    pub name: String,
    pub action: Action,
    /// The reason for the action, or the changed fields. It may be empty.
    pub cause: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Action {
    Create,
    Change,
    /// The object already exists as the file defines it.
    Same,
    /// The definition conflicts with an existing object, or is invalid.
    Conflict,
    /// Warren does not support the object.
    Unsupported,
    Delete,
}

/// A group of objects that a strict import applies completely or not at all.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Unit {
    /// The cluster-wide objects: users, vhosts and permissions.
    Cluster,
    /// The contents of a vhost.
    Vhost(Arc<str>),
}

/// A unit that is skipped partly or completely.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Blocked {
    pub unit: Unit,
    /// The number of skipped objects. `None` if the whole unit is skipped.
    pub objects: Option<usize>,
    pub cause: String,
}

/// A transaction and the store that it is for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Planned {
    pub unit: Unit,
    pub store: RowStore,
    pub transaction: Transaction,
    /// The transaction may start a link, so it must not be submitted until the earlier ones have
    /// succeeded.
    pub starts_links: bool,
}

/// Plans the import of a file into `topology`.
#[must_use]
pub fn plan(definitions: &Definitions, topology: &Topology, options: &PlanOptions<'_>) -> Plan {
    let shards = options.shards;
    let chooser = RefCell::new(shards.chooser(shards.next_turn(options.random)));
    let planner = Planner {
        definitions,
        topology,
        options,
        chooser: &chooser,
    };
    let mut plan = Plan {
        notes: definitions.notes.clone(),
        ..Plan::default()
    };
    let mut cluster = UnitPlan::new(Unit::Cluster, options.strict);
    let mut leaving = Pruned::default();
    if options.links != Links::Only {
        planner.note_unread(&mut plan.notes);
        leaving = planner.leaving();
        planner.global(&leaving, &mut cluster);
    }
    let cluster_is_blocked = cluster.is_blocked();
    let deletions = std::mem::take(&mut cluster.deletes);
    let mut access = std::mem::take(&mut cluster.access);
    if cluster_is_blocked {
        access = TransactionBatcher::default();
    }
    plan.add_unit(cluster);
    let mut all_links = Vec::new();
    for vhost in planner.vhosts() {
        let new_unit = || UnitPlan::new(Unit::Vhost(Arc::from(vhost)), options.strict);
        let (mut unit, mut links) = (new_unit(), new_unit());
        planner.contents(vhost, cluster_is_blocked, &mut unit, &mut links);
        let is_created = definitions.vhosts.contains_key(vhost) && !cluster_is_blocked;
        let marking = planner.mark_and_unmark(&unit, (vhost, is_created), &mut access);
        plan.add_transactions(&Unit::Cluster, marking, false);
        all_links.extend(plan.add_vhost(unit, links, options.links));
    }
    plan.add_transactions(&Unit::Cluster, access, false);
    // Users and vhosts are deleted only after everything that refers to them.
    if !cluster_is_blocked {
        for vhost in &leaving.vhosts {
            let mut unit = UnitPlan::new(Unit::Vhost(Arc::clone(vhost)), options.strict);
            planner.empty_vhost(vhost, &mut unit);
            plan.add_unit(unit);
        }
        plan.add_transactions(&Unit::Cluster, deletions, false);
    }
    for links in all_links {
        // A new upstream may need the remote queue of a pruned one, so the deletions come last.
        plan.add_transactions(&links.unit, links.puts, true);
        plan.add_transactions(&links.unit, links.deletes, true);
    }
    plan
}

impl Plan {
    /// Whether all of the file can be applied.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.blocked.is_empty()
    }

    /// How many entries have this action.
    #[must_use]
    pub fn count(&self, action: Action) -> usize {
        let of = |entry: &&Entry| entry.action == action;
        self.entries.iter().filter(of).count()
    }

    /// Adds a vhost's unit. Returns its links if they have transactions for the end of the plan.
    fn add_vhost(
        &mut self,
        mut unit: UnitPlan,
        mut links: UnitPlan,
        when: Links,
    ) -> Option<UnitPlan> {
        let changes = links.entries.iter().filter(|it| it.action != Action::Same);
        let changes = changes.count() + links.link_states;
        match when {
            Links::Only if links.entries.is_empty() => return None,
            Links::Only | Links::Last => unit.entries.append(&mut links.entries),
            Links::Omit => {}
        }
        let is_blocked = unit.is_blocked();
        self.add_unit(unit);
        if is_blocked || changes == 0 {
            return None;
        }
        self.links.append(&links.notes);
        if when == Links::Omit {
            self.omitted_links += changes;
            return None;
        }
        Some(links)
    }

    fn add_unit(&mut self, unit: UnitPlan) {
        let is_blocked = unit.is_blocked();
        let left_out = unit.left_out();
        let cause = left_out.as_ref().map(|it| &it.1);
        if let Some(cause) = unit.blocked.as_ref().or(cause).cloned() {
            self.blocked.push(Blocked {
                unit: unit.unit.clone(),
                objects: left_out.map(|it| it.0).filter(|_| !is_blocked),
                cause,
            });
        }
        if !is_blocked {
            self.add_transactions(&unit.unit, unit.puts, false);
            self.add_transactions(&unit.unit, unit.federated, true);
            self.add_transactions(&unit.unit, unit.deletes, false);
        }
        self.notes.append(&unit.notes);
        self.entries.extend(unit.entries);
    }

    fn add_transactions(&mut self, unit: &Unit, chunks: TransactionBatcher, starts_links: bool) {
        let planned = chunks.finish();
        self.transactions
            .extend(planned.map(|(store, transaction)| Planned {
                unit: unit.clone(),
                store,
                transaction,
                starts_links,
            }));
    }
}

impl Action {
    /// The name that is shown to users.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Change => "change",
            Self::Same => "same",
            Self::Conflict => "conflict",
            Self::Unsupported => "unsupported",
            Self::Delete => "delete",
        }
    }

    /// Whether the object is skipped. A strict plan then skips its whole unit.
    #[must_use]
    pub fn blocks(self) -> bool {
        match self {
            Self::Conflict | Self::Unsupported => true,
            Self::Create | Self::Change | Self::Same | Self::Delete => false,
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Shows an entry as `create queue 'q' in vhost '/'`, followed by its cause.
impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            ObjectKind::Binding | ObjectKind::Permission => {
                write!(f, "{} {} {}", self.action, self.kind, self.name)?;
            }
            _ => write!(f, "{} {} '{}'", self.action, self.kind, self.name)?,
        }
        if let Some(vhost) = &self.vhost {
            write!(f, " in vhost '{vhost}'")?;
        }
        if !self.cause.is_empty() {
            write!(f, ": {}", self.cause)?;
        }
        Ok(())
    }
}

impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("users, vhosts and permissions"),
            Self::Vhost(name) => write!(f, "vhost '{name}'"),
        }
    }
}

/// Names the skipped unit, or counts its skipped objects.
impl fmt::Display for Blocked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.objects, &self.unit) {
            (None, unit) => write!(f, "{unit}"),
            (Some(count), Unit::Cluster) => write!(f, "{count} of {}", self.unit),
            (Some(1), Unit::Vhost(name)) => write!(f, "1 object in vhost '{name}'"),
            (Some(count), Unit::Vhost(name)) => write!(f, "{count} objects in vhost '{name}'"),
        }
    }
}

/// The inputs of a plan.
#[derive(Clone, Copy)]
struct Planner<'a> {
    definitions: &'a Definitions,
    topology: &'a Topology,
    options: &'a PlanOptions<'a>,
    /// Chooses the shards of new queues. All vhosts share it, so that their queues continue one
    /// rotation.
    chooser: &'a RefCell<ShardChooser>,
}

/// A unit that is being planned.
struct UnitPlan {
    unit: Unit,
    entries: Vec<Entry>,
    /// A reason to skip the whole unit that none of its objects has caused.
    blocked: Option<String>,
    puts: TransactionBatcher,
    /// The users and permissions, which follow the contents of all vhosts.
    access: TransactionBatcher,
    /// The changes that create each MQTT session, by its queues' name without the QoS. They share a
    /// transaction, because a client that finds a queue is told that it has its subscriptions.
    new_sessions: BTreeMap<String, Vec<Transaction>>,
    /// New exchanges that an existing policy federates, with their bindings. Creating such an
    /// exchange starts its link, so they get transactions of their own after `puts`.
    federated: TransactionBatcher,
    deletes: TransactionBatcher,
    /// The number of link states that `puts` writes. They are not listed in the plan's entries.
    link_states: usize,
    /// The rows that are being deleted, so that none is deleted twice.
    deleted_rows: BTreeSet<RowKey>,
    notes: Notes,
    strict: bool,
}

impl Planner<'_> {
    /// Whether the file has this section, and all its items could be read.
    fn has_complete_section(&self, section: Section) -> bool {
        let file = self.definitions;
        file.sections.contains(&section) && !file.unread.contains(&section)
    }

    /// An unreadable item may be the object that seems to be missing, so its section is not pruned.
    fn note_unread(&self, notes: &mut Notes) {
        let unread = self.definitions.unread.iter();
        for section in unread.filter(|_| self.options.prune) {
            let name = section.name();
            let cause = "because the file has invalid items in this section";
            notes.push(format!("{name}: nothing is pruned, {cause}"));
        }
    }

    /// Whether the cluster-wide objects of this section are pruned. A single-vhost file never
    /// prunes them, whatever sections it has.
    fn prunes(&self, section: Section) -> bool {
        self.options.prune && self.definitions.vhost.is_none() && self.has_complete_section(section)
    }

    /// The vhost whose unit has this unsupported item. `None` for the cluster's unit.
    fn vhost_of<'o>(&self, object: &'o Unsupported) -> Option<&'o str> {
        let limits_a_vhost = object.kind == ObjectKind::VhostLimit;
        let global = limits_a_vhost && self.definitions.vhost.is_none();
        object.vhost.as_deref().filter(|_| !global)
    }

    fn unsupported(&self, unit: &mut UnitPlan) {
        for object in &self.definitions.unsupported {
            let is_here = match (&unit.unit, self.vhost_of(object)) {
                (Unit::Cluster, None) => true,
                (Unit::Vhost(name), Some(vhost)) => **name == *vhost,
                (Unit::Cluster, Some(_)) | (Unit::Vhost(_), None) => false,
            };
            if is_here {
                unit.entries.push(Entry {
                    kind: object.kind,
                    vhost: object.vhost.as_deref().map(Arc::from),
                    name: object.name.clone(),
                    action: if object.is_malformed {
                        Action::Conflict
                    } else {
                        Action::Unsupported
                    },
                    cause: object.cause.clone(),
                });
            }
        }
    }
}

impl UnitPlan {
    fn new(unit: Unit, strict: bool) -> Self {
        Self {
            unit,
            entries: Vec::new(),
            blocked: None,
            puts: TransactionBatcher::default(),
            access: TransactionBatcher::default(),
            new_sessions: BTreeMap::new(),
            federated: TransactionBatcher::default(),
            deletes: TransactionBatcher::default(),
            link_states: 0,
            deleted_rows: BTreeSet::new(),
            notes: Notes::default(),
            strict,
        }
    }

    fn entry(
        &mut self,
        kind: ObjectKind,
        name: impl Into<String>,
        action: Action,
        cause: impl Into<String>,
    ) {
        let vhost = match &self.unit {
            Unit::Cluster => None,
            Unit::Vhost(name) => Some(Arc::clone(name)),
        };
        self.entries.push(Entry {
            kind,
            vhost,
            name: name.into(),
            action,
            cause: cause.into(),
        });
    }

    /// The transactions to which a new exchange or binding is added.
    fn batch(&mut self, is_federated: bool) -> &mut TransactionBatcher {
        match is_federated {
            true => &mut self.federated,
            false => &mut self.puts,
        }
    }

    /// Whether the whole unit is skipped.
    fn is_blocked(&self) -> bool {
        self.blocked.is_some() || (self.strict && self.left_out().is_some())
    }

    /// The number of skipped objects, and a one-line summary of the reasons.
    fn left_out(&self) -> Option<(usize, String)> {
        let count = |action| {
            let of = |entry: &&Entry| entry.action == action;
            self.entries.iter().filter(of).count()
        };
        let (conflicts, unsupported) = (count(Action::Conflict), count(Action::Unsupported));
        let cause = match (conflicts, unsupported) {
            (0, 0) => return None,
            (_, 0) => format!("{conflicts} in conflict"),
            (0, _) => format!("{unsupported} unsupported"),
            (_, _) => format!("{conflicts} in conflict, {unsupported} unsupported"),
        };
        Some((conflicts + unsupported, cause))
    }
}
