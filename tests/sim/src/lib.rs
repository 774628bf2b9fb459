//! Deterministic simulation of whole nodes: real sessions, queues, lane and log; simulated
//! clients, clock and disk; everything from one seed, in one thread.

mod agree;
pub mod body;
pub mod checker;
pub mod client;
mod client_kinds;
pub mod cluster;
pub mod node;
pub mod policies;
pub mod rng;
pub mod run_options;
pub mod trace;
pub mod world;
