//! Process-wide controls that the admin API operates and the node's main task provides.

use std::sync::OnceLock;

use tokio::sync::Notify;

/// Requests a graceful shutdown.
pub static STOP: Notify = Notify::const_new();

type SetLogLevel = Box<dyn Fn(&str) -> anyhow::Result<()> + Send + Sync>;

/// Changes the level of all log outputs. It is set when logging starts.
pub static SET_LOG_LEVEL: OnceLock<SetLogLevel> = OnceLock::new();
