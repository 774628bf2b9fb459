//! Exchanges leaderships to bring a leader to its consumers, and to balance the nodes' message
//! load. An exchange moves no data.
//!
//! Invariants:
//! - An exchange keeps the numbers of leaderships as even as they were, so the layout never
//!   reverses it.
//! - An exchange for load must relieve the busier node by a tenth. Loads are averaged over about a
//!   minute, and such exchanges are half a minute apart. Steady or noisy loads therefore come to
//!   rest.
//! - No exchange takes a leader away from consumers that have waited for many round trips within
//!   the last hour, unless the consumers of another node wait now.
//! - A shard takes part in at most one exchange for consumers per minute.

use std::collections::BTreeMap;

use super::{Change, Reason};
use crate::ids::{NodeId, ReplicaId, ShardId, Time};
use crate::lane::ShardStatus;
use crate::machine::RoundTrips;
use crate::members::{Directory, NodeState, Wanted};

const SAMPLE_MILLIS_MIN: u64 = 4_000;
/// The time constant of the average. No exchange happens before it has passed once.
const AVERAGE_MILLIS: u64 = 60_000;
const PAUSE_MILLIS: u64 = 30_000;
/// The relative cost of a message for a follower, which receives and writes it.
const FOLLOWER_COST: u64 = 2;
/// The relative cost of a message for a leader, which also sends it three times.
const LEADER_COST: u64 = 5;
const GAIN_PERCENT_MIN: u64 = 10;
/// An exchange must move at least this much work per second, about 1,000 messages of 1 KiB.
const MOVED_RATE_MIN: u64 = 1 << 20;
/// A leader moves to consumers that wait for at least this many round trips per second. One
/// consumer can reach that even if the leader is in another zone.
const ROUND_TRIP_RATE_MIN: u64 = 200;
/// If a shard has more work per round trip, most of its traffic is batched, and load decides.
const WORK_PER_ROUND_TRIP_MAX: u64 = 64 << 10;
/// The pause between two exchanges for consumers that involve the same shard.
const SHARD_PAUSE_MILLIS: u64 = 60_000;
/// How long a leader stays with consumers that no longer wait. They may keep up only because the
/// leader is on their node.
const STAY_MILLIS: u64 = 3_600_000;

#[derive(Clone, Copy, Debug, Default)]
struct Meter {
    replica: Option<ReplicaId>,
    work: u64,
    at: Time,
    /// The average work per second.
    rate: u64,
    round_trips: RoundTrips,
    /// The node whose consumers waited for many round trips between the last two samples.
    consumers: Option<NodeId>,
    /// The last such node, and until when it keeps the leadership if it has it.
    stays: Option<(NodeId, Time)>,
    /// The earliest time of the shard's next exchange for consumers.
    next_exchange: Time,
}

impl Meter {
    fn update(&mut self, status: &ShardStatus, now: Time) {
        let (work, round_trips) = (status.health.work, status.health.round_trips);
        // Each replica counts from its own start, so its first report is only a baseline.
        if self.replica.is_some() && self.replica == status.replica && self.work <= work {
            let (millis, work) = (now.0.saturating_sub(self.at.0), work - self.work);
            let sum = u128::from(self.rate) * u128::from(AVERAGE_MILLIS) + u128::from(work) * 1000;
            self.rate = (sum / u128::from(AVERAGE_MILLIS + millis)) as u64;
            let count = added(self.round_trips, round_trips);
            let is_waiting = count >= ROUND_TRIP_RATE_MIN.saturating_mul(millis) / 1000
                && count >= work / WORK_PER_ROUND_TRIP_MAX;
            self.consumers = is_waiting.then_some(round_trips.node);
            let renewed = self.consumers.map(|node| (node, Time(now.0 + STAY_MILLIS)));
            self.stays = renewed.or(self.stays).filter(|(_, until)| now < *until);
        }
        (self.replica, self.at) = (status.replica, now);
        (self.work, self.round_trips) = (work, round_trips);
    }
}

/// The round trips of `new.node` since the report `old`. The count may have restarted in between.
fn added(old: RoundTrips, new: RoundTrips) -> u64 {
    match old.node == new.node && old.count <= new.count {
        true => new.count - old.count,
        false => new.count,
    }
}

/// The load averages that the leader of shard 0 keeps.
#[derive(Debug, Default)]
pub(super) struct LoadBalancer {
    meters: BTreeMap<ShardId, Meter>,
    last_sample: Option<Time>,
    next_exchange: Time,
}

/// A queue shard as a candidate for an exchange.
struct Loaded {
    id: ShardId,
    /// The leader comes first.
    voters: Vec<NodeId>,
    meter: Meter,
}

impl Loaded {
    /// Whether `from` leads the shard, and may give that leadership to `to`.
    fn is_transferable(&self, from: NodeId, to: NodeId) -> bool {
        self.voters.first() == Some(&from)
            && self.voters.contains(&to)
            && self.meter.stays.is_none_or(|(node, _)| node != from)
    }
}

/// Two shards with their new leaders.
type Exchange = [(ShardId, NodeId); 2];

impl LoadBalancer {
    /// Updates the averages from the leaders' reports.
    pub(super) fn sample(&mut self, led: &BTreeMap<ShardId, ShardStatus>, now: Time) {
        let since = self.last_sample.map(|it| now.0.saturating_sub(it.0));
        match since {
            Some(..SAMPLE_MILLIS_MIN) => return,
            Some(..AVERAGE_MILLIS) => {}
            // This node has only just become the leader.
            _ => {
                self.meters.clear();
                self.next_exchange = Time(now.0 + AVERAGE_MILLIS);
            }
        }
        self.last_sample = Some(now);
        for (shard, status) in led {
            self.meters.entry(*shard).or_default().update(status, now);
        }
    }

    /// The next exchange, if one is due. Call it only while the cluster is healthy and settled.
    pub(super) fn exchange(&mut self, directory: &Directory, now: Time) -> Vec<Change> {
        let nodes = |ids: &[ReplicaId]| Vec::from_iter(ids.iter().map(|id| id.node()));
        let rows = directory.replicas.iter();
        let shards = rows
            .filter(|it| *it.0 != ShardId::DEFINITIONS)
            .map(|(shard, row)| Loaded {
                id: *shard,
                voters: nodes(&row.value.voters),
                meter: self.meters.get(shard).copied().unwrap_or_default(),
            });
        let shards = Vec::from_iter(shards);
        let active = directory
            .members()
            .filter(|it| it.1.state == NodeState::Active);
        let active = Vec::from_iter(active.map(|it| it.0));
        let Some((reason, moves)) = self.choose(&shards, &active, now) else {
            return Vec::new();
        };
        let change = |(shard, leader): (ShardId, NodeId)| {
            let row = &directory.replicas[&shard].value;
            let mut voters = nodes(&row.voters);
            voters.sort_by_key(|it| (*it != leader, *it));
            let learners = nodes(&row.learners);
            Change {
                shard,
                wanted: Wanted { voters, learners },
                reason,
            }
        };
        moves.map(change).to_vec()
    }

    /// Chooses an exchange, and starts the pause that follows it.
    fn choose(
        &mut self,
        shards: &[Loaded],
        nodes: &[NodeId],
        now: Time,
    ) -> Option<(Reason, Exchange)> {
        if let Some((node, moves)) = exchange_for_consumers(shards, nodes, now) {
            for (shard, _) in moves {
                let meter = self.meters.entry(shard).or_default();
                meter.next_exchange = Time(now.0 + SHARD_PAUSE_MILLIS);
            }
            return Some((Reason::Consumers(node), moves));
        }
        if now < self.next_exchange {
            return None;
        }
        let (busy, moves) = exchange_for_load(shards, nodes)?;
        self.next_exchange = Time(now.0 + PAUSE_MILLIS);
        Some((Reason::Load(busy), moves))
    }
}

/// A node whose consumers wait for another node, and the exchange that makes it their leader. The
/// node gives up its idlest shard.
fn exchange_for_consumers(
    shards: &[Loaded],
    nodes: &[NodeId],
    now: Time,
) -> Option<(NodeId, Exchange)> {
    let transferable = |it: &Loaded, from: NodeId, to: NodeId| {
        it.meter.next_exchange <= now && it.is_transferable(from, to)
    };
    shards.iter().find_map(|given| {
        let (from, to) = (*given.voters.first()?, given.meter.consumers?);
        if !(nodes.contains(&from) && nodes.contains(&to) && transferable(given, from, to)) {
            return None;
        }
        let candidates = shards.iter().filter(|it| transferable(it, to, from));
        let taken = candidates.min_by_key(|it| it.meter.rate)?;
        Some((to, [(given.id, to), (taken.id, from)]))
    })
}

fn node_load(shards: &[Loaded], node: NodeId) -> u64 {
    let cost = |shard: &Loaded| match shard.voters.iter().position(|it| *it == node) {
        Some(0) => shard.meter.rate.saturating_mul(LEADER_COST),
        Some(_) => shard.meter.rate.saturating_mul(FOLLOWER_COST),
        None => 0,
    };
    shards.iter().map(cost).fold(0, u64::saturating_add)
}

/// The busiest node that an exchange can relieve, and that exchange.
fn exchange_for_load(shards: &[Loaded], nodes: &[NodeId]) -> Option<(NodeId, Exchange)> {
    let mut loads = Vec::from_iter(nodes.iter().map(|it| (node_load(shards, *it), *it)));
    loads.sort_unstable();
    let transferable = |from: NodeId, to: NodeId| {
        let shards = shards.iter();
        shards.filter(move |it| it.is_transferable(from, to))
    };
    loads.iter().rev().find_map(|&(high, busy)| {
        let mut best = None;
        for &(low, idle) in loads.iter().take_while(|it| it.0 < high) {
            for given in transferable(busy, idle) {
                for taken in transferable(idle, busy) {
                    let rate = given.meter.rate.saturating_sub(taken.meter.rate);
                    let moved = rate.saturating_mul(LEADER_COST - FOLLOWER_COST);
                    let gain = moved.min((high - low).saturating_sub(moved));
                    if rate >= MOVED_RATE_MIN && gain >= high / 100 * GAIN_PERCENT_MIN {
                        best = best.max(Some((gain, [(given.id, idle), (taken.id, busy)])));
                    }
                }
            }
        }
        best.map(|(_, moves)| (busy, moves))
    })
}

#[cfg(test)]
mod tests;
