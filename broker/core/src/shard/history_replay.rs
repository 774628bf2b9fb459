//! Replays the stored messages of a recent-history exchange to a new binding.
//!
//! Invariants:
//! - Each replay has one batch in flight, and a body is read only when its batch is built.
//! - The history's length limit drops no message that a replay has yet to send.
//! - Binds of the same binding share one replay.

use std::collections::{BTreeMap, VecDeque};

use warren_cluster_core::broken;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::machine::Context;
use warren_cluster_core::rows::Version;

use crate::discards::Discard;
use crate::ids::{QueueId, SessionId, Token};

use super::dead_letter::BatchNumbers;
use super::effect::{Effect, Reply};
use super::input::{Input, Recipient};
use super::slots::Slots;
use super::stats::ShardCounters;

/// The maximum size of a batch. A single message may be larger.
const BATCH_BYTES: usize = 512 << 10;
/// The number of finished replays that a leader remembers. A forgotten one can be repeated.
const FINISHED_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct HistoryReplays {
    running: Vec<HistoryReplay>,
    /// The bindings of the latest finished replays.
    finished: VecDeque<Version>,
}

/// For each batch number of copies, its parts without an outcome and its number of messages.
#[derive(Debug, Default)]
pub(super) struct CopiesInFlight(BTreeMap<u32, (u32, u32)>);

impl CopiesInFlight {
    /// Combines the outcomes of a batch's parts into one, and returns all other inputs unchanged.
    /// Refused copies are counted and not sent again, because a bind or later messages wait for
    /// them.
    pub(super) fn handle(&mut self, input: Input, counters: &mut ShardCounters) -> Option<Input> {
        match input {
            Input::Copying {
                batch,
                parts,
                messages,
            } => {
                self.0.insert(batch, (parts, messages));
                None
            }
            Input::Forwarded { batch, stored } => {
                let Some((parts, messages)) = self.0.get_mut(&batch) else {
                    return Some(input);
                };
                if !stored {
                    counters.discards[Discard::CopyFailed] += u64::from(*messages);
                }
                *parts -= 1;
                let stored = *parts == 0 && self.0.remove(&batch).is_some();
                stored.then_some(Input::Forwarded { batch, stored })
            }
            _ => Some(input),
        }
    }
}

/// The sending shard, and the numbers of its batches.
type Sender<'a> = (ShardId, &'a mut BatchNumbers);

#[derive(Debug)]
struct HistoryReplay {
    queue: QueueId,
    to: Recipient,
    requester: (SessionId, Token),
    /// The later binds that wait for the same replay, of which each channel has at most one.
    repeats: Vec<(SessionId, Token)>,
    /// The ids of the next and the last message to send.
    next: u64,
    last: u64,
    /// The number of the batch in flight.
    batch: Option<u32>,
}

impl HistoryReplays {
    pub(super) fn start(&mut self, input: Input, slots: &Slots, context: &mut Context<'_, Effect>) {
        let Input::Recall {
            queue,
            to,
            requester,
            token,
        } = input
        else {
            return;
        };
        let requester = (requester, token);
        let slot = slots.get(queue).filter(|slot| !slot.queue.closed);
        let Some(slot) = slot else {
            return respond(requester, Reply::NoQueue, context);
        };
        if let Some(binding) = to.binding {
            if self.finished.contains(&binding) {
                return respond(requester, Reply::Recalled, context);
            }
            let mut running = self.running.iter_mut();
            if let Some(replay) = running.find(|it| it.to.binding == to.binding) {
                return replay.repeats.push(requester);
            }
        }
        // The replay skips the messages beyond the length limit, which the queue may not have
        // dropped yet.
        let length = slot.queue.options.as_ref().and_then(|it| it.max_length);
        let messages = &slot.queue.messages;
        let excess = length.map_or(0, |length| messages.len().saturating_sub(length));
        let first = messages.range(0..=u64::MAX).nth(excess as usize);
        self.running.push(HistoryReplay {
            queue,
            to,
            requester,
            repeats: Vec::new(),
            next: first.map_or(0, |(id, _)| id),
            last: slot.queue.next - 1,
            batch: None,
        });
    }

    /// Lets the replay continue whose batch has an outcome.
    pub(super) fn end_batch(&mut self, batch: u32) {
        let mut replays = self.running.iter_mut();
        if let Some(replay) = replays.find(|replay| replay.batch == Some(batch)) {
            replay.batch = None;
        }
    }

    /// The id of the oldest message of this queue that a replay has yet to send.
    pub(super) fn first_unsent(&self, queue: QueueId) -> Option<u64> {
        let replays = self.running.iter();
        let unfinished = replays.filter(|it| it.queue == queue && it.next <= it.last);
        unfinished.map(|it| it.next).min()
    }

    /// Sends the next batch of each replay, and responds to those that are complete. Returns the
    /// queues that may now drop more messages.
    #[inline]
    pub(super) fn step(
        &mut self,
        (shard, numbers): Sender<'_>,
        slots: &Slots,
        context: &mut Context<'_, Effect>,
    ) -> Vec<QueueId> {
        let mut advanced = Vec::new();
        for mut replay in std::mem::take(&mut self.running) {
            let next = replay.next;
            let continues =
                replay.batch.is_some() || replay.send_next((shard, &mut *numbers), slots, context);
            if replay.next > next || !continues {
                advanced.push(replay.queue);
            }
            if continues && !broken!("history_replay_not_awaited") {
                self.running.push(replay);
                continue;
            }
            for requester in [replay.requester].into_iter().chain(replay.repeats) {
                respond(requester, Reply::Recalled, context);
            }
            self.finished.extend(replay.to.binding);
            if self.finished.len() > FINISHED_MAX {
                self.finished.pop_front();
            }
        }
        advanced
    }
}

fn respond((requester, token): (SessionId, Token), reply: Reply, cx: &mut Context<'_, Effect>) {
    cx.effects.push(Effect::Reply {
        requester,
        token,
        reply,
    });
}

impl HistoryReplay {
    /// Sends the replay's next batch. Returns false if all messages have been sent.
    fn send_next(
        &mut self,
        (from, numbers): Sender<'_>,
        slots: &Slots,
        context: &mut Context<'_, Effect>,
    ) -> bool {
        let Some(slot) = slots.get(self.queue) else {
            return false;
        };
        let (mut messages, mut bytes) = (Vec::new(), 0);
        for (id, message) in slot.queue.messages.range(self.next..=self.last) {
            let (place, len) = (message.place, message.len);
            if !messages.is_empty() && bytes + len as usize > BATCH_BYTES {
                break;
            }
            match context.bodies.get(place, len) {
                Some(body) => messages.push(body),
                None if context.bodies.want(self.queue.0, id, place, len) => {
                    if messages.is_empty() {
                        return true;
                    }
                    break;
                }
                // The message is corrupt on all nodes.
                None => {}
            }
            bytes += len as usize;
            self.next = id + 1;
        }
        if messages.is_empty() {
            return false;
        }
        let batch = numbers.issue();
        self.batch = Some(batch);
        context.effects.push(Effect::Copies {
            from,
            batch,
            queue: self.queue,
            to: Box::new((self.to.clone(), self.requester.0)),
            messages,
        });
        true
    }
}
