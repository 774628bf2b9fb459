//! Renews this node's leases with the shard leaders that its sessions use ([`crate::replica`]).
//! Leaders respond immediately, so the node knows the earliest time at which it could be declared
//! down.

use super::Lane;
use crate::ids::{Instant, NodeId, ShardId};
use crate::inbox::Outputs;
use crate::machine::Machine;
use crate::peer_message::PeerMessage;
use crate::replica::Replica;
use crate::timing::{NODE_LEASE_MILLIS, NODE_LEASE_RENEW_MILLIS};

/// Tells the stamp of such a word, which is when it was sent, from those of other questions.
const RENEWS: u64 = 1 << 63;

/// When the word was sent whose stamp this is; `None` for one that asks for rows.
pub(super) fn sent_at(stamp: u64) -> Option<Instant> {
    (stamp & RENEWS != 0).then_some(Instant(stamp & !RENEWS))
}

/// When leases are renewed next, and when there was a tick last.
#[derive(Debug, Default)]
pub(super) struct Leases {
    renew_at: Instant,
    ticked: Instant,
    /// This node may have stood still, and its sessions were not told.
    doubted: bool,
}

impl Leases {
    /// There are others from here on.
    pub(super) fn begin(&mut self, now: Instant) {
        self.ticked = now;
    }

    /// None holds any more: the next tick has them renewed.
    pub(super) fn doubt(&mut self) {
        (self.renew_at, self.doubted) = (Instant(0), true);
    }

    /// Whether sessions are to be told.
    pub(super) fn take_doubt(&mut self) -> bool {
        std::mem::take(&mut self.doubted)
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// When others may have ruled this node out, if it has no turn before: it stood still then.
    #[must_use]
    pub fn overdue_at(&self) -> Instant {
        if self.nodes.is_empty() {
            Instant(u64::MAX)
        } else {
            self.leases.ticked.plus_millis(NODE_LEASE_MILLIS)
        }
    }

    /// A tick: has leases renewed that sessions here need.
    pub(super) fn renew_leases(&mut self, now: Instant, outputs: &mut Outputs<M::Effect, T>) {
        outputs.taken_back |= self.overdue_at() <= now;
        self.leases.ticked = now;
        if now < self.leases.renew_at {
            return;
        }
        self.leases.renew_at = now.plus_millis(NODE_LEASE_RENEW_MILLIS);
        for replica in self
            .queues
            .iter_mut()
            .chain(self.remote_queues.replicas_mut())
        {
            outputs.taken_back |= replica.has_lapsed();
        }
        let known = self.shared.told();
        let all = self.queues.iter().chain(self.remote_queues.replicas());
        let all: Vec<&Replica<M, T>> = all.filter(|it| it.has_holders()).collect();
        for node in &self.nodes {
            if all.iter().any(|it| it.deals_with(*node)) || self.clock.is_uncertain(*node) {
                let stamp = now.0 | RENEWS;
                let ask = PeerMessage::Ask { stamp, known };
                let mail = &mut self.store.mail;
                mail.send(*node, ShardId::LOCAL_DEFINITIONS, &ask);
            }
        }
    }

    /// A node has answered such a word.
    pub(super) fn was_heard(&mut self, by: NodeId, sent: Instant, now: Instant) {
        self.clock.answered(by, sent);
        let mail = &mut self.store.mail;
        for replica in self
            .queues
            .iter_mut()
            .chain(self.remote_queues.replicas_mut())
        {
            replica.was_heard(by, sent, now, mail);
        }
    }
}
