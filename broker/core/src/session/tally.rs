//! What a session counts of its messages, until its driver takes it.
//!
//! Invariants:
//! - a message is counted once, where it passes, and costs no allocation unless its exchange or
//!   queue is another one than the last few;
//! - a tally has an entry for each exchange and queue that was used since it was last taken: the
//!   driver takes it every few seconds.

use std::collections::BTreeMap;
use std::ops::{AddAssign, Index, IndexMut};

use warren_protocol::ShortString;

use super::Session;
use super::channel::{Channel, Mode};
use super::common::{Common, Pending, short};
use crate::discards::{Discard, Discards};
use crate::ids::QueueId;

/// Upper bounds of the sizes of bodies, RabbitMQ's; one more bucket has the rest.
pub const SIZE_BOUNDS: [u64; 8] = [
    100,
    1000,
    10_000,
    100_000,
    1_000_000,
    10_000_000,
    50_000_000,
    100_000_000,
];

/// What direct replies count under.
pub const NO_QUEUE: QueueId = QueueId(0);

/// Exchanges or queues of a channel that are found without a tree.
const RECENT_MAX: usize = 8;

/// What is counted, by RabbitMQ's names. Nodes exchange these in this order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Count {
    Publish,
    /// Of those, the ones that want a confirm.
    PublishConfirm,
    /// Copies that went to queues.
    Routed,
    Confirm,
    ReturnUnroutable,
    DropUnroutable,
    Deliver,
    DeliverNoAck,
    Get,
    GetNoAck,
    GetEmpty,
    Redeliver,
    Ack,
}

/// A number for each [`Count`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Traffic(pub [u64; Self::COUNTS]);

impl Traffic {
    pub const COUNTS: usize = Count::Ack as usize + 1;

    #[must_use]
    pub fn of(count: Count, number: u64) -> Self {
        let mut traffic = Self::default();
        traffic[count] = number;
        traffic
    }
}

impl Index<Count> for Traffic {
    type Output = u64;

    #[inline]
    fn index(&self, count: Count) -> &u64 {
        &self.0[count as usize]
    }
}

impl IndexMut<Count> for Traffic {
    #[inline]
    fn index_mut(&mut self, count: Count) -> &mut u64 {
        &mut self.0[count as usize]
    }
}

impl AddAssign<&Self> for Traffic {
    fn add_assign(&mut self, more: &Self) {
        for (sum, more) in self.0.iter_mut().zip(more.0) {
            *sum = sum.wrapping_add(more);
        }
    }
}

/// Sizes of published bodies, by [`SIZE_BOUNDS`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sizes {
    pub counts: [u64; SIZE_BOUNDS.len() + 1],
    pub bytes: u64,
}

impl Sizes {
    #[inline]
    fn add(&mut self, bytes: u64) {
        let mut bucket = 0;
        while bucket < SIZE_BOUNDS.len() && bytes > SIZE_BOUNDS[bucket] {
            bucket += 1;
        }
        self.counts[bucket] += 1;
        self.bytes += bytes;
    }
}

impl AddAssign<&Self> for Sizes {
    fn add_assign(&mut self, more: &Self) {
        for (sum, more) in self.counts.iter_mut().zip(more.counts) {
            *sum += more;
        }
        self.bytes += more.bytes;
    }
}

/// Traffic by exchange or queue. A key may come twice.
#[derive(Debug)]
pub struct Counts<K> {
    recent: Vec<(K, Traffic)>,
    earlier: BTreeMap<K, Traffic>,
}

impl<K> Default for Counts<K> {
    fn default() -> Self {
        Self {
            recent: Vec::new(),
            earlier: BTreeMap::new(),
        }
    }
}

impl<K: Ord> Counts<K> {
    #[inline]
    fn find(&mut self, is_it: impl Fn(&K) -> bool, key: impl FnOnce() -> K) -> &mut Traffic {
        let mut at = 0;
        while at < self.recent.len() {
            if is_it(&self.recent[at].0) {
                return &mut self.recent[at].1;
            }
            at += 1;
        }
        self.begin(key())
    }

    #[cold]
    fn begin(&mut self, key: K) -> &mut Traffic {
        if self.recent.len() == RECENT_MAX {
            for (key, traffic) in self.recent.drain(..) {
                *self.earlier.entry(key).or_default() += &traffic;
            }
        }
        self.recent.reserve_exact(1);
        &mut self.recent.push_mut((key, Traffic::default())).1
    }

    fn absorb(&mut self, more: Self) {
        for (key, traffic) in more.into_entries() {
            *self.earlier.entry(key).or_default() += &traffic;
        }
    }

    pub fn into_entries(self) -> impl Iterator<Item = (K, Traffic)> {
        self.earlier.into_iter().chain(self.recent)
    }
}

/// What has passed through a channel, or through several.
#[derive(Debug, Default)]
pub struct Tally {
    pub exchanges: Counts<ShortString>,
    pub queues: Counts<QueueId>,
    /// Nobody remembers which exchanges they were for.
    pub confirms: u64,
    pub sizes: Sizes,
}

impl Tally {
    fn queue(&mut self, queue: QueueId) -> &mut Traffic {
        self.queues.find(|it| *it == queue, || queue)
    }
}

/// What a session has counted since it was last asked.
#[derive(Debug, Default)]
pub struct SessionTally {
    /// Of open channels, by their numbers.
    pub channels: Vec<(u16, Box<Tally>)>,
    /// Of all that were closed meanwhile.
    pub closed: Tally,
    pub channels_opened: u64,
    pub channels_closed: u64,
    pub queues_declared: u64,
    pub discards: Discards,
    /// A queue with a message that the client keeps requeueing without a limit.
    pub looping: Option<QueueId>,
}

impl Channel {
    /// Counts a publish that goes to so many queues.
    #[inline]
    pub(super) fn count_publish(
        &mut self,
        exchange: &[u8],
        body: &[u8],
        queues: usize,
    ) -> &mut Traffic {
        let wants_confirm = matches!(self.mode, Mode::Confirm(_));
        let tally = self.tally.get_or_insert_default();
        tally.sizes.add(body.len() as u64);
        // The default exchange is compared without a call.
        let is_it = |name: &ShortString| {
            let name = name.as_bytes();
            name.len() == exchange.len() && (name.is_empty() || name == exchange)
        };
        let traffic = tally.exchanges.find(is_it, || short(exchange));
        traffic[Count::Publish] += 1;
        traffic[Count::PublishConfirm] += u64::from(wants_confirm);
        traffic[Count::Routed] += queues as u64;
        traffic
    }

    /// Counts a publish that no queue takes.
    #[cold]
    pub(super) fn count_unroutable(&mut self, exchange: &[u8], body: &[u8], is_returned: bool) {
        let count = match is_returned {
            true => Count::ReturnUnroutable,
            false => Count::DropUnroutable,
        };
        self.count_publish(exchange, body, 0)[count] += 1;
    }

    /// Counts messages of a queue that were written.
    pub(super) fn count_out(&mut self, queue: QueueId, count: Count, all: u64, redelivered: u64) {
        let traffic = self.tally.get_or_insert_default().queue(queue);
        traffic[count] += all;
        traffic[Count::Redeliver] += redelivered;
    }

    /// With what its confirms and its holders have counted by themselves.
    fn take_tally(&mut self, acks: &mut BTreeMap<(u16, QueueId), u64>) -> Option<Box<Tally>> {
        if let Mode::Confirm(confirms) = &mut self.mode
            && confirms.acked > 0
        {
            self.tally.get_or_insert_default().confirms += std::mem::take(&mut confirms.acked);
        }
        let own = (self.number, QueueId(0))..=(self.number, QueueId(u64::MAX));
        for ((_, queue), acks) in acks.extract_if(own, |_, _| true) {
            self.tally.get_or_insert_default().queue(queue)[Count::Ack] += acks;
        }
        self.tally.take()
    }

    /// The channel closes, and its holders are gone: its counts stay with the session.
    pub(super) fn leave_tally(&mut self, common: &mut Common) {
        let own = self.take_tally(common.holders.acks_of_the_gone());
        let tally = common.tally();
        tally.channels_closed += 1;
        if let Some(own) = own {
            tally.closed.exchanges.absorb(own.exchanges);
            tally.closed.queues.absorb(own.queues);
            tally.closed.confirms += own.confirms;
            tally.closed.sizes += &own.sizes;
        }
    }
}

impl Common {
    /// Counts unwritten deliveries that will not be requeued, for a closing channel or for all.
    pub(super) fn count_undelivered(&mut self, channel: Option<u16>) {
        let lost = self.deliveries.iter().map(|pending| match pending {
            Pending::Messages { number, messages } => {
                let holding = self
                    .holders
                    .get(*number)
                    .filter(|it| it.auto_ack && !it.acks_on_write);
                let holding = holding.filter(|it| channel.is_none_or(|of| of == it.channel));
                holding.map_or(0, |_| messages.len() as u64)
            }
            // A reply for a closed channel is counted when its turn comes.
            Pending::Reply { .. } => u64::from(channel.is_none()),
            _ => 0,
        });
        let lost: u64 = lost.sum();
        self.tally().discards[Discard::ConsumerGone] += lost;
    }

    pub(super) fn tally(&mut self) -> &mut SessionTally {
        self.tally.get_or_insert_default()
    }
}

impl Session {
    /// What was counted since the last call.
    pub fn take_tally(&mut self) -> SessionTally {
        let mut tally = *self.common.tally.take().unwrap_or_default();
        let mut acks = self.common.holders.take_acks();
        for channel in self.channels.iter_mut() {
            let own = channel.take_tally(&mut acks);
            tally.channels.extend(own.map(|own| (channel.number, own)));
        }
        tally
    }
}
