//! Runs each simulated node's placement driver, and builds the membership rows that operators and
//! joining nodes would write.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_cluster_core::ids::{NodeId, ReplicaId, ShardId, Time};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::members::steps::Step;
use warren_cluster_core::members::{
    Bootstrap, CLUSTER_VERSION, CertificateAuthority, Cluster, Directory, Node as NodeRow,
    NodeState, ReadReplicas,
};
use warren_cluster_core::placement;
use warren_cluster_core::placement::driver::{self, Driver, Next, Plan, Report, Reports, View};
use warren_cluster_core::rows::Transaction;

use crate::node::Node;

/// The interval at which a node runs its placement driver.
pub(super) const PERIOD_MICROS: u64 = 100_000;
/// The id of the only join token.
const TOKEN: u64 = 1;

/// Collects the placement reports of these nodes.
pub(super) fn reports<'a>(nodes: impl Iterator<Item = &'a Node>) -> Reports {
    let report = |node: &Node| Report {
        version: CLUSTER_VERSION,
        replicas: node.shards(),
        disk: Some(node.disk_status()),
        peers: Some(node.peer_status()),
    };
    nodes.map(|node| (node.id(), Ok(report(node)))).collect()
}

/// Runs one step of a node's placement driver. `reports` is set if the node leads shard 0.
pub(super) fn work(driver: &mut Driver, node: &mut Node, reports: Option<&Reports>, now: u64) {
    let directory = node.directory();
    if directory.cluster.is_none() || directory.nodes.len() < 2 {
        return;
    }
    let now = Time(now / 1000);
    let led = node.leads();
    let view = View {
        node: node.id(),
        directory,
        reachable: node.reachable(),
        led: &led,
    };
    let steps = driver.step(&view, |_| false, now).steps;
    let next = reports.map(|reports| driver.lay_out(directory, reports, now).next);
    if let Some(Next::Propose(transaction, _)) = next {
        node.transact(transaction);
    }
    for (shard, step) in steps {
        node.push(match step {
            Step::Change(changes) => Input::ChangeMembers { shard, changes },
            Step::TransferLeadership(to, reason) => Input::TransferLeadership { shard, to, reason },
        });
    }
}

/// The next placement change, based on the node's copy of the rows.
pub(super) fn plan(node: &Node, reports: &Reports) -> Plan {
    let options = placement::Options::default();
    driver::plan(
        node.directory(),
        reports,
        &BTreeMap::new(),
        &options,
        Time(0),
    )
}

/// Whether the placement needs no change, and the shards that the node leads have the members given
/// in the rows.
pub(super) fn is_settled(node: &Node, reports: &Reports) -> bool {
    let directory = node.directory();
    let plan = plan(node, reports);
    plan.next == Next::Nothing
        && plan.blocked.is_empty()
        && driver::are_settled(directory, node.leads().iter())
}

/// The transaction that bootstraps a single-node cluster.
pub(super) fn bootstrap(first: NodeId, shards: u32, zones: u64) -> Transaction {
    Bootstrap {
        cluster: Cluster {
            id: 1,
            version: CLUSTER_VERSION,
            name: "simulated".to_owned(),
            shards,
            created_at: Time(0),
        },
        authority: CertificateAuthority {
            certificate: Bytes::new(),
            key: Bytes::new(),
            former: None,
        },
        first,
        node: row(0, zones),
    }
    .transaction()
}

/// The transaction that gives the newest cluster version to founding voters, which have no
/// membership rows.
#[must_use]
pub fn newest_version(shards: u32) -> Transaction {
    let mut transaction = bootstrap(NodeId(1), shards, 0);
    // The cluster's own row comes first.
    transaction.writes.truncate(1);
    transaction
}

/// The transaction that creates the join token.
pub(super) fn grant(directory: &Directory) -> Transaction {
    directory.put_grant(TOKEN, Bytes::from_static(b"many"), &[])
}

/// One read replica for every shard.
pub(super) fn read_replicas(directory: &Directory, shards: u32) -> Option<Transaction> {
    let one = ReadReplicas {
        count: 1,
        per_zone: false,
    };
    directory.put_read_replicas(&(1..=shards).map(|it| (ShardId(it), one)).collect())
}

pub(super) fn has_grant(directory: &Directory) -> bool {
    directory.grants.contains_key(&TOKEN)
}

/// The transaction that admits the node with this key.
pub(super) fn admit(directory: &Directory, key: u64, zones: u64) -> Option<Transaction> {
    let grant = directory.grants.get(&TOKEN)?.value.clone();
    let admission = directory.admit(&row(key, zones), TOKEN, grant)?;
    Some(admission.transaction)
}

/// The node that was admitted with this key, and its replica of shard 0.
pub(super) fn admitted(directory: &Directory, key: u64) -> Option<(NodeId, ReplicaId)> {
    let (node, _) = directory.node_of(&key.to_le_bytes())?;
    let row = directory.replicas.get(&ShardId::DEFINITIONS)?;
    Some((node, row.value.on(node)?))
}

pub(super) fn state_of(directory: &Directory, node: NodeId) -> Option<NodeState> {
    directory.nodes.get(&node).map(|row| row.value.state)
}

fn row(key: u64, zones: u64) -> NodeRow {
    NodeRow {
        name: format!("joiner-{key}"),
        zone: key
            .checked_rem(zones)
            .map_or_else(String::new, |it| format!("zone-{it}")),
        addresses: Vec::new(),
        amqp: Vec::new(),
        http: Vec::new(),
        state: NodeState::Active,
        joined: Time(0),
        key: Bytes::copy_from_slice(&key.to_le_bytes()),
    }
}
