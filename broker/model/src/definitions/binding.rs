//! The row format of a binding. All fields are part of the key.
//!
//! Key: vhost, destination kind u8, destination, source, routing key, arguments in canonical form
//! to the end. Value: only the version, 1.
//!
//! The destination precedes the source, so that the bindings of a queue are adjacent.

use bytes::Bytes;
use warren_cluster_core::rows::RowKey;
use warren_protocol::table::FieldTable;

use super::codec::{Reader, RowError, Writer};
use super::{destination_byte, kind};
use crate::definitions::DestinationKind;

const VERSION: u8 = 1;

/// The key of a binding's row. It contains the whole binding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BindingKey<'a> {
    pub vhost: &'a str,
    pub source: &'a [u8],
    pub destination: &'a [u8],
    pub destination_kind: DestinationKind,
    pub routing_key: &'a [u8],
    pub arguments: FieldTable,
}

/// The parts of a row key after the vhost, with the arguments still encoded. The order is that of
/// the keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BindingFields<'a> {
    pub(crate) destination_kind: DestinationKind,
    pub(crate) destination: &'a [u8],
    pub(crate) source: &'a [u8],
    pub(crate) routing_key: &'a [u8],
    pub(crate) arguments: &'a [u8],
}

impl<'a> BindingFields<'a> {
    pub(crate) fn encode(&self, vhost: &str) -> RowKey {
        let writer = Writer::key()
            .bytes(vhost.as_bytes())
            .u8(destination_byte(self.destination_kind))
            .bytes(self.destination)
            .bytes(self.source)
            .bytes(self.routing_key);
        RowKey {
            kind: kind::BINDING,
            key: writer.raw(self.arguments).finish(),
        }
    }

    /// Decodes a binding's row key into its vhost and its other fields.
    pub(crate) fn decode(key: &'a [u8]) -> Result<(&'a str, Self), RowError> {
        let mut reader = Reader::key(key);
        let vhost = reader.text("vhost")?;
        let destination_kind = match reader.u8("destination type")? {
            0 => DestinationKind::Queue,
            1 => DestinationKind::Exchange,
            value => {
                let field = "destination type";
                return Err(RowError::Unknown { field, value });
            }
        };
        let fields = Self {
            destination_kind,
            destination: reader.bytes("destination")?,
            source: reader.bytes("source")?,
            routing_key: reader.bytes("routing key")?,
            arguments: reader.rest(),
        };
        Ok((vhost, fields))
    }

    /// Decodes the arguments.
    pub(crate) fn table(&self) -> Result<FieldTable, RowError> {
        Reader::key(self.arguments).table()
    }
}

/// Sorts the fields by name, keeping the order of fields with equal names. Two bindings have the
/// same arguments if the results are equal in types and values.
#[must_use]
pub fn canonical_arguments(arguments: &FieldTable) -> FieldTable {
    let mut sorted = arguments.clone();
    sorted.0.sort_by(|(a, _), (b, _)| a.cmp(b));
    sorted
}

impl<'a> BindingKey<'a> {
    /// Encodes the row's key, with the arguments in canonical order.
    #[must_use]
    pub fn encode(&self) -> RowKey {
        let mut arguments = Vec::new();
        if !self.arguments.is_empty() {
            canonical_arguments(&self.arguments).encode(&mut arguments);
        }
        let fields = BindingFields {
            destination_kind: self.destination_kind,
            destination: self.destination,
            source: self.source,
            routing_key: self.routing_key,
            arguments: &arguments,
        };
        fields.encode(self.vhost)
    }

    /// The row's value, which is the same for every binding.
    #[must_use]
    pub fn value() -> Bytes {
        const VALUE: &[u8] = &[VERSION];
        Bytes::from_static(VALUE)
    }

    /// # Errors
    /// If the bytes are not a valid key of this kind.
    pub fn decode(key: &'a [u8]) -> Result<Self, RowError> {
        let (vhost, fields) = BindingFields::decode(key)?;
        Ok(Self {
            vhost,
            destination_kind: fields.destination_kind,
            destination: fields.destination,
            source: fields.source,
            routing_key: fields.routing_key,
            arguments: fields.table()?,
        })
    }

    /// # Errors
    /// If the bytes are not a valid value of a binding row.
    pub fn check_value(value: &[u8]) -> Result<(), RowError> {
        Reader::value(value, VERSION)?.finish()
    }
}
