//! Clients' connections: the port, and a task for each socket.

mod busy_poll;
pub(crate) mod connection;
pub(crate) mod farewell;
pub(crate) mod listener;
pub(crate) mod proxy;
mod records;
mod scratch;
pub(crate) mod socket;
mod tls_stream;
