//! Checks replicas-agree on one node: the state before a restart must equal the recovered state at
//! the same log index.

use std::collections::BTreeMap;

use warren_broker_core::dispatch::work::Ticket;
use warren_broker_core::shard::Shard;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::lane::{Head, Lane};
use warren_cluster_core::rows::Change;

/// The states of a lane's logged shards.
pub(crate) struct States(BTreeMap<ShardId, State>);

struct State {
    head: Head,
    /// A power failure may have removed the newest entries.
    may_roll_back: bool,
    rows: Vec<Change>,
    /// The encoded queues, without the log locations of their bodies.
    queues: Vec<u8>,
}

impl States {
    /// Captures the state of a lane's shards.
    pub(crate) fn of(lane: &Lane<Shard, Ticket>, shards: u32) -> Self {
        let state = |shard| {
            let mut queues = Vec::new();
            if let Some(machine) = lane.machine(shard) {
                machine.dump(&mut queues);
            }
            let state = State {
                head: lane.head(shard)?,
                rows: lane.rows(shard).map(|rows| rows.all()).unwrap_or_default(),
                queues,
                may_roll_back: false,
            };
            Some((shard, state))
        };
        Self((0..=shards).map(ShardId).filter_map(state).collect())
    }

    /// Allows the queue shards, but not the definitions, to recover at a lower index.
    pub(crate) fn may_roll_back(&mut self) {
        for (shard, state) in &mut self.0 {
            state.may_roll_back = !shard.is_rows();
        }
    }

    /// Describes the first difference between the state before a restart and the `later`, recovered
    /// state. After a crash, a recovered shard may be at a higher index, and is then not compared.
    /// After a `graceful` shutdown, the indexes must be equal.
    pub(crate) fn difference(&self, later: &Self, graceful: bool) -> Option<String> {
        let both = self.0.iter().zip(later.0.values());
        both.filter_map(|((shard, one), two)| difference(*shard, one, two, graceful))
            .next()
    }
}

fn difference(shard: ShardId, one: &State, two: &State, graceful: bool) -> Option<String> {
    // A restarted node campaigns immediately, and must never reuse a term in which it was leader.
    let (led_term, new_term) = (one.head.applied.1, two.head.hard.term);
    if new_term <= led_term {
        return Some(format!(
            "shard {shard} led term {led_term}, now stands in {new_term}"
        ));
    }
    let (before, now) = (one.head.applied, two.head.applied);
    if before != now {
        let is_wrong = graceful || (now < before && !one.may_roll_back);
        return is_wrong.then(|| format!("shard {shard} was at {before:?}, now {now:?}"));
    }
    let parts = [
        ("time", one.head.time == two.head.time),
        ("members", one.head.members == two.head.members),
        ("origins", one.head.origins == two.head.origins),
        ("rows", one.rows == two.rows),
        ("queues", one.queues == two.queues),
    ];
    let (part, _) = parts.into_iter().find(|(_, same)| !same)?;
    Some(format!("shard {shard} at {now:?}: {part} differ"))
}
