//! Copies a node's unlogged rows to all other nodes.

pub(crate) mod receiver;
pub(crate) mod sender;
