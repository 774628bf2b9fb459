//! `cargo xtask measure NAME`: each measurement starts its brokers, prints every command, and ends
//! with a Markdown table for the manual's performance page.
//!
//! `measurements/` has one file per measurement. The other modules are their shared tools. Brokers
//! alternate within a round, so that background load affects all of them equally.

mod admin;
mod brokers;
mod busy_cores;
mod chart;
mod checked_load;
mod cpu_quota;
mod definitions_file;
mod delays;
mod disk;
mod http;
mod measurements;
mod process;
mod table;
mod users_load;
mod volume;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Parser;
use xtask_call::Call;

use delays::Delays;
use measurements::Measurement;

/// Starts brokers and measures them.
#[derive(Parser)]
#[command(bin_name = "cargo xtask measure", subcommand_value_name = "NAME")]
#[command(subcommand_help_heading = "Measurements")]
#[command(after_help = "Environment:
  WARREN_BIN       Measure this `warren` instead of building one
  WARREN_RABBITMQ  The bin directory of the RabbitMQ to compare with [default: Debian's]")]
struct CommandLine {
    #[command(subcommand)]
    measurement: Measurement,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(clap::Args)]
struct CommonOptions {
    /// Build Warren with the `fast` profile instead of `release`
    #[arg(long, global = true)]
    fast: bool,
    /// Build Warren with the `dist` profile of published binaries, which adds LTO
    #[arg(long, global = true, conflicts_with = "fast")]
    dist: bool,
    /// Report the medians of this many rounds [default: 1 to 5, or 50 for `failover`]
    #[arg(long, global = true, value_name = "N")]
    rounds: Option<NonZeroUsize>,
    /// Start Warren's nodes with the counters of ten years of heavy use
    #[arg(long, global = true)]
    aged: bool,
    #[command(flatten)]
    delays: Delays,
}

impl CommonOptions {
    fn rounds_or(&self, default: usize) -> usize {
        self.rounds.map_or(default, NonZeroUsize::get)
    }

    /// Builds `warren` and returns its path, unless `WARREN_BIN` names an existing binary.
    fn build_warren(&self) -> Result<PathBuf> {
        if let Some(binary) = std::env::var_os("WARREN_BIN") {
            return Ok(binary.into());
        }
        let profile = match (self.fast, self.dist) {
            (true, _) => "fast",
            (_, true) => "dist",
            _ => "release",
        };
        Call::cargo("build")
            .args(["--profile", profile, "--package", "warren"])
            .run()?;
        // This program is in the directory of another profile.
        let program = std::env::current_exe()?;
        let target = program.ancestors().nth(2);
        let target = target.context("cannot find the target directory; set WARREN_BIN")?;
        Ok(target.join(profile).join("warren"))
    }
}

fn main() -> ExitCode {
    let line = CommandLine::parse();
    brokers::set_aged(line.common.aged);
    match line.measurement.run(&line.common) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("measure: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Without this check, a wrong path would be noticed only after the first load.
fn existing_file(path: &str) -> std::io::Result<PathBuf> {
    std::fs::canonicalize(path)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    fn parse(line: &str) -> Result<CommandLine, clap::Error> {
        CommandLine::try_parse_from(["measure"].into_iter().chain(line.split_whitespace()))
    }

    #[test]
    fn command_line_definition_is_consistent() {
        CommandLine::command().debug_assert();
    }

    #[test]
    fn common_flags_are_accepted_before_and_after_the_name() {
        for line in ["--fast --rounds 2 tls", "tls --fast --rounds 2"] {
            let common = parse(line).unwrap().common;
            assert!(common.fast && common.rounds_or(5) == 2, "{line}");
        }
    }

    #[test]
    fn flags_override_the_delays_of_a_measurement() {
        let micros = |line: &str| {
            let line = parse(line).unwrap();
            let delays = line.measurement.delays(line.common.delays).ok()?;
            Some((delays.round_trip().as_micros(), delays.sync().as_micros()))
        };
        assert_eq!(micros("workloads"), Some((0, 0)));
        assert_eq!(micros("--round-trip-ms 0.5 workloads"), Some((500, 0)));
        assert_eq!(micros("zones"), Some((2000, 1000)));
        assert_eq!(micros("regions --sync-ms 0"), Some((60_000, 0)));
        assert_eq!(micros("failover --sync-ms 1"), None);
    }

    #[test]
    fn error_for_a_negative_delay_names_the_valid_range() {
        for line in ["zones --sync-ms -1", "--round-trip-ms -0.5 zones"] {
            let error = parse(line).err().unwrap().to_string();
            assert!(error.contains("from 0 to 1000"), "{error}");
        }
    }

    #[test]
    fn invalid_value_or_flag_of_another_measurement_is_refused() {
        for line in [
            "tls --rounds 0",
            "tls --fast --dist",
            "zones --seconds 0",
            "zones --baseline missing/warren",
            "zones --sync-ms=-1",
            "zones --round-trip-ms NaN",
            "scale-out --nodes 3,0",
            "stream-protocol --nodes 0",
            "capacity --queues 199",
            "users --nodes 2",
            "volume --iops 0",
            "threads --threads 1,0",
            "workloads --no-rabbitmq --chart a.svg",
            "versus --other amqp://127.0.0.1",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
