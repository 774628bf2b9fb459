//! The HTTP client for all requests that the server and the command line send to other systems.
//!
//! Invariants:
//! - Every request has a time limit, and every response has a size limit.
//! - A redirect is returned to the caller and never followed, so credentials reach only the
//!   configured address.
//! - Server certificates are verified, unless the caller provides TLS settings that do not.
//! - Errors name the scheme, host and port, but no path, query or header. Those may hold secrets.

#[doc(hidden)]
pub mod mock;
mod trust;

use std::error::Error as _;
use std::path::PathBuf;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Incoming};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::pki_types::{DnsName, ServerName};
use tokio::time::{Instant, timeout_at};

use self::trust::tls_config;
pub use self::trust::trusted_roots;
pub use hyper::http::{self, Request, Response};

const USER_AGENT: &str = concat!("warren/", env!("CARGO_PKG_VERSION"));
/// The slowest transfer that is waited for. Large bodies extend the time limit at this rate.
const BYTES_PER_SECOND_MIN: f64 = 256.0 * 1024.0;
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// Shorter than the idle timeouts of common servers, which would close a connection in use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const IDLE_CONNECTIONS_PER_HOST: usize = 4;

/// The trusted CAs and the limits of a [`Client`].
#[derive(Clone, Debug)]
pub struct Options {
    /// A PEM file with the CAs to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// The time limit of a request and its response. Each 256 KiB of their bodies add a second.
    pub timeout: Duration,
    pub response_bytes_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            ca_file: None,
            timeout: Duration::from_secs(10),
            response_bytes_max: 1 << 20,
        }
    }
}

/// Why a request has no response. A response with an error status is not an [`Error`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot use the CA file {}: {cause}", path.display())]
    CaFile { path: PathBuf, cause: String },
    #[error("the URL must begin with http:// or https:// and name a host")]
    Url,
    /// The request was not sent.
    #[error("cannot connect to {origin}: {cause}")]
    Connect { origin: String, cause: String },
    #[error("{origin} did not respond within {} s", after.as_secs())]
    Timeout { origin: String, after: Duration },
    #[error("the request to {origin} failed: {cause}")]
    Interrupted { origin: String, cause: String },
    #[error("the response of {origin} exceeds the limit of {limit} bytes")]
    TooLarge { origin: String, limit: usize },
}

/// An HTTP/1.1 client with a connection pool. Clones share the pool.
#[derive(Clone, Debug)]
pub struct Client {
    pool: hyper_util::client::legacy::Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    timeout: Duration,
    response_bytes_max: usize,
}

impl Client {
    /// Blocks while it reads the CA certificates.
    ///
    /// # Errors
    /// The CA file cannot be read, or contains no certificate.
    pub fn new(options: &Options) -> Result<Self, Error> {
        let tls = tls_config(options.ca_file.as_deref())?;
        let client = Self::with_tls(tls, None, options.timeout, IDLE_CONNECTIONS_PER_HOST);
        Ok(client.with_response_limit(options.response_bytes_max))
    }

    /// A client with the caller's TLS settings, and the default limit for responses.
    /// `server_name` replaces the URL's host in the TLS handshake.
    pub fn with_tls(
        tls: rustls::ClientConfig,
        server_name: Option<DnsName<'static>>,
        timeout: Duration,
        idle_max: usize,
    ) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(timeout.min(CONNECT_TIMEOUT_MAX)));
        let mut builder = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http();
        if let Some(name) = server_name {
            let resolver = FixedServerNameResolver::new(ServerName::DnsName(name));
            builder = builder.with_server_name_resolver(resolver);
        }
        let connector = builder.enable_http1().wrap_connector(tcp);
        let pool = hyper_util::client::legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(idle_max)
            .build(connector);
        Self {
            pool,
            timeout,
            response_bytes_max: Options::default().response_bytes_max,
        }
    }

    /// A client with another size limit that shares this client's connections.
    #[must_use]
    pub fn with_response_limit(&self, response_bytes_max: usize) -> Self {
        Self {
            response_bytes_max,
            ..self.clone()
        }
    }

    /// Sends a request with an absolute URL, and reads the whole response.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        let mut exchange = Exchange {
            origin: origin(request.uri()).ok_or(Error::Url)?,
            began: Instant::now(),
            allowed: self.timeout,
        };
        exchange.allow_for(request.body().len());
        let agent = request.headers_mut().entry(http::header::USER_AGENT);
        agent.or_insert(http::HeaderValue::from_static(USER_AGENT));
        let sent = self.pool.request(request.map(Full::new));
        let response = exchange.in_time(sent).await?.map_err(|error| {
            let origin = exchange.origin.clone();
            let cause = root_cause(error.source().unwrap_or(&error));
            match error.is_connect() {
                true => Error::Connect { origin, cause },
                false => Error::Interrupted { origin, cause },
            }
        })?;
        let (head, body) = response.into_parts();
        let body = exchange.read(body, self.response_bytes_max).await?;
        Ok(Response::from_parts(head, body))
    }
}

/// One request and its response.
struct Exchange {
    origin: String,
    began: Instant,
    allowed: Duration,
}

impl Exchange {
    fn allow_for(&mut self, bytes: usize) {
        self.allowed += Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN);
    }

    async fn in_time<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        let outcome = timeout_at(self.began + self.allowed, work).await;
        outcome.map_err(|_| Error::Timeout {
            origin: self.origin.clone(),
            after: self.allowed,
        })
    }

    async fn read(mut self, mut body: Incoming, limit: usize) -> Result<Bytes, Error> {
        let mut bytes = BytesMut::new();
        // The size hint is the rest of a declared length, so such a body is refused unread.
        while body.size_hint().lower().saturating_add(bytes.len() as u64) <= limit as u64 {
            let Some(frame) = self.in_time(body.frame()).await? else {
                return Ok(bytes.freeze());
            };
            let frame = frame.map_err(|error| Error::Interrupted {
                origin: self.origin.clone(),
                cause: root_cause(&error),
            })?;
            if let Some(data) = frame.data_ref() {
                self.allow_for(data.len());
                bytes.extend_from_slice(data);
            }
        }
        let origin = self.origin;
        Err(Error::TooLarge { origin, limit })
    }
}

fn origin(url: &http::Uri) -> Option<String> {
    let scheme = url
        .scheme_str()
        .filter(|it| ["http", "https"].contains(it))?;
    let port = url.port().map(|it| format!(":{it}")).unwrap_or_default();
    Some(format!("{scheme}://{}{port}", url.host()?))
}

/// The outer errors of hyper only name the layer that failed.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |it| (*it).source());
    let cause = chain.last().unwrap_or(error).to_string();
    match cause.contains("UnknownIssuer") {
        true => "the server's certificate is not signed by a trusted CA; configure its CA".into(),
        false => cause,
    }
}

#[cfg(test)]
mod tests;
