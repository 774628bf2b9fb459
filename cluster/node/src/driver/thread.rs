//! Steps a lane: on the submitting thread if the lane is idle, and otherwise on its own thread.
//!
//! Invariants:
//! - The lane is stepped only under its lock, and the sink receives outputs in that order.
//! - A thread that releases the lock checks the inbox again, so no input is missed.
//! - Threads and tasks are woken after the lock is released. A wake-up is a system call, and the
//!   woken thread often takes the core of the thread that holds the lock.
//! - A submitting thread runs a bounded number of steps, however many inputs other threads add.
//! - The lane's thread sleeps until the next deadline, or until it is woken for a backlog of
//!   inputs. An idle lane causes no wake-ups.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, TryLockError};
use std::task::Waker;
use std::thread::Thread;
use std::time::Duration;

use warren_cluster_core::ids::{Incarnation, Instant, NodeId, Now, ShardId};
use warren_cluster_core::inbox::{Inbox, Input, Outputs};
use warren_cluster_core::lane::{Lane, ShardStatus, WALL_CLOCK_GAIN_MILLIS};
use warren_cluster_core::log::disk::{Completion, Op};
use warren_cluster_core::machine::Machine;
use warren_cluster_core::peer_message::TrafficClass;
use warren_cluster_core::rows::{Propagated, Version};

use crate::driver::deferred_step::DeferredStep;
use crate::driver::disk::{Disk, Files};
use crate::driver::free_space::FreeSpaceMonitor;
use crate::driver::peers::Peers;
use crate::driver::sink::Sink;
use crate::driver::status::Status;
use crate::driver::step_times::StepTimes;
use crate::driver::submissions::{Submissions, begin_step};
use crate::local::Local;
use crate::util::clock::{Clock, SuspendDetector, wall_ahead};
use crate::util::fatal::fail;

/// The number of steps that a submitting thread runs before the lane's own thread takes over.
const STEPS_IN_PLACE: u32 = 4;
/// If a step takes longer than this and leaves work, the lane's own thread continues. The other
/// threads are needed for sockets and the disk.
const LONG_STEP_MICROS: u64 = 1_000;
/// The time that a waiting thread gets to take the lock of the lane.
const OBSERVER_PAUSE: Duration = Duration::from_micros(50);
/// The interval between measurements of the free disk space, while the lane is active.
const FREE_DISK_EVERY_MILLIS: u64 = 1000;

/// Everything that a node's threads share.
pub(crate) struct Shared<M: Machine, T> {
    inbox: Mutex<Submissions<Input<M::Input, T>>>,
    pub(crate) sink: Arc<dyn Sink<M, T>>,
    pub(crate) clock: Clock,
    pub(crate) node: NodeId,
    pub(crate) shards: u32,
    driver: Mutex<Driver<M, T>>,
    deferred: DeferredStep,
    files: Arc<Files>,
    /// The lane's own thread.
    thread: OnceLock<Thread>,
    /// When the lane's own thread will wake up, in microseconds of the clock.
    sleeps_until: AtomicU64,
    /// The number of threads that wait to inspect the lane.
    observers: AtomicU64,
    quit: AtomicBool,
    /// A step was long and left work, so the lane's own thread continues ([`LONG_STEP_MICROS`]).
    is_loaded: AtomicBool,
    /// [`Lane::definitions_valid_until`] in microseconds. It is updated after the sink has received
    /// the definitions.
    definitions_valid_until: AtomicU64,
    /// When the lease was last known to be valid, in microseconds. A revoked lease has no end time.
    definitions_valid_at: AtomicU64,
    /// [`Lane::disk_wait_millis`] at the last step.
    pub(crate) disk_wait_millis: AtomicU64,
    /// The fields of [`Lane::propagated`].
    propagated: [AtomicU64; 2],
    /// The offset of the wall clock from the monotonic clock at the lane's last step
    /// ([`wall_ahead`]).
    wall_ahead: AtomicI64,
    /// The time in microseconds after which the process counts as paused if no step has run
    /// ([`Lane::paused_after`]).
    paused_after: AtomicU64,
    /// The skew of this node's clock in milliseconds, or 0 if it is tolerable
    /// ([`Lane::clock_skew_millis`]).
    clock_off: AtomicI64,
    progress: Mutex<Progress>,
    progressed: Condvar,
    pub(crate) peers: Peers,
    /// Holds the data directory's lock.
    pub(crate) local: Local,
}

/// A lane with its buffers and its disk, which the lane's lock protects.
struct Driver<M: Machine, T> {
    lane: Lane<M, T>,
    inputs: Inbox<M::Input, T>,
    outputs: Outputs<M::Effect, T>,
    ops: Vec<Op>,
    disk: Option<Disk>,
    space: Option<FreeSpaceMonitor>,
    free_disk_at: Instant,
    suspends: SuspendDetector,
    steps: StepTimes,
    /// Every shard has had a leader at some time.
    led: bool,
    /// The last step has left work, so another one must follow even without new inputs.
    has_more: bool,
}

impl<M: Machine, T: Copy> Driver<M, T> {
    /// Gives the lane the disk's write times and free space.
    fn poll_disk(&mut self, now: Instant) {
        if let Some(disk) = &self.disk {
            self.lane.set_write_times(disk.gauges.write_times(now));
        }
        if let Some(space) = &self.space {
            if let Some(bytes) = space.take() {
                self.inputs.push_back(Input::FreeDisk { bytes });
            }
            if now >= self.free_disk_at {
                self.free_disk_at = now.plus_millis(FREE_DISK_EVERY_MILLIS);
                space.request();
            }
        }
    }
}

/// The result of a step, and the work that remains for after the lock is released.
struct Stepped {
    /// Another step is needed immediately.
    has_more: bool,
    /// The step was long and left work ([`LONG_STEP_MICROS`]).
    is_loaded: bool,
    deadline: Option<Instant>,
    /// The number of submitted inputs that the lane has handled since the start.
    handled: u64,
    /// The disk threads that have new operations.
    disk_threads: [Option<Thread>; 3],
}

/// The milestones of a lane that a caller can wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Progress {
    /// Every shard with a replica here has had a leader.
    pub(crate) led: bool,
    /// The lane has stopped, and all its state is on disk.
    pub(crate) stopped: bool,
}

impl<M, T> Shared<M, T>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    pub(crate) fn new(
        lane: Lane<M, T>,
        sink: Arc<dyn Sink<M, T>>,
        clock: Clock,
        files: Arc<Files>,
        local: Local,
    ) -> Self {
        Self {
            inbox: Mutex::new(Submissions::new()),
            sink,
            clock,
            node: local.identity.node,
            shards: local.identity.shards,
            driver: Mutex::new(Driver {
                lane,
                inputs: Inbox::default(),
                outputs: Outputs::default(),
                ops: Vec::new(),
                disk: None,
                space: None,
                free_disk_at: Instant(0),
                suspends: SuspendDetector::default(),
                steps: StepTimes::default(),
                led: false,
                has_more: false,
            }),
            deferred: DeferredStep::default(),
            files,
            thread: OnceLock::new(),
            sleeps_until: AtomicU64::new(0),
            observers: AtomicU64::new(0),
            quit: AtomicBool::new(false),
            is_loaded: AtomicBool::new(false),
            definitions_valid_until: AtomicU64::new(0),
            definitions_valid_at: AtomicU64::new(0),
            disk_wait_millis: AtomicU64::new(0),
            propagated: Default::default(),
            wall_ahead: AtomicI64::new(0),
            paused_after: AtomicU64::new(u64::MAX),
            clock_off: AtomicI64::new(0),
            progress: Mutex::new(Progress::default()),
            progressed: Condvar::new(),
            peers: Peers::new(),
            local,
        }
    }

    /// Starts the disk threads. Each steps the lane itself when an operation completes.
    pub(crate) fn start_disk(self: &Arc<Self>) -> std::io::Result<()> {
        let weak = Arc::downgrade(self);
        let complete = Arc::new(move |completion: Completion| {
            if let Some(shared) = weak.upgrade() {
                shared.inbox().push_back(Input::Disk(completion));
                shared.step_in_place();
            }
        });
        let disk = Disk::start(&self.files, self.clock, &(complete as _))?;
        let space = FreeSpaceMonitor::start(Arc::clone(&self.files))?;
        let mut driver = self.lock_driver();
        driver.disk = Some(disk);
        driver.space = Some(space);
        Ok(())
    }

    pub(crate) fn inbox(&self) -> MutexGuard<'_, Submissions<Input<M::Input, T>>> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Enables [`Self::step_soon`]. Must be called on the runtime.
    pub(crate) fn start_deferred_steps(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        let step = move || weak.upgrade().inspect(|it| it.step_in_place()).is_some();
        self.deferred.start(step);
    }

    /// Steps the lane after the other ready tasks of the runtime have run.
    pub(crate) fn step_soon(&self) {
        if !self.deferred.request() {
            self.step_in_place();
        }
    }

    /// Steps the lane on this thread, unless another thread is stepping it. The lane's own thread
    /// takes over after [`STEPS_IN_PLACE`] steps, or after a long one.
    pub(crate) fn step_in_place(&self) {
        for _ in 0..STEPS_IN_PLACE {
            if self.is_loaded.load(Ordering::SeqCst) {
                return;
            }
            let mut driver = match self.driver.try_lock() {
                Ok(driver) => driver,
                Err(TryLockError::WouldBlock) => return,
                Err(TryLockError::Poisoned(_)) => fail("the lane's thread has panicked"),
            };
            let stepped = self.step_once(&mut driver);
            drop(driver);
            self.flush_outputs(&stepped);
            if !stepped.has_more && self.inbox().is_empty() {
                return self.wake_before(stepped.deadline);
            }
            if stepped.is_loaded {
                break;
            }
        }
        self.wake();
    }

    /// The main loop of the lane's own thread.
    pub(crate) fn serve(&self) {
        let _ = self.thread.set(std::thread::current());
        while !self.quit.load(Ordering::Acquire) {
            let mut driver = self.lock_driver();
            let stepped = self.step_once(&mut driver);
            let until = stepped.deadline.map_or(u64::MAX, |deadline| deadline.0);
            if !stepped.has_more {
                // This is stored under the lock, so that the next thread to step the lane sees it.
                self.sleeps_until.store(until, Ordering::SeqCst);
            }
            drop(driver);
            self.flush_outputs(&stepped);
            // A thread may have submitted an input during the step, and have found the lane locked.
            if !stepped.has_more && self.inbox().is_empty() {
                self.sleep(until);
            }
            // The thread pauses for waiting threads, because the lock is not fair. A busy lane
            // would take it again before such a thread wakes, and that thread may also serve
            // clients.
            if self.observers.load(Ordering::Relaxed) > 0 {
                std::thread::park_timeout(OBSERVER_PAUSE);
            }
            self.sleeps_until.store(0, Ordering::SeqCst);
        }
    }

    /// Sends a step's messages and wakes its receivers, after the lock is released.
    fn flush_outputs(&self, stepped: &Stepped) {
        let disk_threads = stepped.disk_threads.iter().flatten();
        disk_threads.for_each(Thread::unpark);
        // This comes before the sink's wake-ups, because a woken task checks its receipt.
        let waiters = self.inbox().report_handled(stepped.handled);
        self.peers.send();
        self.sink.flush();
        waiters.into_iter().for_each(Waker::wake);
    }

    fn sleep(&self, until: u64) {
        if until == u64::MAX {
            std::thread::park();
        } else {
            let now = self.clock.mono().0;
            std::thread::park_timeout(Duration::from_micros(until.saturating_sub(now)));
        }
    }

    fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    /// Wakes the lane's thread if it would sleep past `deadline`.
    fn wake_before(&self, deadline: Option<Instant>) {
        if deadline.is_some_and(|it| it.0 < self.sleeps_until.load(Ordering::SeqCst)) {
            self.wake();
        }
    }

    /// Ends the lane's thread, even if inputs remain.
    pub(crate) fn quit(&self) {
        self.quit.store(true, Ordering::Release);
        self.wake();
    }

    /// The free bytes on the log's disk. It waits for that disk.
    pub(crate) fn free_log_bytes(&self) -> std::io::Result<u64> {
        self.files.free_bytes()
    }

    /// Ends the disk threads after their pending operations, so that they no longer step the lane.
    pub(crate) fn end_disk(&self) {
        let disk = self.lock_driver().disk.take();
        drop(disk);
    }

    fn lock_driver(&self) -> MutexGuard<'_, Driver<M, T>> {
        let Ok(driver) = self.driver.lock() else {
            fail("the lane's thread has panicked");
        };
        driver
    }

    /// Calls `inspector` with the driver between two steps.
    fn inspect_driver<R>(&self, inspector: impl FnOnce(&Driver<M, T>) -> R) -> R {
        self.observers.fetch_add(1, Ordering::Relaxed);
        let mut driver = self.lock_driver();
        self.observers.fetch_sub(1, Ordering::Relaxed);
        let began = self.clock.mono();
        let seen = inspector(&driver);
        driver.steps.add_locked(began, self.clock.mono());
        let has_more = driver.has_more;
        drop(driver);
        // A thread that had work in the meantime has found the lane locked, and has left.
        if has_more || !self.inbox().is_empty() {
            self.wake();
        }
        seen
    }

    pub(crate) fn inspect<R>(&self, inspector: impl FnOnce(&Lane<M, T>) -> R) -> R {
        self.inspect_driver(|driver| inspector(&driver.lane))
    }

    /// The end of the definitions lease, on the clock of [`Clock::awake`].
    pub(crate) fn definitions_valid_until(&self) -> Instant {
        // The offset is read first, so that the lease is at least as new as the offset.
        let ahead = self.wall_ahead.load(Ordering::Acquire);
        let until = Instant(self.definitions_valid_until.load(Ordering::Acquire));
        if until == Instant(u64::MAX) {
            return until;
        }
        // The machine may have been suspended since the lane read its clocks.
        let now = self.clock.now();
        if wall_ahead(now) > ahead + WALL_CLOCK_GAIN_MILLIS {
            return Instant(0);
        }
        self.clock.while_awake(until, now.mono)
    }

    pub(crate) fn propagated(&self) -> Propagated {
        let [definitions, local] = self.propagated.each_ref();
        Propagated {
            definitions: Version(definitions.load(Ordering::Relaxed)),
            local: Version(local.load(Ordering::Relaxed)),
        }
    }

    pub(crate) fn is_behind(&self) -> bool {
        // The clock is read last. Otherwise a lease that has just expired could look valid.
        let until = self.definitions_valid_until();
        until <= self.clock.awake()
    }

    pub(crate) fn behind_millis(&self) -> u64 {
        let since = Instant(self.definitions_valid_at.load(Ordering::Relaxed));
        u64::from(self.is_behind()) * self.clock.mono().micros_since(since) / 1000
    }

    pub(crate) fn paused_since(&self) -> Option<Instant> {
        let paused_after = self.paused_after.load(Ordering::Acquire);
        let is_over = paused_after != u64::MAX && self.clock.mono().0 >= paused_after;
        is_over.then_some(Instant(paused_after))
    }

    pub(crate) fn clock_skew_millis(&self) -> Option<i64> {
        let off = self.clock_off.load(Ordering::Relaxed);
        (off != 0).then_some(off)
    }

    pub(crate) fn is_unreachable(&self, node: NodeId) -> bool {
        let now = self.clock.mono();
        self.inspect(|lane| lane.is_down(node, now))
    }

    pub(crate) fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        self.inspect(|lane| lane.incarnation_of(node))
    }

    pub(crate) fn has_exchanged_rows_with(&self, node: NodeId) -> bool {
        self.inspect(|lane| lane.has_exchanged_rows_with(node))
    }

    /// Runs one bounded step.
    // Optimised builds share a generic function between crates only if it is never inlined. Each
    // crate that submits an input would otherwise compile the whole lane again.
    #[inline(never)]
    fn step_once(&self, driver: &mut Driver<M, T>) -> Stepped {
        let (collected, now) = begin_step(self.inbox(), &mut driver.inputs, self.clock);
        if driver
            .suspends
            .was_suspended(now.mono, || self.clock.awake())
        {
            driver.lane.note_suspend();
        }
        driver.poll_disk(now.mono);
        let Driver {
            lane,
            inputs,
            outputs,
            ops,
            ..
        } = driver;
        let before = TrafficClass::ALL.map(|class| inputs.peer_bytes(class));
        let more = match lane.step(now, inputs, outputs, ops) {
            Ok(more) => more,
            Err(error) => self.stop_for(&error),
        };
        for (class, before) in TrafficClass::ALL.into_iter().zip(before) {
            self.peers
                .intake
                .taken(class, before - inputs.peer_bytes(class));
        }
        let handled = collected.saturating_sub(driver.inputs.len() as u64);
        // This precedes the responses, so that a client that repeats its change does not wait.
        let Propagated { definitions, local } = driver.lane.propagated();
        self.propagated[0].store(definitions.0, Ordering::Relaxed);
        self.propagated[1].store(local.0, Ordering::Relaxed);
        let disk_threads = driver.disk.as_ref().map(|disk| disk.queue(&mut driver.ops));
        if !driver.outputs.is_empty() {
            let mut mail = std::mem::take(&mut driver.outputs.mail);
            let hosted = self.peers.handle_outputs(self.node, &mut driver.outputs);
            let mut follow_ups = VecDeque::from(hosted);
            self.sink.outputs(&mut driver.outputs, &mut follow_ups);
            driver.inputs.put_first(follow_ups);
            // Mail is queued last, because it may report that this node already uses the rows that
            // the sink has just received.
            self.peers.post(&mut mail);
            driver.outputs.mail = mail;
        }
        self.publish_times(driver, now);
        self.publish_progress(driver);
        driver.outputs.clear();
        let ended = self.clock.mono();
        driver.steps.add(now.mono, ended);
        let more = more || !driver.inputs.is_empty();
        let deadline = driver.lane.deadline();
        let is_loaded = ended.micros_since(now.mono) > LONG_STEP_MICROS
            && (more || deadline.is_some_and(|it| it <= ended));
        self.is_loaded.store(is_loaded, Ordering::SeqCst);
        driver.has_more = more || is_loaded;
        Stepped {
            has_more: driver.has_more,
            is_loaded,
            deadline,
            handled,
            disk_threads: disk_threads.unwrap_or_default(),
        }
    }

    /// This must follow the call that gives the step's outputs to the sink.
    fn publish_times(&self, driver: &Driver<M, T>, now: Now) {
        let definitions_valid_until = driver.lane.definitions_valid_until().0;
        self.definitions_valid_until
            .store(definitions_valid_until, Ordering::Release);
        if now.mono.0 < definitions_valid_until {
            self.definitions_valid_at
                .store(now.mono.0, Ordering::Relaxed);
        }
        self.wall_ahead.store(wall_ahead(now), Ordering::Release);
        let paused_after = driver.lane.paused_after().0;
        self.paused_after.store(paused_after, Ordering::Release);
        let off = driver.lane.clock_skew_millis().unwrap_or(0);
        self.clock_off.store(off, Ordering::Relaxed);
        let disk_wait = driver.lane.disk_wait_millis(now.mono);
        self.disk_wait_millis.store(disk_wait, Ordering::Relaxed);
    }

    fn stop_for(&self, error: &warren_cluster_core::lane::Error) -> ! {
        if matches!(error, warren_cluster_core::lane::Error::Conflict { .. }) {
            crate::local::quarantine::stop(&self.local.dir, &error.to_string());
        }
        fail(&error.to_string())
    }

    /// Wakes the callers of [`Self::wait`] if the lane has reached a milestone.
    fn publish_progress(&self, driver: &mut Driver<M, T>) {
        let led = !driver.led && driver.lane.all_shards_have_leaders();
        if !led && !driver.outputs.stopped {
            return;
        }
        driver.led |= led;
        let mut progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        progress.led |= led;
        progress.stopped |= driver.outputs.stopped;
        self.progressed.notify_all();
    }

    /// Waits until `enough` accepts the lane's progress. Returns false after a timeout.
    pub(crate) fn wait(&self, enough: impl Fn(Progress) -> bool, within: Duration) -> bool {
        let progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self
            .progressed
            .wait_timeout_while(progress, within, |progress| !enough(*progress));
        let (progress, _) = waited.unwrap_or_else(PoisonError::into_inner);
        enough(*progress)
    }

    /// This node's view of the `wanted` logged shards. It waits for the step in progress.
    pub(crate) fn shards_status(
        &self,
        wanted: impl IntoIterator<Item = ShardId>,
    ) -> Vec<ShardStatus> {
        let wanted = wanted.into_iter();
        self.inspect(|lane| wanted.filter_map(|shard| lane.status(shard)).collect())
    }

    /// Describes why a stopping lane has not stopped yet. It waits for the step in progress.
    pub(crate) fn unfinished(&self) -> String {
        self.inspect(Lane::unfinished)
    }

    /// The lane's statistics. It waits for the step in progress.
    pub(crate) fn status(&self) -> Status {
        let (figures, gauges, step_micros, locked_micros) = self.inspect_driver(|driver| {
            let gauges = driver.disk.as_ref().map(|disk| Arc::clone(&disk.gauges));
            let (longest, locked) = (driver.steps.longest(), driver.steps.locked_micros());
            (driver.lane.metrics(), gauges, longest, locked)
        });
        let gauges = gauges.unwrap_or_default();
        let since = gauges.sync_since.load(Ordering::Relaxed);
        let now = self.clock.mono().0;
        Status {
            log_bytes: figures.log_bytes,
            live_bytes: figures.live_bytes.min(figures.log_bytes),
            written_bytes: gauges.written_bytes.load(Ordering::Relaxed),
            commit_latencies: figures.commits,
            sync_latencies: *crate::util::sync::lock(&gauges.latencies),
            segments: figures.segments,
            recent_bytes: figures.recent_bytes,
            memory_bytes: figures.memory_bytes,
            syncs: gauges.syncs.load(Ordering::Relaxed),
            sync_micros: if since == 0 {
                0
            } else {
                now.saturating_sub(since)
            },
            step_micros,
            locked_micros,
            disk: self.inspect(Lane::disk_status),
        }
    }
}
