//! Delays the transfer of a leadership that its preferred leader keeps losing.
//!
//! A pause of a second is long enough for an election, but too short to make a node unsteady.
//! Without the delay, such a node would get its leaderships back after every pause, and the clients
//! of all nodes would wait for another election at the next one.

use std::collections::BTreeMap;

use super::driver::View;
use crate::ids::{NodeId, ShardId, Term, Time};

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
    returns: u64,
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
        match self.count(leadership, to) {
            0 | 1 => 0,
            2 => 20_000,
            3 => 80_000,
            _ => 300_000,
        }
    }

    fn count(&self, (shard, term): (ShardId, Term), to: NodeId) -> u64 {
        let last = self.0.get(&shard).filter(|it| it.to == to);
        // A transfer and a return take one term each, and other voters may have had some of them.
        // A transfer that fails takes only one term.
        last.map_or(0, |it| {
            let terms = term.0.saturating_sub(it.term.0);
            it.returns.saturating_add((terms / 2).max(terms.min(1)))
        })
    }

    /// Forgets old transfers, and those whose return has another explanation: a restart, a known
    /// impairment or a new preferred leader. A replica that has to move away is not delayed either.
    pub(super) fn review(&mut self, view: &View<'_>, now: Time) {
        self.0.retain(|shard, transfer| {
            let row = view.directory.replicas.get(shard);
            let voters = row.map_or(&[][..], |it| &it.value.voters);
            let led = view.led.iter().filter(|it| it.shard == *shard);
            let mut impaired = led.flat_map(|it| &it.health.impaired);
            now.0 < transfer.at.0 + WINDOW_MILLIS
                && view.reachable.contains(&transfer.to)
                && voters.first().is_some_and(|it| it.node() == transfer.to)
                && voters.iter().any(|it| it.node() == view.node)
                && !impaired.any(|it| it.node() == transfer.to)
        });
    }
}
