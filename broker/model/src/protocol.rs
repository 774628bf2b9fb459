//! The messaging protocols that clients can speak.

/// The maximum size of a packet before the login, in protocols that do not define one.
pub const LOGIN_BYTES_MAX: usize = 64 * 1024;

/// A messaging protocol, in any of its versions and over any transport.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Protocol {
    #[default]
    Amqp091,
    Amqp10,
    Mqtt,
    Stomp,
    Stream,
}

impl Protocol {
    /// The name without a version.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Amqp091 | Self::Amqp10 => "AMQP",
            Self::Mqtt => "MQTT",
            Self::Stomp => "STOMP",
            Self::Stream => "Stream",
        }
    }
}
