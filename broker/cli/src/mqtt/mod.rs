//! `warren mqtt`: manages MQTT clients, retained messages, bans and traces.

mod shown;
mod trace;

use std::io::{self, Write as _};

use anyhow::{Context as _, Result};
use clap::Subcommand;
use serde_json::json;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::mqtt_client::MqttClient;

use super::client::{self, Connection, Target, refused};
use super::output::{self, JsonList};
use super::tables::Row;

/// The maximum size of a page in the admin API.
const PAGE_MAX: u64 = 500;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    /// The virtual host.
    #[arg(long, value_name = "NAME", default_value = "/", global = true)]
    vhost: String,
    #[command(subcommand)]
    object: Object,
}

#[derive(Subcommand)]
enum Object {
    /// Find, inspect and disconnect clients, and end their sessions.
    #[command(subcommand)]
    Client(Clients),
    /// List, read and delete retained messages.
    #[command(subcommand)]
    Retained(Retained),
    /// Refuse clients for a time.
    #[command(subcommand)]
    Ban(Bans),
    /// Record the packets of a client.
    #[command(subcommand)]
    Trace(trace::Traces),
}

#[derive(Subcommand)]
enum Clients {
    /// List connected clients and offline sessions, ordered by client ID.
    List(ClientFilter),
    /// Show a client with its connection, subscriptions, will, backlog and expiry.
    Show {
        /// The client ID.
        client_id: String,
    },
    /// Close a client's connection, which publishes its will. A persistent session is kept.
    Disconnect {
        /// The client ID.
        client_id: String,
    },
    /// Disconnect a client, and delete its session with its subscriptions and messages.
    End {
        /// The client ID.
        client_id: String,
    },
}

#[derive(clap::Args)]
struct ClientFilter {
    /// Only these client IDs. A `*` matches any text.
    pattern: Option<String>,
    /// Only the subscribers of this topic, or of any topic that this filter matches.
    #[arg(long, value_name = "FILTER")]
    topic: Option<String>,
    /// Only connected clients.
    #[arg(long)]
    connected: bool,
    /// Only offline sessions.
    #[arg(long, conflicts_with = "connected")]
    offline: bool,
    #[command(flatten)]
    limit: Limit,
}

#[derive(Clone, Copy, Default, clap::Args)]
struct Limit {
    /// Maximum number of rows (default: all).
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

#[derive(Subcommand)]
enum Retained {
    /// List retained messages with the start of their payloads, ordered by topic.
    List {
        /// Only the topics that match this filter, such as 'meters/+/state'.
        filter: Option<String>,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show the retained message of a topic, with up to 1 MiB of its payload.
    Get {
        /// The topic.
        topic: String,
    },
    /// Delete retained messages. Subscribers are not notified.
    Delete {
        /// A topic, or a filter such as 'meters/17/#'. Preview it with `retained list FILTER`.
        filter: String,
    },
}

#[derive(Subcommand)]
enum Bans {
    /// List the bans that have not expired.
    List,
    /// Disconnect the matching clients, and refuse them until the ban expires.
    Add {
        #[command(flatten)]
        selector: Selector,
        /// How long to ban, such as 15m, 1h or 7d (default: 1h).
        #[arg(long = "for", value_name = "DURATION", value_parser = super::cluster::seconds)]
        seconds: Option<u64>,
        /// A note for other operators.
        #[arg(long)]
        reason: Option<String>,
    },
    /// Lift a ban.
    Delete(Selector),
}

#[derive(clap::Args)]
struct Selector {
    /// The property of a client that the ban compares with the value.
    #[arg(value_name = "TYPE")]
    #[arg(value_parser = ["client-id", "client-id-pattern", "user", "address"])]
    type_name: String,
    /// A client ID, a pattern in which `*` matches any text, a user, or an IP address or network.
    value: String,
}

/// The service, with the flags that all subcommands share.
struct Mqtt {
    service: MqttClient<Connection>,
    vhost: String,
    is_json: bool,
}

/// Runs the subcommand and returns the exit code.
pub(crate) fn run(arguments: Arguments) -> Result<i32> {
    let Arguments {
        target,
        vhost,
        object,
    } = arguments;
    client::run(async {
        let service = MqttClient::new(target.connect().await?);
        let mqtt = Mqtt {
            service: service.max_decoding_message_size(client::ANSWER_BYTES_MAX),
            vhost,
            is_json: target.json,
        };
        match object {
            Object::Client(verb) => mqtt.clients(verb).await?,
            Object::Retained(verb) => mqtt.retained(verb).await?,
            Object::Ban(verb) => mqtt.bans(verb).await?,
            Object::Trace(verb) => return mqtt.traces(verb).await,
        }
        Ok(0)
    })
}

/// The rows of a page, and the place at which the next page starts.
type Page<T> = (Vec<T>, Option<String>);

/// Prints all pages up to the limit. `page` gets the previous page's `next`, and the page size.
async fn list<T: Row>(
    is_json: bool,
    limit: Limit,
    mut page: impl AsyncFnMut(String, u32) -> Result<Page<T>, tonic::Status>,
) -> Result<()> {
    let (mut left, mut next) = (limit.limit.unwrap_or(u64::MAX), Some(String::new()));
    let (mut table, mut json) = (Vec::new(), JsonList::default());
    while let Some(after) = next.take_if(|_| left > 0) {
        let found = page(after, left.min(PAGE_MAX) as u32).await;
        let (rows, rest) = found.map_err(refused)?;
        (left, next) = (left.saturating_sub(rows.len() as u64), rest);
        match is_json {
            true => rows.iter().try_for_each(|it| json.push(&it.json()))?,
            false => table.extend(rows),
        }
    }
    match is_json {
        true => json.finish()?,
        false => output::lines(T::lines(&table))?,
    }
    Ok(())
}

/// Prints the result of a change.
fn report(is_json: bool, result: &serde_json::Value, text: &str) -> Result<()> {
    match is_json {
        true => output::json(result)?,
        false => writeln!(io::stdout(), "{}", output::printable(text))?,
    }
    Ok(())
}

/// A `*` is valid in a client ID, but is usually meant as a wildcard.
fn warn_of_star(client_id: &str, advice: &str) -> io::Result<()> {
    if client_id.contains('*') {
        let text = "`*` is not a wildcard in a client ID";
        writeln!(io::stderr(), "warning: {text}; {advice}")?;
    }
    Ok(())
}

impl Mqtt {
    async fn clients(mut self, verb: Clients) -> Result<()> {
        let (vhost, is_json) = (self.vhost.clone(), self.is_json);
        let (was_connected, text) = match verb {
            Clients::List(filter) => return self.list_clients(filter).await,
            Clients::Show { client_id } => {
                let request = proto::GetMqttClientRequest { vhost, client_id };
                let response = self.service.get_mqtt_client(request).await;
                let client = response.map_err(refused)?.into_inner();
                return Ok(shown::client(&client, is_json)?);
            }
            Clients::Disconnect { client_id } => {
                let request = proto::DisconnectMqttClientRequest { vhost, client_id };
                let response = self.service.disconnect_mqtt_client(request).await;
                match response.map_err(refused)?.into_inner().was_connected {
                    true => (true, "disconnected"),
                    false => (false, "the client was not connected"),
                }
            }
            Clients::End { client_id } => {
                let request = proto::EndMqttSessionRequest { vhost, client_id };
                let response = self.service.end_mqtt_session(request).await;
                let response = response.map_err(refused)?.into_inner();
                (response.was_connected, "session ended")
            }
        };
        report(is_json, &json!({ "was_connected": was_connected }), text)
    }

    async fn list_clients(mut self, filter: ClientFilter) -> Result<()> {
        list(self.is_json, filter.limit, async |after, limit| {
            let request = proto::ListMqttClientsRequest {
                vhost: self.vhost.clone(),
                client_id: filter.pattern.clone().unwrap_or_default(),
                topic: filter.topic.clone().unwrap_or_default(),
                connected: (filter.connected || filter.offline).then_some(filter.connected),
                after,
                limit,
            };
            let page = self.service.list_mqtt_clients(request).await?.into_inner();
            Ok((page.clients, page.next))
        })
        .await
    }

    async fn retained(mut self, verb: Retained) -> Result<()> {
        match verb {
            Retained::List { filter, limit } => {
                list(self.is_json, limit, async |after, limit| {
                    let request = proto::ListRetainedRequest {
                        vhost: self.vhost.clone(),
                        filter: filter.clone().unwrap_or_default(),
                        after,
                        limit,
                    };
                    let page = self.service.list_retained(request).await?.into_inner();
                    Ok((page.messages, page.next))
                })
                .await
            }
            Retained::Get { topic } => {
                let vhost = self.vhost;
                let request = proto::GetRetainedRequest { vhost, topic };
                let response = self.service.get_retained(request).await;
                let message = response.map_err(refused)?.into_inner();
                Ok(shown::retained(&message, self.is_json)?)
            }
            Retained::Delete { filter } => self.delete_retained(filter).await,
        }
    }

    async fn delete_retained(mut self, filter: String) -> Result<()> {
        let (mut deleted, mut next) = (0, Some(String::new()));
        while let Some(after) = next {
            let request = proto::DeleteRetainedRequest {
                vhost: self.vhost.clone(),
                filter: filter.clone(),
                after,
            };
            let response = self.service.delete_retained(request).await.map_err(refused);
            let response = match deleted {
                0 => response?,
                _ => response.with_context(|| format!("stopped after {deleted} deletions"))?,
            };
            let response = response.into_inner();
            (deleted, next) = (deleted + response.deleted, response.next);
        }
        let text = format!("{deleted} retained messages deleted");
        report(self.is_json, &json!({ "deleted": deleted }), &text)
    }

    async fn bans(mut self, verb: Bans) -> Result<()> {
        match verb {
            Bans::List => {
                list(self.is_json, Limit::default(), async |after, _| {
                    let vhost = self.vhost.clone();
                    let request = proto::ListMqttBansRequest { vhost, after };
                    let page = self.service.list_mqtt_bans(request).await?.into_inner();
                    Ok((page.bans, page.next))
                })
                .await
            }
            Bans::Add {
                selector,
                seconds,
                reason,
            } => {
                if selector.type_name == "client-id" {
                    warn_of_star(&selector.value, "for a pattern, use `client-id-pattern`")?;
                }
                let request = proto::CreateMqttBanRequest {
                    vhost: self.vhost,
                    r#type: selector.type_name,
                    value: selector.value,
                    reason: reason.unwrap_or_default(),
                    seconds,
                };
                let response = self.service.create_mqtt_ban(request).await;
                let ban = response.map_err(refused)?.into_inner();
                let text = format!("banned until {}", shown::time(ban.expires_ms));
                report(self.is_json, &ban.json(), &text)
            }
            Bans::Delete(selector) => {
                let request = proto::DeleteMqttBanRequest {
                    vhost: self.vhost,
                    r#type: selector.type_name,
                    value: selector.value,
                };
                let response = self.service.delete_mqtt_ban(request).await;
                response.map(drop).map_err(refused)
            }
        }
    }
}
