//! `warren queue`: lists, inspects, purges and deletes queues.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;
use bytes::Bytes;
use clap::Subcommand;
use serde_json::{Value, json};

use super::client::{self, Connection, Target, refused};
use super::exchange::bindings;
use super::output::{self, lossy};
use super::statistics::{Statistics, channels, consumers};
use super::tables::{self, Details};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::queues_client::QueuesClient;

/// The maximum number of messages that one request discards.
const DISCARDED_AT_ONCE: usize = 1000;

/// Queues.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    verb: Action,
}

/// The sort order of queues. Numbers are sorted in descending order.
#[derive(Clone, Copy, clap::ValueEnum)]
pub(super) enum Order {
    /// By vhost and name.
    Name,
    /// By the number of ready and unacknowledged messages.
    Messages,
    /// By publish rate.
    In,
    /// By delivery rate.
    Out,
}

impl Order {
    pub(super) fn proto(self) -> proto::QueueOrder {
        match self {
            Self::Name => proto::QueueOrder::Unspecified,
            Self::Messages => proto::QueueOrder::Messages,
            Self::In => proto::QueueOrder::PublishRate,
            Self::Out => proto::QueueOrder::DeliverRate,
        }
    }
}

#[derive(Subcommand)]
enum Action {
    #[command(flatten)]
    Inspect(Inspect),
    #[command(flatten)]
    Contents(Contents),
    #[command(flatten)]
    Pause(super::pause::Action),
    #[command(flatten)]
    Search(super::search::Action),
    #[command(flatten)]
    Stream(super::stream::Action),
    /// Show a queue's largest and blocked message groups.
    Groups(super::groups::Query),
}

#[derive(Subcommand)]
enum Inspect {
    /// List queues with their message counts and rates.
    List {
        /// List only the queues in this vhost.
        #[arg(long, value_name = "NAME")]
        vhost: Option<String>,
        /// The sort order. Numbers are sorted in descending order.
        #[arg(long, default_value = "name")]
        sort: Order,
        /// Maximum number of queues to list.
        #[arg(long, value_name = "COUNT")]
        limit: Option<u32>,
    },
    /// Show a queue with its bindings and consumers.
    Show {
        /// The queue name.
        name: String,
        /// The virtual host.
        #[arg(long, value_name = "NAME", default_value = "/")]
        vhost: String,
    },
}

#[derive(Subcommand)]
enum Contents {
    /// Delete a queue's ready messages. Unacknowledged messages are kept.
    Purge {
        /// The queue name.
        name: String,
        /// The virtual host.
        #[arg(long, value_name = "NAME", default_value = "/")]
        vhost: String,
    },
    /// List the messages waiting in a queue, oldest first, without removing them.
    Messages {
        /// The queue name.
        name: String,
        /// The virtual host.
        #[arg(long, value_name = "NAME", default_value = "/")]
        vhost: String,
        /// Maximum number of messages to list.
        #[arg(long, value_name = "COUNT", default_value_t = 100)]
        limit: u32,
        /// List only messages with this ID or a higher one. In a stream, the ID is the offset.
        #[arg(long, value_name = "ID", default_value_t = 0)]
        from: u64,
    },
    /// Delete individual messages without dead-lettering them. Unacknowledged messages are kept.
    Discard {
        /// The queue name.
        name: String,
        /// The message IDs, as listed by `warren queue messages`.
        #[arg(required = true, value_name = "ID")]
        ids: Vec<u64>,
        /// The virtual host.
        #[arg(long, value_name = "NAME", default_value = "/")]
        vhost: String,
    },
    /// Delete a queue with its messages. Its consumers are cancelled.
    Delete {
        /// The queue name.
        name: String,
        /// The virtual host.
        #[arg(long, value_name = "NAME", default_value = "/")]
        vhost: String,
        /// Delete the queue only if it has no messages.
        #[arg(long)]
        if_empty: bool,
        /// Delete the queue only if it has no consumers.
        #[arg(long)]
        if_unused: bool,
    },
}

/// Runs the subcommand and returns the exit code.
pub(crate) fn run(arguments: Arguments) -> anyhow::Result<i32> {
    let Arguments { target, verb } = arguments;
    match verb {
        Action::Inspect(verb) => client::run(inspect(verb, &target)).map(|()| 0),
        Action::Contents(verb) => contents(verb, &target),
        Action::Pause(verb) => client::run(super::pause::run(verb, &target)).map(|()| 0),
        Action::Search(verb) => client::run(super::search::run(verb, &target)),
        Action::Groups(query) => client::run(super::groups::run(query, &target)).map(|()| 0),
        Action::Stream(verb) => client::run(super::stream::run(verb, &target)).map(|()| 0),
    }
}

async fn inspect(verb: Inspect, target: &Target) -> anyhow::Result<()> {
    let connection = target.connect().await?;
    let mut statistics = Statistics::new(connection.clone());
    match verb {
        Inspect::List { vhost, sort, limit } => {
            let request = proto::ListQueueStatusRequest {
                vhost,
                order: sort.proto().into(),
                limit,
                ..Default::default()
            };
            let found = statistics.queues(request).await.map_err(refused)?;
            Ok(tables::list(&found, target.json)?)
        }
        Inspect::Show { name, vhost } => {
            let found = statistics.queues(proto::ListQueueStatusRequest {
                vhost: Some(vhost.clone()),
                name: Some(name.clone().into()),
                ..Default::default()
            });
            let found = found.await.map_err(refused)?.pop();
            let found = found.with_context(|| format!("no queue '{name}' in vhost '{vhost}'"))?;
            let connections = statistics.connections(proto::ListConnectionsRequest {
                vhost: Some(vhost.clone()),
                queue: Some(name.clone().into()),
                ..Default::default()
            });
            let connections = connections.await.map_err(refused)?;
            let consumers = consumers(&channels(&connections), Some(&name));
            let bindings = bindings(connection, vhost, |it| {
                !it.to_exchange && it.destination == name
            });
            let details = Details::of(&found).with("bindings", &bindings.await?);
            Ok(details
                .with("consumer_details", &consumers)
                .print(target.json)?)
        }
    }
}

fn contents(verb: Contents, target: &Target) -> anyhow::Result<i32> {
    client::run(async {
        let mut queues = QueuesClient::new(target.connect().await?)
            .max_decoding_message_size(client::ANSWER_BYTES_MAX);
        let messages = match verb {
            Contents::Purge { name, vhost } => {
                let name = name.into_bytes().into();
                let request = proto::PurgeQueueRequest { vhost, name };
                let response = queues.purge_queue(request).await.map_err(refused)?;
                response.into_inner().messages
            }
            Contents::Delete {
                name,
                vhost,
                if_empty,
                if_unused,
            } => {
                let request = proto::DeleteQueueRequest {
                    vhost,
                    name: name.into_bytes().into(),
                    if_empty,
                    if_unused,
                };
                let response = queues.delete_queue(request).await.map_err(refused)?;
                if response.get_ref().was_missing {
                    eprintln!("warren: warning: the queue did not exist");
                }
                response.into_inner().messages
            }
            Contents::Discard { name, ids, vhost } => {
                discard(&mut queues, name, &ids, &vhost).await?
            }
            Contents::Messages {
                name,
                vhost,
                limit,
                from,
            } => {
                let request = proto::ListMessagesRequest {
                    vhost,
                    name: name.into_bytes().into(),
                    from,
                    limit,
                };
                let found = messages(&mut queues, request).await?;
                let head = ["ID", "DUE IN", "EXCHANGE", "ROUTING KEY", "BYTES"];
                output::list(found, target.json, as_json, head, as_row)?;
                return Ok(0);
            }
        };
        if target.json {
            output::json(&json!({ "messages": messages }))?;
        } else {
            println!("{messages} messages deleted");
        }
        Ok(0)
    })
}

/// Returns the number of messages that were found and deleted.
async fn discard(
    queues: &mut QueuesClient<Connection>,
    name: String,
    ids: &[u64],
    vhost: &str,
) -> anyhow::Result<u64> {
    let name = Bytes::from(name);
    let mut messages = 0;
    for ids in ids.chunks(DISCARDED_AT_ONCE) {
        let request = proto::DiscardMessagesRequest {
            vhost: vhost.to_owned(),
            name: name.clone(),
            ids: ids.to_vec(),
        };
        let response = queues.discard_messages(request).await.map_err(refused)?;
        messages += response.into_inner().messages;
    }
    Ok(messages)
}

/// Requests pages until it has `request.limit` messages, or the queue has no more.
async fn messages(
    queues: &mut QueuesClient<Connection>,
    mut request: proto::ListMessagesRequest,
) -> anyhow::Result<Vec<proto::QueuedMessage>> {
    let mut found = Vec::new();
    while request.limit > 0 {
        let response = queues.list_messages(request.clone()).await;
        let page = response.map_err(refused)?.into_inner();
        let count = u32::try_from(page.messages.len())?;
        found.extend(page.messages);
        if page.next == 0 {
            break;
        }
        request.from = page.next;
        request.limit = request.limit.saturating_sub(count);
    }
    Ok(found)
}

fn as_json(message: &proto::QueuedMessage) -> Value {
    json!({
        "id": message.id,
        "due_ms": message.due_ms,
        "exchange": message.exchange.as_deref().map(lossy),
        "routing_key": message.routing_key.as_deref().map(lossy),
        "bytes": message.bytes,
    })
}

/// Formats the time from now until this Unix time.
fn until(millis: u64) -> String {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    output::duration(Duration::from_millis(millis).saturating_sub(now))
}

fn as_row(message: proto::QueuedMessage) -> [String; 5] {
    let name = |name: Option<Bytes>| name.map_or_else(|| "?".to_owned(), |name| lossy(&name));
    [
        message.id.to_string(),
        message.due_ms.map(until).unwrap_or_default(),
        name(message.exchange),
        name(message.routing_key),
        message.bytes.to_string(),
    ]
}
