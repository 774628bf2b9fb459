//! Copies a node's unlogged rows to all other nodes.

pub(super) mod receiver;
pub(super) mod sender;
