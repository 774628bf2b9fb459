//! The replicated machine: the queues of one shard.
//!
//! Invariants:
//! - `apply` and what it calls in `crate::shard::queue` are pure functions of state and command;
//! - what the leader alone holds lives in `leader` and in each slot's `delivery`, and never
//!   finds its way into a checkpoint;
//! - an effect is emitted, and a proposal made, only while this replica leads.

mod apply;
pub mod census;
mod checkpoint;
mod claims;
pub mod client;
pub mod command;
mod configure;
mod dead;
mod delivery;
mod departed;
pub mod effect;
mod forwarding;
mod full;
mod gone;
mod heads;
pub mod input;
mod leader;
mod letters;
mod listing;
#[cfg(test)]
mod model;
pub(crate) mod queue;
pub(crate) mod reader;
mod recall;
#[cfg(test)]
pub(crate) mod rig;
pub(crate) mod runs;
mod slots;
#[cfg(test)]
mod tests;
mod timers;
mod timetable;
mod unplaced;
mod unposted;
pub mod wire;

use std::ops::RangeInclusive;

use bytes::Bytes;
use warren_cluster_core::ids::{Index, Instant, NodeId, Place, ShardId, Term};
use warren_cluster_core::machine::{
    Admission, ApplyMeta, Bodies, CheckpointWriter, Context, LiveRef, Machine, Malformed,
};

use crate::definitions::{Overflow, QueueOptions};
use crate::ids::QueueId;
use crate::shard::client::QueueClient;

use census::ShardTally;
use checkpoint::Saving;
use effect::Effect;
use gone::Gone;
use input::Input;
use leader::Leader;
use letters::Letters;
use slots::Slots;
use unposted::Urgency;

/// What a shard is told when it is made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardOptions {
    pub shard: ShardId,
    /// Its commands go through a log and it may be restored from it. An unlogged shard makes its
    /// leader's changes at once and needs no reservations.
    pub logged: bool,
}

impl ShardOptions {
    /// Those of this shard.
    #[must_use]
    pub fn of(shard: ShardId) -> Self {
        let logged = !shard.is_unlogged();
        Self { shard, logged }
    }
}

/// The queues of one shard.
#[derive(Debug)]
pub struct Shard {
    options: ShardOptions,
    slots: Slots,
    gone: Gone,
    letters: Letters,
    leader: Leader,
    /// Batches of dead letters that this process has sent: none has the number of another.
    batches: u32,
    saving: Saving,
    configured: configure::Configured,
    tally: ShardTally,
}

impl Shard {
    /// A shard without queues.
    #[must_use]
    pub fn new(options: ShardOptions) -> Self {
        Self {
            options,
            slots: Slots::default(),
            gone: Gone::default(),
            letters: Letters::default(),
            batches: 0,
            leader: Leader::default(),
            saving: Saving::default(),
            configured: configure::Configured::default(),
            tally: ShardTally::default(),
        }
    }

    /// The ids of its queues, closed ones included, ascending.
    #[must_use]
    pub fn queues(&self) -> Vec<QueueId> {
        self.slots.ids()
    }

    /// What the queue does by itself, if it is here.
    #[must_use]
    pub fn options_of(&self, queue: QueueId) -> Option<QueueOptions> {
        let options = self.slots.get(queue)?.queue.options.as_deref();
        Some(options.map_or_else(QueueOptions::default, |options| (**options).clone()))
    }

    /// While it is led: a queue that is to let go of what is too much, and has more messages.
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

    /// While it is led: how many messages come marked as redelivered from here on.
    #[must_use]
    pub fn seen(&self) -> u64 {
        // Nothing comes out of a queue that is closed.
        let open = self.slots.iter().filter(|slot| !slot.queue.closed);
        let seen = open.map(|slot| {
            let (from, below) = slot.handed_out();
            let below = |band| below.get(&band).map_or(from, |below| from.max(*below));
            let all = slot.queue.messages.range(0..=u64::MAX);
            let seen = all.filter(|(id, message)| *id < below(message.band));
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

    fn blank(&self) -> Self {
        Self {
            batches: self.batches,
            tally: self.tally,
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

    fn admit(&mut self, commands: u32, payload: &[u8], at: Index, applied: Index) -> Admission {
        self.admit_batch(commands, payload, at, applied)
    }

    fn has_bulk_work(&self) -> bool {
        self.leader.forwarding.is_busy
    }

    fn makes_room(payload: &[u8]) -> bool {
        command::is_letter(payload)
    }

    fn inline_bytes(&self) -> u64 {
        self.letters.bytes()
    }

    fn input(&mut self, input: Input, context: &mut Context<'_, Effect>) {
        self.take_input(input, context);
    }

    fn lead(&mut self, nodes: &[NodeId], before: Term, context: &mut Context<'_, Effect>) {
        self.begin_to_lead(nodes, before, context);
    }

    fn resign(&mut self, context: &mut Context<'_, Effect>) {
        self.tell_successor(context);
    }

    fn node_down(&mut self, node: NodeId, context: &mut Context<'_, Effect>) {
        self.rule_out(node, context);
    }

    fn follow(&mut self, _context: &mut Context<'_, Effect>) {
        self.cease_to_lead();
    }

    fn resume(&mut self, key: u64, context: &mut Context<'_, Effect>) {
        if let Some(slot) = self.slots.get(QueueId(key)) {
            self.leader.heads.resume(&slot.queue, context.bodies);
        }
        self.leader.forwarding.is_due = true;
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
        self.hand_out(context);
    }

    fn has_parked(&self) -> bool {
        self.leader.has_parked()
    }

    fn deadline(&self) -> Option<Instant> {
        self.leader.deadline()
    }

    fn checkpoint_begin(&mut self, out: &mut dyn CheckpointWriter) {
        let queues = self.slots.len() as u64;
        let small = (&self.gone, &self.letters, self.configured);
        self.saving.begin(queues, small, out);
    }

    fn checkpoint_step(&mut self, budget: usize, out: &mut dyn CheckpointWriter) -> bool {
        self.saving.step(&mut self.slots, budget, out)
    }

    fn checkpoint_abort(&mut self) {
        self.saving.abort();
    }

    fn restore(&mut self, chunk: &[u8]) -> Result<(), Malformed> {
        let Self {
            saving,
            slots,
            gone,
            letters,
            configured,
            ..
        } = self;
        saving.restore(slots, (gone, letters, configured), chunk)
    }

    fn restored(&mut self) -> Result<(), Malformed> {
        self.saving.restored(&mut self.slots)?;
        for slot in self.slots.iter_mut() {
            slot.queue.restored();
        }
        Ok(())
    }

    fn retain_all(&self, bodies: &mut dyn Bodies) {
        for slot in self.slots.iter() {
            slot.queue.retain_all(bodies);
        }
    }

    fn live_ranges(&self) -> Vec<(u64, RangeInclusive<u64>)> {
        let ranges = self.slots.iter().flat_map(|slot| slot.queue.live_ranges());
        ranges.collect()
    }

    fn live(&self, key: u64, ids: RangeInclusive<u64>, out: &mut Vec<LiveRef>) {
        if let Some(slot) = self.slots.get(QueueId(key)) {
            slot.queue.live(ids, out);
        }
    }

    fn relocate(&mut self, key: u64, id: u64, from: Place, to: Place, bodies: &mut dyn Bodies) {
        if let Some(slot) = self.slots.get_mut(QueueId(key)) {
            slot.queue.relocate(id, from, to, bodies);
            let dead = slot.queue.dead().and_then(|dead| dead.messages.get(id));
            if let Some(message) = dead.filter(|_| self.leader.is_here()) {
                let urgency = Urgency::of(&slot.queue);
                let forwarding = &mut self.leader.forwarding;
                forwarding.mended(urgency, (QueueId(key), id), message.is_posted());
            }
            if let Some(delivery) = &mut slot.delivery {
                delivery.put_back(id..=id);
            }
        }
    }
}
