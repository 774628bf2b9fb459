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
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::messages_client::MessagesClient;
use warren_api::admin_v1::{get_messages_request, get_messages_response, move_messages_request};
use warren_config::rabbitmq::payload::Encoding;

/// Messages, by the way that those of clients take.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    #[arg(long, value_name = "NAME", default_value = "/", global = true)]
    vhost: String,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Publish a message and wait until its queues have it. Exit code 3: it went to no queue.
    Publish(Publish),
    /// Print messages of a queue. They go back, marked as redelivered, unless --ackmode says else.
    Get(Get),
    /// Move the messages that are ready in a queue, in their order and with their properties. A
    /// message leaves the queue when the target has confirmed it.
    Move(Move),
}

#[derive(clap::Args)]
struct Publish {
    /// With the default exchange, the name of a queue.
    routing_key: String,
    /// The body (default: standard input).
    body: Option<String>,
    /// Read the body from a file.
    #[arg(long, value_name = "FILE", conflicts_with = "body")]
    file: Option<PathBuf>,
    /// Publish to this exchange, not to the default one.
    #[arg(long, value_name = "NAME")]
    exchange: Option<String>,
    /// Such as {"content_type":"text/plain","headers":{"a":1}}.
    #[arg(long, value_name = "JSON")]
    properties: Option<String>,
}

#[derive(clap::Args)]
struct Get {
    queue: String,
    /// So many at most.
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    count: u64,
    /// What becomes of them once all are printed.
    #[arg(long, value_name = "MODE", default_value = "ack_requeue_true")]
    ackmode: AckMode,
    /// Print so many bytes of each body at most.
    #[arg(long, value_name = "BYTES")]
    truncate: Option<u64>,
    #[arg(long, default_value = "auto")]
    encoding: Encoding,
}

#[derive(Clone, Copy, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
enum AckMode {
    /// They go back.
    AckRequeueTrue,
    /// They are deleted.
    AckRequeueFalse,
    /// They go back, and that counts towards a delivery limit.
    RejectRequeueTrue,
    /// They become dead letters.
    RejectRequeueFalse,
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("to").required(true))]
struct Move {
    queue: String,
    #[arg(long, value_name = "NAME", group = "to")]
    to_queue: Option<String>,
    #[arg(long, value_name = "NAME", group = "to")]
    to_exchange: Option<String>,
    /// For the exchange (default: that of each message).
    #[arg(long, value_name = "KEY", conflicts_with = "to_queue")]
    routing_key: Option<String>,
    /// So many at most.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

type Client = MessagesClient<Connection>;

/// Does it; gives the exit code.
pub(crate) fn run(arguments: Arguments) -> Result<i32> {
    let Arguments {
        target,
        vhost,
        verb,
    } = arguments;
    client::run(async {
        let messages = MessagesClient::new(target.connect().await?)
            .max_decoding_message_size(client::ANSWER_BYTES_MAX);
        match verb {
            Verb::Publish(it) => publish(messages, vhost, it, target.json).await,
            Verb::Get(it) => get(messages, vhost, it, target.json).await,
            Verb::Move(it) => move_messages(messages, vhost, it, target.json).await,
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
    let answer = messages.publish(proto::PublishRequest { vhost, message });
    let routed = answer.await.map_err(refused)?.into_inner().routed;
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
        // A call that has ended says why in its answers.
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
    let answers = messages.get_messages(ReceiverStream::new(requests)).await;
    let mut answers = answers.map_err(refused)?.into_inner();
    let mut list = output::JsonList::default();
    while let Some(answer) = answers.message().await.map_err(refused)? {
        match answer.part {
            Some(Part::Message(got)) if is_json => list.push(&as_json(got, it.encoding))?,
            Some(Part::Message(got)) => print(got, it.encoding)?,
            Some(Part::End(_)) => {
                if is_json {
                    std::mem::take(&mut list).finish()?;
                }
                // Only what has been written is settled.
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
    bail!("the connection is lost")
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

/// With the fields of the HTTP API.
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
    mut messages: Client,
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
    let answers = messages.move_messages(request).await;
    let mut answers = answers.map_err(refused)?.into_inner();
    let (mut progress, mut moved) = (Progress::counting("moving", "messages"), 0);
    let figure = |count| u32::try_from(count).unwrap_or(u32::MAX);
    let ended = loop {
        match answers.message().await {
            Ok(Some(answer)) => {
                moved = answer.moved;
                progress.set(figure(moved), figure(answer.total));
            }
            Ok(None) => break Ok(()),
            Err(status) => break Err(refused(status)),
        }
    };
    progress.finish();
    ended.with_context(|| format!("the move has stopped after at least {moved} messages"))?;
    match is_json {
        true => output::json(&json!({ "messages": moved }))?,
        false => writeln!(io::stdout(), "{moved} messages moved")?,
    }
    Ok(0)
}
