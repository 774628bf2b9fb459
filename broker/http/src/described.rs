//! Response types whose OpenAPI schema is derived from their fields, so that the two always agree.

use serde_json::{Map, Value};

use crate::route::Schema;

pub(crate) trait Described {
    const SCHEMA: Schema;

    /// Whether a field with this value is omitted.
    fn is_absent(&self) -> bool {
        false
    }
}

macro_rules! scalars {
    ($($type:ty => $schema:ident),*) => {
        $(impl Described for $type {
            const SCHEMA: Schema = Schema::$schema;
        })*
    };
}

scalars!(bool => Boolean, u32 => Integer, u64 => Integer, usize => Integer);
scalars!(String => Text, &str => Text, Value => Any, Map<String, Value> => Map);

impl<T: Described> Described for Vec<T> {
    const SCHEMA: Schema = Schema::List(&T::SCHEMA);
}

impl<T: Described> Described for Option<T> {
    const SCHEMA: Schema = Schema::Optional(&T::SCHEMA);

    fn is_absent(&self) -> bool {
        self.is_none()
    }
}

/// An optional field that is `null` instead of being omitted.
#[derive(serde::Serialize)]
#[serde(transparent)]
pub(crate) struct Nullable<T>(Option<T>);

impl<T: Described> Described for Nullable<T> {
    const SCHEMA: Schema = Schema::Optional(&T::SCHEMA);
}

impl<T, U: Into<T>> From<Option<U>> for Nullable<T> {
    fn from(value: Option<U>) -> Self {
        Self(value.map(Into::into))
    }
}

/// The JSON name of a field, which differs if the field's name is a keyword.
pub(crate) const fn field_name(identifier: &'static str) -> &'static str {
    match identifier.as_bytes() {
        [b'r', b'#', ..] => identifier.split_at(2).1,
        _ => identifier,
    }
}

/// Defines serializable structs with their schemas. `= ["a", "b"]` lists the values of a string.
macro_rules! described {
    (@schema $type:ty) => { <$type as Described>::SCHEMA };
    (@schema $type:ty, $values:expr) => { $crate::route::Schema::Choice(&$values) };
    ($($vis:vis struct $name:ident { $($field:ident: $type:ty $(= $values:expr)?,)* })*) => {$(
        #[derive(serde::Serialize)]
        $vis struct $name {
            $(#[serde(skip_serializing_if = "Described::is_absent")] $field: $type,)*
        }

        impl Described for $name {
            const SCHEMA: $crate::route::Schema = $crate::route::Schema::Object(
                stringify!($name),
                &[$((
                    $crate::described::field_name(stringify!($field)),
                    described!(@schema $type $(, $values)?),
                ),)*],
            );
        }
    )*};
}

pub(crate) use described;
