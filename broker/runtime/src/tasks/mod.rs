//! What a node does by itself while it serves.

pub mod bootstrap;
pub mod certificates;
pub mod cleanup;
pub mod cluster_mismatch;
pub mod incarnations;
pub mod patterns;
pub mod self_check;
