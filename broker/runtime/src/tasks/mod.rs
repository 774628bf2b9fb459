//! The node's background tasks.

pub mod bootstrap;
pub mod certificates;
pub mod cleanup;
pub mod cluster_mismatch;
pub mod incarnations;
pub mod patterns;
pub mod read_replicas;
pub mod self_check;
