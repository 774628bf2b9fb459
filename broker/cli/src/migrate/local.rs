//! Reads this cluster's queues, and stores the shovels and records of a migration in it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};

use anyhow::Result;
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::{Code, Status};

use super::ledger::Ledger;
use super::queues::{Key, Queue, Queues};
use super::record::{PARAMETER_PREFIX, Record, Records};
use super::retained::{self, Mark};
use super::schedule::{Room, Schedule, Schedules};
use super::settings::Policies;
use super::source::{Source, percent_encoded};
use crate::client::{ANSWER_BYTES_MAX, Connection, refused};
use crate::statistics::Statistics;
use crate::{link, output};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::cluster_client::ClusterClient;
use warren_api::admin_v1::definitions_client::DefinitionsClient;
use warren_api::admin_v1::diagnostics_client::DiagnosticsClient;
use warren_api::admin_v1::import_request::Part;
use warren_api::admin_v1::mqtt_client::MqttClient;
use warren_api::admin_v1::parameters_client::ParametersClient;
use warren_api::admin_v1::policies_client::PoliciesClient;
use warren_api::admin_v1::queues_client::QueuesClient;
use warren_api::admin_v1::vhosts_client::VhostsClient;
use warren_broker_model::definitions::links::offset_name;
use warren_broker_model::definitions::{LINK_STATE_SINCE, link_hash};
use warren_config::protocols::OptionalProtocol;

const SHOVEL: &str = "shovel";
const KEEP_ORDER: &str = "dest-keep-order";
/// The longest queue name that fits into a shovel's name.
const NAME_BYTES_MAX: usize = 200;
/// The queues in one call of `DescribeQueues`.
const DESCRIBED_MAX: usize = 500;
/// The size of a page of messages or of retained topics.
const PAGE_SIZE: u32 = 500;
/// The changes in flight. Each waits for a commit, and a deletion also for the end of its shovel.
const CONCURRENT_CHANGES_MAX: usize = 64;
/// The queries for MQTT sessions in flight.
const CONCURRENT_QUERIES_MAX: usize = 16;
/// The size of one uploaded chunk of a definitions file.
const CHUNK_BYTES: usize = 64 << 10;
/// The names that are stored per vhost and kind of loss. They must fit into one parameter.
const REMEMBERED_MAX: usize = 100;

/// The shovels of one direction, by their source queue.
pub(super) type Shovels = BTreeMap<Key, proto::Link>;

/// The state of an MQTT client's session in this cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Presence {
    /// The client has not connected yet.
    Imported,
    Resumed,
    Absent,
    /// A node runs version 0.4.0, or the client id is invalid.
    Unknown,
}

pub(super) struct NewShovel<'a> {
    pub(super) key: &'a Key,
    pub(super) queue: &'a Queue,
    /// The number of the queue's turn. A permanent shovel has 1.
    pub(super) turn: u64,
    pub(super) is_ordered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Direction {
    In,
    Back,
}

impl Direction {
    /// The start of the names of its shovels.
    fn prefix(self) -> &'static str {
        match self {
            Self::In => "migrate:",
            Self::Back => "migrate-back:",
        }
    }

    pub(super) fn reversed(self) -> Self {
        if self == Self::In {
            Self::Back
        } else {
            Self::In
        }
    }

    /// The cluster that messages leave.
    pub(super) fn origin(self) -> &'static str {
        if self == Self::In {
            "the source"
        } else {
            "this cluster"
        }
    }

    fn shovel_name(self, queue: &str) -> String {
        if queue.len() <= NAME_BYTES_MAX && !queue.contains(char::is_control) {
            return format!("{}{queue}", self.prefix());
        }
        format!("{}~{:016x}", self.prefix(), hash(queue))
    }

    fn name_of(self, shovel: &NewShovel<'_>) -> String {
        match shovel.turn {
            1 => self.shovel_name(&shovel.key.1),
            turn => format!("{}~{:016x}~{turn}", self.prefix(), hash(&shovel.key.1)),
        }
    }

    /// The start of the names of its global parameters.
    fn parameter_prefix(self) -> String {
        let name = if self == Self::In { "in" } else { "back" };
        format!("{PARAMETER_PREFIX}{name}:")
    }

    /// The global parameter with the vhosts in which `finish` is deleting shovels.
    fn finishing_name(self) -> String {
        self.parameter_prefix() + "finishing"
    }

    /// The global parameter with a vhost's schedule. The names of its ledger's pages begin with it.
    fn schedule_name(self, vhost: &str) -> String {
        format!("{}turns:{}", self.parameter_prefix(), stable_name(vhost))
    }

    /// The URIs of a vhost at the origin and at the destination.
    pub(super) fn uris(self, vhost: &str, source: &Source) -> [String; 2] {
        let (here, there) = (
            format!("amqp:///{}", percent_encoded(vhost)),
            source.uri(vhost),
        );
        if self == Self::In {
            [there, here]
        } else {
            [here, there]
        }
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Unlike [`hash`], it is the same in every build.
pub(super) fn stable_name(vhost: &str) -> String {
    format!("{:016x}", link_hash(&[vhost.as_bytes()]))
}

/// Makes the calls concurrently, and fails at the first error. A missing object is no error if
/// `is_deletion`.
async fn call_all<T: Send + 'static>(
    calls: impl Iterator<Item = impl Future<Output = Result<T, Status>> + Send + 'static>,
    is_deletion: bool,
) -> Result<()> {
    let mut calls = calls.fuse();
    let mut running = JoinSet::new();
    loop {
        for call in calls.by_ref().take(CONCURRENT_CHANGES_MAX - running.len()) {
            running.spawn(call);
        }
        match running.join_next().await.transpose()? {
            None => return Ok(()),
            Some(Err(status)) if !is_deletion || status.code() != Code::NotFound => {
                return Err(refused(status));
            }
            Some(_) => {}
        }
    }
}

/// Whether a parameter in a definitions file is a shovel of a migration.
pub(super) fn is_migration(parameter: &Value) -> bool {
    let name = parameter["name"].as_str().unwrap_or_default();
    [Direction::In, Direction::Back]
        .iter()
        .any(|it| name.starts_with(it.prefix()))
}

pub(super) struct Local {
    connection: RefCell<Connection>,
    /// Empty for all vhosts.
    vhosts: Vec<String>,
}

impl Local {
    pub(super) fn new(connection: Connection, vhosts: Vec<String>) -> Self {
        Self {
            connection: RefCell::new(connection),
            vhosts,
        }
    }

    fn connection(&self) -> Connection {
        self.connection.borrow().clone()
    }

    pub(super) fn set_connection(&self, connection: Connection) {
        *self.connection.borrow_mut() = connection;
    }

    pub(super) fn is_selected(&self, vhost: &str) -> bool {
        self.vhosts.is_empty() || self.vhosts.iter().any(|it| it == vhost)
    }

    async fn status(&self) -> Result<proto::ClusterStatusResponse> {
        let mut client = ClusterClient::new(self.connection());
        let status = client.cluster_status(proto::ClusterStatusRequest {}).await;
        Ok(status.map_err(refused)?.into_inner())
    }

    pub(super) async fn cluster_id(&self) -> Result<String> {
        Ok(self.status().await?.id)
    }

    pub(super) async fn version(&self) -> Result<u32> {
        Ok(self.status().await?.version)
    }

    /// The protocols other than AMQP for which the connected node listens.
    pub(super) async fn protocols(&self) -> Result<Vec<OptionalProtocol>> {
        let mut client = DiagnosticsClient::new(self.connection());
        let node = client.describe_node(proto::DescribeNodeRequest {}).await;
        let listeners = node.map_err(refused)?.into_inner().listeners.into_iter();
        Ok(listeners
            .filter_map(|it| OptionalProtocol::of_listener(&it.protocol))
            .collect())
    }

    /// The queues of the selected vhosts, including the internal ones.
    pub(super) async fn queues(&self) -> Result<Queues> {
        let request = proto::ListQueueStatusRequest {
            vhost: self
                .vhosts
                .first()
                .filter(|_| self.vhosts.len() == 1)
                .cloned(),
            fresh: true,
            ..Default::default()
        };
        let all = match Statistics::new(self.connection()).queues(request).await {
            // The vhost has not been imported yet.
            Err(status) if status.code() == Code::NotFound => Vec::new(),
            response => response.map_err(refused)?,
        };
        let selected = all.iter().filter(|it| self.is_selected(&it.vhost));
        let queues = selected.filter_map(|status| {
            let queue = status.queue.as_ref()?;
            let key = (status.vhost.clone(), output::lossy(&queue.name));
            Some((key, Queue::of_proto(status, queue)))
        });
        Ok(queues.collect())
    }

    pub(super) async fn policies(&self) -> Result<Policies> {
        let mut client =
            PoliciesClient::new(self.connection()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let response = client
            .list_policies(proto::ListPoliciesRequest::default())
            .await;
        let policies = response.map_err(refused)?.into_inner().policies.into_iter();
        let policies = policies.map(|it| ((it.vhost, it.name, it.operator), parse(&it.definition)));
        Ok(policies.collect())
    }

    /// Has the node declare queues passively at `uri`. The result lacks the missing queues. It is
    /// empty if the node runs version 0.3.0, so that their counts stay unknown.
    pub(super) async fn describe_queues(
        &self,
        uri: &str,
        names: &[String],
    ) -> Result<Vec<proto::DescribedQueue>> {
        let (mut client, mut queues) = (link::client(self.connection()), Vec::new());
        // Without names, one call still tests the login.
        let none = names.is_empty().then_some(names);
        for names in names.chunks(DESCRIBED_MAX).chain(none) {
            let (uri, names) = (uri.to_owned(), names.to_vec());
            match client
                .describe_queues(proto::DescribeQueuesRequest { uri, names })
                .await
            {
                Err(status) if status.code() == Code::Unimplemented => break,
                response => queues.extend(response.map_err(refused)?.into_inner().queues),
            }
        }
        Ok(queues)
    }

    async fn links(&self) -> Result<Vec<proto::Link>> {
        let mut client = link::client(self.connection());
        let response = client.list_links(proto::ListLinksRequest::default()).await;
        Ok(response.map_err(refused)?.into_inner().links)
    }

    fn is_own(&self, direction: Direction, link: &proto::Link) -> bool {
        link.kind == SHOVEL
            && link.name.starts_with(direction.prefix())
            && self.is_selected(&link.vhost)
    }

    /// The number of shovels that this cluster can run for the selected vhosts.
    pub(super) async fn room(&self) -> Result<Room> {
        let status = self.status().await?;
        let nodes = status
            .nodes
            .iter()
            .filter(|it| it.reachable && it.state() == proto::NodeState::Active);
        let mut links = self.links().await?;
        links.retain(|it| !self.is_own(Direction::In, it) && !self.is_own(Direction::Back, it));
        let mut room = Room::new(nodes.count(), links.into_iter().map(|it| it.vhost));
        room.forbids_turns = status.version < LINK_STATE_SINCE;
        Ok(room)
    }

    pub(super) async fn shovels(&self, direction: Direction) -> Result<Shovels> {
        let mut links = self.links().await?;
        links.retain(|it| self.is_own(direction, it));
        let key = |it: &proto::Link| Some((it.vhost.clone(), it.source.as_ref()?.queue.clone()?));
        Ok(links
            .into_iter()
            .filter_map(|it| Some((key(&it)?, it)))
            .collect())
    }

    /// Defines a permanent shovel for each of these queues. One that exists already keeps running.
    pub(super) async fn start(
        &self,
        (direction, is_ordered): (Direction, bool),
        queues: &[(&Key, &Queue)],
        new_records: &Records,
        source: &Source,
    ) -> Result<()> {
        let mut client = link::client(self.connection());
        let request = proto::ListLinkParametersRequest {
            vhost: String::new(),
            with_credentials: true,
        };
        let present = client
            .list_link_parameters(request)
            .await
            .map_err(refused)?;
        let present = present.into_inner().parameters.into_iter();
        let present = present.filter(|it| it.component == SHOVEL);
        let present =
            BTreeMap::from_iter(present.map(|it| ((it.vhost, it.name), parse(&it.value))));
        let stored = self.stored_records(direction).await?.into_iter();
        let mut names = BTreeMap::from_iter(stored.map(|(name, key, _)| (key, name)));
        let records = new_records.iter().map(|(key, record)| {
            let new_name = || format!("{}{:016x}", direction.parameter_prefix(), hash(key));
            let name = names.remove(key).unwrap_or_else(new_name);
            (name, record.to_json(key))
        });
        // The records come first, because a running shovel without one cannot be verified.
        self.set_parameters(records).await?;
        let changed = queues.iter().filter_map(|&(key, queue)| {
            let present = present.get(&(key.0.clone(), direction.shovel_name(&key.1)));
            let new = NewShovel {
                key,
                queue,
                turn: 1,
                // Repeating the command without --ordered must not give up the order.
                is_ordered: is_ordered || present.is_some_and(|it| it[KEEP_ORDER] == true),
            };
            (present != Some(&shovel(direction, &new, source))).then_some(new)
        });
        self.define_shovels(direction, &Vec::from_iter(changed), source)
            .await
    }

    pub(super) async fn define_shovels(
        &self,
        direction: Direction,
        shovels: &[NewShovel<'_>],
        source: &Source,
    ) -> Result<()> {
        let calls = shovels.iter().map(|new| {
            let mut client = link::client(self.connection());
            let parameter = Some(proto::LinkParameter {
                vhost: new.key.0.clone(),
                component: SHOVEL.to_owned(),
                name: direction.name_of(new),
                value: shovel(direction, new, source).to_string(),
            });
            let request = proto::SetLinkParameterRequest { parameter };
            async move { client.set_link_parameter(request).await }
        });
        call_all(calls, false).await
    }

    pub(super) async fn stop(&self, direction: Direction) -> Result<()> {
        let mut links = self.links().await?;
        links.retain(|it| self.is_own(direction, it));
        self.delete_shovels(links).await
    }

    pub(super) async fn delete_shovels(&self, links: Vec<proto::Link>) -> Result<()> {
        let calls = links.into_iter().map(|proto::Link { vhost, name, .. }| {
            let mut client = link::client(self.connection());
            let request = proto::ClearLinkParameterRequest {
                vhost,
                component: SHOVEL.to_owned(),
                name,
            };
            async move { client.clear_link_parameter(request).await }
        });
        call_all(calls, true).await
    }

    /// Deletes what the stopped shovels of this direction have left in the selected vhosts.
    pub(super) async fn forget(&self, direction: Direction) -> Result<()> {
        if direction == Direction::In {
            self.delete_offsets().await?;
        }
        let mut parameters = self.parameters(direction).await?;
        parameters.retain(|_, it| it["vhost"].as_str().is_some_and(|it| self.is_selected(it)));
        // A ledger without its schedule would be taken for the next migration's.
        let (schedules, others): (BTreeMap<_, _>, _) = parameters
            .into_iter()
            .partition(|it| Schedule::from_json(&it.1).is_some());
        self.clear_parameters(others.into_keys()).await?;
        self.clear_parameters(schedules.into_keys()).await?;
        self.set_finishing(direction, &BTreeSet::new()).await
    }

    /// Deletes the offsets that shovels of version 0.3.0 have stored in the copies of streams.
    async fn delete_offsets(&self) -> Result<()> {
        let mut client = QueuesClient::new(self.connection());
        for ((vhost, name), _) in self.queues().await?.into_iter().filter(|it| it.1.is_stream) {
            let request = proto::SetStreamOffsetRequest {
                vhost,
                consumer: offset_name(Direction::In.shovel_name(&name).as_bytes()).into(),
                name: name.into(),
                offset: None,
            };
            match client.set_stream_offset(request).await {
                Err(status) if status.code() != Code::NotFound => return Err(refused(status)),
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) async fn records(&self, direction: Direction) -> Result<Records> {
        let stored = self.stored_records(direction).await?.into_iter();
        Ok(stored.map(|(_, key, record)| (key, record)).collect())
    }

    pub(super) async fn schedules(&self, direction: Direction) -> Result<Schedules> {
        let parameters = self.parameters(direction).await?;
        let all = parameters.values().filter_map(Schedule::from_json);
        Ok(Schedules(
            all.filter(|it| self.is_selected(&it.0)).collect(),
        ))
    }

    pub(super) async fn set_schedules(&self, direction: Direction, all: &Schedules) -> Result<()> {
        let parameters = all.0.iter();
        let parameters =
            parameters.map(|(vhost, it)| (direction.schedule_name(vhost), it.to_json(vhost)));
        self.set_parameters(parameters).await
    }

    pub(super) async fn ledger(&self, direction: Direction) -> Result<Ledger> {
        let mut ledger = Ledger::default();
        for value in self.parameters(direction).await?.values() {
            if value["vhost"]
                .as_str()
                .is_some_and(|it| self.is_selected(it))
            {
                ledger.load(value);
            }
        }
        Ok(ledger)
    }

    pub(super) async fn save_ledger(
        &self,
        direction: Direction,
        ledger: &mut Ledger,
    ) -> Result<()> {
        let pages = ledger.unsaved().map(|((vhost, page), value)| {
            (format!("{}:{page}", direction.schedule_name(vhost)), value)
        });
        self.set_parameters(pages).await?;
        ledger.mark_saved();
        Ok(())
    }

    /// The records of the selected vhosts, each with the name of its parameter.
    async fn stored_records(&self, direction: Direction) -> Result<Vec<(String, Key, Record)>> {
        let parameters = self.parameters(direction).await?.into_iter();
        let records = parameters.filter_map(|(name, value)| {
            let (key, record) = Record::from_json(&value)?;
            self.is_selected(&key.0).then_some((name, key, record))
        });
        Ok(records.collect())
    }

    /// The selected vhosts in which `finish` has begun to delete the shovels.
    pub(super) async fn finishing(&self, direction: Direction) -> Result<BTreeSet<String>> {
        let mut vhosts = self.all_finishing(direction).await?;
        vhosts.retain(|it| self.is_selected(it));
        Ok(vhosts)
    }

    /// Replaces the result of [`Self::finishing`] in one step. Other vhosts keep their mark.
    pub(super) async fn set_finishing(
        &self,
        direction: Direction,
        selected: &BTreeSet<String>,
    ) -> Result<()> {
        let before = self.all_finishing(direction).await?;
        let others = before.iter().filter(|it| !self.is_selected(it));
        let after = BTreeSet::from_iter(others.chain(selected).cloned());
        match after.is_empty() {
            _ if after == before => Ok(()),
            true => self.clear_parameters([direction.finishing_name()]).await,
            false => {
                self.set_parameters([(direction.finishing_name(), json!(after))])
                    .await
            }
        }
    }

    async fn all_finishing(&self, direction: Direction) -> Result<BTreeSet<String>> {
        let value = self
            .parameters(direction)
            .await?
            .remove(&direction.finishing_name());
        Ok(serde_json::from_value(value.unwrap_or_default()).unwrap_or_default())
    }

    /// The marks of the selected vhosts.
    pub(super) async fn retained_marks(&self) -> Result<BTreeMap<String, Mark>> {
        let parameters = self.parameters(Direction::In).await?;
        let marks = parameters.values().filter_map(|it| {
            let vhost = it["vhost"].as_str().filter(|it| self.is_selected(it))?;
            Some((vhost.to_owned(), Mark::from_json(it)?))
        });
        Ok(marks.collect())
    }

    pub(super) async fn set_retained_mark(&self, vhost: &str, mark: &Mark) -> Result<()> {
        let prefix = Direction::In.parameter_prefix();
        let name = format!("{prefix}retained:{}", stable_name(vhost));
        self.set_parameters([(name, mark.to_json(vhost))]).await
    }

    /// The vhost and the name of each object with this kind of loss, in the selected vhosts.
    pub(super) async fn remembered(&self, kind: &str) -> Result<BTreeSet<Key>> {
        let mut keys = BTreeSet::new();
        for value in self.parameters(Direction::In).await?.values() {
            let vhost = value["vhost"].as_str().filter(|it| self.is_selected(it));
            if let Some((vhost, names)) = vhost.zip(value["lost"][kind].as_array()) {
                let names = names.iter().filter_map(Value::as_str);
                keys.extend(names.map(|it| (vhost.to_owned(), it.to_owned())));
            }
        }
        Ok(keys)
    }

    /// Adds to the result of [`Self::remembered`], until the migration ends.
    pub(super) async fn remember(&self, kind: &str, keys: &BTreeSet<Key>) -> Result<()> {
        if keys.is_empty() {
            return Ok(());
        }
        let earlier = self.remembered(kind).await?;
        let mut vhosts = BTreeMap::<&String, Vec<&String>>::new();
        for (vhost, name) in earlier.union(keys) {
            vhosts.entry(vhost).or_default().push(name);
        }
        let prefix = Direction::In.parameter_prefix();
        let parameters = vhosts.into_iter().map(|(vhost, mut names)| {
            names.truncate(REMEMBERED_MAX);
            let value = json!({ "vhost": vhost, "lost": { kind: names } });
            (format!("{prefix}{kind}:{}", stable_name(vhost)), value)
        });
        self.set_parameters(parameters).await
    }

    /// The bindings of a vhost's queues. A missing vhost has none.
    pub(super) async fn bindings(&self, vhost: &str) -> Result<Vec<proto::Binding>> {
        let mut client =
            VhostsClient::new(self.connection()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let vhost = vhost.to_owned();
        let request = proto::ListContentsRequest { vhost };
        let mut bindings = match client.list_bindings(request).await {
            Err(status) if status.code() == Code::NotFound => Vec::new(),
            response => response.map_err(refused)?.into_inner().bindings,
        };
        bindings.retain(|it| !it.to_exchange);
        Ok(bindings)
    }

    /// The bindings are entries of a definitions file. It skips those that cannot be imported.
    pub(super) async fn import_bindings(&self, bindings: Vec<Value>) -> Result<()> {
        let file = json!({ "vhosts": [], "bindings": Value::Array(bindings) }).to_string();
        let chunks = file.as_bytes().chunks(CHUNK_BYTES);
        let options = proto::ImportOptions {
            keep_sessions_in_use: true,
            ..Default::default()
        };
        let mut parts = vec![Part::Options(options)];
        parts.extend(chunks.map(|it| Part::Chunk(Bytes::copy_from_slice(it))));
        let request = |part| proto::ImportRequest { part: Some(part) };
        let requests = Vec::from_iter(parts.into_iter().map(request));
        let requests = tonic::codegen::tokio_stream::iter(requests);
        let mut client =
            DefinitionsClient::new(self.connection()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let mut responses = client.import(requests).await.map_err(refused)?.into_inner();
        while responses.message().await.map_err(refused)?.is_some() {}
        Ok(())
    }

    /// One result for each vhost and client id, in the same order.
    pub(super) async fn presences(&self, clients: &[Key]) -> Result<Vec<Presence>> {
        let mut presences = Vec::new();
        for chunk in clients.chunks(CONCURRENT_QUERIES_MAX) {
            let calls = Vec::from_iter(chunk.iter().cloned().map(|(vhost, client_id)| {
                let mut client = MqttClient::new(self.connection());
                let request = proto::GetMqttClientRequest { vhost, client_id };
                tokio::spawn(async move { client.get_mqtt_client(request).await })
            }));
            for call in calls {
                presences.push(match call.await? {
                    Ok(response) if response.get_ref().imported => Presence::Imported,
                    Ok(_) => Presence::Resumed,
                    Err(status) => match status.code() {
                        Code::NotFound => Presence::Absent,
                        Code::FailedPrecondition | Code::Unimplemented | Code::InvalidArgument => {
                            Presence::Unknown
                        }
                        _ => return Err(refused(status)),
                    },
                });
            }
        }
        Ok(presences)
    }

    /// Returns the routing keys of the messages that the node refuses because of their size.
    pub(super) async fn import_retained(
        &self,
        vhost: &str,
        messages: Vec<proto::Message>,
    ) -> Result<Vec<String>> {
        let mut oversized = Vec::new();
        for messages in retained::split_into_calls(messages) {
            let only = messages.first().filter(|_| messages.len() == 1);
            let only = only.map(|it| output::lossy(&it.routing_key));
            let (mut client, vhost) = (MqttClient::new(self.connection()), vhost.to_owned());
            let request = proto::ImportRetainedRequest { vhost, messages };
            if let Err(status) = client.import_retained(request).await {
                let key = only.filter(|_| status.code() == Code::OutOfRange);
                oversized.push(key.ok_or_else(|| refused(status))?);
            }
        }
        Ok(oversized)
    }

    /// A page of the retained messages whose topics follow `after`.
    pub(super) async fn retained(
        &self,
        vhost: &str,
        after: String,
    ) -> Result<proto::ListRetainedResponse> {
        let request = proto::ListRetainedRequest {
            vhost: vhost.to_owned(),
            filter: String::new(),
            after,
            limit: PAGE_SIZE,
        };
        let mut client = MqttClient::new(self.connection());
        let response = client.list_retained(request).await;
        Ok(response.map_err(refused)?.into_inner())
    }

    /// The routing keys of a queue's messages, from the id `from` on. A missing queue has none.
    pub(super) async fn routing_keys(&self, key: &Key, mut from: u64) -> Result<Vec<String>> {
        let (mut client, mut keys) = (QueuesClient::new(self.connection()), Vec::new());
        while from != 0 {
            let request = proto::ListMessagesRequest {
                vhost: key.0.clone(),
                name: key.1.clone().into(),
                from,
                limit: PAGE_SIZE,
            };
            let page = match client.list_messages(request).await {
                Err(status) if status.code() == Code::NotFound => break,
                response => response.map_err(refused)?.into_inner(),
            };
            let found = page
                .messages
                .iter()
                .filter_map(|it| it.routing_key.as_ref());
            keys.extend(found.map(|it| output::lossy(it)));
            from = page.next;
        }
        Ok(keys)
    }

    pub(super) async fn has_parameter(&self, name: &str) -> Result<bool> {
        Ok(self.parameters_with(name).await?.contains_key(name))
    }

    async fn parameters(&self, direction: Direction) -> Result<BTreeMap<String, Value>> {
        self.parameters_with(&direction.parameter_prefix()).await
    }

    pub(super) async fn parameters_with(&self, prefix: &str) -> Result<BTreeMap<String, Value>> {
        let mut client =
            ParametersClient::new(self.connection()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let response = client.list_parameters(proto::ListParametersRequest {});
        let response = response.await.map_err(refused)?.into_inner();
        let all = response.parameters.into_iter();
        let own = all.filter(|it| it.name.starts_with(prefix));
        Ok(own.map(|it| (it.name, parse(&it.value))).collect())
    }

    pub(super) async fn set_parameters(
        &self,
        all: impl IntoIterator<Item = (String, Value)>,
    ) -> Result<()> {
        let calls = all.into_iter().map(|(name, value)| {
            let mut client = ParametersClient::new(self.connection());
            let value = value.to_string();
            let parameter = Some(proto::Parameter { name, value });
            let request = proto::SetParameterRequest { parameter };
            async move { client.set_parameter(request).await }
        });
        call_all(calls, false).await
    }

    pub(super) async fn clear_parameters(
        &self,
        names: impl IntoIterator<Item = String>,
    ) -> Result<()> {
        let calls = names.into_iter().map(|name| {
            let mut client = ParametersClient::new(self.connection());
            let request = proto::ClearParameterRequest { name };
            async move { client.clear_parameter(request).await }
        });
        call_all(calls, true).await
    }
}

fn parse(json: &str) -> Value {
    serde_json::from_str(json).unwrap_or_default()
}

/// The parameter of a queue's shovel.
fn shovel(direction: Direction, new: &NewShovel<'_>, source: &Source) -> Value {
    let (vhost, name) = new.key;
    let queue = new.queue;
    let [origin, destination] = direction.uris(vhost, source);
    let mut value = json!({
        "src-uri": origin, "src-queue": name, "src-predeclared": true,
        "dest-uri": destination, "dest-queue": name,
    });
    match direction {
        Direction::In => {
            value["dest-predeclared"] = true.into();
            value["dest-keep-routing"] = true.into();
        }
        Direction::Back => value["dest-queue-args"] = arguments(queue),
    }
    if new.is_ordered {
        value[KEEP_ORDER] = true.into();
    }
    if queue.is_stream {
        value["src-consumer-args"] = json!({ "x-stream-offset": "first" });
    }
    value
}

/// The arguments for a queue that the source does not have.
fn arguments(queue: &Queue) -> Value {
    let mut arguments = queue.arguments.as_object().cloned().unwrap_or_default();
    let kind = if queue.is_quorum { "quorum" } else { "classic" };
    arguments.insert("x-queue-type".to_owned(), kind.into());
    arguments.into()
}
