//! The keys of the LDAP backend.

use std::time::Duration;

use super::{Tls, timeout};
use crate::keys::{Section, key, put, put_some};
use crate::ldap_query::{self, Query};
use crate::units::Unit;
use crate::values::{boolean, integer, integer_or_infinity, list, port, text};

/// `auth_ldap.*`.
#[derive(Clone, PartialEq, Default)]
pub struct Ldap {
    pub servers: Vec<String>,
    pub port: u16,
    pub uses_tls: bool,
    pub uses_starttls: bool,
    pub tls: Tls,
    pub timeout: Duration,
    pub idle_timeout: Option<u64>,
    pub connections_max: usize,
    pub user_dn_pattern: String,
    pub user_bind_pattern: Option<String>,
    pub lookup_attribute: Option<String>,
    pub lookup_base: Option<String>,
    pub group_base: Option<String>,
    /// The account that looks up a user's DN. `None` is the user itself.
    pub lookup_account: Option<Account>,
    /// The account that runs the queries. `None` is the user itself.
    pub query_account: Option<Account>,
    pub vhost_query: Query,
    pub resource_query: Query,
    pub topic_query: Query,
    pub tag_queries: Vec<(String, Query)>,
}

/// The credentials of a bind. Both are empty for an anonymous bind.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Account {
    pub dn: String,
    pub password: String,
}

pub(crate) const SECTION: Section = Section {
    title: Some("LDAP"),
    keys: &[
        key("auth_ldap.servers")
            .list()
            .about("The host names of the [directory](../operate/ldap.md)'s servers.")
            .sets(|c, v| put(hosts(v), &mut c.auth.ldap.servers)),
        key("auth_ldap.port")
            .default("389")
            .about("The servers' port.")
            .sets(|c, v| put(port(v), &mut c.auth.ldap.port)),
        key("auth_ldap.use_ssl")
            .default("false")
            .about("Connect with TLS, usually to port 636.")
            .sets(|c, v| put(boolean(v), &mut c.auth.ldap.uses_tls)),
        key("auth_ldap.use_starttls")
            .default("false")
            .about("Upgrade each connection with StartTLS.")
            .sets(|c, v| put(boolean(v), &mut c.auth.ldap.uses_starttls)),
        tls_row!("auth_ldap.ssl_options", ldap.tls),
        key("auth_ldap.timeout")
            .default("5s")
            .unit(Unit::Milliseconds)
            .about("The time limit of a login or a permission check. At most 20 s apply.")
            .sets(|c, v| put(timeout(v), &mut c.auth.ldap.timeout)),
        key("auth_ldap.idle_timeout")
            .default("5m")
            .unit(Unit::Milliseconds)
            .about("The time after which an unused connection is closed.")
            .sets(|c, v| {
                put(
                    integer_or_infinity(v, 0, u64::MAX),
                    &mut c.auth.ldap.idle_timeout,
                )
            }),
        key("auth_ldap.connection_pool_size")
            .default("64")
            .about("The maximum number of connections per node.")
            .sets(|c, v| put(integer(v, 1, 4096), &mut c.auth.ldap.connections_max)),
        key("auth_ldap.user_dn_pattern")
            .default("${username}")
            .about("A user's DN, or with `dn_lookup_attribute` the value to search for.")
            .sets(|c, v| {
                put(
                    ldap_query::user_pattern(&text(v)?),
                    &mut c.auth.ldap.user_dn_pattern,
                )
            }),
        key("auth_ldap.user_bind_pattern")
            .about("The name with which a user binds. Default: `user_dn_pattern`.")
            .sets(|c, v| {
                let pattern = optional(v)?.map(|it| ldap_query::user_pattern(&it));
                put(pattern.transpose(), &mut c.auth.ldap.user_bind_pattern)
            }),
        key("auth_ldap.dn_lookup_attribute")
            .about("The attribute by which a user's DN is searched, such as `sAMAccountName`.")
            .sets(|c, v| {
                let name = optional(v)?.map(|it| ldap_query::attribute_name(&it));
                put(name.transpose(), &mut c.auth.ldap.lookup_attribute)
            }),
        key("auth_ldap.dn_lookup_base")
            .about("The DN below which users are searched.")
            .sets(|c, v| put(optional(v), &mut c.auth.ldap.lookup_base)),
        key("auth_ldap.group_lookup_base")
            .about("The DN below which nested groups are searched. Default: `dn_lookup_base`.")
            .sets(|c, v| put(optional(v), &mut c.auth.ldap.group_base)),
        key("auth_ldap.dn_lookup_bind")
            .default("as_user")
            .about("The account that searches for users: `as_user` or `anon`.")
            .sets(|c, v| set_account(&mut c.auth.ldap.lookup_account, "", v)),
        key("auth_ldap.dn_lookup_bind.user_dn")
            .about("The DN of a service account that searches for users.")
            .sets(|c, v| set_account(&mut c.auth.ldap.lookup_account, "user_dn", v)),
        key("auth_ldap.dn_lookup_bind.password")
            .about("That account's password.")
            .sets(|c, v| set_account(&mut c.auth.ldap.lookup_account, "password", v)),
        key("auth_ldap.other_bind")
            .default("as_user")
            .about("The account that runs the queries: `as_user` or `anon`.")
            .sets(|c, v| set_account(&mut c.auth.ldap.query_account, "", v)),
        key("auth_ldap.other_bind.user_dn")
            .about("The DN of a service account that runs the queries.")
            .sets(|c, v| set_account(&mut c.auth.ldap.query_account, "user_dn", v)),
        key("auth_ldap.other_bind.password")
            .about("That account's password.")
            .sets(|c, v| set_account(&mut c.auth.ldap.query_account, "password", v)),
        key("auth_ldap.queries.vhost_access")
            .default("{constant, true}")
            .about("The [query](../operate/ldap.md#queries) that decides access to a vhost.")
            .sets(|c, v| put(ldap_query::parse(&text(v)?), &mut c.auth.ldap.vhost_query)),
        key("auth_ldap.queries.resource_access")
            .default("{constant, true}")
            .about("The query that decides access to a queue or an exchange.")
            .sets(|c, v| {
                put(
                    ldap_query::parse(&text(v)?),
                    &mut c.auth.ldap.resource_query,
                )
            }),
        key("auth_ldap.queries.topic_access")
            .default("{constant, true}")
            .about("The query that decides access to a topic.")
            .sets(|c, v| put(ldap_query::parse(&text(v)?), &mut c.auth.ldap.topic_query)),
        key("auth_ldap.queries.tags")
            .about("The queries that grant tags, as `[{TAG, QUERY}, ...]`.")
            .sets(|c, v| {
                put(
                    ldap_query::parse_tags(&text(v)?),
                    &mut c.auth.ldap.tag_queries,
                )
            }),
    ],
};

fn optional(value: &toml::Value) -> Result<Option<String>, String> {
    Ok(Some(text(value)?).filter(|it| it != "none"))
}

fn hosts(value: &toml::Value) -> Result<Vec<String>, String> {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
    let hosts = list(value)?.into_iter().filter(|it| it != "none");
    let checked = hosts.map(|host| match host.parse::<std::net::Ipv6Addr>() {
        Ok(address) => Ok(format!("[{address}]")),
        Err(_) if !host.is_empty() && host.chars().all(is_plain) => Ok(host),
        Err(_) => {
            Err("expected a host name or an IP address, without a scheme or a port".to_owned())
        }
    });
    checked.collect()
}

fn set_account(
    account: &mut Option<Account>,
    part: &str,
    value: &toml::Value,
) -> Result<(), String> {
    match (part, value.as_str()) {
        ("user_dn", _) => put(text(value), &mut account.get_or_insert_default().dn),
        ("password", _) => put(text(value), &mut account.get_or_insert_default().password),
        ("", Some("as_user")) => put(Ok(None), account),
        ("", Some("anon")) => put_some(Ok(Account::default()), account),
        _ => Err("expected as_user or anon".to_owned()),
    }
}

impl Ldap {
    pub(super) fn check(&self) -> Result<(), String> {
        let mut accounts = self.lookup_account.iter().chain(&self.query_account);
        let tags = self.tag_queries.iter().map(|it| &it.1);
        let mut queries = tags.chain([&self.vhost_query, &self.resource_query, &self.topic_query]);
        let fault = if self.servers.is_empty() {
            "the ldap backend needs auth_ldap.servers"
        } else if self.uses_tls && self.uses_starttls {
            "auth_ldap.use_ssl and auth_ldap.use_starttls cannot both be true"
        } else if (self.uses_tls || self.uses_starttls)
            && self.tls.server_name().is_none()
            && self.servers.iter().any(|it| it.starts_with('['))
        {
            "TLS to an IPv6 address needs a host name in auth_ldap.ssl_options.sni"
        } else if self.lookup_attribute.is_some() && self.lookup_base.is_none() {
            "auth_ldap.dn_lookup_attribute needs auth_ldap.dn_lookup_base"
        } else if self.group_base.is_none()
            && self.lookup_base.is_none()
            && queries.any(Query::has_nested_group)
        {
            "the query in_group_nested needs auth_ldap.group_lookup_base"
        } else if accounts.any(|it| it.dn.is_empty() != it.password.is_empty()) {
            "auth_ldap.dn_lookup_bind and auth_ldap.other_bind need both user_dn and password"
        } else {
            return Ok(());
        };
        Err(fault.to_owned())
    }
}
