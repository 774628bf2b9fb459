//! Decides which group's message is delivered next.
//!
//! A *subqueue* has the ready messages of an ordered group. Unordered groups, and the messages
//! without a group, have one subqueue per priority. A message is *taken* from its delivery until it
//! is ready again or has left the queue.
//!
//! Invariants:
//! - A subqueue exists only while it has a ready or a taken message.
//! - A subqueue has a turn if it has a ready message, unless it is ordered and has a taken one.
//!   It can then have a turn only for its [`Owner`]. A turn can be deferred while the queue is
//!   being served.

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::broken;

use super::slab::Slab;
use super::sorted_list::SortedList;
use crate::definitions::grouping::GroupMode;
use crate::ids::Holder;
use crate::shard::queue::blocks::{Blocks, Record};
use crate::shard::queue::group_keys::NO_GROUP;

/// The number of ready messages from which a subqueue is indexed by its size.
const LARGE: u32 = 16;
/// The maximum number of entries that a query examines in each index.
const EXAMINED_MAX: usize = 2048;
/// The maximum number of messages that are listed for read-ahead.
const UPCOMING_MAX: usize = 2048;
/// The maximum number of deferred turns. They cost time whenever the queue is served.
const DEFERRED_MAX: usize = 64;
/// The bits of a turn that order the subqueues of one priority.
const POSITION_BITS: u32 = 56;
const POSITION: u64 = (1 << POSITION_BITS) - 1;
/// Marks the position of a requeued group in a queue that delivers its oldest message first. Such
/// groups get only every second turn, because a poison message would otherwise get all of them.
const RETRY: u64 = 1 << (POSITION_BITS - 1);
/// Marks the ticket that a blocked group of a fair queue took at its delivery. Taking it at the
/// acknowledgement would shuffle the groups in each round, which scatters reads and settles.
const RESERVED: u64 = 1 << (POSITION_BITS - 2);

/// The bits of a fair queue's position that hold its ticket. Those above it hold the group's number
/// of unacknowledged messages, so that the group with the fewest is next.
const TICKET_BITS: u32 = 46;
const TICKET: u64 = (1 << TICKET_BITS) - 1;
const LOAD_MAX: u32 = (1 << (POSITION_BITS - 2 - TICKET_BITS)) - 1;
/// The maximum number of small subqueues among which the largest one is sought for a drop.
const DROP_CANDIDATES_MAX: usize = 64;

/// A message, with the hash of its group and the rank of its priority.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) group: u64,
    pub(super) rank: u8,
}

#[derive(Debug, Default)]
struct Subqueue {
    /// The group's hash, packed with the rank if the subqueue has only one priority.
    key: u64,
    /// The ids of the ready messages, each packed with its rank.
    list: SortedList,
    /// The subqueue's key in `turns`, a [`RESERVED`] ticket, or 0.
    turn: u64,
    ready: u32,
    taken: u32,
    /// The number of taken messages that no consumer works on, because they are acknowledged or
    /// wait for a retry.
    resting: u32,
    owner: Option<Box<Owner>>,
}

/// The consumer that holds or has acknowledged all taken messages of an ordered group. It gets the
/// next ones without waiting for a commit. A group has no owner if the batch size is 1.
#[derive(Debug)]
struct Owner {
    holder: Holder,
    batch_size: u32,
}

// With its entries in `slots` and `turns`, a group must fit into 150 bytes.
const _: () = assert!(size_of::<Subqueue>() <= 80);

#[derive(Clone, Copy, Debug)]
struct Taken {
    slot: u32,
    /// When the message was taken, in seconds since 1970.
    since: u32,
    offset: u16,
    rank: u8,
    is_resting: bool,
}

impl Record for Taken {
    #[inline]
    fn offset(&self) -> u16 {
        self.offset
    }

    #[inline]
    fn set_offset(&mut self, offset: u16) {
        self.offset = offset;
    }
}

/// The size of a subqueue, and one of its messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) id: u64,
    pub(super) ready: u32,
    pub(super) taken: u32,
}

#[derive(Debug)]
pub(super) struct Schedule {
    mode: GroupMode,
    subqueues: Slab<Subqueue>,
    /// A tree never pauses to rehash, and no choice of keys makes it slow.
    slots: BTreeMap<u64, u32>,
    /// The subqueues that may deliver, highest priority first. Within a priority, a fair queue
    /// orders them by load and ticket, and another queue by their oldest message.
    turns: BTreeMap<u64, u32>,
    tickets: u64,
    /// The time of the current step, in seconds since 1970.
    pub(super) seconds: u32,
    /// The number of turns with [`RETRY`].
    retries: u32,
    /// The number of subqueues that have ready messages.
    with_ready: u32,
    was_retry_last: bool,
    taken: Blocks<Taken>,
    /// The size classes and slots of the large subqueues.
    large: BTreeSet<(u32, u32)>,
    /// The number of small subqueues with each positive number of ready messages.
    small_sizes: [u32; LARGE as usize],
    /// The number of large subqueues with each number of ready messages. A queue of n messages
    /// has fewer than the square root of 2n different sizes.
    sizes: BTreeMap<u32, u32>,
    /// The subqueue whose batch the current consumer is receiving.
    batch: Option<u32>,
    /// The slots and turns that [`Self::defer_first`] has removed.
    deferred: Vec<(u32, u64)>,
}

fn pack(number: u64, rank: u8) -> u64 {
    (number << 8) | u64::from(rank)
}

fn unpack(packed: u64) -> (u64, u8) {
    (packed >> 8, packed as u8)
}

impl Subqueue {
    /// Whether the group has an owner that may get another message.
    fn can_continue(&self) -> bool {
        let owner = self.owner.as_ref();
        self.ready > 0 && owner.is_some_and(|it| self.taken - self.resting < it.batch_size)
    }
}

impl Schedule {
    pub(super) fn new(mode: GroupMode) -> Self {
        Self {
            mode,
            subqueues: Slab::default(),
            slots: BTreeMap::new(),
            turns: BTreeMap::new(),
            tickets: 0,
            seconds: 0,
            retries: 0,
            with_ready: 0,
            was_retry_last: false,
            taken: Blocks::default(),
            large: BTreeSet::new(),
            small_sizes: [0; LARGE as usize],
            sizes: BTreeMap::new(),
            batch: None,
            deferred: Vec::new(),
        }
    }

    /// The next message to deliver.
    pub(super) fn first(&self) -> Option<Member> {
        let subqueue = &self.subqueues[self.current()?];
        let (id, rank) = unpack(subqueue.list.first()?);
        let (group, _) = unpack(subqueue.key);
        Some(Member { id, group, rank })
    }

    /// Adds a ready message.
    pub(super) fn add(&mut self, member: Member) {
        let slot = self.slot_for(member);
        self.insert(slot, pack(member.id, member.rank));
        self.update(slot);
    }

    /// Removes a message if it is ready. Its group keeps its turn.
    pub(super) fn remove(&mut self, member: Member) {
        let slot = self.slot_for(member);
        self.extract(slot, pack(member.id, member.rank));
        self.update(slot);
    }

    /// Marks a message as taken, whether or not it was added.
    pub(super) fn take(&mut self, member: Member) {
        if self.taken.get(member.id).is_none() {
            let slot = self.slot_for(member);
            self.subqueues[slot].owner = None;
            self.use_turn(slot, pack(member.id, member.rank), true);
        }
    }

    /// Records the delivery of [`Self::first`]. An auto-ack delivery is not taken.
    pub(super) fn deliver_first(&mut self, is_taken: bool) {
        if let Some(slot) = self.current()
            && let Some(entry) = self.subqueues[slot].list.first()
        {
            if self.batch.is_none() {
                self.was_retry_last = self.subqueues[slot].turn & RETRY != 0;
            }
            self.use_turn(slot, entry, is_taken);
        }
    }

    /// Ends the taken state of a message. With `is_ready`, it returns to its position.
    pub(super) fn release(&mut self, id: u64, is_ready: bool) {
        let Some(message) = self.taken.remove(id) else {
            return;
        };
        let Taken { slot, rank, .. } = message;
        let subqueue = &mut self.subqueues[slot];
        subqueue.taken -= 1;
        subqueue.resting -= u32::from(message.is_resting);
        if is_ready || subqueue.taken == 0 {
            subqueue.owner = None;
        }
        if is_ready {
            self.insert(slot, pack(id, rank));
            if !self.mode.is_fair() && self.is_ordered(unpack(self.subqueues[slot].key).0) {
                let ticket = self.issue_ticket();
                self.set_turn(slot, RETRY | ticket);
            }
        }
        self.update(slot);
    }

    /// Records that a consumer has just received a message. Returns true if the group can continue,
    /// and the same consumer must then get the next delivery.
    pub(super) fn extend_batch(&mut self, id: u64, holder: Holder, size: u16) -> bool {
        let Some(&Taken { slot, .. }) = self.taken.get(id) else {
            return false;
        };
        let subqueue = &self.subqueues[slot];
        if subqueue.taken == 1 && self.is_ordered(unpack(subqueue.key).0) {
            let owner = Owner {
                holder,
                batch_size: size.into(),
            };
            self.subqueues[slot].owner = Some(Box::new(owner));
            self.update(slot);
        }
        self.batch = self.subqueues[slot].can_continue().then_some(slot);
        self.batch.is_some()
    }

    /// Records that no consumer works on a taken message any more.
    pub(super) fn rest(&mut self, id: u64) {
        if let Some(message) = self.taken.get_mut(id).filter(|it| !it.is_resting) {
            message.is_resting = true;
            let slot = message.slot;
            self.subqueues[slot].resting += 1;
            self.update(slot);
        }
    }

    /// The owner of the group whose turn begins, and the group's unacknowledged messages.
    pub(super) fn first_owner(&self) -> Option<(Holder, u32)> {
        let subqueue = &self.subqueues[self.current().filter(|_| self.batch.is_none())?];
        let owner = subqueue.owner.as_ref()?;
        Some((owner.holder, subqueue.taken - subqueue.resting))
    }

    /// Skips the first group until it changes, and returns its slot. With `disowns`, an ordered
    /// group waits until it has no taken message, and is then free for any consumer.
    pub(super) fn skip_first(&mut self, disowns: bool) -> Option<u32> {
        let slot = self.current()?;
        self.batch = None;
        self.subqueues[slot].owner.take_if(|_| disowns);
        self.set_turn(slot, 0);
        Some(slot)
    }

    /// Undoes [`Self::skip_first`]. The slot may be free by now, or belong to another group.
    pub(super) fn end_skip(&mut self, slot: u32) -> bool {
        let exists = self.subqueues.contains(slot) && self.deferred.iter().all(|it| it.0 != slot);
        if exists {
            self.update(slot);
        }
        exists
    }

    /// Like [`Self::end_skip`], and gives the group the next turn if `id` is its next message.
    pub(super) fn put_first(&mut self, slot: u32, id: u64) {
        if self.end_skip(slot) && self.subqueues.contains(slot) {
            let subqueue = &self.subqueues[slot];
            let is_next = subqueue.list.first().is_some_and(|it| unpack(it).0 == id);
            self.batch = (is_next && !self.is_blocked(subqueue)).then_some(slot);
        }
    }

    pub(super) fn is_in_batch(&self) -> bool {
        self.batch.is_some()
    }

    /// Skips the first group, which must not change until [`Self::restore_deferred`]. Returns false
    /// if too many groups are deferred.
    pub(super) fn defer_first(&mut self) -> bool {
        let Some(slot) = self
            .current()
            .filter(|_| self.deferred.len() < DEFERRED_MAX)
        else {
            return false;
        };
        self.batch = None;
        self.deferred.push((slot, self.subqueues[slot].turn));
        self.set_turn(slot, 0);
        true
    }

    /// Gives the deferred groups their turns back. Returns false if there were none.
    pub(super) fn restore_deferred(&mut self) -> bool {
        let has_deferred = !self.deferred.is_empty();
        while let Some((slot, turn)) = self.deferred.pop() {
            self.set_turn(slot, turn);
        }
        has_deferred
    }

    /// Makes the group of a taken message wait until it has none.
    pub(super) fn disown(&mut self, id: u64) {
        if let Some(&Taken { slot, .. }) = self.taken.get(id) {
            self.subqueues[slot].owner = None;
            self.update(slot);
            self.rest(id);
        }
    }

    pub(super) fn end_batch(&mut self) {
        self.batch = None;
    }

    /// The ids of messages that will probably be delivered soon, in ascending order.
    pub(super) fn upcoming(&self) -> Vec<u64> {
        let each = UPCOMING_MAX.div_ceil(self.turns.len().max(1));
        let slots = self.batch.iter().chain(self.turns.values());
        let mut ids = Vec::new();
        for slot in slots {
            let list = &self.subqueues[*slot].list;
            match each.min(UPCOMING_MAX - ids.len()) {
                0 => break,
                // With many groups, an iterator for each would cost more than the rest.
                1 => ids.extend(list.first().map(|it| unpack(it).0)),
                count => ids.extend(list.iter().take(count).map(|it| unpack(it).0)),
            }
        }
        ids.sort_unstable();
        ids
    }

    /// The number of subqueues.
    pub(super) fn count(&self) -> u64 {
        self.slots.len() as u64
    }

    /// The number of groups whose ready messages wait for a taken one. Only they lack a turn.
    pub(super) fn blocked_count(&self) -> u64 {
        u64::from(self.with_ready).saturating_sub(self.turns.len() as u64)
    }

    /// The ready messages of the largest subqueue.
    pub(super) fn largest_size(&self) -> u64 {
        let largest = self.sizes.keys().next_back().copied();
        let small = || (1..LARGE).rfind(|it| self.small_sizes[*it as usize] > 0);
        largest.or_else(small).map_or(0, u64::from)
    }

    /// The next message of a subqueue that is at least half as large as any other. Among many small
    /// ones, it may be of any size.
    pub(super) fn head_of_largest(&self) -> Option<u64> {
        let large = self.large.iter().rev().map(|it| &it.1);
        let slots = large.chain(self.slots.values().filter(|_| self.large.is_empty()));
        let candidates = slots
            .take(DROP_CANDIDATES_MAX)
            .map(|it| &self.subqueues[*it]);
        let heads = candidates.filter_map(|it| Some((it.ready, Reverse(it.list.first()?))));
        heads.max().map(|(_, Reverse(entry))| unpack(entry).0)
    }

    /// The ready messages of a group, of all priorities.
    pub(super) fn size_of(&self, group: u64) -> u64 {
        let slots = self.slots.range(pack(group, 0)..=pack(group, u8::MAX));
        slots.map(|it| u64::from(self.subqueues[*it.1].ready)).sum()
    }

    /// The subqueues with the most ready messages, each with its next message. Among more than
    /// [`EXAMINED_MAX`] subqueues, an omitted one is small, or less than twice as large as any
    /// listed one.
    pub(super) fn largest(&self, limit: usize) -> Vec<Sample> {
        let large = self.large.iter().rev().take(EXAMINED_MAX);
        let large = large.map(|it| &self.subqueues[it.1]);
        let any = self.slots.values().take(EXAMINED_MAX);
        let small = any
            .map(|it| &self.subqueues[*it])
            .filter(|it| it.ready < LARGE);
        let samples = large.chain(small).filter_map(|it| {
            Some(Sample {
                id: unpack(it.list.first()?).0,
                ready: it.ready,
                taken: it.taken,
            })
        });
        let mut samples: Vec<Sample> = samples.collect();
        samples.sort_unstable_by_key(|it| (Reverse(it.ready), it.id));
        samples.truncate(limit);
        samples
    }

    /// The groups whose ready messages wait for a taken one, each with that message, oldest first.
    pub(super) fn blocked(&self, limit: usize) -> Vec<Sample> {
        let mut listed = BTreeSet::new();
        let oldest = self.taken.range(0..=u64::MAX).take(EXAMINED_MAX);
        let samples = oldest.filter_map(|(id, message)| {
            let it = &self.subqueues[message.slot];
            let is_new = self.is_blocked(it) && listed.insert(message.slot);
            is_new.then_some(Sample {
                id,
                ready: it.ready,
                taken: it.taken,
            })
        });
        samples.take(limit).collect()
    }

    /// When the oldest message was taken that blocks a group which [`Self::blocked`] can list.
    pub(super) fn blocked_since(&self) -> Option<u32> {
        let examined = if self.blocked_count() > 0 {
            EXAMINED_MAX
        } else {
            0
        };
        let oldest = self.taken.range(0..=u64::MAX).take(examined);
        let blocking = oldest.filter(|it| self.is_blocked(&self.subqueues[it.1.slot]));
        blocking.map(|it| it.1.since).min()
    }

    /// Frees a part of a discarded schedule. Returns true if little is left.
    pub(super) fn free(&mut self, budget: &mut usize) -> bool {
        while *budget > 0 {
            *budget -= 1;
            let Some((_, &slot)) = self.slots.first_key_value() else {
                return true;
            };
            if !self.subqueues[slot].list.free_chunk() {
                self.subqueues.remove(slot);
                self.slots.pop_first();
                self.turns.pop_first();
                self.large.pop_first();
            }
        }
        false
    }

    fn current(&self) -> Option<u32> {
        if self.batch.is_some() {
            return self.batch;
        }
        let (&turn, &slot) = self.turns.first_key_value()?;
        if self.retries == 0 || self.was_retry_last {
            return Some(slot);
        }
        let mut retries = self
            .turns
            .range(((turn & !POSITION) | RETRY)..=(turn | POSITION));
        Some(retries.next().map_or(slot, |it| *it.1))
    }

    fn is_ordered(&self, group: u64) -> bool {
        self.mode.is_ordered() && group != NO_GROUP
    }

    fn is_blocked(&self, subqueue: &Subqueue) -> bool {
        subqueue.ready > 0
            && subqueue.taken > 0
            && self.is_ordered(unpack(subqueue.key).0)
            && !broken!("group_not_exclusive")
    }

    fn slot_for(&mut self, member: Member) -> u32 {
        let rank = if self.is_ordered(member.group) {
            0
        } else {
            member.rank
        };
        let key = pack(member.group, rank);
        let subqueues = &mut self.subqueues;
        let create = || {
            subqueues.insert(Subqueue {
                key,
                ..Subqueue::default()
            })
        };
        *self.slots.entry(key).or_insert_with(create)
    }

    fn use_turn(&mut self, slot: u32, entry: u64, is_taken: bool) {
        self.batch = None;
        self.extract(slot, entry);
        if is_taken {
            let (id, rank) = unpack(entry);
            let message = Taken {
                slot,
                since: self.seconds,
                offset: 0,
                rank,
                is_resting: false,
            };
            self.taken.insert(id, message, 0);
            self.subqueues[slot].taken += 1;
        }
        if !broken!("group_keeps_turn") {
            let ticket = RESERVED | self.issue_ticket();
            self.set_turn(slot, if self.mode.is_fair() { ticket } else { 0 });
        }
        self.update(slot);
    }

    fn issue_ticket(&mut self) -> u64 {
        self.tickets = self.tickets % TICKET + 1;
        self.tickets
    }

    fn insert(&mut self, slot: u32, entry: u64) {
        self.subqueues[slot].list.insert(entry);
        self.resize(slot, self.subqueues[slot].ready + 1);
    }

    fn extract(&mut self, slot: u32, entry: u64) {
        if self.subqueues[slot].list.remove(entry) {
            self.resize(slot, self.subqueues[slot].ready - 1);
        }
    }

    fn resize(&mut self, slot: u32, ready: u32) {
        let before = std::mem::replace(&mut self.subqueues[slot].ready, ready);
        self.with_ready += u32::from(ready > 0);
        self.with_ready -= u32::from(before > 0);
        if ready < LARGE {
            self.small_sizes[ready as usize] += u32::from(ready > 0);
        } else {
            *self.sizes.entry(ready).or_default() += 1;
        }
        if before < LARGE {
            self.small_sizes[before as usize] -= u32::from(before > 0);
        } else if let Entry::Occupied(mut count) = self.sizes.entry(before) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        let [old, new] = [before, ready].map(|it| (it / LARGE).checked_ilog2());
        if old != new {
            if let Some(class) = old {
                self.large.remove(&(class, slot));
            }
            self.large.extend(new.map(|class| (class, slot)));
        }
    }

    /// Restores the invariants after a subqueue has changed.
    fn update(&mut self, slot: u32) {
        let subqueue = &self.subqueues[slot];
        let may_deliver = !self.is_blocked(subqueue) || subqueue.can_continue();
        let first = subqueue.list.first().filter(|_| may_deliver);
        let Subqueue {
            key,
            turn,
            ready,
            taken,
            resting,
            ..
        } = *subqueue;
        let keeps_ticket = ready > 0 && turn & RESERVED != 0;
        let without_turn = if keeps_ticket { turn } else { 0 };
        let next_turn = first.map(unpack).map_or(without_turn, |(id, rank)| {
            let position = if self.mode.is_fair() {
                let ticket = if turn == 0 {
                    self.issue_ticket()
                } else {
                    turn & TICKET
                };
                u64::from((taken - resting).min(LOAD_MAX)) << TICKET_BITS | ticket
            } else if turn & RETRY == 0 {
                id
            } else {
                turn & POSITION
            };
            (u64::from(u8::MAX - rank) << POSITION_BITS) | position
        });
        self.set_turn(slot, next_turn);
        if ready == 0 {
            self.batch.take_if(|it| *it == slot);
        }
        if ready == 0 && taken == 0 {
            self.slots.remove(&key);
            self.subqueues.remove(slot);
            if self.slots.is_empty() {
                self.subqueues = Slab::default();
            }
        }
    }

    fn set_turn(&mut self, slot: u32, turn: u64) {
        let before = std::mem::replace(&mut self.subqueues[slot].turn, turn);
        self.retries += u32::from(turn & RETRY != 0);
        self.retries -= u32::from(before & RETRY != 0);
        if before != turn && before != 0 && before & RESERVED == 0 {
            self.turns.remove(&before);
        }
        if before != turn && turn != 0 && turn & RESERVED == 0 {
            self.turns.insert(turn, slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_of_the_largest_group_is_exact() {
        let mut schedule = Schedule::new(GroupMode::Ordered);
        let mut sizes = [0_u64; 2];
        for id in 1..=47 {
            let group = 1 + id / 32;
            schedule.add(Member { id, group, rank: 0 });
            sizes[usize::from(group == 2)] += 1;
            assert_eq!(schedule.largest_size(), sizes[0]);
        }
        while let Some(member) = schedule.first() {
            schedule.deliver_first(false);
            sizes[usize::from(member.group == 2)] -= 1;
            assert_eq!(schedule.largest_size(), u64::max(sizes[0], sizes[1]));
        }
        assert_eq!(sizes, [0, 0]);
    }

    #[test]
    fn order_of_acknowledgements_does_not_change_the_order_of_turns() {
        let mut schedule = Schedule::new(GroupMode::OrderedFair);
        for id in 1..=9 {
            let group = 1 + id % 3;
            schedule.add(Member { id, group, rank: 0 });
        }
        for round in [1..4, 4..7, 7..10] {
            for id in round.clone() {
                assert_eq!(schedule.first().map(|it| it.id), Some(id));
                schedule.deliver_first(true);
            }
            assert!(schedule.first().is_none());
            round.rev().for_each(|id| schedule.release(id, false));
        }
        assert_eq!(schedule.count(), 0);
    }

    #[test]
    fn many_groups_and_one_long_group_are_freed_in_steps() {
        for groups in [1, 10_000] {
            let mut schedule = Schedule::new(GroupMode::Ordered);
            for id in 1..=10_000 {
                let group = 1 + id % groups;
                schedule.add(Member { id, group, rank: 0 });
            }
            let steps = (0..2000).position(|_| schedule.free(&mut 10));
            assert!(steps > Some(5));
            assert!(schedule.turns.is_empty() && schedule.large.is_empty());
        }
    }
}
