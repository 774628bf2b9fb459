//! Dispatches each input of a step to the component that handles it.

use std::collections::VecDeque;

use bytes::Bytes;

use super::peers::Arrival;
use super::{Error, Lane, queue_at, rows_at};
use crate::batch::{Batch, Outcome};
use crate::ids::{NodeId, Now, ShardId};
use crate::inbox::{Inbox, Input, Outputs, StepBudget};
use crate::machine::Machine;
use crate::peer_message::PeerMessage;
use crate::rows::{RowGap, Transaction, WaitFor, Write};

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Handles inputs until the inbox is empty or the step's budget is spent.
    pub(super) fn handle_inputs(
        &mut self,
        now: Now,
        inputs: &mut Inbox<M::Input, T>,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> Result<(), Error> {
        let mut budget = StepBudget::new(&self.store.limits, self.store.applying.begin_step());
        while let Some(input) = inputs.pop(&mut budget) {
            match input {
                Input::Propose {
                    shard,
                    batch,
                    ticket,
                } => self.submit_batch(shard, batch, ticket, now, outputs),
                Input::Machine { shard, input } => self.submit_input(shard, input, now, outputs),
                Input::Series(series) => self.continue_series(series, inputs, now, outputs),
                Input::Transact {
                    shard,
                    transaction,
                    wait,
                } => self.submit_transaction(shard, &transaction, wait, now, outputs),
                Input::FetchRows { node, ticket } => {
                    self.fetch_rows(node, ticket, now.mono, outputs);
                }
                Input::Disk(completion) => {
                    self.store.log.complete(completion)?;
                    self.handle_log_events(now)?;
                }
                Input::Tick => {}
                Input::Received {
                    from,
                    class,
                    envelope,
                    at,
                } => self.receive(Arrival { from, class, at }, &envelope, now, outputs),
                Input::Connected { node } => self.set_link(node, true, now.mono),
                Input::Disconnected { node } => self.set_link(node, false, now.mono),
                Input::LinkRetransmitting { node } => self.peers.note_retransmission(node),
                Input::AddReplica { shard, replica } => self.add_replica(shard, replica)?,
                Input::RemoveReplica { shard, replica } => self.remove_replica(shard, replica),
                Input::Recover(recovery) => self.recover_shard(recovery, now)?,
                Input::ChangeMembers { shard, changes } => self.change_members(shard, &changes),
                Input::TransferLeadership { shard, to, reason } => {
                    self.transfer_leadership(shard, to, reason, now, outputs);
                }
                Input::Reconciled { shard, term } => self.finish_reconciling(shard, term),
                Input::Reconciling(at) => self.continue_reconciling(at),
                Input::Check(page) => self.check_page(&page),
                Input::RecheckAll => self.recheck_all(),
                Input::Fence { node, incarnation } => {
                    self.row_sync.fence(node, incarnation, outputs);
                }
                Input::NewIncarnation { incarnation } => {
                    self.begin_incarnation(incarnation, now.mono);
                }
                Input::Post { to, bytes } => self.post(to, bytes, outputs),
                Input::MemoryAlarm { memory } => self.set_memory_alarm(memory),
                Input::Defragment { bytes } => self.store.log.defragment_memory(bytes),
                Input::FreeDisk { bytes } => self.set_free_disk(bytes),
                Input::FreeDiskLimit { bytes } => self.store.log.set_free_disk_limit(bytes),
                Input::Erase { file } => self.erase(file),
                Input::AnnounceStop => self.announce_stop(),
                Input::Stop => self.begin_shutdown(),
            }
        }
        Ok(())
    }

    fn continue_series(
        &mut self,
        series: VecDeque<(ShardId, M::Input)>,
        inputs: &mut Inbox<M::Input, T>,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if let Some((shard, input)) = inputs.advance_series(series) {
            self.submit_input(shard, input, now, outputs);
        }
    }

    fn submit_batch(
        &mut self,
        shard: ShardId,
        batch: Batch,
        ticket: T,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if let Some(host) = self.remote_host(shard) {
            self.propose_to_host(host, batch, ticket, now, outputs);
        } else if !self.propose(shard, batch, ticket, now) {
            outputs.outcomes.push((ticket, Outcome::Refused));
        }
    }

    fn submit_transaction(
        &mut self,
        shard: ShardId,
        transaction: &Transaction,
        wait: WaitFor<T>,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if transaction.is_empty() {
            self.await_applied_rows(shard, wait, now, outputs);
        } else if !self.transact(shard, transaction, wait, now) {
            outputs.committed.extend(wait.ticket().map(|it| (it, None)));
        }
    }

    /// Queues a transaction for a shard of rows. Returns false if it is refused.
    #[must_use]
    pub(super) fn transact(
        &mut self,
        shard: ShardId,
        transaction: &Transaction,
        wait: WaitFor<T>,
        now: Now,
    ) -> bool {
        let Some(at) = rows_at(shard) else {
            return false;
        };
        let is_deletion = |write: &Write| matches!(write, Write::Delete { .. });
        // A leftover report of late copies would disconnect subscribers that have received them.
        if self.lifecycle.is_stopping()
            && self.remote_queues.may_withdraw_report(now.mono)
            && shard == ShardId::DEFINITIONS
            && matches!(wait, WaitFor::Nothing)
            && transaction.writes.iter().all(is_deletion)
        {
            self.lifecycle.resume_replication();
        } else if !self.lifecycle.is_running() {
            return false;
        }
        if !matches!(wait, WaitFor::Everywhere(_) | WaitFor::Routers(_)) {
            // No response waits for this change, so only the next tick sends it to other nodes.
            self.ticker.require_next();
        }
        self.dirty.insert(shard);
        let mut batch = transaction.batch();
        // A full disk admits a report, but not the other transactions of its entry.
        if RowGap::are_all_writes_of(transaction) {
            batch.forbid_merging();
        }
        self.rows[at].push(batch, wait, now)
    }

    /// Passes an input of the state machine towards the leader of its queue shard.
    fn submit_input(
        &mut self,
        shard: ShardId,
        input: M::Input,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if let Some(node) = self.remote_host(shard) {
            self.submit_to_host(node, input, now, outputs);
            return;
        }
        let Some(at) = queue_at(shard, &self.options) else {
            return;
        };
        self.dirty.insert(shard);
        let mut resources = self.store.resources(shard, now, &mut self.emitted[at]);
        self.queues[at].submit_input(input, &mut resources);
    }

    /// Sends opaque bytes to another node's driver. They are dropped if that node is not connected.
    fn post(&mut self, to: NodeId, bytes: Bytes, outputs: &mut Outputs<M::Effect, T>) {
        if self.peers.is_connected(to) {
            let post = PeerMessage::Post { bytes };
            self.store.mail.send(to, ShardId::LOCAL_DEFINITIONS, &post);
            self.peers.note_sent_post(to);
        } else {
            outputs.lost_posts = outputs.lost_posts.saturating_add(1);
        }
    }
}
