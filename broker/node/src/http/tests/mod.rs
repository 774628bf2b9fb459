//! The API of a whole node, over a port.

pub(crate) mod client;
