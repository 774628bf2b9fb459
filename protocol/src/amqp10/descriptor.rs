//! The numeric descriptors of the standard types, and their symbolic names.

pub const OPEN: u64 = 0x10;
pub const BEGIN: u64 = 0x11;
pub const ATTACH: u64 = 0x12;
pub const FLOW: u64 = 0x13;
pub const TRANSFER: u64 = 0x14;
pub const DISPOSITION: u64 = 0x15;
pub const DETACH: u64 = 0x16;
pub const END: u64 = 0x17;
pub const CLOSE: u64 = 0x18;
pub const ERROR: u64 = 0x1d;
pub const RECEIVED: u64 = 0x23;
pub const ACCEPTED: u64 = 0x24;
pub const REJECTED: u64 = 0x25;
pub const RELEASED: u64 = 0x26;
pub const MODIFIED: u64 = 0x27;
pub const SOURCE: u64 = 0x28;
pub const TARGET: u64 = 0x29;
pub const DELETE_ON_CLOSE: u64 = 0x2b;
pub const COORDINATOR: u64 = 0x30;
pub const TRANSACTIONAL_STATE: u64 = 0x34;
pub const SASL_MECHANISMS: u64 = 0x40;
pub const SASL_INIT: u64 = 0x41;
pub const SASL_CHALLENGE: u64 = 0x42;
pub const SASL_RESPONSE: u64 = 0x43;
pub const SASL_OUTCOME: u64 = 0x44;
pub const HEADER: u64 = 0x70;
pub const DELIVERY_ANNOTATIONS: u64 = 0x71;
pub const MESSAGE_ANNOTATIONS: u64 = 0x72;
pub const PROPERTIES: u64 = 0x73;
pub const APPLICATION_PROPERTIES: u64 = 0x74;
pub const DATA: u64 = 0x75;
pub const AMQP_SEQUENCE: u64 = 0x76;
pub const AMQP_VALUE: u64 = 0x77;
pub const FOOTER: u64 = 0x78;

/// Returns the number of a standard type. A peer may send either form of a descriptor.
pub fn by_name(name: &[u8]) -> Option<u64> {
    Some(match name {
        b"amqp:open:list" => OPEN,
        b"amqp:begin:list" => BEGIN,
        b"amqp:attach:list" => ATTACH,
        b"amqp:flow:list" => FLOW,
        b"amqp:transfer:list" => TRANSFER,
        b"amqp:disposition:list" => DISPOSITION,
        b"amqp:detach:list" => DETACH,
        b"amqp:end:list" => END,
        b"amqp:close:list" => CLOSE,
        b"amqp:error:list" => ERROR,
        b"amqp:received:list" => RECEIVED,
        b"amqp:accepted:list" => ACCEPTED,
        b"amqp:rejected:list" => REJECTED,
        b"amqp:released:list" => RELEASED,
        b"amqp:modified:list" => MODIFIED,
        b"amqp:source:list" => SOURCE,
        b"amqp:target:list" => TARGET,
        b"amqp:delete-on-close:list" => DELETE_ON_CLOSE,
        b"amqp:coordinator:list" => COORDINATOR,
        b"amqp:transactional-state:list" => TRANSACTIONAL_STATE,
        b"amqp:sasl-mechanisms:list" => SASL_MECHANISMS,
        b"amqp:sasl-init:list" => SASL_INIT,
        b"amqp:sasl-challenge:list" => SASL_CHALLENGE,
        b"amqp:sasl-response:list" => SASL_RESPONSE,
        b"amqp:sasl-outcome:list" => SASL_OUTCOME,
        b"amqp:header:list" => HEADER,
        b"amqp:delivery-annotations:map" => DELIVERY_ANNOTATIONS,
        b"amqp:message-annotations:map" => MESSAGE_ANNOTATIONS,
        b"amqp:properties:list" => PROPERTIES,
        b"amqp:application-properties:map" => APPLICATION_PROPERTIES,
        b"amqp:data:binary" => DATA,
        b"amqp:amqp-sequence:list" => AMQP_SEQUENCE,
        b"amqp:amqp-value:*" => AMQP_VALUE,
        b"amqp:footer:map" => FOOTER,
        _ => return None,
    })
}
