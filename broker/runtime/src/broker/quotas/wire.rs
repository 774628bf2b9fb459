//! The query with which a node fetches another node's report of quotas.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use warren_broker_core::ids::QueueId;
use warren_broker_core::quotas::{ByVhost, Demand, Demands, Report, Tenant};
use warren_cluster::cluster::Cluster;
use warren_cluster_core::ids::{NodeId, ShardId};

use super::NodeQuotas;

const TOPIC: &str = "quotas/report";

#[derive(Clone, Message)]
struct Response {
    #[prost(uint64, tag = "1")]
    serial: u64,
    #[prost(message, repeated, tag = "2")]
    tenants: Vec<TenantRates>,
    #[prost(message, repeated, tag = "3")]
    shards: Vec<ShardBytes>,
    #[prost(string, repeated, tag = "4")]
    slowed: Vec<String>,
}

#[derive(Clone, Message)]
struct TenantRates {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(uint64, repeated, tag = "3")]
    rates: Vec<u64>,
    #[prost(bool, repeated, tag = "4")]
    are_limited: Vec<bool>,
}

#[derive(Clone, Message)]
struct ShardBytes {
    #[prost(uint32, tag = "1")]
    shard: u32,
    #[prost(btree_map = "string, uint64", tag = "2")]
    vhosts: BTreeMap<String, u64>,
    /// The vhost of each backlog, by the queue's id.
    #[prost(btree_map = "uint64, string", tag = "3")]
    backlogs: BTreeMap<u64, String>,
    #[prost(btree_map = "string, uint64", tag = "4")]
    unrouted: BTreeMap<String, u64>,
}

pub(super) fn serve(quotas: Arc<NodeQuotas>, cluster: &Cluster) {
    cluster.answer(TOPIC, move |_| {
        std::future::ready(Ok(encode(&quotas.report.load())))
    });
}

pub(super) async fn fetch(cluster: Arc<Cluster>, node: NodeId) -> (NodeId, Option<Report>) {
    let response = cluster.query_node(node, TOPIC, Bytes::new()).await;
    let report = response.and_then(decode);
    if let Err(why) = &report {
        tracing::debug!(%node, %why, "cannot fetch the use of quotas from another node");
    }
    (node, report.ok())
}

fn encode(report: &Report) -> Bytes {
    let tenants = report.demands.iter().map(|(tenant, demands)| TenantRates {
        kind: match tenant {
            Tenant::Vhost(_) => 1,
            Tenant::User(_) => 2,
            Tenant::External(_) => 3,
        },
        name: tenant.name().to_string(),
        rates: demands.iter().map(|it| it.rate).collect(),
        are_limited: demands.iter().map(|it| it.is_limited).collect(),
    });
    let shards = report.shards.iter().map(|(shard, sums)| ShardBytes {
        shard: shard.0,
        vhosts: sums
            .iter()
            .map(|it| (it.0.to_string(), it.1.bytes))
            .collect(),
        unrouted: sums
            .iter()
            .filter(|it| it.1.unrouted > 0)
            .map(|it| (it.0.to_string(), it.1.unrouted))
            .collect(),
        backlogs: BTreeMap::from_iter(sums.iter().flat_map(|(vhost, stored)| {
            stored.backlogs.iter().map(|it| (it.0, vhost.to_string()))
        })),
    });
    let response = Response {
        serial: report.serial,
        tenants: tenants.collect(),
        shards: shards.collect(),
        slowed: report.slowed.iter().map(ToString::to_string).collect(),
    };
    response.encode_to_vec().into()
}

/// Skips the kinds of tenants and the rates that a later version may add.
fn decode(bytes: Bytes) -> Result<Report, String> {
    let response = Response::decode(bytes).map_err(|error| error.to_string())?;
    let demands = response.tenants.into_iter().filter_map(|it| {
        let demands: Demands = std::array::from_fn(|at| Demand {
            rate: it.rates.get(at).copied().unwrap_or(0),
            is_limited: it.are_limited.get(at) == Some(&true),
        });
        let tenant = match it.kind {
            1 => Tenant::Vhost(it.name.into()),
            2 => Tenant::User(it.name.into()),
            3 => Tenant::External(it.name.into()),
            _ => return None,
        };
        Some((tenant, demands))
    });
    let shards = response.shards.into_iter().map(|it| {
        let mut sums = ByVhost::new();
        for (vhost, bytes) in it.vhosts {
            sums.entry(vhost.into()).or_default().bytes = bytes;
        }
        for (vhost, bytes) in it.unrouted {
            sums.entry(vhost.into()).or_default().unrouted = bytes;
        }
        for (queue, vhost) in it.backlogs {
            sums.entry(vhost.into())
                .or_default()
                .backlogs
                .push(QueueId(queue));
        }
        (ShardId(it.shard), sums)
    });
    Ok(Report {
        serial: response.serial,
        demands: demands.collect(),
        shards: shards.collect(),
        slowed: response.slowed.into_iter().map(Into::into).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_keeps_tenants_of_one_name_and_empty_shards() {
        let mut report = Report {
            serial: 7,
            ..Report::default()
        };
        let demands = [0, 1, 2, 3].map(|rate| Demand {
            rate,
            is_limited: rate == 2,
        });
        for kind in [Tenant::Vhost, Tenant::User, Tenant::External] {
            report.demands.insert(kind("a".into()), demands);
        }
        report.shards.insert(ShardId(1), BTreeMap::new());
        let stored = warren_broker_core::quotas::Stored {
            bytes: 9,
            unrouted: 2,
            backlogs: vec![QueueId(3), QueueId(4)],
        };
        report
            .shards
            .insert(ShardId(2), BTreeMap::from([("a".into(), stored)]));
        report.slowed.insert("a".into());
        assert_eq!(decode(encode(&report)), Ok(report));
        assert!(decode(Bytes::from_static(&[0xff])).is_err());
    }
}
