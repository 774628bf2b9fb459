//! Runs the dirty shards within a step. Each proposes, appends, applies and flushes until it has no
//! work left or its budget is spent.

use super::admission::Admission;
use super::admission::has_messages;
use super::admission::space::Space;
use super::definitions::Definitions;
use super::definitions::row_sync::{LOCAL_ROUTES, Response};
use super::rebuild::Rebuild;
use super::remote_queues::Hosts;
use super::store::SharedResources;
use super::{Error, LOCAL_ROWS, Lane, queue_at, rows_at};
use crate::batch::Outcome;
use crate::broken;
use crate::consensus::{EntryKind, Ready};
use crate::ids::{Instant, Now, ShardId, Term};
use crate::inbox::Outputs;
use crate::machine::{Machine, Malformed};
use crate::peer_message::PeerMessage;
use crate::replica::{RECORD_BYTES, Replica};
use crate::rows::{Committed, Rows, WaitFor};
use crate::timing::FOLLOWER_IDLE_MILLIS;

/// Rounds of propose, apply and flush that a shard gets in one step.
const ROUNDS_MAX: u32 = 8;
/// The maximum number of times that a queue shard runs in one step. It runs again if its own
/// effects cause new inputs.
const ROUTES_MAX: u32 = 4;
/// While committed entries wait to be applied, only one step in this many takes ordinary inputs.
const BACKLOG_STEPS: u32 = 16;
/// Raft widens a full window at each heartbeat. Beyond this many waiting appends, they are dropped,
/// and the follower is probed again.
const BACKLOG_APPENDS_MAX: usize = 128;

/// Spreads a backlog of committed entries over several steps, so that heartbeats are handled in
/// between.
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

/// The destinations of a shard's results.
pub(super) struct ShardOutputs<'a, M: Machine, T> {
    pub(super) effects: &'a mut Vec<M::Effect>,
    pub(super) roles: &'a mut Vec<(ShardId, Option<Term>)>,
    /// Receives a ticket's outcome, directly after the machine has applied the batch.
    pub(super) respond: &'a mut dyn FnMut(&mut M, T, Outcome),
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Runs each dirty shard once. A shard that has more work stays dirty.
    pub(super) fn run_dirty_shards(
        &mut self,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> Result<(), Error> {
        self.shards.store.claim_budget = self.shards.store.limits.step_queues;
        let shards = self.shards.dirty.begin_pass();
        for &shard in &shards {
            if let Some(cause) = with_replica!(self.shards, shard, it => it.conflict).flatten() {
                return Err(Error::Conflict { shard, cause });
            }
            let more = self.run_shard(shard, now, outputs);
            if more.map_err(|cause| Error::Malformed { shard, cause })? {
                self.shards.dirty.insert(shard);
            }
            Rebuild::of(self).begin_transfer(shard, now.mono);
            let timers = with_replica!(self.shards, shard, it => timers(it));
            let (deadline, needs_ticks) = timers.unwrap_or((None, false));
            let remote = shard
                .host()
                .and_then(|host| self.remote_queues.deadline(host));
            if needs_ticks {
                self.shards.ticker.wake_at(now.mono);
            }
            self.shards.dirty.set_deadline(shard, deadline.or(remote));
        }
        self.shards.dirty.end_pass(shards);
        Ok(())
    }

    /// Runs one shard. Returns true if it must run again in the next step.
    fn run_shard(
        &mut self,
        shard: ShardId,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> Result<bool, Malformed> {
        if let Some(at) = rows_at(shard) {
            return self.run_rows(at, now, outputs);
        }
        if let Some(node) = self.shards.remote_host(shard) {
            return Hosts::of(self).run_remote_queues(node, now, outputs);
        }
        let Some(at) = queue_at(shard, &self.shards.options) else {
            return Ok(false);
        };
        if !self.shards.queues[at].paced.is_empty() {
            Admission::of(self).block_paced(at, now.mono);
        }
        self.shards.queues[at].budget = Space::new(&self.shards, &self.peers).budget(at);
        let more = self.run_queues(at, now, outputs);
        if let Some(budget) = self.shards.queues[at].budget.take() {
            Admission::of(self).charge_voters(at, budget.spent);
        }
        more
    }

    /// Runs a shard of rows, and emits its changes and the results of its transactions.
    fn run_rows(
        &mut self,
        at: usize,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> Result<bool, Malformed> {
        let (mut changes, mut results, mut routes) = (Vec::new(), Vec::new(), Vec::new());
        let immediate = &mut outputs.committed;
        let version_before = self.shards.rows[at].machine().version();
        let mut out = ShardOutputs {
            effects: &mut changes,
            roles: &mut outputs.roles,
            respond: &mut |rows: &mut Rows, wait: WaitFor<T>, outcome| {
                let committed = transaction_result(rows, outcome);
                let (list, ticket) = match wait {
                    WaitFor::Nothing => return,
                    WaitFor::Here(ticket) => return immediate.push((ticket, committed)),
                    WaitFor::Routers(ticket) if at == LOCAL_ROWS => (&mut routes, ticket),
                    WaitFor::Everywhere(ticket) | WaitFor::Routers(ticket) => {
                        (&mut results, ticket)
                    }
                };
                let version = match broken!("response_before_own_entry") {
                    true => version_before,
                    false => rows.version(),
                };
                list.push(Response {
                    ticket,
                    committed,
                    version,
                });
            },
        };
        let replica = &mut self.shards.rows[at];
        let more = run_replica(replica, &mut self.shards.store, now, &mut out)?;
        if !changes.is_empty() {
            if at == LOCAL_ROWS {
                self.row_sync.queue_changes(&changes, replica.machine());
            }
            outputs.changes.push((replica.shard(), changes));
        }
        Definitions::of(self).respond_when_everywhere(at, results, now, outputs);
        Definitions::of(self).respond_when_everywhere(LOCAL_ROUTES, routes, now, outputs);
        Ok(more)
    }

    /// Runs a queue shard. Sessions' inputs go to its leader, and the leader's effects go to the
    /// sessions.
    fn run_queues(
        &mut self,
        at: usize,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> Result<bool, Malformed> {
        let store = &mut self.shards.store;
        let (replica, emitted) = (&mut self.shards.queues[at], &mut self.shards.emitted[at]);
        outputs.deliveries_requeued |= replica.client.take_lease_expiry();
        let mut more = false;
        for _ in 0..ROUTES_MAX {
            let is_deferred = replica.defer_claim(&mut store.claim_budget);
            let mut resources = store.resources(replica.shard(), now, emitted);
            let known = resources.definitions_version;
            if let Err((node, malformed)) = replica.handle_stalled(known, &mut resources) {
                outputs.malformed.push((node, malformed));
            }
            if let Some((term, _)) = replica.leader() {
                replica
                    .client
                    .revoke_lost_deliveries(term, &mut outputs.effects);
            }
            if !is_deferred {
                replica.send_inputs(known, &mut resources);
            }
            replica.share_commits(&mut store.mail, now.mono);
            let done = &mut outputs.outcomes;
            let mut out = ShardOutputs {
                effects: emitted,
                roles: &mut outputs.roles,
                respond: &mut |_: &mut M, ticket, outcome| done.push((ticket, outcome)),
            };
            more = run_replica(replica, store, now, &mut out)?;
            let mut resources = store.resources(replica.shard(), now, emitted);
            replica.release_arrivals(&mut outputs.effects, &mut resources);
            let has_inputs = replica.route(&mut outputs.effects, &mut resources);
            let has_inputs = replica.release_reads(now.mono) || has_inputs;
            if is_deferred {
                more = true;
                break;
            }
            if replica.consensus().is_unlogged() || (!has_inputs && !replica.has_unsent_claim()) {
                break;
            }
            more |= has_inputs;
        }
        more |= replica.transmit(&store.limits, &mut store.mail, now.mono);
        store.note_bulk_work(replica.shard(), replica.machine().has_bulk_work());
        Admission::of(self).note_large_entry(at, now.mono);
        if self.heartbeats.is_idle()
            && !self.shards.queues[at].is_idle(FOLLOWER_IDLE_MILLIS, now.mono)
        {
            self.heartbeats.wake(now);
        }
        Ok(more)
    }
}

/// The replica's deadline, and whether it needs ticks.
fn timers<M: Machine, T: Copy>(replica: &Replica<M, T>) -> (Option<Instant>, bool) {
    (replica.deadline(), !replica.consensus().is_alone())
}

/// The next result of the entry that `rows` has just applied, or `None` if it was refused.
pub(super) fn transaction_result(rows: &mut Rows, outcome: Outcome) -> Option<Committed> {
    match outcome {
        Outcome::Stored => rows.take_committed(),
        Outcome::Refused => None,
    }
}

/// Runs a replica for a bounded number of rounds. Returns true if it must run again in the next
/// step.
pub(super) fn run_replica<M: Machine, T: Copy>(
    replica: &mut Replica<M, T>,
    store: &mut SharedResources,
    now: Now,
    out: &mut ShardOutputs<'_, M, T>,
) -> Result<bool, Malformed> {
    let before = replica.serving_term();
    if !replica.paced.is_empty() {
        release_chunks(replica, store, now, out);
    }
    let (mut more, mut has_backlog) = (true, false);
    for round in 0..ROUNDS_MAX {
        replica.propose_or_forward(now, store.definitions_version, &mut store.mail);
        has_backlog = process_ready(replica, store, now, out)?;
        let mut resources = store.resources(replica.shard(), now, out.effects);
        if round > 0 {
            resources.bulk_queues = 0;
        }
        replica.follow_if_lost(&mut resources);
        replica.flush(round == 0, &mut resources);
        replica.request_lease(now.mono);
        more = replica.propose_or_forward(now, store.definitions_version, &mut store.mail);
        if !more || has_backlog {
            break;
        }
    }
    has_backlog = has_backlog || process_ready(replica, store, now, out)?;
    store.applying.has_backlog |= has_backlog;
    replica.proposals.can_share_sync = false;
    if (!replica.paced.is_empty() || !store.chunks.is_idle()) && !replica.has_round_in_flight() {
        store.chunks.end(replica.shard());
        if replica.paced.has_due(true) {
            store.chunks.wait(replica.shard());
        }
    }
    if replica.serving_term() != before {
        out.roles.push((replica.shard(), replica.serving_term()));
    }
    Ok(more || has_backlog || replica.paced.has_due(false))
}

/// Passes the next chunks of broadcasts to the shard's origin.
fn release_chunks<M: Machine, T: Copy>(
    replica: &mut Replica<M, T>,
    store: &mut SharedResources,
    now: Now,
    out: &mut ShardOutputs<'_, M, T>,
) {
    let with_chunks = store.chunks.take_turn(replica.shard()) && !replica.has_round_in_flight();
    if replica.paced.has_due(with_chunks) {
        let (refused, size) = replica.release_round(with_chunks, now);
        store.chunks.begin(replica.shard(), size, now.mono);
        for ticket in refused {
            (out.respond)(replica.machine_mut(), ticket, Outcome::Refused);
        }
    }
}

/// Handles Raft's pending work: appends entries, sends messages and applies committed entries.
/// Returns true if the step's budget left work undone.
fn process_ready<M: Machine, T: Copy>(
    replica: &mut Replica<M, T>,
    store: &mut SharedResources,
    now: Now,
    out: &mut ShardOutputs<'_, M, T>,
) -> Result<bool, Malformed> {
    // No leader's lease depends on the messages of an idle shard, so they can wait longer.
    let idle = replica.is_idle(FOLLOWER_IDLE_MILLIS, now.mono) && !replica.votes_on_definitions();
    while let Some(mut ready) = replica.ready() {
        append(replica, store, &ready, now);
        for mut message in std::mem::take(&mut ready.messages) {
            let (to, shard) = (message.to.node(), replica.shard());
            if store.paused.contains(&(shard, to)) && message.entries().iter().any(has_messages) {
                replica.consensus_mut().unreachable(message.to);
                continue;
            }
            if store.mail.backlog(to, shard) > BACKLOG_APPENDS_MAX && !message.is_urgent() {
                store.mail.drop_backlog(to, shard);
                replica.consensus_mut().unreachable(message.to);
                continue;
            }
            replica.batch_references.shorten_append(&mut message);
            let can_wait = message.can_wait();
            let peer_message = PeerMessage::Raft(message);
            if can_wait && idle {
                store
                    .mail
                    .send_with_idle_heartbeat(to, shard, &peer_message);
            } else if can_wait {
                store.mail.send_with_heartbeat(to, shard, &peer_message);
            } else {
                store.mail.send(to, shard, &peer_message);
            }
        }
        for entry in &ready.committed {
            store.applying.bytes += entry.data.len();
            let place = replica.logged.next_location();
            if let Some(micros) = replica.next_waited(now.mono) {
                replica.commit_micros = micros;
                store.commits.add(micros);
            }
            let mut resources = store.resources(replica.shard(), now, out.effects);
            let outcomes = replica.apply(entry, &mut resources)?;
            if let Some((tickets, outcome)) = outcomes {
                for ticket in tickets {
                    (out.respond)(replica.machine_mut(), ticket, outcome);
                }
            }
            store.applied(replica.shard(), place);
            if entry.kind != EntryKind::Normal {
                // The commit is logged now, because the previous members may be gone by the next
                // start. No other node could then confirm that this change was committed.
                let hard = replica.logged.recorded(replica.consensus().hard());
                store.append_hard_state(replica.shard(), hard);
            }
        }
        let is_spent = store.applying.bytes >= store.limits.step_apply_bytes;
        if is_spent && !ready.committed.is_empty() && replica.consensus().has_work() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Appends a ready's hard state and entries to the log. Raft learns that they are persisted only
/// after the sync (rule 6).
fn append<M: Machine, T: Copy>(
    replica: &mut Replica<M, T>,
    store: &mut SharedResources,
    ready: &Ready,
    now: Now,
) {
    let shard = replica.shard();
    let hard = ready.hard;
    let hard = hard.filter(|_| !broken!("vote_not_synced"));
    if let Some(hard) = hard {
        store.append_hard_state(shard, replica.logged.recorded(hard));
    }
    for entry in &ready.entries {
        let place = store.append(shard, entry);
        replica.logged.push(entry, place, Some(now.mono));
    }
    if !ready.entries.is_empty()
        && let Some(hard) = replica.commit_after(RECORD_BYTES)
    {
        store.append_hard_state(shard, hard);
    }
    let writes = hard.is_some() || !ready.entries.is_empty();
    // Raft remembers each ready until it is reported as persisted, even an empty one.
    if !writes && !store.awaits(shard) {
        replica.consensus_mut().on_persisted(ready.number);
    } else if writes || ready.blocks_messages {
        if broken!("commit_without_sync") {
            replica.consensus_mut().on_persisted(ready.number);
        } else {
            store.await_disk(shard, ready.number);
        }
    }
}
