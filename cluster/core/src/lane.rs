//! The lane, which runs a node's replicas and their shared log in bounded steps.
//!
//! A lane holds the definitions (shard 0), the queue shards and the node's two unlogged shards.
//! Start with [`Lane`] and [`Lane::step`]. Each submodule has one component, or one job that spans
//! several components.
//!
//! Invariants:
//! - A step takes a bounded number and size of inputs, and leaves the rest queued.
//! - Each ticket gets exactly one response while the lane is running.
//! - An idle lane has no deadline.

/// Evaluates an expression on a shard's replica, whether that holds rows or queues. The result is
/// `None` for an unknown shard.
macro_rules! with_replica {
    ($lane:expr, $shard:expr, $replica:ident => $call:expr) => {
        if let Some(at) = rows_at($shard) {
            let $replica = &mut $lane.rows[at];
            Some($call)
        } else if let Some(at) = queue_at($shard, &$lane.options) {
            let $replica = &mut $lane.queues[at];
            Some($call)
        } else {
            None
        }
    };
}

mod admission;
mod background;
mod clock;
mod commits;
mod connections;
mod definitions;
mod dirty_shards;
mod heartbeats;
mod inputs;
mod leadership;
mod leases;
mod lifecycle;
mod options;
mod peers;
mod rebuild;
mod receive;
mod recovery;
mod remote_batches;
mod remote_queues;
mod run;
mod shards;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod ticks;
mod waits;

pub use crate::ids::founding;
use crate::ids::{Instant, NodeId, Now, ShardId};
use crate::inbox::{Inbox, Outputs};
pub use crate::limits::Limits;
pub use crate::log::WriteTimes;
use crate::log::disk::{DiskError, Op};
use crate::machine::{Machine, Malformed};
pub use crate::replica::Head;
use crate::replica::Replica;
pub use crate::status::{CatchUp, DiskStatus, Failures, PeerStatus, ShardHealth, ShardStatus};
pub use admission::DiskAlarm;
pub use clock::WALL_CLOCK_GAIN_MILLIS;
pub use options::Options;
pub use status::{LaneMemory, LaneMetrics, UsedNumbers};
pub use waits::{Wait, WaitCause};

use admission::Admission;
use admission::disks::Disks;
use admission::held_publishes::HeldPublishes;
use admission::large_entries::LargeEntryQueue;
use admission::stalled_batches::StalledBatches;
use clock::WallClock;
use commits::CommitTracker;
use definitions::Definitions;
use definitions::fetch_local_rows::RowFetches;
use definitions::lease::DefinitionsLease;
use definitions::reconcile::Reconciler;
use definitions::row_catch_up::RowCatchUp;
use definitions::row_sync::RowSync;
use heartbeats::Heartbeats;
use leadership::Leadership;
use leases::LeaseRenewals;
use lifecycle::Lifecycle;
use peers::Peers;
use rebuild::Rebuild;
use rebuild::install::Installs;
use rebuild::remove_replica::ReplicaRemovals;
use rebuild::repair::Repairs;
use rebuild::transfer::Transfers;
use remote_queues::RemoteQueues;
use shards::Shards;
use waits::Waits;

/// The position in `Lane::rows` of the replicated definitions, which are shard 0.
const DEFINITIONS: usize = 0;
/// The position in `Lane::rows` of this node's unlogged rows.
const LOCAL_ROWS: usize = 1;

/// A failure that a lane cannot survive. The process must exit.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("shard {shard}: {cause}")]
    Malformed { shard: ShardId, cause: Malformed },
    #[error("cannot restore the Raft state of shard {shard} from its log: {cause}")]
    Consensus {
        shard: ShardId,
        cause: crate::consensus::Error,
    },
    #[error("shard {shard}: {cause}")]
    Conflict {
        shard: ShardId,
        cause: crate::consensus::Conflict,
    },
    #[error("log: {0}")]
    Log(#[from] crate::log::Error),
    #[error("disk: {0}")]
    Disk(#[from] DiskError),
}

/// All replicas of one node, and the log that they share.
///
/// `M` is the state machine of the queue shards. `T` is a *ticket*: an opaque value that the caller
/// attaches to a batch or transaction, and gets back with the result.
///
/// # Methods and their calling order
///
/// A lane performs no I/O and reads no clock. A *driver*, which is the server or the simulator,
/// uses four kinds of methods:
///
/// 1. [`Self::recover`] builds the lane from the disk, once.
/// 2. [`Self::note_suspend`] and [`Self::set_write_times`] pass on measurements before a step.
/// 3. [`Self::step`] does all the work. Afterwards the driver submits the disk operations, handles
///    the [`Outputs`], and sends the mail last. It steps again if `step` returned true, if an input
///    has arrived, or at the [`Self::deadline`]. The lane ends when it has responded to
///    [`Input::Stop`] with [`Outputs::stopped`].
/// 4. Methods that take `&self`, such as [`Self::status`], report the state between steps.
///
/// # How a publish is confirmed
///
/// 1. `Lane::propose` checks the disk space, and adds the batch to this node's [`Origin`] for the
///    shard. The origin numbers the batch, and keeps it until its outcome is known.
/// 2. `Replica::propose_or_forward` proposes the batch to Raft, or forwards it to the leader's
///    node.
/// 3. `run::process_ready` appends the entry to the log and sends it to the followers. The step
///    ends with a disk write for the entries of all shards.
/// 4. The write's completion is an input of a later step. `Lane::handle_log_events` reports it to
///    Raft, which commits the entry once a majority has synced it.
/// 5. `Replica::apply` applies the entry and records its outcome (rule 2). The leader sends the
///    outcome to the publisher's node, whose lane returns the ticket in [`Outputs::outcomes`].
///    `broker/core/src/node/mod.rs` describes how that becomes a `basic.ack`. A follower with a
///    commit offer returns the ticket when it applies the entry itself (rule 24).
///
/// # How a new leader takes over
///
/// 1. The followers' ticks (`Lane::tick`) reach the election timeout, and Raft elects a leader.
/// 2. The leader applies the first entry of its term, and therefore all earlier entries.
///    `Replica::lead` then starts the leader's side of the state machine. The lane reports the term
///    in [`Outputs::roles`] and announces it to all nodes.
/// 3. The driver compares the shard's queues with the definitions, and sends [`Input::Reconciled`].
///    Until then, this node's batches wait in its origin, and other nodes' batches wait in
///    `StalledBatches`.
/// 4. Each node resends its batches that have no outcome (`Replica::track_leader`). A batch that is
///    already in the log gets its recorded outcome, so it is not stored twice.
/// 5. Each node sends its claim (`Replica::send_inputs`). Deliveries resume when every node that
///    has used the shard has done so or is declared down (rule 7).
///
/// [`Input::Stop`]: crate::inbox::Input::Stop
/// [`Input::Reconciled`]: crate::inbox::Input::Reconciled
/// [`Origin`]: crate::origin::Origin
pub struct Lane<M: Machine, T> {
    shards: Shards<M, T>,
    remote_queues: RemoteQueues<M, T>,
    commits: CommitTracker,
    lifecycle: Lifecycle,
    heartbeats: Heartbeats,

    // Other nodes: their connections, clocks and disks.
    peers: Peers,
    clock: WallClock,
    lease_renewals: LeaseRenewals,
    disks: Disks,
    leadership: Leadership,

    // Keeping the definitions current (rule 10).
    row_sync: RowSync<T>,
    row_fetches: RowFetches<T>,
    row_catch_up: RowCatchUp,
    definitions_lease: DefinitionsLease,
    reconciler: Reconciler,

    // Batches that cannot enter a log yet.
    held_publishes: HeldPublishes<T>,
    stalled: StalledBatches,
    large_entries: LargeEntryQueue,
    waits: Waits,
    /// During a memory alarm, the smallest size that the unlogged bodies have had at an admission.
    alarm_floor_bytes: Option<u64>,

    // Rebuilding, repairing and removing replicas.
    transfers: Transfers,
    installs: Installs<M>,
    repairs: Repairs,
    removals: ReplicaRemovals,
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Does a bounded amount of work. It removes the inputs that it handles from `inputs`, and
    /// appends disk operations to `ops`. Returns true if another step should follow immediately,
    /// even without new inputs.
    ///
    /// # Errors
    /// Fails if the log has failed or an entry cannot be decoded. The caller must then discard the
    /// `outputs` of this step and stop.
    pub fn step(
        &mut self,
        now: Now,
        inputs: &mut Inbox<M::Input, T>,
        outputs: &mut Outputs<M::Effect, T>,
        ops: &mut Vec<Op>,
    ) -> Result<bool, Error> {
        // Time comes first, so that no input is handled under a lease that has expired (rule 8).
        let now = self.advance_time(now, outputs);
        // Inputs mark their shards as dirty. Each shard then runs once for all its inputs.
        self.accept_work(now, inputs, outputs)?;
        self.run_shards(now, outputs)?;
        // Checkpoints and transfers read the state that the shards have just applied.
        let has_background_work = self.run_maintenance(now, outputs);
        // The phases above append to the log, so that one write and one sync cover all of them.
        self.submit_writes(now, ops)?;
        // Any phase can queue messages. Sending them last combines them into few envelopes.
        self.send_messages(now, outputs);
        Ok(has_background_work
            || self.shards.store.log.wants_work()
            || self.installs.is_staging()
            || !self.shards.dirty.is_empty()
            || self.repairs.has_work(&self.shards.store.log))
    }

    /// Phase 1: reads the clocks and runs the timers. Returns the time that the step uses, which is
    /// corrected if this node's wall clock is wrong (rule 12).
    fn advance_time(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) -> Now {
        let now = self.read_clock(now);
        self.peers.advance(now.mono);
        self.invalidate_leases_after_pause(now.mono);
        if self.paused_after() <= now.mono {
            self.shards.store.log.process_resumed(now.mono);
        }
        self.shards.store.definitions_version = self.shards.rows[DEFINITIONS].machine().version();
        if self.lifecycle.take_first_step() {
            self.shards.emit_initial_rows(outputs);
        }
        self.tick(now, outputs);
        self.heartbeats.send_heartbeats(&mut self.shards, now);
        now
    }

    /// Phase 2: handles new inputs, and retries the batches of other nodes that had to wait.
    fn accept_work(
        &mut self,
        now: Now,
        inputs: &mut Inbox<M::Input, T>,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> Result<(), Error> {
        if self.shards.store.log.space_for_publishes().is_none() {
            // The estimate is updated in every step, because dead letters could use up the reserve
            // between two measurements of the disk.
            self.shards.estimate_checkpoints();
        }
        self.handle_inputs(now, inputs, outputs)?;
        // This follows the inputs, because a link is not silent if its packets wait in the inbox.
        self.review_routes(now.mono);
        // A peer's clock reading among the inputs can reveal a pause that local clocks missed.
        self.invalidate_leases_after_pause(now.mono);
        outputs.deliveries_requeued |=
            self.lease_renewals.take_invalidation() && !self.peers.is_empty();
        Admission::of(self).review_disks_if_changed(now.mono);
        self.retry_stalled_batches(now, outputs);
        Ok(())
    }

    /// Phase 3: proposes, appends and applies in the dirty shards, and reports new leaderships.
    fn run_shards(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) -> Result<(), Error> {
        self.shards.dirty.insert_due(now.mono);
        self.run_dirty_shards(now, outputs)?;
        Admission::of(self).release_held_publishes(now, outputs);
        self.announce_leaderships(now.mono, outputs);
        self.reconciler
            .resume_reconciling(&mut self.shards, outputs);
        Ok(())
    }

    /// Phase 4: continues long-running jobs. Returns true if background work remains.
    fn run_maintenance(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) -> bool {
        Rebuild::of(self).send_transfers(now.mono);
        Rebuild::of(self).continue_installs(now, outputs);
        Rebuild::of(self).continue_replica_removals();
        Rebuild::of(self).continue_repairs(now.mono, outputs);
        // The log writes one checkpoint at a time, so routine checkpoints come after those above.
        self.run_background_work(now, outputs)
    }

    /// Phase 5: hands the log's writes to the disk, and selects the large batches that the next
    /// step may propose.
    fn submit_writes(&mut self, now: Now, ops: &mut Vec<Op>) -> Result<(), Error> {
        self.shards.defer_syncs_if_alone();
        self.shards.store.log.submit(now.mono, ops);
        self.handle_log_events(now)?;
        Admission::of(self).review_disks_if_changed(now.mono);
        Admission::of(self).release_next_large_entry(now.mono);
        if !self.shards.store.chunks.is_idle() {
            Admission::of(self).grant_chunks(now.mono);
        }
        Ok(())
    }

    /// Phase 6: reports this step's definitions to other nodes, and emits the queued messages.
    fn send_messages(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) {
        // The lease comes first, because it determines the nodes that a response waits for.
        self.definitions_lease.end_step(
            &self.shards.rows[DEFINITIONS],
            self.shards.options.node,
            now.mono,
            &mut self.shards.store.mail,
        );
        Definitions::of(self).sync_rows(now, outputs);
        let round = self.heartbeats.take_round();
        let first = outputs.mail.len();
        self.shards
            .store
            .mail
            .release(|node| self.peers.data_credit(node));
        self.shards.store.mail.take(round, &mut outputs.mail);
        self.peers.dispatch(round, &mut outputs.mail, first);
        if let Some(relays) = self.peers.take_relays() {
            outputs.relays = Some(relays);
        }
    }

    /// The time at which the lane needs a step even if no input arrives.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let deadlines = [
            self.shards.dirty.deadline(),
            self.shards.store.log.deadline(),
            self.shards.ticker.deadline(),
            self.shards
                .ticker
                .is_running()
                .then(|| self.heartbeats.deadline()),
            self.transfers.deadline(),
            self.installs.install_deadline(&self.shards),
            self.row_sync.deadline(),
            self.row_fetches.deadline(),
            self.repairs.deadline(),
            self.large_entries.deadline(),
            self.shards.store.chunks.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }
}

/// The node that leads a queue shard, as far as this node knows. This is not a method, so that a
/// caller can borrow the lane's other fields mutably.
fn leader_of<M: Machine, T: Copy>(
    shard: ShardId,
    queues: &[Replica<M, T>],
    options: &Options,
) -> Option<NodeId> {
    let (_, node) = queues[queue_at(shard, options)?].leader()?;
    Some(node)
}

/// The position of a shard in `Lane::rows`, if it holds rows.
fn rows_at(shard: ShardId) -> Option<usize> {
    match shard {
        ShardId::DEFINITIONS => Some(DEFINITIONS),
        ShardId::LOCAL_DEFINITIONS => Some(LOCAL_ROWS),
        _ => None,
    }
}

/// The position of a shard in `Lane::queues`, if it holds logged queues or this node's unlogged
/// queues.
fn queue_at(shard: ShardId, options: &Options) -> Option<usize> {
    if let Some(node) = shard.host() {
        return (node == options.node).then_some(0);
    }
    let logged = (1..=options.shards).contains(&shard.0);
    logged.then_some(shard.0 as usize)
}
