//! Length limits of `reject-publish` queues, which the leader enforces before a batch is logged.
//!
//! Invariant: a publish or dead letter never takes a queue over its limit, also not under a new
//! leader. The exceptions are [`WhenFull::Exceed`], a single dead letter for an empty queue,
//! batches routed before the limit was set, and messages admitted for a consumer that is parked or
//! then stops.
//!
//! The leader also finds the duplicates that must not overtake the settle of their original.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use smallvec::SmallVec;
use warren_cluster_core::batch::{Batch, Outcome};
use warren_cluster_core::broken;
use warren_cluster_core::ids::{Index, Instant, ShardId, Time};
use warren_cluster_core::machine::{Admission, Context};
use warren_cluster_core::read::Reader;

use super::command::{Queues, WhenFull, broadcast};
use super::timers::deadlines::{Deadlines, earlier};
use crate::definitions::{Overflow, QueueOptions};
use crate::discards::Discard;
use crate::ids::QueueId;
use crate::message::{self, MessageParts};
use crate::shard::delivery::{Delivery, Length, Limits};
use crate::shard::queue::group_keys::GroupKey;

use super::Shard;
use super::command::{self, Command};
use super::effect::Effect;

/// Refused messages are added to a step's proposals until those have this size.
const PROPOSED_BYTES: usize = 512 * 1024;
/// The maximum size of the refused messages that wait to be proposed.
const REJECTED_BYTES_MAX: usize = 32 << 20;
/// The pause before the next attempt if the log accepts no proposals.
const AGAIN_MILLIS: u64 = 10;
/// How long capacity stays reserved for refused dead letters. Their source retries sooner.
const RESERVED_MILLIS: u64 = 2000;
/// A fair queue keeps one part in this many of its limit for the groups that have less than such a
/// part of its messages.
const RESERVED_PARTS: u64 = 10;

/// The leader's state for enforcing the limits.
#[derive(Debug, Default)]
pub(super) struct AdmissionControl {
    admitted: Admitted,
    reserved: Reserved,
    rejected: Rejected,
}

impl AdmissionControl {
    /// Proposes a bounded part of the refused messages as dead letters, and ends old reservations.
    pub(super) fn finish_step(&mut self, context: &mut Context<'_, Effect>) {
        let rejected = &mut self.rejected;
        while context.proposals.len() < PROPOSED_BYTES
            && let Some((queue, message)) = rejected.pop()
        {
            let write = |out: &mut _| command::encode_reject_publish(out, queue, &message);
            context.proposals.push(write);
            context.urgent = true;
        }
        let is_stuck = context.proposals.len() >= PROPOSED_BYTES;
        rejected.again = is_stuck.then(|| context.now.mono.plus_millis(AGAIN_MILLIS));
        self.reserved.expire(context.now.mono);
    }

    /// Whether refused messages are still to be proposed as dead letters.
    #[inline]
    pub(super) fn has_rejected(&self) -> bool {
        !self.rejected.is_empty()
    }

    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        earlier(self.rejected.deadline(now), self.reserved.deadline())
    }
}

/// Messages that `reject-publish-dlx` queues have refused, until they are proposed as dead letters.
#[derive(Debug, Default)]
struct Rejected {
    waiting: VecDeque<(QueueId, Bytes)>,
    bytes: usize,
    /// The end of the pause in which no refused messages are proposed.
    again: Option<Instant>,
}

impl Rejected {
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

    fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// When the next messages can be proposed.
    fn deadline(&self, now: Instant) -> Option<Instant> {
        (!self.is_empty()).then(|| self.again.unwrap_or(now))
    }
}

/// Messages that were admitted and are not applied yet.
#[derive(Debug, Default)]
struct Admitted {
    /// Each entry has the message's group if its queue is fair.
    entries: VecDeque<(Index, QueueId, Option<u64>)>,
    /// The number of the messages of each such group.
    of_groups: BTreeMap<(QueueId, u64), u64>,
    /// For each queue, the running total of admitted bytes before its first message and after each
    /// one.
    sums: BTreeMap<QueueId, VecDeque<u64>>,
}

impl Admitted {
    fn add(&mut self, at: Index, (queue, group): (QueueId, Option<u64>), bytes: u64) {
        self.entries.push_back((at, queue, group));
        if let Some(group) = group {
            *self.of_groups.entry((queue, group)).or_default() += 1;
        }
        let sums = self.sums.entry(queue);
        let sums = sums.or_insert_with(|| VecDeque::from([0]));
        let before = sums.back().copied().unwrap_or_default();
        sums.push_back(before + bytes);
    }

    /// Forgets the entries that are applied.
    fn forget(&mut self, applied: Index) {
        while let Some((_, queue, group)) = self.entries.pop_front_if(|it| it.0 <= applied) {
            if let Some(Entry::Occupied(mut count)) =
                group.map(|it| self.of_groups.entry((queue, it)))
            {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
            if let Some(sums) = self.sums.get_mut(&queue) {
                sums.pop_front();
                if sums.len() == 1 {
                    self.sums.remove(&queue);
                }
            }
        }
    }

    /// The length of the queue's admitted messages, without the first `taken` ones.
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

/// Capacity that publishers must leave to refused dead letters. Without it, a busy publisher would
/// take all capacity between two retries, and the dead letters would wait forever.
#[derive(Debug, Default)]
struct Reserved {
    lengths: BTreeMap<QueueId, Length>,
    /// Reservations that were renewed in this step.
    renewed: Vec<QueueId>,
    until: Deadlines<Instant>,
}

impl Reserved {
    fn renew(&mut self, queue: QueueId, refused: Length) {
        let length = self.lengths.entry(queue).or_default();
        if refused.messages >= length.messages {
            *length = refused;
        }
        self.renewed.push(queue);
    }

    fn consume(&mut self, queue: QueueId, admitted: Length) {
        if let Some(length) = self.lengths.get_mut(&queue) {
            length.messages = length.messages.saturating_sub(admitted.messages);
            length.bytes = length.bytes.saturating_sub(admitted.bytes);
        }
    }

    fn expire(&mut self, now: Instant) {
        if self.lengths.is_empty() {
            return;
        }
        for queue in self.renewed.drain(..) {
            self.until
                .set(queue, Some(now.plus_millis(RESERVED_MILLIS)));
        }
        while let Some(queue) = self.until.take_due(now) {
            self.lengths.remove(&queue);
        }
    }

    fn deadline(&self) -> Option<Instant> {
        self.until.first()
    }
}

/// An enqueue command that the leader has to decide on.
#[derive(Clone, Copy)]
struct Arrival<'a> {
    queues: Queues<'a>,
    ttl: Option<u64>,
    dead_letter_id: Option<(ShardId, u64)>,
    when_full: WhenFull,
    message: &'a [u8],
}

impl<'a> Arrival<'a> {
    fn read(reader: &mut Reader<'a>) -> Option<Self> {
        match command::decode(reader) {
            Ok(Command::Enqueue {
                queues,
                ttl,
                dead_letter_id,
                when_full,
                message,
                ..
            }) => Some(Self {
                queues,
                ttl,
                dead_letter_id,
                when_full,
                message,
            }),
            _ => None,
        }
    }

    /// The message's queue, or `None` if it has several.
    fn only_queue(self) -> Option<QueueId> {
        let mut queues = self.queues.iter();
        queues.next().filter(|_| queues.next().is_none())
    }

    fn length(self) -> Length {
        let head = u64::from(message::head_len(self.message));
        Length {
            messages: 1,
            bytes: (self.message.len() as u64).saturating_sub(head),
        }
    }
}

impl Shard {
    /// Decides whether a batch is appended as the entry `at`. If a queue can refuse messages, each
    /// publish to it arrives in its own batch, and its dead letters arrive in batches for no other
    /// queue.
    pub(super) fn admit_batch(
        &mut self,
        commands: u32,
        payload: &[u8],
        at: Index,
        applied: Index,
    ) -> Admission {
        if !self.slots.some_refuse() {
            return Admission::Accept;
        }
        if commands == 1 && self.refuses_retained(payload) {
            return Admission::Refuse;
        }
        let mut reader = Reader::new("batch", payload);
        let Some(first) = Arrival::read(&mut reader) else {
            return Admission::Accept;
        };
        self.leader.admission.admitted.forget(applied);
        let only_queue = first.only_queue();
        let is_checked = only_queue.is_some() || broadcast::is_checked(payload);
        match (first.dead_letter_id, first.when_full, only_queue) {
            (None, ..) if commands == 1 && is_checked => self.admit_publish(first, at),
            (Some((from, _)), WhenFull::Wait | WhenFull::Exceed, Some(queue)) => {
                let taken = self.outbox.taken_by(queue, from);
                let all = std::iter::successors(Some(first), |_| Arrival::read(&mut reader));
                let new =
                    all.filter(|it| it.dead_letter_id.is_some_and(|(_, number)| number > taken));
                let lengths: Vec<_> = new.map(Arrival::length).collect();
                self.admit_dead_letters((queue, first), &lengths, at)
            }
            _ => Admission::Accept,
        }
    }

    /// Whether a queue would drop a message of the batch as a duplicate, but would store it
    /// after the settle of the original.
    #[inline(never)]
    pub(super) fn depends_on_settle(&self, commands: u32, payload: &[u8]) -> bool {
        let mut reader = Reader::new("batch", payload);
        let mut all = (0..commands).map_while(|_| command::decode(&mut reader).ok());
        all.any(|command| {
            let Command::Enqueue {
                queues,
                dead_letter_id,
                message,
                ..
            } = command
            else {
                return false;
            };
            let mut slots = queues.iter().filter_map(|queue| self.slots.get(queue));
            // A message that returns from a retry queue is never a duplicate.
            slots.any(|slot| slot.queue.queued_original(message).is_some())
                && !(dead_letter_id.is_some() && message::was_dead_lettered(message))
        })
    }

    /// The options of a queue that is open or is being created.
    fn admission_options(&self, queue: QueueId) -> Option<&QueueOptions> {
        let options = match self.slots.get(queue) {
            Some(slot) => slot.queue.options.as_ref().filter(|_| !slot.queue.closed),
            None => self.leader.pending.options_of(queue),
        };
        Some(options?)
    }

    fn refusing_limits(&self, queue: QueueId) -> Option<Limits> {
        let options = self.admission_options(queue)?;
        Limits::of(options).filter(|_| options.overflow != Overflow::DropHead)
    }

    fn dead_letters_refused(&self, queue: QueueId) -> bool {
        self.admission_options(queue).is_some_and(|it| {
            it.overflow == Overflow::RejectPublishDeadLetter && it.dead_letters.is_some()
        })
    }

    fn count_refusal(&mut self, queue: QueueId) {
        self.counters.count_discards(queue, Discard::QueueFull, 1);
        self.leader.statistics.attempts(queue).refused += 1;
        self.slots.mark(queue);
    }

    /// The message's group, if its queue is fair.
    fn fair_group(&self, queue: QueueId, message: &[u8]) -> Option<u64> {
        let grouping = self.admission_options(queue)?.grouping.as_ref()?;
        let is_fair = grouping.mode.is_fair();
        is_fair.then(|| GroupKey::of(&grouping.source, message).group())
    }

    /// Whether the group has so many of the queue's messages that it must leave the reserve.
    fn is_large_group(&self, queue: QueueId, group: u64) -> bool {
        let admitted = &self.leader.admission.admitted;
        let slot = self.slots.get(queue);
        let delivery = slot.and_then(|it| it.delivery.as_ref());
        let size = delivery.map_or(0, |it| it.size_of_group(group))
            + admitted.of_groups.get(&(queue, group)).unwrap_or(&0);
        let all = slot.map_or(0, |it| it.queue.messages.len()) + admitted.behind(queue, 0).messages;
        size * RESERVED_PARTS > all
    }

    /// Admits a publish to those of its queues that are not full.
    fn admit_publish(&mut self, publish: Arrival<'_>, at: Index) -> Admission {
        let length = publish.length();
        let (mut fitting, mut full) = (SmallVec::<[_; 1]>::new(), Vec::new());
        for queue in publish.queues.iter() {
            let Some(limits) = self.refusing_limits(queue) else {
                continue;
            };
            let group = self.fair_group(queue, publish.message);
            let limits = match group.is_some_and(|it| self.is_large_group(queue, it)) {
                true => limits.without_part(RESERVED_PARTS),
                false => limits,
            };
            match self.fits((queue, publish), length, limits) {
                Some(true) => fitting.push((queue, group)),
                Some(false) => full.push(queue),
                None => return Admission::Defer,
            }
        }
        for queue in fitting {
            self.leader.admission.admitted.add(at, queue, length.bytes);
        }
        match publish.only_queue() {
            _ if full.is_empty() => Admission::Accept,
            Some(queue) => self.refuse_publish(queue, publish),
            None => self.refuse_in_part(&full, publish),
        }
    }

    /// Refuses a publish whose only queue is full. This works in every cluster version.
    fn refuse_publish(&mut self, queue: QueueId, publish: Arrival<'_>) -> Admission {
        if self.dead_letters_refused(queue) {
            if publish.when_full == WhenFull::Discard {
                // The publisher gets no nack, so the dead letter must survive a leader change.
                let mut batch = Box::<Batch>::default();
                batch.push(|out| command::encode_reject_publish(out, queue, publish.message));
                return Admission::Replace(batch, Outcome::Stored);
            }
            let rejected = &mut self.leader.admission.rejected;
            if rejected.bytes >= REJECTED_BYTES_MAX {
                return Admission::Defer;
            }
            rejected.push(queue, publish.message);
            if broken!("rejected_publish_is_stored") {
                return Admission::Accept;
            }
        } else {
            self.count_refusal(queue);
        }
        match publish.when_full {
            WhenFull::Discard => Admission::Discard,
            _ => Admission::Refuse,
        }
    }

    /// Removes the full queues from a publish for several queues. `full` has the publish's order.
    fn refuse_in_part(&mut self, full: &[QueueId], publish: Arrival<'_>) -> Admission {
        let Some(parts) = MessageParts::decode(publish.message) else {
            return Admission::Refuse;
        };
        let (mut accepting, mut dead) = (Vec::new(), Vec::new());
        let mut full = full.iter().peekable();
        for queue in publish.queues.iter() {
            match full.next_if(|it| **it == queue) {
                None => accepting.push(queue),
                Some(_) if self.dead_letters_refused(queue) => dead.push(queue),
                Some(_) => self.count_refusal(queue),
            }
        }
        let mut batch = Box::<Batch>::default();
        if !dead.is_empty() {
            batch.push(|out| broadcast::encode_reject_next_publish(out, &dead));
        }
        if !(dead.is_empty() && accepting.is_empty()) {
            batch.push(|out| command::encode_enqueue(out, &accepting, publish.ttl, &parts));
        }
        match publish.when_full {
            WhenFull::Discard => Admission::Replace(batch, Outcome::Stored),
            _ => Admission::Replace(batch, Outcome::Refused),
        }
    }

    /// Admits all new dead letters of a batch, which have these lengths, or none of them.
    fn admit_dead_letters(
        &mut self,
        (queue, first): (QueueId, Arrival<'_>),
        lengths: &[Length],
        at: Index,
    ) -> Admission {
        let Some(limits) = self.refusing_limits(queue) else {
            return Admission::Accept;
        };
        let sum = lengths.iter().copied().fold(Length::default(), Length::and);
        if first.when_full == WhenFull::Wait
            && !lengths.is_empty()
            && !broken!("dead_letters_exceed_limit")
        {
            match self.fits((queue, first), sum, limits) {
                Some(true) => {}
                Some(false) => {
                    self.leader.admission.reserved.renew(queue, sum);
                    return Admission::Refuse;
                }
                None => return Admission::Defer,
            }
        }
        self.leader.admission.reserved.consume(queue, sum);
        for length in lengths {
            self.leader
                .admission
                .admitted
                .add(at, (queue, None), length.bytes);
        }
        Admission::Accept
    }

    /// Whether the queue has capacity for `more`, which begins with the message `first`. Returns
    /// `None` if that is not known yet.
    fn fits(
        &mut self,
        (id, first): (QueueId, Arrival<'_>),
        mut more: Length,
        limits: Limits,
    ) -> Option<bool> {
        let Some(slot) = self.slots.get_mut(id) else {
            // The queue is being created, so it has only the messages that were admitted meanwhile.
            let admitted = self.leader.admission.admitted.behind(id, 0);
            return Some(!limits.are_exceeded_by(admitted.and(more)));
        };
        let (queue, leader) = (&slot.queue, &mut self.leader);
        // Pending dead letters count only against publishers. Otherwise two full queues that
        // dead-letter into each other would wait for each other forever.
        let mut pending = Length::default();
        if first.dead_letter_id.is_none() {
            (pending.messages, pending.bytes) = queue.counted_dead();
            let reserved = leader.admission.reserved.lengths.get(&queue.id);
            pending = pending.and(reserved.copied().unwrap_or_default());
        }
        let in_flight = leader.admission.admitted.behind(queue.id, 0);
        if !leader.is_serving {
            // A new leader counts all messages, because it does not know yet which are
            // unacknowledged.
            let all = Length {
                messages: queue.messages.len(),
                bytes: queue.bytes,
            };
            let fits = !limits.are_exceeded_by(all.and(in_flight).and(pending).and(more));
            return (fits || broken!("new_leader_admits_all")).then_some(true);
        }
        let delivery = Delivery::of(&mut slot.delivery, queue);
        if limits.count_bytes() && !delivery.is_sorted(queue) {
            leader.timers.evict_by(queue.id, Time(0));
            return None;
        }
        let coming = (in_flight.messages + more.messages, first.message.len());
        let (ready, taken) = delivery.length_once_served(queue, limits, coming);
        let ready = ready.and(leader.admission.admitted.behind(queue.id, taken));
        // A dead letter that is larger than the limit would block all later ones forever.
        if first.dead_letter_id.is_some() && more.messages == 1 && ready.messages == 0 {
            return Some(true);
        }
        // As in RabbitMQ, a quorum queue passes a message to a waiting consumer whatever its limit.
        if queue.is_quorum() && more.messages == 1 && pending.messages == 0 && taken >= coming.0 {
            more = Length::default();
        }
        Some(!limits.are_exceeded_by(ready.and(pending).and(more)))
    }
}
