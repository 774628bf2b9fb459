//! RabbitMQ-compatible subcommands for connections, channels and consumers. Their columns are the
//! fields of `warren`'s JSON output.

use std::time::Duration;

use anyhow::Result;
use clap::Subcommand;
use serde_json::{Value, json};

use super::output::named;
use super::{Call, DATA_ERROR, Failure};
use crate::statistics::{self, Channel, Consumer, Statistics, connection_json};
use warren_api::admin_v1 as proto;

#[derive(Subcommand)]
#[command(rename_all = "snake_case")]
pub(super) enum Action {
    /// List connections.
    ListConnections {
        /// The columns to print.
        columns: Vec<String>,
    },
    /// List MQTT connections without WebSockets.
    ListMqttConnections {
        /// The columns to print.
        columns: Vec<String>,
    },
    /// List MQTT connections over WebSockets.
    ListWebMqttConnections {
        /// The columns to print.
        columns: Vec<String>,
    },
    /// List STOMP connections without WebSockets.
    ListStompConnections {
        /// The columns to print.
        columns: Vec<String>,
    },
    /// List channels.
    ListChannels {
        /// The columns to print.
        columns: Vec<String>,
    },
    /// List the consumers in a vhost.
    ListConsumers {
        /// The columns to print.
        columns: Vec<String>,
    },
    /// Close a connection.
    CloseConnection {
        /// The connection's pid or name, as shown by `list_connections`.
        connection: String,
        /// The reason to send to the client.
        explanation: String,
    },
    /// Close all connections to a vhost or node.
    CloseAllConnections {
        /// The reason to send to the client.
        explanation: String,
        /// Close all connections on the node, instead of the vhost's connections on all nodes.
        #[arg(long)]
        global: bool,
        /// Maximum number of connections to close; 0 closes all.
        #[arg(long, default_value_t = 0)]
        limit: u32,
        /// The time to wait after closing each connection.
        #[arg(
            long = "per-connection-delay",
            value_name = "MILLISECONDS",
            default_value_t = 0
        )]
        per_connection_delay: u64,
    },
    /// Close all connections of a user.
    CloseAllUserConnections {
        /// The user name.
        user: String,
        /// The reason to send to the client.
        explanation: String,
    },
}

const CONNECTIONS: [&str; 4] = ["user", "peer_host", "peer_port", "state"];
const CHANNELS: [&str; 4] = ["pid", "user", "consumer_count", "messages_unacknowledged"];
const CONSUMERS: [&str; 7] = [
    "queue_name",
    "channel_pid",
    "consumer_tag",
    "ack_required",
    "prefetch_count",
    "active",
    "arguments",
];

/// Formats a channel's id like an Erlang pid, which scripts pass from one subcommand to another.
/// Channel 0 stands for the connection itself.
fn pid(connection: &proto::ClientConnection, channel: u32) -> String {
    format!("<{}.0.{}.{channel}>", connection.node, connection.id)
}

fn connection_row(it: &proto::ClientConnection) -> Value {
    let mut row = connection_json(it);
    row["pid"] = pid(it, 0).into();
    row["protocol"] = match it.protocol.rsplit_once(' ') {
        None | Some((_, "0-9-1")) => "{0,9,1}".into(),
        Some((name, version)) => format!("{{'{name}',{{{}}}}}", version.replace('.', ",")).into(),
    };
    row
}

fn channel_row(it: &Channel<'_>) -> Value {
    let mut row = it.json();
    row["pid"] = pid(it.connection, it.channel.number).into();
    row["connection"] = pid(it.connection, 0).into();
    row
}

fn consumer_row(it: &Consumer<'_>) -> Value {
    let mut row = it.json();
    row["channel_pid"] = pid(it.of.connection, it.of.channel.number).into();
    row["activity_status"] = if it.consumer.active { "up" } else { "waiting" }.into();
    row["arguments"] = match it.consumer.priority {
        0 => json!([]),
        priority => json!({ "x-priority": priority }),
    };
    row
}

pub(super) async fn run(verb: Action, call: &Call) -> Result<()> {
    let out = &call.output;
    // A row of default values supplies the names of all columns.
    let (connection, channel) = (&Default::default(), &Default::default());
    let consumer = &Default::default();
    let of = Channel {
        connection,
        channel,
    };
    let mut request = proto::ListConnectionsRequest::default();
    let mut statistics = Statistics::new(call.connect().await?);
    match verb {
        Action::ListConnections { columns } => {
            let columns = named(&columns, &connection_row(connection), &CONNECTIONS)?;
            out.banner("Listing connections");
            let all = statistics.connections(request).await?;
            out.fields(all.iter().map(connection_row), &columns)
        }
        Action::ListMqttConnections { columns } => list(statistics, "MQTT", &columns, call).await,
        Action::ListWebMqttConnections { columns } => {
            list(statistics, "Web MQTT", &columns, call).await
        }
        Action::ListStompConnections { columns } => list(statistics, "STOMP", &columns, call).await,
        Action::ListChannels { columns } => {
            let columns = named(&columns, &channel_row(&of), &CHANNELS)?;
            out.banner("Listing channels");
            let all = statistics.connections(request).await?;
            out.fields(statistics::channels(&all).iter().map(channel_row), &columns)
        }
        Action::ListConsumers { columns } => {
            let row = consumer_row(&Consumer { of, consumer });
            let columns = named(&columns, &row, &CONSUMERS)?;
            out.banner(format!("Listing consumers in vhost {}", call.vhost()));
            request.vhost = Some(call.vhost());
            let all = statistics.connections(request).await?;
            let consumers = statistics::consumers(&statistics::channels(&all), None);
            out.fields(consumers.iter().map(consumer_row), &columns)
        }
        Action::CloseConnection {
            connection,
            explanation,
        } => {
            out.banner(format!(
                "Closing connection {connection}, reason: {explanation}"
            ));
            close(statistics, &connection, &explanation).await
        }
        Action::CloseAllConnections {
            explanation,
            global,
            limit,
            per_connection_delay,
        } => {
            out.banner(format!("Closing connections, reason: {explanation}"));
            (request.local, request.vhost) = (global, (!global).then(|| call.vhost()));
            request.limit = Some(limit).filter(|it| *it > 0);
            let delay = Duration::from_millis(per_connection_delay);
            close_all(statistics, request, &explanation, delay, call).await
        }
        Action::CloseAllUserConnections { user, explanation } => {
            out.banner(format!(
                "Closing connections of user '{user}', reason: {explanation}"
            ));
            request.user = Some(user);
            close_all(statistics, request, &explanation, Duration::ZERO, call).await
        }
    }
}

/// Lists the connections of one protocol.
async fn list(
    mut statistics: Statistics,
    protocol: &str,
    columns: &[String],
    call: &Call,
) -> Result<()> {
    let row = |it: &proto::ClientConnection| {
        let mut row = connection_row(it);
        row["conn_name"] = it.name.as_str().into();
        row["client_id"] = it.client_name.as_str().into();
        row
    };
    let first = if protocol == "STOMP" {
        "user"
    } else {
        "client_id"
    };
    let columns = named(columns, &row(&Default::default()), &[first, "conn_name"])?;
    call.output
        .banner(format!("Listing {protocol} connections"));
    let mut all = statistics.connections(Default::default()).await?;
    all.retain(|it| it.protocol.starts_with(protocol));
    call.output.fields(all.iter().map(row), &columns)
}

async fn close(mut statistics: Statistics, connection: &str, reason: &str) -> Result<()> {
    let mut all = statistics.connections(Default::default()).await?;
    all.retain(|it| it.name == connection || pid(it, 0) == connection);
    match statistics.close(&all, reason).await? {
        0 => Err(Failure(DATA_ERROR, format!("no connection '{connection}'")).into()),
        _ => Ok(()),
    }
}

async fn close_all(
    mut statistics: Statistics,
    request: proto::ListConnectionsRequest,
    reason: &str,
    delay: Duration,
    call: &Call,
) -> Result<()> {
    let all = statistics.connections(request).await?;
    let mut closed = 0;
    for some in all.chunks(if delay.is_zero() { usize::MAX } else { 1 }) {
        closed += statistics.close(some, reason).await?;
        tokio::time::sleep(delay).await;
    }
    call.output.passed(format!("Closed {closed} connections"))
}
