//! Sends the Raft heartbeats of all shards that this node leads, in common rounds.
//!
//! Rounds are aligned with the wall clock, so all nodes send at the same time and a receiver wakes
//! up only once. Messages that are not urgent leave with the next round. Idle shards take part only
//! in every second round, which is called a *full* round.

use super::DEFINITIONS;
use super::dirty_shards::DirtyShards;
use super::shards::Shards;
use crate::ids::{Instant, Now};
use crate::machine::Machine;
use crate::peer_message::HeartbeatRound;
use crate::replica::Replica;
use crate::timing::{
    FOLLOWER_IDLE_MILLIS, HEARTBEAT_MILLIS, IDLE_HEARTBEAT_MILLIS, LEADER_IDLE_MILLIS, TICK_MILLIS,
};

/// Decides when the lane sends heartbeats.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    next_round: Instant,
    last_full_round: Instant,
    /// All queue shards here are idle, and no leader's lease depends on this node's responses. Only
    /// full rounds are then needed.
    is_idle: bool,
    /// The round that the current step has begun.
    round: HeartbeatRound,
}

impl Heartbeats {
    /// Begins a round if one is due, and returns its kind.
    #[inline]
    fn begin_round(&mut self, now: Now) -> Option<HeartbeatRound> {
        if now.mono < self.next_round {
            return None;
        }
        let since_full = now.mono.micros_since(self.last_full_round) / 1000;
        let is_full = now.wall.0 % IDLE_HEARTBEAT_MILLIS < HEARTBEAT_MILLIS
            || since_full + TICK_MILLIS > IDLE_HEARTBEAT_MILLIS;
        if is_full {
            self.last_full_round = now.mono;
        }
        self.round = if is_full {
            HeartbeatRound::Full
        } else {
            HeartbeatRound::Active
        };
        Some(self.round)
    }

    fn schedule(&mut self, now: Now, is_idle: bool) {
        self.is_idle = is_idle;
        self.next_round = match is_idle {
            true => now.next_aligned(IDLE_HEARTBEAT_MILLIS, HEARTBEAT_MILLIS),
            false => now.next_aligned(HEARTBEAT_MILLIS, HEARTBEAT_MILLIS / 2),
        };
    }

    /// Returns to the normal interval, because the leader of an active shard needs this node's
    /// responses for its lease.
    pub(super) fn wake(&mut self, now: Now) {
        let scheduled = self.next_round;
        self.schedule(now, false);
        self.next_round = self.next_round.min(scheduled);
    }

    /// Returns the round of this step, which determines the waiting messages that are sent.
    #[inline]
    pub(super) fn take_round(&mut self) -> HeartbeatRound {
        std::mem::take(&mut self.round)
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.is_idle
    }

    #[inline]
    pub(super) fn deadline(&self) -> Instant {
        self.next_round
    }
}

impl Heartbeats {
    /// Makes the leaders on this node send heartbeats, if a round is due.
    pub(super) fn send_heartbeats<M: Machine, T: Copy>(
        &mut self,
        shards: &mut Shards<M, T>,
        now: Now,
    ) {
        if !shards.ticker.is_running() {
            return;
        }
        let Some(round) = self.begin_round(now) else {
            return;
        };
        // Shard 0 is never idle, because all nodes keep renewing their definitions leases.
        let mut all_are_idle = !shards.rows[DEFINITIONS].votes_on_definitions();
        for replica in &mut shards.rows {
            send_if_leader(replica, false, now.mono, &mut shards.dirty);
        }
        for replica in &mut shards.queues {
            let is_idle = replica.is_idle(LEADER_IDLE_MILLIS, now.mono);
            all_are_idle &= replica.is_idle(FOLLOWER_IDLE_MILLIS, now.mono);
            if round == HeartbeatRound::Full || !is_idle {
                send_if_leader(replica, is_idle, now.mono, &mut shards.dirty);
            }
        }
        self.schedule(now, all_are_idle);
    }
}

fn send_if_leader<M: Machine, T: Copy>(
    replica: &mut Replica<M, T>,
    is_idle: bool,
    now: Instant,
    dirty: &mut DirtyShards,
) {
    if replica.consensus().leader_term().is_some() {
        replica.consensus_mut().send_heartbeat(now, is_idle);
        dirty.insert(replica.shard());
    }
}
