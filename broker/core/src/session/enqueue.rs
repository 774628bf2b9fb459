//! Writes a routed message into the batches of its queues.

use super::channel::{Channel, Mode};
use super::common::{Common, Turn};
use super::routing::{self};
use crate::definitions::HOLDING_QUEUE;
use crate::definitions::LOSSLESS_SINCE;
use crate::dispatch::dead_letters;
use crate::dispatch::publish::ConfirmRun;
use crate::ids::QueueId;
use crate::message::{self, MessageParts};
use crate::shard::command::{WhenFull, encode_enqueue, encode_when_full};
use crate::topology::{Destination, PublishRules};
use smallvec::SmallVec;
use warren_cluster_core::broken;
use warren_protocol::{FieldValue, Properties};

/// Most messages have no more queues.
const FEW_QUEUES: usize = 4;

/// The queues of a message.
#[derive(Clone, Copy)]
struct Receivers<'a> {
    /// Those that share batches.
    shared: &'a [Destination],
    /// Those that share none.
    alone: &'a [Destination],
    /// Where it waits for others, with what properties.
    held: Option<(&'a [u8], Destination)>,
}

impl Channel {
    /// Hands a message to the batches of its queues, of which there is one at least.
    #[inline]
    pub(super) fn enqueue(
        &mut self,
        parts: &MessageParts<'_>,
        found: &[Destination],
        queues: &mut Vec<QueueId>,
        seq: Option<u64>,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) {
        self.count_publish(parts.exchange, parts.body, found.len());
        if !common.publisher.is_open() {
            // A queue may take a value again whose message was acknowledged just before.
            common.settles.flush(turn.work);
        }
        if turn.vhost.is_some_and(|vhost| !vhost.may_refuse()) {
            let receivers = Receivers {
                shared: found,
                alone: &[],
                held: None,
            };
            self.enqueue_all(parts, receivers, queues, seq, common, turn);
        } else {
            self.enqueue_apart(parts, found, queues, seq, common, turn);
        }
    }

    /// The same where queues may refuse the message, and each of them gets it in a batch of its
    /// own, or hold it, and it waits elsewhere.
    #[inline(never)]
    fn enqueue_apart(
        &mut self,
        parts: &MessageParts<'_>,
        found: &[Destination],
        queues: &mut Vec<QueueId>,
        seq: Option<u64>,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) {
        let topology = turn.env.topology;
        let vhost = topology.vhost(common.vhost_name());
        if vhost.is_some_and(|vhost| vhost.is_traced()) {
            common.trace_publish(self.number, parts, found, turn);
        }
        let properties = Properties::from_raw(parts.properties);
        let in_headers = vhost.filter(|_| properties.headers().is_some());
        let waiting = in_headers.and_then(|vhost| vhost.queue(HOLDING_QUEUE));
        let headers = properties.headers().filter(|_| waiting.is_some());
        let mut others = SmallVec::<[Destination; FEW_QUEUES]>::new();
        let (mut alone, mut waiting_for, mut until) = (Vec::new(), Vec::new(), 0);
        for to in found {
            let queue = topology.queue(to.queue);
            let intake = vhost
                .zip(queue)
                .map_or_else(PublishRules::default, |(vhost, queue)| {
                    vhost.intake(queue, headers)
                });
            if let Some(limit) = intake.slows_at {
                common.pass(to, limit, turn);
            }
            match queue.zip(intake.held_until) {
                Some((queue, time)) => {
                    if broken!("held_goes_on") {
                        others.push(*to);
                    }
                    waiting_for.push(FieldValue::LongStr(queue.name.to_vec()));
                    until = time.max(until);
                }
                None if intake.refuses => alone.push(*to),
                None => others.push(*to),
            }
        }
        let is_held = !waiting_for.is_empty();
        let held = is_held.then(|| dead_letters::held_for(properties, waiting_for, until));
        let held = held
            .as_deref()
            .zip(waiting.map(|queue| queue.destination()));
        let receivers = Receivers {
            shared: &others,
            alone: &alone,
            held,
        };
        self.enqueue_all(parts, receivers, queues, seq, common, turn);
    }

    #[inline(always)]
    fn enqueue_all(
        &mut self,
        parts: &MessageParts<'_>,
        receivers: Receivers<'_>,
        queues: &mut Vec<QueueId>,
        seq: Option<u64>,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) {
        let Receivers {
            shared: found,
            alone,
            held,
        } = receivers;
        // Checked when it came, and not rewritten since.
        let ttl = message::ttl(Properties::from_raw(parts.properties));
        let apart = alone.len() + usize::from(held.is_some());
        let batches = routing::shards(found) + apart as u32;
        if batches > 1
            && let Mode::Confirm(confirms) = &mut self.mode
            && let Some(seq) = seq
        {
            confirms.spread(seq, batches);
        }
        let run = seq.map(|first| ConfirmRun {
            channel: self.number,
            incarnation: self.incarnation,
            first,
            count: 1,
            spread: batches > 1,
        });
        routing::each_shard(found, queues, |shard, queues| {
            let number = common.publisher.push(shard, run, turn.work, |out| {
                encode_enqueue(out, queues, ttl, parts);
            });
            self.batches_end = self.batches_end.max(number + 1);
        });
        for to in alone {
            self.enqueue_alone(parts, to, run, common, turn);
        }
        if common.is_sample(parts.body.len()) {
            let all = found.iter().chain(alone).copied();
            common.sample(all.chain(held.map(|it| it.1)), turn);
        }
        if let Some((properties, to)) = held {
            let parts = MessageParts {
                properties,
                ..*parts
            };
            let write = |out: &mut _| encode_enqueue(out, &[to.queue], None, &parts);
            let number = common.publisher.push(to.shard, run, turn.work, write);
            self.batches_end = self.batches_end.max(number + 1);
        }
    }

    /// Gives a message its own batch, for a queue that may refuse it.
    fn enqueue_alone(
        &mut self,
        parts: &MessageParts<'_>,
        to: &Destination,
        run: Option<ConfirmRun>,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) {
        let is_legacy = turn.env.topology.cluster_version() < LOSSLESS_SINCE;
        let when_full = if run.is_some() || is_legacy {
            WhenFull::Refuse
        } else {
            WhenFull::Discard
        };
        let ttl = message::ttl(Properties::from_raw(parts.properties));
        let write = |out: &mut _| encode_enqueue(out, &[to.queue], ttl, parts);
        let write = |out: &mut _| encode_when_full(out, when_full, write);
        let end = common.publisher.push_alone(to.shard, run, turn.work, write) + 1;
        self.batches_end = self.batches_end.max(end);
        if is_legacy {
            common.legacy_batches_end = end;
        }
    }
}
