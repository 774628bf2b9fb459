//! A login session of the HTTP API. Key: the digest of its token. Value, version 1: user name,
//! user version u64, client address, creation time u64 and expiry time u64. Version 2, only for
//! external users, adds the realm and the encrypted credentials.

use bytes::Bytes;
use warren_cluster_core::ids::Time;
use warren_cluster_core::rows::{RowKey, Version};

use super::codec::{Reader, RowError, Writer};
use super::kind;

const VERSION: u8 = 1;
const EXTERNAL_VERSION: u8 = 2;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WebSessionRow {
    pub user: String,
    /// The version of the user's row at login. Any later change of the user ends the session.
    pub user_version: Version,
    pub address: String,
    pub created: Time,
    pub expires: Time,
    pub realm: Option<String>,
    /// The encrypted credentials of an external user, which replace the check of `user_version`.
    pub sealed: Option<Vec<u8>>,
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
        let version = if self.sealed.is_some() {
            EXTERNAL_VERSION
        } else {
            VERSION
        };
        let writer = Writer::value(version)
            .bytes(self.user.as_bytes())
            .u64(self.user_version.0)
            .bytes(self.address.as_bytes())
            .u64(self.created.0)
            .u64(self.expires.0);
        let realm = self.realm.as_deref().unwrap_or_default();
        match &self.sealed {
            Some(sealed) => writer.bytes(realm.as_bytes()).raw(sealed).finish(),
            None => writer.finish(),
        }
    }

    /// # Errors
    /// If the bytes are not such a row.
    pub fn decode(value: &[u8]) -> Result<Self, RowError> {
        let mut reader = Reader::value(value, EXTERNAL_VERSION)?;
        let mut row = Self {
            user: reader.text("user")?.to_owned(),
            user_version: Version(reader.u64("user version")?),
            address: reader.text("address")?.to_owned(),
            created: Time(reader.u64("creation time")?),
            expires: Time(reader.u64("expiry time")?),
            realm: None,
            sealed: None,
        };
        if value.first() == Some(&EXTERNAL_VERSION) {
            row.realm = Some(reader.text("realm")?.to_owned()).filter(|it| !it.is_empty());
            row.sealed = Some(reader.rest().to_vec());
        } else {
            reader.finish()?;
        }
        Ok(row)
    }
}
