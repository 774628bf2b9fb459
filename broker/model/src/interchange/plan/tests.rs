//! Tests import plans by applying them to real rows and a real topology.

mod fixtures;
mod links;
mod model;
mod policies;
mod pruning;
mod rules;
mod sessions;
mod unfinished;

use warren_cluster_core::ids::NodeId;
use warren_cluster_core::rows::{Committed, Rows};

use super::*;
use crate::interchange::diff::{Difference, diff};
use crate::interchange::{ExportOptions, Scope, parse};

/// Both stores and the topology that follows them.
struct World {
    topology: Topology,
    replicated: Rows,
    local: Rows,
}

const OPTIONS: PlanOptions<'_> = PlanOptions {
    prune: false,
    resets: false,
    strict: false,
    links: Links::Last,
    part: Part::Whole,
    home: NodeIncarnation {
        node: NodeId(1),
        incarnation: 1,
    },
    random: 7,
    shards: &4,
    session_expiry_seconds_max: 86_400,
};
const STRICT: PlanOptions<'_> = PlanOptions {
    strict: true,
    ..OPTIONS
};
const PRUNE: PlanOptions<'_> = PlanOptions {
    prune: true,
    resets: true,
    ..OPTIONS
};

fn export_options(scope: Scope<'_>) -> ExportOptions<'_> {
    ExportOptions {
        scope,
        internal_exchanges: true,
        rabbitmq_version: "4.3.0",
        product_version: "0.1.0",
        cluster_name: "test",
    }
}

impl World {
    fn new() -> Self {
        Self {
            topology: Topology::new(1),
            replicated: Rows::default(),
            local: Rows::default(),
        }
    }

    /// A world with this file imported.
    fn with(json: &str) -> Self {
        let mut world = Self::new();
        let plan = world.import(&read(json), &OPTIONS);
        assert_eq!(plan.blocked, []);
        world
    }

    fn commit(&mut self, store: RowStore, transaction: &Transaction) -> Committed {
        let rows = match store {
            RowStore::Replicated => &mut self.replicated,
            RowStore::Local => &mut self.local,
        };
        let mut changes = Vec::new();
        let committed = rows.transact(transaction, &mut changes);
        assert_eq!(self.topology.apply(store, &changes), Ok(()));
        committed
    }

    fn apply(&mut self, plan: &Plan) {
        for planned in &plan.transactions {
            let committed = self.commit(planned.store, &planned.transaction);
            assert!(matches!(committed, Committed::Yes { .. }), "{committed:?}");
        }
        assert_eq!(self.topology.dangling().count(), 0);
    }

    fn plan(&self, file: &Definitions, options: &PlanOptions<'_>) -> Plan {
        plan(file, &self.topology, options)
    }

    /// Plans and applies an import, and checks that a second plan has nothing to do.
    fn import(&mut self, file: &Definitions, options: &PlanOptions<'_>) -> Plan {
        let plan = self.plan(file, options);
        self.apply(&plan);
        let again = self.plan(file, options);
        assert_eq!(again.transactions, []);
        plan
    }

    fn export(&self, scope: Scope<'_>) -> Definitions {
        let found = Definitions::of_topology(&self.topology, &export_options(scope));
        found.expect("what is exported can be read")
    }
}

fn read(json: &str) -> Definitions {
    parse(json.as_bytes(), None).expect("the file is right")
}

/// The entries that change something or have a cause.
fn shown(plan: &Plan) -> Vec<String> {
    let entries = plan.entries.iter();
    let shown = entries.filter(|entry| entry.action != Action::Same || !entry.cause.is_empty());
    shown.map(ToString::to_string).collect()
}

fn blocked(plan: &Plan) -> Vec<String> {
    let line = |blocked: &Blocked| format!("{blocked}: {}", blocked.cause);
    plan.blocked.iter().map(line).collect()
}

#[track_caller]
fn assert_same(left: &Definitions, right: &Definitions) {
    let none: [Difference; 0] = [];
    assert_eq!(diff(left, right), none);
}
