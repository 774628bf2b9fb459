//! Fetches another node's current unlogged rows after a lookup has missed. This is needed because
//! some rows are acknowledged before other nodes have them
//! ([`WaitFor::Here`](crate::rows::WaitFor::Here)).
//!
//! Invariants:
//! - The caller gets all rows that the node had when it received the request, or learns that the
//!   fetch failed.
//! - A fetch waits no longer than a response waits for other nodes, and does not wait for a silent
//!   node.

use std::collections::{BTreeSet, VecDeque};

use super::{Lane, Lifecycle};
use crate::ids::{Incarnation, Instant, NodeId, ShardId};
use crate::inbox::Outputs;
use crate::machine::Machine;
use crate::peer_message::{Mail, PeerMessage};
use crate::rows::Version;
use crate::timing::STALENESS_MILLIS_MAX;

/// The maximum number of waiting fetches. Further ones fail as if the node were unreachable.
const WAITING_MAX: usize = 1 << 16;

pub(super) struct RowFetches<T> {
    /// Of the question that this node asks next.
    stamp: u64,
    /// Whom it is for.
    asked: BTreeSet<NodeId>,
    /// In the order of their time.
    waiting: VecDeque<Waiting<T>>,
}

struct Waiting<T> {
    node: NodeId,
    stamp: u64,
    /// What the node had, once it has said so.
    version: Option<Version>,
    until: Instant,
    ticket: T,
}

impl<T> RowFetches<T> {
    pub(super) fn new(incarnation: Incarnation) -> Self {
        Self {
            // Nothing that a process before this one asked has such a stamp.
            stamp: incarnation.0.wrapping_shl(40) | 1,
            asked: BTreeSet::new(),
            waiting: VecDeque::new(),
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.waiting.front().map(|waiting| waiting.until)
    }

    /// The node has said what it had when it was asked.
    pub(super) fn answered(&mut self, from: NodeId, stamp: u64, version: Version) {
        for waiting in &mut self.waiting {
            if waiting.node == from && waiting.stamp <= stamp {
                waiting.version.get_or_insert(version);
            }
        }
    }

    /// A tick: who has not been answered asks again.
    pub(super) fn tick(&mut self) {
        let unanswered = self.waiting.iter().filter(|it| it.version.is_none());
        self.asked.extend(unanswered.map(|it| it.node));
    }

    /// The end of a step: asks whom it has questions for.
    pub(super) fn ask(&mut self, known: Version, mail: &mut Mail) {
        if self.asked.is_empty() {
            return;
        }
        let stamp = self.stamp;
        for node in std::mem::take(&mut self.asked) {
            let ask = PeerMessage::Ask { stamp, known };
            mail.send(node, ShardId::LOCAL_DEFINITIONS, &ask);
        }
        self.stamp += 1;
    }

    /// Lets those go on who have what they want, or can wait no longer; `has` is what there is here
    /// of a node's rows, `None` where there is no way to it.
    pub(super) fn release(
        &mut self,
        now: Instant,
        has: impl Fn(NodeId) -> Option<Version>,
        out: &mut Vec<(T, bool)>,
    ) where
        T: Copy,
    {
        self.waiting.retain(|waiting| {
            let has = has(waiting.node);
            let is_here = waiting.version.is_some_and(|wanted| has >= Some(wanted));
            let waits = !is_here && has.is_some() && waiting.until > now;
            if !waits {
                out.push((waiting.ticket, is_here));
            }
            waits
        });
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Somebody wants all unlogged rows that the node has by now.
    pub(super) fn catch_up(
        &mut self,
        node: NodeId,
        ticket: T,
        now: Instant,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let heard = self.shared.heard(node);
        let answers = heard.is_some_and(|at| now < at.plus_millis(STALENESS_MILLIS_MAX));
        let is_full = self.catch_ups.waiting.len() >= WAITING_MAX;
        if !answers || is_full || self.course != Lifecycle::Running {
            outputs.caught_up.push((ticket, false));
            return;
        }
        let catch_ups = &mut self.catch_ups;
        self.quiet = false;
        catch_ups.asked.insert(node);
        catch_ups.waiting.push_back(Waiting {
            node,
            stamp: catch_ups.stamp,
            version: None,
            until: now.plus_millis(STALENESS_MILLIS_MAX),
            ticket,
        });
    }
}
