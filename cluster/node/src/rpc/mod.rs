//! The gRPC calls between members: status reports, queries, events, recovery and leaving.

pub(crate) mod client;
pub mod event_log;
pub(crate) mod old_peers;
pub(crate) mod overview;
pub(crate) mod recovery;
mod relay;
mod report;
pub(crate) mod server;
mod topics;
