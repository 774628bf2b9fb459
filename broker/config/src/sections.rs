//! Groups of related settings, such as CORS, backups and auditing, with their defaults.

use std::path::PathBuf;

use super::TimeOfDay;

/// `management.cors.*`.
#[derive(Clone, Debug)]
pub struct Cors {
    /// Sites whose pages may call the HTTP API.
    pub origins: Vec<String>,
    pub max_age: u64,
}

impl Default for Cors {
    fn default() -> Self {
        Self {
            origins: Vec::new(),
            max_age: 1800,
        }
    }
}

/// `prometheus.*`, except for the listeners.
#[derive(Clone, Debug)]
pub struct Prometheus {
    pub path: String,
    /// `/metrics` responds as `/metrics/per-object` does.
    pub per_object: bool,
}

impl Default for Prometheus {
    fn default() -> Self {
        Self {
            path: "/metrics".into(),
            per_object: false,
        }
    }
}

/// `load_definitions` and `definitions.*`.
#[derive(Clone, Debug, Default)]
pub struct Definitions {
    /// A definitions file, or a folder of them, that each start imports.
    pub path: Option<PathBuf>,
    pub skip_if_unchanged: bool,
}

/// `warren.backup.*`.
#[derive(Clone, Debug)]
pub struct Backup {
    /// Where backups go; `None`: `backups` in the data folder.
    pub folder: Option<PathBuf>,
    /// When backups are made every day; `None`: only when they are asked for.
    pub time: Option<TimeOfDay>,
    pub keep_days: u32,
}

impl Default for Backup {
    fn default() -> Self {
        Self {
            folder: None,
            time: Some(TimeOfDay { minutes: 2 * 60 }),
            keep_days: 30,
        }
    }
}

/// `warren.audit.*`.
#[derive(Clone, Debug)]
pub struct Audit {
    /// Bytes of disk that the audit log takes at most.
    pub max_bytes: u64,
    pub keep_days: u32,
}

impl Default for Audit {
    fn default() -> Self {
        Self {
            max_bytes: 512 << 20,
            keep_days: 90,
        }
    }
}

/// How AMQP channels consume and publish.
#[derive(Clone, Debug, Default)]
pub struct Channels {
    pub consumer_max_per_channel: Option<u32>,
    pub default_consumer_prefetch: u16,
    pub default_global_prefetch: u16,
    pub delivery_limit_counts_nack: bool,
    /// An interceptor is enabled if it is `Some`. The value says whether it overwrites.
    pub timestamp_interceptor: Option<bool>,
    pub routing_node_interceptor: Option<bool>,
}

/// Settings of the message log.
#[derive(Clone, Debug)]
pub struct Storage {
    /// Whether a confirm waits for fdatasync (`data`) or for the page cache (`os`).
    pub log_sync: bool,
    pub segment_bytes: u32,
    /// The size of the cache of recently written bodies.
    pub recent_bytes: u64,
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            log_sync: true,
            segment_bytes: 64 * 1024 * 1024,
            recent_bytes: 64 * 1024 * 1024,
        }
    }
}
