//! Predicts where dead letters go, without reading the messages.

use std::sync::Arc;

use super::Side;
use crate::definitions::{DeadLetterTarget, DestinationKind, ExchangeKind};
use crate::topology::{Queue, RouteBuffer};

/// The number of exchanges that are followed, and of bindings or queues that are read from each.
const FOLLOWED_MAX: usize = 16;

#[derive(Default)]
pub(super) struct Targets<'a> {
    /// Some of the queues that dead letters can reach.
    pub(super) queues: Vec<&'a Arc<Queue>>,
    /// Every dead letter reaches a queue, whatever its routing key and headers are.
    pub(super) is_certain: bool,
}

impl Side {
    /// Whether `queue` loses the dead letters from `source` that exceed its length limit or TTL.
    pub(super) fn loses_overflow(&self, queue: &Queue, source: &Queue) -> bool {
        let target = self.topology.options(queue).dead_letters;
        let targets = target.and_then(|it| self.targets(&it));
        let is_cycle = |it: &&Arc<Queue>| [queue.id(), source.id()].contains(&it.id());
        targets.is_none_or(|it| it.queues.iter().all(is_cycle))
    }

    /// `None` if no dead letter can be routed.
    pub(super) fn targets(&self, target: &DeadLetterTarget) -> Option<Targets<'_>> {
        let exchange = self.vhost.exchange(&target.exchange)?;
        let mut route = RouteBuffer::new(0);
        let key = target.routing_key.as_deref();
        if !key.is_some_and(|key| self.vhost.route_by_key(exchange, key, &mut route)) {
            return self.follow_bindings(&target.exchange);
        }
        let found = route.destinations().iter().take(FOLLOWED_MAX);
        let queues = Vec::from_iter(found.filter_map(|it| self.topology.queue(it.queue)));
        (!queues.is_empty()).then_some(Targets {
            queues,
            is_certain: true,
        })
    }

    fn follow_bindings(&self, first: &[u8]) -> Option<Targets<'_>> {
        let (mut targets, mut has_more) = (Targets::default(), false);
        // Each exchange has a flag for whether all messages without another route reach it.
        let mut pending = vec![(first, true)];
        for _ in 0..FOLLOWED_MAX {
            let Some((name, gets_all)) = pending.pop() else {
                break;
            };
            let Some(exchange) = self.vhost.exchange(name) else {
                continue;
            };
            let mut bindings = self.vhost.bindings_of_source(name);
            for binding in bindings.by_ref().take(FOLLOWED_MAX) {
                let matches_all = match exchange.row.kind {
                    ExchangeKind::Fanout => true,
                    ExchangeKind::Topic => binding.routing_key.as_bytes() == b"#",
                    _ => false,
                };
                if binding.destination_kind != DestinationKind::Queue {
                    pending.push((binding.destination.as_bytes(), gets_all && matches_all));
                } else if let Some(queue) = self.vhost.queue(&binding.destination) {
                    targets.queues.push(queue);
                    targets.is_certain |= gets_all && matches_all;
                }
            }
            has_more |= exchange.is_default() || bindings.next().is_some();
            pending.extend(exchange.alternate().map(|it| (it, gets_all)));
        }
        (has_more || !pending.is_empty() || !targets.queues.is_empty()).then_some(targets)
    }
}
