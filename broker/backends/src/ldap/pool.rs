//! The connections to a directory's servers.
//!
//! Invariant: one request at a time uses a connection, and it binds first. A connection whose
//! request has failed or was cancelled is closed.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use ldap3::{LdapConnAsync, LdapConnSettings, LdapResult, Scope, SearchEntry, StdStream};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};
use warren_config::auth::ldap::{Account, Ldap};

use crate::provider::lock;

/// The maximum number of entries that one search may return.
pub(super) const ENTRIES_MAX: usize = 4096;

// The result codes of RFC 4511.
const SUCCESS: u32 = 0;
const SIZE_LIMIT_EXCEEDED: u32 = 4;
const CONSTRAINT_VIOLATION: u32 = 19;
const NO_SUCH_OBJECT: u32 = 32;
const INVALID_DN: u32 = 34;
const INAPPROPRIATE_AUTHENTICATION: u32 = 48;
const INVALID_CREDENTIALS: u32 = 49;
const UNWILLING: u32 = 53;

pub(super) struct Pool {
    /// The address of each server, and a URL with the name that its certificate must have.
    servers: Vec<(String, String)>,
    tls: Option<Arc<rustls::ClientConfig>>,
    uses_starttls: bool,
    timeout: Duration,
    /// The index of the server that responded last.
    preferred: AtomicUsize,
    idle: Mutex<Vec<(Connection, Instant)>>,
}

struct Connection {
    ldap: ldap3::Ldap,
    driver: AbortHandle,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

pub(super) struct Search<'a> {
    pub(super) base: &'a str,
    pub(super) scope: Scope,
    pub(super) filter: String,
    /// The attribute whose values are wanted, instead of the entries' DNs.
    pub(super) attribute: Option<&'a str>,
}

pub(super) enum Reply {
    /// The server has refused the bind, with this result code.
    Refused(u32),
    /// The base of the search does not exist.
    Missing,
    /// The result exceeds the server's limit or [`ENTRIES_MAX`]. Other users are not affected.
    TooLarge,
    Found(Vec<String>),
}

impl Pool {
    pub(super) fn new(config: &Ldap, tls: Option<rustls::ClientConfig>) -> Self {
        let scheme = if config.uses_tls { "ldaps" } else { "ldap" };
        let name = config.tls.server_name();
        let servers = config.servers.iter().map(|host| {
            let name: &str = name.as_ref().map_or(host.as_str(), AsRef::as_ref);
            (
                format!("{host}:{}", config.port),
                format!("{scheme}://{name}"),
            )
        });
        Self {
            servers: servers.collect(),
            tls: tls.map(Arc::new),
            uses_starttls: config.uses_starttls,
            timeout: config.timeout,
            preferred: AtomicUsize::new(0),
            idle: Mutex::default(),
        }
    }

    /// Binds, and runs the search if there is one. It tries an idle connection, which a server or
    /// a firewall may have dropped, and then a new connection to each server.
    pub(super) async fn run(
        &self,
        account: &Account,
        search: Option<&Search<'_>>,
    ) -> Result<Reply, String> {
        let idle = lock(&self.idle).pop();
        let share = self.timeout / (self.servers.len() + usize::from(idle.is_some())).max(1) as u32;
        if let Some((connection, _)) = idle {
            match guarded(share, self.run_on(connection, account, search)).await {
                Ok(reply) => return Ok(reply),
                Err(_) => lock(&self.idle).clear(),
            }
        }
        let (first, mut causes) = (self.preferred.load(Relaxed), Vec::new());
        for offset in 0..self.servers.len() {
            let at = (first + offset) % self.servers.len();
            let (address, url) = &self.servers[at];
            let attempt = async {
                self.run_on(self.connect(address, url).await?, account, search)
                    .await
            };
            match guarded(share, attempt).await {
                Ok(reply) => {
                    self.preferred.store(at, Relaxed);
                    return Ok(reply);
                }
                Err(cause) => causes.push(format!("{address}: {cause}")),
            }
        }
        Err(causes.join("; "))
    }

    async fn connect(&self, address: &str, url: &str) -> Result<Connection, String> {
        let stream = TcpStream::connect(address)
            .await
            .and_then(TcpStream::into_std);
        let mut settings = LdapConnSettings::new()
            .set_std_stream(StdStream::Tcp(stream.map_err(|it| it.to_string())?))
            .set_starttls(self.uses_starttls);
        if let Some(tls) = &self.tls {
            settings = settings.set_config(Arc::clone(tls));
        }
        let connected = Box::pin(LdapConnAsync::with_settings(settings, url)).await;
        let (driver, ldap) = connected.map_err(|it| match (&self.tls, self.uses_starttls) {
            (None, _) => it.to_string(),
            (_, true) => format!("StartTLS failed: {it}"),
            (_, false) => format!("LDAPS, whose usual port is 636, failed: {it}"),
        })?;
        Ok(Connection {
            ldap,
            driver: tokio::spawn(driver.drive()).abort_handle(),
        })
    }

    async fn run_on(
        &self,
        mut connection: Connection,
        account: &Account,
        search: Option<&Search<'_>>,
    ) -> Result<Reply, String> {
        let bound = connection
            .ldap
            .simple_bind(&account.dn, &account.password)
            .await;
        let bound = bound.map_err(|it| it.to_string())?;
        let reply = match (bound.rc, search) {
            (SUCCESS, Some(search)) => search.run(&mut connection.ldap).await?,
            (SUCCESS, None) => Reply::Found(Vec::new()),
            (
                CONSTRAINT_VIOLATION
                | NO_SUCH_OBJECT
                | INVALID_DN
                | INAPPROPRIATE_AUTHENTICATION
                | INVALID_CREDENTIALS
                | UNWILLING,
                _,
            ) => Reply::Refused(bound.rc),
            _ => return Err(failed("bind", &bound)),
        };
        // The server may still be sending the rest of a large result.
        if !matches!(reply, Reply::TooLarge) {
            lock(&self.idle).push((connection, Instant::now()));
        }
        Ok(reply)
    }

    pub(super) fn close_idle(&self, after: Duration) {
        lock(&self.idle).retain(|it| it.1.elapsed() < after);
    }
}

/// Limits the time of a request. The library panics on some malformed responses.
async fn guarded(
    limit: Duration,
    request: impl Future<Output = Result<Reply, String>>,
) -> Result<Reply, String> {
    let result = timeout(limit, AssertUnwindSafe(request).catch_unwind()).await;
    let result = result.map_err(|_| format!("no response within {} ms", limit.as_millis()))?;
    result.map_err(|_| "the server's response is malformed")?
}

/// Describes the result code of a refused bind.
pub(super) fn refusal(code: u32) -> String {
    let meaning = match code {
        INVALID_CREDENTIALS => "wrong password or unknown DN",
        INVALID_DN => "the name is not a valid DN",
        NO_SUCH_OBJECT => "unknown DN",
        INAPPROPRIATE_AUTHENTICATION => "the account cannot bind with a password",
        _ => "the server's policy forbids it, as for a locked account",
    };
    format!("{meaning} (result code {code})")
}

fn failed(operation: &str, result: &LdapResult) -> String {
    format!("the {operation} failed: {:.300}", result.to_string())
}

impl Search<'_> {
    async fn run(&self, ldap: &mut ldap3::Ldap) -> Result<Reply, String> {
        // The name `1.1` requests no attribute.
        let attributes = vec![self.attribute.unwrap_or("1.1").to_owned()];
        let started = ldap
            .streaming_search(self.base, self.scope, &self.filter, attributes)
            .await;
        let (mut stream, mut found) = (started.map_err(|it| it.to_string())?, Vec::new());
        while let Some(entry) = stream.next().await.map_err(|it| it.to_string())? {
            if entry.is_ref() || entry.is_intermediate() {
                continue;
            }
            let entry = SearchEntry::construct(entry);
            match self.attribute {
                Some(_) => found.extend(entry.attrs.into_values().flatten()),
                None => found.push(entry.dn),
            }
            if found.len() > ENTRIES_MAX {
                return Ok(Reply::TooLarge);
            }
        }
        let result = stream.finish().await;
        match result.rc {
            SUCCESS => Ok(Reply::Found(found)),
            SIZE_LIMIT_EXCEEDED => Ok(Reply::TooLarge),
            NO_SUCH_OBJECT | INVALID_DN => Ok(Reply::Missing),
            _ => Err(failed("search", &result)),
        }
    }
}
