//! What a node reports about its own health. Nodes exchange it as JSON.
//!
//! Invariant: the size of a report has a limit, however many queues or connections there are.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::certificates::Certificate;
use super::kinds::Kind;
use super::limits::{RetainedStore, Usage};
use super::memory_use::ShardMemory;
use crate::broker::backup_state::Status;
use crate::broker::statistics::rejections::RejectionSeries;
use crate::broker::statistics::suspensions::SuspendedClients;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NodeReport {
    /// Nodes of 0.5.0 use only `resources` unless this is set.
    pub(super) is_complete: bool,
    pub(super) resources: Resources,
    /// It has started, and is neither stopping nor in maintenance.
    pub(super) serves_clients: bool,
    /// Its definitions may be stale, so it blocks its publishers.
    pub(super) is_behind: bool,
    pub(super) behind_ms: u64,
    /// How far its clock is ahead of the others, if that bars it from leading.
    pub(super) clock_skew_ms: Option<i64>,
    pub(super) used_segment_numbers_percent: u32,
    pub(super) used_local_versions_percent: u32,
    /// For how long its disk has been busy with one write.
    pub(super) disk_wait_ms: u64,
    pub(super) stalled_publish: Option<super::waits::StalledPublish>,
    /// The nodes from which it receives messages, directly or through a relay.
    pub(super) hears: Vec<u64>,
    /// The nodes that have announced a graceful shutdown to it, and have not returned.
    pub(super) shut_down: Vec<u64>,
    pub(super) uptime_ms: u64,
    pub(super) backups: Status,
    /// One line per authentication provider that is not known to work.
    pub(super) auth_problems: Vec<String>,
    pub(super) certificates: Vec<Certificate>,
    pub(super) connections: Usage,
    pub(super) channels: Usage,
    /// The stored bytes of the vhosts that are near their limit.
    pub(super) stored_bytes: BTreeMap<String, u64>,
    pub(super) rejections: Vec<RejectionSeries>,
    pub(super) suspensions: Vec<SuspendedClients>,
    pub(super) symptoms: Symptoms,
    /// The age of the statistics in which the symptoms were found.
    pub(super) symptoms_age_ms: u64,
}

/// Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Resources {
    pub(super) memory_used: u64,
    pub(super) memory_limit: u64,
    pub(super) memory_alarm: bool,
    pub(super) connections: u64,
    pub(super) disk_free: u64,
    pub(super) disk_free_limit: u64,
    pub(super) disk_alarm: bool,
    /// The disk alarm blocks no publisher, because other nodes store the messages.
    pub(super) disk_is_bypassed: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Symptoms {
    pub(super) listed: Vec<Symptom>,
    pub(super) omitted: Vec<Omitted>,
    /// The ids of all queues with a symptom that only shows over time, even if it is not listed.
    pub(super) trends: Vec<(u64, Kind)>,
    /// The ids of the queues that have no consumers, but were consumed from a moment ago.
    pub(super) attended: Vec<u64>,
    /// The ids of the queues that have both consumers and ready messages.
    pub(super) waiting: Vec<u64>,
    /// The ids of the queues that have a consumer without credit on this node.
    pub(super) without_credit: Vec<u64>,
    /// The start time and the description of the oldest of those consumers, by their queue.
    pub(super) credit_details: BTreeMap<u64, (u64, String)>,
    /// The next offsets of the streams that have both consumers and messages.
    pub(super) stream_ends: BTreeMap<u64, u64>,
    /// The next offset, start time and description of a subscription without credit, by its stream.
    pub(super) stalled_subscriptions: BTreeMap<u64, (u64, u64, String)>,
    pub(super) retained: Vec<RetainedStore>,
    /// The times and the free disk space of the last few minutes, oldest first.
    pub(super) disk_free: Vec<(u64, u64)>,
    /// The memory of the messages in the shards that the node leads, by shard.
    pub(super) memory: BTreeMap<u32, ShardMemory>,
}

/// One node's evidence for a finding. The vhost and the name are empty if it is about that node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Symptom {
    pub(super) kind: Kind,
    pub(super) vhost: String,
    pub(super) name: Vec<u8>,
    /// The number of messages, consumers or links. The counts of all nodes are added.
    pub(super) count: u64,
    pub(super) since_ms: u64,
    /// The part of the cause that only this node knows.
    pub(super) detail: String,
}

/// Symptoms that are not muted, and did not fit into a list.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Omitted {
    pub(super) kind: Kind,
    /// `None` if their vhosts are unknown.
    pub(super) vhost: Option<String>,
    pub(super) count: u64,
}

impl NodeReport {}
