//! A leader's end of the channels to the other nodes that use its shard.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::ack_delay::AckDelay;
use super::body_references::{self, ShortForms};
use super::recent_entries::RecentEntries;
use super::transmit::scaled;
use super::{STALLED_MAX, input_list};
use crate::broken;
use crate::consensus::Consensus;
use crate::ids::{Incarnation, Index, Instant, NodeId, Seq, ShardId, Term};
use crate::machine::{Machine, ShardClient};
use crate::peer_message::{ClientMessage, Mail, PeerMessage};
use crate::replica::offers::Offers;
use crate::replica::{Receiver, Sender, State, Window};
use crate::rows::Version;
use crate::send_buffer::{SendBuffer, joined};
use crate::timing::{QUICK_RETRY_MILLIS, RETRY_MILLIS};

/// Tells a node that the leader had its claim, but has declared it down since. A retransmission of
/// that claim would be ignored.
const CLAIM_REVOKED: ClientMessage = ClientMessage::Ack {
    received: Seq(0),
    acked_below: Seq(1),
    resend: true,
};

/// The leader's end of the channels to one other node.
pub(super) struct RemoteClient {
    pub(super) incarnation: Incarnation,
    /// When the node's claim arrived.
    pub(super) since: Instant,
    short_forms: ShortForms,
    pub(super) window_scale: usize,
    pub(super) sender: Sender,
    pub(super) receiver: Receiver,
    pub(super) ack_delay: AckDelay,
    /// Inputs that arrived in order, and wait for definitions or for offered entries.
    pub(super) stalled: VecDeque<(Seq, Version, Bytes)>,
    pub(super) work: Work,
}

/// The progress of one node's inputs on the leader.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Work {
    /// The last input that the machine has received.
    pub(super) handled: Seq,
    /// The last input whose commands the machine has proposed.
    proposed: Seq,
    /// The last input whose commands are committed.
    pub(super) acked_below: Seq,
    told: Seq,
}

/// The leader's state for the nodes that use its shard.
#[derive(Default)]
pub(crate) struct RemoteClients {
    pub(super) nodes: BTreeMap<NodeId, RemoteClient>,
    /// The nodes whose channels for effects are full.
    pub(in crate::replica) congested: Vec<NodeId>,
    pub(in crate::replica) offers: Offers,
    pub(in crate::replica) recent_entries: RecentEntries,
    /// The progress of the leader's own node's inputs.
    pub(super) here: Work,
    /// For each entry of the leader's commands that is in flight, the last input of each node that
    /// it covers.
    marks: VecDeque<Vec<(NodeId, Seq)>>,
    /// The nodes that are declared down, and when each was last asked for a new claim.
    pub(super) declared_down: BTreeMap<NodeId, Instant>,
    /// When the leader's announcement is repeated next.
    announce_at: Instant,
    /// The newest incarnation that each node has used in this term.
    incarnations: BTreeMap<NodeId, Incarnation>,
}

impl RemoteClient {
    pub(super) fn new(incarnation: Incarnation, now: Instant) -> Self {
        Self {
            incarnation,
            since: now,
            short_forms: ShortForms::default(),
            window_scale: 1,
            sender: Sender::default(),
            receiver: Receiver::default(),
            ack_delay: AckDelay::default(),
            stalled: VecDeque::new(),
            work: Work::default(),
        }
    }

    /// Whether inputs have arrived or were committed since the last acknowledgement.
    pub(super) fn has_ack(&self) -> bool {
        self.receiver.has_ack() || self.work.acked_below != self.work.told
    }
}

impl RemoteClients {
    /// Records which inputs are covered by the entry that the leader is proposing.
    pub(in crate::replica) fn sealed(&mut self, me: NodeId) {
        let others = self
            .nodes
            .iter()
            .map(|(node, remote)| (*node, remote.work.proposed));
        let all = others.chain([(me, self.here.proposed)]);
        self.marks.push_back(all.collect());
    }

    /// Registers a node's new claim. Its inputs are numbered from 1 again, so entries in flight
    /// must not acknowledge them.
    pub(super) fn begin(&mut self, node: NodeId, remote: RemoteClient) {
        for mark in &mut self.marks {
            mark.retain(|(other, _)| *other != node);
        }
        self.nodes.insert(node, remote);
        self.declared_down.remove(&node);
    }

    /// Acknowledges the inputs that are covered by the leader's next entry, which is now applied.
    pub(in crate::replica) fn applied(&mut self, me: NodeId) {
        for (node, seq) in self.marks.pop_front().unwrap_or_default() {
            if let Some(work) = self.work(node, me) {
                work.acked_below = work.acked_below.max(seq);
            }
        }
    }

    /// Records that the machine has made its proposals for all inputs that it has received.
    pub(in crate::replica) fn flushed(&mut self, nothing_waits: bool) {
        let settled = nothing_waits && self.marks.is_empty();
        let all = self.nodes.values_mut().map(|remote| &mut remote.work);
        for work in all.chain([&mut self.here]) {
            work.proposed = work.handled;
            if settled {
                work.acked_below = work.proposed;
            }
        }
    }

    pub(super) fn work(&mut self, node: NodeId, me: NodeId) -> Option<&mut Work> {
        if node == me {
            return Some(&mut self.here);
        }
        self.nodes.get_mut(&node).map(|remote| &mut remote.work)
    }

    /// Queues an item of another node's inputs. Returns false if that node must send a claim first.
    pub(super) fn handle_input(
        &mut self,
        from: NodeId,
        incarnation: Incarnation,
        seq: Seq,
        bytes: &[Bytes],
        now: Instant,
    ) -> bool {
        let newest = self.incarnations.get(&from).copied();
        if Some(incarnation) < newest {
            // The input is from an earlier process or claim.
            return true;
        }
        let remote = self.nodes.get(&from);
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
            self.incarnations.insert(from, incarnation);
            self.begin(from, RemoteClient::new(incarnation, now));
        }
        let Some(remote) = self.nodes.get_mut(&from) else {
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

    /// Asks for new claims from the nodes that were declared down and are reachable again. They may
    /// not know that their consumers were cancelled.
    pub(crate) fn request_new_claims(
        &mut self,
        (shard, term): (ShardId, Term),
        is_gone: impl Fn(NodeId) -> bool,
        now: Instant,
        mail: &mut Mail,
    ) {
        for (node, asked) in &mut self.declared_down {
            // A node that has sent nothing in this term will send its claim anyway.
            let Some(incarnation) = self.incarnations.get(node).filter(|_| !is_gone(*node)) else {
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

    pub(super) fn queue_effects<M: Machine>(
        &mut self,
        (state, consensus): (&State<M>, &Consensus),
        to: NodeId,
        mut effects: &mut [M::Effect],
        per_message: usize,
        now: Instant,
    ) {
        let (applied, _) = state.applied();
        let follower = consensus
            .members()
            .on(to)
            .filter(|it| consensus.has_sent(*it, applied));
        let matched = follower.and_then(|it| consensus.matched(it));
        let (machine, recent) = (state.machine(), &self.recent_entries);
        let matched = matched.filter(|it| applied <= *it || recent.reach(*it));
        let mut found = Vec::new();
        let mut locate = |key: u64, id: u64| {
            if matched < Some(applied) {
                machine.live(key, id..=id, &mut found);
            }
            found.pop().and_then(|it| recent.locate(it.place, it.len))
        };
        let remote = self.nodes.get_mut(&to);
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

    /// Sends the waiting effects to other nodes. Returns true if a node is no longer congested, so
    /// that the machine can deliver again.
    pub(super) fn transmit_effects(
        &mut self,
        (shard, term): (ShardId, Term),
        applied: Index,
        window: Window,
        mail: &mut Mail,
        now: Instant,
    ) -> bool {
        if self.nodes.is_empty() && self.congested.is_empty() {
            return false;
        }
        let before = std::mem::take(&mut self.congested);
        for (node, remote) in &mut self.nodes {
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
                self.congested.push(*node);
            }
        }
        before.iter().any(|node| !self.congested.contains(node))
    }

    /// Acknowledges the nodes' new inputs and reports which are logged, unless that can wait.
    pub(super) fn acknowledge_inputs(
        &mut self,
        (shard, term): (ShardId, Term),
        window: Window,
        mail: &mut Mail,
        now: Instant,
    ) {
        for (node, remote) in &mut self.nodes {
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
    }

    /// Whether the node has sent a claim in this term, or is declared down.
    pub(super) fn knows(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node) || self.declared_down.contains_key(&node)
    }

    /// Returns true at the interval at which the leader repeats its announcement.
    pub(super) fn take_announcement(&mut self, now: Instant) -> bool {
        let is_due = self.announce_at <= now;
        if is_due {
            self.announce_at = now.plus_millis(RETRY_MILLIS);
        }
        is_due
    }
}
