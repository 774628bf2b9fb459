//! A simulated host, with the disk, clocks and settings that outlive its node's process.

use warren_cluster_core::ids::{Instant, NodeId, Now, Time};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::lane;
use warren_cluster_core::log::sim::SimDisk;
use warren_cluster_core::placement;
use warren_cluster_core::placement::driver::Driver;

use crate::node::{Node, Options, Phase};
use crate::trace::Trace;

/// The initial wall-clock time, in milliseconds since 1970.
const WALL_MILLIS: u64 = 1_700_000_000_000;
/// The denominator of `drift_ppm`, and the number of microseconds in a second.
const MILLION: u64 = 1_000_000;

pub(super) struct Host {
    pub(super) id: NodeId,
    pub(super) options: Options,
    pub(super) disk: SimDisk,
    pub(super) node: Option<Node>,
    pub(super) incarnation: u64,
    /// The number of milliseconds by which the host's wall clock is ahead.
    pub(super) skew_millis: u64,
    /// The initial value of the monotonic clock, and the rate at which that clock runs fast.
    pub(super) offset_micros: u64,
    pub(super) drift_ppm: u64,
    pub(super) driver: Driver,
    pub(super) drive_at: u64,
    pub(super) sweep_at: u64,
    /// This and the other `_until` fields give the end times of temporary faults.
    pub(super) paused_until: u64,
    /// `still` is the start and end of the last freeze, and `still_before` is the total duration of
    /// earlier freezes. `was_frozen` is set until the lane reads its clocks after a freeze.
    still: (u64, u64),
    still_before: u64,
    pub(super) was_frozen: bool,
    pub(super) stalled_until: u64,
    pub(super) short_until: u64,
    pub(super) full_until: u64,
    pub(super) alarm_until: u64,
    /// The size of the disk while no fault reduces it.
    pub(super) disk_bytes: u64,
    /// The wall clock has an additional offset of `clock_error_millis` until this time.
    pub(super) clock_error_until: u64,
    pub(super) clock_error_millis: i64,
    /// The deadline of a graceful shutdown in progress.
    pub(super) shutdown_deadline: Option<u64>,
    /// The next time at which the node is told its free disk space.
    pub(super) measured_at: u64,
    /// `unreachable_since` is the time since which some node cannot reach this host. The host may
    /// be declared down until `suspected_until`.
    pub(super) unreachable_since: Option<u64>,
    pub(super) suspected_until: u64,
    /// Until this time, the node may still act on messages from a deposed leader.
    pub(super) behind_until: u64,
    /// Arbitrary bits of the disk have been flipped.
    pub(super) has_corrupt_disk: bool,
    /// Bits in old message bodies have been flipped.
    pub(super) has_corrupt_bodies: bool,
    /// The node was removed or has lost its data, and never restarts.
    pub(super) is_removed: bool,
}

impl Host {
    pub(super) fn new(options: Options, disk: SimDisk) -> Self {
        Self {
            id: options.lane.node,
            options,
            disk,
            node: None,
            incarnation: 0,
            skew_millis: 0,
            offset_micros: MILLION,
            drift_ppm: 0,
            driver: placement_driver(),
            drive_at: 0,
            sweep_at: 0,
            paused_until: 0,
            still: (0, 0),
            still_before: 0,
            was_frozen: false,
            stalled_until: 0,
            short_until: 0,
            full_until: 0,
            alarm_until: 0,
            disk_bytes: u64::MAX,
            clock_error_until: 0,
            clock_error_millis: 0,
            shutdown_deadline: None,
            measured_at: 0,
            unreachable_since: None,
            suspected_until: 0,
            behind_until: 0,
            has_corrupt_disk: false,
            has_corrupt_bodies: false,
            is_removed: false,
        }
    }

    /// The host's clocks, `micros` after the start of the run.
    pub(super) fn now(&self, micros: u64) -> Now {
        let (from, until) = self.still;
        let counted = micros - self.still_before - (micros.clamp(from, until) - from);
        let drift = counted / MILLION * self.drift_ppm;
        Now {
            mono: Instant(self.offset_micros + counted + drift),
            wall: Time(
                (wall(micros).0 + self.skew_millis).saturating_add_signed(self.clock_error_millis),
            ),
        }
    }

    /// Starts the node from the contents of its disk.
    pub(super) fn start(&mut self) -> Result<(), lane::Error> {
        self.incarnation += 1;
        self.driver = placement_driver();
        self.disk.set_bytes_limit(self.disk_bytes);
        self.disk.set_stalled(false);
        let node = Node::start(self.options.clone(), &mut self.disk, self.incarnation)?;
        self.node = Some(node);
        Ok(())
    }

    /// Freezes the host and its monotonic clock, as when a virtual machine is paused. The wall
    /// clock is correct when the host resumes.
    pub(super) fn freeze(&mut self, now: u64, until: u64) {
        // End an earlier freeze that is still in progress.
        self.resume(now);
        self.still_before += self.still.1 - self.still.0;
        self.still = (now, until);
        (self.paused_until, self.was_frozen) = (until, true);
    }

    /// Ends a pause or freeze immediately.
    pub(super) fn resume(&mut self, now: u64) {
        self.paused_until = 0;
        self.still.1 = self.still.1.min(now).max(self.still.0);
    }

    pub(super) fn correct_clock(&mut self) {
        (self.clock_error_until, self.clock_error_millis) = (0, 0);
    }

    /// Whether the node's process exists and is not paused.
    pub(super) fn is_running(&self, micros: u64) -> bool {
        self.node.is_some() && self.paused_until <= micros
    }

    pub(super) fn is_serving(&self) -> bool {
        let node = self.node.as_ref();
        node.is_some_and(|node| node.phase() == Phase::Serving)
    }

    /// Runs one step of the lane if it has work, and returns whether it did.
    pub(super) fn step(&mut self, micros: u64, trace: &mut Trace) -> Result<bool, lane::Error> {
        let now = self.now(micros);
        let Some(node) = &mut self.node else {
            return Ok(false);
        };
        // After a freeze, sessions must not route until the lane has read its clocks.
        let was_frozen = std::mem::take(&mut self.was_frozen);
        if !was_frozen && !node.wants_turn(now.mono) {
            return Ok(false);
        }
        node.step(now, &mut self.disk, trace)?;
        Ok(true)
    }

    /// Completes up to `most` disk operations, and returns whether there were any.
    pub(super) fn complete_disk_operations(&mut self, most: u64) -> bool {
        let mut any = false;
        for _ in 0..most {
            let Some(completion) = self.disk.complete_one() else {
                break;
            };
            any = true;
            if let Some(node) = &mut self.node {
                node.push(Input::Disk(completion));
            }
        }
        any
    }
}

fn placement_driver() -> Driver {
    Driver::new(placement::Options::default())
}

/// The true wall-clock time, `micros` after the start of the run.
pub(super) fn wall(micros: u64) -> Time {
    Time(WALL_MILLIS + micros / 1000)
}
