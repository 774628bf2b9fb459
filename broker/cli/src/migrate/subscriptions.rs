//! Copies the MQTT subscriptions that clients have added at the source after `definitions`.
//!
//! Such a client is told that its session is present, so it does not subscribe again.
//!
//! Invariants:
//! - A session is changed only if its client has not connected to this cluster.
//! - A session whose bindings are equal in both clusters costs no call.
//! - No binding is deleted. Only an import with `prune` could do that, and it would also delete the
//!   bindings that other clients create in the meantime.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use serde_json::{Value, json};
use warren_broker_model::definitions::link_hash;
use warren_broker_model::definitions::mqtt::{addressed_client, session_queue};

use super::copies::{CopiedSession, Copies};
use super::local::{Direction, Presence};
use super::queues::{Key, Queue, Queues};
use super::{Migration, file, mqtt};
use crate::output;

const COLUMNS: &str = "columns=vhost,source,destination,routing_key,arguments";

/// A binding of a session's queue.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Subscription {
    queue: String,
    exchange: String,
    key: String,
    /// A JSON object with sorted keys.
    arguments: String,
}

/// The subscriptions of one client in both clusters.
#[derive(Default)]
pub(super) struct Session {
    source: BTreeSet<Subscription>,
    here: BTreeSet<Subscription>,
}

/// By vhost and client id.
pub(super) type Sessions = BTreeMap<Key, Session>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Loss {
    Outdated,
    Missing,
    Ambiguous,
}

impl Loss {
    /// The name under which its clients are stored.
    fn name(self) -> &'static str {
        match self {
            Self::Outdated => "outdated",
            Self::Missing => "missing",
            Self::Ambiguous => "ambiguous",
        }
    }

    fn describe(self, clients: &BTreeSet<Key>) -> Option<String> {
        let ((vhost, client), count) = (clients.first()?, clients.len());
        let example = format!("such as that of client '{client}' in vhost '{vhost}'");
        Some(match self {
            Self::Outdated => format!(
                "{count} MQTT sessions, {example}, have outdated subscriptions in this cluster; \
                 delete the bindings of their queues that the source does not have, and run \
                 `warren migrate definitions`"
            ),
            Self::Missing => format!(
                "{count} MQTT sessions of the source, {example}, have ended in this cluster or are \
                 newer than its definitions; to copy them, run `warren migrate definitions`, with \
                 --recreate-sessions for those that have ended"
            ),
            Self::Ambiguous => format!(
                "at least {count} MQTT sessions, {example}, have resumed in this cluster with \
                 other subscriptions than at the source, so they may miss messages; make \
                 their clients subscribe again"
            ),
        })
    }
}

impl Subscription {
    /// `None` for the binding from the default exchange.
    fn new(queue: &str, exchange: &str, key: &str, arguments: &Value) -> Option<Self> {
        let arguments = arguments.as_object().cloned().unwrap_or_default();
        (!exchange.is_empty()).then(|| Self {
            queue: queue.to_owned(),
            exchange: exchange.to_owned(),
            key: key.to_owned(),
            arguments: Value::Object(arguments).to_string(),
        })
    }

    /// Reads an entry of `GET /api/bindings`. The key is that of its queue.
    fn of_json(binding: &Value) -> Option<(Key, Self)> {
        let text = |field: &str| binding[field].as_str();
        let (queue, key) = (text("destination")?, text("routing_key")?);
        let subscription = Self::new(queue, text("source")?, key, &binding["arguments"])?;
        Some(((text("vhost")?.to_owned(), queue.to_owned()), subscription))
    }

    fn to_json(&self, vhost: &str) -> Value {
        let arguments: Value = serde_json::from_str(&self.arguments).unwrap_or_default();
        json!({
            "vhost": vhost, "source": self.exchange, "destination": self.queue,
            "destination_type": "queue", "routing_key": self.key, "arguments": arguments,
        })
    }

    /// It stays the same if the client subscribes again, or if its queue for QoS 0 is merged.
    fn filter(&self) -> (String, String) {
        (self.exchange.clone(), self.key.replace('/', "."))
    }
}

fn filters(all: &BTreeSet<Subscription>) -> BTreeSet<(String, String)> {
    all.iter().map(Subscription::filter).collect()
}

impl Session {
    /// A hash of the filters at the source.
    pub(super) fn source_filters(&self) -> u32 {
        let filters = filters(&self.source);
        let parts = filters
            .iter()
            .flat_map(|it| [it.0.as_bytes(), it.1.as_bytes()]);
        link_hash(&Vec::from_iter(parts)) as u32
    }

    /// That hash, if this cluster has the same filters.
    pub(super) fn common_filters(&self) -> Option<u32> {
        (filters(&self.source) == filters(&self.here)).then(|| self.source_filters())
    }

    fn is_waiting(&self, presence: Presence) -> bool {
        // RabbitMQ's queue for QoS 0 is not listed as a session.
        presence == Presence::Imported || (presence == Presence::Absent && !self.here.is_empty())
    }

    /// A subscription whose options have changed is left out, because it would be bound twice.
    fn additions(&self, presence: Presence) -> Vec<&Subscription> {
        if !self.is_waiting(presence) {
            return Vec::new();
        }
        let bound = BTreeSet::from_iter(self.here.iter().map(|it| (&it.exchange, &it.key)));
        let all = self.source.iter();
        Vec::from_iter(all.filter(|it| !bound.contains(&(&it.exchange, &it.key))))
    }

    /// `is_suspect` means that the source has messages for the client, or that the subscriptions
    /// were outdated when it connected. Otherwise the changes count as the client's own.
    fn loss(&self, presence: Presence, is_suspect: bool) -> Option<Loss> {
        match presence {
            _ if self.source == self.here => None,
            Presence::Resumed => (is_suspect && filters(&self.source) != filters(&self.here))
                .then_some(Loss::Ambiguous),
            Presence::Absent if self.here.is_empty() => Some(Loss::Missing),
            _ => Some(Loss::Outdated),
        }
    }
}

pub(super) fn client_of((vhost, queue): &Key) -> Option<Key> {
    let (client, _) = addressed_client(queue.as_bytes())?;
    Some((vhost.clone(), output::lossy(client)))
}

fn queue_of((vhost, client): &Key) -> Key {
    let name = session_queue(client.as_bytes());
    (vhost.clone(), output::lossy(&name))
}

/// The source's persistent sessions, without subscriptions.
fn sessions_among(from: &Queues) -> Sessions {
    let persistent = from.iter().filter(|it| mqtt::is_persistent(it.1));
    let clients = persistent.filter_map(|it| client_of(it.0));
    clients.map(|it| (it, Session::default())).collect()
}

/// The sessions in a definitions file of the source.
pub(super) fn sessions_in_file(file: &Value) -> Sessions {
    let section = |name: &str| file[name].as_array().into_iter().flatten();
    let clients = section("queues").filter_map(|it| client_of(&file::key(it, "name")));
    let mut sessions = Sessions::from_iter(clients.map(|it| (it, Session::default())));
    for (queue, subscription) in section("bindings").filter_map(Subscription::of_json) {
        if let Some(session) = client_of(&queue).and_then(|it| sessions.get_mut(&it)) {
            session.source.insert(subscription);
        }
    }
    sessions
}

/// Notes the filters that both clusters have. Returns the clients whose filters at the source have
/// changed since both clusters last agreed.
fn compare_with_copies(sessions: &Sessions, copies: &mut Copies) -> BTreeSet<Key> {
    let mut changed = BTreeSet::new();
    for (client, session) in sessions {
        let Some(copy) = copies.get(client) else {
            continue;
        };
        if let filters @ Some(_) = session.common_filters() {
            copies.insert(client, CopiedSession { filters, ..copy });
        } else if copy
            .filters
            .is_some_and(|it| it != session.source_filters())
        {
            changed.insert(client.clone());
        }
    }
    changed
}

/// A passive declare is exact, but does not count the messages that a consumer holds.
fn may_have_messages(queue: &Queue) -> bool {
    let may_be_held = queue.consumers != Some(0) && queue.messages > Some(0);
    may_be_held || queue.ready.or(queue.messages) != Some(0)
}

impl Migration {
    /// Adds the missing subscriptions, and returns a sentence for each kind of difference that
    /// remains. It must run before messages move, because it looks at the source's backlog.
    pub(super) async fn repair_subscriptions(&self, from: &Queues) -> Result<Vec<String>> {
        let mut sessions = self.read_sessions(from).await?;
        let mut copies = Copies::load(&self.local).await?;
        compare_with_copies(&sessions, &mut copies);
        sessions.retain(|_, it| it.source != it.here);
        let clients = Vec::from_iter(sessions.keys().cloned());
        let presences = self.local.presences(&clients).await?;
        let mut additions = Vec::new();
        for ((client, session), presence) in sessions.iter().zip(&presences) {
            let missing = session.additions(*presence).into_iter();
            additions.extend(missing.map(|it| it.to_json(&client.0)));
        }
        if !additions.is_empty() {
            let count = additions.len();
            self.say(&format!(
                "note: copying {count} MQTT subscriptions that clients have added at the source"
            ));
            self.local.import_bindings(additions).await?;
            // An import skips a binding whose queue or exchange is missing.
            self.read_local_subscriptions(&mut sessions).await?;
        }
        let resumed = clients.iter().zip(&presences);
        let resumed = resumed.filter(|it| *it.1 == Presence::Resumed);
        let resumed = Vec::from_iter(resumed.map(|it| it.0));
        let mut suspects = self.clients_with_backlog(from, &resumed).await?;
        suspects.extend(self.local.remembered(Loss::Outdated.name()).await?);
        suspects.extend(compare_with_copies(&sessions, &mut copies));
        copies.save(&self.local).await?;

        let mut sentences = Vec::new();
        for loss in [Loss::Outdated, Loss::Missing, Loss::Ambiguous] {
            let mut affected = BTreeSet::new();
            for ((client, session), presence) in sessions.iter().zip(&presences) {
                if session.loss(*presence, suspects.contains(client)) == Some(loss) {
                    affected.insert(client.clone());
                }
            }
            if loss != Loss::Missing {
                self.local.remember(loss.name(), &affected).await?;
            }
            // Once the backlog has moved, a later command cannot see this loss.
            if loss == Loss::Ambiguous {
                affected.extend(self.local.remembered(loss.name()).await?);
            }
            sentences.extend(loss.describe(&affected));
        }
        Ok(sentences)
    }

    async fn read_sessions(&self, from: &Queues) -> Result<Sessions> {
        let mut sessions = sessions_among(from);
        if sessions.is_empty() {
            return Ok(sessions);
        }
        for binding in self.source.list("bindings", COLUMNS).await? {
            if let Some((queue, subscription)) = Subscription::of_json(&binding)
                && from.get(&queue).is_some_and(mqtt::is_persistent)
                && let Some(client) = client_of(&queue)
                && let Some(session) = sessions.get_mut(&client)
            {
                session.source.insert(subscription);
            }
        }
        self.read_local_subscriptions(&mut sessions).await?;
        Ok(sessions)
    }

    pub(super) async fn read_local_subscriptions(&self, sessions: &mut Sessions) -> Result<()> {
        for session in sessions.values_mut() {
            session.here.clear();
        }
        let vhosts = BTreeSet::from_iter(sessions.keys().map(|it| it.0.clone()));
        for vhost in vhosts {
            for binding in self.local.bindings(&vhost).await? {
                let queue = (vhost.clone(), output::lossy(&binding.destination));
                if let Some(client) = client_of(&queue)
                    && let Some(session) = sessions.get_mut(&client)
                {
                    let exchange = output::lossy(&binding.source);
                    let key = output::lossy(&binding.routing_key);
                    let arguments: Value =
                        serde_json::from_str(&binding.arguments).unwrap_or_default();
                    let subscription = Subscription::new(&queue.1, &exchange, &key, &arguments);
                    session.here.extend(subscription);
                }
            }
        }
        Ok(())
    }

    /// The clients among these for which the source may have messages.
    async fn clients_with_backlog(&self, from: &Queues, clients: &[&Key]) -> Result<BTreeSet<Key>> {
        let mut queues = Queues::new();
        for client in clients {
            let key = queue_of(client);
            if let Some(queue) = from.get(&key) {
                queues.insert(key, queue.clone());
            }
        }
        self.declare_passively(Direction::In, &mut queues, |_, _| true)
            .await?;
        queues.retain(|_, it| may_have_messages(it));
        Ok(queues.keys().filter_map(client_of).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::Presence::{Absent, Imported, Resumed, Unknown};
    use super::*;

    /// Each subscription has a routing key and a QoS.
    fn session(source: &[(&str, u8)], here: &[(&str, u8)]) -> Session {
        let subscriptions = |all: &[(&str, u8)]| {
            BTreeSet::from_iter(all.iter().filter_map(|(key, qos)| {
                Subscription::new("q", "amq.topic", key, &json!({ "x-mqtt-options": qos }))
            }))
        };
        Session {
            source: subscriptions(source),
            here: subscriptions(here),
        }
    }

    #[test]
    fn new_filter_is_added_only_if_the_client_has_not_connected() {
        let late = session(&[("a", 1), ("b", 1)], &[("a", 0)]);
        let added = [Imported, Absent, Resumed, Unknown].map(|it| late.additions(it).len());
        assert_eq!(added, [1, 1, 0, 0]);
        assert_eq!(late.additions(Imported)[0].to_json("v")["routing_key"], "b");
        assert!(session(&[("a", 1)], &[]).additions(Absent).is_empty());
    }

    #[test]
    fn remaining_difference_is_a_loss_if_the_client_has_not_connected() {
        let loss = |here: &[(&str, u8)], it| session(&[("a", 1)], here).loss(it, false);
        assert_eq!(loss(&[("a", 1)], Imported), None);
        assert_eq!(loss(&[("a", 0)], Imported), Some(Loss::Outdated));
        assert_eq!(loss(&[("a", 1), ("b", 1)], Imported), Some(Loss::Outdated));
        assert_eq!(loss(&[], Unknown), Some(Loss::Outdated));
        assert_eq!(loss(&[], Absent), Some(Loss::Missing));
    }

    #[test]
    fn resumed_session_is_a_loss_only_if_it_is_suspect_and_has_other_filters() {
        let changed = session(&[("a", 1)], &[("b", 1)]);
        assert_eq!(changed.loss(Resumed, false), None);
        assert_eq!(changed.loss(Resumed, true), Some(Loss::Ambiguous));
        let respelled = session(&[("a.b", 1)], &[("a/b", 0)]);
        assert_eq!(respelled.loss(Resumed, true), None);
    }

    #[test]
    fn exact_count_replaces_statistics_unless_a_consumer_may_hold_messages() {
        for (messages, ready, consumers, expected) in [
            (Some(5), Some(0), Some(0), false),
            (Some(5), Some(0), Some(1), true),
            (Some(0), Some(1), Some(0), true),
            (None, Some(0), Some(1), false),
            (None, None, None, true),
        ] {
            let queue = Queue {
                messages,
                ready,
                consumers,
                ..Queue::default()
            };
            assert_eq!(may_have_messages(&queue), expected);
        }
    }
}
