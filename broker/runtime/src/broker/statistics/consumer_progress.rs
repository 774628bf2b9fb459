//! Tells stuck consumers from slow ones.
//!
//! A consumer is stuck if it has unacknowledged messages and has settled none for the time that its
//! node's `warren.stuck_consumer_seconds` sets. Each node lists its stuck consumers with its queue
//! statistics, so finding them does not need the connections of the whole cluster.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use super::report::{Channel, Connection, Consumer};
use super::{ConsumerView, View};
use crate::broker::events;

/// The number of stuck consumers that a node lists. It lists those that are stuck the longest.
const LISTED_MAX: usize = 200;
/// The number of queues with a stuck consumer that a node reports.
const QUEUES_MAX: usize = 10_000;
/// The bytes of a client's connection name that are listed.
const CLIENT_NAME_BYTES_MAX: usize = 255;

/// How a consumer gets on with its messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// It has no unacknowledged messages.
    Idle,
    Working,
    /// It is not stuck, but it is at its prefetch limit while more messages wait.
    Slow,
    Stuck,
    /// Its node is older than 0.4.0, or has not reported.
    Unknown,
}

impl Progress {
    pub const NAMES: [&str; 5] = ["idle", "working", "slow", "stuck", "unknown"];

    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// `stuck_after` is in seconds, and is 0 if it is unknown.
    fn of(channel: &Channel, consumer: &Consumer, ready: u64, stuck_after: u64, now: u64) -> Self {
        let reaches = |unacked: u64, limit: u32| limit > 0 && unacked >= u64::from(limit);
        let is_full = reaches(consumer.unacked.into(), consumer.prefetch)
            || reaches(channel.unacked, channel.global_prefetch);
        match unsettled_seconds(consumer, now).filter(|_| stuck_after > 0) {
            _ if consumer.unacked == 0 => Self::Idle,
            None => Self::Unknown,
            Some(seconds) if seconds >= stuck_after => Self::Stuck,
            Some(_) if is_full && ready > 0 => Self::Slow,
            Some(_) => Self::Working,
        }
    }
}

fn unsettled_seconds(consumer: &Consumer, now: u64) -> Option<u64> {
    (consumer.unsettled_since > 0).then(|| now.saturating_sub(consumer.unsettled_since))
}

#[derive(Clone, PartialEq, Message)]
pub struct StuckConsumer {
    #[prost(uint64, tag = "1")]
    pub queue: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub tag: Bytes,
    /// The connection's name in RabbitMQ's format, which consists of its addresses.
    #[prost(string, tag = "3")]
    pub connection: String,
    /// The name that the client has given the connection, or an empty string.
    #[prost(string, tag = "4")]
    pub client_name: String,
    #[prost(string, tag = "5")]
    pub user: String,
    #[prost(uint32, tag = "6")]
    pub unacked: u32,
    /// 0 means no limit.
    #[prost(uint32, tag = "7")]
    pub prefetch: u32,
    /// Since when it has settled no message, in seconds since 1970.
    #[prost(uint64, tag = "8")]
    pub since: u64,
}

impl StuckConsumer {
    fn of(connection: &Connection, consumer: &Consumer) -> Self {
        let name = connection.user_provided_name().unwrap_or_default();
        let name = &name[..name.len().min(CLIENT_NAME_BYTES_MAX)];
        Self {
            queue: consumer.queue,
            tag: Bytes::copy_from_slice(&consumer.tag),
            connection: connection.name.clone(),
            client_name: String::from_utf8_lossy(name).into_owned(),
            user: connection.user.clone(),
            unacked: consumer.unacked,
            prefetch: consumer.prefetch,
            since: consumer.unsettled_since,
        }
    }

    /// A sentence without its full stop. `now` is in seconds since 1970.
    pub fn describe(&self, now: u64) -> String {
        let name = match self.client_name.as_str() {
            "" => self.connection.as_str(),
            name => name,
        };
        let held = match self.prefetch {
            0 => counted(self.unacked.into(), "message"),
            limit => format!("{} of {}", self.unacked, counted(limit.into(), "message")),
        };
        let time = match now.saturating_sub(self.since) {
            seconds @ 0..120 => counted(seconds, "second"),
            seconds @ 120..7200 => counted(seconds / 60, "minute"),
            seconds => counted(seconds / 3600, "hour"),
        };
        let tag = String::from_utf8_lossy(&self.tag);
        format!("{name} (consumer {tag}) holds {held} and has acknowledged none for {time}")
    }
}

fn counted(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// The consumers that have settled no message since `cutoff`, the longest stuck first, and the
/// sorted ids of their queues.
pub(super) fn find_stuck<'a>(
    connections: impl Iterator<Item = &'a Connection>,
    cutoff: u64,
) -> (Vec<StuckConsumer>, Vec<u64>) {
    let shorten = |found: &mut Vec<(&Connection, Consumer)>| {
        found.sort_unstable_by_key(|(of, it)| (it.unsettled_since, of.session, it.number));
        found.truncate(LISTED_MAX);
    };
    let (mut found, mut queues) = (Vec::new(), BTreeSet::new());
    for connection in connections {
        let channels = connection.channels.iter().filter(|it| it.unacked > 0);
        for consumer in channels.flat_map(|it| it.consumers.iter()) {
            if (1..=cutoff).contains(&consumer.unsettled_since) {
                if queues.len() < QUEUES_MAX {
                    queues.insert(consumer.queue);
                }
                found.push((connection, consumer));
            }
            if found.len() == 2 * LISTED_MAX {
                shorten(&mut found);
            }
        }
    }
    shorten(&mut found);
    let listed = found.iter().map(|(of, it)| StuckConsumer::of(of, it));
    (listed.collect(), Vec::from_iter(queues))
}

impl ConsumerView<'_> {
    /// For how long the consumer has had unacknowledged messages without settling one.
    pub fn unsettled_seconds(&self) -> Option<u64> {
        unsettled_seconds(&self.consumer, events::now_millis() / 1000)
    }
}

impl View {
    /// Needs [`super::ViewScope::queues`].
    pub fn progress(&self, of: &ConsumerView<'_>) -> Progress {
        let node = self.node(of.connection.id().node());
        let queues = node.and_then(|it| it.queues.as_ref());
        let stuck_after = queues.map_or(0, |it| it.troubles.stuck_after_seconds);
        let ready = self.levels(of.queue).map_or(0, |it| it.ready);
        let now = events::now_millis() / 1000;
        Progress::of(of.channel, &of.consumer, ready, stuck_after, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn consumer(number: u32, unacked: u32, unsettled_since: u64) -> Consumer {
        Consumer {
            number,
            queue: number.into(),
            tag: Bytes::from_static(b"tag"),
            prefetch: 10,
            unacked,
            unsettled_since,
            ..Consumer::default()
        }
    }

    fn connection(changes: impl IntoIterator<Item = Vec<Consumer>>) -> Connection {
        let mut channel = Channel {
            unacked: 1,
            ..Channel::default()
        };
        for consumers in changes {
            let numbered = consumers.into_iter().map(|it| (it.number, Some(it)));
            channel.consumers.update(numbered);
        }
        Connection {
            name: "a:1 -> b:2".to_owned(),
            channels: vec![channel],
            ..Connection::default()
        }
    }

    #[test]
    fn full_consumer_is_slow_while_it_settles_and_stuck_once_it_stops() {
        // The unacknowledged messages, their time, the ready messages and the node's setting.
        for (unacked, since, ready, stuck_after, expected) in [
            (0, 0, 5, 60, Progress::Idle),
            (3, 999, 5, 60, Progress::Working),
            (10, 999, 0, 60, Progress::Working),
            (10, 941, 5, 60, Progress::Slow),
            (10, 940, 5, 60, Progress::Stuck),
            (1, 940, 0, 60, Progress::Stuck),
            (10, 2000, 5, 60, Progress::Slow),
            (10, 0, 5, 60, Progress::Unknown),
            (10, 940, 5, 0, Progress::Unknown),
        ] {
            let consumer = consumer(1, unacked, since);
            let found = Progress::of(&Channel::default(), &consumer, ready, stuck_after, 1000);
            assert_eq!(found, expected, "{consumer:?}");
        }
    }

    #[test]
    fn further_deliveries_do_not_restart_the_time_of_a_stuck_consumer() {
        let connection = connection([
            vec![
                consumer(1, 1, 100),
                consumer(2, 1, 100),
                consumer(3, 1, 100),
            ],
            vec![consumer(1, 10, 0), consumer(2, 10, 300), consumer(3, 0, 0)],
        ]);
        let (stuck, _) = find_stuck([&connection].into_iter(), 280);
        assert_eq!(
            Vec::from_iter(stuck.iter().map(|it| it.describe(340))),
            [
                "a:1 -> b:2 (consumer tag) holds 10 of 10 messages and has acknowledged none for 4 \
              minutes"
            ]
        );
    }

    #[test]
    fn only_the_consumers_that_are_stuck_the_longest_are_listed() {
        let all = (1..1000).map(|number| consumer(number, 1, u64::from(1000 - number)));
        let (stuck, queues) = find_stuck([&connection([Vec::from_iter(all)])].into_iter(), 1000);
        assert!(stuck.iter().map(|it| it.since).eq(1..=LISTED_MAX as u64));
        assert!(queues.into_iter().eq(1..1000));
    }
}
