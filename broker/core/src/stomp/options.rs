//! The settings of STOMP connections, which correspond to RabbitMQ's `stomp.*` keys.

use crate::auth::Login;

/// The options that all STOMP sessions of a node share.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StompOptions {
    /// The credentials of a client without a `login` header. Without them, it is anonymous.
    pub default_login: Option<Login>,
    /// The vhost of a client without a `host` header.
    pub default_vhost: String,
    /// The exchange of `/topic/` destinations.
    pub topic_exchange: String,
    /// Whether a client without a `login` header is identified by its certificate.
    pub certificate_login: bool,
    /// Whether a client may omit `CONNECT`.
    pub implicit_connect: bool,
    /// Whether a `NACK` without a `requeue` header requeues its message.
    pub nack_requeues: bool,
    /// Whether `CONNECTED` omits the `server` header.
    pub hide_server_info: bool,
    /// The maximum size of a frame. The maximum message size also applies to its body.
    pub frame_bytes_max: usize,
}

impl Default for StompOptions {
    fn default() -> Self {
        Self {
            default_login: None,
            default_vhost: "/".to_owned(),
            topic_exchange: "amq.topic".to_owned(),
            certificate_login: false,
            implicit_connect: false,
            nack_requeues: true,
            hide_server_info: false,
            frame_bytes_max: usize::MAX,
        }
    }
}
