//! Reads the source cluster through its management HTTP API, and builds the URIs of its vhosts.
//!
//! The source is in production, so requests cover only the selected vhosts.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::Value;
use tokio::sync::OnceCell;
use warren_broker_model::definitions::links::Uri;
use warren_broker_model::interchange::FILE_BYTES_MAX;
use warren_config::{environment, secret_files};
use warren_outbound::{Client, Options, Request, http};

use super::held::{self, Held};
use super::queues::{self, Queue, Queues};
use super::schedule::Room;
use super::settings::{self, Policies};

const PASSWORD: &str = "WARREN_FROM_PASSWORD";
const RESPONSE_LIMIT: Duration = Duration::from_secs(60);
/// Without statistics, RabbitMQ reports lengths only with this option. There is no `columns`, which
/// would make it gather the detailed statistics of every queue.
pub(super) const QUEUE_QUERY: &str = "enable_queue_totals=true";
/// The largest page that RabbitMQ allows.
const PAGE_SIZE: usize = 500;
/// A source with more queues is large. It examines all of them for each page, so it is not paged.
const PAGED_QUEUES_MAX: u64 = 5000;
const LARGE_RESPONSE_LIMIT: Duration = Duration::from_secs(900);
const LARGE_RESPONSE_BYTES_MAX: usize = 1 << 30;
const QUEUE_COLUMNS: &str = "columns=vhost,name,type,durable,auto_delete,exclusive,arguments,\
                             policy,operator_policy,messages,consumers";

#[derive(clap::Args)]
pub(super) struct Flags {
    /// The source's management API, such as http://rabbitmq:15672.
    #[arg(long, value_name = "URL", env = "WARREN_FROM")]
    from: String,
    /// An administrator of the source. The password is read from WARREN_FROM_PASSWORD,
    /// WARREN_FROM_PASSWORD_FILE or a prompt.
    #[arg(long, value_name = "NAME", env = "WARREN_FROM_USER")]
    from_user: String,
    /// The source's AMQP address as this cluster's nodes reach it, with any TLS options but without
    /// user and vhost (default: the host of --from, with amqps:// if that has https://).
    #[arg(long, value_name = "URI", env = "WARREN_FROM_AMQP")]
    from_amqp: Option<String>,
    /// The CA certificate of the source's management API (default: the system's).
    #[arg(long, value_name = "FILE")]
    from_ca: Option<PathBuf>,
    /// Migrate only this vhost. Can be repeated.
    #[arg(long = "vhost", value_name = "NAME")]
    pub(super) vhosts: Vec<String>,
    /// Do not wait for delayed and held messages. Any that are left at the end are not moved.
    #[arg(long)]
    pub(super) ignore_delayed: bool,
}

pub(super) struct Source {
    client: Client,
    /// For a large source.
    patient_client: Client,
    url: String,
    user: String,
    password: String,
    /// Without credentials and vhost.
    amqp: String,
    /// Empty for all vhosts.
    vhosts: BTreeSet<String>,
    overview: OnceCell<Value>,
}

impl Source {
    pub(super) fn new(flags: &Flags) -> Result<Self> {
        // The errors do not repeat a URL, because it might contain a password.
        let url = flags
            .from
            .parse::<http::Uri>()
            .ok()
            .filter(|_| !flags.from.contains('@'));
        let place = url.as_ref().and_then(|it| it.scheme_str().zip(it.host()));
        let (scheme, host) = place.context("--from must be a URL such as http://rabbitmq:15672")?;
        let scheme = if scheme == "https" { "amqps" } else { "amqp" };
        let amqp = flags
            .from_amqp
            .clone()
            .unwrap_or_else(|| format!("{scheme}://{host}"));
        let uri = Uri::parse(&amqp).map_err(|cause| anyhow!("--from-amqp: {cause}"))?;
        ensure!(
            uri.address.is_some() && !amqp.contains('@') && uri.vhost.is_none(),
            "--from-amqp must have a host, and no user or vhost"
        );
        let (user, given) = (
            flags.from_user.clone(),
            secret_files::variable(&environment(), PASSWORD),
        );
        let password = match given.map_err(anyhow::Error::msg)? {
            Some(password) => password,
            None => rpassword::prompt_password(format!("Password of {user} at the source: "))
                .with_context(|| format!("cannot prompt for the password (set {PASSWORD})"))?,
        };
        let client = |timeout, response_bytes_max| {
            Client::new(&Options {
                ca_file: flags.from_ca.clone(),
                timeout,
                response_bytes_max,
            })
        };
        let (url, vhosts) = (
            flags.from.trim_end_matches('/').to_owned(),
            BTreeSet::from_iter(flags.vhosts.clone()),
        );
        Ok(Self {
            client: client(RESPONSE_LIMIT, FILE_BYTES_MAX)?,
            patient_client: client(LARGE_RESPONSE_LIMIT, LARGE_RESPONSE_BYTES_MAX)?,
            url,
            user,
            password,
            amqp,
            vhosts,
            overview: OnceCell::new(),
        })
    }

    pub(super) fn uri(&self, vhost: &str) -> String {
        let (scheme, rest) = self.amqp.split_once("://").unwrap_or_default();
        let (place, options) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
        let [user, password, vhost] = [&self.user, &self.password, vhost].map(percent_encoded);
        format!(
            "{scheme}://{user}:{password}@{}/{vhost}{options}",
            place.trim_end_matches('/')
        )
    }

    pub(super) async fn get(&self, path: &str) -> Result<Value> {
        let (url, route) = (&self.url, path.split('?').next().unwrap_or(path));
        let found = self.find(path).await?;
        found.with_context(|| format!("{url}/api/{route} returned 404 Not Found"))
    }

    /// `None` if the object does not exist.
    pub(super) async fn find(&self, path: &str) -> Result<Option<Value>> {
        let login = STANDARD.encode(format!("{}:{}", self.user, self.password));
        let request = Request::get(format!("{}/api/{path}", self.url));
        let request = request.header("authorization", format!("Basic {login}"));
        let client = match self.is_large() {
            true => &self.patient_client,
            false => &self.client,
        };
        let response = client.send(request.body(Bytes::new())?).await?;
        let (url, path) = (&self.url, path.split('?').next().unwrap_or(path));
        match response.status().as_u16() {
            200 => serde_json::from_slice(response.body())
                .map(Some)
                .with_context(|| format!("{url}/api/{path} did not return JSON")),
            404 => Ok(None),
            401 => bail!(
                "{url} refused the user '{}'; check its password and its administrator tag",
                self.user
            ),
            _ => bail!("{url}/api/{path} returned {}", response.status()),
        }
    }

    pub(super) async fn overview(&self) -> Result<&Value> {
        self.overview.get_or_try_init(|| self.get("overview")).await
    }

    /// It is false until the overview has been read.
    fn is_large(&self) -> bool {
        let queues = self.overview.get().map(|it| &it["object_totals"]["queues"]);
        queues.and_then(Value::as_u64) > Some(PAGED_QUEUES_MAX)
    }

    pub(super) async fn is_warren(&self) -> Result<bool> {
        Ok(self.overview().await?["product_name"] == "Warren")
    }

    pub(super) async fn is_version_0_4(&self) -> Result<bool> {
        let version = self.overview().await?["product_version"].as_str();
        Ok(self.is_warren().await? && version.is_some_and(|it| it.starts_with("0.4.")))
    }

    /// Whether the source listens for any of these protocols. Without statistics, the overview has
    /// no listeners, but RabbitMQ's health check still works.
    pub(super) async fn listens_for(&self, protocols: &[&str]) -> bool {
        for protocol in protocols {
            let path = format!("health/checks/protocol-listener/{protocol}");
            if self.get(&path).await.is_ok() {
                return true;
            }
        }
        false
    }

    pub(super) async fn array(&self, path: &str) -> Result<Vec<Value>> {
        match self.get(path).await? {
            Value::Array(entries) => Ok(entries),
            _ => bail!("{}/api/{path} did not return a list", self.url),
        }
    }

    /// The paths that list the selected vhosts' objects of a kind, such as `queues`.
    fn paths(&self, kind: &str, query: &str) -> Vec<String> {
        if self.vhosts.is_empty() {
            return vec![format!("{kind}?{query}")];
        }
        let path = |vhost: &String| format!("{kind}/{}?{query}", percent_encoded(vhost));
        self.vhosts.iter().map(path).collect()
    }

    /// The selected vhosts' objects of a kind, such as `exchanges`.
    pub(super) async fn list(&self, kind: &str, query: &str) -> Result<Vec<Value>> {
        let mut entries = Vec::new();
        for path in self.paths(kind, query) {
            entries.extend(self.array(&path).await?);
        }
        Ok(entries)
    }

    pub(super) fn is_selected(&self, vhost: &Value) -> bool {
        self.vhosts.is_empty() || vhost.as_str().is_none_or(|it| self.vhosts.contains(it))
    }

    /// The definitions of the selected vhosts, with all users.
    pub(super) async fn definitions(&self) -> Result<Value> {
        self.overview().await?;
        let mut file = self.get("definitions").await?;
        let sections = file
            .as_object_mut()
            .context("the source's definitions are not an object")?;
        for (section, entries) in sections {
            let key = if section == "vhosts" { "name" } else { "vhost" };
            if let Some(entries) = entries.as_array_mut() {
                entries.retain(|it| self.is_selected(&it[key]));
            }
        }
        self.require_vhosts(file["vhosts"].as_array().map_or(&[][..], Vec::as_slice))?;
        Ok(file)
    }

    fn require_vhosts(&self, found: &[Value]) -> Result<()> {
        let is_missing = |name: &&String| found.iter().all(|it| it["name"] != **name);
        match self.vhosts.iter().find(is_missing) {
            Some(name) => bail!("the source has no vhost '{name}'"),
            None => Ok(()),
        }
    }

    /// The entries of `GET /api/queues`.
    pub(super) async fn list_queues(&self) -> Result<Vec<Value>> {
        // Without statistics, RabbitMQ would query every queue again for each page.
        let lacks_statistics = self.overview().await?["disable_stats"] == true;
        if self.is_large() && self.is_warren().await? {
            let query = format!("{QUEUE_QUERY}&{QUEUE_COLUMNS}");
            return self.list("queues", &query).await;
        }
        if lacks_statistics || self.is_large() {
            return self.list("queues", QUEUE_QUERY).await;
        }
        let mut entries = Vec::new();
        for path in self.paths("queues", QUEUE_QUERY) {
            entries.extend(match self.pages(&path).await? {
                Some(entries) => entries,
                None => self.array(&path).await?,
            });
        }
        Ok(entries)
    }

    /// `None` if the list has changed between two pages, because that can hide an entry.
    async fn pages(&self, path: &str) -> Result<Option<Vec<Value>>> {
        let page = |number: u64| format!("{path}&page={number}&page_size={PAGE_SIZE}");
        let first = self.get(&page(1)).await?;
        let Some(mut entries) = first["items"].as_array().cloned() else {
            return Ok(None);
        };
        for number in 2..=first["page_count"].as_u64().unwrap_or(1) {
            // A page that no longer exists is an error.
            let next = self.get(&page(number)).await.unwrap_or_default();
            match next["items"].as_array() {
                Some(more) if !more.is_empty() && next["total_count"] == first["total_count"] => {
                    entries.extend_from_slice(more);
                }
                _ => return Ok(None),
            }
        }
        Ok((first["total_count"] == entries.len()).then_some(entries))
    }

    pub(super) async fn queues(&self) -> Result<Queues> {
        let entry = |it: &Value| ((text(&it["vhost"]), text(&it["name"])), Queue::of_json(it));
        let mut all: Queues = self.list_queues().await?.iter().map(entry).collect();
        if !self.is_warren().await? {
            queues::exclude_reserved_names(&mut all);
        }
        if self.overview().await?["disable_stats"] == true {
            let policies = self.list("operator-policies", "").await?;
            settings::assign_operator_policies(&mut all, policies);
        }
        Ok(all)
    }

    pub(super) async fn policies(&self) -> Result<Policies> {
        let mut policies = Policies::new();
        for (kind, is_operator) in [("policies", false), ("operator-policies", true)] {
            for mut it in self.list(kind, "").await? {
                let key = (text(&it["vhost"]), text(&it["name"]), is_operator);
                policies.extend(it.get_mut("definition").map(|it| (key, it.take())));
            }
        }
        Ok(policies)
    }

    /// The pattern of the user's read permission in each vhost.
    pub(super) async fn read_permissions(&self) -> Result<BTreeMap<String, String>> {
        let permissions = self.array("permissions").await?.into_iter();
        let own = permissions.filter(|it| it["user"] == *self.user);
        Ok(own
            .map(|it| (text(&it["vhost"]), text(&it["read"])))
            .collect())
    }

    /// The delayed exchanges, and the internal queues of a Warren, which no list of queues shows.
    pub(super) async fn held(&self) -> Result<Vec<Held>> {
        let query = "columns=vhost,name,type,arguments,messages_delayed";
        let (exchanges, is_warren) = (
            self.list("exchanges", query).await?,
            self.is_warren().await?,
        );
        // RabbitMQ's plugin counts only the messages of the node that responds.
        let is_partial = !is_warren
            && exchanges.iter().any(|it| it["type"] == "x-delayed-message")
            && self.array("nodes?columns=name").await?.len() > 1;
        let delayed = exchanges
            .iter()
            .filter_map(|it| Held::in_exchange(it, is_partial));
        let mut held = Vec::from_iter(delayed);
        if !is_warren {
            return Ok(held);
        }
        // Every vhost has exchanges, so this covers all of them.
        let mut internal = BTreeSet::new();
        for exchange in &exchanges {
            internal.insert(held::holding_queue(&text(&exchange["vhost"])));
            internal.extend(held::deduplicating_queue(exchange));
        }
        for key in internal {
            let [vhost, name] = [&key.0, &key.1].map(|it| percent_encoded(it));
            if let Some(queue) = self
                .find(&format!("queues/{vhost}/{name}?{QUEUE_QUERY}"))
                .await?
            {
                held.push(Held::in_queue(&key, queue["messages"].as_u64()));
            }
        }
        Ok(held)
    }

    pub(super) async fn selected_vhosts(&self) -> Result<BTreeSet<String>> {
        if !self.vhosts.is_empty() {
            return Ok(self.vhosts.clone());
        }
        let all = self.array("vhosts?disable_stats=true").await?;
        Ok(all.iter().map(|it| text(&it["name"])).collect())
    }

    /// Applies the connection limits of the vhosts and of the user, because each shovel needs a
    /// connection. So does counting the queues.
    pub(super) async fn limit(&self, room: &mut Room) -> Result<()> {
        for path in ["vhost-limits", "user-limits"] {
            let limits = self.find(path).await?.unwrap_or_default();
            for it in limits.as_array().into_iter().flatten() {
                let vhost = it["vhost"].as_str();
                if let Some(connections) = it["value"]["max-connections"].as_u64()
                    && (vhost.is_some() || it["user"] == *self.user)
                {
                    let shovels = usize::try_from(connections.saturating_sub(1));
                    room.limit(vhost, shovels.unwrap_or(usize::MAX));
                }
            }
        }
        Ok(())
    }

    /// Fails for an unknown vhost, and for a user who is not an administrator. The source would
    /// list fewer queues in both cases, without an error. Returns the user's tags.
    pub(super) async fn require_complete_view(&self) -> Result<Vec<String>> {
        let tags = tags(&self.get("whoami").await?);
        ensure!(
            tags.iter().any(|it| it == "administrator"),
            "the user '{}' needs the administrator tag at the source",
            self.user
        );
        self.overview().await?;
        if !self.vhosts.is_empty() {
            self.require_vhosts(&self.array("vhosts?disable_stats=true").await?)?;
        }
        Ok(tags)
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Old versions of RabbitMQ send the tags as one string.
fn tags(user: &Value) -> Vec<String> {
    match &user["tags"] {
        Value::Array(tags) => tags.iter().map(text).collect(),
        other => text(other).split(',').map(str::to_owned).collect(),
    }
}

/// Unlike `percent::encode`, this also escapes `-._~`. The URIs must equal those of version 0.3.0,
/// or repeating `move` after an upgrade would redefine and restart the running shovels.
pub(super) fn percent_encoded(text: &str) -> String {
    text.bytes().fold(String::new(), |mut encoded, byte| {
        match byte.is_ascii_alphanumeric() {
            true => encoded.push(byte.into()),
            false => _ = write!(encoded, "%{byte:02X}"),
        }
        encoded
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tags_are_read_from_a_list_and_from_a_string() {
        for given in [json!(["a", "b"]), json!("a,b")] {
            assert_eq!(tags(&json!({ "tags": given })), ["a", "b"]);
        }
    }
}
