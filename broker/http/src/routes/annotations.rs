//! `/api/annotations`: the events that explain a change in the samples, for charts to mark.

use warren_runtime::broker::events;
use warren_runtime::broker::statistics::history::annotations::KINDS;

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::route::Needs::Management;
use crate::route::Route;
use crate::route::Schema::Integer;

described! {
    struct Annotations {
        now: u64,
        items: Vec<Annotation>,
    }

    struct Annotation {
        timestamp: u64,
        kind: &'static str = KINDS,
        name: String,
        vhost: Option<String>,
    }
}

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/annotations", Management,
            "Lists the node failures, restarts and policy changes of the last `age` seconds", all)
            .gives(&Annotations::SCHEMA).query(&[("age", Integer)]).without_leader(),
    ]
}

async fn all(call: Call) -> Answer {
    let age = call.number("age")?.unwrap_or(u64::MAX);
    let now = events::now_millis();
    let since = now.saturating_sub(age.saturating_mul(1000));
    let (mut found, topology) = (call.broker.annotations(since).await, call.topology());
    found.retain(|it| {
        let vhost = it.vhost.as_deref();
        vhost.is_none_or(|vhost| call.caller.may_see(&topology, vhost))
    });
    let items = found.into_iter().filter_map(|it| {
        Some(Annotation {
            timestamp: it.time,
            kind: KINDS.into_iter().find(|kind| *kind == it.kind)?,
            name: it.name,
            vhost: it.vhost,
        })
    });
    let items = items.collect();
    answer::object(&call, &Annotations { now, items })
}
