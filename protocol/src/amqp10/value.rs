//! Decodes the AMQP 1.0 type system.
//!
//! An encoded value is a constructor followed by data. The constructor is a type code, which
//! descriptors may precede. The upper four bits of the code give the width of the data.
//!
//! Invariant: a [`List`], [`Map`], [`Array`] or [`Described`] that leaves this module has been
//! checked completely.

use super::{DecodeError, descriptor};

/// The deepest nesting of compound and described values.
pub const DEPTH_MAX: u32 = 32;
/// The most array elements of zero width in one value. Ten bytes can announce billions of them.
/// The size of the input bounds the number of all other elements.
pub const EMPTY_ELEMENTS_MAX: u32 = 1024;
/// All elements of an array share its constructor, so a copy of the elements repeats it.
const ARRAY_CONSTRUCTOR_BYTES_MAX: usize = 260;

type Result<T> = std::result::Result<T, DecodeError>;

#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub enum Value<'a> {
    #[default]
    Null,
    Bool(bool),
    Ubyte(u8),
    Ushort(u16),
    Uint(u32),
    Ulong(u64),
    Byte(i8),
    Short(i16),
    Int(i32),
    Long(i64),
    Float(f32),
    Double(f64),
    /// 4, 8 or 16 bytes in the IEEE 754 decimal format.
    Decimal(&'a [u8]),
    Char(u32),
    /// Milliseconds since the Unix epoch.
    Timestamp(i64),
    Uuid([u8; 16]),
    Binary(&'a [u8]),
    /// Not checked to be UTF-8, because a broker forwards messages as they are.
    String(&'a [u8]),
    Symbol(&'a [u8]),
    List(List<'a>),
    Map(Map<'a>),
    Array(Array<'a>),
    Described(Described<'a>),
}

impl<'a> Value<'a> {
    /// Decodes and checks the first value of `input`. Returns it with the bytes that follow it.
    #[inline]
    pub fn parse(input: &'a [u8]) -> Result<(Self, &'a [u8])> {
        let (value, rest) = read(input)?;
        if value.is_compound() {
            value.check(0, &mut { EMPTY_ELEMENTS_MAX })?;
        }
        Ok((value, rest))
    }

    /// Whether the value contains other values.
    pub fn is_compound(&self) -> bool {
        matches!(
            self,
            Self::List(_) | Self::Map(_) | Self::Array(_) | Self::Described(_)
        )
    }

    /// The bytes of a string or symbol.
    pub fn as_text(&self) -> Option<&'a [u8]> {
        match *self {
            Self::String(text) | Self::Symbol(text) => Some(text),
            _ => None,
        }
    }

    /// A string or symbol that is valid UTF-8.
    pub fn as_str(&self) -> Option<&'a str> {
        str::from_utf8(self.as_text()?).ok()
    }

    /// An integer of any type, if it fits.
    pub fn as_i64(&self) -> Option<i64> {
        match *self {
            Self::Ubyte(n) => Some(n.into()),
            Self::Ushort(n) => Some(n.into()),
            Self::Uint(n) => Some(n.into()),
            Self::Ulong(n) => n.try_into().ok(),
            Self::Byte(n) => Some(n.into()),
            Self::Short(n) => Some(n.into()),
            Self::Int(n) => Some(n.into()),
            Self::Long(n) => Some(n),
            _ => None,
        }
    }

    /// Interprets the value as a descriptor. Returns `None` for a name that is not standard.
    pub(super) fn as_code(&self) -> Option<u64> {
        match *self {
            Self::Ulong(code) => Some(code),
            Self::Symbol(name) => descriptor::by_name(name),
            _ => None,
        }
    }

    fn check(&self, depth: u32, empty_left: &mut u32) -> Result<()> {
        if depth == DEPTH_MAX {
            return Err(DecodeError::TooDeep);
        }
        let mut items = match *self {
            Self::List(list) | Self::Map(Map(list)) => list.iter(),
            Self::Array(array) => array.checked_items(empty_left)?,
            Self::Described(described) => return described.inner()?.check(depth + 1, empty_left),
            _ => return Ok(()),
        };
        while items.left > 0 {
            let item = items.read()?;
            if item.is_compound() {
                item.check(depth + 1, empty_left)?;
            }
        }
        if !items.bytes.is_empty() {
            return Err(DecodeError::Malformed(
                "a list, map or array is larger than its elements",
            ));
        }
        Ok(())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct List<'a> {
    pub(super) count: u32,
    pub(super) bytes: &'a [u8],
}

impl<'a> List<'a> {
    pub fn len(&self) -> usize {
        self.count as usize
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn iter(&self) -> Items<'a> {
        Items {
            left: self.count,
            constructor: &[],
            bytes: self.bytes,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Map<'a>(pub(super) List<'a>);

impl<'a> Map<'a> {
    /// Decodes bytes that hold exactly one map, such as the output of [`super::Writer::map`].
    pub fn parse(input: &'a [u8]) -> Option<Self> {
        match Value::parse(input) {
            Ok((Value::Map(map), [])) => Some(map),
            _ => None,
        }
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.0.len() / 2
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (Value<'a>, Value<'a>)> + Clone + use<'a> {
        let mut items = self.0.iter();
        std::iter::from_fn(move || Some((items.next()?, items.next()?)))
    }

    /// Returns the value of the first entry whose key is this string or symbol.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Value<'a>> {
        let key = Some(key.as_ref());
        self.iter()
            .find(|(name, _)| name.as_text() == key)
            .map(|(_, value)| value)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Array<'a>(pub(super) List<'a>);

impl<'a> Array<'a> {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> Items<'a> {
        self.items().unwrap_or_default()
    }

    fn items(&self) -> Result<Items<'a>> {
        // Some encoders omit the constructor of an empty array.
        if self.0 == List::default() {
            return Ok(Items::default());
        }
        let (constructor, bytes) = split_constructor(self.0.bytes)?;
        Ok(Items {
            left: self.0.count,
            constructor,
            bytes,
        })
    }

    fn checked_items(&self, empty_left: &mut u32) -> Result<Items<'a>> {
        let items = self.items()?;
        if items.constructor.len() > ARRAY_CONSTRUCTOR_BYTES_MAX {
            return Err(DecodeError::Malformed(
                "the descriptor of an array's elements is too long",
            ));
        }
        if items.constructor.last().is_some_and(|code| code >> 4 == 4) {
            *empty_left = empty_left
                .checked_sub(items.left)
                .ok_or(DecodeError::TooManyElements)?;
        }
        Ok(items)
    }
}

/// The elements of a list or array.
#[derive(Debug, Clone, Default)]
pub struct Items<'a> {
    left: u32,
    /// Empty for a list, in which each element has its own constructor.
    constructor: &'a [u8],
    bytes: &'a [u8],
}

impl<'a> Items<'a> {
    fn read(&mut self) -> Result<Value<'a>> {
        self.left -= 1;
        let (value, rest) = match self.constructor {
            [] => read(self.bytes)?,
            constructor => read_with(constructor, self.bytes)?,
        };
        self.bytes = rest;
        Ok(value)
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = Value<'a>;

    fn next(&mut self) -> Option<Value<'a>> {
        if self.left == 0 {
            None
        } else {
            self.read().ok()
        }
    }
}

/// A value with a descriptor, which gives it a meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Described<'a> {
    /// The descriptor, followed by the constructor of the inner value.
    pub(super) constructor: &'a [u8],
    pub(super) data: &'a [u8],
}

impl<'a> Described<'a> {
    pub fn descriptor(&self) -> Value<'a> {
        read_descriptor(self.constructor).unwrap_or_default().0
    }

    /// The numeric descriptor. The names in [`descriptor`] are translated to their numbers.
    pub fn code(&self) -> Option<u64> {
        self.descriptor().as_code()
    }

    pub fn value(&self) -> Value<'a> {
        self.inner().unwrap_or_default()
    }

    fn inner(&self) -> Result<Value<'a>> {
        let (_, constructor) = read_descriptor(self.constructor)?;
        Ok(read_with(constructor, self.data)?.0)
    }
}

/// Decodes one value without checking the values inside it.
#[inline]
pub(super) fn read(input: &[u8]) -> Result<(Value<'_>, &[u8])> {
    match input {
        [] => Err(DecodeError::Truncated),
        [0, ..] => {
            let (constructor, data) = split_constructor(input)?;
            read_with(constructor, data)
        }
        [code, data @ ..] => read_data(*code, data),
    }
}

#[inline]
pub(super) fn read_descriptor(input: &[u8]) -> Result<(Value<'_>, &[u8])> {
    match input {
        [] => Err(DecodeError::Truncated),
        [0x53, code, rest @ ..] => Ok((Value::Ulong((*code).into()), rest)),
        [0 | 0x45 | 0xc0.., ..] => {
            Err(DecodeError::Malformed("a descriptor is not a simple value"))
        }
        [code, data @ ..] => read_data(*code, data),
    }
}

fn split_constructor(input: &[u8]) -> Result<(&[u8], &[u8])> {
    let mut rest = input;
    for _ in 0..DEPTH_MAX {
        match rest {
            [] => return Err(DecodeError::Truncated),
            [0, descriptor @ ..] => rest = read_descriptor(descriptor)?.1,
            [_, data @ ..] => return Ok(input.split_at(input.len() - data.len())),
        }
    }
    Err(DecodeError::TooDeep)
}

fn read_with<'a>(constructor: &'a [u8], input: &'a [u8]) -> Result<(Value<'a>, &'a [u8])> {
    let code = *constructor.last().ok_or(DecodeError::Truncated)?;
    let (value, rest) = read_data(code, input)?;
    if constructor.len() == 1 {
        return Ok((value, rest));
    }
    let described = Described {
        constructor: &constructor[1..],
        data: &input[..input.len() - rest.len()],
    };
    Ok((Value::Described(described), rest))
}

fn read_data(code: u8, mut input: &[u8]) -> Result<(Value<'_>, &[u8])> {
    let rest = &mut input;
    let value = match code {
        0x40 => Value::Null,
        0x41 | 0x42 => Value::Bool(code == 0x41),
        0x43 => Value::Uint(0),
        0x44 => Value::Ulong(0),
        0x45 => Value::List(List::default()),
        0x50 => Value::Ubyte(u8::from_be_bytes(fixed(rest)?)),
        0x51 => Value::Byte(i8::from_be_bytes(fixed(rest)?)),
        0x52 => Value::Uint(u8::from_be_bytes(fixed(rest)?).into()),
        0x53 => Value::Ulong(u8::from_be_bytes(fixed(rest)?).into()),
        0x54 => Value::Int(i8::from_be_bytes(fixed(rest)?).into()),
        0x55 => Value::Long(i8::from_be_bytes(fixed(rest)?).into()),
        0x56 => Value::Bool(u8::from_be_bytes(fixed(rest)?) != 0),
        0x60 => Value::Ushort(u16::from_be_bytes(fixed(rest)?)),
        0x61 => Value::Short(i16::from_be_bytes(fixed(rest)?)),
        0x70 => Value::Uint(u32::from_be_bytes(fixed(rest)?)),
        0x71 => Value::Int(i32::from_be_bytes(fixed(rest)?)),
        0x72 => Value::Float(f32::from_be_bytes(fixed(rest)?)),
        0x73 => Value::Char(u32::from_be_bytes(fixed(rest)?)),
        0x74 => Value::Decimal(take(rest, 4)?),
        0x80 => Value::Ulong(u64::from_be_bytes(fixed(rest)?)),
        0x81 => Value::Long(i64::from_be_bytes(fixed(rest)?)),
        0x82 => Value::Double(f64::from_be_bytes(fixed(rest)?)),
        0x83 => Value::Timestamp(i64::from_be_bytes(fixed(rest)?)),
        0x84 => Value::Decimal(take(rest, 8)?),
        0x94 => Value::Decimal(take(rest, 16)?),
        0x98 => Value::Uuid(fixed(rest)?),
        0xa0 | 0xb0 => Value::Binary(sized(code, rest)?),
        0xa1 | 0xb1 => Value::String(sized(code, rest)?),
        0xa3 | 0xb3 => Value::Symbol(sized(code, rest)?),
        0xc0 | 0xd0 => Value::List(counted(code, rest)?),
        0xc1 | 0xd1 => match counted(code, rest)? {
            list if list.count.is_multiple_of(2) => Value::Map(Map(list)),
            _ => return Err(DecodeError::Malformed("a map has a key without a value")),
        },
        0xe0 | 0xf0 => Value::Array(Array(counted(code, rest)?)),
        _ => return Err(DecodeError::UnknownType(code)),
    };
    Ok((value, input))
}

#[inline]
fn take<'a>(input: &mut &'a [u8], len: usize) -> Result<&'a [u8]> {
    input.split_off(..len).ok_or(DecodeError::Truncated)
}

#[inline]
fn fixed<const N: usize>(input: &mut &[u8]) -> Result<[u8; N]> {
    let (bytes, rest) = input.split_first_chunk().ok_or(DecodeError::Truncated)?;
    *input = rest;
    Ok(*bytes)
}

/// Reads a size or count, which has one or four bytes depending on the type code.
#[inline]
fn length(code: u8, input: &mut &[u8]) -> Result<u32> {
    if code & 0x10 == 0 {
        Ok(u8::from_be_bytes(fixed(input)?).into())
    } else {
        Ok(u32::from_be_bytes(fixed(input)?))
    }
}

#[inline]
fn sized<'a>(code: u8, input: &mut &'a [u8]) -> Result<&'a [u8]> {
    let len = length(code, input)?;
    take(input, len as usize)
}

#[inline]
fn counted<'a>(code: u8, input: &mut &'a [u8]) -> Result<List<'a>> {
    let mut bytes = sized(code, input)?;
    let count = length(code, &mut bytes)?;
    Ok(List { count, bytes })
}
