//! Routes for channels and consumers. A channel is visible if its connection is, and a consumer if
//! its vhost is.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use warren_broker_core::auth::identity::Privilege;
use warren_broker_core::ids::QueueId;
use warren_broker_core::interchange::table_to_json;
use warren_broker_core::topology::Queue;

use super::connections::{ends, figures, find, named, visible};
use crate::answer::{self, Answer, blocking};
use crate::call::Call;
use crate::error::Error;
use crate::figures::{
    DELIVERIES, Figures, GarbageCollection, MessageStats, OPTIONS, PUBLISHES, entries,
};
use crate::list::{Key, Row, list};
use crate::names;
use crate::route::Needs::Management;
use crate::route::Schema::{Boolean, Choice, Integer, List, Map, Object, Optional, Text};
use crate::route::{Route, Schema};
use warren_runtime::broker::statistics::history::{self, Series};
use warren_runtime::broker::statistics::report::{Channel, Connection, Consumer};
use warren_runtime::broker::statistics::{ConsumerView, Progress, Subject, View, ViewScope};

const CHANNEL: Schema = Object(
    "Channel",
    &[
        ("name", Text),
        ("number", Integer),
        ("node", Text),
        ("vhost", Text),
        ("user", Text),
        ("connection_details", Map),
        ("state", Optional(&Text)),
        ("confirm", Optional(&Boolean)),
        ("transactional", Optional(&Boolean)),
        ("consumer_count", Optional(&Integer)),
        ("prefetch_count", Optional(&Integer)),
        ("messages_unacknowledged", Optional(&Integer)),
        ("messages_unconfirmed", Optional(&Integer)),
        ("message_stats", Optional(&Map)),
        ("consumer_details", Optional(&List(&CONSUMER))),
        ("global_prefetch_count", Optional(&Integer)),
        ("messages_uncommitted", Optional(&Integer)),
        ("acks_uncommitted", Optional(&Integer)),
    ],
);
pub(super) const CONSUMER: Schema = Object(
    "Consumer",
    &[
        ("consumer_tag", Text),
        ("queue", Map),
        ("channel_details", Map),
        ("ack_required", Boolean),
        ("exclusive", Boolean),
        ("active", Boolean),
        ("activity_status", Text),
        ("prefetch_count", Integer),
        ("consumer_timeout", Integer),
        ("arguments", Map),
        ("progress", Choice(&Progress::NAMES)),
        ("messages_unacknowledged", Integer),
        ("unsettled_seconds", Optional(&Integer)),
        ("stuck_reason", Optional(&Text)),
        ("stuck_seconds", Optional(&Integer)),
        ("client_name", Optional(&Text)),
        ("next_offset", Optional(&Integer)),
        ("offset_lag", Optional(&Integer)),
        ("credits", Optional(&Integer)),
    ],
);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    let channels = [
        Route::get("/api/channels", Management, "Lists open channels", all).pages(&CHANNEL),
        Route::get("/api/vhosts/{vhost}/channels", Management, "Lists the channels in a vhost", all)
            .pages(&CHANNEL),
        Route::get("/api/connections/{name}/channels", Management,
            "Lists the channels of a connection",
            of_connection).lists(&CHANNEL),
        Route::get("/api/channels/{name}", Management, "Returns a channel and its consumers", one)
            .gives(&CHANNEL),
    ];
    let consumers = [
        Route::get("/api/consumers", Management, "Lists all consumers", consumers).lists(&CONSUMER),
        Route::get("/api/consumers/{vhost}", Management,
            "Lists the consumers in a vhost", consumers)
            .lists(&CONSUMER),
    ];
    let all = channels.map(|it| it.query(&OPTIONS)).into_iter().chain(consumers);
    all.map(Route::without_leader).collect()
}

fn rows<'a>(
    figures: &'a Arc<Figures>,
    connection: &'a Arc<Connection>,
) -> impl Iterator<Item = ChannelRow> + 'a {
    let channels = connection.channels.iter().enumerate();
    channels.map(|(at, channel)| ChannelRow {
        figures: Arc::clone(figures),
        name: connection.channel_name(channel),
        connection: Arc::clone(connection),
        at,
        is_detailed: false,
    })
}

async fn all(call: Call) -> Answer {
    let (is_visible, figures) = (visible(&call)?, figures(&call).await?);
    list(&call, move || {
        let visible = figures.view.connections().filter(|(_, it)| is_visible(it));
        visible.flat_map(|(_, it)| rows(&figures, it)).collect()
    })
    .await
}

async fn of_connection(call: Call) -> Answer {
    let figures = figures(&call).await?;
    let connection = named(&call, &figures.view, Privilege::Monitoring).await?;
    list(&call, move || rows(&figures, &connection).collect()).await
}

async fn one(call: Call) -> Answer {
    let figures = Figures::of(&call, ViewScope::ALL, Subject::Connections, None).await?;
    blocking(move || {
        let name = String::from_utf8_lossy(call.bytes("name"));
        let (of, _) = name.rsplit_once(" (").ok_or_else(Error::not_found)?;
        let connection = find(
            &call.caller,
            &figures.view,
            of.as_bytes(),
            Privilege::Monitoring,
        )?;
        let row = rows(&figures, &connection).find(|it| it.name == name);
        let mut row = row.ok_or_else(Error::not_found)?;
        row.is_detailed = true;
        answer::object(&call, &row)
    })
    .await?
}

async fn consumers(call: Call) -> Answer {
    let vhosts = call.vhosts()?;
    let view = call.broker.view(ViewScope::ALL).await;
    list(&call, move || {
        let mut names: Vec<&str> = vhosts.iter().map(|it| &**it.name()).collect();
        names.sort_unstable();
        let mut rows = Vec::new();
        // Sort by connection id, so that all nodes list a queue's consumers in the same order.
        let mut by_id = BTreeMap::new();
        by_id.extend(view.connections().map(|(_, it)| (it.id(), it)));
        for connection in by_id.into_values() {
            if names.binary_search(&&*connection.vhost).is_err() {
                continue;
            }
            for (at, channel) in connection.channels.iter().enumerate() {
                let consumers = channel.consumers.iter();
                rows.extend(consumers.filter_map(|consumer| {
                    Some(ListedConsumer {
                        queue: view.topology.queue(QueueId(consumer.queue))?.clone(),
                        view: Arc::clone(&view),
                        connection: Arc::clone(connection),
                        channel: at,
                        consumer,
                    })
                }));
            }
        }
        rows
    })
    .await
}

struct ChannelRow {
    figures: Arc<Figures>,
    name: String,
    connection: Arc<Connection>,
    /// The index among the connection's channels.
    at: usize,
    is_detailed: bool,
}

impl ChannelRow {
    fn channel(&self) -> &Channel {
        &self.connection.channels[self.at]
    }

    fn series(&self) -> [history::Key; 1] {
        [Series::Channel(self.connection.id(), self.channel().incarnation).key()]
    }

    fn message_stats<'a>(&'a self, series: &'a [history::Key]) -> MessageStats<'a> {
        let traffic = self.channel().traffic();
        self.figures
            .message_stats(series, traffic, &[PUBLISHES, DELIVERIES])
    }

    fn write_figures<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        let (connection, channel) = (&self.connection, self.channel());
        let state = match connection.state.as_str() {
            state @ ("flow" | "closing") => state,
            _ => "running",
        };
        entries!(map,
            "state" => state,
            "confirm" => channel.confirm,
            "transactional" => channel.transactional,
            "consumer_count" => channel.consumers.count(),
            "prefetch_count" => channel.prefetch,
            "global_prefetch_count" => channel.global_prefetch,
            "messages_unacknowledged" => channel.unacked,
            "messages_unconfirmed" => channel.unconfirmed,
            "messages_uncommitted" => channel.messages_uncommitted,
            "acks_uncommitted" => channel.acks_uncommitted,
            "pending_raft_commands" => 0,
            "cached_segments" => 0,
            "garbage_collection" => GarbageCollection::default(),
        );
        self.figures.write_reductions(map)?;
        let series = self.series();
        let stats = self.message_stats(&series);
        stats.write_idle_since(map, channel.used_at)?;
        stats.write(map)?;
        if self.is_detailed {
            let view = &self.figures.view;
            let consumers = view.consumers_of(connection, channel);
            let consumers = consumers.map(|it| ConsumerRow::of(view, &it));
            entries!(map,
                "consumer_details" => Vec::from_iter(consumers),
                "publishes" => [(); 0],
                "deliveries" => [(); 0],
            );
        }
        Ok(())
    }
}

impl Serialize for ChannelRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (mut map, connection) = (serializer.serialize_map(None)?, &self.connection);
        entries!(map,
            "name" => self.name,
            "number" => self.channel().number,
            "node" => self.figures.view.node_name(connection.id().node()),
            "vhost" => connection.vhost,
            "user" => connection.user,
            "user_who_performed_action" => connection.user,
            "connection_details" => ends(connection),
        );
        if self.figures.are_wanted {
            self.write_figures(&mut map)?;
        }
        map.end()
    }
}

impl Row for ChannelRow {
    fn name(&self) -> &[u8] {
        self.name.as_bytes()
    }

    fn vhost(&self) -> &str {
        &self.connection.vhost
    }

    fn key(&self, field: &str) -> Option<Key<'_>> {
        let channel = self.channel();
        Some(match field {
            "user" => self.connection.user.as_str().into(),
            "consumer_count" => (channel.consumers.count() as u64).into(),
            "messages_unacknowledged" => channel.unacked.into(),
            "messages_unconfirmed" => channel.unconfirmed.into(),
            _ => {
                let field = field.strip_prefix("message_stats.")?;
                Key::Number(self.message_stats(&self.series()).key(field))
            }
        })
    }
}

#[derive(Serialize)]
pub(super) struct ConsumerRow {
    consumer_tag: String,
    queue: Value,
    channel_details: Value,
    ack_required: bool,
    exclusive: bool,
    active: bool,
    activity_status: &'static str,
    prefetch_count: u32,
    /// 0 if there is no timeout.
    consumer_timeout: u64,
    arguments: Value,
    progress: &'static str,
    messages_unacknowledged: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    unsettled_seconds: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stuck_reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stuck_seconds: Option<u64>,
    /// The name that the client has given its connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    client_name: Option<String>,
    /// This field and the lag are known for the active consumers of the stream protocol.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_offset: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    offset_lag: Option<u64>,
    /// Every consumer of the stream protocol has this field, and no other consumer has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    credits: Option<u32>,
}

impl ConsumerRow {
    pub(super) fn of(view: &View, of: &ConsumerView<'_>) -> Self {
        let ConsumerView {
            connection,
            channel,
            consumer,
            queue,
        } = of;
        let active = view.is_active(of);
        let subscription = connection.subscription(consumer);
        let is_member = subscription.is_some_and(|it| it.is_active_member.is_some());
        let reading = subscription.filter(|it| it.next_offset.is_some());
        let is_full = consumer.prefetch != 0 && consumer.unacked >= consumer.prefetch;
        let [(peer_host, peer_port), _] = connection.ends();
        // The consumers of an MQTT client share the limit of its connection.
        let prefetch_count = match connection.is_mqtt() {
            true => channel.global_prefetch,
            false => consumer.prefetch,
        };
        let arguments = table_to_json(&of.arguments());
        let of_queue = || view.topology.options(queue).consumer_timeout;
        Self {
            consumer_tag: String::from_utf8_lossy(&consumer.tag).into_owned(),
            queue: json!({ "name": String::from_utf8_lossy(&queue.name), "vhost": *queue.vhost }),
            channel_details: json!({
                "name": connection.channel_name(channel),
                "number": channel.number,
                "connection_name": connection.name,
                "node": view.node_name(connection.id().node()),
                "user": connection.user,
                "peer_host": peer_host,
                "peer_port": peer_port,
            }),
            ack_required: !consumer.auto_ack,
            exclusive: consumer.exclusive,
            active,
            activity_status: match (is_member || queue.row.is_single_active(), active) {
                (true, true) => "single_active",
                (true, false) => "waiting",
                (false, _) if is_full => "blocked",
                (false, _) => "up",
            },
            prefetch_count,
            consumer_timeout: consumer
                .timeout
                .map(u64::from)
                .or_else(of_queue)
                .unwrap_or(0),
            arguments,
            progress: view.progress(of).name(),
            messages_unacknowledged: consumer.unacked,
            unsettled_seconds: of.unsettled_seconds(),
            stuck_reason: view.stall(of).map(|it| it.0.name()),
            stuck_seconds: view.stall(of).map(|it| it.1),
            client_name: connection.user_provided_name().map(names::text),
            credits: subscription.map(|it| it.credit),
            next_offset: reading.and_then(|it| it.next_offset),
            offset_lag: reading.and_then(|it| Some(it.lag(&view.levels(queue)?))),
        }
    }
}

struct ListedConsumer {
    view: Arc<View>,
    connection: Arc<Connection>,
    /// Its channel's index in the connection.
    channel: usize,
    consumer: Consumer,
    queue: Queue,
}

impl Serialize for ListedConsumer {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let channel = &self.connection.channels[self.channel];
        let consumer = ConsumerView {
            connection: &self.connection,
            channel,
            consumer: self.consumer.clone(),
            queue: &self.queue,
        };
        ConsumerRow::of(&self.view, &consumer).serialize(serializer)
    }
}

impl Row for ListedConsumer {
    fn name(&self) -> &[u8] {
        &self.queue.name
    }

    fn vhost(&self) -> &str {
        &self.connection.vhost
    }
}
