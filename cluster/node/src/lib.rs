//! Drives the cluster core: lane threads, disks, the local store; and what nodes say to each other.
//!
//! [`open`] recovers a data folder and gives a [`Handle`]; what the lanes hand out goes to a
//! [`Sink`]. [`tls`] says who is who, [`listener`] is the cluster port, [`link`] carries messages
//! between nodes, [`join`] makes a blank node a member. [`cluster`] puts them together.

pub mod administration;
pub mod administrators;
mod admission;
mod announced;
mod astray;
mod clock;
pub mod cluster;
mod disk;
mod erasure;
mod error;
pub mod event_log;
pub mod files;
pub mod grpc;
mod handle;
pub mod join;
pub mod link;
pub mod listener;
mod local;
mod lost;
mod node_rpc;
mod options;
mod peers;
mod placement_driver;
mod proto;
mod questions;
mod recovery;
mod renewal;
mod report;
pub mod rotation;
mod seats;
mod signing;
mod sink;
mod space;
#[cfg(test)]
mod testing;
mod thread;
mod throttle;
pub mod tls;
pub mod token;
mod turns;
mod vital;
pub mod watch;

pub use astray::Sought;
pub use clock::until_next_look;
pub use error::Error;
pub use handle::{Handle, Leads, Status, open, start};
pub use local::{Membership, adopt, membership};
pub use node_rpc::Overview;
pub use options::{Options, UNPAID_BYTES_LIMIT};
pub use seats::network;
pub use sink::Sink;
pub use throttle::Throttle;
pub use vital::vital;
