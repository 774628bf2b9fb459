//! `warren connection`, `channel` and `consumer`: lists the clients of all nodes and closes
//! connections.

use std::collections::BTreeMap;
use std::io::{self, Write as _};

use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;
use serde_json::json;

use super::client::{self, Target, refused};
use super::output;
use super::statistics::{Statistics, channels, consumers};
use super::tables::{self, Details};
use warren_api::admin_v1 as proto;

/// Arguments of the connection, channel and consumer commands.
#[derive(clap::Args)]
pub(crate) struct Arguments<Action: Subcommand> {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    verb: Action,
}

/// Selects the connections that match all given filters.
#[derive(clap::Args)]
pub(crate) struct Filter {
    /// The client's HOST:PORT, or the full connection name.
    connection: Option<String>,
    /// Only connections to this vhost.
    #[arg(long, value_name = "NAME")]
    vhost: Option<String>,
    /// Only connections of this user.
    #[arg(long, value_name = "NAME")]
    of_user: Option<String>,
}

#[derive(Subcommand)]
pub(crate) enum Connections {
    /// List connections.
    List(Filter),
    /// Show a connection with its channels and consumers.
    Show {
        /// The client's HOST:PORT, or the full connection name.
        connection: String,
    },
    /// Close connections. Their unacknowledged messages are requeued.
    #[command(group = clap::ArgGroup::new("which").required(true).multiple(true)
        .args(["connection", "vhost", "of_user"]))]
    Close {
        #[command(flatten)]
        filter: Filter,
        /// The reason to send to the clients.
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
}

#[derive(Subcommand)]
pub(crate) enum Channels {
    /// List channels.
    List(Filter),
    /// Show a channel with its consumers.
    Show {
        /// The client's HOST:PORT, or the full connection name.
        connection: String,
        /// The channel number.
        number: u32,
    },
}

#[derive(Subcommand)]
pub(crate) enum Consumers {
    /// List consumers.
    List(ConsumerFilter),
    /// Show all consumers with the given tag.
    Show {
        /// The consumer tag, which clients on different channels may share.
        tag: String,
        #[command(flatten)]
        filter: ConsumerFilter,
    },
}

#[derive(clap::Args)]
pub(crate) struct ConsumerFilter {
    #[command(flatten)]
    filter: Filter,
    /// Only consumers of this queue.
    #[arg(long, value_name = "NAME")]
    queue: Option<String>,
}

impl Filter {
    fn request(self) -> proto::ListConnectionsRequest {
        proto::ListConnectionsRequest {
            name: self.connection,
            vhost: self.vhost,
            user: self.of_user,
            ..Default::default()
        }
    }
}

/// Finds the only connection with this name.
async fn named(statistics: &mut Statistics, name: String) -> Result<[proto::ClientConnection; 1]> {
    let request = proto::ListConnectionsRequest {
        name: Some(name.clone()),
        ..Default::default()
    };
    let found = statistics.connections(request).await.map_err(refused)?;
    ensure!(!found.is_empty(), "no connection '{name}'");
    let one = found.try_into().ok();
    one.with_context(|| {
        format!(
            "several connections match '{name}'; use the full name from `warren connection list \
             --json`"
        )
    })
}

/// Prints one line per reason. It uses standard error, because scripts parse the table.
fn note_blocked(connections: &[proto::ClientConnection]) {
    let mut counts = BTreeMap::<(&str, &str), usize>::new();
    for connection in connections
        .iter()
        .filter(|it| !it.blocked_reason.is_empty())
    {
        let verb = if connection.state == "flow" {
            "slowed"
        } else {
            "blocked"
        };
        *counts
            .entry((&connection.blocked_reason, verb))
            .or_default() += 1;
    }
    for ((reason, verb), count) in counts {
        let reason = output::printable(reason);
        match count {
            1 => eprintln!("note: 1 connection is {verb}: {reason}"),
            _ => eprintln!("note: {count} connections are {verb}: {reason}"),
        }
    }
}

/// Connects, and calls `work` with the subcommand, the statistics client and the `--json` flag.
fn with<Action: Subcommand>(
    arguments: Arguments<Action>,
    work: impl AsyncFnOnce(Action, Statistics, bool) -> Result<()>,
) -> Result<i32> {
    let Arguments { target, verb } = arguments;
    client::run(async {
        work(verb, Statistics::new(target.connect().await?), target.json).await?;
        Ok(0)
    })
}

/// Runs `warren connection` and returns the exit code.
pub(crate) fn run(arguments: Arguments<Connections>) -> Result<i32> {
    with(
        arguments,
        async |verb, mut statistics, is_json| match verb {
            Connections::List(filter) => {
                let found = statistics.connections(filter.request()).await;
                let found = found.map_err(refused)?;
                tables::list(&found, is_json)?;
                if !is_json {
                    note_blocked(&found);
                }
                Ok(())
            }
            Connections::Show { connection } => {
                let found = named(&mut statistics, connection).await?;
                let channels = channels(&found);
                let details = Details::of(&found[0]).with("channel_details", &channels);
                Ok(details
                    .with("consumer_details", &consumers(&channels, None))
                    .print(is_json)?)
            }
            Connections::Close { filter, reason } => {
                let name = filter.connection.clone();
                let found = statistics.connections(filter.request()).await;
                let found = found.map_err(refused)?;
                if let Some(name) = name {
                    ensure!(!found.is_empty(), "no connection '{name}'");
                }
                let closed = statistics.close(&found, &reason.unwrap_or_default()).await;
                let closed = closed.map_err(refused)?;
                Ok(match is_json {
                    true => output::json(&json!({ "connections": closed })),
                    false => writeln!(io::stdout(), "{closed} connections closed"),
                }?)
            }
        },
    )
}

/// Runs `warren channel` and returns the exit code.
pub(crate) fn run_channels(arguments: Arguments<Channels>) -> Result<i32> {
    with(
        arguments,
        async |verb, mut statistics, is_json| match verb {
            Channels::List(filter) => {
                let found = statistics.connections(filter.request()).await;
                Ok(tables::list(&channels(&found.map_err(refused)?), is_json)?)
            }
            Channels::Show { connection, number } => {
                let found = named(&mut statistics, connection).await?;
                let channel = channels(&found)
                    .into_iter()
                    .find(|it| it.channel.number == number);
                let channel =
                    channel.with_context(|| format!("the connection has no channel {number}"))?;
                let details =
                    Details::of(&channel).with("consumer_details", &consumers(&[channel], None));
                Ok(details.print(is_json)?)
            }
        },
    )
}

/// Runs `warren consumer` and returns the exit code.
pub(crate) fn run_consumers(arguments: Arguments<Consumers>) -> Result<i32> {
    with(arguments, async |verb, mut statistics, is_json| {
        let (tag, ConsumerFilter { filter, queue }) = match verb {
            Consumers::List(filter) => (None, filter),
            Consumers::Show { tag, filter } => (Some(tag), filter),
        };
        let request = proto::ListConnectionsRequest {
            queue: queue.clone().map(Into::into),
            ..filter.request()
        };
        let found = statistics.connections(request).await.map_err(refused)?;
        let mut found = consumers(&channels(&found), queue.as_deref());
        let Some(tag) = tag else {
            return Ok(tables::list(&found, is_json)?);
        };
        found.retain(|it| it.consumer.tag == tag);
        ensure!(!found.is_empty(), "no consumer '{tag}' matches the filters");
        Ok(tables::show_each(&found, is_json)?)
    })
}
