//! Answers an operator's queries for sessions and retained topics (decision 0166).
//!
//! Invariant: a query examines a bounded number of keys, and reads no message body.

use std::ops::Bound;

use bytes::Bytes;
use warren_cluster_core::ids::Time;

use super::leader::ticket_time;
use super::search::Search;
use crate::glob;
use crate::ids::{MessageId, QueueId, SessionId};
use crate::shard::queue::Queue;
use crate::shard::queue::store::MqttStore;

/// The maximum number of sessions or topics in one reply.
pub const LISTED_MAX: usize = 512;
/// The maximum number of keys that one query examines. A publish passes the lane several times,
/// and can wait for a query each time.
const EXAMINED_MAX: usize = 512;
/// The cost of reading a key's entry, in examined keys.
const ENTRY_COST: usize = 4;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Query {
    /// The sessions after a client id whose ids match a [`glob`] pattern.
    Sessions {
        pattern: Bytes,
        after: Bytes,
        limit: u32,
    },
    /// Those of these clients that have a session.
    Clients(Vec<Bytes>),
    /// The retained topics after a topic that match a filter. An empty filter matches all topics,
    /// including those that start with `$`.
    Retained {
        filter: Bytes,
        after: Bytes,
        limit: u32,
    },
}

/// A page of a store's keys, in ascending order. It can be empty although more keys follow.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    pub sessions: Vec<SessionSummary>,
    pub retained: Vec<RetainedSummary>,
    /// The last key that was examined, if later keys may match.
    pub next: Option<Bytes>,
    /// The number of all keys in the store.
    pub total: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SessionSummary {
    pub client_id: Bytes,
    pub connection: Option<SessionId>,
    /// The ticket of the latest connection, or 0 if the session comes from a backup.
    pub ticket: u64,
    pub offline_since: Time,
    /// The seconds for which the session outlasts its connection. `u32::MAX` is forever.
    pub expiry: u32,
    pub queue: Option<QueueId>,
    /// The will's message in the store, and its delay in seconds.
    pub will: Option<(MessageId, u32)>,
}

impl SessionSummary {
    /// When the latest connection began.
    #[must_use]
    pub fn connected_at(&self) -> Option<Time> {
        (self.ticket != 0).then(|| ticket_time(self.ticket))
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RetainedSummary {
    pub topic: Bytes,
    pub message: MessageId,
    /// The size of the stored message, with its topic and properties.
    pub bytes: u32,
    pub expiry: Option<Time>,
}

/// Returns the listing and its cost in examined keys.
pub(super) fn answer(queue: &Queue, query: &Query, now: Time) -> (Listing, usize) {
    let Some(store) = queue.store() else {
        return (Listing::default(), 0);
    };
    let mut listing = Listing {
        total: store.len(),
        ..Listing::default()
    };
    let cost = match query {
        Query::Sessions {
            pattern,
            after,
            limit,
        } => {
            let prefix = glob::prefix(pattern);
            let start = match &after[..] < prefix {
                true => Bound::Included(prefix),
                false => Bound::Excluded(&after[..]),
            };
            let keys = store.keys_from(start);
            let keys = keys.take_while(|it| it.0.starts_with(prefix));
            let keys =
                keys.map(|(key, id)| (&**key, glob::matches(pattern, key).then_some(*id), 1));
            let describe = |_: &[u8], id| describe_session(store, id);
            fill(
                &mut listing.sessions,
                &mut listing.next,
                *limit,
                keys,
                describe,
            )
        }
        Query::Clients(ids) => {
            let found = ids.iter().take(LISTED_MAX).filter_map(|it| store.id_of(it));
            let found = found.filter_map(|id| describe_session(store, id));
            listing.sessions.extend(found);
            ids.len() * ENTRY_COST
        }
        Query::Retained {
            filter,
            after,
            limit,
        } => {
            let topics = matching_topics(store, filter, after);
            let describe = |topic: &[u8], id| describe_retained(queue, topic, id, now);
            fill(
                &mut listing.retained,
                &mut listing.next,
                *limit,
                topics,
                describe,
            )
        }
    };
    (listing, cost)
}

/// A key, the id of its message if the key matches, and the cost of finding the key.
type Examined<'a> = (&'a [u8], Option<u64>, usize);

fn matching_topics<'a>(
    store: &'a MqttStore,
    filter: &'a [u8],
    after: &[u8],
) -> Box<dyn Iterator<Item = Examined<'a>> + 'a> {
    if filter.is_empty() {
        let all = store.keys_from(Bound::Excluded(after));
        return Box::new(all.map(|(topic, id)| (&**topic, Some(*id), 1)));
    }
    let mut search = Search::new(store, filter, after);
    Box::new(std::iter::from_fn(move || {
        let before = search.cost;
        let (topic, id) = search.next()?;
        Some((topic, id, search.cost - before))
    }))
}

/// Describes matching keys until a limit is reached. Returns the cost.
fn fill<'a, T>(
    found: &mut Vec<T>,
    next: &mut Option<Bytes>,
    limit: u32,
    keys: impl Iterator<Item = Examined<'a>>,
    describe: impl Fn(&[u8], u64) -> Option<T>,
) -> usize {
    let limit = (limit as usize).clamp(1, LISTED_MAX);
    let (mut cost, mut last) = (0, None);
    for (key, id, key_cost) in keys {
        if found.len() == limit || cost >= EXAMINED_MAX {
            *next = last.map(Bytes::copy_from_slice);
            break;
        }
        last = Some(key);
        cost += key_cost + id.map_or(0, |_| ENTRY_COST);
        found.extend(id.and_then(|id| describe(key, id)));
    }
    cost
}

fn describe_session(store: &MqttStore, id: u64) -> Option<SessionSummary> {
    let entry = store.get(id)?;
    let session = entry.session.as_deref()?;
    Some(SessionSummary {
        client_id: Bytes::copy_from_slice(&entry.key),
        connection: session.owner.map(|it| it.session),
        ticket: session.ticket,
        offline_since: session.offline_since,
        expiry: session.expiry,
        queue: session.queue,
        will: session.will.map(|(id, delay)| (MessageId(id), delay)),
    })
}

fn describe_retained(queue: &Queue, topic: &[u8], id: u64, now: Time) -> Option<RetainedSummary> {
    let message = queue.messages.get(id)?;
    let expiry = message.expiry();
    expiry.is_none_or(|it| now < it).then(|| RetainedSummary {
        topic: Bytes::copy_from_slice(topic),
        message: MessageId(id),
        bytes: message.len,
        expiry,
    })
}
