//! Receives the lane's outputs: it replaces the topology, and fills the mailboxes of sessions.
//!
//! This runs during a step, under the lane's lock, so it must not block or query the lane. The
//! sessions are woken after the lock is released.

use std::collections::VecDeque;
use std::ops::DerefMut;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use warren_broker_core::dispatch::work::Ticket;
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::event_exchange::ChangedPolicies;
use warren_broker_core::ids::SessionId;
use warren_broker_core::node::{self, Driver, LaneInput, LaneOutputs, NODE, NodeTask, Notice};
use warren_broker_core::operations::NodeIncarnation;
use warren_broker_core::quotas::MeterDirectory;
use warren_broker_core::shard::Shard;
use warren_broker_core::topology::Topology;
use warren_cluster::{Handle, Sink};
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::leadership::{LeaderChange, Reason, Stage};
use warren_cluster_core::members::cluster_version;
use warren_cluster_core::rows::Change;

use super::{Broker, corruption, events};
use crate::lock::lock;

const LEADERSHIPS: &str = "warren_leaderships_gained_total";
const ROUTING_GAP_CLOSES: &str = "warren_routing_gap_connections_closed_total";

impl Driver for &Broker {
    fn meters(&self) -> &dyn MeterDirectory {
        &*self.quotas
    }

    fn definitions_are_fresh(&self) -> bool {
        // The lane is not set yet while its first outputs are processed.
        let lane = self.lane.get();
        lane.is_some_and(|lane| self.now() < lane.definitions_valid_until())
    }

    fn cluster_version(change: &Change) -> Option<u32> {
        cluster_version(change)
    }

    fn home(&self) -> NodeIncarnation {
        Broker::home(self)
    }

    fn first_incarnation(&self) -> u64 {
        self.lane.get().map_or(0, Handle::incarnation)
    }

    fn topology(&self) -> Topology {
        Topology::clone(&self.topology.load())
    }

    fn set_topology(&mut self, topology: Topology) {
        self.topology.store(Arc::new(topology));
    }

    /// The lane calls this during its step, so it cannot query the lane.
    fn leads_definitions(&self) -> bool {
        self.identity.leads_definitions()
    }

    fn announce_policies(&mut self, change: ChangedPolicies) {
        lock(&self.node_tasks.policies).add(change);
    }

    fn wall_clock(&self) -> u64 {
        events::now_millis()
    }

    fn missed_copies(&mut self) -> impl DerefMut<Target = node::MissedCopies> {
        lock(&self.missed_copies)
    }

    fn staged_topology(&mut self) -> impl DerefMut<Target = Option<node::StagedTopology>> {
        lock(&self.staged_topology)
    }

    fn is_open(&self, session: SessionId) -> bool {
        self.sessions.find(session).is_some()
    }

    fn send_events(&mut self, session: SessionId, events: impl IntoIterator<Item = Event>) {
        if session == NODE || session == SessionId::of_node(self.home().node) {
            let events = events.into_iter();
            events.for_each(|event| self.operations.settle(event));
        } else {
            self.sessions.put_without_waking(session, events);
        }
    }

    fn drop_unwritten_deliveries(&mut self) {
        self.sessions.drop_unwritten_deliveries();
    }

    fn note(&mut self, task: NodeTask) {
        self.node_tasks.note(task);
    }

    fn notice(&mut self, notice: Notice) {
        match notice {
            Notice::Role { shard, term } => self.role_changed(shard, term.is_some()),
            Notice::Leader(change) => self.report_leader_change(change),
            Notice::Discarded(reason, count) => {
                self.statistics.discards[reason as usize].fetch_add(count, Ordering::Relaxed);
            }
            Notice::Refused => self.operations.refused(),
            Notice::Fenced => tracing::warn!(
                "this node was fenced by the cluster: closing connections that own exclusive queues"
            ),
            Notice::RoutingGap { router, closed } => {
                metrics::describe_counter!(
                    ROUTING_GAP_CLOSES,
                    "Connections closed because their exclusive queues may have missed messages."
                );
                metrics::counter!(ROUTING_GAP_CLOSES).increment(closed);
                tracing::warn!(
                    node = %router,
                    connections = closed,
                    "closing connections whose exclusive queues another node could not route to"
                );
            }
            Notice::Corruption(damage) => {
                corruption::report_corruption(&damage, &self.topology.load(), &self.events);
            }
            Notice::UnreadableRow(error) => {
                tracing::error!(error, "cannot decode a stored definition");
            }
            Notice::UnreadablePost { from } => {
                tracing::warn!(node = %from, "cannot decode a broker message from another node");
            }
        }
    }
}

impl Sink<Shard, Ticket> for Broker {
    fn outputs(&self, outputs: &mut LaneOutputs, follow_ups: &mut VecDeque<LaneInput>) {
        self.audit.settle(&outputs.committed);
        node::handle_outputs(&mut &*self, outputs, follow_ups);
    }

    fn flush(&self) {
        self.sessions.wake_receivers();
    }
}

impl Broker {
    fn role_changed(&self, shard: ShardId, leads: bool) {
        if shard == ShardId::DEFINITIONS {
            self.identity.set_leads_definitions(leads);
        }
        tracing::debug!(%shard, leads, "role changed");
    }

    fn report_leader_change(&self, change: LeaderChange) {
        let LeaderChange { shard, reason, .. } = change;
        match change.stage {
            Stage::Offered { to } => {
                tracing::info!(%shard, %to, %reason, "transferring a leadership");
            }
            Stage::Dropped { to, because } => {
                tracing::info!(%shard, "not transferring a leadership: node {to} {because}");
            }
            Stage::Began => {
                metrics::describe_counter!(
                    LEADERSHIPS,
                    "Leaderships that this node has gained, by the reason for the move."
                );
                metrics::counter!(LEADERSHIPS, "reason" => reason.label()).increment(1);
                // A single node leads all its shards from each start.
                if reason != Reason::Start {
                    tracing::info!(%shard, %reason, "this node is now a leader");
                }
                let me = self.lane.get().map(Handle::node);
                let text = format!("this node is now the leader of shard {shard}: {reason}");
                self.events.publish_event("leader", me, Some(shard), text);
            }
        }
    }
}
