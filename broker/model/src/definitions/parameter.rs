//! The row format of a runtime parameter.
//!
//! Key: vhost (empty for a global parameter), component, name. Value, version 1: a table whose
//! field `value` is the parameter.
//!
//! Vhost parameters store limits, message tracing, deletion protection, unfinished imports, shovels
//! and federation upstreams. Mutes, pauses, bans and traces are parameters too. A node ignores
//! unknown parameters.

use bytes::Bytes;
use warren_cluster_core::rows::RowKey;
use warren_protocol::table::{FieldTable, FieldValue};

use super::codec::{Reader, RowError, Writer};
use super::kind;

const VERSION: u8 = 1;
const VALUE: &str = "value";

/// The global parameter that renames the cluster.
pub const CLUSTER_NAME: &str = "cluster_name";

/// The key of a runtime parameter's row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ParameterKey<'a> {
    pub vhost: &'a str,
    pub component: &'a str,
    pub name: &'a str,
}

/// The value of a runtime parameter. The module's documentation describes its format.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ParameterRow {
    pub table: FieldTable,
}

impl<'a> ParameterKey<'a> {
    /// The key of a vhost's limits.
    #[must_use]
    pub fn limits(vhost: &'a str) -> Self {
        Self {
            vhost,
            component: "vhost-limits",
            name: "limits",
        }
    }

    /// The key of the switch that copies a vhost's messages to `amq.rabbitmq.trace`.
    #[must_use]
    pub fn tracing(vhost: &'a str) -> Self {
        Self {
            vhost,
            component: "vhost-tracing",
            name: "tracing",
        }
    }

    /// The key of a vhost's deletion protection.
    #[must_use]
    pub fn protection(vhost: &'a str) -> Self {
        Self {
            vhost,
            component: "vhost-protection",
            name: "deletion",
        }
    }

    /// The key of the marker of an import that has not created all of a vhost's routes yet. Its
    /// value is true if all publishes wait, and false if only those to the exchange `name` do.
    #[must_use]
    pub fn unfinished_import(vhost: &'a str, name: &'a str) -> Self {
        Self {
            vhost,
            component: "vhost-import",
            name,
        }
    }

    #[must_use]
    pub fn is_unfinished_import(self) -> bool {
        self == Self::unfinished_import(self.vhost, self.name)
    }

    /// The key of a global parameter.
    #[must_use]
    pub fn global(name: &'a str) -> Self {
        Self {
            vhost: "",
            component: "",
            name,
        }
    }

    #[must_use]
    pub fn encode(self) -> RowKey {
        let parts = [self.vhost, self.component, self.name];
        let key = parts
            .iter()
            .fold(Writer::key(), |key, part| key.bytes(part.as_bytes()));
        RowKey {
            kind: kind::PARAMETER,
            key: key.finish(),
        }
    }

    /// # Errors
    /// If the bytes are not a valid key of this kind.
    pub fn decode(key: &'a [u8]) -> Result<Self, RowError> {
        let mut reader = Reader::key(key);
        let parameter = Self {
            vhost: reader.text("vhost")?,
            component: reader.text("component")?,
            name: reader.text("parameter")?,
        };
        reader.finish()?;
        Ok(parameter)
    }
}

impl ParameterRow {
    #[must_use]
    pub fn new(value: impl Into<FieldValue>) -> Self {
        Self {
            table: FieldTable::new().with(VALUE, value),
        }
    }

    #[must_use]
    pub fn value(&self) -> Option<&FieldValue> {
        self.table.get(VALUE)
    }

    /// The value, if it is text.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        str::from_utf8(self.value()?.as_long_str()?).ok()
    }

    /// The value, if it is `true` or `false`.
    #[must_use]
    pub fn flag(&self) -> Option<bool> {
        match self.value()? {
            FieldValue::Bool(flag) => Some(*flag),
            _ => None,
        }
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        Writer::value(VERSION).table(&self.table).finish()
    }

    /// # Errors
    /// If the bytes are not a valid row of this kind.
    pub fn decode(value: &[u8]) -> Result<Self, RowError> {
        let table = Reader::value(value, VERSION)?.table()?;
        Ok(Self { table })
    }
}
