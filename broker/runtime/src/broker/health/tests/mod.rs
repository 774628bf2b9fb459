//! Tests the pure part of the model with made-up facts.

mod clients;
mod cluster;
mod workload;

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_broker_core::definitions::{QueueKey, QueueRow, RowStore, VhostKey, VhostRow};
use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::Topology;
use warren_cluster_core::consensus::Members;
use warren_cluster_core::ids::{Index, NodeId, ReplicaId, ShardId, Term, Time};
use warren_cluster_core::lane::{DiskStatus, ShardHealth, ShardStatus};
use warren_cluster_core::members::{Directory, Node, NodeState, Replicas, Versioned};
use warren_cluster_core::placement::Options;
use warren_cluster_core::placement::driver::{Report, Reports};
use warren_cluster_core::rows::{Change, RowKey, Version};

use super::assess::{Facts, Memory, assess};
use super::report::NodeReport;
use super::{Assurance, Finding, Health};

const START_MS: u64 = 100 * 3_600_000;
const COMMITTED: Index = Index(5000);

struct World {
    now_ms: u64,
    directory: Directory,
    replicas: Reports,
    nodes: BTreeMap<NodeId, NodeReport>,
    topology: Topology,
    has_daily_backups: bool,
    memory: Memory,
}

fn replica(node: u64) -> ReplicaId {
    ReplicaId::new(NodeId(node), 1)
}

impl World {
    /// A healthy cluster of the nodes 1 to 3. Node `n` leads shard `n - 1`.
    fn new() -> Self {
        let mut world = Self {
            now_ms: START_MS,
            directory: Directory::default(),
            replicas: Reports::new(),
            nodes: BTreeMap::new(),
            topology: Topology::new(1),
            has_daily_backups: false,
            memory: Memory::default(),
        };
        for name in ["a", "b"] {
            world.put(VhostKey { name }.encode(), VhostRow::default().encode());
        }
        (1..=3).for_each(|node| world.add_node(node, 0));
        for shard in 0..3 {
            let leader = u64::from(shard) + 1;
            let voters = Vec::from_iter((0..3).map(|at| replica((leader - 1 + at) % 3 + 1)));
            world.add_shard(ShardId(shard), NodeId(leader), &voters);
        }
        world
    }

    fn add_node(&mut self, id: u64, joined_ms: u64) {
        let value = Node {
            name: format!("n{id}"),
            zone: String::new(),
            addresses: Vec::new(),
            amqp: Vec::new(),
            http: Vec::new(),
            state: NodeState::Active,
            joined: Time(joined_ms),
            key: Bytes::new(),
        };
        let version = Version(1);
        let row = Versioned { value, version };
        self.directory.nodes.insert(NodeId(id), row);
        let report = Report {
            version: 4,
            replicas: Vec::new(),
            peers: None,
            disk: Some(DiskStatus {
                free_bytes: Some(1 << 30),
                ..DiskStatus::default()
            }),
        };
        self.replicas.insert(NodeId(id), Ok(report));
        let report = NodeReport {
            is_complete: true,
            serves_clients: true,
            hears: vec![1, 2, 3, 4],
            uptime_ms: START_MS,
            ..NodeReport::default()
        };
        self.nodes.insert(NodeId(id), report);
    }

    fn add_shard(&mut self, shard: ShardId, leader: NodeId, voters: &[ReplicaId]) {
        let value = Replicas {
            voters: voters.to_vec(),
            ..Replicas::default()
        };
        let version = Version(1);
        let row = Versioned { value, version };
        self.directory.replicas.insert(shard, row);
        for id in voters {
            self.report(id.node().0).replicas.push(ShardStatus {
                shard,
                replica: Some(*id),
                leader: Some((Term(1), leader)),
                members: Members {
                    voters: voters.to_vec(),
                    ..Members::default()
                },
                applied: (COMMITTED, Term(1)),
                committed: COMMITTED,
                last: (COMMITTED, Term(1)),
                matched: voters.iter().map(|it| (*it, COMMITTED)).collect(),
                health: ShardHealth::default(),
            });
        }
    }

    fn report(&mut self, node: u64) -> &mut Report {
        let report = self.replicas.get_mut(&NodeId(node)).unwrap();
        report.as_mut().unwrap()
    }

    fn node(&mut self, node: u64) -> &mut NodeReport {
        self.nodes.get_mut(&NodeId(node)).unwrap()
    }

    /// The shard as this node reports it.
    fn status(&mut self, node: u64, shard: usize) -> &mut ShardStatus {
        &mut self.report(node).replicas[shard]
    }

    /// The other nodes keep naming it as the leader of its shard.
    fn kill(&mut self, node: u64) {
        self.replicas.insert(NodeId(node), Err(String::new()));
        self.nodes.remove(&NodeId(node));
        for other in self.nodes.values_mut() {
            other.hears.retain(|it| *it != node);
        }
    }

    fn elect(&mut self, node: u64, shard: usize) {
        self.status(node, shard).leader = Some((Term(2), NodeId(node)));
    }

    fn put(&mut self, row: RowKey, value: Bytes) {
        let change = Change {
            row,
            value: Some(value),
            version: Version(self.topology.version(RowStore::Replicated).0 + 1),
        };
        self.topology
            .apply(RowStore::Replicated, &[change])
            .unwrap();
    }

    fn declare(&mut self, vhost: &str, name: &str, row: &QueueRow) -> QueueId {
        let name = name.as_bytes();
        self.put(QueueKey { vhost, name }.encode(), row.encode());
        let vhost = self.topology.vhost(vhost).unwrap();
        vhost.queue(name).unwrap().id()
    }

    /// Lets time pass, and assesses the facts.
    fn after(&mut self, millis: u64) -> Health {
        self.now_ms += millis;
        let facts = Facts {
            now_ms: self.now_ms,
            directory: &self.directory,
            replicas: &self.replicas,
            nodes: &self.nodes,
            placement: &Options::default(),
            topology: &self.topology,
            has_daily_backups: self.has_daily_backups,
            has_message_backups: false,
        };
        let (health, memory) = assess(facts, &self.memory);
        self.memory = memory;
        health
    }
}

/// Each finding as `KIND=NAME`, or as `KIND` if its object has no name.
fn kinds<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> String {
    let kinds = findings.into_iter().map(|it| match &it.object.name {
        Some(_) => format!("{}={}", it.kind.name(), it.name()),
        None => it.kind.name().to_owned(),
    });
    Vec::from_iter(kinds).join(" ")
}
