//! The source and target of a link.

use super::field::composite;
use super::{DeliveryState, Field, Fields, Map, Symbol, Symbols, Value, Writer, descriptor};

composite! {
    Source("source", descriptor::SOURCE) {
        address: Option<&'a str>,
        durable: Option<u32>,
        expiry_policy: Option<Symbol<'a>>,
        timeout: Option<u32>,
        dynamic: bool,
        dynamic_node_properties: Option<Map<'a>>,
        distribution_mode: Option<Symbol<'a>>,
        filter: Option<Map<'a>>,
        default_outcome: Option<DeliveryState<'a>>,
        outcomes: Symbols<'a>,
        capabilities: Symbols<'a>,
    }
}

composite! {
    Target("target", descriptor::TARGET) {
        address: Option<&'a str>,
        durable: Option<u32>,
        expiry_policy: Option<Symbol<'a>>,
        timeout: Option<u32>,
        dynamic: bool,
        dynamic_node_properties: Option<Map<'a>>,
        capabilities: Symbols<'a>,
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum TargetKind<'a> {
    Node(Target<'a>),
    /// The target of a link that controls transactions.
    Coordinator,
}

impl<'a> Field<'a> for TargetKind<'a> {
    fn from_value(value: Value<'a>) -> Option<Self> {
        match Fields::of(value)? {
            (descriptor::COORDINATOR, _) => Some(Self::Coordinator),
            _ => Target::from_value(value).map(Self::Node),
        }
    }

    fn write(&self, writer: &mut Writer<'_>) {
        match self {
            Self::Node(target) => target.write(writer),
            Self::Coordinator => _ = writer.composite(descriptor::COORDINATOR, |_| {}),
        }
    }
}
