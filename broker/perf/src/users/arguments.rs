//! The flags of `warren perf users`.

use std::path::PathBuf;
use std::time::Duration;

use clap::value_parser;
use serde_json::{Value, json};

use super::ledger::BROADCASTS_MAX;
use crate::arguments::{Common, QueueArgument, size, time};
use crate::stamp::Stamp;

/// Leaves room for a suffix within the 255 bytes of an AMQP name.
const PREFIX_BYTES_MAX: usize = 200;
const THREADS_HELP: &str = "Number of threads for the gateways [default: 1]";

#[derive(clap::Args, Debug, Clone)]
#[command(mut_arg("threads", |flag| flag.help(THREADS_HELP)))]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(super) common: Common,
    /// Number of users, each with a queue, two bindings and a consumer.
    #[arg(long, value_name = "N", default_value_t = 10_000,
        value_parser = value_parser!(u32).range(1..=100_000_000))]
    pub(super) users: u32,
    /// Number of connections among which the users are divided, at most one per user.
    #[arg(long, value_name = "N", default_value_t = 600,
        value_parser = value_parser!(u32).range(1..=100_000))]
    gateways: u32,
    /// Declare exclusive instead of durable queues.
    #[arg(long)]
    pub(super) exclusive: bool,
    /// A queue argument. Numbers and booleans keep their type; `K=str:V` forces a string.
    #[arg(long, value_name = "K=V", value_parser = queue_argument)]
    pub(super) queue_arg: Vec<QueueArgument>,
    /// Prefix for queue and exchange names [default: perf-PID].
    #[arg(long, value_name = "NAME", value_parser = prefix)]
    pub(super) prefix: Option<String>,
    /// Total messages per second to random users, from the steady phase on.
    #[arg(long, value_name = "RATE", default_value_t = 500,
        value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub(super) rate: u32,
    /// Body size of a message to one user, such as 24 (the minimum), 1k or 10m.
    #[arg(long, value_name = "BYTES", default_value = "1k", value_parser = body_size)]
    pub(super) size: usize,
    /// Length of the idle phase.
    #[arg(long, value_name = "SECS", default_value = "10", value_parser = time)]
    pub(super) idle: Duration,
    /// Length of the steady phase.
    #[arg(long, value_name = "SECS", default_value = "20", value_parser = time)]
    pub(super) time: Duration,
    /// Number of messages to all users, published without a pause (0 to 64).
    #[arg(long, value_name = "N", default_value_t = 1,
        value_parser = value_parser!(u64).range(0..=BROADCASTS_MAX))]
    pub(super) broadcasts: u64,
    /// Body size of a broadcast, at least 24.
    #[arg(long, value_name = "BYTES", default_value = "1k", value_parser = body_size)]
    pub(super) broadcast_size: usize,
    /// Add a phase in which all gateways drop their connections and reconnect together.
    #[arg(long)]
    pub(super) reconnect_storm: bool,
    /// Add a phase of this length in which you can kill or restart nodes. Several values add
    /// several phases. SIGUSR1 ends the current one early.
    #[arg(long, value_name = "SECS", value_delimiter = ',', value_parser = time)]
    pub(super) fault_time: Vec<Duration>,
    /// Extend the arrival, broadcast and reconnect phases by this long, so that they include work
    /// that the broker defers.
    #[arg(long, value_name = "SECS", default_value = "3", value_parser = time)]
    pub(super) cooldown: Duration,
    /// Fail if a phase makes no progress for this long.
    #[arg(long, value_name = "SECS", default_value = "120", value_parser = patience)]
    pub(super) patience: Duration,
    /// Treat a connection as lost if the broker's machine is silent for this long.
    #[arg(long, value_name = "SECS", value_parser = value_parser!(u16).range(1..=3600))]
    pub(super) tcp_timeout: Option<u16>,
    /// Do not delete the durable queues and the exchanges after the run.
    #[arg(long)]
    pub(super) keep: bool,
    /// Also write the summary and plots of throughput and latency to this HTML file.
    #[arg(long, value_name = "FILE")]
    pub(super) report: Option<PathBuf>,
}

impl Arguments {
    pub(super) fn gateways(&self) -> u32 {
        self.gateways.min(self.users)
    }

    /// The settings that the HTML report shows.
    pub(super) fn settings(&self, prefix: &str) -> Value {
        json!({
            // The debug form of a URI has no password.
            "brokers": Vec::from_iter(self.common.uri.iter().map(|uri| format!("{uri:?}"))),
            "prefix": prefix,
            "exclusive": self.exclusive,
            "queue_arguments": self.queue_arg,
            "rate": self.rate,
            "size": self.size,
            "broadcasts": self.broadcasts,
            "broadcast_size": self.broadcast_size,
            "cooldown": self.cooldown.as_secs_f64(),
        })
    }
}

fn body_size(text: &str) -> Result<usize, String> {
    match size(text)? {
        ..Stamp::BYTES_WITH_RUN => Err("the checks need a body of at least 24 bytes".to_owned()),
        bytes => Ok(bytes),
    }
}

fn prefix(text: &str) -> Result<String, String> {
    if text.len() > PREFIX_BYTES_MAX {
        return Err(format!("the prefix exceeds {PREFIX_BYTES_MAX} bytes"));
    }
    Ok(text.to_owned())
}

fn patience(text: &str) -> Result<Duration, String> {
    let patience = time(text)?;
    if patience.is_zero() {
        return Err("expected a number of seconds above 0".to_owned());
    }
    Ok(patience)
}

fn queue_argument(text: &str) -> Result<QueueArgument, String> {
    let argument: QueueArgument = text.parse()?;
    if argument.is_stream() {
        return Err("the users load does not support streams. Use classic or quorum".to_owned());
    }
    Ok(argument)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command() -> clap::Command {
        <Arguments as clap::Args>::augment_args(clap::Command::new("users"))
    }

    #[test]
    fn zero_patience_and_streams_exit_with_code_2() {
        let exit_code = |flag| {
            let parsed = command().try_get_matches_from(["users", flag]);
            parsed.map_or_else(|error| error.exit_code(), |_| 0)
        };
        assert_eq!(exit_code("--patience=0"), 2);
        assert_eq!(exit_code("--patience=0.5"), 0);
        assert_eq!(exit_code("--queue-arg=x-queue-type=stream"), 2);
        assert_eq!(exit_code("--queue-arg=x-queue-type=quorum"), 0);
    }

    #[test]
    fn help_states_the_default_of_one_thread() {
        let help = command().render_long_help().to_string();
        assert!(help.contains(THREADS_HELP), "{help}");
    }
}
