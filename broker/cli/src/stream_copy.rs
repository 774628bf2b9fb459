//! `warren message move` from a stream, which copies the selected messages in bounded calls.

use std::io::{self, Write as _};

use anyhow::{Result, anyhow};
use serde_json::json;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tonic::Code;

use super::client::{ANSWER_BYTES_MAX, Connection, refused};
use super::output::{self, EXIT_NO, Progress};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::messages_client::MessagesClient;
use warren_api::admin_v1::queues_client::QueuesClient;

/// The flags that select the messages of a stream.
#[derive(clap::Args, Default, PartialEq, Eq)]
pub(crate) struct Selection {
    /// From a stream: only messages stored since this time: 2026-11-28, 2026-11-28T04:21:14Z, or an
    /// age (30m, 12h, 7d).
    #[arg(long, value_name = "TIME", value_parser = super::audit::time)]
    since: Option<u64>,
    /// From a stream: only messages stored before this time, in the format of --since.
    #[arg(long, value_name = "TIME", value_parser = super::audit::time)]
    until: Option<u64>,
    /// From a stream: only messages with this text in the body, routing key or properties, in any
    /// letter case.
    #[arg(long, allow_hyphen_values = true)]
    text: Option<String>,
    /// From a stream: only messages with this header, or with exactly this value in it.
    #[arg(long, value_name = "NAME[=VALUE]")]
    header: Option<String>,
    /// From a stream: only messages with this routing key. It may contain the wildcards * and #.
    #[arg(long, value_name = "KEY")]
    match_routing_key: Option<String>,
    /// From a stream: start at this offset.
    #[arg(long, value_name = "OFFSET")]
    from: Option<u64>,
    /// From a stream: end before this offset (default: the end of the stream at the start).
    #[arg(long, value_name = "OFFSET")]
    before: Option<u64>,
}

/// Whether the move is a copy from a stream. With a selection it always is, so that a queue or an
/// older node refuses the request and does not ignore the selection.
pub(crate) async fn applies(
    connection: Connection,
    request: &proto::MoveMessagesRequest,
    selection: &Selection,
) -> Result<bool> {
    if *selection != Selection::default() {
        return Ok(true);
    }
    let query = proto::ListStreamOffsetsRequest {
        vhost: request.vhost.clone(),
        name: request.queue.clone(),
    };
    let mut queues = QueuesClient::new(connection).max_decoding_message_size(ANSWER_BYTES_MAX);
    match queues.list_stream_offsets(query).await {
        Ok(_) => Ok(true),
        Err(status) if matches!(status.code(), Code::Unavailable | Code::Internal) => {
            Err(refused(status))
        }
        // The source is a queue, or the move reports the error.
        Err(_) => Ok(false),
    }
}

/// The next request of a copy, and the sums of the responses.
struct Cursor {
    request: proto::CopyMessagesRequest,
    copied: u64,
    removed: u64,
}

impl Cursor {
    fn new(transfer: proto::MoveMessagesRequest, selection: Selection) -> Self {
        use proto::copy_messages_request::Target;
        use proto::move_messages_request::Target as MoveTarget;
        let header = selection.header.as_deref();
        let (header, header_value) = match header.and_then(|it| it.split_once('=')) {
            Some((name, value)) => (Some(name), Some(value)),
            None => (header, None),
        };
        let request = proto::CopyMessagesRequest {
            vhost: transfer.vhost,
            stream: transfer.queue,
            target: transfer.target.map(|target| match target {
                MoveTarget::ToQueue(name) => Target::ToQueue(name),
                MoveTarget::ToExchange(exchange) => Target::ToExchange(exchange),
            }),
            count: transfer.count,
            header: header.map(str::to_owned),
            header_value: header_value.map(str::to_owned),
            text: selection.text,
            routing_key: selection.match_routing_key,
            since_ms: selection.since,
            until_ms: selection.until,
            from: selection.from,
            before: selection.before,
            queue_id: None,
        };
        Self {
            request,
            copied: 0,
            removed: 0,
        }
    }

    async fn copy_all(
        &mut self,
        messages: &mut MessagesClient<Connection>,
        progress: &mut Progress,
    ) -> Result<()> {
        let figure = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        loop {
            let response = messages.copy_messages(self.request.clone()).await;
            let response = response.map_err(|status| match status.code() {
                Code::Unimplemented => {
                    anyhow!("a copy from a stream needs a node of version 0.6.0 or later")
                }
                _ => refused(status),
            });
            let batch = response?.into_inner();
            self.copied += batch.count;
            self.removed += batch.removed;
            self.request.from = Some(batch.next);
            self.request.before = Some(batch.end);
            self.request.queue_id = Some(batch.queue_id);
            self.request.count = self.request.count.map(|it| it.saturating_sub(batch.count));
            if batch.may_lack_start {
                eprintln!(
                    "warren: warning: --since is earlier than the oldest message of the stream, so \
                     retention may have removed messages of the time range"
                );
            }
            if let Some(failure) = batch.failure {
                return Err(anyhow!("{}", output::printable(&failure)));
            }
            progress.set(figure(batch.next), figure(batch.end));
            if batch.next >= batch.end || self.request.count == Some(0) {
                return Ok(());
            }
        }
    }

    /// The flags that continue the copy. Times are absolute, because an age would shift the range.
    fn continuation(&self) -> String {
        let moment = |millis: u64| {
            let at = OffsetDateTime::from_unix_timestamp_nanos(i128::from(millis) * 1_000_000);
            at.ok()?.format(&Rfc3339).ok()
        };
        let (it, number) = (&self.request, |value: u64| value.to_string());
        let flags = [
            ("from", it.from.map(number)),
            ("before", it.before.map(number)),
            ("since", it.since_ms.and_then(moment)),
            ("until", it.until_ms.and_then(moment)),
            ("count", it.count.filter(|left| *left > 0).map(number)),
        ];
        let given = flags.into_iter();
        let given = given.filter_map(|(flag, value)| Some(format!("--{flag} {}", value?)));
        Vec::from_iter(given).join(" ")
    }
}

/// Returns the exit code, which is 3 if retention removed messages before they were examined.
pub(crate) async fn run(
    mut messages: MessagesClient<Connection>,
    transfer: proto::MoveMessagesRequest,
    selection: Selection,
    is_json: bool,
) -> Result<i32> {
    let mut cursor = Cursor::new(transfer, selection);
    let mut progress = Progress::counting("copying", "offsets");
    let ended = tokio::select! {
        ended = cursor.copy_all(&mut messages, &mut progress) => ended,
        Ok(()) = tokio::signal::ctrl_c() => Err(anyhow!("the copy was interrupted")),
    };
    progress.finish();
    let (copied, removed) = (cursor.copied, cursor.removed);
    if removed > 0 {
        eprintln!("warren: warning: retention removed {removed} messages before they were read");
    }
    // The queue's ID is known after the first response.
    if cursor.request.queue_id.is_some() && cursor.request.from < cursor.request.before {
        eprintln!(
            "The copy stopped after at least {copied} messages. To continue, repeat it with {}",
            cursor.continuation()
        );
    }
    ended?;
    let next = cursor.request.from;
    match is_json {
        true => output::json(&json!({ "messages": copied, "next": next, "removed": removed }))?,
        false => writeln!(io::stdout(), "{copied} messages copied")?,
    }
    Ok(if removed > 0 { EXIT_NO } else { 0 })
}
