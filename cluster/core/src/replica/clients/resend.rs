//! Retransmits inputs, effects and leader announcements that may have been lost.

use std::collections::BTreeSet;

use super::{ASK_AGAIN_MILLIS, RemoteClient, Replica};
use crate::ids::{Instant, NodeId, Seq};
use crate::machine::Machine;
use crate::peer_message::{ClientMessage, Mail, PeerMessage};

impl<M: Machine, T: Copy> Replica<M, T> {
    pub(super) fn resend_inputs(&mut self, mail: &mut Mail, now: Instant) {
        let Some((term, leader)) = self.client.claimed else {
            return;
        };
        // The leader may have had the claim, and have ruled this node out since: it must not take
        // the same one for a new one.
        let sender = &self.client.sender;
        let unheard = sender.unacked() > 0 && sender.first() == Seq(1);
        if unheard && !self.client.lease.holds(now) {
            self.client.claim_anew();
            return;
        }
        let incarnation = self.client.incarnation;
        for (seq, bytes) in self.client.sender.again(now) {
            self.deal(
                leader,
                term,
                incarnation,
                ClientMessage::Input { seq, bytes },
                mail,
            );
        }
    }

    pub(super) fn resend_effects(&mut self, to: NodeId, mail: &mut Mail, now: Instant) {
        let (Some(term), Some(remote)) = (self.leads, self.remote_clients.nodes.get_mut(&to))
        else {
            return;
        };
        let incarnation = remote.incarnation;
        for (seq, bytes) in remote.sender.again(now) {
            self.deal(
                to,
                term,
                incarnation,
                ClientMessage::Effect { seq, bytes },
                mail,
            );
        }
    }

    /// Whether no time that passes matters to it: it is not here, and no session of this node has
    /// to do with it.
    pub(crate) fn is_at_rest(&self) -> bool {
        !self.is_here() && self.leads.is_none() && self.client.claimed.is_none()
    }

    /// Sends again what has had no answer for long, or all of it to a node that has come back. True
    /// when the claim is to be made again.
    pub(crate) fn resend(&mut self, back: Option<NodeId>, mail: &mut Mail, now: Instant) -> bool {
        let had_claimed = self.client.claimed.is_some();
        let leader = self.client.claimed.map(|(_, leader)| leader);
        if let Some(node) = back {
            // The other end may wait for the word of what has come, too.
            if leader == back {
                self.client.receiver.tell_again();
            }
            if let Some(remote) = self.remote_clients.nodes.get_mut(&node) {
                remote.receiver.tell_again();
            }
        }
        if self.client.sender.is_overdue(now) || (back.is_some() && leader == back) {
            self.resend_inputs(mail, now);
        }
        let due = |(node, remote): &(&NodeId, &RemoteClient)| {
            remote.sender.is_overdue(now) || back == Some(**node)
        };
        let nodes = self.remote_clients.nodes.iter().filter(due);
        let nodes: Vec<NodeId> = nodes.map(|(node, _)| *node).collect();
        for node in nodes {
            self.resend_effects(node, mail, now);
        }
        had_claimed && self.client.claimed.is_none()
    }

    /// Says again who leads, to those who may not know: nodes that this leader has not heard, and
    /// all that there is a way to and that have no replica. No peer tells them, they can ask
    /// nobody, and what they were told may have been lost.
    pub(crate) fn tell_again(&mut self, nodes: &BTreeSet<NodeId>, mail: &mut Mail, now: Instant) {
        let Some(term) = self.leads.filter(|_| self.remote_clients.ask_at <= now) else {
            return;
        };
        self.remote_clients.ask_at = now.plus_millis(ASK_AGAIN_MILLIS);
        let node = self.origin.node();
        let members = self.consensus.members();
        // Of unlogged queues all nodes are told with each beat.
        let logged = !self.consensus.is_unlogged();
        let strangers = nodes.iter().copied();
        let strangers = strangers.filter(|to| logged && members.on(*to).is_none());
        for to in self.silent().chain(strangers).collect::<BTreeSet<_>>() {
            mail.send_with_idle_beat(to, self.shard(), &PeerMessage::Leader { node, term });
        }
    }
}
