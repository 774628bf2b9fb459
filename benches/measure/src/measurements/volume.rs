//! `measure volume`: one node on a model of a cloud volume, with backlogs that are old or cold.

use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;
use warren_launcher::{self as launcher, Process};
use xtask_call::Call;

use crate::brokers::Broker;
use crate::table::{Figures, field, markdown};
use crate::volume::{Speed, Volume};

const BODY_BYTES: f64 = 1024.0;
const CONSUME: &str = "--ack multiple:100 --prefetch 1000";
const BUSY: &str = "throughput --prefix busy --queues 4 --producers 2 --consumers 2 --confirm 2000";
const BYSTANDER: &str = "latency --prefix bystander --rate 100 --confirm 100";

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    speed: Speed,
    /// The number of old messages beside which the busy queues are measured
    #[arg(long, default_value_t = 10_000_000, value_name = "N")]
    old_messages: u64,
}

type Scenario = fn(&Node<'_>, &mut Figures) -> Result<()>;

/// Each scenario gets a new volume and a new node.
pub(super) fn run(binary: &Path, rounds: usize, options: &Options) -> Result<()> {
    let mut figures = Figures::default();
    for round in 1..=rounds {
        println!("\n# round {round} of {rounds}");
        for scenario in [busy_queues as Scenario, cold_drain, returning_users] {
            let volume = Volume::mount()?;
            let broker = Broker::warren_in(binary, &volume.path.join("data"))?;
            scenario(
                &Node {
                    binary,
                    options,
                    broker,
                    volume: &volume,
                },
                &mut figures,
            )?;
        }
    }
    let Speed {
        bandwidth,
        iops,
        latency_micros,
    } = options.speed;
    let volume = format!("{bandwidth} MB/s, {iops} IOPS, {latency_micros} µs");
    let table = markdown(&["messages of 1 KiB", &volume], &figures.rows());
    println!("\nMedians of {rounds} rounds (least..most).\n\n{table}");
    Ok(())
}

fn busy_queues(node: &Node<'_>, figures: &mut Figures) -> Result<()> {
    let busy = format!("{BUSY} {CONSUME}");
    node.prepare(&format!("{busy} --messages 400000"))?;
    let result = node.measure(&format!("{busy} --time 5"), BYSTANDER, "/sent")?;
    figures.add("short queues: messages per second", result.rate);
    figures.add("short queues: bytes written per byte", result.written);
    let old = "throughput --prefix old --consumers 0";
    let count = node.options.old_messages;
    node.prepare(&format!(
        "{old} --size 16 --confirm 20000 --messages {count}"
    ))?;
    // The run is long enough to include a checkpoint of the old messages.
    let messages = (count / 4).max(400_000);
    let rate = result.rate as u64 / 2;
    let load = format!("{busy} --rate {rate} --messages {messages}");
    let result = node.measure(&load, &format!("{old} --rate 50 --confirm 100"), "/sent")?;
    figures.add(
        "beside old messages: bytes written per byte",
        result.written,
    );
    Ok(())
}

fn cold_drain(node: &Node<'_>, figures: &mut Figures) -> Result<()> {
    let backlog = "throughput --prefix backlog";
    node.prepare(&format!(
        "{backlog} --consumers 0 --confirm 4000 --messages 800000"
    ))?;
    node.volume.evict()?;
    let load = format!("{backlog} --producers 0 {CONSUME} --time 4");
    let result = node.measure(&load, BYSTANDER, "/received")?;
    figures.add("cold drain: messages per second", result.rate);
    figures.add("cold drain: bytes read per byte", result.read);
    figures.add(
        "cold drain: another queue's median confirm, ms",
        result.confirm_millis,
    );
    Ok(())
}

fn returning_users(node: &Node<'_>, figures: &mut Figures) -> Result<()> {
    let users = "throughput --prefix user";
    node.prepare(&format!(
        "{users} --queues 5000 --random --consumers 0 --confirm 500 --messages 400000"
    ))?;
    node.volume.evict()?;
    let load = format!("{users} --queues 400 --producers 0 --consumers 20 {CONSUME} --time 4");
    let result = node.measure(&load, BYSTANDER, "/received")?;
    figures.add(
        "400 of 5,000 users return: messages per second",
        result.rate,
    );
    figures.add(
        "400 of 5,000 users return: operations per message",
        result.operations,
    );
    Ok(())
}

struct Node<'a> {
    binary: &'a Path,
    options: &'a Options,
    broker: Broker,
    volume: &'a Volume,
}

struct Measured {
    rate: f64,
    /// The volume's bytes per byte of bodies, and its operations per message.
    written: f64,
    read: f64,
    operations: f64,
    confirm_millis: f64,
}

impl Node<'_> {
    fn load(&self, flags: &str) -> Call {
        let common = "--durable --persistent --keep --threads 1 --patience 60 --json --uri";
        let words = flags.split_whitespace().chain(common.split_whitespace());
        let call = Call::new(self.binary).arg("perf").args(words);
        call.arg(&self.broker.uri)
    }

    /// Runs a load without the volume's limits, and waits for the writes that follow from it.
    fn prepare(&self, flags: &str) -> Result<()> {
        self.volume.set_speed(None);
        self.load(flags).output()?;
        launcher::until("the volume to become idle", launcher::READY_LIMIT, || {
            let before = self.volume.counts().written_bytes;
            thread::sleep(Duration::from_secs(2));
            Ok(self.volume.counts().written_bytes - before < 1 << 20)
        })?;
        self.volume.set_speed(Some(self.options.speed));
        Ok(())
    }

    /// Runs a load, and a light one beside it. `count` names the load's messages in its summary.
    fn measure(&self, flags: &str, beside: &str, count: &str) -> Result<Measured> {
        let before = self.volume.counts();
        let mut other = Process(self.load(beside).arg("--until-stopped").spawn()?);
        let summary: Value = serde_json::from_str(&self.load(flags).output()?)?;
        let after = self.volume.counts();
        other.terminate()?;
        let beside: Value =
            serde_json::from_reader(other.0.stdout.take().context("stdout is piped")?)?;
        let messages = field(&summary, count)?;
        Ok(Measured {
            rate: messages / field(&summary, "/seconds")?,
            written: (after.written_bytes - before.written_bytes) as f64 / messages / BODY_BYTES,
            read: (after.read_bytes - before.read_bytes) as f64 / messages / BODY_BYTES,
            operations: (after.operations - before.operations) as f64 / messages,
            confirm_millis: field(&beside, "/confirm_latency_us/p50")? / 1000.0,
        })
    }
}
