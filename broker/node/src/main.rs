//! The `warren` broker and its command line.
//!
//! Entry points: `command` (verbs), `node` (start, serve, stop), `net/connection` (a client's).

mod admin;
#[cfg(target_env = "gnu")]
mod allocator;
mod audit;
mod background;
mod backup;
mod broker;
mod causes;
mod command;
mod config;
mod control;
mod definitions;
mod exclusive_job;
mod http;
mod import;
mod lock;
#[cfg(test)]
mod manual;
mod messages;
mod metrics;
mod net;
mod node;
mod places;
mod ports;
mod printable;
mod prometheus;
mod proto;
mod tasks;
mod tls;

#[cfg(target_env = "gnu")]
#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator::new();

fn main() {
    // Keys, password hashes and messages are in what is written.
    warren_cluster::files::keep_to_this_account();
    std::process::exit(command::run());
}
