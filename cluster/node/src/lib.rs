//! The I/O driver of the cluster core: lane threads, disks, the local store and peer networking.
//!
//! [`start`] recovers a data directory and returns a [`Handle`] to its lane, whose outputs go to a
//! [`Sink`]. [`cluster::start`] then connects that lane to the other nodes.
//!
//! Comments such as "(rule 7)" cite the safety rules in `docs/internals/safety.md`. Each module
//! uses only those above it:
//!
//! | module | job |
//! |---|---|
//! | `util`, `proto` | clocks, files, locks and tasks; generated gRPC code |
//! | `tls` | the cluster's CA, key files, and the verification of peers |
//! | `local` | the data directory: its identity, lock and markers |
//! | `net` | the cluster port, peer links and gRPC connections |
//! | `driver` | the threads that step the lane and perform its disk operations |
//! | `join` | join tokens and the join protocol |
//! | `membership` | admitting nodes, their addresses, and cluster formation |
//! | `certificates` | renewing and restoring a member's certificates |
//! | `rpc` | calls between members |
//! | `cluster` | starting all of the above, placement, and the operator's requests |

mod certificates;
pub mod cluster;
mod driver;
pub mod join;
mod local;
mod membership;
mod net;
mod proto;
mod rpc;
#[cfg(test)]
mod testing;
pub mod tls;
mod util;

pub use cluster::{administration, administrators, rotation, watch};
pub use driver::handle::{Handle, open, start};
pub use driver::options::{Options, PENDING_BYTES_LIMIT};
pub use driver::sink::Sink;
pub use driver::status::{LeaderCounts, Status};
pub use driver::submissions::Receipt;
pub use join::token;
pub use local::error::Error;
pub use local::{Membership, adopt, membership, newcomer, removal};
pub use membership::formation;
pub use net::connection_limit::network;
pub use net::{grpc, link, listener};
pub use rpc::event_log;
pub use rpc::overview::Overview;
pub use tls::mismatch::ClusterMismatch;
pub use util::clock::until_next_poll;
pub use util::fatal::vital;
pub use util::files;
pub use util::log_throttle::Throttle;
pub use util::task;
pub use warren_cluster_core::placement::Options as PlacementOptions;
