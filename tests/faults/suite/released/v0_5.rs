//! Release eed8ec44 (cluster version 5), which added the stream protocol, quotas, ordered groups
//! and bans of MQTT clients.

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use tokio::runtime::Runtime;
use warren_protocol::stream::{ClientFrame, Entry, OffsetSpec};

use super::v0_2::check_limits;
use super::v0_4::{check_data_of_protocols, upgrade_with_sessions};
use super::{binary_of, node_with_data_of};
use crate::Context;
use crate::broker::Node;
use crate::client::Client;
use crate::http::{self, Api};
use crate::protocols::{address, stream};
use crate::system::eventually;
use crate::transient_objects::Trio;

const RELEASE: &str = "eed8ec44";
const RELEASED_VERSION: u64 = 5;
const BACKUP: &str = "warren-warren@vm-20270104T135352.739Z";
/// The fixture's ban expires shortly after this Unix time, in January 2028.
const BAN_END: Duration = Duration::from_secs(1_830_600_000);
const FIXTURE_STREAM: &str = "events";
const UPGRADE_STREAM: &str = "payments";
const PRODUCER: &str = "shop";
const CONSUMER: &str = "billing";
/// The number of messages that each mix of versions adds to the stream.
const BATCH: u64 = 5;

/// The fixture has the contents of the one for 0.4.0. It adds quotas, an ordered and fair queue, a
/// ban, a super stream, and a stream that clients of the stream protocol have used.
pub(crate) fn data_of_eed8ec44_opens(context: &Context, runtime: &Runtime) -> Result<()> {
    let mut node = node_with_data_of(context, RELEASE)?;
    node.enable_stream_protocol();
    let running = check_data_of_protocols(runtime, &mut node, BACKUP)?;
    let limits = json!({"max-queues": 50, "max-stored-bytes": 1_000_000_000});
    check_limits(&node, "vhost-limits/shop", &limits)?;
    check_limits(&node, "user-limits/app", &json!({"max-message-rate": 500}))?;
    runtime.block_on(check_groups(&node))?;
    let partitions = http::api(&node, "/api/exchanges/%2F/parts/bindings/source")?;
    ensure!(
        partitions.as_array().is_some_and(|it| it.len() == 3),
        "the super stream has the bindings {partitions}"
    );
    if SystemTime::now() < SystemTime::UNIX_EPOCH + BAN_END {
        let bans = http::api(&node, "/api/mqtt/%2F/bans")?;
        ensure!(bans.to_string().contains("meter-18"), "bans: {bans}");
    }
    check_stream(&node)?;
    running.stop()
}

/// The queue has the numbers 0 to 29, in three groups of ten. An unacknowledged message blocks its
/// group.
async fn check_groups(node: &Node) -> Result<()> {
    let client = Client::connect(&node.uri()).await?;
    let mut bodies = Vec::new();
    for _ in 0..4 {
        let message = client.get("grouped").await?;
        bodies.extend(message.map(|it| String::from_utf8_lossy(&it.data).into_owned()));
    }
    bodies.sort();
    ensure!(bodies == ["0", "10", "20"], "the groups gave {bodies:?}");
    client.close().await
}

/// The named producer has published 1 to 50 under the same publishing IDs. The numbers 51 to 60 are
/// in a compressed sub-batch of another producer.
fn check_stream(node: &Node) -> Result<()> {
    check_stored_offset(node, FIXTURE_STREAM, 17)?;
    publish(node, FIXTURE_STREAM, [(50, 0), (51, 61)])?;
    read(node, FIXTURE_STREAM, 1..=61)
}

/// Publishes pairs of a publishing ID and a number, as the named producer.
fn publish(node: &Node, name: &str, messages: impl IntoIterator<Item = (u64, u64)>) -> Result<()> {
    let address = address(node, "stream")?;
    let mut client = eventually(|| stream::Client::publisher(&address, name, PRODUCER))?;
    for (id, number) in messages {
        let message = stream::message(number.to_string().as_bytes());
        let mut outcome = None;
        let entries = vec![(id, Entry::Message(&message))];
        client.publish_entries(entries, &mut |id, it| outcome = Some((id, it)))?;
        ensure!(outcome == Some((id, true)), "ID {id} got {outcome:?}");
    }
    Ok(())
}

/// The stream must begin with exactly these numbers.
fn read(node: &Node, name: &str, numbers: RangeInclusive<u64>) -> Result<()> {
    let mut client = stream::Client::connect(&address(node, "stream")?)?;
    client.subscribe(name, OffsetSpec::First, &[])?;
    for number in numbers {
        let message = client.await_message()?;
        let body = String::from_utf8_lossy(stream::body(&message));
        ensure!(
            body == number.to_string(),
            "the stream has `{body}` instead of {number}"
        );
    }
    Ok(())
}

fn check_stored_offset(node: &Node, name: &str, offset: u64) -> Result<()> {
    let mut client = stream::Client::connect(&address(node, "stream")?)?;
    let next = client.stored_position(name, CONSUMER)?;
    ensure!(
        next == OffsetSpec::Offset(offset + 1),
        "the consumer would continue at {next:?}, but has stored {offset}"
    );
    Ok(())
}

/// In addition to the checks for 0.4.0, each mix of versions deduplicates the publishing IDs of the
/// earlier mixes, and keeps their stored offset. The vhost has quotas throughout.
pub(crate) fn rolling_upgrade_from_eed8ec44(context: &Context, runtime: &Runtime) -> Result<()> {
    let released = binary_of(RELEASE)?;
    let trio = Trio::start_with(context, "upgraded", |node| {
        node.set_program(&released);
        node.enable_protocols_in_any_binary();
        node.enable_stream_protocol();
    })?;
    let quota = "PUT /api/vhost-limits/%2F/max-stored-bytes";
    let api = Api::of(trio.node(0)).login("guest", "guest");
    api.must(204, quota, r#"{"value":10000000000}"#)?;
    stream::Client::connect(&address(trio.node(0), "stream")?)?.create(UPGRADE_STREAM)?;
    upgrade_with_sessions(context, runtime, trio, RELEASED_VERSION, |trio, mix| {
        continue_stream(trio, mix).with_context(|| format!("with {mix} upgraded nodes"))
    })
}

fn continue_stream(trio: &Trio, upgraded: usize) -> Result<()> {
    let node = trio.node(upgraded % 3);
    let previous = upgraded as u64 * BATCH;
    let last = previous + BATCH;
    if upgraded > 0 {
        check_stored_offset(node, UPGRADE_STREAM, previous - 1)?;
    }
    publish(
        node,
        UPGRADE_STREAM,
        (1..=last).map(|number| (number, number)),
    )?;
    (0..3).try_for_each(|reader| read(trio.node(reader), UPGRADE_STREAM, 1..=last))?;
    let mut consumer = stream::Client::connect(&address(node, "stream")?)?;
    consumer.send(&ClientFrame::StoreOffset {
        name: CONSUMER,
        stream: UPGRADE_STREAM,
        offset: last - 1,
    })?;
    eventually(|| check_stored_offset(trio.node((upgraded + 1) % 3), UPGRADE_STREAM, last - 1))
}
