//! Groups of related settings, such as CORS, backups and auditing, with their defaults.

use std::path::PathBuf;

use super::TimeOfDay;
use super::s3::S3;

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
    /// Whether a running node imports the files again when they change.
    pub watch: bool,
}

/// `warren.kubernetes.*`.
#[derive(Clone, Debug, Default)]
pub struct Kubernetes {
    /// The Kubernetes Node that runs this pod.
    pub node_name: Option<String>,
    pub service_account_dir: Option<PathBuf>,
}

/// `warren.backup.*`.
#[derive(Clone)]
pub struct Backup {
    /// Where backups go; `None`: `backups` in the data folder.
    pub folder: Option<PathBuf>,
    /// When backups are made every day; `None`: only when they are asked for.
    pub time: Option<TimeOfDay>,
    pub keep_days: u32,
    /// Whether the daily backup contains messages.
    pub messages: bool,
    /// Bytes of messages per second that a backup reads. 0 is no limit.
    pub rate: u64,
    /// The first key encrypts. The others only decrypt earlier backups.
    pub encryption_keys: Vec<String>,
    /// If it names a bucket, backups go there instead of into `folder`.
    pub s3: S3,
}

impl Default for Backup {
    fn default() -> Self {
        Self {
            folder: None,
            time: Some(TimeOfDay { minutes: 2 * 60 }),
            keep_days: 30,
            messages: false,
            rate: 64 << 20,
            encryption_keys: Vec::new(),
            s3: S3::default(),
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

/// The vhost of a new cluster, and the tags and permissions of its first user.
#[derive(Clone, Debug)]
pub struct Defaults {
    pub vhost: String,
    pub user_tags: Vec<String>,
    pub permissions: [String; 3],
}

impl Default for Defaults {
    fn default() -> Self {
        Self {
            vhost: "/".into(),
            user_tags: vec!["administrator".into()],
            permissions: [".*".into(), ".*".into(), ".*".into()],
        }
    }
}

/// The handshake of AMQP connections.
#[derive(Clone, Debug)]
pub struct Connections {
    pub heartbeat_secs: u16,
    pub frame_max: u32,
    pub channel_max: u16,
    pub handshake_timeout: u64,
}

impl Default for Connections {
    fn default() -> Self {
        Self {
            heartbeat_secs: 60,
            frame_max: warren_protocol::limits::FRAME_MAX_BYTES_DEFAULT,
            channel_max: 2047,
            handshake_timeout: 10_000,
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
    /// The default of the queue leader locator is `client-local` instead of `balanced`.
    pub queues_are_client_local: bool,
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
