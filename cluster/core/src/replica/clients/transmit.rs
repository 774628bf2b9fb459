//! Transmits inputs and effects within their windows, acknowledges them, and retransmits them.

use std::collections::BTreeSet;

use super::{INPUT_BYTES, Replica};
use crate::ids::{Incarnation, Instant, NodeId, Seq, Term};
use crate::limits::Limits;
use crate::machine::{Machine, ShardClient};
use crate::peer_message::{ClientMessage, Mail, PeerMessage};
use crate::replica::Window;

/// The largest factor for a channel's window. The channels of all shards share one send queue.
const SCALE_MAX: usize = 4;

pub(super) fn scaled(window: Window, scale: usize) -> Window {
    Window {
        bytes: window.bytes * scale.min(SCALE_MAX),
        count: window.count * scale.min(SCALE_MAX),
    }
}

fn effect_window(limits: &Limits) -> Window {
    Window {
        bytes: limits.channel_window_bytes,
        count: limits.channel_window_items,
    }
}

pub(super) fn input_window(limits: &Limits) -> Window {
    Window {
        bytes: limits
            .channel_window_bytes
            .min(ClientMessage::CONTROL_BYTES_MAX),
        ..effect_window(limits)
    }
}

impl<M: Machine, T: Copy> Replica<M, T> {
    /// Adapts all windows to the round trips. `scale` returns the factor for a node.
    pub(crate) fn scale_windows(&mut self, scale: &impl Fn(NodeId) -> usize) {
        let to_leader = self.leader().map_or(1, |(_, node)| scale(node));
        self.client.window_scale = to_leader;
        self.client.sessions.set_window_scale(to_leader);
        for (node, remote) in &mut self.remote_clients.nodes {
            remote.window_scale = scale(*node);
        }
        // Even a batch of the leader's own node waits for the nearest other voter.
        let voters = self.consensus.members().voters.iter().map(|it| it.node());
        let to_voter = voters
            .filter(|it| *it != self.origin.node())
            .map(scale)
            .min();
        self.origin
            .set_window_scale(to_leader.max(to_voter.unwrap_or(1)));
    }

    /// If the window delays a session's input, its later batches wait too. A deduplicating queue
    /// would drop a message that overtakes the acknowledgement of an earlier one with the same id.
    pub(super) fn order_batches_after(&mut self, input: &M::Input, limits: &Limits) {
        let client = &self.client;
        let count = client.waiting.len();
        let before = Window {
            bytes: count * INPUT_BYTES,
            count,
        };
        if client.claimed.is_some_and(|it| it.1 != self.origin.node())
            && client.sender.would_delay(before, client.window(limits))
            && let Some(source) = M::Client::source_of(input)
        {
            self.paced
                .input_delayed(source, client.sent_inputs + count as u64 + 1);
        }
    }

    /// Ends the shard's part of a step. Returns true if the shard needs another step.
    pub(crate) fn transmit(&mut self, limits: &Limits, mail: &mut Mail, now: Instant) -> bool {
        let mut more = self.client.transmit_inputs(limits, mail, now);
        let (effects, inputs) = (effect_window(limits), input_window(limits));
        self.client.acknowledge_effects(effects, mail, now);
        if let Some(term) = self.serving_term {
            let (leader, applied) = ((self.shard(), term), self.applied().0);
            let remote = &mut self.remote_clients;
            if remote.transmit_effects(leader, applied, effects, mail, now) {
                (self.needs_flush, more) = (true, true);
            }
            remote.acknowledge_inputs(leader, inputs, mail, now);
            self.client.sessions.logged(remote.here.acked_below);
        }
        more
    }

    /// Handles the acknowledgement of this node's inputs, or of this leader's effects.
    pub(super) fn handle_ack(
        &mut self,
        from: NodeId,
        (term, incarnation): (Term, Incarnation),
        (received, acked_below, resend): (Seq, Seq, bool),
        now: Instant,
    ) {
        if self.client.claimed == Some((term, from)) && incarnation == self.client.incarnation {
            self.client.sender.acked(received, now);
            self.paced.inputs_acked(self.client.acked_inputs());
            self.client.sessions.logged(acked_below);
            if received > Seq(0) && self.client.lease.confirm(now) {
                self.client.receiver.request_resend();
            }
            if resend {
                self.client.resend_requested(received, acked_below, now);
            }
        } else if self.serving_term == Some(term)
            && let Some(remote) = self.remote_clients.nodes.get_mut(&from)
            && remote.incarnation == incarnation
        {
            remote.sender.acked(received, now);
            if resend {
                remote.sender.gap_reported(now);
            }
        }
    }

    /// The time at which a delayed acknowledgement, or a request for missing bodies, must be sent.
    pub(in crate::replica) fn ack_deadline(&self) -> Option<Instant> {
        let client = &self.client;
        let has_ack = client.claimed.is_some() && client.receiver.has_ack();
        let of_effects = has_ack.then(|| client.ack_delay.deadline());
        let remotes = self.remote_clients.nodes.values();
        let waiting = remotes.filter(|it| self.serving_term.is_some() && it.has_ack());
        let of_inputs = waiting.map(|it| it.ack_delay.deadline());
        let of_bodies = client.arrivals.front().map(|it| it.deadline);
        of_inputs.chain(of_effects).chain(of_bodies).min()
    }

    /// Bytes of inputs and effects that other nodes have not acknowledged.
    pub(crate) fn channel_bytes(&self) -> usize {
        let effects = self
            .remote_clients
            .nodes
            .values()
            .map(|it| it.sender.bytes());
        self.client.sender.bytes() + effects.sum::<usize>()
    }

    /// Whether the replica needs no ticks, because this node neither hosts the shard nor has sent
    /// it a claim.
    pub(crate) fn is_unused(&self) -> bool {
        !self.is_here() && self.serving_term.is_none() && self.client.claimed.is_none()
    }

    /// Runs the retransmission timers. Returns true if the shard needs a step.
    pub(crate) fn expire_channels(&mut self, now: Instant) -> bool {
        let mut is_due = self.client.sender.expire(now);
        for remote in self.remote_clients.nodes.values_mut() {
            is_due |= remote.sender.expire(now);
        }
        is_due
    }

    /// After a reconnection, items and acknowledgements for the node may have been lost (rule 15).
    pub(in crate::replica) fn rewind_channels(&mut self, node: NodeId) {
        if self.client.has_claim_with(node) {
            self.client.receiver.repeat_ack();
            self.client.sender.rewind();
        }
        if let Some(remote) = self.remote_clients.nodes.get_mut(&node) {
            remote.receiver.repeat_ack();
            remote.sender.rewind();
        }
    }

    /// Repeats the leader's announcement to nodes that may have missed it. These are the nodes
    /// whose claims are missing, and the connected nodes without a replica, which cannot learn the
    /// leader from Raft.
    pub(crate) fn repeat_announcement(
        &mut self,
        nodes: &BTreeSet<NodeId>,
        mail: &mut Mail,
        now: Instant,
    ) {
        let Some(term) = self
            .serving_term
            .filter(|_| self.remote_clients.take_announcement(now))
        else {
            return;
        };
        let node = self.origin.node();
        let members = self.consensus.members();
        // The host of unlogged queues announces itself with each keepalive.
        let logged = !self.consensus.is_unlogged();
        let non_members = nodes.iter().copied();
        let non_members = non_members.filter(|to| logged && members.on(*to).is_none());
        for to in self.silent().chain(non_members).collect::<BTreeSet<_>>() {
            mail.send_with_idle_heartbeat(to, self.shard(), &PeerMessage::Leader { node, term });
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::ids::ShardId;
    use crate::peer_message::{HeartbeatRound, open};
    use crate::replica::clients::{CLAIM_AGAIN, RemoteClients};
    use crate::rows::Rows;
    use crate::testing::replica;

    const OTHER: NodeId = NodeId(2);
    const NOW: Instant = Instant(1_000_000);

    /// Passes `request` to a node that has a valid lease, and whose claim was never acknowledged.
    /// Returns whether the node makes a new claim.
    fn makes_new_claim(request: &ClientMessage) -> bool {
        let mut node: Replica<Rows, u32> = replica();
        let client = &mut node.client;
        client.claimed = Some((Term(1), OTHER));
        client.sender.push([Bytes::new()].into(), 1);
        assert!(client.lease.holds(NOW));
        let ClientMessage::Ack {
            received,
            acked_below,
            resend: true,
        } = *request
        else {
            panic!("{request:?} requests nothing");
        };
        let before = client.incarnation;
        client.resend_requested(received, acked_below, NOW);
        client.claimed.is_none() && client.incarnation > before
    }

    /// The node would otherwise retransmit its claim forever, and the leader would ignore it.
    #[test]
    fn revoked_claim_is_replaced_even_if_its_acknowledgement_was_lost() {
        let mut leader = RemoteClients::default();
        assert!(leader.handle_input(OTHER, Incarnation(1), Seq(1), &[Bytes::new()], NOW));
        leader.nodes.remove(&OTHER);
        leader.declared_down.insert(OTHER, Instant(0));

        let (mut mail, mut envelopes) = (Mail::default(), Vec::new());
        leader.request_new_claims((ShardId(1), Term(1)), |_| false, NOW, &mut mail);
        mail.take(HeartbeatRound::None, &mut envelopes);
        let messages = open(&envelopes[0].parts.concat().into()).expect("is well-formed");
        let [(_, PeerMessage::Client { message, .. })] = messages.as_slice() else {
            panic!("{messages:?} is not one request");
        };
        assert!(makes_new_claim(message));
    }

    #[test]
    fn claim_that_the_leader_never_received_is_kept() {
        assert!(!makes_new_claim(&CLAIM_AGAIN));
    }
}
