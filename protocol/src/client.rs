//! The parts that Warren's own AMQP clients share: the syntax of URIs, and the login.
//!
//! Each client applies its own defaults and validation to the parts of a URI.

use bytes::BytesMut;

use crate::methods::ConnectionStartOk;
use crate::{FieldTable, LongStr, ShortStr, Table};

const CAPABILITIES: [&str; 5] = [
    "authentication_failure_close",
    "basic.nack",
    "connection.blocked",
    "consumer_cancel_notify",
    "publisher_confirms",
];

/// The parts of `SCHEME://USER:PASSWORD@ENDPOINT/VHOST?QUERY`, still percent-encoded
/// (<https://www.rabbitmq.com/docs/uri-spec>). It is not `Debug`, because it has the password.
pub struct UriParts<'a> {
    pub scheme: &'a str,
    /// `None` without an `@`.
    pub user: Option<&'a str>,
    pub password: Option<&'a str>,
    /// The host and the optional port.
    pub endpoint: &'a str,
    /// `None` without a `/`.
    pub vhost: Option<&'a str>,
    pub query: &'a str,
}

impl<'a> UriParts<'a> {
    /// A text without `://` has only empty parts.
    #[must_use]
    pub fn split(text: &'a str) -> Self {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, vhost) = split_suffix(rest, '/');
        let (user, password, endpoint) = match authority.rsplit_once('@') {
            Some((login, endpoint)) => {
                let (user, password) = split_suffix(login, ':');
                (Some(user), password, endpoint)
            }
            None => (None, None, authority),
        };
        Self {
            scheme,
            user,
            password,
            endpoint,
            vhost,
            query,
        }
    }
}

fn split_suffix(text: &str, separator: char) -> (&str, Option<&str>) {
    match text.split_once(separator) {
        Some((first, suffix)) => (first, Some(suffix)),
        None => (text, None),
    }
}

/// Decodes a part of a URI, such as `%2F`.
///
/// # Errors
/// If an escape is incomplete, or the result is not UTF-8. The error does not quote the text.
pub fn percent_decode(text: &str) -> Result<String, String> {
    let decoded = crate::percent::decode(text.as_bytes())
        .ok_or("`%` in a URI needs two hexadecimal digits")?
        .into_owned();
    String::from_utf8(decoded).map_err(|_| "the decoded URI is not valid UTF-8".to_owned())
}

/// A SASL mechanism with its credentials.
#[derive(Clone, Copy)]
pub enum Login<'a> {
    Plain {
        user: &'a str,
        password: &'a str,
    },
    /// The broker takes the user from the client certificate.
    External,
}

impl Login<'_> {
    /// Appends a `connection.start-ok` frame. It adds the client's capabilities to `properties`.
    pub fn encode_start_ok(self, properties: FieldTable, out: &mut BytesMut) {
        let capabilities = CAPABILITIES
            .iter()
            .fold(FieldTable::new(), |all, it| all.with(it, true));
        let properties = properties.with("capabilities", capabilities).to_bytes();
        let (mechanism, response) = match self {
            Self::Plain { user, password } => ("PLAIN", format!("\0{user}\0{password}")),
            Self::External => ("EXTERNAL", String::new()),
        };
        let start_ok = ConnectionStartOk {
            client_properties: Table::from_raw(&properties),
            mechanism: ShortStr::from_static(mechanism),
            response: LongStr(response.as_bytes()),
            locale: ShortStr::from_static("en_US"),
        };
        start_ok.encode_frame(0, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_distinguishes_missing_parts_from_empty_ones() {
        let optional = |text: &'static str| {
            let parts = UriParts::split(text);
            (parts.user, parts.password, parts.vhost)
        };
        assert_eq!(optional("amqp://host"), (None, None, None));
        assert_eq!(optional("amqp://@host"), (Some(""), None, None));
        assert_eq!(optional("amqp://:@host/"), (Some(""), Some(""), Some("")));
        let text = "amqps://a:b:c@d@[::1]:99/v?x=/y";
        assert_eq!(optional(text), (Some("a"), Some("b:c@d"), Some("v")));
        let parts = UriParts::split(text);
        let found = [parts.scheme, parts.endpoint, parts.query];
        assert_eq!(found, ["amqps", "[::1]:99", "x=/y"]);
    }

    #[test]
    fn percent_decode_refuses_incomplete_escapes_and_invalid_utf8() {
        assert_eq!(percent_decode("a%2Fb%c3%a9").as_deref(), Ok("a/bé"));
        for text in ["%", "%4", "%zz", "%ff"] {
            assert!(percent_decode(text).is_err(), "{text}");
        }
    }
}
