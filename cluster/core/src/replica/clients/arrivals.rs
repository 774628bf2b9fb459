//! Passes a leader's effects to the sessions, once this replica has supplied their omitted bodies.
//!
//! Invariants:
//! - A waiting item counts as still in transit. It is not acknowledged, and its claim, lease and
//!   number are checked when it leaves (rule 7).
//! - Items keep their order, and wait for at most [`WAIT_MILLIS`]. They never wait for a sync.

use bytes::Bytes;

use super::body_references::MissingBodies;
use super::{LocalClient, StepResources};
use crate::broken;
use crate::consensus::Consensus;
use crate::ids::{Incarnation, Instant, NodeId, Seq, Term};
use crate::machine::{Bodies as _, Machine, Malformed, ShardClient};
use crate::replica::State;

/// How long an item waits for this replica, before the leader is asked for the bodies.
const WAIT_MILLIS: u64 = 50;
/// The maximum number of waiting items. The leader's window limits their size.
const ITEMS_MAX: usize = 4096;

/// The term and node of a leader, and this node's claim to it.
type Channel = ((Term, NodeId), Incarnation);

/// A received item of effects.
pub(super) struct Arrival<E> {
    channel: Channel,
    seq: Seq,
    effects: Vec<E>,
    bytes: usize,
    missing: MissingBodies,
    pub(super) deadline: Instant,
}

impl<M: Machine> LocalClient<M> {
    /// Handles an item of encoded effects. Those for sessions are appended to `effects`, unless
    /// they have to wait.
    pub(super) fn receive_effects(
        &mut self,
        (channel, seq): (Channel, Seq),
        (missing, bytes): (MissingBodies, Bytes),
        replica: (&State<M>, &Consensus),
        effects: &mut Vec<M::Effect>,
        resources: &mut StepResources<'_, M::Effect>,
    ) -> Result<(), Malformed> {
        let now = resources.now.mono;
        let arrival = Arrival {
            channel,
            seq,
            effects: M::Client::decode_effects(&bytes)?,
            bytes: bytes.len(),
            missing,
            deadline: now.plus_millis(WAIT_MILLIS),
        };
        let arrivals = &mut self.arrivals;
        if arrivals.is_empty() && arrival.missing.is_empty() {
            self.accept_arrival(arrival, replica.1, effects, now);
        } else {
            arrivals.push_back(arrival);
            self.release_arrivals(replica, effects, resources);
        }
        Ok(())
    }

    /// Commits the entries that waiting items need. The leader might otherwise announce their
    /// commit only with its next heartbeat.
    pub(in crate::replica) fn commit_for_arrivals(&self, consensus: &mut Consensus) {
        for arrival in &self.arrivals {
            // A serving leader's last applied entry is of its own term.
            let ((term, _), _) = arrival.channel;
            consensus.learn_commit(arrival.missing.committed, term);
        }
    }

    /// Passes on the waiting items whose bodies this replica has. If it will not get them in time,
    /// all items are dropped and requested again.
    pub(super) fn release_arrivals(
        &mut self,
        replica: (&State<M>, &Consensus),
        effects: &mut Vec<M::Effect>,
        resources: &mut StepResources<'_, M::Effect>,
    ) {
        let now = resources.now.mono;
        while let Some(mut arrival) = self.arrivals.pop_front() {
            if self.is_current_channel(arrival.channel, now)
                && arrival.seq.0 == self.receiver.received.0 + 1
                && !Self::restore_bodies(replica, &mut arrival, resources)
            {
                let ((state, consensus), needed) = (replica, arrival.missing.committed);
                let lags = !consensus.is_vacant()
                    && (consensus.last().0 < needed
                        || state.applied().0 < needed.min(consensus.synced()));
                if lags && now < arrival.deadline && self.arrivals.len() < ITEMS_MAX {
                    self.arrivals.push_front(arrival);
                } else {
                    self.arrivals.clear();
                    self.receiver.request_resend();
                }
                return;
            }
            self.accept_arrival(arrival, replica.1, effects, now);
        }
    }

    /// Returns whether the item is complete afterwards.
    fn restore_bodies(
        (state, consensus): (&State<M>, &Consensus),
        arrival: &mut Arrival<M::Effect>,
        resources: &mut StepResources<'_, M::Effect>,
    ) -> bool {
        let ((term, _), _) = arrival.channel;
        // A shard that was recovered by force can reuse the ids of messages.
        if !arrival.missing.is_empty() && state.applied().1.epoch() == term.epoch() {
            let mut found = Vec::new();
            arrival
                .missing
                .restore::<M>(&mut arrival.effects, |key, id, part| {
                    if part.index > state.applied().0 {
                        return part.read(consensus, term);
                    }
                    state.machine().live(key, id..=id, &mut found);
                    let body = found.pop()?;
                    resources.bodies.get(body.place, body.len)
                });
        }
        arrival.missing.is_empty()
    }

    fn is_current_channel(&mut self, (leader, incarnation): Channel, now: Instant) -> bool {
        self.claimed == Some(leader) && self.incarnation == incarnation && self.lease.holds(now)
    }

    /// Passes on the item if it is the next one of the current claim, and drops it otherwise.
    fn accept_arrival(
        &mut self,
        arrival: Arrival<M::Effect>,
        consensus: &Consensus,
        effects: &mut Vec<M::Effect>,
        now: Instant,
    ) {
        let ((term, _), _) = arrival.channel;
        let is_late = broken!("claims_without_lease") && self.claimed.is_some_and(|it| it.0 > term);
        let is_current = self.is_current_channel(arrival.channel, now);
        if is_late || (is_current && self.receiver.take(arrival.seq)) {
            let bytes = arrival.bytes + arrival.missing.restored_bytes;
            self.ack_delay.received(bytes, arrival.effects.len());
            for effect in arrival.effects {
                self.pass_to_sessions(effect, consensus, effects);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::body_references::shorten;
    use super::super::tests::with_resources;
    use super::*;
    use crate::ids::Index;
    use crate::replica::Replica;
    use crate::testing::{Stub, replica_of};

    /// A node that has received an item whose body it lacks, and then a whole item.
    fn node_without_body(committed: Index) -> Replica<Stub, u32> {
        let mut node = replica_of(Stub);
        let channel = ((Term(1), NodeId(2)), node.client.incarnation);
        node.client.claimed = Some(channel.0);
        let short =
            shorten::<Stub>(&mut [NodeId(1)], 1, committed, |_, _| None).expect("has a body");
        let first = MissingBodies::decode(&short).expect("is well-formed");
        with_resources(|resources| {
            for (seq, item) in [(1, first), (2, Default::default())] {
                let replica = (&node.state, &node.consensus);
                node.client
                    .receive_effects(
                        (channel, Seq(seq)),
                        item,
                        replica,
                        &mut Vec::new(),
                        resources,
                    )
                    .expect("is well-formed");
            }
        });
        node
    }

    fn ack_at(node: &mut Replica<Stub, u32>, now: Instant) -> Option<(Seq, bool)> {
        with_resources(|resources| {
            resources.now.mono = now;
            node.release_arrivals(&mut Vec::new(), resources);
        });
        node.client.receiver.take_ack()
    }

    #[test]
    fn replica_that_lags_requests_the_bodies_at_the_deadline() {
        let mut node = node_without_body(Index(5));
        let deadline = Instant(0).plus_millis(WAIT_MILLIS);
        assert_eq!(ack_at(&mut node, Instant(1)), None);
        assert_eq!(node.deadline(), Some(deadline));
        assert_eq!(ack_at(&mut node, deadline), Some((Seq(0), true)));
        assert_eq!(node.deadline(), None);
    }

    #[test]
    fn current_replica_requests_a_missing_body_immediately() {
        let mut node = node_without_body(Index(0));
        assert_eq!(ack_at(&mut node, Instant(0)), Some((Seq(0), true)));
    }

    #[test]
    fn waiting_items_are_dropped_after_a_new_claim() {
        let mut node = node_without_body(Index(5));
        node.client.restart_claim();
        assert_eq!(ack_at(&mut node, Instant(1)), None);
        assert!(node.client.arrivals.is_empty());
    }
}
