//! Runs one shard within a lane step: proposes, appends, applies and flushes until no work remains.

use super::admission::has_messages;
use super::store::Store;
use crate::batch::Outcome;
use crate::broken;
use crate::consensus::{EntryKind, Ready};
use crate::ids::{Now, ShardId, Term};
use crate::machine::{Machine, Malformed};
use crate::peer_message::PeerMessage;
use crate::replica::Replica;
use crate::timing::FOLLOWER_IDLE_MILLIS;

/// Rounds of propose, apply and flush that a shard gets in one step.
const ROUNDS_MAX: u32 = 8;
/// While committed entries wait to be applied, only one step in this many takes ordinary inputs.
const BACKLOG_STEPS: u32 = 16;

/// Spreads a backlog of committed entries over several steps, so that heartbeats get in between.
#[derive(Debug, Default)]
pub(super) struct ApplyBudget {
    /// Bytes of entries that this step has applied.
    bytes: usize,
    has_backlog: bool,
    /// Consecutive steps that left a backlog.
    backlog_steps: u32,
}

impl ApplyBudget {
    /// Returns whether the step may take ordinary inputs. Otherwise a slow node could append
    /// entries faster than it applies them, and would keep them all in memory.
    pub(super) fn begin_step(&mut self) -> bool {
        let last = std::mem::take(self);
        if last.has_backlog {
            self.backlog_steps = (last.backlog_steps + 1) % BACKLOG_STEPS;
        }
        self.backlog_steps == 0
    }
}

/// Where what comes out of a shard goes.
pub(super) struct Out<'a, M: Machine, T> {
    pub(super) effects: &'a mut Vec<M::Effect>,
    pub(super) roles: &'a mut Vec<(ShardId, Option<Term>)>,
    /// Takes a ticket's outcome; the machine has just applied the batch.
    pub(super) answer: &'a mut dyn FnMut(&mut M, T, Outcome),
}

/// Moves a shard as far as it can go; true when it wants to go on in the next step.
pub(super) fn run<M: Machine, T: Copy>(
    replica: &mut Replica<M, T>,
    store: &mut Store,
    now: Now,
    out: &mut Out<'_, M, T>,
) -> Result<bool, Malformed> {
    let before = replica.leads();
    if replica.has_paced() {
        release_chunks(replica, store, now, out);
    }
    let (mut more, mut has_backlog) = (true, false);
    for round in 0..ROUNDS_MAX {
        replica.pump(now, store.known, &mut store.mail);
        has_backlog = drain(replica, store, now, out)?;
        let mut turn = store.turn(replica.shard(), now, out.effects);
        if round > 0 {
            turn.bulk_queues = 0;
        }
        replica.follow_if_lost(&mut turn);
        replica.flush(round == 0, &mut turn);
        replica.ask_for_lease(now.mono);
        more = replica.pump(now, store.known, &mut store.mail);
        if !more || has_backlog {
            break;
        }
    }
    has_backlog = has_backlog || drain(replica, store, now, out)?;
    store.applying.has_backlog |= has_backlog;
    replica.end_step();
    if (replica.has_paced() || !store.chunks.is_idle()) && !replica.has_round_in_flight() {
        store.chunks.end(replica.shard());
        if replica.has_paced_due(true) {
            store.chunks.wait(replica.shard());
        }
    }
    if replica.leads() != before {
        out.roles.push((replica.shard(), replica.leads()));
    }
    Ok(more || has_backlog || replica.has_paced_due(false))
}

/// Passes the next chunks of broadcasts to the shard's origin.
fn release_chunks<M: Machine, T: Copy>(
    replica: &mut Replica<M, T>,
    store: &mut Store,
    now: Now,
    out: &mut Out<'_, M, T>,
) {
    let with_chunks = store.chunks.take_turn(replica.shard()) && !replica.has_round_in_flight();
    if replica.has_paced_due(with_chunks) {
        let (refused, size) = replica.release_round(with_chunks, now);
        store.chunks.begin(replica.shard(), size, now.mono);
        for ticket in refused {
            (out.answer)(replica.machine_mut(), ticket, Outcome::Refused);
        }
    }
}

/// Appends, sends and applies for Raft. Returns true if the step's budget left work undone.
fn drain<M: Machine, T: Copy>(
    replica: &mut Replica<M, T>,
    store: &mut Store,
    now: Now,
    out: &mut Out<'_, M, T>,
) -> Result<bool, Malformed> {
    // Nobody counts on what is said of it.
    let idle = replica.is_idle(FOLLOWER_IDLE_MILLIS, now.mono) && !replica.votes_on_definitions();
    while let Some(mut ready) = replica.ready() {
        append(replica, store, &ready, now);
        for message in std::mem::take(&mut ready.messages) {
            let (to, shard) = (message.to.node(), replica.shard());
            if store.paused.contains(&(shard, to)) && message.entries().iter().any(has_messages) {
                replica.consensus_mut().unreachable(message.to);
                continue;
            }
            let can_wait = message.can_wait();
            let peer_message = PeerMessage::Raft(message);
            if can_wait && idle {
                store.mail.send_with_idle_beat(to, shard, &peer_message);
            } else if can_wait {
                store.mail.send_with_beat(to, shard, &peer_message);
            } else {
                store.mail.send(to, shard, &peer_message);
            }
        }
        for entry in &ready.committed {
            store.applying.bytes += entry.data.len();
            let place = replica.next_place();
            if let Some(micros) = replica.next_waited(now.mono) {
                replica.commit_micros = micros;
                store.commits.add(micros);
            }
            let mut turn = store.turn(replica.shard(), now, out.effects);
            let answered = replica.apply(entry, &mut turn)?;
            if let Some((tickets, outcome)) = answered {
                for ticket in tickets {
                    (out.answer)(replica.machine_mut(), ticket, outcome);
                }
            }
            store.applied(replica.shard(), place);
            if entry.kind != EntryKind::Normal {
                // Who took part before may be gone for ever by the next start: nobody else could
                // tell then that this was agreed on.
                let hard = replica.recorded(replica.consensus().hard());
                store.promise(replica.shard(), hard);
            }
        }
        let is_spent = store.applying.bytes >= store.limits.step_apply_bytes;
        if is_spent && !ready.committed.is_empty() && replica.consensus().has_work() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn append<M: Machine, T: Copy>(
    replica: &mut Replica<M, T>,
    store: &mut Store,
    ready: &Ready,
    now: Now,
) {
    let shard = replica.shard();
    let hard = ready.hard;
    let hard = hard.filter(|_| !broken!("vote_not_synced"));
    if let Some(hard) = hard {
        store.promise(shard, replica.recorded(hard));
    }
    for entry in &ready.entries {
        let place = store.append(shard, entry);
        replica.appended(entry, place, now.mono);
    }
    if !ready.entries.is_empty()
        && let Some(hard) = replica.commit_to_record()
    {
        store.promise(shard, hard);
    }
    let writes = hard.is_some() || !ready.entries.is_empty();
    // Each ready is remembered until it counts as persisted: those of idle shards, too.
    if !writes && !store.awaits(shard) {
        replica.on_persisted(ready.number);
    } else if writes || ready.holds {
        if broken!("commit_without_sync") {
            replica.on_persisted(ready.number);
        } else {
            store.await_disk(shard, ready.number);
        }
    }
}
