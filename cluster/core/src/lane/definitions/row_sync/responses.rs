//! Holds the response to a change until no node routes without that change (rule 10).
//!
//! Invariants:
//! - A response waits for every node that may still route without the change, however that node is
//!   connected. The wait is bounded. For replicated definitions, no node routes without the change
//!   after that bound.
//! - A node that caused such a timeout for unlogged rows is not waited for again until it has
//!   caught up. That does not apply to [`LOCAL_ROUTES`], for which a timeout is a failure.
//! - A caller that finds its change already made waits in the same way, unless the change is known
//!   to have propagated. It asks the other nodes for their versions, because it has sent no entry.

use super::{HeldResponse, LOCAL_ROUTES, Peer, Response, Routers, RowSync};
use crate::ids::{NodeId, Now, ShardId};
use crate::inbox::Outputs;
use crate::lane::definitions::Definitions;
use crate::lane::{DEFINITIONS, LOCAL_ROWS, Lane, rows_at};
use crate::machine::Machine;
use crate::rows::{Committed, Propagated, Version, WaitFor};
use crate::timing::LEASE_EXPIRY_WAIT_MILLIS;

/// The maximum time for which the response to a change waits until other nodes have that change:
/// for the definitions, for unlogged rows and for [`LOCAL_ROUTES`]. Unlogged rows may need longer,
/// to find a relay around a broken link.
const WAIT_MILLIS_MAX: [u64; 3] = [LEASE_EXPIRY_WAIT_MILLIS, 2_500, 30_000];

/// `at` is a position in `Lane::rows`, or [`LOCAL_ROUTES`].
impl<T> RowSync<T> {
    pub(crate) fn holds_responses(&self) -> bool {
        // A shutdown does not wait for routes, because they end with this process.
        self.held[..LOCAL_ROUTES]
            .iter()
            .any(|held| !held.is_empty())
    }

    /// The nodes that may route without this version of the definitions.
    fn lack_definitions(
        &self,
        version: Version,
        routers: Routers<'_>,
    ) -> impl Iterator<Item = NodeId> {
        let nodes = routers.members.nodes().chain(routers.lease.others());
        let nodes = nodes.filter(move |node| *node != routers.me);
        nodes.filter(move |node| {
            self.version_of(*node) < version && routers.lease.may_lack(*node, version)
        })
    }

    /// The nodes that may route without this version of this node's unlogged rows.
    fn lack_unlogged(
        &self,
        version: Version,
        routers: Routers<'_>,
    ) -> impl Iterator<Item = NodeId> {
        let Routers { me, lease, now, .. } = routers;
        let lacks = move |(node, peer): (&NodeId, &Peer)| {
            let lacks = peer.feed.acked_version() < version && !lease.is_stale(*node, now);
            lacks.then_some(*node)
        };
        // An unreachable node may still get the rows through a relay.
        let unreachable = lease.others().filter(move |node| {
            *node != me && !self.peers.contains_key(node) && lease.may_route(*node, now)
        });
        let nodes = self.peers.iter().filter_map(lacks).chain(unreachable);
        nodes.filter(move |node| !self.late.contains_key(node))
    }

    /// Whether no node routes without this version of the rows.
    fn is_everywhere(&self, at: usize, version: Version, routers: Routers<'_>) -> bool {
        if at == DEFINITIONS {
            let knows_all = routers.lease.knows_all(version, routers.now);
            knows_all && self.lack_definitions(version, routers).next().is_none()
        } else if at == LOCAL_ROUTES {
            let has_change = |peer: &Peer| peer.feed.acked_version() >= version;
            let mut nodes = routers.lease.routers(routers.members, routers.now);
            nodes.all(|node| node == routers.me || self.peers.get(&node).is_some_and(has_change))
        } else {
            self.lack_unlogged(version, routers).next().is_none()
        }
    }

    /// Holds or emits a response. Responses must come in the order of their versions.
    fn respond(
        &mut self,
        at: usize,
        response: Response<T>,
        routers: Routers<'_>,
        out: &mut Vec<(T, Option<Committed>)>,
    ) {
        let (ticket, version) = (response.ticket, response.version);
        let must_wait = !self.held[at].is_empty() || !self.is_everywhere(at, version, routers);
        match response.committed {
            Some(committed @ Committed::Yes { .. }) if must_wait => {
                let until = routers.now.plus_millis(WAIT_MILLIS_MAX[at]);
                self.held[at].push_back(HeldResponse {
                    version,
                    ticket,
                    committed,
                    until,
                });
            }
            committed => {
                if !must_wait {
                    self.note_propagated(at, version);
                }
                out.push((ticket, committed));
            }
        }
    }

    fn note_propagated(&mut self, at: usize, version: Version) {
        let known = match at {
            DEFINITIONS => &mut self.propagated.definitions,
            LOCAL_ROUTES => &mut self.propagated.local,
            // This wait ignores the nodes that have caused a timeout.
            _ => return,
        };
        *known = version.max(*known);
    }

    /// Follows the changes for which no response waits on this node. It watches one version at a
    /// time, because the newest one never propagates while changes continue.
    pub(super) fn track_propagation(&mut self, routers: Routers<'_>) {
        if self.propagating.0 <= self.propagated.definitions {
            self.propagating = (self.announced_version, routers.now);
        }
        let (version, since) = self.propagating;
        let has_timed_out = since.plus_millis(WAIT_MILLIS_MAX[DEFINITIONS]) <= routers.now;
        if has_timed_out || self.is_everywhere(DEFINITIONS, version, routers) {
            self.note_propagated(DEFINITIONS, version);
        }
    }

    /// Emits the responses whose change is everywhere, or whose wait has timed out.
    pub(super) fn release(
        &mut self,
        local_version: Version,
        routers: Routers<'_>,
        out: &mut Vec<(T, Option<Committed>)>,
    ) {
        for at in 0..self.held.len() {
            while let Some(held) = self.held[at].front() {
                let version = held.version;
                let is_everywhere = self.is_everywhere(at, version, routers);
                if !is_everywhere {
                    if held.until > routers.now {
                        break;
                    }
                    if at == LOCAL_ROWS {
                        let late: Vec<_> = self.lack_unlogged(version, routers).collect();
                        self.late
                            .extend(late.into_iter().map(|it| (it, local_version)));
                    }
                }
                if let Some(held) = self.held[at].pop_front() {
                    let succeeds = is_everywhere || at != LOCAL_ROUTES;
                    if succeeds {
                        self.note_propagated(at, version);
                    }
                    out.push((held.ticket, succeeds.then_some(held.committed)));
                }
            }
        }
    }

    /// The version for which a response waits on a silent or unknown node. Only the leader of shard
    /// 0 can tell whether such a node still routes.
    pub(super) fn version_needing_leader(&self, routers: Routers<'_>) -> Option<Version> {
        let version = self.held[DEFINITIONS].back()?.version;
        if !routers.lease.knows_all(version, routers.now) {
            return Some(version);
        }
        let is_silent =
            |node| !self.peers.contains_key(&node) || routers.lease.is_stale(node, routers.now);
        // Only silent nodes are a reason to query the leader, because under load a live node nearly
        // always lacks the newest version too.
        let mut lacking = self.lack_definitions(version, routers);
        lacking.any(is_silent).then_some(version)
    }
}

impl<M: Machine, T: Copy> Definitions<'_, M, T> {
    /// Responds to transactions as soon as the other nodes have their changes.
    pub(crate) fn respond_when_everywhere(
        &mut self,
        at: usize,
        responses: Vec<Response<T>>,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if responses.is_empty() {
            return;
        }
        // This step may also have removed a member, which keeps its lease for a while.
        let consensus = self.shards.rows[DEFINITIONS].consensus();
        let members = consensus.members();
        self.definitions_lease
            .update_members(members, consensus.members_at(), now.mono);
        let routers = Routers {
            me: self.shards.options.node,
            members,
            lease: self.definitions_lease,
            now: now.mono,
        };
        if at != DEFINITIONS {
            self.row_sync.urgent_version = self.shards.rows[LOCAL_ROWS].machine().version();
        }
        for response in responses {
            let out = &mut outputs.committed;
            self.row_sync.respond(at, response, routers, out);
        }
    }

    /// Responds to an empty transaction once the other nodes have the rows that this node has now.
    pub(crate) fn await_applied_rows(
        &mut self,
        shard: ShardId,
        wait: WaitFor<T>,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let Some(ticket) = wait.ticket() else {
            return;
        };
        let Some(at) = rows_at(shard).filter(|_| self.lifecycle.is_running()) else {
            return outputs.committed.push((ticket, None));
        };
        let version = self.shards.rows[at].machine().version();
        let response = Response {
            ticket,
            committed: Some(Committed::Yes { first: version }),
            version,
        };
        let position = match wait {
            WaitFor::Routers(_) if at == LOCAL_ROWS => LOCAL_ROUTES,
            _ => at,
        };
        self.respond_when_everywhere(position, vec![response], now, outputs);
        if at == DEFINITIONS {
            let peers = self.row_sync.peers.keys().copied();
            for node in peers.filter(|it| self.row_sync.version_of(*it) < version) {
                self.row_fetches.request(node);
            }
        }
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// The changes that every routing node is known to have.
    #[must_use]
    pub fn propagated(&self) -> Propagated {
        self.row_sync.propagated
    }
}
