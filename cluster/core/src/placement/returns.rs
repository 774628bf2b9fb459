//! Delays the transfer of a leadership that its preferred leader keeps losing.
//!
//! A pause of a second is long enough for an election, but too short to make a node unsteady.
//! Without the delay, such a node would get its leaderships back after every pause, and the clients
//! of all nodes would wait for another election at the next one.

use std::collections::BTreeMap;

use super::driver::View;
use crate::ids::{NodeId, ShardId, Term, Time};

/// The delay after a leadership has returned once, twice, and so on. The last one repeats.
const DELAYS_MILLIS: [u64; 4] = [0, 20_000, 80_000, 300_000];
/// A transfer is remembered for this long.
const WINDOW_MILLIS: u64 = 600_000;

/// This node's most recent transfer of each shard.
#[derive(Debug, Default)]
pub(super) struct Returns(BTreeMap<ShardId, Transfer>);

#[derive(Debug)]
struct Transfer {
    to: NodeId,
    term: Term,
    at: Time,
    /// How often the leadership had returned before this transfer.
    returns: usize,
}

impl Returns {
    pub(super) fn note_transfer(&mut self, (shard, term): (ShardId, Term), to: NodeId, at: Time) {
        let returns = self.count((shard, term), to);
        self.0.insert(
            shard,
            Transfer {
                to,
                term,
                at,
                returns,
            },
        );
    }

    /// For how long this node keeps a leadership before it transfers it to `to` again.
    pub(super) fn delay_millis(&self, leadership: (ShardId, Term), to: NodeId) -> u64 {
        let returns = self.count(leadership, to).min(DELAYS_MILLIS.len());
        DELAYS_MILLIS[returns.saturating_sub(1)]
    }

    fn count(&self, (shard, term): (ShardId, Term), to: NodeId) -> usize {
        let last = self.0.get(&shard).filter(|it| it.to == to);
        last.map_or(0, |it| it.returns + usize::from(it.term != term))
    }

    /// Forgets old transfers, and those whose return has another explanation: a restart, a known
    /// impairment or a new preferred leader.
    pub(super) fn review(&mut self, view: &View<'_>, now: Time) {
        self.0.retain(|shard, transfer| {
            let row = view.directory.replicas.get(shard);
            let preferred = row.and_then(|it| it.value.voters.first());
            let led = view.led.iter().filter(|it| it.shard == *shard);
            let mut impaired = led.flat_map(|it| &it.health.impaired);
            now.0 < transfer.at.0 + WINDOW_MILLIS
                && view.reachable.contains(&transfer.to)
                && preferred.is_some_and(|it| it.node() == transfer.to)
                && !impaired.any(|it| it.node() == transfer.to)
        });
    }
}
