//! Lets a shovel continue in a source stream where it has stopped.
//!
//! A stream does not remember acknowledgements, so the shovel keeps the offset itself. If its
//! destination is a stream of this cluster, it also stores the offset there, so that it survives
//! the shovel's node.
//!
//! Invariant: the offset never passes a message that the destination has not confirmed.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use warren_broker_core::definitions::QueueKind;
use warren_broker_core::definitions::links::{ShovelDestination, Uri, offset_name};
use warren_broker_core::shard::stream::{StreamAnswer, StreamRequest};
use warren_protocol::{FieldTable, Properties};

use super::Context;
use crate::engine::client::{Delivery, Error};
use crate::engine::plan::Job;

const OFFSET: &str = "x-stream-offset";
/// A node failure repeats the messages of about this time.
const STORE_PERIOD: Duration = Duration::from_millis(100);

pub(super) struct Bookmark {
    /// The offset of the first message that is not acknowledged.
    next: Option<u64>,
    stored: Option<u64>,
    store_at: Instant,
    /// The tags and offsets of the deliveries in the window.
    unacknowledged: VecDeque<(u64, u64)>,
}

impl Bookmark {
    /// `None` unless the job reads a stream whose broker does not store the offset.
    pub(super) fn of(job: &Job) -> Option<Self> {
        let Job::Shovel(shovel, _) = job else {
            return None;
        };
        let arguments = &shovel.consumer_arguments;
        let is_tracked = arguments.get("x-stream-automatic-offset-tracking");
        let is_tracked = is_tracked.and_then(|it| it.as_bool()) == Some(true);
        (arguments.get(OFFSET).is_some() && !is_tracked).then(|| Self {
            next: None,
            stored: None,
            store_at: Instant::now(),
            unacknowledged: VecDeque::new(),
        })
    }

    /// Changes the arguments of a new consumer, so that it continues after the earlier ones.
    pub(super) async fn resume(
        &mut self,
        (context, destination): (&Context, &Uri),
        arguments: &mut FieldTable,
    ) -> Result<(), Error> {
        self.unacknowledged.clear();
        let answer = ask(context, destination, StreamRequest::Describe).await?;
        if let Some(StreamAnswer::Summary(summary)) = answer {
            let name = name(context);
            let found = summary.offsets.iter().find(|it| it.name == name);
            // It differs after a restart, or if an operator has changed it.
            let found = found.map(|it| it.offset);
            if found != self.stored {
                (self.next, self.stored) = (found, found);
            }
        }
        if let Some(next) = self.next {
            arguments
                .0
                .retain(|(key, _)| key.as_bytes() != OFFSET.as_bytes());
            *arguments = std::mem::take(arguments).with(OFFSET, next.cast_signed());
        }
        Ok(())
    }

    pub(super) fn delivered(&mut self, delivery: &Delivery) {
        let headers = Properties::from_raw(&delivery.message.properties).headers();
        let offset = headers.and_then(|it| it.get(OFFSET.as_bytes()).ok()??.as_i64());
        if let Some(offset) = offset.and_then(|it| u64::try_from(it).ok()) {
            // A start such as `next` would mean a later message after a reconnect.
            self.next.get_or_insert(offset);
            self.unacknowledged.push_back((delivery.tag, offset));
        }
    }

    /// All deliveries up to this tag are confirmed.
    pub(super) fn acknowledged(&mut self, tag: u64) {
        while let Some((_, offset)) = self.unacknowledged.pop_front_if(|it| it.0 <= tag) {
            self.next = Some(offset + 1);
        }
    }

    /// The source may have been deleted. A new stream of its name must be read from its own start.
    pub(super) fn forget(&mut self) {
        self.next = None;
        self.unacknowledged.clear();
    }

    /// When to call [`Self::store`], if the offset has changed.
    pub(super) fn due(&self) -> Option<Instant> {
        (self.next != self.stored).then_some(self.store_at)
    }

    pub(super) async fn store(
        &mut self,
        context: &Context,
        destination: &Uri,
    ) -> Result<(), Error> {
        let (name, offset) = (name(context), self.next);
        let answer = ask(context, destination, StreamRequest::Store { name, offset }).await?;
        if answer == Some(StreamAnswer::TooManyOffsets) {
            let text = "the stream has too many stored offsets to store that of the shovel";
            return Err(Error::Other(text.to_owned()));
        }
        (self.stored, self.store_at) = (offset, Instant::now() + STORE_PERIOD);
        Ok(())
    }
}

fn name(context: &Context) -> Bytes {
    offset_name(context.spec.name.as_bytes()).into()
}

/// `None` if the destination is not a stream of this cluster.
async fn ask(
    context: &Context,
    destination: &Uri,
    request: StreamRequest,
) -> Result<Option<StreamAnswer>, Error> {
    let (Job::Shovel(shovel, _), None) = (&context.job, &destination.address) else {
        return Ok(None);
    };
    let ShovelDestination::Queue { name, .. } = &shovel.destination else {
        return Ok(None);
    };
    let topology = context
        .broker
        .topology()
        .vhost(destination.vhost())
        .cloned();
    let stream = topology.as_ref().and_then(|it| it.queue(name.as_bytes()));
    let Some(stream) = stream.filter(|it| it.row.kind == QueueKind::Stream) else {
        return Ok(None);
    };
    let silent = || Error::Other(format!("stream '{name}' does not respond"));
    let answer = context.broker.ask_stream(stream, request).await;
    answer.ok_or_else(silent).map(Some)
}
