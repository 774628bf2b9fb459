//! Routes that pause and resume the deliveries of a queue.

use warren_broker_core::definitions;
use warren_broker_core::operations::pauses;
use warren_broker_core::topology::Topology;

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::route::Needs::Policymaker;
use crate::route::Route;
use crate::route::Schema::{self, Integer, Object, Optional, Text};

const NEW_PAUSE: Schema = Object(
    "NewPause",
    &[("seconds", Optional(&Integer)), ("reason", Optional(&Text))],
);

described! {
    pub(super) struct QueuePause {
        user: String,
        reason: String,
        since_ms: u64,
        until_ms: Option<u64>,
    }
}

impl QueuePause {
    pub(super) fn of(pause: &definitions::Pause) -> Self {
        Self {
            user: pause.user.clone(),
            reason: pause.reason.clone(),
            since_ms: pause.since_ms,
            until_ms: pause.until_ms,
        }
    }
}

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::put("/api/queues/{vhost}/{name}/pause", Policymaker,
            "Pauses a queue's deliveries", pause).takes(&NEW_PAUSE),
        Route::delete("/api/queues/{vhost}/{name}/pause", Policymaker,
            "Resumes a queue's deliveries", resume),
    ]
}

async fn pause(call: Call) -> Answer {
    let (vhost, fields) = (call.vhost()?, call.fields().await?);
    // A misspelled duration would make the pause endless.
    fields.allow_only(&["seconds", "reason"])?;
    let negative = |it| Error::bad_request(format!("the pause's duration of {it} s is negative"));
    let seconds = fields.integer("seconds")?;
    let seconds = seconds.map(|it| u64::try_from(it).map_err(|_| negative(it)));
    let request = pauses::Request {
        vhost: vhost.name(),
        queue: call.bytes("name"),
        seconds: seconds.transpose()?,
        reason: fields.text("reason")?.unwrap_or_default(),
        user: call.caller.name(),
        now_ms: call.now().0,
    };
    let change = |topology: &Topology| pauses::pause(topology, request);
    call.change(change).await?;
    answer::done()
}

async fn resume(call: Call) -> Answer {
    let (vhost, name) = (call.vhost()?, call.bytes("name"));
    let change = |topology: &Topology| pauses::resume(topology, vhost.name(), name);
    call.change(change).await?;
    answer::done()
}
