//! Searches a queue or a stream, and reads the newest messages of a stream.
//!
//! A search reads pages as the message browser does, so the queue's leader does the same bounded
//! work per page. The pages are matched on a background thread.
//!
//! Invariants:
//! - A search delivers and changes nothing.
//! - One call reads a bounded number of messages and bytes, and returns where to continue.

mod copy;
mod criteria;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use warren_broker_core::definitions::QueueKind;
use warren_broker_core::exception::Exception;
use warren_broker_core::message::head_len;
use warren_broker_core::shard::effect::{MessagePage, WaitingMessage};
use warren_broker_core::shard::stream::{StreamAnswer, StreamRequest};
use warren_cluster::task::BoxFuture;
use warren_protocol::ReplyCode;

pub use self::copy::{Copied, StreamCopy};
pub use self::criteria::Criteria;
use crate::audit::{self, Event};
use crate::background;
use crate::broker::statistics::ViewScope;
use crate::browse::{self, Browser};

/// One call ends after this many messages, pages of about a megabyte, or this time.
const SCANNED_MAX: u64 = 10_000;
const PAGES_MAX: usize = 16;
const TIME_MAX: Duration = Duration::from_secs(2);
const PAGE_MESSAGES: u64 = 1000;
/// The bytes at the start of each body that are searched.
const SEARCHED_BYTES: u32 = 1 << 20;
/// One call also ends after this many matches, or once they have this many bytes.
const FOUND_MAX: u32 = 500;
const FOUND_BYTES_MAX: usize = 2 << 20;
const PERMIT_WAIT: Duration = Duration::from_secs(10);

/// Limits the concurrent searches of a node, which compete with consumers for the disk.
static SEARCHES: Semaphore = Semaphore::const_new(4);

pub struct Search {
    pub criteria: Criteria,
    /// The first id or offset to examine.
    pub from: u64,
    /// Examines only this many of a stream's newest messages.
    pub newest: Option<u64>,
    /// The maximum number of matches, and the bytes of each body to return.
    pub limit: u32,
    pub body_bytes: u32,
}

/// The result of one call.
#[derive(Default)]
pub struct Found {
    /// The matches, oldest first.
    pub messages: Vec<WaitingMessage>,
    /// The size of the matches.
    bytes: usize,
    /// The `from` of the next call. After the end, that call examines only newer messages.
    pub next: u64,
    pub is_at_end: bool,
    pub scanned: u64,
    /// The scanned messages that did not match, but are corrupt or too large to search completely.
    pub partly_scanned: u64,
    /// The stream's messages from `from` on that `newest` or retention has left out.
    pub skipped: u64,
    /// An upper estimate of the messages that follow. `None` if the leader has not reported.
    pub remaining: Option<u64>,
    /// The queue's unacknowledged messages, which cannot be searched.
    pub unacked: Option<u64>,
}

impl Search {
    fn is_full(&self, found: &Found) -> bool {
        found.messages.len() >= self.limit.clamp(1, FOUND_MAX) as usize
            || found.bytes >= FOUND_BYTES_MAX
    }

    /// Matches the messages of a page until the result is full.
    fn examine(&self, page: &MessagePage, is_stream: bool, found: &mut Found) {
        for listed in &page.messages {
            if self.is_full(found) {
                return;
            }
            if is_stream {
                // Retention can overtake a search between two pages.
                found.skipped += listed.id.0.saturating_sub(found.next);
            }
            found.scanned += 1;
            found.next = found.next.max(listed.id.0) + 1;
            let message = browse::contents(listed);
            if self.criteria.is_empty()
                || message.as_ref().is_some_and(|it| self.criteria.matches(it))
            {
                let copy = self.shortened(listed);
                found.bytes += copy.content.len();
                found.messages.push(copy);
            } else {
                let is_cut = self.criteria.reads_body() && listed.size > u64::from(SEARCHED_BYTES);
                found.partly_scanned += u64::from(message.is_none() || is_cut);
            }
        }
        let next = page.next.map_or(found.next, |it| it.0);
        if is_stream {
            // A page lists a corrupt block as one message, and continues after the block.
            let unreadable = next.saturating_sub(found.next);
            found.scanned += unreadable;
            found.partly_scanned += unreadable;
        }
        found.next = next;
        found.is_at_end = page.next.is_none() && !is_stream;
    }

    /// A copy, so that a match does not keep its whole page in memory.
    fn shortened(&self, listed: &WaitingMessage) -> WaitingMessage {
        let content = &listed.content;
        let wanted = match content.is_empty() {
            true => 0,
            false => head_len(content).saturating_add(self.body_bytes) as usize,
        };
        WaitingMessage {
            content: Bytes::copy_from_slice(&content[..content.len().min(wanted)]),
            ..listed.clone()
        }
    }
}

impl Browser {
    /// Runs one call of a search.
    ///
    /// # Errors
    /// If the caller may not read the queue, or its leader does not respond.
    pub fn search(&self, search: Search) -> BoxFuture<'_, Result<Found, Exception>> {
        Box::pin(async move {
            let event = Event::new("message", "browse").vhost(&self.queue.vhost);
            let event = event.name(self.queue.name.to_text());
            if search.newest.is_none() {
                audit::describe(event);
                return self.find(search).await;
            }
            // A live tail polls, so it is recorded only if it returns messages or is refused.
            let found = self.find(search).await;
            let is_recorded = match &found {
                Ok(found) => !found.messages.is_empty(),
                Err(exception) => exception.code == ReplyCode::AccessRefused,
            };
            if is_recorded {
                audit::describe(event);
            }
            found
        })
    }

    async fn find(&self, search: Search) -> Result<Found, Exception> {
        let mut found = Found {
            next: search.from,
            ..Found::default()
        };
        let end = self.place_in_stream(&search, &mut found).await?;
        // A live tail takes no permit while its stream is idle or has no leader.
        if end.is_none_or(|end| found.next < end) {
            found = self.scan(Arc::new(search), end, found).await?;
        }
        if let Some(end) = end {
            found.is_at_end = found.next >= end;
            found.remaining = Some(end.saturating_sub(found.next));
        } else {
            let view = self.broker.view(ViewScope::QUEUES).await;
            let levels = view.levels(&self.queue);
            // The ids of a queue start at 1, so the last id is the number of published messages.
            let ids_left = |published: u64| (published + 1).saturating_sub(found.next.max(1));
            let remaining = levels.map(|it| it.ready.min(ids_left(it.published)));
            found.remaining = if found.is_at_end { Some(0) } else { remaining };
            found.unacked = levels.map(|it| it.unacked);
        }
        Ok(found)
    }

    /// Moves the start into the wanted part of a stream, and returns the stream's next offset.
    /// Returns `None` for a queue.
    async fn place_in_stream(
        &self,
        search: &Search,
        found: &mut Found,
    ) -> Result<Option<u64>, Exception> {
        if self.queue.row.kind != QueueKind::Stream && search.newest.is_none() {
            return Ok(None);
        }
        let answer = self.request_from_stream(StreamRequest::Describe).await?;
        let StreamAnswer::Summary(stream) = answer else {
            return Err(Exception::no_such(
                "queue",
                &self.queue.name,
                &self.queue.vhost,
            ));
        };
        let newest = search
            .newest
            .map_or(0, |count| stream.next.saturating_sub(count));
        found.next = search.from.max(stream.first).max(newest);
        found.skipped = found.next - search.from;
        Ok(Some(stream.next))
    }

    async fn scan(
        &self,
        search: Arc<Search>,
        end: Option<u64>,
        mut found: Found,
    ) -> Result<Found, Exception> {
        let Ok(_permit) = timeout(PERMIT_WAIT, SEARCHES.acquire()).await else {
            let text = "too many searches are running on this node; try again later";
            return Err(Exception::new(ReplyCode::InternalError, text));
        };
        let began = Instant::now();
        let body_bytes = match search.criteria.reads_body() {
            true => SEARCHED_BYTES,
            false => search.body_bytes.min(SEARCHED_BYTES),
        };
        let page_messages = match search.criteria.is_empty() {
            true => u64::from(search.limit.clamp(1, FOUND_MAX)),
            false => PAGE_MESSAGES,
        };
        let is_past = |next: u64| end.is_some_and(|end| next >= end);
        for _ in 0..PAGES_MAX {
            let is_spent = found.scanned >= SCANNED_MAX || began.elapsed() >= TIME_MAX;
            if is_spent || search.is_full(&found) || is_past(found.next) {
                break;
            }
            let wanted = end.map_or(page_messages, |end| page_messages.min(end - found.next));
            let page = self.page(found.next, wanted as u32, body_bytes).await?;
            let (next, search) = (page.next, Arc::clone(&search));
            let matching = background::spawn(move || {
                search.examine(&page, end.is_some(), &mut found);
                found
            });
            let aborted = |_| Exception::new(ReplyCode::InternalError, "the search was aborted");
            found = matching.await.map_err(aborted)?;
            if next.is_none() {
                break;
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use warren_broker_core::ids::MessageId;

    use super::*;

    #[test]
    fn stream_search_counts_every_message_that_is_corrupt_or_was_removed() {
        let search = Search {
            criteria: Criteria::new(Some("x"), (None, None), None).expect("are valid"),
            from: 0,
            newest: None,
            limit: 10,
            body_bytes: 0,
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
        // The gaps in the ids of a queue are consumed messages.
        for (is_stream, next, skipped, unread) in
            [(true, 90, 10, 50), (true, 120, 0, 30), (false, 90, 0, 1)]
        {
            let mut found = Found {
                next,
                ..Found::default()
            };
            search.examine(&page, is_stream, &mut found);
            assert_eq!((found.skipped, found.partly_scanned), (skipped, unread));
            assert_eq!((found.scanned, found.next), (unread, 150));
        }
    }
}
