//! Collects statistics about the process, its listeners and its memory use.

use warren_broker_core::shard::stats::QueueLevels;
use warren_cluster::Status;
use warren_platform::{descriptor_limit, memory::mapped_bytes, open_descriptors};

use super::report::{Listener, Process};
use crate::broker::Broker;

/// The number of this process's open file descriptors, and their limit.
#[must_use]
pub fn descriptors() -> (u64, u64) {
    (open_descriptors().unwrap_or(0), descriptor_limit())
}

/// `messages` counts the messages in the queues that this node leads.
pub(super) fn describe(broker: &Broker, status: &Status, sockets: usize, messages: u64) -> Process {
    let (config, limits, alarms) = (broker.config(), broker.limits(), broker.alarms());
    let processors = std::thread::available_parallelism();
    let mechanisms = config.mechanisms.iter();
    Process {
        pid: std::process::id(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_millis: broker.gauges.uptime().as_millis() as u64,
        processors: processors.map_or(1, |it| it.get() as u32),
        data_dir: config.data_dir.display().to_string(),
        // The alarm's reading is 0 until its first check.
        memory_used: warren_platform::memory::resident_bytes()
            .unwrap_or_else(|_| broker.resident()),
        memory_limit: limits.memory,
        memory_alarm: alarms.memory,
        memory_of_code: mapped_bytes().unwrap_or(0),
        memory_of_bodies: status.recent_bytes + status.memory_bytes,
        memory_of_index: messages * QueueLevels::REFERENCE_BYTES,
        // Nothing is known before the first measurement.
        disk_free: Some(broker.disk_free())
            .filter(|it| *it != u64::MAX)
            .unwrap_or(0),
        disk_free_limit: limits.disk_free.max(broker.resources.readings().log.limit),
        disk_alarm: alarms.disk,
        disk_is_bypassed: alarms.disk_is_bypassed,
        descriptors_used: open_descriptors().unwrap_or(0),
        descriptors_max: descriptor_limit(),
        sockets_used: sockets as u64,
        sockets_max: broker.clients_max() as u64,
        written_bytes: status.written_bytes,
        syncs: status.syncs,
        sync_micros: status.sync_latencies.total_micros,
        mechanisms: mechanisms.map(|it| it.name().to_owned()).collect(),
    }
}

pub(super) fn listeners(broker: &Broker) -> Vec<Listener> {
    let listeners = broker.open_ports().map(|port| Listener {
        protocol: port.names().protocol.to_owned(),
        address: port.address.ip().to_string(),
        port: u32::from(port.address.port()),
        tls: port.tls.is_some(),
    });
    listeners.collect()
}

impl Process {
    /// The used memory apart from code, bodies and the index: definitions, connections and buffers.
    pub fn other_memory(&self) -> u64 {
        let known = [
            self.memory_of_code,
            self.memory_of_bodies,
            self.memory_of_index,
        ];
        known
            .into_iter()
            .fold(self.memory_used, u64::saturating_sub)
    }
}
