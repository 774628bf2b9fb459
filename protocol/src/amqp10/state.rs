//! Errors, and the states and outcomes of deliveries.

use std::fmt;

use super::field::composite;
use super::{Field, Fields, Map, Symbol, Value, Writer, descriptor};

composite! {
    Error("error", descriptor::ERROR) {
        condition: Symbol<'a>,
        description: Option<&'a str>,
        info: Option<Map<'a>>,
    }
}

impl<'a> Error<'a> {
    pub fn new(condition: &'a str, description: &'a str) -> Self {
        Self {
            condition: Symbol(condition),
            description: Some(description),
            info: None,
        }
    }
}

impl fmt::Display for Error<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.condition.0)?;
        self.description
            .map_or(Ok(()), |text| write!(f, ": {text}"))
    }
}

composite! {
    Rejected("rejected", descriptor::REJECTED) {
        error: Option<Error<'a>>,
    }
}

composite! {
    Modified("modified", descriptor::MODIFIED) {
        delivery_failed: bool,
        undeliverable_here: bool,
        message_annotations: Option<Map<'a>>,
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum DeliveryState<'a> {
    Accepted,
    Rejected(Rejected<'a>),
    Released,
    Modified(Modified<'a>),
    /// The descriptor of a state that is not an outcome, such as `received` or a transaction's.
    Other(u64),
}

impl<'a> Field<'a> for DeliveryState<'a> {
    fn from_value(value: Value<'a>) -> Option<Self> {
        let (code, fields) = Fields::of(value)?;
        Some(match code {
            descriptor::ACCEPTED => Self::Accepted,
            descriptor::REJECTED => Self::Rejected(Rejected::from_fields(fields).ok()?),
            descriptor::RELEASED => Self::Released,
            descriptor::MODIFIED => Self::Modified(Modified::from_fields(fields).ok()?),
            other => Self::Other(other),
        })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        let code = match self {
            Self::Accepted => descriptor::ACCEPTED,
            Self::Released => descriptor::RELEASED,
            Self::Other(code) => *code,
            Self::Rejected(rejected) => return rejected.write(writer),
            Self::Modified(modified) => return modified.write(writer),
        };
        writer.described(code).raw(&[0x45]);
    }

    #[inline]
    fn read_common(input: &'a [u8]) -> Option<(Self, &'a [u8])> {
        Some((Self::Accepted, input.strip_prefix(&[0, 0x53, 0x24, 0x45])?))
    }
}
