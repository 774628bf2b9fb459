//! Client networking: listeners, sockets and one task per AMQP connection.

mod busy_poll;
pub mod connection;
mod consumer_lag;
pub mod dial;
pub mod lingering_close;
pub mod listener;
pub mod pipe;
pub mod proxy;
mod read_window;
mod records;
mod scratch;
pub mod socket;
mod tls_stream;
