//! Connects the test node to the broker's own node code.

use super::*;

impl Driver for World {
    fn definitions_are_fresh(&self) -> bool {
        self.now < self.definitions_valid_until
    }

    fn cluster_version(_change: &Change) -> Option<u32> {
        None
    }

    fn meters(&self) -> &dyn crate::quotas::MeterDirectory {
        &*self.options.endpoint.meters
    }

    fn home(&self) -> NodeIncarnation {
        HOME
    }

    fn first_incarnation(&self) -> u64 {
        HOME.incarnation
    }

    fn topology(&self) -> Topology {
        self.topology.clone()
    }

    fn set_topology(&mut self, topology: Topology) {
        self.topology = topology;
    }

    fn leads_definitions(&self) -> bool {
        true
    }

    fn wall_clock(&self) -> u64 {
        5000
    }

    fn broadcast_chunk_queues(&self) -> usize {
        self.options.endpoint.broadcast_chunk_queues
    }

    fn missed_copies(&mut self) -> impl DerefMut<Target = node::MissedCopies> {
        &mut self.missed_copies
    }

    fn staged_topology(&mut self) -> impl DerefMut<Target = Option<node::StagedTopology>> {
        &mut self.staged_topology
    }

    fn is_open(&self, session: SessionId) -> bool {
        let mut clients = self.clients.iter();
        clients.any(|client| client.session.id() == session && !client.session.is_over())
    }

    fn send_events(&mut self, session: SessionId, events: impl IntoIterator<Item = Event>) {
        let events = events.into_iter();
        self.events.extend(events.map(|event| (session, event)));
    }

    fn drop_unwritten_deliveries(&mut self) {}

    /// This node runs no other tasks.
    fn note(&mut self, task: NodeTask) {
        match task {
            NodeTask::Configure(vhost) => self.sweep.add(vhost),
            NodeTask::Reconfigure(version) => self.sweep.repeat_from(version),
            NodeTask::CountConnections => self.send_to_all_sessions(&Event::LimitAdded),
            NodeTask::ApplyClientRules(_) => self.send_to_all_sessions(&Event::ClientRulesChanged),
            NodeTask::RecheckPermissions { user, vhost } => {
                self.send_to_all_sessions(&Event::PermissionsChanged(Arc::new(
                    [(user, vhost)].into(),
                )));
            }
            NodeTask::CloseSessions(deletion) => {
                self.send_to_all_sessions(&Event::Deleted([deletion].into()));
            }
            NodeTask::Cleanup(cleanup) => self.cleanups.push(cleanup),
            NodeTask::NewIncarnation => {}
        }
    }

    fn notice(&mut self, notice: Notice) {
        assert!(!matches!(notice, Notice::UnreadableRow(_)), "{notice:?}");
    }
}
