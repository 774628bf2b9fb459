//! The broker's data model: definitions, messages, routing, permissions and definitions files.
//!
//! This crate uses no clock, random numbers, I/O or threads. It is separate from
//! `warren-broker-core`, so that a change to a protocol or to queues does not rebuild the crates
//! that need only the model.
//!
//! Small functions that run for every message are `#[inline]`, because their callers are in other
//! crates. Start with [`definitions`] for the stored rows, and [`topology`] for routing.

pub mod auth;
pub mod definitions;
pub mod exception;
pub mod glob;
pub mod ids;
pub mod interchange;
pub mod message;
pub mod names;
pub mod options;
mod packed;
pub mod printable;
pub mod protocol;
pub mod splitmix;
pub mod topology;
