//! Maps composite types, which are described lists of typed fields, to Rust structs.

use super::value::{read, read_descriptor};
use super::{DecodeError, Items, List, Map, Value, Writer};

/// A Rust type that can be a field of a composite type.
pub trait Field<'a>: Sized {
    /// Returns `None` if the value has another type. An absent field is passed as null.
    fn from_value(value: Value<'a>) -> Option<Self>;

    fn write(&self, writer: &mut Writer<'_>);

    /// Decodes the most common encodings without building a [`Value`]. If it returns `None`, the
    /// caller takes the general path.
    #[inline]
    fn read_common(_input: &'a [u8]) -> Option<(Self, &'a [u8])> {
        None
    }
}

/// Reads the fields of a composite type in order, and checks each field as it is read.
#[derive(Debug, Clone)]
pub struct Fields<'a>(List<'a>);

impl<'a> Fields<'a> {
    pub fn new(list: List<'a>) -> Self {
        Self(list)
    }

    /// Returns the descriptor and fields of the described list at the start of `input`, and the
    /// bytes that follow it.
    #[inline]
    pub fn parse(input: &'a [u8]) -> Result<(u64, Self, &'a [u8]), DecodeError> {
        if let [0, described @ ..] = input
            && let (descriptor, rest) = read_descriptor(described)?
            && let Some(code) = descriptor.as_code()
            && let (Value::List(list), rest) = read(rest)?
        {
            return Ok((code, Self(list), rest));
        }
        Err(DecodeError::Malformed(
            "expected a list with a standard descriptor",
        ))
    }

    /// Returns the descriptor and fields of a described list.
    pub fn of(value: Value<'a>) -> Option<(u64, Self)> {
        match value {
            Value::Described(described) => match described.value() {
                Value::List(list) => Some((described.code()?, Self(list))),
                _ => None,
            },
            _ => None,
        }
    }

    /// Reads the next field. `name` appears in the error.
    #[inline]
    pub fn read<T: Field<'a>>(&mut self, name: &'static str) -> Result<T, DecodeError> {
        if self.0.count == 0 {
            return T::from_value(Value::Null).ok_or(DecodeError::Field(name));
        }
        self.0.count -= 1;
        if let Some((field, rest)) = T::read_common(self.0.bytes) {
            self.0.bytes = rest;
            return Ok(field);
        }
        T::from_value(self.read_value()?).ok_or(DecodeError::Field(name))
    }

    fn read_value(&mut self) -> Result<Value<'a>, DecodeError> {
        let (value, rest) = Value::parse(self.0.bytes)?;
        self.0.bytes = rest;
        Ok(value)
    }
}

/// Defines a struct for a composite type. The fields must be in the order of the specification.
macro_rules! composite {
    (
        $(#[$meta:meta])*
        $name:ident($label:literal, $code:expr) {
            $($(#[$field_meta:meta])* $field:ident: $type:ty,)*
        }
    ) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Default)]
        pub struct $name<'a> {
            $($(#[$field_meta])* pub $field: $type,)*
        }

        impl<'a> $name<'a> {
            #[inline]
            pub fn from_fields(
                mut fields: $crate::amqp10::Fields<'a>,
            ) -> Result<Self, $crate::amqp10::DecodeError> {
                Ok(Self {
                    $($field: fields.read(concat!($label, ".", stringify!($field)))?,)*
                })
            }
        }

        impl<'a> $crate::amqp10::Field<'a> for $name<'a> {
            fn from_value(value: $crate::amqp10::Value<'a>) -> Option<Self> {
                let (code, fields) = $crate::amqp10::Fields::of(value)?;
                Self::from_fields(fields).ok().filter(|_| code == $code)
            }

            fn write(&self, writer: &mut $crate::amqp10::Writer<'_>) {
                writer.composite($code, |fields| {
                    $($crate::amqp10::Field::write(&self.$field, fields);)*
                });
            }
        }
    };
}
pub(super) use composite;

/// Implements [`Field`] for a type that corresponds to one variant of [`Value`].
macro_rules! simple_field {
    ($type:ty, $variant:ident $(, $common:pat => $result:expr)*) => {
        impl<'a> Field<'a> for $type {
            #[inline]
            fn from_value(value: Value<'a>) -> Option<Self> {
                match value {
                    Value::$variant(inner) => Some(inner),
                    _ => None,
                }
            }

            #[inline]
            fn write(&self, writer: &mut Writer<'_>) {
                writer.value(Value::$variant(*self));
            }

            #[inline]
            fn read_common(input: &'a [u8]) -> Option<(Self, &'a [u8])> {
                match input {
                    $($common => $result,)*
                    _ => None,
                }
            }
        }
    };
}

simple_field!(u8, Ubyte, [0x50, n, rest @ ..] => Some((*n, rest)));
simple_field!(u16, Ushort);
simple_field!(u32, Uint,
    [0x43, rest @ ..] => Some((0, rest)),
    [0x52, n, rest @ ..] => Some(((*n).into(), rest)),
    [0x70, a, b, c, d, rest @ ..] => Some((Self::from_be_bytes([*a, *b, *c, *d]), rest))
);
simple_field!(u64, Ulong);
simple_field!(&'a [u8], Binary, [0xa0, len, rest @ ..] => rest.split_at_checked((*len).into()));
simple_field!(Map<'a>, Map);

/// A flag that is false unless it is present.
impl<'a> Field<'a> for bool {
    #[inline]
    fn from_value(value: Value<'a>) -> Option<Self> {
        match value {
            Value::Null => Some(false),
            Value::Bool(flag) => Some(flag),
            _ => None,
        }
    }

    #[inline]
    fn write(&self, writer: &mut Writer<'_>) {
        if *self {
            writer.bool(true);
        } else {
            writer.null();
        }
    }

    #[inline]
    fn read_common(input: &'a [u8]) -> Option<(Self, &'a [u8])> {
        match input {
            [code @ 0x40..=0x42, rest @ ..] => Some((*code == 0x41, rest)),
            _ => None,
        }
    }
}

impl<'a> Field<'a> for &'a str {
    fn from_value(value: Value<'a>) -> Option<Self> {
        value.as_str()
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.string(self);
    }
}

impl<'a> Field<'a> for Value<'a> {
    #[inline]
    fn from_value(value: Self) -> Option<Self> {
        Some(value)
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.value(*self);
    }
}

impl<'a, T: Field<'a>> Field<'a> for Option<T> {
    #[inline]
    fn from_value(value: Value<'a>) -> Option<Self> {
        match value {
            Value::Null => Some(None),
            value => T::from_value(value).map(Some),
        }
    }

    #[inline]
    fn write(&self, writer: &mut Writer<'_>) {
        match self {
            Some(field) => field.write(writer),
            None => _ = writer.null(),
        }
    }

    #[inline]
    fn read_common(input: &'a [u8]) -> Option<(Self, &'a [u8])> {
        match input {
            [0x40, rest @ ..] => Some((None, rest)),
            _ => T::read_common(input).map(|(field, rest)| (Some(field), rest)),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Symbol<'a>(pub &'a str);

impl<'a> Field<'a> for Symbol<'a> {
    fn from_value(value: Value<'a>) -> Option<Self> {
        value.as_str().map(Self)
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.symbol(self.0);
    }
}

/// A field with any number of symbols. On the wire it is null, one symbol or an array.
#[derive(Debug, Clone, Copy, Default)]
pub struct Symbols<'a> {
    own: &'a [&'a str],
    decoded: Value<'a>,
}

impl<'a> Symbols<'a> {
    pub const fn of(symbols: &'a [&'a str]) -> Self {
        Self {
            own: symbols,
            decoded: Value::Null,
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let items = match self.decoded {
            Value::Array(array) => array.iter(),
            Value::List(list) => list.iter(),
            _ => Items::default(),
        };
        let decoded = items.chain([self.decoded]).filter_map(|item| item.as_str());
        self.own.iter().copied().chain(decoded)
    }

    pub fn contains(&self, symbol: &str) -> bool {
        self.iter().any(|item| item == symbol)
    }
}

impl PartialEq for Symbols<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<'a> Field<'a> for Symbols<'a> {
    fn from_value(decoded: Value<'a>) -> Option<Self> {
        let is_valid = decoded.as_text().is_some()
            || matches!(decoded, Value::Null | Value::Array(_) | Value::List(_));
        is_valid.then_some(Self { own: &[], decoded })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        match self.iter().next() {
            Some(_) => writer.symbol_array(self.iter()),
            None => writer.null(),
        };
    }
}
