//! A login session of the HTTP API. Key: the digest of its token. Value, version 1: user name,
//! user version u64, client address, creation time u64 and expiry time u64.

use bytes::Bytes;
use warren_cluster_core::ids::Time;
use warren_cluster_core::rows::{RowKey, Version};

use super::codec::{Reader, RowError, Writer};
use super::kind;

const VERSION: u8 = 1;

/// The cluster version from which web sessions can be stored.
pub const WEB_SESSIONS_SINCE: u32 = 3;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WebSessionRow {
    pub user: String,
    /// The version of the user's row at login. Any later change of the user ends the session.
    pub user_version: Version,
    pub address: String,
    pub created: Time,
    pub expires: Time,
}

impl WebSessionRow {
    #[must_use]
    pub fn key(digest: &[u8]) -> RowKey {
        RowKey {
            kind: kind::WEB_SESSION,
            key: Bytes::copy_from_slice(digest),
        }
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        Writer::value(VERSION)
            .bytes(self.user.as_bytes())
            .u64(self.user_version.0)
            .bytes(self.address.as_bytes())
            .u64(self.created.0)
            .u64(self.expires.0)
            .finish()
    }

    /// # Errors
    /// If the bytes are not such a row.
    pub fn decode(value: &[u8]) -> Result<Self, RowError> {
        let mut reader = Reader::value(value, VERSION)?;
        let row = Self {
            user: reader.text("user")?.to_owned(),
            user_version: Version(reader.u64("user version")?),
            address: reader.text("address")?.to_owned(),
            created: Time(reader.u64("creation time")?),
            expires: Time(reader.u64("expiry time")?),
        };
        reader.finish()?;
        Ok(row)
    }
}
