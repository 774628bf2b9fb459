//! Converts a node's report about its replicas, disk and peers to and from the gRPC form.

use std::collections::BTreeSet;

use bytes::{Buf, Bytes};
use warren_cluster_core::consensus::Members;
use warren_cluster_core::ids::{Index, NodeId, ReplicaId, ShardId, Term};
use warren_cluster_core::lane::{
    CatchUp, DiskStatus, Failures, PeerStatus, ShardHealth, ShardStatus,
};
use warren_cluster_core::leadership::{Impediment, Reason};
use warren_cluster_core::machine::RoundTrips;
use warren_cluster_core::placement::driver::Report;

use crate::proto::node_v1 as proto;

pub(crate) fn encode_replica(status: &ShardStatus) -> Option<proto::Replica> {
    let (term, leader) = status.leader.unwrap_or((Term(0), NodeId(0)));
    let mut members = Vec::new();
    status.members.encode(&mut members);
    let matched = status.matched.iter().map(|(id, index)| proto::Matched {
        replica: id.0,
        index: index.0,
    });
    Some(proto::Replica {
        shard: status.shard.0,
        replica: status.replica?.0,
        term: term.0,
        leader: leader.0,
        members: members.into(),
        applied: status.applied.0.0,
        applied_term: status.applied.1.0,
        committed: status.committed.0,
        last: status.last.0.0,
        last_term: status.last.1.0,
        matched: matched.collect(),
        health: Some(encode_health(&status.health)),
    })
}

fn encode_health(health: &ShardHealth) -> proto::Health {
    proto::Health {
        lagging: health.lagging.iter().map(|id| id.0).collect(),
        impaired: health.impaired().map(|id| id.0).collect(),
        impediments: health
            .impediments
            .iter()
            .map(|(id, it)| proto::Impediment {
                replica: id.0,
                code: *it as u32,
            })
            .collect(),
        leader_reason: health.leader_reason.map(|it| it.code().into()),
        blocked: health.is_blocked,
        bytes: health.bytes,
        work: health.work,
        round_trip_node: health.round_trips.node.0,
        round_trips: health.round_trips.count,
        catch_up: health.catch_up.map(|it| proto::CatchUp {
            done_bytes: it.done_bytes,
            total_bytes: it.total_bytes,
            waits_for_space: it.waits_for_space,
            seconds_left: it.seconds_left,
        }),
    }
}

pub(crate) fn encode_disk(disk: DiskStatus) -> proto::Disk {
    proto::Disk {
        room: disk.free_bytes,
        live_bytes: disk.live_bytes,
        sync_micros: disk.sync_micros,
        slow: disk.is_slow,
    }
}

pub(crate) fn encode_peers(peers: PeerStatus) -> proto::Peers {
    let ids = |nodes: BTreeSet<NodeId>| nodes.into_iter().map(|it| it.0).collect();
    let unsteady = peers.unsteady.iter().map(|(node, it)| proto::UnsteadyNode {
        node: node.0,
        crashes: it.crashes.into(),
        silences: it.silences.into(),
    });
    proto::Peers {
        direct: ids(peers.direct),
        reached: ids(peers.reached),
        full: ids(peers.full),
        suspected: ids(peers.suspected),
        unsteady: unsteady.collect(),
        stopping: peers.is_stopping,
    }
}

fn decode_peers(peers: proto::Peers) -> PeerStatus {
    let nodes = |ids: Vec<u64>| ids.into_iter().map(NodeId).collect();
    let unsteady = peers.unsteady.iter().map(|it| {
        let failures = Failures {
            crashes: it.crashes.try_into().unwrap_or(u8::MAX),
            silences: it.silences.try_into().unwrap_or(u8::MAX),
        };
        (NodeId(it.node), failures)
    });
    PeerStatus {
        direct: nodes(peers.direct),
        reached: nodes(peers.reached),
        full: nodes(peers.full),
        suspected: nodes(peers.suspected),
        unsteady: unsteady.collect(),
        is_stopping: peers.stopping,
    }
}

fn decode_impediments(health: &proto::Health) -> Vec<(ReplicaId, Impediment)> {
    if health.impediments.is_empty() {
        // A node of 0.5.0 names no cause.
        let impaired = health.impaired.iter();
        return impaired
            .map(|id| (ReplicaId(*id), Impediment::SlowDisk))
            .collect();
    }
    let decode = |it: &proto::Impediment| {
        let impediment = Impediment::from_code(it.code.try_into().ok()?)?;
        Some((ReplicaId(it.replica), impediment))
    };
    health.impediments.iter().filter_map(decode).collect()
}

fn decode_health(replica: &proto::Replica) -> ShardHealth {
    let Some(health) = &replica.health else {
        return ShardHealth::default();
    };
    ShardHealth {
        lagging: health.lagging.iter().copied().map(ReplicaId).collect(),
        impediments: decode_impediments(health),
        leader_reason: health
            .leader_reason
            .map(|it| Reason::from_code(it.try_into().unwrap_or(0))),
        is_blocked: health.blocked,
        consumers: 0,
        bytes: health.bytes,
        work: health.work,
        round_trips: RoundTrips {
            node: NodeId(health.round_trip_node),
            count: health.round_trips,
        },
        catch_up: health.catch_up.map(|it| CatchUp {
            done_bytes: it.done_bytes,
            total_bytes: it.total_bytes,
            waits_for_space: it.waits_for_space,
            seconds_left: it.seconds_left,
        }),
    }
}

pub(crate) fn decode_report(
    node: NodeId,
    response: proto::DescribeResponse,
) -> Result<Report, &'static str> {
    let replicas = response.replicas.into_iter().map(|replica| {
        let id = ReplicaId(replica.replica);
        if id.node() != node {
            return Err("the report contains another node's replica");
        }
        let health = decode_health(&replica);
        let mut rest: Bytes = replica.members;
        let members = Members::decode(&mut rest)?;
        if rest.has_remaining() {
            return Err("unexpected trailing bytes");
        }
        let leader = (replica.leader != 0).then_some(NodeId(replica.leader));
        let matched = replica.matched.iter();
        let matched = matched.map(|it| (ReplicaId(it.replica), Index(it.index)));
        Ok(ShardStatus {
            shard: ShardId(replica.shard),
            replica: Some(id),
            leader: leader.map(|leader| (Term(replica.term), leader)),
            members,
            applied: (Index(replica.applied), Term(replica.applied_term)),
            committed: Index(replica.committed),
            last: (Index(replica.last), Term(replica.last_term)),
            matched: matched.collect(),
            health,
        })
    });
    Ok(Report {
        version: response.version,
        disk: response.disk.map(|it| DiskStatus {
            free_bytes: it.room,
            live_bytes: it.live_bytes,
            sync_micros: it.sync_micros,
            is_slow: it.slow,
        }),
        peers: response.peers.map(decode_peers),
        replicas: replicas.collect::<Result<_, _>>()?,
    })
}
