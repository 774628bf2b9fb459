//! Saves and restores the stored consumer offsets and the publishing ids of streams.
//!
//! The messages of a stream take the same path as those of a queue. A message's id is its offset
//! plus one, and its time of storage takes the place of the expiry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use warren_broker_core::definitions::QueueKind;
use warren_broker_core::ids::QueueId;
use warren_broker_core::shard::stream::{Start, StreamAnswer, StreamRequest, Summary};
use warren_broker_core::topology::Queue;
use warren_cluster_core::ids::ShardId;

use super::catalog::{SavedOffset, SavedProducer, SavedQueue};
use crate::backup::Error;
use crate::broker::Broker;

const REQUESTS_MAX: usize = 64;

/// A stream as it was just before the cut.
pub(super) struct Described {
    pub(super) stream: Queue,
    pub(super) messages: u64,
    pub(super) offsets: Vec<SavedOffset>,
    pub(super) producers: Vec<SavedProducer>,
}

pub(super) type Streams = BTreeMap<(ShardId, QueueId), Described>;

fn silent(stream: &Queue) -> Error {
    let shard = stream.row.shard;
    Error::Cluster(format!(
        "shard {shard} does not respond; see `warren cluster status`"
    ))
}

async fn stream_request(
    broker: &Broker,
    stream: &Queue,
    request: StreamRequest,
) -> Result<StreamAnswer, Error> {
    let answer = broker.request_from_stream(stream, request).await;
    answer.ok_or_else(|| silent(stream))
}

/// `None` if the stream was deleted.
pub(in crate::backup) async fn summary(
    broker: &Broker,
    stream: &Queue,
) -> Result<Option<Summary>, Error> {
    Ok(
        match stream_request(broker, stream, StreamRequest::Describe).await? {
            StreamAnswer::Summary(summary) => Some(summary),
            _ => None,
        },
    )
}

/// The offsets must be read before the cut, so that the backup has everything
/// that the consumers have published for the messages before them. So must the publishing ids,
/// because a later id would make the restored stream drop messages that the backup lacks.
pub(super) async fn describe_all(broker: &Broker) -> Result<Streams, Error> {
    let topology = Arc::clone(&broker.topology());
    let streams = crate::background::spawn(move || {
        let streams = topology
            .queues()
            .filter(|it| it.row.kind == QueueKind::Stream);
        Vec::from_iter(streams.cloned())
    });
    let describe = Vec::from_iter(streams.await?.into_iter().map(|stream| async move {
        let summary = summary(broker, &stream).await?.unwrap_or_default();
        let ids = broker
            .publishing_ids(&stream)
            .await
            .ok_or_else(|| silent(&stream))?;
        let offsets = summary.offsets.into_iter().map(|it| SavedOffset {
            name: it.name.to_vec(),
            offset: it.offset,
        });
        let producers = ids.into_iter().map(|(name, id)| SavedProducer {
            name: name.to_vec(),
            id,
        });
        let key = (stream.row.shard, stream.id());
        let described = Described {
            stream,
            messages: summary.next - summary.first,
            offsets: offsets.collect(),
            producers: producers.collect(),
        };
        Ok((key, described))
    }));
    let described = stream::iter(describe).buffer_unordered(REQUESTS_MAX);
    described.try_collect().await
}

/// Whether the stream ends at another offset than it did in the backup.
pub(super) fn is_shifted(saved: &SavedQueue, summary: &Summary) -> bool {
    summary.next != saved.runs.last().map_or(0, |run| run.end() - 1)
}

/// Stores the offsets that the stream does not have yet. Returns the cause if it cannot.
pub(super) async fn restore_offsets(
    broker: &Broker,
    saved: &SavedQueue,
    stream: &Queue,
) -> Result<Option<&'static str>, Error> {
    let Some(summary) = summary(broker, stream).await? else {
        return Ok(Some("the stream was deleted"));
    };
    let is_missing = |saved: &&SavedOffset| {
        let found = summary
            .offsets
            .binary_search_by(|it| it.name[..].cmp(&saved.name));
        found.is_err()
    };
    let is_shifted = is_shifted(saved, &summary);
    for saved in saved.offsets.iter().filter(is_missing) {
        if is_shifted {
            return Ok(Some(
                "the stream has other messages or lacks some, so the offsets may have changed; set \
                 them with `warren queue set-offset`",
            ));
        }
        let request = StreamRequest::Seek {
            start: Start::Offset(saved.offset),
            name: Some(Bytes::copy_from_slice(&saved.name)),
        };
        if stream_request(broker, stream, request).await? == StreamAnswer::TooManyOffsets {
            return Ok(Some("the stream has too many stored offsets"));
        }
    }
    Ok(None)
}

/// Stores the publishing ids that the stream does not have yet. Returns the cause if it cannot.
pub(super) async fn restore_producers(
    broker: &Broker,
    saved: &SavedQueue,
    stream: &Queue,
) -> Result<Option<String>, Error> {
    let ids = Vec::from_iter(
        saved
            .producers
            .iter()
            .map(|it| (Bytes::copy_from_slice(&it.name), it.id)),
    );
    let summary = summary(broker, stream).await?;
    if summary.is_none_or(|it| !is_shifted(saved, &it)) {
        let imported = broker.import_publishing_ids(stream, &ids).await;
        return Ok(imported.err().map(|it| it.to_string()));
    }
    // A repeated restore has nothing to report if the stream has only grown since the first one.
    let known = broker
        .publishing_ids(stream)
        .await
        .ok_or_else(|| silent(stream))?;
    let known = BTreeSet::from_iter(known.into_iter().map(|it| it.0));
    let cause =
        "the stream has other messages or lacks some, so it accepts repeated messages again";
    Ok(ids
        .iter()
        .any(|it| !known.contains(&it.0))
        .then(|| cause.to_owned()))
}
