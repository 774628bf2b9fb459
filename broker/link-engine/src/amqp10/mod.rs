//! The AMQP 1.0 ends of a shovel (decision 0135). They attach to an address, and declare nothing.

mod connection;
mod destination;
mod source;
#[cfg(test)]
mod tests;

pub(crate) use self::connection::Connection;
pub(crate) use self::destination::Destination;
pub(crate) use self::source::Source;
