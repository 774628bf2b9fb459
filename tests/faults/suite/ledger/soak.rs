//! The soak test. It repeats a round of work with all protocols, links, tenants and restarts, and
//! fails unless the memory, open files and disk use of the nodes level off.
//!
//! Invariants:
//! - Each round deletes all that it creates, so lasting growth is a leak.
//! - The first node and the remote broker never restart, because a restart would hide a leak.
//! - Only the number of rounds decides the result, not their duration.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::amqp::{self, Publishing};
use super::bounds::Disruption;
use super::clients::{Connect, Publisher, Verdict};
use super::cluster::Cluster;
use super::flow::{Flow, Uris};
use super::load::consumers;
use super::plan::{self, Operation};
use super::run::Run;
use crate::admin::metric;
use crate::broker::Node;
use crate::client::{Client, Kind};
use crate::folder::Folder;
use crate::seed::Seed;
use crate::system::{self, eventually};
use crate::{Context, http};

const NODES: usize = 3;
/// None of these features has a stream or delayed messages, which would stay stored.
const FEATURES: [&str; 10] = [
    "fanout",
    "rejections",
    "queue_shovel",
    "federated_exchange",
    "mqtt_to_queue",
    "mqtt_session",
    "stomp_queue",
    "stomp_subscription",
    "amqp10_rejections",
    "amqp10_shovel",
];
const TENANTS_PER_ROUND: u64 = 5;
/// Each round writes 8 MiB, which replaces the contents of the write cache and fills segments.
const BULK_MESSAGES: u64 = 128;
const BULK_BODY_BYTES: usize = 64 << 10;
const ROUNDS_PER_RESTART: u64 = 3;

/// The growth that is accepted. It covers Raft's caches, which are not all full after the warm-up.
const HEAP_TOLERANCE_BYTES: u64 = 6 << 20;
/// Resident memory also includes the free memory that the allocator has not returned.
const RESIDENT_TOLERANCE_BYTES: u64 = 24 << 20;
const FILES_TOLERANCE: u64 = 20;
/// The log deletes several segments together.
const DISK_TOLERANCE_BYTES: u64 = 20 << 20;

/// The values after each round, by the name and the tolerance of their series.
type Samples = BTreeMap<(String, u64), Vec<u64>>;

pub(super) fn soak_memory_files_and_disk_level_off(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let rounds = context.rounds(27, 270);
    ensure!(rounds >= 3, "the soak test needs at least three rounds");
    let ports = [system::free_port()?, system::free_port()?];
    let [home, remote] = ports.map(|it| format!("amqp://guest:guest@127.0.0.1:{it}/%2F"));
    let flows = flows(&mut context.seed("soak"), &Uris { home, remote })?;
    let backups = Folder::new("soak-backups")?;
    let [home, remote] = [("home", ports[0]), ("remote", ports[1])].map(|(name, port)| {
        let sizes = ["WARREN_LOG_SEGMENT_BYTES", "WARREN_LOG_RECENT_BYTES"];
        let settings = Vec::from(sizes.map(|it| (it, "1MiB".to_owned())));
        Cluster::new(context, name, port, backups.path()).with_settings(settings)
    });
    let mut run = Run::new(flows, home, remote);
    let samples = match soak(&mut run, runtime, rounds) {
        Ok(samples) => samples,
        Err(error) => bail!("the soak test failed {error:#}\nstate:\n{}", run.describe()),
    };
    let mut growing = Vec::new();
    for ((name, tolerance), values) in &samples {
        println!("  {name}: {values:?}");
        if growth(values) > *tolerance {
            growing.push(format!("{name} grew by {}", growth(values)));
        }
    }
    ensure!(
        growing.is_empty(),
        "{growing:?}. The first node now has:\n{}",
        memory_by_use(run.home.node(0))?
    );
    Ok(())
}

fn flows(seed: &mut Seed, uris: &Uris) -> Result<Vec<Flow>> {
    let all = plan::FEATURE_GROUPS.into_iter().flat_map(|it| it.0);
    let features = Vec::from_iter(all.filter(|it| FEATURES.contains(&it.0)).copied());
    ensure!(features.len() == FEATURES.len(), "a feature is unknown");
    let groups = [(features.as_slice(), features.len())];
    let mut flows = plan::draw_flows(seed, uris, &groups, |_| true);
    for outlet in flows.iter_mut().flat_map(|it| &mut it.outlets) {
        outlet.consumed(true);
    }
    Ok(flows)
}

fn soak(run: &mut Run<'_>, runtime: &Runtime, rounds: u64) -> Result<Samples> {
    run.remote.grow(1)?;
    run.begin(NODES)?;
    let mut samples = Samples::new();
    for round in 0..rounds {
        run.round_under_load(&format!("soak {round}"), |run| {
            for tenant in 0..TENANTS_PER_ROUND {
                visit_as_tenant(&run.home, runtime, &format!("tenant-{round}-{tenant}"))?;
            }
            pass_bulk(&run.home, &format!("bulk-{round}"))?;
            let mut disruption = disrupt(run, round)?;
            // Without new connections, all consumers would end up on the node that never restarts.
            run.load.stop(consumers)?;
            run.load.start(consumers);
            disruption.interruptions += 1;
            Ok(disruption)
        })?;
        for member in 0..NODES {
            sample(&run.home, member, &mut samples)?;
        }
        sample(&run.remote, 0, &mut samples)?;
    }
    Ok(samples)
}

/// Restarts the second and the third node in turn. Each is killed only the first time, because a
/// node that keeps crashing becomes unsteady, and is then not ready for minutes.
fn disrupt(run: &mut Run<'_>, round: u64) -> Result<Disruption> {
    if !round.is_multiple_of(ROUNDS_PER_RESTART) {
        return Ok(Disruption::default());
    }
    let restarts = round / ROUNDS_PER_RESTART;
    let node = 1 + (restarts % 2) as usize;
    if restarts < 2 {
        return run.operate(Operation::Kill {
            node,
            awaits_failover: false,
        });
    }
    run.restart(node)?;
    Ok(Disruption::graceful(2))
}

/// Creates a vhost and its user, and deletes both while they have a connection and messages.
fn visit_as_tenant(cluster: &Cluster<'_>, runtime: &Runtime, name: &str) -> Result<()> {
    let (vhost, user) = (format!("vhosts/{name}"), format!("users/{name}"));
    cluster.request("PUT", &vhost, &json!({}))?;
    cluster.request("PUT", &user, &json!({ "password": name, "tags": "" }))?;
    let permission = json!({ "configure": ".*", "write": ".*", "read": ".*" });
    cluster.request("PUT", &format!("permissions/{name}/{name}"), &permission)?;
    let policy = json!({ "pattern": name, "definition": { "max-length": 100 } });
    cluster.request("PUT", &format!("policies/{name}/limit"), &policy)?;
    let uri = format!("amqp://{name}:{name}@{}/{name}", cluster.address("amqp"));
    let connect = async || -> Result<Client> {
        let client = Client::connect(&uri).await?;
        for (suffix, kind) in [("durable", Kind::Durable), ("own", Kind::Exclusive)] {
            let queue = format!("{name}-{suffix}");
            client.declare(&queue, kind).await?;
            client.publish(&queue, &[7; 4096]).await?;
        }
        Ok(client)
    };
    let client = eventually(|| runtime.block_on(connect()))?;
    cluster.request("DELETE", &vhost, &Value::Null)?;
    cluster.request("DELETE", &user, &Value::Null)?;
    runtime.block_on(async move { drop(client) });
    Ok(())
}

/// Fills a new queue, consumes half of it, and deletes it.
fn pass_bulk(cluster: &Cluster<'_>, queue: &str) -> Result<()> {
    let path = format!("queues/%2F/{queue}");
    cluster.request("PUT", &path, &json!({ "durable": true }))?;
    let endpoint = cluster.endpoint(0)?;
    let connect: Connect<dyn Publisher> = Publishing::to_queue(queue).into();
    let messages = Vec::from_iter((0..BULK_MESSAGES).map(|it| (it, vec![7; BULK_BODY_BYTES])));
    let mut confirmed = 0;
    connect(&endpoint)?.publish(&messages, &mut |_, is_confirmed| {
        confirmed += u64::from(is_confirmed);
    })?;
    ensure!(confirmed == BULK_MESSAGES, "{queue} refused messages");
    let mut consumer = amqp::queue_consumer(queue)(&endpoint)?;
    for _ in 0..BULK_MESSAGES / 2 {
        eventually(|| consumer.receive()?.context("no message has arrived"))?;
        consumer.settle(Verdict::Accept)?;
    }
    drop(consumer);
    cluster.request("DELETE", &path, &Value::Null)
}

fn sample(cluster: &Cluster<'_>, member: usize, samples: &mut Samples) -> Result<()> {
    let node = cluster.node(member);
    let mut record = |resource: &str, tolerance: u64, value: u64| {
        let name = format!("{resource} of {}", cluster.name(member));
        samples.entry((name, tolerance)).or_default().push(value);
    };
    let files = eventually(|| metric(node, "rabbitmq_process_open_fds"))?;
    record("open files", FILES_TOLERANCE, files as u64);
    record("disk bytes", DISK_TOLERANCE_BYTES, node.disk_bytes()?);
    if member > 0 {
        return Ok(());
    }
    // The other uses are estimates. If they were too high, their sum would hide a leak.
    let text = eventually(|| http::get(&node.address("metrics"), "/metrics"))?;
    let value = |series: &str| -> Option<u64> {
        let line = text.lines().find(|it| it.starts_with(series))?;
        line.rsplit_once(' ')?.1.parse().ok()
    };
    let total = value("rabbitmq_process_resident_memory_bytes");
    let code = value("warren_memory_bytes{use=\"code\"");
    let (total, code) = total.zip(code).context("a memory metric is missing")?;
    let resident = total.saturating_sub(code);
    record("resident bytes", RESIDENT_TOLERANCE_BYTES, resident);
    // Only a build with glibc can tell the heap in use from the allocator's overhead.
    if let Some(allocator) = value("warren_memory_bytes{use=\"allocator\"") {
        record(
            "heap bytes",
            HEAP_TOLERANCE_BYTES,
            resident.saturating_sub(allocator),
        );
    }
    Ok(())
}

/// The samples of `warren_memory_bytes`, one per line.
fn memory_by_use(node: &Node) -> Result<String> {
    let text = http::get(&node.address("metrics"), "/metrics")?;
    let lines = text.lines();
    let lines = Vec::from_iter(lines.filter(|it| it.starts_with("warren_memory_bytes{")));
    ensure!(!lines.is_empty(), "warren_memory_bytes is missing");
    Ok(lines.join("\n"))
}

/// How far the median of the last third exceeds the median of the middle third. The first third is
/// the warm-up, in which caches fill. It needs at least three values.
fn growth(values: &[u64]) -> u64 {
    let median = |part: &[u64]| {
        let mut sorted = part.to_vec();
        sorted.sort_unstable();
        sorted[sorted.len() / 2]
    };
    let third = values.len() / 3;
    let (middle, last) = values[values.len() - 2 * third..].split_at(third);
    median(last).saturating_sub(median(middle))
}

pub(super) fn soak_notices_steady_growth_but_not_warm_up_or_spikes(
    _: &Context,
    _: &Runtime,
) -> Result<()> {
    let growth_of = |value: fn(u64) -> u64| growth(&Vec::from_iter((0..27).map(value)));
    let found = [
        // Steady growth is noticed, also below a sawtooth, and also if it begins late.
        growth_of(|round| 100 + 2 * round),
        growth_of(|round| 2 * round + 50 * (round % 3)),
        growth_of(|round| 10 * round.saturating_sub(18)),
        // A warm-up, a sawtooth, a spike and a decline are not growth.
        growth_of(|round| 100 * round.min(9)),
        growth_of(|round| 50 * (round % 3)),
        growth_of(|round| if round == 26 { 900 } else { 100 }),
        growth_of(|round| 100 - round),
    ];
    ensure!(found == [18, 18, 40, 0, 0, 0, 0], "{found:?}");
    Ok(())
}
