//! Transfers a node's leaderships before its shutdown.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::lane::ShardStatus;
use warren_cluster_core::members::steps;

use crate::cluster::Cluster;
use crate::cluster::connectivity::LinkMap;
use crate::util::sync::lock;
use crate::util::task::JoinHandle;

/// The time limit for notifying other nodes of a shutdown. A call may have to try outdated
/// addresses first.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for transferring leaderships before a shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
const TRANSFER_RETRY: Duration = Duration::from_secs(1);
const TRANSFER_PERIOD: Duration = Duration::from_millis(20);
/// For this long, leaderships go only to nodes that all running nodes can reach.
const LINKED_ONLY: Duration = Duration::from_millis(500);

impl Cluster {
    /// Transfers this node's leaderships before a shutdown. Returns the number of shards that it
    /// still leads although another voter is reachable.
    pub async fn transfer_leadership(&self) -> usize {
        let mut offered: BTreeMap<ShardId, Instant> = BTreeMap::new();
        // The background tasks are stopped, because the placement driver would take the leaderships
        // back.
        lock(&self.tasks).iter().for_each(JoinHandle::abort);
        self.registrar.lane.announce_stop();
        let others = self.reachable.borrow().clone();
        let ((), map) = tokio::join!(
            self.rpc.leave(others, LEAVE_TIMEOUT),
            LinkMap::query(&self.rpc, &self.links)
        );
        let (began, mut period) = (Instant::now(), tokio::time::interval(TRANSFER_PERIOD));
        loop {
            period.tick().await;
            let mut reachable = self.reachable.borrow().clone();
            reachable.retain(|node| !self.rpc.leaving.has(*node));
            let led = self.led();
            // If all voters of a shard stop, its leader keeps the leadership until it exits.
            let can_go = |status: &&ShardStatus| {
                let mut voters = status.members.voters.iter();
                voters.any(|id| reachable.contains(&id.node()))
            };
            let shared = led.iter().filter(can_go);
            let left = shared.clone().count();
            if left == 0 || began.elapsed() > TRANSFER_TIMEOUT {
                return left;
            }
            let mut targets = reachable.clone();
            if began.elapsed() < LINKED_ONLY {
                targets.retain(|node| map.unlinked_with(*node).is_empty());
            }
            let is_due = |shard: &ShardId| {
                let last = offered.get(shard);
                last.is_none_or(|at| at.elapsed() > TRANSFER_RETRY)
            };
            let due = shared.filter(|status| is_due(&status.shard));
            let steps = due.filter_map(|it| Some((it.shard, steps::before_stop(it, &targets)?)));
            let steps: Vec<_> = steps.collect();
            let now = Instant::now();
            offered.extend(steps.iter().map(|(shard, _)| (*shard, now)));
            if !steps.is_empty() {
                self.registrar.lane.act(steps);
            }
        }
    }
}
