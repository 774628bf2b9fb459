//! Shovels and federation links. Both consume from a source and publish to a destination over AMQP
//! 0-9-1, and acknowledge a message only after the destination has confirmed it.
//!
//! `engine/` is pure. `link/` runs one link, and `supervisor.rs` starts and stops links.

mod engine;
mod link;
mod peers;
mod status;
mod supervisor;

pub use self::peers::{RestartError, await_removed, list, restart};
pub use self::supervisor::Supervisor;
