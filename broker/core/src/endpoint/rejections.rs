//! Counts the connections and publishes that a session refuses, for health findings and metrics.
//!
//! Each protocol records a refusal in the function that reports errors to its client, so a new
//! kind of error is counted without further code (decision 0155).
//!
//! Invariant: a session keeps one entry per reason, and nothing here runs for a stored message.

use bytes::Bytes;

use super::Endpoint;

/// The maximum length of the explanation of a refusal.
const DETAIL_BYTES_MAX: usize = 300;
/// A shard does not report why it has refused a batch.
pub(crate) const NOT_STORED_TEXT: &str = "a queue is full or unavailable";

/// Why a connection or a publish was refused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Rejection {
    NodeLimit,
    /// The node or a backend cannot handle the login now.
    Unavailable,
    /// The connection ended while its login was being checked.
    LoginTimeout,
    /// The limit of a vhost, a user or a WebSocket port.
    Limit,
    /// The limit on a network's connections that have not logged in.
    NetworkLimit,
    Tls,
    Credentials,
    Vhost,
    /// An operator has banned the MQTT client.
    Banned,
    /// Any other error before the connection is open.
    Handshake,
    /// A valid publish that a queue or a store did not accept.
    NotStored,
    /// Any other error of a publish.
    Invalid,
}

impl Rejection {
    pub const ALL: [Self; 12] = [
        Self::NodeLimit,
        Self::Unavailable,
        Self::LoginTimeout,
        Self::Limit,
        Self::NetworkLimit,
        Self::Tls,
        Self::Credentials,
        Self::Vhost,
        Self::Banned,
        Self::Handshake,
        Self::NotStored,
        Self::Invalid,
    ];

    /// Metrics, mutes and other nodes use this name, so it never changes.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NodeLimit => "node-limit",
            Self::Unavailable => "unavailable",
            Self::LoginTimeout => "login-timeout",
            Self::Limit => "limit",
            Self::NetworkLimit => "network-limit",
            Self::Tls => "tls",
            Self::Credentials => "credentials",
            Self::Vhost => "vhost",
            Self::Banned => "banned",
            Self::Handshake => "handshake",
            Self::NotStored => "not-stored",
            Self::Invalid => "invalid",
        }
    }

    #[must_use]
    pub fn is_of_publish(self) -> bool {
        matches!(self, Self::NotStored | Self::Invalid)
    }
}

/// The refusals of one client for one reason.
#[derive(Clone, Debug)]
pub struct Rejected {
    pub reason: Rejection,
    pub count: u64,
    /// The error of the first of them.
    pub detail: String,
}

impl Rejected {
    #[must_use]
    pub fn new(reason: Rejection, count: u64, detail: &str) -> Self {
        Self {
            reason,
            count,
            detail: detail[..detail.floor_char_boundary(DETAIL_BYTES_MAX)].to_owned(),
        }
    }
}

/// The unverified identity of a client whose connection was refused.
#[derive(Debug)]
pub struct Applicant {
    pub user: String,
    /// The entries of a field table.
    pub client_properties: Bytes,
}

impl Endpoint {
    #[cold]
    pub(crate) fn count_rejected(&mut self, reason: Rejection, count: u64, detail: &str) {
        let all = &mut self.counters().rejected;
        match all.iter_mut().find(|it| it.reason == reason) {
            Some(known) => known.count += count,
            None => all.push(Rejected::new(reason, count, detail)),
        }
    }

    /// Counts negative confirms.
    #[inline]
    pub(crate) fn count_not_stored(&mut self, count: u64) {
        if count > 0 {
            self.count_rejected(Rejection::NotStored, count, NOT_STORED_TEXT);
        }
    }
}
