//! Explains the route of a message, binding by binding, without publishing it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_protocol::Properties;

use super::Routed;
use crate::definitions::DestinationKind;
use crate::exception::Exception;
use crate::names::Name;
use crate::topology::table::Table;
use crate::topology::{Binding, Exchange, Vhost};

/// Why a message takes a hop.
#[derive(Debug)]
pub enum Via {
    Binding(Binding),
    AlternateExchange,
    DefaultExchange,
    /// The exchange stores the message in its internal queue, and also routes it, maybe later.
    InternalQueue,
}

/// One edge of a route.
#[derive(Debug)]
pub struct Hop {
    pub source: Name,
    pub destination: Name,
    pub kind: DestinationKind,
    pub via: Via,
}

impl Vhost {
    /// The first `limit` hops of a message, breadth first. `random` decides at random exchanges.
    ///
    /// # Errors
    /// 406 if `CC` or `BCC` is not an array.
    pub fn explain_route(
        &self,
        first: &Exchange,
        (routing_key, properties): (&[u8], Properties<'_>),
        random: u64,
        limit: usize,
    ) -> Result<Vec<Hop>, Exception> {
        let message = Routed::new(routing_key, properties, random)?;
        let (mut hops, mut waiting) = (Vec::new(), VecDeque::from([first]));
        let mut visited = BTreeSet::from([first.name.clone()]);
        while let Some(exchange) = waiting.pop_front().filter(|_| hops.len() < limit) {
            for hop in self.hops_from(exchange, &message) {
                if hop.kind == DestinationKind::Exchange && visited.insert(hop.destination.clone())
                {
                    waiting.extend(self.exchange(&hop.destination).map(AsRef::as_ref));
                }
                hops.push(hop);
            }
        }
        hops.truncate(limit);
        Ok(hops)
    }

    fn hops_from(&self, exchange: &Exchange, message: &Routed<'_>) -> Vec<Hop> {
        let mut hops = Vec::new();
        let mut add = |destination: &Name, kind, via| {
            let (source, destination) = (exchange.name.clone(), destination.clone());
            hops.push(Hop {
                source,
                destination,
                kind,
                via,
            });
        };
        if exchange.is_default() {
            let mut queues = BTreeMap::new();
            message.for_each_key(|key| {
                queues.extend(self.queue_by_name(key).map(|it| (it, Name::new(key))));
            });
            queues
                .values()
                .for_each(|name| add(name, DestinationKind::Queue, Via::DefaultExchange));
            return hops;
        }
        if self.first_into(exchange, message, false).is_some()
            && let Some(queue) = self.own_queue(exchange)
        {
            add(&queue.name, DestinationKind::Queue, Via::InternalQueue);
        }
        let mut reached = BTreeSet::new();
        self.targets(exchange, message, |target| {
            _ = reached.insert(target.owned());
        });
        // A routing table yields only targets, so each binding to a reached target is tested in a
        // table of its own.
        let mut probe = exchange.clone();
        let matching = self.bindings_of_source(&exchange.name).filter(|binding| {
            let binding = binding.borrowed();
            let target = self.target(&binding.fields);
            target
                .filter(|it| reached.contains(&it.owned()))
                .is_some_and(|target| {
                    probe.table = Table::new(&exchange.row, self.seed);
                    probe.table.insert(binding, target);
                    self.targets(&probe, message, |_| {})
                })
        });
        let mut matching = Vec::from_iter(matching);
        matching.sort_unstable_by_key(|it| (it.store, it.version));
        for binding in matching {
            let (name, kind) = (binding.destination.clone(), binding.destination_kind);
            add(&name, kind, Via::Binding(binding));
        }
        let alternate = exchange.alternate().and_then(|name| self.exchange(name));
        if let Some(next) = alternate.filter(|_| reached.is_empty()) {
            add(
                &next.name,
                DestinationKind::Exchange,
                Via::AlternateExchange,
            );
        }
        hops
    }
}
