//! The message browser: lists, groups, discards and replays the messages that wait in a queue.
//!
//! Each request does a bounded amount of work and returns the id at which to continue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Map, Value};
use warren_broker_core::auth::identity::Privilege;
use warren_broker_core::ids::MessageId;
use warren_broker_core::shard::effect::WaitingMessage;
use warren_config::rabbitmq::payload::Encoding;
use warren_runtime::audit::{self, Event};
use warren_runtime::broker::statistics::ViewScope;
use warren_runtime::browse::{self, Browser};
use warren_runtime::messages::properties;

use super::messages::{caller, large_permit};
use super::queue_lists::find;
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::names;
use crate::route::Needs::Management;
use crate::route::Route;
use crate::route::Schema::{self, Integer, List, Object, Optional, Text};

const LISTED_MAX: u64 = 500;
const BODY_BYTES_MAX: u64 = 16 << 20;
const BATCH_MESSAGES: u32 = 1000;
/// One request for dead letter groups stops after this many messages, or pages of a megabyte.
const SCANNED_MESSAGES: usize = 10_000;
const SCANNED_PAGES: usize = 32;

described! {
    struct MessagePage {
        queue_id: String,
        items: Vec<QueuedMessage>,
        next: Option<u64>,
    }

    pub(super) struct QueuedMessage {
        id: u64,
        due_at: Option<u64>,
        stored_at: Option<u64>,
        corrupt: bool,
        exchange: String,
        routing_key: String,
        properties: Map<String, Value>,
        payload: String,
        payload_encoding: &'static str = ["string", "base64"],
        payload_bytes: u64,
        truncated: bool,
        death: Option<Death>,
    }

    struct Death {
        reason: String,
        source: String,
        count: u64,
    }

    struct DeadLetters {
        queue_id: String,
        groups: Vec<DeadLetterGroup>,
        scanned: usize,
        next: Option<u64>,
    }

    struct DeadLetterGroup {
        reason: String,
        source: String,
        count: u64,
        first_id: u64,
        last_id: u64,
    }

    struct MessagesProcessed {
        count: u64,
        next: Option<u64>,
        failure: Option<String>,
    }

    struct DelayQueue {
        vhost: String,
        name: String,
        name_encoded: Option<String>,
        exchange: Option<String>,
        messages: Option<u64>,
    }
}

/// Unknown fields are refused, because a misspelt filter would select too many messages.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Selection {
    queue_id: Option<String>,
    ids: Option<BTreeSet<u64>>,
    reason: Option<String>,
    source: Option<String>,
    from: Option<u64>,
    to: Option<u64>,
    target: Option<String>,
}

const SELECTION: Schema = Object(
    "MessageSelection",
    &[
        ("queue_id", Optional(&Text)),
        ("ids", Optional(&List(&Integer))),
        ("reason", Optional(&Text)),
        ("source", Optional(&Text)),
        ("from", Optional(&Integer)),
        ("to", Optional(&Integer)),
        ("target", Optional(&Text)),
    ],
);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    let batch = |route: Route| {
        route.takes(&SELECTION).gives(&MessagesProcessed::SCHEMA).body_limit(|_| 32 << 10)
    };
    vec![
        Route::get("/api/queues/{vhost}/{name}/messages", Management,
            "Lists waiting messages without delivering them", list)
            .query(&[("from", Integer), ("limit", Integer), ("truncate", Integer)])
            .query(&[("reason", Text), ("source", Text)]).gives(&MessagePage::SCHEMA),
        Route::get("/api/queues/{vhost}/{name}/dead-letters", Management,
            "Counts dead letters by reason and source queue", dead_letters)
            .query(&[("from", Integer)]).gives(&DeadLetters::SCHEMA),
        batch(Route::post("/api/queues/{vhost}/{name}/messages/discard", Management,
            "Deletes a batch of messages; repeat with from = next", discard)),
        batch(Route::post("/api/queues/{vhost}/{name}/messages/replay", Management,
            "Moves a batch to its source queues or to target; repeat with from = next", replay)),
        Route::get("/api/delayed", Management, "The internal queues of delayed messages", delayed)
            .gives(&Vec::<DelayQueue>::SCHEMA),
        Route::get("/api/delayed/{vhost}", Management,
            "The internal queues of a vhost's delayed messages", delayed)
            .gives(&Vec::<DelayQueue>::SCHEMA),
    ]
}

pub(super) fn open(call: &Call) -> Result<Browser, Error> {
    let ((_, queue), caller) = (find(call)?, caller(call)?);
    // An internal queue has messages for many queues, so no permission pattern can cover it.
    let reads_as_operator = queue.is_own() && call.caller.may(Privilege::Administration);
    Ok(Browser {
        reads_as_operator,
        broker: Arc::clone(&call.broker),
        caller,
        queue,
    })
}

pub(super) fn queue_id(browser: &Browser) -> String {
    browser.queue.id().0.to_string()
}

/// Refuses message ids that belong to an earlier queue of the same name.
pub(super) fn check_queue_id(browser: &Browser, expected: Option<&str>) -> Result<(), Error> {
    match expected.is_some_and(|it| it != queue_id(browser)) {
        true => Err(Error::conflict(
            "the queue was deleted and declared again. List its messages again",
        )),
        false => Ok(()),
    }
}

fn event(browser: &Browser, verb: &'static str) -> Event {
    Event::new("message", verb)
        .vhost(&browser.queue.vhost)
        .name(names::text(&browser.queue.name))
}

fn death(message: &WaitingMessage) -> Option<Death> {
    browse::Death::of(message).map(|it| Death {
        reason: names::text(it.reason),
        source: names::text(it.queue),
        count: it.count,
    })
}

impl Selection {
    fn parse(call: &Call, browser: &Browser) -> Result<Self, Error> {
        let parsed = serde_json::from_slice::<Self>(&call.body.bytes);
        let selection = parsed.map_err(|error| Error::bad_request(error.to_string()))?;
        check_queue_id(browser, selection.queue_id.as_deref())?;
        // Without an end, a replay would go on forever if its messages are dead-lettered again.
        if selection.ids.is_none() && selection.to.is_none() {
            return Err(Error::bad_request("select messages with `ids` or `to`"));
        }
        Ok(selection)
    }

    /// The lowest selected id that is at least `from`.
    fn first_from(&self, from: u64) -> Option<u64> {
        let first = match &self.ids {
            Some(ids) => *ids.range(from..).next()?,
            None => from,
        };
        self.to.is_none_or(|to| first <= to).then_some(first)
    }

    fn contains(&self, message: &WaitingMessage) -> bool {
        let (reason, source) = death(message).map(|it| (it.reason, it.source)).unzip();
        self.first_from(message.id.0) == Some(message.id.0)
            && (self.reason.is_none() || self.reason == reason)
            && (self.source.is_none() || self.source == source)
    }

    /// The selected messages of one page, and the id at which to continue.
    async fn batch(
        &self,
        browser: &Browser,
        limit: u32,
        body_bytes: u32,
    ) -> Result<(Vec<WaitingMessage>, Option<u64>), Error> {
        let Some(from) = self.first_from(self.from.unwrap_or(0)) else {
            return Ok((Vec::new(), None));
        };
        let mut page = browser.page(from, limit, body_bytes).await?;
        page.messages.retain(|it| self.contains(it));
        Ok((
            page.messages,
            page.next.and_then(|it| self.first_from(it.0)),
        ))
    }
}

async fn list(call: Call) -> Answer {
    let browser = open(&call)?;
    let limit = call.number("limit")?.unwrap_or(50).clamp(1, LISTED_MAX) as u32;
    let body_bytes = call.number("truncate")?.unwrap_or(4096).min(BODY_BYTES_MAX) as u32;
    let [reason, source] = ["reason", "source"].map(|it| call.option(it).map(str::to_owned));
    let scanned = if reason.is_some() || source.is_some() {
        BATCH_MESSAGES
    } else {
        limit
    };
    let selection = Selection {
        reason,
        source,
        from: call.number("from")?,
        ..Selection::default()
    };
    audit::describe(event(&browser, "browse"));
    let permit = large_permit(body_bytes as usize).await?;
    let (messages, next) = selection.batch(&browser, scanned, body_bytes).await?;
    let text = answer::blocking(move || {
        serde_json::to_vec(&MessagePage {
            queue_id: queue_id(&browser),
            items: messages.iter().take(limit as usize).map(show).collect(),
            next: messages.get(limit as usize).map(|it| it.id.0).or(next),
        })
    });
    Ok(answer::json_holding(text.await??, permit))
}

pub(super) fn show(listed: &WaitingMessage) -> QueuedMessage {
    let message = browse::contents(listed).unwrap_or_default();
    let truncated = (message.body.len() as u64) < listed.size;
    let (payload, payload_encoding) = Encoding::Auto.encode_start(&message.body, listed.size);
    QueuedMessage {
        id: listed.id.0,
        due_at: listed.due.map(|it| it.0),
        stored_at: listed.stored.map(|it| it.0),
        corrupt: listed.names.is_none(),
        exchange: names::text(&message.exchange),
        routing_key: names::text(&message.routing_key),
        properties: properties::to_json(&message.properties),
        payload,
        payload_encoding,
        payload_bytes: listed.size,
        truncated,
        death: death(listed),
    }
}

async fn dead_letters(call: Call) -> Answer {
    let browser = open(&call)?;
    let mut next = call.number("from")?.or(Some(0));
    let (mut groups, mut scanned) = (BTreeMap::new(), 0);
    for _ in 0..SCANNED_PAGES {
        let Some(from) = next.filter(|_| scanned < SCANNED_MESSAGES) else {
            break;
        };
        let page = browser.page(from, BATCH_MESSAGES, 0).await?;
        let dead = page
            .messages
            .iter()
            .filter_map(|it| Some((it.id, death(it)?)));
        for (MessageId(id), Death { reason, source, .. }) in dead {
            let group = groups.entry((reason.clone(), source.clone()));
            let group = group.or_insert(DeadLetterGroup {
                reason,
                source,
                count: 0,
                first_id: id,
                last_id: id,
            });
            group.count += 1;
            group.last_id = id;
        }
        scanned += page.messages.len();
        next = page.next.map(|it| it.0);
    }
    let found = DeadLetters {
        queue_id: queue_id(&browser),
        groups: groups.into_values().collect(),
        scanned,
        next,
    };
    answer::object(&call, &found)
}

async fn discard(call: Call) -> Answer {
    let browser = open(&call)?;
    let selection = Selection::parse(&call, &browser)?;
    if selection.target.is_some() {
        return Err(Error::bad_request(
            "discard takes no `target`. To move messages, use replay",
        ));
    }
    let (messages, next) = selection.batch(&browser, BATCH_MESSAGES, 0).await?;
    let count = browser
        .discard(messages.iter().map(|it| it.id).collect())
        .await?;
    answer::object(
        &call,
        &MessagesProcessed {
            count,
            next,
            failure: None,
        },
    )
}

async fn replay(call: Call) -> Answer {
    let browser = open(&call)?;
    let selection = Selection::parse(&call, &browser)?;
    let target = selection.target.as_deref();
    let event = event(&browser, "replay").with("target", target);
    audit::describe(event.clone());
    let _lock = browser.lock().await;
    let _permit = large_permit(usize::MAX).await?;
    let (messages, next) = selection.batch(&browser, BATCH_MESSAGES, u32::MAX).await?;
    let (count, failure) = browser.replay(&messages, target.map(str::as_bytes)).await?;
    audit::describe(
        event
            .with("messages", count)
            .with("failure", failure.clone()),
    );
    answer::object(
        &call,
        &MessagesProcessed {
            count,
            next,
            failure,
        },
    )
}

async fn delayed(call: Call) -> Answer {
    let (vhosts, view) = (call.vhosts()?, call.broker.view(ViewScope::QUEUES).await);
    answer::blocking(move || {
        let internal = vhosts.iter().flat_map(|it| it.own_queues());
        let delaying = internal.filter(|it| it.is_holding() || view.topology.options(it).delays);
        let mut queues = Vec::from_iter(delaying.map(|queue| DelayQueue {
            vhost: queue.vhost.to_string(),
            name: names::text(&queue.name),
            name_encoded: names::encoded(&queue.name),
            exchange: queue.exchange().map(|(_, name)| names::text(name)),
            messages: view.levels(queue).map(|it| it.ready),
        }));
        queues.sort_by(|a, b| (&a.vhost, &a.name).cmp(&(&b.vhost, &b.name)));
        answer::object(&call, &queues)
    })
    .await?
}
