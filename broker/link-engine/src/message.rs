//! A message on its way through a link.

use warren_protocol::ShortString;

/// Properties and body are in wire form, so a message is forwarded byte for byte.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Message {
    pub exchange: ShortString,
    pub routing_key: ShortString,
    pub properties: Vec<u8>,
    /// The native part of an AMQP 1.0 message, if the source has delivered it.
    pub native: Vec<u8>,
    pub body: Vec<u8>,
}

#[derive(PartialEq, Eq, Debug)]
pub struct Delivery {
    pub tag: u64,
    pub redelivered: bool,
    pub message: Message,
}
