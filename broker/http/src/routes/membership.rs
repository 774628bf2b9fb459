//! The nodes and shards of the cluster, and adding, draining and removing nodes.

use warren_api::admin_v1 as proto;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_runtime::broker::health::{Assessment, Freshness, Health, ShardState};
use warren_runtime::cluster::progress::{self, Left};
use warren_runtime::cluster::{self, status};

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::route::Needs::{Administrator, Monitoring};
use crate::route::Route;
use crate::route::Schema::{self, Integer, Object, Optional, Text};

const NEW_NODE: Schema = Object("NewNode", &[("address", Text), ("fingerprint", Text)]);
const NEW_TOKEN: Schema = Object(
    "NewJoinToken",
    &[
        ("uses", Optional(&Integer)),
        ("ttl_seconds", Optional(&Integer)),
    ],
);

described! {
    struct Cluster {
        id: String,
        name: String,
        version: u32,
        answered_by: u64,
        settled: bool,
        confirm_disks: u32,
        nodes: Vec<ClusterNode>,
        shards: Vec<ClusterShard>,
    }

    struct ClusterNode {
        id: u64,
        name: String,
        zone: String,
        state: &'static str = ["active", "draining", "leaving"],
        reachable: bool,
        addresses: Vec<String>,
        replicas: u32,
        leaders: u32,
        quorum_critical: bool,
        disk_available_bytes: Option<u64>,
        disk_full: bool,
        disk_slow: bool,
        progress: Option<NodeProgress>,
    }

    struct NodeProgress {
        remaining: u32,
        text: String,
        finished: bool,
    }

    struct ClusterShard {
        id: u32,
        leader: Option<u64>,
        leader_reason: String,
        state: &'static str = ShardState::NAMES,
        settled: bool,
        queues: u32,
        bytes: u64,
        replicas: Vec<ShardReplica>,
    }

    struct ShardReplica {
        node: u64,
        role: String = ["voter", "learner", "coming", "going"],
        caught_up: bool,
        copied_bytes: u64,
        total_bytes: u64,
        seconds_left: Option<u64>,
    }

    struct NodeImpact {
        shards: Vec<u32>,
        queues: Vec<String>,
        queue_count: u64,
    }

    struct AddedNode {
        id: u64,
    }

    struct JoinToken {
        id: String,
        token: String,
        warning: Option<String>,
    }
}

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/cluster", Monitoring, "Nodes, shards and the progress of changes", show)
            .gives(&Cluster::SCHEMA).without_leader(),
        Route::get("/api/cluster/nodes/{id}/impact", Monitoring,
            "The queues that would lose their majority if the node stopped", impact)
            .gives(&NodeImpact::SCHEMA).without_leader(),
        Route::post("/api/cluster/nodes", Administrator,
            "Adds a node that was started with --await-join", add)
            .takes(&NEW_NODE).gives(&AddedNode::SCHEMA),
        Route::post("/api/cluster/nodes/{id}/drain", Administrator,
            "Starts to move leaders and clients away from a node", drain),
        Route::post("/api/cluster/nodes/{id}/resume", Administrator,
            "Returns a drained node to service", resume),
        Route::delete("/api/cluster/nodes/{id}", Administrator,
            "Starts to move a node's replicas away, and then removes it permanently", remove),
        Route::post("/api/cluster/join-tokens", Administrator, "Creates a join token", create_token)
            .takes(&NEW_TOKEN).gives(&JoinToken::SCHEMA),
    ]
}

async fn show(call: Call) -> Answer {
    let cluster = cluster::of(&call.broker)?;
    let Assessment { overview, health } = call.broker.health(Freshness::Recent).await?;
    answer::blocking(move || {
        let status = status::of_placement(&cluster, &overview);
        let shards = status::of_shards(&overview, &call.topology());
        let nodes = status.nodes.into_iter().map(|it| {
            let id = NodeId(it.id);
            match it.state() {
                proto::NodeState::Active => node(it, "active", None),
                proto::NodeState::Draining => {
                    node(it, "draining", Some(progress::drain(&overview, id)))
                }
                _ => node(
                    it,
                    "leaving",
                    Some(progress::remove(&cluster, &overview, id)),
                ),
            }
        });
        let shown = Cluster {
            id: status.id,
            name: call.broker.cluster_name(),
            version: status.version,
            answered_by: status.answered_by,
            settled: status.settled,
            confirm_disks: status.confirm_disks,
            nodes: nodes.collect(),
            shards: shards.into_iter().map(|it| shard(it, &health)).collect(),
        };
        answer::object(&call, &shown)
    })
    .await?
}

fn node(node: proto::NodeStatus, state: &'static str, left: Option<Left>) -> ClusterNode {
    ClusterNode {
        id: node.id,
        name: node.name,
        zone: node.zone,
        state,
        reachable: node.reachable,
        addresses: node.addresses,
        replicas: node.replicas,
        leaders: node.leaders,
        quorum_critical: node.quorum_critical,
        disk_available_bytes: node.disk_room_bytes,
        disk_full: node.disk_full,
        disk_slow: node.disk_slow,
        progress: left.map(|it| NodeProgress {
            remaining: it.count,
            text: it.text,
            finished: it.is_done,
        }),
    }
}

fn shard(shard: proto::Shard, health: &Health) -> ClusterShard {
    let state = health.shards.get(&ShardId(shard.id)).copied();
    let replicas = shard.replicas.into_iter().map(|it| ShardReplica {
        node: it.node,
        role: it.role,
        caught_up: it.caught_up,
        copied_bytes: it.catch_up_done_bytes,
        total_bytes: it.catch_up_total_bytes,
        seconds_left: it.catch_up_seconds_left,
    });
    ClusterShard {
        id: shard.id,
        leader: Some(shard.leader).filter(|it| *it != 0),
        leader_reason: shard.leader_reason,
        state: state.unwrap_or(ShardState::Unavailable).name(),
        settled: shard.settled,
        queues: shard.queues,
        bytes: shard.bytes,
        replicas: replicas.collect(),
    }
}

fn node_id(call: &Call) -> Result<NodeId, Error> {
    call.text("id")?
        .parse()
        .map(NodeId)
        .map_err(|_| Error::bad_request("the node id must be a number"))
}

async fn impact(call: Call) -> Answer {
    let loss = cluster::predict_loss(&call.broker, vec![node_id(&call)?.0], "").await?;
    let impact = NodeImpact {
        shards: loss.shards,
        queues: loss.queues,
        queue_count: loss.queue_count,
    };
    answer::object(&call, &impact)
}

async fn add(call: Call) -> Answer {
    let [address, fingerprint] = call
        .fields()
        .await?
        .required_texts(["address", "fingerprint"])?;
    let NodeId(id) = cluster::add_node(&call.broker, &call.caller, &address, &fingerprint).await?;
    answer::object(&call, &AddedNode { id })
}

async fn drain(call: Call) -> Answer {
    cluster::drain_node(&call.broker, &call.caller, node_id(&call)?).await?;
    answer::done()
}

async fn resume(call: Call) -> Answer {
    cluster::resume_node(&call.broker, &call.caller, node_id(&call)?).await?;
    answer::done()
}

async fn remove(call: Call) -> Answer {
    cluster::remove_node(&call.broker, &call.caller, node_id(&call)?, false).await?;
    answer::done()
}

async fn create_token(call: Call) -> Answer {
    let fields = call.fields().await?;
    let number = |key| {
        u32::try_from(fields.integer(key)?.unwrap_or(0))
            .map_err(|_| Error::bad_request(format!("{key} is out of range")))
    };
    let (uses, seconds) = (number("uses")?, number("ttl_seconds")?.into());
    let created = cluster::create_join_token(&call.broker, &call.caller, uses, seconds).await?;
    let token = JoinToken {
        id: created.id,
        token: created.token,
        warning: Some(created.warning).filter(|it| !it.is_empty()),
    };
    answer::object(&call, &token)
}
