//! Changes the settings of the ordered queue while it has a backlog. Every policy divides the
//! messages into the same ordered groups, so all invariants hold across a change.

use warren_broker_core::definitions::{ApplyTo, PolicyKey, PolicyKind, PolicyRow};
use warren_cluster_core::rows::{Transaction, Write};
use warren_protocol::FieldTable;

use super::Run;
use crate::run_options::any;

const NAME: &str = "groups";

impl Run {
    /// Proposes a random policy. The proposal may be lost.
    pub(super) fn change_policy(&mut self) {
        let rng = &mut self.rng;
        let batch_size = any(rng, &[1, self.ledger.batch_size]);
        let policy = PolicyRow {
            pattern: "^ordered$".to_owned(),
            apply_to: ApplyTo::Queues,
            priority: 0,
            definition: FieldTable::new()
                .with("group-by", any(rng, &["header:group", "header:copy"]))
                .with("group-mode", any(rng, &["ordered", "ordered-fair"]))
                .with("group-batch-size", i64::from(batch_size)),
        };
        let key = PolicyKey {
            vhost: "/",
            kind: PolicyKind::User,
            name: NAME,
        };
        let (row, value) = (key.encode(), policy.encode());
        self.cluster
            .trace
            .say(|| format!("{:?}", policy.definition));
        if let Some(at) = self.cluster.any_serving()
            && let Some(node) = &mut self.cluster.hosts[at].node
        {
            node.transact(Transaction {
                preconditions: Vec::new(),
                writes: vec![Write::Put { row, value }],
            });
        }
    }

    /// Whether a policy is committed, so that a new queue has groups from its first message.
    pub(super) fn has_policy(&self) -> bool {
        let mut nodes = self.cluster.hosts.iter().filter_map(|it| it.node.as_ref());
        nodes.any(|node| {
            let topology = node.definitions();
            let vhost = topology.vhost("/");
            vhost.is_some_and(|it| it.policies().get(PolicyKind::User, NAME).is_some())
        })
    }
}
