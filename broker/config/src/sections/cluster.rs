//! The keys of a running cluster. The keys for forming a cluster are in `formation`.

use crate::keys::{Section, key, put, put_some};
use crate::units::Unit;
use crate::values::{integer, name, one_of};

/// The cluster's reaction to an unreachable node.
#[derive(Clone, PartialEq, Default)]
pub struct Recovery {
    /// The time after which the node loses its exclusive and transient queues.
    pub fence_after: u64,
    /// The time after which the node's replicas are rebuilt on other nodes.
    pub replace_after_secs: u64,
    /// The bytes per second that a replica receives while it is rebuilt.
    pub transfer_rate: u64,
}

/// RabbitMQ's queue leader locators, and whether each means the declaring node.
const LOCATORS: &[(&str, bool)] = &[
    ("balanced", false),
    ("client-local", true),
    ("least-leaders", false),
    ("min-masters", false),
    ("random", false),
];

pub(super) const SECTION: Section = Section {
    title: Some("Cluster"),
    keys: &[
        key("cluster_name")
            .about(
                "The cluster name shown to clients and operators. Default: the first node's name.",
            )
            .sets(|c, v| put_some(name(v), &mut c.cluster_name)),
        key("warren.cluster.shards")
            .formerly(&["cluster.shards"])
            .default("64")
            .about("The number of queue shards. It cannot be changed after the cluster is created.")
            .sets(|c, v| put(integer(v, 1, 4096), &mut c.shards)),
        key("queue_leader_locator")
            .formerly(&["queue_master_locator"])
            .default("balanced")
            .about(
                "[Where new queues are led](../develop/queues.md#placement): `balanced` or \
                 `client-local`.",
            )
            .sets(|c, v| put(one_of(v, LOCATORS), &mut c.channels.queues_are_client_local)),
        key("warren.cluster.fence_after")
            .default("10s")
            .unit(Unit::Milliseconds)
            .about(
                "The time until an unreachable node is fenced, which deletes its exclusive and \
                 transient queues. At least 3s.",
            )
            // The minimum is longer than a partitioned leader can keep acting as the leader.
            .sets(|c, v| put(integer(v, 3_000, 86_400_000), &mut c.recovery.fence_after)),
        key("warren.cluster.replace_after")
            .formerly(&["cluster.replace_after"])
            .default("10m")
            .unit(Unit::Seconds)
            .about("The time until the replicas of an unreachable node are rebuilt on other nodes.")
            .sets(|c, v| {
                put(
                    integer(v, 1, 31_536_000),
                    &mut c.recovery.replace_after_secs,
                )
            }),
        key("warren.cluster.transfer_rate")
            .formerly(&["cluster.transfer_rate"])
            .default("64MiB")
            .unit(Unit::Bytes)
            .about("The rate limit for rebuilding a replica, per second.")
            .sets(|c, v| put(integer(v, 0, u64::MAX), &mut c.recovery.transfer_rate)),
    ],
};
