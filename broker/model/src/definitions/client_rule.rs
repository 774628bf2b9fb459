//! A ban or a trace, which applies to some MQTT clients of a vhost for a limited time.
//!
//! A rule is stored as a parameter of its vhost, with the component `mqtt-ban` or `mqtt-trace`. The
//! parameter's name is `TYPE:VALUE` of its selector, and its value is a table.

use core::net::IpAddr;
use std::fmt;

use ipnet::IpNet;
use warren_cluster_core::rows::RowKey;
use warren_protocol::table::FieldTable;

use super::{ParameterKey, ParameterRow};
use crate::glob;

/// The maximum length of a selector's value.
const VALUE_BYTES_MAX: usize = 255;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RuleKind {
    Ban,
    Trace,
}

impl RuleKind {
    pub const ALL: [Self; 2] = [Self::Ban, Self::Trace];

    #[must_use]
    pub fn component(self) -> &'static str {
        match self {
            Self::Ban => "mqtt-ban",
            Self::Trace => "mqtt-trace",
        }
    }

    #[must_use]
    pub fn from_component(component: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.component() == component)
    }
}

/// The clients that a rule applies to. The selectors that name a single value sort first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Selector {
    ClientId(String),
    User(String),
    Address(IpAddr),
    /// The client ids that match a [`glob`] pattern.
    Pattern(String),
    Network(IpNet),
}

/// The facts by which a connection is selected.
#[derive(Clone, Copy, Debug)]
pub struct ClientFacts<'a> {
    pub client_id: &'a str,
    /// `None` until the client has logged in.
    pub user: Option<&'a str>,
    pub address: IpAddr,
}

impl Selector {
    /// # Errors
    /// If the type is unknown, or the value is not valid for it.
    pub fn parse(type_name: &str, value: &str) -> Result<Self, String> {
        if value.is_empty() || value.len() > VALUE_BYTES_MAX {
            return Err(format!(
                "the {type_name} must have 1 to {VALUE_BYTES_MAX} bytes"
            ));
        }
        match type_name {
            "client-id" => Ok(Self::ClientId(value.to_owned())),
            "client-id-pattern" => Ok(Self::Pattern(value.to_owned())),
            "user" => Ok(Self::User(value.to_owned())),
            "address" => Self::parse_address(value)
                .ok_or_else(|| format!("'{value}' is neither an IP address nor a CIDR network")),
            _ => Err(format!(
                "unknown type '{type_name}'; use client-id, client-id-pattern, user or address"
            )),
        }
    }

    fn parse_address(value: &str) -> Option<Self> {
        if let Ok(address) = value.parse::<IpAddr>() {
            return Some(Self::Address(address.to_canonical()));
        }
        let network = value.parse::<IpNet>().ok()?.trunc();
        let address = network.addr().to_canonical();
        // An IPv4 client of an IPv6 port is matched by its IPv4 address.
        let host_bits = network.max_prefix_len() - network.prefix_len();
        let prefix = IpNet::from(address).max_prefix_len() - host_bits;
        Some(match host_bits {
            0 => Self::Address(address),
            _ => Self::Network(IpNet::new(address, prefix).ok()?),
        })
    }

    #[must_use]
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::ClientId(_) => "client-id",
            Self::Pattern(_) => "client-id-pattern",
            Self::User(_) => "user",
            Self::Address(_) | Self::Network(_) => "address",
        }
    }

    #[must_use]
    pub fn value(&self) -> String {
        match self {
            Self::ClientId(text) | Self::Pattern(text) | Self::User(text) => text.clone(),
            Self::Address(address) => address.to_string(),
            Self::Network(network) => network.to_string(),
        }
    }

    /// Whether every connection has to be compared with the selector.
    #[must_use]
    pub fn is_wide(&self) -> bool {
        matches!(self, Self::Pattern(_) | Self::Network(_))
    }

    #[must_use]
    pub fn matches(&self, client: &ClientFacts<'_>) -> bool {
        match self {
            Self::ClientId(id) => id == client.client_id,
            Self::User(user) => Some(user.as_str()) == client.user,
            Self::Address(address) => *address == client.address.to_canonical(),
            Self::Pattern(it) => glob::matches(it.as_bytes(), client.client_id.as_bytes()),
            Self::Network(network) => network.contains(&client.address.to_canonical()),
        }
    }

    /// The kind and the selector of the rule that has this key.
    #[must_use]
    pub fn of_key(key: ParameterKey<'_>) -> Option<(RuleKind, Self)> {
        let kind = RuleKind::from_component(key.component)?;
        let (type_name, value) = key.name.split_once(':')?;
        Some((kind, Self::parse(type_name, value).ok()?))
    }
}

/// Formats the name of the rule's parameter.
impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.type_name(), self.value())
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientRule {
    pub kind: RuleKind,
    pub vhost: String,
    pub selector: Selector,
    pub reason: String,
    /// The user or the administrator that created the rule.
    pub user: String,
    /// In milliseconds since 1970.
    pub created_ms: u64,
    pub expires_ms: u64,
}

impl ClientRule {
    #[must_use]
    pub fn row_key(&self) -> RowKey {
        let key = ParameterKey {
            vhost: &self.vhost,
            component: self.kind.component(),
            name: &self.selector.to_string(),
        };
        key.encode()
    }

    #[must_use]
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_ms <= now_ms
    }

    #[must_use]
    pub fn to_row(&self) -> ParameterRow {
        let table = FieldTable::new()
            .with("reason", self.reason.as_str())
            .with("user", self.user.as_str())
            .with("created_ms", self.created_ms.cast_signed())
            .with("expires_ms", self.expires_ms.cast_signed());
        ParameterRow::new(table)
    }

    /// `None` if the row is not a rule.
    #[must_use]
    pub fn of_row(key: ParameterKey<'_>, row: &ParameterRow) -> Option<Self> {
        let (kind, selector) = Selector::of_key(key)?;
        let table = row.value()?.as_table()?;
        let text = |field| Some(table.get(field)?.as_str()?.to_owned());
        let time = |field| Some(table.get(field)?.as_i64()?.cast_unsigned());
        Some(Self {
            kind,
            vhost: key.vhost.to_owned(),
            selector,
            reason: text("reason")?,
            user: text("user")?,
            created_ms: time("created_ms")?,
            expires_ms: time("expires_ms")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_an_address_give_one_selector() {
        for (spelled, value) in [
            ("::ffff:10.0.0.1", "10.0.0.1"),
            ("10.0.0.1/32", "10.0.0.1"),
            ("10.0.0.9/24", "10.0.0.0/24"),
            ("::ffff:10.0.0.9/120", "10.0.0.0/24"),
            ("::ffff:10.0.0.9/64", "::/64"),
            ("2001:DB8:0::1", "2001:db8::1"),
        ] {
            let selector = Selector::parse("address", spelled).unwrap();
            assert_eq!(selector.value(), value);
            assert_eq!(Selector::parse("address", value), Ok(selector));
        }
    }

    #[test]
    fn unknown_type_or_invalid_value_is_refused() {
        let long = "x".repeat(VALUE_BYTES_MAX + 1);
        for (type_name, value) in [
            ("host", "a"),
            ("address", "a"),
            ("user", ""),
            ("user", &long),
        ] {
            assert!(Selector::parse(type_name, value).is_err(), "{type_name}");
        }
    }

    #[test]
    fn star_is_a_wildcard_only_in_a_pattern() {
        let client = ClientFacts {
            client_id: "pump:1",
            user: None,
            address: "::ffff:10.0.0.1".parse().unwrap(),
        };
        let matches =
            |type_name, value| Selector::parse(type_name, value).unwrap().matches(&client);
        assert!(matches("client-id-pattern", "pump*") && matches("address", "10.0.0.0/8"));
        assert!(!matches("client-id", "pump*") && !matches("user", "*"));
    }
}
