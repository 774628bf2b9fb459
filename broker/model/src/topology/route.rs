//! Routes a message through exchanges to its destination queues.
//!
//! Invariants:
//! - A queue appears in the result at most once, however many bindings match.
//! - Each exchange is visited at most once per message, so cycles terminate.
//! - In steady state nothing is allocated, unless the message passes through more than
//!   `WALKED_INLINE` exchanges or goes to at least `MERGED_MIN` queues.

use std::collections::BTreeSet;

use smallvec::SmallVec;
use warren_protocol::table::{Array, FieldValue, Table as RawTable, Value};
use warren_protocol::{Properties, ReplyCode};

use super::table::Table;
use super::target::{Target, TargetRef};
use super::{Destination, Exchange, Queue, Vhost};
use crate::definitions::{Deduplication, HOLDING_QUEUE, OwnQueue};
use crate::exception::{Exception, resource};
use crate::{message, splitmix};

mod cache;
pub mod explain;

pub use cache::RouteCache;

/// The number of visited exchanges that can be listed without an allocation.
const WALKED_INLINE: usize = 8;
/// The number of destinations from which sorting them may allocate.
const MERGED_MIN: usize = 1024;
/// The prefix of the names of internal queues.
const OWN_PREFIX: &[u8] = b"amq.";
/// The headers that list further routing keys. `BCC` is removed before delivery.
const EXTRA_KEYS: [&str; 2] = ["CC", "BCC"];

/// The result of routing one message. It is reused for the next message.
#[derive(Debug, Default)]
pub struct RouteBuffer {
    destinations: Vec<Destination>,
    /// Whether the message carries a `BCC` header, which must not be delivered.
    has_bcc: bool,
    /// The message only enters the history of recent-history exchanges.
    is_history_only: bool,
    /// The histories of recent-history exchanges that are among the destinations.
    histories: Vec<Destination>,
    /// The state of the random number generator for exchanges that choose randomly.
    random: u64,
    /// All messages come from MQTT clients.
    is_from_mqtt: bool,
}

/// The parts of a message that determine its route.
#[derive(Clone, Copy)]
struct Routed<'a> {
    routing_key: &'a [u8],
    properties: Properties<'a>,
    headers: RawTable<'a>,
    /// A random number for exchanges that choose randomly.
    draw: u64,
    /// The further routing keys in the `CC` and `BCC` headers.
    extra: [Option<Array<'a>>; EXTRA_KEYS.len()],
    /// The message comes from the first exchange's internal queue, and must not enter it again.
    has_passed: bool,
    is_from_mqtt: bool,
}

type Walked<'a> = SmallVec<[&'a Exchange; WALKED_INLINE]>;

/// The exchanges that a message has visited, and facts about its route.
struct Walk<'a> {
    walked: Walked<'a>,
    /// The route depends only on the key and the visited exchanges, so it can be cached.
    repeatable: bool,
    /// The message goes only into an exchange's internal queue for now.
    waits: bool,
    is_history_only: bool,
    histories: Vec<Destination>,
}

impl RouteBuffer {
    /// `random` seeds the exchanges that choose randomly, and should differ between buffers.
    #[must_use]
    pub fn new(random: u64) -> Self {
        Self {
            random,
            ..Self::default()
        }
    }

    /// Sets whether the messages come from MQTT clients, so that they reach only the subscriptions
    /// with the same dots and slashes. A [`RouteCache`] must always get the same value.
    #[must_use]
    pub fn with_mqtt_origin(self, is_from_mqtt: bool) -> Self {
        Self {
            is_from_mqtt,
            ..self
        }
    }

    #[inline]
    fn message<'a>(
        &mut self,
        routing_key: &'a [u8],
        properties: Properties<'a>,
    ) -> Result<Routed<'a>, Exception> {
        let mut message = Routed::new(routing_key, properties, self.draw())?;
        message.is_from_mqtt = self.is_from_mqtt;
        Ok(message)
    }

    #[inline]
    fn draw(&mut self) -> u64 {
        self.random = self.random.wrapping_add(splitmix::STEP);
        self.random
    }

    /// The queues, sorted by shard. It is empty if the message is unroutable.
    #[inline]
    #[must_use]
    pub fn destinations(&self) -> &[Destination] {
        &self.destinations
    }

    /// Whether the message carries a `BCC` header, which must not be delivered.
    #[inline]
    #[must_use]
    pub fn has_bcc(&self) -> bool {
        self.has_bcc
    }

    /// Whether the message only enters a history, for queues that are bound later.
    #[inline]
    #[must_use]
    pub fn is_history_only(&self) -> bool {
        self.is_history_only
    }

    /// The internal queues of the recent-history exchanges that the message enters.
    #[inline]
    #[must_use]
    pub fn histories(&self) -> &[Destination] {
        &self.histories
    }

    fn clear(&mut self) {
        self.destinations.clear();
        self.histories.clear();
        self.has_bcc = false;
        self.is_history_only = false;
    }

    fn walked(&mut self, message: &Routed<'_>, walk: &Walk<'_>) {
        self.has_bcc = message.extra[1].is_some() && !walk.waits;
        self.is_history_only = walk.is_history_only;
        self.histories.extend_from_slice(&walk.histories);
    }
}

impl Vhost {
    /// Finds the exchange of a publish.
    ///
    /// # Errors
    /// 404 if it does not exist, and 403 if it is internal.
    #[inline]
    pub fn exchange_to_publish(&self, name: &[u8]) -> Result<&Exchange, Exception> {
        let exchange = self.require_exchange(name)?;
        if exchange.row.internal {
            return Err(Exception::new(
                ReplyCode::AccessRefused,
                format!(
                    "cannot publish to internal {}",
                    resource("exchange", name, self.name())
                ),
            ));
        }
        Ok(exchange)
    }

    /// Finds the queues of a message published to this exchange. `properties` have been validated.
    ///
    /// # Errors
    /// 406 when `CC` or `BCC` is no array.
    #[inline]
    pub fn route(
        &self,
        exchange: &Exchange,
        routing_key: &[u8],
        properties: Properties<'_>,
        out: &mut RouteBuffer,
    ) -> Result<(), Exception> {
        out.clear();
        let message = out.message(routing_key, properties)?;
        let walk = self.walk(exchange, &message, &mut out.destinations);
        out.walked(&message, &walk);
        Ok(())
    }

    /// Finds the queues of all messages with this routing key and without `CC` and `BCC`. Returns
    /// false if their properties or chance affect the route, which makes the result invalid.
    #[inline]
    pub fn route_by_key(
        &self,
        exchange: &Exchange,
        routing_key: &[u8],
        out: &mut RouteBuffer,
    ) -> bool {
        out.clear();
        Routed::new(routing_key, Properties::EMPTY, 0).is_ok_and(|message| {
            let walk = self.walk(exchange, &message, &mut out.destinations);
            let mut walked = walk.walked.iter();
            walked.all(|it| it.is_default() || it.is_repeatable())
        })
    }

    /// Like [`Self::route`], for a message that leaves the exchange's internal queue.
    ///
    /// # Errors
    /// See [`Self::route`].
    pub fn route_on(
        &self,
        exchange: &Exchange,
        routing_key: &[u8],
        properties: Properties<'_>,
        out: &mut RouteBuffer,
    ) -> Result<(), Exception> {
        out.clear();
        let mut message = out.message(routing_key, properties)?;
        message.has_passed = true;
        let walk = self.walk(exchange, &message, &mut out.destinations);
        out.histories = walk.histories;
        Ok(())
    }

    /// Finds the queues that a message reaches through those bindings of the exchange `name` whose
    /// destinations were not bound in the earlier snapshot `before`.
    ///
    /// # Errors
    /// See [`Self::route`].
    pub fn route_through_new_bindings(
        &self,
        (name, before): (&[u8], &Self),
        routing_key: &[u8],
        properties: Properties<'_>,
        out: &mut RouteBuffer,
    ) -> Result<(), Exception> {
        out.clear();
        let Some((now, old)) = self.exchange(name).zip(before.exchange(name)) else {
            return Ok(());
        };
        let message = out.message(routing_key, properties)?;
        let (mut queues, mut exchanges) = (Vec::new(), BTreeSet::new());
        before.targets(old, &message, |target| match target {
            Target::Queue(queue) => queues.push(queue),
            Target::Exchange(name) => _ = exchanges.insert(name.to_vec()),
        });
        sort_and_dedup(&mut queues);
        let found = &mut out.destinations;
        self.targets(now, &message, |target| match target {
            Target::Queue(queue) if queues.binary_search(&queue).is_err() => found.push(queue),
            Target::Exchange(name) if !exchanges.contains(name) => {
                if let Some(next) = self.exchange(name) {
                    self.walk(next, &message, found);
                }
            }
            Target::Queue(_) | Target::Exchange(_) => {}
        });
        sort_and_dedup(found);
        Ok(())
    }

    fn walk<'a>(
        &'a self,
        first: &'a Exchange,
        message: &Routed<'_>,
        destinations: &mut Vec<Destination>,
    ) -> Walk<'a> {
        let mut walked = Walked::new();
        walked.push(first);
        let mut repeatable = true;
        let (mut delayed, mut histories) = (false, Vec::new());
        let mut at = 0;
        while let Some(&exchange) = walked.get(at) {
            at += 1;
            repeatable &= exchange.is_repeatable();
            if exchange.is_default() {
                self.queues_by_name(message, destinations);
                continue;
            }
            if exchange.own.is_some()
                && let Some((own, queue)) = self.first_into(exchange, message, at == 1)
            {
                destinations.push(queue);
                if own != OwnQueue::Remembers {
                    delayed = true;
                    continue;
                }
                histories.push(queue);
            }
            let matched = self.targets(exchange, message, |target| match target {
                Target::Queue(destination) => destinations.push(destination),
                Target::Exchange(name) => {
                    if let Some(next) = self.exchange(name) {
                        walk_next(next, &mut walked);
                    }
                }
            });
            if matched {
                continue;
            }
            if let Some(alternate) = exchange.alternate() {
                match self.exchange(alternate) {
                    Some(next) => walk_next(next, &mut walked),
                    // The route is not cached, because declaring the missing exchange later would
                    // change no generation.
                    None => repeatable = false,
                }
            }
        }
        if destinations.len() > 1 {
            sort_and_dedup(destinations);
        }
        // A message that only waits is routed again later, and needs its `BCC` header for that.
        let waits = delayed && destinations.len() == 1;
        let is_history_only = !histories.is_empty() && destinations.len() == histories.len();
        Walk {
            walked,
            repeatable,
            waits,
            is_history_only,
            histories,
        }
    }

    /// The exchange's internal queue and its purpose, if the message enters it.
    #[cold]
    fn first_into(
        &self,
        exchange: &Exchange,
        message: &Routed<'_>,
        is_first: bool,
    ) -> Option<(OwnQueue, Destination)> {
        let own = exchange.own?;
        let goes =
            !(message.has_passed && is_first) && message.enters_internal_queue(own, exchange);
        let queue = self.own_queue(exchange).filter(|_| goes)?;
        Some((own, queue.destination()))
    }

    /// The internal queues, which RabbitMQ's lists and totals do not include.
    pub fn own_queues(&self) -> impl Iterator<Item = &Queue> {
        let of_exchanges = self.exchanges().filter_map(|it| self.own_queue(it));
        of_exchanges
            .chain(self.queue(HOLDING_QUEUE))
            .chain(self.mqtt_stores())
    }

    /// The exchange's internal queue, if it has one.
    #[must_use]
    pub fn own_queue(&self, exchange: &Exchange) -> Option<&Queue> {
        self.queue(&exchange.own?.name(&exchange.name))
    }

    /// Whether a message can get from another exchange to the default exchange.
    #[inline]
    #[must_use]
    pub fn has_default_alternate(&self) -> bool {
        !self.default_alternates.is_empty()
    }

    /// Routes through the default exchange, to which every queue is bound by its name.
    fn queues_by_name(&self, message: &Routed<'_>, destinations: &mut Vec<Destination>) {
        message.for_each_key(|key| destinations.extend(self.queue_by_name(key)));
    }

    /// Finds a queue for the default exchange. Clients cannot publish to internal queues by name.
    #[inline]
    fn queue_by_name(&self, key: &[u8]) -> Option<Destination> {
        let queue = self.queue(key).or_else(|| self.addressed_session(key))?;
        (!(key.starts_with(OWN_PREFIX) && queue.is_own())).then(|| queue.destination())
    }

    /// Calls `show` for each matching binding of one exchange. A target may repeat. Returns whether
    /// any binding matched.
    fn targets(
        &self,
        exchange: &Exchange,
        message: &Routed<'_>,
        mut show: impl FnMut(TargetRef<'_>),
    ) -> bool {
        let mut matched = false;
        let mut show = |target: TargetRef<'_>| {
            matched = true;
            show(target);
        };
        match &exchange.table {
            Table::Direct(table) => message.for_each_key(|key| table.for_each(key, &mut show)),
            Table::Fanout(targets) => targets.for_each(show),
            Table::Topic(trie) => {
                message.for_each_key(|key| trie.for_each(key, message.is_from_mqtt, &mut show));
            }
            Table::Headers(table) => table.for_each(message.headers, show),
            Table::One(chooser) => {
                let chosen = chooser.choose(message.routing_key, message.properties, message.draw);
                chosen.map(Target::borrowed).into_iter().for_each(show);
            }
        }
        matched
    }
}

fn sort_and_dedup(destinations: &mut Vec<Destination>) {
    if destinations.len() < MERGED_MIN {
        destinations.sort_unstable();
    } else {
        // Each matching set of bindings is sorted. The stable sort merges them in linear time.
        destinations.sort();
    }
    destinations.dedup();
}

fn walk_next<'a>(next: &'a Exchange, walked: &mut Walked<'a>) {
    if !walked.iter().any(|exchange| std::ptr::eq(*exchange, next)) {
        walked.push(next);
    }
}

impl Exchange {
    /// Whether the route depends only on the routing key while the exchange's generation is
    /// unchanged.
    fn is_repeatable(&self) -> bool {
        let by_key = match &self.table {
            Table::Headers(_) => false,
            Table::One(chooser) => chooser.depends_only_on_key(),
            Table::Direct(_) | Table::Fanout(_) | Table::Topic(_) => true,
        };
        by_key && self.own.is_none() && !self.is_default()
    }
}

impl<'a> Routed<'a> {
    fn new(
        routing_key: &'a [u8],
        properties: Properties<'a>,
        draw: u64,
    ) -> Result<Self, Exception> {
        let headers = properties.headers().unwrap_or_default();
        let mut extra = [None; EXTRA_KEYS.len()];
        if !headers.is_empty() {
            for (slot, name) in extra.iter_mut().zip(EXTRA_KEYS) {
                *slot = extra_keys(headers, name)?;
            }
        }
        Ok(Self {
            routing_key,
            properties,
            headers,
            draw,
            extra,
            has_passed: false,
            is_from_mqtt: false,
        })
    }

    /// Whether the message enters the exchange's internal queue.
    fn enters_internal_queue(&self, own: OwnQueue, exchange: &Exchange) -> bool {
        let header = |name: &[u8]| self.headers.get(name).ok().flatten();
        match own {
            OwnQueue::Delays => message::delay(self.headers).is_some_and(|delay| delay > 0),
            OwnQueue::Remembers => {
                header(b"x-recent-history-no-store").and_then(Value::as_bool) != Some(true)
            }
            OwnQueue::Deduplicates => {
                let arguments = &exchange.row.arguments;
                let named = arguments.get("x-deduplication-header");
                let named = named.and_then(FieldValue::as_long_str);
                header(named.unwrap_or(Deduplication::HEADER)).is_some()
            }
        }
    }

    fn has_extra_keys(&self) -> bool {
        self.extra.iter().any(Option::is_some)
    }

    /// Calls `show` with the routing key and with each key in `CC` and `BCC`.
    fn for_each_key(&self, mut show: impl FnMut(&[u8])) {
        show(self.routing_key);
        if !self.headers.is_empty() {
            self.for_each_extra_key(&mut show);
        }
    }

    fn for_each_extra_key(&self, show: &mut impl FnMut(&[u8])) {
        for array in self.extra.iter().flatten() {
            for value in array.iter().flatten() {
                if let Some(key) = value.as_long_str() {
                    show(key);
                }
            }
        }
    }
}

/// Calls `show` with each key in `CC` and `BCC`. Invalid headers have no keys.
pub fn for_each_extra_key(properties: Properties<'_>, mut show: impl FnMut(&[u8])) {
    if let Ok(message) = Routed::new(b"", properties, 0) {
        message.for_each_extra_key(&mut show);
    }
}

fn extra_keys<'a>(headers: RawTable<'a>, name: &str) -> Result<Option<Array<'a>>, Exception> {
    match headers.get(name.as_bytes()) {
        Ok(Some(Value::Array(keys))) => Ok(Some(keys)),
        // Properties were validated when the message came in.
        Ok(None) | Err(_) => Ok(None),
        Ok(Some(other)) => Err(Exception::precondition(format!(
            "invalid message: {{unacceptable_type_in_header,\"{name}\",{}}}",
            other.type_name()
        ))),
    }
}
