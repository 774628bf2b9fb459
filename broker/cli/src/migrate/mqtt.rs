//! Finds the MQTT state that a migration cannot keep.
//!
//! A session continues from its moved queue, whose bindings and `x-expires` are its subscriptions
//! and its expiry. The other state is in stores, of which `retained` copies one.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use serde_json::Value;
use warren_broker_model::definitions::mqtt::{StoreLayout, StoreName};

use super::check::Finding;
use super::queues::{self, Key, Queue, Queues};
use super::retained::{self, Pages, store_key, store_path};
use super::source::{QUEUE_QUERY, Source};

const SESSION_PREFIX: &str = "mqtt-subscription-";
const RESUMED: &str = "was left behind when its MQTT session resumed in this cluster";
const LEFT_BEHIND: &str = "belongs to an MQTT session that has no copy or no shovel here";
/// RabbitMQ's names of its listeners for MQTT.
const LISTENERS: [&str; 3] = ["mqtt", "mqtts", "web-mqtt"];
/// A list of connections can lack those that are younger than this.
const STATISTICS_DELAY: Duration = Duration::from_secs(6);

/// The source's MQTT state that is not in its queues.
#[derive(Default)]
pub(super) struct State {
    /// RabbitMQ reports none of the figures below.
    is_rabbitmq: bool,
    /// RabbitMQ can have retained messages although it has no session.
    listens: bool,
    /// Version 0.4.0 does not export the expiries of sessions.
    hides_expiries: bool,
    /// The retained messages that are copied, and those that are not.
    copied_retained: u64,
    lost_retained: u64,
    waiting_wills: usize,
    sessions_with_qos_2: usize,
}

pub(super) fn is_session(queue: &str) -> bool {
    queue.starts_with(SESSION_PREFIX)
}

/// RabbitMQ has a second queue for a session's subscriptions at QoS 0.
pub(super) fn is_for_qos_0(queue: &str) -> bool {
    is_session(queue) && queue.ends_with("qos0")
}

/// Whether a session's queue outlasts its connection.
pub(super) fn is_persistent(queue: &Queue) -> bool {
    queue.obstacle.is_none_or(|it| it == RESUMED) || is_left_behind(queue)
}

/// Marks the queues for QoS 0 as unmovable whose copy was deleted when their client connected.
pub(super) fn exclude_resumed(from: &mut Queues, to: &Queues) {
    for (key, queue) in from.iter_mut().filter(|it| is_for_qos_0(&it.0.1)) {
        if !to.contains_key(key) && to.contains_key(&store_key(&key.0)) {
            queue.obstacle = queue.obstacle.or(Some(RESUMED));
        }
    }
}

/// Marks the sessions as unmovable whose messages have no way into this cluster. Any client can
/// cause that with a clean start, so such a session must not delay the other queues.
pub(super) fn leave_behind(from: &mut Queues, can_move: impl Fn(&Key, &Queue) -> bool) {
    for (key, queue) in from.iter_mut().filter(|it| is_session(&it.0.1)) {
        if !can_move(key, queue) {
            queue.obstacle = queue.obstacle.or(Some(LEFT_BEHIND));
        }
    }
}

pub(super) fn is_left_behind(queue: &Queue) -> bool {
    queue.obstacle == Some(LEFT_BEHIND)
}

/// The loss of the messages in these queues, which are left behind.
pub(super) fn describe_left_behind(left: &Queues) -> Option<String> {
    let mut filled = left
        .iter()
        .filter(|(_, it)| it.ready.or(it.messages) != Some(0));
    let example = queues::title(filled.next()?.0);
    Some(format!(
        "messages stay at the source for {} MQTT sessions that have ended in this cluster or are \
         newer than the migration, such as {example}; to move them, run `warren migrate \
         definitions` and `move`; a session that has ended here needs --recreate-sessions, and a \
         client that has another session here needs --resubscribe",
        filled.count() + 1
    ))
}

impl State {
    pub(super) async fn of(
        source: &Source,
        queues: &Queues,
        copies_retained: bool,
    ) -> Result<Self> {
        let mut state = Self {
            is_rabbitmq: !source.is_warren().await?,
            ..Self::default()
        };
        if state.is_rabbitmq {
            state.listens = source.listens_for(&LISTENERS).await;
            return Ok(state);
        }
        state.hides_expiries = source.is_version_0_4().await?;
        let mut wills = Vec::new();
        for vhost in source.selected_vhosts().await? {
            let path = store_path(&vhost, StoreName::Retained);
            if let Some(store) = source.find(&format!("{path}?{QUEUE_QUERY}")).await? {
                let all = store["messages"].as_u64().unwrap_or(0);
                let lost = match copies_retained {
                    true => retained::count_unreadable(source, &vhost).await?,
                    false => all,
                };
                state.copied_retained += all.saturating_sub(lost);
                state.lost_retained += lost;
                wills.extend(owners_of_wills(source, &vhost).await?);
            }
        }
        state.waiting_wills = count_disconnected(source, wills).await?;
        if queues::movable(queues).any(|it| is_session(&it.0.1)) {
            let columns = "columns=vhost,destination,arguments";
            let bindings = source.list("bindings", columns).await?;
            state.sessions_with_qos_2 = count_with_qos_2(&bindings, queues);
        }
        Ok(state)
    }

    pub(super) fn has_copies(&self) -> bool {
        self.copied_retained > 0
    }

    /// `own` is the number of this cluster's retained messages that may hide copied ones.
    pub(super) fn findings(&self, queues: &Queues, own: u64) -> Vec<Finding> {
        let copied = self.has_copies().then(|| {
            format!(
                "{} retained MQTT messages are copied in their AMQP form, so QoS 2 becomes QoS 1, \
                 and binary correlation data is omitted",
                self.copied_retained
            )
        });
        let hiding = (own > 0).then(|| {
            format!(
                "this cluster has {own} retained MQTT messages, and keeps those that its clients \
                 have published; if they are older than the source's, delete them before `move`"
            )
        });
        let obstacles = self.losses(queues).into_iter().chain(hiding);
        let all = copied.into_iter().map(|it| (false, it));
        let all = all.chain(obstacles.map(|it| (true, it)));
        Vec::from_iter(all.map(|(is_obstacle, text)| Finding { is_obstacle, text }))
    }

    /// A sentence for each kind of state that is lost.
    pub(super) fn losses(&self, queues: &Queues) -> Vec<String> {
        let count = |is_it: fn(&str) -> bool| {
            let found = queues
                .iter()
                .filter(|(key, queue)| is_it(&key.1) && is_persistent(queue));
            found.count() as u64
        };
        let counts = [
            (
                count(is_for_qos_0),
                "persistent MQTT sessions have a queue whose name ends in qos0; they keep its \
                 subscriptions, but its messages are deleted when the client connects",
            ),
            (
                self.lost_retained,
                "retained MQTT messages are not moved, because they are corrupt or exceed 16 MiB, \
                 or a node of this cluster runs version 0.4.0; publish them again",
            ),
            (
                self.waiting_wills as u64,
                "delayed wills of disconnected MQTT clients are not moved; the source publishes \
                 them when they are due, even if their client has connected to this cluster",
            ),
            (
                self.sessions_with_qos_2 as u64,
                "persistent MQTT sessions subscribe at QoS 2; their moved messages arrive at QoS \
                 1, and an unfinished delivery is repeated",
            ),
            (
                count(is_session) * u64::from(self.hides_expiries),
                "persistent MQTT sessions get this cluster's maximum expiry until their client \
                 connects, because the source does not report theirs",
            ),
        ];
        let found = counts.into_iter().filter(|it| it.0 > 0);
        let mut losses = Vec::from_iter(found.map(|(count, text)| format!("{count} {text}")));
        if self.listens || (self.is_rabbitmq && queues.keys().any(|it| is_session(&it.1))) {
            let text = "RabbitMQ does not report its retained MQTT messages and delayed wills, and \
                        they are not moved; publish the retained messages again";
            losses.push(text.to_owned());
        }
        losses
    }
}

pub(super) fn losses_of_going_back(from: &Queues) -> Vec<String> {
    let count = retained::count_in(from);
    let text = format!("{count} retained MQTT messages are not moved back, so publish them again");
    Vec::from_iter((count > 0).then_some(text))
}

/// The vhost and the client of each will. The client is empty if it has certainly disconnected.
async fn owners_of_wills(source: &Source, vhost: &str) -> Result<Vec<Key>> {
    let mut owners = Vec::new();
    let further_store = store_path(vhost, StoreName::Sessions(StoreLayout::Narrow as u8));
    let layout = match source.find(&further_store).await? {
        Some(_) => StoreLayout::Wide,
        None => StoreLayout::Narrow,
    };
    for store in layout.session_stores() {
        let (mut pages, mut previous) = (Pages::new(source, vhost, store), Value::Null);
        while let Some(items) = pages.next().await? {
            for item in items {
                let owner = owner_of_will(&previous, &item);
                owners.extend(owner.map(|it| (vhost.to_owned(), it.to_owned())));
                previous = item;
            }
        }
    }
    Ok(owners)
}

/// `None` unless the message is a will. A session's record has no exchange, and has the client id
/// as its routing key. The will of a connected client directly follows that record.
fn owner_of_will<'a>(previous: &'a Value, message: &Value) -> Option<&'a str> {
    let is_record = |it: &Value| it["exchange"] == "";
    let follows = previous["id"].as_u64().map(|it| it.saturating_add(1)) == message["id"].as_u64();
    let owner = previous["routing_key"].as_str();
    let owner = owner.filter(|_| follows && is_record(previous));
    (!is_record(message)).then(|| owner.unwrap_or_default())
}

/// A connected client sends its will again when it connects to this cluster.
async fn count_disconnected(source: &Source, mut clients: Vec<Key>) -> Result<usize> {
    for delay in [Duration::ZERO, STATISTICS_DELAY] {
        if clients.is_empty() {
            break;
        }
        tokio::time::sleep(delay).await;
        let path = "connections?columns=vhost,user_provided_name";
        let connections = source.array(path).await?;
        let connected = BTreeSet::from_iter(connections.iter().filter_map(|it| {
            let name = it["user_provided_name"].as_str();
            it["vhost"].as_str().zip(name.filter(|it| !it.is_empty()))
        }));
        clients.retain(|(vhost, client)| !connected.contains(&(vhost.as_str(), client.as_str())));
    }
    Ok(clients.len())
}

fn count_with_qos_2(bindings: &[Value], queues: &Queues) -> usize {
    let sessions = bindings.iter().filter_map(|it| {
        let options = it["arguments"]["x-mqtt-options"].as_u64()?;
        let name = it["destination"].as_str().filter(|it| is_session(it))?;
        let key = (it["vhost"].as_str()?.to_owned(), name.to_owned());
        (options & 3 == 2 && queues.get(&key)?.obstacle.is_none()).then_some(key)
    });
    BTreeSet::from_iter(sessions).len()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FIRST: &str = "mqtt-subscription-aqos1";
    const SECOND: &str = "mqtt-subscription-aqos0";

    fn named(names: &[&str]) -> Queues {
        let keys = names.iter().map(|it| ("v".to_owned(), (*it).to_owned()));
        Queues::from_iter(keys.map(|it| (it, Queue::default())))
    }

    #[test]
    fn only_plain_sessions_of_a_current_warren_move_without_a_loss() {
        let losses = |name, change: fn(&mut State)| {
            let mut state = State::default();
            change(&mut state);
            state.losses(&named(&[name])).len()
        };
        assert_eq!(losses(FIRST, |_| {}), 0);
        assert_eq!(losses(SECOND, |_| {}), 1);
        assert_eq!(losses("q", |it| it.copied_retained = 5), 0);
        assert_eq!(losses("q", |it| it.lost_retained = 5), 1);
        assert_eq!(losses("q", |it| it.listens = true), 1);
        assert_eq!(losses("q", |it| it.waiting_wills = 5), 1);
        assert_eq!(losses(FIRST, |it| it.sessions_with_qos_2 = 1), 1);
        for (name, expected) in [(FIRST, 1), ("q", 0)] {
            assert_eq!(losses(name, |it| it.is_rabbitmq = true), expected);
            assert_eq!(losses(name, |it| it.hides_expiries = true), expected);
        }
    }

    #[test]
    fn only_a_session_is_left_behind_and_only_its_messages_are_a_loss() {
        let mut from = named(&[FIRST, "q"]);
        leave_behind(&mut from, |_, _| false);
        assert_eq!(queues::movable(&from).count(), 1);
        assert!(from.values().all(is_persistent));
        from.retain(|_, it| is_left_behind(it));
        let is_loss = [Some(0), Some(1), None].map(|ready| {
            from.values_mut().for_each(|it| it.ready = ready);
            describe_left_behind(&from).is_some()
        });
        assert_eq!(is_loss, [false, true, true]);
        assert!(describe_left_behind(&from).is_some_and(|it| it.contains("--resubscribe")));
    }

    #[test]
    fn will_belongs_to_the_record_directly_before_it() {
        let record = json!({ "id": 4, "exchange": "", "routing_key": "a" });
        let will = |id: u64| json!({ "id": id, "exchange": "amq.topic", "routing_key": "t" });
        assert_eq!(owner_of_will(&record, &will(5)), Some("a"));
        assert_eq!(owner_of_will(&record, &will(6)), Some(""));
        assert_eq!(owner_of_will(&will(4), &will(5)), Some(""));
        assert_eq!(owner_of_will(&Value::Null, &record), None);
    }

    #[test]
    fn session_with_several_subscriptions_at_qos_2_is_counted_once() {
        let count = |options: [u64; 2]| {
            let bindings = options.map(|it| {
                json!({ "vhost": "v", "destination": FIRST, "arguments": { "x-mqtt-options": it } })
            });
            count_with_qos_2(&bindings, &named(&[FIRST]))
        };
        assert_eq!([[0, 5], [2, 6]].map(count), [0, 1]);
    }

    #[test]
    fn queue_for_qos_0_needs_no_copy_once_mqtt_clients_have_connected() {
        let movable = |to: &[&str]| {
            let mut from = named(&[FIRST, SECOND]);
            exclude_resumed(&mut from, &named(to));
            assert_eq!(State::default().losses(&from).len(), 1);
            queues::movable(&from).count()
        };
        let store = "amq.mqtt.retained";
        assert_eq!(
            [&[][..], &[store], &[store, SECOND]].map(movable),
            [2, 1, 2]
        );
    }
}
