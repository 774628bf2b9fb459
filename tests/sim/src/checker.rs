//! Checks the simulator's named invariants during a run.
//!
//! The checker works from the clients' observations: publishes, confirms, deliveries and
//! acknowledgements.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;

use warren_cluster_core::ids::{ShardId, Time};
use warren_cluster_core::inbox::Corruption;

use crate::client::{Jobs, has_priorities, is_passing};
use crate::policies::Policy;
use crate::rng::Rng;

mod backups;
mod dead_letter_reasons;
mod dead_letters;
mod delays_and_duplicates;
mod discards;
mod lengths;
mod policies;
mod priorities;
mod recent_history;
pub(crate) mod shared_changes;
mod single_active_consumer;
mod suspected_nodes;

pub use dead_letter_reasons::Death;

/// Identifies one published message in one queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MessageKey {
    pub queue: u32,
    pub publisher: u32,
    pub seq: u64,
}

/// The range of keys that covers all messages of a queue.
fn all_of(queue: u32) -> RangeInclusive<MessageKey> {
    let bound = |publisher, seq| MessageKey {
        queue,
        publisher,
        seq,
    };
    bound(0, 0)..=bound(u32::MAX, u64::MAX)
}

/// A violated invariant, with a description of the violation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    pub invariant: &'static str,
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.text)
    }
}

/// Whether a queue or binding exists, as far as its client can know.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Known {
    Absent,
    Present,
    /// A change was requested, and the broker has not responded.
    Unknown,
}

impl Known {
    /// The state after a client has requested `wanted`, until the broker responds.
    #[must_use]
    pub fn unless(self, wanted: Self) -> Self {
        if self == wanted { self } else { Self::Unknown }
    }
}

/// The known state of a churning client's queue and of its only binding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Names {
    pub queue: Known,
    pub binding: Known,
}

/// Everything that the clients have observed about one message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct MessageState {
    confirmed: bool,
    /// It was published without confirms, and the broker reported no error.
    accepted: bool,
    refused: bool,
    /// The message's dead letter shows that a full queue rejected the publish.
    was_overflow_rejected: bool,
    /// The queue has no log, so the message may be lost with its node.
    is_unlogged: bool,
    /// The earliest time at which the message may expire.
    expiry: Option<Time>,
    /// The earliest time at which a delayed message may be delivered.
    due: Option<Time>,
    /// The message may be published several times, and its queue must keep only the first copy.
    is_deduplicated: bool,
    /// A wrong clock may have expired the message early.
    may_be_early: bool,
    /// The message expired while no delivery was in flight, so it must never be delivered.
    has_expired: bool,
    deliveries: u32,
    acknowledged: bool,
    /// `rejected` is set if the latest settlement was a reject, which dead-letters the message.
    /// `was_rejected` is set if any settlement was.
    rejected: bool,
    was_rejected: bool,
    /// The queue certainly had a dead-letter exchange when the message was rejected.
    must_be_dead_lettered: bool,
    published: Time,
    /// The message's number among all publishes of the run. `stored_before` is the number of
    /// publishes at the time of its confirm: all later publishes are behind it in the queue.
    published_as: u64,
    stored_before: Option<u64>,
    /// The message is routed through another queue, so it reaches its own queue some time after the
    /// confirm.
    goes_around: bool,
    /// `failures` counts the rejects with requeue. `losses_before` is the number of consumers that
    /// the queue had lost when the message was published.
    failures: u64,
    losses_before: u64,
    /// The message was settled, and no fault since then could have lost the settlement.
    ack_certain: bool,
    /// The node that read the settlement, and the time at which it did.
    acked_at: u64,
    acked: Time,
    /// Two consumers held the message concurrently, one of them on a node that may have been
    /// declared down. It is unknown which acknowledgement takes effect.
    contested: bool,
    /// The message may have been in flight to an auto-ack consumer when that consumer disconnected.
    may_be_lost: bool,
}

/// Checks one run.
#[derive(Default)]
pub struct Checker {
    messages: BTreeMap<MessageKey, MessageState>,
    /// The highest sequence number among first deliveries, by (consumer, queue, publisher).
    newest: BTreeMap<(u64, u32, u32), u64>,
    /// The newest first delivery of each priority, by (consumer, queue).
    ranks: BTreeMap<(u64, u32), priorities::Newest>,
    lengths: lengths::Lengths,
    counters: discards::Counters,
    remembered: recent_history::RecentHistory,
    /// The queues whose declare succeeded. The value is true if the queue may be lost with its
    /// node.
    declared: BTreeMap<u32, bool>,
    /// The known state of churning clients' queues, by client and slot.
    names: BTreeMap<(u32, u32), Names>,
    /// The time until which each churning client's queue with `x-expires` must exist.
    kept_until: BTreeMap<(u32, u32), Time>,
    pub(crate) jobs: Jobs,
    pub(crate) shared: shared_changes::SharedChanges,
    /// The number of requests to bind each queue to the fanout exchange.
    binding: BTreeMap<u32, u32>,
    /// The queues that are bound to the fanout exchange, each with the wall-clock time from which
    /// all nodes must know the binding.
    bound: BTreeMap<u32, Time>,
    violations: Vec<Violation>,
    /// The unsettled messages, each with its consumer and that consumer's node.
    held: BTreeMap<MessageKey, (u64, u64)>,
    /// The messages with a deduplication header, by queue.
    deduplicated: BTreeMap<u32, Vec<MessageKey>>,
    /// The active consumer of each single-active-consumer queue, and that consumer's node.
    active_consumers: BTreeMap<u32, (u64, u64)>,
    /// Acknowledged messages whose acknowledgement is not known to be committed.
    uncommitted_acks: BTreeSet<MessageKey>,
    /// Nodes that may currently be declared down. Their clients' unacknowledged messages may be
    /// redelivered.
    suspected: BTreeSet<u64>,
    /// Nodes that may have been declared down at any time in the run.
    ever_suspected: BTreeSet<u64>,
    /// Nodes that still follow a deposed leader of some shard, or did so a moment ago.
    behind: BTreeSet<u64>,
    /// Queues that have lost an auto-ack consumer.
    auto_acked: BTreeSet<u32>,
    /// The policies that each queue may have had, each with the time at which it ended.
    policies: BTreeMap<u32, Vec<(Policy, Time)>>,
    /// The policy that delays messages by a header is in effect on all nodes.
    pub is_holding: bool,
    /// For each consumer that a queue has lost, the time by which the leader must know of the loss.
    losses: BTreeMap<u32, Vec<Time>>,
    /// The current client may have exceeded the consumer timeout, so its messages may have been
    /// requeued.
    pub overdue: bool,
    /// The node of the current client, or 0 in a single-node run.
    pub node: u64,
    /// The time at which the node wrote the bytes that the current client reads, or 0 if the run
    /// does not track this.
    pub written: Time,
    /// A node started with a wrong clock, so delayed messages may be delivered too early or too
    /// late.
    pub clock_was_wrong: bool,
    /// The maximum offset of a node's wall clock from the true time, in milliseconds.
    pub ahead: u64,
    /// The true wall-clock time.
    pub now: Time,
    /// Message events for the trace. The code that steps the clients drains this list.
    pub notes: Vec<(&'static str, MessageKey)>,
    pub published: u64,
    pub confirmed: u64,
    pub delivered: u64,
    pub redelivered: u64,
    pub acknowledged: u64,
    /// The node of each server-named queue.
    server_named_queues: BTreeMap<String, u64>,
    /// For each pair of nodes: whether their messages to each other may be late or lost, and how
    /// often that condition has begun.
    apart: BTreeMap<(u64, u64), (bool, u64)>,
    /// The number of publishes to server-named queues, and the number of those that had to be
    /// routable.
    pub calls: u64,
    pub calls_certain: u64,
    /// The number of connections that the broker closed because an operation was temporarily
    /// unavailable.
    pub unavailable: u64,
    /// Some publishers use hash or random exchanges, which pick one of their bindings.
    pub chooses: bool,
    /// The run has flipped bits in old message bodies on a disk.
    pub rots: bool,
    /// Messages whose bodies are reported as corrupt with no intact copy, by shard, queue and id.
    damaged: BTreeSet<(ShardId, u64, u64)>,
}

/// The largest wall-clock jump, in either direction, that a node accepts without suspicion.
const CLOCK_MILLIS: u64 = 1_000;
/// The maximum time for which a node may use outdated definitions.
const STALENESS_MILLIS: u64 = 1_000;

impl Checker {
    /// Creates the checker for a seed's run.
    #[must_use]
    pub fn of_seed(seed: u64) -> Self {
        Self {
            chooses: seed % 4 == 1,
            ..Self::default()
        }
    }

    /// Records a node's reports of corrupt bodies. A node that is `alone` cannot repair them.
    pub fn record_corruptions(&mut self, corruptions: &[Corruption], alone: bool) {
        for corruption in corruptions {
            let body = corruption.body;
            if !self.rots {
                let text = format!("{body:?} is said to be damaged, and nothing was");
                self.violate("confirmed-survives", text);
            }
            if alone && corruption.repaired_from.is_none() {
                self.damaged.insert((body.shard, body.key, body.id));
            }
        }
    }

    /// The number of messages that are known to be lost to corruption.
    #[must_use]
    pub fn damaged(&self) -> usize {
        self.damaged.len()
    }

    /// Records that a client has received the name of its server-named queue.
    pub fn can_be_called(&mut self, name: &str, node: u64) {
        self.server_named_queues.insert(name.to_owned(), node);
    }

    /// Records that a client's server-named queue may have been deleted.
    pub fn hung_up(&mut self, name: &str) {
        self.server_named_queues.remove(name);
    }

    /// Picks a random server-named queue. Also returns the `apart_count` to pass to
    /// [`Self::called`].
    pub fn someone_to_call(&self, rng: &mut Rng) -> Option<(String, u64)> {
        let count = self.server_named_queues.len() as u64;
        let at = (count > 0).then(|| rng.below(count))?;
        let (name, host) = self.server_named_queues.iter().nth(at as usize)?;
        Some((name.clone(), self.apart_from(*host).1))
    }

    /// Returns whether the current client's node is partitioned from `host`, and how often it has
    /// been.
    fn apart_from(&self, host: u64) -> (bool, u64) {
        let nodes = (host.min(self.node), host.max(self.node));
        let apart = self.apart.get(&nodes).copied().unwrap_or_default();
        (apart.0 && host != self.node, apart.1)
    }

    /// Checks the response to a mandatory publish to a server-named queue. `apart_count` is the
    /// number of partitions between the two nodes before the publish.
    pub fn called(&mut self, name: &str, apart_count: u64, returned: bool) {
        self.calls += 1;
        let Some(&host) = self.server_named_queues.get(name) else {
            return;
        };
        if self.is_either_suspected(host) {
            return;
        }
        // Even a node that cannot reach the queue's node must not return the message as unroutable.
        self.calls_certain += u64::from(self.apart_from(host) == (false, apart_count));
        if returned {
            let at = self.node;
            let text = format!("queue {name} of node {host} is unknown at node {at}");
            self.violate("declared-is-declared", text);
        }
    }

    /// Records whether messages between two nodes may be late or lost. The smaller node id comes
    /// first.
    pub fn set_apart(&mut self, nodes: (u64, u64), apart: bool) {
        let (before, count) = self.apart.entry(nodes).or_default();
        *count += u64::from(apart && !*before);
        *before = apart;
    }

    /// Records that a client has sent a publish, with an optional TTL in milliseconds.
    pub fn published(&mut self, key: MessageKey, is_unlogged: bool, ttl: Option<u64>) {
        self.published += 1;
        self.notes.push(("published", key));
        self.messages.insert(
            key,
            MessageState {
                is_unlogged,
                published: self.now,
                published_as: self.published,
                expiry: ttl.map(|millis| Time(self.now.0 + millis)),
                losses_before: self.known_losses(key.queue),
                ..MessageState::default()
            },
        );
    }

    pub fn confirmed(&mut self, key: MessageKey) {
        self.notes.push(("confirmed", key));
        if let Some(state) = self.messages.get_mut(&key) {
            state.confirmed = true;
            state.stored_before = (!state.goes_around).then_some(self.published);
            self.confirmed += 1;
        }
        self.check_against_overflow_rejection(key);
    }

    /// Records that the message reaches its queue by being dead-lettered from another queue.
    pub fn goes_around(&mut self, key: MessageKey) {
        if let Some(state) = self.messages.get_mut(&key) {
            state.goes_around = true;
        }
    }

    pub fn refused(&mut self, key: MessageKey) {
        self.notes.push(("refused", key));
        if let Some(state) = self.messages.get_mut(&key) {
            // A duplicate of the refused publish may have been stored.
            state.refused = !state.is_deduplicated;
        }
    }

    /// Checks a delivery. `whole` is true if the body equals the published body.
    pub fn delivered(&mut self, consumer: u64, key: MessageKey, redelivered: bool, whole: bool) {
        self.delivered += 1;
        self.notes.push((
            if redelivered {
                "redelivered"
            } else {
                "delivered"
            },
            key,
        ));
        self.redelivered += u64::from(redelivered);
        self.check_against_dead_letter(key);
        let Some(state) = self.messages.get_mut(&key) else {
            self.violate(
                "no-ghosts",
                format!("{key:?} was delivered and never published"),
            );
            return;
        };
        state.deliveries += 1;
        let state = *state;
        let MessageState {
            ack_certain,
            refused,
            has_expired,
            due,
            ..
        } = state;
        self.record_holder(consumer, key);
        if due.is_some_and(|due| self.now.0 + self.ahead + CLOCK_MILLIS < due.0) {
            self.violate("lives-as-long", format!("{key:?} came before its time"));
        }
        if !whole {
            self.violate(
                "no-ghosts",
                format!("{key:?} has other bytes than were published"),
            );
        }
        if refused {
            self.violate("no-ghosts", format!("{key:?} was nacked to its publisher"));
        }
        if has_expired {
            self.violate("lives-as-long", format!("{key:?} came after its time"));
        }
        // A delivery may arrive late if the leader sent it before it declared the node down.
        let late = self.is_doubtful();
        if ack_certain && !late {
            self.violate(
                "no-ghosts",
                format!("{key:?} came back after it was acknowledged"),
            );
        }
        if !redelivered {
            self.check_first_delivery(consumer, key, &state);
        }
    }

    /// Checks a delivery whose `redelivered` flag is not set.
    fn check_first_delivery(&mut self, consumer: u64, key: MessageKey, state: &MessageState) {
        let late = self.is_doubtful();
        // Two cases are legal. The message was first delivered to this consumer, which then
        // exceeded the consumer timeout. Or the node is partitioned together with the previous
        // leader, and still accepts its deliveries.
        let is_from_before = self.overdue || self.behind.contains(&self.node);
        if state.ack_certain && late && !is_from_before && self.written > state.acked {
            let text = format!("{key:?} came back after it was acknowledged, as if it were new");
            self.violate("marked", text);
        }
        if state.deliveries > 1 && !late {
            let times = state.deliveries;
            let text = format!("{key:?} came {times} times, now as if for the first time");
            self.violate("once-in", text);
        }
        // Dead letters, delayed messages and deduplicated messages do not arrive in publish order.
        if !key.is_dead_letter() && state.due.is_none() && !state.is_deduplicated {
            self.check_publish_order(consumer, key);
            if has_priorities(key.queue) && !late {
                self.check_priority_order(consumer, key, state);
            }
        }
    }

    /// Checks that first deliveries keep their publisher's order.
    fn check_publish_order(&mut self, consumer: u64, key: MessageKey) {
        let newest = self
            .newest
            .entry((consumer, key.queue, key.publisher))
            .or_default();
        let before = std::mem::replace(newest, key.seq.max(*newest));
        if before > key.seq {
            self.violate("fifo", format!("{key:?} came after {before}"));
        }
    }

    /// Records that a consumer holds a message, and checks that no other consumer holds it.
    fn record_holder(&mut self, consumer: u64, key: MessageKey) {
        if self.overdue {
            return;
        }
        let before = self.held.insert(key, (consumer, self.node));
        let Some((other, at)) = before.filter(|(other, _)| *other != consumer) else {
            return;
        };
        if !self.is_either_suspected(at) {
            let text = format!("{key:?} went to consumer {consumer} while {other} had it");
            self.violate("held-once", text);
        }
        if let Some(state) = self.messages.get_mut(&key) {
            state.contested = true;
            state.ack_certain = false;
        }
    }

    /// Records that a node started with its clock ahead, so existing messages may expire early.
    pub fn clock_was_ahead(&mut self) {
        self.clock_was_wrong = true;
        for state in self.messages.values_mut() {
            state.may_be_early = state.expiry.is_some();
            state.due = state.due.map(|_| Time(0));
        }
    }

    /// Records that no delivery is in flight. Confirmed messages that have expired by now must
    /// never be delivered.
    pub fn nothing_is_in_flight(&mut self) {
        let now = self.now;
        for state in self.messages.values_mut() {
            let expired = state.expiry.is_some_and(|expiry| expiry <= now);
            state.has_expired = expired && state.confirmed;
        }
    }

    /// Records that the consumer no longer holds the message.
    pub fn released(&mut self, consumer: u64, key: MessageKey) {
        if self.held.get(&key).is_some_and(|(by, _)| *by == consumer) {
            self.held.remove(&key);
        }
    }

    /// Records that a consumer's connection has closed.
    pub fn consumer_gone(&mut self, consumer: u64) {
        self.held.retain(|_, (by, _)| *by != consumer);
    }

    /// Records that the broker has read a settlement but may have discarded it, for example because
    /// it was closing the connection.
    pub fn settled_in_vain(&mut self, key: MessageKey) {
        if let Some(state) = self.messages.get_mut(&key) {
            state.ack_certain = false;
        }
    }

    /// The broker has read the acknowledgement.
    pub fn acknowledged(&mut self, key: MessageKey) {
        self.notes.push(("acknowledged", key));
        if let Some(state) = self.messages.get_mut(&key) {
            self.acknowledged += u64::from(!state.acknowledged);
            state.acknowledged = true;
            state.rejected = false;
        }
        self.record_removal(key);
    }

    /// Records that the broker has read a settlement that removes the message from its queue.
    fn record_removal(&mut self, key: MessageKey) {
        if let Some(state) = self.messages.get_mut(&key) {
            state.acked_at = self.node;
            state.acked = self.now;
            state.ack_certain = !state.contested && !self.suspected.contains(&self.node);
            if state.ack_certain {
                self.uncommitted_acks.insert(key);
            }
        }
    }

    /// Records a crash of the current node. It loses its uncommitted acknowledgements and the
    /// messages of its unlogged queues.
    pub fn node_died(&mut self) {
        self.invalidate_uncommitted_acks(self.node);
        self.node_stopped();
    }

    /// Records that the node reports all its clients' acknowledgements as committed.
    pub fn settled(&mut self, node: u64) {
        let messages = &self.messages;
        self.uncommitted_acks.retain(|key| match messages.get(key) {
            Some(state) => state.acked_at != node,
            None => false,
        });
    }

    /// Records a graceful shutdown, which loses only the unlogged queues.
    pub fn node_stopped(&mut self) {
        self.newest.clear();
        self.messages.retain(|_, state| !state.is_unlogged);
        self.declared.retain(|_, is_unlogged| !*is_unlogged);
    }

    /// Records the loss of an auto-ack consumer. Deliveries in flight to it are lost.
    pub fn auto_ack_consumer_lost(&mut self, queue: u32) {
        self.auto_acked.insert(queue);
        for (_, state) in self.messages.range_mut(all_of(queue)) {
            state.may_be_lost |= !state.acknowledged;
        }
    }

    /// Records that a node may have failed to report lost auto-ack consumers, so leaders may have
    /// delivered more messages to them.
    pub fn doubt_auto_acks(&mut self) {
        for queue in self.auto_acked.clone() {
            self.auto_ack_consumer_lost(queue);
        }
    }

    /// Records a successful declare.
    pub fn declared(&mut self, queue: u32, is_unlogged: bool) {
        self.declared.insert(queue, is_unlogged);
    }

    /// Whether the queue was declared successfully and must still exist.
    #[must_use]
    pub fn is_declared(&self, queue: u32) -> bool {
        self.declared.contains_key(&queue)
    }

    /// Records a request to bind a queue to the fanout exchange.
    pub fn binds(&mut self, queue: u32) {
        *self.binding.entry(queue).or_default() += 1;
    }

    /// Records a successful bind to the fanout exchange. The client that creates the binding gets
    /// its response only when all nodes know the binding. A client that repeats the bind may get
    /// its response earlier.
    pub fn bound(&mut self, queue: u32) {
        let alone = self.binding.get(&queue) == Some(&1);
        let since = Time(self.now.0 + if alone { 0 } else { STALENESS_MILLIS });
        let bound = self.bound.entry(queue).or_insert(since);
        *bound = since.min(*bound);
    }

    /// Whether every node must route the fanout exchange's messages to this queue.
    #[must_use]
    pub fn is_bound(&self, queue: u32) -> bool {
        self.bound
            .get(&queue)
            .is_some_and(|since| *since <= self.now)
    }

    /// The number of declared queues.
    #[must_use]
    pub fn declared_count(&self) -> usize {
        self.declared.len()
    }

    /// Reports that a successful declare or other change of definitions has been lost.
    pub fn declared_is_gone(&mut self, queue: u32, text: &str) {
        self.violate("declared-is-declared", format!("queue {queue}: {text}"));
    }

    /// The known state of a churning client's queue.
    #[must_use]
    pub fn names(&self, client: u32, slot: u32) -> Names {
        let absent = Names {
            queue: Known::Absent,
            binding: Known::Absent,
        };
        let names = self.names.get(&(client, slot)).copied().unwrap_or(absent);
        let kept_until = self.kept_until.get(&(client, slot));
        if kept_until.is_some_and(|until| *until <= self.now) {
            return Names {
                queue: names.queue.unless(Known::Absent),
                binding: names.binding.unless(Known::Absent),
            };
        }
        names
    }

    /// Records that a churning client used its expiring queue, which must now exist until `until`.
    pub fn kept_until(&mut self, client: u32, slot: u32, until: Time) {
        self.kept_until.insert((client, slot), until);
    }

    pub fn set_names(&mut self, client: u32, slot: u32, names: Names) {
        self.names.insert((client, slot), names);
    }

    /// Records a full cluster outage, which deletes transient exchanges and their bindings.
    pub fn transient_exchanges_deleted(&mut self) {
        for ((client, _), names) in &mut self.names {
            if is_passing(*client) && names.binding == Known::Present {
                names.binding = Known::Unknown;
            }
        }
    }

    /// Adds a churning client's action to the trace.
    pub fn note_names(&mut self, what: &'static str, client: u32, slot: u32) {
        let key = MessageKey {
            queue: slot,
            publisher: client,
            seq: 0,
        };
        self.notes.push((what, key));
    }

    /// Reports a violation of the named invariant.
    pub fn violate(&mut self, invariant: &'static str, text: String) {
        self.violations.push(Violation { invariant, text });
    }

    /// Runs the final check after all queues were drained. Every confirmed message must have been
    /// acknowledged, or have had time to expire.
    pub fn drained(&mut self) {
        let now = self.now;
        let now = Time(now.0 + self.ahead);
        let expires = |state: &MessageState| state.expiry.is_some_and(|expiry| expiry <= now);
        let may_expire = |state: &MessageState| state.may_be_early || expires(state);
        let lost: Vec<_> = self
            .messages
            .iter()
            .filter(|(_, state)| state.confirmed && !state.acknowledged && !state.may_be_lost)
            .filter(|(key, state)| !self.may_be_gone(**key, state, may_expire(state)))
            .filter(|(key, _)| !self.is_acknowledged(&key.as_dead_letter()))
            .map(|(key, state)| format!("{key:?} was confirmed and is gone ({state:?})"))
            .chain(self.jobs.lost())
            .collect();
        if lost.len() <= self.damaged.len() {
            self.check_discards(may_expire);
            return;
        }
        for text in lost.into_iter().take(10) {
            self.violate("confirmed-survives", text);
        }
    }

    #[must_use]
    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }
}

#[cfg(test)]
mod tests;
