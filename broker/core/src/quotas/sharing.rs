//! Divides each tenant's quotas among the nodes, from the reports that they exchange.
//!
//! Invariants:
//! - a report replaces its node's earlier one, so a lost or repeated report is harmless;
//! - a shard's last measurement counts until a leader reports a new one;
//! - a node gets new space only after all running nodes have measured what it admitted earlier.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use warren_cluster_core::broken;
use warren_cluster_core::ids::{Instant, NodeId, ShardId};

use super::meter::{SCALE, scaled};
use super::storage::Storage;
use super::{ByVhost, Demand, Meter, Meters, Tenant, Tier};
use crate::definitions::{DefaultQuotas, Quota};
use crate::topology::Topology;

/// The interval at which a driver calls [`Sharing::end_period`].
pub const PERIOD_MILLIS: u64 = 500;
/// A report has at most this many tenants: those that are nearest to a limit.
const TENANTS_MAX: usize = 4096;
/// A message is in every measurement after this many rounds: one each to commit it, to measure it
/// and to fetch the report. A round ends when each running node has sent a new report.
const ROUNDS: usize = 3;
/// Until a vhost is full, the nodes divide at least one part in this many of its limit. Otherwise
/// its publishers would get ever slower without being told why.
const LAST_PARTS: u64 = 10;
/// A vhost counts as slowed after its publishers have kept waiting for measurements for this long.
/// A shorter series only precedes a full vhost.
const SLOWED_MILLIS: u64 = 5_000;
/// Such a series ends after this time without a wait, which is longer than [`ROUNDS`].
const UNSLOWED_MILLIS: u64 = 3_000;

pub type Demands = [Demand; Quota::RATES.len()];

/// The state of one node at the end of a period.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// It differs from that of the node's previous report. It is 0 if the node knows no quotas, for
    /// example while it starts. Such a node measures nothing, so no round waits for it.
    pub serial: u64,
    pub demands: BTreeMap<Tenant, Demands>,
    /// The stored bytes in each shard that the node leads.
    pub shards: BTreeMap<ShardId, ByVhost>,
    /// The vhosts whose traffic on this node is too fast for their limit on stored bytes.
    pub slowed: BTreeSet<Arc<str>>,
}

#[derive(Debug, Default)]
struct Peer {
    serial: u64,
    demands: BTreeMap<Tenant, Demands>,
    /// The node has sent a new report in the current round.
    has_reported: bool,
}

/// One node's view of all nodes' use of the quotas.
#[derive(Debug, Default)]
pub struct Sharing {
    peers: BTreeMap<NodeId, Peer>,
    shards: BTreeMap<ShardId, ByVhost>,
    /// Each vhost's admitted bytes at the ends of the last rounds, the oldest first.
    marks: BTreeMap<Arc<str>, [u64; ROUNDS + 1]>,
    /// The times of the first and the latest wait of each vhost's current series.
    waits: BTreeMap<Arc<str>, (Instant, Instant)>,
    ended_at: Option<Instant>,
    shard_count: u32,
}

impl Sharing {
    /// Sets the other running nodes, and the number of replicated queue shards. The in-memory
    /// queues of a node that has left no longer count.
    pub fn set_cluster(&mut self, running: &[NodeId], shard_count: u32) {
        self.shard_count = shard_count;
        for (node, _) in self.peers.extract_if(.., |node, _| !running.contains(node)) {
            self.shards.remove(&ShardId::queues_of(node));
        }
        for node in running {
            self.peers.entry(*node).or_default();
        }
    }

    pub fn handle_report(&mut self, node: NodeId, report: Report) {
        let peer = self.peers.get_mut(&node);
        if let Some(peer) = peer.filter(|it| report.serial == 0 || it.serial != report.serial) {
            *peer = Peer {
                serial: report.serial,
                demands: report.demands,
                has_reported: true,
            };
            self.shards.extend(report.shards);
        }
    }

    /// Updates all meters, and returns this node's report. `shards` is its own new measurement.
    pub fn end_period(
        &mut self,
        meters: &Meters,
        shards: BTreeMap<ShardId, ByVhost>,
        (topology, defaults): (&Topology, &DefaultQuotas),
        now: Instant,
    ) -> Report {
        let began = self.ended_at.replace(now);
        let micros = began.map_or(PERIOD_MILLIS * 1000, |it| now.micros_since(it));
        self.shards.extend(shards.clone());
        let ends_round =
            self.peers.values().all(|it| it.has_reported) || broken!("quota_trusts_old_reports");
        if ends_round {
            self.peers
                .values_mut()
                .for_each(|it| it.has_reported = false);
        }
        let mut earlier_marks = std::mem::take(&mut self.marks);
        let mut active = Vec::new();
        for (tenant, meter) in meters {
            meter.set_limits(&tenant.quotas(topology, defaults));
            self.share_rates(tenant, meter);
            if meter.storage.limit.load(Relaxed) != 0 {
                let marks = earlier_marks.remove(tenant.name());
                self.share_space(tenant.name(), &meter.storage, marks, ends_round);
                if meter.storage.has_slowed.swap(false, Relaxed) {
                    let series = self.waits.entry(Arc::clone(tenant.name()));
                    series.or_insert((now, now)).1 = now;
                }
            }
            let demands = meter.rates.each_ref().map(|it| it.take_demand(micros, now));
            if demands != Demands::default() {
                active.push((Reverse(pressure(tenant, meter, &demands)), tenant, demands));
            }
        }
        if active.len() > TENANTS_MAX {
            active.select_nth_unstable_by_key(TENANTS_MAX, |it| it.0);
            active.truncate(TENANTS_MAX);
        }
        let demands = active.into_iter().map(|it| (it.1.clone(), it.2)).collect();
        Report {
            serial: now.0,
            demands,
            shards,
            slowed: self.slowed_vhosts(now),
        }
    }

    fn slowed_vhosts(&mut self, now: Instant) -> BTreeSet<Arc<str>> {
        self.waits
            .retain(|_, (_, latest)| now < latest.plus_millis(UNSLOWED_MILLIS));
        let all = self.waits.iter();
        let long = all.filter(|(_, (first, latest))| first.plus_millis(SLOWED_MILLIS) <= *latest);
        long.map(|it| Arc::clone(it.0)).collect()
    }

    fn share_rates(&self, tenant: &Tenant, meter: &Meter) {
        let peers = self.peers.values().filter(|_| !broken!("quota_per_node"));
        let others = Vec::from_iter(peers.filter_map(|it| it.demands.get(tenant)));
        for (at, bucket) in meter.rates.iter().enumerate() {
            let limit = bucket.limit().saturating_mul(SCALE);
            bucket.set_share(fair_share(limit, others.iter().map(|it| it[at])));
        }
    }

    fn share_space(
        &mut self,
        vhost: &Arc<str>,
        storage: &Storage,
        marks: Option<[u64; ROUNDS + 1]>,
        ends_round: bool,
    ) {
        let admitted = storage.admitted.load(Relaxed);
        let mut marks = marks.unwrap_or([admitted; ROUNDS + 1]);
        if ends_round {
            marks.rotate_left(1);
            marks[ROUNDS] = admitted;
        }
        let parts = self.shards.values().filter_map(|it| it.get(vhost));
        storage.set_backlogs(parts.clone().flat_map(|it| it.backlogs.iter().copied()));
        let unrouted = parts
            .clone()
            .map(|it| it.unrouted)
            .fold(0, u64::saturating_add);
        let stored = parts.fold(0_u64, |sum, it| sum.saturating_add(it.bytes));
        let limit = storage.limit.load(Relaxed);
        let nodes = self.peers.len() as u64 + 1;
        let is_complete = (1..=self.shard_count).all(|it| self.shards.contains_key(&ShardId(it)));
        let least = limit.div_ceil(LAST_PARTS);
        for (tier, ceiling) in Tier::ALL.into_iter().zip(&storage.ceilings) {
            let space = match tier.limit(limit, unrouted).saturating_sub(stored) {
                0 => None,
                // A shard that no leader has reported yet may have the rest.
                _ if !is_complete => Some(least),
                free if tier == Tier::Ordinary => Some(free.max(least)),
                free => Some(free),
            };
            let part = space.map(|it| marks[0].saturating_add(it.div_ceil(nodes)));
            ceiling.store(part.unwrap_or(0), Relaxed);
        }
        storage.stored.store(stored, Relaxed);
        self.marks.insert(Arc::clone(vhost), marks);
    }
}

/// Orders tenants for a report. Vhosts come first, because a fleet of users must not displace them.
fn pressure(tenant: &Tenant, meter: &Meter, demands: &Demands) -> (bool, u64) {
    let rates = meter.rates.iter().zip(demands);
    let used = rates.map(|(bucket, it)| scaled(it.rate, SCALE, bucket.limit().max(1)));
    (matches!(tenant, Tenant::Vhost(_)), used.max().unwrap_or(0))
}

/// The max-min fair share of a node that wants as much as it can get.
fn fair_share(limit: u64, others: impl Iterator<Item = Demand>) -> u64 {
    let mut wanted =
        Vec::from_iter(others.map(|it| if it.is_limited { u64::MAX } else { it.rate }));
    wanted.sort_unstable();
    let mut left = limit;
    for (at, rate) in wanted.iter().enumerate() {
        let nodes = (wanted.len() - at + 1) as u64;
        left -= (left / nodes).min(*rate);
    }
    left
}
