//! The offsets of a stream: its range, the offset for a time, stored offsets and publishing ids.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Map, Value};
use warren_broker_core::auth::access::{Access, Resource};
use warren_broker_core::definitions::QueueKind;
use warren_broker_core::shard::stream::{
    OFFSETS_MAX, Position, Read, Source, Start, StreamAnswer, StreamRequest,
};
use warren_cluster_core::ids::Time;
use warren_runtime::audit::{self, Event};
use warren_runtime::browse::Browser;

use super::browse::open;
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::names;
use crate::route::Needs::Management;
use crate::route::Route;
use crate::route::Schema::{self, Integer, Object, Text};

described! {
    struct StreamOffsets {
        first_offset: u64,
        next_offset: u64,
        offset_at: Option<u64>,
        bytes: u64,
        consumers: Vec<StoredOffset>,
    }

    struct StreamTracking {
        offsets: Option<Map<String, Value>>,
        writers: Option<Map<String, Value>>,
    }

    struct StoredOffset {
        name: String,
        offset: u64,
        lag: u64,
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewOffset {
    offset: u64,
}

const NEW_OFFSET: Schema = Object("NewOffset", &[("offset", Integer)]);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/queues/{vhost}/{name}/offsets", Management,
            "A stream's offsets and its consumers' lag; `at` finds the offset for a time", offsets)
            .query(&[("at", Integer)]).gives(&StreamOffsets::SCHEMA),
        Route::put("/api/queues/{vhost}/{name}/offsets/{consumer}", Management,
            "Sets the offset at which a named stream consumer starts", store).takes(&NEW_OFFSET),
        Route::delete("/api/queues/{vhost}/{name}/offsets/{consumer}", Management,
            "Deletes the stored offset of a named stream consumer", forget),
        Route::get("/api/stream/{vhost}/{stream}/tracking", Management,
            "A stream's last processed offsets and highest publishing IDs, by name", tracking)
            .query(&[("type", Text)]).gives(&StreamTracking::SCHEMA),
    ]
}

async fn offsets(call: Call) -> Answer {
    let browser = open(&call)?;
    let offset_at = match call.number("at")? {
        Some(millis) => Some(offset_at(&browser, Time(millis)).await?),
        None => None,
    };
    let StreamAnswer::Summary(summary) =
        browser.request_from_stream(StreamRequest::Describe).await?
    else {
        return Err(Error::not_found());
    };
    let consumers = summary.offsets.iter().map(|it| StoredOffset {
        name: names::text(&it.name),
        offset: it.offset,
        lag: it.lag,
    });
    let found = StreamOffsets {
        first_offset: summary.first,
        next_offset: summary.next,
        offset_at,
        bytes: summary.bytes,
        consumers: consumers.collect(),
    };
    answer::object(&call, &found)
}

async fn tracking(call: Call) -> Answer {
    let stream = call.vhost()?.queue(call.bytes("stream")).cloned();
    let stream = stream.filter(|it| it.row.kind == QueueKind::Stream);
    let stream = stream.ok_or_else(Error::not_found)?;
    call.require_access(Access::Read, Resource::Queue(call.bytes("stream")))
        .await?;
    let silent = || Error::unavailable("The stream leader is not available");
    let mut found = StreamTracking {
        offsets: None,
        writers: None,
    };
    if call.option("type") != Some("writer") {
        let answer = call
            .broker
            .request_from_stream(&stream, StreamRequest::Describe)
            .await;
        let StreamAnswer::Summary(summary) = answer.ok_or_else(silent)? else {
            return Err(Error::not_found());
        };
        let stored = summary.offsets.iter().filter(|it| it.offset > 0);
        let processed = stored.map(|it| (names::text(&it.name), Value::from(it.offset - 1)));
        found.offsets = Some(processed.collect());
    }
    if call.option("type") != Some("offset") {
        let ids = call
            .broker
            .publishing_ids(&stream)
            .await
            .ok_or_else(silent)?;
        let ids = ids
            .iter()
            .map(|(name, id)| (names::text(name), Value::from(*id)));
        found.writers = Some(ids.collect());
    }
    answer::object(&call, &found)
}

/// The first offset that was stored at this time or later. A seek finds only its block.
async fn offset_at(browser: &Browser, time: Time) -> Result<u64, Error> {
    let (start, name) = (Start::Time(time), None);
    let from: Position = match browser
        .request_from_stream(StreamRequest::Seek { start, name })
        .await?
    {
        StreamAnswer::Position(position) => position,
        _ => return Err(Error::not_found()),
    };
    let read = Read {
        from,
        messages: 1,
        bytes: 1,
        filter: None,
        source: Source::LeaderNow,
        accepts_runs: false,
    };
    Ok(
        match browser
            .request_from_stream(StreamRequest::Read(read))
            .await?
        {
            StreamAnswer::Page { entries, next } => {
                entries.first().map_or(next.offset, |it| it.offset)
            }
            _ => from.offset,
        },
    )
}

async fn store(call: Call) -> Answer {
    let parsed = serde_json::from_slice::<NewOffset>(&call.body.bytes);
    let wanted = parsed.map_err(|error| Error::bad_request(error.to_string()))?;
    change(&call, Some(wanted.offset)).await
}

async fn forget(call: Call) -> Answer {
    change(&call, None).await
}

async fn change(call: &Call, offset: Option<u64>) -> Answer {
    let (browser, consumer) = (open(call)?, call.text("consumer")?);
    let event = Event::new("queue", "set_offset").vhost(&browser.queue.vhost);
    let event = event.name(names::text(&browser.queue.name));
    audit::describe(
        event
            .with("consumer", consumer.to_string())
            .with("offset", offset),
    );
    let name = Bytes::copy_from_slice(consumer.as_bytes());
    match browser
        .request_from_stream(StreamRequest::Store { name, offset })
        .await?
    {
        StreamAnswer::Stored => answer::done(),
        StreamAnswer::TooManyOffsets => Err(Error::bad_request(format!(
            "the stream already stores the maximum of {OFFSETS_MAX} consumer offsets"
        ))),
        _ => Err(Error::not_found()),
    }
}
