//! Sends the requests of a simulated backup or restore to the shards, and collects the responses.

use warren_broker_core::dispatch::work::{Item, Work};
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::ids::SessionId;
use warren_broker_core::operations::{OperationContext, Progress};
use warren_cluster_core::ids::ShardId;

use super::Node;

impl Node {
    /// The id under which a backup or a restore runs on this node. No client has it.
    pub(crate) fn backup_session(&self) -> SessionId {
        SessionId::new(self.options.lane.node, 1 << 40)
    }

    pub(crate) fn submit_for_backup(&mut self, item: Item) {
        self.submit(self.backup_session(), &mut Work { items: vec![item] });
    }

    /// Runs one step of an operation on a queue, and submits its requests.
    pub(crate) fn operate_for_backup(
        &mut self,
        random: u64,
        step: impl FnOnce(&OperationContext<'_>, &mut Work) -> Progress,
    ) -> Progress {
        let context = OperationContext {
            topology: &self.topology,
            random,
            shards: &self.options.lane.shards,
            home: self.home,
            propagated: self.lane.propagated(),
        };
        let mut work = Work::default();
        let progress = step(&context, &mut work);
        self.submit(self.backup_session(), &mut work);
        progress
    }

    pub(crate) fn take_backup_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.backup_events)
    }

    /// A backup that has a snapshot in a shard that this node leads.
    pub(crate) fn running_backup(&self) -> Option<u64> {
        let led = self.leads().into_iter().map(|it| it.shard);
        let mut led = led.filter(|shard| *shard != ShardId::DEFINITIONS);
        led.find_map(|shard| self.lane.machine(shard)?.running_backup())
    }
}
