//! Lets the cluster's background tasks use the lane without knowing its state machine.

use std::sync::Weak;

use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::inbox::{Input, Recovery};
use warren_cluster_core::lane::{DiskStatus, PeerStatus, ShardStatus};
use warren_cluster_core::log::disk::FileName;
use warren_cluster_core::machine::Machine;
use warren_cluster_core::members::all_shards;
use warren_cluster_core::members::steps::Step;
use warren_cluster_core::rows::{Transaction, WaitFor};

use crate::driver::thread::Shared;

/// The interface through which cluster tasks use a lane of any state machine. After the node has
/// stopped, calls have no effect.
pub(crate) trait Lane: Send + Sync + 'static {
    /// Proposes a change of shard 0. The result appears in the directory.
    fn transact(&self, transaction: Transaction);

    /// The shards that this node leads.
    fn led(&self) -> Vec<ShardStatus>;

    /// The shards that this node has a replica of.
    fn hosted(&self) -> Vec<ShardStatus>;

    /// The state of the disk, or `None` once the lane has ended.
    fn disk(&self) -> Option<DiskStatus>;

    /// This node's view of the other nodes, or `None` once the lane has ended.
    fn peers(&self) -> Option<PeerStatus>;

    /// Tells the other nodes that the end of this process is not a crash.
    fn announce_stop(&self);

    /// Shard 0, as this node knows it.
    fn definitions(&self) -> Option<ShardStatus>;

    /// Whether this node has lost contact with the leader of the definitions.
    fn is_behind(&self) -> bool;

    /// Takes these placement steps in the shards that this node still leads.
    fn act(&self, steps: Vec<(ShardId, Step)>);

    /// Forces this node's replica of a shard to become the only voter.
    fn recover(&self, recovery: Recovery);

    /// Takes the next step towards deleting these files from the log.
    fn erase(&self, files: Vec<FileName>);

    /// Stores the addresses of the other nodes for the next start.
    fn remember(&self, peers: &[(NodeId, Vec<String>)]);
}

/// A weak reference to a node's lane, which does not keep the node running.
pub(crate) struct WeakLane<M: Machine, T> {
    pub(crate) shared: Weak<Shared<M, T>>,
}

impl<M, T> WeakLane<M, T>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + Sync + 'static,
{
    fn submit(&self, inputs: impl IntoIterator<Item = Input<M::Input, T>>) {
        if let Some(shared) = self.shared.upgrade() {
            shared.inbox().extend(inputs);
            shared.step_in_place();
        }
    }
}

impl<M, T> Lane for WeakLane<M, T>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + Sync + 'static,
{
    fn transact(&self, transaction: Transaction) {
        self.submit([Input::Transact {
            shard: ShardId::DEFINITIONS,
            transaction,
            wait: WaitFor::Nothing,
        }]);
    }

    fn is_behind(&self) -> bool {
        let shared = self.shared.upgrade();
        shared.is_some_and(|shared| shared.is_behind())
    }

    fn led(&self) -> Vec<ShardStatus> {
        let Some(shared) = self.shared.upgrade() else {
            return Vec::new();
        };
        let mut led = shared.shards_status(all_shards(shared.shards));
        let is_led = |status: &ShardStatus| status.leader.is_some_and(|it| it.1 == shared.node);
        led.retain(is_led);
        led
    }

    fn disk(&self) -> Option<DiskStatus> {
        Some(self.shared.upgrade()?.inspect(|lane| lane.disk_status()))
    }

    fn peers(&self) -> Option<PeerStatus> {
        let shared = self.shared.upgrade()?;
        Some(shared.inspect(|lane| lane.peer_status(shared.clock.mono())))
    }

    fn announce_stop(&self) {
        self.submit([Input::AnnounceStop]);
    }

    fn hosted(&self) -> Vec<ShardStatus> {
        let Some(shared) = self.shared.upgrade() else {
            return Vec::new();
        };
        let mut hosted = shared.shards_status(all_shards(shared.shards));
        hosted.retain(|status| status.replica.is_some());
        hosted
    }

    fn definitions(&self) -> Option<ShardStatus> {
        let shared = self.shared.upgrade()?;
        shared.shards_status([ShardId::DEFINITIONS]).pop()
    }

    fn act(&self, steps: Vec<(ShardId, Step)>) {
        self.submit(steps.into_iter().map(|(shard, step)| match step {
            Step::Change(changes) => Input::ChangeMembers { shard, changes },
            Step::TransferLeadership(to, reason) => Input::TransferLeadership { shard, to, reason },
        }));
    }

    fn recover(&self, recovery: Recovery) {
        self.submit([Input::Recover(recovery)]);
    }

    fn erase(&self, files: Vec<FileName>) {
        self.submit(files.into_iter().map(|file| Input::Erase { file }));
    }

    fn remember(&self, peers: &[(NodeId, Vec<String>)]) {
        if let Some(shared) = self.shared.upgrade() {
            shared.local.remember(peers);
        }
    }
}
