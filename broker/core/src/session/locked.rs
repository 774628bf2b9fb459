//! Names of exclusive queues whose connections are most likely gone with their node.
//!
//! Such a queue is another connection's until the cluster has given its node up. Clients that
//! connect anew declare it before that; and many take a refusal for the end. So the declare waits.
//!
//! Always holds: a declare waits for a bounded time, once, and only for a node that is out of
//! reach.

use warren_cluster_core::ids::Instant;

use super::Session;
use super::channel::{Channel, Wait};
use super::common::{Common, Turn};
use crate::ids::QueueId;

/// How often it is looked whether the name is free.
const AGAIN_MILLIS: u64 = 100;
/// A node that is back has told by then what it has lost.
const BACK_MILLIS: u64 = 5_000;
/// Longer than the cluster waits for a node that is out of reach, unless it is told to.
const WAIT_MILLIS: u64 = 30_000;

/// A name that a channel waits for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Locked {
    queue: QueueId,
    until: Instant,
    /// Since when its node can be asked again.
    back_since: Option<Instant>,
}

impl Locked {
    /// Whether it is still another connection's, at a node that cannot be asked, or is only just
    /// back: perhaps as another process, whose connections are others.
    fn holds(&mut self, turn: &Turn<'_, '_>) -> bool {
        let queue = turn.env.topology.queue(self.queue);
        let Some(owner) = queue.and_then(|queue| queue.row.owner.as_deref()) else {
            return false;
        };
        if !turn.env.replies.reaches(owner.node) {
            self.back_since = None;
            return true;
        }
        let since = *self.back_since.get_or_insert(turn.now);
        turn.now < since.plus_millis(BACK_MILLIS)
    }
}

impl Channel {
    /// Whether a declare is to be held until the name is free.
    pub(super) fn must_wait_for_name(
        &mut self,
        name: &[u8],
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> bool {
        let vhost = turn.env.topology.vhost(common.vhost_name());
        let queue = vhost.and_then(|vhost| vhost.queue(name));
        let Some(queue) = queue.filter(|queue| queue.row.is_exclusive()) else {
            return false;
        };
        let owner = queue.row.owner.as_deref();
        let is_lost = owner.is_some_and(|owner| !turn.env.replies.reaches(owner.node));
        if self.has_waited_for == Some(queue.id()) || !is_lost {
            return false;
        }
        let locked = Locked {
            queue: queue.id(),
            until: turn.now.plus_millis(WAIT_MILLIS),
            back_since: None,
        };
        self.has_waited_for = Some(locked.queue);
        self.wait = Some(Box::new(Wait::Name(locked)));
        let again = turn.now.plus_millis(AGAIN_MILLIS);
        common.flow.look_by(again);
        true
    }

    /// Whether something is under way that a client's close is to wait for. A name is none.
    pub(super) fn is_busy(&self) -> bool {
        self.is_held() && !matches!(self.wait.as_deref(), Some(Wait::Name(_)))
    }
}

impl Session {
    /// Goes on with declares whose names are free, or for which nobody waits any longer; and closes
    /// channels whose client has waited long enough for that. A connection ends whose client does
    /// not end what it has begun.
    pub(super) fn look_at_waiting(&mut self, turn: &mut Turn<'_, '_>) {
        let due = &mut self.common.flow.look_at_waiting;
        if due.take_if(|due| *due <= turn.now).is_none() {
            return;
        }
        let missed = self.common.check_missed(turn);
        if let Err(fault) = missed.and_then(|()| self.look_at_unfinished(turn)) {
            self.fail(0, &fault, turn);
            return;
        }
        let (mut free, mut closed) = (Vec::new(), Vec::new());
        let flow = &mut self.common.flow;
        let soon = turn.now.plus_millis(AGAIN_MILLIS);
        for channel in self.channels.iter_mut() {
            if let Some(by) = channel.closes_by {
                if by <= turn.now && channel.close_is_next() {
                    closed.push(channel.number);
                    continue;
                }
                flow.look_by(by.max(soon));
            }
            let Some(Wait::Name(locked)) = channel.wait.as_deref_mut() else {
                continue;
            };
            if locked.until > turn.now && locked.holds(turn) {
                flow.look_by(soon);
            } else {
                channel.wait = None;
                free.push(channel.number);
            }
        }
        for number in free {
            self.replay(number, turn);
        }
        for number in closed {
            if let Some(channel) = self.channels.open_mut(number) {
                channel.release(&mut self.common, turn);
                self.channel_closed(number);
            }
        }
    }
}
