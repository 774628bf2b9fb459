//! Client networking: listeners, sockets and one task per connection.

mod acceptor;
pub mod busy_poll;
mod client_hello;
pub mod connection;
mod consumer_lag;
pub mod dial;
pub mod forwarded;
pub mod lingering_close;
pub mod listener;
mod origin;
pub mod pipe;
pub mod proxy;
mod read_window;
mod records;
mod rejection;
mod scratch;
pub mod socket;
mod tls_stream;
mod unread_input;
mod upgrade;
mod websocket;
