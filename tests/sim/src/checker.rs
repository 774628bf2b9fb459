//! Checks the simulator's named invariants during a run.
//!
//! The checker works from the clients' observations: publishes, confirms, deliveries and
//! acknowledgements.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;

use warren_cluster_core::ids::{ShardId, Time};
use warren_cluster_core::inbox::Damage;

use crate::client::{has_priorities, is_passing};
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
mod single_active_consumer;
mod suspected_nodes;

pub use dead_letter_reasons::Death;

/// One publish, as far as one queue is concerned.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MessageKey {
    pub queue: u32,
    pub publisher: u32,
    pub seq: u64,
}

/// All messages of a queue.
fn all_of(queue: u32) -> RangeInclusive<MessageKey> {
    let bound = |publisher, seq| MessageKey {
        queue,
        publisher,
        seq,
    };
    bound(0, 0)..=bound(u32::MAX, u64::MAX)
}

/// A broken invariant and how it shows.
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

/// What is known of something that was declared or deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Known {
    Absent,
    Present,
    /// Asked for, and not answered.
    Unknown,
}

impl Known {
    /// What it becomes when it is asked to become `wanted`, until that is answered.
    #[must_use]
    pub fn unless(self, wanted: Self) -> Self {
        if self == wanted { self } else { Self::Unknown }
    }
}

/// What is known of a churning client's queue and its one binding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Names {
    pub queue: Known,
    pub binding: Known,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Fate {
    confirmed: bool,
    /// It was published without confirms, and the broker reported no error.
    accepted: bool,
    refused: bool,
    /// Its dead letter says that a full queue did not let it in.
    is_turned_away: bool,
    /// The queue is not logged: it may go with the node.
    fragile: bool,
    /// It expires, but not before this.
    expiry: Option<Time>,
    /// It has to wait until then.
    due: Option<Time>,
    /// It was published again, or may be: its queue is to take the first that comes.
    is_repeated: bool,
    /// A clock that was wrong may have ended it before.
    may_be_early: bool,
    /// It has expired, and nobody was about to get it then.
    is_over: bool,
    deliveries: u32,
    acknowledged: bool,
    /// It was rejected last, and is to become a dead letter; or it was at any time.
    rejected: bool,
    was_rejected: bool,
    /// When that was so, its queue had dead letters.
    is_due_a_letter: bool,
    published: Time,
    /// It was the publish with this number, and in its queue before that one.
    published_as: u64,
    stored_before: Option<u64>,
    /// It comes to its queue some time after it was confirmed.
    goes_around: bool,
    /// How often a client gave it back as one that it could not handle, and how many consumers its
    /// queue had lost when it was published.
    failures: u64,
    losses_before: u64,
    /// Since it was settled nothing happened that could have lost that.
    ack_certain: bool,
    /// The node that has read how it was settled, and when.
    acked_at: u64,
    acked: Time,
    /// Two consumers had it at once, one of them on a node that may have been ruled out: which of
    /// their acknowledgements counts is not known.
    contested: bool,
    /// It may have been on its way to a consumer that does not acknowledge when that one went.
    may_be_lost: bool,
}

/// Checks one run.
#[derive(Default)]
pub struct Checker {
    fates: BTreeMap<MessageKey, Fate>,
    /// The newest first delivery of a publisher's messages, by (consumer, queue, publisher).
    newest: BTreeMap<(u64, u32, u32), u64>,
    /// The same of priorities, by (consumer, queue).
    ranks: BTreeMap<(u64, u32), priorities::Newest>,
    lengths: lengths::Lengths,
    counters: discards::Counters,
    remembered: recent_history::RecentHistory,
    /// Queues whose declare was answered, and whether they may go with the node.
    declared: BTreeMap<u32, bool>,
    /// By churning client and slot.
    names: BTreeMap<(u32, u32), Names>,
    /// Until when those are there that go by themselves, if nobody uses them.
    kept_until: BTreeMap<(u32, u32), Time>,
    /// How often somebody has asked to bind a queue to what goes to all.
    binding: BTreeMap<u32, u32>,
    /// Those that are bound, and from when on at every node, by the clock on the wall.
    bound: BTreeMap<u32, Time>,
    violations: Vec<Violation>,
    /// Messages that a consumer has and has not settled, and where it is connected.
    held: BTreeMap<MessageKey, (u64, u64)>,
    /// Messages that queues are to take once, by queue.
    once: BTreeMap<u32, Vec<MessageKey>>,
    /// The active consumers of queues that are to have one, and where they are connected.
    turns: BTreeMap<u32, (u64, u64)>,
    /// Acknowledged, and not known to be in the log.
    unsettled: BTreeSet<MessageKey>,
    /// Nodes that others may have ruled out: what their clients hold may go to others.
    doubtful: BTreeSet<u64>,
    /// Those that were so at any time.
    doubted: BTreeSet<u64>,
    /// Nodes that take somebody for a shard's leader who is none any more, or did a moment ago.
    behind: BTreeSet<u64>,
    /// Queues that consumers which take without acknowledging went from.
    auto_acked: BTreeSet<u32>,
    /// Those that each queue may have had, and until when.
    policies: BTreeMap<u32, Vec<(Policy, Time)>>,
    /// The queue that is to hold messages does so, wherever they are published.
    pub is_holding: bool,
    /// For each consumer that a queue has lost, the time by which its leader must know that.
    losses: BTreeMap<u32, Vec<Time>>,
    /// Others may have what the client holds that is at it.
    pub overdue: bool,
    /// The node whose client is at it; 0 where there is but one.
    pub node: u64,
    /// When the node wrote what its client reads now; 0 where nobody looks.
    pub written: Time,
    /// A node began with a wrong clock: what has to wait may wait for too long, or not long enough.
    pub clock_was_wrong: bool,
    /// How far a node's clock on the wall may be ahead of the true one, in milliseconds.
    pub ahead: u64,
    /// The clock on the wall.
    pub now: Time,
    /// What happened to which message, for the trace: whoever steps the clients takes it.
    pub notes: Vec<(&'static str, MessageKey)>,
    pub published: u64,
    pub confirmed: u64,
    pub delivered: u64,
    pub redelivered: u64,
    pub acknowledged: u64,
    /// Queues with names of the server's, and their nodes.
    callers: BTreeMap<String, u64>,
    /// By two nodes: whether they may not hear of each other in time, and how often that began.
    apart: BTreeMap<(u64, u64), (bool, u64)>,
    /// Publishes to such queues, and those of them that must have found their queue.
    pub calls: u64,
    pub calls_certain: u64,
    /// Clients that were told that something cannot be done at the moment.
    pub unavailable: u64,
    /// Some publishers reach their queues through exchanges that choose among their bindings.
    pub chooses: bool,
    /// Bits have turned on a disk, where old bodies lie.
    pub rots: bool,
    /// Messages whose bodies no node has any more, as the nodes say: by shard, queue and id.
    damaged: BTreeSet<(ShardId, u64, u64)>,
}

/// By how much a clock may jump that is believed all the same, there and back.
const CLOCK_MILLIS: u64 = 1_000;
/// How long a node may act on definitions that it had.
const STALENESS_MILLIS: u64 = 1_000;

impl Checker {
    /// For the run of this seed.
    #[must_use]
    pub fn of_seed(seed: u64) -> Self {
        Self {
            chooses: seed % 4 == 1,
            ..Self::default()
        }
    }

    /// A node says what came of bodies that its disk has not as they were written. One that is
    /// `alone` cannot have them from others.
    pub fn heard_of_damage(&mut self, damage: &[Damage], alone: bool) {
        for Damage { body, helper } in damage {
            if !self.rots {
                let text = format!("{body:?} is said to be damaged, and nothing was");
                self.violate("confirmed-survives", text);
            }
            if alone && helper.is_none() {
                self.damaged.insert((body.shard, body.key, body.id));
            }
        }
    }

    /// How many messages are known to be lost with their bodies.
    #[must_use]
    pub fn damaged(&self) -> usize {
        self.damaged.len()
    }

    /// A client was told the name of its queue.
    pub fn can_be_called(&mut self, name: &str, node: u64) {
        self.callers.insert(name.to_owned(), node);
    }

    /// A client's queue is gone, or may be.
    pub fn hung_up(&mut self, name: &str) {
        self.callers.remove(name);
    }

    /// One of the queues that clients have been told of, and what to ask about it with later.
    pub fn someone_to_call(&self, rng: &mut Rng) -> Option<(String, u64)> {
        let count = self.callers.len() as u64;
        let at = (count > 0).then(|| rng.below(count))?;
        let (name, host) = self.callers.iter().nth(at as usize)?;
        Some((name.clone(), self.apart_from(*host).1))
    }

    /// Whether the client's node and this one are apart, and how often they were.
    fn apart_from(&self, host: u64) -> (bool, u64) {
        let nodes = (host.min(self.node), host.max(self.node));
        let apart = self.apart.get(&nodes).copied().unwrap_or_default();
        (apart.0 && host != self.node, apart.1)
    }

    /// A mandatory publish to such a queue has its answer; it began when the nodes had been apart
    /// so often.
    pub fn called(&mut self, name: &str, apart_count: u64, returned: bool) {
        self.calls += 1;
        let Some(&host) = self.callers.get(name) else {
            return;
        };
        if self.is_doubtful_with(host) {
            return;
        }
        // Whoever cannot ask that node must not say that the queue is not there.
        self.calls_certain += u64::from(self.apart_from(host) == (false, apart_count));
        if returned {
            let at = self.node;
            let text = format!("queue {name} of node {host} is unknown at node {at}");
            self.violate("declared-is-declared", text);
        }
    }

    /// Whether two nodes may not hear of each other in time; the smaller one first.
    pub fn set_apart(&mut self, nodes: (u64, u64), apart: bool) {
        let (before, count) = self.apart.entry(nodes).or_default();
        *count += u64::from(apart && !*before);
        *before = apart;
    }

    /// A publish leaves its client, with a time to live in milliseconds if it has one.
    pub fn published(&mut self, key: MessageKey, fragile: bool, ttl: Option<u64>) {
        self.published += 1;
        self.notes.push(("published", key));
        self.fates.insert(
            key,
            Fate {
                fragile,
                published: self.now,
                published_as: self.published,
                expiry: ttl.map(|millis| Time(self.now.0 + millis)),
                losses_before: self.known_losses(key.queue),
                ..Fate::default()
            },
        );
    }

    pub fn confirmed(&mut self, key: MessageKey) {
        self.notes.push(("confirmed", key));
        if let Some(fate) = self.fates.get_mut(&key) {
            fate.confirmed = true;
            fate.stored_before = (!fate.goes_around).then_some(self.published);
            self.confirmed += 1;
        }
        self.compare_with_refusal(key);
    }

    /// The message dies first, and comes to its queue as a dead letter of another one.
    pub fn goes_around(&mut self, key: MessageKey) {
        if let Some(fate) = self.fates.get_mut(&key) {
            fate.goes_around = true;
        }
    }

    pub fn refused(&mut self, key: MessageKey) {
        self.notes.push(("refused", key));
        if let Some(fate) = self.fates.get_mut(&key) {
            // Another one like it may be there.
            fate.refused = !fate.is_repeated;
        }
    }

    /// A message reached a consumer. `whole` says whether its bytes were those published.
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
        self.compare_with_letter(key);
        let Some(fate) = self.fates.get_mut(&key) else {
            self.violate(
                "no-ghosts",
                format!("{key:?} was delivered and never published"),
            );
            return;
        };
        fate.deliveries += 1;
        let fate = *fate;
        let Fate {
            ack_certain,
            refused,
            is_over,
            due,
            ..
        } = fate;
        self.holds(consumer, key);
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
        if is_over {
            self.violate("lives-as-long", format!("{key:?} came after its time"));
        }
        // What a leader sent to a node that it then ruled out may come late.
        let late = self.is_doubtful();
        if ack_certain && !late {
            self.violate(
                "no-ghosts",
                format!("{key:?} came back after it was acknowledged"),
            );
        }
        if !redelivered {
            self.came_as_new(consumer, key, &fate);
        }
    }

    /// A message reached a consumer without the mark of those that others may have had.
    fn came_as_new(&mut self, consumer: u64, key: MessageKey, fate: &Fate) {
        let late = self.is_doubtful();
        // It was given to this consumer first, where consumers have so long for one. And a node
        // that is cut off together with the leader of before takes what that one sent.
        let is_from_before = self.overdue || self.behind.contains(&self.node);
        if fate.ack_certain && late && !is_from_before && self.written > fate.acked {
            let text = format!("{key:?} came back after it was acknowledged, as if it were new");
            self.violate("marked", text);
        }
        if fate.deliveries > 1 && !late {
            let times = fate.deliveries;
            let text = format!("{key:?} came {times} times, now as if for the first time");
            self.violate("once-in", text);
        }
        // Others come as they died, or were due, or when one of them was let in.
        if !key.is_letter() && fate.due.is_none() && !fate.is_repeated {
            self.compare_with_newest(consumer, key);
            if has_priorities(key.queue) && !late {
                self.compare_ranks(consumer, key, fate);
            }
        }
    }

    /// A message came for the first time.
    fn compare_with_newest(&mut self, consumer: u64, key: MessageKey) {
        let newest = self
            .newest
            .entry((consumer, key.queue, key.publisher))
            .or_default();
        let before = std::mem::replace(newest, key.seq.max(*newest));
        if before > key.seq {
            self.violate("fifo", format!("{key:?} came after {before}"));
        }
    }

    /// A consumer gets a message that another one may have.
    fn holds(&mut self, consumer: u64, key: MessageKey) {
        if self.overdue {
            return;
        }
        let before = self.held.insert(key, (consumer, self.node));
        let Some((other, at)) = before.filter(|(other, _)| *other != consumer) else {
            return;
        };
        if !self.is_doubtful_with(at) {
            let text = format!("{key:?} went to consumer {consumer} while {other} had it");
            self.violate("held-once", text);
        }
        if let Some(fate) = self.fates.get_mut(&key) {
            fate.contested = true;
            fate.ack_certain = false;
        }
    }

    /// A node started with a clock that is ahead: what was there may expire too early.
    pub fn clock_was_ahead(&mut self) {
        self.clock_was_wrong = true;
        for fate in self.fates.values_mut() {
            fate.may_be_early = fate.expiry.is_some();
            fate.due = fate.due.map(|_| Time(0));
        }
    }

    /// Everything has come to rest: what is in a queue and has expired by now is nobody's any more.
    pub fn nothing_is_under_way(&mut self) {
        let now = self.now;
        for fate in self.fates.values_mut() {
            let expired = fate.expiry.is_some_and(|expiry| expiry <= now);
            fate.is_over = expired && fate.confirmed;
        }
    }

    /// The consumer has the message no more: it was settled, or it is gone.
    pub fn released(&mut self, consumer: u64, key: MessageKey) {
        if self.held.get(&key).is_some_and(|(by, _)| *by == consumer) {
            self.held.remove(&key);
        }
    }

    /// A consumer's connection is gone.
    pub fn consumer_gone(&mut self, consumer: u64) {
        self.held.retain(|_, (by, _)| *by != consumer);
    }

    /// The broker has read how a message was settled, but may have thrown it away: it has told the
    /// client that the connection ends.
    pub fn settled_in_vain(&mut self, key: MessageKey) {
        if let Some(fate) = self.fates.get_mut(&key) {
            fate.ack_certain = false;
        }
    }

    /// The broker has read the acknowledgement.
    pub fn acknowledged(&mut self, key: MessageKey) {
        self.notes.push(("acknowledged", key));
        if let Some(fate) = self.fates.get_mut(&key) {
            self.acknowledged += u64::from(!fate.acknowledged);
            fate.acknowledged = true;
            fate.rejected = false;
        }
        self.leaves(key);
    }

    /// The broker has read that the message does not stay in its queue.
    fn leaves(&mut self, key: MessageKey) {
        if let Some(fate) = self.fates.get_mut(&key) {
            fate.acked_at = self.node;
            fate.acked = self.now;
            fate.ack_certain = !fate.contested && !self.doubtful.contains(&self.node);
            if fate.ack_certain {
                self.unsettled.insert(key);
            }
        }
    }

    /// The node died: acknowledgements that were not in its log yet are lost with it, and so are
    /// messages of queues that have no log.
    pub fn node_died(&mut self) {
        self.unsure(self.node);
        self.node_stopped();
    }

    /// All that clients of the node have acknowledged is in the log, as it says.
    pub fn settled(&mut self, node: u64) {
        let fates = &self.fates;
        self.unsettled.retain(|key| match fates.get(key) {
            Some(fate) => fate.acked_at != node,
            None => false,
        });
    }

    /// The node stopped in order: only queues without a log are gone.
    pub fn node_stopped(&mut self) {
        self.newest.clear();
        self.fates.retain(|_, fate| !fate.fragile);
        self.declared.retain(|_, fragile| !*fragile);
    }

    /// A consumer went that takes without acknowledging: what was on its way is lost.
    pub fn auto_ack_consumer_lost(&mut self, queue: u32) {
        self.auto_acked.insert(queue);
        for (_, fate) in self.fates.range_mut(all_of(queue)) {
            fate.may_be_lost |= !fate.acknowledged;
        }
    }

    /// A node cannot say, or could not, that such consumers went: more is sent to them.
    pub fn doubt_auto_acks(&mut self) {
        for queue in self.auto_acked.clone() {
            self.auto_ack_consumer_lost(queue);
        }
    }

    /// A declare was answered.
    pub fn declared(&mut self, queue: u32, fragile: bool) {
        self.declared.insert(queue, fragile);
    }

    /// Whether a declare of the queue was answered, and it must still be there.
    #[must_use]
    pub fn is_declared(&self, queue: u32) -> bool {
        self.declared.contains_key(&queue)
    }

    /// Somebody asks to bind a queue to what goes to all.
    pub fn binds(&mut self, queue: u32) {
        *self.binding.entry(queue).or_default() += 1;
    }

    /// That was answered. The one who made it so was told when every node knew; of several any may
    /// have been told of what was still on its way to some nodes.
    pub fn bound(&mut self, queue: u32) {
        let alone = self.binding.get(&queue) == Some(&1);
        let since = Time(self.now.0 + if alone { 0 } else { STALENESS_MILLIS });
        let bound = self.bound.entry(queue).or_insert(since);
        *bound = since.min(*bound);
    }

    /// Whether what goes to all goes to this queue, at whatever node.
    #[must_use]
    pub fn is_bound(&self, queue: u32) -> bool {
        self.bound
            .get(&queue)
            .is_some_and(|since| *since <= self.now)
    }

    /// How many queues were declared.
    #[must_use]
    pub fn declared_count(&self) -> usize {
        self.declared.len()
    }

    /// A declare that was answered is not seen any more.
    pub fn declared_is_gone(&mut self, queue: u32, text: &str) {
        self.violate("declared-is-declared", format!("queue {queue}: {text}"));
    }

    /// What is known of a churning client's queue.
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

    /// A churning client's queue was used, and does not go before that time.
    pub fn kept_until(&mut self, client: u32, slot: u32, until: Time) {
        self.kept_until.insert((client, slot), until);
    }

    pub fn set_names(&mut self, client: u32, slot: u32, names: Names) {
        self.names.insert((client, slot), names);
    }

    /// Nobody served the cluster for a time: transient exchanges are gone, with their bindings.
    pub fn exchanges_went(&mut self) {
        for ((client, _), names) in &mut self.names {
            if is_passing(*client) && names.binding == Known::Present {
                names.binding = Known::Unknown;
            }
        }
    }

    /// A churning client does something, for the trace.
    pub fn note_names(&mut self, what: &'static str, client: u32, slot: u32) {
        let key = MessageKey {
            queue: slot,
            publisher: client,
            seq: 0,
        };
        self.notes.push((what, key));
    }

    /// Anything else that must not happen, by name.
    pub fn violate(&mut self, invariant: &'static str, text: String) {
        self.violations.push(Violation { invariant, text });
    }

    /// All queues were drained: every confirmed message must have been acknowledged by then, or
    /// have had the time to expire.
    pub fn drained(&mut self) {
        let now = self.now;
        let now = Time(now.0 + self.ahead);
        let expires = |fate: &Fate| fate.expiry.is_some_and(|expiry| expiry <= now);
        let may_expire = |fate: &Fate| fate.may_be_early || expires(fate);
        let lost: Vec<_> = self
            .fates
            .iter()
            .filter(|(_, fate)| fate.confirmed && !fate.acknowledged && !fate.may_be_lost)
            .filter(|(key, fate)| !self.may_be_gone(**key, fate, may_expire(fate)))
            .filter(|(key, _)| !self.is_acknowledged(&key.as_letter()))
            .map(|(key, fate)| format!("{key:?} was confirmed and is gone ({fate:?})"))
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
mod tests {
    use super::*;

    fn key(seq: u64) -> MessageKey {
        MessageKey {
            queue: 2,
            publisher: 2,
            seq,
        }
    }

    fn names(checker: &Checker) -> Vec<&'static str> {
        checker
            .violations()
            .iter()
            .map(|violation| violation.invariant)
            .collect()
    }

    #[test]
    fn an_honest_run_has_no_violations() {
        let mut checker = Checker::default();
        for seq in 1..=3 {
            checker.published(key(seq), false, None);
            checker.confirmed(key(seq));
            checker.delivered(9, key(seq), false, true);
        }
        checker.delivered(9, key(2), true, true);
        for seq in 1..=3 {
            checker.acknowledged(key(seq));
        }
        checker.drained();
        assert_eq!(names(&checker), Vec::<&str>::new());
    }

    #[test]
    fn each_violation_has_its_name() {
        let mut checker = Checker::default();
        checker.delivered(9, key(1), false, true);
        checker.published(key(2), false, None);
        checker.published(key(3), false, None);
        checker.delivered(9, key(3), false, true);
        checker.delivered(9, key(2), false, true);
        checker.delivered(9, key(2), false, true);
        checker.acknowledged(key(3));
        checker.delivered(9, key(3), true, true);
        checker.published(key(4), false, None);
        checker.confirmed(key(4));
        checker.drained();
        assert_eq!(
            names(&checker),
            [
                "no-ghosts",
                "fifo",
                "once-in",
                "fifo",
                "no-ghosts",
                "confirmed-survives"
            ]
        );
    }

    #[test]
    fn what_expires_may_go_once_its_time_has_come() {
        let mut checker = Checker::default();
        checker.published(key(1), false, Some(50));
        checker.confirmed(key(1));
        checker.now = Time(50);
        checker.drained();
        assert_eq!(names(&checker), Vec::<&str>::new());
        checker.now = Time(49);
        checker.drained();
        assert_eq!(names(&checker), ["confirmed-survives"]);
    }

    #[test]
    fn nobody_gets_what_has_expired_long_ago() {
        let mut checker = Checker::default();
        for (seq, ttl) in [(1, Some(50)), (2, Some(80)), (3, None)] {
            checker.published(key(seq), false, ttl);
            checker.confirmed(key(seq));
        }
        checker.now = Time(50);
        checker.nothing_is_under_way();
        for seq in 1..=3 {
            checker.delivered(9, key(seq), false, true);
        }
        assert_eq!(names(&checker), ["lives-as-long"]);
    }

    #[test]
    fn an_unlogged_queue_may_go_with_its_node() {
        let mut checker = Checker::default();
        checker.published(key(1), true, None);
        checker.confirmed(key(1));
        checker.node_died();
        checker.drained();
        assert_eq!(names(&checker), Vec::<&str>::new());
    }
}
