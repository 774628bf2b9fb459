//! What AMQP means, as pure steps: sessions, routing, queues, delivery, definitions.
//!
//! No clock, no random numbers, no I/O and no threads: a driver hands in bytes, events and the
//! time, and carries out what comes back.

pub mod auth;
pub mod definitions;
pub mod discards;
pub mod dispatch;
pub mod event_exchange;
pub mod exception;
pub mod ids;
pub mod interchange;
pub mod message;
pub mod names;
pub mod node;
pub mod operations;
pub mod printable;
mod server_names;
pub mod session;
pub mod shard;
mod splitmix;
pub mod topology;
