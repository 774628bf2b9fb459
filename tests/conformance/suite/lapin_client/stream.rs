//! Checks streams: start offsets, filters and prefetch.

use lapin::BasicProperties;
use lapin::options::{BasicNackOptions, BasicQosOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};

use super::context::{Answer, Ch, Context, Inbox, answer, table, text};
use super::{Check, checks};
use crate::outcome::{CheckResult, equal};

pub(super) const CHECKS: &[(&str, Check)] =
    checks![stream_offsets, stream_filters, stream_prefetch];

const OFFSET: &str = "x-stream-offset";

async fn filled(c: &Context, ch: &Ch, count: u32) -> Answer<String> {
    let (stream, arguments) = (c.queue_name(), table([("x-queue-type", text("stream"))]));
    ch.declare(&stream, QueueDeclareOptions::durable(), arguments)
        .await?;
    for number in 0..count {
        ch.publish("", &stream, &number.to_string()).await?;
    }
    Ok(stream)
}

async fn read<'a>(
    ch: &'a Ch,
    stream: &str,
    prefetch: u16,
    arguments: FieldTable,
) -> Answer<Inbox<'a>> {
    answer(
        "basic.qos-ok",
        ch.raw.basic_qos(prefetch, BasicQosOptions::default()),
    )
    .await?;
    ch.consume_with(stream, "", Default::default(), arguments)
        .await
}

/// -1 stands for a missing header.
async fn offsets(inbox: &mut Inbox<'_>, count: usize) -> Answer<Vec<i64>> {
    let deliveries = inbox.take(count).await?;
    let offsets = deliveries.iter().map(|it| {
        let headers = it.properties.headers().as_ref()?;
        headers.inner().get(OFFSET)?.as_long_long_int()
    });
    Ok(offsets.map(|it| it.unwrap_or(-1)).collect())
}

async fn stream_offsets(c: &Context) -> CheckResult {
    let ch = c.channel().await?;
    let stream = filled(c, &ch, 4).await?;
    let mut next = read(&ch, &stream, 10, table([(OFFSET, text("next"))])).await?;
    for (start, first) in [
        (text("first"), 0),
        (text("last"), 3),
        (AMQPValue::LongInt(2), 2),
        (AMQPValue::LongLongInt(1), 1),
        (text("1h"), 0),
        (AMQPValue::Timestamp(1_000_000_000), 0),
    ] {
        let (what, ch) = (format!("from {start:?}"), c.plain().await?);
        let mut inbox = read(&ch, &stream, 10, table([(OFFSET, start)])).await?;
        equal(offsets(&mut inbox, 1).await?, [first], &what)?;
    }
    ch.publish("", &stream, "4").await?;
    equal(offsets(&mut next, 1).await?, [4], "from next")
}

async fn stream_filters(c: &Context) -> CheckResult {
    let ch = c.channel().await?;
    let stream = filled(c, &ch, 1).await?;
    for value in ["a", "b", "c", "a"] {
        let headers = table([("x-stream-filter-value", text(value))]);
        let properties = BasicProperties::default().with_headers(headers);
        ch.publish_with("", &stream, Default::default(), b"", properties)
            .await?;
    }
    let values = AMQPValue::FieldArray(vec![text("c"), text("a")].into());
    for (filter, unfiltered, expected) in
        [(values, false, &[1, 3, 4][..]), (text("b"), true, &[0, 2])]
    {
        let arguments = table([
            (OFFSET, text("first")),
            ("x-stream-filter", filter),
            ("x-stream-match-unfiltered", AMQPValue::Boolean(unfiltered)),
        ]);
        let mut inbox = read(&ch, &stream, 10, arguments).await?;
        equal(
            offsets(&mut inbox, expected.len()).await?,
            expected,
            "offsets",
        )?;
    }
    Ok(())
}

async fn stream_prefetch(c: &Context) -> CheckResult {
    let ch = c.channel().await?;
    let stream = filled(c, &ch, 4).await?;
    let mut inbox = read(&ch, &stream, 2, table([(OFFSET, text("first"))])).await?;
    equal(
        offsets(&mut inbox, 2).await?,
        [0, 1],
        "the prefetched messages",
    )?;
    equal(
        inbox.settled().await?,
        0,
        "messages beyond the prefetch count",
    )?;
    let (multiple, requeue) = (true, true);
    answer(
        "basic.nack",
        ch.raw.basic_nack(2, BasicNackOptions { multiple, requeue }),
    )
    .await?;
    equal(
        offsets(&mut inbox, 2).await?,
        [2, 3],
        "messages after a requeue",
    )
}
