//! A thread-safe handle that opens a node's lane, submits inputs to it and stops it.

use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use warren_cluster_core::ids::{Incarnation, Instant, NodeId, Now, ShardId};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::lane::{self, Lane, ShardStatus};
use warren_cluster_core::latencies::Latencies;
use warren_cluster_core::machine::Machine;
use warren_cluster_core::members::all_shards;
use warren_cluster_core::members::steps::is_settled;

use crate::clock::Clock;
use crate::disk::Files;
use crate::error::Error;
use crate::fatal::vital_call;
use crate::local::{self, LANES, Local};
use crate::options::Options;
use crate::sink::Sink;
use crate::thread::Shared;
use crate::tls::ClusterId;

/// How long shards may take to lead after recovery.
const START_SECONDS_MAX: u64 = 120;

/// Figures of a lane, as of its last step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// Bytes of the log's files.
    pub log_bytes: u64,
    /// Of these, bytes of messages that queues still have.
    pub live_bytes: u64,
    /// Bytes written to the log since the start.
    pub written_bytes: u64,
    /// From an entry's append to its commit, in the shards that this node leads.
    pub commit_latencies: Latencies,
    /// Of each write of the log with its sync.
    pub sync_latencies: Latencies,
    /// Files of the log.
    pub segments: u32,
    /// Message bodies in memory, in bytes of their backing buffers.
    pub recent_bytes: u64,
    /// Bodies of unlogged shards, in bytes of their backing buffers.
    pub memory_bytes: u64,
    /// `fdatasync` calls that answered since the start.
    pub syncs: u64,
    /// Microseconds that the sync now in flight has taken; 0 when there is none.
    pub sync_micros: u64,
    /// Microseconds of the longest turn of late: nobody else is served meanwhile.
    pub turn_micros: u64,
    /// Microseconds for which the lane's lock was held since the start.
    pub locked_micros: u64,
    pub disk: lane::DiskStatus,
}

/// A larger batch is logged immediately, while it is still in the CPU cache.
const DEFERRED_BYTES_MAX: usize = 32 << 10;

/// How many shards a node leads.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LeaderCounts {
    pub shards: u32,
    /// Their replicas that are connected and caught up.
    pub replicas: u32,
    /// Those that do not have all the replicas which they are to have, or still have others.
    pub unsettled: u32,
    /// Their other replicas.
    pub lagging: u32,
    /// Shards whose publishes wait for disk space.
    pub blocked: u32,
    /// Bytes that this node's own replicas are known to lack.
    pub catch_up_bytes: u64,
    /// The committed entries that each read replica of the led shards lacks.
    pub read_replica_lags: Vec<(ShardId, NodeId, u64)>,
}

/// A running node. Cheap to clone; the node stops when the last handle is gone, without writing
/// anything more (as after a kill). Use [`Handle::stop`] for a clean end.
pub struct Handle<M, T>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    owner: Arc<Owner<M, T>>,
}

/// Ends the threads when the last handle goes.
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

/// [`start`] of a node that has no peers: returns when every shard of it leads.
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
    handle.wait_led(Duration::from_secs(START_SECONDS_MAX))?;
    Ok(handle)
}

/// Opens the data folder, recovers what it holds and starts the lane. A blank folder becomes the
/// first node of a cluster ([`crate::adopt`] makes it another one's before). `machine` makes the
/// empty machine of a queue shard; `sink` gets the first outputs (all rows) before this returns.
///
/// # Errors
/// See [`Error`]. Nothing is changed on disk when the folder is locked or foreign.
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
    let local = Local::open(&options.folder, options.shards, LANES)?;
    let folder = local::log::folder(&options.folder);
    let io = |action| {
        let path = folder.clone();
        move |source| Error::Io {
            action,
            path,
            source,
        }
    };
    let opened = Files::open(&folder);
    let files = Arc::new(opened.map_err(io("open"))?);
    let lane_options = lane_options(options, &local)?;
    let lane = Lane::recover(lane_options, &mut &*files, machine);
    let lane = lane.map_err(|cause| Error::Recovery {
        folder: folder.clone(),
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
    // Here, so that the sink has all rows before anybody has the handle.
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
    // Not drawn: a leader ignores an incarnation smaller than the newest that it heard of in its
    // term.
    let incarnation = Incarnation(local.incarnation);
    let is_first = identity.replica.is_none();
    Ok(lane::Options {
        founders: is_first.then_some(identity.node).into_iter().collect(),
        log: identity.log,
        seed: local::random()?,
        segment_bytes: options.segment_bytes,
        recent_bytes: options.recent_bytes,
        transfer_bytes_per_second: options.transfer_bytes_per_second,
        read_cache_bytes: options.read_cache_bytes,
        unpaid_bytes_limit: options.unpaid_bytes_limit,
        sync_is_left_to_the_os: options.sync_is_left_to_the_os,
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
    /// Hands inputs over, in order, and steps the lane in this thread when it is idle. Small
    /// batches for the log share a later step. Never waits for a disk. Must not be called from
    /// [`Sink::outputs`].
    pub fn submit(&self, inputs: &mut Vec<Input<M::Input, T>>) {
        if inputs.is_empty() {
            return;
        }
        let can_wait = inputs.iter().all(|input| match input {
            Input::Propose { shard, batch, .. } => {
                !shard.is_unlogged() && batch.len() < DEFERRED_BYTES_MAX
            }
            _ => false,
        });
        self.shared().inbox().extend(inputs.drain(..));
        match can_wait {
            true => self.shared().step_soon(),
            false => self.shared().step_in_place(),
        }
    }

    /// How many inputs wait for their turn: what back-pressure looks at.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.shared().inbox().len()
    }

    /// Writes checkpoints, syncs and ends the lane; false when that took longer than `within`
    /// (the log is whole in any case, the next start just replays more of it).
    #[must_use]
    pub fn stop(&self, within: Duration) -> bool {
        self.submit(&mut vec![Input::Stop]);
        self.shared().wait(|progress| progress.stopped, within)
    }

    /// Ends the lane's threads, whatever waits, as the drop of the last handle does: it touches no
    /// file of its log afterwards.
    pub fn end(&self) {
        self.owner.end();
    }

    /// What keeps a lane that is to stop; waits for the turn in progress, if there is one.
    #[must_use]
    pub fn unfinished(&self) -> String {
        self.shared().unfinished()
    }

    /// Waits until every shard that this node has a replica of has a leader, itself or another.
    ///
    /// # Errors
    /// [`Error::Stalled`] when that takes longer than `within`.
    pub fn wait_led(&self, within: Duration) -> Result<(), Error> {
        if self.shared().wait(|progress| progress.led, within) {
            return Ok(());
        }
        let seconds = within.as_secs();
        Err(Error::Stalled { seconds })
    }

    /// What this node knows of a logged shard; waits for the turn in progress, if there is one.
    #[must_use]
    pub fn shard_status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.shared().shards_status([shard]).pop()
    }

    /// What this node leads; waits for the turn in progress, if there is one.
    #[must_use]
    pub fn leads(&self) -> LeaderCounts {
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
            let is_away = |node| node != shared.node && !self.has_way_to(node);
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

    /// The cluster that the node is of.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        ClusterId(self.shared().local.identity.cluster)
    }

    /// Whether the node made its cluster.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.shared().local.identity.replica.is_none()
    }

    /// The node's identity, given at its first start.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.shared().node
    }

    /// Whether there is a way to another node; it may have stopped all the same.
    #[must_use]
    pub fn has_way_to(&self, node: NodeId) -> bool {
        self.shared().peers.reachable.borrow().contains(&node)
    }

    /// The queue shards whose majority this node can reach, with their voters. The intended leader
    /// comes first.
    #[must_use]
    pub fn available_shards(&self) -> Vec<(ShardId, Vec<NodeId>)> {
        let directory = self.shared().peers.directory.borrow().clone();
        let is_reachable = |node| node == self.node() || self.has_way_to(node);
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

    /// Whether there has been no word of a node, of its own or around others, for longer than any
    /// lease lasts. Waits for the turn in progress, if there is one.
    #[must_use]
    pub fn is_gone(&self, node: NodeId) -> bool {
        self.shared().is_gone(node)
    }

    /// Whether this node and another one have all of each other's rows, but for what is on its way.
    /// Waits for the turn in progress, if there is one.
    #[must_use]
    pub fn is_in_step_with(&self, node: NodeId) -> bool {
        self.shared().is_in_step_with(node)
    }

    /// The incarnation that another node is in by its own word, while there is a way to it. Waits
    /// for the turn in progress, if there is one.
    #[must_use]
    pub fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        self.shared().incarnation_of(node)
    }

    /// Until when messages may be routed by the definitions that the sink was told of (rule 10), by
    /// the clock of [`Self::awake`].
    #[must_use]
    pub fn definitions_valid_until(&self) -> Instant {
        self.shared().definitions_valid_until()
    }

    /// The lane has had no turn for so long that other nodes may have ruled this one out, since
    /// this moment: the same until its next turn.
    #[must_use]
    pub fn overdue_since(&self) -> Option<Instant> {
        self.shared().overdue_since()
    }

    /// Whether this node does not hear from the leader of the definitions: nothing may be routed.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.shared().is_behind()
    }

    /// By how many milliseconds this node's clock on the wall is ahead of the median of its
    /// cluster's, if that is too many for it to lead (rule 12).
    #[must_use]
    pub fn clock_off_millis(&self) -> Option<i64> {
        self.shared().clock_off_millis()
    }

    /// The incarnation of this process: larger than that of every earlier start.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.shared().local.incarnation
    }

    /// An incarnation later than all before, which the next start's will be later than. Waits for a
    /// disk.
    ///
    /// # Errors
    /// When the local store cannot keep it.
    pub fn next_incarnation(&self) -> Result<u64, Error> {
        self.shared().local.next_incarnation()
    }

    /// How many queue shards there are: 1..=`shards` are logged.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.shared().shards
    }

    /// Both clocks as the lane sees them.
    #[must_use]
    pub fn now(&self) -> Now {
        self.shared().clock.now()
    }

    /// The clock that stands still while the machine sleeps, as the runtime's timers do: what
    /// clients are late with is told by it.
    #[must_use]
    pub fn awake(&self) -> Instant {
        self.shared().clock.awake()
    }

    /// Bytes that the file system of the log, which may have one of its own, has left for this
    /// process. Waits for that file system.
    ///
    /// # Errors
    /// When it does not say.
    pub fn free_log_bytes(&self) -> std::io::Result<u64> {
        self.shared().free_log_bytes()
    }

    /// Shows the lane between two turns. Nobody is served meanwhile: `look` takes microseconds.
    pub fn look<R>(&self, look: impl FnOnce(&Lane<M, T>) -> R) -> R {
        self.shared().look(look)
    }

    /// Figures for metrics.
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
            // When it has panicked, that was reported.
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
    use crate::testing::Folder;

    /// A leader ignores an incarnation smaller than the newest that it heard of in its term, so a
    /// node that restarts with one would be deaf until the next term.
    #[test]
    fn every_start_lives_a_larger_life() {
        let folder = Folder::new("life");
        let options = Options::new(folder.path().to_owned(), "one".to_owned());
        let incarnations = [(); 8].map(|()| {
            let local = Local::open(&options.folder, options.shards, LANES).expect("opens");
            lane_options(&options, &local).expect("options").incarnation
        });
        assert!(incarnations.is_sorted_by(|a, b| a < b), "{incarnations:?}");
    }
}
