//! A per-session cache of routing results.
//!
//! Invariants:
//! - A cached result is used only if routing again would give the same result. Either the vhost's
//!   serial or the generation of every visited exchange must be unchanged.
//! - The cache takes three words until the session publishes to a named exchange. It holds at most
//!   [`SLOTS_MAX`] entries of at most [`DESTINATIONS_MAX`] queues.
//! - A new entry reuses the memory of the entry it evicts, so a full cache does not allocate.
//!
//! A cache belongs to one vhost. The default exchange is not cached, because it needs only one
//! lookup.

use std::hash::{BuildHasher, Hasher};

use warren_protocol::{Properties, Property};

use super::super::{Destination, Exchange, Seed, Vhost};
use super::{RouteBuffer, Routed, Walk};
use crate::definitions::ExchangeKind;
use crate::exception::Exception;
use crate::message;
use crate::names::Name;

/// The initial number of entries.
const SLOTS_MIN: usize = 4;
/// The maximum number of entries.
const SLOTS_MAX: usize = 128;
/// Larger routes are not cached, because routing them costs little compared with enqueueing.
const DESTINATIONS_MAX: usize = 32;
/// A fixed seed is safe, because collisions harm only the session that causes them.
const SEED: Seed = Seed(0x5b1c_e37a_90d2_4f68);

#[derive(Debug, Default)]
pub struct RouteCache {
    /// The cache entries. Their number is zero or a power of two, and each key has exactly one
    /// possible slot.
    slots: Vec<Slot>,
    /// The number of evictions since the cache last grew.
    evicted: usize,
}

#[derive(Debug, Default, Clone)]
struct Slot {
    hash: u64,
    /// The length of the exchange's name in one byte, the name, and the routing key. It is empty in
    /// an unused slot.
    key: Vec<u8>,
    /// The vhost's serial when the entry was last validated.
    serial: u64,
    /// The generation of the exchange that the message was published to.
    generation: u64,
    /// The other visited exchanges, with their generations.
    further: Vec<(Name, u64)>,
    destinations: Vec<Destination>,
}

impl RouteCache {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Empties the cache and frees its memory.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Finds the queues of a message, like [`Vhost::exchange_to_publish`] and [`Vhost::route`].
    /// `properties` must be validated. `vhost` must always be the same one, from any topology.
    ///
    /// # Errors
    /// 404 and 403 for the exchange, 406 when `CC` or `BCC` is no array.
    pub fn route(
        &mut self,
        vhost: &Vhost,
        exchange: &[u8],
        routing_key: &[u8],
        properties: Properties<'_>,
        out: &mut RouteBuffer,
    ) -> Result<(), Exception> {
        out.clear();
        // Most messages have no headers, so only the key determines their route.
        let by_key = !properties.has(Property::Headers);
        if by_key && exchange.is_empty() {
            out.destinations.extend(vhost.queue_by_name(routing_key));
            return Ok(());
        }
        if by_key && exchange.len() <= usize::from(u8::MAX) {
            let hash = hash(exchange, routing_key);
            if let Some(slot) = self.find(hash, exchange, routing_key)
                && slot.holds(vhost, exchange)
            {
                out.destinations.extend_from_slice(&slot.destinations);
                return Ok(());
            }
        }
        let message = out.message(routing_key, properties)?;
        if exchange.is_empty() {
            out.has_bcc = message.extra[1].is_some();
            vhost.walk(
                vhost.require_exchange(exchange)?,
                &message,
                &mut out.destinations,
            );
            return Ok(());
        }
        if message.has_extra_keys() || exchange.len() > usize::from(u8::MAX) {
            let exchange = vhost.exchange_to_publish(exchange)?;
            check_delay(exchange, &message)?;
            let walk = vhost.walk(exchange, &message, &mut out.destinations);
            out.walked(&message, &walk);
            return Ok(());
        }
        let hash = hash(exchange, routing_key);
        if let Some(slot) = self.find(hash, exchange, routing_key)
            && slot.holds(vhost, exchange)
        {
            out.destinations.extend_from_slice(&slot.destinations);
            return Ok(());
        }
        let found = vhost.exchange_to_publish(exchange)?;
        check_delay(found, &message)?;
        let walk = vhost.walk(found, &message, &mut out.destinations);
        out.walked(&message, &walk);
        if walk.repeatable && out.destinations.len() <= DESTINATIONS_MAX {
            let slot = self.take_slot(hash, exchange, routing_key);
            slot.fill(vhost, &walk, &out.destinations);
        }
        Ok(())
    }

    #[inline]
    fn find(&mut self, hash: u64, exchange: &[u8], routing_key: &[u8]) -> Option<&mut Slot> {
        let mask = self.slots.len().wrapping_sub(1);
        let slot = self.slots.get_mut(hash as usize & mask)?;
        slot.is_for(hash, exchange, routing_key).then_some(slot)
    }

    /// Claims the slot for a key. The cache grows if keys evict each other often.
    fn take_slot(&mut self, hash: u64, exchange: &[u8], routing_key: &[u8]) -> &mut Slot {
        if self.slots.is_empty() {
            self.slots.resize_with(SLOTS_MIN, Slot::default);
        }
        let at = hash as usize & (self.slots.len() - 1);
        let slot = &self.slots[at];
        let evicts = !slot.key.is_empty() && !slot.is_for(hash, exchange, routing_key);
        self.evicted += usize::from(evicts);
        if evicts && self.evicted > self.slots.len() && self.slots.len() < SLOTS_MAX {
            self.grow();
        }
        let at = hash as usize & (self.slots.len() - 1);
        let slot = &mut self.slots[at];
        slot.hash = hash;
        slot.key.clear();
        slot.key.push(exchange.len() as u8);
        slot.key.extend_from_slice(exchange);
        slot.key.extend_from_slice(routing_key);
        slot
    }

    fn grow(&mut self) {
        self.evicted = 0;
        let mut slots = Vec::new();
        slots.resize_with(self.slots.len() * 2, Slot::default);
        for slot in self.slots.drain(..) {
            let at = slot.hash as usize & (slots.len() - 1);
            slots[at] = slot;
        }
        self.slots = slots;
    }
}

impl Slot {
    #[inline]
    fn is_for(&self, hash: u64, exchange: &[u8], routing_key: &[u8]) -> bool {
        let Some((&len, names)) = self.key.split_first() else {
            return false;
        };
        self.hash == hash
            && usize::from(len) == exchange.len()
            && names.len() == exchange.len() + routing_key.len()
            && names[..exchange.len()] == *exchange
            && names[exchange.len()..] == *routing_key
    }

    /// Whether the entry is still valid. If so, later checks at this serial need no lookups.
    #[inline]
    fn holds(&mut self, vhost: &Vhost, exchange: &[u8]) -> bool {
        if self.serial == vhost.serial() {
            return true;
        }
        let unchanged = |name: &[u8], generation: u64| {
            let exchange = vhost.exchange(name);
            exchange.is_some_and(|exchange| exchange.generation() == generation)
        };
        let further = &self.further;
        let holds = unchanged(exchange, self.generation)
            && further
                .iter()
                .all(|(name, generation)| unchanged(name, *generation));
        if holds {
            self.serial = vhost.serial();
        }
        holds
    }

    fn fill(&mut self, vhost: &Vhost, walk: &Walk<'_>, destinations: &[Destination]) {
        self.serial = vhost.serial();
        self.generation = walk.walked[0].generation();
        self.further.clear();
        let named = |exchange: &&Exchange| (exchange.name.clone(), exchange.generation());
        self.further.extend(walk.walked[1..].iter().map(named));
        self.destinations.clear();
        self.destinations.extend_from_slice(destinations);
    }
}

/// Refuses a message with an invalid `x-delay` (406), which would otherwise not be delayed.
fn check_delay(exchange: &Exchange, message: &Routed<'_>) -> Result<(), Exception> {
    if exchange.row.kind != ExchangeKind::Delayed || !message::has_bad_delay(message.headers) {
        return Ok(());
    }
    Err(Exception::precondition(
        "invalid x-delay header: not a number",
    ))
}

#[inline]
fn hash(exchange: &[u8], routing_key: &[u8]) -> u64 {
    let mut hasher = SEED.build_hasher();
    hasher.write(exchange);
    hasher.write_u8(exchange.len() as u8);
    hasher.write(routing_key);
    hasher.finish()
}
