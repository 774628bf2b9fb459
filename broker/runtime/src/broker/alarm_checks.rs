//! Measures memory and disks, and raises and clears the node's alarms.

use warren_broker_core::dispatch::work::Work;
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::event_exchange;
use warren_broker_core::node::NODE;
use warren_cluster_core::inbox::Input;
use warren_platform::memory;
use warren_protocol::FieldTable;

use super::alarms::{self, Alarms, Limits};
use super::resources::AlarmCheck;
use super::{Broker, events};

impl Broker {
    pub fn alarms(&self) -> Alarms {
        self.resources.with_alarms(|alarms| alarms)
    }

    pub fn limits(&self) -> Limits {
        self.resources.limits()
    }

    /// Free disk space in bytes, as last measured.
    pub fn disk_free(&self) -> u64 {
        self.resources.readings().disk_free
    }

    /// Resident memory in bytes, as last measured.
    pub fn resident(&self) -> u64 {
        self.resources.readings().resident
    }

    /// Whether the last measurements were far from both alarm limits.
    pub fn has_headroom(&self) -> bool {
        self.limits().has_headroom(self.resources.readings())
    }

    /// The available memory divided by `parts`, but at least `least` bytes.
    pub(crate) fn memory_share(&self, parts: u64, least: usize) -> usize {
        let share = self.resources.available_memory() / parts;
        usize::try_from(share).unwrap_or(usize::MAX).max(least)
    }

    /// Counts bytes from a client, and checks the alarms if enough have arrived.
    pub fn record_received_bytes(&self, bytes: usize) {
        if self.resources.count_received(bytes) {
            self.check_alarms();
        }
    }

    /// Changes an alarm threshold until the node restarts, and checks the alarms against it. This
    /// blocks on the disks.
    pub fn set_alarm_threshold(&self, key: &str, value: &str) -> Result<(), String> {
        self.resources.set_threshold(key, value)?;
        self.measure_disks();
        // A check that is in progress may have read the old threshold.
        self.update_alarms(&self.resources.begin_check());
        Ok(())
    }

    /// Measures the disks for [`Self::check_alarms`], and reports the log's disk to the lane. This
    /// blocks on both disks.
    pub fn measure_disks(&self) {
        let measured = alarms::disk_free(&self.config.data_dir)
            .and_then(|data| Ok((data, self.lane().free_log_bytes()?)));
        let (data, log) = match measured {
            Ok(measured) => measured,
            Err(error) => {
                tracing::warn!(%error, "cannot measure free disk space");
                return;
            }
        };
        let limit = self.limits().disk_free;
        self.audit.set_spare_bytes(data.saturating_sub(limit));
        // Work that waits for space continues, even if nothing else steps the lane.
        let lane = self.lane();
        lane.submit(&mut vec![
            Input::FreeDiskLimit { bytes: limit },
            Input::FreeDisk { bytes: log },
        ]);
        let now = lane.now().mono;
        self.resources
            .set_disk(data.min(log), lane.inspect(|lane| lane.disk_alarm(now)));
    }

    /// Measures memory, raises and clears alarms, and notifies the sessions of a change. It does
    /// nothing while another thread is measuring.
    pub fn check_alarms(&self) {
        if let Some(check) = self.resources.try_begin_check() {
            self.update_alarms(&check);
        }
    }

    /// During a memory alarm, lets the lane move some transient messages together, so that the
    /// allocator can return their pages. Call this after the allocator has returned its free pages.
    pub fn defragment_during_alarm(&self) {
        if self.alarms().memory {
            let available = self.resources.available_memory();
            let bytes = self
                .limits()
                .defragmentation_bytes(self.resident(), available);
            self.lane().submit(&mut vec![Input::Defragment { bytes }]);
        }
    }

    fn update_alarms(&self, check: &AlarmCheck<'_>) {
        let mut measured = memory::resident_bytes();
        let is_over = measured
            .as_ref()
            .is_ok_and(|it| *it >= self.limits().memory);
        // jemalloc keeps freed pages for several seconds, and they must not raise an alarm.
        if cfg!(target_env = "musl") && is_over && !self.alarms().memory {
            memory::trim(0);
            measured = memory::resident_bytes();
        }
        let resident = match measured {
            Ok(resident) => resident,
            Err(error) => {
                tracing::warn!(%error, "cannot measure memory usage");
                return;
            }
        };
        let (readings, before, after) = check.update(resident);
        if before != after {
            tracing::warn!(
                memory = after.memory,
                disk = after.disk,
                resident = readings.resident,
                disk_free = readings.disk_free,
                this_disk_full = readings.log.is_full,
                publishers_blocked = after.blocking_reason().is_some(),
                "resource alarms changed"
            );
            let text = match after.reason() {
                Some(reason) => format!("resource alarm: {reason}"),
                None => "all resource alarms have cleared".to_owned(),
            };
            self.report_node_event("alarm", text);
            self.announce_alarms(before, after);
            let memory = after.memory;
            self.lane().submit(&mut vec![Input::MemoryAlarm { memory }]);
            self.sessions
                .put_all(&Event::Blocked(after.blocking_reason()));
        }
    }

    /// Publishes the raised and cleared alarms to the event exchange.
    pub fn announce_alarms(&self, before: Alarms, after: Alarms) {
        let mut work = Work::default();
        for (source, before, after) in [
            ("memory", before.memory, after.memory),
            ("disk", before.disk, after.disk),
        ] {
            if before != after {
                let key = if after { "alarm.set" } else { "alarm.cleared" };
                let node = self.config.node_name.as_str();
                let headers = FieldTable::new().with("source", source).with("node", node);
                let now = events::now_millis();
                event_exchange::emit(&self.topology(), key, headers, now, &mut work);
            }
        }
        self.submit(NODE, &mut work);
    }
}
