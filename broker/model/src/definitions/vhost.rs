//! The row format of a vhost.
//!
//! Key: name. Value, version 1: description, tags, default queue type (empty: none).
//! Version 2 adds the generation, and is written only if that is not 0.

use bytes::Bytes;
use warren_cluster_core::rows::RowKey;
use warren_protocol::table::FieldTable;

use super::codec::{Reader, RowError, Writer};
use super::{Quotas, kind, limits};

const VERSION: u8 = 1;
const VERSION_WITH_GENERATION: u8 = 2;

/// The key of a vhost's row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VhostKey<'a> {
    pub name: &'a str,
}

/// A vhost's metadata. Changing it does not affect the objects in the vhost.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VhostRow {
    pub description: String,
    pub tags: Vec<String>,
    /// The type of queues declared without `x-queue-type`. If empty, the node's default applies.
    pub default_queue_type: String,
    /// Changes when the vhost is created again. A node that installs a checkpoint sees no deletion
    /// then, and closes the vhost's connections because of this number.
    pub generation: u64,
}

/// A vhost's limits. `None` and [`limits::UNLIMITED`] mean no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VhostLimits {
    pub connections_max: Option<u64>,
    pub queues_max: Option<u64>,
    pub quotas: Quotas,
}

impl VhostLimits {
    /// The names of the limits on counts in definitions files, in the order of the fields.
    pub const NAMES: [&'static str; 2] = ["max-connections", "max-queues"];

    /// Ignores unknown names, and values that are not numbers.
    #[must_use]
    pub fn of_table(limits: &FieldTable) -> Self {
        let [connections_max, queues_max] = limits::read(limits, Self::NAMES);
        Self {
            connections_max,
            queues_max,
            quotas: Quotas::of_table(limits),
        }
    }

    #[must_use]
    pub fn to_table(self) -> FieldTable {
        let [connections, queues] = Self::NAMES;
        self.quotas.add_to(limits::write([
            (connections, self.connections_max),
            (queues, self.queues_max),
        ]))
    }
}

impl<'a> VhostKey<'a> {
    #[must_use]
    pub fn encode(self) -> RowKey {
        RowKey {
            kind: kind::VHOST,
            key: Writer::key().bytes(self.name.as_bytes()).finish(),
        }
    }

    /// # Errors
    /// If the bytes are not a valid key of this kind.
    pub fn decode(key: &'a [u8]) -> Result<Self, RowError> {
        let mut reader = Reader::key(key);
        let name = reader.text("vhost")?;
        reader.finish()?;
        Ok(Self { name })
    }
}

impl VhostRow {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let version = match self.generation {
            0 => VERSION,
            _ => VERSION_WITH_GENERATION,
        };
        let writer = Writer::value(version)
            .bytes(self.description.as_bytes())
            .strings(&self.tags)
            .bytes(self.default_queue_type.as_bytes());
        match self.generation {
            0 => writer.finish(),
            generation => writer.u64(generation).finish(),
        }
    }

    /// # Errors
    /// If the bytes are not a valid row of this kind.
    pub fn decode(value: &[u8]) -> Result<Self, RowError> {
        let mut reader = Reader::value(value, VERSION_WITH_GENERATION)?;
        let row = Self {
            description: reader.text("description")?.to_owned(),
            tags: reader.strings("tags")?,
            default_queue_type: reader.text("default queue type")?.to_owned(),
            generation: match value.starts_with(&[VERSION_WITH_GENERATION]) {
                true => reader.u64("generation")?,
                false => 0,
            },
        };
        reader.finish()?;
        Ok(row)
    }
}
