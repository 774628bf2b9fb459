//! The kinds of simulated clients. Each reconnects whenever it loses its connection.

use crate::client::{QueueSpec, Role};
use crate::rng::Rng;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Publisher,
    Churner {
        id: u32,
    },
    AutoDelete {
        id: u32,
    },
    Caller,
    Owner {
        id: u32,
    },
    Instance,
    Worker,
    /// Consumes the queue with this index.
    Consumer {
        queue: usize,
        auto_ack: bool,
    },
    Getter {
        queue: usize,
    },
}

impl Kind {
    /// Whether a client must wait for the session of its `last` connection to end. That session may
    /// still change the client's own queues.
    pub(crate) fn waits_for(self, last: Role) -> bool {
        match (self, last) {
            (Self::Churner { id }, Role::Churner { id: of })
            | (Self::AutoDelete { id }, Role::AutoDelete { id: of }) => id == of,
            _ => false,
        }
    }

    /// Creates the role for a new connection, with a new `id` and the currently available `queues`.
    pub(crate) fn role(self, id: u32, drains: bool, queues: &[QueueSpec], rng: &mut Rng) -> Role {
        let of = |queue: usize| queues[queue.min(queues.len() - 1)];
        match self {
            Self::Publisher => Role::Publisher { id },
            Self::Churner { id } => Role::Churner { id },
            Self::AutoDelete { id } => Role::AutoDelete { id },
            Self::Caller => Role::Caller,
            Self::Instance => Role::Instance,
            Self::Worker => Role::Worker,
            Self::Owner { id } => Role::Owner { id },
            Self::Consumer { queue, auto_ack } => Role::Consumer {
                queue: of(queue),
                id: u64::from(id),
                auto_ack,
                // Avoid small prefetch counts while draining, so that the run ends quickly.
                prefetch: [0, 50, 3, 1][rng.below(if drains { 2 } else { 4 }) as usize],
            },
            Self::Getter { queue } => Role::Getter {
                queue: of(queue),
                id: u64::from(id),
            },
        }
    }
}
