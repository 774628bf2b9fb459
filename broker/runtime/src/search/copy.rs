//! Copies the messages of a stream that match a search and a time range to a queue or an exchange.
//!
//! Invariants:
//! - The stream is not changed. Messages are matched and copied whole, in the order of the stream.
//! - The target has confirmed every match before `next`, unless it is counted in `removed`.
//! - One call reads a bounded number of pages, and returns where to continue.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use tokio::time::timeout;
use warren_broker_core::definitions::QueueKind;
use warren_broker_core::exception::Exception;
use warren_broker_core::shard::effect::MessagePage;
use warren_broker_core::shard::stream::{Start, StreamAnswer, StreamRequest};
use warren_cluster::task::BoxFuture;
use warren_cluster_core::ids::Time;
use warren_protocol::ReplyCode;

use super::{Criteria, PAGE_MESSAGES, PAGES_MAX, PERMIT_WAIT, SEARCHES, TIME_MAX};
use crate::audit::{self, Event};
use crate::background;
use crate::browse::{self, Browser};
use crate::messages::{self, Error, Message, Target};

/// One call of a copy.
pub struct StreamCopy {
    pub criteria: Criteria,
    pub target: Target,
    /// Only messages that were stored at or after `since` and before `until`, in milliseconds
    /// since 1970.
    pub since: Option<u64>,
    pub until: Option<u64>,
    /// The first offset to examine. The default is the oldest message of the time range.
    pub from: Option<u64>,
    /// The offset before which the copy ends. The default is the current end of the stream.
    pub before: Option<u64>,
    /// The maximum number of messages to copy.
    pub count: u64,
}

/// The result of one call. The copy is complete if `next` has reached `end` without a failure.
#[derive(Clone, Default)]
pub struct Copied {
    /// The messages that the target has confirmed.
    pub count: u64,
    /// The `from` and the `before` of the next call.
    pub next: u64,
    pub end: u64,
    /// The messages that retention removed before the copy could examine them.
    pub removed: u64,
    /// The time range starts before the oldest message, and retention has removed older messages.
    pub may_lack_start: bool,
    /// Why the copy has stopped at `next`.
    pub failure: Option<String>,
}

impl Copied {
    /// Continues at `offset`, because retention has removed the messages before it.
    fn skip_to(&mut self, offset: u64) {
        let gap = offset.min(self.end).saturating_sub(self.next);
        self.removed += gap;
        self.next += gap;
    }
}

impl StreamCopy {
    /// Returns the matches of a page with their offsets, and advances `copied` past them. `first`
    /// is the oldest offset of the stream.
    fn select(&self, page: &MessagePage, first: u64, copied: &mut Copied) -> Vec<(u64, Message)> {
        let mut matches = Vec::new();
        for listed in &page.messages {
            let offset = listed.id.0;
            if copied.count + matches.len() as u64 >= self.count {
                break;
            }
            copied.skip_to(offset);
            if copied.next >= copied.end {
                break;
            }
            let whole = browse::contents(listed).filter(|it| it.body.len() as u64 == listed.size);
            let Some((message, Time(stored))) = whole.zip(listed.stored) else {
                // A page lists a corrupt block as one message, and continues after the block.
                let block_end = page.next.filter(|_| listed.names.is_none());
                let after = block_end.map_or(offset + 1, |it| it.0);
                copied.failure = Some(format!(
                    "the messages at offsets {} to {} are corrupt. If a node is down, start it, \
                     because its replica may be intact. To skip them, start at offset {after}",
                    copied.next,
                    after.saturating_sub(1)
                ));
                break;
            };
            if self.until.is_some_and(|until| stored >= until) {
                copied.end = copied.next;
            }
            let is_late_enough = self.since.is_none_or(|since| stored >= since);
            if offset == first && first > 0 && self.from.is_none() && self.since.is_some() {
                copied.may_lack_start = is_late_enough;
            }
            if copied.next >= copied.end {
                break;
            }
            copied.next = offset + 1;
            if is_late_enough && (self.criteria.is_empty() || self.criteria.matches(&message)) {
                matches.push((offset, message));
            }
        }
        matches
    }
}

impl Browser {
    /// Runs one call of a copy from this stream.
    ///
    /// # Errors
    /// If the copy cannot start. A later failure is part of the result, which has the progress.
    pub fn copy_from_stream(&self, copy: StreamCopy) -> BoxFuture<'_, Result<Copied, Error>> {
        Box::pin(async move {
            let event = Event::new("message", "copy").vhost(&self.queue.vhost);
            let event = event.name(self.queue.name.to_text());
            let event = event.with("target", copy.target.to_string());
            audit::describe(event.clone());
            let (first, mut copied) = self.start_copy(&copy).await?;
            let event = event.with("from", copied.next);
            let (copy, began) = (Arc::new(copy), Instant::now());
            for _ in 0..PAGES_MAX {
                if copied.next >= copied.end || copied.count >= copy.count {
                    break;
                }
                if let Err(error) = self.copy_page(&copy, first, &mut copied).await {
                    copied.failure = Some(error.text);
                }
                // The record has the progress even if the caller disconnects during the next page.
                let event = event.clone().with("next", copied.next);
                let event = event.with("messages", copied.count);
                audit::describe(event.with("failure", copied.failure.clone()));
                if copied.failure.is_some() || began.elapsed() >= TIME_MAX {
                    break;
                }
            }
            Ok(copied)
        })
    }

    /// Checks the request. Returns the stream's oldest offset, and the range to examine.
    async fn start_copy(&self, copy: &StreamCopy) -> Result<(u64, Copied), Error> {
        let (name, vhost) = (&self.queue.name, &self.queue.vhost);
        if self.queue.row.kind != QueueKind::Stream {
            let text = format!(
                "queue '{}' is not a stream. Only the messages of a stream can be copied by \
                 time, offset or search criteria",
                String::from_utf8_lossy(name)
            );
            return Err(Exception::precondition(text).into());
        }
        if copy.since.zip(copy.until).is_some_and(|it| it.0 >= it.1) {
            let text = "the time range is empty: `since` must be earlier than `until`".to_owned();
            return Err(Exception::precondition(text).into());
        }
        let retained = self.retained_offsets().await?;
        copy.target.check(&self.broker, vhost, name)?;
        let mut next = copy.from.unwrap_or(retained.start);
        if let (None, Some(since)) = (copy.from, copy.since) {
            // A seek finds only the block, so `select` checks the time of each message too.
            let seek = StreamRequest::Seek {
                start: Start::Time(Time(since)),
                name: None,
            };
            if let StreamAnswer::Position(position) = self.request_from_stream(seek).await? {
                next = position.offset;
            }
        }
        let mut copied = Copied {
            next,
            end: copy.before.unwrap_or(u64::MAX).min(retained.end),
            ..Copied::default()
        };
        let is_emptied = retained.is_empty() && retained.start > 0;
        copied.may_lack_start = is_emptied && copy.from.is_none() && copy.since.is_some();
        copied.skip_to(retained.start);
        Ok((retained.start, copied))
    }

    async fn retained_offsets(&self) -> Result<Range<u64>, Exception> {
        let (name, vhost) = (&self.queue.name, &self.queue.vhost);
        match self.request_from_stream(StreamRequest::Describe).await? {
            StreamAnswer::Summary(stream) => Ok(stream.first..stream.next),
            _ => Err(Exception::no_such("queue", name, vhost)),
        }
    }

    async fn copy_page(
        &self,
        copy: &Arc<StreamCopy>,
        first: u64,
        copied: &mut Copied,
    ) -> Result<(), Exception> {
        let internal = |text: &str| Exception::new(ReplyCode::InternalError, text);
        let busy = |_| internal("too many searches are running on this node; try again later");
        let permit = timeout(PERMIT_WAIT, SEARCHES.acquire()).await;
        let permit = permit.map_err(busy)?;
        let from = copied.next;
        let wanted = PAGE_MESSAGES.min(copied.end - from) as u32;
        let page = self.page(from, wanted, u32::MAX).await?;
        if page.messages.is_empty() {
            copied.skip_to(self.retained_offsets().await?.start);
            return match copied.next > from {
                true => Ok(()),
                false => Err(internal(
                    "the stream's leader returned no messages; try again",
                )),
            };
        }
        let (selecting, mut advanced) = (Arc::clone(copy), copied.clone());
        let matching = background::spawn(move || {
            let matches = selecting.select(&page, first, &mut advanced);
            (matches, advanced)
        });
        let aborted = |_| internal("the copy was aborted");
        let (matches, advanced) = matching.await.map_err(aborted)?;
        // A blocked target must not keep searches from running.
        drop(permit);
        *copied = advanced;
        self.publish_matches(&copy.target, matches, copied).await;
        Ok(())
    }

    /// Sets `copied` back to the first message that the target does not confirm.
    async fn publish_matches(
        &self,
        target: &Target,
        mut matches: Vec<(u64, Message)>,
        copied: &mut Copied,
    ) {
        if let Some(at) = matches.iter().position(|it| !self.may_publish(&it.1)) {
            copied.next = matches[at].0;
            copied.failure = Some(format!(
                "cannot copy the message at offset {}: its user_id is another user's, which needs \
                 the impersonator tag",
                copied.next
            ));
            matches.truncate(at);
        }
        if matches.is_empty() {
            return;
        }
        let (offsets, batch): (Vec<u64>, Vec<Message>) = matches.into_iter().unzip();
        let (broker, caller, source) = (&self.broker, &self.caller, &self.queue.name);
        let outcomes = messages::copy_to(broker, caller, source, target, batch).await;
        let confirmed = outcomes.iter().flatten().count();
        copied.count += confirmed as u64;
        let mut results = outcomes.iter().enumerate();
        if let Some((at, error)) = results.find_map(|(at, it)| Some((at, it.as_ref().err()?))) {
            copied.next = offsets[at];
            let later = match confirmed - at {
                0 => String::new(),
                count => format!(". The target has already confirmed {count} later messages"),
            };
            copied.failure = Some(format!(
                "cannot copy the message at offset {} to {target}: {error}{later}",
                copied.next
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use warren_broker_core::ids::MessageId;
    use warren_broker_core::shard::effect::WaitingMessage;

    use super::*;

    #[test]
    fn copy_counts_removed_messages_and_stops_at_a_corrupt_block() {
        let copy = StreamCopy {
            criteria: Criteria::default(),
            target: Target::Queue("jobs".into()),
            since: None,
            until: None,
            from: Some(90),
            before: None,
            count: u64::MAX,
        };
        let corrupt = WaitingMessage {
            id: MessageId(100),
            due: None,
            stored: None,
            size: 0,
            names: None,
            content: Bytes::new(),
        };
        let page = MessagePage {
            messages: vec![corrupt],
            next: Some(MessageId(150)),
        };
        let mut copied = Copied {
            next: 90,
            end: 200,
            ..Copied::default()
        };
        assert!(copy.select(&page, 0, &mut copied).is_empty());
        assert_eq!((copied.removed, copied.next), (10, 100));
        let failure = copied.failure.expect("is reported");
        assert!(failure.contains("offsets 100 to 149"), "{failure}");
    }
}
