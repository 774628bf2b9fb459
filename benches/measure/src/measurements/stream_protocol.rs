//! `measure stream-protocol`: publishing and replaying with `perfTest` of RabbitMQ's Go client.
//!
//! `perfTest` has no limit on messages, and prints only its average rates so far, once per second.
//! `warren perf` therefore writes the backlog, and counts are derived from those rates.

use std::fs;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use warren_launcher::{self as launcher, Starting};
use xtask_call::Call;

use crate::brokers::{Broker, TempDir};
use crate::table::{Figures, markdown, side_by_side};

const MODULE: &str = "github.com/rabbitmq/rabbitmq-stream-go-client";
const VERSION: &str = "v1.8.3";
/// `perfTest` resets its averages after this time.
const RUN_LIMIT: Duration = Duration::from_secs(60);
/// `perfTest` adds a timestamp to each body.
const TIMESTAMP_BYTES: u64 = 8;
/// The derived count is slightly too low if a line is printed late.
const COMPLETE: f64 = 0.99;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The sizes of the cluster
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "1,3"
    )]
    nodes: Vec<NonZeroUsize>,
    /// The sizes of a body in bytes
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "100,1024",
        value_parser = clap::value_parser!(u64).range(8..=4096))]
    sizes: Vec<u64>,
    /// How long to publish
    #[arg(long, value_name = "N", default_value_t = 10,
        value_parser = clap::value_parser!(u16).range(1..=50))]
    seconds: u16,
    /// The size of the replayed backlog
    #[arg(long, value_name = "N", default_value_t = 1000)]
    megabytes: u64,
    /// Measure only Warren
    #[arg(long)]
    no_rabbitmq: bool,
}

/// # Errors
/// If Go is missing, a broker does not start, or a load fails.
pub(super) fn run(binary: &Path, rounds: usize, options: &Options) -> Result<()> {
    let directory = TempDir::new("perf-test")?;
    let tools = Tools {
        warren: binary,
        perf_test: build_perf_test(&directory.0)?,
        options,
    };
    let mut tables = Vec::new();
    for &nodes in &options.nodes {
        for &size in &options.sizes {
            tables.push(tools.compare(nodes.get(), size, rounds)?);
        }
    }
    println!(
        "\nMedians of {rounds} rounds (least..most).\n\n{}",
        tables.join("\n")
    );
    println!("- Warren confirms after a majority has synced. RabbitMQ confirms without a sync.");
    println!("- perfTest uses the system's socket buffers instead of its own 8 KiB.");
    println!("- CPU time is that of all nodes, without the client.");
    println!("- The target is 1 × for confirms per second and for replays per CPU-second.");
    Ok(())
}

/// Builds `perfTest` with the system's socket buffers, for which it has no flag. With the client's
/// default of 8 KiB, a replay from RabbitMQ over loopback would measure only a timer of TCP.
fn build_perf_test(directory: &Path) -> Result<PathBuf> {
    let go = || Call::new("go").arg("-C").arg(directory.to_string_lossy());
    let package = format!("{MODULE}/perfTest");
    let manifest = format!("module measure\ngo 1.25.0\nrequire {MODULE} {VERSION}\n");
    fs::write(directory.join("go.mod"), manifest).context("cannot write go.mod")?;
    go().args(["get", "-tool"])
        .arg(format!("{package}@{VERSION}"))
        .run()?;
    go().args(["mod", "vendor"]).run()?;
    let path = directory.join(format!("vendor/{MODULE}/pkg/stream/constants.go"));
    let source = fs::read_to_string(&path).context("cannot read the client's constants")?;
    ensure!(
        source.matches("= 8192").count() == 2,
        "cannot find the two socket buffers in {}",
        path.display()
    );
    fs::write(&path, source.replace("= 8192", "= 0")).context("cannot change the buffers")?;
    go().arg("build").arg(package).run()?;
    Ok(directory.join("perfTest"))
}

struct Tools<'a> {
    warren: &'a Path,
    perf_test: PathBuf,
    options: &'a Options,
}

impl Tools<'_> {
    fn compare(&self, nodes: usize, size: u64, rounds: usize) -> Result<String> {
        let title = format!("{size} bytes, cluster of {nodes}");
        let mut warren = Figures::default();
        let mut rabbitmq = Figures::default();
        for round in 1..=rounds {
            println!("\n# {title}, round {round} of {rounds}");
            self.measure(
                &Broker::warren_with_streams(self.warren, nodes)?,
                size,
                &mut warren,
            )?;
            if !self.options.no_rabbitmq
                && let Some(broker) = Broker::rabbitmq_with_streams(nodes)?
            {
                self.measure(&broker, size, &mut rabbitmq)?;
            }
        }
        if rabbitmq.rows().is_empty() {
            return Ok(markdown(&[title.as_str(), "Warren"], &warren.rows()));
        }
        let rows = side_by_side(&[rabbitmq, warren]);
        Ok(markdown(
            &[title.as_str(), "RabbitMQ", "Warren", "ratio"],
            &rows,
        ))
    }

    fn measure(&self, broker: &Broker, size: u64, figures: &mut Figures) -> Result<()> {
        self.replay(broker, size, figures)?;
        let flags = format!(
            "--streams published --consumers 0 --fixed-body {} --max-length-bytes 1GB \
             --stream-max-segment-size-bytes 100MB",
            size - TIMESTAMP_BYTES
        );
        let seconds = usize::from(self.options.seconds);
        let (rates, cpu) = self.watch(broker, &flags, "confirm", |it| it.len() >= seconds)?;
        ensure!(count(&rates) > 0.0, "no message was confirmed");
        figures.add("confirmed per second", rates[seconds - 1]);
        figures.add("confirmed per CPU-second", count(&rates) / cpu);
        Ok(())
    }

    fn replay(&self, broker: &Broker, size: u64, figures: &mut Figures) -> Result<()> {
        let flags = "--streams replayed-0 --publishers 0";
        // `perfTest` accepts only a stream with its own arguments, so it must create the stream.
        self.watch(broker, flags, "consume", |it| !it.is_empty())?;
        let messages = self.options.megabytes * 1_000_000 / size;
        let backlog = format!(
            "perf throughput --consumers 0 --predeclared --prefix replayed --size {size} \
             --messages {messages} --uri stream://{}",
            address(broker)?
        );
        Call::new(self.warren)
            .args(backlog.split_whitespace())
            .run()?;
        let is_complete = |rates: &[f64]| count(rates) >= COMPLETE * messages as f64;
        let (rates, cpu) = self.watch(broker, flags, "consume", is_complete)?;
        figures.add("replayed per CPU-second", count(&rates) / cpu);
        // The last average includes idle time.
        match rates[..] {
            [.., rate, _] => figures.add("replayed per second", rate),
            _ => println!("# the replay was too short for a rate; raise --megabytes"),
        }
        Ok(())
    }

    /// Runs `perfTest` until the rates in one column suffice. Also returns the broker's CPU time.
    fn watch(
        &self,
        broker: &Broker,
        flags: &str,
        column: &str,
        is_done: impl Fn(&[f64]) -> bool,
    ) -> Result<(Vec<f64>, f64)> {
        let uri = format!("rabbitmq-stream://guest:guest@{}/%2f", address(broker)?);
        println!("+ perfTest --uris {uri} {flags}");
        let mut command = Command::new(&self.perf_test);
        command
            .args(["silent", "--no-color", "--uris", &uri])
            .args(flags.split_whitespace());
        let log = broker.file("perf-test");
        fs::write(&log, "").context("cannot empty the log of perfTest")?;
        let before = broker.cpu_seconds()?;
        let mut load = Starting::spawn(&mut command, log.clone())?;
        let mut rates: Vec<f64> = Vec::new();
        launcher::until("perfTest", RUN_LIMIT, || {
            ensure!(load.process.0.try_wait()?.is_none(), "perfTest has exited");
            rates = fs::read_to_string(&log)?
                .lines()
                .filter_map(|it| rate_in(it, column))
                .collect();
            Ok(is_done(&rates))
        })
        .with_context(|| launcher::tail(&log))?;
        Ok((rates, broker.cpu_seconds()? - before))
    }
}

fn address(broker: &Broker) -> Result<String> {
    broker
        .address(0, "stream")
        .context("the broker has no stream listener")
}

fn rate_in(line: &str, column: &str) -> Option<f64> {
    let (number, _) = line.split_once(column)?.1.split_once("msg/s")?;
    number.trim().replace(',', "").parse().ok()
}

/// The number of messages so far, from the average rate after each second.
fn count(rates: &[f64]) -> f64 {
    rates.last().map_or(0.0, |it| it * rates.len() as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_read_only_from_lines_of_statistics() {
        let line = "[info] publish 9.0 msg/s | confirm 1,234.5 msg/s | consume      0.0 msg/s |";
        assert_eq!(rate_in(line, "confirm"), Some(1234.5));
        assert_eq!(rate_in(line, "consume"), Some(0.0));
        assert_eq!(rate_in("[consume] Starting 1 consumer(s)", "consume"), None);
    }
}
