//! Searches a queue or a stream, and reads the newest messages of a stream.
//!
//! A search reads pages as the message browser does, so the queue's leader does the same bounded
//! work per page. The pages are matched on a background thread.
//!
//! Invariants:
//! - A search delivers and changes nothing.
//! - One call reads a bounded number of messages and bytes, and returns where to continue.

mod criteria;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use warren_broker_core::definitions::QueueKind;
use warren_broker_core::exception::Exception;
use warren_broker_core::message::head_len;
use warren_broker_core::shard::effect::WaitingMessage;
use warren_broker_core::shard::stream::{StreamAnswer, StreamRequest};
use warren_protocol::ReplyCode;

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
    /// Matches messages until the result is full. Returns false if it is.
    fn examine(&self, messages: &[WaitingMessage], found: &mut Found) -> bool {
        let limit = self.limit.clamp(1, FOUND_MAX) as usize;
        let mut bytes: usize = found.messages.iter().map(|it| it.content.len()).sum();
        for listed in messages {
            if found.messages.len() >= limit || bytes >= FOUND_BYTES_MAX {
                return false;
            }
            found.scanned += 1;
            found.next = listed.id.0 + 1;
            let message = browse::contents(listed);
            if self.criteria.is_empty()
                || message.as_ref().is_some_and(|it| self.criteria.matches(it))
            {
                let copy = self.shortened(listed);
                bytes += copy.content.len();
                found.messages.push(copy);
            } else {
                let is_cut = self.criteria.reads_body() && listed.size > u64::from(SEARCHED_BYTES);
                found.partly_scanned += u64::from(message.is_none() || is_cut);
            }
        }
        true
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
    pub async fn search(&self, search: Search) -> Result<Found, Exception> {
        let Ok(_permit) = timeout(PERMIT_WAIT, SEARCHES.acquire()).await else {
            let text = "too many searches are running on this node; try again later";
            return Err(Exception::new(ReplyCode::InternalError, text));
        };
        let event = Event::new("message", "browse").vhost(&self.queue.vhost);
        let event = event.name(self.queue.name.to_text());
        let is_tail = search.newest.is_some();
        if !is_tail {
            audit::describe(event.clone());
        }
        let mut found = Found {
            next: search.from,
            ..Found::default()
        };
        let end = self.place_in_stream(&search, &mut found).await?;
        let mut found = self.scan(Arc::new(search), end, found).await?;
        // A live tail polls, so it is recorded only when it returns messages.
        if is_tail && !found.messages.is_empty() {
            audit::describe(event);
        }
        if let Some(end) = end {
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
            if is_spent || is_past(found.next) {
                break;
            }
            let wanted = end.map_or(page_messages, |end| page_messages.min(end - found.next));
            let page = self.page(found.next, wanted as u32, body_bytes).await?;
            let (next, search) = (page.next, Arc::clone(&search));
            let matching = background::spawn(move || {
                let is_whole = search.examine(&page.messages, &mut found);
                (
                    is_whole,
                    found.messages.len() >= search.limit.max(1) as usize,
                    found,
                )
            });
            let aborted = |_| Exception::new(ReplyCode::InternalError, "the search was aborted");
            let (is_whole, is_full, result) = matching.await.map_err(aborted)?;
            found = result;
            if is_whole {
                found.next = next.map_or(found.next, |it| it.0);
                found.is_at_end = next.is_none() && end.is_none();
            }
            if !is_whole || is_full || next.is_none() {
                break;
            }
        }
        found.is_at_end |= is_past(found.next);
        Ok(found)
    }
}
