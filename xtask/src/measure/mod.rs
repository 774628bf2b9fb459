//! `cargo xtask measure NAME`: each measurement starts its brokers, prints every command, and ends
//! with a Markdown table for the manual's performance page.
//!
//! Brokers alternate within a round, so that background load affects all of them equally.

mod admin;
mod awake;
mod backups;
mod brokers;
mod capacity;
mod chart;
mod checked_load;
mod connections;
mod contents;
mod cpu_quota;
mod definitions;
mod disk;
mod empty;
mod failover;
mod http;
mod lists;
mod loads;
mod logins;
mod management;
mod masses;
mod nodes;
mod process;
mod queues;
mod restart;
mod scale_out;
mod shovel;
mod table;
mod tls;
mod users;
mod users_load;
mod versus;
mod workloads;

use anyhow::{Result, bail};

use crate::arguments::Arguments;

/// Name, description, and the function, which takes the command line and the build profile.
type Measurement = (
    &'static str,
    &'static str,
    fn(&mut Arguments, &str) -> Result<()>,
);

const MEASUREMENTS: &[Measurement] = &[
    (
        "backups",
        "the rate and the memory of backing up and restoring a backlog of 1 GiB",
        backups::run,
    ),
    (
        "capacity",
        "300,000 and 3,000,000 queues with bindings: memory, import, backup, restart, failover",
        capacity::run,
    ),
    (
        "cluster",
        "throughput and latency of three nodes, beside RabbitMQ's quorum queues",
        versus::run_cluster,
    ),
    (
        "connections",
        "18,000 idle connections on one node, 100,000 on six of which one loses all its own",
        connections::run,
    ),
    (
        "definitions",
        "import, export and diff of 100,000 queues and bindings, on one node and three",
        definitions::run,
    ),
    (
        "empty",
        "start, memory and idle CPU of an empty node, beside RabbitMQ",
        empty::run,
    ),
    (
        "failover",
        "what the clients of three nodes notice when a leader is killed, stopped, cut off",
        failover::run,
    ),
    (
        "lists",
        "confirm latency on three nodes while 100,000 queues are listed",
        lists::run,
    ),
    (
        "logins",
        "1,000 logins a second, each with a queue and a binding: what others notice of them",
        logins::run,
    ),
    (
        "management",
        "the HTTP API and the metrics of three nodes with 100,000 queues and 18,000 connections",
        management::run,
    ),
    (
        "masses",
        "a million messages that go at once, a policy for 100,000 queues: what others notice",
        masses::run,
    ),
    (
        "nodes",
        "twelve nodes under load: their status, one that joins, one drained and removed",
        nodes::run,
    ),
    (
        "queues",
        "a million replicated queues on three nodes: import, memory, publishes, a restart",
        queues::run,
    ),
    (
        "restart",
        "one of three nodes with 10,000 queues: until it serves, and leads, again",
        restart::run,
    ),
    (
        "scale-out",
        "throughput of 3, 6 and 10 nodes with an equal CPU quota per node (needs cgroups)",
        scale_out::run,
    ),
    (
        "shovel",
        "the rate of a shovel between two brokers, compared with RabbitMQ's",
        shovel::run,
    ),
    (
        "tls",
        "throughput at 1 KiB and memory of an idle connection, with TLS and without",
        tls::run,
    ),
    (
        "users",
        "100,000 and 1,000,000 connected users: arrival, idling, a broadcast, failover, restart",
        users::run,
    ),
    (
        "versus",
        "throughput, latency and CPU under load, beside RabbitMQ",
        versus::run,
    ),
    (
        "workloads",
        "checked workloads of queues and streams, compared with RabbitMQ and an earlier Warren",
        workloads::run,
    ),
];

/// Runs the measurement that the command line names.
///
/// # Errors
/// When there is none of that name, or it fails.
pub(crate) fn run(arguments: &mut Arguments) -> Result<()> {
    let profile = arguments.profile("release")?;
    let name = arguments.next_word().unwrap_or_default();
    let Some((_, _, measure)) = MEASUREMENTS.iter().find(|(known, ..)| *known == name) else {
        let lines = MEASUREMENTS
            .iter()
            .map(|(known, what, _)| format!("  {known:<11} {what}\n"));
        bail!("measure what? There is:\n{}", lines.collect::<String>());
    };
    measure(arguments, profile)
}
