//! Predicts where dead letters go, without reading the messages.

use super::Side;
use crate::definitions::{DeadLetterTarget, DestinationKind, ExchangeKind, Overflow};
use crate::topology::{Queue, RouteBuffer};

/// The number of exchanges that are followed, and of bindings or queues that are read from each.
const FOLLOWED_MAX: usize = 16;

#[derive(Default)]
pub(super) struct Targets<'a> {
    /// The queues that dead letters can reach, each listed once.
    pub(super) queues: Vec<&'a Queue>,
    /// Every dead letter reaches a queue, whatever its routing key and headers are.
    pub(super) is_certain: bool,
    /// Dead letters can reach further queues, which are not listed.
    pub(super) is_partial: bool,
}

/// What happens to the messages that a dead letter queue removes itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Kept,
    Lost,
    /// It depends on the messages, or on the contents of further queues.
    Unknown,
}

impl Side {
    /// Whether the queue removes its oldest messages when it is full.
    pub(super) fn drops_head(&self, queue: &Queue) -> bool {
        let options = self.topology.options(queue);
        let has_limit = options.max_length.is_some() || options.max_length_bytes.is_some();
        has_limit && options.overflow == Overflow::DropHead
    }

    /// The fate of the dead letters from `source` that exceed the length limit or TTL of `queue`.
    pub(super) fn fate_of_overflow(&self, queue: &Queue, source: &Queue) -> Fate {
        let target = self.topology.options(queue).dead_letters;
        let Some(next) = target.and_then(|it| self.targets(&it)) else {
            return Fate::Lost;
        };
        let is_cycle = |it: &&Queue| [queue.id(), source.id()].contains(&it.id());
        let may_lose = |it: &&Queue| is_cycle(it) || self.drops_head(it);
        if next.is_partial {
            Fate::Unknown
        } else if next.queues.iter().all(is_cycle) {
            Fate::Lost
        } else if next.is_certain && !next.queues.iter().any(may_lose) {
            Fate::Kept
        } else {
            Fate::Unknown
        }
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
            is_partial: route.destinations().len() > FOLLOWED_MAX,
        })
    }

    fn follow_bindings(&self, first: &[u8]) -> Option<Targets<'_>> {
        let mut targets = Targets::default();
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
                    let next = self.vhost.exchange(&binding.destination);
                    pending.extend(next.map(|it| (&*it.name, gets_all && matches_all)));
                } else if let Some(queue) = self.vhost.queue(&binding.destination) {
                    targets.queues.push(queue);
                    targets.is_certain |= gets_all && matches_all;
                }
            }
            targets.is_partial |= exchange.is_default() || bindings.next().is_some();
            pending.extend(exchange.alternate().map(|it| (it, gets_all)));
        }
        targets.is_partial |= !pending.is_empty();
        targets.queues.sort_unstable_by_key(|it| it.id());
        targets.queues.dedup_by_key(|it| it.id());
        (targets.is_partial || !targets.queues.is_empty()).then_some(targets)
    }
}
