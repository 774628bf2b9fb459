//! A mute, which hides health findings that an operator expects.
//!
//! A mute is stored as a parameter of the component `mute`, without a vhost. Its name is the mute's
//! id, and its value is a table. Nodes before 0.4.0 replicate such a row and ignore it.
//! A pattern is stored as the name, so a node of 0.4.0 cannot take it for a mute of all objects.

use sha2::{Digest as _, Sha256};
use warren_protocol::table::FieldTable;

use super::{ParameterKey, ParameterRow};

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Mute {
    /// The kind of the findings.
    pub kind: String,
    /// `None` matches all vhosts, and objects that have no vhost.
    pub vhost: Option<String>,
    /// The object's name. `None` matches all objects.
    pub name: Option<String>,
    /// Whether `*` in the name matches any text.
    pub is_pattern: bool,
    pub reason: String,
    /// The user or the administrator that created the mute.
    pub user: String,
    /// In milliseconds since 1970.
    pub created_ms: u64,
    pub expires_ms: Option<u64>,
}

impl Mute {
    #[must_use]
    pub fn key(id: &str) -> ParameterKey<'_> {
        ParameterKey {
            vhost: "",
            component: "mute",
            name: id,
        }
    }

    /// The id depends only on the findings that the mute matches, so muting them again replaces it.
    #[must_use]
    pub fn id(&self) -> String {
        let mut hash = Sha256::new();
        for part in [Some(&self.kind), self.vhost.as_ref(), self.name.as_ref()] {
            hash.update(part.map_or(u64::MAX, |it| it.len() as u64).to_le_bytes());
            hash.update(part.map_or("", String::as_str));
        }
        if self.is_pattern {
            hash.update("pattern");
        }
        let digest = hash.finalize();
        let bytes = digest.iter().take(8);
        let number = bytes.fold(0, |number: u64, byte| (number << 8) | u64::from(*byte));
        format!("{number:016x}")
    }

    /// The name, unless it is a pattern.
    #[must_use]
    pub fn exact_name(&self) -> Option<&str> {
        self.name.as_deref().filter(|_| !self.is_pattern)
    }

    #[must_use]
    pub fn name_pattern(&self) -> Option<&str> {
        self.name.as_deref().filter(|_| self.is_pattern)
    }

    #[must_use]
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|it| it <= now_ms)
    }

    #[must_use]
    pub fn to_row(&self) -> ParameterRow {
        let mut table = FieldTable::new()
            .with("kind", self.kind.as_str())
            .with("reason", self.reason.as_str())
            .with("user", self.user.as_str())
            .with("created_ms", self.created_ms.cast_signed());
        for (field, text) in [("vhost", &self.vhost), ("name", &self.name)] {
            if let Some(text) = text {
                table = table.with(field, text.as_str());
            }
        }
        if self.is_pattern {
            table = table.with("is_pattern", true);
        }
        if let Some(expires_ms) = self.expires_ms {
            table = table.with("expires_ms", expires_ms.cast_signed());
        }
        ParameterRow::new(table)
    }

    /// `None` if the row is not a mute.
    #[must_use]
    pub fn of_row(row: &ParameterRow) -> Option<Self> {
        let table = row.value()?.as_table()?;
        let text = |field| Some(table.get(field)?.as_str()?.to_owned());
        let time = |field| Some(table.get(field)?.as_i64()?.cast_unsigned());
        Some(Self {
            kind: text("kind")?,
            vhost: text("vhost"),
            name: text("name"),
            is_pattern: table.get("is_pattern").is_some(),
            reason: text("reason")?,
            user: text("user")?,
            created_ms: time("created_ms")?,
            expires_ms: time("expires_ms"),
        })
    }
}
