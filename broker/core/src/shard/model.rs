//! Tests a shard against a naive reference model by applying the same steps to both.
//!
//! The model checks the behaviour that clients see:
//! - Messages are neither lost nor duplicated, arrive in order, and are counted exactly.
//! - Redeliveries are marked, and no consumer's credit is exceeded.
//! - A message is removed once it has expired or reached its delivery limit.
//! - A queue over its limit drops only the excess, starting with the next message to be delivered.
//! - A consumer that times out loses all its messages, and other consumers lose none.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use warren_cluster_core::ids::{Instant, Now, Time};
use warren_cluster_core::machine::Machine;
use warren_cluster_core::read::Reader;
use warren_protocol::Properties;

use crate::definitions::QueueOptions;
use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};
use crate::message;

use super::browse::waits;
use super::command::{self, Command};
use super::effect::{Delivered, Effect, Reply};
use super::input::{Attach, Input, QueueConfig, Settle, Verdict, Window};
use super::rig::Rig;

mod steps;

use steps::{ConsumerSettings, QUEUES, Step, options, step};

#[derive(Default)]
struct ModelQueue {
    next: u64,
    bodies: BTreeMap<u64, Vec<u8>>,
    ready: BTreeSet<u64>,
    options: QueueOptions,
    /// The ranks of the messages, if the queue has priorities.
    ranks: BTreeMap<u64, u8>,
    /// The unacknowledged messages, with their holders and the times of their deliveries.
    held: BTreeMap<u64, (Holder, Instant)>,
    /// The messages that were delivered at least once, with their numbers of failures.
    seen: BTreeMap<u64, u32>,
    consumers: BTreeMap<Holder, ModelConsumer>,
    expiry: BTreeMap<u64, Time>,
    /// Messages from this id on arrived while a consumer may have been waiting, so they may be
    /// delivered although they have expired.
    fresh: Option<u64>,
    /// The messages that this flush has delivered.
    out: Vec<u64>,
    /// The number of messages that this flush has delivered, if the queue has unreserved ids. An
    /// unreserved head blocks the other messages until the queue drops it, and the rest is then
    /// delivered immediately.
    held_up: u64,
    /// The lower and upper bound of the messages that each purge in flight removes.
    purged: Vec<(u64, u64)>,
}

struct ModelConsumer {
    auto_ack: bool,
    prefetch: u64,
    window: u64,
}

struct Model {
    rig: Rig,
    queues: BTreeMap<QueueId, ModelQueue>,
    published: u64,
    gets: BTreeMap<u64, (QueueId, Holder, bool)>,
    tokens: u64,
}

fn holder_of(number: u8) -> Holder {
    Holder {
        session: SessionId(u64::from(number / 2) + 1),
        number: u32::from(number % 2),
    }
}

fn queue_of(number: u8) -> QueueId {
    QueueId(u64::from(number) + 1)
}

impl ModelQueue {
    fn has_expired(&self, id: u64, now: Time) -> bool {
        self.expiry.get(&id).is_some_and(|expiry| *expiry <= now)
    }

    fn is_fresh(&self, id: u64) -> bool {
        self.fresh.is_some_and(|fresh| id >= fresh)
    }

    /// The sort key of the delivery order.
    fn turn(&self, id: u64) -> (Reverse<u8>, u64) {
        (Reverse(self.ranks[&id]), id)
    }

    fn ready_by_turn(&self) -> Vec<u64> {
        let mut ids: Vec<_> = self.ready.iter().copied().collect();
        ids.sort_by_key(|id| self.turn(*id));
        ids
    }

    /// Drops messages from the head until `left` remain.
    fn shorten_to(&mut self, left: u64) {
        let ready = self.ready.len() as u64;
        let most = self.options.max_length.unwrap_or(u64::MAX);
        let most = most.saturating_sub(std::mem::take(&mut self.held_up));
        assert!(left >= ready.min(most), "{left} of {ready} are left");
        let rest = self.ready_by_turn().split_off((ready - left) as usize);
        self.ready = rest.into_iter().collect();
    }

    /// The ready messages that have not expired.
    fn certain(&self, now: Time) -> BTreeSet<u64> {
        let ready = self.ready.iter().copied();
        ready.filter(|id| !self.has_expired(*id, now)).collect()
    }

    /// The ready messages that the shard may still have.
    fn possible(&self, now: Time) -> BTreeSet<u64> {
        let ready = self.ready.iter().copied();
        ready
            .filter(|id| !self.has_expired(*id, now) || self.is_fresh(*id))
            .collect()
    }

    fn counts(&self, now: Time) -> (u64, u64) {
        let certain = self.certain(now).len() as u64;
        let most = self.options.max_length.unwrap_or(u64::MAX);
        (certain.min(most), self.possible(now).len() as u64)
    }

    fn take_back(&mut self, id: u64, failed: bool) {
        self.held.remove(&id);
        let failures = self.seen.entry(id).or_default();
        *failures += u32::from(failed);
        let limit = self.options.delivery_limit.filter(|_| failed);
        if limit.is_none_or(|limit| *failures <= limit) {
            self.ready.insert(id);
        }
    }

    /// Checks a holder's consumer timeout, and requeues its messages.
    fn overdue(&mut self, holder: Holder, now: Instant) {
        let timeout = self.options.consumer_timeout.expect("there is a time");
        let of =
            |(by, since): &&(Holder, Instant)| *by == holder && since.plus_millis(timeout) <= now;
        assert!(
            self.held.values().any(|it| of(&it)),
            "nobody is cancelled early"
        );
        self.consumers.remove(&holder);
        for id in self.held_by(holder).collect::<Vec<_>>() {
            self.take_back(id, false);
        }
    }

    fn gone(&mut self, holder: Holder) {
        self.consumers.remove(&holder);
        let held: Vec<_> = self.held_by(holder).collect();
        for id in held {
            self.take_back(id, true);
        }
    }

    fn held_by(&self, holder: Holder) -> impl Iterator<Item = u64> {
        let held = self.held.iter();
        held.filter_map(move |(id, (by, _))| (*by == holder).then_some(*id))
    }

    fn delivered(&mut self, message: &Delivered, holder: Option<Holder>, now: Instant) {
        let id = message.id.0;
        let body = message::body(&message.message).expect("an encoded message");
        assert_eq!(
            self.bodies.get(&id).map(Vec::as_slice),
            Some(&*body),
            "no ghosts"
        );
        assert!(self.ready.remove(&id), "message {id} was not ready");
        assert_eq!(message.redelivered, self.seen.contains_key(&id));
        let failed = *self.seen.entry(id).or_default();
        assert_eq!(message.delivery_count, failed);
        self.out.push(id);
        if let Some(holder) = holder {
            self.held.insert(id, (holder, now));
        }
    }

    fn has_credit(&self, holder: Holder, consumer: &ModelConsumer) -> bool {
        let held = self.held_by(holder).count() as u64;
        let room = consumer.auto_ack || consumer.prefetch == 0 || held < consumer.prefetch;
        room && consumer.window > 0
    }
}

impl Model {
    fn new(logged: bool, options: &QueueOptions) -> Self {
        let mut rig = Rig::new(logged);
        let mut queues = BTreeMap::new();
        for number in 0..QUEUES as u8 {
            let queue = queue_of(number);
            let config = QueueConfig {
                options: options.encode(),
                ..QueueConfig::default()
            };
            rig.input(Input::Create { queue, config });
            let model = ModelQueue {
                next: 1,
                options: options.clone(),
                ..ModelQueue::default()
            };
            queues.insert(queue, model);
        }
        rig.commit();
        Self {
            rig,
            queues,
            published: 0,
            gets: BTreeMap::new(),
            tokens: 0,
        }
    }

    fn queue(&mut self, queue: QueueId) -> &mut ModelQueue {
        self.queues.get_mut(&queue).expect("made at the start")
    }

    fn token(&mut self) -> Token {
        self.tokens += 1;
        Token(self.tokens)
    }

    fn play(&mut self, step: Step) {
        match step {
            Step::Publish {
                queues,
                messages,
                ttl,
                priority,
            } => {
                let queues: Vec<_> = (0..QUEUES as u8)
                    .filter(|queue| queues & (1 << queue) != 0)
                    .map(queue_of)
                    .collect();
                let is_limited = self.queue(queue_of(0)).options.max_length.is_some();
                let ttl = ttl.map(u64::from).filter(|_| !is_limited);
                let properties = Properties::EMPTY.edit().priority(priority).finish();
                for _ in 0..messages {
                    self.published += 1;
                    let parts = message::MessageParts {
                        properties: &properties,
                        body: &self.published.to_le_bytes(),
                        ..message::MessageParts::default()
                    };
                    self.rig.publish_parts(&queues, ttl, &parts);
                }
            }
            Step::Flush => self.flush(),
            Step::Pass { millis } => {
                if self.rig.pass(u64::from(millis)) {
                    self.flush();
                }
            }
            Step::Gather => self.rig.gather(),
            Step::Apply { entries } => (0..entries).for_each(|_| self.apply()),
            Step::Cold => self.rig.store.cold = true,
            Step::Warm => {
                self.rig.warm();
                self.flush();
            }
            step => {
                let input = self.input(step);
                self.rig.input(input);
                self.shorten();
            }
        }
        self.check_effects();
    }

    /// Applies a step to the model, and returns the input for the shard.
    fn input(&mut self, step: Step) -> Input {
        let requester = SessionId(9);
        match step {
            Step::Attach {
                holder,
                queue,
                settings,
            } => self.attach(holder_of(holder), queue_of(queue), settings),
            Step::Detach { holder, queue } => {
                let (holder, queue) = (holder_of(holder), queue_of(queue));
                self.queue(queue).consumers.remove(&holder);
                let token = self.token();
                Input::Detach {
                    queue,
                    holder,
                    token,
                }
            }
            Step::Gone { holder, queue } => self.gone(holder_of(holder), queue_of(queue)),
            Step::SessionGone { session } => self.session_gone(session),
            Step::Credit {
                holder,
                queue,
                messages,
            } => {
                let (holder, queue) = (holder_of(holder), queue_of(queue));
                let messages = u32::from(messages);
                if let Some(consumer) = self.queue(queue).consumers.get_mut(&holder) {
                    consumer.window += u64::from(messages);
                }
                Input::Credit {
                    queue,
                    holder,
                    messages,
                    bytes: 0,
                }
            }
            Step::Settle {
                holder,
                queue,
                ids,
                verdict,
            } => self.settle(holder_of(holder), queue_of(queue), ids, verdict),
            Step::Get {
                holder,
                queue,
                auto_ack,
            } => {
                let (holder, queue) = (holder_of(holder), queue_of(queue));
                let token = self.token();
                self.gets.insert(token.0, (queue, holder, auto_ack));
                Input::Get {
                    queue,
                    holder,
                    auto_ack,
                    token,
                    ignores_throttle: false,
                }
            }
            Step::Purge { queue } => self.purge(queue),
            Step::Discard { queue, ids } => self.discard(queue, ids),
            Step::Count { queue } => Input::Count {
                queue: queue_of(queue),
                requester,
                token: Token(u64::from(queue)),
            },
            _ => unreachable!("not an input"),
        }
    }

    fn attach(&mut self, holder: Holder, queue: QueueId, settings: ConsumerSettings) -> Input {
        let consumer = ModelConsumer {
            auto_ack: settings.auto_ack,
            prefetch: u64::from(settings.prefetch),
            window: u64::from(settings.window),
        };
        let token = self.token();
        let consumers = &mut self.queue(queue).consumers;
        consumers.entry(holder).or_insert(consumer);
        Input::Attach(Attach {
            holder,
            queue,
            auto_ack: settings.auto_ack,
            exclusive: false,
            priority: i32::from(settings.priority),
            prefetch: u32::from(settings.prefetch),
            timeout: None,
            window: Window {
                messages: u32::from(settings.window),
                bytes: 1 << 40,
            },
            token,
        })
    }

    fn gone(&mut self, holder: Holder, queue: QueueId) -> Input {
        self.queue(queue).gone(holder);
        self.gets.retain(|_, get| (get.0, get.1) != (queue, holder));
        Input::RemoveHolder { queue, holder }
    }

    fn purge(&mut self, number: u8) -> Input {
        let queue = queue_of(number);
        let now = self.rig.now.wall;
        let model = self.queue(queue);
        let counts = model.counts(now);
        model.purged.push(counts);
        model.ready.clear();
        Input::Purge {
            queue,
            requester: SessionId(9),
            token: Token(u64::from(number)),
        }
    }

    /// Discards every second message of a range, in descending order.
    fn discard(&mut self, number: u8, (first, count): (u16, u16)) -> Input {
        let queue = queue_of(number);
        let now = self.rig.now.wall;
        let model = self.queue(queue);
        // The queue drops its excess messages first.
        let most = model.options.max_length.unwrap_or(u64::MAX);
        model.shorten_to(most.min(model.ready.len() as u64));
        // Most queues have few messages.
        let first = u64::from(first) % model.next;
        let ids = (0..u64::from(count)).rev().map(|id| first + 2 * id);
        let ids: Vec<u64> = ids.collect();
        let among = |set: &BTreeSet<u64>| ids.iter().filter(|id| set.contains(id)).count() as u64;
        let counts = (among(&model.certain(now)), among(&model.possible(now)));
        model.purged.push(counts);
        model.ready.retain(|id| !ids.contains(id));
        Input::Discard {
            queue,
            messages: ids.into_iter().map(MessageId).collect(),
            were_moved: false,
            requester: SessionId(9),
            token: Token(u64::from(number)),
        }
    }

    fn session_gone(&mut self, session: u8) -> Input {
        for number in [2 * session, 2 * session + 1] {
            let holder = holder_of(number);
            for queue in self.queues.values_mut() {
                queue.gone(holder);
            }
            self.gets.retain(|_, get| get.1 != holder);
        }
        let session = SessionId(u64::from(session) + 1);
        Input::SessionEnded { session }
    }

    fn settle(&mut self, holder: Holder, queue: QueueId, ids: (u16, u16), verdict: u8) -> Input {
        let first = u64::from(ids.0);
        let last = first + u64::from(ids.1);
        let model = self.queue(queue);
        let held: Vec<_> = model.held_by(holder).collect();
        for id in held.into_iter().filter(|id| (first..=last).contains(id)) {
            match verdict {
                0 | 1 => drop(model.held.remove(&id)),
                _ => model.take_back(id, verdict == 3),
            }
        }
        Input::Settle(Settle {
            queue,
            holder,
            first: MessageId(first),
            last: MessageId(last),
            verdict: match verdict {
                0 => Verdict::Ack,
                1 => Verdict::Reject,
                other => Verdict::Requeue { failed: other == 3 },
            },
        })
    }

    /// Applies an entry to the shard and to the model.
    fn apply(&mut self) {
        if let Some(entry) = self.rig.log.get(self.rig.applied) {
            let mut reader = Reader::new("entry", &entry.payload);
            while !reader.is_empty() {
                let command = command::decode(&mut reader).expect("own commands can be read");
                let Command::Enqueue {
                    queues,
                    ttl,
                    message,
                    ..
                } = command
                else {
                    continue;
                };
                let parts = message::MessageParts::decode(message).expect("an encoded message");
                let priority = Properties::from_raw(parts.properties).priority();
                for queue in queues.iter() {
                    let model = self.queues.get_mut(&queue).expect("made at the start");
                    let ttls = [ttl, model.options.message_ttl].into_iter().flatten();
                    let expiry = ttls.min().map(|ttl| Time(entry.time.0 + ttl));
                    let most = model.options.max_priority.unwrap_or(0);
                    let rank = priority.unwrap_or(0).min(most);
                    model.ranks.insert(model.next, rank);
                    let asked = self.gets.values().any(|get| get.0 == queue);
                    if let Some(expiry) = expiry {
                        model.expiry.insert(model.next, expiry);
                        if asked || !model.consumers.is_empty() {
                            model.fresh.get_or_insert(model.next);
                        }
                    }
                    model.bodies.insert(model.next, parts.body.to_vec());
                    model.ready.insert(model.next);
                    model.next += 1;
                }
            }
        }
        self.rig.apply_next();
    }

    fn flush(&mut self) {
        let queues = self.queues.values();
        let before: Vec<_> = queues
            .map(|it| (it.ready_by_turn(), it.held.clone()))
            .collect();
        self.check_effects();
        self.rig.flush();
        self.check_effects();
        let now = self.rig.now.wall;
        for ((id, model), (before, held)) in self.queues.iter_mut().zip(before) {
            let slot = self.rig.shard.slots.get(*id).expect("made at the start");
            // A full queue may have dropped some messages before it could deliver others.
            let is_there = |id: u64| {
                let message = slot.queue.messages.get(id);
                model.options.max_length.is_none()
                    || message.is_some_and(|message| waits(slot, id, message))
            };
            let mut out: BTreeSet<_> = std::mem::take(&mut model.out).into_iter().collect();
            if self.rig.options.logged && slot.queue.next > slot.queue.reserved {
                model.held_up = out.len() as u64;
            }
            // A consumer timeout can return a message and deliver it again in the same flush.
            out.retain(|id| !held.contains_key(id));
            let went = |id: &u64| out.contains(id) || !model.has_expired(*id, now) && is_there(*id);
            let first = before.into_iter().filter(went).take(out.len());
            assert_eq!(
                first.collect::<BTreeSet<_>>(),
                out,
                "those whose turn it is go first"
            );
        }
        self.shorten();
        self.let_go();
    }

    /// Drops the messages that exceed the length limit, as the shard does in this step.
    fn shorten(&mut self) {
        for (id, model) in &mut self.queues {
            if model.options.max_length.is_some() {
                let slot = self.rig.shard.slots.get(*id).expect("made at the start");
                let delivery = slot.delivery.as_ref();
                let all = slot.queue.messages.len();
                model.shorten_to(delivery.map_or(all, |it| it.ready(&slot.queue)));
            }
        }
    }

    /// Checks that a flush has removed the expired and excess messages, unless it was blocked.
    fn let_go(&mut self) {
        let now = self.rig.now;
        for (id, model) in &mut self.queues {
            let slot = self.rig.shard.slots.get(*id).expect("made at the start");
            let reserved = !self.rig.options.logged || slot.queue.next <= slot.queue.reserved;
            // An empty queue cannot be blocked.
            let is_empty = slot.queue.messages.len() == 0;
            let held_up = self.rig.store.cold || !(reserved || is_empty);
            if !held_up {
                model.fresh = None;
            }
            model.ready = model.possible(now.wall);
            let most = model.options.max_length.unwrap_or(u64::MAX);
            let deadline = self.rig.shard.deadline();
            let is_due = deadline.is_some_and(|it| it <= now.mono.plus_millis(1));
            assert!(model.ready.len() as u64 <= most || is_due, "never too long");
            if held_up {
                continue;
            }
            let expiries = model.ready.iter().filter_map(|id| model.expiry.get(id));
            if let Some(expiry) = expiries.min() {
                let wake = now.mono.plus_millis(expiry.0 - now.wall.0);
                let deadline = self.rig.shard.deadline();
                assert!(deadline.is_some_and(|it| it <= wake), "wakes in time");
            }
        }
    }

    fn check_effects(&mut self) {
        let Now { mono, wall: now } = self.rig.now;
        for effect in std::mem::take(&mut self.rig.effects) {
            match effect {
                Effect::Deliver {
                    session,
                    number,
                    queue,
                    messages,
                } => {
                    let holder = Holder { session, number };
                    let model = self.queues.get_mut(&queue).expect("a known queue");
                    assert!(messages.is_sorted_by_key(|message| model.turn(message.id.0)));
                    for message in &messages {
                        let consumer = &model.consumers[&holder];
                        assert!(model.has_credit(holder, consumer), "credit is exceeded");
                        let auto_ack = consumer.auto_ack;
                        model.consumers.get_mut(&holder).expect("known").window -= 1;
                        model.delivered(message, (!auto_ack).then_some(holder), mono);
                    }
                }
                Effect::GetResult { token, message, .. } => {
                    let (queue, holder, auto_ack) = self.gets.remove(&token.0).expect("asked");
                    let model = self.queues.get_mut(&queue).expect("a known queue");
                    match message {
                        Some(message) => {
                            model.delivered(&message, (!auto_ack).then_some(holder), mono);
                        }
                        None => {
                            let left = model.certain(now);
                            assert!(left.is_empty(), "a get finds what is ready");
                        }
                    }
                }
                Effect::Reply { token, reply, .. } => {
                    let model = self
                        .queues
                        .get_mut(&queue_of(token.0 as u8))
                        .expect("known");
                    model.check_reply(&reply, now);
                }
                Effect::ConsumerTimeout {
                    session,
                    number,
                    queue,
                    ..
                } => {
                    let model = self.queues.get_mut(&queue).expect("a known queue");
                    model.overdue(Holder { session, number }, mono);
                }
                Effect::Attached { .. } | Effect::Detached { .. } => {}
                other => unreachable!("{other:?}"),
            }
        }
    }

    /// Consumes all messages, and checks that no state remains.
    fn drain(mut self) {
        self.rig.warm();
        self.settle_down();
        for (queue, model) in &self.queues {
            let starved = model.consumers.iter().all(|(holder, consumer)| {
                model.ready.is_empty() || !model.has_credit(*holder, consumer)
            });
            assert!(
                starved,
                "queue {queue:?} has messages and a consumer with credit"
            );
        }
        for session in 0..3 {
            self.play(Step::SessionGone { session });
        }
        for queue in 0..QUEUES as u8 {
            self.play(Step::Count { queue });
            let settings = ConsumerSettings {
                auto_ack: true,
                priority: 0,
                prefetch: 0,
                window: u16::MAX,
            };
            let holder = 5;
            self.play(Step::Attach {
                holder,
                queue,
                settings,
            });
        }
        self.settle_down();
        for model in self.queues.values() {
            assert!(
                model.ready.is_empty() && model.held.is_empty(),
                "all came out"
            );
        }
        assert!(self.rig.store.held.is_empty(), "no body is kept");
    }

    fn settle_down(&mut self) {
        loop {
            self.flush();
            self.rig.gather();
            if self.rig.applied == self.rig.log.len() {
                break;
            }
            while self.rig.applied < self.rig.log.len() {
                self.apply();
            }
        }
    }
}

impl ModelQueue {
    fn check_reply(&mut self, reply: &Reply, now: Time) {
        match *reply {
            Reply::Counts {
                ready,
                unacked,
                consumers,
            } => {
                let (least, most) = self.counts(now);
                assert!((least..=most).contains(&ready), "{ready} are ready");
                assert_eq!(unacked, self.held.len() as u64);
                assert_eq!(consumers, self.consumers.len() as u32);
                // A count first evicts the expired messages.
                self.ready = self.possible(now);
            }
            Reply::Purged { messages } => {
                // An empty purge is answered before the purges in flight.
                let at = if messages == 0 { self.purged.len() } else { 1 } - 1;
                let (least, most) = self.purged[at];
                assert!((least..=most).contains(&messages), "{messages} were ready");
                self.purged.remove(at);
            }
            _ => unreachable!("{reply:?}"),
        }
    }
}

#[test]
fn full_queue_delivers_the_rest_once_its_unreserved_head_is_dropped() {
    let options = QueueOptions {
        max_length: Some(1),
        max_priority: Some(1),
        ..QueueOptions::default()
    };
    let mut model = Model::new(true, &options);
    for (queues, messages, priority) in [(3, 731, 0), (3, 1158, 0), (1, 1231, 0), (3, 976, 1)] {
        model.play(Step::Publish {
            queues,
            messages,
            ttl: None,
            priority,
        });
    }
    for (holder, auto_ack) in [(1, false), (0, true)] {
        let settings = ConsumerSettings {
            auto_ack,
            priority: 0,
            prefetch: 0,
            window: 3000,
        };
        model.play(Step::Attach {
            holder,
            queue: 0,
            settings,
        });
    }
    model.drain();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(warren_cluster_core::cases!(128)))]

    #[test]
    fn shard_behaves_like_the_model(
        logged: bool,
        options in options(),
        steps in prop::collection::vec(step(), 1..120),
    ) {
        let mut model = Model::new(logged, &options);
        for step in steps {
            model.play(step);
        }
        model.drain();
    }
}
