//! Transmits inputs and effects within their windows, acknowledges them, and retransmits them.

use std::collections::BTreeSet;

use super::{INPUT_BYTES, RemoteClient, Replica, body_references};
use crate::ids::{Incarnation, Instant, NodeId, Seq, Term};
use crate::limits::Limits;
use crate::machine::{Machine, ShardClient};
use crate::peer_message::{ClientMessage, Mail, PeerMessage};
use crate::replica::Window;
use crate::send_buffer::SendBuffer;
use crate::timing::RETRY_MILLIS;

/// The largest factor for a channel's window. The channels of all shards share one send queue.
const SCALE_MAX: usize = 4;

fn scaled(window: Window, scale: usize) -> Window {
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

fn input_window(limits: &Limits) -> Window {
    Window {
        bytes: limits
            .channel_window_bytes
            .min(ClientMessage::CONTROL_BYTES_MAX),
        ..effect_window(limits)
    }
}

impl RemoteClient {
    /// Whether inputs have arrived or were committed since the last acknowledgement.
    fn has_ack(&self) -> bool {
        self.receiver.has_ack() || self.work.acked_below != self.work.told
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

    pub(super) fn queue_effects(
        &mut self,
        to: NodeId,
        mut effects: &mut [M::Effect],
        per_message: usize,
        now: Instant,
    ) {
        let (applied, _) = self.applied();
        let follower = self
            .consensus
            .members()
            .on(to)
            .filter(|it| self.consensus.has_sent(*it, applied));
        let matched = follower.and_then(|it| self.consensus.matched(it));
        let (machine, recent) = (self.state.machine(), &self.remote_clients.recent_entries);
        let matched = matched.filter(|it| applied <= *it || recent.reach(*it));
        let mut found = Vec::new();
        let mut locate = |key: u64, id: u64| {
            if matched < Some(applied) {
                machine.live(key, id..=id, &mut found);
            }
            found.pop().and_then(|it| recent.locate(it.place, it.len))
        };
        let remote = self.remote_clients.nodes.get_mut(&to);
        // Effects are dropped until the machine has the node's newest claim, because they concern
        // an earlier claim.
        let Some(remote) = remote.filter(|it| it.work.handled > Seq(0)) else {
            return;
        };
        let shortens = matched.is_some_and(|it| remote.short_forms.are_useful(it, now));
        while !effects.is_empty() {
            let mut parts = SendBuffer::default();
            let offered = &effects[..effects.len().min(per_message)];
            let count = M::Client::encode_effects(offered, &mut parts);
            let bytes = parts.len();
            let seq = remote.sender.push(parts.into_parts(), count);
            let (item, rest) = std::mem::take(&mut effects).split_at_mut(count);
            if shortens
                && let Some(short) =
                    body_references::shorten::<M>(item, bytes, applied, &mut locate)
            {
                remote.short_forms.push(seq, short);
            }
            effects = rest;
        }
    }

    /// Ends the shard's part of a step. Returns true if the shard needs another step.
    pub(crate) fn transmit(&mut self, limits: &Limits, mail: &mut Mail, now: Instant) -> bool {
        let more = self.transmit_inputs(self.client.window(limits), mail, now)
            | self.transmit_effects(effect_window(limits), mail, now);
        self.acknowledge_effects(effect_window(limits), mail, now);
        self.acknowledge_inputs(input_window(limits), mail, now);
        more
    }

    /// Sends this node's waiting inputs to the leader. Returns true if a new claim is needed
    /// instead.
    fn transmit_inputs(&mut self, window: Window, mail: &mut Mail, now: Instant) -> bool {
        let Some((term, leader)) = self.client.claimed else {
            return false;
        };

        while let Some((seq, bytes)) = self.client.sender.transmit(window, now) {
            // The leader may have received this claim and declared the node down since. It must
            // not mistake the retransmission for a new claim.
            if seq == Seq(1) && !self.client.lease.holds(now) {
                self.client.restart_claim();
                return true;
            }
            let message = ClientMessage::Input { seq, bytes };
            self.send_client_message(leader, term, self.client.incarnation, message, mail);
        }
        false
    }

    /// Sends the waiting effects to other nodes. Returns true if a node is no longer congested, so
    /// that the machine can deliver again.
    fn transmit_effects(&mut self, window: Window, mail: &mut Mail, now: Instant) -> bool {
        let (shard, Some(term)) = (self.shard(), self.serving_term) else {
            return false;
        };
        let clients = &mut self.remote_clients;
        if clients.nodes.is_empty() && clients.congested.is_empty() {
            return false;
        }
        let before = std::mem::take(&mut clients.congested);
        let (applied, _) = self.state.applied();
        for (node, remote) in &mut clients.nodes {
            let window = scaled(window, remote.window_scale);
            while let Some(item) = remote.sender.transmit(window, now) {
                let message = PeerMessage::Client {
                    term,
                    incarnation: remote.incarnation,
                    message: remote.short_forms.message(item, applied, now),
                };
                mail.send(*node, shard, &message);
            }
            if remote.sender.is_full(window) {
                clients.congested.push(*node);
            }
        }
        let is_relieved = before.iter().any(|node| !clients.congested.contains(node));
        self.needs_flush |= is_relieved;
        is_relieved
    }

    /// Acknowledges the leader's new effects, unless that can wait.
    fn acknowledge_effects(&mut self, window: Window, mail: &mut Mail, now: Instant) {
        let Some((term, leader)) = self.client.claimed else {
            return;
        };
        let (shard, client) = (self.shard(), &mut self.client);
        let is_urgent = client.receiver.is_ack_urgent();
        if !is_urgent && client.ack_delay.can_wait(window, now) {
            return;
        }
        if let Some((received, resend)) = client.receiver.take_ack() {
            let message = PeerMessage::Client {
                term,
                incarnation: client.incarnation,
                message: ClientMessage::Ack {
                    received,
                    acked_below: Seq(0),
                    resend,
                },
            };
            client.ack_delay.sent(now);
            mail.send(leader, shard, &message);
        }
    }

    /// Acknowledges the nodes' new inputs and reports which are logged, unless that can wait.
    fn acknowledge_inputs(&mut self, window: Window, mail: &mut Mail, now: Instant) {
        let (shard, Some(term)) = (self.shard(), self.serving_term) else {
            return;
        };
        for (node, remote) in &mut self.remote_clients.nodes {
            let is_urgent = remote.receiver.is_ack_urgent();
            if !remote.has_ack() || (!is_urgent && remote.ack_delay.can_wait(window, now)) {
                continue;
            }
            remote.work.told = remote.work.acked_below;
            let resend = remote.receiver.take_ack().is_some_and(|(_, resend)| resend);
            let message = PeerMessage::Client {
                term,
                incarnation: remote.incarnation,
                message: ClientMessage::Ack {
                    received: remote.receiver.received,
                    acked_below: remote.work.acked_below,
                    resend,
                },
            };
            remote.ack_delay.sent(now);
            mail.send(*node, shard, &message);
        }
        let logged = self.remote_clients.here.acked_below;
        self.client.sessions.logged(logged);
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
        if self.has_claim_with(node) {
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
            .filter(|_| self.remote_clients.announce_at <= now)
        else {
            return;
        };
        self.remote_clients.announce_at = now.plus_millis(RETRY_MILLIS);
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

impl<M: Machine> super::LocalClient<M> {
    /// The window for inputs. It grows only after the claim, because a large claim takes another
    /// connection, and must fill the window so that no input overtakes it.
    fn window(&self, limits: &Limits) -> Window {
        match self.sender.first() > Seq(1) {
            true => scaled(input_window(limits), self.window_scale),
            false => input_window(limits),
        }
    }

    /// Handles the leader's request to retransmit the inputs after `received`. A new claim is
    /// needed instead if the leader once had the current one, but no longer has it.
    ///
    /// This must not depend on the lease. A node whose claim was revoked can have a valid lease,
    /// because its first request begins a new one.
    pub(super) fn resend_requested(&mut self, received: Seq, acked_below: Seq, now: Instant) {
        let was_received = acked_below > Seq(0) || self.sender.first() > Seq(1);
        if received == Seq(0) && was_received {
            self.restart_claim();
        } else {
            self.sender.gap_reported(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::peer_message::{HeartbeatRound, open};
    use crate::replica::clients::CLAIM_AGAIN;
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
        let mut leader = replica();
        leader.serving_term = Some(Term(1));
        assert!(leader.handle_input(OTHER, Incarnation(1), Seq(1), &[Bytes::new()], NOW));
        let clients = &mut leader.remote_clients;
        clients.nodes.remove(&OTHER);
        clients.declared_down.insert(OTHER, Instant(0));

        let (mut mail, mut envelopes) = (Mail::default(), Vec::new());
        leader.request_new_claims(|_| false, NOW, &mut mail);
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
