//! Operator actions on the cluster: draining, resuming and removing nodes, and moving replicas.
//!
//! An action only writes the desired state into a row. The nodes complete the work even if the
//! caller disconnects.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use warren_cluster_core::ids::{NodeId, ReplicaId, ShardId, Time};
use warren_cluster_core::lane::ShardStatus;
use warren_cluster_core::members::{Directory, NodeState, Wanted, steps};
use warren_cluster_core::placement::{self, Layout, ReportedState};
use warren_cluster_core::rows::Transaction;

use crate::cluster::Cluster;
use crate::join::token::{Grant, TokenId};
use crate::join::{self, OfferError, Pairing};
use crate::rpc::overview::Overview;
use crate::util::task::BoxFuture;

/// How long a change of a row is retried if it conflicts with concurrent changes.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// Why the cluster refuses an operator's request.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refused {
    #[error("node {0} is not a member of this cluster")]
    UnknownNode(NodeId),
    #[error("there is no shard {0}")]
    UnknownShard(ShardId),
    #[error("there is no administrator `{0}`")]
    UnknownAdministrator(String),
    #[error("there is no join token {0}")]
    UnknownToken(TokenId),
    #[error("{0}")]
    Never(String),
    /// The request may succeed once the cluster's state has changed.
    #[error("{0}")]
    NotNow(String),
    /// Shard 0 cannot be changed now.
    #[error("the cluster is unavailable: {0}")]
    Unavailable(String),
}

impl Cluster {
    /// Queries the state of all nodes.
    pub fn overview(&self) -> BoxFuture<'_, Overview> {
        Box::pin(async move { Overview::query_members(&self.rpc).await })
    }

    /// Computes the changes that placement would make now.
    #[must_use]
    pub fn layout(&self, placed: &placement::Cluster) -> Layout {
        placement::layout(placed, &self.placement, Time(0))
    }

    /// Builds the input for placement from the nodes' reports.
    #[must_use]
    pub fn placed(&self, overview: &Overview) -> placement::Cluster {
        let known = ReportedState::of_reports(&overview.nodes);
        placement::cluster(&overview.directory, &known, &self.placement, Time(0))
    }

    #[must_use]
    pub fn placement_options(&self) -> &placement::Options {
        &self.placement
    }

    /// The nodes that have announced a graceful shutdown to this node, and have not returned.
    #[must_use]
    pub fn shut_down_nodes(&self) -> Vec<NodeId> {
        self.rpc.leaving.all()
    }

    /// Why these nodes should not be removed now, or `None` if that is safe.
    #[must_use]
    pub fn removal_risk(
        &self,
        overview: &Overview,
        nodes: &[NodeId],
    ) -> Option<placement::StopRisk> {
        placement::removal_risk(&self.placed(overview), &self.placement, Time(0), nodes)
    }

    /// Whether `node` is this node, or has a link to it.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        node == self.node() || self.reachable.borrow().contains(&node)
    }

    /// Whether a member that is not in `nodes` is active and reachable.
    fn has_active_node_except(&self, directory: &Directory, nodes: &[NodeId]) -> bool {
        let mut others = directory.members().filter(|(id, _)| !nodes.contains(id));
        others.any(|(id, other)| other.state == NodeState::Active && self.is_reachable(id))
    }

    /// Sets a node's desired state.
    ///
    /// # Errors
    /// If the node does not exist or is already leaving, or the rows cannot be changed.
    pub fn set_state(&self, node: NodeId, state: NodeState) -> BoxFuture<'_, Result<(), Refused>> {
        Box::pin(self.change(move |directory| self.plan_state(directory, node, state)))
    }

    /// The transaction that sets a node's state, or `None` if the node has that state already.
    ///
    /// # Errors
    /// If the node does not exist, is already leaving, or is the last active one.
    pub fn plan_state(
        &self,
        directory: &Directory,
        node: NodeId,
        state: NodeState,
    ) -> Result<Option<Transaction>, Refused> {
        let row = directory.nodes.get(&node).map(|row| &row.value);
        // The state is compared first, because a node whose removal has succeeded is no longer a
        // member.
        if row.is_some_and(|row| row.state == state) {
            return Ok(None);
        }
        let row = row.filter(|row| row.is_member());
        let row = row.ok_or(Refused::UnknownNode(node))?;
        if row.state == NodeState::Leaving && state != NodeState::Removed {
            let text = format!("node {node} is leaving the cluster");
            return Err(Refused::Never(text));
        }
        if state != NodeState::Active && !self.has_active_node_except(directory, &[node]) {
            let text = format!(
                "node {node} is the last active node that can lead shards; resume or add another \
                 node first"
            );
            return Err(Refused::NotNow(text));
        }
        Ok(directory.put_state(node, state))
    }

    /// Starts the removal of several nodes in one transaction, so that no replica moves to a node
    /// that is about to leave.
    ///
    /// # Errors
    /// If no active node would remain, or the rows cannot be changed.
    pub async fn remove_together(&self, nodes: &[NodeId]) -> Result<(), Refused> {
        self.change(|directory| {
            if !self.has_active_node_except(directory, nodes) {
                return Err(Refused::NotNow("no active node would remain".to_owned()));
            }
            let leaving = directory.members().filter(|(id, _)| nodes.contains(id));
            let changes = leaving.filter_map(|(id, _)| directory.put_state(id, NodeState::Leaving));
            Ok(changes.reduce(|mut all, change| {
                all.preconditions.extend(change.preconditions);
                all.writes.extend(change.writes);
                all
            }))
        })
        .await
    }

    /// Moves a shard's replica from one node to another.
    ///
    /// # Errors
    /// If `from` has no replica, `to` cannot take one, or the rows cannot be changed.
    pub async fn move_replica(
        &self,
        shard: ShardId,
        from: NodeId,
        to: NodeId,
    ) -> Result<(), Refused> {
        self.change(|directory| {
            let mut wanted = wanted(directory, shard)?;
            check_can_receive(directory, to, |id| self.is_reachable(id))?;
            let has =
                |node: NodeId| wanted.voters.contains(&node) || wanted.learners.contains(&node);
            if !has(from) && has(to) {
                return Ok(None);
            }
            if shard == ShardId::DEFINITIONS {
                let text = "shard 0 cannot be moved, because every node has a replica of shard 0"
                    .to_owned();
                return Err(Refused::Never(text));
            }
            if !has(from) {
                let text = format!("node {from} has no replica of shard {shard}");
                return Err(Refused::NotNow(text));
            }
            if has(to) {
                let text = format!("node {to} already has a replica of shard {shard}");
                return Err(Refused::NotNow(text));
            }
            reassign(&mut wanted, from, to);
            Ok(directory.assign(&BTreeMap::from([(shard, wanted)]), 1))
        })
        .await
    }

    /// Makes the leader of the definitions run placement immediately.
    ///
    /// # Errors
    /// If the definitions have no leader, or the leader does not respond.
    pub async fn lay_out_now(&self) -> Result<(), Refused> {
        let requested = self.rpc.request_placement().await;
        requested.map_err(Refused::Unavailable)
    }

    /// Assigns the replicas of `node` in queue shards to `by`, and removes `node`. If both have a
    /// replica of a shard, placement chooses another node.
    ///
    /// # Errors
    /// If `by` is not active, or the rows cannot be changed.
    pub async fn replace(&self, node: NodeId, by: NodeId) -> Result<(), Refused> {
        self.change(|directory| {
            check_can_receive(directory, by, |id| self.is_reachable(id))?;
            if by == node {
                return Err(Refused::Never("a node cannot replace itself".to_owned()));
            }
            let mut assignments = BTreeMap::new();
            for (shard, _) in directory.replicas_on(node) {
                if shard == ShardId::DEFINITIONS {
                    continue;
                }
                let mut wanted = wanted(directory, shard)?;
                if reassign(&mut wanted, node, by) {
                    assignments.insert(shard, wanted);
                }
            }
            Ok(directory.assign(&assignments, usize::MAX))
        })
        .await?;
        self.set_state(node, NodeState::Leaving).await
    }

    /// Makes `to` the preferred leader of a shard.
    ///
    /// # Errors
    /// If the node is not a voter or not active, or the rows cannot be changed.
    pub async fn prefer_leader(&self, shard: ShardId, to: NodeId) -> Result<(), Refused> {
        self.change(|directory| {
            let mut wanted = wanted(directory, shard)?;
            check_can_receive(directory, to, |id| self.is_reachable(id))?;
            if wanted.voters.first() == Some(&to) {
                return Ok(None);
            }
            let Some(at) = wanted.voters.iter().position(|node| *node == to) else {
                let text = format!("node {to} is not a voter of shard {shard}");
                return Err(Refused::NotNow(text));
            };
            wanted.voters.swap(0, at);
            Ok(directory.assign(&BTreeMap::from([(shard, wanted)]), 1))
        })
        .await
    }

    /// The valid join tokens, with their remaining lifetimes.
    #[must_use]
    pub fn join_tokens(&self) -> Vec<(Grant, Duration)> {
        let now = (self.registrar.wall)();
        let directory = self.directory();
        let grants = directory.grants.values();
        let grants = grants.filter_map(|row| Grant::decode(&row.value));
        let valid = grants.filter(|grant| grant.uses_left > 0 && grant.expires > now);
        valid
            .map(|grant| {
                let left = Duration::from_millis(grant.expires.0 - now.0);
                (grant, left)
            })
            .collect()
    }

    /// Revokes a token, so that it admits no further nodes.
    ///
    /// # Errors
    /// If the token does not exist, or the rows cannot be changed.
    pub async fn revoke_join_token(&self, token: TokenId) -> Result<(), Refused> {
        if !self.directory().grants.contains_key(&token.0) {
            return Err(Refused::UnknownToken(token));
        }
        self.change(|directory| Ok(directory.drop_grant(token.0)))
            .await
    }

    /// Invites the node that waits at `address` and has printed the code `pairing`.
    ///
    /// # Errors
    /// If the node is unreachable, has another pairing code, or refuses the invitation.
    pub fn add_node<'a>(
        &'a self,
        address: &'a str,
        pairing: Pairing,
        within: Duration,
    ) -> BoxFuture<'a, Result<NodeId, AddError>> {
        Box::pin(async move {
            let before = self.directory();
            let token = self.create_join_token(1, Duration::from_secs(600)).await?;
            if let Err(error) = join::offer(address, pairing, &token, within).await {
                if let Err(why) = self.revoke_join_token(token.id).await {
                    tracing::warn!(
                        %why,
                        "cannot revoke an unused join token; it stays valid until it expires"
                    );
                }
                return Err(error.into());
            }
            let mut directory = self.watch();
            // The new node is identified by its address, because other nodes may join at
            // the same time.
            let new = |directory: &Directory| {
                let mut nodes = directory.members();
                let is_it = |(id, node): &(NodeId, &warren_cluster_core::members::Node)| {
                    let is_new = !before.nodes.contains_key(id);
                    is_new && node.addresses.iter().any(|it| it == address)
                };
                let by_address = nodes.find(is_it).map(|(id, _)| id);
                // The node may advertise another address than the operator has used.
                let mut newer = directory.nodes.keys().copied();
                by_address.or_else(|| newer.find(|id| !before.nodes.contains_key(id)))
            };
            let waited = directory.wait_for(|directory| new(directory).is_some());
            let waited = tokio::time::timeout(within, waited).await;
            match waited {
                Ok(Ok(directory)) => new(&directory).ok_or(AddError::Late),
                _ => Err(AddError::Late),
            }
        })
    }

    /// Completes when another node reports that this node is no longer a member.
    pub async fn dismissed(&self) {
        self.rpc.dismissed.notified().await;
    }

    /// Proposes the transaction that `make` builds from the rows, until `make` returns `None`
    /// because the change is in effect.
    pub(crate) async fn change(
        &self,
        make: impl Fn(&Directory) -> Result<Option<Transaction>, Refused>,
    ) -> Result<(), Refused> {
        let until = Instant::now() + CHANGE_TIMEOUT;
        loop {
            let before = self.directory();
            let Some(transaction) = make(&before)? else {
                return Ok(());
            };
            let changed = |directory: &Directory| *directory != *before;
            let decided = self.registrar.transact(transaction, changed).await;
            decided.map_err(Refused::Unavailable)?;
            if Instant::now() >= until {
                let text =
                    "the change keeps conflicting with concurrent changes; try again".to_owned();
                return Err(Refused::Unavailable(text));
            }
        }
    }
}

/// Why a waiting node could not be added.
#[derive(Debug, thiserror::Error)]
pub enum AddError {
    #[error(transparent)]
    Token(#[from] crate::membership::admission::TokenError),
    #[error(transparent)]
    Offer(#[from] OfferError),
    #[error("the node accepted the invitation but did not join in time; see its log")]
    Late,
}

/// Replaces `from` with `to`. Returns false if `from` has no replica or `to` already has one.
fn reassign(wanted: &mut Wanted, from: NodeId, to: NodeId) -> bool {
    if wanted.voters.contains(&to) || wanted.learners.contains(&to) {
        return false;
    }
    let all = wanted.voters.iter_mut().chain(&mut wanted.learners);
    let place = all.into_iter().find(|node| **node == from);
    place.map(|place| *place = to).is_some()
}

/// The nodes that a shard's row assigns.
fn wanted(directory: &Directory, shard: ShardId) -> Result<Wanted, Refused> {
    let row = directory.replicas.get(&shard);
    let row = &row.ok_or(Refused::UnknownShard(shard))?.value;
    let nodes = |ids: &[ReplicaId]| ids.iter().map(|id| id.node()).collect();
    Ok(Wanted {
        voters: nodes(&row.voters),
        learners: nodes(&row.learners),
    })
}

/// Checks that a node is active and reachable, so that it can receive a replica or a leadership.
fn check_can_receive(
    directory: &Directory,
    node: NodeId,
    is_reachable: impl Fn(NodeId) -> bool,
) -> Result<(), Refused> {
    let row = directory.nodes.get(&node).map(|row| &row.value);
    match row.filter(|row| row.is_member()).map(|row| row.state) {
        None => Err(Refused::UnknownNode(node)),
        Some(NodeState::Active) if is_reachable(node) => Ok(()),
        Some(NodeState::Active) => Err(Refused::NotNow(format!("node {node} does not respond"))),
        Some(_) => Err(Refused::NotNow(format!("node {node} is not active"))),
    }
}

/// Whether a shard's members are those of its row.
#[must_use]
pub fn is_settled(directory: &Directory, status: &ShardStatus) -> bool {
    let row = directory.replicas.get(&status.shard);
    row.is_some_and(|row| steps::is_settled(&row.value, status))
}
