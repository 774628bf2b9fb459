//! Sends routed dead letters to their targets, and parks messages while a target accepts none.
//!
//! One batch per target is in flight, so dead letters arrive in sequence order even if a batch is
//! refused. A parked message has no route and costs only its reference. It is routed again when the
//! target has accepted most of the earlier dead letters.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use warren_cluster_core::broken;
use warren_cluster_core::ids::Instant;
use warren_cluster_core::machine::Context;

use super::window::{BatchSize, SendWindow};
use super::{CORRUPT_MILLIS, CROWDED_BYTES, Forwarding, Source};
use crate::ids::QueueId;
use crate::shard::command::broadcast::BROADCAST_QUEUES;
use crate::shard::command::{self, Target, WITHDRAW_SINCE, WhenFull};
use crate::shard::dead_letter::outbox::Outbox;
use crate::shard::dead_letter::pending::{Unrouted, Urgency};
use crate::shard::effect::{Effect, OutgoingDeadLetter};

/// The bytes of one batch to every target of a lane, together. A single message may be larger.
/// A target's next batch waits for the sync of the previous one, so this size limits its rate.
const BATCH_BYTES: usize = 2 << 20;
const BATCH_BYTES_MIN: usize = 32 << 10;
const BATCH_LEN_MAX: usize = 2048;
/// A target that has not answered for this long counts as blocked.
const SLOW_MILLIS: u64 = 1000;
/// The dead letters per batch that a recent-history exchange stores. The node may have to copy each
/// of them to many new bindings in one step.
const HISTORY_LETTERS_MAX: usize = 128;
/// The first pause after a target has refused a batch.
const AGAIN_MILLIS: u64 = 5;
/// The longest pause after a target has refused a batch.
const AGAIN_MILLIS_MAX: u64 = 1000;
/// The number of dead letters that the outbox keeps for a blocked target.
const BACKLOG: usize = 1024;
/// Replaces `BACKLOG` while the shard's outbox exceeds `CROWDED_BYTES`.
const CROWDED_BACKLOG: usize = 16;
/// The maximum number of senders per target shard that wait to send their first batch. Every step
/// visits all senders, so the other targets of a broadcast get theirs later.
const NEW_SENDERS_MAX: usize = 64;

/// The sending state for one target.
#[derive(Debug, Default)]
pub(super) struct TargetSender {
    /// Dead letters up to this number have arrived.
    arrived: u64,
    sent: Option<Sent>,
    /// When the target's newest batch was sent.
    served_at: Option<Instant>,
    /// The batch size for a nearly full queue, which takes a batch whole or not at all. A refusal
    /// halves the size and a success doubles it.
    reduced: Option<usize>,
    /// Dead letters up to this number may exceed the queue's limit.
    exceed_upto: u64,
    /// A message of an MQTT store waits for this target, and its other subscribers wait with it.
    blocks_store: bool,
    /// The end of the pause in which nothing is sent to the target.
    again: Option<Instant>,
    refusals: u32,
    /// The pause is for a corrupt body, whose dead letter an older cluster cannot withdraw.
    awaits_repair: bool,
    /// The dead letters of the batch in flight that a recent-history exchange may store.
    for_histories: Vec<OutgoingDeadLetter>,
    pub(super) parked: Unrouted,
    /// Formerly parked messages that are being routed, and those whose route is being logged.
    released: usize,
    pub(super) posting: usize,
}

/// A batch without an outcome.
#[derive(Clone, Copy, Debug)]
struct Sent {
    size: BatchSize,
    upto: u64,
    letters: usize,
    /// When the batch starts to count as slow, or `None` once that time has passed.
    slow_at: Option<Instant>,
}

impl TargetSender {
    fn is_blocked(&self) -> bool {
        let is_slow = self.sent.is_some_and(|it| it.slow_at.is_none());
        is_slow || self.again.is_some() || self.refusals > 0 || self.reduced.is_some()
    }

    fn has_parked(&self) -> bool {
        self.released > 0 || self.parked.has(Urgency::Dead)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.sent.map_or(self.again, |it| it.slow_at)
    }

    /// Ends the pause for a corrupt body. Returns whether there was one.
    pub(super) fn retry_corrupt(&mut self) -> bool {
        std::mem::take(&mut self.awaits_repair) && self.again.take().is_some()
    }
}

fn backlog(letters: &Outbox) -> usize {
    if letters.bytes() < CROWDED_BYTES {
        BACKLOG
    } else {
        CROWDED_BACKLOG
    }
}

/// The number of a dead letter's destinations if it is a broadcast, and otherwise 0.
fn broadcast_queues(queues: &[QueueId]) -> usize {
    match queues.len() > BROADCAST_QUEUES {
        true => queues.len(),
        false => 0,
    }
}

fn size_of_batch(letters: &[OutgoingDeadLetter]) -> BatchSize {
    let mut size = BatchSize::default();
    for letter in letters {
        size.bytes += letter.message.len() + size_of_val(&*letter.queues);
        size.bytes += OutgoingDeadLetter::added_bytes(&letter.head);
        size.broadcast_queues += broadcast_queues(&letter.queues);
    }
    size
}

/// Creates senders for targets that have dead letters, up to [`NEW_SENDERS_MAX`].
fn add_senders(senders: &mut BTreeMap<Target, TargetSender>, letters: &Outbox) {
    for shard in letters.target_shards() {
        let existing = senders.range(Target::all_in(shard));
        let mut new = existing
            .filter(|(_, it)| it.served_at.is_none() && !it.is_blocked())
            .count();
        for target in letters.targets_in(shard) {
            if new >= NEW_SENDERS_MAX && target.limited.is_some() {
                break;
            }
            if let Entry::Vacant(entry) = senders.entry(target) {
                entry.insert(TargetSender::default());
                new += 1;
            }
        }
    }
}

impl Forwarding {
    /// The number of dead letters in the outbox whose targets are not blocked.
    pub(super) fn moving(&self, letters: &Outbox) -> usize {
        let blocked = self.senders.iter().filter(|(_, it)| it.is_blocked());
        letters.len() - blocked.map(|(to, _)| letters.count(*to)).sum::<usize>()
    }

    /// The sender of a target that cannot take more dead letters now, if a message with these
    /// targets must wait (be *parked*) for it.
    pub(super) fn blocking_sender(
        &mut self,
        to: &[(Target, Vec<QueueId>)],
        released_by: Option<Target>,
        letters: &Outbox,
    ) -> Option<&mut TargetSender> {
        // Parking would also delay the message's other targets, so a fanout is parked late.
        let is_spared = to.len() > 1 && letters.bytes() < CROWDED_BYTES / 2;
        let blocks = |target: &Target| {
            self.senders.get(target).is_some_and(|sender| {
                let would_overtake = released_by.is_none() && sender.has_parked();
                let is_full = sender.is_blocked() && letters.count(*target) >= backlog(letters);
                would_overtake || (is_full && !is_spared && released_by != Some(*target))
            })
        };
        let target = to.iter().map(|it| it.0).find(blocks)?;
        self.senders.get_mut(&target)
    }

    /// The target for which the message of an MQTT store must wait. A full queue then takes its
    /// backlog beyond its limit, because the topic's other subscribers would otherwise wait
    /// indefinitely.
    pub(super) fn blocks_store(
        &mut self,
        to: &[(Target, Vec<QueueId>)],
        letters: &Outbox,
    ) -> Option<Target> {
        let mut blocks = None;
        for (target, _) in to.iter().filter(|_| letters.bytes() >= CROWDED_BYTES / 2) {
            if let Some(sender) = self.senders.get_mut(target)
                && sender.is_blocked()
                && letters.count(*target) >= backlog(letters)
            {
                (sender.blocks_store, blocks) = (true, Some(*target));
            }
        }
        blocks
    }

    /// Releases parked messages for routing if their target has few dead letters left.
    pub(super) fn release_parked(&mut self, letters: &Outbox) {
        let (mut released, backlog) = (Vec::new(), backlog(letters));
        for (target, sender) in &mut self.senders {
            if sender.released + sender.posting > 0 || letters.count(*target) >= backlog {
                continue;
            }
            for message in std::iter::from_fn(|| sender.parked.next(Urgency::Dead)).take(backlog) {
                if let Entry::Vacant(entry) = self.released.entry(message) {
                    entry.insert(*target);
                    sender.released += 1;
                    released.push(message);
                }
            }
        }
        for (queue, id) in released.into_iter().rev() {
            self.put_back((Urgency::Dead, queue, id));
        }
    }

    /// Records that a released message no longer waits for its route. Returns the target that had
    /// parked it.
    pub(super) fn end_release(&mut self, queue: QueueId, id: u64) -> Option<Target> {
        let target = self.released.remove(&(queue, id))?;
        self.senders.get_mut(&target)?.released -= 1;
        // The sender may be able to release more now.
        self.route_again = Some(Instant(0));
        Some(target)
    }

    /// Handles the outcome of a batch of dead letters.
    pub(super) fn end_batch(
        &mut self,
        (batch, stored): (u32, bool),
        source: &mut Source<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        if let Some(target) = &self.in_flight.remove(&batch)
            && let Some(sender) = self.senders.get_mut(target)
            && let Some(sent) = sender.sent.take()
        {
            let letters = std::mem::take(&mut sender.for_histories);
            if stored && !letters.is_empty() {
                // The batch stays in flight, so that the next leader repeats the copies too.
                let (from, batch) = (source.shard, source.batch_numbers.issue());
                self.in_flight.insert(batch, *target);
                sender.sent = Some(sent);
                context.effects.push(Effect::StoredInHistory {
                    from,
                    batch,
                    letters,
                });
            } else if stored {
                (sender.arrived, sender.refusals) = (sent.upto, 0);
                sender.reduced = sender
                    .reduced
                    .map(|it| 2 * it)
                    .filter(|it| *it < BATCH_LEN_MAX);
                context
                    .proposals
                    .push(|out| command::encode_arrived(out, *target, sent.upto));
                // The command is urgent if messages are waiting, because the window opens only when
                // it is applied.
                context.urgent |= self.unrouted.has_any() || sender.has_parked();
            } else if target.limited.is_some() && sent.letters > 1 {
                sender.reduced = Some(sent.letters / 2);
            } else {
                sender.reduced = target.limited.map(|_| 1);
                let pause = (AGAIN_MILLIS << sender.refusals.min(10)).min(AGAIN_MILLIS_MAX);
                sender.refusals = sender.refusals.saturating_add(1);
                sender.again = Some(context.now.mono.plus_millis(pause));
            }
        }
    }

    /// Sends a batch to each target that has dead letters and none in flight, within the window.
    pub(super) fn send_dead_letters(
        &mut self,
        source: &mut Source<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        let now = context.now.mono;
        let mut senders = std::mem::take(&mut self.senders);
        senders.retain(|to, it| {
            source.outbox.count(*to) + it.posting > 0 || it.sent.is_some() || it.has_parked()
        });
        add_senders(&mut senders, source.outbox);
        let shares = senders
            .values()
            .filter(|it| !it.is_blocked())
            .count()
            .max(1)
            * context.busy_shards;
        let mut window = SendWindow::default();
        for (target, sender) in &mut senders {
            sender.again.take_if(|at| *at <= now);
            if let Some(sent) = &mut sender.sent {
                sent.slow_at.take_if(|at| *at <= now);
                window.add(target.shard, sent.size, sent.slow_at.is_none());
            }
        }
        let bytes = BATCH_BYTES / shares;
        // Targets take turns, so that the retries for full queues cannot keep the window closed.
        let mut ready = Vec::from_iter(senders.iter_mut().filter(|(to, it)| {
            it.sent.is_none() && it.again.is_none() && window.is_open(to.shard)
        }));
        ready.sort_by_key(|(_, it)| it.served_at);
        for (target, sender) in ready {
            if window.is_open(target.shard) {
                // A full disk's reserve may have space only for a smaller batch.
                let limit = BatchSize {
                    bytes: BATCH_BYTES_MIN.max(bytes >> sender.refusals.min(10)),
                    broadcast_queues: window.broadcast_queues(context.busy_shards),
                };
                self.send_batch(*target, sender, limit, source, context);
                if let Some(sent) = sender.sent {
                    window.add(target.shard, sent.size, false);
                }
            }
        }
        self.senders = senders;
    }

    fn send_batch(
        &mut self,
        to: Target,
        sender: &mut TargetSender,
        limit: BatchSize,
        source: &mut Source<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        if to.limited.is_some() && sender.refusals > 0 {
            let newest = source.outbox.for_target(to, 0).next_back();
            sender.exceed_upto = match newest.filter(|_| std::mem::take(&mut sender.blocks_store)) {
                Some((number, _)) => number,
                None => self.last_of_deleted_queue(to, source),
            };
        }
        let when_full = match to.limited {
            None => WhenFull::Refuse,
            Some(_) if sender.arrived < sender.exceed_upto => WhenFull::Exceed,
            Some(_) => WhenFull::Wait,
        };
        let (letters, upto) = Self::read_batch(to, sender, limit, source, context);
        if upto > 0 && (letters.is_empty() || broken!("dead_letter_released_early")) {
            sender.arrived = upto;
            context
                .proposals
                .push(|out| command::encode_arrived(out, to, upto));
        }
        if letters.is_empty() {
            return;
        }
        let batch = source.batch_numbers.issue();
        self.in_flight.insert(batch, to);
        sender.served_at = Some(context.now.mono);
        sender.sent = Some(Sent {
            size: size_of_batch(&letters),
            upto,
            letters: letters.len(),
            slow_at: Some(context.now.mono.plus_millis(SLOW_MILLIS)),
        });
        context.effects.push(Effect::DeadLetters {
            from: source.shard,
            to: to.shard,
            batch,
            again: sender.refusals > 0,
            when_full,
            letters,
        });
    }

    /// The number of the last dead letter whose source queue is being deleted, or 0.
    fn last_of_deleted_queue(&self, to: Target, source: &Source<'_>) -> u64 {
        let mut checked = None;
        let mut letters = source.outbox.for_target(to, 0).rev();
        let last = letters.find(|(_, letter)| {
            let queue = letter.queue;
            checked.replace(queue) != Some(queue)
                && (self.deleting.contains(&queue)
                    || source.slots.get(queue).is_none_or(|it| it.queue.closed))
        });
        last.map_or(0, |(number, _)| number)
    }

    /// Returns the next dead letters whose bodies are in memory, and the last number that they
    /// cover.
    fn read_batch(
        to: Target,
        sender: &mut TargetSender,
        mut limit: BatchSize,
        source: &mut Source<'_>,
        context: &mut Context<'_, Effect>,
    ) -> (Vec<OutgoingDeadLetter>, u64) {
        let (mut letters, mut upto) = (Vec::new(), 0);
        let next = source.outbox.for_target(to, sender.arrived);
        for (number, letter) in next.take(sender.reduced.unwrap_or(BATCH_LEN_MAX)) {
            if upto > 0 && upto == sender.exceed_upto {
                break;
            }
            let (queue, id) = (letter.queue, letter.message.0);
            let slot = source.slots.get(queue);
            let message = slot.and_then(|slot| slot.queue.dead()?.messages.get(id));
            let Some((slot, message)) = slot.zip(message) else {
                upto = number;
                continue;
            };
            let (place, len) = (message.place, message.len);
            let size = len as usize + OutgoingDeadLetter::added_bytes(&letter.head);
            let queues = broadcast_queues(&letter.to);
            if (!letters.is_empty() && size > limit.bytes)
                || (queues > 0 && limit.broadcast_queues == 0)
            {
                break;
            }
            let Some(message) = context.bodies.peek(place, len) else {
                if !context.bodies.want(queue.0, id, place, len) && upto == 0 {
                    Self::withdraw_corrupt(to, sender, source, context);
                }
                break;
            };
            limit.bytes = limit.bytes.saturating_sub(size);
            limit.broadcast_queues = limit.broadcast_queues.saturating_sub(queues);
            upto = number;
            let letter = OutgoingDeadLetter {
                number,
                queues: letter.to.clone(),
                head: letter.head.clone(),
                message: slot.queue.annotated(id, message),
            };
            if letter.head.starts_with(&OutgoingDeadLetter::HISTORY_HEAD) {
                sender.for_histories.push(letter.clone());
            }
            letters.push(letter);
            if sender.for_histories.len() == HISTORY_LETTERS_MAX {
                break;
            }
        }
        (letters, upto)
    }

    /// Withdraws the target's next dead letters whose bodies no reachable node has. A node that is
    /// down may still have them, so they are never discarded.
    fn withdraw_corrupt(
        to: Target,
        sender: &mut TargetSender,
        source: &Source<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        if source.cluster_version < WITHDRAW_SINCE {
            sender.awaits_repair = true;
            sender.again = Some(context.now.mono.plus_millis(CORRUPT_MILLIS));
            return;
        }
        let next = source.outbox.for_target(to, sender.arrived);
        let corrupt = next.take(BATCH_LEN_MAX).map_while(|(number, letter)| {
            let (queue, id) = (letter.queue, letter.message.0);
            let message = source.slots.get(queue)?.queue.dead()?.messages.get(id)?;
            let (place, len) = (message.place, message.len);
            let is_readable = context.bodies.peek(place, len).is_some()
                || context.bodies.want(queue.0, id, place, len);
            (!is_readable).then_some(number)
        });
        if let Some(upto) = corrupt.last() {
            sender.arrived = upto;
            context
                .proposals
                .push(|out| command::encode_withdraw(out, to, upto));
            context.urgent = true;
        }
    }
}
