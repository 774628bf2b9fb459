//! What a node does by itself while it serves.

pub(crate) mod astray;
pub(crate) mod bootstrap;
pub(crate) mod certificates;
pub(crate) mod cleanup;
pub(crate) mod incarnations;
pub(crate) mod patterns;
pub(crate) mod self_check;
