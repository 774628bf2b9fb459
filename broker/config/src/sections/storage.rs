//! The keys of the memory and disk alarms, and of the message log.

use crate::keys::{Section, key, put, put_some};
use crate::units::Unit;
use crate::values::{fraction, integer};

/// `vm_memory_high_watermark`, above which publishers are blocked.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum MemoryLimit {
    /// A fraction of the machine's memory, or of the cgroup's limit if that is smaller.
    Relative(f64),
    /// In bytes.
    Absolute(u64),
}

/// `warren.storage.*`: the settings of the message log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Storage {
    /// Whether a confirm waits for fdatasync (`data`), or only for the page cache (`os`).
    pub log_sync: bool,
    pub segment_bytes: u32,
    /// The size of the cache of recently written bodies.
    pub recent_bytes: u64,
}

pub(super) const SECTION: Section = Section {
    title: Some("Memory and disk"),
    keys: &[
        key("total_memory_available_override_value")
            .unit(Unit::Bytes)
            .about(
                "The memory available to the node. Default: the machine's memory or cgroup limit.",
            )
            .sets(|c, v| put(total_memory(v), &mut c.limits.total_memory_bytes)),
        key("vm_memory_high_watermark.relative")
            .default("0.6")
            .about(
                "Publishers are blocked when the node uses more than this fraction of its memory.",
            )
            .sets(|c, v| {
                let limit = fraction(v, 1.0).map(MemoryLimit::Relative);
                put(limit, &mut c.memory_high_watermark)
            }),
        key("vm_memory_high_watermark.absolute")
            .unit(Unit::Bytes)
            .about("Publishers are blocked when the node uses more memory than this.")
            .sets(|c, v| {
                let limit = integer(v, 0, u64::MAX).map(MemoryLimit::Absolute);
                put(limit, &mut c.memory_high_watermark)
            }),
        key("disk_free_limit.relative")
            .about(
                "Publishers are blocked when free disk space is below this multiple of the node's \
                 memory.",
            )
            .sets(|c, v| put_some(fraction(v, 1000.0), &mut c.disk_free_relative)),
        key("disk_free_limit.absolute")
            .default("50MB")
            .unit(Unit::Bytes)
            .about("Publishers are blocked when free disk space is below this size.")
            .sets(|c, v| {
                (c.disk_free_limit, c.disk_free_relative) = (integer(v, 0, u64::MAX)?, None);
                Ok(())
            }),
        key("warren.storage.sync")
            .formerly(&["log.sync"])
            .default("data")
            .about(
                "`data` confirms a publish after it is synced to disk. With `os`, a node without \
                 peers confirms it earlier, and [a power failure can lose \
                 it](../operate/failures.md#confirms-without-a-sync).",
            )
            .sets(|c, v| put(syncs_data(v), &mut c.storage.log_sync)),
        key("warren.storage.segment_size")
            .formerly(&["log.segment_bytes"])
            .default("64MiB")
            .unit(Unit::Bytes)
            .about("The size of each segment file of the message log, from 1 MiB to 1 GiB.")
            .sets(|c, v| put(integer(v, 1 << 20, 1 << 30), &mut c.storage.segment_bytes)),
        key("warren.storage.cache_size")
            .formerly(&["log.recent_bytes", "log.young_bytes"])
            .default("64MiB")
            .unit(Unit::Bytes)
            .about("The size of the in-memory cache of recent messages.")
            .sets(|c, v| put(integer(v, 0, u64::MAX), &mut c.storage.recent_bytes)),
    ],
};

fn total_memory(value: &toml::Value) -> Result<Option<u64>, String> {
    if value.as_str() == Some("undefined") {
        return Ok(None);
    }
    match integer(value, 0, u64::MAX)? {
        0 => Err("the amount of memory must be greater than 0".to_owned()),
        bytes => Ok(Some(bytes)),
    }
}

fn syncs_data(value: &toml::Value) -> Result<bool, String> {
    match value.as_str() {
        Some("data") => Ok(true),
        Some("os") => Ok(false),
        _ => Err(format!("{value} is neither 'data' nor 'os'")),
    }
}
