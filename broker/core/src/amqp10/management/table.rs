//! Converts between maps and field tables, for the arguments of declarations and for the
//! properties of connections. Unlike in a message's headers, binary values stay binary, and a type
//! without a counterpart is not converted to text.

use warren_protocol::amqp10::{Items, Map, Value, Writer};
use warren_protocol::{FieldTable, FieldValue, ShortString};

/// The deepest nesting of a converted value.
const DEPTH_MAX: u32 = 8;

/// Returns `None` if a field table cannot hold one of the entries.
pub(super) fn read(map: Map<'_>) -> Option<FieldTable> {
    table(map, 0)
}

/// Omits the entries that a field table cannot hold.
pub(in crate::amqp10) fn read_convertible(map: Map<'_>) -> FieldTable {
    FieldTable(map.iter().filter_map(|it| entry(it, 0)).collect())
}

fn table(map: Map<'_>, depth: u32) -> Option<FieldTable> {
    map.iter()
        .map(|it| entry(it, depth))
        .collect::<Option<_>>()
        .map(FieldTable)
}

fn entry((key, value): (Value<'_>, Value<'_>), depth: u32) -> Option<(ShortString, FieldValue)> {
    Some((
        ShortString::try_from(key.as_text()?).ok()?,
        field(value, depth)?,
    ))
}

fn field(value: Value<'_>, depth: u32) -> Option<FieldValue> {
    let array = |items: Items<'_>| items.map(|it| field(it, depth + 1)).collect::<Option<_>>();
    Some(match value {
        _ if depth == DEPTH_MAX => return None,
        Value::Null => FieldValue::Void,
        Value::Bool(flag) => FieldValue::Bool(flag),
        Value::Int(n) => FieldValue::SignedInt(n),
        Value::Float(n) => FieldValue::Float(n),
        Value::Double(n) => FieldValue::Double(n),
        Value::Timestamp(millis) => FieldValue::Timestamp((millis / 1000).try_into().ok()?),
        Value::Binary(bytes) => FieldValue::Binary(bytes.to_vec()),
        Value::String(text) | Value::Symbol(text) => FieldValue::LongStr(text.to_vec()),
        Value::List(list) => FieldValue::Array(array(list.iter())?),
        Value::Array(items) => FieldValue::Array(array(items.iter())?),
        Value::Map(map) => FieldValue::Table(table(map, depth + 1)?),
        other => FieldValue::Long(other.as_i64()?),
    })
}

pub(super) fn write(table: &FieldTable, writer: &mut Writer<'_>) {
    writer.map(|map| {
        for (key, value) in table.iter() {
            write_field(value, map.string(key.as_bytes()));
        }
    });
}

fn write_field(value: &FieldValue, writer: &mut Writer<'_>) {
    match value {
        FieldValue::Bool(flag) => writer.bool(*flag),
        FieldValue::SignedInt(n) => writer.int(*n),
        FieldValue::Float(n) => writer.value(Value::Float(*n)),
        FieldValue::Double(n) => writer.value(Value::Double(*n)),
        FieldValue::Timestamp(secs) => writer.timestamp(secs.cast_signed().saturating_mul(1000)),
        FieldValue::Binary(bytes) => writer.binary(bytes),
        FieldValue::LongStr(text) => writer.string(text),
        FieldValue::Array(items) => {
            writer.list(|list| items.iter().for_each(|it| write_field(it, list)))
        }
        FieldValue::Table(table) => {
            write(table, writer);
            writer
        }
        other => writer.value(other.as_i64().map_or(Value::Null, Value::Long)),
    };
}
