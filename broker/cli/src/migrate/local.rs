//! Reads this cluster's queues, and starts and stops the shovels of a migration.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use anyhow::Result;
use serde_json::{Value, json};

use super::queues::{self, Queue, Queues};
use super::source::{Source, percent_encoded};
use crate::client::{ANSWER_BYTES_MAX, Connection, refused};
use crate::{link, output};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::cluster_client::ClusterClient;
use warren_api::admin_v1::queues_client::QueuesClient;
use warren_api::admin_v1::vhosts_client::VhostsClient;
use warren_broker_core::definitions::links::offset_name;

const SHOVEL: &str = "shovel";
/// The longest queue name that fits into a shovel's name.
const NAME_BYTES_MAX: usize = 200;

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
        let mut hasher = DefaultHasher::new();
        queue.hash(&mut hasher);
        format!("{}~{:016x}", self.prefix(), hasher.finish())
    }
}

/// Whether a parameter in a definitions file is a shovel of a migration.
pub(super) fn is_migration(parameter: &Value) -> bool {
    let name = parameter["name"].as_str().unwrap_or_default();
    [Direction::In, Direction::Back]
        .iter()
        .any(|it| name.starts_with(it.prefix()))
}

/// The shovels by the vhost and name of their source queue.
pub(super) fn sources(shovels: &[proto::Link]) -> BTreeMap<(String, String), &proto::Link> {
    let key = |it: &proto::Link| Some((it.vhost.clone(), it.source.as_ref()?.queue.clone()?));
    shovels
        .iter()
        .filter_map(|it| Some((key(it)?, it)))
        .collect()
}

pub(super) struct Local {
    connection: Connection,
    /// Empty for all vhosts.
    vhosts: Vec<String>,
}

impl Local {
    pub(super) fn new(connection: Connection, vhosts: Vec<String>) -> Self {
        Self { connection, vhosts }
    }

    fn is_selected(&self, vhost: &String) -> bool {
        self.vhosts.is_empty() || self.vhosts.contains(vhost)
    }

    pub(super) async fn cluster_id(&self) -> Result<String> {
        let mut client = ClusterClient::new(self.connection.clone());
        let status = client.cluster_status(proto::ClusterStatusRequest {}).await;
        Ok(status.map_err(refused)?.into_inner().id)
    }

    pub(super) async fn queues(&self) -> Result<Queues> {
        let mut client =
            VhostsClient::new(self.connection.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let vhosts = client
            .list_vhosts(proto::ListVhostsRequest {})
            .await
            .map_err(refused)?;
        let mut queues = Queues::new();
        for vhost in vhosts
            .get_ref()
            .vhosts
            .iter()
            .filter(|it| self.is_selected(&it.name))
        {
            let request = proto::ListContentsRequest {
                vhost: vhost.name.clone(),
            };
            for queue in client
                .list_queues(request)
                .await
                .map_err(refused)?
                .into_inner()
                .queues
            {
                queues.insert(
                    (vhost.name.clone(), output::lossy(&queue.name)),
                    Queue::of_proto(&queue),
                );
            }
        }
        Ok(queues)
    }

    pub(super) async fn shovels(&self, direction: Direction) -> Result<Vec<proto::Link>> {
        let (mut client, request) = (
            link::client(self.connection.clone()),
            proto::ListLinksRequest::default(),
        );
        let mut links = client
            .list_links(request)
            .await
            .map_err(refused)?
            .into_inner()
            .links;
        links.retain(|it| {
            it.kind == SHOVEL
                && it.name.starts_with(direction.prefix())
                && self.is_selected(&it.vhost)
        });
        Ok(links)
    }

    /// Defines a shovel for each movable queue. One that exists already keeps running.
    pub(super) async fn start(
        &self,
        direction: Direction,
        from: &Queues,
        source: &Source,
    ) -> Result<()> {
        let mut client = link::client(self.connection.clone());
        let request = proto::ListLinkParametersRequest {
            vhost: String::new(),
            with_credentials: true,
        };
        let present = client
            .list_link_parameters(request)
            .await
            .map_err(refused)?
            .into_inner();
        let shovels = present
            .parameters
            .into_iter()
            .filter(|it| it.component == SHOVEL);
        let present = BTreeMap::from_iter(shovels.map(|it| {
            (
                (it.vhost, it.name),
                serde_json::from_str::<Value>(&it.value).unwrap_or_default(),
            )
        }));
        for ((vhost, queue), details) in queues::movable(from) {
            let (here, there) = (
                format!("amqp:///{}", percent_encoded(vhost)),
                source.uri(vhost),
            );
            let mut value = match direction {
                Direction::In => json!({
                    "src-uri": there, "src-queue": queue, "src-predeclared": true,
                    "dest-uri": here, "dest-queue": queue, "dest-predeclared": true,
                    "dest-keep-routing": true,
                }),
                Direction::Back => json!({
                    "src-uri": here, "src-queue": queue, "src-predeclared": true,
                    "dest-uri": there, "dest-queue": queue, "dest-queue-args": arguments(details),
                }),
            };
            if details.is_stream {
                value["src-consumer-args"] = json!({ "x-stream-offset": "first" });
            }
            let key = (vhost.clone(), direction.shovel_name(queue));
            if present.get(&key) != Some(&value) {
                let ((vhost, name), component, value) = (key, SHOVEL.to_owned(), value.to_string());
                let parameter = Some(proto::LinkParameter {
                    vhost,
                    component,
                    name,
                    value,
                });
                let request = proto::SetLinkParameterRequest { parameter };
                client.set_link_parameter(request).await.map_err(refused)?;
            }
        }
        Ok(())
    }

    /// Deletes the offsets that the stopped shovels of streams have stored in their copies.
    pub(super) async fn delete_offsets(&self, from: &Queues) -> Result<()> {
        let mut client = QueuesClient::new(self.connection.clone());
        for ((vhost, name), _) in queues::movable(from).filter(|it| it.1.is_stream) {
            let request = proto::SetStreamOffsetRequest {
                vhost: vhost.clone(),
                name: name.clone().into(),
                consumer: offset_name(Direction::In.shovel_name(name).as_bytes()).into(),
                offset: None,
            };
            client.set_stream_offset(request).await.map_err(refused)?;
        }
        Ok(())
    }

    pub(super) async fn stop(&self, direction: Direction) -> Result<()> {
        let mut client = link::client(self.connection.clone());
        for proto::Link { vhost, name, .. } in self.shovels(direction).await? {
            let request = proto::ClearLinkParameterRequest {
                vhost,
                component: SHOVEL.to_owned(),
                name,
            };
            client
                .clear_link_parameter(request)
                .await
                .map_err(refused)?;
        }
        Ok(())
    }
}

/// The arguments for a queue that the source does not have.
fn arguments(queue: &Queue) -> Value {
    let mut arguments = queue.arguments.as_object().cloned().unwrap_or_default();
    let kind = if queue.is_quorum { "quorum" } else { "classic" };
    arguments.insert("x-queue-type".to_owned(), kind.into());
    arguments.into()
}
