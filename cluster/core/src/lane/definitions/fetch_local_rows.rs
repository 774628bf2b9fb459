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

use super::Definitions;
use crate::ids::{Incarnation, Instant, NodeId, ShardId};
use crate::inbox::Outputs;
use crate::machine::Machine;
use crate::peer_message::{Mail, PeerMessage};
use crate::rows::Version;
use crate::timing::STALENESS_MILLIS_MAX;

/// The maximum number of waiting fetches. Further ones fail as if the node were unreachable.
const WAITING_MAX: usize = 1 << 16;

/// The fetches that are in progress.
pub(crate) struct RowFetches<T> {
    /// The stamp of the next request.
    stamp: u64,
    /// The nodes to which the next request goes.
    targets: BTreeSet<NodeId>,
    /// The fetches in the order of their timeouts.
    waiting: VecDeque<Waiting<T>>,
}

struct Waiting<T> {
    node: NodeId,
    stamp: u64,
    /// The version that the node had when it received the request, once it has responded.
    version: Option<Version>,
    until: Instant,
    ticket: T,
}

impl<T> RowFetches<T> {
    pub(crate) fn new(incarnation: Incarnation) -> Self {
        Self {
            // The stamps differ from those of all earlier processes of this node.
            stamp: incarnation.0.wrapping_shl(40) | 1,
            targets: BTreeSet::new(),
            waiting: VecDeque::new(),
        }
    }

    fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_MAX
    }

    fn start(&mut self, node: NodeId, ticket: T, now: Instant) {
        self.targets.insert(node);
        self.waiting.push_back(Waiting {
            node,
            stamp: self.stamp,
            version: None,
            until: now.plus_millis(STALENESS_MILLIS_MAX),
            ticket,
        });
    }

    pub(crate) fn next_stamp(&self) -> u64 {
        self.stamp
    }

    /// Sends a request for a caller that tracks the response itself.
    pub(crate) fn request(&mut self, node: NodeId) {
        self.targets.insert(node);
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.waiting.front().map(|waiting| waiting.until)
    }

    /// Handles a node's response, which has the version of its rows at the time of the request.
    pub(crate) fn receive_response(&mut self, from: NodeId, stamp: u64, version: Version) {
        for waiting in &mut self.waiting {
            if waiting.node == from && waiting.stamp <= stamp {
                waiting.version.get_or_insert(version);
            }
        }
    }

    /// Repeats the requests that have no response yet.
    pub(crate) fn tick(&mut self) {
        let unanswered = self.waiting.iter().filter(|it| it.version.is_none());
        self.targets.extend(unanswered.map(|it| it.node));
    }

    /// Sends one request to each node for all fetches of this step.
    pub(crate) fn send_requests(&mut self, known: Version, mail: &mut Mail) {
        if self.targets.is_empty() {
            return;
        }
        let stamp = self.stamp;
        for node in std::mem::take(&mut self.targets) {
            let request = PeerMessage::LeaseRequest { stamp, known };
            mail.send(node, ShardId::LOCAL_DEFINITIONS, &request);
        }
        self.stamp += 1;
    }

    /// Ends the fetches whose rows have arrived or that have timed out. `has` returns the local
    /// version of a node's rows, or `None` if that node is unreachable.
    pub(crate) fn release(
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

impl<M: Machine, T: Copy> Definitions<'_, M, T> {
    /// Starts to fetch the unlogged rows that the node has now.
    pub(crate) fn fetch_rows(
        &mut self,
        node: NodeId,
        ticket: T,
        now: Instant,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if !self.peers.is_responsive(node)
            || self.row_fetches.is_full()
            || !self.lifecycle.is_running()
        {
            outputs.caught_up.push((ticket, false));
            return;
        }
        self.shards.ticker.require_next();
        self.row_fetches.start(node, ticket, now);
    }
}
