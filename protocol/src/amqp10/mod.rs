//! Encodes and decodes AMQP 1.0, for both servers and clients.
//!
//! Decoding allocates nothing. Values borrow from the input, and lists, maps and arrays are read
//! through iterators. [`Value::parse`] checks a whole value once, so that those iterators cannot
//! fail. Its cost is linear in the size of the input.

pub mod address;
pub mod client;
pub mod condition;
pub mod descriptor;
mod error;
mod field;
pub mod frame;
mod performative;
pub mod sasl;
mod sections;
mod state;
mod terminus;
#[cfg(test)]
mod tests;
mod value;
mod writer;

pub use error::DecodeError;
pub use field::{Field, Fields, Symbol, Symbols};
pub use performative::{
    Attach, Begin, Close, Detach, Disposition, End, Flow, Open, Performative, Role, Transfer,
    settle_mode,
};
pub use sections::{Header, MessageProperties, Sections};
pub use state::{DeliveryState, Error, Modified, Rejected};
pub use terminus::{Source, Target, TargetKind};
pub use value::{Array, DEPTH_MAX, Described, EMPTY_ELEMENTS_MAX, Items, List, Map, Value};
pub use writer::Writer;

/// Returns how far the serial number `to` is ahead of `from`, or 0 if it is behind. Delivery
/// counts, delivery ids and transfer ids wrap around (RFC 1982).
pub fn serial_distance(from: u32, to: u32) -> u32 {
    let distance = to.wrapping_sub(from);
    if distance < 1 << 31 { distance } else { 0 }
}
