//! Pages of the audit log of all nodes, newest first.

use std::sync::Arc;

use serde_json::{Map, Value};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::Semaphore;
use warren_api::admin_v1::AuditFilter;
use warren_runtime::audit::search::{Search, checked};
use warren_runtime::cluster;

use super::cluster::{MissingNode, missing_nodes};
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::route::Needs::Administrator;
use crate::route::Route;
use crate::route::Schema::{Integer, Text};

const PAGE_RECORDS_MAX: u64 = 1000;
const PAGE_BYTES: usize = 1 << 20;

static SEARCHES: Semaphore = Semaphore::const_new(4);

/// The order of records: time in milliseconds, node id and sequence number.
type Position = [u64; 3];

described! {
    struct AuditPage {
        items: Vec<AuditRecord>,
        next: Option<String>,
        missing: Vec<MissingNode>,
        corrupt_lines: u64,
    }

    struct AuditRecord {
        id: String,
        time: String,
        action: String,
        outcome: String,
        user: Option<String>,
        address: Option<String>,
        node: Option<String>,
        vhost: Option<String>,
        name: Option<String>,
        reason: Option<String>,
        record: Map<String, Value>,
    }
}

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/audit", Administrator, "Searches the audit log of all nodes", page)
            .query(&[("since", Integer), ("until", Integer), ("user", Text), ("address", Text)])
            .query(&[("action", Text), ("vhost", Text), ("object", Text), ("outcome", Text)])
            .query(&[("limit", Integer), ("cursor", Text)]).gives(&AuditPage::SCHEMA),
    ]
}

async fn page(call: Call) -> Answer {
    let limit = call
        .number("limit")?
        .unwrap_or(100)
        .clamp(1, PAGE_RECORDS_MAX) as usize;
    let cursor = call.option("cursor").map(parse_cursor).transpose()?;
    let text = |name| call.option(name).unwrap_or_default().to_owned();
    let filter = checked(AuditFilter {
        since_ms: call.number("since")?.unwrap_or(0),
        until_ms: cursor
            .map(|[time, ..]| time.saturating_add(1))
            .or(call.number("until")?),
        user: text("user"),
        address: text("address"),
        action: text("action"),
        vhost: text("vhost"),
        object: text("object"),
        outcome: text("outcome"),
    })?;
    let _permit = SEARCHES
        .try_acquire()
        .map_err(|_| Error::unavailable("too many concurrent searches of the audit log"))?;
    let cluster = cluster::of(&call.broker)?;
    let mut search = Search::begin(Arc::clone(&cluster), filter, true).await;
    let (mut items, mut bytes, mut next) = (Vec::new(), 0, None);
    while let Some(line) = search.next().await {
        let record = serde_json::from_str(&line).unwrap_or_default();
        let Some(position) = position(&record) else {
            search.damaged += 1;
            continue;
        };
        if items.len() == limit || bytes > PAGE_BYTES {
            next = Some(position.map(|it| it.to_string()).join("-"));
            break;
        }
        if cursor.is_none_or(|cursor| position <= cursor) {
            bytes += line.len();
            items.push(show(&record));
        }
    }
    let page = AuditPage {
        items,
        next,
        missing: missing_nodes(&cluster, search.missing),
        corrupt_lines: search.damaged,
    };
    answer::object(&call, &page)
}

fn parse_cursor(text: &str) -> Result<Position, Error> {
    let numbers: Option<Vec<u64>> = text.split('-').map(|it| it.parse().ok()).collect();
    numbers
        .and_then(|it| it.try_into().ok())
        .ok_or_else(|| Error::bad_request("cursor must be the `next` of an earlier page"))
}

fn position(record: &Value) -> Option<Position> {
    let time = OffsetDateTime::parse(record["@timestamp"].as_str()?, &Rfc3339).ok()?;
    Some([
        (time.unix_timestamp_nanos() / 1_000_000).try_into().ok()?,
        record["warren"]["node"].as_u64()?,
        record["event"]["sequence"].as_u64()?,
    ])
}

fn show(record: &Value) -> AuditRecord {
    let text = |pointer| Some(record.pointer(pointer)?.as_str()?.to_owned());
    AuditRecord {
        id: text("/event/id").unwrap_or_default(),
        time: text("/@timestamp").unwrap_or_default(),
        action: text("/event/action").unwrap_or_default(),
        outcome: text("/event/outcome").unwrap_or_default(),
        user: text("/user/name"),
        address: text("/source/ip"),
        node: text("/service/node/name"),
        vhost: text("/warren/vhost"),
        name: text("/warren/name"),
        reason: text("/event/reason"),
        record: record.as_object().cloned().unwrap_or_default(),
    }
}
