//! Searches the messages of a queue or a stream, and follows the end of a stream.

use warren_runtime::search::{Criteria, Search};

use super::browse::{QueuedMessage, check_queue_id, open, queue_id, show};
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::route::Needs::Management;
use crate::route::Route;
use crate::route::Schema::{Integer, Text};

described! {
    struct MessageSearch {
        queue_id: String,
        items: Vec<QueuedMessage>,
        next: u64,
        at_end: bool,
        scanned: u64,
        partly_scanned: u64,
        skipped: u64,
        remaining: Option<u64>,
        unacknowledged: Option<u64>,
    }
}

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/queues/{vhost}/{name}/messages/search", Management,
            "Searches a batch of messages; repeat with from = next until at_end", search)
            .query(&[("text", Text), ("header", Text), ("header_value", Text)])
            .query(&[("routing_key", Text), ("from", Integer), ("newest", Integer)])
            .query(&[("limit", Integer), ("truncate", Integer), ("queue_id", Text)])
            .gives(&MessageSearch::SCHEMA),
    ]
}

async fn search(call: Call) -> Answer {
    let browser = open(&call)?;
    check_queue_id(&browser, call.option("queue_id"))?;
    let header = (call.option("header"), call.option("header_value"));
    let criteria = Criteria::new(call.option("text"), header, call.option("routing_key"));
    let small = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    let search = Search {
        criteria: criteria.map_err(Error::bad_request)?,
        from: call.number("from")?.unwrap_or(0),
        newest: call.number("newest")?,
        limit: call.number("limit")?.map_or(50, small),
        body_bytes: call.number("truncate")?.map_or(4096, small),
    };
    let found = browser.search(search).await?;
    answer::blocking(move || {
        let result = MessageSearch {
            queue_id: queue_id(&browser),
            items: found.messages.iter().map(show).collect(),
            next: found.next,
            at_end: found.is_at_end,
            scanned: found.scanned,
            partly_scanned: found.partly_scanned,
            skipped: found.skipped,
            remaining: found.remaining,
            unacknowledged: found.unacked,
        };
        answer::object(&call, &result)
    })
    .await?
}
