//! The runtime parameters that define shovels and federation links, in RabbitMQ's format.
//!
//! Invariants:
//! - No error, note or `Debug` output of this module contains a password.
//! - A definition that a released version has stored stays valid.
//! - A definition is stored only if every node of the cluster can read it.

mod declaration;
mod fields;
mod remarks;
mod shovel;
mod tls;
mod upstream;
mod uri;

#[cfg(test)]
mod tests;

use warren_protocol::table::FieldValue;

pub use self::declaration::Declaration;
use self::remarks::Remarks;
pub use self::shovel::{
    DeleteAfter, SHOVEL_OFFSET_PREFIX, Shovel, ShovelDestination, ShovelSource, offset_name,
};
pub use self::tls::{ServerName, TlsFiles};
pub use self::upstream::{Upstream, set_members};
pub use self::uri::{Address, Amqp10Options, Sasl, Uri};
use super::{ParameterKey, ParameterRow};

/// The links that one node runs. Each has two connections.
pub const LINKS_PER_NODE_MAX: usize = 2000;
/// The links of one vhost. Shovels come first, then exchanges, then queues from the oldest.
pub const LINKS_PER_VHOST_MAX: usize = 10_000;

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
    pub fn check(self, row: &ParameterRow) -> Result<Vec<Uri>, String> {
        Ok(self.read(row)?.0)
    }

    /// The notes on the parts of a parameter that have no effect or weaken TLS. An invalid
    /// parameter has none.
    #[must_use]
    pub fn notes(self, row: &ParameterRow) -> Vec<String> {
        self.read(row).map(|it| it.1.notes).unwrap_or_default()
    }

    fn read(self, row: &ParameterRow) -> Result<(Vec<Uri>, Remarks), String> {
        Ok(match self {
            Self::Shovel => {
                let (shovel, remarks) = Shovel::parse_remarked(row, false)?;
                ([shovel.source_uris, shovel.uris].concat(), remarks)
            }
            Self::Upstream => {
                let (upstream, remarks) = Upstream::parse_remarked(row, None)?;
                (upstream.uris, remarks)
            }
            Self::UpstreamSet => {
                let mut remarks = Remarks::default();
                upstream::members_remarked(row, &mut remarks)?;
                (Vec::new(), remarks)
            }
        })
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
