//! Parses AMQP URIs (<https://www.rabbitmq.com/docs/uri-spec>) and RabbitMQ's query options.
//!
//! Invariant: errors never quote the URI, because a malformed one can have its password anywhere.

use std::fmt;
use std::ops::RangeInclusive;

use warren_protocol::client::{UriParts, percent_decode};
use warren_protocol::percent;

use super::remarks::Remarks;
use super::{ServerName, TlsFiles};

const HEARTBEAT_SECONDS: u16 = 10;
const CONNECT_MILLIS: u32 = 10_000;
/// Options of RabbitMQ's client that change nothing here.
const IGNORED_OPTIONS: [&str; 6] = [
    "channel_max",
    "customize_hostname_check",
    "depth",
    "fail_if_no_peer_cert",
    "frame_max",
    "versions",
];
/// The options whose value may contain an unescaped `@`.
const TEXT_OPTIONS: [&str; 4] = ["cacertfile", "certfile", "keyfile", "password"];
/// The longest option name that a note quotes.
const OPTION_NAME_BYTES_MAX: usize = 64;

/// One end of a link. `Display` and `Debug` omit the credentials and the options.
#[derive(Clone, PartialEq, Eq)]
pub struct Uri {
    /// The remote broker, or `None` for this cluster.
    pub address: Option<Address>,
    pub user: Option<String>,
    pub password: Option<String>,
    /// The vhost, or `None` for the default: `/` in a shovel, and the upstream's own vhost in
    /// federation.
    pub vhost: Option<String>,
    /// Log in with the client certificate instead of a password.
    pub is_external: bool,
    /// The heartbeat interval in seconds. 0 disables heartbeats.
    pub heartbeat: u16,
    pub connect_millis: u32,
    /// `None` if this end speaks AMQP 0-9-1.
    pub amqp10: Option<Box<Amqp10Options>>,
}

/// The options of RabbitMQ's AMQP 1.0 client.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Amqp10Options {
    /// The host name for the `open` frame. The form `vhost:NAME` sets [`Uri::vhost`] instead.
    pub hostname: Option<String>,
    pub container_id: Option<String>,
    /// By default, a URI without a user logs in anonymously.
    pub sasl: Option<Sasl>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sasl {
    Skipped,
    Anonymous,
    Plain,
}

/// The address of another broker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Address {
    /// The host name or IP address, in lower case. An IPv6 address has no brackets.
    pub host: String,
    /// The host as the URI spells it. Only a case-sensitive resolver needs it.
    pub spelling: String,
    pub port: u16,
    /// The TLS options, or `None` for a connection without TLS.
    pub tls: Option<TlsFiles>,
}

impl Uri {
    /// # Errors
    /// The part that is invalid.
    pub fn parse(text: &str) -> Result<Self, String> {
        Self::parse_with(text, false, &mut Remarks::default())
    }

    /// Parses a URI of a static shovel, and returns the notes on its options.
    ///
    /// # Errors
    /// The part that is invalid.
    pub fn parse_static(text: &str, is_amqp10: bool) -> Result<(Self, Vec<String>), String> {
        let mut remarks = Remarks::default();
        let mut uri = Self::parse_with(text, is_amqp10, &mut remarks)?;
        if let Some(tls) = uri.address.as_mut().and_then(|it| it.tls.as_mut()) {
            tls.is_static = true;
        }
        Ok((uri, remarks.notes))
    }

    pub(super) fn parse_with(
        text: &str,
        is_amqp10: bool,
        remarks: &mut Remarks,
    ) -> Result<Self, String> {
        let parts = UriParts::split(text.trim());
        let (scheme, path, query) = (parts.scheme, parts.vhost.unwrap_or(""), parts.query);
        let has_tls = match scheme.to_ascii_lowercase().as_str() {
            "amqp" => false,
            "amqps" => true,
            _ => return Err("the URI must begin with amqp:// or amqps://".to_owned()),
        };
        let options = query.split('&').filter(|it| !it.is_empty());
        let options = options.map(|it| it.split_once('=').unwrap_or((it, "")));
        let is_misplaced = |(name, value): (&str, &str)| {
            name.contains('@') || (value.contains('@') && !TEXT_OPTIONS.contains(&name))
        };
        // An unescaped `/` or `?` in a password would turn parts of it into the host or the vhost.
        if path.contains(['/', '@']) || options.clone().any(is_misplaced) {
            let text = "percent-encode `/`, `?` and `@` in the URI's password, vhost and options";
            return Err(text.to_owned());
        }
        let user = parts.user.unwrap_or("");
        let password = parts.password.map(percent_decode).transpose()?;
        let mut uri = Self {
            address: address(parts.endpoint, has_tls)?,
            user: Some(percent_decode(user)?).filter(|it| !it.is_empty()),
            password,
            vhost: Some(percent_decode(path)?).filter(|it| !it.is_empty()),
            amqp10: is_amqp10.then(Box::default),
            ..Self::local("")
        };
        if uri.vhost().len() > usize::from(u8::MAX) {
            return Err("the URI's vhost is longer than 255 bytes".to_owned());
        }
        // After an unescaped `&`, the rest of a key's password looks like an option.
        let mut is_after_password = false;
        for (name, value) in options {
            if !uri.set_amqp10_option(name, value, remarks)?
                && !uri.set_option(name, value, remarks)?
            {
                let is_word = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
                let is_plain = name.len() <= OPTION_NAME_BYTES_MAX && name.chars().all(is_word);
                remarks.note(match is_plain && !is_after_password {
                    true => format!("the URI option '{name}' is unknown and has no effect"),
                    false => "an unknown URI option has no effect".to_owned(),
                });
            }
            is_after_password |= name == "password";
        }
        Ok(uri)
    }

    /// The URI of a vhost in this cluster.
    #[must_use]
    pub fn local(vhost: &str) -> Self {
        Self {
            address: None,
            user: None,
            password: None,
            vhost: Some(vhost.to_owned()),
            is_external: false,
            heartbeat: HEARTBEAT_SECONDS,
            connect_millis: CONNECT_MILLIS,
            amqp10: None,
        }
    }

    #[must_use]
    pub fn vhost(&self) -> &str {
        self.vhost.as_deref().unwrap_or("/")
    }

    /// Whether the link connects inside its own node, without a login.
    #[must_use]
    pub fn skips_login(&self) -> bool {
        self.address.is_none() && self.password.is_none()
    }

    /// Whether both URIs name the same vhost at the same address.
    #[must_use]
    pub fn is_same_place(&self, other: &Self) -> bool {
        let place = |uri: &Self| uri.address.as_ref().map(|it| (it.host.clone(), it.port));
        place(self) == place(other) && self.vhost() == other.vhost()
    }

    /// Returns `false` for an unknown option. RabbitMQ ignores those, and URIs are often shared
    /// with clients that have options of their own.
    fn set_option(
        &mut self,
        name: &str,
        value: &str,
        remarks: &mut Remarks,
    ) -> Result<bool, String> {
        match name {
            // RabbitMQ ignores these options if they have no value.
            "heartbeat" | "connection_timeout" if value.is_empty() => {
                remarks.note(format!("the URI option '{name}' has no value"));
            }
            "heartbeat" => {
                self.heartbeat = integer((name, value), 0..=u16::MAX.into(), remarks)? as u16;
            }
            "connection_timeout" => {
                self.connect_millis = integer((name, value), 1..=u32::MAX.into(), remarks)? as u32;
            }
            "auth_mechanism" => self.add_mechanism(&percent_decode(value)?)?,
            "verify" | "server_name_indication" => self.set_tls_option(name, value, remarks)?,
            _ if TEXT_OPTIONS.contains(&name) => self.set_tls_option(name, value, remarks)?,
            _ if IGNORED_OPTIONS.contains(&name) => {
                remarks.note(format!("the URI option '{name}' has no effect"));
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn set_amqp10_option(
        &mut self,
        name: &str,
        value: &str,
        remarks: &mut Remarks,
    ) -> Result<bool, String> {
        let Some(options) = &mut self.amqp10 else {
            return Ok(false);
        };
        match (name, value) {
            ("hostname", _) => {
                let hostname = percent_decode(value)?;
                match hostname.strip_prefix("vhost:") {
                    Some(vhost) if (1..=255).contains(&vhost.len()) => {
                        self.vhost = Some(vhost.to_owned());
                    }
                    Some(_) => return Err(invalid(name)),
                    None => options.hostname = Some(hostname),
                }
            }
            ("container_id", _) => options.container_id = Some(percent_decode(value)?),
            ("sasl", "none") => options.sasl = Some(Sasl::Skipped),
            ("sasl", "anon") => options.sasl = Some(Sasl::Anonymous),
            ("sasl", "plain") => options.sasl = Some(Sasl::Plain),
            ("sasl", "external") => self.is_external = true,
            ("sasl", _) => return Err(invalid(name)),
            ("idle_time_out", _) => {
                let millis = integer((name, value), 0..=u64::from(u16::MAX) * 1000, remarks)?;
                self.heartbeat = millis.div_ceil(1000) as u16;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn add_mechanism(&mut self, value: &str) -> Result<(), String> {
        let short = value.strip_prefix("amqp_auth_mechanisms:");
        match short.unwrap_or(value).to_ascii_lowercase().as_str() {
            "external" => self.is_external = true,
            "plain" | "amqplain" => {}
            _ => return Err(invalid("auth_mechanism")),
        }
        Ok(())
    }

    fn set_tls_option(
        &mut self,
        name: &str,
        value: &str,
        remarks: &mut Remarks,
    ) -> Result<(), String> {
        let value = percent_decode(value)?;
        let Some(tls) = self.address.as_mut().and_then(|it| it.tls.as_mut()) else {
            remarks.note("TLS options have no effect without amqps:// and a host".to_owned());
            return Ok(());
        };
        match (name, value.as_str()) {
            ("cacertfile", _) => tls.cacertfile = Some(value),
            ("certfile", _) => tls.certfile = Some(value),
            ("keyfile", _) => tls.keyfile = Some(value),
            ("password", _) => tls.password = Some(value),
            ("verify", "verify_peer") => tls.verifies = Some(true),
            ("verify", "verify_none") => {
                tls.verifies = Some(false);
                remarks.note("with verify=verify_none, any server is trusted".to_owned());
            }
            ("server_name_indication", text) => {
                tls.server_name = Some(ServerName::parse(text));
                if tls.server_name == Some(ServerName::Disabled) {
                    let note = "with server_name_indication=disable, the name in the server's \
                                certificate is not checked";
                    remarks.note(note.to_owned());
                }
            }
            _ => return Err(invalid(name)),
        }
        Ok(())
    }
}

fn invalid(option: &str) -> String {
    format!("the URI option '{option}' has an invalid value")
}

/// Parses an integer option. A value above the range is reduced to the range's end.
fn integer(
    (name, value): (&str, &str),
    range: RangeInclusive<u64>,
    remarks: &mut Remarks,
) -> Result<u64, String> {
    let number = percent_decode(value)?.parse::<u64>().ok();
    let number = number.filter(|it| it >= range.start());
    let (number, max) = (number.ok_or_else(|| invalid(name))?, *range.end());
    if number > max {
        remarks.note(format!("the URI option '{name}' is reduced to {max}"));
    }
    Ok(number.min(max))
}

fn address(place: &str, has_tls: bool) -> Result<Option<Address>, String> {
    if place.is_empty() {
        return Ok(None);
    }
    let (host, port) = match place.rsplit_once(':') {
        Some((host, port)) if !place.ends_with(']') => {
            let port = port.parse().ok().filter(|it| *it > 0);
            (
                host,
                port.ok_or("the URI's port is not a number from 1 to 65535")?,
            )
        }
        _ => (place, if has_tls { 5671 } else { 5672 }),
    };
    let is_name = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
    let host = match host.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
        Some(ip) if ip.parse::<core::net::Ipv6Addr>().is_ok() => ip,
        None if host.is_empty() => "localhost",
        None if host.chars().all(is_name) => host,
        _ => return Err("the URI's host is not a host name or an IP address".to_owned()),
    };
    Ok(Some(Address {
        host: host.to_ascii_lowercase(),
        spelling: host.to_owned(),
        port,
        tls: has_tls.then(TlsFiles::default),
    }))
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

impl fmt::Display for Uri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.address {
            Some(address) if address.tls.is_some() => write!(f, "amqps://{address}")?,
            Some(address) => write!(f, "amqp://{address}")?,
            None => f.write_str("amqp://")?,
        }
        let Some(vhost) = &self.vhost else {
            return Ok(());
        };
        write!(f, "/{}", percent::encode(vhost.as_bytes()))
    }
}

impl fmt::Debug for Uri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
