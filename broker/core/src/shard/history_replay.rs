//! Replays the stored messages of a recent-history exchange to a new binding.
//!
//! Invariant: each replay has one batch in flight, and a body is read only when its batch is built.

use warren_cluster_core::broken;
use warren_cluster_core::machine::Context;

use crate::discards::Discard;
use crate::ids::{QueueId, SessionId, Token};

use super::Shard;
use super::dead_letter::next_batch;
use super::effect::{Effect, Reply};
use super::input::{Input, Recipient};

/// Bytes of the messages in one batch; one message may be larger.
const BATCH_BYTES: usize = 512 << 10;

/// Somebody who is to get what a queue has.
#[derive(Debug)]
pub(super) struct HistoryReplay {
    queue: QueueId,
    to: Recipient,
    asker: (SessionId, Token),
    /// The first message that is still to go, and the last.
    next: u64,
    last: u64,
    /// The batch on its way.
    batch: Option<u32>,
    /// The number of messages in that batch.
    sent: u64,
}

impl Shard {
    pub(super) fn recall(&mut self, input: Input, context: &mut Context<'_, Effect>) {
        let Input::Recall {
            queue,
            to,
            asker,
            token,
        } = input
        else {
            return;
        };
        let slot = self.slots.get(queue).filter(|slot| !slot.queue.closed);
        let Some(slot) = slot else {
            context.effects.push(Effect::Reply {
                asker,
                token,
                reply: Reply::NoQueue,
            });
            return;
        };
        // What is too much may not have gone yet.
        let length = slot.queue.options.as_ref().and_then(|it| it.max_length);
        let messages = &slot.queue.messages;
        let excess = length.map_or(0, |length| messages.len().saturating_sub(length));
        let first = messages.range(0..=u64::MAX).nth(excess as usize);
        self.leader.recalls.push(HistoryReplay {
            queue,
            to,
            asker: (asker, token),
            next: first.map_or(0, |(id, _)| id),
            last: slot.queue.next - 1,
            batch: None,
            sent: 0,
        });
    }

    /// A batch of copies was stored or refused. Refused copies are not sent again, because a bind
    /// waits for them.
    pub(super) fn recalled(&mut self, batch: u32, stored: bool) {
        let mut recalls = self.leader.recalls.iter_mut();
        if let Some(recall) = recalls.find(|recall| recall.batch == Some(batch)) {
            recall.batch = None;
            if !stored {
                self.tally.discards[Discard::CopyFailed] += recall.sent;
            }
        }
    }

    /// The end of a step: sends what is next of each.
    pub(super) fn send_copies(&mut self, context: &mut Context<'_, Effect>) {
        for mut recall in std::mem::take(&mut self.leader.recalls) {
            let goes_on = recall.batch.is_some() || self.send_next(&mut recall, context);
            if goes_on && !broken!("copies_not_awaited") {
                self.leader.recalls.push(recall);
                continue;
            }
            let (asker, token) = recall.asker;
            context.effects.push(Effect::Reply {
                asker,
                token,
                reply: Reply::Recalled,
            });
        }
    }

    /// False when nothing is left to be sent.
    fn send_next(&mut self, recall: &mut HistoryReplay, context: &mut Context<'_, Effect>) -> bool {
        let Some(slot) = self.slots.get(recall.queue) else {
            return false;
        };
        let (mut messages, mut bytes) = (Vec::new(), 0);
        for (id, message) in slot.queue.messages.range(recall.next..=recall.last) {
            let (place, len) = (message.place, message.len);
            if !messages.is_empty() && bytes + len as usize > BATCH_BYTES {
                break;
            }
            match context.bodies.get(place, len) {
                Some(body) => messages.push(body),
                None if context.bodies.want(recall.queue.0, id, place, len) => {
                    if messages.is_empty() {
                        return true;
                    }
                    break;
                }
                // No node has it as it was.
                None => {}
            }
            bytes += len as usize;
            recall.next = id + 1;
        }
        if messages.is_empty() {
            return false;
        }
        self.batches = next_batch(self.batches);
        recall.batch = Some(self.batches);
        recall.sent = messages.len() as u64;
        context.effects.push(Effect::Copies {
            from: self.options.shard,
            batch: self.batches,
            queue: recall.queue,
            to: Box::new(recall.to.clone()),
            messages,
        });
        true
    }
}
