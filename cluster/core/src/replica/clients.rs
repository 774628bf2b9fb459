//! Carries inputs and effects between sessions and a shard's leader, which may be on different
//! nodes (rule 7).
//!
//! Invariants:
//! - The first input that a leader receives from a node in its term is the node's claim.
//! - Effects of an earlier term are dropped once a claim for a later term is made. So are effects
//!   that a leader sent before it received the node's newest claim.
//! - A node's inputs reach the machine in order, and only after this node has the definitions that
//!   the sender had.

mod ack_delay;
mod arrivals;
mod body_references;
mod claim_budget;
mod held_batches;
mod input_list;
mod local;
mod recent_entries;
mod remote;
#[cfg(test)]
mod tests;
mod transmit;

use bytes::Bytes;

use super::{Replica, StepResources};
use crate::broken;
use crate::ids::{Incarnation, Instant, NodeId, Seq, Term};
use crate::machine::{Machine, Malformed, ShardClient};
use crate::peer_message::{ClientMessage, Mail, PeerMessage};
use crate::rows::Version;
use crate::send_buffer::joined;
use crate::timing::DECLARE_DOWN_MILLIS;

use body_references::MissingBodies;
pub(super) use held_batches::HeldBatches;
pub(super) use local::LocalClient;
use remote::RemoteClient;
pub(super) use remote::RemoteClients;

/// While a shard has no leader, requests beyond this many waiting inputs get no response.
const WAITING_MAX: usize = 1 << 20;
/// Beyond this many waiting or unacknowledged inputs, the machine's client may shed new ones.
const BACKLOG_MAX: usize = 1 << 18;
/// One node's inputs that may wait at a leader that cannot handle them yet. Further inputs are not
/// acknowledged, so the node keeps them.
const STALLED_MAX: usize = 1 << 14;

/// Most encoded inputs fit into this size.
const INPUT_BYTES: usize = 64;

/// Tells a node that the leader does not have its claim, which may only have been lost on the way.
const CLAIM_AGAIN: ClientMessage = ClientMessage::Ack {
    received: Seq(0),
    acked_below: Seq(0),
    resend: true,
};

impl<M: Machine, T: Copy> Replica<M, T> {
    /// Accepts an input from this node. A session's input goes to the leader on any node. Other
    /// inputs are local reads, or concern only a leader on this node.
    pub(crate) fn submit_input(
        &mut self,
        input: M::Input,
        resources: &mut StepResources<'_, M::Effect>,
    ) {
        self.state.recheck_from(&input);
        if self.consensus.is_unlogged() {
            self.input(input, resources);
        } else if M::Client::is_of_session(&input) {
            let backlog = self.client.waiting.len() + self.client.sender.count();
            if backlog >= BACKLOG_MAX && self.client.sessions.shed(&input, resources.effects) {
                return;
            }
            // Only inputs that expect a response are dropped at the limit. The others release
            // messages or consumers, which bounds their number.
            if self.client.waiting.len() < WAITING_MAX || M::Client::refuse(&input).is_none() {
                self.order_batches_after(&input, resources.limits);
                self.client.waiting.push_back(input);
            }
        } else if M::Client::is_local_read(&input) {
            self.read(input, resources);
        } else if self.serving_term.is_some() {
            self.input(input, resources);
        }
    }

    /// Sends the waiting inputs to the leader. A new leader first gets this node's claim.
    pub(crate) fn send_inputs(
        &mut self,
        known: Version,
        resources: &mut StepResources<'_, M::Effect>,
    ) {
        if self.consensus.is_unlogged() {
            return;
        }
        let Some(leader) = self.ready_leader() else {
            return;
        };
        let here = leader.1 == self.origin.node();
        let is_new_claim = self.client.claimed != Some(leader);
        if is_new_claim {
            self.client.begin_claim(leader, resources.now.mono);
            self.paced.forget_inputs();
            let may_fail_over = !here || !self.consensus.is_alone();
            if let Some(claim) = self
                .client
                .sessions
                .claim(self.origin.node(), may_fail_over)
            {
                self.send_all([claim].into_iter(), known, resources);
            }
            let unsettled = self.client.sessions.take_unsettled();
            self.send_all(unsettled.into_iter(), known, resources);
        }
        if !self.client.waiting.is_empty() {
            if self.is_known(here) {
                let mut waiting = std::mem::take(&mut self.client.waiting);
                let now = resources.now.mono;
                let held = waiting.iter().position(|it| self.hold_for_offers(it, now));
                let count = held.unwrap_or(waiting.len());
                self.send_all(waiting.drain(..count), known, resources);
                self.client.waiting = waiting;
            } else {
                self.origin.want_open();
            }
        }
        if is_new_claim {
            // The leader may hold batches for the inputs of the previous claim.
            self.report_inputs(resources.mail);
        }
    }

    /// The leader, if it can accept this node's inputs now.
    fn ready_leader(&self) -> Option<(Term, NodeId)> {
        let (term, node) = self.leader()?;
        let here = node == self.origin.node();
        // A local leader is ready once its first entry is applied and its queues are reconciled.
        let may_serve = !here || (self.serving_term == Some(term) && self.may_serve());
        may_serve.then_some((term, node))
    }

    /// Whether the shard's state knows this node, so that a new leader will wait for its claim.
    fn is_known(&self, here: bool) -> bool {
        self.origin.position().is_some() || (here && self.consensus.is_alone())
    }

    fn send_all(
        &mut self,
        inputs: impl ExactSizeIterator<Item = M::Input>,
        known: Version,
        resources: &mut StepResources<'_, M::Effect>,
    ) {
        let now = resources.now.mono;
        if self
            .client
            .claimed
            .is_some_and(|it| it.1 == self.origin.node())
        {
            for input in inputs {
                self.client.last.0 += 1;
                self.remote_clients.here.handled = self.client.last;
                let input = self.client.record(input, now);
                self.input(input, resources);
            }
        } else {
            self.client
                .push_inputs(inputs, known, resources.limits, now);
        }
    }

    /// Handles a message on the channels between a node and a leader. Effects for this node's
    /// sessions are appended to `effects`.
    ///
    /// # Errors
    /// Fails if an input or effect is malformed.
    pub(crate) fn handle_client_message(
        &mut self,
        from: NodeId,
        (term, incarnation, message): (Term, Incarnation, ClientMessage),
        known: Version,
        effects: &mut Vec<M::Effect>,
        resources: &mut StepResources<'_, M::Effect>,
    ) -> Result<(), Malformed> {
        let now = resources.now.mono;
        let channel = ((term, from), incarnation);
        match message {
            ClientMessage::Input { seq, bytes } => {
                if self.serving_term != Some(term) {
                    self.redirect_to_newer_leader(from, term, resources.mail);
                    return Ok(());
                }
                if !self
                    .remote_clients
                    .handle_input(from, incarnation, seq, &bytes, now)
                {
                    // The node was declared down, and must send a new claim.
                    let request = PeerMessage::Client {
                        term,
                        incarnation,
                        message: CLAIM_AGAIN,
                    };
                    resources.mail.send(from, self.shard(), &request);
                }
                self.handle_inputs(from, known, resources)
            }
            ClientMessage::InputsSent { origin, last } => {
                self.handle_report(from, (term, incarnation), origin, last);
                Ok(())
            }
            ClientMessage::Effect { seq, bytes } => {
                let item = (MissingBodies::default(), joined(&bytes));
                self.client.receive_effects(
                    (channel, seq),
                    item,
                    (&self.state, &self.consensus),
                    effects,
                    resources,
                )
            }
            ClientMessage::ShortEffect { seq, bytes } => {
                let item = MissingBodies::decode(&bytes)?;
                self.client.receive_effects(
                    (channel, seq),
                    item,
                    (&self.state, &self.consensus),
                    effects,
                    resources,
                )
            }
            ClientMessage::Ack {
                received,
                acked_below,
                resend,
            } => {
                let ack = (received, acked_below, resend);
                self.handle_ack(from, (term, incarnation), ack, now);
                Ok(())
            }
        }
    }

    /// Tells a node that addressed the leader of `term` about a newer leader, if one is known.
    fn redirect_to_newer_leader(&self, to: NodeId, term: Term, mail: &mut Mail) {
        if let Some((newer, node)) = self.leader().filter(|it| it.0 > term) {
            let term = newer;
            mail.send(to, self.shard(), &PeerMessage::Leader { node, term });
        }
    }

    /// Passes a node's inputs to the machine, as far as this node has applied the definitions and
    /// the offered entries that they need.
    fn handle_inputs(
        &mut self,
        from: NodeId,
        known: Version,
        resources: &mut StepResources<'_, M::Effect>,
    ) -> Result<(), Malformed> {
        let understood = |it: &mut (Seq, Version, Bytes)| it.1 <= known;
        let now = resources.now.mono;
        while self.may_serve() {
            let Some(remote) = self.remote_clients.nodes.get_mut(&from) else {
                return Ok(());
            };
            let Some((seq, version, bytes)) = remote.stalled.pop_front_if(understood) else {
                return Ok(());
            };
            let input = M::Client::decode_input(&bytes);
            let is_held = input.as_ref().is_ok_and(|it| self.hold_for_offers(it, now));
            let Some(remote) = self.remote_clients.nodes.get_mut(&from) else {
                return Ok(());
            };
            if is_held {
                // The item may be a list, which must not be acknowledged before its last input.
                remote.work.handled = Seq(seq.0 - 1);
                remote.stalled.push_front((seq, version, bytes));
                return Ok(());
            }
            remote.work.handled = seq;
            if remote.stalled.len() + 1 == STALLED_MAX {
                remote.receiver.request_resend();
            }
            if seq == Seq(1) {
                // This input is the node's claim. Effects from before it concern consumers that the
                // node may no longer have.
                let emitted = |effect: &M::Effect| M::Client::node_of(effect) != Some(from);
                resources.effects.retain(emitted);
            }
            self.input(input?, resources);
        }
        Ok(())
    }

    /// Handles the inputs whose definitions have arrived since.
    ///
    /// # Errors
    /// Fails with the sending node if an input is malformed.
    pub(crate) fn handle_stalled(
        &mut self,
        known: Version,
        resources: &mut StepResources<'_, M::Effect>,
    ) -> Result<(), (NodeId, Malformed)> {
        let stalled = |(_, remote): &(&NodeId, &RemoteClient)| !remote.stalled.is_empty();
        let nodes = self.remote_clients.nodes.iter().filter(stalled);
        let nodes: Vec<NodeId> = nodes.map(|(node, _)| *node).collect();
        for node in nodes {
            self.handle_inputs(node, known, resources)
                .map_err(|malformed| (node, malformed))?;
        }
        Ok(())
    }

    /// Passes the machine's effects to sessions here (`effects`), or queues them for other nodes.
    /// Returns true if inputs for the leader follow from that.
    pub(crate) fn route(
        &mut self,
        effects: &mut Vec<M::Effect>,
        resources: &mut StepResources<'_, M::Effect>,
    ) -> bool {
        let here = self.origin.node();
        if !resources.effects.is_empty() {
            self.route_effects(effects, resources);
        }
        let next = self.client.waiting.front();
        if next.is_none_or(|it| self.remote_clients.offers.awaits_offered::<M>(it)) {
            return false;
        }
        if broken!("busy_waits") {
            return true;
        }
        // Inputs cannot proceed while there is no leader, or while this node's origin is being
        // opened.
        let leader = self.ready_leader();
        leader.is_some_and(|(_, node)| self.is_known(node == here) || self.origin.want_open())
    }

    fn route_effects(
        &mut self,
        effects: &mut Vec<M::Effect>,
        resources: &mut StepResources<'_, M::Effect>,
    ) {
        let here = self.origin.node();
        let node_of = |it: &M::Effect| M::Client::node_of(it).unwrap_or(here);
        let is_local = |it: &mut M::Effect| [here, NodeId(0)].contains(&node_of(it));
        for effect in resources.effects.extract_if(.., is_local) {
            match M::Client::node_of(&effect) {
                // An unlogged shard cannot fail over, so its own node tracks nothing for a claim.
                Some(_) if !self.consensus.is_unlogged() => {
                    self.client
                        .pass_to_sessions(effect, &self.consensus, effects);
                }
                _ => effects.push(effect),
            }
        }
        // The sort is stable, so the effects for each node keep their order.
        resources.effects.sort_by_key(node_of);
        let per_message = resources.limits.channel_window_items;
        let now = resources.now.mono;
        for group in resources
            .effects
            .chunk_by_mut(|a, b| node_of(a) == node_of(b))
        {
            let (replica, to) = ((&self.state, &self.consensus), node_of(&group[0]));
            self.remote_clients
                .queue_effects(replica, to, group, per_message, now);
        }
        resources.effects.clear();
    }

    /// Passes on the leader's effects that have waited for this replica to supply their bodies.
    pub(crate) fn release_arrivals(
        &mut self,
        effects: &mut Vec<M::Effect>,
        resources: &mut StepResources<'_, M::Effect>,
    ) {
        let replica = (&self.state, &self.consensus);
        self.client.release_arrivals(replica, effects, resources);
    }

    /// Whether the current leader has yet to be sent this node's claim.
    pub(crate) fn has_unsent_claim(&self) -> bool {
        let leader = self.ready_leader();
        leader.is_some() && self.client.claimed != leader
    }

    /// Drops all pending work, because the shard was lost together with its node. Returns the
    /// tickets of the waiting batches, and appends the notifications for sessions to `effects`.
    pub(crate) fn abandon(&mut self, effects: &mut Vec<M::Effect>) -> Vec<T> {
        effects.extend(self.client.sessions.abandon());
        let waiting = std::mem::take(&mut self.client.waiting);
        effects.extend(waiting.iter().filter_map(M::Client::refuse));
        let mut tickets = self.origin.abandon();
        tickets.extend(self.paced.abandon());
        tickets
    }

    /// Declares down the nodes that have used the shard and for which `is_gone` is true. Returns
    /// whether there were any.
    pub(crate) fn declare_down(
        &mut self,
        is_gone: impl Fn(NodeId) -> bool,
        resources: &mut StepResources<'_, M::Effect>,
    ) -> bool {
        if self.serving_term.is_none() {
            return false;
        }
        let here = self.origin.node();
        let known = self.state.origins().nodes().map(|(_, node)| node);
        // A new claim gets the full timeout, because the node's lease may have begun just before it
        // arrived.
        let remote_clients = &self.remote_clients.nodes;
        let is_new = |node: &NodeId| {
            let since = remote_clients.get(node).map(|remote| remote.since);
            since.is_some_and(|since| resources.now.mono < since.plus_millis(DECLARE_DOWN_MILLIS))
        };
        let gone = known.filter(|node| *node != here && is_gone(*node) && !is_new(node));
        let gone: Vec<NodeId> = gone
            .filter(|node| !self.remote_clients.declared_down.contains_key(node))
            .collect();
        for node in &gone {
            self.remote_clients.declared_down.insert(*node, Instant(0));
            self.remote_clients.nodes.remove(node);
            self.with(resources, |machine, context| {
                machine.node_down(*node, context);
            });
        }
        !gone.is_empty()
    }

    /// Whether this leader still waits for the claim of a node that is not declared down.
    pub(crate) fn waits_for_nodes(&self) -> bool {
        self.serving_term.is_some() && self.silent().next().is_some()
    }

    /// Whether another node has used the shard that this replica leads, and is not declared down.
    /// Only a tick declares a node down, so even a replica without peers needs ticks until then.
    pub(crate) fn watches_nodes(&self) -> bool {
        let mut nodes = self.state.origins().nodes().map(|(_, node)| node);
        let is_up = |node| !self.remote_clients.declared_down.contains_key(&node);
        self.serving_term.is_some() && nodes.any(|node| node != self.origin.node() && is_up(node))
    }

    /// The nodes that have used the shard, and have neither sent a claim in this term nor been
    /// declared down.
    fn silent(&self) -> impl Iterator<Item = NodeId> {
        let here = self.origin.node();
        let others = self.state.origins().nodes().map(|(_, node)| node);
        others.filter(move |node| *node != here && !self.remote_clients.knows(*node))
    }

    /// The nodes whose claims a new leader waits for.
    pub(super) fn claimants(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> = self.state.origins().nodes().map(|(_, node)| node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}
