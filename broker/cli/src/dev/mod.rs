//! `warren dev`: runs a local development cluster, with one child process per node.
//!
//! Invariants:
//! - With the same port offset, node `i` always has the same addresses.
//! - A child that exits is reported, and is restarted only by `warren dev start`.
//! - Signals go only to this process's own running children. `kill` and `start` therefore ask this
//!   process to act (`control`).
//! - On exit, all children are stopped and temporary data is deleted, even if the terminal was
//!   closed.

mod control;
mod demo;
mod nodes;
mod readiness;
mod signals;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Subcommand;
use warren_config::protocols::OptionalProtocol;

use control::{Command, Control};
use nodes::{DataDirectory, Nodes};
use signals::Signals;

pub(super) const NODES_MAX: u16 = 20;
/// With a higher offset, the last node's cluster port would exceed 65535.
const OFFSET_MAX: i64 = 65_535 - 25_671 - NODES_MAX as i64;
/// The interval at which to check whether child processes have exited.
const POLL: Duration = Duration::from_millis(100);
/// The time limit for child processes to exit after SIGTERM.
const STOP_LIMIT: Duration = Duration::from_secs(60);

/// Run a cluster on this machine until Ctrl-C.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(subcommand)]
    verb: Option<Action>,
    /// Number of nodes.
    #[arg(long, value_name = "N", default_value_t = 3,
        value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: u16,
    /// Offset added to all ports. Without it, node i uses AMQP 5671+i, HTTP 15671+i, metrics
    /// 15691+i and cluster 25671+i.
    #[arg(long, value_name = "K", default_value_t = 0, global = true,
        value_parser = clap::value_parser!(u16).range(0..=OFFSET_MAX))]
    port_offset: u16,
    /// Also serve these protocols: all, or a comma-separated list. Node i uses mqtt 1882+i, stomp
    /// 61612+i, web-mqtt 16674+i, web-stomp 17673+i, web-amqp 18677+i and stream 5551+i.
    #[arg(long, value_name = "LIST", value_parser = OptionalProtocol::parse_list)]
    protocols: Option<BTreeSet<OptionalProtocol>>,
    /// Keep the nodes' data in this directory and reuse it (default: a temporary directory that is
    /// deleted on exit).
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Run a small sample workload, so that the web console has something to show.
    #[arg(long)]
    demo: bool,
}

#[derive(Subcommand)]
enum Action {
    /// Kill a node of the running development cluster with SIGKILL.
    Kill {
        /// The node's number, starting at 1.
        node: u16,
    },
    /// Restart a stopped node of the running development cluster.
    Start {
        /// The node's number, starting at 1.
        node: u16,
    },
}

/// Runs the cluster, or sends a command to the running one. Returns the exit code.
pub(super) fn run(arguments: &Arguments) -> anyhow::Result<i32> {
    let offset = arguments.port_offset;
    let command = match arguments.verb {
        Some(Action::Kill { node }) => Command::Kill(node),
        Some(Action::Start { node }) => Command::Start(node),
        None => {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .context("cannot start the runtime")?;
            return runtime.block_on(serve(arguments));
        }
    };
    println!("{}", control::send_command(offset, command)?);
    Ok(0)
}

async fn serve(arguments: &Arguments) -> anyhow::Result<i32> {
    let mut signals = Signals::new().context("cannot listen for signals")?;
    let mut control = Control::open(arguments.port_offset)?;
    let directory = DataDirectory::new(
        arguments.keep.as_deref(),
        arguments.nodes,
        arguments.port_offset,
    )?;
    let mut nodes = Nodes::new(directory.path(), arguments.nodes, arguments.port_offset)?;
    for protocol in arguments.protocols.iter().flatten() {
        nodes.enable(*protocol)?;
    }
    for number in 1..=arguments.nodes {
        say(&nodes.start(number)?);
    }
    let mut poll = tokio::time::interval(POLL);
    let settled = readiness::wait(nodes.endpoints());
    let mut settled = std::pin::pin!(settled);
    let mut ready = false;
    let mut demo = std::pin::pin!(demo::run(nodes.endpoints()));
    loop {
        tokio::select! {
            () = signals.end() => break,
            () = &mut settled, if !ready => {
                ready = true;
                say("ready");
                // Scripts parse standard output line by line.
                warn(&format!("web console at {} (log in as guest, password guest)",
                    nodes.console_url()));
            }
            () = &mut demo, if ready && arguments.demo => {}
            request = control.next() => {
                let result = match request.command {
                    Command::Kill(node) => nodes.kill(node),
                    Command::Start(node) => nodes.start(node),
                };
                if let Ok(text) = &result {
                    say(text);
                }
                request.respond(result).await;
            }
            _ = poll.tick() => nodes.ended().iter().for_each(|text| say(text)),
        }
    }
    say("stopping");
    stop(&mut nodes, &mut signals).await
}

/// Prints a line. A closed output is ignored, because the nodes must still be supervised.
fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Prints a line to standard error.
fn warn(line: &str) {
    let _ = writeln!(std::io::stderr(), "warren: {line}");
}

/// Sends SIGTERM to all child processes and waits for them. A second signal kills them.
async fn stop(nodes: &mut Nodes, signals: &mut Signals) -> anyhow::Result<i32> {
    nodes.terminate();
    let mut poll = tokio::time::interval(POLL);
    let limit = tokio::time::sleep(STOP_LIMIT);
    let mut limit = std::pin::pin!(limit);
    let mut failed = false;
    while nodes.is_any_running() {
        tokio::select! {
            _ = poll.tick() => {
                for text in nodes.ended() {
                    say(&text);
                    failed |= !text.ends_with(nodes::STOPPED);
                }
            }
            () = signals.second_signal() => {
                nodes.kill_all();
                bail!("received a second signal and killed the nodes");
            }
            () = &mut limit => {
                nodes.kill_all();
                bail!("killed the nodes that did not stop within {STOP_LIMIT:?}");
            }
        }
    }
    Ok(i32::from(failed))
}
