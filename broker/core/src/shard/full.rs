//! Full queues that refuse what is published, where `overflow` says so: the leader refuses the
//! message's batch before it is in the log.
//!
//! Always holds: never are more messages ready than the limit, but for what other messages'
//! batches, dead letters and returned messages bring, and what comes for consumers that have gone
//! or stopped reading since it was let in.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use warren_cluster_core::broken;
use warren_cluster_core::ids::{Index, Instant};
use warren_cluster_core::machine::Context;

use crate::definitions::Overflow;
use crate::ids::QueueId;
use crate::message;
use crate::shard::delivery::{Delivery, Length, Limits};

use super::Shard;
use super::command::{self, Command};
use super::effect::Effect;
use super::reader::Reader;

/// Bytes of refused messages that are proposed while the log has not taken them, and a message
/// more.
const PROPOSED_BYTES: usize = 512 * 1024;
/// Bytes of refused messages that wait for that, at most.
const TURNED_AWAY_BYTES: usize = 32 << 20;
/// A log that takes nothing is tried again after this.
const AGAIN_MILLIS: u64 = 10;

/// Messages that full queues have refused, and that are to become dead letters.
#[derive(Debug, Default)]
pub(super) struct TurnedAway {
    waiting: VecDeque<(QueueId, Bytes)>,
    bytes: usize,
    /// Nothing of it goes into the log before this.
    again: Option<Instant>,
}

impl TurnedAway {
    fn push(&mut self, queue: QueueId, message: &[u8]) {
        self.bytes += message.len();
        let message = Bytes::copy_from_slice(message);
        self.waiting.push_back((queue, message));
    }

    fn pop(&mut self) -> Option<(QueueId, Bytes)> {
        let (queue, message) = self.waiting.pop_front()?;
        self.bytes -= message.len();
        Some((queue, message))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// When some of it may go into the log.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        (!self.is_empty()).then(|| self.again.unwrap_or(now))
    }
}

/// Messages that were let in and are not applied yet.
#[derive(Debug, Default)]
pub(super) struct LetIn {
    entries: VecDeque<(Index, QueueId)>,
    /// Bytes that were let in for each queue: before the first of its messages, and with each.
    sums: BTreeMap<QueueId, VecDeque<u64>>,
}

impl LetIn {
    fn add(&mut self, at: Index, queue: QueueId, bytes: u64) {
        self.entries.push_back((at, queue));
        let sums = self.sums.entry(queue);
        let sums = sums.or_insert_with(|| VecDeque::from([0]));
        let before = sums.back().copied().unwrap_or_default();
        sums.push_back(before + bytes);
    }

    /// Entries up to this one are applied.
    fn forget(&mut self, applied: Index) {
        while let Some((_, queue)) = self.entries.pop_front_if(|(at, _)| *at <= applied) {
            if let Some(sums) = self.sums.get_mut(&queue) {
                sums.pop_front();
                if sums.len() == 1 {
                    self.sums.remove(&queue);
                }
            }
        }
    }

    /// The queue's messages but for the first ones, as many as are `taken`.
    fn behind(&self, queue: QueueId, taken: u64) -> Length {
        let Some(sums) = self.sums.get(&queue) else {
            return Length::default();
        };
        let last = sums.len() - 1;
        let taken = usize::try_from(taken).map_or(last, |taken| taken.min(last));
        Length {
            messages: (last - taken) as u64,
            bytes: sums[last] - sums[taken],
        }
    }
}

/// The message that a batch brings, where it is for one queue.
fn only_message(payload: &[u8]) -> Option<(QueueId, &[u8])> {
    let command = command::decode(&mut Reader::new("batch", payload));
    let Ok(Command::Enqueue {
        queues,
        letter: None,
        message,
        ..
    }) = command
    else {
        return None;
    };
    let mut queues = queues.iter();
    let queue = queues.next().filter(|_| queues.next().is_none())?;
    Some((queue, message))
}

impl Shard {
    /// What was refused goes into the log as dead letters, a bounded piece at a time.
    pub(super) fn propose_turned_away(&mut self, context: &mut Context<'_, Effect>) {
        let turned_away = &mut self.leader.turned_away;
        while context.proposals.len() < PROPOSED_BYTES
            && let Some((queue, message)) = turned_away.pop()
        {
            let write = |out: &mut _| command::encode_turn_away(out, queue, &message);
            context.proposals.push(write);
            context.urgent = true;
        }
        let is_stuck = context.proposals.len() >= PROPOSED_BYTES;
        turned_away.again = is_stuck.then(|| context.now.mono.plus_millis(AGAIN_MILLIS));
    }

    /// Whether a batch is taken in as the entry `at`. Only one that has a single message for a
    /// single queue may be refused: sessions see to it that such queues get no others.
    pub(super) fn has_room(
        &mut self,
        commands: u32,
        payload: &[u8],
        at: Index,
        applied: Index,
    ) -> bool {
        if commands != 1 || !self.slots.some_refuse() {
            return true;
        }
        let Some((queue, message)) = only_message(payload) else {
            return true;
        };
        let Some(slot) = self.slots.get_mut(queue) else {
            return true;
        };
        let options = slot.queue.options.as_ref();
        let limits = options
            .filter(|options| options.overflow != Overflow::DropHead)
            .and_then(|options| Limits::of(options));
        let Some(limits) = limits else {
            return true;
        };
        let let_in = &mut self.leader.let_in;
        let_in.forget(applied);
        let on_their_way = let_in.behind(queue, 0);
        let bytes = (message.len() as u64).saturating_sub(u64::from(message::head_len(message)));
        let ready = if self.leader.leads {
            let delivery = Delivery::of(&mut slot.delivery, &slot.queue);
            if limits.count_bytes() && !delivery.is_sorted(&slot.queue) {
                return true;
            }
            let coming = (on_their_way.messages, message.len());
            let (ready, taken) = delivery.length_once_served(&slot.queue, limits, coming);
            &mut ready.and(let_in.behind(queue, taken))
        } else {
            // A new leader does not know yet all that is out with consumers.
            let barrier = self.leader.barrier.as_mut();
            let ready = barrier.and_then(|barrier| barrier.ready(&slot.queue, on_their_way));
            let Some(ready) = ready else {
                let_in.add(at, queue, bytes);
                return true;
            };
            ready
        };
        let length = ready.and(Length { messages: 1, bytes });
        let dead = slot.queue.counted_dead();
        let dead = Length {
            messages: dead.0,
            bytes: dead.1,
        };
        if limits.are_exceeded_by(length.and(dead)) {
            let options = slot.queue.options.as_ref();
            let dies = options.is_some_and(|it| it.overflow == Overflow::RejectPublishDeadLetter);
            if dies && slot.queue.has_letters() {
                let turned_away = &mut self.leader.turned_away;
                if !self.leader.leads || turned_away.bytes >= TURNED_AWAY_BYTES {
                    // It would have to wait in memory for too long.
                    return true;
                }
                turned_away.push(queue, message);
                return broken!("turned_away_stays");
            }
            return false;
        }
        *ready = length;
        let_in.add(at, queue, bytes);
        true
    }
}
