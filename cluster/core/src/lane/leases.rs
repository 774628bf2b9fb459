//! Renews this node's leases with the shard leaders that its sessions use ([`crate::replica`]).
//! Leaders respond immediately, so the node knows the earliest time at which it could be declared
//! down.

use super::Lane;
use crate::ids::{Instant, NodeId, ShardId};
use crate::inbox::Outputs;
use crate::machine::Machine;
use crate::peer_message::{PeerMessage, RENEWAL};
use crate::replica::Replica;
use crate::timing::{NODE_LEASE_MILLIS, NODE_LEASE_RENEW_MILLIS};

/// The time at which a renewal was sent, or `None` if the stamp belongs to a fetch of rows.
pub(super) fn sent_at(stamp: u64) -> Option<Instant> {
    (stamp & RENEWAL != 0).then_some(Instant(stamp & !RENEWAL))
}

/// Decides when this node renews its leases.
#[derive(Debug, Default)]
pub(super) struct LeaseRenewals {
    renew_at: Instant,
    last_tick: Instant,
    /// The leases were invalidated after a pause, and the sessions do not know that yet.
    is_invalidated: bool,
}

impl LeaseRenewals {
    /// Starts the timer when the first peer connects. A lane without peers may not have ticked.
    pub(super) fn start(&mut self, now: Instant) {
        self.last_tick = now;
    }

    /// Makes the next tick renew the leases, because the last renewal may be lost.
    pub(super) fn repeat(&mut self) {
        self.renew_at = Instant(0);
    }

    /// Notes that all leases are invalid, so that the next tick renews them.
    pub(super) fn invalidate(&mut self) {
        (self.renew_at, self.is_invalidated) = (Instant(0), true);
    }

    /// Returns true once after [`Self::invalidate`].
    #[inline]
    pub(super) fn take_invalidation(&mut self) -> bool {
        std::mem::take(&mut self.is_invalidated)
    }

    /// The time at which the leases have expired if the lane does not tick again.
    #[inline]
    fn expiry(&self) -> Instant {
        self.last_tick.plus_millis(NODE_LEASE_MILLIS)
    }

    /// Returns whether a renewal is due.
    fn tick(&mut self, now: Instant) -> bool {
        self.last_tick = now;
        let is_due = self.renew_at <= now;
        if is_due {
            self.renew_at = now.plus_millis(NODE_LEASE_RENEW_MILLIS);
        }
        is_due
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// If no step runs before this time, the process was paused, and other nodes may have declared
    /// it down.
    #[must_use]
    pub fn paused_after(&self) -> Instant {
        if self.peers.is_empty() {
            Instant(u64::MAX)
        } else {
            self.lease_renewals.expiry()
        }
    }

    /// Sends a renewal to each node that leads a shard which sessions here use. The round trip also
    /// verifies a peer's clock that seems to be behind, and measures a peer's distance.
    pub(super) fn renew_leases(&mut self, now: Instant, outputs: &mut Outputs<M::Effect, T>) {
        outputs.deliveries_requeued |= self.paused_after() <= now;
        if !self.lease_renewals.tick(now) {
            return;
        }
        for replica in &mut self.shards.queues {
            outputs.deliveries_requeued |= replica.client.take_lease_expiry();
        }
        for replica in self.remote_queues.replicas_mut() {
            outputs.deliveries_requeued |= replica.client.take_lease_expiry();
        }
        let known = self.row_sync.announced_version();
        let all = self.shards.queues.iter();
        let used: Vec<&Replica<M, T>> = all.filter(|it| it.client.has_holders()).collect();
        // A peer that seems distant is measured continuously, because it may only have been busy.
        for node in self.peers.connected() {
            let mut hosts = self.remote_queues.replicas();
            if used.iter().any(|it| it.client.has_claim_with(*node))
                || hosts.any(|it| it.client.has_claim_with(*node) && it.client.has_holders())
                || self.clock.is_uncertain(*node)
                || self.peers.window_scale(*node) != Some(1)
            {
                let stamp = now.0 | RENEWAL;
                let renewal = PeerMessage::LeaseRequest { stamp, known };
                self.shards
                    .store
                    .mail
                    .send(*node, ShardId::LOCAL_DEFINITIONS, &renewal);
            }
        }
    }

    /// Handles a node's response to the renewal that was sent at `sent`.
    pub(super) fn receive_renewal_response(&mut self, from: NodeId, sent: Instant, now: Instant) {
        self.clock.note_round_trip(from, sent);
        self.peers.note_round_trip(from, now.micros_since(sent));
        let mail = &mut self.shards.store.mail;
        for replica in &mut self.shards.queues {
            replica.client.renew_lease(from, sent, now, mail);
        }
        for replica in self.remote_queues.replicas_mut() {
            replica.client.renew_lease(from, sent, now, mail);
        }
    }
}
