//! `warren shard`: shards and their replicas.

use clap::Subcommand;
use serde_json::{Value, json};

use super::client::{self, Connection, Target, refused};
use super::cluster::{NodeName, connect};
use super::node::watch;
use super::output::{self, EXIT_NO};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::cluster_client::ClusterClient;

/// Shards and their replicas.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    verb: Action,
}

#[derive(Subcommand)]
enum Action {
    /// List shards with their leaders and replicas.
    List,
    /// Move a replica from one node to another.
    Move {
        /// The shard number, as listed by `warren shard list`.
        shard: u32,
        /// The node that has the replica now, by number or name.
        #[arg(long, value_name = "NODE")]
        from: NodeName,
        /// The destination node, by number or name.
        #[arg(long, value_name = "NODE")]
        to: NodeName,
    },
    /// Transfer a shard's leadership to another of its replicas.
    #[command(alias = "transfer")]
    TransferLeadership {
        /// The shard number, as listed by `warren shard list`.
        shard: u32,
        /// The destination node, by number or name.
        #[arg(long, value_name = "NODE")]
        to: NodeName,
    },
    /// Recover one shard whose majority is permanently lost; without a surviving replica it starts
    /// empty. Acts only with --node and --confirm, and otherwise exits with 3. To recover all
    /// shards, use `warren cluster recover`.
    Recover {
        /// The shard number, as listed by `warren shard list`.
        shard: u32,
        /// The node on which the shard continues.
        #[arg(long)]
        node: Option<NodeName>,
        /// Perform the recovery and accept the loss of data.
        #[arg(long, requires = "node")]
        confirm: bool,
    },
}

/// Runs the subcommand and returns the exit code.
pub(crate) fn run(arguments: Arguments) -> anyhow::Result<i32> {
    let Arguments { target, verb } = arguments;
    client::run(async {
        let is_json = target.json;
        let mut cluster = connect(&target).await?;
        match verb {
            Action::List => list(&mut cluster, is_json).await?,
            Action::Move { shard, from, to } => {
                let from = from.number(&mut cluster).await?;
                let to = to.number(&mut cluster).await?;
                let request = proto::MoveReplicaRequest { shard, from, to };
                watch("move", cluster.move_replica(request).await, is_json).await?;
            }
            Action::TransferLeadership { shard, to } => {
                let to = to.number(&mut cluster).await?;
                let request = proto::TransferLeaderRequest { shard, to };
                watch("transfer", cluster.transfer_leader(request).await, is_json).await?;
            }
            Action::Recover {
                shard,
                node,
                confirm,
            } => {
                let node = match node {
                    Some(node) => node.number(&mut cluster).await?,
                    None => 0,
                };
                let request = proto::RecoverShardRequest {
                    shard,
                    node,
                    confirm,
                };
                return recover(&mut cluster, request, is_json).await;
            }
        }
        Ok(0)
    })
}

fn replica_json(replica: &proto::Replica) -> Value {
    json!({
        "node": replica.node,
        "id": replica.id,
        "role": replica.role,
        "last": replica.last,
        "last_term": replica.last_term,
        "caught_up": replica.caught_up,
        "catch_up_done_bytes": replica.catch_up_done_bytes,
        "catch_up_total_bytes": replica.catch_up_total_bytes,
        "catch_up_seconds_left": replica.catch_up_seconds_left,
    })
}

/// A replica that is being copied, with the bytes and the time that are left.
fn copying(replica: &proto::Replica) -> String {
    let bytes = replica
        .catch_up_total_bytes
        .saturating_sub(replica.catch_up_done_bytes);
    let minutes = replica.catch_up_seconds_left.map(|it| it.div_ceil(60));
    let time = minutes.map_or_else(String::new, |it| format!(", about {it} min"));
    let (node, role, mib) = (replica.node, &replica.role, bytes.div_ceil(1 << 20));
    format!("{node} ({role}, {mib} MiB left to copy{time})")
}

async fn list(cluster: &mut ClusterClient<Connection>, is_json: bool) -> anyhow::Result<()> {
    let response = cluster.list_shards(proto::ListShardsRequest {}).await;
    let shards = response.map_err(refused)?.into_inner().shards;
    let as_json = |shard: &proto::Shard| {
        let replicas: Vec<Value> = shard.replicas.iter().map(replica_json).collect();
        json!({
            "id": shard.id,
            "leader": shard.leader,
            "leader_reason": shard.leader_reason,
            "term": shard.term,
            "replicas": replicas,
            "settled": shard.settled,
            "committed": shard.committed,
            "bytes": shard.bytes,
            "queues": shard.queues,
        })
    };
    let as_row = |shard: proto::Shard| {
        let leader = match shard.leader {
            0 => "nobody".to_owned(),
            node => node.to_string(),
        };
        let replicas = shard.replicas.iter().map(|replica| match &*replica.role {
            _ if replica.catch_up_total_bytes > 0 => copying(replica),
            "voter" => replica.node.to_string(),
            role => format!("{} ({role})", replica.node),
        });
        let replicas: Vec<String> = replicas.collect();
        let settled = if shard.settled { "yes" } else { "no" };
        [
            shard.id.to_string(),
            leader,
            shard.term.to_string(),
            replicas.join(", "),
            settled.to_owned(),
            shard.committed.to_string(),
            shard.queues.to_string(),
        ]
    };
    let head = [
        "SHARD",
        "LEADER",
        "TERM",
        "NODES",
        "IN PLACE",
        "COMMITTED",
        "QUEUES",
    ];
    Ok(output::list(shards, is_json, as_json, head, as_row)?)
}

async fn recover(
    cluster: &mut ClusterClient<Connection>,
    request: proto::RecoverShardRequest,
    is_json: bool,
) -> anyhow::Result<i32> {
    let response = cluster.recover_shard(request).await;
    let response = response.map_err(refused)?.into_inner();
    let code = if response.recovered { 0 } else { EXIT_NO };
    if is_json {
        let replicas: Vec<Value> = response.replicas.iter().map(replica_json).collect();
        output::json(&json!({
            "replicas": replicas,
            "text": response.text,
            "recovered": response.recovered,
        }))?;
        return Ok(code);
    }
    let number = |value: Option<u64>| value.map_or_else(|| "?".to_owned(), |it| it.to_string());
    let rows = response.replicas.into_iter().map(|replica| {
        [
            replica.node.to_string(),
            replica.role,
            number(replica.last_term),
            number(replica.last),
        ]
    });
    output::table(["NODE", "ROLE", "LAST TERM", "LAST ENTRY"], rows)?;
    println!("{}", response.text);
    Ok(code)
}
