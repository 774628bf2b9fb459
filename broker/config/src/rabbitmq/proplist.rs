//! Reads the typed values of an Erlang property list, and finds the keys that nothing has read.
//!
//! Invariant: errors name keys and never quote values, which can contain passwords.

use std::str::FromStr;

use warren_protocol::{FieldTable, FieldValue, ShortString};

use crate::terms::Term;

/// The properties that have not been read yet. A bare atom has no value, and means `true`.
pub(super) struct Proplist<'a>(Vec<(&'a str, Option<&'a Term>)>);

impl<'a> Proplist<'a> {
    /// `None` if the term is not a list of pairs and atoms.
    pub(super) fn of(term: &'a Term) -> Option<Self> {
        let property = |item: &'a Term| match item {
            Term::Text(key) => Some((key.as_str(), None)),
            _ => item.pair().map(|(key, value)| (key, Some(value))),
        };
        let properties: Option<_> = term.list()?.iter().map(property).collect();
        properties.map(Self)
    }

    pub(super) fn empty() -> Self {
        Self(Vec::new())
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.0.iter().any(|it| it.0 == key)
    }

    /// As in Erlang, the first property with this key applies.
    fn remove(&mut self, key: &str) -> Option<Option<&'a Term>> {
        let found = self.0.iter().find(|it| it.0 == key).map(|it| it.1);
        self.0.retain(|it| it.0 != key);
        found
    }

    /// `expected` completes the sentence "KEY must be".
    pub(super) fn take<T>(
        &mut self,
        key: &str,
        expected: &str,
        convert: impl FnOnce(&'a Term) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let invalid = || format!("'{key}' must be {expected}");
        let found = self.remove(key);
        found
            .map(|it| it.and_then(convert).ok_or_else(invalid))
            .transpose()
    }

    pub(super) fn flag(&mut self, key: &str) -> Result<bool, String> {
        match self.remove(key) {
            None => Ok(false),
            Some(None) => Ok(true),
            Some(Some(value)) => {
                parsed(value).ok_or_else(|| format!("'{key}' must be true or false"))
            }
        }
    }

    pub(super) fn name(&mut self, key: &str) -> Result<Option<ShortString>, String> {
        self.take(key, "a binary of at most 255 bytes", short)
    }

    pub(super) fn list(&mut self, key: &str) -> Result<Option<Self>, String> {
        self.take(key, "a list of {Key, Value}", Self::of)
    }

    /// An AMQP table, which is empty if the key is missing.
    pub(super) fn table(&mut self, key: &str) -> Result<FieldTable, String> {
        let expected = "a list of {Name, Type, Value}, such as {<<\"x-expires\">>, long, 60000}";
        Ok(self.take(key, expected, table)?.unwrap_or_default())
    }

    pub(super) fn unread(&self) -> impl Iterator<Item = &'a str> {
        self.0.iter().map(|it| it.0)
    }
}

pub(super) fn parsed<T: FromStr>(term: &Term) -> Option<T> {
    term.text()?.parse().ok()
}

fn short(term: &Term) -> Option<ShortString> {
    term.text()?.try_into().ok()
}

/// A table in the form of RabbitMQ's Erlang client. The parser of terms has limited its depth.
pub(super) fn table(term: &Term) -> Option<FieldTable> {
    let field = |item: &Term| match item.tuple()? {
        [name, kind, value] => Some((short(name)?, typed(kind, value)?)),
        _ => None,
    };
    term.list()?.iter().map(field).collect()
}

fn typed(kind: &Term, value: &Term) -> Option<FieldValue> {
    Some(match kind.text()? {
        "longstr" => value.text()?.into(),
        "binary" => FieldValue::Binary(value.text()?.into()),
        "bool" => FieldValue::Bool(parsed(value)?),
        "byte" => FieldValue::Byte(parsed(value)?),
        "unsignedbyte" => FieldValue::UnsignedByte(parsed(value)?),
        "short" => FieldValue::Short(parsed(value)?),
        "unsignedshort" => FieldValue::UnsignedShort(parsed(value)?),
        "signedint" => FieldValue::SignedInt(parsed(value)?),
        "unsignedint" => FieldValue::UnsignedInt(parsed(value)?),
        "long" => FieldValue::Long(parsed(value)?),
        "float" => FieldValue::Float(parsed(value)?),
        "double" => FieldValue::Double(parsed(value)?),
        "timestamp" => FieldValue::Timestamp(parsed(value)?),
        "decimal" => match value.tuple()? {
            [scale, value] => FieldValue::Decimal {
                scale: parsed(scale)?,
                value: parsed(value)?,
            },
            _ => return None,
        },
        "table" => table(value)?.into(),
        "array" => {
            let element = |item: &Term| match item.tuple()? {
                [kind, value] => typed(kind, value),
                _ => None,
            };
            FieldValue::Array(value.list()?.iter().map(element).collect::<Option<_>>()?)
        }
        "void" => FieldValue::Void,
        _ => return None,
    })
}
