//! Memory and disk alarms. Above the memory watermark or below the free disk limit, publishers are
//! blocked and consumers continue. The lane decides whether a full disk on any node blocks
//! publishes.
//!
//! The node measures every 250 ms, or every second while it is far from the limits. It uses
//! resident memory, which is the figure that the kernel's OOM killer acts on, and the smaller free
//! space of the data disk and the log disk. Memory is also measured whenever clients have sent a
//! quarter of the remaining headroom.
//!
//! Memory checks never wait for a disk, because a network disk may hang. A memory alarm clears
//! slightly below its watermark, so that it does not flap.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use warren_broker_core::endpoint::event::{Event, LOW_ON_MEMORY};
use warren_cluster_core::lane::DiskAlarm;

use warren_config::MemoryLimit;

/// The active alarms.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Alarms {
    pub memory: bool,
    pub disk: bool,
    /// The disk is full, but publishers may continue because other nodes store their messages.
    pub disk_is_bypassed: bool,
}

impl Alarms {
    /// The resources that are low, with RabbitMQ's names.
    pub fn resources(self) -> impl Iterator<Item = &'static str> {
        let all = [self.memory.then_some("memory"), self.disk.then_some("disk")];
        all.into_iter().flatten()
    }

    /// The reason for `connection.blocked`; `None` if publishers may continue.
    pub(crate) fn blocking_reason(self) -> Option<Arc<str>> {
        Self {
            disk: self.disk && !self.disk_is_bypassed,
            ..self
        }
        .reason()
    }

    /// The alarms in RabbitMQ's wording.
    pub fn reason(self) -> Option<Arc<str>> {
        match (self.memory, self.disk) {
            (false, false) => None,
            (true, false) => Some(LOW_ON_MEMORY.into()),
            (false, true) => Some("low on disk".into()),
            (true, true) => Some("low on memory & low on disk".into()),
        }
    }
}

/// Keeps a memory alarm from blocking the session with which a link publishes to its own node. The
/// link's messages are in memory already, and only publishing frees them. The link stops reading
/// from its source instead.
pub fn exempt_link(event: &mut Event) {
    if let Event::Blocked(reason) = event {
        reason.take_if(|it| **it == *LOW_ON_MEMORY);
    }
}

/// The node's latest measurements, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Readings {
    pub resident: u64,
    pub disk_free: u64,
    pub log: DiskAlarm,
}

/// More than clients can fill in one second. It applies to memory, and to half of the free disk.
const HEADROOM_BYTES: u64 = 4 << 30;

/// Clients must send at least this many bytes to cause an extra memory check.
const INTAKE_BYTES_MIN: u64 = 4 << 20;

/// The limits, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    pub memory: u64,
    pub disk_free: u64,
}

impl Limits {
    /// `available` is the memory in bytes that this process may use.
    pub fn new(memory: MemoryLimit, disk_free: u64, available: u64) -> Self {
        let memory = match memory {
            MemoryLimit::Absolute(bytes) => bytes,
            MemoryLimit::Relative(share) => (available as f64 * share) as u64,
        };
        Self { memory, disk_free }
    }

    /// Whether both limits are too far away to be reached within a second.
    pub fn has_headroom(self, readings: Readings) -> bool {
        self.memory.saturating_sub(readings.resident) > HEADROOM_BYTES
            && readings.disk_free / 2 > self.disk_free + HEADROOM_BYTES
    }

    /// The number of bytes from clients after which memory is checked again.
    fn check_interval_bytes(self, readings: Readings) -> u64 {
        (self.memory.saturating_sub(readings.resident) / 4).max(INTAKE_BYTES_MIN)
    }

    /// The bytes of transient messages that may be copied until the next measurement. Copies need
    /// memory before they free any, so they stop halfway between the limit and `available`.
    pub(super) fn defragmentation_bytes(self, resident: u64, available: u64) -> u64 {
        let ceiling = self.memory.min(available).midpoint(available);
        (self.memory / 32).min(ceiling.saturating_sub(resident))
    }

    /// The alarms that follow from `readings`, given those that were raised before.
    pub(crate) fn judge(self, readings: Readings, before: Alarms) -> Alarms {
        let log = readings.log;
        let clear_below = self.memory - self.memory / 32;
        let mark = if before.memory {
            clear_below
        } else {
            self.memory
        };
        Alarms {
            memory: readings.resident > mark,
            disk: readings.disk_free < self.disk_free || log.is_full || log.blocks_publishers,
            disk_is_bypassed: log.is_full && !log.blocks_publishers,
        }
    }
}

/// Counts the bytes that clients have sent since the last memory check.
#[derive(Debug)]
pub(super) struct Intake {
    unseen: AtomicU64,
    limit: AtomicU64,
}

impl Intake {
    pub(super) fn new() -> Self {
        Self {
            unseen: AtomicU64::new(0),
            limit: AtomicU64::new(INTAKE_BYTES_MIN),
        }
    }

    /// Counts received bytes. When a memory check is due, it returns true to exactly one caller.
    pub(super) fn count(&self, bytes: usize) -> bool {
        let unseen = self.unseen.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        let limit = self.limit.load(Ordering::Relaxed);
        unseen >= limit && self.unseen.swap(0, Ordering::Relaxed) >= limit
    }

    /// Starts a new count after a memory check.
    pub(super) fn restart(&self, limits: Limits, readings: Readings) {
        let limit = limits.check_interval_bytes(readings);
        self.limit.store(limit, Ordering::Relaxed);
        self.unseen.store(0, Ordering::Relaxed);
    }
}

/// The minimum of unused allocator memory that is worth returning to the system.
const WASTE_BYTES: u64 = 32 * 1024 * 1024;

/// Returns the allocator's free memory to the system, if it is more than `WASTE_BYTES` and an
/// eighth of the resident memory. During a memory alarm, any amount may end the alarm. This is too
/// slow for a thread of the runtime.
pub fn give_back(resident: u64, has_alarm: bool) {
    let worthwhile = WASTE_BYTES.max(resident / 8);
    warren_platform::memory::trim(if has_alarm { 0 } else { worthwhile });
}

/// The free bytes of the disk that holds `folder`. This blocks on the disk.
pub fn disk_free(folder: &Path) -> std::io::Result<u64> {
    warren_platform::free_disk_bytes(std::fs::File::open(folder)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defragmentation_stops_well_before_the_memory_runs_out() {
        let limits = Limits::new(MemoryLimit::Absolute(640), 0, 1000);
        let allowed = [650, 815, 820, 990].map(|it| limits.defragmentation_bytes(it, 1000));
        assert_eq!(allowed, [20, 5, 0, 0]);
    }

    #[test]
    fn only_a_disk_alarm_blocks_the_session_of_a_link() {
        for (memory, disk) in [(true, false), (false, true), (true, true)] {
            let alarms = Alarms {
                memory,
                disk,
                ..Alarms::default()
            };
            let mut event = Event::Blocked(alarms.blocking_reason());
            exempt_link(&mut event);
            assert_eq!(matches!(event, Event::Blocked(Some(_))), disk);
        }
    }

    #[test]
    fn alarms_rise_at_the_limit_and_clear_below_it() {
        let limits = Limits {
            memory: 3200,
            disk_free: 50,
        };
        let calm = Alarms::default();
        let at = |resident, disk_free| Readings {
            log: DiskAlarm::default(),
            resident,
            disk_free,
        };
        assert_eq!(limits.judge(at(3200, 50), calm), calm);
        let raised = limits.judge(at(3201, 50), calm);
        assert!(raised.memory);
        assert!(limits.judge(at(3150, 50), raised).memory, "does not flap");
        assert!(!limits.judge(at(3099, 50), raised).memory);
        assert!(limits.judge(at(0, 49), calm).disk);
    }

    #[test]
    fn has_plenty_only_if_both_limits_are_far_away() {
        let limits = Limits {
            memory: 6 << 30,
            disk_free: 1 << 30,
        };
        let plenty = |resident, disk_free| {
            limits.has_headroom(Readings {
                log: DiskAlarm::default(),
                resident,
                disk_free,
            })
        };
        assert!(plenty(1 << 30, 11 << 30));
        assert!(
            !plenty(2 << 30, 11 << 30),
            "memory that a publisher fills soon"
        );
        assert!(!plenty(1 << 30, 10 << 30), "a disk that could be full soon");
        assert!(!plenty(7 << 30, 11 << 30) && !plenty(1 << 30, 0));
    }

    #[test]
    fn memory_is_checked_before_clients_can_fill_it() {
        let limits = Limits {
            memory: 160 << 20,
            disk_free: 0,
        };
        let intake = Intake::new();
        let resident = |mib: u64| Readings {
            log: DiskAlarm::default(),
            resident: mib << 20,
            disk_free: 0,
        };
        intake.restart(limits, resident(40));
        assert!(!intake.count(20 << 20));
        assert!(intake.count(10 << 20), "a quarter of what was left");
        assert!(!intake.count(1), "only one caller checks");
        for mib in [150, 170] {
            intake.restart(limits, resident(mib));
            assert!(!intake.count(3 << 20));
            assert!(intake.count(1 << 20), "often near the limit");
        }
    }

    #[test]
    fn alarm_reasons_match_those_of_rabbitmq() {
        let reason = |memory, disk| {
            Alarms {
                memory,
                disk,
                ..Alarms::default()
            }
            .reason()
        };
        assert_eq!(reason(false, false), None);
        assert_eq!(
            reason(true, true).as_deref(),
            Some("low on memory & low on disk")
        );
    }

    #[test]
    fn this_process_can_be_measured() {
        disk_free(Path::new("/")).expect("linux");
    }
}
