//! The replicated state machine that holds the queues of one shard.
//!
//! Invariants:
//! - `apply`, and the code in `queue` that it calls, are pure functions of state and command.
//! - Leader-only state is in `leader` and in each slot's `delivery`. It is never checkpointed.
//! - A replica makes proposals only while it is the leader. A follower's only effects are the
//!   answers to stream reads.
//!
//! # Structure
//!
//! - Interface: `command` (logged), `input` (to the leader) and `effect` (from the leader). `wire`
//!   encodes inputs and effects for other nodes.
//! - Replicated state: `apply`, `queue/`, `slots`, `deleted_queues` and `checkpoint`.
//! - Leader-only state: `leader`, `delivery/`, `backlog` and `timers`.
//! - Failover: `client` builds each node's claim, and `claims` collects them on the new leader.
//! - Tests: `tests/`, the reference `model`, and their harness `rig`.
//!
//! # Features
//!
//! - Acknowledgements and requeueing: `delivery/settling.rs`, `delivery/requeued.rs`
//! - Backups and restores of messages: `backup/`
//! - Browsing and discarding messages: `browse.rs`
//! - Consumer timeout: `delivery/consumer_timeout.rs`
//! - Corrupt message bodies: `delivery/quarantine.rs`
//! - Dead-lettering and delayed messages: `dead_letter/`
//! - Deduplication: `queue/deduplication.rs`
//! - Delayed retry and its backoff: `delivery/delayed_retry.rs`
//! - Length limits: `delivery/max_length.rs`. `reject-publish` is in `overflow.rs`, and `drop-head`
//!   is in `delivery/eviction.rs`.
//! - Message priorities: `delivery/priorities.rs`
//! - Message TTL and queue expiry: `timers.rs`, `delivery/eviction.rs`
//! - MQTT sessions, wills and retained messages: `mqtt/`
//! - Ordered groups and fair queues: `delivery/groups/`, `queue/group_keys.rs`, `group_report.rs`
//! - Policy changes: `configure.rs`
//! - Prefetch and consumer priorities: `delivery/holders.rs`
//! - Purge and delete: `delivery/purge_and_close.rs`
//! - Recent-history exchange: `history_replay.rs`
//! - Single active consumer: `delivery/single_active_consumer.rs`
//! - Statistics: `stats.rs`
//! - Streams: `stream/`

mod annotate;
mod apply;
mod backlog;
pub mod backup;
mod browse;
mod checkpoint;
mod claims;
pub mod client;
pub mod command;
mod compact;
mod configure;
mod dead_letter;
mod deleted_queues;
mod delivery;
pub mod effect;
pub mod group_report;
mod history_replay;
pub mod input;
mod leader;
mod memory_alarm;
#[cfg(test)]
mod model;
pub mod mqtt;
mod overflow;
pub(crate) mod queue;
#[cfg(test)]
pub(crate) mod rig;
mod slots;
pub mod stats;
pub mod stored;
pub mod stream;
#[cfg(test)]
mod tests;
mod timers;
pub mod wire;

use std::ops::RangeInclusive;

use bytes::Bytes;
use warren_cluster_core::age::Age;
use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::{BodyLocation, Index, Instant, NodeId, ShardId, Term};
use warren_cluster_core::machine::{
    Admission, ApplyMeta, Bodies, CheckpointWriter, Context, Copies, LiveRef, Machine, Malformed,
    RoundTrips,
};

use crate::definitions::{Overflow, QueueOptions};
use crate::ids::QueueId;
use crate::shard::client::QueueClient;
use crate::topology::STREAMED_KINDS;

use checkpoint::CheckpointState;
use dead_letter::BatchNumbers;
use dead_letter::outbox::Outbox;
use dead_letter::pending::Urgency;
use deleted_queues::DeletedQueues;
use effect::Effect;
use input::Input;
use leader::Leader;
use leader::retired::RetiredDeliveries;
use slots::Slots;
use stats::Counters;

/// The fixed settings of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardOptions {
    pub shard: ShardId,
    /// Whether commands go through a log, from which the shard can be restored. The leader of an
    /// unlogged shard changes queues immediately, and needs no reservations.
    pub logged: bool,
    /// The ids of a new queue's messages begin after this one ([`Age::messages`]).
    pub skipped_ids: u64,
}

impl ShardOptions {
    #[must_use]
    pub fn of(shard: ShardId) -> Self {
        Self::aged(shard, Age::default())
    }

    #[must_use]
    pub fn aged(shard: ShardId, age: Age) -> Self {
        Self {
            shard,
            logged: !shard.is_unlogged(),
            skipped_ids: age.messages,
        }
    }

    /// A stream's ids are not skipped, because clients see them as offsets.
    fn skipped_ids_of(self, options: Option<&queue::options::Options>) -> u64 {
        if options.is_some_and(|it| it.stream.is_some()) {
            0
        } else {
            self.skipped_ids
        }
    }

    /// The number of messages that the queue has ever had.
    fn published(self, queue: &queue::Queue) -> u64 {
        let last = queue.next - 1;
        last.checked_sub(self.skipped_ids).unwrap_or(last)
    }
}

/// The queues of one shard.
#[derive(Debug)]
pub struct Shard {
    options: ShardOptions,

    // Replicated state. Only `apply` changes it, and checkpoints contain it.
    /// The queues. On the leader, a slot also holds the delivery state of its queue.
    slots: Slots,
    deleted_queues: DeletedQueues,
    outbox: Outbox,
    versions: configure::Versions,
    backup: backup::BackupState,
    mqtt: mqtt::MqttIndex,

    // State of this replica, which outlasts a term.
    saving: CheckpointState,
    /// The number of configure commands that this replica has applied.
    reconfigurations: u64,
    counters: Counters,
    batch_numbers: BatchNumbers,
    /// The reads of streams that wait for an answer, if there are any.
    reads: Option<Box<stream::reads::Reads>>,
    retired: RetiredDeliveries,

    leader: Leader,
}

impl Shard {
    /// A shard without queues.
    #[must_use]
    pub fn new(options: ShardOptions) -> Self {
        Self {
            options,
            slots: Slots::default(),
            deleted_queues: DeletedQueues::default(),
            outbox: Outbox::default(),
            versions: configure::Versions::default(),
            backup: backup::BackupState::default(),
            mqtt: mqtt::MqttIndex::default(),
            saving: CheckpointState::default(),
            reconfigurations: 0,
            counters: Counters::default(),
            batch_numbers: BatchNumbers::default(),
            reads: None,
            retired: RetiredDeliveries::default(),
            leader: Leader::default(),
        }
    }

    /// The ids of all queues, including closed ones, in ascending order.
    #[must_use]
    pub fn queues(&self) -> Vec<QueueId> {
        self.slots.ids()
    }

    /// The options of a queue, if the shard has it.
    #[must_use]
    pub fn options_of(&self, queue: QueueId) -> Option<QueueOptions> {
        let options = self.slots.get(queue)?.queue.options.as_deref();
        Some(options.map_or_else(QueueOptions::default, |options| (**options).clone()))
    }

    /// On the leader: a `drop-head` queue that has more messages than its `max-length`.
    #[must_use]
    pub fn too_long(&self) -> Option<QueueId> {
        let is_too_long = |slot: &&slots::Slot| {
            let queue = &slot.queue;
            let options = queue.options.as_ref().filter(|_| !queue.closed);
            let drops = options.filter(|options| options.overflow == Overflow::DropHead);
            let all = queue.messages.len();
            let waiting = slot.delivery.as_ref().map_or(all, |it| it.waiting(queue));
            drops
                .and_then(|it| it.max_length)
                .is_some_and(|most| waiting > most)
        };
        let mut slots = self.slots.iter();
        slots.find(is_too_long).map(|slot| slot.queue.id)
    }

    /// On the leader: the number of messages that would now be delivered as `redelivered`.
    #[must_use]
    pub fn seen(&self) -> u64 {
        // A closed queue delivers nothing.
        let open = self.slots.iter().filter(|slot| !slot.queue.closed);
        let seen = open.map(|slot| {
            let (from, below) = slot.delivery_marks();
            let below = |band| below.get(&band).map_or(from, |below| from.max(*below));
            let all = slot.queue.messages.range(0..=u64::MAX);
            let seen =
                all.filter(|(id, message)| *id < below(message.band) || message.was_delivered());
            seen.count() as u64
        });
        seen.sum()
    }
}

impl Machine for Shard {
    type Input = Input;
    type Effect = Effect;
    type Client = QueueClient;
    const RECONCILES: bool = true;
    const STREAMED_KINDS: &'static [u8] = &STREAMED_KINDS;

    fn blank(&self) -> Self {
        Self {
            batch_numbers: self.batch_numbers,
            counters: self.counters.clone(),
            ..Self::new(self.options)
        }
    }

    fn apply(
        &mut self,
        meta: &ApplyMeta,
        payload: &Bytes,
        context: &mut Context<'_, Effect>,
    ) -> Result<(), Malformed> {
        self.apply_entry(meta, payload, context)
    }

    fn awaits_inputs(&self, commands: u32, payload: &[u8], lacks_inputs: bool) -> bool {
        // Settles that have arrived still wait until the claims are restored.
        self.slots.some_deduplicate_while_queued()
            && (lacks_inputs
                || self.leader.barrier.is_some()
                || !self.leader.late_claims.is_empty())
            && self.depends_on_settle(commands, payload)
    }

    fn admit(&mut self, commands: u32, payload: &[u8], at: Index, applied: Index) -> Admission {
        self.admit_batch(commands, payload, at, applied)
    }

    fn has_bulk_work(&self) -> bool {
        self.leader.forwarding.is_busy()
            || self.leader.backlog.is_busy()
            || self.retired.remaining() > 0
            || !self.leader.late_claims.is_empty()
            || self
                .leader
                .barrier
                .as_ref()
                .is_some_and(|it| it.is_restoring())
    }

    fn consumers(&self) -> u64 {
        self.leader.sessions.len() as u64
    }

    fn round_trips(&self) -> RoundTrips {
        self.leader.round_trips.counted()
    }

    fn copies(payload: &[u8]) -> Vec<Copies> {
        let copies = command::copies::copies_in(payload);
        copies
            .or_else(|| command::copies::gap_in(payload))
            .unwrap_or_default()
    }

    fn gap_notice(keys: &[u64]) -> Option<Batch> {
        Some(command::copies::gap_notice(keys))
    }

    fn is_gap_notice(payload: &[u8]) -> bool {
        command::copies::gap_in(payload).is_some()
    }

    fn has_queues_of(&self, payload: &[u8]) -> bool {
        let exists = |it: &Copies| self.slots.get(QueueId(it.key)).is_some();
        command::copies::copies_in(payload).is_some_and(|it| it.iter().all(exists))
    }

    fn is_consumed_soon(&self, payload: &[u8]) -> bool {
        memory_alarm::is_consumed_soon(&self.slots, payload)
    }

    fn frees_space(payload: &[u8]) -> bool {
        command::is_dead_letter(payload)
    }

    fn inline_bytes(&self) -> u64 {
        self.outbox.bytes() + self.mqtt.checkpoint_bytes()
    }

    fn input(&mut self, input: Input, context: &mut Context<'_, Effect>) {
        self.receive_input(input, context);
    }

    #[inline]
    fn unreconciled(&self, input: &Input) -> Option<u64> {
        match input {
            Input::Create { queue, config } | Input::Configure { queue, config } => {
                (!self.is_configured(*queue, config)).then_some(queue.0)
            }
            _ => None,
        }
    }

    fn reconfigurations(&self) -> u64 {
        self.reconfigurations
    }

    fn read(&mut self, input: Input, context: &mut Context<'_, Effect>) {
        if let Input::Stream(input) = input {
            self.handle_stream_request(*input, true, context);
        }
    }

    fn take_reads(&mut self) -> Vec<Input> {
        self.reads
            .as_mut()
            .map_or_else(Vec::new, |reads| reads.take_local())
    }

    fn has_readers(&mut self) -> bool {
        let upkeep = self.leader.streams.as_mut();
        upkeep.is_some_and(|upkeep| upkeep.has_consumers(&self.slots))
    }

    fn lead(&mut self, nodes: &[NodeId], before: Term, context: &mut Context<'_, Effect>) {
        self.become_leader(nodes, before, context);
    }

    fn resign(&mut self, context: &mut Context<'_, Effect>) {
        self.log_delivery_marks(context);
    }

    fn node_down(&mut self, node: NodeId, context: &mut Context<'_, Effect>) {
        self.declare_down(node, context);
    }

    fn follow(&mut self, _context: &mut Context<'_, Effect>) {
        self.become_follower();
        if let Some(reads) = &mut self.reads {
            reads.follow();
        }
    }

    fn resume(&mut self, key: u64, context: &mut Context<'_, Effect>) {
        if let Some(slot) = self.slots.get_mut(QueueId(key)) {
            self.leader.statistics.resume(&slot.queue, context.bodies);
        }
        self.leader.forwarding.notify();
        self.leader.mqtt.resume(QueueId(key));
        if let Some(reads) = &mut self.reads {
            reads.resume(QueueId(key));
        }
        if let Some(upkeep) = &mut self.leader.streams {
            upkeep.resume();
        }
        if let Some(slot) = self.slots.find(QueueId(key))
            && let Some(delivery) = self
                .slots
                .at_mut(slot)
                .and_then(|slot| slot.delivery.as_mut())
        {
            delivery.resume();
            self.leader.activate(slot, delivery);
        }
    }

    fn flush(&mut self, context: &mut Context<'_, Effect>) {
        self.finish_step(context);
        if self.reads.is_some() || self.leader.streams.is_some() {
            self.flush_streams(context);
        }
        if self.retired.remaining() > 0 && self.retired.free(context.pacing.queues) {
            self.leader.wake = Some(context.now.mono);
        }
    }

    fn has_parked(&self) -> bool {
        self.leader.has_parked()
    }

    fn deadline(&self) -> Option<Instant> {
        self.leader.wake
    }

    fn checkpoint_begin(&mut self, out: &mut dyn CheckpointWriter) {
        let queues = self.slots.len() as u64;
        let small = (&self.deleted_queues, &self.outbox, self.versions);
        self.saving.begin(queues, small, out);
        self.backup.checkpoint_begin(out);
    }

    fn checkpoint_step(&mut self, budget: usize, out: &mut dyn CheckpointWriter) -> bool {
        let epoch = self.saving.epoch();
        !self.backup.checkpoint_step((epoch, budget), out)
            && self.saving.step(&mut self.slots, budget, out)
    }

    fn checkpoint_abort(&mut self) {
        self.saving.abort();
        self.backup.checkpoint_abort();
    }

    fn restore(&mut self, chunk: &[u8]) -> Result<(), Malformed> {
        if let Some(chunk) = chunk.strip_prefix(&checkpoint::BACKUP_CHUNK) {
            return self.backup.read_chunk(chunk);
        }
        let Self {
            saving,
            slots,
            deleted_queues,
            outbox,
            versions,
            ..
        } = self;
        saving.restore(slots, (deleted_queues, outbox, versions), chunk)
    }

    fn restored(&mut self) -> Result<(), Malformed> {
        self.saving.restored(&mut self.slots)?;
        self.backup.check_complete()?;
        for slot in self.slots.iter_mut() {
            slot.queue.restored();
            self.mqtt.restored(&slot.queue);
        }
        Ok(())
    }

    fn retain_all(&self, bodies: &mut dyn Bodies) {
        for slot in self.slots.iter() {
            slot.queue.retain_all(bodies);
        }
        self.backup.retain_all(bodies);
    }

    fn live_ranges(&self) -> Vec<(u64, RangeInclusive<u64>)> {
        self.ranges_with_snapshot()
    }

    fn live(&self, key: u64, ids: RangeInclusive<u64>, out: &mut Vec<LiveRef>) {
        self.live_with_snapshot(QueueId(key), ids, out);
    }

    fn relocate(
        &mut self,
        key: u64,
        id: u64,
        from: BodyLocation,
        to: BodyLocation,
        bodies: &mut dyn Bodies,
    ) {
        self.backup.relocate((QueueId(key), id), (from, to), bodies);
        if let Some(slot) = self.slots.get_mut(QueueId(key)) {
            slot.queue.relocate(id, from, to, bodies);
            let dead = slot.queue.dead().and_then(|dead| dead.messages.get(id));
            if let Some(message) = dead.filter(|_| self.leader.is_here()) {
                let urgency = Urgency::of(&slot.queue);
                let forwarding = &mut self.leader.forwarding;
                forwarding.repaired(urgency, (QueueId(key), id), message.is_routed());
            }
            if let Some(delivery) = &mut slot.delivery {
                delivery.release_quarantined(id..=id);
                let discarded = delivery.regroup_repaired(id, &slot.queue);
                if discarded.is_some() {
                    self.retired.push_groups(discarded);
                    self.leader.timers.index_groups(slot);
                }
            }
        }
    }
}
