//! The runtime parameters that define shovels and federation links, in RabbitMQ's format.
//!
//! Invariant: no error text and no `Debug` output of this module contains a password.

mod fields;
mod shovel;
mod upstream;
mod uri;

#[cfg(test)]
mod tests;

use warren_protocol::table::FieldValue;

pub use self::shovel::{
    DeleteAfter, SHOVEL_OFFSET_PREFIX, Shovel, ShovelDestination, ShovelSource, offset_name,
};
pub use self::upstream::{Upstream, set_members};
pub use self::uri::{Address, TlsFiles, Uri};
use super::{ParameterKey, ParameterRow};

/// The cluster version from which all nodes run shovels and federation links.
pub const LINKS_SINCE: u32 = 3;

/// The policy keys that federate a queue or an exchange. A policy has at most one of them.
pub const POLICY_UPSTREAM: &str = "federation-upstream";
pub const POLICY_UPSTREAM_SET: &str = "federation-upstream-set";
pub const POLICY_UPSTREAM_PATTERN: &str = "federation-upstream-pattern";
pub const POLICY_KEYS: [&str; 3] = [
    POLICY_UPSTREAM,
    POLICY_UPSTREAM_SET,
    POLICY_UPSTREAM_PATTERN,
];

/// The kind of a link parameter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Component {
    Upstream,
    UpstreamSet,
    Shovel,
}

impl Component {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Upstream => "federation-upstream",
            Self::UpstreamSet => "federation-upstream-set",
            Self::Shovel => "shovel",
        }
    }

    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [Self::Upstream, Self::UpstreamSet, Self::Shovel];
        all.into_iter().find(|it| it.name() == name)
    }

    #[must_use]
    pub fn key<'a>(self, vhost: &'a str, name: &'a str) -> ParameterKey<'a> {
        ParameterKey {
            vhost,
            component: self.name(),
            name,
        }
    }

    /// Validates a parameter and returns all its URIs.
    ///
    /// # Errors
    /// The first invalid key, with the cause.
    pub fn check(self, row: &ParameterRow, cluster_version: u32) -> Result<Vec<Uri>, String> {
        if cluster_version < LINKS_SINCE {
            return Err(format!(
                "'{}' is not supported until all nodes of the cluster have been upgraded",
                self.name()
            ));
        }
        match self {
            Self::Shovel => Shovel::parse(row).map(|it| [it.source_uris, it.uris].concat()),
            Self::Upstream => Upstream::parse(row, None).map(|it| it.uris),
            Self::UpstreamSet => set_members(row).map(|_| Vec::new()),
        }
    }
}

/// A copy of a link parameter whose URIs have no credentials and no options.
#[must_use]
pub fn without_passwords(row: &ParameterRow) -> ParameterRow {
    fn hide(value: &mut FieldValue, is_uri: bool) {
        match value {
            FieldValue::Table(table) => {
                for (key, value) in &mut table.0 {
                    hide(value, is_uri || key.as_bytes().ends_with(b"uri"));
                }
            }
            FieldValue::Array(values) => values.iter_mut().for_each(|it| hide(it, is_uri)),
            _ if is_uri => {
                let uri = value.as_str().and_then(|text| Uri::parse(text).ok());
                *value = uri.map_or_else(|| "***".into(), |it| it.to_string().into());
            }
            _ => {}
        }
    }
    let mut row = row.clone();
    row.table.0.iter_mut().for_each(|it| hide(&mut it.1, false));
    row
}
