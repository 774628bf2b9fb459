//! Dispatches each input of a step to the component that handles it.

use std::collections::VecDeque;

use bytes::Bytes;

use super::admission::Admission;
use super::definitions::Definitions;
use super::peers::Arrival;
use super::rebuild::Rebuild;
use super::remote_queues::Hosts;
use super::{Error, Lane, queue_at};
use crate::batch::{Batch, Outcome};
use crate::ids::{NodeId, Now, ShardId};
use crate::inbox::{Inbox, Input, Outputs, StepBudget};
use crate::machine::Machine;
use crate::peer_message::PeerMessage;

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Handles inputs until the inbox is empty or the step's budget is spent.
    pub(super) fn handle_inputs(
        &mut self,
        now: Now,
        inputs: &mut Inbox<M::Input, T>,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> Result<(), Error> {
        let store = &mut self.shards.store;
        let mut budget = StepBudget::new(&store.limits, store.applying.begin_step());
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
                } => Definitions::of(self).submit_transaction(
                    shard,
                    &transaction,
                    wait,
                    now,
                    outputs,
                ),
                Input::FetchRows { node, ticket } => {
                    Definitions::of(self).fetch_rows(node, ticket, now.mono, outputs);
                }
                Input::Disk(completion) => {
                    self.shards.store.log.complete(completion)?;
                    self.handle_log_events(now)?;
                }
                Input::Tick => {}
                Input::Received {
                    from,
                    class,
                    envelope,
                    at,
                } => self.receive(Arrival { from, class, at }, &envelope, now, outputs),
                rare => self.handle_rare_input(rare, now, outputs)?,
            }
        }
        Ok(())
    }

    /// Handles the inputs that concern the node or its shards, instead of clients.
    fn handle_rare_input(
        &mut self,
        input: Input<M::Input, T>,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> Result<(), Error> {
        match input {
            Input::Connected { node } => self.set_link(node, true, now.mono),
            Input::Disconnected { node } => self.set_link(node, false, now.mono),
            Input::LinkRetransmitting { node } => self.peers.note_retransmission(node),
            Input::AddReplica { shard, replica } => {
                Rebuild::of(self).add_replica(shard, replica)?;
            }
            Input::RemoveReplica { shard, replica } => {
                Rebuild::of(self).remove_replica(shard, replica);
            }
            Input::Recover(recovery) => Rebuild::of(self).recover_shard(recovery, now)?,
            Input::ChangeMembers { shard, changes } => {
                self.shards.change_members(shard, &changes);
            }
            Input::TransferLeadership { shard, to, reason } => {
                self.transfer_leadership(shard, to, reason, now, outputs);
            }
            Input::Reconciled { shard, term } => self.shards.finish_reconciling(shard, term),
            Input::Reconciling(at) => {
                self.reconciler.continue_reconciling(&mut self.shards, at);
            }
            Input::Check(page) => self.shards.check_page(&page),
            Input::RecheckAll => self.shards.recheck_all(),
            Input::Fence { node, incarnation } => {
                self.row_sync.fence(node, incarnation, outputs);
            }
            Input::NewIncarnation { incarnation } => {
                Definitions::of(self).begin_incarnation(incarnation, now.mono);
            }
            Input::Post { to, bytes } => self.post(to, bytes, outputs),
            Input::MemoryAlarm { memory } => Admission::of(self).set_memory_alarm(memory),
            Input::Defragment { bytes } => self.shards.store.log.defragment_memory(bytes),
            Input::FreeDisk { bytes } => self.set_free_disk(bytes),
            Input::FreeDiskLimit { bytes } => self.shards.store.log.set_free_disk_limit(bytes),
            Input::Erase { file } => self.shards.erase(file),
            Input::AnnounceStop => self.announce_stop(),
            Input::Stop => self.begin_shutdown(),
            Input::Propose { .. }
            | Input::Machine { .. }
            | Input::Series(_)
            | Input::Transact { .. }
            | Input::FetchRows { .. }
            | Input::Disk(_)
            | Input::Tick
            | Input::Received { .. } => unreachable!("`handle_inputs` takes these"),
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
        if let Some(host) = self.shards.remote_host(shard) {
            Hosts::of(self).propose_to_host(host, batch, ticket, now, outputs);
        } else if !Admission::of(self).propose(shard, batch, ticket, now) {
            outputs.outcomes.push((ticket, Outcome::Refused));
        }
    }

    /// Passes an input of the state machine towards the leader of its queue shard.
    fn submit_input(
        &mut self,
        shard: ShardId,
        input: M::Input,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if let Some(node) = self.shards.remote_host(shard) {
            Hosts::of(self).submit_to_host(node, input, now, outputs);
            return;
        }
        let Some(at) = queue_at(shard, &self.shards.options) else {
            return;
        };
        self.shards.dirty.insert(shard);
        let mut resources = self
            .shards
            .store
            .resources(shard, now, &mut self.shards.emitted[at]);
        self.shards.queues[at].submit_input(input, &mut resources);
    }

    /// Sends opaque bytes to another node's driver. They are dropped if that node is not connected.
    fn post(&mut self, to: NodeId, bytes: Bytes, outputs: &mut Outputs<M::Effect, T>) {
        if self.peers.is_connected(to) {
            let post = PeerMessage::Post { bytes };
            self.shards
                .store
                .mail
                .send(to, ShardId::LOCAL_DEFINITIONS, &post);
            self.peers.note_sent_post(to);
        } else {
            outputs.lost_posts = outputs.lost_posts.saturating_add(1);
        }
    }
}
