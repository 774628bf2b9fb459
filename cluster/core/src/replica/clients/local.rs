//! This node's end of the channels to a shard's leader.

use std::collections::VecDeque;

use super::ack_delay::AckDelay;
use super::arrivals::Arrival;
use super::input_list::InputList;
use super::transmit::{input_window, scaled};
use crate::consensus::Consensus;
use crate::ids::{Incarnation, Instant, NodeId, Seq, ShardId, Term};
use crate::limits::Limits;
use crate::machine::{Machine, ShardClient};
use crate::peer_message::{ClientMessage, Mail, PeerMessage};
use crate::replica::node_lease::NodeLease;
use crate::replica::{Receiver, Sender, Window};
use crate::rows::Version;

/// The number of full lists of inputs that fit into the window of a channel.
const LISTS_PER_WINDOW: usize = 4;

pub(crate) struct LocalClient<M: Machine> {
    pub(in crate::replica) shard: ShardId,
    pub(in crate::replica) sessions: M::Client,
    /// The leader to which the current claim was sent.
    pub(in crate::replica) claimed: Option<(Term, NodeId)>,
    /// The claim waits for a later step. Batches wait too, because they must follow the report of
    /// the inputs that are resent with the claim.
    pub(in crate::replica) is_claim_deferred: bool,
    /// Identifies the current claim. Messages about earlier claims are ignored.
    pub(in crate::replica) incarnation: Incarnation,
    pub(in crate::replica) lease: NodeLease,
    /// The newest term in which the sessions may have received deliveries.
    term: Term,
    /// Inputs that are still to be sent.
    pub(super) waiting: VecDeque<M::Input>,
    /// A scratch buffer for the inputs that one effect causes.
    reactions: Vec<M::Input>,
    /// The sequence number of the last item that was sent. An item has one or more inputs.
    pub(super) last: Seq,
    /// The number of inputs in the items for a leader on another node.
    pub(super) sent_inputs: u64,
    /// Batches follow a report of the newest input. This begins with the first settle for another
    /// node, and never ends, because the leader would keep using an outdated report.
    pub(super) reports_inputs: bool,
    /// The number of times that the leader has announced itself without having this node's claim.
    announcements: u8,
    /// The effects that wait for this replica to supply their bodies.
    pub(super) arrivals: VecDeque<Arrival<M::Effect>>,
    pub(super) window_scale: usize,
    pub(super) sender: Sender,
    pub(super) receiver: Receiver,
    pub(super) ack_delay: AckDelay,
}

impl<M: Machine> LocalClient<M> {
    pub(in crate::replica) fn new(shard: ShardId, incarnation: Incarnation) -> Self {
        Self {
            shard,
            sessions: M::Client::default(),
            claimed: None,
            is_claim_deferred: false,
            incarnation,
            lease: NodeLease::default(),
            term: Term(0),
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
    pub(super) fn record(&mut self, input: M::Input, now: Instant) -> M::Input {
        if !self.sessions.has_holders() {
            self.lease = NodeLease::begin(now);
        }
        self.sessions.send(self.last, input)
    }

    /// The position of the last acknowledged input among all inputs since the claim.
    pub(super) fn acked_inputs(&self) -> u64 {
        self.sent_inputs - self.sender.count() as u64
    }

    /// Queues reads for the leader. A consumer has one read in flight, which bounds their number.
    pub(in crate::replica) fn defer(&mut self, reads: impl IntoIterator<Item = M::Input>) {
        self.waiting.extend(reads);
    }

    /// Sends a message about the current claim to the leader that has it.
    pub(in crate::replica) fn send(&self, message: ClientMessage, mail: &mut Mail) {
        if let Some((term, leader)) = self.claimed {
            let message = PeerMessage::Client {
                term,
                incarnation: self.incarnation,
                message,
            };
            mail.send(leader, self.shard, &message);
        }
    }

    /// Restarts the channels for a new claim to this leader.
    pub(super) fn begin_claim(&mut self, leader: (Term, NodeId), now: Instant) {
        self.claimed = Some(leader);
        (self.last, self.sent_inputs, self.announcements) = (Seq(0), 0, 0);
        (self.sender, self.receiver) = (Sender::default(), Receiver::default());
        self.lease = NodeLease::begin(now);
    }

    /// Encodes inputs for a leader on another node.
    pub(super) fn push_inputs(
        &mut self,
        mut inputs: impl ExactSizeIterator<Item = M::Input>,
        known: Version,
        limits: &Limits,
        now: Instant,
    ) {
        // The window can be exceeded by one item, so an item is only a part of it.
        let capacity = limits.channel_window_items.div_ceil(LISTS_PER_WINDOW);
        while inputs.len() > 0 {
            self.last.0 += 1;
            let mut list = InputList::new(known, capacity.min(inputs.len()));
            while !list.is_full()
                && let Some(input) = inputs.next()
            {
                let input = self.record(input, now);
                list.push(|out| M::Client::encode_input(&input, out));
            }
            let (parts, count) = list.finish();
            self.sent_inputs += count as u64;
            let numbered = self.sender.push(parts, count);
            debug_assert_eq!(numbered, self.last, "the channel numbers items alike");
        }
        self.reports_inputs |= self.sessions.has_in_flight();
    }

    pub(super) fn pass_to_sessions(
        &mut self,
        effect: M::Effect,
        consensus: &Consensus,
        effects: &mut Vec<M::Effect>,
    ) {
        if !consensus.is_alone() {
            self.sessions.settle_on_arrival();
        }
        if self.sessions.receive(&effect, &mut self.reactions) {
            effects.push(effect);
        }
        if !self.reactions.is_empty() {
            self.waiting.extend(self.reactions.drain(..));
        }
    }

    /// Whether this node's sessions have inputs whose results may not be committed yet.
    pub(crate) fn has_in_flight(&self) -> bool {
        !self.waiting.is_empty() || self.sessions.has_in_flight()
    }

    /// Resends the claim when its leader announces itself, because a leader drops the inputs that
    /// arrive before it is ready. An acknowledged claim is not resent.
    pub(in crate::replica) fn on_leader_announced(&mut self, leader: (Term, NodeId)) {
        if self.claimed == Some(leader) && self.sender.first() == Seq(1) {
            // The claim is resent at most twice. The first announcement can come from another node,
            // before the leader is ready. Further announcements only mean that a large claim is
            // still in flight.
            if self.announcements < 2 {
                self.announcements += 1;
                self.sender.rewind();
            }
        }
    }

    /// Revokes the deliveries of this node's sessions if the shard was recovered since they were
    /// made. It must run before the claim, which would otherwise name other messages.
    pub(crate) fn revoke_lost_deliveries(&mut self, term: Term, effects: &mut Vec<M::Effect>) {
        let before = self.term;
        self.term = term.max(before);
        if term.is_recovered_since(before) {
            effects.extend(self.sessions.revoke_deliveries());
        }
    }

    /// The window for inputs. It grows only after the claim, because a large claim takes another
    /// connection, and must fill the window so that no input overtakes it.
    pub(super) fn window(&self, limits: &Limits) -> Window {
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

    /// Sends this node's waiting inputs to the leader. Returns true if a new claim is needed
    /// instead.
    pub(super) fn transmit_inputs(
        &mut self,
        limits: &Limits,
        mail: &mut Mail,
        now: Instant,
    ) -> bool {
        let window = self.window(limits);
        while self.claimed.is_some()
            && let Some((seq, bytes)) = self.sender.transmit(window, now)
        {
            // The leader may have received this claim and declared the node down since. It must
            // not mistake the retransmission for a new claim.
            if seq == Seq(1) && !self.lease.holds(now) {
                self.restart_claim();
                return true;
            }
            self.send(ClientMessage::Input { seq, bytes }, mail);
        }
        false
    }

    /// Acknowledges the leader's new effects, unless that can wait.
    pub(super) fn acknowledge_effects(&mut self, window: Window, mail: &mut Mail, now: Instant) {
        if self.claimed.is_some()
            && (self.receiver.is_ack_urgent() || !self.ack_delay.can_wait(window, now))
            && let Some((received, resend)) = self.receiver.take_ack()
        {
            self.ack_delay.sent(now);
            let ack = ClientMessage::Ack {
                received,
                acked_below: Seq(0),
                resend,
            };
            self.send(ack, mail);
        }
    }
}
