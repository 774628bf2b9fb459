//! Lists the measurements, with the default number of rounds of each.

mod backups;
mod bursts;
mod capacity;
mod connections;
mod devices;
mod empty;
mod failover;
mod groups;
mod logins;
mod management;
mod nodes;
mod protocols;
mod quotas;
mod restart;
mod scale_out;
mod shovel;
mod stream_protocol;
mod tls;
mod users;
mod volume;
mod workloads;

use anyhow::{Result, bail};

use crate::CommonOptions;
use crate::brokers::TempDir;
use crate::delays::Delays;

#[derive(clap::Subcommand)]
pub(crate) enum Measurement {
    /// Rate and memory use of backing up and restoring a backlog of 1 GiB
    Backups(backups::Options),
    /// Effect on other clients if a million messages expire, or 100,000 queues get a policy
    #[command(alias = "masses")]
    Bursts,
    /// Memory, import, export, backup, restart, failover and publish rate with 300,000 and
    /// 3,000,000 bound queues
    Capacity(capacity::Options),
    /// Remote consumers, latency and declares on three nodes, compared with RabbitMQ
    Cluster(workloads::Options),
    /// 18,000 idle connections on one node, and 100,000 on six, one of which loses all of its own
    Connections,
    /// Lists of a million MQTT sessions and retained messages, and confirm latency during them
    Devices(devices::Options),
    /// Startup time, memory and idle CPU time of an empty node, compared with RabbitMQ
    Empty,
    /// Delays for clients if a leader among three nodes is killed, paused or partitioned
    Failover,
    /// Rate, memory and latency of ordered groups and fair queues, compared with a plain queue
    Groups(groups::Options),
    /// Effect on other clients of 1,000 logins per second, each with a queue and a binding
    Logins,
    /// HTTP API and metrics of three nodes with 100,000 queues and 18,000 connections, and
    /// confirm latency while the queues are listed
    Management,
    /// Time to report status, and to add, drain and remove a node, among twelve under load
    Nodes,
    /// Rates, connections, sessions and retained messages of MQTT and STOMP, compared with
    /// RabbitMQ and Mosquitto
    Protocols(protocols::Options),
    /// Throughput of a vhost alone, and while other vhosts exceed each kind of quota
    Quotas,
    /// A batched queue at its leader and at a follower, and elections, with 60 ms between nodes
    Regions(workloads::CheckedOptions),
    /// Time until a restarted node with 10,000 queues serves clients and leads shards again
    Restart,
    /// Throughput of 3, 6 and 10 nodes with an equal CPU quota per node (needs cgroups)
    ScaleOut(scale_out::Options),
    /// Rate of a shovel between two brokers, compared with RabbitMQ's
    Shovel(shovel::Options),
    /// Publishing and replaying with the Go stream client, compared with RabbitMQ (needs Go)
    StreamProtocol(stream_protocol::Options),
    /// Checked throughput of 16-byte messages with 1, 2, 4 and 8 connection threads
    Threads(workloads::CheckedOptions),
    /// Throughput at 1 KiB and memory per idle connection, with and without TLS
    Tls(tls::Options),
    /// Checked throughput of transient messages on one node, with targets against 0.3.0
    Transient(workloads::CheckedOptions),
    /// Arrival, idling, a broadcast, failover and restart with up to a million connected users
    Users(users::Options),
    /// Transient messages, latency, declares and connections on one node, compared with RabbitMQ
    Versus(workloads::Options),
    /// Writes beside an old backlog, a cold drain and returning users on a model of a cloud volume
    /// (needs root)
    Volume(volume::Options),
    /// The part of `workloads` with targets against 0.3.0, such as prefetch 1 and single confirms
    Workers(workloads::CheckedOptions),
    /// Checked throughput of queues and streams, compared with RabbitMQ and an earlier Warren
    Workloads(workloads::CheckedOptions),
    /// Confirms, rates and traffic with 2 ms between nodes, with targets against 0.4.0
    Zones(workloads::CheckedOptions),
}

impl Measurement {
    /// Completes the delays of the command line with this measurement's defaults.
    pub(crate) fn delays(&self, given: Delays) -> Result<Delays> {
        match self {
            Self::Zones(_) => Ok(given.or_millis(2, 1)),
            Self::Regions(_) => Ok(given.or_millis(60, 1)),
            Self::Failover if !given.is_empty() => {
                bail!("`failover` cannot add delays, because the fault tests start its nodes")
            }
            Self::Nodes if !given.round_trip().is_zero() => {
                bail!("`nodes` cannot add a round-trip time, because its new node has no relay")
            }
            _ => Ok(given),
        }
    }

    pub(crate) fn run(&self, common: &CommonOptions) -> Result<()> {
        let delays = self.delays(common.delays)?;
        if delays.is_empty() {
            return self.measure(common);
        }
        let directory = TempDir::new("delays")?;
        delays.install(&directory.0)?;
        self.measure(common)?;
        let (round_trip, sync) = (delays.round_trip(), delays.sync());
        println!("- added delays: {round_trip:?} per round trip between nodes, {sync:?} per sync");
        Ok(())
    }

    fn measure(&self, common: &CommonOptions) -> Result<()> {
        let warren = || common.build_warren();
        let rounds = |default| common.rounds_or(default);
        match self {
            Self::Backups(options) => backups::run(&warren()?, rounds(5), options),
            Self::Bursts => bursts::run(&warren()?, rounds(3)),
            Self::Capacity(options) => capacity::run(&warren()?, rounds(1), options),
            Self::Cluster(options) => {
                workloads::on_three_nodes(options)?.run(&warren()?, rounds(5))
            }
            Self::Connections => connections::run(&warren()?, rounds(3)),
            Self::Devices(options) => devices::run(&warren()?, rounds(5), options),
            Self::Empty => empty::run(&warren()?, rounds(5)),
            Self::Failover => failover::run(&warren()?, rounds(50)),
            Self::Groups(options) => groups::run(&warren()?, rounds(3), options),
            Self::Logins => logins::run(&warren()?, rounds(5)),
            Self::Management => management::run(&warren()?, rounds(3)),
            Self::Nodes => nodes::run(&warren()?, rounds(5)),
            Self::Protocols(options) => protocols::run(&warren()?, rounds(5), options),
            Self::Quotas => quotas::run(&warren()?, rounds(5)),
            Self::Regions(options) => workloads::in_regions(options)?.run(&warren()?, rounds(3)),
            Self::Restart => restart::run(&warren()?, rounds(5)),
            Self::ScaleOut(options) => scale_out::run(&warren()?, rounds(3), options),
            Self::Shovel(options) => shovel::run(&warren()?, rounds(3), options),
            Self::StreamProtocol(options) => stream_protocol::run(&warren()?, rounds(3), options),
            Self::Threads(options) => workloads::of_threads(options)?.run(&warren()?, rounds(5)),
            Self::Tls(options) => tls::run(&warren()?, rounds(5), options),
            Self::Transient(options) => workloads::transient(options)?.run(&warren()?, rounds(5)),
            Self::Users(options) => users::run(&warren()?, rounds(1), options),
            Self::Versus(options) => workloads::on_one_node(options)?.run(&warren()?, rounds(5)),
            Self::Volume(options) => volume::run(&warren()?, rounds(3), options),
            Self::Workers(options) => workloads::of_workers(options)?.run(&warren()?, rounds(5)),
            Self::Workloads(options) => workloads::checked(options)?.run(&warren()?, rounds(5)),
            Self::Zones(options) => workloads::in_zones(options)?.run(&warren()?, rounds(5)),
        }
    }
}
