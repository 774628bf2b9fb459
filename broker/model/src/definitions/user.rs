//! The row format of a user.
//!
//! Key: name. Value, version 1: hashing algorithm u8, password hash, tags, and the limits of
//! connections and channels. Version 2 adds the four rates, and is written only if one is set.
//! Version 3 adds the generation after the rates, and is written only if that is not 0.

use std::fmt;

use bytes::Bytes;
use warren_cluster_core::rows::RowKey;
use warren_protocol::table::FieldTable;

use super::codec::{Reader, RowError, Writer};
use super::{Quota, Quotas, kind, limits};

const VERSION: u8 = 1;
const VERSION_WITH_RATES: u8 = 2;
const VERSION_WITH_GENERATION: u8 = 3;

/// The first cluster version whose nodes can read the generation of a user or a vhost.
pub const GENERATIONS_SINCE: u32 = 6;

/// The key of a user's row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UserKey<'a> {
    pub name: &'a str,
}

/// The algorithm of a password hash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum HashingAlgorithm {
    #[default]
    Sha256,
    Sha512,
    /// MD5, which is supported because old definitions files use it.
    Md5,
    /// Argon2id, which RabbitMQ lacks. It makes each password guess expensive in memory and time.
    Argon2id,
}

/// A user's limits. `None` and [`limits::UNLIMITED`] mean no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct UserLimits {
    pub connections_max: Option<u64>,
    pub channels_max: Option<u64>,
    pub quotas: Quotas,
}

impl UserLimits {
    /// The names of the limits on counts in definitions files, in the order of the fields.
    pub const NAMES: [&'static str; 2] = ["max-connections", "max-channels"];

    /// Ignores unknown names, and values that are not numbers.
    #[must_use]
    pub fn of_table(limits: &FieldTable) -> Self {
        let [connections_max, channels_max] = limits::read(limits, Self::NAMES);
        Self {
            connections_max,
            channels_max,
            quotas: Quotas::of_table(limits).with(Quota::StoredBytes, None),
        }
    }

    #[must_use]
    pub fn to_table(self) -> FieldTable {
        let [connections, channels] = Self::NAMES;
        self.quotas.add_to(limits::write([
            (connections, self.connections_max),
            (channels, self.channels_max),
        ]))
    }
}

/// A user's row. `Debug` leaves the hash out.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct UserRow {
    /// Salt and digest. It is empty for a user who has no password and cannot log in with one.
    pub password_hash: Vec<u8>,
    pub algorithm: HashingAlgorithm,
    pub tags: Vec<String>,
    pub limits: UserLimits,
    /// Changes when the user is created again or disconnected. A node that installs a checkpoint
    /// sees no deletion then, and closes the user's connections because of this number.
    pub generation: u64,
}

impl<'a> UserKey<'a> {
    #[must_use]
    pub fn encode(self) -> RowKey {
        RowKey {
            kind: kind::USER,
            key: Writer::key().bytes(self.name.as_bytes()).finish(),
        }
    }

    /// # Errors
    /// If the bytes are not a valid key of this kind.
    pub fn decode(key: &'a [u8]) -> Result<Self, RowError> {
        let mut reader = Reader::key(key);
        let name = reader.text("user")?;
        reader.finish()?;
        Ok(Self { name })
    }
}

impl HashingAlgorithm {
    pub const ALL: [Self; 4] = [Self::Sha256, Self::Sha512, Self::Md5, Self::Argon2id];

    /// The name in definitions files. It is the name of RabbitMQ's module, if there is one.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "rabbit_password_hashing_sha256",
            Self::Sha512 => "rabbit_password_hashing_sha512",
            Self::Md5 => "rabbit_password_hashing_md5",
            Self::Argon2id => "warren_password_hashing_argon2id",
        }
    }

    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|algorithm| algorithm.name() == name)
    }

    fn code(self) -> u8 {
        match self {
            Self::Sha256 => 1,
            Self::Sha512 => 2,
            Self::Md5 => 3,
            Self::Argon2id => 4,
        }
    }
}

impl UserRow {
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|found| found == tag)
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let quotas = self.limits.quotas;
        let version = match (self.generation, quotas.is_empty()) {
            (0, true) => VERSION,
            (0, false) => VERSION_WITH_RATES,
            _ => VERSION_WITH_GENERATION,
        };
        let mut writer = Writer::value(version)
            .u8(self.algorithm.code())
            .bytes(&self.password_hash)
            .strings(&self.tags)
            .optional(self.limits.connections_max)
            .optional(self.limits.channels_max);
        if version >= VERSION_WITH_RATES {
            for rate in Quota::RATES {
                writer = writer.optional(quotas.get(rate));
            }
        }
        if version == VERSION_WITH_GENERATION {
            writer = writer.u64(self.generation);
        }
        writer.finish()
    }

    /// # Errors
    /// If the bytes are not a valid row of this kind.
    pub fn decode(value: &[u8]) -> Result<Self, RowError> {
        let mut reader = Reader::value(value, VERSION_WITH_GENERATION)?;
        let algorithm = match reader.u8("hashing algorithm")? {
            1 => HashingAlgorithm::Sha256,
            2 => HashingAlgorithm::Sha512,
            3 => HashingAlgorithm::Md5,
            4 => HashingAlgorithm::Argon2id,
            value => {
                let field = "hashing algorithm";
                return Err(RowError::Unknown { field, value });
            }
        };
        let mut row = Self {
            algorithm,
            password_hash: reader.bytes("password hash")?.to_vec(),
            tags: reader.strings("tags")?,
            limits: UserLimits {
                connections_max: reader.optional("connection limit")?,
                channels_max: reader.optional("channel limit")?,
                quotas: Quotas::default(),
            },
            generation: 0,
        };
        if value.first() >= Some(&VERSION_WITH_RATES) {
            for rate in Quota::RATES {
                row.limits.quotas = row.limits.quotas.with(rate, reader.optional(rate.name())?);
            }
        }
        if value.starts_with(&[VERSION_WITH_GENERATION]) {
            row.generation = reader.u64("generation")?;
        }
        reader.finish()?;
        Ok(row)
    }
}

impl fmt::Debug for UserRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserRow")
            .field("algorithm", &self.algorithm)
            .field("tags", &self.tags)
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}
