//! A thread-safe handle that opens a node's lane, submits inputs to it and stops it.

use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::thread::JoinHandle;
use std::time::Duration;

use warren_cluster_core::ids::{Incarnation, Instant, NodeId, Now, ShardId};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::lane::{self, Lane, ShardStatus};
use warren_cluster_core::machine::Machine;
use warren_cluster_core::members::all_shards;
use warren_cluster_core::members::steps::is_settled;
use warren_cluster_core::rows::Propagated;

use crate::driver::disk::Files;
use crate::driver::options::Options;
use crate::driver::sink::Sink;
use crate::driver::status::{LeaderCounts, Status};
use crate::driver::submissions::Receipt;
use crate::driver::thread::Shared;
use crate::local::error::Error;
use crate::local::{self, LANES, Local};
use crate::tls::ClusterId;
use crate::util::clock::Clock;
use crate::util::fatal::vital_call;

/// The time limit for all shards to get a leader after recovery.
const START_SECONDS_MAX: u64 = 120;

/// A larger batch is logged immediately, while it is still in the CPU cache.
const DEFERRED_BYTES_MAX: usize = 32 << 10;

/// A running node, which is cheap to clone. Dropping the last handle stops the node like a kill,
/// without further writes. Use [`Handle::stop`] for a graceful shutdown.
pub struct Handle<M, T>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    owner: Arc<Owner<M, T>>,
}

/// Ends the threads when the last handle is dropped.
struct Owner<M, T>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    shared: Arc<Shared<M, T>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// Like [`start`], but for a node without peers. Returns when all its shards have a leader.
///
/// # Errors
/// See [`Error`].
pub fn open<M, T>(
    options: &Options,
    machine: impl Fn(ShardId) -> M,
    sink: Arc<dyn Sink<M, T>>,
) -> Result<Handle<M, T>, Error>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    let handle = start(options, machine, sink)?;
    handle.wait_for_leaders(Duration::from_secs(START_SECONDS_MAX))?;
    Ok(handle)
}

/// Opens and recovers the data directory, and starts the lane. An empty directory becomes the first
/// node of a cluster, unless [`crate::adopt`] was called before. `machine` creates the empty state
/// of a queue shard. `sink` receives all rows before this returns.
///
/// # Errors
/// See [`Error`]. A directory that is locked or belongs to another node is not changed.
pub fn start<M, T>(
    options: &Options,
    machine: impl Fn(ShardId) -> M,
    sink: Arc<dyn Sink<M, T>>,
) -> Result<Handle<M, T>, Error>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    let clock = Clock::start();
    let local = Local::open_after(options.age.starts, &options.dir, options.shards, LANES)?;
    let dir = local::log::dir(&options.dir);
    let io = |action| {
        let path = dir.clone();
        move |source| Error::Io {
            action,
            path,
            source,
        }
    };
    let opened = Files::open(&dir);
    let files = Arc::new(opened.map_err(io("open"))?);
    let lane_options = lane_options(options, &local)?;
    let lane = Lane::recover(lane_options, &mut &*files, machine);
    let lane = lane.map_err(|cause| Error::Recovery {
        dir: dir.clone(),
        cause: cause.to_string(),
    })?;
    let shared = Arc::new(Shared::new(lane, sink, clock, files, local));
    shared.start_disk().map_err(io("start disk threads of"))?;
    if let Some(replica) = shared.local.identity.replica {
        let shard = ShardId::DEFINITIONS;
        shared
            .inbox()
            .push_back(Input::AddReplica { shard, replica });
    }
    // The first step runs here, so that the sink has all rows before the caller has the handle.
    shared.step_in_place();
    let served = Arc::clone(&shared);
    let builder = std::thread::Builder::new().name("warren-lane".to_owned());
    let thread = builder.spawn(move || vital_call("the lane's thread", || served.serve()));
    let thread = thread.map_err(io("start the lane's thread of"))?;
    Ok(Handle {
        owner: Arc::new(Owner {
            shared,
            thread: Mutex::new(Some(thread)),
        }),
    })
}

fn lane_options(options: &Options, local: &Local) -> Result<lane::Options, Error> {
    let identity = local.identity;
    // The incarnation must increase, because a leader ignores one that is below the newest in its
    // term.
    let incarnation = Incarnation(local.incarnation);
    let is_first = identity.replica.is_none();
    Ok(lane::Options {
        initial_voters: is_first.then_some(identity.node).into_iter().collect(),
        log: identity.log,
        seed: local::random()?,
        segment_bytes: options.segment_bytes,
        recent_bytes: options.recent_bytes,
        transfer_bytes_per_second: options.transfer_bytes_per_second,
        read_cache_bytes: options.read_cache_bytes,
        pending_bytes_limit: options.pending_bytes_limit,
        confirms_before_sync: options.confirms_before_sync,
        age: options.age,
        ..lane::Options::new(identity.node, incarnation, identity.shards)
    })
}

impl<M, T> Handle<M, T>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    /// Submits inputs in order, and steps the lane on this thread if it is idle. Work that waits
    /// for the log or a peer anyway shares a later step. It never waits for a disk, and must not be
    /// called from [`Sink::outputs`]. Returns a receipt unless `inputs` is empty.
    pub fn submit(&self, inputs: &mut Vec<Input<M::Input, T>>) -> Option<Receipt> {
        if inputs.is_empty() {
            return None;
        }
        let can_wait = inputs.iter().all(|input| match input {
            Input::Propose { shard, batch, .. } => {
                !shard.is_unlogged() && batch.len() < DEFERRED_BYTES_MAX
            }
            Input::Transact { shard, .. } => !shard.is_unlogged(),
            // The shard's leader may be here, but a step for it would end the groups of all others.
            Input::Machine { shard, .. } => !shard.is_unlogged() && self.shared().peers.has_any(),
            _ => false,
        });
        let receipt = self.shared().inbox().extend(inputs.drain(..));
        match can_wait {
            true => self.shared().step_soon(),
            false => self.shared().step_in_place(),
        }
        Some(receipt)
    }

    /// Waits until the lane has handled the inputs of a receipt, for back-pressure. That does not
    /// include writing or replicating a batch.
    pub fn poll_handled(&self, receipt: &mut Receipt, cx: &Context<'_>) -> Poll<()> {
        self.shared().inbox().poll_handled(receipt, cx.waker())
    }

    /// The number of queued inputs, for back-pressure.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.shared().inbox().len()
    }

    /// Writes checkpoints, syncs and stops the lane. Returns false if that takes longer than
    /// `within`. The log is intact in any case, but the next start replays more of it.
    #[must_use]
    pub fn stop(&self, within: Duration) -> bool {
        self.submit(&mut vec![Input::Stop]);
        self.shared().wait(|progress| progress.stopped, within)
    }

    /// Ends the lane's threads immediately, like dropping the last handle. The lane touches no file
    /// of its log afterwards.
    pub fn end(&self) {
        self.owner.end();
    }

    /// Describes why a stopping lane has not stopped yet. It waits for the step in progress.
    #[must_use]
    pub fn unfinished(&self) -> String {
        self.shared().unfinished()
    }

    /// Waits until every shard with a replica on this node has a leader.
    ///
    /// # Errors
    /// [`Error::Stalled`] if that takes longer than `within`.
    pub fn wait_for_leaders(&self, within: Duration) -> Result<(), Error> {
        if self.shared().wait(|progress| progress.led, within) {
            return Ok(());
        }
        let seconds = within.as_secs();
        Err(Error::Stalled { seconds })
    }

    /// This node's view of a logged shard. It waits for the step in progress.
    #[must_use]
    pub fn shard_status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.shared().shards_status([shard]).pop()
    }

    /// Counts the shards that this node leads. It waits for the step in progress.
    #[must_use]
    pub fn leader_counts(&self) -> LeaderCounts {
        let shared = self.shared();
        let directory = shared.peers.directory.borrow().clone();
        let mut leads = LeaderCounts::default();
        for status in shared.shards_status(all_shards(shared.shards)) {
            let catch_up = status.health.catch_up.unwrap_or_default();
            leads.catch_up_bytes += catch_up.total_bytes - catch_up.done_bytes;
            if status.leader.is_none_or(|(_, node)| node != shared.node) {
                continue;
            }
            leads.shards += 1;
            let is_away = |node| node != shared.node && !self.has_link_to(node);
            let lagging = status
                .members
                .all()
                .filter(|it| status.health.lagging.contains(it) || is_away(it.node()));
            let lagging = lagging.count() as u32;
            leads.lagging += lagging;
            leads.blocked += u32::from(status.health.is_blocked);
            leads.replicas += status.members.all().count() as u32 - lagging;
            let row = directory.replicas.get(&status.shard);
            let settled = row.is_none_or(|row| is_settled(&row.value, &status));
            leads.unsettled += u32::from(!settled || lagging > 0);
            let row = row.filter(|_| directory.read_replicas.contains_key(&status.shard));
            for learner in row.iter().flat_map(|row| &row.value.learners) {
                let matched = status.matched.iter().find(|it| it.0 == *learner);
                let lag = status
                    .committed
                    .0
                    .saturating_sub(matched.map_or(0, |it| it.1.0));
                leads
                    .read_replica_lags
                    .push((status.shard, learner.node(), lag));
            }
        }
        leads
    }

    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        ClusterId(self.shared().local.identity.cluster)
    }

    /// Whether this node has bootstrapped its cluster.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.shared().local.identity.replica.is_none()
    }

    /// The node's identity, given at its first start.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.shared().node
    }

    /// Whether this node has a link or a relay to another node, which may have stopped anyway.
    #[must_use]
    pub fn has_link_to(&self, node: NodeId) -> bool {
        self.shared().peers.reachable.borrow().contains(&node)
    }

    /// Whether this node can reach a majority of the shard's voters.
    #[must_use]
    pub fn reaches_majority(&self, shard: ShardId) -> bool {
        let directory = self.shared().peers.directory.borrow().clone();
        directory.has_majority(shard, |node| node == self.node() || self.has_link_to(node))
    }

    /// The queue shards whose majority this node can reach, with their voters. The intended leader
    /// comes first.
    #[must_use]
    pub fn available_shards(&self) -> Vec<(ShardId, Vec<NodeId>)> {
        let directory = self.shared().peers.directory.borrow().clone();
        let is_reachable = |node| node == self.node() || self.has_link_to(node);
        let rows = directory.replicas.range(ShardId(1)..);
        let rows = rows.filter(|(shard, _)| directory.has_majority(**shard, is_reachable));
        rows.map(|(shard, row)| {
            (
                *shard,
                row.value.voters.iter().map(|it| it.node()).collect(),
            )
        })
        .collect()
    }

    /// Whether a node has been silent for longer than any lease, also through relays. It waits for
    /// the step in progress.
    #[must_use]
    pub fn is_unreachable(&self, node: NodeId) -> bool {
        self.shared().is_unreachable(node)
    }

    /// Whether this node and another one have each other's rows, except for changes in flight. It
    /// waits for the step in progress.
    #[must_use]
    pub fn has_exchanged_rows_with(&self, node: NodeId) -> bool {
        self.shared().has_exchanged_rows_with(node)
    }

    /// The incarnation that a connected node has reported. It waits for the step in progress.
    #[must_use]
    pub fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        self.shared().incarnation_of(node)
    }

    /// Until when the definitions that the sink has received may be used for routing (rule 10), on
    /// the clock of [`Self::awake`].
    #[must_use]
    pub fn definitions_valid_until(&self) -> Instant {
        self.shared().definitions_valid_until()
    }

    /// For how many milliseconds the disk had been busy with one write at the lane's last step.
    #[must_use]
    pub fn disk_wait_millis(&self) -> u64 {
        self.shared()
            .disk_wait_millis
            .load(std::sync::atomic::Ordering::Relaxed)
    }

    /// The changes that every routing node is known to have.
    #[must_use]
    pub fn propagated(&self) -> Propagated {
        self.shared().propagated()
    }

    /// If the lane has not stepped for so long that other nodes may have declared this node down,
    /// returns since when. The value does not change until the next step.
    #[must_use]
    pub fn paused_since(&self) -> Option<Instant> {
        self.shared().paused_since()
    }

    /// Whether this node has lost contact with the leader of the definitions, and must not route.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.shared().is_behind()
    }

    /// For how long [`Self::is_behind`] has been true.
    #[must_use]
    pub fn behind_millis(&self) -> u64 {
        self.shared().behind_millis()
    }

    /// The offset of this node's wall clock from the cluster's median in milliseconds, if it is too
    /// large for a leader (rule 12).
    #[must_use]
    pub fn clock_skew_millis(&self) -> Option<i64> {
        self.shared().clock_skew_millis()
    }

    /// The incarnation of this process, which exceeds that of every earlier start.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.shared().local.incarnation
    }

    /// Allocates a new incarnation, which later starts will exceed. It waits for the disk.
    ///
    /// # Errors
    /// If the incarnation cannot be stored.
    pub fn next_incarnation(&self) -> Result<u64, Error> {
        self.shared().local.next_incarnation()
    }

    /// The number of logged queue shards, whose ids start at 1.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.shared().shards
    }

    /// Both clocks as the lane sees them.
    #[must_use]
    pub fn now(&self) -> Now {
        self.shared().clock.now()
    }

    /// The clock that stops during system suspend, like the runtime's timers. Use it to decide
    /// whether a client is late.
    #[must_use]
    pub fn awake(&self) -> Instant {
        self.shared().clock.awake()
    }

    /// The free bytes on the log's file system, which may differ from that of the data directory.
    /// It waits for that file system.
    ///
    /// # Errors
    /// If the file system does not report its free space.
    pub fn free_log_bytes(&self) -> std::io::Result<u64> {
        self.shared().free_log_bytes()
    }

    /// Calls `inspector` with the lane between two steps. It blocks the lane, so it must take only
    /// microseconds.
    pub fn inspect<R>(&self, inspector: impl FnOnce(&Lane<M, T>) -> R) -> R {
        self.shared().inspect(inspector)
    }

    #[must_use]
    pub fn status(&self) -> Status {
        self.shared().status()
    }

    pub(crate) fn shared(&self) -> &Arc<Shared<M, T>> {
        &self.owner.shared
    }
}

impl<M, T> Clone for Handle<M, T>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    fn clone(&self) -> Self {
        Self {
            owner: Arc::clone(&self.owner),
        }
    }
}

impl<M, T> Owner<M, T>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    fn end(&self) {
        self.shared.quit();
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(thread) = thread.take()
            && thread.thread().id() != std::thread::current().id()
        {
            // A panic of the thread has already been reported.
            let _ = thread.join();
        }
        self.shared.end_disk();
    }
}

impl<M, T> Drop for Owner<M, T>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    /// A leader ignores an incarnation that is below the newest in its term. A node that restarted
    /// with such an incarnation would be ignored until the next term.
    #[test]
    fn every_start_has_a_larger_incarnation() {
        let dir = TempDir::new("life");
        let options = Options::new(dir.path().to_owned(), "one".to_owned());
        let incarnations = [(); 8].map(|()| {
            let local = Local::open(&options.dir, options.shards, LANES).expect("opens");
            lane_options(&options, &local).expect("options").incarnation
        });
        assert!(incarnations.is_sorted_by(|a, b| a < b), "{incarnations:?}");
    }
}
