//! The reason codes of MQTT 5, and their counterparts in the CONNACK of earlier versions.

use std::fmt;

/// A reason code. Packets of MQTT 3.1 and 3.1.1 are converted from and to these codes.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Reason(pub u8);

macro_rules! reasons {
    ($($code:literal $constant:ident $name:literal)*) => {
        impl Reason {
            $(pub const $constant: Self = Self($code);)*

            /// The name in the specification, or `None` for an undefined code.
            #[must_use]
            pub fn name(self) -> Option<&'static str> {
                match self.0 {
                    $($code => Some($name),)*
                    _ => None,
                }
            }
        }
    };
}

reasons! {
    0x00 SUCCESS "success"
    0x01 GRANTED_QOS_1 "granted QoS 1"
    0x02 GRANTED_QOS_2 "granted QoS 2"
    0x04 DISCONNECT_WITH_WILL "disconnect with will message"
    0x10 NO_MATCHING_SUBSCRIBERS "no matching subscribers"
    0x11 NO_SUBSCRIPTION_EXISTED "no subscription existed"
    0x18 CONTINUE_AUTHENTICATION "continue authentication"
    0x19 REAUTHENTICATE "re-authenticate"
    0x80 UNSPECIFIED_ERROR "unspecified error"
    0x81 MALFORMED_PACKET "malformed packet"
    0x82 PROTOCOL_ERROR "protocol error"
    0x83 IMPLEMENTATION_ERROR "implementation specific error"
    0x84 UNSUPPORTED_VERSION "unsupported protocol version"
    0x85 CLIENT_ID_INVALID "client identifier not valid"
    0x86 BAD_CREDENTIALS "bad user name or password"
    0x87 NOT_AUTHORIZED "not authorized"
    0x88 SERVER_UNAVAILABLE "server unavailable"
    0x89 SERVER_BUSY "server busy"
    0x8a BANNED "banned"
    0x8b SERVER_SHUTTING_DOWN "server shutting down"
    0x8c BAD_AUTHENTICATION_METHOD "bad authentication method"
    0x8d KEEP_ALIVE_TIMEOUT "keep alive timeout"
    0x8e SESSION_TAKEN_OVER "session taken over"
    0x8f TOPIC_FILTER_INVALID "topic filter invalid"
    0x90 TOPIC_NAME_INVALID "topic name invalid"
    0x91 PACKET_ID_IN_USE "packet identifier in use"
    0x92 PACKET_ID_NOT_FOUND "packet identifier not found"
    0x93 RECEIVE_MAXIMUM_EXCEEDED "receive maximum exceeded"
    0x94 TOPIC_ALIAS_INVALID "topic alias invalid"
    0x95 PACKET_TOO_LARGE "packet too large"
    0x96 MESSAGE_RATE_TOO_HIGH "message rate too high"
    0x97 QUOTA_EXCEEDED "quota exceeded"
    0x98 ADMINISTRATIVE_ACTION "administrative action"
    0x99 PAYLOAD_FORMAT_INVALID "payload format invalid"
    0x9a RETAIN_NOT_SUPPORTED "retain not supported"
    0x9b QOS_NOT_SUPPORTED "QoS not supported"
    0x9c USE_ANOTHER_SERVER "use another server"
    0x9d SERVER_MOVED "server moved"
    0x9e SHARED_SUBSCRIPTIONS_NOT_SUPPORTED "shared subscriptions not supported"
    0x9f CONNECTION_RATE_EXCEEDED "connection rate exceeded"
    0xa0 MAXIMUM_CONNECT_TIME "maximum connect time"
    0xa1 SUBSCRIPTION_IDS_NOT_SUPPORTED "subscription identifiers not supported"
    0xa2 WILDCARDS_NOT_SUPPORTED "wildcard subscriptions not supported"
}

/// The meanings of the return codes 0 to 5 in the CONNACK of MQTT 3.1 and 3.1.1.
const RETURN_CODES: [Reason; 6] = [
    Reason::SUCCESS,
    Reason::UNSUPPORTED_VERSION,
    Reason::CLIENT_ID_INVALID,
    Reason::SERVER_UNAVAILABLE,
    Reason::BAD_CREDENTIALS,
    Reason::NOT_AUTHORIZED,
];

impl Reason {
    #[inline]
    #[must_use]
    pub fn is_error(self) -> bool {
        self.0 >= 0x80
    }

    /// The closest CONNACK return code of MQTT 3.1.1. Without one, a server closes the connection
    /// and sends no CONNACK.
    #[must_use]
    pub fn return_code(self) -> Option<u8> {
        let closest = match self {
            Self::BANNED | Self::QUOTA_EXCEEDED => Self::NOT_AUTHORIZED,
            Self::SERVER_BUSY | Self::IMPLEMENTATION_ERROR => Self::SERVER_UNAVAILABLE,
            other => other,
        };
        let code = RETURN_CODES.iter().position(|it| *it == closest)?;
        Some(code as u8)
    }

    pub(super) fn from_return_code(code: u8) -> Option<Self> {
        RETURN_CODES.get(usize::from(code)).copied()
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} ({:#04x})",
            self.name().unwrap_or("unknown reason"),
            self.0
        )
    }
}

impl fmt::Debug for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
