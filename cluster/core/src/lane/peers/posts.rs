//! Counts the posts that a route has lost, because posts are never repeated.
//!
//! The sender reports its total in the posts' traffic class, so the report arrives after them. Both
//! ends count from zero when the other end restarts.

use super::Peers;
use crate::ids::{Incarnation, NodeId};
use crate::peer_message::TrafficClass;
use crate::peer_message::packet::Signal;

/// The posts between this process and the current process of one peer.
#[derive(Default)]
pub(super) struct PostCounts {
    sent: u64,
    is_report_due: bool,
    /// The peer's posts that have arrived, or have been counted as lost.
    accounted: u64,
}

impl Peers {
    pub(crate) fn note_sent_post(&mut self, to: NodeId) {
        let posts = &mut self.peer(to).posts;
        posts.sent += 1;
        posts.is_report_due = true;
    }

    pub(crate) fn note_received_post(&mut self, from: NodeId) {
        let posts = &mut self.peer(from).posts;
        posts.accounted = posts.accounted.saturating_add(1);
    }

    /// Schedules another report, because the previous route may have lost the last one.
    pub(crate) fn repeat_post_report(&mut self, to: NodeId) {
        let posts = &mut self.peer(to).posts;
        posts.is_report_due = posts.sent > 0;
    }

    pub(crate) fn take_lost_posts(&mut self) -> u64 {
        std::mem::take(&mut self.lost_posts)
    }

    pub(super) fn send_post_reports(&mut self) {
        let mut reports = Vec::new();
        for (node, peer) in &mut self.all {
            if std::mem::take(&mut peer.posts.is_report_due)
                && let Some(receiver) = peer.incarnation
            {
                let total = peer.posts.sent;
                reports.push((*node, peer.path.via, Signal::PostsSent { total, receiver }));
            }
        }
        for (node, via, signal) in reports {
            self.signal_on(TrafficClass::Data, node, via, signal);
        }
    }

    /// Ignores a report from or for an earlier process.
    pub(super) fn receive_post_report(
        &mut self,
        from: NodeId,
        sender: Incarnation,
        receiver: Incarnation,
        total: u64,
    ) {
        let is_for_me = receiver == self.stamp.incarnation;
        let peer = self.peer(from);
        if is_for_me && peer.incarnation == Some(sender) {
            let lost = total.saturating_sub(peer.posts.accounted);
            peer.posts.accounted += lost;
            self.lost_posts = self.lost_posts.saturating_add(lost);
        }
    }
}
