//! Message counters per channel, exchange and queue. The driver takes them every few seconds.
//!
//! Invariants:
//! - a message is counted once, without an allocation if its exchange or queue was used recently;
//! - there are entries only for exchanges and queues that were used since the counters were taken.

use std::collections::BTreeMap;
use std::ops::{AddAssign, Index, IndexMut};

use bytes::Bytes;
use warren_protocol::ShortString;

use super::consumer::Consumers;
use super::consumer::holders::HolderTable;
use super::producer::Producer;
use super::rejections::{Applicant, Rejected};
use super::{Endpoint, short};
use crate::definitions::QueueKind;
use crate::discards::Discards;
use crate::ids::QueueId;

/// The upper bounds of RabbitMQ's body size buckets. One more bucket counts larger bodies.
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

/// A queue with its type, so that the totals per type need no lookup in the topology.
pub type TypedQueue = (QueueId, QueueKind);

/// The queue under which direct replies are counted.
pub const NO_QUEUE: TypedQueue = (QueueId(0), QueueKind::Classic);

/// The number of exchanges or queues per channel that are found by a linear search.
const RECENT_MAX: usize = 8;

/// The kinds of message counters, under RabbitMQ's names. Nodes send them to each other in this
/// order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Count {
    Publish,
    /// Publishes on a channel in confirm mode.
    PublishConfirm,
    /// Copies that were routed to queues.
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

/// The value of each kind of counter ([`Count`]).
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

/// Traffic by exchange or queue. A key may occur twice.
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

    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.earlier.len() + self.recent.len()
    }

    pub fn into_entries(self) -> impl Iterator<Item = (K, Traffic)> {
        self.earlier.into_iter().chain(self.recent)
    }
}

/// The traffic of one channel, or the sum of several channels.
#[derive(Debug, Default)]
pub struct ChannelCounters {
    pub exchanges: Counts<ShortString>,
    pub queues: Counts<TypedQueue>,
    /// The confirms of the whole channel. They are not counted per exchange.
    pub confirms: u64,
    pub sizes: Sizes,
}

/// The counts of a session since the driver last took them.
#[derive(Debug, Default)]
pub struct SessionCounters {
    /// The counters of open channels, by channel number.
    pub channels: Vec<(u16, Box<ChannelCounters>)>,
    /// The sum of the channels that were closed in this interval.
    pub closed: ChannelCounters,
    pub channels_opened: u64,
    pub channels_closed: u64,
    pub queues_declared: u64,
    pub discards: Discards,
    pub rejected: Vec<Rejected>,
    /// The error codes that a client of the stream protocol was sent, with their counts.
    pub stream_errors: Vec<(u16, u64)>,
    /// It is set if the connection was refused during its handshake.
    pub applicant: Option<Box<Applicant>>,
    /// A queue with a message that the client keeps requeueing without a limit.
    pub looping: Option<QueueId>,
    /// The consumers that have changed. Each appears at most once.
    pub consumers: Vec<ConsumerChange>,
    /// Further consumers that have changed. Only a session with many consumers uses this form.
    pub consumer_flags: Vec<ConsumerFlag>,
    /// More consumers have changed, so the driver has to take the counters again.
    pub is_partial: bool,
}

/// A consumer that has started, changed or ended.
#[derive(Debug)]
pub struct ConsumerChange {
    pub channel: u16,
    /// The number of the consumer's [`crate::ids::Holder`].
    pub number: u32,
    /// The consumer's current state, or `None` if it has ended.
    pub current: Option<ConsumerInfo>,
}

/// A consumer that was reported before, is not stalled, and has at most one unacknowledged message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConsumerFlag {
    pub channel: u16,
    pub number: u32,
    pub has_unacked: bool,
}

/// A consumer, as statistics list it.
#[derive(Debug, Default)]
pub struct ConsumerInfo {
    pub tag: Vec<u8>,
    pub queue: QueueId,
    pub auto_ack: bool,
    pub exclusive: bool,
    pub priority: i32,
    /// The consumer's `x-consumer-timeout` argument.
    pub timeout: Option<u32>,
    /// The encoded entries of a table with its other arguments.
    pub arguments: Bytes,
    pub prefetch_count: u32,
    pub messages_unacknowledged: u32,
    /// The consumer had unacknowledged messages at its last report, and has settled none since.
    pub is_stalled: bool,
}

impl Producer {
    /// Counts a publish that is routed to this many queues.
    #[inline(always)]
    pub(super) fn count_publish(
        &mut self,
        exchange: &[u8],
        body: &[u8],
        queues: usize,
    ) -> &mut Traffic {
        let counters = self.counters.get_or_insert_default();
        counters.sizes.add(body.len() as u64);
        // The default exchange's empty name is matched by its length, which saves a function call.
        let is_it = |name: &ShortString| {
            let name = name.as_bytes();
            name.len() == exchange.len() && (name.is_empty() || name == exchange)
        };
        let traffic = counters.exchanges.find(is_it, || short(exchange));
        traffic[Count::Publish] += 1;
        traffic[Count::PublishConfirm] += u64::from(self.wants_confirms);
        traffic[Count::Routed] += queues as u64;
        traffic
    }

    /// Counts positive confirms that were sent to the client.
    pub(crate) fn count_confirms(&mut self, confirms: u64) {
        if confirms > 0 {
            self.counters.get_or_insert_default().confirms += confirms;
        }
    }
}

impl Consumers {
    /// Counts gets and direct replies. Consumers count their deliveries in their holders.
    pub(crate) fn count_deliveries(
        &mut self,
        queue: TypedQueue,
        count: Count,
        all: u64,
        redelivered: u64,
    ) {
        let traffic = self
            .counters
            .get_or_insert_default()
            .find(|it| *it == queue, || queue);
        traffic[count] += all;
        traffic[Count::Redeliver] += redelivered;
    }
}

impl Endpoint {
    pub(crate) fn counters(&mut self) -> &mut SessionCounters {
        self.counters.get_or_insert_default()
    }

    /// Takes everything that was counted since the last call, given the open channels.
    pub(crate) fn take_counters<'a>(
        &mut self,
        channels: impl IntoIterator<Item = (&'a mut Producer, &'a mut Consumers)>,
    ) -> SessionCounters {
        let mut counters = *self.counters.take().unwrap_or_default();
        self.holders.report(&mut counters);
        for (producer, consumers) in channels {
            let own = take_channel(producer, consumers, &mut self.holders);
            counters
                .channels
                .extend(own.map(|own| (consumers.channel, own)));
        }
        counters
    }

    /// Keeps the counters of a closed channel, after its holders were removed.
    pub(crate) fn keep_counters(&mut self, (producer, consumers): (&mut Producer, &mut Consumers)) {
        let own = take_channel(producer, consumers, &mut self.holders);
        let counters = self.counters();
        if let Some(own) = own {
            counters.closed.exchanges.absorb(own.exchanges);
            counters.closed.queues.absorb(own.queues);
            counters.closed.confirms += own.confirms;
            counters.closed.sizes += &own.sizes;
        }
    }
}

/// Merges the counters of both halves of a channel with the counters of its holders.
fn take_channel(
    producer: &mut Producer,
    consumers: &mut Consumers,
    holders: &mut HolderTable,
) -> Option<Box<ChannelCounters>> {
    let mut traffic = holders.take_traffic(consumers.channel);
    if !traffic.is_empty() {
        // These counters are not searched again, so they need no tree.
        let recent = &mut consumers.counters.get_or_insert_default().recent;
        traffic.append(recent);
        *recent = traffic;
    }
    let mut counters = producer.counters.take();
    if let Some(queues) = consumers.counters.take() {
        counters.get_or_insert_default().queues = *queues;
    }
    counters
}
