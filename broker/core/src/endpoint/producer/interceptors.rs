//! RabbitMQ's incoming message interceptors, which add the arrival time and the node's name.
//!
//! Invariant: all other properties and headers keep their bytes and their order.

use warren_protocol::{FieldTable, FieldValue, Properties, Property, Table};

use crate::endpoint::Endpoint;

/// An interceptor is enabled if it is `Some`. The value says whether it overwrites the publisher's.
#[derive(Clone, Debug)]
pub struct Interceptors {
    /// Sets the `timestamp` property and the `timestamp_in_ms` header.
    pub timestamp: Option<bool>,
    /// Sets the `x-routed-by` header to `node_name`.
    pub routing_node: Option<bool>,
    pub node_name: String,
}

impl Endpoint {
    /// The properties of a published message after the interceptors, if any apply.
    #[inline(never)]
    pub(crate) fn intercept(&self, properties: Properties<'_>) -> Option<Vec<u8>> {
        let interceptors = self.options.interceptors.as_ref()?;
        // A message that an operator moves to another queue keeps its original arrival time.
        if self.principal.exemptions.is_move {
            return None;
        }
        let mut editor = properties.edit();
        let mut headers = properties
            .headers()
            .unwrap_or(Table::EMPTY)
            .as_bytes()
            .to_vec();
        if let Some(overwrite) = interceptors.timestamp {
            let millis = (self.options.clock)();
            if overwrite || !properties.has(Property::Timestamp) {
                editor = editor.timestamp(millis / 1000);
            }
            set(
                &mut headers,
                "timestamp_in_ms",
                millis.cast_signed().into(),
                overwrite,
            )?;
        }
        if let Some(overwrite) = interceptors.routing_node {
            let name = interceptors.node_name.as_str();
            set(&mut headers, "x-routed-by", name.into(), overwrite)?;
        }
        Some(editor.headers(Table::from_raw(&headers)).finish())
    }
}

/// Sets one of the encoded headers. Returns `None` if they are malformed.
fn set(
    headers: &mut Vec<u8>,
    name: &'static str,
    value: FieldValue,
    overwrite: bool,
) -> Option<()> {
    let table = Table::from_raw(headers);
    if table.get(name.as_bytes()).ok()?.is_some() {
        if !overwrite {
            return Some(());
        }
        let mut others = Vec::new();
        table.copy_without(name.as_bytes(), &mut others).ok()?;
        *headers = others;
    }
    headers.extend_from_slice(&FieldTable::new().with(name, value).to_bytes());
    Some(())
}
