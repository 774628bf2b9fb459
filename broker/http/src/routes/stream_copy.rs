//! Copies messages from a stream to a queue, by a time range and the criteria of a search.

use serde::Deserialize;
use warren_runtime::messages::Target;
use warren_runtime::search::{Criteria, StreamCopy};

use super::browse::{check_queue_id, open, queue_id};
use super::messages::large_permit;
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::route::Needs::Management;
use crate::route::Route;
use crate::route::Schema::{self, Integer, Object, Optional, Text};

described! {
    struct MessagesCopied {
        queue_id: String,
        count: u64,
        next: u64,
        end: u64,
        removed: u64,
        may_lack_start: bool,
        failure: Option<String>,
    }
}

/// Unknown fields are refused, because a misspelt criterion would select too many messages.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Selection {
    target: String,
    queue_id: Option<String>,
    text: Option<String>,
    header: Option<String>,
    header_value: Option<String>,
    routing_key: Option<String>,
    since: Option<serde_json::Value>,
    until: Option<serde_json::Value>,
    from: Option<u64>,
    before: Option<u64>,
}

const SELECTION: Schema = Object(
    "StreamSelection",
    &[
        ("target", Text),
        ("queue_id", Optional(&Text)),
        ("text", Optional(&Text)),
        ("header", Optional(&Text)),
        ("header_value", Optional(&Text)),
        ("routing_key", Optional(&Text)),
        ("since", Optional(&Integer)),
        ("until", Optional(&Integer)),
        ("from", Optional(&Integer)),
        ("before", Optional(&Integer)),
    ],
);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/queues/{vhost}/{name}/messages/copy", Management,
            "Copies a batch from a stream to a queue; repeat with from = next, before = end", copy)
            .takes(&SELECTION).gives(&MessagesCopied::SCHEMA).body_limit(|_| 32 << 10),
    ]
}

/// Serde's own error would not name the field.
fn time(field: &str, value: Option<serde_json::Value>) -> Result<Option<u64>, Error> {
    let invalid = || Error::bad_request(format!("`{field}` must be milliseconds since 1970"));
    value.map(|it| it.as_u64().ok_or_else(invalid)).transpose()
}

async fn copy(call: Call) -> Answer {
    let browser = open(&call)?;
    let parsed = serde_json::from_slice::<Selection>(&call.body.bytes);
    let it = parsed.map_err(|error| Error::bad_request(error.to_string()))?;
    check_queue_id(&browser, it.queue_id.as_deref())?;
    let header = (it.header.as_deref(), it.header_value.as_deref());
    let criteria = Criteria::new(it.text.as_deref(), header, it.routing_key.as_deref());
    let wanted = StreamCopy {
        criteria: criteria.map_err(Error::bad_request)?,
        target: Target::Queue(it.target.into()),
        since: time("since", it.since)?,
        until: time("until", it.until)?,
        from: it.from,
        before: it.before,
        count: u64::MAX,
    };
    let _permit = large_permit(usize::MAX).await?;
    let copied = browser.copy_from_stream(wanted).await?;
    let result = MessagesCopied {
        queue_id: queue_id(&browser),
        count: copied.count,
        next: copied.next,
        end: copied.end,
        removed: copied.removed,
        may_lack_start: copied.may_lack_start,
        failure: copied.failure,
    };
    answer::object(&call, &result)
}
