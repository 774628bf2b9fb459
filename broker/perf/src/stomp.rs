//! A minimal STOMP 1.2 client, and the destinations of a load.
//!
//! Each queue of a load is a named subscription to a topic, because STOMP can delete no other
//! durable queue.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::BytesMut;
use warren_protocol::limits::BODY_BYTES_MAX;
use warren_protocol::stomp::{self as codec, Head, HeadWriter, Version};

use super::arguments::Ack;
use super::batch::Batch;
use super::client::{Connection, Options, in_time};
use super::plan::Plan;
use super::stamp::{self, Stamp};
use super::uri::Uri;

const VERSION: Version = Version::V1_2;
/// The receipt of a message has a fixed width, so that a batch can be renumbered in place.
const RECEIPT_DIGITS: usize = 12;

/// A received frame, and the connection's output for its acknowledgement.
pub(super) struct Frame<'a> {
    pub(super) head: Head<'a>,
    pub(super) body: &'a [u8],
    pub(super) out: &'a mut BytesMut,
}

impl Frame<'_> {
    pub(super) fn header(&self, name: &str) -> Result<&[u8]> {
        let missing = || format!("a {} frame has no '{name}' header", self.head.command);
        self.head.get(name).with_context(missing)
    }

    pub(super) fn number(&self, name: &str) -> Result<u64> {
        codec::number::<u64>(self.header(name)?)
            .with_context(|| format!("the '{name}' header is not a number"))
    }
}

pub(super) async fn open(uri: &Uri, options: Options) -> Result<Connection> {
    let mut connection = Connection::dial(uri, options).await?;
    let millis = u32::from(options.heartbeat) * 1000;
    // The headers of CONNECT have no escape sequences.
    let mut frame = HeadWriter::new(&mut connection.out, "CONNECT", Version::V1_0);
    frame.name("accept-version").text(VERSION.name());
    frame.name("host").text(&uri.vhost);
    frame.name("login").text(&uri.user);
    frame.name("passcode").text(&uri.password);
    frame
        .name("heart-beat")
        .text(format!("{millis},{}", millis / 2));
    frame.body(&[]);
    wait(&mut connection, "CONNECTED")
        .await
        .with_context(|| format!("STOMP handshake with {} failed", uri.address))?;
    Ok(connection)
}

/// Skips the buffered heartbeats, and returns their number.
pub(super) fn take_heartbeats(connection: &mut Connection) -> u64 {
    let buffers = connection.buffers();
    let bytes = codec::heartbeat_bytes(buffers.input);
    *buffers.parsed += bytes;
    bytes as u64
}

/// The next buffered frame. Fails if it is an ERROR.
#[inline]
pub(super) fn next(connection: &mut Connection) -> Result<Option<Frame<'_>>> {
    take_heartbeats(connection);
    let buffers = connection.buffers();
    let Some(head) = Head::parse(buffers.input, VERSION)? else {
        return Ok(None);
    };
    let rest = &buffers.input[head.bytes..];
    let Some(end) = codec::body_end(rest, head.content_length)? else {
        ensure!(
            (rest.len() as u64) <= BODY_BYTES_MAX,
            "received a frame without an end"
        );
        return Ok(None);
    };
    // The optional line break after a frame is not a heartbeat.
    *buffers.parsed += head.bytes + end + 1 + codec::heartbeat_bytes(&rest[end + 1..]);
    let body = &rest[..end];
    if head.command == "ERROR" {
        let message = String::from_utf8_lossy(head.get("message").unwrap_or_default());
        let detail = String::from_utf8_lossy(body);
        bail!("the broker sent an error: {message}: {}", detail.trim());
    }
    Ok(Some(Frame {
        head,
        body,
        out: buffers.out,
    }))
}

/// Writes the output, and skips all frames before the one with this command.
async fn wait(connection: &mut Connection, command: &str) -> Result<()> {
    loop {
        while let Some(frame) = next(connection)? {
            if frame.head.command == command {
                return Ok(());
            }
        }
        in_time(connection.transfer()).await?;
    }
}

/// Begins a frame that asks for a receipt.
fn request<'a>(out: &'a mut BytesMut, command: &str) -> HeadWriter<'a> {
    let mut frame = HeadWriter::new(out, command, VERSION);
    frame.name("receipt").text(command);
    frame
}

pub(super) async fn close(mut connection: Connection) -> Result<()> {
    request(&mut connection.out, "DISCONNECT").body(&[]);
    wait(&mut connection, "RECEIPT").await
}

/// Subscribes to a topic until the connection ends.
pub(super) async fn subscribe(connection: &mut Connection, topic: &str) -> Result<()> {
    let mut frame = request(&mut connection.out, "SUBSCRIBE");
    frame.name("destination").text("/topic/").text(topic);
    frame.name("id").text("0").body(&[]);
    wait(connection, "RECEIPT").await
}

pub(super) fn put_ack(out: &mut BytesMut, id: &[u8]) {
    HeadWriter::new(out, "ACK", VERSION)
        .name("id")
        .text(id)
        .body(&[]);
}

fn put_destination(frame: &mut HeadWriter<'_>, plan: &Plan, queue: u32) {
    let topic = plan.queue_name(plan.target_of(queue));
    frame.name("destination").text("/topic/").text(topic);
}

/// Appends the headers that identify a subscription. Its id is the number of its queue.
fn put_identity(frame: &mut HeadWriter<'_>, plan: &Plan, queue: u32) {
    frame.name("id").number(queue);
    frame.name("x-queue-name").text(plan.queue_name(queue));
    if plan.durable {
        frame.name("durable").text("true");
        frame.name("auto-delete").text("false");
    }
}

/// Appends a SUBSCRIBE, which the broker answers with a receipt.
pub(super) fn put_subscribe(out: &mut BytesMut, plan: &Plan, queue: u32, ack: Ack, prefetch: u16) {
    let mut frame = request(out, "SUBSCRIBE");
    put_destination(&mut frame, plan, queue);
    put_identity(&mut frame, plan, queue);
    frame.name("ack").text(match ack {
        Ack::Auto => "auto",
        Ack::Each => "client-individual",
        Ack::Multiple(_) => "client",
    });
    if prefetch > 0 {
        frame.name("prefetch-count").number(prefetch);
    }
    for argument in &plan.queue_arguments {
        let (name, value) = argument.as_header();
        frame.name(name).text(value);
    }
    frame.body(&[]);
}

pub(super) fn batch(plan: &Plan, producer: u32) -> Batch {
    let mut heads: Vec<Box<[u8]>> = Vec::new();
    for queue in plan.targets(producer) {
        let mut head = BytesMut::new();
        let mut frame = HeadWriter::new(&mut head, "SEND", VERSION);
        put_destination(&mut frame, plan, queue);
        frame.name("content-length").number(plan.size as u64);
        if plan.persistent {
            frame.name("persistent").text("true");
        }
        if plan.confirm.is_some() {
            frame.name("receipt").text([b'0'; RECEIPT_DIGITS]);
        }
        heads.push(Box::from(&*head));
    }
    let (empty_line, body) = (b"\n\n".as_slice(), stamp::blank_body(plan.size, plan.run));
    let content = [empty_line, body.as_slice(), codec::FRAME_END].concat();
    let stamp_at = (body.len() >= Stamp::BYTES).then_some(empty_line.len());
    let batch = Batch::from_parts(heads, &content, stamp_at);
    match plan.confirm {
        Some(_) => batch.with_tags(write_receipt),
        None => batch,
    }
}

fn write_receipt(head: &mut [u8], mut tag: u64) {
    for digit in head.iter_mut().rev().take(RECEIPT_DIGITS) {
        *digit = b'0' + (tag % 10) as u8;
        tag /= 10;
    }
}

/// Creates the durable queues of a load.
pub(super) async fn declare(plan: &Plan) -> Result<()> {
    close(subscribe_to_all(plan).await?).await
}

/// Deletes the durable queues of a load.
pub(super) async fn delete(plan: &Plan) -> Result<()> {
    let mut connection = subscribe_to_all(plan).await?;
    for queue in 0..plan.queues {
        let mut frame = request(&mut connection.out, "UNSUBSCRIBE");
        put_identity(&mut frame, plan, queue);
        frame.body(&[]);
        wait(&mut connection, "RECEIPT").await?;
    }
    close(connection).await
}

/// The connection receives at most one message per queue, and acknowledges none.
async fn subscribe_to_all(plan: &Plan) -> Result<Connection> {
    let mut connection = open(plan.uri(0), Options::SMALL).await?;
    for queue in 0..plan.queues {
        put_subscribe(&mut connection.out, plan, queue, Ack::Each, 1);
        wait(&mut connection, "RECEIPT").await?;
    }
    Ok(connection)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::tests::{contents, stamp};
    use crate::plan::Load;
    use crate::plan::tests::plan;

    #[test]
    fn reused_batch_has_new_receipts_and_stamps() {
        let plan = plan(Load::Throughput, "--uri stomp:// --prefix p --confirm 9").expect("a plan");
        let mut batch = batch(&plan, 0);
        for tag in 1..12_u64 {
            batch.clear();
            batch.push(0, &stamp(tag));
            let head = Head::parse(contents(&batch), VERSION)
                .expect("valid")
                .expect("complete");
            assert_eq!(head.get("destination"), Some(b"/topic/p-0".as_slice()));
            assert_eq!(
                head.get("receipt").and_then(codec::number::<u64>),
                Some(tag)
            );
            let body = &contents(&batch)[head.bytes..];
            assert_eq!(
                codec::body_end(body, head.content_length),
                Ok(Some(plan.size))
            );
            assert_eq!(Stamp::read(body, plan.run), Some(stamp(tag)));
        }
    }
}
