//! The chain of authentication backends, and the settings of each backend.
//!
//! Invariant: an error in a backend's key stops the start only if that backend is in a chain.
//! Released versions ignored these keys.

/// The rows for the TLS options of connections to a backend.
macro_rules! tls_row {
    ($name:literal, $($field:ident).+) => {
        key($name)
            .list()
            .about(
                "TLS options: `cacertfile` (default: the system's CAs), `certfile`, `keyfile`, \
                 `password`, `verify`, `sni`, `versions`, `depth` and `reuse_sessions`.",
            )
            .sets(|c, v| c.auth.$($field).+.set(v))
    };
}

pub mod console;
pub mod http;
pub mod ldap;
pub mod oauth2;
mod tls;

use std::collections::BTreeMap;
use std::time::Duration;

pub use self::tls::Tls;
use crate::keys::{Section, key, put, put_some};
use crate::units::Unit;
use crate::values::{boolean, integer, integer_or_infinity, list, one_of, text};

/// A longer time limit of a backend is reduced to this one. Clients would have given up by then.
const TIMEOUT_MS_MAX: u64 = 20_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Backend {
    OAuth2,
    Internal,
    Ldap,
    Http,
}

/// An entry of a chain: the backend that checks logins, and the one that decides permissions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    pub authn: Backend,
    pub authz: Backend,
}

/// The two backends of an entry as they were written. `None` stands for `cache`.
type Written = [Option<Backend>; 2];

#[derive(Clone, PartialEq, Default)]
pub struct Auth {
    chain: Vec<Written>,
    http_chain: Vec<Written>,
    cached: Written,
    pub cache_ttl: u64,
    pub caches_refusals: bool,
    pub cache_entries_max: usize,
    pub oauth2: oauth2::OAuth2,
    pub console: console::Console,
    pub ldap: ldap::Ldap,
    pub http: http::Http,
    pub(crate) errors: Vec<(Backend, String)>,
}

pub(super) const SECTION: Section = Section {
    title: Some("Authentication backends"),
    keys: &[
        key("auth_backends")
            .list()
            .default("internal")
            .about(
                "The [chain of backends](../operate/authentication.md): `internal`, `oauth2`, \
                 `ldap`, `http` or `cache`. An item may name two, as `N.authn` and `N.authz`.",
            )
            .sets(|c, v| put(chain(v), &mut c.auth.chain)),
        key("http_dispatch.auth_backends")
            .list()
            .about("Replaces `auth_backends` for the HTTP API, the console and the gRPC API.")
            .sets(|c, v| put(chain(v), &mut c.auth.http_chain)),
        key("auth_cache.cached_backend")
            .list()
            .about("The backend that `cache` stands for. Default: `internal`.")
            .sets(|c, v| put(entry(v), &mut c.auth.cached)),
        key("auth_cache.cache_ttl")
            .default("15s")
            .unit(Unit::Milliseconds)
            .about("How long responses of LDAP and HTTP backends are reused, also without `cache`.")
            .sets(|c, v| put(integer(v, 0, u32::MAX.into()), &mut c.auth.cache_ttl)),
        key("auth_cache.cache_refusals")
            .default("false")
            .about("Also cache refused logins, and the denials of the HTTP backend.")
            .sets(|c, v| put(boolean(v), &mut c.auth.caches_refusals)),
        key("warren.auth_cache.max_entries")
            .default("100000")
            .about("The maximum number of cached responses per backend.")
            .sets(|c, v| put(integer(v, 2, 100_000_000), &mut c.auth.cache_entries_max)),
    ],
};

impl Backend {
    pub fn name(self) -> &'static str {
        match self {
            Self::OAuth2 => "oauth2",
            Self::Internal => "internal",
            Self::Ldap => "ldap",
            Self::Http => "http",
        }
    }

    /// Whether the backend sends each login to a server.
    pub fn is_remote(self) -> bool {
        matches!(self, Self::Ldap | Self::Http)
    }

    /// The backend that a key of RabbitMQ configures.
    pub(crate) fn of_key(key: &str) -> Option<Self> {
        match key.split('.').next()? {
            "auth_oauth2" => Some(Self::OAuth2),
            "auth_ldap" => Some(Self::Ldap),
            "auth_http" => Some(Self::Http),
            _ => key.starts_with("management.oauth").then_some(Self::OAuth2),
        }
    }
}

impl Entry {
    pub const INTERNAL: Self = Self {
        authn: Backend::Internal,
        authz: Backend::Internal,
    };
}

impl Auth {
    /// The chain for messaging clients or for the APIs.
    pub fn chain(&self, is_for_api: bool) -> Vec<Entry> {
        let written = match is_for_api && !self.http_chain.is_empty() {
            true => &self.http_chain,
            false => &self.chain,
        };
        Vec::from_iter(written.iter().map(|it| {
            let [authn, authz] =
                [0, 1].map(|at| it[at].or(self.cached[at]).unwrap_or(Backend::Internal));
            Entry { authn, authz }
        }))
    }

    pub fn uses(&self, backend: Backend) -> bool {
        let mut entries = [false, true].into_iter().flat_map(|it| self.chain(it));
        entries.any(|it| it.authn == backend || it.authz == backend)
    }

    /// Checks the backends that are in use, and returns warnings.
    ///
    /// # Errors
    /// A setting of such a backend is invalid or missing.
    pub fn check(&self) -> Result<Vec<String>, String> {
        let (mut notes, mut errors) = (self.risks(), Vec::new());
        for (backend, error) in &self.errors {
            match self.uses(*backend) {
                true => errors.push(error.as_str()),
                false => notes.push(format!(
                    "{error} (ignored, because the backend is not in use)"
                )),
            }
        }
        if !errors.is_empty() {
            return Err(errors.join("\n"));
        }
        let oauth2 = &self.oauth2;
        for (backend, is_configured) in [
            (Backend::OAuth2, !oauth2.servers().is_empty()),
            (Backend::Ldap, !self.ldap.servers.is_empty()),
            (Backend::Http, self.http.user_url.is_some()),
        ] {
            let name = backend.name();
            match (backend, self.uses(backend)) {
                (Backend::OAuth2, true) => {
                    oauth2.check()?;
                    notes.extend(self.console.check(oauth2)?);
                }
                (Backend::Ldap, true) => self.ldap.check()?,
                (Backend::Http, true) => self.http.check(self.asks_http())?,
                _ if is_configured => notes.push(format!(
                    "auth_{name} is ignored, because auth_backends does not list {name}"
                )),
                _ => {}
            }
        }
        Ok(notes)
    }

    fn asks_http(&self) -> bool {
        [false, true]
            .into_iter()
            .flat_map(|it| self.chain(it))
            .any(|it| it.authz == Backend::Http)
    }

    /// The settings that expose credentials to the network, or let it forge responses.
    pub fn risks(&self) -> Vec<String> {
        let (ldap, http) = (&self.ldap, &self.http);
        let is_unverified = Tls::is_unverified;
        let unverified = "with verify_none or sni = disable, another server can pose as this one";
        let plain = "passwords are sent without TLS";
        let has_tls = ldap.uses_tls || ldap.uses_starttls;
        let risks = [
            (
                Backend::OAuth2,
                self.oauth2
                    .providers()
                    .values()
                    .any(|it| is_unverified(&it.tls)),
                unverified,
            ),
            (
                Backend::Ldap,
                has_tls && is_unverified(&ldap.tls),
                unverified,
            ),
            (
                Backend::Ldap,
                !has_tls && !ldap.servers.iter().all(|it| is_loopback(it)),
                plain,
            ),
            (Backend::Http, is_unverified(&http.tls), unverified),
            (
                Backend::Http,
                http.user_url.as_deref().is_some_and(|it| !is_protected(it)),
                plain,
            ),
            (
                Backend::Http,
                http.uses_get && http.allows_password_in_url == Some(true),
                "passwords are sent in URLs, because http_method is get",
            ),
        ];
        let found = risks.iter().filter(|it| it.1 && self.uses(it.0));
        found
            .map(|(backend, _, text)| format!("auth_{}: {text}", backend.name()))
            .collect()
    }
}

fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    host == "localhost" || address.is_ok_and(|it| it.is_loopback())
}

/// Whether the URL uses TLS or stays on this machine.
pub fn is_protected(url: &str) -> bool {
    url.parse::<hyper::Uri>()
        .is_ok_and(|it| match it.scheme_str() {
            Some("https") => true,
            Some("http") => it.host().is_some_and(is_loopback),
            _ => false,
        })
}

fn backend(name: &str) -> Result<Option<Backend>, String> {
    let all = [
        ("internal", Some(Backend::Internal)),
        ("oauth2", Some(Backend::OAuth2)),
        ("oauth", Some(Backend::OAuth2)),
        ("ldap", Some(Backend::Ldap)),
        ("http", Some(Backend::Http)),
        ("cache", None),
    ];
    one_of(
        &name
            .trim()
            .trim_start_matches("rabbit_auth_backend_")
            .into(),
        &all,
    )
}

/// `NAME`, `AUTHN+AUTHZ`, or a table with `authn` and `authz`.
fn entry(value: &toml::Value) -> Result<Written, String> {
    if let Some(names) = value.as_str() {
        let (authn, authz) = names.split_once('+').unwrap_or((names, names));
        return Ok([backend(authn)?, backend(authz)?]);
    }
    let [mut both, mut authn, mut authz] = [None; 3];
    each_member(value, |role, name| {
        let field = match role {
            "" => &mut both,
            "authn" => &mut authn,
            "authz" => &mut authz,
            _ => return Err(UNKNOWN.to_owned()),
        };
        put_some(entry(name), field)
    })?;
    let authn = authn.or(both).or(authz).ok_or("no backend is named")?;
    Ok([authn[0], authz.or(both).unwrap_or(authn)[1]])
}

fn chain(value: &toml::Value) -> Result<Vec<Written>, String> {
    let entries: Vec<toml::Value> = match value.is_table() {
        true => groups(value)?.into_iter().map(|it| it.1).collect(),
        false => list(value)?.into_iter().map(Into::into).collect(),
    };
    if entries.is_empty() {
        return Err("the chain needs at least one backend".to_owned());
    }
    entries.iter().map(entry).collect()
}

const UNKNOWN: &str = "unknown or unsupported option";

/// The values below a key, by their dotted names. A variable has one `NAME = VALUE` per line.
fn members(value: &toml::Value) -> Result<Vec<(String, toml::Value)>, String> {
    let Some(table) = value.as_table() else {
        let text = text(value)?;
        let lines = text.lines().filter(|it| !["", "none"].contains(&it.trim()));
        let pairs = lines.map(|it| {
            it.split_once('=')
                .map(|it| (it.0.trim().to_owned(), it.1.trim().into()))
        });
        return pairs
            .collect::<Option<_>>()
            .ok_or_else(|| "expected one NAME = VALUE per line".to_owned());
    };
    let mut all = Vec::new();
    for (name, value) in table {
        match value.is_table() {
            true => all.extend(
                members(value)?
                    .into_iter()
                    .map(|it| (format!("{name}.{}", it.0), it.1)),
            ),
            false => all.push((name.clone(), value.clone())),
        }
    }
    Ok(all)
}

fn each_member(
    value: &toml::Value,
    mut set: impl FnMut(&str, &toml::Value) -> Result<(), String>,
) -> Result<(), String> {
    members(value)?
        .iter()
        .try_for_each(|(name, value)| set(name, value).map_err(|cause| format!("{name}: {cause}")))
}

/// Groups the members by the first part of their names, in numerical order.
fn groups(value: &toml::Value) -> Result<Vec<(String, toml::Value)>, String> {
    let mut groups = BTreeMap::<_, toml::Table>::new();
    for (name, value) in members(value)? {
        let (group, rest) = name.split_once('.').unwrap_or((&name, ""));
        let order = (group.parse::<u64>().ok(), group.to_owned());
        groups
            .entry(order)
            .or_default()
            .insert(rest.to_owned(), value);
    }
    let groups = groups
        .into_iter()
        .map(|((_, name), table)| match table.get("") {
            Some(only) if table.len() == 1 => (name, only.clone()),
            _ => (name, table.into()),
        });
    Ok(groups.collect())
}

/// Applies keys of the form `ITEM.OPTION` to named items.
fn set_items<T: Default>(
    items: &mut BTreeMap<String, T>,
    value: &toml::Value,
    set: fn(&mut T, &str, &toml::Value) -> Result<(), String>,
) -> Result<(), String> {
    for (name, options) in groups(value)? {
        let item = items.entry(name.clone()).or_default();
        for (option, value) in groups(&options)? {
            set(item, &option, &value).map_err(|cause| format!("{name}.{option}: {cause}"))?;
        }
    }
    Ok(())
}

fn texts(value: &toml::Value) -> Result<BTreeMap<String, String>, String> {
    members(value)?
        .into_iter()
        .map(|(name, value)| Ok((name, text(&value)?)))
        .collect()
}

/// An HTTP URL, which may have a query. The error does not repeat it.
fn url(value: &toml::Value) -> Result<String, String> {
    let text = text(value)?;
    let (text, is_valid) = (text.trim(), text.trim().parse::<hyper::Uri>().is_ok());
    let address = text.split('?').next().filter(|_| is_valid);
    match crate::values::http_url(&address.unwrap_or_default().into()) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err("expected an http:// or https:// URL without credentials".to_owned()),
    }
}

fn timeout(value: &toml::Value) -> Result<Duration, String> {
    let millis: Option<u64> = integer_or_infinity(value, 1, u64::MAX)?;
    Ok(Duration::from_millis(
        millis.unwrap_or(u64::MAX).min(TIMEOUT_MS_MAX),
    ))
}
