//! Replicates any state machine: consensus, lanes, the segment log and versioned rows.
//!
//! This crate is pure. It uses no clock, random numbers, files, sockets or threads. Inputs are
//! passed as arguments, and requested actions are returned as values. It does not depend on AMQP.
//!
//! Start with [`lane::Lane`], which explains how a publish is confirmed and how a new leader takes
//! over. Comments such as "(rule 7)" cite the safety rules in `docs/internals/safety.md`. The
//! glossary is in `docs/architecture.md`.

pub mod age;
pub mod batch;
pub mod broken;
mod cases;
pub mod consensus;
pub mod dedup;
mod footprint;
pub mod ids;
mod impediment;
pub mod inbox;
pub mod lane;
pub mod latencies;
pub mod leadership;
mod limits;
pub mod log;
pub mod machine;
pub mod members;
pub mod origin;
pub mod packed_set;
pub mod peer_message;
pub mod placement;
pub mod read;
pub mod replica;
pub mod rows;
pub mod send_buffer;
mod status;
#[cfg(test)]
mod testing;
pub mod timing;
