//! Replays the stored messages of a recent-history exchange to a new binding.
//!
//! Invariants:
//! - Each replay has one batch in flight, and a body is read only when its batch is built.
//! - The history's length limit drops no message that a replay has yet to send.

use warren_cluster_core::broken;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::machine::Context;

use crate::discards::Discard;
use crate::ids::{QueueId, SessionId, Token};

use super::dead_letter::BatchNumbers;
use super::effect::{Effect, Reply};
use super::input::{Input, Recipient};
use super::slots::Slots;
use super::stats::ShardCounters;

/// The maximum size of a batch. A single message may be larger.
const BATCH_BYTES: usize = 512 << 10;

/// The replays in progress.
#[derive(Debug, Default)]
pub(super) struct HistoryReplays(Vec<HistoryReplay>);

/// The sending shard, and the numbers of its batches.
type Sender<'a> = (ShardId, &'a mut BatchNumbers);

#[derive(Debug)]
struct HistoryReplay {
    queue: QueueId,
    to: Recipient,
    requester: (SessionId, Token),
    /// The ids of the next and the last message to send.
    next: u64,
    last: u64,
    /// The number of the batch in flight.
    batch: Option<u32>,
    /// The number of messages in that batch.
    sent: u64,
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
        let slot = slots.get(queue).filter(|slot| !slot.queue.closed);
        let Some(slot) = slot else {
            context.effects.push(Effect::Reply {
                requester,
                token,
                reply: Reply::NoQueue,
            });
            return;
        };
        // The replay skips the messages beyond the length limit, which the queue may not have
        // dropped yet.
        let length = slot.queue.options.as_ref().and_then(|it| it.max_length);
        let messages = &slot.queue.messages;
        let excess = length.map_or(0, |length| messages.len().saturating_sub(length));
        let first = messages.range(0..=u64::MAX).nth(excess as usize);
        self.0.push(HistoryReplay {
            queue,
            to,
            requester: (requester, token),
            next: first.map_or(0, |(id, _)| id),
            last: slot.queue.next - 1,
            batch: None,
            sent: 0,
        });
    }

    /// Handles the outcome of a batch of copies. Refused copies are not sent again, because a bind
    /// waits for them.
    pub(super) fn end_batch(&mut self, batch: u32, stored: bool, counters: &mut ShardCounters) {
        let mut replays = self.0.iter_mut();
        if let Some(replay) = replays.find(|replay| replay.batch == Some(batch)) {
            replay.batch = None;
            if !stored {
                counters.discards[Discard::CopyFailed] += replay.sent;
            }
        }
    }

    /// The id of the oldest message of this queue that a replay has yet to send.
    pub(super) fn first_unsent(&self, queue: QueueId) -> Option<u64> {
        let replays = self.0.iter();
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
        for mut replay in std::mem::take(&mut self.0) {
            let next = replay.next;
            let continues =
                replay.batch.is_some() || replay.send_next((shard, &mut *numbers), slots, context);
            if replay.next > next || !continues {
                advanced.push(replay.queue);
            }
            if continues && !broken!("history_replay_not_awaited") {
                self.0.push(replay);
                continue;
            }
            let (requester, token) = replay.requester;
            context.effects.push(Effect::Reply {
                requester,
                token,
                reply: Reply::Recalled,
            });
        }
        advanced
    }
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
        self.sent = messages.len() as u64;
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
