//! Routes the dead messages of one step.
//!
//! Messages usually die in runs, because they expire, overflow or are rejected together. A run is
//! routed once, if the messages' properties do not affect the route.

use std::sync::Arc;

use bytes::Bytes;

use super::histories::KnownBindings;
use super::{Notes, find, first_death, node_to_query, targets};
use crate::definitions::DeadLetterTarget;
use crate::ids::QueueId;
use crate::message::MessageParts;
use crate::shard::command::{Target, broadcast};
use crate::shard::effect::{DeadMessage, DeathReason};
use crate::shard::input::Input;
use crate::topology::Topology;

/// It must always be used with the same topology.
#[derive(Debug, Default)]
pub struct Router {
    run: Option<Run>,
    known_bindings: KnownBindings,
}

/// The facts that the messages of a run have in common, and their route.
#[derive(Debug)]
struct Run {
    death: Death,
    targets: Arc<[DeadLetterTarget]>,
    /// The messages' own routing key, unless the target replaces it.
    routing_key: Option<Vec<u8>>,
    route: Route,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Death {
    queue: QueueId,
    reason: DeathReason,
    seconds: u64,
    chunk_queues: usize,
}

#[derive(Clone, Debug)]
struct Route {
    head: Bytes,
    to: Arc<[(Target, Vec<QueueId>)]>,
    dropped: u32,
}

impl Router {
    /// Routes a dead message. It has no targets if its queue, the exchange or a binding is missing.
    /// A broadcast is divided into dead letters for `chunk_queues` queues each.
    #[must_use]
    pub fn route(&mut self, topology: &Topology, dead: &DeadMessage, chunk_queues: usize) -> Input {
        let (queue, message) = (dead.queue, dead.id);
        if let Some(node) = node_to_query(topology, dead) {
            return Input::LookUp {
                queue,
                message,
                node,
            };
        }
        let death = Death {
            queue,
            reason: dead.reason,
            seconds: dead.time.0 / 1000,
            chunk_queues: broadcast::chunk_queues(chunk_queues, dead.message.len()),
        };
        let Route { head, to, dropped } = match &self.run {
            Some(run) if run.death == death && run.includes(dead) => run.route.clone(),
            _ => self.begin_run(topology, dead, death),
        };
        Input::Route {
            queue,
            message,
            head,
            to,
            dropped,
        }
    }

    fn begin_run(&mut self, topology: &Topology, dead: &DeadMessage, death: Death) -> Route {
        let mut notes = Notes::default();
        let (head, to) = find(topology, dead, &mut notes).unwrap_or_default();
        let route = Route {
            head: self.known_bindings.add_to(head, &notes.histories, topology),
            to: targets(topology, dead.queue, to, death.chunk_queues).into(),
            dropped: notes.dropped,
        };
        if notes.is_repeatable
            && let [target] = &*dead.targets
            && let Some(parts) = MessageParts::decode(&dead.message)
        {
            let keeps_key = target.routing_key.is_none();
            self.run = Some(Run {
                death,
                targets: Arc::clone(&dead.targets),
                routing_key: keeps_key.then(|| parts.routing_key.to_vec()),
                route: route.clone(),
            });
        }
        route
    }
}

impl Run {
    fn includes(&self, dead: &DeadMessage) -> bool {
        let is_alike = |parts: MessageParts<'_>| {
            let key = self.routing_key.as_deref();
            key.is_none_or(|it| it == parts.routing_key) && first_death::only_appends(&parts)
        };
        self.targets == dead.targets && MessageParts::decode(&dead.message).is_some_and(is_alike)
    }
}
