//! Combines a queue's arguments and policies into the options that its shard enforces.
//!
//! Conflicts are resolved as in RabbitMQ. For numbers the smallest value wins, and otherwise the
//! argument wins. `overflow` and `delayed-retry-type` are exceptions: an operator policy overrides
//! both other sources, and a user policy overrides the argument of a quorum queue.
//!
//! Invariant: options are logged, so none are produced until the whole cluster can decode them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use warren_protocol::table::{FieldTable, FieldValue, Table};

use super::policies::Policy;
use super::{Destination, Queue, Topology, Vhost};
use crate::definitions::{
    DEFAULT_LIMITS, DeadLetterTarget, Deduplication, DelayedRetry, Overflow, OwnQueue, PolicyKind,
    PolicyRow, QueueKind, QueueOptions, Retention,
    arguments::{age_millis, lenient_integer},
    deduplication, delivery_rate,
    grouping::{self, Grouping},
    history_length,
    policy_settings::{self, SLOW_PUBLISH},
};
use crate::message;

pub mod explain;

/// The longest name that an exchange can have.
const NAME_BYTES_MAX: usize = 255;

/// The default limit on failed deliveries of a message in a quorum queue.
const DELIVERY_LIMIT: i64 = 20;

/// The default size of a deduplication cache for which only a time to live is set.
const CACHE_SIZE: u64 = 100_000;

/// The value of `Queue::known` before it is computed. That word caches the result of matching the
/// policies ([`Vhost::intake`]).
pub(super) const UNKNOWN: u64 = u64::MAX;

/// The flag in `Queue::known` that is set if the queue refuses messages.
const REFUSES: u64 = 1;
/// The flag that is set if the queue slows publishers or holds messages. Its policies have the
/// details.
const HAS_MORE: u64 = 1 << 1;
/// The flag that is set if the queue has a dead letter exchange.
const FORWARDS: u64 = 1 << 2;
const FLAG_BITS: u32 = 4;

/// The number of bits for one policy's position in `Queue::known`, which caches the result of
/// matching the policies. Above the flags, it holds the positions of the queue's two policies, and
/// the policies' generation.
const POSITION_BITS: u32 = 14;

/// The properties of a queue that affect a publish.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PublishRules {
    /// The queue refuses publishes when it is full, so each publish needs its own outcome.
    pub refuses: bool,
    /// The queue has a dead letter exchange.
    pub forwards: bool,
    /// The number of messages from which the queue slows its publishers, if it does that.
    pub slows_at: Option<u64>,
    /// The time until which the message is held, in milliseconds since 1970. It is set if a policy
    /// names a header with that time.
    pub held_until: Option<u64>,
}

/// The sources of a queue's options.
struct Sources<'a> {
    kind: QueueKind,
    arguments: &'a FieldTable,
    user: Option<&'a FieldTable>,
    operator: Option<&'a FieldTable>,
}

impl Topology {
    /// The options that the queue's shard enforces.
    #[must_use]
    pub fn options(&self, queue: &Queue) -> QueueOptions {
        let mut options = self.requested_options(queue);
        self.adjust_for_mqtt(queue, &mut options);
        let pause = self.pause(queue.id());
        options.paused_until = pause.map(|it| it.until_ms.unwrap_or(u64::MAX));
        options
    }

    fn requested_options(&self, queue: &Queue) -> QueueOptions {
        let vhost = self.vhost(&queue.vhost).map(AsRef::as_ref);
        if let Some((own, exchange)) = queue.exchange() {
            return options_of_own(own, exchange, vhost);
        }
        if queue.is_holding() {
            return QueueOptions {
                holds: true,
                dead_letters: Some(DeadLetterTarget::default()),
                ..QueueOptions::default()
            };
        }
        let has_policies = vhost.is_some_and(|vhost| vhost.policies().iter().next().is_some());
        let is_plain = queue.row.kind == QueueKind::Classic && queue.row.arguments.is_empty();
        if is_plain && !has_policies {
            return QueueOptions::default();
        }
        let sources = Sources::of(vhost, queue);
        if queue.row.kind == QueueKind::Stream {
            return QueueOptions {
                stream: Some(sources.retention()),
                ..QueueOptions::default()
            };
        }
        let slows = sources.slows();
        QueueOptions {
            quorum: queue.row.kind == QueueKind::Quorum,
            delays: false,
            holds: false,
            remembers: false,
            single_active_consumer: queue.row.is_single_active(),
            message_ttl: sources.least("message-ttl"),
            expires: sources.least("expires"),
            max_length: match slows {
                true => sources.by_operator("max-length"),
                false => sources.least("max-length"),
            },
            max_length_bytes: sources.least("max-length-bytes"),
            overflow: sources.overflow(),
            reports_overflow: has_default_limits(queue, &sources),
            dead_letters: sources.dead_letters(),
            max_priority: sources.max_priority(),
            delivery_limit: match queue.row.kind {
                QueueKind::Quorum => sources.delivery_limit(),
                _ => None,
            },
            consumer_timeout: match queue.row.kind {
                QueueKind::Quorum => sources.consumer_timeout(self.consumer_timeout),
                _ => sources.consumer_timeout(0),
            },
            delayed_retry: match queue.row.kind {
                QueueKind::Quorum => sources.delayed_retry(),
                _ => None,
            },
            drop_after: sources.by_policy("drop-after-header").map(Box::from),
            deduplication: sources.deduplication(),
            grouping: sources.grouping(),
            delivery_interval: sources.delivery_rate().map(|it| it.0),
            paused_until: None,
            stream: None,
            mqtt_store: None,
            expires_with_session: false,
        }
    }
}

/// Whether Warren has chosen the limits of a subscriber's queue, and no policy has lowered them.
fn has_default_limits(queue: &Queue, sources: &Sources<'_>) -> bool {
    let is_clean_session = queue.is_declared_by_mqtt() && queue.row.owner.is_some();
    (is_clean_session || queue.row.arguments.get(DEFAULT_LIMITS).is_some())
        && ["max-length", "max-length-bytes"].into_iter().all(|key| {
            let default = sources.argument(key).and_then(lenient_integer);
            sources.least(key) == default.map(i64::unsigned_abs)
        })
}

/// The options of an exchange's internal queue.
fn options_of_own(own: OwnQueue, exchange: &[u8], vhost: Option<&Vhost>) -> QueueOptions {
    let found = vhost.and_then(|vhost| vhost.exchange(exchange));
    let arguments = found.map(|exchange| &exchange.row.arguments);
    let dead_letters = Some(DeadLetterTarget {
        exchange: Box::from(exchange),
        ..DeadLetterTarget::default()
    });
    match own {
        OwnQueue::Delays => QueueOptions {
            delays: true,
            dead_letters,
            ..QueueOptions::default()
        },
        OwnQueue::Deduplicates => QueueOptions {
            message_ttl: Some(0),
            deduplication: arguments.map(deduplication),
            dead_letters,
            ..QueueOptions::default()
        },
        OwnQueue::Remembers => QueueOptions {
            remembers: true,
            max_length: arguments.map(history_length),
            ..QueueOptions::default()
        },
    }
}

impl Vhost {
    /// The names of the user policy and the operator policy that apply to a queue.
    #[must_use]
    pub fn policy_names(&self, queue: &Queue) -> [Option<&str>; 2] {
        self.policies_of(queue)
            .map(|at| Some(&*self.policies.at(at?)?.name))
    }

    /// Whether a publish must check its queues, because some queue may refuse, slow or hold
    /// messages, or because the vhost is traced.
    #[must_use]
    #[inline]
    pub fn may_refuse(&self) -> bool {
        self.may_refuse
    }

    /// Whether any queue can slow its publishers or hold a message. Only policies cause that.
    #[inline]
    #[must_use]
    pub fn may_slow_or_hold(&self) -> bool {
        self.policies.slow_or_hold
    }

    /// Whether the queue can refuse, slow or hold a publish. This is much cheaper than
    /// [`Self::intake`], because it does not read the queue.
    #[must_use]
    #[inline]
    pub fn queue_may_refuse(&self, to: Destination) -> bool {
        self.policies.concern_publishers || self.refusing.contains(to.pair())
    }

    /// The rules for a message with these headers that is published to the queue.
    ///
    /// The first publisher after a change of the policies matches them, and caches the result in
    /// the queue. The cache is one atomic word, so no thread waits for another. The word includes
    /// the policies' generation, so snapshots with different policies do not use each other's
    /// result.
    #[inline]
    #[must_use]
    pub fn intake(&self, queue: &Queue, headers: Option<Table<'_>>) -> PublishRules {
        let Some(known) = self.cached(queue) else {
            return self.match_and_cache(queue).intake(headers);
        };
        if known & HAS_MORE == 0 {
            return PublishRules {
                refuses: known & REFUSES != 0,
                forwards: known & FORWARDS != 0,
                ..PublishRules::default()
            };
        }
        Sources::at(Some(self), queue, positions_in(known)).intake(headers)
    }

    /// Whether `basic.nack` counts towards the queue's delivery limit, if its settings decide that.
    #[inline]
    #[must_use]
    pub fn counts_nack(&self, queue: &Queue) -> Option<bool> {
        self.cached_sources(queue).counts_nack()
    }

    /// Whether the queue's settings give it ordered groups.
    #[must_use]
    pub fn has_ordered_groups(&self, queue: &Queue) -> bool {
        self.cached_sources(queue).has_ordered_groups()
    }

    fn cached_sources<'a>(&'a self, queue: &'a Queue) -> Sources<'a> {
        match self.cached(queue) {
            Some(known) => Sources::at(Some(self), queue, positions_in(known)),
            None => self.match_and_cache(queue),
        }
    }

    /// The number of messages from which the queue slows its publishers. Unlike [`Self::intake`],
    /// this caches nothing in the queue.
    pub(super) fn slows_at(&self, queue: &Queue) -> Option<u64> {
        Sources::of(Some(self), queue).intake(None).slows_at
    }

    /// The queue's cached result of matching the policies, unless the policies have changed since
    /// it was computed.
    #[inline]
    fn cached(&self, queue: &Queue) -> Option<u64> {
        let known = queue.known.load(Ordering::Relaxed);
        let is_current = known >> u32::BITS == u64::from(self.policies.generation);
        (known != UNKNOWN && is_current).then_some(known)
    }

    fn match_and_cache<'a>(&'a self, queue: &'a Queue) -> Sources<'a> {
        let positions = self.policies_of(queue);
        let sources = Sources::at(Some(self), queue, positions);
        let known = sources.known(self.policies.generation, positions);
        queue.known.store(known, Ordering::Relaxed);
        sources
    }

    /// The positions of the user policy and the operator policy that apply to the queue.
    fn policies_of(&self, queue: &Queue) -> [Option<usize>; 2] {
        // Messages only pass through an internal queue. The policies of their destination apply.
        if queue.is_own() {
            return [None; 2];
        }
        let kinds = [PolicyKind::User, PolicyKind::Operator];
        kinds.map(|kind| self.policy_position(kind, &queue.name, queue.row.kind))
    }

    /// The user policy that would apply to a queue of this name and type.
    pub fn queue_policy(&self, name: &[u8], of: QueueKind) -> Option<&Arc<Policy>> {
        self.policies
            .at(self.policy_position(PolicyKind::User, name, of)?)
    }

    pub(super) fn policy_position(
        &self,
        kind: PolicyKind,
        name: &[u8],
        of: QueueKind,
    ) -> Option<usize> {
        self.policies.position(kind, name, |row: &PolicyRow| {
            row.apply_to.takes_queue(of) && policy_settings::suits(&row.definition, of)
        })
    }
}

/// The positions of the user policy and the operator policy in a queue's cached result of matching
/// the policies.
fn positions_in(known: u64) -> [Option<usize>; 2] {
    [FLAG_BITS + POSITION_BITS, FLAG_BITS].map(|shift| {
        let position = known >> shift & ((1 << POSITION_BITS) - 1);
        (position as usize).checked_sub(1)
    })
}

/// Whether a value of `overflow` makes a queue refuse, or slow its publishers.
pub(super) fn refuses(overflow: Option<&FieldValue>) -> bool {
    let text = overflow.and_then(FieldValue::as_str);
    text.is_some_and(|text| text.starts_with("reject-publish") || text == SLOW_PUBLISH)
}

impl<'a> Sources<'a> {
    fn of(vhost: Option<&'a Vhost>, queue: &'a Queue) -> Self {
        let positions = vhost.map_or([None; 2], |vhost| vhost.policies_of(queue));
        Self::at(vhost, queue, positions)
    }

    /// The sources with the policies at these positions.
    fn at(vhost: Option<&'a Vhost>, queue: &'a Queue, positions: [Option<usize>; 2]) -> Self {
        let definition = |at: Option<usize>| Some(&vhost?.policies.at(at?)?.row.definition);
        let [user, operator] = positions.map(definition);
        Self {
            kind: queue.row.kind,
            arguments: &queue.row.arguments,
            user,
            operator,
        }
    }

    #[inline]
    fn intake(&self, headers: Option<Table<'_>>) -> PublishRules {
        let held_until = || message::time_in(headers?, self.hold_until()?);
        PublishRules {
            refuses: self.overflow() != Overflow::DropHead,
            slows_at: self.slows().then(|| self.least("max-length")).flatten(),
            held_until: held_until(),
            forwards: self.forwards(),
        }
    }

    /// The word to cache in the queue (see [`Vhost::intake`]), or [`UNKNOWN`] if the positions do
    /// not fit into it.
    fn known(&self, generation: u32, positions: [Option<usize>; 2]) -> u64 {
        let mut word = u64::from(generation);
        for position in positions {
            let position = position.map_or(0, |position| position + 1);
            if position >> POSITION_BITS != 0 {
                return UNKNOWN;
            }
            word = word << POSITION_BITS | position as u64;
        }
        let refuses = self.overflow() != Overflow::DropHead;
        let has_more = self.slows() || self.hold_until().is_some();
        let flags = u64::from(refuses) * REFUSES + u64::from(has_more) * HAS_MORE;
        word << FLAG_BITS | flags | (u64::from(self.forwards()) * FORWARDS)
    }

    #[inline]
    fn counts_nack(&self) -> Option<bool> {
        let mut policies = [self.operator, self.user].into_iter().flatten();
        let chosen = policies.find_map(|it| it.get(policy_settings::COUNTS_NACK)?.as_bool());
        // A message that is always requeued would block its group forever. The default limit does
        // not apply, because an outage would then discard messages that the user expects to stay.
        let has_limit = || self.least("delivery-limit").is_some();
        chosen.or_else(|| (self.has_ordered_groups() && has_limit()).then_some(true))
    }

    fn has_ordered_groups(&self) -> bool {
        self.kind != QueueKind::Stream && self.grouping().is_some_and(|it| it.mode.is_ordered())
    }

    /// The lower rate of the two policies, with its interval in nanoseconds.
    fn delivery_rate(&self) -> Option<(u64, &'a FieldValue)> {
        let policies = [self.user, self.operator].into_iter().flatten();
        let rates = policies.filter_map(|it| it.get(delivery_rate::KEY));
        let intervals = rates.filter_map(|it| Some((delivery_rate::interval_nanos(it)?, it)));
        intervals.max_by_key(|it| it.0)
    }

    fn forwards(&self) -> bool {
        self.text("dead-letter-exchange").is_some()
    }

    /// The header with the time until which the queue holds a message.
    fn hold_until(&self) -> Option<&'a [u8]> {
        // The header is ignored in a queue with a TTL and a dead letter exchange, because such a
        // queue already delays its messages.
        let is_passage = || self.least("message-ttl").is_some() && self.dead_letters().is_some();
        let header = self.by_policy(policy_settings::HOLD_UNTIL);
        header.filter(|_| self.kind != QueueKind::Stream && !is_passage())
    }

    /// The operator policy wins. For a quorum queue, the user policy also overrides the argument.
    fn overflow_text(&self) -> Option<&str> {
        let by_operator = self.operator.and_then(|it| it.get("overflow"));
        let by_user = self.user.and_then(|it| it.get("overflow"));
        let by_argument = self.argument("overflow");
        let by_others = match self.kind {
            QueueKind::Classic => by_argument.or(by_user),
            QueueKind::Quorum | QueueKind::Stream => by_user.or(by_argument),
        };
        by_operator.or(by_others).and_then(FieldValue::as_str)
    }

    /// Whether the queue slows its publishers when it is full, instead of dropping messages.
    fn slows(&self) -> bool {
        self.overflow_text() == Some(SLOW_PUBLISH)
    }

    fn overflow(&self) -> Overflow {
        match (self.overflow_text(), self.kind) {
            (Some("reject-publish"), _) => Overflow::RejectPublish,
            (Some("reject-publish-dlx"), QueueKind::Classic) => Overflow::RejectPublishDeadLetter,
            _ => Overflow::DropHead,
        }
    }

    fn argument(&self, key: &str) -> Option<&'a FieldValue> {
        self.arguments.get(&format!("x-{key}"))
    }

    /// As in RabbitMQ, a policy overrides the arguments of a stream, so retention can grow.
    fn of_stream(&self, key: &str) -> Option<&'a FieldValue> {
        self.user
            .and_then(|it| it.get(key))
            .or_else(|| self.argument(key))
    }

    fn retention(&self) -> Retention {
        let size = self
            .of_stream("max-length-bytes")
            .and_then(|it| u64::try_from(it.as_i64()?).ok());
        Retention {
            max_age: self
                .of_stream("max-age")
                .and_then(|it| age_millis(it.as_str()?)),
            max_bytes: size
                .into_iter()
                .chain(self.by_operator("max-length-bytes"))
                .min(),
        }
    }

    /// The smallest value in the argument and both policies.
    fn least(&self, key: &str) -> Option<u64> {
        let policies = [self.user, self.operator].into_iter().flatten();
        let said = policies
            .filter_map(|it| it.get(key))
            .chain(self.argument(key));
        let numbers = said.filter_map(lenient_integer);
        numbers.filter_map(|it| u64::try_from(it).ok()).min()
    }

    /// A maximum priority of 0 is the same as no priorities.
    fn max_priority(&self) -> Option<u8> {
        let most = self.argument("max-priority")?.as_i64()?;
        u8::try_from(most).ok().filter(|most| *most > 0)
    }

    /// The smallest limit. A negative value means no limit, and overrides only the default.
    fn delivery_limit(&self) -> Option<u32> {
        let policies = [self.user, self.operator].into_iter().flatten();
        let said = policies.filter_map(|it| it.get("delivery-limit"));
        let numbers = said.chain(self.argument("delivery-limit"));
        let numbers = numbers.filter_map(lenient_integer);
        let limit = numbers.reduce(|one, other| {
            let is_unlimited = one < 0 || other < 0;
            if is_unlimited {
                one.max(other)
            } else {
                one.min(other)
            }
        });
        u32::try_from(limit.unwrap_or(DELIVERY_LIMIT)).ok()
    }

    /// A value of the operator policy, which users cannot override.
    fn by_operator(&self, key: &str) -> Option<u64> {
        let said = self.operator?.get(key)?.as_i64()?;
        u64::try_from(said).ok()
    }

    /// A value that only a user policy can set.
    fn by_policy(&self, key: &str) -> Option<&'a [u8]> {
        self.user?.get(key)?.as_long_str()
    }

    /// The settings of groups are never mixed, so a policy cannot remove the order that an
    /// application has declared.
    fn grouping(&self) -> Option<Grouping> {
        let read = |table: &FieldTable, names| Grouping::read(table, names).ok().flatten();
        read(self.arguments, grouping::ARGUMENTS)
            .or_else(|| read(self.user?, grouping::POLICY_KEYS))
    }

    fn deduplication(&self) -> Option<Deduplication> {
        let by_policy = || self.user?.get("message-deduplication");
        let said = self.argument("message-deduplication").or_else(by_policy);
        said.and_then(FieldValue::as_bool).filter(|said| *said)?;
        let header = self.text("deduplication-header");
        let (size, ttl) = (self.least("cache-size"), self.least("cache-ttl"));
        // The cache needs a size limit even if only a time to live is set.
        let size = match (size, ttl) {
            (None, None) => 0,
            (size, _) => size.unwrap_or(CACHE_SIZE),
        };
        Some(Deduplication {
            header: Box::from(header.unwrap_or(Deduplication::HEADER)),
            size: u32::try_from(size).unwrap_or(u32::MAX),
            ttl,
        })
    }

    /// The consumer timeout in milliseconds. 0 means no timeout.
    fn consumer_timeout(&self, default: u64) -> Option<u64> {
        let said = self.least("consumer-timeout");
        Some(said.unwrap_or(default)).filter(|millis| *millis > 0)
    }

    /// Without a maximum, every retry has the delay of the first one.
    fn delayed_retry(&self) -> Option<DelayedRetry> {
        let policies = [self.operator, self.user].into_iter().flatten();
        let by_policy = policies
            .filter_map(|it| it.get("delayed-retry-type"))
            .next();
        let said = by_policy.or_else(|| self.argument("delayed-retry-type"))?;
        let (failed, returned) = match said.as_str()? {
            "all" => (true, true),
            "failed" => (true, false),
            "returned" => (false, true),
            _ => return None,
        };
        let min = self.least("delayed-retry-min")?;
        let max = self.least("delayed-retry-max").filter(|max| *max > 0);
        Some(DelayedRetry {
            failed,
            returned,
            min,
            max: max.unwrap_or(min),
        })
    }

    /// The value of the argument, or else of the user policy.
    fn text(&self, key: &str) -> Option<&'a [u8]> {
        let said = self.argument(key).or_else(|| self.user?.get(key));
        said.and_then(FieldValue::as_long_str)
    }

    /// The dead-letter target. It is also `None` if the name is too long for an exchange, and the
    /// messages are then dropped.
    fn dead_letters(&self) -> Option<DeadLetterTarget> {
        let exchange = self.text("dead-letter-exchange")?;
        (exchange.len() <= NAME_BYTES_MAX).then(|| DeadLetterTarget {
            exchange: Box::from(exchange),
            routing_key: self.text("dead-letter-routing-key").map(Box::from),
            // Otherwise the strategy falls back to at-most-once, as in RabbitMQ.
            at_least_once: self.kind == QueueKind::Quorum
                && self.overflow() == Overflow::RejectPublish
                && self.text("dead-letter-strategy") == Some(b"at-least-once"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definitions::{ApplyTo, ExchangeKind, PolicyKey, RowStore};
    use crate::topology::tests::{World, exchange_row};

    #[test]
    fn policies_for_all_queues_do_not_apply_to_internal_queues() {
        let mut world = World::new();
        let row = exchange_row(ExchangeKind::Delayed, None);
        world.exchange(RowStore::Replicated, "x", Some(&row));
        for name in ["q", "amq.delayed.x", "amq.held"] {
            world.queue(RowStore::Replicated, name, true);
        }
        let row = PolicyRow {
            pattern: String::new(),
            apply_to: ApplyTo::All,
            priority: 0,
            definition: FieldTable::new()
                .with("max-length", 3)
                .with("overflow", SLOW_PUBLISH)
                .with("hold-until-header", "eta"),
        };
        let key = PolicyKey {
            vhost: "/",
            kind: PolicyKind::User,
            name: "all",
        };
        world.change(RowStore::Replicated, key.encode(), Some(row.encode()));
        let headers = FieldTable::new().with("eta", 5).to_bytes();
        let vhost = world.topology.vhost("/").expect("every world has it");
        for (name, expected) in [
            ("q", (Some(3), Some(5000))),
            ("amq.delayed.x", (None, None)),
            ("amq.held", (None, None)),
        ] {
            let queue = vhost.queue(name.as_bytes()).expect("it is there");
            let intake = vhost.intake(queue, Some(Table::from_raw(&headers)));
            assert_eq!((intake.slows_at, intake.held_until), expected, "{name}");
        }
    }
}
