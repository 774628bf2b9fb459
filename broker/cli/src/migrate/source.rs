//! Reads the source cluster through its management HTTP API, and builds the URIs of its vhosts.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::Value;
use warren_broker_core::definitions::links::Uri;
use warren_broker_core::interchange::FILE_BYTES_MAX;
use warren_config::{environment, secret_files};
use warren_outbound::{Client, Options, Request, http};

use super::queues::{Queue, Queues};

const PASSWORD: &str = "WARREN_FROM_PASSWORD";
const RESPONSE_LIMIT: Duration = Duration::from_secs(60);
const QUEUE_COLUMNS: &str = "vhost,name,type,durable,auto_delete,exclusive,arguments,messages,\
                             consumers";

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
    /// Do not wait for the source's delayed messages. Check on each of its nodes that none is left.
    #[arg(long)]
    ignore_delayed: bool,
}

pub(super) struct Source {
    client: Client,
    url: String,
    user: String,
    password: String,
    /// Without credentials and vhost.
    amqp: String,
    /// Empty for all vhosts.
    vhosts: Vec<String>,
    ignores_delayed: bool,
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
        let client = Client::new(&Options {
            ca_file: flags.from_ca.clone(),
            timeout: RESPONSE_LIMIT,
            response_bytes_max: FILE_BYTES_MAX,
        })?;
        let (url, vhosts) = (
            flags.from.trim_end_matches('/').to_owned(),
            flags.vhosts.clone(),
        );
        Ok(Self {
            client,
            url,
            user,
            password,
            amqp,
            vhosts,
            ignores_delayed: flags.ignore_delayed,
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
        let login = STANDARD.encode(format!("{}:{}", self.user, self.password));
        let request = Request::get(format!("{}/api/{path}", self.url));
        let request = request.header("authorization", format!("Basic {login}"));
        let response = self.client.send(request.body(Bytes::new())?).await?;
        let (url, path) = (&self.url, path.split('?').next().unwrap_or(path));
        match response.status().as_u16() {
            200 => serde_json::from_slice(response.body())
                .with_context(|| format!("{url}/api/{path} did not return JSON")),
            401 => bail!(
                "{url} refused the user '{}'; check its password and its administrator tag",
                self.user
            ),
            _ => bail!("{url}/api/{path} returned {}", response.status()),
        }
    }

    /// The entries of a list that belong to the selected vhosts.
    pub(super) async fn list(&self, path: &str) -> Result<Vec<Value>> {
        let Value::Array(mut entries) = self.get(path).await? else {
            bail!("{}/api/{path} did not return a list", self.url);
        };
        entries.retain(|it| self.is_selected(&it["vhost"]));
        Ok(entries)
    }

    fn is_selected(&self, vhost: &Value) -> bool {
        self.vhosts.is_empty()
            || vhost
                .as_str()
                .is_none_or(|name| self.vhosts.iter().any(|it| it == name))
    }

    /// The definitions of the selected vhosts, with all users.
    pub(super) async fn definitions(&self) -> Result<Value> {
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
        let found = file["vhosts"].as_array().map_or(&[][..], Vec::as_slice);
        if let Some(name) = self
            .vhosts
            .iter()
            .find(|name| found.iter().all(|it| it["name"] != **name))
        {
            bail!("the source has no vhost '{name}'");
        }
        Ok(file)
    }

    pub(super) async fn queues(&self) -> Result<Queues> {
        let queues = self
            .list(&format!("queues?columns={QUEUE_COLUMNS}"))
            .await?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let entry = |it: &Value| ((text(&it["vhost"]), text(&it["name"])), Queue::of_json(it));
        Ok(queues.iter().map(entry).collect())
    }

    /// The vhosts in which the user has permissions.
    pub(super) async fn permitted_vhosts(&self) -> Result<Vec<String>> {
        let permissions = self.list("permissions").await?.into_iter();
        let own = permissions.filter(|it| it["user"] == *self.user);
        Ok(own
            .filter_map(|it| Some(it["vhost"].as_str()?.to_owned()))
            .collect())
    }

    /// The messages that wait in delayed exchanges. They move once they have reached a queue.
    pub(super) async fn delayed_messages(&self) -> Result<u64> {
        if self.ignores_delayed {
            return Ok(0);
        }
        let path = "exchanges?columns=vhost,type,messages_delayed";
        let mut exchanges = self.list(path).await?;
        exchanges.retain(|it| it["type"] == "x-delayed-message");
        // RabbitMQ's plugin counts only the messages of the node that responds.
        let is_partial = !exchanges.is_empty()
            && self.get("overview").await?["product_name"] != "Warren"
            && self.list("nodes?columns=name").await?.len() > 1;
        total_delayed(&exchanges, is_partial)
    }

    /// Fails for an unknown vhost, and for a user who is not an administrator. The source would
    /// list fewer queues in both cases, without an error.
    pub(super) async fn require_complete_view(&self) -> Result<()> {
        self.definitions().await.map(drop)
    }
}

fn total_delayed(exchanges: &[Value], is_partial: bool) -> Result<u64> {
    let counts = exchanges.iter().map(|it| it["messages_delayed"].as_u64());
    counts.sum::<Option<u64>>().filter(|_| !is_partial).context(
        "the source does not report all of its delayed messages; if every node shows \
         messages_delayed 0, pass --ignore-delayed",
    )
}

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
    fn unknown_or_partial_count_of_delayed_messages_is_an_error() {
        let exchanges = [json!({ "messages_delayed": 2 }), json!({})];
        assert_eq!(total_delayed(&exchanges[..1], false).unwrap(), 2);
        assert!(total_delayed(&exchanges[..1], true).is_err());
        assert!(total_delayed(&exchanges, false).is_err());
    }
}
