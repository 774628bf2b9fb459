//! Connects a simulated node's lane, topology and sessions through the broker's own node code.

use std::collections::VecDeque;
use std::ops::DerefMut;

use warren_broker_core::dispatch::work::Work;
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::ids::SessionId;
use warren_broker_core::node::{
    self, Destination, Driver, LaneInput, LaneOutputs, NODE, NodeTask, Notice, destination_of,
};
use warren_broker_core::operations::NodeIncarnation;
use warren_broker_core::quotas::MeterDirectory;
use warren_broker_core::shard::effect::Effect;
use warren_broker_core::topology::Topology;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::inbox::Input;
use warren_cluster_core::members::cluster_version;
use warren_cluster_core::rows::{Change, Committed};

use super::{Node, Phase};
use crate::trace::Trace;

impl Driver for Node {
    fn definitions_are_fresh(&self) -> bool {
        self.beginning.now() < self.lane.definitions_valid_until()
    }

    fn meters(&self) -> &dyn MeterDirectory {
        &*self.options.session.endpoint.meters
    }

    fn home(&self) -> NodeIncarnation {
        self.home
    }

    fn first_incarnation(&self) -> u64 {
        self.first_incarnation
    }

    fn topology(&self) -> Topology {
        self.topology.clone()
    }

    fn set_topology(&mut self, topology: Topology) {
        self.topology = topology;
    }

    fn cluster_version(change: &Change) -> Option<u32> {
        cluster_version(change)
    }

    /// No client listens to what only one node tells.
    fn leads_definitions(&self) -> bool {
        false
    }

    fn wall_clock(&self) -> u64 {
        0
    }

    fn broadcast_chunk_queues(&self) -> usize {
        self.options.session.endpoint.broadcast_chunk_queues
    }

    fn missed_copies(&mut self) -> impl DerefMut<Target = node::MissedCopies> {
        &mut self.missed_copies
    }

    fn staged_topology(&mut self) -> impl DerefMut<Target = Option<node::StagedTopology>> {
        &mut self.staged_topology
    }

    fn is_open(&self, session: SessionId) -> bool {
        self.sessions.contains_key(&session)
    }

    fn send_events(&mut self, session: SessionId, events: impl IntoIterator<Item = Event>) {
        if session == NODE || session == SessionId::of_node(self.home.node) {
            events.into_iter().for_each(|_| self.answered_itself());
        } else if let Some(served) = self.sessions.get_mut(&session) {
            for event in events {
                if let Event::Shard(Effect::ConsumerTimeout { .. }) = event {
                    self.overdue.push(session);
                }
                served.events.push_back(event);
            }
        } else if session == self.backup_session() {
            self.backup_events.extend(events);
        } else if session == self.links_session() {
            self.link_events.extend(events);
        }
    }

    fn drop_unwritten_deliveries(&mut self) {
        for served in self.sessions.values_mut() {
            served.events.iter_mut().for_each(Event::mark_redelivered);
            served.events.push_back(Event::DeliveriesRequeued);
        }
    }

    fn note(&mut self, task: NodeTask) {
        self.noted.push(task);
    }

    fn notice(&mut self, notice: Notice) {
        match notice {
            Notice::Role { shard, term } => self.led.extend(term.map(|term| (shard, term))),
            Notice::Corruption(damage) => self.damaged.push(damage),
            Notice::Refused
            | Notice::Leader(_)
            | Notice::Discarded(..)
            | Notice::Fenced
            | Notice::RoutingGap { .. } => {}
            Notice::UnreadableRow(error) => panic!("a row that this build wrote: {error}"),
            Notice::UnreadablePost { from } => panic!("node {from} posts what cannot be read"),
        }
    }
}

impl Node {
    /// Handles what the last step of the lane gave.
    pub(super) fn handle_outputs(&mut self) {
        let mut outputs = std::mem::take(&mut self.outputs);
        self.mail.append(&mut outputs.mail);
        self.foreign.append(&mut outputs.malformed);
        self.note_answered(&outputs);
        self.note_deliveries(&outputs);
        let mut follow_ups = VecDeque::from(self.handle_members(&outputs.changes));
        node::handle_outputs(self, &mut outputs, &mut follow_ups);
        self.inputs.put_first(follow_ups);
        if std::mem::take(&mut outputs.stopped) {
            self.phase = Phase::Stopped;
        }
        self.outputs = outputs;
        if self.phase == Phase::Opening {
            self.begin_definitions();
        }
    }

    /// Prints the work that sessions have submitted, and the outputs of the last step.
    pub(super) fn trace_step(&mut self, trace: &Trace) {
        let mut lines = self.traced_work.replace(Vec::new()).unwrap_or_default();
        for effect in &self.outputs.effects {
            if let Effect::Deliver {
                session,
                queue,
                messages,
                ..
            } = effect
            {
                lines.extend(
                    messages
                        .iter()
                        .map(|it| format!("session {} gets from {queue:?}: {it:?}", session.0)),
                );
            } else {
                lines.push(format!("{effect:?}"));
            }
        }
        let changes = self.outputs.changes.iter().flat_map(|it| &it.1);
        lines.extend(changes.map(|it| format!("{it:?}")));
        let staged = self.outputs.staged.iter();
        lines.extend(staged.map(|it| format!("staged {it:?}")));
        lines.extend(self.outputs.outcomes.iter().map(|it| format!("{it:?}")));
        for line in lines {
            trace.detail(|| format!("node {}: {line:.600}", self.home.node));
        }
    }

    fn note_deliveries(&mut self, outputs: &LaneOutputs) {
        let Some(queues) = &mut self.delivered_from else {
            return;
        };
        for effect in &outputs.effects {
            if let Effect::Deliver { queue, .. } = effect {
                queues.insert(*queue);
            }
        }
    }

    fn note_answered(&mut self, outputs: &LaneOutputs) {
        for (ticket, committed) in &outputs.committed {
            let asked = self.asked.remove(&(ticket.session, ticket.number));
            if let Some(Committed::Yes { first }) = committed
                && asked
            {
                self.answered = self.answered.max(Some(*first));
            }
        }
    }

    /// Hands over what a turn of a session wants done. Nobody waits for direct replies.
    pub(super) fn submit(&mut self, session: SessionId, work: &mut Work) {
        for item in work.items.drain(..) {
            if let Some(lines) = &mut self.traced_work {
                lines.push(format!("session {} submits {item:?}", session.0));
            }
            let Destination::Lane(input) = destination_of(session, item) else {
                continue;
            };
            self.note_asked(&input);
            self.inputs.push_back(input);
        }
    }

    fn note_asked(&mut self, input: &LaneInput) {
        if let Input::Transact {
            shard: ShardId::DEFINITIONS,
            wait,
            ..
        } = input
            && let Some(ticket) = wait.ticket()
        {
            self.asked.insert((ticket.session, ticket.number));
        }
    }
}
