//! Connects to the admin API, with the address and credential flags that all client subcommands
//! share.

use std::io::{self, BufRead, IsTerminal};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use base64::Engine;
use tokio::time::timeout;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use warren_cluster::formation::{AUTHORIZATION_SCHEME, ClusterSecret, find_member};
use warren_cluster::grpc;
use warren_cluster::listener::DEFAULT_PORT;
use warren_cluster::tls::{self, Dial, Files};

use warren_config::rabbitmq::image;
use warren_config::{Config, SYSTEM_DATA_DIR, environment, secret_files};

/// The time limit for connecting.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
/// The maximum size of a response. Some calls return a complete list in one message.
pub(super) const ANSWER_BYTES_MAX: usize = 1 << 30;
/// The file in the data directory in which a node records its addresses.
const NODE_FILE: &str = "node.json";
/// The heading in `--help` that separates the shared flags from those of a subcommand.
const HEADING: &str = "Connection options";

/// The node to connect to, and the credentials.
#[derive(Clone, clap::Args)]
pub(crate) struct Target {
    /// The node's cluster address (default: read from the data directory, or 127.0.0.1:25672).
    #[arg(long, value_name = "HOST[:PORT]", env = "WARREN_SERVER", global = true)]
    #[arg(help_heading = HEADING)]
    server: Option<String>,
    /// Data directory that contains the administrator certificate (default: ./warren-data).
    #[arg(long, value_name = "DIR", env = "WARREN_DATA_DIR", global = true)]
    #[arg(help_heading = HEADING)]
    data_dir: Option<PathBuf>,
    /// Log in as this user. The password is read from WARREN_PASSWORD, WARREN_PASSWORD_FILE or
    /// a prompt.
    #[arg(long, value_name = "NAME", global = true)]
    #[arg(help_heading = HEADING)]
    user: Option<String>,
    #[arg(skip)]
    password: Option<String>,
    /// The cluster's CA certificate, used to verify the node (default: DATA/admin/ca.pem).
    #[arg(long, value_name = "FILE", requires = "user", global = true)]
    #[arg(help_heading = HEADING)]
    ca: Option<PathBuf>,
    /// Authenticate with the cluster secret in this file, instead of a certificate.
    #[arg(
        long,
        value_name = "FILE",
        env = "WARREN_CLUSTER_SECRET_FILE",
        global = true
    )]
    #[arg(help_heading = HEADING)]
    cluster_secret_file: Option<PathBuf>,
    /// Print JSON.
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

/// A connection that adds the caller's credentials to each call.
pub(crate) type Connection = InterceptedService<Channel, Login>;

/// Adds the `authorization` header to each call, unless a certificate is used.
#[derive(Clone)]
pub(crate) struct Login(Option<MetadataValue<Ascii>>);

impl Login {
    fn with(scheme: &str, credentials: &str) -> anyhow::Result<Self> {
        let mut value = MetadataValue::try_from(format!("{scheme} {credentials}"))?;
        value.set_sensitive(true);
        Ok(Self(Some(value)))
    }
}

impl Interceptor for Login {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request
                .metadata_mut()
                .insert("authorization", value.clone());
        }
        Ok(request)
    }
}

/// Runs a subcommand's work on a new runtime.
pub(crate) fn run<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    block_on(pin!(work))
}

/// Takes a trait object, so that tokio's code is not compiled again for each subcommand.
fn block_on<T>(work: Pin<&mut dyn Future<Output = anyhow::Result<T>>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(work);
    // A thread that reads standard input may never finish.
    runtime.shutdown_background();
    result
}

impl Target {
    /// The node that uses this data directory, or else `server` with the directory's certificate.
    pub(super) fn of_folder(data_dir: PathBuf, server: Option<String>) -> Self {
        Self {
            server,
            data_dir: Some(data_dir),
            user: None,
            password: None,
            ca: None,
            cluster_secret_file: None,
            json: false,
        }
    }

    pub(super) fn as_user(&self, user: String, password: String) -> Self {
        Self {
            user: Some(user),
            password: Some(password),
            ..self.clone()
        }
    }

    /// The same credentials for another node.
    pub(super) fn at(&self, server: String) -> Self {
        Self {
            server: Some(server),
            ..self.clone()
        }
    }

    /// Asks for the user's password now, so that reconnecting does not ask again.
    pub(super) fn with_password(&self) -> anyhow::Result<Self> {
        Ok(match &self.user {
            Some(user) => self.as_user(user.clone(), self.password(user)?),
            None => self.clone(),
        })
    }

    /// Whether the node is the one that uses the data directory.
    pub(super) fn is_local(&self) -> bool {
        self.server.is_none() && self.data_dir().exists()
    }

    /// Whether the local node certainly casts no votes, because it has not joined a cluster or its
    /// cluster port is closed. A node that is only slow to respond may still be needed.
    pub(super) async fn is_absent(&self) -> bool {
        if matches!(Files::new(&self.data_dir()).node(), Ok(None)) {
            return true;
        }
        let Ok(address) = self.address() else {
            return false;
        };
        timeout(CONNECT_WAIT, crate::health::is_closed(&address)).await == Ok(true)
    }

    /// The named directory, or else the one that `warren start` would use. If that does not exist,
    /// the directory of a node that was started as `rabbitmq-server` or by the Debian package.
    fn data_dir(&self) -> PathBuf {
        self.data_dir.clone().unwrap_or_else(|| {
            let environment = environment();
            let own = Config::of_local_node(&environment).data_dir;
            if own.exists() {
                return own;
            }
            let others = [image::data_dir(&environment), SYSTEM_DATA_DIR.into()];
            let other = others.into_iter().find(|it| it.join(NODE_FILE).exists());
            other.unwrap_or(own)
        })
    }

    pub(crate) async fn connect(&self) -> anyhow::Result<Connection> {
        if let Some(path) = self
            .cluster_secret_file
            .as_ref()
            .filter(|_| self.user.is_none())
        {
            return self.connect_with_secret(path).await;
        }
        let (dial, login) = self.credentials()?;
        let address = self.address()?;
        let channel = match grpc::connect(&[address], &dial, CONNECT_WAIT).await {
            Err(error @ grpc::ConnectError::Tls { .. }) if self.ca.is_none() => anyhow::bail!(
                "{error} (expected a node of the cluster in {}; set WARREN_DATA_DIR to use another \
                 data directory)",
                self.data_dir().display()
            ),
            connected => connected?,
        };
        Ok(InterceptedService::new(channel, login))
    }

    async fn connect_with_secret(&self, path: &Path) -> anyhow::Result<Connection> {
        let secret = warren_config::formation::read_secret(path).map_err(anyhow::Error::msg)?;
        let member = find_member(&ClusterSecret::new(&secret), &self.address()?).await?;
        let channel = grpc::connect(&[member.address], &member.dial, CONNECT_WAIT).await?;
        let login = Login::with(AUTHORIZATION_SCHEME, &member.proof.to_base64())?;
        Ok(InterceptedService::new(channel, login))
    }

    fn credentials(&self) -> anyhow::Result<(Dial, Login)> {
        let Some(user) = &self.user else {
            let keys = Files::new(&self.data_dir()).admin()?.with_context(|| {
                format!(
                    "no administrator certificate found in {} (wait until the node has started, \
                     run this as the node's system user, or set WARREN_DATA_DIR to a node's data \
                     directory; `warren` also accepts --data-dir or --user)",
                    self.data_dir().join("admin").display()
                )
            })?;
            return Ok((tls::admin_client(&keys)?, Login(None)));
        };
        let default = || self.data_dir().join("admin").join("ca.pem");
        let path = self.ca.clone().unwrap_or_else(default);
        let authority = tls::read_authority(&path).context(
            "cannot verify the node's identity (pass the cluster's CA certificate with --ca)",
        )?;
        let dial = tls::user_client(&authority).with_context(|| path.display().to_string())?;
        let pair = format!("{user}:{}", self.password(user)?);
        let encoded = base64::engine::general_purpose::STANDARD.encode(pair);
        Ok((dial, Login::with("Basic", &encoded)?))
    }

    fn password(&self, user: &str) -> anyhow::Result<String> {
        if let Some(password) = &self.password {
            return Ok(password.clone());
        }
        let given = secret_files::variable(&environment(), "WARREN_PASSWORD");
        match given.map_err(anyhow::Error::msg)? {
            Some(password) => Ok(password),
            None => prompt_hidden(&format!("Password of {user}: "))
                .context("cannot prompt for the password (set WARREN_PASSWORD)"),
        }
    }

    fn address(&self) -> anyhow::Result<String> {
        if let Some(server) = &self.server {
            return Ok(with_port(server));
        }
        let path = self.data_dir().join(NODE_FILE);
        match std::fs::read_to_string(&path) {
            Ok(text) => of_node(&text).with_context(|| path.display().to_string()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Ok(format!("127.0.0.1:{DEFAULT_PORT}"))
            }
            Err(error) => Err(error).with_context(|| path.display().to_string()),
        }
    }
}

/// The cluster address in a node's `node.json`.
fn of_node(text: &str) -> anyhow::Result<String> {
    let document: serde_json::Value = serde_json::from_str(text)?;
    let address = document["cluster"]
        .as_str()
        .context("missing or invalid cluster address")?;
    Ok(reached_at(
        address
            .parse()
            .context("missing or invalid cluster address")?,
    )
    .to_string())
}

/// The address at which this machine reaches a listener.
pub(super) fn reached_at(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        // A listener on all addresses is reachable on loopback.
        address.set_ip(if address.is_ipv4() {
            std::net::Ipv4Addr::LOCALHOST.into()
        } else {
            std::net::Ipv6Addr::LOCALHOST.into()
        });
    }
    address
}

/// Adds the default port if it is missing. `server` is `HOST`, `HOST:PORT`, `[IPV6]:PORT` or a bare
/// IPv6 address.
fn with_port(server: &str) -> String {
    let is_v6 = server.parse::<std::net::Ipv6Addr>().is_ok();
    let has_port = !server.ends_with(']') && server.contains(':');
    if is_v6 {
        format!("[{server}]:{DEFAULT_PORT}")
    } else if has_port {
        server.to_owned()
    } else {
        format!("{server}:{DEFAULT_PORT}")
    }
}

/// Prompts without echoing the input.
fn prompt_hidden(prompt: &str) -> io::Result<String> {
    rpassword::prompt_password(prompt)
}

/// Prompts twice for a new password. Without a terminal, it reads one line of standard input.
pub(crate) fn new_password() -> anyhow::Result<String> {
    if !io::stdin().is_terminal() {
        let mut line = String::new();
        io::stdin().lock().read_line(&mut line)?;
        let password = line.trim_end_matches(['\r', '\n']);
        if password.is_empty() {
            bail!("expected the password as a line on standard input");
        }
        return Ok(password.to_owned());
    }
    let password = prompt_hidden("New password: ")?;
    if prompt_hidden("Repeat the password: ")? != password {
        bail!("the passwords do not match");
    }
    Ok(password)
}

/// Converts the status of a failed call to an error for the user.
#[expect(clippy::needless_pass_by_value, reason = "is handed to `map_err`")]
pub(crate) fn refused(status: Status) -> anyhow::Error {
    let text = status.message();
    match status.code() {
        Code::Unauthenticated => anyhow!("authentication failed: {text}"),
        Code::PermissionDenied => anyhow!("permission denied: {text}"),
        Code::Aborted => anyhow!("the node is busy: {text}"),
        Code::Unimplemented => anyhow!("the node does not support this command; upgrade the node"),
        _ if is_connection_lost(&status) => {
            anyhow!("lost the connection to the node; check that it is running and reachable")
        }
        _ => anyhow!("{text}"),
    }
}

/// Whether the status comes from the transport. A status that a node has sent has no source error.
fn is_connection_lost(status: &Status) -> bool {
    let is_blank = matches!(status.code(), Code::Unknown | Code::Unavailable)
        && matches!(status.message(), "" | "transport error");
    is_blank || std::error::Error::source(status).is_some()
}

/// A file to send, or standard input for `-`.
pub(crate) fn open(path: &Path) -> anyhow::Result<Box<dyn io::Read + Send>> {
    if path == Path::new("-") {
        return Ok(Box::new(io::stdin()));
    }
    let file = std::fs::File::open(path);
    let file = file.with_context(|| format!("cannot read {}", path.display()))?;
    Ok(Box::new(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_without_a_port_gets_the_default_port() {
        let cases = [
            ("broker", "broker:25672"),
            ("broker:1", "broker:1"),
            ("10.0.0.1", "10.0.0.1:25672"),
            ("::1", "[::1]:25672"),
            ("[::1]", "[::1]:25672"),
            ("[::1]:9", "[::1]:9"),
        ];
        for (given, wanted) in cases {
            assert_eq!(with_port(given), wanted);
        }
    }

    #[test]
    fn node_that_listens_on_all_addresses_is_reached_on_loopback() {
        let of = |address: &str| of_node(&format!("{{\"cluster\":\"{address}\"}}")).ok();
        assert_eq!(of("0.0.0.0:7"), Some("127.0.0.1:7".to_owned()));
        assert_eq!(of("[::]:7"), Some("[::1]:7".to_owned()));
        assert_eq!(of("10.1.1.1:7"), Some("10.1.1.1:7".to_owned()));
        assert_eq!(of("nowhere"), None);
        assert!(of_node("{}").is_err());
    }

    #[test]
    fn transport_errors_are_reported_as_a_lost_connection() {
        let broken = Status::from_error(io::Error::other("h2 protocol error").into());
        assert!(
            refused(broken)
                .to_string()
                .starts_with("lost the connection")
        );
        let sent = Status::unavailable("the node is starting");
        assert_eq!(refused(sent).to_string(), "the node is starting");
    }
}
