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
mod recent_entries;
#[cfg(test)]
mod tests;
mod transmit;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::node_lease::NodeLease;
use super::offers::Offers;
use super::reliable_channel::{Receiver, Sender};
use super::{Replica, StepResources};
use crate::broken;
use crate::ids::{Incarnation, Instant, NodeId, Seq, Term};
use crate::machine::{Machine, Malformed, ShardClient};
use crate::peer_message::{ClientMessage, Mail, PeerMessage};
use crate::rows::Version;
use crate::send_buffer::joined;
use crate::timing::{DECLARE_DOWN_MILLIS, QUICK_RETRY_MILLIS};

use ack_delay::AckDelay;
use arrivals::Arrival;
use body_references::{MissingBodies, ShortForms};
pub(super) use held_batches::HeldBatches;
use input_list::InputList;
use recent_entries::RecentEntries;

/// While a shard has no leader, requests beyond this many waiting inputs get no response.
const WAITING_MAX: usize = 1 << 20;
/// Beyond this many waiting or unacknowledged inputs, the machine's client may shed new ones.
const BACKLOG_MAX: usize = 1 << 18;
/// One node's inputs that may wait at a leader that cannot handle them yet. Further inputs are not
/// acknowledged, so the node keeps them.
const STALLED_MAX: usize = 1 << 14;

/// Most encoded inputs fit into this size.
const INPUT_BYTES: usize = 64;
/// The number of full lists of inputs that fit into the window of a channel.
const LISTS_PER_WINDOW: usize = 4;

/// Tells a node that the leader does not have its claim, which may only have been lost on the way.
const CLAIM_AGAIN: ClientMessage = ClientMessage::Ack {
    received: Seq(0),
    acked_below: Seq(0),
    resend: true,
};
/// Tells a node that the leader had its claim, but has declared it down since. A retransmission of
/// that claim would be ignored.
const CLAIM_REVOKED: ClientMessage = ClientMessage::Ack {
    received: Seq(0),
    acked_below: Seq(1),
    resend: true,
};

/// This node's end of the channels to the shard's leader.
pub(super) struct LocalClient<M: Machine> {
    pub(super) sessions: M::Client,
    /// The leader to which the current claim was sent.
    pub(super) claimed: Option<(Term, NodeId)>,
    /// The claim waits for a later step. Batches wait too, because they must follow the report of
    /// the inputs that are resent with the claim.
    pub(super) is_claim_deferred: bool,
    /// Identifies the current claim. Messages about earlier claims are ignored.
    pub(super) incarnation: Incarnation,
    pub(super) lease: NodeLease,
    /// The [`Term::epoch`] in which the sessions received their deliveries.
    pub(super) epoch: u64,
    /// Inputs that are still to be sent.
    waiting: VecDeque<M::Input>,
    /// A scratch buffer for the inputs that one effect causes.
    reactions: Vec<M::Input>,
    /// The sequence number of the last item that was sent. An item has one or more inputs.
    last: Seq,
    /// The number of inputs in the items for a leader on another node.
    sent_inputs: u64,
    /// Batches follow a report of the newest input. This begins with the first settle for another
    /// node, and never ends, because the leader would keep using an outdated report.
    reports_inputs: bool,
    /// The number of times that the leader has announced itself without having this node's claim.
    announcements: u8,
    /// The effects that wait for this replica to supply their bodies.
    arrivals: VecDeque<Arrival<M::Effect>>,
    window_scale: usize,
    sender: Sender,
    receiver: Receiver,
    ack_delay: AckDelay,
}

/// The leader's end of the channels to one other node.
struct RemoteClient {
    incarnation: Incarnation,
    /// When the node's claim arrived.
    since: Instant,
    short_forms: ShortForms,
    window_scale: usize,
    sender: Sender,
    receiver: Receiver,
    ack_delay: AckDelay,
    /// Inputs that arrived in order, and wait for definitions or for offered entries.
    stalled: VecDeque<(Seq, Version, Bytes)>,
    work: Work,
}

/// The progress of one node's inputs on the leader.
#[derive(Clone, Copy, Default, Debug)]
struct Work {
    /// The last input that the machine has received.
    handled: Seq,
    /// The last input whose commands the machine has proposed.
    proposed: Seq,
    /// The last input whose commands are committed.
    acked_below: Seq,
    told: Seq,
}

/// The leader's state for the nodes that use its shard.
#[derive(Default)]
pub(super) struct RemoteClients {
    nodes: BTreeMap<NodeId, RemoteClient>,
    /// The nodes whose channels for effects are full.
    pub(super) congested: Vec<NodeId>,
    pub(super) offers: Offers,
    pub(super) recent_entries: RecentEntries,
    /// The progress of the leader's own node's inputs.
    here: Work,
    /// For each entry of the leader's commands that is in flight, the last input of each node that
    /// it covers.
    marks: VecDeque<Vec<(NodeId, Seq)>>,
    /// The nodes that are declared down, and when each was last asked for a new claim.
    declared_down: BTreeMap<NodeId, Instant>,
    /// When the leader's announcement is repeated next.
    announce_at: Instant,
    /// The newest incarnation that each node has used in this term.
    incarnations: BTreeMap<NodeId, Incarnation>,
}

impl<M: Machine> LocalClient<M> {
    pub(super) fn new(incarnation: Incarnation) -> Self {
        Self {
            sessions: M::Client::default(),
            claimed: None,
            is_claim_deferred: false,
            incarnation,
            lease: NodeLease::default(),
            epoch: 0,
            waiting: VecDeque::new(),
            reactions: Vec::new(),
            last: Seq(0),
            sent_inputs: 0,
            reports_inputs: false,
            announcements: 0,
            arrivals: VecDeque::new(),
            window_scale: 1,
            sender: Sender::default(),
            receiver: Receiver::default(),
            ack_delay: AckDelay::for_effects(),
        }
    }

    /// Records an input of the newest item, and returns it in the form in which it is sent.
    fn record(&mut self, input: M::Input, now: Instant) -> M::Input {
        if !self.sessions.has_holders() {
            self.lease = NodeLease::begin(now);
        }
        self.sessions.send(self.last, input)
    }

    /// The position of the last acknowledged input among all inputs since the claim.
    fn acked_inputs(&self) -> u64 {
        self.sent_inputs - self.sender.count() as u64
    }

    /// Queues reads for the leader. A consumer has one read in flight, which bounds their number.
    pub(super) fn defer(&mut self, reads: impl IntoIterator<Item = M::Input>) {
        self.waiting.extend(reads);
    }
}

impl RemoteClients {
    /// Records which inputs are covered by the entry that the leader is proposing.
    pub(super) fn sealed(&mut self, me: NodeId) {
        let others = self
            .nodes
            .iter()
            .map(|(node, remote)| (*node, remote.work.proposed));
        let all = others.chain([(me, self.here.proposed)]);
        self.marks.push_back(all.collect());
    }

    /// Registers a node's new claim. Its inputs are numbered from 1 again, so entries in flight
    /// must not acknowledge them.
    fn begin(&mut self, node: NodeId, remote: RemoteClient) {
        for mark in &mut self.marks {
            mark.retain(|(other, _)| *other != node);
        }
        self.nodes.insert(node, remote);
        self.declared_down.remove(&node);
    }

    /// Acknowledges the inputs that are covered by the leader's next entry, which is now applied.
    pub(super) fn applied(&mut self, me: NodeId) {
        for (node, seq) in self.marks.pop_front().unwrap_or_default() {
            if let Some(work) = self.work(node, me) {
                work.acked_below = work.acked_below.max(seq);
            }
        }
    }

    /// Records that the machine has made its proposals for all inputs that it has received.
    pub(super) fn flushed(&mut self, nothing_waits: bool) {
        let settled = nothing_waits && self.marks.is_empty();
        let all = self.nodes.values_mut().map(|remote| &mut remote.work);
        for work in all.chain([&mut self.here]) {
            work.proposed = work.handled;
            if settled {
                work.acked_below = work.proposed;
            }
        }
    }

    fn work(&mut self, node: NodeId, me: NodeId) -> Option<&mut Work> {
        if node == me {
            return Some(&mut self.here);
        }
        self.nodes.get_mut(&node).map(|remote| &mut remote.work)
    }
}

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
            self.client.claimed = Some(leader);
            self.client.last = Seq(0);
            self.client.sent_inputs = 0;
            self.client.announcements = 0;
            self.paced.forget_inputs();
            self.client.sender = Sender::default();
            self.client.receiver = Receiver::default();
            self.client.lease = NodeLease::begin(resources.now.mono);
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
        mut inputs: impl ExactSizeIterator<Item = M::Input>,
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
            return;
        }
        // The window can be exceeded by one item, so an item is only a part of it.
        let capacity = resources
            .limits
            .channel_window_items
            .div_ceil(LISTS_PER_WINDOW);
        let client = &mut self.client;
        while inputs.len() > 0 {
            client.last.0 += 1;
            let mut list = InputList::new(known, capacity.min(inputs.len()));
            while !list.is_full()
                && let Some(input) = inputs.next()
            {
                let input = client.record(input, now);
                list.push(|out| M::Client::encode_input(&input, out));
            }
            let (parts, count) = list.finish();
            client.sent_inputs += count as u64;
            let numbered = client.sender.push(parts, count);
            debug_assert_eq!(numbered, client.last, "the channel numbers items alike");
        }
        client.reports_inputs |= client.sessions.has_in_flight();
    }

    pub(super) fn send_client_message(
        &self,
        to: NodeId,
        term: Term,
        incarnation: Incarnation,
        message: ClientMessage,
        mail: &mut Mail,
    ) {
        let message = PeerMessage::Client {
            term,
            incarnation,
            message,
        };
        mail.send(to, self.shard(), &message);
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
                if !self.handle_input(from, incarnation, seq, &bytes, now) {
                    // The node was declared down, and must send a new claim.
                    let message = CLAIM_AGAIN;
                    self.send_client_message(from, term, incarnation, message, resources.mail);
                }
                self.handle_inputs(from, known, resources)
            }
            ClientMessage::InputsSent { origin, last } => {
                self.handle_report(from, (term, incarnation), origin, last);
                Ok(())
            }
            ClientMessage::Effect { seq, bytes } => {
                let item = (MissingBodies::default(), joined(&bytes));
                self.receive_effects((channel, seq), item, effects, resources)
            }
            ClientMessage::ShortEffect { seq, bytes } => {
                let item = MissingBodies::decode(&bytes)?;
                self.receive_effects((channel, seq), item, effects, resources)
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

    /// Queues an item of another node's inputs. Returns false if that node must send a claim first.
    fn handle_input(
        &mut self,
        from: NodeId,
        incarnation: Incarnation,
        seq: Seq,
        bytes: &[Bytes],
        now: Instant,
    ) -> bool {
        let newest = self.remote_clients.incarnations.get(&from).copied();
        if Some(incarnation) < newest {
            // The input is from an earlier process or claim.
            return true;
        }
        let remote = self.remote_clients.nodes.get(&from);
        if remote.is_none_or(|remote| remote.incarnation != incarnation) {
            if seq != Seq(1) {
                return false;
            }
            if newest == Some(incarnation) && !broken!("accepts_stale_claim") {
                // This is a duplicate of the claim from before the node was declared down.
                // Accepting it would restart a channel that the node believes to continue.
                // `request_new_claims` asks for a new claim.
                return true;
            }
            self.remote_clients.incarnations.insert(from, incarnation);
            let remote = RemoteClient {
                incarnation,
                since: now,
                short_forms: ShortForms::default(),
                window_scale: 1,
                sender: Sender::default(),
                receiver: Receiver::default(),
                ack_delay: AckDelay::default(),
                stalled: VecDeque::new(),
                work: Work::default(),
            };
            self.remote_clients.begin(from, remote);
        }
        let Some(remote) = self.remote_clients.nodes.get_mut(&from) else {
            return false;
        };
        if remote.stalled.len() < STALLED_MAX && remote.receiver.take(seq) {
            let item = joined(bytes);
            remote.ack_delay.received(item.len(), 0);
            input_list::unpack(item, |version, input| {
                remote.ack_delay.received(0, 1);
                remote.stalled.push_back((seq, version, input));
            });
        }
        true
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

    fn pass_to_sessions(&mut self, effect: M::Effect, effects: &mut Vec<M::Effect>) {
        if !self.consensus.is_alone() {
            self.client.sessions.settle_on_arrival();
        }
        let client = &mut self.client;
        if client.sessions.receive(&effect, &mut client.reactions) {
            effects.push(effect);
        }
        if !client.reactions.is_empty() {
            client.waiting.extend(client.reactions.drain(..));
        }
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
        if next.is_none_or(|it| self.awaits_offered(it)) {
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
                Some(_) if !self.consensus.is_unlogged() => self.pass_to_sessions(effect, effects),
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
            self.queue_effects(node_of(&group[0]), group, per_message, now);
        }
        resources.effects.clear();
    }

    /// Whether this node's sessions have inputs whose results may not be committed yet.
    pub(crate) fn has_in_flight(&self) -> bool {
        !self.client.waiting.is_empty() || self.client.sessions.has_in_flight()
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

    /// Resends the claim when its leader announces itself, because a leader drops the inputs that
    /// arrive before it is ready. An acknowledged claim is not resent.
    pub(super) fn on_leader_announced(&mut self, leader: (Term, NodeId)) {
        if self.client.claimed == Some(leader) && self.client.sender.first() == Seq(1) {
            // The claim is resent at most twice. The first announcement can come from another node,
            // before the leader is ready. Further announcements only mean that a large claim is
            // still in flight.
            if self.client.announcements < 2 {
                self.client.announcements += 1;
                self.client.sender.rewind();
            }
        }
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

    /// Asks for new claims from the nodes that were declared down and are reachable again. They may
    /// not know that their consumers were cancelled.
    pub(crate) fn request_new_claims(
        &mut self,
        is_gone: impl Fn(NodeId) -> bool,
        now: Instant,
        mail: &mut Mail,
    ) {
        let (shard, Some(term)) = (self.shard(), self.serving_term) else {
            return;
        };
        let RemoteClients {
            declared_down,
            incarnations,
            ..
        } = &mut self.remote_clients;
        for (node, asked) in declared_down {
            // A node that has sent nothing in this term will send its claim anyway.
            let Some(incarnation) = incarnations.get(node).filter(|_| !is_gone(*node)) else {
                continue;
            };
            if asked.plus_millis(QUICK_RETRY_MILLIS) <= now {
                *asked = now;
                let message = CLAIM_REVOKED;
                let peer_message = PeerMessage::Client {
                    term,
                    incarnation: *incarnation,
                    message,
                };
                mail.send(*node, shard, &peer_message);
            }
        }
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
        let remote_clients = &self.remote_clients;
        let heard = |node: &NodeId| {
            remote_clients.nodes.contains_key(node)
                || remote_clients.declared_down.contains_key(node)
        };
        others.filter(move |node| *node != here && !heard(node))
    }

    /// The nodes whose claims a new leader waits for.
    pub(super) fn claimants(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> = self.state.origins().nodes().map(|(_, node)| node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}
