//! Tests broadcasts to many users in a cluster whose links are too slow for them.
//!
//! With slow links, a few thousand users overload a cluster as a million do on a fast network.
//! Version 0.3.0 then retransmits deliveries faster than it sends them. Memory use, the traffic
//! between nodes and the completeness of deliveries decide the tests.

mod clients;
mod connection;

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::runtime::Runtime;

use super::{Cluster, NODES, SHARDS};
use crate::Context;
use crate::system::{self, mib};
use clients::{Gateway, Publisher};
use connection::Connection;

const USERS_PER_GATEWAY: usize = 100;
/// The bandwidth from each node to all its peers.
const PEER_BYTES_PER_SECOND: u64 = 2_000_000;
/// The kernel enforces this limit, so that a failing test cannot exhaust the machine's memory.
const MEMORY_CAP: &str = "--data=1073741824";
/// The limit for the growth of a node's peak memory after all users have subscribed.
const MEMORY_GROWTH_BYTES_MAX: u64 = 64 << 20;
/// An allowance for the headers, acknowledgement and log entries of one delivery.
const DELIVERY_OVERHEAD_BYTES: usize = 500;
/// An allowance for the heartbeats and statistics of the whole cluster.
const IDLE_BYTES_PER_SECOND: u64 = 100_000;
const WAIT_LIMIT: Duration = Duration::from_secs(240);

pub(crate) fn cluster_overload_by_ten_broadcasts_is_bounded(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let mut test = Overload::start(context, "overload-ten", 1_800)?;
    test.broadcast(10, 3_000)?;
    test.finish()
}

pub(crate) fn cluster_overload_by_large_broadcasts_and_stalled_consumers_is_bounded(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let mut test = Overload::start(context, "overload-large", 600)?;
    // Each node has one gateway that reads and one that does not.
    for gateway in &mut test.gateways[NODES..] {
        gateway.is_reading = false;
    }
    test.broadcast(3, 100_000)?;
    test.await_deliveries(0..NODES)?;
    for gateway in &mut test.gateways {
        gateway.is_reading = true;
    }
    test.finish()
}

pub(crate) fn cluster_overload_with_a_paused_node_and_reconnects_is_bounded(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let mut test = Overload::start(context, "overload-pause", 1_800)?;
    let paused = NODES - 1;
    test.broadcast(5, 1_000)?;
    test.cluster.running(paused)?.signal(libc::SIGSTOP)?;
    test.broadcast(2, 1_000)?;
    test.await_deliveries(0..paused)?;
    test.cluster.running(paused)?.signal(libc::SIGCONT)?;
    test.await_deliveries(0..test.gateways.len())?;
    test.broadcast(3, 1_000)?;
    for (number, gateway) in test.gateways.iter_mut().enumerate() {
        gateway.reconnect(connect(&test.cluster, number + 1)?);
    }
    test.finish()
}

/// A cluster with slow links, and users that each have a queue and a consumer.
struct Overload {
    publisher: Publisher,
    gateways: Vec<Gateway>,
    cluster: Cluster,
    users: usize,
    initial_memory: Vec<u64>,
    /// The traffic between nodes if every delivery crossed a link with its own copy of the body.
    /// A third of the deliveries are local, which leaves a margin for retransmissions.
    traffic_budget: u64,
    began: Instant,
}

impl Overload {
    fn start(context: &Context, name: &str, users: usize) -> Result<Self> {
        let cluster = Cluster::start(context, name, |_, _| Ok(()))?;
        for at in 0..NODES {
            let pid = format!("--pid={}", cluster.running(at)?.pid);
            ensure!(
                system::runs("prlimit", &[&pid, MEMORY_CAP]),
                "prlimit failed"
            );
        }
        let mut gateways = Vec::new();
        for number in 0..users / USERS_PER_GATEWAY {
            gateways.push(Gateway::new(
                number,
                USERS_PER_GATEWAY,
                connect(&cluster, number)?,
            ));
        }
        system::until("all users to subscribe", WAIT_LIMIT, || {
            gateways.iter_mut().try_for_each(Gateway::poll)?;
            Ok(gateways.iter().all(Gateway::is_subscribed))
        })?;
        let mut initial_memory = Vec::new();
        for at in 0..NODES {
            initial_memory.push(cluster.running(at)?.memory_peak_bytes()?);
            cluster.net.limit_bandwidth(at, PEER_BYTES_PER_SECOND)?;
        }
        Ok(Self {
            publisher: Publisher::new(connect(&cluster, 0)?),
            gateways,
            cluster,
            users,
            initial_memory,
            traffic_budget: 0,
            began: Instant::now(),
        })
    }

    /// Publishes to all users and waits for the confirms, but not for the deliveries.
    fn broadcast(&mut self, count: usize, bytes: usize) -> Result<()> {
        let copies = self.users + SHARDS as usize * NODES;
        self.traffic_budget += (count * copies * (bytes + DELIVERY_OVERHEAD_BYTES)) as u64;
        (0..count).for_each(|_| self.publisher.publish(bytes));
        self.run_until("the confirms", |test| test.publisher.is_confirmed())
    }

    fn await_deliveries(&mut self, gateways: Range<usize>) -> Result<()> {
        self.run_until("the deliveries", |test| {
            let mut gateways = test.gateways[gateways.clone()].iter();
            gateways.all(|it| it.missing(test.publisher.published) == 0)
        })
    }

    fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        let mut polls = 0_u32;
        let result = system::until(what, WAIT_LIMIT, || {
            self.publisher.poll()?;
            self.gateways.iter_mut().try_for_each(Gateway::poll)?;
            // Measuring starts processes, which is too slow for every poll.
            polls += 1;
            if polls.is_multiple_of(25) {
                self.check_limits()?;
            }
            Ok(is_done(self))
        });
        result.with_context(|| {
            let missing = self
                .gateways
                .iter()
                .map(|it| it.missing(self.publisher.published));
            format!("{} deliveries are missing", missing.sum::<usize>())
        })
    }

    /// Returns a summary of the measurements.
    fn check_limits(&self) -> Result<String> {
        let (mut growth, mut traffic) = (0, 0);
        for (at, initial) in self.initial_memory.iter().enumerate() {
            let peak = self.cluster.running(at)?.memory_peak_bytes()?;
            growth = growth.max(peak.saturating_sub(*initial));
            traffic += self.cluster.net.bytes_sent_to_peers(at)?;
        }
        let seconds = self.began.elapsed().as_secs();
        let traffic_max = self.traffic_budget + seconds * IDLE_BYTES_PER_SECOND;
        let summary = format!(
            "after {seconds} s, a node has grown by {} (limit {}), and the nodes have exchanged {} \
             (limit {})",
            mib(growth),
            mib(MEMORY_GROWTH_BYTES_MAX),
            mib(traffic),
            mib(traffic_max),
        );
        ensure!(
            growth <= MEMORY_GROWTH_BYTES_MAX && traffic <= traffic_max,
            summary
        );
        Ok(summary)
    }

    /// Checks that all users receive all messages, and that the cluster works afterwards.
    fn finish(mut self) -> Result<()> {
        self.await_deliveries(0..self.gateways.len())?;
        self.broadcast(1, 3)?;
        self.await_deliveries(0..self.gateways.len())?;
        println!("{}", self.check_limits()?);
        self.cluster.settle()?;
        drop((self.publisher, self.gateways));
        self.cluster.stop()
    }
}

fn connect(cluster: &Cluster, number: usize) -> Result<Connection> {
    Connection::open(&cluster.nodes[number % NODES].address("amqp"))
}
