//! `warren message`: publish, get and move.

use std::io::{self, Read as _, Write as _};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use warren_protocol::limits::BODY_BYTES_MAX;

use super::client::{self, Connection, Target, refused};
use super::output::{self, EXIT_NO, Progress, lossy, printable};
use super::stream_copy;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::messages_client::MessagesClient;
use warren_api::admin_v1::{get_messages_request, get_messages_response, move_messages_request};
use warren_config::rabbitmq::payload::Encoding;

/// Publish, get and move messages.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    /// The virtual host.
    #[arg(long, value_name = "NAME", default_value = "/", global = true)]
    vhost: String,
    #[command(subcommand)]
    verb: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Publish a message and wait for its confirm. Exits with 3 if it is unroutable.
    Publish(Publish),
    /// Print messages from a queue. By default they are requeued and marked as redelivered.
    Get(Get),
    /// Move a queue's ready messages, keeping their order and properties. A message is removed from
    /// the source only after the target has confirmed it. A stream's messages are copied.
    Move(Box<Move>),
}

#[derive(clap::Args)]
struct Publish {
    /// The routing key. With the default exchange, this is the queue name.
    routing_key: String,
    /// The message body (default: standard input).
    body: Option<String>,
    /// Read the body from a file.
    #[arg(long, value_name = "FILE", conflicts_with = "body")]
    file: Option<PathBuf>,
    /// Publish to this exchange instead of the default exchange.
    #[arg(long, value_name = "NAME")]
    exchange: Option<String>,
    /// Message properties as JSON, such as {"content_type":"text/plain","headers":{"a":1}}.
    #[arg(long, value_name = "JSON")]
    properties: Option<String>,
}

#[derive(clap::Args)]
struct Get {
    /// The queue name.
    queue: String,
    /// Maximum number of messages.
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    count: u64,
    /// How to settle the messages after printing them.
    #[arg(long, value_name = "MODE", default_value = "ack_requeue_true")]
    ackmode: AckMode,
    /// Print at most this many bytes of each body.
    #[arg(long, value_name = "BYTES")]
    truncate: Option<u64>,
    /// How to print message bodies.
    #[arg(long, default_value = "auto")]
    encoding: Encoding,
}

#[derive(Clone, Copy, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
enum AckMode {
    /// Requeue the messages.
    AckRequeueTrue,
    /// Acknowledge and remove the messages.
    AckRequeueFalse,
    /// Reject and requeue the messages, which counts towards a delivery limit.
    RejectRequeueTrue,
    /// Reject the messages. They are dead-lettered, or dropped without a dead-letter exchange.
    RejectRequeueFalse,
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("to").required(true))]
struct Move {
    /// The source queue or stream.
    queue: String,
    /// Move the messages to this queue.
    #[arg(long, value_name = "NAME", group = "to")]
    to_queue: Option<String>,
    /// Publish the messages to this exchange.
    #[arg(long, value_name = "NAME", group = "to")]
    to_exchange: Option<String>,
    /// The routing key for --to-exchange (default: each message's own routing key).
    #[arg(long, value_name = "KEY", conflicts_with = "to_queue")]
    routing_key: Option<String>,
    /// Maximum number of messages.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    #[command(flatten)]
    selection: stream_copy::Selection,
}

type Client = MessagesClient<Connection>;

/// Runs the subcommand and returns the exit code.
pub(crate) fn run(arguments: Arguments) -> Result<i32> {
    let Arguments {
        target,
        vhost,
        verb,
    } = arguments;
    client::run(async {
        let connection = target.connect().await?;
        let messages = MessagesClient::new(connection.clone())
            .max_decoding_message_size(client::ANSWER_BYTES_MAX);
        match verb {
            Action::Publish(it) => publish(messages, vhost, it, target.json).await,
            Action::Get(it) => get(messages, vhost, it, target.json).await,
            Action::Move(it) => move_messages(connection, vhost, *it, target.json).await,
        }
    })
}

async fn publish(mut messages: Client, vhost: String, it: Publish, is_json: bool) -> Result<i32> {
    let body = match it.body {
        Some(body) => body.into_bytes(),
        None => {
            let mut body = Vec::new();
            let source = client::open(&it.file.unwrap_or_else(|| "-".into()))?;
            let read = source.take(BODY_BYTES_MAX + 1).read_to_end(&mut body);
            let bytes = read.context("cannot read the body")?;
            ensure!(bytes as u64 <= BODY_BYTES_MAX, "the body is too large");
            body
        }
    };
    let message = Some(proto::Message {
        exchange: it.exchange.unwrap_or_default().into(),
        routing_key: it.routing_key.into(),
        properties: it.properties.unwrap_or_default(),
        body: body.into(),
    });
    let response = messages.publish(proto::PublishRequest { vhost, message });
    let routed = response.await.map_err(refused)?.into_inner().routed;
    match (is_json, routed) {
        (true, _) => output::json(&json!({ "routed": routed }))?,
        (false, true) => writeln!(io::stdout(), "published")?,
        (false, false) => writeln!(io::stdout(), "routed to no queue")?,
    }
    Ok(if routed { 0 } else { EXIT_NO })
}

async fn get(mut messages: Client, vhost: String, it: Get, is_json: bool) -> Result<i32> {
    use get_messages_response::Part;
    let (sender, requests) = mpsc::channel(2);
    let send = async |part| {
        // If the call has ended, its response stream has the reason.
        let _ = sender
            .send(proto::GetMessagesRequest { part: Some(part) })
            .await;
    };
    send(get_messages_request::Part::Options(proto::GetOptions {
        vhost,
        queue: it.queue.into(),
        count: it.count,
        truncate: it.truncate,
    }))
    .await;
    let responses = messages.get_messages(ReceiverStream::new(requests)).await;
    let mut responses = responses.map_err(refused)?.into_inner();
    let mut list = output::JsonList::default();
    while let Some(response) = responses.message().await.map_err(refused)? {
        match response.part {
            Some(Part::Message(got)) if is_json => list.push(&as_json(got, it.encoding))?,
            Some(Part::Message(got)) => print(got, it.encoding)?,
            Some(Part::End(_)) => {
                if is_json {
                    std::mem::take(&mut list).finish()?;
                }
                // Messages are settled only after they have been written.
                io::stdout().flush()?;
                send(get_messages_request::Part::Settle(
                    it.ackmode.proto().into(),
                ))
                .await;
            }
            Some(Part::Settled(count)) => {
                if count == 0 && !is_json {
                    writeln!(io::stderr(), "no message is ready")?;
                }
                return Ok(0);
            }
            None => {}
        }
    }
    bail!("lost the connection to the node")
}

impl AckMode {
    fn proto(self) -> proto::AckMode {
        match self {
            Self::AckRequeueTrue => proto::AckMode::Requeue,
            Self::AckRequeueFalse => proto::AckMode::Ack,
            Self::RejectRequeueTrue => proto::AckMode::RejectAndRequeue,
            Self::RejectRequeueFalse => proto::AckMode::Reject,
        }
    }
}

/// Uses the field names of the HTTP API.
fn as_json(got: proto::GotMessage, encoding: Encoding) -> Value {
    let message = got.message.unwrap_or_default();
    let (payload, payload_encoding) = encoding.encode(&message.body);
    let properties: Map<_, _> = serde_json::from_str(&message.properties).unwrap_or_default();
    json!({
        "exchange": lossy(&message.exchange),
        "routing_key": lossy(&message.routing_key),
        "redelivered": got.redelivered,
        "message_count": got.remaining,
        "properties": properties,
        "payload_bytes": got.body_bytes,
        "payload": payload,
        "payload_encoding": payload_encoding,
    })
}

fn print(got: proto::GotMessage, encoding: Encoding) -> io::Result<()> {
    let message = got.message.unwrap_or_default();
    let (payload, encoding) = encoding.encode(&message.body);
    let mut body = format!("{} bytes, {encoding}", got.body_bytes);
    if (message.body.len() as u64) < got.body_bytes {
        body.push_str(", truncated");
    }
    output::facts(&[
        ("exchange", lossy(&message.exchange)),
        ("routing key", lossy(&message.routing_key)),
        ("redelivered", got.redelivered.to_string()),
        ("properties", message.properties),
        ("body", body),
    ])?;
    let mut out = io::stdout().lock();
    for line in payload.split('\n') {
        writeln!(out, "  {}", printable(line))?;
    }
    writeln!(out)
}

async fn move_messages(
    connection: Connection,
    vhost: String,
    it: Move,
    is_json: bool,
) -> Result<i32> {
    use move_messages_request::Target;
    let to_exchange = it.to_exchange.map(|name| {
        Target::ToExchange(proto::TargetExchange {
            name: name.into(),
            routing_key: it.routing_key.map(Into::into),
        })
    });
    let request = proto::MoveMessagesRequest {
        vhost,
        queue: it.queue.into(),
        target: it
            .to_queue
            .map(|name| Target::ToQueue(name.into()))
            .or(to_exchange),
        count: it.count,
    };
    let mut messages = MessagesClient::new(connection.clone());
    if stream_copy::applies(connection, &request, &it.selection).await? {
        return stream_copy::run(messages, request, it.selection, is_json).await;
    }
    let responses = messages.move_messages(request).await;
    let mut responses = responses.map_err(refused)?.into_inner();
    let (mut progress, mut moved) = (Progress::counting("moving", "messages"), 0);
    let figure = |count| u32::try_from(count).unwrap_or(u32::MAX);
    let ended = loop {
        match responses.message().await {
            Ok(Some(response)) => {
                moved = response.moved;
                progress.set(figure(moved), figure(response.total));
            }
            Ok(None) => break Ok(()),
            Err(status) => break Err(refused(status)),
        }
    };
    progress.finish();
    ended.with_context(|| format!("the move stopped after at least {moved} messages"))?;
    match is_json {
        true => output::json(&json!({ "messages": moved }))?,
        false => writeln!(io::stdout(), "{moved} messages moved")?,
    }
    Ok(0)
}
