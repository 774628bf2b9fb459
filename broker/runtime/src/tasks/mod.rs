//! What a node does by itself while it serves.

pub mod astray;
pub mod bootstrap;
pub mod certificates;
pub mod cleanup;
pub mod incarnations;
pub mod patterns;
pub mod self_check;
