//! `warren queue search` and `warren queue tail`, which read messages without delivering them.

use std::io::{self, Write as _};
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Subcommand;
use serde_json::{Map, Value, json};
use tonic::Code;
use warren_config::rabbitmq::payload::Encoding;

use super::client::{self, Connection, Target, refused};
use super::output::{EXIT_NO, Progress, lossy, printable, printable_json};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::queues_client::QueuesClient;

/// The pause between two requests of `--follow` at the end of the stream.
const FOLLOW_PAUSE: Duration = Duration::from_millis(500);
/// The most matches that one request returns.
const FOUND_AT_ONCE: u32 = 500;

#[derive(Subcommand)]
pub(crate) enum Action {
    /// Search a queue or stream without removing messages. The exit code is 3 if none matches.
    Search {
        #[command(flatten)]
        filter: Filter,
        /// Stop after this many matches.
        #[arg(long, value_name = "COUNT", default_value_t = 100,
            value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        /// Start at this message ID. In a stream, the ID is the offset.
        #[arg(long, value_name = "ID", default_value_t = 0)]
        from: u64,
    },
    /// Print the newest messages of a stream.
    Tail {
        #[command(flatten)]
        filter: Filter,
        /// The number of messages from the end at which to start.
        #[arg(long, short = 'n', value_name = "COUNT", default_value_t = 10)]
        count: u64,
        /// Keep printing new messages until Ctrl-C.
        #[arg(long, short = 'f')]
        follow: bool,
    },
}

#[derive(clap::Args)]
pub(crate) struct Filter {
    /// The queue or stream name.
    name: String,
    /// The virtual host.
    #[arg(long, value_name = "NAME", default_value = "/")]
    vhost: String,
    /// Only messages with this text in the body, routing key or properties, in any letter case.
    #[arg(long, allow_hyphen_values = true)]
    text: Option<String>,
    /// Only messages with this header, or with exactly this value in it.
    #[arg(long, value_name = "NAME[=VALUE]")]
    header: Option<String>,
    /// Only messages with this routing key. It may contain the wildcards * and #.
    #[arg(long, value_name = "KEY")]
    routing_key: Option<String>,
    /// Print at most this many bytes of each body, up to 1 MiB.
    #[arg(long, value_name = "BYTES", default_value_t = 1024)]
    truncate: u32,
}

/// A position in a queue, from which each request continues.
struct Cursor {
    queues: QueuesClient<Connection>,
    request: proto::SearchMessagesRequest,
    is_json: bool,
}

impl Cursor {
    async fn open(filter: Filter, target: &Target) -> Result<Self> {
        let header = filter.header.as_deref();
        let (header, header_value) = match header.and_then(|it| it.split_once('=')) {
            Some((name, value)) => (Some(name), Some(value)),
            None => (header, None),
        };
        let request = proto::SearchMessagesRequest {
            header: header.map(str::to_owned),
            header_value: header_value.map(str::to_owned),
            vhost: filter.vhost,
            name: filter.name.into(),
            text: filter.text,
            routing_key: filter.routing_key,
            limit: FOUND_AT_ONCE,
            body_bytes: filter.truncate,
            ..Default::default()
        };
        let queues = QueuesClient::new(target.connect().await?);
        Ok(Self {
            queues: queues.max_decoding_message_size(client::ANSWER_BYTES_MAX),
            request,
            is_json: target.json,
        })
    }

    /// Prints the matches of the next batch.
    async fn advance(&mut self) -> Result<proto::SearchMessagesResponse> {
        let found = match self.queues.search_messages(self.request.clone()).await {
            Err(status) if status.code() == Code::Unimplemented => {
                bail!("this command needs a node of version 0.4.0 or later")
            }
            response => response.map_err(refused)?.into_inner(),
        };
        // The first request skips the messages that were removed before the command began.
        if self.request.queue_id.is_some() && found.skipped > 0 {
            let count = found.skipped;
            eprintln!("warren: warning: retention removed {count} unread messages");
        }
        self.request.from = found.next;
        self.request.queue_id = Some(found.queue_id);
        self.request.newest = None;
        let mut out = io::BufWriter::new(io::stdout().lock());
        for message in &found.messages {
            writeln!(out, "{}", line(message, self.is_json))?;
        }
        out.flush()?;
        Ok(found)
    }
}

pub(crate) async fn run(verb: Action, target: &Target) -> Result<i32> {
    match verb {
        Action::Search {
            filter,
            limit,
            from,
        } => {
            let mut cursor = Cursor::open(filter, target).await?;
            cursor.request.from = from;
            search(cursor, limit).await
        }
        Action::Tail {
            filter,
            count,
            follow,
        } => {
            let mut cursor = Cursor::open(filter, target).await?;
            cursor.request.newest = Some(count);
            tail(cursor, follow).await.map(|()| 0)
        }
    }
}

async fn search(mut cursor: Cursor, limit: u32) -> Result<i32> {
    let mut progress = Progress::counting("searching", "messages");
    let figure = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
    let (mut matches, mut scanned, mut partly_scanned) = (0, 0, 0);
    let last = loop {
        cursor.request.limit = (limit - matches).min(FOUND_AT_ONCE);
        let found = cursor.advance().await?;
        matches += found.messages.len() as u32;
        scanned += found.scanned;
        partly_scanned += found.partly_scanned;
        if found.at_end || matches >= limit {
            break found;
        }
        let total = found
            .remaining
            .map_or(0, |left| scanned.saturating_add(left));
        progress.set(figure(scanned), figure(total));
    };
    if scanned > last.scanned {
        progress.set(figure(scanned), figure(scanned));
    }
    progress.finish();
    eprintln!("{matches} of {scanned} searched messages match");
    if !last.at_end {
        eprintln!(
            "The search stopped at its --limit. To continue, add --from {}",
            last.next
        );
    }
    if let Some(count) = last.unacked.filter(|it| *it > 0) {
        eprintln!("Unacknowledged messages, which cannot be searched: {count}");
    }
    if partly_scanned > 0 {
        eprintln!("Messages that are corrupt, or were searched only up to 1 MiB: {partly_scanned}");
    }
    Ok(if matches == 0 { EXIT_NO } else { 0 })
}

async fn tail(mut cursor: Cursor, follow: bool) -> Result<()> {
    let mut found = cursor.advance().await?;
    // Without this end, the command would never finish on a busy stream.
    let end = found.next.saturating_add(found.remaining.unwrap_or(0));
    while follow || !(found.at_end || found.next >= end) {
        if found.at_end {
            tokio::time::sleep(FOLLOW_PAUSE).await;
        }
        // The node records an empty poll in its audit log unless the request has `newest`.
        cursor.request.newest = Some(u64::MAX);
        found = cursor.advance().await?;
    }
    Ok(())
}

/// One message as one line: a JSON object with the field names of the HTTP API, or its ID, routing
/// key and body.
fn line(found: &proto::FoundMessage, is_json: bool) -> String {
    let is_corrupt = found.message.is_none();
    let mut message = found.message.clone().unwrap_or_default();
    let is_truncated = (message.body.len() as u64) < found.body_bytes;
    // Text that is truncated inside a character is still shown as text.
    if let Err(error) = str::from_utf8(&message.body)
        && is_truncated
        && error.error_len().is_none()
    {
        message.body.truncate(error.valid_up_to());
    }
    let (payload, encoding) = Encoding::Auto.encode(&message.body);
    let key = lossy(&message.routing_key);
    if is_json {
        let properties: Map<String, Value> =
            serde_json::from_str(&message.properties).unwrap_or_default();
        let object = json!({
            "id": found.id,
            "stored_at": found.stored_ms,
            "corrupt": is_corrupt,
            "exchange": lossy(&message.exchange),
            "routing_key": key,
            "properties": properties,
            "payload": payload,
            "payload_encoding": encoding,
            "payload_bytes": found.body_bytes,
            "truncated": is_truncated,
        });
        return printable_json(object.to_string());
    }
    let body = match (is_corrupt, encoding) {
        (true, _) => "(corrupt)".to_owned(),
        (_, "string") => printable(&payload),
        _ => format!("(base64) {payload}"),
    };
    let rest = if is_truncated && !is_corrupt {
        "..."
    } else {
        ""
    };
    format!("{}\t{}\t{body}{rest}", found.id, printable(&key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_one_line_without_control_characters() {
        let found = proto::FoundMessage {
            id: 7,
            message: Some(proto::Message {
                routing_key: "a\tb".into(),
                body: b"x\n\x1b\xc3".to_vec().into(),
                ..Default::default()
            }),
            body_bytes: 5,
            stored_ms: None,
        };
        assert_eq!(line(&found, false), "7\ta\\tb\tx\\n\\u{1b}...");
        let object: Value = serde_json::from_str(&line(&found, true)).expect("is JSON");
        assert_eq!(object["payload"], "x\n\x1b");
    }
}
