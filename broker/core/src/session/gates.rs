//! Queues that slow who publishes to them when they are full.
//!
//! A session asks such a queue for its length, and asks again before it has published a part of
//! what there was room for. Nobody's message is refused for it: a limit may be passed by a little.
//!
//! A connection's first message goes in any case: by the time that the length is known it is there.
//!
//! Always holds: while a queue is full, a message a second goes through. The client that waits may
//! be the one whose acknowledgements, which wait behind it, make room.

use warren_cluster_core::ids::{Instant, ShardId};

use super::common::{Common, Turn};
use super::pending::Watch;
use crate::exception::resource;
use crate::ids::{QueueId, Token};
use crate::shard::effect::Reply;
use crate::shard::input::Input;
use crate::topology::Destination;

/// Messages to a queue whose length is not known yet.
const FIRST: u64 = 1;
/// The part of the room that one session uses before it asks again: there are others.
const PART: u64 = 4;
/// Queues that a session remembers.
const GATES_MAX: usize = 256;
/// How often somebody who waits asks a full queue again.
const AGAIN_MILLIS: u64 = 50;
/// How long a message to a full queue waits.
const WAIT_MILLIS: u64 = 1000;

/// What a session knows of one queue.
#[derive(Debug)]
struct Gate {
    queue: QueueId,
    shard: ShardId,
    /// Messages that may be in it.
    limit: u64,
    /// Messages that may go there before its length is known anew.
    left: u64,
    /// Its length is asked for when no more than these are left.
    ask_at: u64,
    asked: Option<Token>,
}

/// The queue that the session waits for.
#[derive(Clone, Copy, Debug)]
struct Full {
    queue: QueueId,
    since: Instant,
    again: Instant,
    /// One message may go.
    lets_one_go: bool,
}

/// See the module. Few sessions have any.
pub(super) type Gates = Option<Box<OpenGates>>;

#[derive(Debug, Default)]
pub(super) struct OpenGates {
    gates: Vec<Gate>,
    full: Option<Full>,
    pub(super) watch: Option<Watch>,
}

impl OpenGates {
    /// Whether nothing is read because a queue is full.
    #[inline]
    pub(super) fn are_shut(&self) -> bool {
        self.full.is_some_and(|full| !full.lets_one_go)
            || self
                .watch
                .as_ref()
                .is_some_and(|it| it.paused_until.is_some())
    }

    /// Whether some queue is full, and goes on being so.
    pub(super) fn has_full(&self) -> bool {
        self.timeout().is_some()
    }

    pub(super) fn timeout(&self) -> Option<Instant> {
        let watch = self.watch.as_ref().and_then(|it| it.again);
        watch
            .into_iter()
            .chain(self.full.map(|full| full.again))
            .min()
    }

    fn of(&mut self, to: &Destination, limit: u64) -> &mut Gate {
        let known = self.gates.iter().position(|gate| gate.queue == to.queue);
        let at = known.unwrap_or_else(|| {
            if self.gates.len() >= GATES_MAX {
                self.gates.swap_remove(0);
            }
            self.gates.push(Gate {
                queue: to.queue,
                shard: to.shard,
                limit,
                left: FIRST,
                ask_at: FIRST,
                asked: None,
            });
            self.gates.len() - 1
        });
        &mut self.gates[at]
    }
}

impl Common {
    /// A message goes to a queue that slows its publishers when it has `limit` messages.
    pub(super) fn pass(&mut self, to: &Destination, limit: u64, turn: &mut Turn<'_, '_>) {
        if self.is_draining {
            return;
        }
        let gates = self.gates.get_or_insert_default();
        let gate = gates.of(to, limit);
        gate.limit = limit;
        gate.left = gate.left.saturating_sub(1);
        let (is_shut, asks) = (gate.left == 0, gate.left <= gate.ask_at);
        if is_shut {
            let again = turn.now.plus_millis(WAIT_MILLIS);
            gates.full = Some(Full {
                queue: to.queue,
                since: turn.now,
                again,
                lets_one_go: false,
            });
        }
        if asks {
            self.ask_length(to.queue, turn);
        }
    }

    fn ask_length(&mut self, queue: QueueId, turn: &mut Turn<'_, '_>) {
        let token = self.token(0);
        let asker = self.id;
        let gates = self.gates.iter_mut().flat_map(|gates| &mut gates.gates);
        let mut gates = gates.filter(|gate| gate.queue == queue && gate.asked.is_none());
        if let Some(gate) = gates.next() {
            gate.asked = Some(token);
            let count = Input::Count {
                queue,
                asker,
                token,
            };
            turn.work.ask(gate.shard, count);
        }
    }

    /// The answer of a queue that was asked for its length; `None` when it is another's. True when
    /// the session may go on that waited for it.
    pub(super) fn take_length(
        &mut self,
        token: Token,
        reply: &Reply,
        turn: &Turn<'_, '_>,
    ) -> Option<bool> {
        let gates = self.gates.as_mut()?;
        let mut known = gates.gates.iter_mut();
        let gate = known.find(|gate| gate.asked == Some(token))?;
        gate.asked = None;
        // To one that is gone nothing goes.
        let ready = match reply {
            Reply::Counts { ready, .. } => *ready,
            _ => 0,
        };
        let room = gate.limit.saturating_sub(ready);
        (gate.left, gate.ask_at) = (room.div_ceil(PART), room / PART / 2);
        let queue = gate.queue;
        let full = gates.full.as_mut();
        let Some(full) = full.filter(|full| full.queue == queue) else {
            return Some(false);
        };
        if room > 0 {
            gates.full = None;
            return Some(true);
        }
        if !full.lets_one_go {
            full.again = turn.now.plus_millis(AGAIN_MILLIS);
        }
        if let Some(queue) = turn.env.topology.queue(queue) {
            let name = resource("queue", &queue.name, &queue.vhost);
            self.tell_blocked(&format!("{name} is full"));
        }
        Some(false)
    }

    /// Asks a full queue again; true when a message has waited for so long that it goes.
    pub(super) fn look_at_full(&mut self, turn: &mut Turn<'_, '_>) -> bool {
        let full = self.gates.as_mut().and_then(|gates| gates.full.as_mut());
        let Some(full) = full else {
            return false;
        };
        if turn.now < full.again {
            return false;
        }
        let topology = turn.env.topology;
        let queue = topology.queue(full.queue);
        let slows_at = queue.and_then(|queue| {
            let vhost = topology.vhost(&queue.vhost)?;
            vhost.intake(queue, None).slows_at
        });
        if slows_at.is_none() {
            // It is gone, or other policies hold for it.
            self.gates = None;
            return true;
        }
        let was_let_go = full.lets_one_go;
        full.lets_one_go |= full.since.plus_millis(WAIT_MILLIS) <= turn.now;
        // Whoever publishes nothing more is to hear of the end, too.
        let again = if full.lets_one_go {
            WAIT_MILLIS
        } else {
            AGAIN_MILLIS
        };
        full.again = turn.now.plus_millis(again);
        let (queue, goes) = (full.queue, full.lets_one_go && !was_let_go);
        self.ask_length(queue, turn);
        goes
    }
}
