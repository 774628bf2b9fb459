//! Tests faults and operator actions on clusters of real processes, with one network namespace per
//! node.

mod addresses;
mod disks;
pub(crate) mod hanging_disk;
mod incidents;
mod links;
mod load;
pub(crate) mod net;
mod operated;
mod operator;
mod overload;
mod processes;
mod shovels;
mod streams;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use crate::Context;
use crate::admin;
use crate::broker::{Node, Running};
use crate::{http, system};

pub(crate) use addresses::*;
pub(crate) use disks::*;
pub(crate) use incidents::*;
pub(crate) use links::*;
pub(crate) use load::Load;
pub(crate) use operated::*;
pub(crate) use operator::Operator;
pub(crate) use overload::*;
pub(crate) use processes::*;
pub(crate) use shovels::*;
pub(crate) use streams::*;

use load::Tally;
use net::Net;

const PORTS: [u16; 4] = [5672, 15672, 15692, 25672];
const NODES: usize = 3;
/// With this many queue shards, every node leads some, and a few queues use all of them.
const SHARDS: u32 = 6;
const QUEUES: usize = 18;
/// The time in which all shards must have their replicas and their intended leaders.
const SETTLE_LIMIT: Duration = Duration::from_secs(120);
/// A node that has failed three times gets no leaderships for up to this long.
const PROBATION_MAX: Duration = Duration::from_secs(300);
/// The attempts to start a load with a queue that the victim leads. One load in 25 has no queue in
/// a given shard.
const TRIES: u32 = 5;
/// The attempts to get through a fault without any redelivery.
const FAULT_TRIES: u32 = 4;
/// The time limit for the first confirm after a fault. The measured time is only printed.
pub(crate) const FAILOVER_LIMIT: Duration = Duration::from_secs(60);

/// The shards that a node leads, their replicas, and the number of them that are unsettled.
#[derive(Clone, Copy, Debug)]
struct Leads {
    shards: u32,
    replicas: u32,
    unsettled: u32,
}

/// A cluster of three nodes.
struct Cluster {
    // Declared first, so that the processes are killed before their network is removed.
    running: Vec<Option<Running>>,
    nodes: Vec<Node>,
    net: Net,
}

impl Cluster {
    /// Starts the nodes, after calling `change` for each one.
    fn start(
        context: &Context,
        name: &str,
        mut change: impl FnMut(usize, &mut Node) -> Result<()>,
    ) -> Result<Self> {
        let net = Net::new(NODES)?;
        let mut cluster = Self {
            running: Vec::new(),
            nodes: Vec::new(),
            net,
        };
        for at in 0..NODES {
            let name = format!("{name}-{}", at + 1);
            let mut node = Node::at(context, &name, &Net::host(at), PORTS)?;
            let wrapper = cluster.net.wrapper(at);
            node.run_under(&wrapper.each_ref().map(String::as_str));
            node.set("WARREN_NODE_NAME", format!("warren{}", at + 1));
            node.set("WARREN_LOOPBACK_USERS", "none");
            node.set("WARREN_CLUSTER_SHARDS", SHARDS.to_string());
            let first = cluster.nodes.first().unwrap_or(&node);
            let token = first.folder().join("token").to_string_lossy().into_owned();
            if at > 0 {
                node.set("WARREN_JOIN", first.address("cluster"));
            }
            node.set("WARREN_BOOTSTRAP_TOKEN_FILE", token);
            change(at, &mut node)?;
            cluster.running.push(Some(node.start()?));
            cluster.nodes.push(node);
        }
        cluster.settle()?;
        Ok(cluster)
    }

    fn uri(&self, at: usize) -> String {
        self.nodes[at].uri()
    }

    /// The URIs of all nodes but one.
    fn others(&self, but: usize) -> Vec<String> {
        let others = (0..NODES).filter(|at| *at != but);
        others.map(|at| self.uri(at)).collect()
    }

    fn running(&self, at: usize) -> Result<&Running> {
        self.running[at].as_ref().context("the node does not run")
    }

    fn kill(&mut self, at: usize) -> Result<()> {
        let running = self.running[at].take().context("the node does not run")?;
        running.kill()
    }

    fn start_again(&mut self, at: usize) -> Result<()> {
        self.running[at] = Some(self.nodes[at].start()?);
        Ok(())
    }

    /// Waits until every shard has its replicas, and every node leads its share.
    fn settle(&self) -> Result<()> {
        let mut last = Vec::new();
        let limit = SETTLE_LIMIT + PROBATION_MAX;
        let settled = system::until("all shards to be settled", limit, || {
            last = (0..NODES).map(|at| self.leads(at)).collect();
            let leads: Option<Vec<_>> = last.iter().copied().collect();
            let Some(leads) = leads else {
                return Ok(false);
            };
            let sum = |of: fn(&Leads) -> u32| leads.iter().map(of).sum::<u32>();
            Ok(sum(|it| it.shards) == SHARDS + 1
                && sum(|it| it.replicas) == (SHARDS + 1) * NODES as u32
                && sum(|it| it.unsettled) == 0
                && leads.iter().all(|it| it.shards >= SHARDS / 3))
        });
        settled.with_context(|| format!("{last:?}"))
    }

    /// Returns `None` if the node does not respond.
    fn leads(&self, at: usize) -> Option<Leads> {
        let text = http::get(&self.nodes[at].address("metrics"), "/metrics").ok()?;
        let value = |name: &str| {
            let mut lines = text.lines();
            let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
            value.trim().parse::<f64>().ok().map(|it| it as u32)
        };
        Some(Leads {
            shards: value("warren_shards_led")?,
            replicas: value("warren_shards_led_replicas")?,
            unsettled: value("warren_shards_led_unsettled")?,
        })
    }

    /// The leader and the number of queues of each shard.
    fn queues(&self) -> Result<BTreeMap<u64, (usize, u64)>> {
        // All nodes accept the first node's administrator certificate.
        let shards = admin::json(&self.nodes[0], &["shard", "list"])?;
        let shards = shards.as_array().context("no list of shards")?.iter();
        let queues = shards.map(|shard| {
            let number = |field: &str| {
                let number = shard[field].as_u64();
                number.with_context(|| format!("no {field} in {shard}"))
            };
            // The nodes joined sequentially, so their ids count from 1. The id 0 means no leader.
            let leader = number("leader")? as usize;
            Ok((number("id")?, (leader, number("queues")?)))
        });
        queues.collect()
    }

    /// Fails unless all nodes are still running and stop gracefully.
    fn stop(mut self) -> Result<()> {
        for (at, running) in self.running.iter_mut().enumerate() {
            let mut running = running.take().with_context(|| format!("node {}", at + 1))?;
            running.must_run()?;
            running.stop()?;
        }
        Ok(())
    }
}

/// A prefix for a load's queues that is unique in this process.
fn unique(what: &str) -> String {
    static COUNTER: AtomicU32 = AtomicU32::new(0);
    format!("{what}-{}", COUNTER.fetch_add(1, Ordering::Relaxed))
}

/// Starts a load on all nodes except the victim, which must lead some of its queues. Also returns
/// the number of those queues.
async fn load_on_other_nodes(cluster: &Cluster, what: &str, victim: usize) -> Result<(Load, u64)> {
    let others = cluster.others(victim);
    for _ in 0..TRIES {
        // On a busy machine, an election may have taken the victim's leaderships.
        cluster.settle()?;
        let before = cluster.queues()?;
        let mut load = Load::start(&unique(what), QUEUES, &others, &others).await?;
        load.goes_on(Instant::now(), FAILOVER_LIMIT).await?;
        let (mut led, mut all) = (0, 0);
        for (shard, (leader, queues)) in cluster.queues()? {
            let new = queues.saturating_sub(before.get(&shard).map_or(0, |(_, queues)| *queues));
            all += new;
            if leader == victim + 1 {
                led += new;
            }
        }
        // The count is wrong if another load has declared queues meanwhile.
        if led > 0 && all == QUEUES as u64 {
            return Ok((load, led));
        }
        load.finish().await?;
    }
    bail!("node {} leads no queue of {TRIES} loads", victim + 1);
}

/// Applies a fault to one node while the others are under load, heals it, and checks the load.
///
/// The consumers stay connected, so the fault must cause no redelivery. But a busy machine can
/// stall a healthy node until it is rightly declared down. The fault is therefore repeated after
/// redeliveries, while a lost, refused, reordered or unmarked message fails the test immediately.
async fn survive(
    cluster: &mut Cluster,
    what: &str,
    victim: usize,
    mut fault: impl AsyncFnMut(&mut Cluster) -> Result<Instant>,
    mut heal: impl FnMut(&mut Cluster) -> Result<()>,
) -> Result<Tally> {
    for _ in 0..FAULT_TRIES {
        let tally = survive_once(cluster, what, victim, &mut fault, &mut heal).await?;
        if tally.redelivered == 0 {
            return Ok(tally);
        }
        println!("{what}: {} messages were redelivered", tally.redelivered);
    }
    bail!("each of {FAULT_TRIES} faults caused redeliveries on other nodes")
}

async fn survive_once(
    cluster: &mut Cluster,
    what: &str,
    victim: usize,
    fault: &mut impl AsyncFnMut(&mut Cluster) -> Result<Instant>,
    heal: &mut impl FnMut(&mut Cluster) -> Result<()>,
) -> Result<Tally> {
    let (mut load, led) = load_on_other_nodes(cluster, what, victim).await?;
    let leads = cluster
        .leads(victim)
        .context("the victim does not answer")?;
    let since = fault(cluster).await?;
    let firsts = load.goes_on(since, FAILOVER_LIMIT).await?;
    println!(
        "{what}: node {} led {} of {} shards, {led} of {QUEUES} queues; on every queue first \
         new confirm after {} ms, first new delivery after {} ms",
        victim + 1,
        leads.shards,
        SHARDS + 1,
        firsts.confirm.as_millis(),
        firsts.delivery.as_millis()
    );
    heal(cluster)?;
    cluster.settle()?;
    load.goes_on(Instant::now(), FAILOVER_LIMIT).await?;
    let tally = load.finish().await?;
    ensure!(tally.refused == 0, "refused: {}", tally.refused);
    Ok(tally)
}
